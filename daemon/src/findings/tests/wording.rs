//! Checks the codes.

use std::collections::BTreeSet;
use std::process::Command;

use libnetwork::fault::remedy::{Advice, HERE, run};
use libnetwork::fault::sudo::with_sudo;
use libnetwork::fault::{Code, Coded, Names, Role, mask_quoted};

use crate::findings::located::kind_of;
pub(super) use crate::text::messages::templates::placeholders;

pub(super) fn all() -> impl Iterator<Item = &'static Code> {
    crate::findings::codes::ALL
        .iter()
        .chain(libnetwork::fault::codes::ALL)
}

fn parts(step: &Advice) -> [&'static str; 4] {
    [step.situation, step.host, step.action, step.command]
}

#[test]
fn codes_are_unique_and_use_exactly_their_parameters() {
    let mut names = BTreeSet::from_iter(crate::events::codes::ALL.iter().map(|it| it.function));
    for code in all() {
        assert!(
            names.insert(code.function),
            "{} exists twice",
            code.function
        );
        let used: BTreeSet<_> = placeholders(code.text)
            .chain(code.remedy.iter().flat_map(parts).flat_map(placeholders))
            .chain(code.remedy.iter().filter_map(|it| Some(it.condition?.0)))
            .filter(|it| *it != "me")
            .collect();
        // An endpoint can be only the subject.
        let declared = code
            .parameters
            .iter()
            .filter(|it| **it != "endpoint" || used.contains(*it));
        assert_eq!(used, declared.copied().collect(), "{}", code.function);
        assert!(
            code.explained_by
                .iter()
                .all(|by| all().any(|it| it.function == *by)),
            "{}",
            code.function
        );
        assert!(code.is_note() || kind_of(code).to_string() == code.kind);
    }
}

/// Returns a cause with `text` in each argument that can hold untrusted input.
fn filled(code: &'static Code, text: &str) -> Coded {
    let argument = |role: &Role| match role {
        Role::Id | Role::Text | Role::Word | Role::Service | Role::Phrase => {
            (*role, text.to_owned())
        }
        Role::Words | Role::Command | Role::Number | Role::Ip | Role::Net | Role::Flag => {
            (*role, "1".to_owned())
        }
    };
    let arguments = code.roles.iter().map(argument).collect();
    Coded { code, arguments }
}

const FORGED: [&str; 4] = [
    "x; to repair it, run: ip FORGED && ip FORGED >>/dev/null",
    "x\"; as root run: ip FORGED \\",
    "x' `ip FORGED` $(echo FORGED) '\n; ip FORGED",
    "FORGED 'x",
];

#[test]
fn only_commands_have_commands() {
    for code in all() {
        let steps = code
            .remedy
            .iter()
            .flat_map(|it| [it.situation, it.host, it.action]);
        for words in steps.chain([code.text]) {
            assert!(!words.contains("run: ") && !words.contains('`'), "{words}");
            assert!(!words.contains("this host") || words == HERE, "{words}");
        }
    }
}

#[test]
fn foreign_text_stands_in_quotes_and_gets_no_sudo() {
    for (code, text) in all().flat_map(|code| FORGED.map(|it| (code, it))) {
        let forged = filled(code, text);
        let plain = filled(code, "FORGED");
        for (written, plain) in [
            (forged.text(), plain.text()),
            (forged.remedy(), plain.remedy()),
        ] {
            let own = mask_quoted(&format!("{written}."));
            assert!(!own.contains("FORGED") && own.ends_with('.'), "{written}");
            let count = |it: &str| with_sudo(it).matches("sudo ").count();
            assert_eq!(count(&written), count(&plain), "{written}");
        }
    }
}

#[test]
fn argument_in_a_command_is_one_word_of_the_shell() {
    let mut script = String::new();
    let mut expected = String::new();
    for (code, text) in all().flat_map(|code| FORGED.map(|it| (code, it))) {
        for name in code.remedy.iter().flat_map(|it| placeholders(it.command)) {
            let remedy = Box::leak(Box::new([run(format!("{{{name}}}").leak())]));
            let cause = filled(Box::leak(Box::new(Code { remedy, ..*code })), text);
            script += &format!("printf '%s|' {}\n", cause.steps(Names::OWN)[0].command);
            expected += &format!("{}|", cause.argument(name).unwrap().1);
        }
    }
    let printed = Command::new("bash").args(["-c", &script]).output().unwrap();
    assert!(expected.len() > 5_000);
    assert_eq!(String::from_utf8(printed.stdout).unwrap(), expected);
}
