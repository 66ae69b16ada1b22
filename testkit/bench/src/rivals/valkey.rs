//! A client of Valkey.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, bail, ensure};
use lab::e2e::process::SOON;

use super::Client;
use super::data::Entry;

pub(super) struct Valkey(BufReader<TcpStream>);

impl Valkey {
    pub(super) fn connect(addr: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(addr)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(SOON))?;
        Ok(Self(BufReader::new(socket)))
    }

    fn call(&mut self, words: &[&str]) -> Result<usize> {
        let parts = words.iter().map(|it| format!("${}\r\n{it}\r\n", it.len()));
        let request = format!("*{}\r\n{}", words.len(), String::from_iter(parts));
        self.0.get_mut().write_all(request.as_bytes())?;
        self.reply()
    }

    /// Reads a reply whose strings have no line breaks, and returns their size.
    fn reply(&mut self) -> Result<usize> {
        let mut line = String::new();
        ensure!(
            self.0.read_line(&mut line)? > 0 && !line.contains('-'),
            "{line}"
        );
        match line.split_at(1) {
            ("*", count) => (0..count.trim().parse()?)
                .map(|_: usize| self.reply())
                .sum(),
            ("$", _) => Ok(self.0.skip_until(b'\n')?),
            _ => Ok(0),
        }
    }
}

impl Client for Valkey {
    fn get(&mut self, key: &str) -> Result<usize> {
        self.call(&["GET", key])
    }

    fn put(&mut self, (key, value): &Entry) -> Result<()> {
        self.call(&["SET", key, value]).map(drop)
    }

    fn put_all(&mut self, entries: &[Entry]) -> Result<()> {
        let pairs = entries
            .iter()
            .flat_map(|(key, value)| [key.as_str(), value]);
        self.call(&Vec::from_iter(["MSET"].into_iter().chain(pairs)))
            .map(drop)
    }

    fn list(&mut self, _: &str, _: usize) -> Result<()> {
        bail!("the keys of Valkey have no order")
    }

    fn watch(&mut self, key: &str) -> Result<()> {
        self.call(&["SUBSCRIBE", &format!("__keyspace@0__:{key}")])
            .map(drop)
    }

    fn await_change(&mut self, _: &str) -> Result<()> {
        self.reply().map(drop)
    }
}
