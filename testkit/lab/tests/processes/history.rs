//! The guarantees of the manual, on real agents that are killed, paused and replaced.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use ::history::{Action, History, Holder, Place, Reader, WriteId};
use anyhow::{Context as _, Result, ensure};
use diagnostic::api::{Base64, Entry, Page};
use lab::e2e::agent::Agent;
use lab::e2e::http::Connection;
use lab::e2e::process::{SOON, Signal, binary, now, until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use serde_json::json;
use tempfile::TempDir;

const NETWORK: &str = "main";
const TABLE: &str = "t";
const HOSTS: usize = 3;

struct Host {
    agent: Agent,
    dir: TempDir,
    holder: Holder,
    reader: Reader,
    is_paused: bool,
}

struct Run {
    hosts: Vec<Host>,
    history: History,
    started: Instant,
    identities: usize,
}

#[test]
fn clients_of_real_agents_get_what_the_manual_guarantees() -> Result<()> {
    let number = |name, default| std::env::var(name).map_or(Ok(default), |it| it.parse());
    let mut rng = StdRng::seed_from_u64(number("TESTKIT_SEED", 1)?);
    let mut run = Run {
        hosts: Vec::new(),
        history: History::default(),
        started: now(),
        identities: 0,
    };
    for _ in 0..HOSTS {
        let host = run.start_new()?;
        run.hosts.push(host);
    }
    for _ in 0..number("TESTKIT_STEPS", 150)? {
        run.step(&mut rng)?;
    }
    run.settle()?;
    let violations = run.history.violations();
    ensure!(violations.is_empty(), "{violations:#?}");
    ensure!(run.history.next_write() > 0, "no write was confirmed");
    Ok(())
}

fn path(key: &str) -> String {
    format!("/v1/networks/{NETWORK}/tables/{TABLE}/entries/{key}")
}

fn place(key: &str) -> Place {
    Place {
        network: NETWORK,
        key: key.to_owned(),
    }
}

/// An interface through which a client writes, with the kind that it names.
#[derive(Clone, Copy, Debug)]
enum Interface {
    Api(Option<bool>),
    Shell(Option<bool>),
    Docker,
}

impl Host {
    fn read(&self) -> Result<BTreeMap<Place, WriteId>> {
        let page = Page::get(NETWORK, TABLE, 1_000);
        let entries = Connection::open(self.agent.diagnostic)?
            .call(&page)?
            .entries;
        let entry = |it: &Entry| {
            Ok((
                place(it.key.as_str()),
                str::from_utf8(&it.value.0)?.parse()?,
            ))
        };
        entries.iter().map(entry).collect()
    }

    fn read_as_docker(&self) -> Result<BTreeMap<Place, WriteId>> {
        let listed = self
            .agent
            .get(&format!("/gettable?nid={NETWORK}&tname={TABLE}&unsafe"))?;
        let rows = listed
            .lines()
            .skip(2)
            .map(|it| Vec::from_iter(it.split('`')));
        rows.map(|it| Ok((place(it[1]), it[3].parse()?))).collect()
    }

    /// Returns the value under a key, and true if it is lasting.
    fn get(&self, key: &str) -> Result<Option<(WriteId, bool)>> {
        let reply = Connection::open(self.agent.diagnostic)?.send("GET", &path(key), "")?;
        if reply.status == 404 {
            return Ok(None);
        }
        let entry: Entry = serde_json::from_str(&reply.body)?;
        Ok(Some((
            str::from_utf8(&entry.value.0)?.parse()?,
            entry.is_lasting,
        )))
    }

    /// Writes a value, or deletes the entry. Returns false if there was none to update or delete, or one to create.
    fn write(&self, interface: Interface, key: &str, value: Option<WriteId>) -> Result<bool> {
        let mut connection = Connection::open(self.agent.diagnostic)?;
        let reply = match (interface, value) {
            (Interface::Api(_), None) => connection.send("DELETE", &path(key), "")?,
            (Interface::Api(named), Some(value)) => {
                let query = named.map(|it| format!("?lasting={it}")).unwrap_or_default();
                let body = json!({"value": Base64(value.to_string().into())});
                connection.send("PUT", &(path(key) + &query), &body.to_string())?
            }
            (Interface::Docker, _) => {
                let call = match (value, self.get(key)?) {
                    (None, _) => "deleteentry",
                    (Some(_), None) => "createentry",
                    (Some(_), Some(_)) => "updateentry",
                };
                let value = value.unwrap_or_default();
                let target =
                    format!("/{call}?nid={NETWORK}&tname={TABLE}&key={key}&value={value}&unsafe");
                let is_done = connection.send("GET", &target, "")?.body.starts_with("OK");
                // Docker's calls do not wait for the disk, but an attach does.
                connection.send("PUT", &format!("/v1/networks/{NETWORK}"), "")?;
                return Ok(is_done);
            }
            (Interface::Shell(named), _) => {
                let mut command = Command::new(binary()?);
                command.args(["table", value.map_or("rm", |_| "put"), NETWORK, TABLE, key]);
                command.args(value.map(|it| it.to_string()));
                let flag = |it| if it { "--lasting" } else { "--owned" };
                command.args(value.and(named).map(flag));
                let output = command
                    .arg(format!("--agent={}", self.agent.diagnostic))
                    .output()?;
                ensure!(output.status.success() || value.is_none(), "{output:?}");
                return Ok(output.status.success());
            }
        };
        ensure!(
            reply.status / 100 == 2 || reply.status == 404,
            "{}",
            reply.body
        );
        Ok(reply.status != 404)
    }

    fn set_paused(&mut self, is_paused: bool) -> Result<()> {
        self.is_paused = is_paused;
        let signal = if is_paused {
            Signal::STOP
        } else {
            Signal::CONT
        };
        self.agent.process.signal(signal)
    }

    fn kill(&mut self) -> Result<()> {
        self.agent.process.signal(Signal::KILL)?;
        self.agent.process.exit_code().map(drop)
    }
}

impl Run {
    fn start(&mut self, id: &str, dir: TempDir, holder: Holder) -> Result<Host> {
        let mut args = Vec::from(["--network", NETWORK, "--state-dir"].map(str::to_owned));
        args.push(dir.path().display().to_string());
        for other in &self.hosts {
            args.extend(["--join".to_owned(), other.agent.gossip.to_string()]);
        }
        let agent = Agent::start(id, &args)?;
        agent.wait_attached(NETWORK)?;
        Ok(Host {
            agent,
            dir,
            holder,
            reader: self.history.reader(id.to_owned(), holder),
            is_paused: false,
        })
    }

    fn start_new(&mut self) -> Result<Host> {
        self.identities += 1;
        let holder = self.history.attach();
        self.start(
            &format!("n{}", self.identities),
            tempfile::tempdir()?,
            holder,
        )
    }

    fn step(&mut self, rng: &mut StdRng) -> Result<()> {
        let at = rng.random_range(0..HOSTS);
        match (self.hosts[at].is_paused, rng.random_range(0..20)) {
            (true, 0..4) => self.hosts[at].set_paused(false),
            (true, _) => Ok(()),
            (false, 0..2) => self.hosts[at].set_paused(true),
            (false, 2..4) => self.restart(at, at == 0 && rng.random()),
            (false, 4..7) => {
                let entries = match rng.random() {
                    true => self.hosts[at].read()?,
                    false => self.hosts[at].read_as_docker()?,
                };
                for value in entries.into_values() {
                    self.history.show(self.hosts[at].reader, value);
                }
                Ok(())
            }
            (false, kind) => {
                let named = [None, Some(false), Some(true)][rng.random_range(0..3)];
                // The shell waits for the copies of a paused host.
                let is_calm = self.hosts.iter().all(|it| !it.is_paused);
                let interface = match rng.random_range(0..4) {
                    0 => Interface::Docker,
                    1 if is_calm => Interface::Shell(named),
                    _ => Interface::Api(named),
                };
                let action = if kind < 10 {
                    Action::Delete
                } else {
                    Action::Put
                };
                self.write(
                    (at, interface),
                    ["a", "b", "c"][rng.random_range(0..3)],
                    action,
                )
            }
        }
    }

    /// Kills an agent, and starts it again or a new one in its place.
    fn restart(&mut self, at: usize, is_replaced: bool) -> Result<()> {
        let mut old = self.hosts.remove(at);
        old.kill()?;
        self.history.restart();
        let new = if is_replaced {
            self.history.end(old.holder);
            self.start_new()?
        } else {
            self.start(&old.agent.id, old.dir, old.holder)?
        };
        self.hosts.insert(at, new);
        Ok(())
    }

    fn write(
        &mut self,
        (at, interface): (usize, Interface),
        key: &str,
        action: Action,
    ) -> Result<()> {
        let host = &self.hosts[at];
        let value = (action == Action::Put).then(|| self.history.next_write());
        let (before, began) = (host.get(key)?, now() - self.started);
        if host.write(interface, key, value)? {
            for shown in [host.read()?, host.read_as_docker()?] {
                let shown = shown.get(&place(key)).copied();
                if value.is_some() && shown != value {
                    let what =
                        format!("write {value:?} through {interface:?} is read as {shown:?}");
                    self.history.mismatches.push(what);
                }
            }
            // A write whose kind is not known counts as owned, which promises less.
            let after = host.get(key)?.filter(|it| Some(it.0) == value);
            let is_lasting = value.map_or(before, |_| after).is_some_and(|it| it.1);
            let times = [began, now() - self.started];
            self.history
                .confirm(host.reader, place(key), (action, is_lasting), times);
        }
        Ok(())
    }

    /// Ends the faults, waits until the agents agree, and records what they show.
    fn settle(&mut self) -> Result<()> {
        for host in &mut self.hosts {
            host.set_paused(false)?;
        }
        let first = &self.hosts[0];
        until("agreement", 3 * SOON, || {
            for host in &self.hosts {
                let checked = host
                    .agent
                    .get(&format!("/v1/networks/{NETWORK}/consistency"))?;
                let checked: serde_json::Value = serde_json::from_str(&checked)?;
                let is_equal = checked["is_consistent"].as_bool().context("no verdict")?;
                if !is_equal
                    || host.agent.peers(NETWORK)?.len() != HOSTS
                    || host.read()? != first.read()?
                {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        for host in &self.hosts {
            self.history
                .show_finally(host.reader, NETWORK, &host.read()?);
            self.history
                .show_finally(host.reader, NETWORK, &host.read_as_docker()?);
            let mut create = Command::new(binary()?);
            create.args(["network", "create", &host.agent.id, "--agent"]);
            let created = create.arg(host.agent.diagnostic.to_string()).output()?;
            let refusal = String::from_utf8_lossy(&created.stderr).into_owned();
            self.history
                .settled
                .refusals
                .extend((!created.status.success()).then_some(refusal));
        }
        Ok(())
    }
}
