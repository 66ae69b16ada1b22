//! Waits until all servers show the expected entries, and checks that they do not change afterwards.
//!
//! First compares the number of entries, which is at the start of each answer, then the keys.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use diagnostic::logfmt::Logger;
use tokio::time::sleep;

use crate::answer::{keys, number_after};
use crate::args::Options;
use crate::servers::{Server, join, now, with_progress};
use crate::write::TableRef;

/// First pause between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Longest pause between two checks, unless the answers take longer.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Each pause is longer than the last by this fraction (1/8).
const PAUSE_GROWTH: u32 = 8;

/// Largest number of keys in an error text.
const NAMED_KEYS_MAX: usize = 3;

/// The expected entries of all servers.
#[derive(Debug)]
pub(crate) struct Goal<'a> {
    pub(crate) servers: &'a [Server],
    pub(crate) target: &'a TableRef,
    pub(crate) keys: BTreeSet<String>,
    /// Also compare the entries that watches have received.
    pub(crate) with_watchers: bool,
    /// Time of the answer to the last write.
    pub(crate) since: Instant,
}

/// Source of the entries of a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Source {
    Table,
    Watcher,
}

/// A server with other entries.
#[derive(Debug)]
struct Mismatch {
    ip: IpAddr,
    source: Source,
    /// Number of entries.
    count: u64,
    answer: String,
}

impl Source {
    fn path(self) -> &'static str {
        match self {
            Self::Table => "gettable",
            Self::Watcher => "watchedtableentries",
        }
    }

    fn words(self) -> &'static str {
        match self {
            Self::Table => "total entries: ",
            Self::Watcher => "total elements: ",
        }
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ip, count, .. } = self;
        match self.source {
            Source::Table => write!(f, "Node {ip} has {count} entries"),
            Source::Watcher => write!(f, "The watch on node {ip} has {count} entries"),
        }
    }
}

