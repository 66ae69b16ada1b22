//! Requests between agents: JSON over channels of the database. Agents of the last release must understand every
//! request and answer.
//!
//! `report` describes this host with its `containers`. `probe` makes the observations of a check, using real `packets`.
//! `published` makes the observations for a published port of this host. `drain` confirms that a host is drained.
//! `survey` asks all hosts for their reports, and combines them.

pub(crate) mod containers;
pub(crate) mod drain;
pub(crate) mod packets;
pub(crate) mod probe;
pub(crate) mod published;
mod report;
pub(crate) mod survey;

use std::sync::Arc;
use std::time::Duration;

use base::tasks::{self, now};
use futures_util::future::join_all;
use libnetwork::NetworkDefinition;
use libnetwork::engine::copy_conflict;
use libnetwork::fault::foreign;
use libnetwork::fault::remedy::in_one_line;
use libnetwork::hosts::list::Host;
use libnetwork::hosts::membership;
use libnetwork::keys::rotation::Step;
use libnetwork::model::services::{PortRule, Ports};
use libnetwork::store::LastingWrite;
use networkdb::NodeId;
use networkdb::internal::Node;
use networkdb::internal::engine::MemberStatus;
use networkdb::internal::keyring::KeyId;
use networkdb::internal::node::{Channel, ChannelRequest, Peer};
use overlay_sync::model::record::{PortConfig, Protocol};
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::probe::{Probe, Prober};
pub(crate) use self::report::Report;
use crate::datapath::encryption::Question;
use crate::engines::podman;
use crate::events::Journal;
use crate::findings::{Losses, Monitor};
use crate::parts::Parts;

/// Timeout for the answer of a host that first runs its slow checks.
pub(crate) const FULL_MAX: Duration = Duration::from_secs(15);

/// Timeout for one step of a change. A client waits a minute for all steps.
const STEP_MAX: Duration = Duration::from_secs(12);

/// Timeout for an answer that is needed only for a warning.
const BRIEF_MAX: Duration = Duration::from_secs(3);

/// Round-trip time from which a peer counts as far. A failed attempt to connect to a far peer is retried once, because
/// over that distance a few lost packets can use up the connect timeout.
const FAR: Duration = Duration::from_millis(100);

/// Number of requests of other hosts that are served at once. Further ones wait.
const SERVED_MAX: usize = 64;

/// The answer of every release to a request of a later one.
const UNKNOWN_REQUEST: &str = "its version does not know the request";

/// A request from one agent to another. The request and its result are both JSON.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Request {
    Report {
        is_full: bool,
    },
    Probe(Probe),
    Encryption(Question),
    Keys(Step),
    /// Returns the sockets of other programs on these ports.
    PortUsers(Vec<PortConfig>, Vec<PortRule>),
    /// Returns the [`published::State`] of a port.
    Published(Protocol, u16),
    /// Returns the containers that have published a port of the host.
    Publishers(Protocol, u16),
    /// Succeeds as soon as the kernel forwards none of these ports.
    Closed(Vec<PortConfig>, Vec<PortRule>),
    /// Returns the reasons why the engines of the host cannot create a network.
    EngineWarnings(Box<NetworkDefinition>),
    /// Issues an invitation.
    Invite {
        seconds: u64,
        uses: u16,
    },
    /// Lists the invitations of the host.
    Invitations,
    /// Revokes the invitation with this number, if the host has it.
    Revoke(u64),
    /// Returns the events that the host has seen since a time of the caller.
    Events {
        since_ms: u64,
        /// The present time of the caller.
        now_ms: u64,
    },
    /// Succeeds when the host has stored a write. The host attaches to the network if necessary.
    Keep(LastingWrite),
    /// Succeeds as soon as the host knows that the node with this id is drained (true) or resumed (false).
    Drained(String, bool),
    /// Returns the ids of the nodes that commands on the host are about to drain.
    Draining,
    #[serde(untagged)]
    Membership(membership::Request),
}

/// Asks other hosts, and answers them. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Rpc {
    pub(crate) parts: Parts,
    pub(crate) journal: Journal,
    pub(crate) draining: drain::Draining,
    monitor: Monitor,
    prober: Prober,
}

impl Rpc {
    /// Creates the handle. `dir` is the state directory, as the agent has found it.
    pub(crate) fn new(parts: &Parts, monitor: &Monitor, dir: Option<&Losses>) -> Self {
        Self {
            journal: Journal::open(parts, monitor, dir),
            parts: parts.clone(),
            draining: drain::Draining::default(),
            monitor: monitor.clone(),
            prober: Prober::new(parts),
        }
    }

