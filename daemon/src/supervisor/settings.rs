//! Combines flags, config file and key file into the validated [`Settings`] of all parts.
//!
//! Flags override the config file. Each call reads the files again, so a reload follows the same path as a start.

use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::input::SmallFile;
use libnetwork::fault::shown;
use libnetwork::hosts::membership::address::AddressSettings;
use networkdb::internal::{Config, NodeConfig, Storage};
use networkdb::{Keyring, NetworkId};
use overlay_sync::kernel::firewall::can_rewrite_headers;
use serde_json::Value;

use crate::datapath::DataPathSettings;
use crate::datapath::encryption::EncryptionChoice;
use crate::process::print_error;
use crate::routes::info::PublicSettings;
use crate::routes::server::{ServerSettings, SocketSettings};
use crate::settings::args::{AgentArgs, LogFormat, LogLevel, Preset};
use crate::settings::{printed, read_config, secrets, system_hostname};
use crate::state::private_file::read_secret;

/// Default gossip port.
const GOSSIP_PORT: u16 = 7946;

/// Downtime after which an ephemeral host is removed.
const EPHEMERAL: Duration = Duration::from_secs(600);

/// Settings of `networkdb agent`.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) node: NodeConfig,
    pub(super) address: AddressSettings,
    pub(super) networks: Vec<NetworkId>,
    pub(super) key_file: Option<PathBuf>,
    pub(super) encryption: EncryptionChoice,
    /// The value of `--relay`.
    pub(super) relay: Option<bool>,
    /// Downtime after which the other hosts remove this host.
    pub(super) expiry: Option<Duration>,
    /// The TCP address of the diagnostic server; `None` if it is off.
    pub(super) diagnostic: Option<ServerSettings>,
    /// The Unix socket of the diagnostic server.
    pub(super) socket: SocketSettings,
    /// The data path; `None` if it is off.
    pub(super) data_path: Option<DataPathSettings>,
    pub(super) log_level: LogLevel,
    pub(super) log_format: LogFormat,
    /// The settings that `/config` shows, without secrets.
    pub(super) shown: PublicSettings,
}

impl Settings {
    /// Reads the files that the flags name and applies defaults.
    pub(super) fn read(flags: &AgentArgs) -> Result<Self> {
        let file = flags.config.as_deref().map(read_config).transpose()?;
        Self::of(flags.clone().or(file.unwrap_or_default()))
    }

    /// Like [`Self::read`], but refuses a secret in the config file of a new host. A host that has run before must
    /// survive an upgrade, so such a host starts and reports the secret as a finding.
    pub(super) fn read_at_start(flags: &AgentArgs) -> Result<Self> {
        let settings = Self::read(flags)?;
        let dir = settings.node.state_dir.as_ref();
        if !dir.is_some_and(|it| super::upgrade::has_node(it)) {
            flags.config.as_deref().map_or(Ok(()), secrets::refuse)?;
        }
        if let Some(Err(error)) = flags.config.as_deref().map(printed::unmark_edited) {
            print_error(&format!(
                "{error:#}; a value that you edit back to the output of config get will count as not set"
            ));
        }
        Ok(settings)
    }

