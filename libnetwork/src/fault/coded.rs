//! The cause of a fault is a code with typed arguments. It becomes a sentence only when a person is to read it.
//!
//! The role of an argument decides how it is written. `Text` is the role for whatever an image, a container or another
//! host can supply: it stands in quotes unless it is a single word, and in a command it is one word of the shell. A
//! `Phrase` is composed by the agent, which quotes its foreign parts. A command adds `sudo` only to a remedy, and there
//! only outside of quotes. `daemon/src/findings/tests/wording.rs` checks this for all codes.

use base::quote::{one_line, shell_word};

use super::remedy::{Advice, HERE, Step, in_one_line};
use super::{foreign, phrase, shown};

/// A sort of fault. [`codes!`](crate::codes) defines them.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Code {
    /// Name of the function that creates the code. Programs and alerts rely on this name, so it never changes.
    pub function: &'static str,
    /// The kind under which faults with this code are reported, or `note` for information that is not a fault.
    pub kind: &'static str,
    /// Number of seconds for which the fault must last before it is reported.
    pub after: u64,
    /// True if the fault is inferred from a missing answer or record. A host that is short of CPU time may report such
    /// a fault wrongly.
    pub is_doubtful_if_starved: bool,
    /// The codes that explain this one. A fault is not reported in addition to one of those, unless they are about different hosts.
    pub explained_by: &'static [&'static str],
    /// Names of its arguments.
    pub parameters: &'static [&'static str],
    /// The type of each argument.
    pub roles: &'static [Role],
    /// Description of the fault. `{parameter}` stands for an argument, and `{me}` for the host that reports it.
    pub text: &'static str,
    /// The steps that repair the fault.
    pub remedy: &'static [Advice],
}

/// The type of an argument, which decides how the argument is written. Inside a shell command, an argument of one of
/// the first five types is quoted as one shell word, and the ids in it are not replaced by names.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Role {
    /// A name or an id. It is written in quotes, and an id is replaced by its name.
    Id,
    /// Any text, such as a name or an error. It is written in quotes unless it is one word, and the ids in it are replaced by names.
    Text,
    /// A text that is quoted like [`Role::Text`], but keeps its ids: a label, a path, or an argument of a command.
    Word,
    /// The names of services, separated by `, `. `events --service` selects by them.
    Service,
    /// Text written by the agent, in which any untrusted parts are already quoted. Ids in the text are replaced by
    /// names.
    Phrase,
    /// Text written by the agent that has no untrusted parts. Ids in the text are replaced by names.
    Words,
    /// A part of a command that is quoted already.
    Command,
    /// A count, a size or a port.
    Number,
    /// An IP address.
    Ip,
    /// A subnet.
    Net,
    /// A fact that only selects steps of the remedy.
    Flag,
}

/// A code with its arguments.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Coded {
    /// The code.
    pub code: &'static Code,
    /// One argument for each parameter of the code.
    pub arguments: Vec<(Role, String)>,
}

/// The names that a reader sees.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("{reporter}")]
pub struct Names<'a> {
    /// The words for the host that reports the fault.
    pub reporter: &'a str,
    /// Replaces the ids in an argument by names, and quotes the names as needed.
    pub of_ids: &'a dyn Fn(&str) -> String,
}

impl Names<'static> {
    /// For a reader on the reporting host. Ids stay as they are.
    pub const OWN: Self = Self {
        reporter: HERE,
        of_ids: &|text| text.to_owned(),
    };
}

impl Code {
    /// Returns true for a note, which does not make the host's status bad.
    #[must_use]
    pub fn is_note(&self) -> bool {
        self.kind == "note"
    }

    /// Returns the name that users see.
    #[must_use]
    pub fn name(&self) -> String {
        self.function.replace('_', "-")
    }
}

impl Coded {
    /// Returns the description of the fault. Ids are not replaced by names.
    #[must_use]
    pub fn text(&self) -> String {
        self.write(self.code.text, Names::OWN)
    }

    /// Returns the steps that repair the fault, in one line. Ids are not replaced by names.
    #[must_use]
    pub fn remedy(&self) -> String {
        in_one_line(&self.steps(Names::OWN))
    }

    /// Returns the steps of the remedy whose conditions are met by the arguments.
    #[must_use]
    pub fn steps(&self, names: Names<'_>) -> Vec<Step<String>> {
        let is_set = |parameter| {
            let argument = self.argument(parameter);
            argument
                .is_some_and(|(role, it)| !it.is_empty() && (*role, &**it) != (Role::Flag, "false"))
        };
        let all = self.code.remedy.iter();
        let suited = all.filter(|it| it.condition.is_none_or(|(name, set)| is_set(name) == set));
        let steps = suited.map(|it| Step {
            situation: self.write(it.situation, names),
            host: self.write(it.host, names),
            action: self.write(it.action, names),
            command: self.fill(it.command, true, names),
            condition: None,
        });
        steps.collect()
    }

    /// Returns the argument for a parameter.
    #[must_use]
    pub fn argument(&self, parameter: &str) -> Option<&(Role, String)> {
        let mut parameters = self.code.parameters.iter();
        self.arguments
            .get(parameters.position(|it| *it == parameter)?)
    }

