//! Seeds: the members through which a node joins its cluster, each as `HOST[:PORT]`.
//!
//! The engine retries addresses, but does not resolve names. This file resolves the names periodically, because their
//! addresses can change, and because the nodes of a new cluster often start before their names exist.
//!
//! A seed without a port is tried at the port of this node, and then at the default port. Once a member is found at one
//! of these ports, only that port is tried. The reason is that Docker itself listens on the default port of a swarm
//! host, and should not keep getting our connections.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::address::{GOSSIP_PORT, split_host};
use super::driver::Command;
use super::host::Host;
use super::start::StartError;
use crate::engine::Roster;
use crate::id::NodeId;
use crate::sync::Mutex;

/// Factor by which the interval between lookups is longer while other members are up.
const CONNECTED_FACTOR: u32 = 10;

/// Longest wait for the lookups of a round. The result of a slower lookup is used in a later round.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);

/// The addresses of a seed.
#[derive(Clone, Debug)]
pub(super) struct Seed {
    /// Addresses to try first. They have the seed's port, or this node's port if the seed has none.
    pub(super) first: Vec<SocketAddr>,
    /// Fallback addresses with the default port. Empty if the seed has a port, or if this node uses the default port.
    pub(super) second: Vec<SocketAddr>,
}

/// Decides at which port a seed is tried: this node's port, or the default port.
#[derive(Debug, Default)]
struct Ports {
    /// The seeds that were looked up, with the port at which a member was found last.
    found: BTreeMap<String, Option<u16>>,
}

impl Seed {
    /// Resolves `HOST[:PORT]` for a node whose configured port is `own_port`.
    pub(super) async fn resolve(host: &Host, member: &str, own_port: u16) -> io::Result<Self> {
        let addrs = host.resolve(member).await?;
        let has_port =
            member.parse::<IpAddr>().is_err() && member.contains(':') && !member.ends_with(']');
        if has_port || [0, GOSSIP_PORT].contains(&own_port) {
            return Ok(Self {
                first: addrs,
                second: Vec::new(),
            });
        }
        let mut first = addrs.clone();
        first.iter_mut().for_each(|addr| addr.set_port(own_port));
        Ok(Self {
            first,
            second: addrs,
        })
    }
}

impl Ports {
    /// Maximum number of remembered seeds. When this number is exceeded, all remembered seeds are forgotten.
    const SEEDS_MAX: usize = 4_096;

    /// Returns the addresses at which to try a seed. `others` are the addresses of the other live members.
    fn select(&mut self, member: String, seed: Seed, others: &[SocketAddr]) -> Vec<SocketAddr> {
        if self.found.len() > Self::SEEDS_MAX {
            self.found.clear();
        }
        let is_new = !self.found.contains_key(&member);
        let found = self.found.entry(member).or_default();
        let mut addrs = [&seed.first[..], &seed.second].concat();
        let live = addrs.iter().find(|addr| others.contains(addr));
        *found = live.map(SocketAddr::port).or(*found);
        match *found {
            Some(port) => addrs.retain(|addr| addr.port() == port),
            None if is_new => return seed.first,
            None => {}
        }
        addrs
    }
}

/// Returns an error if a seed is malformed, so that it could never be resolved.
pub(super) fn check(seeds: &[String]) -> Result<(), StartError> {
    for member in seeds {
        split_host(member).map_err(|error| {
            let reason = format_args!("cannot resolve member {member}: {error}");
            StartError::setting("seeds", reason)
        })?;
    }
    Ok(())
}

/// Looks up the seeds until the node has stopped, and passes changed addresses to the driver.
///
/// `period` is the interval between lookups while no other member is up.
pub(super) async fn keep_resolved(
    host: Host,
    seeds: watch::Receiver<Vec<String>>,
    commands: mpsc::WeakSender<Command>,
    roster: Arc<Roster>,
    (period, own_port, me): (Duration, u16, NodeId),
) {
    let ports = Mutex::new(Ports::default());
    let host = &host;
    let ports = &ports;
    let roster = &roster;
    let me = &me;
    let lookup = |member: String| async move {
        let seed = Seed::resolve(host, &member, own_port).await?;
        let others = roster.members().into_iter().filter(|(id, _)| id != me);
        let others: Vec<SocketAddr> = others.map(|(_, addr)| addr).collect();
        Ok(ports.lock().select(member, seed, &others))
    };
    let is_alone = || roster.members().len() < 2;
    keep_resolved_by(lookup, seeds, commands, || match is_alone() {
        true => period,
        false => period * CONNECTED_FACTOR,
    })
    .await;
}

