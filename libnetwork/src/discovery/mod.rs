//! The records by which all hosts list the containers of a network with their labels.
//!
//! Labels can hold secrets, and a host that opens its diagnostic port lets every account read the tables. A record is
//! therefore encrypted with a key derived from the gossip key. After a key rotation, each host writes its records again.
//!
//! A reader builds its list from the records without I/O: `routes` finds the containers that a proxy would merge into
//! one service, and `verdict` decides which containers are unhealthy.
//!
//! Restricting the table would not replace the encryption: an agent that does not know the restriction would show the
//! table to every local account.
//!
//! Labels keep two sites apart, and the containers keep their names. A new name would need an event that Docker never
//! had, and would change what Prometheus reports.
//!
//! Tests: `simulate-containers --only programs`, `discovery/sockets.bats`, `.ci/nightly discovery.proxy`.

mod routes;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use aes_gcm_siv::aead::{Aead as _, Payload};
use aes_gcm_siv::{Aes256GcmSiv, KeyInit as _, Nonce};
use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::{GossipKey, Key, NetworkId, Raw, Table, TableName};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub(crate) use self::verdict::{Closed, Found, Member, list};

/// Name of the table with the discovery records in each network. Its keys are the ids of endpoints.
pub const TABLE: &str = "discovery";

/// Labels that are always listed, because proxies name their routes after them.
const NAMING: [&str; 3] = [
    "com.docker.compose.project",
    "com.docker.compose.service",
    "com.docker.swarm.service.name",
];

/// A running container.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Listing {
    /// The container's id in its engine.
    pub id: String,
    /// The container's name. Containers on other hosts can have the same name.
    pub name: String,
    /// Name of its image.
    pub image: String,
    /// Time of its creation, in RFC 3339 format.
    pub created: String,
    /// The container's addresses in the network.
    pub addresses: Vec<IpNet>,
    /// The container's exposed ports, such as `80/tcp`.
    pub ports: BTreeSet<String>,
    /// The container's labels that may be sent to other hosts.
    pub labels: BTreeMap<String, String>,
    /// `starting`, `healthy` or `unhealthy`; `None` without a check.
    pub health: Option<String>,
    /// Id of its image. The records that release 0.1.3 has stored lack this field and all later fields.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image_id: String,
    /// Time of its last start, in RFC 3339 format.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub started: String,
    /// The container's processes are frozen.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The container's labels put it into a service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_member: bool,
    /// Id of the container whose network namespace it uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shares: Option<String>,
    /// The other containers that use this container's network namespace. In a list for clients, each is a separate
    /// entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sharers: Vec<Self>,
}

impl Listing {
    /// Returns the address at which it is checked.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.addresses.first().map(IpNet::addr)
    }

    /// Returns the TCP ports to which a proxy connects. Includes the ports of the containers that share the namespace.
    pub(crate) fn all_ports(&self) -> BTreeSet<u16> {
        [self]
            .into_iter()
            .chain(&self.sharers)
            .flat_map(routes::ports)
            .collect()
    }
}

/// Returns the key under which the failures of a network's listed containers are reported. It is used like a service
/// key.
pub(crate) fn trouble_key(network: &NetworkId) -> String {
    format!("{network}/")
}

/// Returns true if a label may be sent to other hosts.
#[must_use]
pub fn is_listed(label: &str, prefixes: &BTreeSet<String>) -> bool {
    // Ignore case, as Traefik does when it reads the names of labels.
    let has = |prefix: &String| {
        label
            .get(..prefix.len())
            .is_some_and(|it| it.eq_ignore_ascii_case(prefix))
    };
    NAMING.contains(&label) || prefixes.iter().any(has)
}

pub(crate) fn table(db: &Node, network: &NetworkId) -> Table<Raw> {
    db.typed_table(network, &TableName::new(TABLE).expect("a short name"))
}

/// Encrypts and decrypts records. The first key encrypts.
pub(crate) struct Ciphers(Vec<Aes256GcmSiv>);

impl Ciphers {
    /// Returns the ciphers for a node's current gossip keys. Without a gossip key, the records are not secret.
    pub(crate) fn of(db: &Node) -> Self {
        let keyring = db.keyring().borrow().clone();
        Self::new(keyring.map_or(vec![String::new()], |it| {
            it.keys().map(GossipKey::to_base64).collect()
        }))
    }