impl Goal<'_> {
    /// Waits until all servers show the expected entries, and checks that they do so for some time.
    pub(crate) async fn reach(&self, options: &Options, log: &Logger) -> Result<()> {
        let expected = self.keys.len();
        let table = &self.target.table;
        log.info(&format!("Checking table {table} expected {expected}"));
        let last = RefCell::new(String::from("no answer yet"));
        let progress = || format!("{}, expected {expected}", last.borrow());
        let wait = self.wait(options.timeout, &last);
        let took = with_progress(log, wait, progress).await?.as_millis();
        log.info(&format!("converged in {took} ms"));
        let hold = options.hold;
        let progress = || format!("converged, checking for {hold:?} that nothing changes");
        with_progress(log, self.hold(hold), progress).await?;
        log.info(&format!(
            "Check table passed, the cluster converged in {took} ms and stayed so for {hold:?}"
        ));
        Ok(())
    }

    /// Returns the time since the last write.
    async fn wait(&self, limit: Duration, last: &RefCell<String>) -> Result<Duration> {
        let mut pause = PAUSE_MIN;
        let deadline = now() + limit;
        loop {
            let asked = now();
            let wrong = self.mismatches().await?;
            let seen = now();
            if wrong.is_empty() {
                return Ok(seen.saturating_duration_since(self.since));
            }
            if seen >= deadline {
                bail!(
                    "Test failed, not converged within {limit:?}: {}",
                    self.describe(&wrong)
                );
            }
            *last.borrow_mut() = list(&wrong);
            // The pause is at least as long as the answers took, to limit the load.
            sleep(pause.max(seen - asked)).await;
            pause = PAUSE_MAX.min(pause + pause / PAUSE_GROWTH);
        }
    }

    async fn hold(&self, time: Duration) -> Result<()> {
        let start = now();
        loop {
            let asked = now();
            let left = (start + time).saturating_duration_since(asked);
            let wrong = self.mismatches().await?;
            let seen = now();
            if !wrong.is_empty() {
                let after = seen.saturating_duration_since(start);
                bail!(
                    "Test failed, diverged {} ms after convergence: {}",
                    after.as_millis(),
                    self.describe(&wrong)
                );
            }
            if left.is_zero() {
                return Ok(());
            }
            sleep(left.min(PAUSE_MAX.max(seen - asked))).await;
        }
    }

    /// Queries all servers and returns those with other entries.
    async fn mismatches(&self) -> Result<Vec<Mismatch>> {
        let sources = match self.with_watchers {
            true => &[Source::Table, Source::Watcher][..],
            false => &[Source::Table],
        };
        let query = self.target.query();
        let requests = self.servers.iter().flat_map(|server| {
            sources.iter().map(|source| {
                let (server, source) = (server.clone(), *source);
                let target = format!("/{}?{query}", source.path());
                async move {
                    let answer = server.get(&target).await?;
                    let count = number_after(&answer, source.words());
                    let count = count.with_context(|| server.unexpected(&target, &answer))?;
                    let ip = server.ip;
                    Ok(Mismatch {
                        ip,
                        source,
                        count,
                        answer,
                    })
                }
            })
        });
        let mut shown = join(requests).await?;
        shown.retain(|shown| !self.is_shown(shown));
        Ok(shown)
    }

    fn is_shown(&self, Mismatch { count, answer, .. }: &Mismatch) -> bool {
        *count == self.keys.len() as u64 && self.keys.iter().map(String::as_str).eq(keys(answer))
    }

    /// Describes the differences, with some keys of the first server.
    fn describe(&self, wrong: &[Mismatch]) -> String {
        let mut text = format!("{}, expected {}", list(wrong), self.keys.len());
        if let Some(Mismatch { ip, answer, .. }) = wrong.first() {
            let (shown, expected) = (keys(answer), self.keys.iter().map(String::as_str));
            let expected: BTreeSet<&str> = expected.collect();
            for (what, keys) in [
                ("lacks", &expected - &shown),
                ("also has", &shown - &expected),
            ] {
                if !keys.is_empty() {
                    let first: Vec<&str> = keys.iter().copied().take(NAMED_KEYS_MAX).collect();
                    text.push_str(&format!("; {ip} {what} {}", first.join(" ")));
                }
                if keys.len() > NAMED_KEYS_MAX {
                    text.push_str(&format!(" and {} more", keys.len() - NAMED_KEYS_MAX));
                }
            }
        }
        text
    }
}

fn list(wrong: &[Mismatch]) -> String {
    let all: Vec<String> = wrong.iter().map(ToString::to_string).collect();
    all.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> TableRef {
        TableRef {
            network: "n".into(),
            table: "t".into(),
        }
    }

    fn goal<'a>(target: &'a TableRef, keys: &[&str]) -> Goal<'a> {
        Goal {
            servers: &[],
            target,
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
            with_watchers: true,
            since: now(),
        }
    }

    fn shown(keys: &[&str]) -> Mismatch {
        let lines = keys.iter().enumerate();
        let lines = lines.map(|(index, key)| format!("{index}) k:`{key}` -> v:`dg==` owner:`n`\n"));
        Mismatch {
            ip: "127.0.0.2".parse().unwrap(),
            source: Source::Table,
            count: keys.len() as u64,
            answer: format!(
                "OK\ntotal entries: {}\n{}",
                keys.len(),
                lines.collect::<String>()
            ),
        }
    }

    #[test]
    fn count_and_keys_must_match() {
        let target = table();
        let goal = goal(&target, &["a", "b"]);
        assert!(goal.is_shown(&shown(&["b", "a"])));
        for keys in [&[][..], &["a"], &["a", "c"], &["a", "b", "c"]] {
            assert!(!goal.is_shown(&shown(keys)), "{keys:?}");
        }
    }

    #[test]
    fn error_lists_the_first_keys() {
        let target = table();
        let goal = goal(&target, &["a", "b", "c", "d", "e"]);
        assert_eq!(
            goal.describe(&[shown(&["e", "x"])]),
            "Node 127.0.0.2 has 2 entries, expected 5; 127.0.0.2 lacks a b c and 1 more; 127.0.0.2 also has x"
        );
    }
}
