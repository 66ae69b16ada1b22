//! The rows of the benchmark.

use std::time::Duration;

use anyhow::Result;

use crate::figure::Report;
use crate::{
    addresses, attach, bulk, busy, crowd, datapath, definitions, detect, docker, encrypted,
    failover, fast_path, fdb, features, floor, growth, idle, isolation, join, joins, many_hosts,
    many_services, memory, names, nat, ops, podman, propagate, ps, rate, repair, rivals, scale,
    services, starts, synced, traffic,
};

/// Amount of work of a row.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Size {
    /// One repetition at the smallest size, to show that the row still works.
    Smoke,
    /// Few repetitions and the smaller sizes.
    Quick,
    /// Everything.
    Full,
}

/// Options of a run that rows depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mode {
    pub(crate) size: Size,
    /// Nodes of the largest simulated cluster; `None` for the row's default.
    pub(crate) nodes: Option<usize>,
}

impl Mode {
    /// Returns the value for the size of this run.
    pub(crate) fn pick<T>(self, smoke: T, quick: T, full: T) -> T {
        match self.size {
            Size::Smoke => smoke,
            Size::Quick => quick,
            Size::Full => full,
        }
    }

    /// Returns the time after which a row counts as failed.
    pub(crate) fn time_limit(self) -> Duration {
        match self.nodes {
            Some(_) => Duration::from_secs(24 * 3_600),
            // A smoke test may have to build the agent first.
            None => Duration::from_secs(self.pick(600, 180, 600)),
        }
    }
}

/// One row of the benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    /// Name on the command line.
    pub(crate) name: &'static str,
    /// Description for `--list`.
    pub(crate) about: &'static str,
    pub(crate) run: fn(Mode, Report) -> Result<()>,
}

impl Row {
    pub(crate) const fn new(
        name: &'static str,
        about: &'static str,
        run: fn(Mode, Report) -> Result<()>,
    ) -> Self {
        Self { name, about, run }
    }
}

/// All rows, in the order in which they run.
pub(crate) const ROWS: &[Row] = &[
    Row::new("floor", "limits of this machine", floor::run),
    Row::new("ops", "writes, reads and scans on one node", ops::run),
    Row::new("synced", "writes that wait for the disk", synced::run),
    Row::new("memory", "bytes per entry", memory::run),
    Row::new("library", "each feature through Rust", features::library),
    Row::new(
        "mirrors",
        "many mirrors, and a large one",
        features::mirrors,
    ),
    Row::new(
        "interfaces",
        "each feature through HTTP and the shell (etcd)",
        features::interfaces,
    ),
    Row::new(
        "rivals",
        "one agent (etcd, NATS, Consul, Valkey)",
        rivals::single,
    ),
    Row::new("replicas", "three agents (the same)", rivals::replicated),
    Row::new("restart", "a million entries (etcd)", rivals::restart),
    Row::new("propagate", "one key to all nodes", propagate::run),
    Row::new("define", "networks and addresses", addresses::define),
    Row::new("ready", "a node joins many networks", addresses::ready),
    Row::new("rate", "constant writes on one of five nodes", rate::run),
    Row::new("bulk", "many keys at once on one of five nodes", bulk::run),
    Row::new("growth", "cost of keys with 50 and 100 nodes", growth::run),
    Row::new("repair", "two nodes differ in a few entries", repair::run),
    Row::new("join", "a node joins a large network", join::run),
    Row::new("idle", "traffic and CPU time of idle nodes", idle::run),
    Row::new("detect", "one of five nodes crashes", detect::run),
    Row::new("heal", "a partition of six nodes ends", detect::heal),
    Row::new("roster", "many nodes form a cluster", scale::roster),
    Row::new("fdb", "peers in the kernel (root)", fdb::run),
    Row::new("services", "services in the kernel (root)", services::run),
    Row::new(
        "balancing",
        "5,000 services of 50 (root)",
        many_services::run,
    ),
    Row::new(
        "apply",
        "the last of 1,000 services (root)",
        definitions::run,
    ),
    Row::new("failover", "a replica ends (root)", failover::run),
    Row::new("traffic", "speed between containers (root)", traffic::run),
    Row::new("fast-path", "BPF and our rules (root)", fast_path::run),
    Row::new(
        "isolation",
        "rules for 1,000 containers (root)",
        isolation::run,
    ),
    Row::new(
        "wireguard",
        "encryption in a virtual machine (root)",
        encrypted::kernel,
    ),
    Row::new(
        "own-wireguard",
        "encryption in user space (root)",
        encrypted::userspace,
    ),
    Row::new(
        "change-over",
        "an upgrade of the WireGuard process (root)",
        encrypted::change_over,
    ),
    Row::new("nat", "speed from behind a NAT (root)", nat::run),
    Row::new("ps", "containers of 5 and of 50 hosts (root)", ps::run),
    Row::new("datapath", "from host to host (root)", datapath::run),
    Row::new("attach", "containers on a network (root)", attach::run),
    Row::new("docker", "docker run on three drivers (root)", docker::run),
    Row::new(
        "starts",
        "the agent's work for docker run (root)",
        starts::run,
    ),
    Row::new("podman", "podman run on two drivers (root)", podman::run),
    Row::new("names", "names of containers (root)", names::run),
    Row::new(
        "networks",
        "an idle agent with 100 networks (root)",
        crowd::networks,
    ),
    Row::new(
        "containers",
        "an idle agent with 300 containers (root)",
        crowd::containers,
    ),
    Row::new("hosts", "idle hosts among 100 (root)", many_hosts::plain),
    Row::new(
        "hosts-encrypted",
        "the same with WireGuard (root)",
        many_hosts::encrypted,
    ),
    Row::new("joins", "a join among up to 200 hosts (root)", joins::plain),
    Row::new(
        "joins-encrypted",
        "the same among 100 (root)",
        joins::encrypted,
    ),
    Row::new("busy", "a host full of others' state (root)", busy::run),
    Row::new("scale", "an event in large clusters", scale::scale),
    Row::new("faults", "the same with losses and crashes", scale::faults),
];

/// Rows with targets that are multiples of figures of the row `floor`.
pub(crate) const FLOOR_ROWS: [&str; 10] = [
    "repair",
    "ops",
    "propagate",
    "ready",
    "rate",
    "bulk",
    "join",
    "idle",
    "datapath",
    "names",
];

/// Rows that need root.
pub(crate) const ROOT_ROWS: [&str; 26] = [
    "apply",
    "ps",
    "fdb",
    "services",
    "balancing",
    "failover",
    "traffic",
    "fast-path",
    "isolation",
    "wireguard",
    "own-wireguard",
    "change-over",
    "nat",
    "datapath",
    "attach",
    "docker",
    "starts",
    "podman",
    "names",
    "networks",
    "containers",
    "hosts",
    "hosts-encrypted",
    "joins",
    "joins-encrypted",
    "busy",
];

/// Rows that start many hosts or engines, and get more time than the others.
pub(crate) const LONG_ROWS: [&str; 17] = [
    "interfaces",
    "rivals",
    "replicas",
    "restart",
    "apply",
    "failover",
    "starts",
    "docker",
    "wireguard",
    "own-wireguard",
    "fast-path",
    "ps",
    "hosts",
    "hosts-encrypted",
    "joins",
    "joins-encrypted",
    "busy",
];
