//! Commands that add hosts to a cluster, and remove them.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Subcommand, ValueEnum as _};
use daemon::settings::args::DiagnosticChanges;
use daemon::settings::values::TimeSpan;
use libnetwork::hosts::membership::address::Wanted;
use libnetwork::keys::invitations::{LIFE_MAX, USES_MAX};

use super::OutputFormat;
use super::networks::CommonArgs;

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct UpArgs {
    /// Join the cluster of this invitation, or of a token from `networkdb token`; - reads standard input.
    /// Run it without sudo, which would log the token. The command calls sudo itself
    #[arg(long, value_name = "TOKEN")]
    pub(crate) join: Option<String>,
    /// Gossip key from `networkdb keygen`, the same on all hosts. It never replaces a key that was rotated. No invitation is printed
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    pub(crate) key_file: Option<PathBuf>,
    /// Host to connect to. Give the same list on all hosts; it may include this host and hosts that are not up yet. Needs --key-file, unless
    /// this host has already joined [default port: 7947]
    #[arg(long = "peer", value_name = "HOST[:PORT]", value_delimiter = ',', conflicts_with = "join", value_parser = peer)]
    pub(crate) peers: Vec<String>,
    #[command(flatten)]
    pub(crate) flags: HostFlags,
    #[arg(skip)]
    pub(crate) form: Form,
}

/// The command, `up`, `init` or `join`, on whose behalf the code of `up` runs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Form {
    #[default]
    Up,
    Init,
    Join,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// Gossip key from `networkdb keygen`, the same on all hosts. You can then run the command on each host, in any order, and repeat it. It
    /// never replaces a key that was rotated. No invitation is printed
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Host to connect to. Give the same list on all hosts; it may include this host and hosts that are not up yet. Needs --key-file [default
    /// port: 7947]
    #[arg(long = "peer", value_name = "HOST[:PORT]", value_delimiter = ',', requires = "key_file", value_parser = peer)]
    pub(crate) peers: Vec<String>,
    #[command(flatten)]
    pub(crate) flags: HostFlags,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// Invitation from `networkdb init` or `networkdb invite`, or a token; - reads standard input
    #[arg(value_name = "INVITATION", required = true)]
    pub(crate) invitation: Vec<String>,
    #[command(flatten)]
    pub(crate) flags: HostFlags,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct HostFlags {
    /// Address or DNS name at which the other hosts reach this one, or the interface or subnet that has it. Behind 1:1 NAT, the public
    /// address [default: unchanged; on a new host, the source address of the route to the cluster]
    #[arg(long, value_name = "IP|NAME|INTERFACE|CIDR")]
    pub(crate) advertise_addr: Option<Wanted>,
    /// Serve the HTTP API at this port of 127.0.0.1. Without tokens, each account of the host can then read the cluster [default: closed]
    #[arg(long, value_name = "PORT")]
    pub(crate) network_diagnostic_port: Option<NonZeroU16>,
    /// Clients that may change the cluster at a diagnostic port without a token. Hosts that join later inherit it [default: socket]
    #[arg(long, value_name = "WHO")]
    pub(crate) diagnostic_changes: Option<DiagnosticChanges>,
    /// UDP port of VXLAN, the same on all hosts. Hosts that join later inherit it [default: 4789]
    #[arg(long, value_name = "PORT")]
    pub(crate) data_path_port: Option<NonZeroU16>,
    /// Encrypt the traffic between hosts of every new network of the cluster; false turns that off. The cluster stores the choice, and
    /// existing networks stay as they are [default: unchanged; true in a new cluster]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) encrypted: Option<bool>,
    /// UDP port of WireGuard, which carries the encrypted networks. Hosts that join later inherit it [default: 4788 if it is free]
    #[arg(long, value_name = "PORT")]
    pub(crate) wireguard_port: Option<NonZeroU16>,
    /// For autoscaling: the cluster removes this host after ten minutes down. It rejoins if it was only unreachable
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) ephemeral: Option<bool>,
    /// With false, this host neither relays the traffic of others nor uses a relay. True also lets reachable hosts use relays if
    /// their cluster has not turned that on
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) relay: Option<bool>,
    /// Speed up TCP between containers with BPF; false turns that off. Backends then see the address of the client, and a new firewall
    /// rule does not cut open connections. Hosts that join later inherit it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) fast_path: Option<bool>,
    /// Obey the networkdb.* labels of images, with which an image can open ports and join services. Hosts that join later
    /// inherit it [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) image_labels: Option<bool>,
    /// Run the agent in the foreground, for example as a container's main process
    #[arg(long)]
    pub(crate) foreground: bool,
    /// Output format. JSON has no token and no invitation, and its field `changed` is false if the host was as requested [default: text]
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "foreground")]
    pub(crate) output: Option<OutputFormat>,
}

