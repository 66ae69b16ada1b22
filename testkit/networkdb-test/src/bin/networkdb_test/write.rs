//! The writers. Each writes its own keys to its own server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use diagnostic::logfmt::Logger;
use tokio::time::sleep;

use crate::servers::{Server, all_ok, encode, join, now, with_progress};

/// Pause after a write, and between a delete and leaving the network.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// A table of a network.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct TableRef {
    pub(crate) network: String,
    pub(crate) table: String,
}

/// Work of each writer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Work {
    /// Writes a number of keys.
    Write(u64),
    /// Deletes a number of keys.
    Delete(u64),
    /// Writes keys for some time.
    WriteFor(Duration),
    /// Repeatedly writes and deletes a key for some time.
    WriteDeleteFor(Duration),
    /// Does the same, but leaves the network and joins it again after each key.
    WriteDeleteLeaveJoinFor(Duration),
}

/// Result of all writers.
#[derive(Debug)]
pub(crate) struct Written {
    /// Number of keys of each writer.
    pub(crate) counts: Vec<u64>,
    /// Time of the last answer.
    pub(crate) end: Instant,
}

/// One writer.
#[derive(Clone, Debug)]
struct Writer {
    server: Server,
    index: usize,
    table: TableRef,
    /// Number of keys of all writers so far.
    total: Arc<AtomicU64>,
}

impl TableRef {
    /// Returns the query parameters for this table.
    pub(crate) fn query(&self) -> String {
        let Self { network, table } = self;
        format!("nid={}&tname={}", encode(network), encode(table))
    }
}

impl Written {
    /// Returns the keys of all writers except the first `without`.
    pub(crate) fn keys(&self, without: usize) -> BTreeSet<String> {
        let writers = self.counts.iter().enumerate().skip(without);
        writers
            .flat_map(|(writer, count)| (0..*count).map(move |number| key(writer, number)))
            .collect()
    }
}

impl Writer {
    async fn run(self, work: Work) -> Result<(u64, Instant)> {
        let mut number = 0;
        let start = now();
        loop {
            let key = key(self.index, number);
            match work {
                Work::Write(_) | Work::WriteFor(_) => self.write(&key).await?,
                Work::Delete(_) => self.delete(&key).await?,
                Work::WriteDeleteFor(_) => self.write_delete(&key).await?,
                Work::WriteDeleteLeaveJoinFor(_) => {
                    self.write_delete(&key).await?;
                    sleep(WRITE_PAUSE).await;
                    self.attach("leavenetwork").await?;
                    self.attach("joinnetwork").await?;
                }
            }
            let end = now();
            number += 1;
            self.total.fetch_add(1, Ordering::Relaxed);
            match work {
                Work::Write(count) | Work::Delete(count) if number >= count => {
                    break Ok((number, end));
                }
                Work::Write(_) | Work::Delete(_) => {}
                // A pause after the last key would add to the convergence time.
                Work::WriteFor(time) if end + WRITE_PAUSE >= start + time => {
                    break Ok((number, end));
                }
                Work::WriteFor(_) => sleep(WRITE_PAUSE).await,
                Work::WriteDeleteFor(time) | Work::WriteDeleteLeaveJoinFor(time) => {
                    if end >= start + time {
                        break Ok((number, end));
                    }
                }
            }
        }
    }

    async fn write(&self, key: &str) -> Result<()> {
        let table = self.table.query();
        let target = format!("/createentry?unsafe&{table}&value=v&key={}", encode(key));
        self.server.expect_ok(&target).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let target = format!("/deleteentry?{}&key={}", self.table.query(), encode(key));
        self.server.expect_ok(&target).await
    }

    async fn write_delete(&self, key: &str) -> Result<()> {
        self.write(key).await?;
        sleep(WRITE_PAUSE).await;
        self.delete(key).await
    }

    /// Sends `joinnetwork` or `leavenetwork`.
    async fn attach(&self, command: &str) -> Result<()> {
        let target = format!("/{command}?nid={}", encode(&self.table.network));
        self.server.expect_ok(&target).await
    }
}

/// Starts a watch of the table on all servers.
pub(crate) async fn watch(servers: &[Server], table: &TableRef) -> Result<()> {
    all_ok(servers, &format!("/watchtable?{}", table.query())).await
}

/// Runs one writer per server. Returns when all are done or one has failed.
pub(crate) async fn write(
    servers: &[Server],
    table: &TableRef,
    work: Work,
    log: &Logger,
) -> Result<Written> {
    let total = Arc::new(AtomicU64::new(0));
    let writers = servers.iter().enumerate().map(|(index, server)| {
        log.info(&format!("Spawn worker: {index} on IP:{}", server.ip));
        let writer = Writer {
            server: server.clone(),
            index,
            table: table.clone(),
            total: Arc::clone(&total),
        };
        writer.run(work)
    });
    let count = servers.len();
    let progress = || {
        let keys = total.load(Ordering::Relaxed);
        format!("Waiting for {count} workers, {keys} keys so far")
    };
    let done = with_progress(log, join(writers), progress).await?;
    for (server, (keys, _)) in servers.iter().zip(&done) {
        log.info(&format!("The worker {} wrote {keys} keys", server.ip));
    }
    let keys = total.load(Ordering::Relaxed);
    log.info(&format!("Written a total of {keys} keys on the cluster"));
    let ends = done.iter().map(|(_, end)| *end);
    Ok(Written {
        end: ends.max().unwrap_or_else(now),
        counts: done.into_iter().map(|(count, _)| count).collect(),
    })
}

/// Returns a key of a writer, with the name that Docker's client uses.
fn key(writer: usize, number: u64) -> String {
    format!("key-{writer}-{number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_leaving_writers_are_excluded() {
        let written = Written {
            counts: vec![1, 2, 1],
            end: now(),
        };
        let keys: Vec<String> = written.keys(1).into_iter().collect();
        assert_eq!(keys, ["key-1-0", "key-1-1", "key-2-0"]);
        assert_eq!(written.keys(0).len(), 4);
        assert!(written.keys(3).is_empty());
    }

    #[test]
    fn names_are_encoded_in_queries() {
        let table = TableRef {
            network: "a b".into(),
            table: "c&d".into(),
        };
        assert_eq!(table.query(), "nid=a%20b&tname=c%26d");
    }
}
