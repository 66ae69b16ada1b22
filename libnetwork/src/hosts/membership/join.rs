//! The request with which a host looks for members, and learns whether the members can reach it.
//!
//! A *join request* bypasses the tunnels. The host opens a channel to an address, and thereby proves that it has the
//! gossip key. It then sends its attestation (its signed keys and addresses). The member tries to connect back, and
//! returns the result together with some attestations. If either host needs the tunnels, each adds the other as a
//! WireGuard peer, until the table of the keys has their records.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::{OptionFuture, select_ok};
use networkdb::internal::node::Peer;
use networkdb::internal::{LamportTime, Node, NodeTag};
use overlay_sync::relay::{self, Number};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Membership;
use super::introductions::{Origin, timed_record_of, verify};
use super::keys::Revocations;
use super::map::HostMap;
use super::removal::REMOVED;
use crate::hosts::sites::Neighbour;

/// The answer to a host that may be a member, but has no data path.
const NO_SITE: &str = "the request has no site";

/// Timeout for the answer to a join request. It includes the time in which the member tries to connect back.
const REQUEST_MAX: Duration = Duration::from_secs(10);

/// Timeout of the startup check that finds out whether this host is a clone of a running host.
const COPY_MAX: Duration = Duration::from_secs(3);

/// Limit on the attestations in an answer.
const SENT_MAX: usize = 16;

/// Interval between two checks whether the device has a new peer.
const PAUSE: Duration = Duration::from_millis(20);
/// Limit on the checks for a new peer.
const LOOKS: u32 = 150;

/// A request whose sender need not be a member. Agents of the last release must be able to read it.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Returns how the member sees the sender, and some of its peers.
    #[serde(rename = "knock")]
    Join(JoinRequest),
    /// Asks whether the member with this tag accepts a connection at an inner address. The answer is a boolean.
    Answers(u64),
}

/// The request of a host that looks for a way into the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct JoinRequest {
    attestation: Vec<u8>,
    /// The sender's gossip address.
    address: SocketAddr,
    /// The address to which the sender has sent the request.
    called: Option<IpAddr>,
    /// The sender's gossip address belongs to a NAT router, whose address may have changed.
    is_translated: bool,
    /// The tags of the hosts that the sender keeps out, because a person has removed them.
    removed: Vec<u64>,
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
    /// A list of the members that would be unable to reach a host with an inner address. `None` if there are no such
    /// members.
    pub(super) unable: Option<String>,
    attestations: Vec<Vec<u8>>,
    /// The member has reached the host at the source address.
    pub(super) is_reached_at_source: bool,
    /// The cluster has an encrypted network, or encrypts new networks.
    pub(super) encrypts: bool,
    /// The member's device has not added the host as a peer.
    pub(super) lacks_peer: bool,
    /// For each attestation, by tag, the time of the member's copy of its record.
    times: BTreeMap<u64, LamportTime>,
}

/// A response, with all that the host has found out about it.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    /// The address to which the request went.
    pub(super) at: SocketAddr,
    pub(super) response: JoinResponse,
    /// The site numbers of the hosts in the response.
    pub(super) numbers: Vec<Number>,
    /// True if the member has answered at `at`, but does not answer this host at the member's own gossip address.
    pub(super) is_astray: bool,
}

/// Why a join request has no response.
#[derive(Debug)]
pub(super) struct NoAnswer {
    pub(super) reason: String,
    /// True if the address belongs to a node with other keys, or to a node of another cluster.
    pub(super) is_refused: bool,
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

