//! The link between [`OwnAddress`](super::OwnAddress), which manages the address of this run, and the membership task.

use std::net::{IpAddr, SocketAddr};

use overlay_sync::relay::Number;
use tokio::sync::{mpsc, watch};

use super::{AddressState, Inner};

/// The settings that follow from the address, and a channel to request another address.
#[derive(Debug)]
pub struct AddressHandle {
    /// The site number from which this host's inner address is derived. An inner address exists only inside the
    /// tunnels. `None` if this host has no inner address.
    pub(in crate::hosts::membership) inner: Option<Number>,
    /// The operator has not fixed the address, and the host can store a new address.
    pub(in crate::hosts::membership) may_move: bool,
    /// True if no agent has run with this state directory before, or if no such agent has reached the cluster.
    pub(in crate::hosts::membership) is_new: bool,
    pub(in crate::hosts::membership) is_upgraded: bool,
    /// The value of `--relay`.
    pub(in crate::hosts::membership) relay: Option<bool>,
    /// The members of `--join`, with all IP versions.
    pub(in crate::hosts::membership) seeds: Vec<String>,
    /// The other addresses and names of members that this host was given.
    pub(in crate::hosts::membership) contacts: Vec<String>,
    /// The DNS name that was given in `--advertise-addr`, if any.
    pub(in crate::hosts::membership) name: Option<String>,
    pub(in crate::hosts::membership) state: watch::Receiver<AddressState>,
    pub(in crate::hosts::membership) moves: mpsc::Sender<Move>,
}

/// Why the agent must start again.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::hosts::membership) enum Move {
    /// The host takes this inner address.
    To(Inner),
    /// The host's NAT router has this address now.
    Translated(IpAddr),
    /// The host is a clone: another process has the same node key, and uses this inner address.
    Copy(SocketAddr),
}
