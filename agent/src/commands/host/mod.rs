//! Makes this host a member of a cluster: `networkdb up`, `down`, `token` and `add`.
//!
//! All that `up` writes is in one directory, where its settings can be edited. `networkdb leave` removes it.

mod add;
mod service;
mod token;

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use agent::api::endpoints::AttachedEndpoints;
use agent::api::engines::Engines;
use anyhow::{Context as _, Result, bail, ensure};
use diagnostic::api::{Members, StateName};
use diagnostic::{Client, ClientError, ServerAddr, default_socket};
use rustix::process::geteuid;
use serde_json::json;
use tokio::time::sleep;

pub(crate) use self::add::add;
use self::service::Started;
use self::token::JoinToken;
use crate::commands::args::UpArgs;
use crate::settings;
use crate::settings::secret;
use crate::{fresh_key, print_error, print_line};

/// Directory with the state and the settings of the agent.
const HOME: &str = "/var/lib/networkdb";

/// First ports that are tried for gossip and for the diagnostic server, and the number of further ones.
const GOSSIP_PORT: u16 = 7_947;
const DIAGNOSTIC_PORT: u16 = 2_000;
const PORTS_MAX: u16 = 100;

/// Members in a token. One that is up suffices.
const MEMBERS_MAX: usize = 4;

/// Longest wait for the agent to start, and then for another member.
const START_MAX: Duration = Duration::from_secs(20);
const JOIN_MAX: Duration = Duration::from_secs(10);

/// Interval between two requests in these times.
const PERIOD: Duration = Duration::from_millis(10);

/// Limit on the text in which a token is read.
const INPUT_MAX: u64 = 8_192;

/// Directory of an agent that `networkdb up` runs.
#[derive(Debug)]
pub(crate) struct Home(PathBuf);

impl Default for Home {
    fn default() -> Self {
        Self(HOME.into())
    }
}

impl Home {
    fn config(&self) -> PathBuf {
        self.0.join("agent.json")
    }

    fn keys(&self) -> PathBuf {
        self.0.join("gossip.key")
    }

    fn log(&self) -> PathBuf {
        self.0.join("agent.log")
    }

    /// Returns the Unix socket of the agent.
    fn socket(&self) -> PathBuf {
        let configured = settings::read_config(&self.config()).ok();
        let configured = configured.and_then(|config| config.diagnostic_socket);
        configured.or_else(default_socket).unwrap_or_default()
    }

    fn client(&self) -> Client {
        Client::new(ServerAddr::Unix(self.socket()))
    }

    /// Returns the gossip keys in base64.
    fn read_keys(&self) -> Result<Vec<String>> {
        let path = self.keys();
        let text = secret::read_secret("the gossip key", &path)?;
        let lines = text.lines().map(str::trim);
        let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        Ok(keys.map(str::to_owned).collect())
    }

    /// Writes the settings of a new member.
    fn create(&self, token: Option<&JoinToken>) -> Result<()> {
        let mut dir = DirBuilder::new();
        dir.recursive(true).mode(0o700).create(&self.0)?;
        let keys = match token {
            Some(token) => token.keys.clone(),
            None => vec![fresh_key()?.to_base64()],
        };
        write_private(&self.keys(), &(keys.join("\n") + "\n"))?;
        let settings = json!({
            "state-dir": self.0,
            "key-file": self.keys(),
            "bind-port": free_port(GOSSIP_PORT, Ipv4Addr::UNSPECIFIED)?,
            "network-diagnostic-port": free_port(DIAGNOSTIC_PORT, Ipv4Addr::LOCALHOST)?,
            "data-path": "on",
            "join": token.map_or(&[][..], |token| &token.members),
        });
        // The last file, so that an interrupted command starts again from the beginning.
        write_private(&self.config(), &serde_json::to_string_pretty(&settings)?)
    }
}

/// Makes this host a member, and returns when containers can be attached.
pub(crate) async fn up(args: &UpArgs) -> Result<ExitCode> {
    check_root("up")?;
    let token = match args.join.as_deref() {
        None => None,
        Some("-") => Some(read_token()?),
        Some(text) => {
            text.parse::<JoinToken>()?;
            return hide_token(text, args);
        }
    };
    let home = Home::default();
    let is_running = home.client().call(&Members::get()).await.is_ok();
    let is_new = !home.config().exists();
    ensure!(
        !(is_running && is_new),
        "an agent runs on this host that `networkdb up` has not started: stop it first"
    );
    match &token {
        Some(token) if !is_new => {
            let own = home.read_keys()?;
            ensure!(
                own.iter().any(|key| token.keys.contains(key)),
                "this host is a member of another cluster: run `networkdb leave` first"
            );
        }
        Some(_) | None => {}
    }
    if is_new {
        home.create(token.as_ref())?;
    }
    if args.foreground {
        ensure!(
            !is_running,
            "the agent runs already: run `networkdb down` first"
        );
        return Err(service::agent(&home).exec()).context("cannot start the agent");
    }
    if !is_running {
        let mut started = service::start(&home)?;
        wait_until_ready(&home, &mut started).await?;
    }
    let has_joined = token.is_none() || wait_for_member(&home).await;
    let hint = if service::has_systemd() {
        ""
    } else {
        " Without systemd, run `networkdb up` again after a reboot."
    };
    print_line(&format!("This host is up.{hint}"));
    if let Err(error) = connect_engines(&home).await {
        print_error(&format!(
            "container engines cannot use the networks: {error:#}"
        ));
    }
    if let Some(token) = token.filter(|_| !has_joined) {
        print_error(&format!(
            "no member has answered yet. The agent keeps trying; check that UDP and TCP reach {}",
            token.members.join(" or ")
        ));
        return Ok(ExitCode::FAILURE);
    }
    print_line(
        "Traffic of containers between hosts is not encrypted yet.\n\nTo add another host, run this there:",
    );
    print_token(&home).await?;
    Ok(ExitCode::SUCCESS)
}

