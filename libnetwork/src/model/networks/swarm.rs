//! The names that a network has in the container engines when services of Docker swarm use it.
//!
//! `docker run` on a swarm network needs a swarm manager, so each engine also has a local copy of the network. The
//! swarm network and the local copy need different names, because Docker does not allow two networks with the same
//! name.

use serde::{Deserialize, Serialize};

use super::{Name, NetworkDefinition};

/// Limit on the length of a name in swarm.
const NAME_MAX: usize = 63;

/// Number of swarm ids that are remembered for one network.
const IDS_MAX: usize = 16;

/// The network that swarm has for a network of the cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SwarmNetwork {
    /// The network's name in swarm.
    pub name: Name,
    /// The network's ids in swarm, newest first. There can be several, because each swarm assigns its own id, and
    /// assigns a new id when the network is removed and created again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<String>,
}

/// Swarm does not accept a name.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "swarm does not accept the name {0}: it allows {NAME_MAX} letters, digits, '_' and '-', with a letter or digit at the end"
)]
#[non_exhaustive]
pub struct SwarmNameError(String);

impl SwarmNetwork {
    #[doc(hidden)]
    pub fn new(name: String) -> Result<Self, SwarmNameError> {
        let is_valid = name.len() <= NAME_MAX && !name.contains('.') && !name.ends_with(['-', '_']);
        match Name::try_from(name.clone()) {
            Ok(name) if is_valid => Ok(Self {
                name,
                ids: Vec::new(),
            }),
            Ok(_) | Err(_) => Err(SwarmNameError(name)),
        }
    }

    /// Returns the swarm network for a network that already exists. Its name gets the suffix `-swarm`, because the
    /// engines already use the plain name.
    #[doc(hidden)]
    pub fn of_existing(name: &Name) -> Result<Self, SwarmNameError> {
        Self::new(format!("{name}-swarm"))
    }

    /// Makes an id the newest one.
    pub(crate) fn add_id(&mut self, id: &str) {
        self.ids.retain(|other| other != id);
        self.ids.insert(0, id.to_owned());
        self.ids.truncate(IDS_MAX);
    }
}

impl NetworkDefinition {
    /// Returns the name of its local copy in an engine.
    #[must_use]
    pub fn local_name(&self) -> String {
        match self
            .swarm
            .as_ref()
            .is_some_and(|swarm| swarm.name == self.name)
        {
            true => format!("{}-local", self.name),
            false => self.name.to_string(),
        }
    }

    /// Returns the name of the *config network*, from which swarm takes this network's settings on each node.
    ///
    /// After a crash, Docker may be unable to remove a config network. The name therefore contains this network's id,
    /// so that a later network with other subnets gets a config network of its own.
    #[must_use]
    pub fn config_name(&self) -> String {
        format!("{}-config-{:.12}", self.name, self.id().as_str())
    }

    /// Returns a name that both networks would have in an engine. Returns `None` if there is no such name, or if
    /// neither network is for swarm.
    pub(super) fn common_engine_name(&self, other: &Self) -> Option<String> {
        if self.swarm.is_none() && other.swarm.is_none() {
            return None;
        }
        let names = |network: &Self| {
            let swarm = network.swarm.as_ref().map(|it| it.name.to_string());
            swarm.into_iter().chain([network.local_name()])
        };
        names(self).find(|name| names(other).any(|theirs| theirs == *name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::networks::Networks;

    fn network(name: &str, number: u32, swarm: Option<&str>) -> NetworkDefinition {
        let subnet = format!("10.{number}.0.0/24");
        let plain = json!({"name": name, "vni": 5000 + number, "subnets": [subnet]});
        let plain: NetworkDefinition = serde_json::from_value(plain).unwrap();
        let swarm = swarm.map(|name| SwarmNetwork::new(name.to_owned()).unwrap());
        NetworkDefinition { swarm, ..plain }
    }

    #[test]
    fn second_name_in_the_engines_is_taken() {
        for (swarm, second) in [("app", "app-local"), ("app-swarm", "app-swarm")] {
            let app = network("app", 1, Some(swarm));
            let other = network(second, 2, None);
            for (known, new) in [(&app, &other), (&other, &app)] {
                let known: Networks = [known.clone()].into_iter().collect();
                let conflict = known.conflict(new).unwrap().to_string();
                assert!(conflict.ends_with(&format!("{second} in Docker")));
                assert_eq!(known.conflict(&network("db", 3, Some("db"))), None);
            }
        }
    }

    #[test]
    fn names_that_swarm_refuses_are_refused() {
        for name in ["a.b", "a-", "a_", &"a".repeat(64)] {
            assert!(SwarmNetwork::new(name.to_owned()).is_err(), "{name}");
        }
        assert!(SwarmNetwork::new("shop_back-end2".to_owned()).is_ok());
    }
}
