//! The [fast path](crate::fast_path) in the kernel. Its programs are in the folder `bpf` of this crate.
//!
//! | file | job |
//! |---|---|
//! | `objects`, `maps` | load the programs, and encode the values of their maps |
//! | `connect`, `groups` | attach those that translate VIPs to control groups |
//! | `receive`, `filters` | attach those that receive to interfaces |
//! | `containers`, `sockets` | find the processes behind a port, and their translated connections |
//!
//! Nothing is pinned. Groups and interfaces keep their programs, and those keep their maps. Each run of the agent loads its own and
//! replaces the earlier ones, so an upgrade is the same as a restart.

mod connect;
mod containers;
mod filters;
mod groups;
mod maps;
#[cfg(any(test, feature = "memory-kernel"))]
pub mod memory;
mod objects;
mod receive;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use networkdb::NetworkId;

use self::connect::Connect;
use self::receive::Receive;
use super::KernelError;
use super::sys::netns::Namespaces;
use super::sys::socket::{RequestError, kernel_error};
use crate::fast_path::{FastOp, Inside, Obstacles, State, plan};
use crate::service::{Frontend, Target};

/// Start of the names of both ends of the veth pair of a segment. Its VNI follows.
///
/// The ports of containers are named `nd` and hexadecimal digits, so it must have another letter.
pub(in crate::kernel) const LINK_PREFIX: &str = "ndfast";

/// The fast path as seen by the reconciler. All calls block; only the data path thread makes them.
pub trait FastPath: fmt::Debug + Send {
    /// Returns false if it only removes what an earlier run has left.
    fn is_on(&self) -> bool;

    /// Returns what keeps it from working at the moment.
    fn obstacles(&mut self) -> Obstacles;

    /// Reads all its state, also that of an earlier run.
    fn read(&mut self) -> Result<State, KernelError>;

    /// Returns false if a filter or a link that it has set no longer works. This is cheaper than [`Self::read`].
    fn are_hooks_intact(&mut self) -> bool;

    /// Applies an operation. It refuses a port whose link does not work.
    fn apply(&mut self, op: &FastOp) -> Result<(), KernelError>;

    /// Looks into the containers behind some ports of a network. Ports that no longer exist are missing.
    fn inspect(
        &mut self,
        network: &NetworkId,
        ports: &BTreeSet<u32>,
    ) -> Result<BTreeMap<u32, Inside>, KernelError>;

    /// Lists the frontend and the target of each open connection of a network that it has translated.
    fn connections(&mut self, network: &NetworkId) -> Result<Vec<(Frontend, Target)>, KernelError>;

    /// Ends the connections that it has translated from some frontends to some targets.
    fn end_connections(
        &mut self,
        network: &NetworkId,
        paths: &BTreeSet<(Frontend, Target)>,
    ) -> Result<(), KernelError>;

    /// Counts translated connections, and the packets on the fast and on the ordinary path.
    fn counts(&self) -> [u64; 3];
}

/// The fast path in the kernel of this host.
#[derive(Debug)]
pub(in crate::kernel) struct KernelFastPath {
    is_on: bool,
    namespaces: Namespaces,
    connect: Connect,
    receive: Receive,
}

impl KernelFastPath {
    /// Loads the programs, if there is a `tunnel` with the address and the port of VXLAN. A failure becomes an obstacle.
    pub(in crate::kernel) fn new(
        namespaces: Namespaces,
        tunnel: Option<SocketAddr>,
    ) -> std::io::Result<Self> {
        Ok(Self {
            is_on: tunnel.is_some(),
            namespaces,
            connect: Connect::new(tunnel.is_some())?,
            receive: Receive::new(tunnel)?,
        })
    }

    fn each_connection(
        &self,
        network: &NetworkId,
        is_ended: impl Fn(&(Frontend, Target)) -> bool,
    ) -> Result<Vec<(Frontend, Target)>, RequestError> {
        let (Some(peers), Some(file)) = (self.connect.peers(), self.namespaces.open(network)?)
        else {
            return Ok(Vec::new());
        };
        let mut found = Vec::new();
        for namespace in containers::namespaces(&file)? {
            found.extend(sockets::translated(&namespace, peers, &is_ended)?);
        }
        Ok(found)
    }
}

impl FastPath for KernelFastPath {
    fn is_on(&self) -> bool {
        self.is_on
    }

    fn obstacles(&mut self) -> Obstacles {
        Obstacles {
            connect: self.connect.obstacle(),
            receive: self.receive.obstacle(),
        }
    }

    fn read(&mut self) -> Result<State, KernelError> {
        let mut state = State::default();
        let read = self.connect.read(&mut state);
        read.and_then(|()| self.receive.read(&self.namespaces, &mut state))
            .map_err(|error| kernel_error("read the fast path".to_owned(), error))?;
        Ok(state)
    }

    fn are_hooks_intact(&mut self) -> bool {
        self.receive.is_intact(&self.namespaces)
    }

    fn apply(&mut self, op: &FastOp) -> Result<(), KernelError> {
        let applied = match op {
            FastOp::Service(vip, to) => self.connect.set_service(*vip, to.as_deref()),
            FastOp::Client(group, to) => self.connect.set_client(group, to.as_ref()),
            FastOp::Receiver(is_set) => self.receive.set_receiver(*is_set),
            FastOp::Link(vni, Some(to)) => self.receive.set_link(&self.namespaces, *vni, to),
            FastOp::Link(vni, None) => self.receive.remove_link(*vni),
            FastOp::Member(host, is_set) => self.receive.set_member(*host, *is_set),
            FastOp::Port(place, to) => self.receive.set_port(*place, *to),
        };
        applied.map_err(|error| kernel_error(op.to_string(), error))
    }

    fn inspect(
        &mut self,
        network: &NetworkId,
        ports: &BTreeSet<u32>,
    ) -> Result<BTreeMap<u32, Inside>, KernelError> {
        let inspect = || match self.namespaces.open(network)? {
            Some(file) => containers::inspect(&file, ports),
            None => Ok(BTreeMap::new()),
        };
        inspect()
            .map_err(|it| kernel_error(format!("find the containers of network {network}"), it))
    }

    fn connections(&mut self, network: &NetworkId) -> Result<Vec<(Frontend, Target)>, KernelError> {
        let found = self.each_connection(network, |_| false);
        found.map_err(|it| kernel_error(format!("count the connections of network {network}"), it))
    }

    fn end_connections(
        &mut self,
        network: &NetworkId,
        paths: &BTreeSet<(Frontend, Target)>,
    ) -> Result<(), KernelError> {
        let ended = self.each_connection(network, |it| paths.contains(it));
        let operation = || format!("end connections of network {network}");
        ended.map(drop).map_err(|it| kernel_error(operation(), it))
    }

    fn counts(&self) -> [u64; 3] {
        let [fast, ordinary] = self.receive.counts();
        [self.connect.count(), fast, ordinary]
    }
}

/// Removes the programs and links that agents of this host have left. `dir` is the directory of the namespaces.
pub fn clear(dir: &Path) -> Result<(), KernelError> {
    let mut path = KernelFastPath::new(Namespaces::new(dir), None)
        .map_err(|error| kernel_error("remove the fast path".to_owned(), error.into()))?;
    let ops = plan(&State::default(), &path.read()?, false);
    ops.iter()
        .map(|op| path.apply(op))
        .fold(Ok(()), Result::and)
}
