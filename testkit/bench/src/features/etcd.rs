//! The same work through the JSON gateway of etcd, with one member.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::e2e::http::{self, Connection};
use lab::e2e::process::{Process, SOON, until};
use serde_json::{Value, json};

use super::http::{entries_in, keys_from, member, send};
use super::servers::Server;
use super::{BATCH, GROUP, Op, PAGE, Shape, Subject, WATCHES, key, new_group, prefix};

/// Starts etcd on loopback. Its limits are raised, so that it can be filled in large batches.
pub(super) fn start(dir: &Path, shape: Shape) -> Result<(Process, Server)> {
    let listeners = [
        TcpListener::bind("127.0.0.1:0")?,
        TcpListener::bind("127.0.0.1:0")?,
    ];
    let (addr, peers): (SocketAddr, _) = (listeners[0].local_addr()?, listeners[1].local_addr()?);
    drop(listeners);
    let args = [
        format!("--data-dir={}", dir.display()),
        format!("--listen-client-urls=http://{addr}"),
        format!("--advertise-client-urls=http://{addr}"),
        format!("--listen-peer-urls=http://{peers}"),
        format!("--initial-advertise-peer-urls=http://{peers}"),
        format!("--initial-cluster=default=http://{peers}"),
        format!("--max-txn-ops={PAGE}"),
        format!("--max-request-bytes={}", 8 << 20),
        format!("--quota-backend-bytes={}", 8_u64 << 30),
    ];
    let process = Process::start_program(Path::new("etcd"), &args);
    let process = process.context("install etcd; Debian has etcd-server and etcd-client")?;
    until("etcd to be healthy", SOON, || {
        Ok(http::get(addr, "/health").is_ok_and(|it| it.status == 200))
    })?;
    let pid = process.id();
    Ok((process, Server { addr, pid, shape }))
}

fn encode(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Returns the range of the keys from the start of one group to the start of another.
fn range(first: usize, end: usize) -> Value {
    json!({ "key": encode(&prefix(first)), "range_end": encode(&prefix(end)) })
}

pub(super) struct Gateway {
    server: Server,
    connection: Connection,
    /// The value in base64.
    value: String,
    watches: Vec<Connection>,
}

impl Gateway {
    pub(super) fn filled(server: Server) -> Result<Self> {
        let mut it = Self {
            server,
            connection: server.connect()?,
            value: encode(&server.shape.value()),
            watches: Vec::new(),
        };
        let count = if it.value.len() < 1_000 { PAGE } else { BATCH };
        for group in (0..server.shape.entries / GROUP).step_by(count / GROUP) {
            it.batch(group, count)?;
        }
        it.call("lease/grant", &json!({ "ID": 1, "TTL": 3_600 }))?;
        Ok(it)
    }

    fn call(&mut self, name: &str, body: &Value) -> Result<String> {
        send(
            &mut self.connection,
            "POST",
            &format!("/v3/{name}"),
            &body.to_string(),
        )
    }

    fn put_of(&self, key: &str) -> Value {
        json!({ "key": encode(key), "value": self.value })
    }

    fn batch(&mut self, group: usize, count: usize) -> Result<()> {
        let puts = keys_from(group, count).map(|key| json!({ "requestPut": self.put_of(&key) }));
        self.call("kv/txn", &json!({ "success": Vec::from_iter(puts) }))
            .map(drop)
    }

    fn read(&mut self, keys: &Value, expected: usize) -> Result<String> {
        let text = self.call("kv/range", keys)?;
        ensure!(entries_in(&text) == expected);
        Ok(text)
    }

    /// A watch of etcd has no snapshot, so its clients read the entries first.
    fn watch(&mut self, keys: &Value, expected: usize) -> Result<Connection> {
        self.read(keys, expected)?;
        let mut watch = self.server.connect()?;
        watch.open_stream(
            "POST",
            "/v3/watch",
            &json!({ "create_request": keys }).to_string(),
        )?;
        watch.chunks_until(r#""created":true"#)?;
        Ok(watch)
    }
}

impl Subject for Gateway {
    fn prepare(&mut self, op: Op) -> Result<bool> {
        let watched = WATCHES.min(self.server.shape.entries / GROUP);
        let groups = (0..watched).filter(|_| op == Op::Notify);
        let watches = groups.map(|group| self.watch(&json!({ "key": encode(&key(group, 0)) }), 1));
        self.watches = watches.collect::<Result<_>>()?;
        Ok(op != Op::Confirmed)
    }

    fn perform(&mut self, op: Op, group: usize) -> Result<()> {
        let (first, entries) = (key(group, 0), self.server.shape.entries);
        let (one, mut put) = (json!({ "key": encode(&first) }), self.put_of(&first));
        match op {
            Op::Get => drop(self.read(&one, 1)?),
            Op::FirstPrefix | Op::Prefix => drop(self.read(&range(group, group + 1), GROUP)?),
            // With a limit instead of an end, etcd would count all later keys.
            Op::Page => drop(self.read(&range(group, group + PAGE / GROUP), PAGE)?),
            Op::Count => {
                let mut all = range(0, entries);
                all["count_only"] = true.into();
                ensure!(
                    member(&self.call("kv/range", &all)?, "count") == Some(&*entries.to_string())
                );
            }
            Op::List => drop(self.read(&range(0, entries), entries)?),
            Op::WatchKey => drop(self.watch(&one, 1)?),
            Op::WatchPrefix => drop(self.watch(&range(group, group + 1), GROUP)?),
            Op::Put | Op::PutLasting | Op::Confirmed => drop(self.call("kv/put", &put)?),
            Op::PutExpiring => {
                put["lease"] = 1.into();
                self.call("kv/put", &put)?;
            }
            Op::UpdateIf => {
                let entry = self.read(&one, 1)?;
                let revision = member(&entry, "mod_revision").context("the revision")?;
                let same =
                    json!({ "key": encode(&first), "target": "MOD", "mod_revision": revision });
                let body = json!({ "compare": [same], "success": [{ "requestPut": put }] });
                ensure!(self.call("kv/txn", &body)?.contains(r#""succeeded":true"#));
            }
            Op::Batch => self.batch(group, BATCH)?,
            Op::CreateAndDelete => {
                let key = key(new_group(group), 0);
                self.call("kv/put", &self.put_of(&key))?;
                self.call("kv/deleterange", &json!({ "key": encode(&key) }))?;
            }
            Op::DeletePrefix => {
                let group = new_group(group);
                self.batch(group, GROUP)?;
                let deleted = self.call("kv/deleterange", &range(group, group + 1))?;
                ensure!(member(&deleted, "deleted") == Some("10"));
            }
            Op::Notify => {
                self.call("kv/put", &put)?;
                self.watches[group].chunks_until(r#""events":"#)?;
            }
        }
        Ok(())
    }

    fn cpu_time(&self) -> Result<Duration> {
        self.server.cpu_time()
    }
}
