//! Commands for services.

use std::net::IpAddr;

use clap::{Subcommand, ValueEnum};
use diagnostic::flags::ServerArgs;
use libnetwork::Name;
use libnetwork::services::{Check, PortsError, parse_ports};
use overlay_sync::record::PortConfig;

use super::networks::{OutputFormat, name};

/// The ports of one flag.
#[derive(Clone, Debug)]
pub(crate) struct Ports(pub(crate) Vec<PortConfig>);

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
    /// Change the ports, aliases or check of a service
    ///
    /// A service that labels have defined no longer follows them, and stays until it is removed.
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
    /// Port of every host that leads to its containers, or a range such as 8000-8002:80-82
    #[arg(short, long, value_name = "HOST_PORT:PORT[/PROTOCOL]", value_parser = ports)]
    pub(crate) publish: Vec<Ports>,
    /// Other name of the service
    #[arg(long = "alias", value_name = "NAME", value_delimiter = ',', value_parser = name)]
    pub(crate) aliases: Vec<Name>,
    /// Check that a container must pass to get requests: tcp:PORT or http:PORT/PATH
    #[arg(long, value_name = "CHECK")]
    pub(crate) check: Option<Check>,
    /// Virtual IP [default: a free one]
    #[arg(long, value_name = "IP")]
    pub(crate) vip: Option<IpAddr>,
    /// Meaning of its name
    #[arg(long, value_name = "MODE", default_value = "vip", ignore_case = true)]
    pub(crate) endpoint_mode: Mode,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct UpdateServiceArgs {
    /// Name of the service
    pub(crate) name: String,
    /// Port that replaces all present ones; repeat it for several
    #[arg(short, long, value_name = "HOST_PORT:PORT[/PROTOCOL]", value_parser = ports)]
    pub(crate) publish: Vec<Ports>,
    /// Port to add, or to give another target
    #[arg(long, value_name = "HOST_PORT:PORT[/PROTOCOL]", value_parser = ports)]
    pub(crate) publish_add: Vec<Ports>,
    /// Port of the hosts to close
    #[arg(long, value_name = "HOST_PORT[/PROTOCOL]", value_parser = host_ports)]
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
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

fn ports(text: &str) -> Result<Ports, PortsError> {
    parse_ports(text).map(Ports)
}

/// Parses ports whose targets may be missing.
fn host_ports(text: &str) -> Result<Ports, PortsError> {
    match text.contains([':', '=']) {
        true => ports(text),
        false => ports(&format!(
            "{}:{text}",
            text.split('/').next().unwrap_or(text)
        )),
    }
}
