//! Commands and flags, with defaults and units.

pub(crate) mod aside;
mod cluster;
mod containers;
mod host;
mod networks;
mod overview;
mod services;
mod since;
pub(crate) mod tables;

use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};
use daemon::settings::args::AgentArgs;
use diagnostic::flags::ServerArgs;
use networkdb::{NetworkId, NodeName};

pub(crate) use self::cluster::{
    CheckArgs, DrainArgs, EventsArgs, ListArgs, NodeAction, NodeArgs, PruneArgs, PsArgs,
    RemoveArgs, ResumeArgs,
};
pub(crate) use self::containers::{
    AttachArgs, CniArgs, DetachArgs, EndpointArgs, EngineAction, EngineArgs, RemoveEngineArgs,
    RunArgs,
};
pub(crate) use self::host::{
    AddArgs, ConfigAction, ConfigArgs, Form, HostFlags, InitArgs, InviteAction, InviteArgs,
    JoinArgs, KeyAction, KeyArgs, UpArgs,
};
pub(crate) use self::networks::{
    ApplyArgs, CreateNetworkArgs, ExportArgs, ExportFormat, ExposeArgs, NetworkAction, NetworkArgs,
    OutputFormat, UnexposeArgs, UpdateNetworkArgs,
};
pub(crate) use self::services::{
    CreateServiceArgs, Mode, Scope, ServiceAction, ServiceArgs, UpdateServiceArgs,
};