    /// Answers the requests of other hosts and records the events that they ask for, until the node stops.
    pub(crate) async fn serve(self) {
        let events = tasks::named("events", self.journal.clone().run());
        tokio::join!(events, self.accept());
    }

    async fn accept(self) {
        let Ok(mut requests) = self.parts.db.accept_requests().await else {
            return;
        };
        let slots = Arc::new(Semaphore::new(SERVED_MAX));
        while let Some(request) = requests.recv().await
            && let Ok(slot) = Arc::clone(&slots).acquire_owned().await
        {
            let rpc = self.clone();
            tasks::spawn_request(async move {
                rpc.respond(request).await;
                drop(slot);
            });
        }
    }

    async fn respond(&self, request: ChannelRequest) {
        let response = match serde_json::from_slice(&request.body) {
            Ok(Request::Membership(asked)) => {
                let source = request.from.ip().to_canonical();
                self.parts
                    .definitions
                    .membership
                    .answer(asked, source)
                    .await
            }
            Ok(known) => self.answer(known, request.key).await,
            Err(_) => encode::<()>(&Err(UNKNOWN_REQUEST.to_owned())),
        };
        request.respond(response.into());
    }

    /// Answers a request. `key` is the gossip key that encrypted the request; it is `None` for a request from this
    /// host.
    async fn answer(&self, request: Request, key: Option<KeyId>) -> Vec<u8> {
        match request {
            Request::Report { is_full } => encode(&self.report(is_full).await),
            Request::Probe(probe) => self.prober.answer(probe).await,
            Request::Encryption(question) => encode(&question.answer(&self.parts).await),
            Request::Keys(step) => encode(&self.parts.keys.apply(step, key).await),
            Request::PortUsers(plain, rules) => {
                encode(&published::users(&self.parts, &Ports { plain, rules }).await)
            }
            Request::Closed(plain, rules) => {
                encode(&published::await_closed(&self.parts, &Ports { plain, rules }).await)
            }
            Request::Invite { seconds, uses } => encode(&match SysRng.try_next_u64() {
                Ok(number) => self.parts.invitations.issue(number, seconds, uses).await,
                Err(error) => Err(error.to_string()),
            }),
            Request::EngineWarnings(it) => encode(&Ok(self.engine_warnings(&[*it]).await)),
            Request::Invitations => encode(&self.parts.invitations.list().await),
            Request::Revoke(number) => encode(&self.parts.invitations.revoke(number).await),
            Request::Events { since_ms, now_ms } => {
                encode(&self.journal.excerpt(since_ms, Some(now_ms)).await)
            }
            Request::Keep(write) => {
                let kept = self.parts.definitions.network_store.keep(&write).await;
                encode(&kept.map_err(|it| it.to_string()))
            }
            Request::Drained(node, is_drained) => {
                encode(&drain::await_known(&self.parts, &node, is_drained).await)
            }
            Request::Draining => encode(&Ok(self.draining.nodes())),
            Request::Membership(_) => encode::<()>(&Err("a host does not join itself".to_owned())),
            Request::Publishers(protocol, port) => {
                encode(&Ok(published::publishers(&self.parts, (protocol, port))))
            }
            Request::Published(protocol, port) => {
                encode(&published::observe(&self.parts, (protocol, port)).await)
            }
        }
    }

    /// Describes the networks that an engine of this host cannot create, each with the first step of the remedy.
    pub(crate) async fn engine_warnings(&self, wanted: &[NetworkDefinition]) -> Vec<String> {
        let of_docker = async { self.parts.docker().ok()?.networks().await };
        let plugged = self.parts.plugged().ok();
        let of_podman = plugged.and_then(|it| it.podman.networks());
        let Ok(of_docker) = of_docker.await.transpose() else {
            return vec!["docker does not answer, so it may lack networks".to_owned()];
        };
        let mut warnings = Vec::new();
        for (engine, present) in [("docker", of_docker), ("podman", of_podman)] {
            let others = || Some(present.as_ref()?.iter().filter(|it| !it.is_ours));
            let reserved = |it| podman::reserved_name(it).filter(|_| engine == "podman");
            let conflict = |it| copy_conflict(engine, others()?, it).or_else(|| reserved(it));
            for cause in wanted.iter().filter_map(conflict) {
                let remedy = in_one_line(&cause.steps(libnetwork::fault::Names::OWN)[..1]);
                warnings.push(format!("{}; {remedy}", cause.text()));
            }
        }
        warnings
    }

