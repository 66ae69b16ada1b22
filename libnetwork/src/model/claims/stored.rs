//! Reads the decisions about names that release 0.1.7 has stored on a host.
//!
//! That release has a claim for each name of a container with data, once as `NAME` and once as `NAME@PROJECT`.

use serde::{Deserialize, Serialize};

use super::{Claim, Withheld};

/// The decision about one name of one container. It is never written again.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Decision {
    pub(crate) claim: Claim,
    /// Name of the network.
    pub(crate) network: String,
    pub(crate) container_id: String,
    /// True for the form of a name that most clients do not use.
    pub(crate) is_minor: bool,
}

impl Claim {
    /// Returns true if this claim stands for its whole Compose service or container. Of those of release 0.1.7, only one
    /// does, and only if it has got its name.
    pub(crate) fn is_whole(&self) -> bool {
        let name = self.name.split_once('@').map(|it| it.0);
        let subject = match &self.composed {
            Some(composed) => composed.rsplit('/').next().unwrap_or_default(),
            None => &self.container,
        };
        !self.names.is_empty()
            || self.holds() && name.is_some_and(|it| it.eq_ignore_ascii_case(subject))
    }
}

/// Returns what the decisions for one container in one network withhold.
pub(crate) fn withheld_by<'a>(decisions: impl Iterator<Item = &'a Decision> + Clone) -> Withheld {
    let bare = |it: &'a Decision| it.claim.name.split('@').next().unwrap_or_default();
    let refused = decisions.clone().filter(|it| !it.claim.holds());
    let mut withheld = Withheld {
        names: refused.map(|it| bare(it).to_owned()).collect(),
        ..Withheld::default()
    };
    for it in decisions.filter(|it| it.claim.holds()) {
        let name = &it.claim.name;
        let has_clients = name.contains('@') && !(it.is_minor && name.ends_with('@'));
        if has_clients && withheld.contains(bare(it)) {
            withheld.in_project.insert(name.clone());
        }
    }
    withheld
}
