//! The clients of an agent and of Consul.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::e2e::http::{Connection, Reply};

use super::Client;
use super::data::Entry;

const TABLE: &str = "/v1/networks/bench/tables/table";

fn succeeded(reply: Result<Reply>) -> Result<Reply> {
    let reply = reply?;
    ensure!(reply.status < 300, "{}: {}", reply.status, reply.body);
    Ok(reply)
}

/// Returns the items of a JSON array, each from a key and a value in base64.
fn items(entries: &[Entry], item: fn(&str, &str) -> String) -> String {
    let items = entries
        .iter()
        .map(|(key, value)| item(key, &BASE64_STANDARD.encode(value)));
    Vec::from_iter(items).join(",")
}

pub(super) struct Ours(Connection);

impl Ours {
    pub(super) fn connect(addr: SocketAddr) -> Result<Self> {
        Connection::open(addr).map(Self)
    }

    fn send(&mut self, method: &str, path: &str, body: &str) -> Result<String> {
        Ok(succeeded(self.0.send(method, &format!("{TABLE}/{path}"), body))?.body)
    }
}

impl Client for Ours {
    fn get(&mut self, key: &str) -> Result<usize> {
        Ok(self.send("GET", &format!("entries/{key}"), "")?.len())
    }

    fn put(&mut self, (key, value): &Entry) -> Result<()> {
        let result = self.send("PUT", &format!("entries/{key}?raw"), value)?;
        ensure!(
            result.contains(r#""is_lasting":true,"is_stored":true"#),
            "{result}"
        );
        Ok(())
    }

    fn put_all(&mut self, entries: &[Entry]) -> Result<()> {
        let writes = items(entries, |key, value| {
            format!(r#"{{"op":"put","key":"{key}","value":"{value}"}}"#)
        });
        let results = self.send("POST", "batch", &format!(r#"{{"writes":[{writes}]}}"#))?;
        ensure!(
            results.contains(&format!(r#""accepted":{}}}"#, entries.len())),
            "{results}"
        );
        Ok(())
    }

    fn list(&mut self, prefix: &str, expected: usize) -> Result<()> {
        let page = self.send("GET", &format!("entries?limit=1000&prefix={prefix}"), "")?;
        ensure!(page.matches(r#""key":"#).count() == expected);
        Ok(())
    }

    fn watch(&mut self, key: &str) -> Result<()> {
        succeeded(
            self.0
                .open_stream("GET", &format!("{TABLE}/watch?key={key}"), ""),
        )?;
        self.0.chunks_until("event: synced").map(drop)
    }

    fn await_change(&mut self, _: &str) -> Result<()> {
        self.0.chunks_until("event: update").map(drop)
    }
}

pub(super) struct Consul(Connection);

impl Consul {
    pub(super) fn connect(addr: SocketAddr) -> Result<Self> {
        Connection::open(addr).map(Self)
    }

    /// Sends the blocking query that waits for a change after a response.
    fn wait_after(&mut self, key: &str, reply: &Reply) -> Result<()> {
        let mut headers = reply.headers.iter();
        let index = headers.find_map(|it| it.strip_prefix("X-Consul-Index: "));
        let target = format!("/v1/kv/{key}?index={}", index.context("no index")?);
        self.0.request("GET", &target, "")
    }
}

impl Client for Consul {
    fn get(&mut self, key: &str) -> Result<usize> {
        Ok(succeeded(self.0.get(&format!("/v1/kv/{key}?stale")))?
            .body
            .len())
    }

    fn put(&mut self, (key, value): &Entry) -> Result<()> {
        succeeded(self.0.send("PUT", &format!("/v1/kv/{key}"), value)).map(drop)
    }

    fn put_all(&mut self, entries: &[Entry]) -> Result<()> {
        let writes = items(entries, |key, value| {
            format!(r#"{{"KV":{{"Verb":"set","Key":"{key}","Value":"{value}"}}}}"#)
        });
        succeeded(self.0.send("PUT", "/v1/txn", &format!("[{writes}]"))).map(drop)
    }

    fn list(&mut self, prefix: &str, expected: usize) -> Result<()> {
        let reply = succeeded(self.0.get(&format!("/v1/kv/{prefix}?recurse&stale")))?;
        ensure!(reply.body.matches(r#""Key":"#).count() == expected);
        Ok(())
    }

    fn watch(&mut self, key: &str) -> Result<()> {
        let reply = succeeded(self.0.get(&format!("/v1/kv/{key}")))?;
        self.wait_after(key, &reply)
    }

    fn await_change(&mut self, key: &str) -> Result<()> {
        let reply = succeeded(self.0.response())?;
        self.wait_after(key, &reply)
    }
}