    /// Sends a request with a short timeout, for an answer that only leads to a warning. Returns the name of the host
    /// and the answer.
    pub(crate) async fn ask_briefly<T: DeserializeOwned>(
        &self,
        host: &Host,
        asked: Request,
    ) -> (String, Result<T, String>) {
        let found = timeout(BRIEF_MAX, self.ask(host.id.as_str(), asked)).await;
        let name = foreign(host.name.as_deref().unwrap_or(host.id.as_str()));
        (name, found.unwrap_or_else(|_| Err(no_answer(BRIEF_MAX))))
    }

    /// Fails if this host must not ask others. They cannot refuse it, because a request does not name its sender.
    pub(crate) fn check_member(&self) -> Result<(), String> {
        match self.parts.definitions.membership.is_kept_out() {
            true => Err("this host was removed from the cluster".to_owned()),
            false => Ok(()),
        }
    }

    /// Sends a request to a host, which can be this one.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        node: &str,
        asked: Request,
    ) -> Result<T, String> {
        let db = &self.parts.db;
        if node == db.id().as_str() {
            return decode(&self.answer(asked, None).await);
        }
        self.check_member()?;
        let members = db.members().await.map_err(|it| it.to_string())?;
        let members = members.iter().filter(|it| it.id.as_str() == node);
        // A host that has lost its key appears as two members with the same id. Take the newer member.
        let member = members.max_by_key(|it| it.epoch);
        let peer = member.and_then(peer).ok_or("its address is not known")?;
        Ok(request(db, &peer, None, &asked, FULL_MAX).await?.0)
    }

    /// Sends requests to several nodes at once. This node can be among them.
    pub(crate) async fn ask_each<'a, T: DeserializeOwned>(
        &self,
        requests: Vec<(&'a NodeId, Request)>,
    ) -> Vec<(&'a NodeId, Result<T, String>)> {
        let db = &self.parts.db;
        // If this node is closed, the list is empty and every remote request fails.
        let members = &db.members().await.unwrap_or_default();
        let ask = |node: &'a NodeId, asked| async move {
            if node == db.id() {
                return decode(&self.answer(asked, None).await);
            }
            self.check_member()?;
            let member = members.iter().find(|it| it.id == *node);
            let peer = member.and_then(peer).ok_or("it is down")?;
            Ok(request(db, &peer, None, &asked, STEP_MAX).await?.0)
        };
        let (nodes, asked): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
        let answers = join_all(nodes.iter().zip(asked).map(|(node, it)| ask(node, it)));
        let answers = answers.await;
        nodes.into_iter().zip(answers).collect()
    }
}

/// Returns the peer for a member whose address is known.
pub(crate) fn peer(member: &MemberStatus) -> Option<Peer> {
    let id = member.id.clone();
    let addr = member.addr?;
    Some(Peer { id, addr })
}

/// Sends a request, and returns its result, its duration and the channel. Reuses the channel `open` if it is given.
/// Opens a new channel if the other host has closed `open`.
pub(crate) async fn request<T: DeserializeOwned>(
    db: &Node,
    peer: &Peer,
    open: Option<Channel>,
    request: &Request,
    limit: Duration,
) -> Result<(T, Duration, Channel), String> {
    let body = serde_json::to_vec(request).expect("a request has no maps");
    let send = async |channel: Channel| {
        let start = now();
        let (response, channel) = channel.request(&body).await?;
        Ok((response, now() - start, channel))
    };
    let sent = timeout(limit, async {
        if let Some(open) = open
            && let Ok(sent) = send(open).await
        {
            return Ok(sent);
        }
        let opened = match db.open_channel(peer).await {
            // Retrying is safe, because the request has not been sent yet.
            Err(_) if is_far(db, peer).await => db.open_channel(peer).await,
            opened => opened,
        };
        send(opened?).await
    });
    let sent = sent.await.map_err(|_| no_answer(limit))?;
    let (response, took, channel) =
        sent.map_err(|error: networkdb::internal::node::ChannelError| error.to_string())?;
    Ok((decode(&response).map_err(|it| foreign(&it))?, took, channel))
}

/// Returns true if a peer answers probes, but with a long round trip.
async fn is_far(db: &Node, peer: &Peer) -> bool {
    // If this node is closed, the list is empty and no peer is far.
    let mut members = db.members().await.unwrap_or_default().into_iter();
    members.any(|it| it.id == peer.id && it.round_trip >= Some(FAR))
}

pub(crate) fn no_answer(limit: Duration) -> String {
    format!("no answer within {limit:?}")
}

fn encode<T: Serialize>(result: &Result<T, String>) -> Vec<u8> {
    serde_json::to_vec(result).expect("the keys of all maps are texts")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| format!("its answer cannot be read: {error}"))?
}
