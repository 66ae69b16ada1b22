//! The directory in which `networkdb up` keeps the settings, the keys and the state of the agent.

use std::fs::{self, DirBuilder};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use base::file::sync_parent;
use base::input::SmallFile;
use base::quote::shell_word;
use daemon::HOME;
use daemon::datapath::WIREGUARD_PORT;
use daemon::process::print_error;
use daemon::process::sudo::for_reader;
use daemon::settings::address::stored_path;
use daemon::settings::args::AgentArgs;
use daemon::settings::{self, request};
use daemon::state::keys::{self, fresh_key};
use daemon::state::private_file::write_private;
use daemon::supervisor::upgrade;
use diagnostic::{Client, ServerAddr, default_socket};
use libnetwork::keys::rotation::{Ring, TokenFit};
use serde_json::{Map, Value, json};

use super::prepared::PreparedKey;
use super::service;
use super::token::JoinToken;

/// First port that is tried for gossip.
pub(super) const GOSSIP_PORT: u16 = 7_947;
/// First port that is tried for the diagnostic server of an observer.
const DIAGNOSTIC_PORT: u16 = 2_000;
/// Number of further ports that are tried if the first is in use.
const PORTS_MAX: u16 = 100;

/// Keys of the config file that should be equal on all hosts. A token passes them on.
const SHARED: [&str; 9] = [
    "cluster",
    "preset",
    "memory-max",
    "data-path-port",
    "wireguard-port",
    "compat",
    "diagnostic-changes",
    "fast-path",
    "image-labels",
];

/// Content of the config file.
pub(super) type Config = Map<String, Value>;

/// Directory of an agent that `networkdb up` runs.
#[derive(Debug)]
pub(crate) struct Home(PathBuf);

impl Default for Home {
    fn default() -> Self {
        Self(HOME.into())
    }
}

impl Home {
    pub(super) fn dir(&self) -> &Path {
        &self.0
    }

    pub(super) fn config(&self) -> PathBuf {
        self.0.join("agent.json")
    }

    fn backup(&self) -> PathBuf {
        request::backup(&self.config())
    }

    /// Returns true if an agent has kept its state here.
    pub(super) fn has_node(&self) -> bool {
        upgrade::has_node(&self.0)
    }

    pub(super) fn log(&self) -> PathBuf {
        self.0.join("agent.log")
    }

    /// Returns the file with the keys that this host uses to sign its requests for an invitation.
    pub(super) fn claim(&self) -> PathBuf {
        self.0.join("claim.key")
    }

    fn own_keys(&self) -> PathBuf {
        self.0.join("gossip.key")
    }

    /// Returns the settings. They are empty if the file is missing or invalid, which the agent reports.
    pub(super) fn settings(&self) -> AgentArgs {
        settings::read_config(&self.config()).unwrap_or_default()
    }

    fn keys(&self) -> PathBuf {
        self.settings().key_file.unwrap_or_else(|| self.own_keys())
    }

    /// Returns the Unix socket of the agent.
    pub(super) fn socket(&self) -> PathBuf {
        let configured = self.settings().diagnostic_socket;
        configured.or_else(default_socket).unwrap_or_default()
    }

    pub(super) fn client(&self) -> Client {
        Client::new(ServerAddr::Unix(self.socket()))
    }

    pub(super) fn has_keys(&self) -> bool {
        self.keys().exists()
    }

    /// Returns the gossip keys.
    pub(super) fn read_keys(&self) -> Result<Ring> {
        let path = self.keys();
        keys::read(&path).map_err(|error| match path.exists() {
            true => anyhow!("{error:#}; if it is damaged, move the file away"),
            false => error,
        })
    }

    /// Returns true if a token is from this host's cluster, and that cluster has rotated its key without this host.
    pub(super) fn is_left_out(&self, token: &JoinToken) -> bool {
        self.fit(token).is_ok_and(|fit| fit == TokenFit::Newer)
    }

    fn fit(&self, token: &JoinToken) -> Result<TokenFit> {
        Ok(self
            .read_keys()?
            .fit(&Ring::of_token(&token.keys, &token.former)?))
    }

