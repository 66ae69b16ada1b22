//! A finding as hosts exchange it: its code and arguments, with the sentences for hosts that do not know the code.

use std::net::IpAddr;

use clap::ValueEnum as _;
use libnetwork::fault::remedy::HERE;
use libnetwork::fault::{Code, Coded};
use serde::{Deserialize, Serialize};

use super::codes::Name;
use crate::api::{Finding, Kind, Note, RemedyStep};
use crate::text::messages::{Message, Sentences};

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
    #[serde(default)]
    pub(crate) message: Message,
    /// The id of the node that the finding is about, if that is another host.
    #[serde(default)]
    pub node: Option<String>,
    /// The ids of the networks whose tunnels to that host are broken, except the one in `place`.
    #[serde(default)]
    pub(crate) further_networks: Vec<String>,
    /// Distinguishes the findings of this host that have the same kind. It stays the same while a finding lasts.
    #[serde(skip)]
    pub(crate) subject: String,
}

/// Returns the kind that all findings with the code `code` have.
pub(super) fn kind_of(code: &Code) -> Kind {
    Kind::from_str(code.kind, false).expect("a test checks the kind of each code")
}

/// A note with its code and arguments.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CodedNote {
    #[serde(flatten)]
    pub(crate) note: Note,
    #[serde(default)]
    pub(crate) message: Message,
}

impl CodedNote {
    /// Converts a cause that is not a fault. `name_of` returns the name of an endpoint.
    pub(crate) fn new(cause: &Coded, name_of: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut new = Self {
            note: Note::default(),
            message: Message::from(cause).with_names(name_of),
        };
        new.note.code = cause.code.name();
        new.write(HERE);
        new
    }

    /// Writes the sentences, with the words `reporter` for the host that reports them.
    pub(crate) fn write(&mut self, reporter: &str) {
        if let Some(Sentences { text, steps }) = self.message.write(reporter) {
            self.note.text = format!("{text}; {}", RemedyStep::in_one_line(&steps, false));
            self.note.summary = text;
            self.note.steps = steps;
        }
    }
}

impl Located {
    /// Converts a cause. `name_of` returns the name of an endpoint.
    pub(crate) fn new(cause: &Coded, name_of: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut new = Self {
            finding: Finding {
                kind: kind_of(cause.code),
                text: String::new(),
                value: None,
                remedy: String::new(),
            },
            code: cause.code.name(),
            steps: Vec::new(),
            place: Place::default(),
            message: Message::from(cause).with_names(name_of),
            node: None,
            further_networks: Vec::new(),
            subject: String::new(),
        };
        new.write(HERE);
        new
    }

    /// Writes the sentences, with the words `reporter` for the host that reports them.
    pub(crate) fn write(&mut self, reporter: &str) {
        if let Some(Sentences { text, steps }) = self.message.write(reporter) {
            self.finding.text = text;
            self.finding.remedy = RemedyStep::in_one_line(&steps, false);
            self.steps = steps;
        }
    }

    /// Returns the code with its arguments, unless another release has sent other ones.
    #[must_use]
    pub fn cause(&self) -> Option<Coded> {
        self.message.coded()
    }

    /// Returns the ids of the networks whose tunnels are broken.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &String> {
        self.place.network.iter().chain(&self.further_networks)
    }

    /// Returns true if the finding has the code `name`.
    pub(crate) fn is(&self, name: Name) -> bool {
        self.code == name.code().name()
    }
}