    /// Answers a join request. If either host needs the tunnels, the sender is a peer of the device when this returns.
    async fn answer_join(
        &self,
        request: JoinRequest,
        source: IpAddr,
    ) -> Result<JoinResponse, String> {
        let db = &self.0.node;
        let address = self.0.node.advertised_addr();
        let (tag, statement) = verify(db, &request.attestation)?;
        let site = statement.site.ok_or(NO_SITE)?;
        if tag == db.id().tag() {
            return Err("it is this host".to_owned());
        }
        let map = self.map();
        let is_known = |ip| {
            map.site()
                .is_none_or(|it| it.addresses.contains(ip) || it.further.contains(ip))
        };
        if let Some(&ip) = request
            .called
            .as_ref()
            .filter(|it| !it.is_loopback() && !is_known(it))
        {
            self.note(move |it| it.own.called_at = Some(ip));
        }
        let has_version = address.is_ipv4() == request.address.is_ipv4();
        let is_tunnelled = map.site().is_some_and(|it| it.is_inner || site.is_inner);
        if (is_tunnelled || was_hidden(&map, tag)) && has_version {
            let origin = match request.removed.contains(&db.id().tag().0) {
                true => Origin::Remover,
                false => Origin::Request(source),
            };
            let host = (tag, request.address.ip());
            self.note(move |it| it.introduce(host, request.attestation, origin));
        }
        let at_source = SocketAddr::new(source, request.address.port());
        let is_elsewhere = source != request.address.ip();
        let (is_reached, is_reached_at_source, has_peer) = tokio::join!(
            biased;
            OptionFuture::from((has_version && !site.has_inner_address()).then(|| reaches(db, request.address, tag))),
            OptionFuture::from((request.is_translated && is_elsewhere).then(|| reaches(db, at_source, tag))),
            OptionFuture::from((is_tunnelled && has_version).then(|| self.await_peer(request.address.ip()))),
        );
        let is_reached = is_reached.flatten();
        let needs_peers =
            !map.is_up_by_tag(tag) && (is_tunnelled || is_reached == Some(false) || !has_version);
        let peers = match needs_peers {
            true => peers_for(&map, tag, site.number),
            false => Vec::new(),
        };
        let records = peers.iter().filter_map(|it| {
            let (time, value) = timed_record_of(db, it.tag)?;
            Some(((it.tag.0, time), value))
        });
        let (times, records): (_, Vec<_>) = records.take(SENT_MAX).unzip();
        let own = map.site().map(|_| self.map().own.attestation.clone());
        let has_encrypted_network = self.known_networks().iter().any(|it| it.options.encrypted);
        Ok(JoinResponse {
            address,
            source,
            is_reached,
            unable: map.without_site(|it| it != tag),
            attestations: own.into_iter().chain(records).take(SENT_MAX).collect(),
            is_reached_at_source: is_reached_at_source == Some(Some(true)),
            encrypts: has_encrypted_network || self.expects_encrypted_networks(),
            lacks_peer: has_peer != Some(true),
            times,
        })
    }

    /// Returns true if the member with `tag` accepts a connection at an inner address. A host asks this about its own
    /// tag, to learn whether it is a clone.
    ///
    /// Other addresses are not tried. If the asking host has just moved to an inner address, it would itself accept the
    /// connection at its old address, and would mistake itself for a clone.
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

    /// Sends a join request to an address. If either host needs the tunnels, the hosts in the response become peers of
    /// the device.
    pub(super) async fn request_to_join(
        &self,
        at: SocketAddr,
        is_translated: bool,
    ) -> Result<Answer, NoAnswer> {
        let db = &self.0.node;
        let address = self.0.node.advertised_addr();
        let request = Request::Join(JoinRequest {
            attestation: self.map().own.attestation.clone(),
            address,
            called: Some(at.ip()),
            is_translated,
            removed: Revocations::read(db).returnable().map(|it| it.0).collect(),
        });
        let response = timeout(REQUEST_MAX, send(db, at, &request)).await;
        let response: Result<JoinResponse, String> = response.map_err(NoAnswer::failed)??;
        match response.as_ref().map_err(String::as_str) {
            Ok(_) | Err(NO_SITE) => self.note_reception(false),
            Err(REMOVED) => self.note_reception(true),
            Err(_) => {}
        }
        let response = response.map_err(NoAnswer::failed)?;
        let verified = response
            .attestations
            .iter()
            .take(SENT_MAX)
            .filter_map(|value| {
                let (tag, statement) = verify(db, value).ok().filter(|it| it.0 != db.id().tag())?;
                Some((
                    tag,
                    statement.wireguard?.endpoint.ip(),
                    statement.site?,
                    value,
                ))
            });
        let (verified, map): (Vec<_>, _) = (verified.collect(), self.map());
        let member = verified.first().filter(|it| it.1 == response.address.ip());
        let is_tunnelled =
            map.needs_tunnels() || member.is_some_and(|it| it.2.is_inner || was_hidden(&map, it.0));
        for (tag, ip, _, value) in verified.iter().filter(|_| is_tunnelled) {
            let origin = if *ip == response.address.ip() {
                Origin::Response
            } else {
                Origin::Hearsay(response.times.get(&tag.0).copied())
            };
            let (host, value) = ((*tag, *ip), (*value).clone());
            self.note(move |it| it.introduce(host, value, origin));
        }
        let is_other = at != response.address && address.is_ipv4() == response.address.is_ipv4();
        let is_astray = match member.filter(|it| is_other && !it.2.is_inner && !self.is_inner()) {
            Some((tag, ..)) => reaches(db, response.address, *tag).await == Some(false),
            None => false,
        };
        let numbers = verified.iter().map(|it| it.2.number).collect();
        Ok(Answer {
            at,
            response,
            numbers,
            is_astray,
        })
    }