#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct InviteArgs {
    #[command(subcommand)]
    pub(crate) action: Option<InviteAction>,
    /// Time until it expires, in seconds or as in 10m or 7d; at most 90 days [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = life)]
    pub(crate) expires: Option<Duration>,
    /// Number of hosts that can use it; at most 1000
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(USES_MAX)))]
    pub(crate) uses: u16,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum InviteAction {
    /// List the invitations of all hosts, and the hosts that have used them
    #[command(alias = "list")]
    Ls {
        /// Output format
        #[arg(short, long, value_name = "FORMAT", default_value = "text")]
        output: OutputFormat,
    },
    /// Revoke invitations. Hosts that have used them stay in the cluster
    #[command(alias = "rm")]
    Revoke {
        /// An id that `networkdb invite ls` prints, or the invitation itself
        #[arg(value_name = "ID", required = true)]
        invitations: Vec<String>,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Hosts as for ssh, with :PORT if it is not 22
    #[arg(value_name = "USER@HOST", required = true)]
    pub(crate) hosts: Vec<String>,
    /// As for `networkdb up` on each of them. An interface or a subnet also applies to this host, if it is in no cluster yet
    #[arg(long, value_name = "IP|NAME|INTERFACE|CIDR")]
    pub(crate) advertise_addr: Option<Wanted>,
    /// As for `networkdb up` on this host
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) encrypted: Option<bool>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) action: ConfigAction,
    /// Use this file, without affecting the agent [default: /var/lib/networkdb/agent.json]
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConfigAction {
    /// Print the effective value of a setting, or all settings as JSON
    Get {
        /// A flag of `networkdb agent`, without its dashes
        key: Option<String>,
        /// Print only values from the file, without defaults
        #[arg(long)]
        stored: bool,
    },
    /// Change settings, and apply them to a running agent
    ///
    /// The agent restarts, except for log-level. Containers keep their connections. If it does not start, the settings are restored.
    Set {
        /// A key and its value, or any number of KEY=VALUE. A list or an object is given as JSON
        #[arg(value_name = "KEY VALUE", required = true)]
        settings: Vec<String>,
    },
    /// Remove settings, so that their defaults apply. Works like `set`
    Unset {
        /// A key of the file, also a mistyped one
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
    },
    /// Validate the file, and the keys, tokens and certificates that it refers to
    Check,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    pub(crate) action: KeyAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum KeyAction {
    /// Give all hosts a new gossip key, revoke all invitations and tokens, and list the hosts that received the key
    ///
    /// The key is encrypted separately for each host. Traffic continues. If the command is interrupted, the cluster keeps working, but
    /// old tokens may still be valid: run it again.
    Rotate(RotateArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RotateArgs {
    /// Name or id of a host to remove for good, even if it is up. It loses access to gossip and to all encrypted networks
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub(crate) remove: Vec<String>,
    /// Leave out hosts that are down or run an old version. They are cut off until they join again with a new token, and keep their state
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

fn life(text: &str) -> Result<Duration, String> {
    let TimeSpan(life) = text.parse()?;
    let is_valid = (Duration::from_secs(1)..=LIFE_MAX).contains(&life);
    is_valid
        .then_some(life)
        .ok_or_else(|| "expected a time from 1s to 90d".to_owned())
}

/// Reads a host with an optional port.
fn peer(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_name = |it: &str| {
        let is_mistyped_address =
            it.split('.').count() >= 4 && it.bytes().all(|it| it.is_ascii_digit() || it == b'.');
        !it.is_empty()
            && (!is_mistyped_address || it.parse::<IpAddr>().is_ok())
            && it.len() <= 253
            && it
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
    };
    let is_valid = text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || text.parse::<SocketAddr>().is_ok_and(|it| it.port() > 0)
        || text.split_once(':').map_or(is_name(text), |(name, port)| {
            is_name(name) && port.parse::<NonZeroU16>().is_ok()
        });
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected a name or an address, with :PORT if that is not 7947")
}

impl HostFlags {
    pub(crate) fn is_json(&self) -> bool {
        self.output == Some(OutputFormat::Json)
    }

    /// Returns the flags as command-line arguments.
    pub(crate) fn words(&self) -> impl Iterator<Item = String> {
        let address = self.advertise_addr.as_ref();
        let changes = self
            .diagnostic_changes
            .and_then(|it| it.to_possible_value());
        let flags = [
            address.map(|it| format!("--advertise-addr={it}")),
            self.network_diagnostic_port
                .map(|it| format!("--network-diagnostic-port={it}")),
            changes.map(|it| format!("--diagnostic-changes={}", it.get_name())),
            self.data_path_port
                .map(|it| format!("--data-path-port={it}")),
            self.encrypted.map(|it| format!("--encrypted={it}")),
            self.relay.map(|it| format!("--relay={it}")),
            self.fast_path.map(|it| format!("--fast-path={it}")),
            self.image_labels.map(|it| format!("--image-labels={it}")),
            self.ephemeral.map(|it| format!("--ephemeral={it}")),
            self.wireguard_port
                .map(|it| format!("--wireguard-port={it}")),
            self.foreground.then(|| "--foreground".to_owned()),
            self.is_json().then(|| "--output=json".to_owned()),
        ];
        flags.into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn each_flag_reaches_the_command_that_sudo_runs() {
        let command = HostFlags::augment_args(Command::new("up"));
        let names = command.get_arguments().filter_map(|it| it.get_long());
        for name in names {
            let flags =
                ["=true", "=4000", "=socket", "=json", ""].map(|value| format!("--{name}{value}"));
            let parsed = flags.iter().find_map(|flag| {
                let matches = command.clone().try_get_matches_from(["up", flag]).ok()?;
                Some((flag.clone(), HostFlags::from_arg_matches(&matches).unwrap()))
            });
            let (flag, args) = parsed.unwrap();
            assert_eq!(Vec::from_iter(args.words()), [flag]);
        }
    }
}
