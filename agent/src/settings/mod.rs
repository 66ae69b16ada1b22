//! Combines flags, config file and key file into validated [`Settings`].
//!
//! Flags override the config file. Every error names the file, key or flag, and how to correct it. Each call reads the files
//! again, so a reload follows the same path as a start.

pub(crate) mod memory;
pub(crate) mod secret;
pub(crate) mod values;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use networkdb::internal::Config;
use networkdb::internal::input::{SmallFile, one_line, shorten};
use networkdb::internal::node::NodeConfig;
use networkdb::{Keyring, NetworkId};

use crate::address::AddressSettings;
use crate::commands::args::{AgentArgs, LogFormat, LogLevel, Preset};
use crate::datapath::DataPathSettings;
use crate::routes::info::PublicSettings;
use crate::routes::server::{ServerSettings, SocketSettings};
use crate::settings::secret::read_secret;

/// Default gossip port.
const GOSSIP_PORT: u16 = 7946;

/// Limits on the parts of an error in a config file. A reason can list all keys.
const KEY_BYTES_MAX: usize = 200;
const REASON_BYTES_MAX: usize = 1_400;

/// Settings of `networkdb agent`.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) node: NodeConfig,
    pub(crate) address: AddressSettings,
    pub(crate) networks: Vec<NetworkId>,
    pub(crate) key_file: Option<PathBuf>,
    /// True if new networks of the cluster must be encrypted; `None` to change nothing.
    pub(crate) encrypted: Option<bool>,
    /// The TCP address of the diagnostic server; `None` if it is off.
    pub(crate) diagnostic: Option<ServerSettings>,
    /// The Unix socket of the diagnostic server.
    pub(crate) socket: SocketSettings,
    /// The data path; `None` if it is off.
    pub(crate) data_path: Option<DataPathSettings>,
    pub(crate) log_level: LogLevel,
    pub(crate) log_format: LogFormat,
    /// The settings that `/config` shows, without secrets.
    pub(crate) shown: PublicSettings,
}

impl Settings {
    /// Reads the files that the flags name and applies defaults.
    pub(crate) fn read(flags: &AgentArgs) -> Result<Self> {
        let file = flags.config.as_deref().map(read_config).transpose()?;
        let args = flags.clone().or(file.unwrap_or_default());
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
        Ok(Self {
            shown: PublicSettings::of(&args),
            data_path: DataPathSettings::read(&args)?,
            diagnostic: ServerSettings::read(&args)?,
            socket: SocketSettings::read(&args),
            node: NodeConfig {
                protocol,
                node_id: args.node_id,
                hostname: args.hostname.unwrap_or_else(system_hostname),
                bind: (bind_ip, args.bind_port.unwrap_or(GOSSIP_PORT)).into(),
                advertise: None,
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
            encrypted: args.encrypted,
            log_level: args.log_level.unwrap_or_default(),
            log_format: args.log_format.unwrap_or_default(),
        })
    }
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

/// Reads a config file.
pub(crate) fn read_config(path: &Path) -> Result<AgentArgs> {
    let text = SmallFile::open(path).and_then(SmallFile::text);
    let text = text.with_context(|| format!("cannot read config file {}", path.display()))?;
    parse_config(&text).with_context(|| format!("config file {}", path.display()))
}

/// Parses the text of a config file; an error names key, line and column.
fn parse_config(text: &str) -> Result<AgentArgs> {
    // Serde would accept a list as the fields in order.
    if !text.trim_start().starts_with('{') {
        bail!("line 1 must start an object with flag names as keys, in JSON without comments");
    }
    let mut json = serde_json::Deserializer::from_str(text);
    let args: AgentArgs = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let key = one_line(&shorten(&error.path().to_string(), KEY_BYTES_MAX));
        let reason = anyhow!(one_line(&shorten(
            &error.inner().to_string(),
            REASON_BYTES_MAX
        )));
        match key.as_str() {
            // There is no key to name; the reason contains the line.
            "." | "?" => reason,
            key => reason.context(format!("key \"{key}\"")),
        }
    })?;
    json.end()?;
    Ok(args)
}

/// Reads a key file.
fn read_keys(path: &Path) -> Result<Keyring> {
    let name = format!("key file {}", path.display());
    Keyring::parse(&read_secret(&name, path)?).context(name)
}

/// Returns the host name of the kernel.
pub(crate) fn system_hostname() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "localhost".into(),
        name => name.into(),
    }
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
    fn config_errors_contain_key_and_line() {
        let error = |text| format!("{:#}", parse_config(text).unwrap_err());
        let unknown = error("{\n \"bind-prot\": 1\n}");
        assert!(
            unknown.contains("`bind-prot`, expected one of `state-dir`, `node-id`"),
            "{unknown}"
        );
        assert!(unknown.contains("line 2"), "{unknown}");
        let value = error("{\"cluster\": \"a\",\n \"bind-port\": 70000}");
        assert!(
            value.contains("key \"bind-port\"") && value.contains("line 2"),
            "{value}"
        );
        let list = error(r#"{"join": 3}"#);
        assert!(list.contains("a string or a list of strings"), "{list}");
        let large = format!("{{\"{}\": 1}}", "x".repeat(500_000));
        let large = format!("{:#}", parse_config(&large).unwrap_err());
        assert!(large.len() < 2_000 && large.contains("line 1"), "{large}");
        assert!(error("[]").contains("line 1 must start an object"));
        assert!(error("{} x").contains("trailing characters"));
        assert!(error("{\"bind-port\": }").contains("line 1"));
        assert!(error(r#"{"network": ""}"#).contains("network id is empty"));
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
        let mode = std::fs::Permissions::from_mode(0o640);
        file.as_file().set_permissions(mode).unwrap();
        let error = format!("{:#}", read_keys(file.path()).unwrap_err());
        assert!(
            error.contains("mode 0640") && error.contains("chmod 600"),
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
