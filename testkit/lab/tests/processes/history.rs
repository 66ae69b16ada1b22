//! The guarantees of the manual, on real agents that are killed, paused and replaced.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use ::history::{Action, History, Holder, Place, Reader, WriteId};
use anyhow::{Context as _, Result, ensure};
use diagnostic::api::{Base64, Page};
use lab::e2e::agent::Agent;
use lab::e2e::http::Connection;
use lab::e2e::process::{SOON, Signal, binary, now, until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use serde_json::json;
use tempfile::TempDir;

const NETWORK: &str = "main";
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

fn table(is_lasting: bool) -> &'static str {
    if is_lasting { "lasting" } else { "owned" }
}

fn place(is_lasting: bool, key: &str) -> Place {
    Place {
        network: NETWORK,
        is_lasting,
        key: key.to_owned(),
    }
}

impl Host {
    fn read(&self) -> Result<BTreeMap<Place, WriteId>> {
        let mut entries = BTreeMap::new();
        for is_lasting in [false, true] {
            let page = Page::get(NETWORK, table(is_lasting), 1_000);
            for entry in Connection::open(self.agent.diagnostic)?
                .call(&page)?
                .entries
            {
                let value = str::from_utf8(&entry.value.0)?.parse()?;
                entries.insert(place(is_lasting, entry.key.as_str()), value);
            }
        }
        Ok(entries)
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
                for value in self.hosts[at].read()?.into_values() {
                    self.history.show(self.hosts[at].reader, value);
                }
                Ok(())
            }
            (false, kind) => {
                // The first host is replaced now and then, and could take the only copy of a lasting entry along.
                let place = place(
                    at > 0 && rng.random(),
                    ["a", "b", "c"][rng.random_range(0..3)],
                );
                self.write(
                    at,
                    place,
                    if kind < 10 {
                        Action::Delete
                    } else {
                        Action::Put
                    },
                )
            }
        }
    }

    /// Kills an agent, and starts it again or a new one in its place.
    fn restart(&mut self, at: usize, is_replaced: bool) -> Result<()> {
        let mut old = self.hosts.remove(at);
        old.kill()?;
        let new = if is_replaced {
            self.history.end(old.holder);
            self.start_new()?
        } else {
            self.start(&old.agent.id, old.dir, old.holder)?
        };
        self.hosts.insert(at, new);
        Ok(())
    }

    fn write(&mut self, at: usize, place: Place, action: Action) -> Result<()> {
        let Place {
            is_lasting, key, ..
        } = &place;
        let path = format!(
            "/v1/networks/{NETWORK}/tables/{}/entries/{key}",
            table(*is_lasting)
        );
        let body = json!({"value": Base64(self.history.next_write().to_string().into())});
        let mut connection = Connection::open(self.hosts[at].agent.diagnostic)?;
        let began = now() - self.started;
        let reply = match action {
            Action::Delete => connection.send("DELETE", &path, "")?,
            Action::Put | Action::PutFor => connection.send(
                "PUT",
                &format!("{path}?lasting={is_lasting}"),
                &body.to_string(),
            )?,
        };
        if action != Action::Delete || reply.status != 404 {
            ensure!(reply.status / 100 == 2, "{path}: {}", reply.body);
            let times = [began, now() - self.started];
            self.history
                .confirm(self.hosts[at].reader, place, action, times);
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