    fn of(args: AgentArgs) -> Result<Self> {
        let keyring = args.key_file.as_deref().map(read_keys).transpose()?;
        let insecure_gossip = args.insecure_gossip.unwrap_or(false);
        let bind_ip = bind_ip(args.bind_addr, keyring.is_some(), insecure_gossip)?;
        let mut protocol = match args.preset.unwrap_or_default() {
            Preset::Default => Config::lan(),
            Preset::Fast => Config::fast(),
            Preset::Wan => Config::wan(),
        };
        if let Some(bytes) = args.memory_max.unwrap_or_default().bytes() {
            protocol.memory_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
        protocol.cluster = args.cluster.clone().unwrap_or(protocol.cluster);
        let expiry = match args.ephemeral {
            Some(true) => Some(EPHEMERAL),
            // A node without a state directory cannot return after a crash, so it expires like an ephemeral host.
            Some(false) | None => args
                .state_dir
                .is_none()
                .then_some(protocol.node_reap_interval),
        };
        protocol.storage = expiry.map_or(Storage::Offered, |_| Storage::Ephemeral);
        protocol.may_found_alone = args.new_cluster.unwrap_or(false);
        let data_path = data_path_settings(&args)?;
        let can_relay = data_path.is_none() || can_rewrite_headers();
        Ok(Self {
            expiry,
            shown: PublicSettings::of(&args),
            encryption: EncryptionChoice::read(&args),
            data_path,
            diagnostic: ServerSettings::read(&args)?,
            socket: SocketSettings::read(&args),
            node: NodeConfig {
                protocol,
                node_id: args.node_id,
                hostname: args.hostname.unwrap_or_else(system_hostname),
                bind: (bind_ip, args.bind_port.unwrap_or(GOSSIP_PORT)).into(),
                advertise: None,
                advertise_port: None,
                join: args.join,
                keyring,
                insecure_gossip,
                state_dir: args.state_dir,
            },
            address: AddressSettings {
                wanted: args.advertise_addr,
                bind: args.bind_addr,
            },
            networks: args.network,
            key_file: args.key_file,
            relay: if can_relay { args.relay } else { Some(false) },
            log_level: args.log_level.unwrap_or_default(),
            log_format: args.log_format.unwrap_or_default(),
        })
    }
}

/// Returns the error with which an agent would refuse its flags and files. Starts nothing.
pub fn check_settings(flags: &AgentArgs) -> Result<()> {
    let file = flags.config.as_deref().map(read_config).transpose()?;
    let args = flags.clone().or(file.unwrap_or_else(|| flags.clone()));
    for member in &args.join {
        let port = member
            .rsplit_once(':')
            .filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
        ensure!(
            port.is_none_or(|it| it.1.trim().parse::<u16>().is_ok()),
            "join: {} has no valid port",
            shown(member)
        );
    }
    check_node_id(&args)?;
    // A pipe can be read only once, so leave its content to the agent.
    if args
        .secret_files()
        .any(|it| it.metadata().is_ok_and(|it| it.file_type().is_fifo()))
    {
        return data_path_settings(&args).map(drop);
    }
    Settings::of(args)?.node.protocol.check()?;
    Ok(())
}

/// Refuses a node id that differs from the id in the state directory. A damaged state is ignored here, because it is
/// not an error of the settings.
fn check_node_id(args: &AgentArgs) -> Result<()> {
    let (Some(configured), Some(dir)) = (&args.node_id, &args.state_dir) else {
        return Ok(());
    };
    let text = SmallFile::open(&dir.join("node.json")).and_then(SmallFile::text);
    let state = text
        .ok()
        .and_then(|it| serde_json::from_str::<Value>(&it).ok());
    if let Some(stored) = state.as_ref().and_then(|it| it["node_id"].as_str()) {
        // Compare only the prefix, because a copied node adds a suffix to its id.
        ensure!(
            stored.starts_with(configured.as_str()),
            "node-id: the state directory belongs to host {}, not to {}",
            shown(stored),
            shown(configured.as_str())
        );
    }
    Ok(())
}

/// Selects the listen address for gossip. Returns an error if unencrypted gossip would accidentally leave the host.
fn bind_ip(wanted: Option<IpAddr>, keys: bool, insecure_gossip: bool) -> Result<IpAddr> {
    let protected = keys || insecure_gossip;
    match wanted {
        None if protected => Ok(Ipv4Addr::UNSPECIFIED.into()),
        None => Ok(Ipv4Addr::LOCALHOST.into()),
        Some(ip) if protected || ip.is_loopback() => Ok(ip),
        Some(ip) => bail!(
            "--bind-addr {ip} is not a loopback address and there are no gossip keys: use --key-file FILE (`networkdb keygen` \
             creates one), or --insecure-gossip to allow unencrypted gossip"
        ),
    }
}

/// Reads a key file.
fn read_keys(path: &Path) -> Result<Keyring> {
    let name = format!("key file {}", path.display());
    Keyring::parse(&read_secret(&name, path)?).context(name)
}

fn data_path_settings(args: &AgentArgs) -> Result<Option<DataPathSettings>> {
    let upgraded = args.state_dir.as_deref().and_then(super::upgrade::time);
    DataPathSettings::read(args, upgraded)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::SocketAddr;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn gossip_without_keys_binds_only_loopback() {
        let any: IpAddr = Ipv4Addr::UNSPECIFIED.into();
        let outside: IpAddr = "192.0.2.1".parse().unwrap();
        assert_eq!(
            bind_ip(None, false, false).unwrap(),
            IpAddr::from([127, 0, 0, 1])
        );
        assert_eq!(bind_ip(None, true, false).unwrap(), any);
        assert_eq!(bind_ip(None, false, true).unwrap(), any);
        assert_eq!(bind_ip(Some(outside), true, false).unwrap(), outside);
        for ip in [any, outside] {
            let error = bind_ip(Some(ip), false, false).unwrap_err().to_string();
            assert!(error.contains(&ip.to_string()), "{error}");
            assert!(error.contains("--key-file"), "{error}");
            assert!(error.contains("--insecure-gossip"), "{error}");
        }
    }

    #[test]
    fn flags_override_the_file_and_the_file_overrides_defaults() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(br#"{"cluster": "blue", "bind-port": 1, "network-diagnostic-port": 9}"#)
            .unwrap();
        let flags = AgentArgs {
            config: Some(file.path().into()),
            bind_port: Some(2),
            ..AgentArgs::default()
        };
        let settings = Settings::read(&flags).unwrap();
        assert_eq!(settings.node.protocol.cluster, "blue");
        assert_eq!(settings.node.bind, SocketAddr::from(([127, 0, 0, 1], 2)));
        let server = settings.diagnostic.expect("a port was given");
        assert_eq!(server.addr, SocketAddr::from(([127, 0, 0, 1], 9)));
        assert_eq!(settings.log_level, LogLevel::Info);
    }

    #[test]
    fn key_file_accessible_to_others_is_rejected() {
        // A named temporary file has mode 0600.
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "# test\nAAAAAAAAAAAAAAAAAAAAAA==").unwrap();
        assert!(read_keys(file.path()).is_ok());
        let mode = std::fs::Permissions::from_mode(0o644);
        file.as_file().set_permissions(mode).unwrap();
        let error = format!("{:#}", read_keys(file.path()).unwrap_err());
        assert!(
            error.contains("mode 0644") && error.contains("chmod 600"),
            "{error}"
        );
    }

    #[test]
    fn errors_name_missing_and_invalid_key_files() {
        let error = format!(
            "{:#}",
            read_keys(Path::new("/nonexistent/keys")).unwrap_err()
        );
        assert!(error.contains("/nonexistent/keys"), "{error}");
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "short").unwrap();
        let error = format!("{:#}", read_keys(file.path()).unwrap_err());
        assert!(error.contains("line 1"), "{error}");
    }
}
