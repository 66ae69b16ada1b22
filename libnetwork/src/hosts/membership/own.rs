//! The part of the [map](super::HostMap) that is about this host alone. Does no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::{Keyring, NodeId};
use overlay_sync::driver::BrokenTunnels;
use tokio::time::Instant;

use super::bootstrap::Knowledge;
use super::names::Names;
use super::removal::Reception;
use super::{Device, Troubles, Tunnels};
use crate::hosts::list::Underlay;
use crate::hosts::sites::Site;

/// The settings of this host, and what it has observed. Each change leads to a new plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Own {
    pub(super) is_agent: bool,
    pub(super) version: String,
    /// Downtime after which the other hosts remove this host.
    pub(super) expiry: Option<Duration>,
    /// The physical network of this host. `None` without a data path.
    pub(super) underlay: Option<Underlay>,
    /// The WireGuard device and its endpoint. `None` without a data path.
    pub(super) tunnels: Option<Tunnels>,
    /// The seeds and contacts of this host.
    pub(super) given: Vec<String>,
    pub(super) names: Names,
    /// The site that is derived from the address of this host. `None` if this host cannot reach hosts with inner
    /// addresses. It is known before the site that this host publishes.
    pub(super) site: Option<Site>,
    /// True if members cannot reach this host at its address. `None` until this run has found out.
    pub(super) is_hidden: Option<bool>,
    pub(super) is_choosing_address: bool,
    /// An address at which another host has reached this host, although this host's site did not list that address.
    pub(super) called_at: Option<IpAddr>,
    /// The attestation that this host has last signed. Empty before the first signature.
    pub(super) attestation: Vec<u8>,
    /// The random keyring with which a revoked host isolates itself from the others.
    pub(super) isolation: Option<Keyring>,
    /// True from the end of the first read of the cluster's tables until this host leaves them.
    pub(super) is_ready: bool,
    /// This host has stored that it leaves, so the plan must not restore its membership.
    pub(super) is_leaving: bool,
    pub(super) known: Knowledge,
    pub(super) reception: Reception,
    /// Live hosts without a record that this host has already waited for.
    pub(super) awaited: BTreeSet<NodeId>,
    /// The time at which this host has last needed its WireGuard device for a test.
    pub(super) tested_at: Option<Instant>,
    pub(super) broken_tunnels: BrokenTunnels,
    pub(super) troubles: Troubles,
}

impl Own {
    pub(super) fn device(&self) -> Option<&dyn Device> {
        Some(&*self.tunnels.as_ref()?.device)
    }
}
