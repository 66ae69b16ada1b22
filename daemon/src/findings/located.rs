//! A finding as hosts exchange it: its sentences, with the facts that programs need.

use std::net::IpAddr;

use clap::ValueEnum as _;
use libnetwork::fault::{Code, Coded};
use serde::{Deserialize, Serialize};

use super::codes::{ALL, Name};
use crate::api::{Finding, Kind, Note, RemedyStep};
use crate::process::sudo::command_with_sudo;

/// The host, the network and the ports that a finding is about. Findings of several hosts with the same place have a
/// common cause.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Place {
    /// The host that the finding is about. It can be the reporting host itself.
    pub(crate) host: Option<IpAddr>,
    /// Id of the network whose tunnel is broken.
    pub(crate) network: Option<String>,
    /// Ports that are closed.
    pub(crate) ports: Vec<u16>,
    /// The VXLAN port of the cluster, if a host has another one.
    pub(crate) usual_port: Option<u16>,
}

/// A finding with its code and its place.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Located {
    pub finding: Finding,
    /// The code of the cause.
    pub(crate) code: String,
    /// The steps of the remedy.
    pub(crate) steps: Vec<RemedyStep>,
    pub(crate) place: Place,
    /// The code with its arguments. Only the findings of this host have it.
    #[serde(skip)]
    pub cause: Option<Coded>,
    /// Distinguishes the findings of this host that have the same kind. It stays the same while a finding lasts.
    #[serde(skip)]
    pub(crate) subject: String,
}

/// Returns the kind that all findings with the code `code` have.
pub(super) fn kind_of(code: &Code) -> Kind {
    Kind::from_str(code.kind, false).expect("a test checks the kind of each code")
}

/// Converts a cause that is not a fault into a note. `named` replaces the ids in the description by names.
pub(super) fn named_note(cause: &Coded, named: &dyn Fn(&str) -> String) -> Note {
    let summary = cause.write(cause.code.text, named);
    Note {
        code: cause.code.name(),
        text: format!("{summary}; {}", cause.remedy()),
        summary,
        steps: steps(cause, &str::to_owned),
        nodes: Vec::new(),
    }
}

fn steps(cause: &Coded, named: &dyn Fn(&str) -> String) -> Vec<RemedyStep> {
    let steps = cause.steps(named).into_iter().map(|step| RemedyStep {
        sudo_command: command_with_sudo(&step.command),
        situation: step.situation,
        host: step.host,
        action: step.action,
        command: step.command,
    });
    steps.collect()
}

impl Located {
    /// Writes the sentences for a cause. `named` replaces the ids in its arguments by names.
    pub(crate) fn new(cause: &Coded, named: &dyn Fn(&str) -> String) -> Self {
        let finding = Finding {
            kind: kind_of(cause.code),
            text: cause.write(cause.code.text, named),
            value: None,
            remedy: cause.remedy_with(named),
        };
        Self {
            finding,
            code: cause.code.name(),
            steps: steps(cause, named),
            place: Place::default(),
            cause: Some(cause.clone()),
            subject: String::new(),
        }
    }

    /// Returns true if the finding has the code `name`.
    pub(crate) fn is(&self, name: Name) -> bool {
        self.code == ALL[name as usize].name()
    }
}
