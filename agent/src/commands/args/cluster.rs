//! Commands that ask all hosts.

use clap::Subcommand;
use diagnostic::flags::ServerArgs;
use networkdb::NodeName;

use super::networks::CommonArgs;
use super::since::Since;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(subcommand)]
    pub(crate) action: NodeAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum NodeAction {
    /// List the hosts with address, state, version, round-trip time and the number of containers
    ///
    /// States: up; down, if the host has failed or its agent is stopped; silent, if its agent runs but does not answer.
    /// A host can also be drained. An asterisk marks this host.
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Stop sending new connections of services to the containers of a host, for maintenance
    ///
    /// Open connections continue, and the containers keep running. The host stays drained across reboots, and while it is
    /// down, `networkdb status` only has a note. Exit codes: 0 drained, 1 refused, 2 wrong usage, 3 agent not reachable.
    Drain(DrainArgs),
    /// Send new connections to the containers of a drained host again
    Resume(ResumeArgs),
    /// Remove hosts that are down and will not return, and free their addresses
    ///
    /// Run it on any other host. A removed host stays out until it joins with a new invitation, unless it is ephemeral. Exit
    /// codes: 0 removed, 1 some were not, 2 wrong usage, 3 agent not reachable.
    #[command(alias = "remove")]
    Rm(RemoveArgs),
    /// Remove all hosts that are down, except those whose containers still answer
    Prune(PruneArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DrainArgs {
    /// Name, id or address of the host
    pub(crate) host: NodeName,
    /// Drain the host although a service loses its last ready container
    #[arg(short, long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ResumeArgs {
    /// Name, id or address of the host
    pub(crate) host: NodeName,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Names, ids or addresses of the hosts
    #[arg(value_name = "HOST", required = true, value_delimiter = ',')]
    pub(crate) hosts: Vec<NodeName>,
    /// Remove a host although its containers still answer
    #[arg(short, long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Has no effect, because the command asks no question. Docker's prune commands have it
    #[arg(short, long, hide = true)]
    force: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

/// The flags of a command that lists something.
pub(crate) type ListArgs = CommonArgs;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Only the containers of this network; can be repeated
    #[arg(long = "network", value_name = "NETWORK")]
    pub(crate) networks: Vec<String>,
    /// Only the containers of this host; can be repeated
    #[arg(long = "node", value_name = "HOST")]
    pub(crate) nodes: Vec<String>,
    /// Also show the uptime and the image
    #[arg(short, long)]
    pub(crate) wide: bool,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Start of the list: a duration such as 90m or 7d, a date or time such as 2027-01-04 or 2027-01-04T03:00, or a Unix time
    #[arg(long, value_name = "TIME", default_value = "24h", allow_hyphen_values = true, value_parser = Since::parse)]
    pub(crate) since: Since,
    /// End of the list, written like its start
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = Since::parse)]
    pub(crate) until: Option<Since>,
    /// List only the events of this host, which can be a former one
    #[arg(long, value_name = "NAME")]
    pub(crate) host: Option<String>,
    /// List only the events of this service and its containers
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Keep printing new events. With `-o json`, print one object per line
    #[arg(short, long)]
    pub(crate) follow: bool,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Container that sends: NAME, NAME@HOST or its address; or a host that exposes the network. Without TO, a published port: HOST:PORT or HOST:PORT/udp
    pub(crate) from: String,
    /// Destination container or service, written like FROM; add :PORT or :PORT/udp to check a server
    #[arg(value_name = "TO[:PORT]")]
    pub(crate) to: Option<String>,
    /// Network to use if both have several in common [default: the one in which the name resolves]
    #[arg(long, requires = "to")]
    pub(crate) network: Option<String>,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}