async fn keep_resolved_by<F: Future<Output = io::Result<Vec<SocketAddr>>>>(
    lookup: impl Fn(String) -> F,
    mut seeds: watch::Receiver<Vec<String>>,
    commands: mpsc::WeakSender<Command>,
    pause: impl Fn() -> Duration,
) {
    let mut known = Vec::new();
    let mut were_resolved = false;
    let mut running: BTreeMap<String, Pin<Box<F>>> = BTreeMap::new();
    // `None` stands for a failed lookup.
    let mut results: BTreeMap<String, Option<Vec<SocketAddr>>> = BTreeMap::new();
    // Also check that the channel is open, because a program can keep the handle of a closed node.
    while commands.upgrade().is_some_and(|it| !it.is_closed()) {
        let members = seeds.borrow_and_update().clone();
        running.retain(|member, _| members.contains(member));
        results.retain(|member, _| members.contains(member));
        let count = BTreeSet::from_iter(&members).len();
        for member in members {
            let entry = running.entry(member.clone());
            entry.or_insert_with(|| Box::pin(lookup(member)));
        }
        let all = poll_fn(|context| {
            running.retain(|member, lookup| {
                let Poll::Ready(result) = lookup.as_mut().poll(context) else {
                    return true;
                };
                if let Err(error) = &result
                    && results.get(member) != Some(&None)
                {
                    tracing::warn!(%member, %error, "cannot resolve a member to join, trying again");
                }
                results.insert(member.clone(), result.ok());
                false
            });
            match running.is_empty() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        timeout(LOOKUP_WAIT, all).await.unwrap_or_default();
        let mut addrs: Vec<SocketAddr> = results.values().flatten().flatten().copied().collect();
        addrs.sort_unstable();
        addrs.dedup();
        // Discard the result if the seeds have changed during the lookup, for example because the node left the
        // cluster.
        let is_current = seeds.has_changed().is_ok_and(|has_changed| !has_changed);
        let are_resolved = results.values().flatten().count() == count;
        let changes = [
            (addrs != known).then(|| Command::SetBootstrap(addrs.clone())),
            (are_resolved != were_resolved).then_some(Command::SetSeedsResolved(are_resolved)),
        ];
        for command in changes.into_iter().flatten().filter(|_| is_current) {
            known.clone_from(&addrs);
            were_resolved = are_resolved;
            let Some(commands) = commands.upgrade() else {
                return;
            };
            if commands.send(command).await.is_err() {
                return;
            }
        }
        // The channel closes when the last handle to the node is dropped.
        if let Ok(Err(_)) = timeout(pause(), seeds.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn addr(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[tokio::test]
    async fn name_is_looked_up_until_it_resolves_and_again_when_its_address_changes() {
        let answers = [None, None, Some(1), Some(1), Some(2)];
        let answers = Mutex::new(answers.into_iter());
        let answers = &answers;
        let lookup = |_| async move {
            let port = answers.lock().unwrap().next().unwrap_or(Some(2));
            let addrs = port.map(|port| vec![addr(port)]);
            addrs.ok_or_else(|| io::ErrorKind::NotFound.into())
        };
        let (seeds, changes) = watch::channel(vec!["seed".to_owned()]);
        let (commands, mut received) = mpsc::channel(9);
        let weak = commands.downgrade();
        let resolving = keep_resolved_by(lookup, changes, weak, || Duration::from_millis(1));
        let receiving = async {
            for port in [1, 2] {
                let Some(Command::SetBootstrap(addrs)) = received.recv().await else {
                    panic!("the commands end");
                };
                assert_eq!(addrs, [addr(port)]);
                if port == 1 {
                    let next = received.recv().await;
                    assert!(matches!(next, Some(Command::SetSeedsResolved(true))));
                }
            }
            drop(seeds);
        };
        tokio::join!(resolving, receiving);
    }

    #[tokio::test(start_paused = true)]
    async fn name_without_an_answer_delays_no_other_seed() {
        let lookup = |member: String| async move {
            if member == "a" {
                std::future::pending::<()>().await;
            }
            Ok(vec![addr(1)])
        };
        let (_seeds, changes) = watch::channel(vec!["a".to_owned(), "b".to_owned()]);
        let (commands, mut received) = mpsc::channel(9);
        tokio::spawn(keep_resolved_by(
            lookup,
            changes,
            commands.downgrade(),
            || LOOKUP_WAIT,
        ));
        let command = timeout(LOOKUP_WAIT * 2, received.recv()).await.unwrap();
        assert!(matches!(command, Some(Command::SetBootstrap(addrs)) if addrs == [addr(1)]));
    }

    #[tokio::test]
    async fn only_a_seed_without_a_port_gets_that_of_this_node() {
        for (member, own, expected) in [
            ("127.0.0.1", 7_947, &[7_947, 7_946][..]),
            ("::1", 7_947, &[7_947, 7_946]),
            ("[::1]", 7_947, &[7_947, 7_946]),
            ("[::1]:7946", 7_947, &[7_946]),
            ("127.0.0.1:5", 7_947, &[5]),
            ("127.0.0.1", 7_946, &[7_946]),
            ("127.0.0.1", 0, &[7_946]),
        ] {
            let seed = Seed::resolve(&Host::System, member, own).await.unwrap();
            let ports = seed.first.iter().chain(&seed.second).map(SocketAddr::port);
            assert_eq!(ports.collect::<Vec<_>>(), expected, "{member}");
        }
    }

    #[test]
    fn both_ports_are_tried_until_a_member_is_found_at_one() {
        for live in [addr(1), addr(2)] {
            let mut ports = Ports::default();
            let mut select = |others: &[SocketAddr]| {
                let first = vec![addr(1)];
                let second = vec![addr(2)];
                ports.select("seed".to_owned(), Seed { first, second }, others)
            };
            assert_eq!(select(&[]), [addr(1)]);
            assert_eq!(select(&[addr(3)]), [addr(1), addr(2)]);
            assert_eq!(select(&[live]), [live]);
            assert_eq!(select(&[]), [live]);
        }
    }

    #[test]
    fn only_a_seed_that_can_never_resolve_is_refused() {
        assert!(check(&["no.such.host.invalid".to_owned()]).is_ok());
        assert!(check(&["host:port".to_owned()]).is_err());
    }
}
