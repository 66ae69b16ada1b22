//! The schedulers that a service can choose.

use std::str::FromStr;

use overlay_sync::service::Scheduler;
use serde::{Deserialize, Serialize};

use super::excerpt;

/// The method that selects the container for each connection. Both load balancers support every variant. If the labels
/// of a service's containers request different variants, the variant that is listed last here wins.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Selection {
    /// All containers take turns.
    #[default]
    #[serde(rename = "rr")]
    RoundRobin,
    /// The nearest containers take turns.
    #[serde(rename = "near")]
    Near,
    /// A client stays with one container.
    #[serde(rename = "sh")]
    SourceHash,
}

impl Selection {
    /// Returns the name that users write.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.split().0.map_or("near", Scheduler::name)
    }

    /// Returns the two stored fields: the scheduler, and the flag `near`.
    #[must_use]
    pub fn split(self) -> (Option<Scheduler>, bool) {
        match self {
            Self::RoundRobin => (Some(Scheduler::RoundRobin), false),
            Self::Near => (None, true),
            Self::SourceHash => (Some(Scheduler::SourceHash), false),
        }
    }

    /// Reverses [`Selection::split`]. Refuses a scheduler that is not a variant of this type, because some host may not
    /// support it.
    pub fn join(scheduler: Option<Scheduler>, is_near: bool) -> Result<Option<Self>, String> {
        match (scheduler.map(|it| it.name().parse()).transpose()?, is_near) {
            (None | Some(Self::RoundRobin), true) => Ok(Some(Self::Near)),
            (Some(other), true) => Err(format!("near excludes the scheduler {}", other.name())),
            (given, false) => Ok(given),
        }
    }
}

impl FromStr for Selection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "rr" | "round-robin" => Ok(Self::RoundRobin),
            "near" | "nearest" => Ok(Self::Near),
            "sh" | "source-hash" => Ok(Self::SourceHash),
            _ => Err(format!(
                "{:?} is not a scheduler; use rr for round robin, near for the nearest containers, or sh to keep a client with one container",
                excerpt(text)
            )),
        }
    }
}
