//! Commands, flags and config file keys, with defaults and units.
//!
//! [`AgentArgs`] defines both the flags of `networkdb agent` and the keys of its config file, so they always match. A field
//! that was not given is empty; `config` applies the default.

mod networks;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};
use diagnostic::flags::ServerArgs;
use networkdb::{NetworkId, NodeName};
use overlay_sync::NetworkConfig;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

pub(crate) use self::networks::{
    AttachArgs, CreateNetworkArgs, DetachArgs, EngineAction, EngineArgs, NetworkAction,
    NetworkArgs, OutputFormat, RunArgs,
};
use crate::settings::memory::MemoryMax;

/// Connects containers on many hosts, without a server to run. Shows a demo if no command is given.
#[derive(Debug, Parser)]
#[command(name = "networkdb", version = env!("NETWORKDB_VERSION"), args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    #[command(flatten)]
    pub(crate) demo: DemoArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a cluster of hosts on this machine, with containers that find each other by name
    ///
    /// Needs no root where ordinary users may create user namespaces. Nothing remains when it ends.
    Demo(DemoArgs),
    /// Serve a page with a greeting on port 80, to try networks
    #[command(hide = true)]
    Hello(HelloArgs),
    /// Run a node until SIGTERM or Ctrl-C
    ///
    /// With --state-dir the node continues at its next start, and stays a member until then. Without it the node leaves the
    /// cluster when it stops. `networkdb leave` removes a node for good.
    ///
    /// Prints one line per listener to stdout; logs go to stderr. SIGHUP reloads the config file and the files it names,
    /// and applies changes of the diagnostic server (address, on, off, access), gossip keys, network layouts and log level;
    /// all other changes require a restart. A layout that would cut off running containers is refused. A second SIGTERM or
    /// Ctrl-C exits immediately.
    Agent(Box<AgentArgs>),
    /// Make this host a member of a cluster, and print the command that adds another host
    ///
    /// Starts the agent as a service that survives a reboot, or as a background process where systemd does not run. Returns when
    /// containers can be attached. The first host creates a new cluster. All settings are in /var/lib/networkdb/agent.json.
    ///
    /// Exit codes: 0 this host is a member; 1 it is not; 2 wrong usage.
    Up(UpArgs),
    /// Stop the agent of this host for a while. Containers keep their networks
    ///
    /// The host stays a member: `networkdb up` or a reboot starts the agent again. `networkdb leave` leaves the cluster for good.
    Down,
    /// Print the command that adds another host to the cluster
    ///
    /// Its token has the gossip key: who has it can read and change all data of the cluster.
    Token,
    /// Install this program on other hosts over SSH, and add them to the cluster
    ///
    /// Runs `networkdb up` on this host first if necessary. Needs root on the other hosts, or sudo without a password.
    ///
    /// Exit codes: 0 all hosts are members; 1 some are not; 2 wrong usage.
    Add(AddArgs),
    /// Take the node of this host out of the cluster for good, and end its agent; with --node remove a dead one
    ///
    /// Removes the entries of the node and the networks of its data path, and erases its state directory. The next start is a new
    /// node. Refused while containers on this host use the networks. To restart or upgrade an agent, just stop it.
    ///
    /// With --node the command removes another node, which has failed and will not return. Its addresses are free at once, and not
    /// only after a day. Refused while the node is up, or while its host still forwards packets.
    ///
    /// Exit codes: 0 the node has left, or was removed; 1 refused, nothing has changed; 2 wrong usage; 3 agent not reachable.
    Leave(LeaveArgs),
    /// Create, list, show and remove the networks of the cluster
    ///
    /// A network exists on all hosts until it is removed. Queries the agent of this host. Exit codes: 0 done; 1 refused, nothing has
    /// changed; 2 wrong usage; 3 agent not reachable.
    Network(NetworkArgs),
    /// Attach a container of this host to a network, and print its address
    ///
    /// Creates an interface in the network namespace of the container. No other container of the cluster has its address. The
    /// container stays attached while the namespace exists, also when the agent restarts. Needs an agent with --data-path on and
    /// --state-dir. Exit codes: 0 attached; 1 refused, nothing has changed; 2 wrong usage; 3 agent not reachable.
    Attach(AttachArgs),
    /// Detach containers of this host from a network
    ///
    /// Exit codes: 0 detached; 1 refused; 2 wrong usage; 3 agent not reachable.
    Detach(DetachArgs),
    /// Run a command on a network, in a network namespace of its own
    ///
    /// The command sees the files of this host, but has its own interfaces, host name and /etc/hosts. Needs root. The exit code is that
    /// of the command, or 128 and the number of the signal that ended it. 125: it was not attached; 126: it cannot be executed; 127:
    /// there is no such command.
    Run(RunArgs),
    /// Write man pages and shell completions to a directory
    #[command(hide = true)]
    Manual(ManualArgs),
    /// Show the container engines of this host, or take the networks of the cluster back from them
    ///
    /// `networkdb up` connects the engines that it finds, and those that are installed later. Exit codes: 0 done; 1 refused, nothing has
    /// changed; 2 wrong usage; 3 agent not reachable.
    Engine(EngineArgs),
    /// Print a key file with a new random key of 32 bytes
    ///
    /// The agent rejects a key file that other users can access, so create it like this: (umask 077; networkdb keygen > FILE)
    Keygen,
    /// Say in one line whether all is well, and if not, the cause, the host and the command that mends it
    ///
    /// Prints one line for each further finding. Queries the agent of this host, which also knows what it sees of the other
    /// hosts. Exit codes: 0 all is well; 1 something is not; 2 wrong usage; 3 the agent does not answer.
    Status(StatusArgs),
    /// Collect diagnostic data in one archive and report problems
    ///
    /// The archive contains the state of the local agent (node, members, networks, tables and their digests, counters,
    /// settings, recent log lines) and of the kernel (links, addresses, routes, neighbours, FDB, nftables, iptables, IPVS,
    /// IPsec, sockets) on the host and in each of its named network namespaces. Each file starts with the command that
    /// produced it. The archive contains no keys or tokens. The summary, which is also printed, has the findings of
    /// `networkdb status`. Run it as root; otherwise much of the kernel state is missing.
    ///
    /// Exit codes: 0 archive written; 1 archive written, and something is not well, or the archive could not be written; 2
    /// wrong usage; 3 archive written, but the agent or one of its peers did not respond.
    Support(Box<SupportArgs>),
    /// Show, verify, repair or remove the VXLAN data path of this host
    ///
    /// All commands except cleanup need a running agent with --data-path on.
    Datapath(DatapathArgs),
    /// Hold network namespaces open while the agent is restarted. The agent starts this command itself
    ///
    /// An agent with --data-path on starts this process or, if the unit networkdb-shim.socket is installed, finds that of
    /// systemd. It passes to it a descriptor of each network namespace, and reads them back after a restart. The process
    /// has no privileges and no configuration. It ends when it holds nothing and no agent runs; `networkdb datapath
    /// cleanup` removes what it holds.
    ///
    /// Standard input must be a listening Unix socket of the type SOCK_SEQPACKET. Exit codes: 0 nothing left to hold; 1 the
    /// input is not such a socket.
    Shim,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct UpArgs {
    /// Join the cluster of this token, which `networkdb up` and `networkdb token` print on its members; - reads standard input
    #[arg(long, value_name = "TOKEN")]
    pub(crate) join: Option<String>,
    /// Run the agent in this process, for example as the first one of a container
    #[arg(long)]
    pub(crate) foreground: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Hosts as for ssh
    #[arg(value_name = "USER@HOST", required = true)]
    pub(crate) hosts: Vec<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Remove this dead node instead of that of this host
    #[arg(long, value_name = "ID")]
    pub(crate) node: Option<NodeName>,
    /// Leave although containers on this host use the networks; they are cut off. With --node: remove the node although its host
    /// still forwards packets
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ManualArgs {
    /// The directory, which is created
    pub(crate) dir: PathBuf,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DatapathArgs {
    #[command(subcommand)]
    pub(crate) action: DatapathAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DatapathAction {
    /// Print the operations that would bring the kernel to its desired state, without applying them
    ///
    /// Exit codes: 0 plan printed; 2 wrong usage; 3 agent not reachable.
    Plan(RequestArgs),
    /// Compare the kernel with its desired state, and print the findings of `networkdb status`
    ///
    /// Exit codes: 0 no finding; 1 findings; 2 wrong usage; 3 agent not reachable.
    Verify(RequestArgs),
    /// Compare the kernel with its desired state and repair all differences
    ///
    /// Prints the applied operations. Exit codes: 0 no differences left; 1 the kernel rejected an operation; 2 wrong usage;
    /// 3 agent not reachable.
    Repair(RequestArgs),
    /// Remove all network namespaces that agents created on this host
    ///
    /// Removes these namespaces with their devices and rows, and nothing else, also those that only the shim process still
    /// holds. Needs root, but no agent. Endpoints that are still attached lose their network; while an agent uses the
    /// directory, only --network removes one. Exit codes: 0 all removed, or none found; 1 a namespace could not be removed,
    /// or an agent uses them; 2 wrong usage.
    Cleanup(CleanupArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RequestArgs {
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Limit the command to this network
    #[arg(long, value_name = "NID")]
    pub(crate) network: Option<NetworkId>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CleanupArgs {
    /// Directory of the namespaces (--data-path-dir of the agent)
    #[arg(long, value_name = "DIR", default_value = overlay_sync::kernel::netns::DIR)]
    pub(crate) data_path_dir: PathBuf,
    /// Limit the command to this network
    #[arg(long, value_name = "NID")]
    pub(crate) network: Option<NetworkId>,
    /// Print the namespaces without removing them
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SupportArgs {
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Archive to create, or - for stdout [default: networkdb-support-HOST-TIME.tar.gz in the current directory]
    #[arg(short, long, value_name = "FILE.tar.gz")]
    pub(crate) output: Option<PathBuf>,
    /// Omit all table values, and the addresses that the summary takes from them
    #[arg(long)]
    pub(crate) redact: bool,
    /// Config file of the agent, to include its settings; files named in it are not read
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Number of hosts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    pub(crate) nodes: u16,
    /// Port of this machine that leads to the diagnostic server of the first host; 0 selects a free one
    #[arg(long, value_name = "PORT", default_value_t = 2000)]
    pub(crate) network_diagnostic_port: u16,
    /// Run only the database: nodes in one process, without containers. Their diagnostic servers use the given port and the
    /// following ones
    #[arg(long)]
    pub(crate) database: bool,
    /// Part of the demo that this process runs
    #[arg(long, hide = true)]
    pub(crate) stage: Option<DemoStage>,
}

/// Part of the demo.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum DemoStage {
    /// Try whether hosts can be created.
    Trial,
    /// Create them, as the first process of its namespace.
    Hosts,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct HelloArgs {
    /// Page to print instead
    #[arg(value_name = "URL")]
    pub(crate) url: Option<String>,
}

/// Flags of `networkdb agent`. All except `config` are also keys of its config file.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AgentArgs {
    /// JSON config file with flag names as keys, for example {"network-diagnostic-port": 2000}. Flags override the file
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) config: Option<PathBuf>,
    /// Directory that preserves the node and its entries across restarts [default: none, each start creates a new node]
    #[arg(long, value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// Id of this node, unique in the cluster [default: from the state directory, else random]
    #[arg(long, value_name = "ID")]
    pub(crate) node_id: Option<NodeName>,
    /// Host name to report [default: host name of the system]
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Name of the cluster; nodes of different clusters reject each other [default: default]
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: Option<String>,
    /// Listen address for gossip [default: 0.0.0.0 with keys or --insecure-gossip, else 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub(crate) bind_addr: Option<IpAddr>,
    /// UDP and TCP port for gossip; 0 selects a free port [default: 7946]
    #[arg(long, value_name = "PORT")]
    pub(crate) bind_port: Option<u16>,
    /// Address at which other nodes reach this node [default: the listen address; for 0.0.0.0 that of the default route]
    #[arg(long, value_name = "IP")]
    pub(crate) advertise_addr: Option<IpAddr>,
    /// Members through which to join the cluster; retried until one responds [default port: 7946]
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',')]
    #[serde(deserialize_with = "join_list")]
    pub(crate) join: Vec<String>,
    /// Network to attach to at start; can be repeated
    #[arg(long, value_name = "NID")]
    #[serde(deserialize_with = "network_list")]
    pub(crate) network: Vec<NetworkId>,
    /// File of gossip keys, one per line: 16, 24 or 32 bytes in base64. The first encrypts, all decrypt; see `networkdb
    /// keygen`
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Allow unencrypted gossip on addresses other than loopback
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) insecure_gossip: Option<bool>,
    /// Protocol timing: a crashed node is detected within 4 s (default) or 2 s (fast), or later for slow links (wan)
    /// [default: default]
    #[arg(long)]
    pub(crate) preset: Option<Preset>,
    /// Memory that the tables may use: bytes, a number with K, M or G, or a share of the machine's memory or the cgroup's
    /// limit with %. Writes that exceed it are refused. Should be equal on all nodes [default: 25%]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory_max: Option<MemoryMax>,
    /// Listen address of the diagnostic server [default: 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub(crate) diagnostic_addr: Option<IpAddr>,
    /// Unix socket of the diagnostic server [default: /run/networkdb/networkdb.sock for root, else
    /// $XDG_RUNTIME_DIR/networkdb.sock]
    #[arg(long, value_name = "PATH")]
    pub(crate) diagnostic_socket: Option<PathBuf>,
    /// Port of the diagnostic server; 0 selects a free port [default: none, only the Unix socket]
    #[arg(long, value_name = "PORT")]
    pub(crate) network_diagnostic_port: Option<u16>,
    /// File of bearer tokens, one per line; each diagnostic request must present one
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_token_file: Option<PathBuf>,
    /// Certificate of the diagnostic server, PEM; enables TLS
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_tls_cert: Option<PathBuf>,
    /// Private key of the diagnostic server, PEM
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_tls_key: Option<PathBuf>,
    /// Certificate authorities for client certificates, PEM; each diagnostic client must present one
    #[arg(long, value_name = "FILE")]
    pub(crate) diagnostic_tls_client_ca: Option<PathBuf>,
    /// Host name that diagnostic requests may use for this node in addition to its addresses; can be repeated
    #[arg(long, value_name = "NAME")]
    #[serde(deserialize_with = "text_list")]
    pub(crate) diagnostic_host: Vec<String>,
    /// Reject diagnostic requests that change data
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) diagnostic_read_only: Option<bool>,
    /// Allow a diagnostic server without tokens and client certificates on addresses other than loopback
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) diagnostic_insecure: Option<bool>,
    /// Program the VXLAN data path of the attached networks into the kernel: devices, forwarding rows, neighbours. Needs root
    /// [default: off]
    #[arg(long)]
    pub(crate) data_path: Option<Switch>,
    /// Tunnel endpoint address (VTEP) of this host [default: the advertised address]
    #[arg(long, value_name = "IP")]
    pub(crate) data_path_addr: Option<IpAddr>,
    /// UDP port for VXLAN; must be the same on all hosts [default: 4789]
    #[arg(long, value_name = "PORT")]
    pub(crate) data_path_port: Option<NonZeroU16>,
    /// Probe the other hosts through the tunnels; needs CAP_NET_RAW [default: on]
    #[arg(long)]
    pub(crate) data_path_probe: Option<Switch>,
    /// Longest time to wait for the records of other hosts after a start, in seconds; until then nothing is removed from the
    /// kernel [default: 60]
    #[arg(long, value_name = "SECONDS")]
    pub(crate) data_path_hold: Option<u32>,
    /// Directory of the network namespaces [default: /run/networkdb/netns]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_path_dir: Option<PathBuf>,
    /// Load balancer for services; auto selects IPVS if available, else nftables [default: auto]
    #[arg(long)]
    pub(crate) load_balancer: Option<LoadBalancer>,
    /// Longest time to keep connections to an endpoint that is shutting down, in seconds [default: 60]
    #[arg(long, value_name = "SECONDS")]
    pub(crate) drain_time: Option<u32>,
    /// Create devices compatible with SYSTEM (MAC learning, miss notifications)
    #[arg(long, value_name = "SYSTEM")]
    pub(crate) compat: Option<Compat>,
    /// Layouts of networks by network id; only in the config file, for example {"overlay-networks": {"NID": {"segments":
    /// [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}}}
    #[arg(skip)]
    pub(crate) overlay_networks: BTreeMap<NetworkId, NetworkConfig>,
    /// Minimum level of log lines [default: info]
    #[arg(long)]
    pub(crate) log_level: Option<LogLevel>,
    /// Format of log lines [default: text]
    #[arg(long)]
    pub(crate) log_format: Option<LogFormat>,
}

