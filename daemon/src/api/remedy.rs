//! The steps of the remedy of a finding or a note.

use base::quote::one_line;
use libnetwork::fault::remedy::{Step, in_one_line};
use libnetwork::fault::sudo::command_with_sudo;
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
    /// The situation, the host and the action as a sentence. It ends with a colon if a command follows.
    pub words: String,
}

impl From<Step<String>> for RemedyStep {
    fn from(step: Step<String>) -> Self {
        let new = Self {
            sudo_command: command_with_sudo(&step.command),
            situation: step.situation,
            action: step.action,
            command: step.command,
            ..Self::default()
        };
        new.on(step.host)
    }
}

impl RemedyStep {
    /// Sets the host, and writes the words.
    pub(crate) fn on(mut self, host: String) -> Self {
        self.host = host;
        self.words = self.sentence();
        self
    }

    /// Returns the situation, the host and the action as a sentence.
    #[must_use]
    pub fn sentence(&self) -> String {
        let mut words = one_line(&self.step(false).words());
        if let Some(first) = words.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        words + if self.command.is_empty() { "." } else { ":" }
    }

    /// Writes steps in one line, with the commands for a user with sudo or for root.
    #[must_use]
    pub fn in_one_line(steps: &[Self], has_sudo: bool) -> String {
        in_one_line(&Vec::from_iter(steps.iter().map(|it| it.step(has_sudo))))
    }

    /// Returns the command for a user with sudo, or for root.
    #[must_use]
    pub fn command_for(&self, has_sudo: bool) -> &str {
        match has_sudo {
            true => &self.sudo_command,
            false => &self.command,
        }
    }

    fn step(&self, has_sudo: bool) -> Step<String> {
        Step {
            situation: self.situation.clone(),
            host: self.host.clone(),
            action: self.action.clone(),
            command: self.command_for(has_sudo).to_owned(),
            condition: None,
        }
    }
}
