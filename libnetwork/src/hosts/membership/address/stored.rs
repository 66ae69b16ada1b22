//! The file in the state directory with the last address of this host, and the addresses at which it looks for members.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use networkdb::BoxError;
use overlay_sync::relay::{Number, is_inner};
use serde::{Deserialize, Serialize};

use super::choice::{Address, Wanted};
use super::name::Named;

/// Limit on the contacts of a host.
const CONTACTS_MAX: usize = 32;

/// The place at which a host keeps its address.
pub trait AddressFile: fmt::Debug + Send + Sync {
    /// Reads the file. If it is missing or invalid, the host selects its address again.
    fn read(&self) -> Stored;

    /// Replaces the file. The content is on the disk when this returns.
    fn write(&self, stored: &Stored) -> Result<(), BoxError>;

    /// Removes the file, if that is possible.
    fn remove(&self);
}

/// Content of the file.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Stored {
    pub address: Option<Address>,
    /// Tunnel address in the records of this host's containers.
    pub tunnel: Option<IpAddr>,
    /// The host's address inside the tunnels, if the members cannot reach its real address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inner: Option<Inner>,
    /// True if the host has run a release without relays. `None` if the file was written only by such a release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_upgraded: Option<bool>,
    /// The DNS name that was given in `--advertise-addr`, with its address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named: Option<Named>,
    /// Addresses and names of members in addition to the seeds, each as `HOST:PORT`, the latest one first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub contacts: Vec<String>,
}

/// An address that exists only inside the tunnels.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Inner {
    pub(super) number: Number,
    pub(super) is_v6: bool,
    /// Gossip addresses of members. They are stored because the seeds may have another IP version than the inner
    /// address.
    pub(super) members: Vec<SocketAddr>,
    /// The value of `--advertise-addr` when this address was taken. If that value changes, the host tries its real
    /// address again.
    pub(super) wanted: Option<Wanted>,
    /// True if WireGuard listens on another port than the usual one. False for an inner address taken by release 0.1.3,
    /// because changing the port later would lose packets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_own_port: bool,
}

impl Stored {
    /// Prepares a cloned host for an identity of its own. The clone has no container records, and the original keeps
    /// the inner address. The original becomes a contact, because the members that the clone knows may be clones too.
    pub fn become_copy(&mut self, original: SocketAddr) {
        self.tunnel = None;
        self.inner = None;
        self.add_contacts([original.to_string()]);
    }

    /// Adds addresses and names at which the host looks for members. At the limit, the oldest addresses are dropped
    /// before any name.
    pub fn add_contacts(&mut self, new: impl IntoIterator<Item = String>) {
        let ip = |contact: &str| Some(contact.parse::<SocketAddr>().ok()?.ip());
        let new = Vec::from_iter(new);
        for contact in new
            .into_iter()
            .rev()
            .filter(|it| !ip(it).is_some_and(is_inner))
        {
            if self.contacts.contains(&contact) {
                continue;
            }
            if self.contacts.len() >= CONTACTS_MAX {
                let oldest = self.contacts.iter().rposition(|it| ip(it).is_some());
                self.contacts.remove(oldest.unwrap_or(CONTACTS_MAX - 1));
            }
            self.contacts.insert(0, contact);
        }
    }
}

impl Inner {
    pub(crate) fn new(number: Number, is_v6: bool, members: Vec<SocketAddr>) -> Self {
        let wanted = None;
        Self {
            number,
            is_v6,
            members,
            wanted,
            has_own_port: true,
        }
    }

    pub fn ip(&self) -> IpAddr {
        self.number.inner_address(self.is_v6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contacts_are_limited_and_names_stay_longest() {
        let mut stored = Stored::default();
        stored.add_contacts(["server:1", "240.0.0.7:1", "server:1"].map(str::to_owned));
        assert_eq!(stored.contacts, ["server:1"]);
        for number in 0..100 {
            stored.add_contacts([format!("192.0.2.{number}:1")]);
        }
        let latest = (69..100).rev().map(|it| format!("192.0.2.{it}:1"));
        let expected: Vec<_> = latest.chain(["server:1".to_owned()]).collect();
        assert_eq!(stored.contacts, expected);
    }
}
