//! Commands for services.

use std::net::IpAddr;

use clap::{Subcommand, ValueEnum};
use libnetwork::Name;
use libnetwork::model::services::{Check, Ports, PortsError, Selection};

use super::networks::{CommonArgs, name};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    pub(crate) action: ServiceAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ServiceAction {
    /// Create a service, and print its virtual IP
    ///
    /// Containers join it with the label networkdb.service=NAME, or with --service of `networkdb run` and `networkdb attach`.
    Create(CreateServiceArgs),
    /// List the services
    #[command(visible_alias = "list")]
    Ls(Scope),
    /// Show services with their containers
    Inspect(NamedServicesArgs),
    /// Change the ports, aliases, check or scheduler of a service
    ///
    /// If labels created the service, it ignores them from now on, and exists until you remove it.
    Update(UpdateServiceArgs),
    /// Remove services. Their containers keep running
    #[command(visible_alias = "remove")]
    Rm(NamedServicesArgs),
}

/// Meaning of the name of a service.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Mode {
    /// A virtual IP.
    Vip,
    /// The addresses of its containers.
    Dnsrr,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CreateServiceArgs {
    /// Name of the service
    #[arg(value_parser = name)]
    pub(crate) name: Name,
    /// Name or id of its network
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: String,
    /// Publish a port on every host, or a range such as 8000-8002:80-82. An address or a subnet, as in
    /// 10.0.0.0/8:5432:5432, limits it to those addresses of each host
    #[arg(short, long, value_name = "[ADDRESS:]HOST_PORT:PORT[/PROTOCOL]")]
    pub(crate) publish: Vec<Ports>,
    /// Other name of the service
    #[arg(long = "alias", value_name = "NAME", value_delimiter = ',', value_parser = name)]
    pub(crate) aliases: Vec<Name>,
    /// Check that a container must pass to get requests: tcp:PORT or http:PORT/PATH
    #[arg(long, value_name = "CHECK")]
    pub(crate) check: Option<Check>,
    /// Load balancing: rr is round robin, near prefers the nearest containers, and sh always sends a client to the same container [default: rr]
    #[arg(long, value_name = "SCHEDULER")]
    pub(crate) scheduler: Option<Selection>,
    /// Virtual IP [default: a free one]
    #[arg(long, value_name = "IP")]
    pub(crate) vip: Option<IpAddr>,
    /// What its name resolves to
    #[arg(long, value_name = "MODE", default_value = "vip", ignore_case = true)]
    pub(crate) endpoint_mode: Mode,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct UpdateServiceArgs {
    /// Name of the service
    pub(crate) name: String,
    /// Replace all published ports; can be repeated
    #[arg(short, long, value_name = "[ADDRESS:]HOST_PORT:PORT[/PROTOCOL]")]
    pub(crate) publish: Vec<Ports>,
    /// Add a port, or change its target or addresses
    #[arg(long, value_name = "[ADDRESS:]HOST_PORT:PORT[/PROTOCOL]")]
    pub(crate) publish_add: Vec<Ports>,
    /// Port of the hosts to close, on all addresses or on some
    #[arg(long, value_name = "[ADDRESS:]HOST_PORT[/PROTOCOL]", value_parser = host_ports)]
    pub(crate) publish_rm: Vec<Ports>,
    /// Other name to add
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = name)]
    pub(crate) alias_add: Vec<Name>,
    /// Other name to remove
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = name)]
    pub(crate) alias_rm: Vec<Name>,
    /// Check that a container must pass to get requests: tcp:PORT or http:PORT/PATH
    #[arg(long, value_name = "CHECK")]
    pub(crate) check: Option<Check>,
    /// Load balancing: rr is round robin, near prefers the nearest containers, and sh always sends a client to the same container
    #[arg(long, value_name = "SCHEDULER")]
    pub(crate) scheduler: Option<Selection>,
    /// Remove the check
    #[arg(long, conflicts_with = "check")]
    pub(crate) no_check: bool,
    #[command(flatten)]
    pub(crate) scope: Scope,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NamedServicesArgs {
    /// Names of the services
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    #[command(flatten)]
    pub(crate) scope: Scope,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Scope {
    /// Name or id of a network [default: all]
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: Option<String>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Parses published ports, in which the target port may be omitted.
fn host_ports(text: &str) -> Result<Ports, PortsError> {
    let last = text.rsplit(':').next().unwrap_or(text);
    let (port, protocol) = last.split_once('/').unwrap_or((last, "tcp"));
    let with_target = format!(
        "{}{port}:{port}/{protocol}",
        &text[..text.len() - last.len()]
    );
    text.parse().or_else(|_| with_target.parse())
}