/// Protocol timing.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Preset {
    #[default]
    Default,
    Fast,
    Wan,
}

/// Turns a feature on or off.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Switch {
    #[default]
    Off,
    On,
}

/// Load balancer for services.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LoadBalancer {
    #[default]
    Auto,
    Ipvs,
    Nftables,
    Off,
}

/// System with which devices are compatible.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Compat {
    Docker,
}

/// Minimum level of log lines.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogLevel {
    Error,
    Warn,
    #[default]
    Info,
    Debug,
    Trace,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogFormat {
    #[default]
    Text,
    Json,
}

impl AgentArgs {
    /// Replaces missing values with those of the config file.
    pub(crate) fn or(self, file: Self) -> Self {
        fn list<T>(flags: Vec<T>, file: Vec<T>) -> Vec<T> {
            if flags.is_empty() { file } else { flags }
        }
        Self {
            config: self.config,
            state_dir: self.state_dir.or(file.state_dir),
            node_id: self.node_id.or(file.node_id),
            hostname: self.hostname.or(file.hostname),
            cluster: self.cluster.or(file.cluster),
            bind_addr: self.bind_addr.or(file.bind_addr),
            bind_port: self.bind_port.or(file.bind_port),
            advertise_addr: self.advertise_addr.or(file.advertise_addr),
            join: list(self.join, file.join),
            network: list(self.network, file.network),
            key_file: self.key_file.or(file.key_file),
            insecure_gossip: self.insecure_gossip.or(file.insecure_gossip),
            preset: self.preset.or(file.preset),
            memory_max: self.memory_max.or(file.memory_max),
            diagnostic_addr: self.diagnostic_addr.or(file.diagnostic_addr),
            diagnostic_socket: self.diagnostic_socket.or(file.diagnostic_socket),
            network_diagnostic_port: self
                .network_diagnostic_port
                .or(file.network_diagnostic_port),
            diagnostic_token_file: self.diagnostic_token_file.or(file.diagnostic_token_file),
            diagnostic_tls_cert: self.diagnostic_tls_cert.or(file.diagnostic_tls_cert),
            diagnostic_tls_key: self.diagnostic_tls_key.or(file.diagnostic_tls_key),
            diagnostic_tls_client_ca: self
                .diagnostic_tls_client_ca
                .or(file.diagnostic_tls_client_ca),
            diagnostic_host: list(self.diagnostic_host, file.diagnostic_host),
            diagnostic_read_only: self.diagnostic_read_only.or(file.diagnostic_read_only),
            diagnostic_insecure: self.diagnostic_insecure.or(file.diagnostic_insecure),
            data_path: self.data_path.or(file.data_path),
            data_path_addr: self.data_path_addr.or(file.data_path_addr),
            data_path_port: self.data_path_port.or(file.data_path_port),
            data_path_hold: self.data_path_hold.or(file.data_path_hold),
            data_path_dir: self.data_path_dir.or(file.data_path_dir),
            data_path_probe: self.data_path_probe.or(file.data_path_probe),
            load_balancer: self.load_balancer.or(file.load_balancer),
            drain_time: self.drain_time.or(file.drain_time),
            compat: self.compat.or(file.compat),
            overlay_networks: file.overlay_networks,
            log_level: self.log_level.or(file.log_level),
            log_format: self.log_format.or(file.log_format),
        }
    }

