//! A client of a key-value bucket of NATS JetStream.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Client;
use super::data::Entry;

pub(super) struct Nats {
    socket: BufReader<TcpStream>,
    inbox: String,
    consumers: usize,
}

impl Nats {
    /// Connects, and creates the bucket if it is missing.
    pub(super) fn connect(addr: SocketAddr, replicas: usize) -> Result<Self> {
        let mut socket = TcpStream::connect(addr)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        let inbox = format!(
            "_INBOX.{}x{}",
            addr.ip().to_string().replace('.', "x"),
            socket.local_addr()?.port()
        );
        let options = json!({ "verbose": false, "headers": true, "no_responders": true });
        socket.write_all(
            format!("CONNECT {options}\r\nSUB {inbox}.r 1\r\nSUB {inbox}.d 2\r\n").as_bytes(),
        )?;
        let mut it = Self {
            socket: BufReader::new(socket),
            inbox,
            consumers: 0,
        };
        let bucket = json!({
            "name": "KV_b", "subjects": ["$KV.b.>"], "max_msgs_per_subject": 1, "storage": "file", "discard": "new",
            "num_replicas": replicas, "allow_direct": true, "allow_rollup_hdrs": true, "deny_delete": true,
        });
        it.call("STREAM.CREATE.KV_b", &bucket)?;
        Ok(it)
    }

    fn publication(&self, subject: &str, body: &str) -> String {
        format!(
            "PUB {subject} {}.r {}\r\n{body}\r\n",
            self.inbox,
            body.len()
        )
    }

    fn send(&mut self, text: &str) -> Result<()> {
        Ok(self.socket.get_mut().write_all(text.as_bytes())?)
    }

    /// Returns the next message with its headers.
    fn message(&mut self) -> Result<String> {
        loop {
            let mut line = String::new();
            ensure!(
                self.socket.read_line(&mut line)? > 0 && !line.starts_with("-ERR"),
                "{line}"
            );
            if line.starts_with("PING") {
                self.send("PONG\r\n")?;
            } else if line.starts_with("MSG") || line.starts_with("HMSG") {
                let length: usize = line
                    .split_whitespace()
                    .last()
                    .context("no length")?
                    .parse()?;
                let mut body = vec![0; length + 2];
                self.socket.read_exact(&mut body)?;
                let body = String::from_utf8(body)?;
                ensure!(
                    !body.starts_with("NATS/1.0 ") && !body.contains(r#""error":"#),
                    "{body}"
                );
                return Ok(body);
            }
        }
    }

    fn call(&mut self, name: &str, body: &Value) -> Result<String> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.send(&self.publication(&format!("$JS.API.{name}"), &body))?;
        self.message()
    }

    /// Creates a consumer that sends the last value of some keys, and then their changes. Returns its name.
    fn consume(&mut self, keys: &str, expected: usize) -> Result<String> {
        self.consumers += 1;
        let name = format!("{}x{}", self.inbox.replace('.', "x"), self.consumers);
        let config = json!({
            "name": name, "deliver_subject": format!("{}.d", self.inbox), "deliver_policy": "last_per_subject", "ack_policy": "none",
            "filter_subject": format!("$KV.b.{keys}"), "mem_storage": true, "num_replicas": 1, "inactive_threshold": 100_000_000,
        });
        self.call(
            &format!("CONSUMER.CREATE.KV_b.{name}"),
            &json!({ "stream_name": "KV_b", "config": config }),
        )?;
        (0..expected).try_for_each(|_| self.message().map(drop))?;
        Ok(name)
    }
}

impl Client for Nats {
    fn get(&mut self, key: &str) -> Result<usize> {
        Ok(self
            .call(&format!("DIRECT.GET.KV_b.$KV.b.{key}"), &Value::Null)?
            .len())
    }

    fn put(&mut self, entry: &Entry) -> Result<()> {
        self.put_all(std::slice::from_ref(entry))
    }

    /// Sends all writes before it waits for their confirmations.
    fn put_all(&mut self, entries: &[Entry]) -> Result<()> {
        let all = entries
            .iter()
            .map(|(key, value)| self.publication(&format!("$KV.b.{key}"), value));
        self.send(&String::from_iter(all))?;
        entries.iter().try_for_each(|_| self.message().map(drop))
    }

    fn list(&mut self, prefix: &str, expected: usize) -> Result<()> {
        let name = self.consume(&format!("{prefix}>"), expected)?;
        let deleted = self.call(&format!("CONSUMER.DELETE.KV_b.{name}"), &Value::Null)?;
        ensure!(deleted.contains(r#""success":true"#), "{deleted}");
        Ok(())
    }

    fn watch(&mut self, key: &str) -> Result<()> {
        self.consume(key, 1).map(drop)
    }

    fn await_change(&mut self, _: &str) -> Result<()> {
        self.message().map(drop)
    }
}