    fn new(secrets: Vec<String>) -> Self {
        let cipher =
            |secret| Aes256GcmSiv::new(&Sha256::digest(format!("networkdb discovery 1\0{secret}")));
        Self(secrets.into_iter().map(cipher).collect())
    }

    /// Encrypts a listing for the table entry `key`. The nonce is constant. With AES-GCM-SIV that is safe: it reveals
    /// only whether two values of the same table entry are equal.
    pub(crate) fn seal(&self, key: &Key, listing: &Listing) -> Vec<u8> {
        let msg = &serde_json::to_vec(listing).expect("texts are JSON");
        let aad = key.as_str().as_bytes();
        self.0[0]
            .encrypt(&Nonce::default(), Payload { msg, aad })
            .expect("far below 64 GiB")
    }

    /// Decrypts a record. Returns the listing, and true if the record was encrypted with the primary key.
    pub(crate) fn open(&self, key: &Key, msg: &[u8]) -> Option<(Listing, bool)> {
        let aad = key.as_str().as_bytes();
        self.0.iter().enumerate().find_map(|(at, cipher)| {
            let json = cipher.decrypt(&Nonce::default(), Payload { msg, aad });
            Some((serde_json::from_slice(&json.ok()?).ok()?, at == 0))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released;

    #[test]
    fn only_holders_of_the_gossip_key_read_a_record() {
        let ciphers =
            |secrets: &[&str]| Ciphers::new(secrets.iter().map(ToString::to_string).collect());
        let [key, other] = ["1", "2"].map(|it| Key::new(it).unwrap());
        let listing = Listing {
            labels: [("traefik.users".into(), "secret".into())].into(),
            ..Listing::default()
        };
        let value = ciphers(&["old"]).seal(&key, &listing);
        assert!(!String::from_utf8_lossy(&value).contains("secret"));
        assert_eq!(
            ciphers(&["old"]).open(&key, &value),
            Some((listing.clone(), true))
        );
        assert_eq!(
            ciphers(&["new", "old"]).open(&key, &value),
            Some((listing, false))
        );
        assert_eq!(ciphers(&["new"]).open(&key, &value), None);
        assert_eq!(ciphers(&["old"]).open(&other, &value), None);
    }

    #[test]
    fn records_of_releases_are_opened_with_their_keys() {
        let of_releases = [
            "gGoEApYgAMwseMCP6kfJvP2iiHzRjzbLOeqWpYxtUfs=",
            "j5BawtDkRqA5tbtCij4LT1N8wud3jZJ9sR97c+Fn+tY=",
            "bjzHoLD5esebvcPPzBMc4cTwbS480nljQ/3eOtFGxIA=",
            "SnBJ6AseywQxb8wQ3SB3a6kakkJ5KLROXOwDYeTFvD4=",
            "nRA0jFIH0NyPHm/o9HRsuA2GrbO0Tp2l+Vd4P/vlPTI=",
        ]
        .map(|key| Ciphers::new(vec![key.into()]));
        let mut names = Vec::new();
        for (key, value) in released::entries("network/discovery") {
            let key = Key::new(key).unwrap();
            let value = released::unescape(value);
            let mut fitting = of_releases.iter();
            let ciphers = fitting.find(|it| it.open(&key, &value).is_some()).unwrap();
            let (listing, _) = ciphers.open(&key, &value).unwrap();
            assert_eq!(ciphers.seal(&key, &listing), value);
            names.push(listing.name);
        }
        names.sort();
        assert_eq!(
            names,
            [
                &["eight"; 5][..],
                &["first"],
                &["nine"; 5],
                &["second", "third"]
            ]
            .concat()
        );
    }

    #[test]
    fn other_labels_stay_on_their_host() {
        let prefixes = ["traefik.".to_owned()].into();
        for label in [
            "traefik.enable",
            "Traefik.Enable",
            "com.docker.compose.service",
        ] {
            assert!(is_listed(label, &prefixes), "{label}");
        }
        for label in [
            "traefik",
            "my.traefik.x",
            "com.docker.compose.project.working_dir",
            "traefikü",
        ] {
            assert!(!is_listed(label, &prefixes), "{label}");
        }
    }
}
