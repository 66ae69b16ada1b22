//! The file in the state directory that has the last address of this host.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use networkdb::BoxError;
use overlay_sync::relay::Number;
use serde::{Deserialize, Serialize};

use super::choice::{Address, Wanted};

/// The place at which a host keeps its address.
pub trait AddressFile: fmt::Debug + Send + Sync {
    /// Reads the file. Without a valid one, the host selects its address again.
    fn read(&self) -> Stored;

    /// Replaces it. The content is on the disk when this returns.
    fn write(&self, stored: &Stored) -> Result<(), BoxError>;

    /// Removes it, if that is possible.
    fn remove(&self);
}

/// Content of the file.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Stored {
    pub address: Option<Address>,
    /// Tunnel address in the records of this host's containers.
    pub tunnel: Option<IpAddr>,
    /// The address that the host has in the cluster, if the members do not reach its own one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inner: Option<Inner>,
    /// The host has run a release without relays. `None` if only such a one has written the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_upgraded: Option<bool>,
}

/// An address that exists only inside the tunnels.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Inner {
    pub(super) number: Number,
    pub(super) is_v6: bool,
    /// Gossip addresses of members. The seeds may have another IP version.
    pub(super) members: Vec<SocketAddr>,
    /// The setting of the host at that time. With another one, it tries its own address again.
    pub(super) wanted: Option<Wanted>,
}

impl Stored {
    /// Prepares a copy for an identity of its own. It has no records of containers, and the original keeps the inner address.
    pub fn forget_node(&mut self) {
        (self.tunnel, self.inner) = (None, None);
    }
}

impl Inner {
    pub fn new(number: Number, is_v6: bool, members: Vec<SocketAddr>) -> Self {
        let wanted = None;
        Self {
            number,
            is_v6,
            members,
            wanted,
        }
    }

    pub fn ip(&self) -> IpAddr {
        self.number.inner_address(self.is_v6)
    }
}
