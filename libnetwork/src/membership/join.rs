//! The first contact of a host that the members do not reach.
//!
//! Such a host sends a *join request*: it opens a channel to a member, which proves the gossip key, and sends its attestation. The member
//! returns some of those that it has. Both then have each other as peers of WireGuard, until the table of the keys takes over.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use networkdb::internal::identity::Attestation;
use networkdb::internal::node::Peer;
use networkdb::internal::{NetworkDb, NodeTag};
use overlay_sync::relay::{self, Number};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Membership;
use super::keys::{KEYS, Revocations};
use crate::peers::Statement;
use crate::sites::Neighbour;
use crate::tables::table;

/// Time for the answer to a join request, in which the member tries to connect back.
const REQUEST_MAX: Duration = Duration::from_secs(10);

/// Time in which a host that starts learns whether it is a copy.
const COPY_MAX: Duration = Duration::from_secs(3);

/// Longest wait for the addresses of a seed.
const LOOKUP_MAX: Duration = Duration::from_secs(2);

/// Limits on the attestations in an answer, and on those of all join requests that a host holds.
const SENT_MAX: usize = 16;
const INTRODUCED_MAX: usize = 1_024;

/// Time for which an attestation of a join request counts.
const INTRODUCTION_TIME: Duration = Duration::from_secs(60);

/// Pause between two looks for a new peer of the device, and their number.
const PAUSE: Duration = Duration::from_millis(20);
const LOOKS: u32 = 150;

/// A request that does not need a member as its sender. Released agents must understand it.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Returns how the member sees the sender, and some of its peers.
    #[serde(rename = "knock")]
    Join(JoinRequest),
    /// Returns true if the member with this tag accepts a connection at an inner address.
    Answers(u64),
}

/// The request of a host that looks for a way into the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct JoinRequest {
    attestation: Vec<u8>,
    /// Its gossip address.
    address: SocketAddr,
}

/// The answer of a member.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct JoinResponse {
    /// Gossip address of the member.
    pub(super) address: SocketAddr,
    /// Source address of the request.
    pub(super) source: IpAddr,
    /// The member has reached the host at its gossip address; `None` if it has not tried.
    pub(super) is_reached: Option<bool>,
    /// The members that could not reach a host with an inner address, if there are any.
    pub(super) unable: Option<String>,
    attestations: Vec<Vec<u8>>,
}

/// The attestations of join requests and of their answers.
pub(super) type Introductions = BTreeMap<NodeTag, Introduction>;

/// An attestation that stands for the record of its host.
#[derive(Debug)]
pub(super) struct Introduction {
    value: Vec<u8>,
    /// The record that it replaces. It ends with the next one.
    replaced: Option<Vec<u8>>,
    /// Uptime at its first use.
    since: Option<Duration>,
}

impl Membership {
    /// Answers a request from an address, in JSON.
    pub async fn answer(&self, request: Request, source: IpAddr) -> Vec<u8> {
        let answer = match request {
            Request::Join(request) => serde_json::to_vec(&self.answer_join(request, source).await),
            Request::Answers(tag) => {
                serde_json::to_vec(&Ok::<_, String>(self.answers(NodeTag(tag)).await))
            }
        };
        answer.expect("numbers and addresses are JSON")
    }

    /// Answers a join request. A host with an inner address is a peer of the device when this returns.
    async fn answer_join(
        &self,
        request: JoinRequest,
        source: IpAddr,
    ) -> Result<JoinResponse, String> {
        let (db, address) = (&self.0.node, self.0.node.advertised_addr());
        let (tag, statement) = self.verify(&request.attestation)?;
        let site = statement.site.ok_or("the request has no site")?;
        let (map, own) = (self.map(), self.0.signed.lock().value.clone());
        let has_version = address.is_ipv4() == request.address.is_ipv4();
        let is_reached = match source != request.address.ip() && has_version && !site.is_inner {
            true => Some(
                db.open_channel_outside(request.address, Some(tag))
                    .await
                    .is_ok(),
            ),
            false => None,
        };
        if site.is_inner && map.site().is_some() && tag != db.id().tag() {
            self.introduce(tag, request.attestation);
            self.await_peer(request.address.ip()).await;
        }
        let mut peers: Vec<&Neighbour> =
            map.neighbours().iter().filter(|it| it.tag != tag).collect();
        peers.sort_by_key(|peer| {
            let of_peer = peer
                .site
                .as_ref()
                .map(|it| (it.number != site.number, !peer.is_up, it.is_inner));
            of_peer.unwrap_or((true, true, true))
        });
        let records = peers.iter().filter_map(|it| self.record_of(it.tag));
        let needs_peers = site.is_inner || is_reached == Some(false) || !has_version;
        let attestations = map.site().map(|_| own).into_iter().chain(records);
        Ok(JoinResponse {
            address,
            source,
            is_reached,
            unable: map.without_site(Some(tag)),
            attestations: attestations
                .take(if needs_peers { SENT_MAX } else { 0 })
                .collect(),
        })
    }

    /// Only an inner address counts. At another one, a host that has just got its inner address would answer itself.
    async fn answers(&self, tag: NodeTag) -> bool {
        let map = self.map();
        let member = map
            .others()
            .find(|it| it.id().is_some_and(|it| it.tag() == tag) && it.round_trip().is_some());
        let peer = member.and_then(|it| {
            Some(Peer {
                id: it.id()?.clone(),
                addr: it.address()?,
            })
        });
        match peer.filter(|it| relay::is_inner(it.addr.ip())) {
            Some(peer) => self.0.node.open_channel(&peer).await.is_ok(),
            None => false,
        }
    }

