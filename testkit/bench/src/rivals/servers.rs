//! Starts the servers, each member on an address of loopback of its own.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::process::{Process, SOON, Signal, binary, now, until, write_key_file};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use tempfile::TempDir;

use super::data::Data;
use super::{BATCH, Client, etcd, http, nats, valkey};

/// The port of the clients.
const PORT: u16 = 24_000;
/// The port of the other members.
const PEER_PORT: u16 = 24_001;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    Ours,
    Etcd,
    Nats,
    Consul,
    Valkey,
}

impl Kind {
    pub(super) const ALL: [Self; 5] = [
        Self::Ours,
        Self::Etcd,
        Self::Nats,
        Self::Consul,
        Self::Valkey,
    ];

    pub(super) fn name(self) -> &'static str {
        ["NetworkDB", "etcd", "NATS", "Consul", "Valkey"][self as usize]
    }

    /// Returns the command line of the member `me` in `dir`, and writes the files that it names.
    fn command(self, me: Ipv4Addr, all: &[Ipv4Addr], dir: &Path) -> Result<String> {
        let each = |form: fn(&Ipv4Addr) -> String| Vec::from_iter(all.iter().map(form)).join(",");
        let (first, count) = (all[0], all.len());
        Ok(match self {
            Self::Ours => format!(
                "{} agent --state-dir state --key-file ../key --network bench --bind-addr {me} --join {} \
                 --diagnostic-addr {me} --network-diagnostic-port {PORT}",
                binary()?.display(),
                each(ToString::to_string)
            ),
            Self::Etcd => format!(
                "etcd --name {me} --data-dir state --listen-client-urls http://{me}:{PORT} --advertise-client-urls http://{me}:{PORT} \
                 --listen-peer-urls http://{me}:{PEER_PORT} --initial-advertise-peer-urls http://{me}:{PEER_PORT} \
                 --initial-cluster {} --max-txn-ops 1000",
                each(|it| format!("{it}=http://{it}:{PEER_PORT}"))
            ),
            Self::Nats => {
                let mut text = format!(
                    "listen: \"{me}:{PORT}\"\njetstream {{ store_dir: state, sync_interval: always }}\n"
                );
                if count > 1 {
                    let routes = each(|it| format!("\"nats://{it}:{PEER_PORT}\""));
                    text += &format!(
                        "server_name: n{}\ncluster {{ name: bench, listen: \"{me}:{PEER_PORT}\", routes: [{routes}] }}\n",
                        me.octets()[3]
                    );
                }
                fs::write(dir.join("nats.conf"), text)?;
                "nats-server --config nats.conf".to_owned()
            }
            Self::Consul => format!(
                "consul agent -server -bootstrap-expect {count} -node n{} -data-dir state -bind {me} -client {me} -http-port {PORT} \
                 -retry-join {first} -retry-interval 1s -hcl disable_update_check=true -hcl limits{{http_max_conns_per_client=2000}}",
                me.octets()[3]
            ),
            Self::Valkey => format!(
                "valkey-server --bind {me} --port {PORT} --appendonly yes --appendfsync always --notify-keyspace-events K$ \
                 --protected-mode no --repl-diskless-sync-delay 0 --replicaof {}",
                if me == first {
                    "no one".to_owned()
                } else {
                    format!("{first} {PORT}")
                }
            ),
        })
    }
}

/// The members of one cluster.
pub(super) struct Servers {
    pub kind: Kind,
    /// CPU time for each second without requests.
    pub idle_share: f64,
    addresses: Vec<Ipv4Addr>,
    processes: Vec<Process>,
    dir: TempDir,
}