/// A gossip database, and networks for containers on many hosts, without a server to run. Shows a demo if no command is given.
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
    /// Needs no root where ordinary users may create user namespaces. Nothing remains after it exits.
    Demo(DemoArgs),
    /// Serve a page with a greeting on port 80, to try networks
    #[command(hide = true)]
    Hello(HelloArgs),
    /// Run the agent in the foreground, until SIGTERM or Ctrl-C
    ///
    /// With --state-dir the host stays in the cluster while the agent is stopped, until `networkdb leave`. Without it, the host leaves
    /// the cluster when the agent stops.
    ///
    /// Prints one line per listener to stdout; logs go to stderr. SIGHUP reloads the config file and the files it names,
    /// and applies changes of the diagnostic server (address, on, off, access), gossip keys, network layouts and log level;
    /// all other changes require a restart. A layout that would cut off running containers is refused. A second SIGTERM or
    /// Ctrl-C exits immediately.
    Agent(Box<AgentArgs>),
    /// Create a cluster, and print the command that adds a host
    ///
    /// Starts the agent as `networkdb up` does. The cluster encrypts its networks. The command calls sudo itself.
    ///
    /// Exit codes: 0 done; 1 failed, or this host is in a cluster already; 2 wrong usage.
    Init(InitArgs),
    /// Join a cluster with an invitation
    ///
    /// Gets the gossip key from the issuer of the invitation, and then works as `networkdb up`. It can be repeated. Run it without sudo,
    /// which would log the invitation. The command calls sudo itself.
    ///
    /// Exit codes: 0 this host is in the cluster; 1 it is not; 2 wrong usage; 3 the issuer does not answer.
    Join(JoinArgs),
    /// Print a join command that works once and expires in an hour, or list and revoke invitations
    ///
    /// An invitation does not contain the gossip key. The new host must reach the issuer. That is this host or, if it
    /// is behind a NAT, a reachable host. Rotating the key revokes all invitations.
    ///
    /// Exit codes: 0 done; 1 refused; 2 wrong usage; 3 agent not reachable.
    Invite(InviteArgs),
    /// Start the agent of this host, or apply flags to it
    ///
    /// Starts the agent as a service that survives a reboot, or as a background process where systemd does not run. Returns when
    /// containers can be attached. On a new host it does what `networkdb init` does, and with --join what `networkdb join` does.
    ///
    /// Exit codes: 0 this host is in the cluster; 1 it is not; 2 wrong usage.
    Up(UpArgs),
    /// Stop the agent of this host for a while. Containers keep their networks
    ///
    /// The host stays in the cluster: `networkdb up` or a reboot starts the agent again. `networkdb leave` leaves the cluster for good.
    Down,
    /// Show, change and validate the settings of this host
    ///
    /// Exit codes: 0 done; 1 invalid or not set, nothing has changed; 2 wrong usage.
    Config(ConfigArgs),
    /// Print a command that adds any number of hosts, until the gossip key is rotated
    ///
    /// Its token contains the gossip key, so anyone who has it can read and change all data of the cluster. Prefer `networkdb invite`.
    Token {
        /// Print it although this host has not joined its cluster, or its key is outdated
        #[arg(long)]
        force: bool,
    },
    /// Install this program on other hosts over SSH, and add them to the cluster
    ///
    /// Creates the cluster first, if this host is in none. Needs root on the other hosts, or sudo without a password.
    ///
    /// Exit codes: 0 all hosts are in the cluster; 1 some are not; 2 wrong usage.
    Add(AddArgs),
    /// Take this host out of the cluster for good, and stop its agent
    ///
    /// Removes the entries and the networks of this host, and erases its state directory. If it joins again, it counts as a new
    /// host. Refused while containers on this host use the networks, or while it has the only copy of networks, services or
    /// entries; the refusal lists them. To restart or upgrade an agent, just stop it. A stopped agent is started first, so that it can notify the other hosts.
    ///
    /// Exit codes: 0 the host has left, or was removed; 1 refused, nothing has changed; 2 wrong usage; 3 agent not reachable,
    /// or the change is made but not on the disk.
    Leave(LeaveArgs),
    /// Create, list, show and remove the networks of the cluster
    ///
    /// A network exists on all hosts until it is removed. Queries the agent of this host. Exit codes: 0 done; 1 refused, nothing has
    /// changed; 2 wrong usage; 3 agent not reachable,
    /// or the change is made but not on the disk.
    Network(NetworkArgs),
    /// Create, list, show, change and remove services: one name and one port for many containers
    ///
    /// Queries the agent of this host. Exit codes: 0 done; 1 refused, nothing has changed; 2 wrong usage; 3 agent not reachable,
    /// or the change is made but not on the disk.
    Service(ServiceArgs),
    /// Print the networks and services of the cluster as a file for `networkdb apply`
    ///
    /// Leaves out the networks of single hosts, and the services that labels define. Exit codes: 0 printed; 2 wrong usage; 3 agent
    /// not reachable, or it lacks the definitions of its cluster.
    Export(ExportArgs),
    /// Create and update the networks and services of a file
    ///
    /// Removes no network and no service, and can be repeated. Changes nothing if the file has an error. Exit codes: 0 done; 1
    /// refused or not finished; 2 wrong usage; 3 agent not reachable,
    /// or the change is made but not on the disk.
    Apply(ApplyArgs),
    /// Read, write and watch the tables of the database
    ///
    /// Each network has tables, and each host that is attached to the network has a copy of them. Queries the agent of this host.
    /// Exit codes: 0 done; 1 no such entry, or refused; 2 wrong usage; 3 the agent is not reachable, cannot know the answer,
    /// or has made the change, which its disk refuses or the hosts of --seen-by do not confirm.
    Table(tables::TableArgs),
    /// List, restore and discard what this host has set aside after a long absence
    ///
    /// A host that returns after more than 30 days, or from a backup, sets aside the networks, services and entries that the others
    /// have removed. Exit codes: 0 done; 1 refused or not finished; 2 wrong usage; 3 agent not reachable, or the change is made but
    /// not on the disk.
    #[command(subcommand)]
    Aside(aside::AsideAction),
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
    /// Let the programs of this host reach the containers of a network, as NAME.NETWORK.internal
    ///
    /// It lasts until `networkdb unexpose`, also after a reboot. This host forwards nothing into the network, and containers cannot connect
    /// to the host through it. Exit codes: 0 done; 1 refused; 2 wrong usage; 3 agent not reachable.
    Expose(ExposeArgs),
    /// Undo `networkdb expose`
    ///
    /// Exit codes: 0 the network is not exposed; 1 refused; 2 wrong usage; 3 agent not reachable,
    /// or the change is made but not on the disk.
    Unexpose(UnexposeArgs),
    /// Run a command on a network, in a network namespace of its own
    ///
    /// The command sees the files of this host, but has its own interfaces, host name and /etc/hosts. Needs root. The exit code is that
    /// of the command, or 128 plus the number of the signal that killed it. 125: it was not attached; 126: it cannot be executed; 127:
    /// there is no such command.
    Run(RunArgs),
    /// Write man pages and shell completions to a directory
    #[command(hide = true)]
    Manual(ManualArgs),
    /// Show the container engines of this host, set up a CNI runtime, or remove the cluster's networks from an engine
    ///
    /// The agent connects the engines that it finds, and those that are installed later. Exit codes: 0 done; 1 refused, nothing has
    /// changed; 2 wrong usage; 3 agent not reachable,
    /// or the change is made but not on the disk.
    Engine(EngineArgs),
    /// Replace the gossip key of the cluster, and remove hosts for good
    ///
    /// Exit codes: 0 done; 1 refused or not finished; 2 wrong usage; 3 agent not reachable.
    Key(KeyArgs),
    /// Print a key file with a new random key of 32 bytes
    ///
    /// The agent rejects a key file that other users can access, so create it like this: (umask 077; networkdb keygen > FILE)
    Keygen,
    /// Report whether everything works. If not, print the cause, the host and the command that fixes it
    ///
    /// Prints one line for each further finding. Queries only this host's agent, which also monitors the other
    /// hosts. Exit codes: 0 all is well; 1 something is not; 2 wrong usage; 3 the agent does not answer.
    Status(StatusArgs),
    /// List the hosts of the cluster, drain one, or remove dead ones
    ///
    /// `ls` asks all hosts. Exit codes: 0 listed, also if some do not answer; 2 wrong usage; 3 agent not reachable.
    Node(NodeArgs),
    /// List the containers of all hosts, one line for each container and network
    ///
    /// Asks all hosts, and warns of those that do not answer. Exit codes: 0 listed; 1 no such host or network; 2 wrong
    /// usage; 3 agent not reachable.
    Ps(PsArgs),
    /// List what has happened in the cluster: outages, findings, and changes of hosts, networks, services and keys
    ///
    /// Asks all hosts, and warns of those that do not answer or keep no events. Times are local. Exit codes: 0 listed; 1
    /// the output cannot be written; 2 wrong usage; 3 agent not reachable.
    Events(EventsArgs),
    /// Serve the web page of the cluster until Ctrl-C
    ///
    /// Prints an address on 127.0.0.1. It contains a secret, without which other accounts read nothing. The page changes nothing.
    Ui(UiArgs),
    /// Find out why a container does not reach another one or a service, or why a published port does not answer
    ///
    /// Works on any host. Tests the path with real packets, and prints one line for each step. The first failed step shows the
    /// cause, the host and the remedy. Exit codes: 0 it works; 1 it does not; 2 wrong usage; 3 it
    /// could not be checked.
    Check(CheckArgs),
    /// Collect diagnostic data in one archive and report problems
    ///
    /// The archive contains the state of the local agent (hosts, networks, tables and their digests, counters,
    /// settings, recent log lines, the events of the cluster) and of the kernel (links, addresses, routes, neighbours, FDB, nftables, iptables, IPVS,
    /// IPsec, sockets) on the host and in each of its named network namespaces. Each file starts with the command that
    /// produced it. The archive contains no keys or tokens. The summary, which is also printed, has the findings of
    /// `networkdb status`. Run it as root; otherwise much of the kernel state is missing.
    ///
    /// Exit codes: 0 archive written; 1 archive written, but there are findings, or the archive could not be written; 2
    /// wrong usage; 3 archive written, but the agent or another host did not respond.
    Support(Box<SupportArgs>),
    /// Show, verify, repair or remove the VXLAN data path of this host
    ///
    /// All commands except cleanup need a running agent with --data-path on.
    Datapath(DatapathArgs),
    /// Hold network namespaces open while the agent is restarted. The agent starts this command itself
    ///
    /// An agent with --data-path on starts this process or lets systemd start it if networkdb-shim.socket is installed. The agent
    /// passes it a descriptor of each network namespace, and reads them back after a restart. The process
    /// has no privileges and no configuration. It exits when it holds nothing and no agent runs; `networkdb datapath
    /// cleanup` removes what it holds.
    ///
    /// Standard input must be a listening Unix socket of the type SOCK_SEQPACKET. Exit codes: 0 nothing left to hold; 1 the
    /// input is not such a socket.
    Shim,
    /// Encrypt on a kernel without WireGuard; the agent or systemd starts it
    #[command(hide = true)]
    Wireguard,
    /// Run the plugin for swarm; Docker starts it
    #[command(hide = true)]
    SwarmPlugin,
}

