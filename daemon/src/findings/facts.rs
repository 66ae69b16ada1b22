//! The facts that findings are made from: plain data about the node, its members and tables, its data path and its machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use libnetwork::fault::{Fault, shown};
use libnetwork::hosts::list::is_up;
use libnetwork::hosts::membership::Troubles;
use libnetwork::hosts::membership::address::AddressState;
use libnetwork::keys::rotation::Mismatch;
use networkdb::internal::NodeTag;
use networkdb::internal::engine::{Copies, JoinProgress, MemberState, MemberStatus, Usage};
use networkdb::internal::node::NodeStatus;
use networkdb::{NetworkId, NodeId, TableName};
use overlay_sync::kernel::firewall::ways::{Block, Closed};
use overlay_sync::kernel::firewall::{Obstacle, Refused};
use overlay_sync::kernel::wireguard;
use overlay_sync::probe::report::Coverage;
use overlay_sync::reconcile::report::NetworkReport;
use overlay_sync::reconcile::services::ServicesReport;
use tokio::time::Instant;

use super::read::{Files, Losses};
use super::tables::TableFacts;
use crate::shim::Health;

/// Facts about this node and its host.
#[derive(Debug)]
pub struct Facts {
    pub(super) me: NodeId,
    /// True if an operator has asked, so the slow checks were run too.
    pub(super) is_full: bool,
    pub(super) node: NodeStatus,
    /// The node's last health score, if the node has had too little CPU time within the last seconds.
    pub(super) starved: Option<u32>,
    /// True if the node has not met its cluster since it started.
    pub(super) is_searching: bool,
    pub(super) has_only_new_members: bool,
    pub(super) misses_lost_tables: bool,
    pub(super) is_rotation_unfinished: bool,
    /// True if a person has removed this host with `node rm`.
    pub(super) awaits_invitation: bool,
    pub(super) unix_time: Duration,
    /// All known nodes, this one included, sorted by id.
    pub(super) members: Vec<MemberStatus>,
    /// The Unix time from which each host has been down, if that is known.
    pub(super) down_since: BTreeMap<NodeId, u64>,
    /// The hosts that are drained, with their names.
    pub(super) drained: BTreeMap<NodeTag, String>,
    /// The address to which the packets for the containers of each other host go.
    pub(super) tunnel_addresses: BTreeMap<NodeTag, IpAddr>,
    pub(super) troubles: Troubles,
    /// Hosts of the cluster that have no gossip key in common with this one.
    pub(super) mismatches: BTreeMap<IpAddr, Mismatch>,
    /// Number of times that each node was declared down and came back within the last minutes.
    pub(super) returns: BTreeMap<NodeId, usize>,
    /// True if this host receives nothing from any member, although the members still count as up.
    pub(super) is_cut_off: bool,
    /// Members with which this host gossips inside the tunnels.
    pub(super) tunnelled: BTreeSet<NodeId>,
    /// Hosts that count as down, although the database marks their nodes as having left. A node that has left answers
    /// no datagram, so the silence of these hosts does not indicate a blocked UDP port.
    pub(super) outsiders: BTreeSet<NodeId>,
    /// Results of connections to gossip ports.
    pub(super) tcp: BTreeMap<Callee, TcpAnswer>,
    /// The addresses at which this host looks for members: the configured addresses, the member addresses from its last
    /// run, and its own former addresses. Unrelated hosts may use these addresses by now. The list is empty unless the
    /// messages of some node are refused.
    pub(super) called: Vec<IpAddr>,
    /// The addresses through which this node should join its cluster.
    pub(super) seeds: Vec<SocketAddr>,
    /// The names among the configured seeds that do not resolve.
    pub(super) unresolved: Vec<String>,
    /// The last other member that this node has seen up.
    pub(super) last_member: Option<SocketAddr>,
    pub(super) address: AddressFacts,
    /// First syncs that are not done.
    pub(super) syncs: Vec<(NetworkId, JoinProgress)>,
    /// For each network, the time for which a peer has held different data.
    pub(super) differing: Vec<(NetworkId, Duration)>,
    /// The networks with lasting entries of users that have too few copies.
    pub(super) copies: Vec<(NetworkId, Copies)>,
    /// The tables with their memory, the largest one first. Empty unless the memory is nearly full.
    pub(super) usages: Vec<(Usage, NetworkId, TableName)>,
    /// Limits of the tables that have refused writes within the last half minute.
    pub(super) limits: Vec<&'static str>,
    pub(super) tables: TableFacts,
    pub(super) machine: MachineFacts,
    /// The facts about the data path; `None` if the data path is off.
    pub(super) data_path: Option<DataPathFacts>,
}

