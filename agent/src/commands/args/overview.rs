//! The order of the commands and flags in `--help`, and the hints for nonexistent commands that users are likely to
//! try.

use std::ffi::OsString;
use std::io::ErrorKind::NotFound;
use std::{env, fs};

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, FromArgMatches as _};
use daemon::HOME;
use diagnostic::flags::refuse_secrets;

use super::Args;

/// The groups of commands in `--help`, with the common commands first. Commands that are in no group are listed last.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "Common",
        &[
            "init", "join", "invite", "status", "network", "service", "ps", "events", "check", "ui",
        ],
    ),
    (
        "Host",
        &[
            "node", "config", "down", "up", "leave", "key", "add", "token",
        ],
    ),
    (
        "Container",
        &["run", "attach", "detach", "expose", "unexpose", "engine"],
    ),
    ("Data", &["export", "apply", "table", "aside"]),
];

/// The commands that only the agent runs, or that a finding names when it is needed.
const UNLISTED: [&str; 2] = ["datapath", "shim"];

/// The arguments that may contain a token or an invitation. Each either expects such a secret, or holds data that this
/// program only passes on.
const WITH_SECRETS: [&str; 5] = [
    "up join",
    "join invitation",
    "invite revoke invitations",
    "run command",
    "table put value",
];

/// The commonly used flags of each command that has many flags. The other flags of such a command are listed under a
/// later heading.
const COMMON_FLAGS: [(&str, &str); 3] = [
    (
        "init join up",
        "advertise-addr encrypted ephemeral join key-file peer output",
    ),
    (
        "create",
        "subnet ip-range internal multicast discovery label network publish alias check scheduler output",
    ),
    (
        "agent",
        "config state-dir advertise-addr join key-file network-diagnostic-port log-level",
    ),
];

const UNINSTALL: &str = "there is no command `uninstall`. Run `sudo networkdb leave`, and then remove the package or this program";

impl Args {
    /// Parses the arguments of this process, or exits.
    pub(crate) fn read() -> Self {
        let mut command = grouped(Self::command());
        let mut words = Vec::from_iter(env::args_os());
        match words.get(1).map(|it| it.to_str()) {
            Some(Some("version")) => words[1] = "--version".into(),
            Some(Some("uninstall")) => command
                .error(ErrorKind::InvalidSubcommand, UNINSTALL)
                .exit(),
            // On a host of a cluster, a user who types only the name expects no demo.
            None if has_state() => words.push("--help".into()),
            Some(_) | None => {}
        }
        refuse_secrets(&command, &words, &WITH_SECRETS).unwrap_or_else(|error| error.exit());
        Self::parse_words(command, &words).unwrap_or_else(|error| error.exit())
    }

    /// Parses the arguments. Also accepts `--isolated false` for `--isolated=false`, if the two words cannot be parsed
    /// in any other way.
    fn parse_words(mut command: Command, words: &[OsString]) -> Result<Self, clap::Error> {
        let matches = command.try_get_matches_from_mut(words).or_else(|error| {
            let pairs = words.chunk_by(|flag, value| {
                let is_flag = |it: &str| it.starts_with("--") && !it.contains('=');
                flag.to_str().is_some_and(is_flag)
                    && matches!(value.to_str(), Some("true" | "false" | "watch"))
            });
            let joined = pairs.map(|it| it.join("=".as_ref()));
            command.try_get_matches_from(joined).map_err(|_| error)
        })?;
        Self::from_arg_matches(&matches)
    }
}

/// Replaces clap's list of the commands.
fn grouped(command: Command) -> Command {
    let visible = command
        .get_subcommands()
        .filter(|it| !it.is_hide_set())
        .map(Command::get_name);
    let others: Vec<&str> = visible
        .filter(|name| !UNLISTED.contains(name) && GROUPS.iter().all(|it| !it.1.contains(name)))
        .collect();
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut list = String::new();
    for (title, names) in GROUPS.into_iter().chain([("Other", &others[..])]) {
        list += &format!("{header}{title} commands:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            list += &format!(
                "  {literal}{name:10}{literal:#}{}\n",
                about.expect("each command has a description")
            );
        }
        list.push('\n');
    }
    command
        .override_usage("networkdb [COMMAND]")
        .help_template(format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}{{all-args}}"
        ))
        .mut_subcommands(|it| common_flags_first(it).hide(true))
        .mut_args(|it| it.help_heading("Options of the demo"))
}

