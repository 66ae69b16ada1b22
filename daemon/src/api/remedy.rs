//! The steps of the remedy of a finding or a note.

use libnetwork::fault::remedy::{Step, in_one_line};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A step of a remedy. Empty JSON members are omitted.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct RemedyStep {
    /// The situation in which the step applies, or its purpose, such as `if this lasts`. The value `then` means
    /// that the step continues the previous step.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub situation: String,
    /// The place at which to perform the step: the name of a host, `any host`, or a description. If absent, the step is
    /// performed on the host that reports the finding.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// An action to perform by hand, before the command or instead of a command.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub action: String,
    /// The command to run in a root shell.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub command: String,
    /// The command in the form for a user with sudo.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sudo_command: String,
}

impl RemedyStep {
    /// Returns the text of the step without its command.
    #[must_use]
    pub fn words(&self) -> String {
        self.step(false).words()
    }

    /// Writes steps in one line, with the commands for a user with sudo or for root.
    #[must_use]
    pub fn in_one_line(steps: &[Self], has_sudo: bool) -> String {
        in_one_line(&Vec::from_iter(steps.iter().map(|it| it.step(has_sudo))))
    }

    fn step(&self, has_sudo: bool) -> Step<String> {
        Step {
            situation: self.situation.clone(),
            host: self.host.clone(),
            action: self.action.clone(),
            command: match has_sudo {
                true => self.sudo_command.clone(),
                false => self.command.clone(),
            },
            condition: None,
        }
    }
}
