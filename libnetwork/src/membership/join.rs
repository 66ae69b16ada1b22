//! The first contact of a host that the members do not reach, and what the other parts know of the [sites](crate::sites).
//!
//! Such a host *knocks*: it opens a channel to a member, which proves the gossip key, and sends its attestation. The member returns some
//! of those that it has. Both then have each other as peers of WireGuard, until the table of the keys takes over.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use networkdb::internal::identity::Attestation;
use networkdb::internal::node::{MemberState, MemberStatus, Peer};
use networkdb::internal::{NetworkDb, NodeTag};
use overlay_sync::relay::{self, Number};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Membership;
use super::keys::{KEYS, Revocations};
use crate::peers::Statement;
use crate::sites::{Neighbour, Site};
use crate::tables::table;

/// Limits on the attestations in an answer, and on those of all knocks that a host holds.
const SENT_MAX: usize = 16;
const INTRODUCED_MAX: usize = 1_024;

/// Time for which an attestation of a knock counts.
const INTRODUCTION_TIME: Duration = Duration::from_secs(60);

/// Pause between two looks for a new peer of the device, and their number.
const PAUSE: Duration = Duration::from_millis(20);
const LOOKS: u32 = 150;

/// A request that does not need a member as its sender. Released agents must understand it.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Returns a [`JoinResponse`].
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
pub struct JoinResponse {
    /// Gossip address of the member.
    pub address: SocketAddr,
    /// Source address of the request.
    pub source: IpAddr,
    /// The member has reached the host at its gossip address; `None` if it has not tried.
    pub is_reached: Option<bool>,
    /// The members that could not reach a host with an inner address, if there are any.
    pub unable: Option<String>,
    attestations: Vec<Vec<u8>>,
}

/// The sites, as the task for the keys has last found them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct View {
    /// This host.
    pub own: Option<Site>,
    /// The number that this host must take with its inner address, because another one has its present one.
    pub next_number: Option<Number>,
    /// The peers of the device.
    pub peers: Vec<Neighbour>,
    pub(super) attestation: Vec<u8>,
}

/// State that the task for the keys shares.
#[derive(Debug, Default)]
pub(super) struct Sites {
    /// The site that the agent has set.
    pub(super) own: watch::Sender<Option<Site>>,
    pub(super) view: watch::Sender<View>,
    /// The device stays as it is.
    pub(super) is_held: AtomicBool,
    introduced: Mutex<BTreeMap<NodeTag, Introduction>>,
}

/// An attestation that stands for the record of its host.
#[derive(Debug)]
struct Introduction {
    value: Vec<u8>,
    /// The record that it replaces. It ends with the next one.
    replaced: Option<Vec<u8>>,
    /// Uptime at its first use.
    since: Option<Duration>,
}

impl Membership {
    /// Sets the site that this host publishes. Its number is a wish, unless its address is made from it.
    pub fn set_site(&self, site: Site) {
        let site = Some(site);
        let own = &self.0.sites.own;
        own.send_if_modified(|held| std::mem::replace(held, site) != *held);
    }

    /// Keeps the WireGuard device as it is, or ends that. The handshake of a copy of another host would take the tunnels of that one.
    pub fn hold_device(&self, is_held: bool) {
        if self.0.sites.is_held.swap(is_held, Ordering::Relaxed) != is_held {
            self.0.sites.own.send_modify(|_| ());
        }
    }

    /// Returns the sites, now and after each change.
    #[must_use]
    pub fn sites(&self) -> watch::Receiver<View> {
        self.0.sites.view.subscribe()
    }

    /// Returns the addresses at which a new host can join, those of this host and of live ones first.
    #[must_use]
    pub fn join_addresses(&self) -> Vec<SocketAddr> {
        let mut view = self.sites().borrow().clone();
        view.peers.sort_by_key(|it| !it.is_up);
        let others = view.peers.iter().filter_map(|it| it.site.as_ref());
        view.own
            .iter()
            .chain(others)
            .flat_map(Site::join_addresses)
            .collect()
    }

    pub(crate) fn site(&self) -> Option<Site> {
        self.0.sites.own.borrow().clone()
    }

    /// Returns true if this host has an inner address.
    #[must_use]
    pub fn is_inner(&self) -> bool {
        self.0
            .sites
            .own
            .borrow()
            .as_ref()
            .is_some_and(|it| it.is_inner)
    }

    /// Returns the knock of this host; `None` until it has signed its site.
    #[must_use]
    pub fn knock(&self) -> Option<JoinRequest> {
        let view = self.0.sites.view.borrow();
        view.own.is_some().then(|| JoinRequest {
            attestation: view.attestation.clone(),
            address: self.0.node.advertised_addr(),
        })
    }

    /// Answers a request from an address, in JSON.
    pub async fn answer(&self, request: Request, source: IpAddr) -> Vec<u8> {
        let answer = match request {
            Request::Join(request) => serde_json::to_vec(&self.answer_join(request, source).await),
            Request::Answers(tag) => {
                serde_json::to_vec(&Ok::<_, String>(answers(&self.0.node, NodeTag(tag)).await))
            }
        };
        answer.expect("numbers and addresses are JSON")
    }