impl Servers {
    pub(super) fn start(kind: Kind, count: u8) -> Result<Self> {
        let [.., run] = std::process::id().to_be_bytes();
        let address = |it| Ipv4Addr::new(127, 150 + kind as u8, run, it);
        let mut servers = Self {
            kind,
            idle_share: 0.0,
            addresses: (1..=count).map(address).collect(),
            processes: Vec::new(),
            dir: tempfile::tempdir()?,
        };
        write_key_file(&servers.dir.path().join("key"))?;
        servers.run(|it| it.put(&("ready".to_owned(), "yes".to_owned())))?;
        Ok(servers)
    }

    /// Starts the processes, and waits until a request succeeds at each.
    fn run(&mut self, request: impl Fn(&mut dyn Client) -> Result<()>) -> Result<()> {
        for address in &self.addresses {
            let dir = self.dir.path().join(address.to_string());
            fs::create_dir_all(&dir)?;
            let line = self.kind.command(*address, &self.addresses, &dir)?;
            let mut command = Command::new("sh");
            command.args(["-c", &format!("exec {line} >../{address}.log 2>&1")]);
            command.current_dir(dir);
            self.processes.push(Process::start_command(command)?);
        }
        for member in self.members() {
            let mut last = Ok(());
            let waited = until(self.kind.name(), 4 * SOON, || {
                last = self.connect(member).and_then(|mut it| request(&mut *it));
                Ok(last.is_ok() || self.processes[member].has_ended()?)
            });
            let log = self
                .dir
                .path()
                .join(format!("{}.log", self.addresses[member]));
            last.and(waited)
                .with_context(|| fs::read_to_string(log).unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns the numbers of the members that accept writes.
    pub(super) fn members(&self) -> Range<usize> {
        0..if self.kind == Kind::Valkey {
            1
        } else {
            self.addresses.len()
        }
    }

    pub(super) fn connect(&self, member: usize) -> Result<Box<dyn Client>> {
        let addr = SocketAddr::from((self.addresses[member], PORT));
        Ok(match self.kind {
            Kind::Ours => Box::new(http::Ours::connect(addr)?),
            Kind::Etcd => Box::new(etcd::Etcd::connect(addr)?),
            Kind::Nats => Box::new(nats::Nats::connect(addr, self.addresses.len())?),
            Kind::Consul => Box::new(http::Consul::connect(addr)?),
            Kind::Valkey => Box::new(valkey::Valkey::connect(addr)?),
        })
    }

    /// Writes the entries, and then measures the idle servers.
    pub(super) fn fill(&mut self, data: &Data) -> Result<()> {
        let mut client = self.connect(0)?;
        let size = if self.kind == Kind::Consul {
            BATCH
        } else {
            500
        };
        data.batches(size).try_for_each(|it| client.put_all(&it))?;
        sleep(Duration::from_secs(1));
        let (start, before) = (now(), self.cpu_seconds()?);
        sleep(Duration::from_secs(1));
        self.idle_share = (self.cpu_seconds()? - before) / start.elapsed().as_secs_f64();
        Ok(())
    }

    /// Stops the servers in order, starts them, and waits until they have a key.
    pub(super) fn restart(&mut self, key: &str) -> Result<()> {
        for mut process in self.processes.drain(..) {
            process.signal(Signal::TERM)?;
            process.exit_code()?;
        }
        self.run(|it| it.get(key).map(drop))
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        let seconds = |it: &Process| {
            let clock = clock_getcpuclockid(Pid::from_raw(it.id().cast_signed()))?;
            Ok(Duration::from(clock.now()?).as_secs_f64())
        };
        self.processes.iter().map(seconds).sum()
    }

    pub(super) fn resident_bytes(&self) -> Result<f64> {
        Ok(self.processes[0].resident_bytes()? as f64)
    }

    pub(super) fn disk_bytes(&self) -> Result<f64> {
        let dir = self.dir.path().join(self.addresses[0].to_string());
        let output = Command::new("du").arg("-sB1").arg(dir).output()?;
        let text = String::from_utf8(output.stdout)?;
        Ok(text.split('\t').next().unwrap_or_default().parse()?)
    }
}
