//! Commands for networks.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Subcommand, ValueEnum};
use diagnostic::flags::ServerArgs;
use ipnet::IpNet;
use libnetwork::Name;
use libnetwork::model::networks::NameError;
use overlay_sync::Vni;
use overlay_sync::model::isolation::Isolation;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NetworkArgs {
    #[command(subcommand)]
    pub(crate) action: NetworkAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum NetworkAction {
    /// Create a network, and print its id
    ///
    /// Also succeeds if the network already exists with these settings.
    Create(CreateNetworkArgs),
    /// Change the settings of a network of the cluster, or encrypt it
    ///
    /// Changes also apply to running containers.
    Update(UpdateNetworkArgs),
    /// List the networks
    Ls(CommonArgs),
    /// Show networks with their containers on all hosts, and the number of free addresses
    Inspect(NamedNetworksArgs),
    /// List the connections that an isolated network refuses on any host, and the labels that would admit them
    Refused(ExposeArgs),
    /// Remove networks that no host and no service uses
    Rm(NamedNetworksArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CreateNetworkArgs {
    /// Name of the network
    #[arg(value_parser = name)]
    pub(crate) name: Name,
    /// overlay for all hosts, bridge for this one, or the name of a network plugin for Docker
    #[arg(short, long, value_name = "NAME", default_value = "overlay")]
    pub(crate) driver: String,
    /// Subnet, at most one of IPv4 and one of IPv6 [default: a /20 that overlaps no host's routes]
    #[arg(long = "subnet", value_name = "CIDR", value_parser = subnet)]
    pub(crate) subnets: Vec<IpNet>,
    /// Part of a subnet from which containers and services get automatic addresses [default: the whole subnet]
    #[arg(long = "ip-range", value_name = "CIDR", requires = "subnets", value_parser = subnet)]
    pub(crate) ip_ranges: Vec<IpNet>,
    /// Gateway of a subnet [default: its first address]
    #[arg(long = "gateway", value_name = "IP", requires = "subnets")]
    pub(crate) gateways: Vec<IpAddr>,
    /// Address to keep free of containers and services
    #[arg(long = "aux-address", value_name = "NAME=IP", requires = "subnets", value_delimiter = ',', value_parser = aux_address)]
    pub(crate) aux_addresses: Vec<(String, IpAddr)>,
    /// VXLAN network identifier [default: a free one]
    #[arg(long, value_parser = vni)]
    pub(crate) vni: Option<Vni>,
    /// MTU of the containers [default: the largest one that all hosts allow]
    #[arg(long, value_name = "BYTES")]
    pub(crate) mtu: Option<u32>,
    /// Containers reach nothing outside of the network
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false, hide_default_value = true, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) internal: bool,
    /// Encrypt its traffic between hosts [default: true, unless `networkdb up --encrypted=false` has turned that off]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) encrypted: Option<bool>,
    #[command(flatten)]
    pub(crate) features: FeatureArgs,
    /// Let swarm services use the network. Containers can also use it as NAME-local, without a manager. An existing network keeps
    /// its name, and swarm uses NAME-swarm
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false, hide_default_value = true, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) swarm: bool,
    /// Containers reach each other; false only with --driver bridge
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) icc: bool,
    /// Label
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct UpdateNetworkArgs {
    /// Name or id
    pub(crate) network: String,
    /// MTU of the containers; 0 for the largest one that all hosts allow
    #[arg(long, value_name = "BYTES")]
    pub(crate) mtu: Option<u32>,
    /// Encrypt its traffic between hosts from now on. Waits until every attached host confirms. This cannot be undone
    #[arg(long)]
    pub(crate) encrypted: bool,
    #[command(flatten)]
    pub(crate) features: FeatureArgs,
    /// Label to add or to replace
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Label to remove
    #[arg(long = "label-rm", value_name = "NAME")]
    pub(crate) removed_labels: Vec<String>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FeatureArgs {
    /// A container accepts connections only from its Compose project, or from those in its label networkdb.allow. `watch` only records what would be refused
    #[arg(long, value_name = "true|watch|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) isolated: Option<Isolation>,
    /// Multicast and broadcast reach the containers of all hosts. Each host gets a copy of every such packet
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) multicast: Option<bool>,
    /// Every host lists the containers of all hosts with their labels, at /run/networkdb/discovery/NAME/docker.sock
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) discovery: Option<bool>,
    /// List only labels with this prefix. Implies --discovery [default: traefik. and prometheus.]
    #[arg(
        long = "discovery-prefix",
        value_name = "PREFIX",
        value_delimiter = ','
    )]
    pub(crate) prefixes: Vec<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExposeArgs {
    /// Name or id
    pub(crate) network: String,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct UnexposeArgs {
    /// Name or id
    pub(crate) network: String,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NamedNetworksArgs {
    /// Names or ids
    #[arg(required = true, value_name = "NETWORK")]
    pub(crate) networks: Vec<String>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// Format of the file
    #[arg(long, short, value_name = "FORMAT", default_value = "json")]
    pub(crate) output: ExportFormat,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

/// Format of a file with definitions.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum ExportFormat {
    Json,
    Yaml,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ApplyArgs {
    /// File in the format of `networkdb export`, as JSON or YAML; - for standard input
    pub(crate) file: PathBuf,
    /// Print what would change, with old and new values, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

/// The last flags of each command that queries an agent and prints a result.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CommonArgs {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

/// Format of the output of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// For people.
    Text,
    /// For programs.
    Json,
}

pub(super) fn name(text: &str) -> Result<Name, NameError> {
    text.to_owned().try_into()
}

fn vni(text: &str) -> Result<Vni, String> {
    let vni = text.parse().ok().and_then(Vni::new);
    vni.ok_or_else(|| format!("expected a number from {} to {}", Vni::MIN, Vni::MAX))
}

/// Parses a subnet. If the text has a netmask or lacks a prefix length, the error shows the correct form.
fn subnet(text: &str) -> Result<IpNet, String> {
    text.trim().parse().map_err(|_| {
        let (address, mask) = text.split_once('/').unwrap_or((text, ""));
        let meant = address.trim().parse().ok().and_then(|ip: IpAddr| {
            let usual = IpNet::new(ip, if ip.is_ipv4() { 24 } else { 64 });
            let masked = mask.parse().ok().map(|mask| IpNet::with_netmask(ip, mask));
            masked.and_then(Result::ok).or(usual.ok())
        });
        let example = meant.map_or("10.0.1.0/24".to_owned(), |net| net.trunc().to_string());
        format!("expected an address with a prefix length, as in {example}")
    })
}

fn aux_address(text: &str) -> Result<(String, IpAddr), &'static str> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let parsed = parts.and_then(|(name, ip)| Some((name.to_owned(), ip.parse().ok()?)));
    parsed.ok_or("expected NAME=IP, as in router=10.0.1.5")
}

fn label(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let (name, value) = parts.ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
