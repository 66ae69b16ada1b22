//! Finds the answer to a query of a container. Queries over UDP and TCP take the same path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use networkdb::NetworkId;
use parking_lot::RwLock;
use rustix::net::connect_unspec;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::budget::{Budget, Taken};
use super::lookup::Networks;
use super::message::{Code, Query, Transport};
use super::relay::Relay;
use super::reply::{deny, is_in, is_unnamed, reply, reversed};
use super::upstream::Upstream;
use super::{Projects, Scope, View, Zone};

/// Limit on the queries of a container that wait for another name server, as in Docker. Further ones fail at once.
const WAITING_MAX: usize = 1_024;

/// Limits on the queries that wait for the host's name servers. The first limit is per container, and the second is for
/// all containers together. The limits are needed because each query has its own sockets.
const FORWARDS_MAX: [usize; 2] = [128, 1_024];

/// Number of forwarded queries that each container may have even if the total limit is reached.
const FORWARDS_MIN: usize = 16;

/// Longest wait for the name server of an engine. Docker tries three servers for 4 s each.
const RELAY_WAIT: Duration = Duration::from_secs(13);

/// Longest wait until an engine reports the networks of a new container. It is shorter than the 2.5 s after which the
/// musl resolver repeats a query.
const VIEW_WAIT: Duration = Duration::from_secs(2);

/// State that the queries of all containers share.
#[derive(Debug)]
pub(super) struct Resolver {
    pub(super) zones: RwLock<BTreeMap<NetworkId, Zone>>,
    /// The exposed networks. The name servers of the host may know the names in these networks.
    pub(super) exposed: RwLock<BTreeSet<NetworkId>>,
    /// Notified when a name may have appeared.
    pub(super) changes: watch::Sender<()>,
    upstream: Upstream,
    forwards: Semaphore,
    counts: [AtomicU64; Outcome::NAMES.len()],
}

/// A container that sends queries.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) settings: RwLock<Settings>,
    pub(super) budget: Budget,
    waiting: Semaphore,
    forwards: Semaphore,
}

/// The networks of a container, and the name server of its engine.
#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) scope: Scope,
    /// The view, with all names in lower case.
    pub(super) view: View,
    pub(super) projects: Projects,
    pub(super) relay: Option<Arc<Relay>>,
    pub(super) presence: Option<Presence>,
}

/// Detects that an engine has taken a container out of a network. This works even while the agent does not run.
#[derive(Debug)]
pub(super) struct Presence {
    /// A socket in the container's namespace. It sends nothing.
    pub(super) socket: UdpSocket,
    /// Addresses of the container, by network.
    pub(super) addresses: BTreeMap<NetworkId, Ipv4Addr>,
}

/// The next step for a message.
#[derive(Debug)]
pub(super) enum Begun {
    /// The message is not a query.
    Ignored,
    Answered(Vec<u8>),
    /// The query needs [`Resolver::resolve`], and its memory is reserved.
    Waits(Taken),
}

/// The source of an answer.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    Local,
    Engine,
    Host,
    Failed,
    Overloaded,
}

impl Outcome {
    const NAMES: [&str; 5] = ["local", "engine", "host", "failed", "overloaded"];
}

impl Default for Resolver {
    fn default() -> Self {
        Self {
            zones: RwLock::default(),
            exposed: RwLock::default(),
            changes: watch::Sender::new(()),
            upstream: Upstream::default(),
            forwards: Semaphore::new(FORWARDS_MAX[1]),
            counts: Default::default(),
        }
    }
}

impl Default for Client {
    fn default() -> Self {
        Self {
            settings: RwLock::default(),
            budget: Budget::default(),
            waiting: Semaphore::new(WAITING_MAX),
            forwards: Semaphore::new(FORWARDS_MAX[0]),
        }
    }
}

impl Resolver {
    /// Answers a message at once if possible. Otherwise reserves the memory that the query needs while it waits. If the
    /// client's budget is exhausted, answers with a failure.
    pub(super) fn begin(&self, client: &Client, message: &[u8], transport: Transport) -> Begun {
        let Some(query) = Query::parse(message) else {
            return Begun::Ignored;
        };
        let is_late = reversed(&query)
            .is_some_and(|it| self.with_networks(client, |_, networks| is_unnamed(it, networks)));
        let (outcome, answer) = match self.answer(client, &query, transport).filter(|_| !is_late) {
            Some(answer) => (Outcome::Local, answer),
            None => match client.budget.for_query(message.len()) {
                Some(taken) => return Begun::Waits(taken),
                None => (Outcome::Overloaded, query.empty_reply(Code::ServerFailure)),
            },
        };
        self.counts[outcome as usize].fetch_add(1, Ordering::Relaxed);
        Begun::Answered(answer)
    }