    /// Returns the path of the Unix socket, or `None` if no default applies.
    pub(crate) fn diagnostic_socket(&self) -> Option<PathBuf> {
        self.diagnostic_socket
            .clone()
            .or_else(diagnostic::default_socket)
    }

    /// Returns the address of the diagnostic server, or `None` if it is off.
    pub(crate) fn diagnostic_addr(&self) -> Option<std::net::SocketAddr> {
        let ip = self.diagnostic_addr.unwrap_or(Ipv4Addr::LOCALHOST.into());
        self.network_diagnostic_port.map(|port| (ip, port).into())
    }
}

/// Reads `"a,b"` or `["a", "b"]`.
fn join_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let members = deserializer.deserialize_any(Texts)?;
    Ok(members
        .iter()
        .flat_map(|text| text.split(','))
        .map(str::to_owned)
        .collect())
}

/// Reads `"a"` or `["a", "b"]`.
fn text_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    deserializer.deserialize_any(Texts)
}

/// Reads `"net1"` or `["net1", "net2"]`; a comma is part of the name.
fn network_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NetworkId>, D::Error> {
    let names = deserializer.deserialize_any(Texts)?;
    names
        .into_iter()
        .map(|name| NetworkId::new(name).map_err(serde::de::Error::custom))
        .collect()
}

