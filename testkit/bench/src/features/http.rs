//! The features through `/v1/` and through Docker's diagnostic calls.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::e2e::http::Connection;
use serde_json::{Value, json};

use super::servers::Server;
use super::{BATCH, GROUP, Op, PAGE, Subject, WATCHES, key, new_group, prefix};

const TABLE: &str = "/v1/networks/bench/tables/table";

/// Sends a request that must succeed, and returns the body of the response.
pub(super) fn send(to: &mut Connection, method: &str, target: &str, body: &str) -> Result<String> {
    let reply = to.send(method, target, body)?;
    ensure!(reply.status < 300, "{method} {target}: {}", reply.body);
    Ok(reply.body)
}

/// Counts the entries in a response.
pub(super) fn entries_in(text: &str) -> usize {
    text.matches(r#""key":"#).count()
}

/// Returns the text of the last JSON member with a name.
pub(super) fn member<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.rsplit_once(&format!(r#""{name}":""#))?;
    rest.split('"').next()
}

/// Returns the keys of consecutive groups.
pub(super) fn keys_from(group: usize, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| key(group + number / GROUP, number % GROUP))
}

pub(super) struct V1 {
    server: Server,
    connection: Connection,
    /// The value in base64.
    value: String,
    watches: Vec<Connection>,
}

impl V1 {
    pub(super) fn filled(server: Server) -> Result<Self> {
        let mut it = Self {
            server,
            connection: server.connect()?,
            value: BASE64_STANDARD.encode(server.shape.value()),
            watches: Vec::new(),
        };
        let count = if it.value.len() < 1_000 { PAGE } else { BATCH };
        for group in (0..server.shape.entries / GROUP).step_by(count / GROUP) {
            it.batch(group, count)?;
        }
        Ok(it)
    }

    fn send(&mut self, method: &str, path: &str, body: &str) -> Result<String> {
        send(
            &mut self.connection,
            method,
            &format!("{TABLE}{path}"),
            body,
        )
    }

    fn body(&self) -> String {
        json!({ "value": self.value }).to_string()
    }

    fn put(&mut self, key: &str, query: &str) -> Result<()> {
        self.send(
            "PUT",
            &format!("/entries/{key}?lasting=false{query}"),
            &self.body(),
        )
        .map(drop)
    }

    fn batch(&mut self, group: usize, count: usize) -> Result<()> {
        let put = |key| json!({ "op": "put", "key": key, "value": self.value, "lasting": false });
        let body = json!({ "writes": Vec::from_iter(keys_from(group, count).map(put)) });
        let results: Value =
            serde_json::from_str(&self.send("POST", "/batch", &body.to_string())?)?;
        ensure!(results["accepted"] == count, "{}", results["results"][0]);
        Ok(())
    }

    fn list(&mut self) -> Result<usize> {
        let (mut count, mut cursor) = (0, String::new());
        loop {
            let page = self.send("GET", &format!("/entries?limit={PAGE}{cursor}"), "")?;
            count += entries_in(&page);
            match member(&page, "next") {
                Some(next) => cursor = format!("&cursor={next}"),
                None => return Ok(count),
            }
        }
    }

    /// Reads [`PAGE`] entries. With large values, that takes several requests.
    fn page(&mut self, group: usize) -> Result<()> {
        let (mut missing, mut cursor) = (PAGE, hex::encode(prefix(group)));
        while missing > 0 {
            let page = self.send(
                "GET",
                &format!("/entries?limit={missing}&cursor={cursor}"),
                "",
            )?;
            missing -= entries_in(&page);
            cursor = member(&page, "next").context("the next page")?.to_owned();
        }
        Ok(())
    }

    fn watch(&self, query: &str, expected: usize) -> Result<Connection> {
        let mut watch = self.server.connect()?;
        watch.open_stream("GET", &format!("{TABLE}/watch?{query}"), "")?;
        ensure!(entries_in(&watch.chunks_until("event: synced")?) == expected);
        Ok(watch)
    }
}

impl Subject for V1 {
    fn prepare(&mut self, op: Op) -> Result<bool> {
        let watched = WATCHES.min(self.server.shape.entries / GROUP);
        let groups = (0..watched).filter(|_| op == Op::Notify);
        let watches = groups.map(|group| self.watch(&format!("key={}", key(group, 0)), 1));
        self.watches = watches.collect::<Result<_>>()?;
        // The server closes a connection that was idle for long.
        self.connection = self.server.connect()?;
        Ok(true)
    }

    fn perform(&mut self, op: Op, group: usize) -> Result<()> {
        let (first, entries) = (key(group, 0), self.server.shape.entries);
        match op {
            Op::Get => drop(self.send("GET", &format!("/entries/{first}"), "")?),
            Op::FirstPrefix | Op::Prefix => {
                let page = self.send("GET", &format!("/entries?prefix={}", prefix(group)), "")?;
                ensure!(entries_in(&page) == GROUP);
            }
            Op::Page => self.page(group)?,
            Op::Count => {
                let tables = send(&mut self.connection, "GET", "/v1/networks/bench/tables", "")?;
                ensure!(
                    tables.contains(&format!(r#""entries":{entries},"#)),
                    "{tables}"
                );
            }
            Op::List => {
                self.connection = self.server.connect()?;
                ensure!(self.list()? == entries);
            }
            Op::WatchKey => drop(self.watch(&format!("key={first}"), 1)?),
            Op::WatchPrefix => drop(self.watch(&format!("prefix={}", prefix(group)), GROUP)?),
            Op::Put => self.put(&first, "")?,
            Op::PutExpiring => self.put(&first, "&ttl=3600")?,
            Op::PutLasting => {
                let target = format!("/v1/networks/bench/tables/lasting/entries/{first}?lasting");
                let body = self.body();
                send(&mut self.connection, "PUT", &target, &body)?;
            }
            Op::UpdateIf => {
                let entry = self.send("GET", &format!("/entries/{first}"), "")?;
                let version = member(&entry, "version").context("the version")?;
                let write = json!({ "op": "update", "key": first, "value": self.value, "version": version });
                let results =
                    self.send("POST", "/batch", &json!({ "writes": [write] }).to_string())?;
                ensure!(results.contains(r#""accepted":1"#), "{results}");
            }
            Op::Batch => self.batch(group, BATCH)?,
            Op::CreateAndDelete => {
                let key = key(new_group(group), 0);
                self.put(&key, "")?;
                self.send("DELETE", &format!("/entries/{key}"), "")?;
            }
            Op::DeletePrefix => {
                self.batch(new_group(group), GROUP)?;
                let target = format!("/entries?prefix={}", prefix(new_group(group)));
                ensure!(
                    self.send("DELETE", &target, "")?
                        .contains(r#""deleted":10"#)
                );
            }
            Op::Confirmed => {
                let target = format!(
                    "/v1/networks/pair/tables/table/entries/{first}?lasting=false&seen_by=1"
                );
                let body = self.body();
                send(&mut self.connection, "PUT", &target, &body)?;
            }
            Op::Notify => {
                self.put(&first, "")?;
                self.watches[group].chunks_until("event: update")?;
            }
        }
        Ok(())
    }

    fn cpu_time(&self) -> Result<Duration> {
        self.server.cpu_time()
    }
}

pub(super) struct DockerCalls {
    server: Server,
    connection: Connection,
    value: String,
}

impl DockerCalls {
    pub(super) fn new(server: Server) -> Result<Self> {
        Ok(Self {
            server,
            connection: server.connect()?,
            value: server.shape.value(),
        })
    }

    fn call(&mut self, name: &str, key: &str) -> Result<String> {
        let mut target = format!("/{name}?nid=bench&tname=table&key={key}");
        if ["createentry", "updateentry"].contains(&name) {
            target += &format!("&unsafe&value={}", self.value);
        }
        let answer = send(&mut self.connection, "GET", &target, "")?;
        ensure!(answer.starts_with("OK"), "{name}: {answer}");
        Ok(answer)
    }
}

impl Subject for DockerCalls {
    fn prepare(&mut self, op: Op) -> Result<bool> {
        self.connection = self.server.connect()?;
        Ok([Op::Get, Op::Count, Op::List, Op::Put, Op::CreateAndDelete].contains(&op))
    }

    fn perform(&mut self, op: Op, group: usize) -> Result<()> {
        let entries = self.server.shape.entries;
        match op {
            Op::Get => drop(self.call("getentry", &key(group, 0))?),
            Op::Count => ensure!(
                self.call("networkstats", "")?
                    .contains(&entries.to_string())
            ),
            Op::List => {
                self.connection = self.server.connect()?;
                ensure!(self.call("gettable", "")?.matches("service/").count() == entries);
            }
            Op::CreateAndDelete => {
                self.call("createentry", &key(new_group(group), 0))?;
                self.call("deleteentry", &key(new_group(group), 0))?;
            }
            _ => drop(self.call("updateentry", &key(group, 0))?),
        }
        Ok(())
    }

    fn cpu_time(&self) -> Result<Duration> {
        self.server.cpu_time()
    }
}