    /// Returns the answer to a message, `None` if it is not a query.
    pub(super) async fn resolve(
        &self,
        client: &Client,
        message: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let query = Query::parse(message)?;
        let mut changes = self.changes.subscribe();
        if let Some(address) = reversed(&query) {
            let is_named =
                |(): &()| !self.with_networks(client, |_, networks| is_unnamed(address, networks));
            // After a timeout, the query is answered with the temporary name.
            drop(timeout(VIEW_WAIT, changes.wait_for(is_named)).await);
        }
        // Keep checking our own names while the query is forwarded. The name may appear here, while the other name
        // server takes seconds to say that it does not know the name.
        let local = async {
            loop {
                if let Some(answer) = self.answer(client, &query, transport) {
                    return answer;
                }
                changes.changed().await.expect("the sender is a field");
            }
        };
        let (outcome, answer) = tokio::select! {
            biased;
            answer = local => (Outcome::Local, answer),
            passed = self.pass_on(client, message, transport) => {
                passed.unwrap_or_else(|outcome| (outcome, query.empty_reply(Code::ServerFailure)))
            }
        };
        self.counts[outcome as usize].fetch_add(1, Ordering::Relaxed);
        Some(answer)
    }

    /// Returns the number of queries for each source of answers.
    pub(super) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.counts.iter().map(|it| it.load(Ordering::Relaxed));
        Outcome::NAMES.into_iter().zip(counts)
    }

    /// Returns the answer from the names of our networks.
    fn answer(&self, client: &Client, query: &Query<'_>, transport: Transport) -> Option<Vec<u8>> {
        let own = self.with_networks(client, |settings, networks| {
            let is_closed =
                settings.is_internal() && settings.relay.is_none() && !settings.is_pending();
            reply(query, networks, transport).or_else(|| is_closed.then(|| deny(query, networks)))
        });
        own.or_else(|| {
            self.is_hidden(client, query)
                .then(|| query.empty_reply(Code::NoSuchName))
        })
    }

    /// Returns true if a query is about an exposed network that the container is not in.
    fn is_hidden(&self, client: &Client, query: &Query<'_>) -> bool {
        let settings = client.settings.read();
        let zones = self.zones.read();
        let exposed = self.exposed.read();
        let is_inside = |id| {
            settings.scope.networks.contains(id)
                && settings.presence.as_ref().is_none_or(|it| it.is_in(id))
        };
        let mut concerned = exposed
            .iter()
            .filter(|id| zones.get(*id).is_some_and(|zone| is_in(query, zone)));
        concerned.any(|id| !is_inside(id))
    }

    fn with_networks<T>(
        &self,
        client: &Client,
        read: impl FnOnce(&Settings, &Networks<'_>) -> T,
    ) -> T {
        let settings = client.settings.read();
        let zones = self.zones.read();
        let presence = settings.presence.as_ref();
        let networks = settings.scope.networks.iter();
        let networks = networks.filter(|id| presence.is_none_or(|it| it.is_in(id)));
        let zones: Vec<_> = networks.filter_map(|id| zones.get_key_value(id)).collect();
        read(
            &settings,
            &Networks::new(&settings.view, &zones).within(&settings.projects),
        )
    }

    /// Forwards a query to the engine's name server, or to the host's name servers if the engine has none.
    async fn pass_on(
        &self,
        client: &Client,
        query: &[u8],
        transport: Transport,
    ) -> Result<(Outcome, Vec<u8>), Outcome> {
        let overloaded = |_| Outcome::Overloaded;
        let _waiting = client.waiting.try_acquire().map_err(overloaded)?;
        let mut changes = self.changes.subscribe();
        let reported = changes.wait_for(|()| !client.settings.read().is_pending());
        // After a timeout, the query is forwarded without the view.
        drop(timeout(VIEW_WAIT, reported).await);
        let relay = client.settings.read().relay.clone();
        if let Some(relay) = relay {
            match timeout(RELAY_WAIT, relay.ask(query, transport)).await {
                Ok(Ok(answer)) => return Ok((Outcome::Engine, answer)),
                // The engine does not run, although its containers do. Fall back to the name servers of the host.
                Ok(Err(_)) => {}
                Err(_) => return Err(Outcome::Failed),
            }
        }
        if client.settings.read().is_internal() {
            return Err(Outcome::Failed);
        }
        let _own = client.forwards.try_acquire().map_err(overloaded)?;
        let is_many = FORWARDS_MAX[0] - client.forwards.available_permits() > FORWARDS_MIN;
        let _total = is_many
            .then(|| self.forwards.try_acquire())
            .transpose()
            .map_err(overloaded)?;
        let own = client.settings.read().view.upstream.clone();
        let answer = Box::pin(self.upstream.ask(&own, query, transport, &client.budget)).await;
        Ok((Outcome::Host, answer.ok_or(Outcome::Failed)?))
    }
}

impl Settings {
    /// Returns true if the engine has not reported the container yet.
    fn is_pending(&self) -> bool {
        self.view.is_pending || self.projects.0.values().any(Option::is_none)
    }

    /// Returns true if no query of the container may go to an outside name server.
    fn is_internal(&self) -> bool {
        self.view.has_no_upstream || self.scope.is_internal && !self.view.has_way_out
    }
}

impl Presence {
    /// Returns false if the container has lost its address in a network.
    fn is_in(&self, network: &NetworkId) -> bool {
        // Test whether the address is still local: only a route to a local address has that same address as its source.
        let is_local = |address: &Ipv4Addr| {
            connect_unspec(&self.socket).unwrap_or_default();
            let connected = self.socket.connect((*address, 1));
            let source = connected.and_then(|()| self.socket.local_addr());
            source.is_ok_and(|source| source.ip() == *address)
        };
        self.addresses.get(network).is_none_or(is_local)
    }
}