/// Returns true if this machine may have the state of a host. An empty directory, as the tests leave it, is none.
fn has_state() -> bool {
    match fs::read_dir(HOME) {
        Ok(mut files) => files.next().is_some(),
        Err(error) => error.kind() != NotFound,
    }
}

fn common_flags_first(command: Command) -> Command {
    let has = |list: &str, word: &str| list.split(' ').any(|it| it == word);
    let common = COMMON_FLAGS.iter().find(|it| has(it.0, command.get_name()));
    let command = command.mut_subcommands(common_flags_first);
    command.mut_args(
        |arg| match (common, arg.get_long(), arg.get_help_heading()) {
            (Some((_, common)), Some(name), None) if !has(common, name) => {
                arg.help_heading("Further options")
            }
            _ => arg,
        },
    )
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    const TOKEN: &str = include_str!("../../../../testkit/released/tests/9dcd6c27/token.txt");

    #[test]
    fn each_argument_refuses_a_secret_without_repeating_it() {
        let mut root = Args::command();
        root.build();
        let mut commands = vec![(Vec::new(), &root)];
        let mut accepted = Vec::new();
        let mut refused = 0;
        while let Some((path, command)) = commands.pop() {
            for sub in command
                .get_subcommands()
                .filter(|it| it.get_name() != "help")
            {
                commands.push(([path.as_slice(), &[sub.get_name()]].concat(), sub));
            }
            for arg in command.get_arguments().filter(|it| {
                it.get_action().takes_values() && !command.is_subcommand_required_set()
            }) {
                let name = [path.as_slice(), &[arg.get_id().as_str()]]
                    .concat()
                    .join(" ");
                for value in [
                    TOKEN.trim(),
                    &TOKEN[..40],
                    &format!("b={}:1,a", &TOKEN[3..].trim()),
                ] {
                    let words = ["networkdb"].iter().chain(&path).map(OsString::from);
                    let words: Vec<_> = words.chain(line(command, arg, value)).collect();
                    let Err(error) = refuse_secrets(&root, &words, &WITH_SECRETS) else {
                        accepted.push(name.clone());
                        continue;
                    };
                    let error = error.to_string();
                    assert!(error.contains("contains a token"), "{words:?}: {error}");
                    assert!(!error.contains(&TOKEN[10..20]), "{words:?}: {error}");
                    refused += 1;
                }
            }
        }
        accepted.sort();
        let mut expected = WITH_SECRETS.repeat(3);
        expected.sort_unstable();
        assert_eq!(accepted, expected);
        assert!(refused > 600, "{refused}");
    }

    #[test]
    fn optional_value_may_follow_a_space_unless_it_is_the_name() {
        let parse = |line: &str| {
            let line = format!("networkdb network {line}");
            let words = Vec::from_iter(line.split(' ').map(OsString::from));
            format!("{:?}", Args::parse_words(Args::command(), &words).unwrap())
        };
        for (typed, meant) in [
            ("update --isolated false a", "update --isolated=false a"),
            ("create a --isolated watch", "create a --isolated=watch"),
            ("update --multicast true a", "update --multicast a"),
            ("create --isolated watch", "create --isolated=true watch"),
        ] {
            assert_eq!(parse(typed), parse(meant));
        }
    }

    /// Returns the words that give a value to an argument, with valid ones for the arguments that it needs.
    fn line(command: &Command, wanted: &Arg, value: &str) -> Vec<OsString> {
        let is_tls =
            |it: &Arg| ["cert", "key", "cacert"].contains(&it.get_long().unwrap_or_default());
        let needs = |it: &Arg| {
            it == wanted
                || it.is_required_set()
                || it.is_positional() && !command.get_arg_conflicts_with(wanted).contains(&it)
                || is_tls(wanted) && is_tls(it)
        };
        let mut args: Vec<&Arg> = command.get_arguments().filter(|it| needs(it)).collect();
        args.sort_by_key(|it| it.get_index());
        let words = args.into_iter().flat_map(|arg| {
            let value = if arg == wanted { value } else { "docker" };
            let word = arg
                .get_long()
                .map_or(value.to_owned(), |it| format!("--{it}={value}"));
            arg.is_last_set()
                .then(|| "--".to_owned())
                .into_iter()
                .chain([word])
        });
        words.map(OsString::from).collect()
    }
}