/// Facts about the address of this host.
#[derive(Clone, Debug)]
pub(super) struct AddressFacts {
    pub(super) advertised: SocketAddr,
    /// The source address of this host's datagrams, as a member has seen it.
    pub(super) seen_at: Option<IpAddr>,
    /// True if a member has answered a probe during this run. A member answers only after it has reached the advertised
    /// address.
    pub(super) was_reached: bool,
    /// True if this host has kept its own address, but gossips inside the WireGuard tunnels.
    pub(super) is_hidden: bool,
    /// True if this host may be about to select another address by itself.
    pub(super) is_choosing: bool,
    pub(super) state: AddressState,
}

/// A member at its gossip address. Several members can have had one address.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Callee {
    pub(super) addr: SocketAddr,
    pub(super) tag: NodeTag,
}

impl Callee {
    pub(super) fn of(member: &MemberStatus) -> Option<Self> {
        let tag = member.id.tag();
        member.addr.map(|addr| Self { addr, tag })
    }
}

/// Result of a connection to a gossip port.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TcpAnswer {
    /// The node has answered.
    Answers,
    /// The node has answered, but only outside the tunnel that its gossip uses.
    AnswersOutside,
    /// Another node has answered in place of the member.
    Displaced,
    /// The host has accepted the connection, but the node does not handle it.
    Hangs,
    /// The host has refused the connection: no process listens.
    Refuses,
    /// Nothing has answered.
    Silent,
}

/// Facts about the data path of this host.
#[derive(Clone, Debug, Default)]
pub struct DataPathFacts {
    /// Id of the agent's process.
    pub(super) pid: u32,
    pub(super) has_ended: bool,
    /// True if a fault counter has grown lately.
    pub(super) has_new_faults: bool,
    /// True if the data path has not answered in time. The other facts are then from an earlier reading.
    pub(super) is_busy: bool,
    /// UDP port of VXLAN.
    pub port: u16,
    pub wireguard: wireguard::State,
    pub wireguard_port: u16,
    /// The networks that WireGuard carries.
    pub encrypted: BTreeSet<String>,
    /// The reason why services cannot be balanced; `None` if they can.
    pub(super) no_balancer: Option<String>,
    pub networks: Vec<NetworkReport>,
    pub(super) coverage: Coverage,
    /// Reports that list only the incomplete services of each network.
    pub(super) services: Vec<ServicesReport>,
    /// Networks with a namespace on this host, but without a data path.
    pub(super) leftovers: BTreeSet<NetworkId>,
    /// Networks whose kernel state another program keeps changing.
    pub(super) changed_externally: BTreeSet<String>,
    pub(super) differences: Vec<Difference>,
    /// The tunnel address, if this host has tunnels and keeps receiving UDP packets with wrong checksums.
    pub(super) wrong_checksums: Option<IpAddr>,
    /// The parts of the fast path that do not work, each with its reason.
    pub(super) fast_path_problems: Vec<String>,
    pub(super) shim: Health,
    /// Log file of the shim; `None` if the shim logs to the journal.
    pub(super) shim_log: Option<PathBuf>,
}

/// A lasting difference between the tables and the kernel.
#[derive(Clone, Debug)]
pub(super) struct Difference {
    pub(super) network: String,
    pub(super) is_service: bool,
    pub(super) operations: usize,
    /// The first operation that would repair the difference.
    pub(super) first: String,
    pub(super) at: Instant,
}

/// Facts about the machine, and about the parts of the agent that serve its containers.
#[derive(Debug, Default)]
pub struct MachineFacts {
    /// The faults that the parts of the agent report.
    pub faults: Vec<Fault>,
    /// The user of each rootless container, by the id of its endpoint. It is read only if a cause may name an endpoint.
    pub(super) users: BTreeMap<String, String>,
    pub(super) firewall: FirewallFacts,
    pub(super) kernel: KernelFacts,
    pub(super) ways: WayFacts,
    /// The socket of this agent, if its file was removed.
    pub(super) lost_socket: Option<PathBuf>,
    /// True if Podman has containers in our networks, but does not find the plugin.
    pub(super) lacks_podman_plugin: bool,
    pub(super) losses: Losses,
    /// The reason why the next start would not load the gossip keys that the node uses.
    pub(super) key_file: Option<String>,
    /// The file with the address of this host, if it was removed while the agent ran.
    pub(super) lost_address: Option<PathBuf>,
    /// The config file, if something is wrong with it.
    pub(super) settings: Option<(PathBuf, SettingsFault)>,
}