/// Gives the networks of the cluster to the container engines of this host.
async fn connect_engines(home: &Home) -> Result<()> {
    let client = home.client();
    client.call(&Engines::connect()).await?;
    for engine in client.call(&Engines::get()).await?.engines {
        let name = engine.name;
        print_line(&format!(
            "Found {name}: its containers can use the networks of the cluster."
        ));
    }
    Ok(())
}

/// Stops the agent. Containers keep their network.
pub(crate) fn down() -> Result<ExitCode> {
    check_root("down")?;
    print_line(match service::stop(&Home::default())? {
        true => {
            "The agent has stopped. Containers keep their networks. `networkdb up` starts it again."
        }
        false => "No agent runs.",
    });
    Ok(ExitCode::SUCCESS)
}

/// Prints the command that adds another host.
pub(crate) async fn token() -> Result<ExitCode> {
    check_root("token")?;
    let home = Home::default();
    ensure!(
        home.config().exists(),
        "this host is in no cluster that `networkdb up` has started"
    );
    print_token(&home).await?;
    Ok(ExitCode::SUCCESS)
}

/// Removes what `up` has written, after the node has left.
pub(crate) fn remove() -> Result<()> {
    let home = Home::default();
    if !home.config().exists() {
        return Ok(());
    }
    service::stop(&home)?;
    service::remove()?;
    let log = home.log();
    for file in [
        home.config(),
        home.keys(),
        home.0.join("lock"),
        log.with_extension("log.old"),
        log,
    ] {
        service::remove_file(&file)?;
    }
    // A directory with files of others stays.
    drop(fs::remove_dir(&home.0));
    Ok(())
}

fn check_root(command: &str) -> Result<()> {
    ensure!(
        geteuid().is_root(),
        "this changes the network of the host: run `sudo networkdb {command}`"
    );
    Ok(())
}

/// Runs this command again with the token as its input, because every user of the host can see the arguments.
fn hide_token(token: &str, args: &UpArgs) -> Result<ExitCode> {
    let (input, mut output) = io::pipe()?;
    output.write_all(token.as_bytes())?;
    drop(output);
    let mut again = Command::new("/proc/self/exe");
    again.arg0("networkdb").args(["up", "--join", "-"]);
    again.args(args.foreground.then_some("--foreground"));
    Err(again.stdin(input).exec()).context("cannot run this program again")
}

fn read_token() -> Result<JoinToken> {
    let mut text = String::new();
    let read = io::stdin().take(INPUT_MAX).read_to_string(&mut text);
    read.context("cannot read the token from standard input")?;
    Ok(text.parse()?)
}

/// Writes a file that only this user can read, as a whole or not at all.
fn write_private(path: &Path, text: &str) -> Result<()> {
    let new = path.with_extension("new");
    let write = || {
        let mut options = File::options();
        let mut file = options
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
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
    let last = first + PORTS_MAX;
    let free = (first..last).find(is_free);
    free.with_context(|| format!("the ports {first} to {last} are in use"))
}

/// Waits until the agent can attach containers.
async fn wait_until_ready(home: &Home, started: &mut Started) -> Result<()> {
    let mut waited = Duration::ZERO;
    loop {
        started.check(home)?;
        match agent::call(&home.client(), &AttachedEndpoints::get()).await {
            Ok(_) => return Ok(()),
            Err(ClientError::Refused(problem)) => bail!("{problem}"),
            Err(_) if waited < START_MAX => {}
            Err(error) => {
                let log = match started {
                    Started::Unit => "`journalctl -u networkdb`".to_owned(),
                    Started::Process(_) => home.log().display().to_string(),
                };
                return Err(error).context(format!("the agent does not answer; see {log}"));
            }
        }
        sleep(PERIOD).await;
        waited += PERIOD;
    }
}

/// Returns true as soon as another member answers, false if none does in time.
async fn wait_for_member(home: &Home) -> bool {
    let mut waited = Duration::ZERO;
    while waited < JOIN_MAX {
        if live_members(home)
            .await
            .is_ok_and(|members| members.len() > 1)
        {
            return true;
        }
        sleep(PERIOD).await;
        waited += PERIOD;
    }
    false
}

/// Returns the addresses of the live members.
async fn live_members(home: &Home) -> Result<Vec<String>> {
    let members = home.client().call(&Members::get()).await?.members;
    let live = members
        .into_iter()
        .filter(|it| it.state == StateName::Alive);
    Ok(live.filter_map(|member| member.addr).collect())
}

async fn print_token(home: &Home) -> Result<()> {
    let mut members = live_members(home)
        .await
        .context("the agent does not answer")?;
    members.truncate(MEMBERS_MAX);
    let keys = home.read_keys()?;
    let sudo = std::env::var_os("SUDO_USER").map_or("", |_| "sudo ");
    print_line(&format!(
        "{sudo}networkdb up --join {}",
        JoinToken { keys, members }
    ));
    Ok(())
}
