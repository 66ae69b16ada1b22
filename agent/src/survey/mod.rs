//! Asks all hosts for their containers and findings, when a command or the page needs them.
//!
//! Hosts do not replicate the networks that they are not in. So each one describes itself (`report`), over a channel of the
//! database (`peers`), and `merge` makes one cluster of the answers. Nothing runs while no client asks.

mod common;
mod merge;
mod peers;
mod report;

use std::sync::Arc;
use std::time::Duration;

use agent::api::cluster::Cluster;
use futures_util::future::join_all;
use libnetwork::cluster;
use libnetwork::hosts::Host;
use networkdb::NodeId;
use networkdb::internal::keyring::KeyId;
use networkdb::internal::node::{ChannelRequest, Closed, Peer};
use networkdb::internal::tasks;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::merge::Answer;
use self::peers::{Reports, request};
pub(crate) use self::report::Report;
use crate::check::{Probe, Prober};
use crate::containers::HostEndpoints;
use crate::encryption::Question;
use crate::findings::{DataPathSource, Monitor};
use crate::{directory, keys};

/// Time for the answer of a host, and for one that first makes the checks that take long.
const ANSWER_MAX: Duration = Duration::from_secs(3);
const FULL_MAX: Duration = Duration::from_secs(15);

/// The same for one step of a change. A client waits a minute for all steps.
const STEP_MAX: Duration = Duration::from_secs(12);

/// The same for a host that seems to be down or old. It answers if only UDP is blocked, or if it has just started.
const UNLIKELY_MAX: Duration = Duration::from_millis(500);

/// Number of requests of other hosts that are served at once. Further ones wait.
const SERVED_MAX: usize = 64;

/// A request of one agent to another, in JSON. So is its result.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Request {
    Report { is_full: bool },
    Probe(Probe),
    Encryption(Question),
    Keys(keys::Step),
}

/// Asks other hosts, and answers them. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Survey {
    host: HostEndpoints,
    monitor: Monitor,
    prober: Prober,
    reports: Reports,
}

/// Options of a survey.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Depth {
    /// Each host first makes the checks that take long.
    pub(crate) is_full: bool,
    /// After this time, the previous answer of a slow host is used.
    pub(crate) wait: Option<Duration>,
}

impl Survey {
    /// Adds the task that answers other hosts to `parts`.
    pub(crate) fn start(
        host: &HostEndpoints,
        monitor: &Monitor,
        source: Option<DataPathSource>,
        parts: &mut JoinSet<()>,
    ) -> Self {
        let survey = Self {
            host: host.clone(),
            monitor: monitor.clone(),
            prober: Prober::new(host, source),
            reports: Reports::default(),
        };
        parts.spawn(tasks::named("host-requests", survey.clone().serve()));
        survey
    }

    /// Answers the requests of other hosts, until the node stops.
    async fn serve(self) {
        let Ok(mut requests) = self.host.db.accept_requests().await else {
            return;
        };
        let slots = Arc::new(Semaphore::new(SERVED_MAX));
        while let Some(request) = requests.recv().await
            && let Ok(slot) = Arc::clone(&slots).acquire_owned().await
        {
            let survey = self.clone();
            tasks::spawn_request(async move {
                survey.respond(request).await;
                drop(slot);
            });
        }
    }

    async fn respond(&self, request: ChannelRequest) {
        let response = match serde_json::from_slice(&request.body) {
            Ok(known) => self.answer(known, request.key).await,
            Err(_) => encode::<()>(&Err("its version does not know the request".to_owned())),
        };
        request.respond(response.into());
    }

    /// Answers a request that has arrived under a gossip key, or one of this host.
    async fn answer(&self, request: Request, key: Option<KeyId>) -> Vec<u8> {
        match request {
            Request::Report { is_full } => {
                encode(&Report::read(&self.host, &self.monitor, is_full).await)
            }
            Request::Probe(probe) => self.prober.answer(probe).await,
            Request::Encryption(question) => encode(&question.answer(&self.host).await),
            Request::Keys(step) => encode(&self.host.keys.apply(step, key).await),
        }
    }

