//! The connection between the address of this run and the task for the hosts.

use std::net::{IpAddr, SocketAddr};

use overlay_sync::relay::Number;
use tokio::sync::{mpsc, watch};

use super::{AddressState, Inner};

/// The settings that follow from the address, and the way to request another one.
#[derive(Debug)]
pub struct AddressHandle {
    /// The number in the inner address, if this host has one.
    pub(in crate::membership) inner: Option<Number>,
    /// The operator has not fixed the address, and the host can store another one.
    pub(in crate::membership) may_move: bool,
    /// No agent has run with its state directory before, or none has met the cluster.
    pub(in crate::membership) is_new: bool,
    pub(in crate::membership) is_upgraded: bool,
    /// The value of `--relay`.
    pub(in crate::membership) relay: Option<bool>,
    /// The members of `--join`, with all IP versions.
    pub(in crate::membership) seeds: Vec<String>,
    /// The other addresses and names that it was given.
    pub(in crate::membership) contacts: Vec<String>,
    /// The name of `--advertise-addr`.
    pub(in crate::membership) name: Option<String>,
    pub(in crate::membership) state: watch::Receiver<AddressState>,
    pub(in crate::membership) moves: mpsc::Sender<Move>,
}

/// Why the agent must start again.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::membership) enum Move {
    /// It takes this inner address.
    To(Inner),
    /// Its router has this address now.
    Translated(IpAddr),
    /// Another process has its key, and this inner address.
    Copy(SocketAddr),
}