    /// Refuses a token that belongs to a different cluster than this host, or that a key rotation has invalidated.
    pub(super) fn check_token(&self, token: &JoinToken) -> Result<()> {
        let path = self.keys();
        if !path.exists() {
            return Ok(());
        }
        match self.fit(token)? {
            TokenFit::Current | TokenFit::Newer => Ok(()),
            TokenFit::Ended => anyhow::bail!(
                "this token is no longer valid, because the key of the cluster was rotated; `networkdb token` prints the current one. If you have just created the \
                 token, its host has missed the rotation: run `networkdb token` here, and paste the printed command there"
            ),
            TokenFit::Foreign => Err(self.other_cluster()),
        }
    }

    /// Returns the error for a host that has the key of another cluster.
    pub(super) fn other_cluster(&self) -> anyhow::Error {
        let path = self.keys();
        if self.config().exists() {
            return anyhow!(
                "this host is in another cluster: run `networkdb leave` first. If it has only missed more than 16 rotations of \
             the key, run `networkdb down`, delete {}, and run this command again",
                path.display()
            );
        }
        anyhow!(
            "this host has the key of another cluster: run `networkdb up` and `networkdb leave` first, or move {} away",
            path.display()
        )
    }

    pub(super) fn create(&self) -> Result<()> {
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0);
        let created = created.and_then(|()| sync_parent(&self.0));
        created.with_context(|| format!("cannot create {}", self.0.display()))
    }

    /// Returns the keys of the token, or a new key if there is no token. Returns `None` if this host keeps its current
    /// keys.
    pub(super) fn new_keys(&self, token: Option<&JoinToken>) -> Result<Option<Ring>> {
        let path = self.keys();
        if path.exists() && !token.is_some_and(|it| self.is_left_out(it)) {
            return self.read_keys().map(|_| None);
        }
        let keys = match token {
            Some(token) => token.keys.clone(),
            None => {
                let missing = format!("the gossip key {} is missing", path.display());
                let remedy = format!(
                    "run the command that `networkdb invite` prints on another host. If there is none, run `(umask 077; networkdb keygen >{})`",
                    shell_word(&path.to_string_lossy())
                );
                ensure!(!self.config().exists(), "{missing}: {remedy}");
                if self.has_node() {
                    print_error(&format!("{missing}, so this host starts a new cluster"));
                }
                vec![fresh_key()?.to_base64()]
            }
        };
        let mut ring = Ring::of_token(&keys, token.map_or(&[], |it| &it.former))?
            .with_unreplaced(token.and_then(|it| it.unreplaced));
        if path.exists() {
            ring = self.read_keys()?.replaced_by(ring);
        }
        Ok(Some(ring))
    }

    pub(super) fn write_keys(&self, ring: &Ring) -> Result<()> {
        write_private(&self.keys(), &ring.to_string())
    }

    /// Returns the config file, `None` if there is none.
    pub(super) fn read_config(&self) -> Result<Option<Config>> {
        let path = self.config();
        if !path.exists() {
            return Ok(None);
        }
        let remedy = match self.backup().exists() {
            true => for_reader(&format!(
                "correct it, or move the file away to get the last settings that a command wrote. For that, run: mv {0} {0}.bad && networkdb up",
                shell_word(&path.to_string_lossy())
            )),
            false => "correct it, or move the file away to get the default settings".to_owned(),
        };
        // Parse the file as settings first, because those errors name the key.
        settings::read_config(&path).map_err(|error| anyhow!("{error:#}; {remedy}"))?;
        let content = serde_json::from_str(&SmallFile::open(&path)?.text()?)?;
        Ok(Some(settings::printed::settings_in(content)))
    }

    /// Returns true if this host is a member that has lost its config file, and a backup of the file exists.
    pub(super) fn can_restore_config(&self) -> bool {
        let keys = settings::read_config(&self.backup()).map(|it| it.key_file);
        // Require the gossip key file and the node's state. A host that lacks either is free to join another cluster,
        // so its old settings must not be restored.
        !self.config().exists()
            && self.has_node()
            && keys.is_ok_and(|it| it.is_some_and(|it| it.exists()))
    }

    /// Restores a lost config file, because the defaults would undo the operator's settings.
    pub(super) fn restore_config(&self) -> Result<()> {
        if !self.can_restore_config() {
            return Ok(());
        }
        let path = self.config();
        let backup = self.backup();
        write_private(&path, &SmallFile::open(&backup)?.text()?)?;
        print_error(&format!(
            "{} was missing, and is restored from {}",
            path.display(),
            backup.display()
        ));
        Ok(())
    }

    /// Call this before a command sets the diagnostic port, or the first start of an upgraded agent would close it.
    pub(super) fn finish_upgrade(&self) -> Result<()> {
        let config = self.config();
        upgrade::finish_in(&self.0, config.exists().then_some(&config))
    }

    /// Returns the settings of a new member. The member takes the gossip port of the cluster if that port is free.
    pub(super) fn new_config(&self, token: Option<&JoinToken>) -> Result<Config> {
        if self.has_node() {
            let path = self.config();
            print_error(&format!(
                "{} is missing, so this host gets the default settings",
                path.display()
            ));
        }
        let of_cluster = token.and_then(|token| token.addrs().next());
        let port = of_cluster.map_or(GOSSIP_PORT, |member| member.port());
        let settings = [
            ("state-dir", json!(self.0)),
            ("key-file", json!(self.own_keys())),
            ("bind-port", free_port(port, Ipv4Addr::UNSPECIFIED)?.into()),
            ("data-path", json!(if is_observer() { "off" } else { "on" })),
            ("join", json!([])),
        ];
        let mut config = Config::from_iter(settings.map(|(key, value)| (key.to_owned(), value)));
        if is_observer() {
            let port = free_port(DIAGNOSTIC_PORT, Ipv4Addr::LOCALHOST)?;
            config.insert("network-diagnostic-port".to_owned(), port.into());
        }
        // Search downwards from the WireGuard port, because the next higher port is the VXLAN port.
        let mut ports = (WIREGUARD_PORT - PORTS_MAX..=WIREGUARD_PORT).rev();
        let free = ports.find(|port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok());
        let other = free.filter(|port| *port != WIREGUARD_PORT && !is_observer());
        config.extend(other.map(|port| ("wireguard-port".to_owned(), port.into())));
        Ok(config)
    }

    /// Stores the settings for the next agent, so that they apply even if this command is interrupted before
    /// [`Home::write_config`].
    pub(super) fn request_config(&self, config: &Config) -> Result<()> {
        self.create()?;
        request::store(&self.config(), &text(config)?)
    }

    /// Returns the settings of an earlier command that was interrupted before it wrote them.
    pub(super) fn requested_config(&self) -> Result<Option<Config>> {
        let path = request::requested(&self.config());
        if !path.exists() {
            return Ok(None);
        }
        Ok(serde_json::from_str(&SmallFile::open(&path)?.text()?)?)
    }

    pub(super) fn write_config(&self, config: &Config) -> Result<()> {
        request::write(&self.config(), &text(config)?)
    }

    /// Removes our files, and then the directory unless it has other files.
    pub(super) fn remove(&self) -> Result<()> {
        let log = self.log();
        for file in [
            self.config(),
            self.backup(),
            request::requested(&self.config()),
            request::encryption_mark(&self.config()),
            self.own_keys(),
            self.claim(),
            self.0.join(keys::LEDGER),
            self.0.join(daemon::events::FILE),
            self.0.join(upgrade::FILE),
            stored_path(&self.0),
            PreparedKey::mark(self),
            self.0.join("lock"),
            self.config().with_added_extension("lock"),
            log.with_extension("log.old"),
            log,
        ] {
            // An interrupted write can leave a temporary file.
            service::remove_file(&file.with_extension("new"))?;
            service::remove_file(&file)?;
        }
        drop(fs::remove_dir(&self.0));
        Ok(())
    }
}

/// Returns true in the diagnostic container image. The agent there has no data path, so it changes nothing on its host.
pub(super) fn is_observer() -> bool {
    std::env::var_os("NETWORKDB_OBSERVER").is_some()
}

/// Returns the settings that joining hosts inherit. A token cannot set any other setting, such as a path.
pub(super) fn shared(config: &Config) -> Config {
    let mut shared = config.clone();
    shared.retain(|key, _| SHARED.contains(&key.as_str()));
    shared
}

fn text(config: &Config) -> Result<String> {
    Ok(serde_json::to_string_pretty(config)? + "\n")
}

/// Returns the first port at or after `first` that no other program uses.
fn free_port(first: u16, address: Ipv4Addr) -> Result<u16> {
    let is_free = |port: &u16| {
        let bound = (
            UdpSocket::bind((address, *port)),
            TcpListener::bind((address, *port)),
        );
        matches!(bound, (Ok(_), Ok(_)))
    };
    let last = first.saturating_add(PORTS_MAX);
    let free = (first..=last).find(is_free);
    free.with_context(|| format!("the ports {first} to {last} are in use"))
}
