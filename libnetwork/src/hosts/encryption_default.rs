//! Decides whether new networks are encrypted, and which plain networks should not exist.
//!
//! With a gossip key, a new network is plain only if the host sees the entry [`PLAIN`], and not the entry [`ENCRYPTED`].
//! So a host that lacks entries encrypts.
//!
//! A host that is cut off cannot notice that the others turn encryption on. The host that turns it on therefore lists the
//! plain networks that exist at that moment, and every host encrypts any unlisted plain network that it finds later. If
//! several hosts have turned encryption on independently, the earliest list wins. Requiring a majority would also stop a
//! host that is cut off, but dead hosts would then block new networks.
//!
//! Tests: `libnetwork --test clusters encryption`, `encryption/leaks.bats`, `packages/upgrade-defaults.bats`.

use std::collections::BTreeSet;
use std::time::Duration;

use networkdb::WriteError;
use networkdb::internal::Node;
use networkdb::internal::engine::Store;
use serde::{Deserialize, Serialize};

use crate::hosts::bootstrap::Bootstrap;
use crate::hosts::list::HostRecord;
use crate::model::networks::NetworkDefinition;
use crate::model::tables::{SECURITY, each_record, table, table_name};

/// Key of the entry that allows plain networks.
pub(crate) const PLAIN: &str = "plain";

/// Key of the entry that exists after encryption was turned on. It overrides [`PLAIN`].
pub(crate) const ENCRYPTED: &str = "encrypted";

/// Key of the entry that exists once the setting was chosen. Without it, [`PLAIN`] comes from an upgrade. The value
/// is the Unix time in milliseconds at which encryption was last turned off, or empty.
pub(crate) const CHOSEN: &str = "chosen";

/// Number of digits of a network id that a list stores. With this length, a list has room for over 5,000 networks.
const ID_DIGITS: usize = 8;

/// The networks that were plain when a host turned encryption on. They stay plain.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Exemptions {
    /// The time at which encryption was turned on, in milliseconds since the Unix epoch. This field must be first,
    /// because lists are compared by it.
    since_ms: u128,
    plain: BTreeSet<String>,
}

impl Exemptions {
    /// Returns the list for a cluster that has these networks at a Unix time.
    pub(crate) fn new<'a>(
        networks: impl Iterator<Item = &'a NetworkDefinition>,
        now: Duration,
    ) -> Self {
        let plain = networks.filter(|network| !network.options.encrypted);
        Self {
            since_ms: now.as_millis(),
            plain: plain.map(short_id).collect(),
        }
    }

    pub(crate) fn since(&self) -> u128 {
        self.since_ms
    }

    /// Returns true for a plain network that a host has created without knowing of the setting.
    pub(crate) fn is_violated_by(&self, network: &NetworkDefinition) -> bool {
        !network.options.encrypted && !self.plain.contains(&short_id(network))
    }
}

/// Returns true if a node encrypts every new network.
#[must_use]
pub fn encrypts_new_networks(node: &Node) -> bool {
    let has = |key| entry(node.store(), key).is_some();
    has(ENCRYPTED) || node.keyring().borrow().is_some() && !has(PLAIN)
}

/// Returns true if new networks are plain only because they were so before an upgrade.
#[must_use]
pub fn is_plain_by_upgrade(node: &Node) -> bool {
    let has = |key| entry(node.store(), key).is_some();
    has(PLAIN) && !has(ENCRYPTED) && !has(CHOSEN)
}

/// Keeps a cluster plain that was so with release 0.1.7 or earlier, in which a missing entry has meant "plain". `stored`
/// is the record of this host from its last run.
pub(crate) async fn keep_plain(node: &Node, stored: &HostRecord) -> Result<(), WriteError> {
    let had_tables = stored.bootstrap.is_none_or(|it| it == Bootstrap::Done);
    let was_plain = had_tables && !stored.encrypts_by_default && !stored.wants_encryption;
    if was_plain && encrypts_new_networks(node) && entry(node.store(), ENCRYPTED).is_none() {
        let entries = table(node, SECURITY).unsynced();
        entries.put(PLAIN, &Vec::new()).await?;
    }
    Ok(())
}

/// Returns the value of one of the three entries.
pub(crate) fn entry(store: &Store, key: &str) -> Option<Vec<u8>> {
    let mut found = None;
    each_record(store, &table_name(SECURITY), key, |record, value| {
        if record.key() == key {
            found = Some(value.to_vec());
        }
    });
    found
}

fn short_id(network: &NetworkDefinition) -> String {
    network.id().as_str()[..ID_DIGITS].to_owned()
}
