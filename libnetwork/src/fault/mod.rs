//! Faults: what does not work on this host, for the operator.
//!
//! A fault is a code with typed arguments (`coded`). The codes and their sentences are in `codes` and in
//! `daemon/src/text/messages/findings.rs`, from which `docs/reference/findings.md` is generated. The parts of a host put their
//! faults into one `registry`, and the agent writes a sentence only when a fault becomes a finding.

mod coded;
#[allow(missing_docs, reason = "the sentences describe them")]
pub mod codes;
mod quote;
mod registry;
pub mod remedy;
pub mod sudo;

use base::quote::shell_word;

pub use self::coded::{Code, Coded, Names, Role};
pub use self::quote::{foreign, mask_quoted, phrase, shown};
pub(crate) use self::registry::report;
pub use self::registry::{Registry, Reporting};

/// A lasting difference between what should be and what is.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct Fault {
    /// The thing that does not work.
    pub subject: Subject,
    /// The cause, in one line that names the subject.
    pub text: String,
    /// The action that repairs it.
    pub remedy: String,
    cause: Coded,
}

/// The thing that a [`Fault`] is about, with its name.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Subject {
    /// A container engine, or another program of this host.
    Program(String),
    /// A network.
    Network(String),
    /// A container.
    Container(String),
    /// A service.
    Service(String),
}

impl Fault {
    /// Returns the code of its cause, such as `container-not-connected`. Unlike the text, it is the same in every release.
    #[must_use]
    pub fn code(&self) -> String {
        self.cause.code.name()
    }

    /// Returns this fault as a note about the Podman of a user, so that no user can make a host `bad`.
    #[doc(hidden)]
    #[must_use]
    pub fn of_user(self, user: &str) -> Self {
        match self.cause.code.function.starts_with("user_") {
            true => self,
            false => self.cause.of_user(user).of(self.subject),
        }
    }

    /// Returns this fault as a note if `user` has caused it. `None` stands for root.
    pub(crate) fn caused_by(self, user: Option<&str>) -> Self {
        self.cause.caused_by(user).of(self.subject)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn cause(&self) -> &Coded {
        &self.cause
    }
}

impl Coded {
    /// Returns this cause as a note if `user` is responsible for it. `None` stands for root.
    #[must_use]
    pub fn caused_by(self, user: Option<&str>) -> Self {
        match user {
            Some(user) if !self.code.is_note() => self.of_user(user),
            Some(_) | None => self,
        }
    }

    fn of_user(mut self, user: &str) -> Self {
        let mut arguments = self.code.parameters.iter().zip(&mut self.arguments);
        if let Some((_, engine)) = arguments.find(|(name, _)| **name == "engine") {
            *engine = (Role::Command, "podman".to_owned());
        }
        let mut steps = self.steps(Names::OWN);
        for step in steps
            .iter_mut()
            .filter(|it| it.command.starts_with("podman "))
        {
            step.command = format!("sudo -iu {} {}", shell_word(user), step.command);
        }
        codes::user_podman(user, self.text(), remedy::in_one_line(&steps))
    }

    /// Returns the fault of a subject that has this cause.
    #[must_use]
    pub fn of(self, subject: Subject) -> Fault {
        Fault {
            text: self.text(),
            remedy: self.remedy(),
            cause: self,
            subject,
        }
    }
}