    /// Answers a join request. A host with an inner address is a peer of the device when this returns.
    async fn answer_join(
        &self,
        knock: JoinRequest,
        source: IpAddr,
    ) -> Result<JoinResponse, String> {
        let db = &self.0.node;
        let (tag, statement) = self.verify(&knock.attestation)?;
        let site = statement.site.ok_or("the request has no site")?;
        let members = db.members().await.map_err(|it| it.to_string())?;
        let (view, address) = (self.0.sites.view.borrow().clone(), db.advertised_addr());
        let is_translated =
            source != knock.address.ip() && address.is_ipv4() == knock.address.is_ipv4();
        let is_reached = match is_translated && !site.is_inner {
            true => Some(
                db.open_channel_outside(knock.address, Some(tag))
                    .await
                    .is_ok(),
            ),
            false => None,
        };
        if site.is_inner && view.own.is_some() && tag != db.id().tag() {
            self.introduce(tag, knock.attestation);
            self.await_peer(knock.address.ip()).await;
        }
        let mut peers: Vec<&Neighbour> = view.peers.iter().filter(|it| it.tag != tag).collect();
        peers.sort_by_key(|peer| {
            let of_peer = peer
                .site
                .as_ref()
                .map(|it| (it.number != site.number, !peer.is_up, it.is_inner));
            of_peer.unwrap_or((true, true, true))
        });
        let records = peers
            .iter()
            .filter_map(|it| table(db, KEYS).get(&it.tag.to_string()).ok()?);
        let own = view.own.is_some().then(|| view.attestation.clone());
        let others = members.iter().filter(|it| it.id.tag() != tag);
        let needs_peers = site.is_inner
            || is_reached == Some(false)
            || address.is_ipv4() != knock.address.is_ipv4();
        Ok(JoinResponse {
            address,
            source,
            is_reached,
            unable: self.unable(others, &view),
            attestations: own
                .into_iter()
                .chain(records.map(|it| it.value))
                .take(if needs_peers { SENT_MAX } else { 0 })
                .collect(),
        })
    }

    /// Makes the hosts of an answer peers of the device. Returns their numbers.
    pub fn accept_welcome(&self, welcome: &JoinResponse) -> Vec<Number> {
        let mut numbers = Vec::new();
        for value in welcome.attestations.iter().take(SENT_MAX) {
            if let Ok((tag, statement)) = self.verify(value)
                && tag != self.0.node.id().tag()
            {
                self.introduce(tag, value.clone());
                numbers.extend(statement.site.map(|it| it.number));
            }
        }
        numbers
    }

    /// Returns the attestations of knocks that still stand for the records of their hosts.
    pub(super) fn introductions(&self, uptime: Duration) -> Vec<(NodeTag, Vec<u8>)> {
        let mut all = self.0.sites.introduced.lock();
        all.retain(|tag, it| {
            let age = uptime.saturating_sub(*it.since.get_or_insert(uptime));
            age < INTRODUCTION_TIME && self.record_of(*tag) == it.replaced
        });
        all.iter()
            .map(|(tag, it)| (*tag, it.value.clone()))
            .collect()
    }

    /// Lists the live members without a site, if there are any.
    pub(super) fn unable<'a>(
        &self,
        members: impl Iterator<Item = &'a MemberStatus>,
        view: &View,
    ) -> Option<String> {
        let has_site = |tag: NodeTag| match tag == self.0.node.id().tag() {
            true => view.own.is_some(),
            false => view
                .peers
                .iter()
                .any(|it| it.tag == tag && it.site.is_some()),
        };
        let unable = members.filter(|it| it.state == MemberState::Alive && !has_site(it.id.tag()));
        let named = unable.filter_map(|it| Some(it.addr?.ip().to_string()));
        let named: Vec<String> = named.take(SENT_MAX).collect();
        (!named.is_empty()).then(|| named.join(", "))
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
        let (replaced, mut all) = (self.record_of(tag), self.0.sites.introduced.lock());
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
            self.0.sites.own.send_modify(|_| ());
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

/// Sends a request to any member at an address, outside of WireGuard. The caller limits the time.
pub(super) async fn send<T: DeserializeOwned>(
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

/// Only an inner address counts. At another one, a host that has just got its inner address would answer itself.
async fn answers(db: &NetworkDb, tag: NodeTag) -> bool {
    let members = db.members().await.unwrap_or_default();
    let member = members
        .iter()
        .find(|it| it.id.tag() == tag && it.id != *db.id() && it.round_trip.is_some());
    match member
        .and_then(|it| {
            Some(Peer {
                id: it.id.clone(),
                addr: it.addr?,
            })
        })
        .filter(|it| relay::is_inner(it.addr.ip()))
    {
        Some(peer) => db.open_channel(&peer).await.is_ok(),
        None => false,
    }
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
        assert!(!answers(&asked, moving.id().tag()).await);
    }
}