/// Facts about the firewall.
#[derive(Clone, Debug, Default)]
pub(super) struct FirewallFacts {
    pub(super) obstacles: BTreeSet<Obstacle>,
    /// The time at which the rules were read, if they may have changed since then.
    pub(super) outdated: Option<Instant>,
    pub(super) files: Files,
    /// Errors that have kept the agent from writing its own rules.
    pub(super) errors: Vec<String>,
    /// The reason why the rules of other programs cannot be read.
    pub(super) unread: Option<String>,
    pub(super) lacks_nft: bool,
    pub(super) cannot_rewrite_headers: bool,
    /// A live host whose tunnel is broken, and the packets that our filter for unknown tunnel sources has dropped.
    pub(super) refused: Option<(IpAddr, Refused)>,
}

/// Facts about the ways of containers: their paths through this host to the outside, and from published ports.
#[derive(Clone, Debug, Default)]
pub(super) struct WayFacts {
    pub(super) closed: Vec<ClosedWay>,
    /// The time at which the rules were read, if they may have changed between then and the test.
    pub(super) outdated: Option<Instant>,
    /// True if Docker is configured to write firewall rules for its bridges.
    pub(super) has_docker_rules: bool,
    /// The reason why the ways could not be tested.
    pub(super) error: Option<String>,
}

/// A way that does not work (a closed way), and the container that needs the way.
#[derive(Clone, Debug)]
pub(super) struct ClosedWay {
    /// Name of the container, or id of the network.
    pub(super) name: String,
    /// True if the way leads to the services of a network; false if it belongs to a single container.
    pub(super) is_of_network: bool,
    /// The engine of the container; empty if it has none.
    pub(super) engine: String,
    pub(super) closed: Closed,
}

/// Facts about the tables of the kernel.
#[derive(Clone, Debug, Default)]
pub(super) struct KernelFacts {
    pub(super) connections: Option<FullTable>,
    pub(super) connections_error: Option<String>,
    /// The IP versions whose table of neighbours overflows, each with its limit.
    pub(super) neighbours: Vec<(u8, u32)>,
    pub(super) neighbours_error: Option<String>,
}

/// A namespace whose table of connections is full.
#[derive(Clone, Debug)]
pub(super) struct FullTable {
    pub(super) namespace: String,
    /// The user, if the namespace is that of a rootless container.
    pub(super) user: Option<String>,
    pub(super) limit: u32,
}

/// A fault of the config file.
#[derive(Clone, Debug)]
pub(super) enum SettingsFault {
    /// The agent would not start again, for this reason.
    Invalid(String),
    /// The value of this config key contains a token or an invitation.
    Secret(String),
}

/// Returns true if a member is not up.
pub(super) fn is_silent(member: &MemberStatus) -> bool {
    !is_up(member)
}

impl WayFacts {
    /// Returns true if a way is closed only because the operator has turned off Docker's firewall rules. That is no
    /// fault, because the operator may route the traffic of those containers instead.
    pub(super) fn is_deliberate(&self, way: &ClosedWay) -> bool {
        !self.has_docker_rules && matches!(way.closed.block, Block::Masquerade | Block::Port(..))
    }

    /// Returns true if a way is closed that should be open.
    pub(super) fn is_pending(&self) -> bool {
        self.closed.iter().any(|it| !self.is_deliberate(it))
    }
}

impl Facts {
    /// Returns the other members with this address, except those that have left.
    pub(super) fn others_at(&self, ip: IpAddr) -> impl Iterator<Item = &MemberStatus> {
        self.others()
            .filter(move |it| it.addr.is_some_and(|addr| addr.ip() == ip))
    }

    /// Returns the answer of a member's gossip port, once that was probed.
    pub(super) fn tcp_of(&self, member: &MemberStatus) -> Option<TcpAnswer> {
        self.tcp.get(&Callee::of(member)?).copied()
    }

    /// Returns the other nodes that have not left.
    pub(super) fn others(&self) -> impl Iterator<Item = &MemberStatus> {
        let others = self.members.iter().filter(|member| member.id != self.me);
        others.filter(|member| member.state != MemberState::Left)
    }

    pub(super) fn is_drained(&self, host: &MemberStatus) -> bool {
        self.drained.contains_key(&host.id.tag())
    }

    /// Returns the name and the address of a host.
    pub(super) fn host(&self, ip: IpAddr) -> String {
        match self.others_at(ip).next() {
            Some(member) => format!("{} at {ip}", shown(member.id.as_str())),
            None => format!("the host at {ip}"),
        }
    }
}