    /// Fills the arguments into `sentence`, one of the code's texts.
    #[must_use]
    pub fn write(&self, sentence: &str, names: Names<'_>) -> String {
        self.fill(sentence, false, names)
    }

    fn fill(&self, sentence: &str, is_command: bool, names: Names<'_>) -> String {
        let named = names.of_ids;
        let mut parts = sentence.split('{');
        let mut written = parts.next().unwrap_or_default().to_owned();
        for (parameter, rest) in parts.filter_map(|part| part.split_once('}')) {
            written += &match self.argument(parameter) {
                Some((Role::Command | Role::Number | Role::Ip | Role::Net | Role::Flag, it)) => {
                    one_line(it)
                }
                Some((Role::Words, words)) => one_line(&named(words)),
                Some((_, word)) if is_command => shell_word(word),
                Some((Role::Id, id)) => named(&shown(id)),
                Some((Role::Text, text)) => named(&foreign(text)),
                Some((Role::Word, word)) => foreign(word),
                Some((Role::Phrase, words)) => phrase(&named(words)),
                Some((Role::Service, all)) => {
                    Vec::from_iter(all.split(", ").map(foreign)).join(", ")
                }
                None if parameter == "me" => names.reporter.to_owned(),
                None => format!("{{{parameter}}}"),
            };
            written += rest;
        }
        written
    }
}

/// Defines fault codes. For each code, the macro generates a function that has the code's name and returns a [`Coded`].
/// It also generates the list `ALL` of all codes.
///
/// An entry is `code(parameter: Role, ...) in "kind" after SECONDS unless starved explained by CODE | CODE: "text", STEP, ...;`. [`remedy`](super::remedy) builds the steps.
#[doc(hidden)]
#[macro_export]
macro_rules! codes {
    (@unless starved) => { true };
    (@type Number) => { impl Copy + TryInto<u64> + ToString };
    (@type Ip) => { std::net::IpAddr };
    (@type Net) => { ipnet::IpNet };
    (@type Flag) => { bool };
    (@type $text:ident) => { impl ToString };
    ($visibility:vis $($code:ident($($parameter:ident: $role:ident),*) in $kind:literal $(after $after:literal)? $(unless $unless:ident)?
        $(explained by $($by:ident)|+)?: $text:literal $(, $step:expr)*;)*) => {
        $visibility const ALL: &[$crate::fault::Code] = &[$($crate::fault::Code {
            function: stringify!($code),
            kind: $kind,
            after: 0 $(+ $after)?,
            is_doubtful_if_starved: false $(|| $crate::codes!(@unless $unless))?,
            explained_by: &[$($(stringify!($by)),+)?],
            parameters: &[$(stringify!($parameter)),*],
            roles: &[$($crate::fault::Role::$role),*],
            text: $text,
            remedy: &[$($step),*],
        }),*];

        /// The codes, as positions in `ALL`.
        #[allow(non_camel_case_types, reason = "they have the names of the functions")]
        #[derive(Clone, Copy, Debug)]
        $visibility enum Name { $($code),* }

        impl Name {
            /// Returns the code.
            #[must_use]
            $visibility fn code(self) -> &'static $crate::fault::Code {
                &ALL[self as usize]
            }
        }

        $(
            #[allow(clippy::needless_pass_by_value, clippy::too_many_arguments, reason = "they are the blanks of its sentences")]
            $visibility fn $code($($parameter: $crate::codes!(@type $role)),*) -> $crate::fault::Coded {
                $crate::fault::Coded {
                    code: Name::$code.code(),
                    arguments: vec![$(($crate::fault::Role::$role, $parameter.to_string())),*],
                }
            }
        )*
    };
}

#[cfg(test)]
mod tests {
    use super::Names;
    use crate::fault::remedy::{THEN, in_one_line, run, tell};

    crate::codes! {
        pub(super)
        sample(host: Id, error: Text, network: Word, is_new: Flag) in "kernel": "{host} fails at {me}: {error}",
            run("start").on("{host}").when("if it is new").only("is_new"),
            tell("wait").when(THEN).only("is_new"),
            tell("stop {network}").run("rm {network}");
    }

    #[test]
    fn arguments_stay_text_and_get_names_except_in_commands() {
        let cause = sample("a1", "a1 says {network}\n", "a1; reboot", false);
        let named = |text: &str| text.replace("a1", "web");
        let names = Names {
            reporter: "h",
            of_ids: &named,
        };
        let expected = [
            r#""web" fails at h: "web says {network}\u{a}""#,
            r#"stop "a1; reboot", then run: rm 'a1; reboot'"#,
        ];
        assert_eq!(
            [
                cause.write(cause.code.text, names),
                in_one_line(&cause.steps(names))
            ],
            expected
        );
    }

    #[test]
    fn only_the_last_command_of_a_line_follows_a_colon() {
        let expected = r#"if it is new, on "a" run `start`; then wait; stop c, then run: rm c"#;
        assert_eq!(sample("a", "b", "c", true).remedy(), expected);
    }
}