impl Command {
    /// Returns true if the command talks to the agent, and may call sudo for that. `run` may not, because its program
    /// would then run as root.
    pub(crate) fn needs_agent(&self) -> bool {
        matches!(
            self,
            Self::Network(_)
                | Self::Service(_)
                | Self::Export(_)
                | Self::Apply(_)
                | Self::Table(_)
                | Self::Aside(_)
                | Self::Attach(_)
                | Self::Detach(_)
                | Self::Expose(_)
                | Self::Unexpose(_)
                | Self::Engine(_)
                | Self::Key(_)
                | Self::Leave(_)
                | Self::Status(_)
                | Self::Node(_)
                | Self::Ps(_)
                | Self::Events(_)
                | Self::Ui(_)
                | Self::Check(_)
                | Self::Support(_)
                | Self::Datapath(_)
        )
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct UiArgs {
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true
    )]
    pub(crate) port: u16,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// Leave although containers on this host use the networks; they are cut off. Also erase the only copy of networks,
    /// services and entries, and leave if the agent does not start. With --node: remove that host although it still forwards packets
    #[arg(long)]
    pub(crate) force: bool,
    /// Disconnect running Docker containers, and remove their networks from Docker. After --force alone, they reconnect when this host joins again
    #[arg(long, conflicts_with = "node")]
    pub(crate) disconnect: bool,
    /// Remove this dead host, by name, id or address, instead of this one; the same as `networkdb node rm`
    #[arg(long, value_name = "HOST")]
    pub(crate) node: Option<NodeName>,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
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
    /// Limit the command to this network, by name or id
    #[arg(long, value_name = "NETWORK")]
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
    /// Limit the command to this network. Only a running agent knows it by name
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: Option<NetworkId>,
    /// Print the namespaces without removing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Gather the findings of all hosts. A common cause is printed once, with the hosts that report it
    #[arg(long)]
    pub(crate) all: bool,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: OutputFormat,
    /// Same as -o json
    #[arg(long, conflicts_with = "output")]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SupportArgs {
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Archive to create, or - for stdout [default: networkdb-support-HOST-TIME.tar.gz in the current directory]
    #[arg(short, long, value_name = "FILE.tar.gz")]
    pub(crate) output: Option<PathBuf>,
    /// Also omit the agent's own records of containers, the definitions, the events, and the addresses that the summary takes from them
    #[arg(long)]
    pub(crate) redact: bool,
    /// Include what users have written: the keys and values of their tables, labels and driver options
    #[arg(long, conflicts_with = "redact")]
    pub(crate) user_data: bool,
    /// Config file of the agent, to include its settings; files named in it are not read
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Number of hosts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    pub(crate) nodes: u16,
    /// Local port for the first host's web page and API; 0 selects a free one [default: 2000, or a free one if that is in use]
    #[arg(long, value_name = "PORT")]
    pub(crate) network_diagnostic_port: Option<u16>,
    /// Run only the database: agents in one process, without containers. Their diagnostic servers use the given port and the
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
        assert_eq!(args.demo.network_diagnostic_port, None);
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
}