/// Accepts a string or a list of strings.
struct Texts;

impl<'de> Visitor<'de> for Texts {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a list of strings")
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(vec![text.to_owned()])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut texts = Vec::new();
        while let Some(text) = items.next_element()? {
            texts.push(text);
        }
        Ok(texts)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn commands_and_flags_are_well_formed() {
        Args::command().debug_assert();
    }

    #[test]
    fn no_command_means_the_demo_with_its_flags() {
        let args = Args::try_parse_from(["networkdb", "--nodes", "5"]).unwrap();
        assert!(args.command.is_none());
        assert_eq!(args.demo.nodes, 5);
        assert_eq!(args.demo.network_diagnostic_port, 2000);
    }

    #[test]
    fn every_agent_flag_is_a_config_key() {
        let mut command = Args::command();
        let agent = command.find_subcommand_mut("agent").unwrap();
        for flag in agent.get_arguments().filter_map(|arg| arg.get_long()) {
            let text = format!("{{\"{flag}\": null}}");
            let error = serde_json::from_str::<AgentArgs>(&text).err();
            let unknown = error.is_some_and(|error| error.to_string().contains("unknown field"));
            assert_eq!(unknown, flag == "config", "{flag}");
        }
    }

    #[test]
    fn lists_accept_a_string_and_only_members_split_at_commas() {
        let text = r#"{"join": "a,b:1", "network": "n,1"}"#;
        let args: AgentArgs = serde_json::from_str(text).unwrap();
        assert_eq!(args.join, ["a", "b:1"]);
        assert_eq!(args.network, [NetworkId::new("n,1").unwrap()]);
        let text = r#"{"join": ["a", "b"], "network": []}"#;
        let args: AgentArgs = serde_json::from_str(text).unwrap();
        assert_eq!(args.join, ["a", "b"]);
        assert!(args.network.is_empty());
    }

    #[test]
    fn flag_can_disable_insecure_gossip() {
        let parse = |flag| {
            let args = Args::try_parse_from(["networkdb", "agent", flag]).unwrap();
            let Some(Command::Agent(flags)) = args.command else {
                panic!("not the agent");
            };
            let file = AgentArgs {
                insecure_gossip: Some(true),
                ..AgentArgs::default()
            };
            flags.or(file).insecure_gossip
        };
        assert_eq!(parse("--insecure-gossip"), Some(true));
        assert_eq!(parse("--insecure-gossip=false"), Some(false));
    }
}