    /// Waits briefly until the device has added a peer. Until then the device drops the peer's handshake, and the peer
    /// retries only after 5 s.
    async fn await_peer(&self, address: IpAddr) -> bool {
        for _ in 0..LOOKS {
            if self
                .map()
                .own
                .device()
                .is_some_and(|it| it.has_peer(address))
            {
                return true;
            }
            sleep(PAUSE).await;
        }
        false
    }
}

impl NoAnswer {
    fn failed(error: impl ToString) -> Self {
        Self {
            reason: error.to_string(),
            is_refused: false,
        }
    }
}

/// Returns true if the last known attestation of a host says that the host is reachable only through the tunnels.
///
/// That attestation may be outdated, and the host may have stopped listening inside the tunnels. Gossip then cannot
/// deliver the host's new attestation, so callers must take it from a join request or from the answer to one.
fn was_hidden(map: &HostMap, host: NodeTag) -> bool {
    map.entries.get(&host).is_some_and(|it| it.is_hidden())
}

/// Returns the peers in the order in which a joining host needs them: first a peer with the same site number, then live
/// and reachable peers.
fn peers_for(map: &HostMap, host: NodeTag, number: Number) -> Vec<&Neighbour> {
    let mut peers: Vec<&Neighbour> = map
        .neighbours()
        .iter()
        .filter(|it| it.tag != host)
        .collect();
    peers.sort_by_key(|peer| {
        let of_peer = peer
            .site
            .as_ref()
            .map(|it| (it.number != number, !peer.is_up, it.is_inner));
        of_peer.unwrap_or((true, true, true))
    });
    peers
}

/// Returns whether a node accepts a connection at an address. Returns `None` if its machine accepts the connection, but
/// the node answers too slowly.
async fn reaches(db: &Node, address: SocketAddr, node: NodeTag) -> Option<bool> {
    match db.open_channel_outside(address, Some(node)).await {
        Ok(_) => Some(true),
        Err(error) => (error.is_unconnected() || error.is_refused()).then_some(false),
    }
}

/// Returns true if this host is a clone, that is, if one of `members` reaches a process with this node's key inside the
/// tunnels. That process cannot be this one, because this process has no sockets inside the tunnels yet.
///
/// A clone has the same inner address as its original, so it cannot call the original directly and must ask members.
pub(super) async fn is_copy(db: &Node, members: &[SocketAddr]) -> bool {
    let ask = async {
        let request = Request::Answers(db.id().tag().0);
        let request = &request;
        let ask = |at| async move { send(db, at, request).await?.map_err(NoAnswer::failed) };
        let asked = members.iter().map(|it| Box::pin(ask(*it)));
        !members.is_empty() && select_ok(asked).await.is_ok_and(|(answers, _)| answers)
    };
    timeout(COPY_MAX, ask).await == Ok(true)
}

/// Sends a request to any member at an address, outside of WireGuard. The caller limits the time. The inner error is
/// the refusal of the member.
async fn send<T: DeserializeOwned>(
    db: &Node,
    addr: SocketAddr,
    request: &Request,
) -> Result<Result<T, String>, NoAnswer> {
    let body = serde_json::to_vec(request).expect("a request has no maps");
    let sent = async {
        db.open_channel_outside(addr, None)
            .await?
            .request(&body)
            .await
    };
    let (answer, _) = sent.await.map_err(|error| NoAnswer {
        reason: error.to_string(),
        is_refused: error.is_refused(),
    })?;
    serde_json::from_slice(&answer).map_err(NoAnswer::failed)
}

#[cfg(test)]
mod tests {
    use networkdb::test::Cluster;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn host_that_answers_at_its_outer_address_is_no_copy_of_itself() {
        let cluster = Cluster::new(1);
        let asked = cluster.start_agent("a").await.into_node();
        let moving = cluster.start_agent("b").await.into_node();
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
        let definitions = crate::store::Definitions::open(&asked).await.unwrap();
        assert!(!definitions.membership.answers(moving.id().tag()).await);
    }
}
