//! The settings that the task for the paths gets from the address, and its requests.

use std::net::SocketAddr;

use overlay_sync::relay::Number;
use tokio::sync::{mpsc, watch};

use super::{AddressState, Inner};

/// Settings for the paths, which follow from the address of this run.
#[derive(Debug)]
pub(crate) struct PathSettings {
    /// The number in the inner address, if this host has one.
    pub(crate) inner: Option<Number>,
    /// The operator has not fixed the address, and the host can store another one.
    pub(crate) may_move: bool,
    /// No agent has run with its state directory before.
    pub(crate) is_new: bool,
    pub(crate) is_upgraded: bool,
    /// The value of `--relay`.
    pub(crate) relay: Option<bool>,
    /// The members of `--join`, with all IP versions.
    pub(crate) seeds: Vec<String>,
    pub(crate) state: watch::Receiver<AddressState>,
    pub(crate) moves: mpsc::Sender<Move>,
}

/// Why the agent must start again.
#[derive(Debug)]
pub(crate) enum Move {
    /// It takes this inner address.
    To(Inner),
    /// Another process has its key, and this inner address.
    Copy(SocketAddr),
}