    /// Sends a request to a host, which can be this one.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        node: &str,
        asked: Request,
    ) -> Result<T, String> {
        let db = &self.host.db;
        if node == db.id().as_str() {
            return decode(&self.answer(asked, None).await);
        }
        let members = db.members().await.map_err(|it| it.to_string())?;
        let members = members.into_iter().filter(|it| it.id.as_str() == node);
        // The id of a host that has lost its key belongs to its predecessor, too.
        let member = members.max_by_key(|it| it.epoch);
        let peer = member.and_then(|it| {
            Some(Peer {
                addr: it.addr?,
                id: it.id,
            })
        });
        let peer = peer.ok_or("its address is not known")?;
        Ok(request(db, &peer, None, &asked, FULL_MAX).await?.0)
    }

    /// Sends requests to several nodes at once. This one can be among them.
    pub(crate) async fn ask_each<'a, T: DeserializeOwned>(
        &self,
        requests: Vec<(&'a NodeId, Request)>,
    ) -> Vec<(&'a NodeId, Result<T, String>)> {
        let db = &self.host.db;
        // A node that is closed reaches no one.
        let members = &db.members().await.unwrap_or_default();
        let ask = |node: &'a NodeId, asked| async move {
            if node == db.id() {
                return decode(&self.answer(asked, None).await);
            }
            let addr = members
                .iter()
                .find(|it| it.id == *node)
                .and_then(|it| it.addr);
            let (id, addr) = (node.clone(), addr.ok_or("it is down")?);
            Ok(request(db, &Peer { id, addr }, None, &asked, STEP_MAX)
                .await?
                .0)
        };
        let (nodes, asked): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
        let answers = join_all(nodes.iter().zip(asked).map(|(node, it)| ask(node, it)));
        let answers = answers.await;
        nodes.into_iter().zip(answers).collect()
    }

    /// Asks all hosts at once.
    pub(crate) async fn cluster(&self, depth: Depth) -> Result<Cluster, Closed> {
        let db = &self.host.db;
        let (hosts, members) = (self.host.definitions.hosts().await?, db.members().await?);
        let answers = join_all(hosts.iter().map(async |host| {
            let member = members.binary_search_by(|it| it.id.cmp(&host.id));
            let member = member.ok().map(|at| &members[at]);
            let peer = member.and_then(|it| {
                Some(Peer {
                    addr: it.addr?,
                    id: it.id.clone(),
                })
            });
            let answered = self.report_of(host, peer, depth).await;
            let measured = answered.as_ref().ok().and_then(|it| it.1);
            Answer {
                host: host.into(),
                round_trip: measured.and(member.and_then(|it| it.round_trip).or(measured)),
                report: answered.map(|it| it.0),
            }
        }));
        let (answers, networks) = (answers.await, self.host.definitions.known_networks());
        let directory = directory::update(hosts.into(), &networks);
        let defined = (&networks, &cluster::services(db)[..]);
        Ok(merge::cluster(
            db.id().as_str(),
            answers,
            defined,
            &directory,
        ))
    }

    /// Returns the report of a host, and the round-trip time if it is another one.
    async fn report_of(
        &self,
        host: &Host,
        peer: Option<Peer>,
        Depth { is_full, wait }: Depth,
    ) -> Result<(Arc<Report>, Option<Duration>), String> {
        let db = &self.host.db;
        let limit = match (host.is_up && host.name.is_some(), is_full) {
            (true, true) => FULL_MAX,
            (true, false) => ANSWER_MAX,
            (false, _) => UNLIKELY_MAX,
        };
        if host.id == *db.id() {
            let read = timeout(FULL_MAX, Report::read(&self.host, &self.monitor, is_full)).await;
            let report = read.map_err(|_| peers::no_answer(FULL_MAX))??;
            return Ok((Arc::new(report), None));
        }
        let peer = peer.ok_or("it failed before this agent started")?;
        let (report, round_trip) = match is_full {
            true => peers::report(db, &peer, None, true, limit).await?.0,
            false => self.reports.get(db, peer, limit, wait).await?,
        };
        Ok((report, Some(round_trip)))
    }
}

pub(crate) fn encode<T: Serialize>(result: &Result<T, String>) -> Vec<u8> {
    serde_json::to_vec(result).expect("the keys of all maps are texts")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| format!("its answer cannot be read: {error}"))?
}
