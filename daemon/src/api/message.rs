//! A finding, a note or an event as agents exchange and store it. `text::messages` has the codes and writes the sentences.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A code with its arguments.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(default)]
pub struct Message {
    /// The function of the code. It is empty in what release 0.1.7 has sent or stored.
    pub(crate) code: String,
    /// The arguments that are not empty, by their parameters.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) arguments: BTreeMap<String, String>,
    /// The names for the ids in the arguments that only the reporting host knows, such as those of endpoints.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) names: BTreeMap<String, String>,
}

impl Message {
    pub(crate) fn is_missing(&self) -> bool {
        self.code.is_empty()
    }
}
