//! Commands for containers and their engines.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Subcommand;
use diagnostic::flags::ServerArgs;
use libnetwork::Name;
use libnetwork::controller::PortRange;
use libnetwork::model::services::access::Claimed;

use super::networks::{CommonArgs, name};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AttachArgs {
    /// Name or id of the network
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: String,
    /// Network namespace of the container, for example /run/netns/web or /proc/PID/ns/net
    #[arg(long, value_name = "PATH")]
    pub(crate) netns: PathBuf,
    /// Name of the endpoint [default: the file name of --netns]
    #[arg(long, value_parser = name)]
    pub(crate) name: Option<Name>,
    #[command(flatten)]
    pub(crate) endpoint: EndpointArgs,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EndpointArgs {
    /// Other name of the endpoint
    #[arg(long = "alias", value_name = "NAME", value_parser = name)]
    pub(crate) aliases: Vec<Name>,
    /// Address of the endpoint [default: a free one]
    #[arg(long)]
    pub(crate) ip: Option<IpAddr>,
    /// Publish a port on this host, or a range such as 8000-8002. Without HOST_PORT, a free one is chosen and printed
    #[arg(short, long, value_name = "[[IP:][HOST_PORT]:]PORT[/PROTOCOL]")]
    pub(crate) publish: Vec<PortRange>,
    /// Service that the endpoint joins
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub(crate) service: Option<Name>,
    /// Identity in an isolated network [default: /NAME]
    #[arg(long, value_name = "PROJECT/SERVICE", value_parser = |it: &str| Claimed::of_flags(Some(it), None).map(|_| it.to_owned()))]
    pub(crate) identity: Option<String>,
    /// Clients that it admits in an isolated network, as in the label networkdb.allow [default: its project]
    #[arg(long, value_name = "WHO[:PORT],...", value_parser = |it: &str| Claimed::of_flags(None, Some(it)).map(|_| it.to_owned()))]
    pub(crate) allow: Vec<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DetachArgs {
    /// Name or id of the network
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: String,
    /// Names of the endpoints
    #[arg(required = true, value_name = "NAME", value_parser = name)]
    pub(crate) names: Vec<Name>,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Name or id of the network
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: String,
    /// Name of the endpoint, and host name of the command; at most 64 characters
    #[arg(long, value_parser = name)]
    pub(crate) name: Name,
    #[command(flatten)]
    pub(crate) endpoint: EndpointArgs,
    /// User and group of the command, as names or numbers of this host [default: root]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// The command with its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EngineArgs {
    #[command(subcommand)]
    pub(crate) action: EngineAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum EngineAction {
    /// Print the engines that run, and whether they have the networks of the cluster
    Status(ServerArgs),
    /// Move the containers of a Docker bridge to the cluster's network of that name
    ///
    /// They keep running, with their aliases and published ports, and the bridge is removed. They get new addresses and their open connections break, so restart proxies such as nginx afterwards.
    Move {
        /// Name of the network
        #[arg(value_parser = name)]
        network: Name,
        /// Change nothing; only print the warnings and the containers
        #[arg(long)]
        dry_run: bool,
    },
    /// Allow a user of this host to use networks with rootless Podman
    ///
    /// The user can then run containers in these networks and add them to services. Only root can change a network or publish a service's ports.
    Grant {
        /// Name of the user
        #[arg(value_parser = name)]
        user: Name,
        /// Names or ids of the networks
        #[arg(value_parser = name, required = true, value_name = "NETWORK")]
        networks: Vec<Name>,
    },
    /// Withdraw a user's access to networks, and disconnect the user's containers from them
    Revoke {
        /// Name of the user
        #[arg(value_parser = name)]
        user: Name,
        /// Names or ids of the networks [default: all]
        #[arg(value_parser = name, value_name = "NETWORK")]
        networks: Vec<Name>,
    },
    /// Remove the networks of the cluster from the engines. The cluster keeps them
    ///
    /// Refused while containers of the engines use the networks. For CNI, removes the files that `engine cni` has written.
    Remove(RemoveEngineArgs),
    /// Disconnect Docker's containers and remove the cluster's networks from Docker. The agent must be stopped
    ///
    /// Docker is slow while a network's driver is missing. `networkdb leave` and the removal of the package do this themselves.
    Clear,
    /// Write the CNI configuration of a network to /etc/cni/net.d, for containerd and Podman 4
    ///
    /// Also links this program into /opt/cni/bin. The default network of a runtime changes only with --default.
    Cni(CniArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RemoveEngineArgs {
    /// Only this engine
    #[arg(value_parser = ["docker", "podman", "cni"], ignore_case = true)]
    pub(crate) engine: Option<String>,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CniArgs {
    /// Name of the network
    #[arg(value_parser = name)]
    pub(crate) network: Name,
    /// Make it the default network of `ctr run --cni` and the kubelet
    #[arg(long, group = "how")]
    pub(crate) default: bool,
    /// Print the configuration, and change nothing
    #[arg(long, group = "how")]
    pub(crate) print: bool,
    /// Remove the configuration
    #[arg(long, group = "how")]
    pub(crate) remove: bool,
}