    /// Sends a join request to the member at an address.
    pub(super) async fn request_to_join(
        &self,
        member: SocketAddr,
        attestation: Vec<u8>,
    ) -> Result<JoinResponse, String> {
        let (db, address) = (&self.0.node, self.0.node.advertised_addr());
        let request = Request::Join(JoinRequest {
            attestation,
            address,
        });
        let answer = timeout(REQUEST_MAX, send(db, member, &request)).await;
        answer.map_err(|_| format!("no answer within {REQUEST_MAX:?}"))?
    }

    /// Returns the numbers of the hosts in an answer. If this host has an inner address, they become peers of the device.
    pub(super) fn accept(&self, response: &JoinResponse) -> Vec<Number> {
        let mut numbers = Vec::new();
        for value in response.attestations.iter().take(SENT_MAX) {
            if let Ok((tag, statement)) = self.verify(value)
                && tag != self.0.node.id().tag()
            {
                numbers.extend(statement.site.map(|it| it.number));
                if self.is_inner() {
                    self.introduce(tag, value.clone());
                }
            }
        }
        numbers
    }

    /// Returns the attestations of join requests that still stand for the records of their hosts.
    pub(super) fn introductions(&self, uptime: Duration) -> Vec<(NodeTag, Vec<u8>)> {
        let mut all = self.0.introduced.lock();
        all.retain(|tag, it| {
            let age = uptime.saturating_sub(*it.since.get_or_insert(uptime));
            age < INTRODUCTION_TIME && self.record_of(*tag) == it.replaced
        });
        all.iter()
            .map(|(tag, it)| (*tag, it.value.clone()))
            .collect()
    }

    /// Decodes an attestation of a host that has a gossip key of this one, and was not removed.
    fn verify(&self, value: &[u8]) -> Result<(NodeTag, Statement), &'static str> {
        let db = &self.0.node;
        let attestation = Attestation::decode(value, &db.protocol().cluster);
        let attestation = attestation.ok_or("its signature is wrong")?;
        let keyring = db.keyring().borrow().clone();
        if !keyring.is_some_and(|ring| ring.keys().any(|key| attestation.proves(key))) {
            return Err("it has no gossip key of the member");
        }
        if Revocations::read(db).has_tag(attestation.tag()) {
            return Err("it was removed from the cluster for good");
        }
        let statement = serde_json::from_slice(attestation.statement());
        Ok((
            attestation.tag(),
            statement.map_err(|_| "its statement cannot be read")?,
        ))
    }

    fn introduce(&self, tag: NodeTag, value: Vec<u8>) {
        let (replaced, mut all) = (self.record_of(tag), self.0.introduced.lock());
        if all.len() < INTRODUCED_MAX || all.contains_key(&tag) {
            let since = None;
            all.insert(
                tag,
                Introduction {
                    value,
                    replaced,
                    since,
                },
            );
            self.0.wake.notify_one();
        }
    }

    fn record_of(&self, tag: NodeTag) -> Option<Vec<u8>> {
        Some(table(&self.0.node, KEYS).get(&tag.to_string()).ok()??.value)
    }

    /// Waits some time until the device has a peer. It would drop that one's first handshake, and the next one takes 5 s.
    async fn await_peer(&self, address: IpAddr) {
        for _ in 0..LOOKS {
            if self.device().is_none_or(|it| it.has_peer(address)) {
                return;
            }
            sleep(PAUSE).await;
        }
    }
}

/// Returns true if one of some members or of the seeds reaches a process with the key of this one, which has no sockets inside the tunnels
/// yet. The node cannot notice that, because a copy has the same inner address.
pub(super) async fn is_copy(
    db: &NetworkDb,
    mut members: Vec<SocketAddr>,
    seeds: &[String],
) -> bool {
    let ask = async {
        members.extend(look_up(db, seeds).await);
        let request = Request::Answers(db.id().tag().0);
        let asked = members.iter().map(|it| Box::pin(send(db, *it, &request)));
        !members.is_empty() && select_ok(asked).await.is_ok_and(|(answers, _)| answers)
    };
    timeout(COPY_MAX, ask).await == Ok(true)
}

/// Returns the addresses of the seeds. The node reports those that do not resolve.
pub(super) async fn look_up(db: &NetworkDb, seeds: &[String]) -> Vec<SocketAddr> {
    let lookups = seeds
        .iter()
        .map(|it| timeout(LOOKUP_MAX, db.resolve_member(it)));
    join_all(lookups)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .flatten()
        .collect()
}

/// Sends a request to any member at an address, outside of WireGuard. The caller limits the time.
async fn send<T: DeserializeOwned>(
    db: &NetworkDb,
    addr: SocketAddr,
    request: &Request,
) -> Result<T, String> {
    let body = serde_json::to_vec(request).expect("a request has no maps");
    let sent = async {
        db.open_channel_outside(addr, None)
            .await?
            .request(&body)
            .await
    };
    let (answer, _) = sent.await.map_err(|it| it.to_string())?;
    serde_json::from_slice(&answer)
        .map_err(|error| format!("its answer cannot be read: {error}"))?
}

#[cfg(test)]
mod tests {
    use networkdb::test::Cluster;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn host_that_answers_at_its_outer_address_is_no_copy_of_itself() {
        let cluster = Cluster::new(1);
        let asked = cluster.start("a").await.into_node();
        let moving = cluster.start("b").await.into_node();
        sleep(Duration::from_secs(30)).await;
        let members = asked.members().await.unwrap();
        let member = members.iter().find(|it| it.id == *moving.id()).unwrap();
        assert!(member.round_trip.is_some());
        asked
            .open_channel(&Peer {
                id: member.id.clone(),
                addr: member.addr.unwrap(),
            })
            .await
            .unwrap();
        let definitions = crate::cluster::Definitions::open(&asked).await.unwrap();
        assert!(!definitions.membership.answers(moving.id().tag()).await);
    }
}
