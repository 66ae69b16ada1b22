//! The first contact of a host that the members do not reach, and what the other parts know of the [sites](crate::sites).
//!
//! Such a host *knocks*: it opens a channel to a member, which proves the gossip key, and sends its attestation. The member returns some
//! of those that it has. Both then have each other as peers of WireGuard, until the table of the keys takes over.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use networkdb::internal::NodeTag;
use networkdb::internal::identity::Attestation;
use networkdb::internal::node::{MemberState, MemberStatus};
use overlay_sync::relay::Number;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use super::keys::{KEYS, Revocations};
use super::{Definitions, table};
use crate::peers::Statement;
use crate::sites::{Neighbour, Site};

/// Limits on the attestations in an answer, and on those of all knocks that a host holds.
const SENT_MAX: usize = 16;
const INTRODUCED_MAX: usize = 1_024;

/// Time for which an attestation of a knock counts.
const INTRODUCTION_TIME: Duration = Duration::from_secs(60);

/// Pause between two looks for a new peer of the device, and their number.
const PAUSE: Duration = Duration::from_millis(20);
const LOOKS: u32 = 150;

/// The request of a host that looks for a way into the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Knock {
    attestation: Vec<u8>,
    /// Its gossip address.
    address: SocketAddr,
}

/// The answer of a member.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Welcome {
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

impl Definitions {
    /// Sets the site that this host publishes. Its number is a wish, unless its address is made from it.
    #[doc(hidden)]
    pub fn set_site(&self, site: Site) {
        let site = Some(site);
        let own = &self.sites.own;
        own.send_if_modified(|held| std::mem::replace(held, site) != *held);
    }

    /// Keeps the WireGuard device as it is, or ends that. The handshake of a copy of another host would take the tunnels of that one.
    #[doc(hidden)]
    pub fn hold_device(&self, is_held: bool) {
        if self.sites.is_held.swap(is_held, Ordering::Relaxed) != is_held {
            self.sites.own.send_modify(|_| ());
        }
    }

    /// Returns the sites, now and after each change.
    #[doc(hidden)]
    #[must_use]
    pub fn sites(&self) -> watch::Receiver<View> {
        self.sites.view.subscribe()
    }

    /// Returns true if this host has an inner address.
    #[doc(hidden)]
    #[must_use]
    pub fn is_inner(&self) -> bool {
        self.sites
            .own
            .borrow()
            .as_ref()
            .is_some_and(|it| it.is_inner)
    }

    /// Returns the knock of this host; `None` until it has signed its site.
    #[doc(hidden)]
    #[must_use]
    pub fn knock(&self) -> Option<Knock> {
        let view = self.sites.view.borrow();
        view.own.is_some().then(|| Knock {
            attestation: view.attestation.clone(),
            address: self.node.advertised_addr(),
        })
    }

    /// Answers a knock from an address. A host with an inner address is a peer of the device when this returns.
    #[doc(hidden)]
    pub async fn answer_knock(&self, knock: Knock, source: IpAddr) -> Result<Welcome, String> {
        let db = &self.node;
        let (tag, statement) = self.verify(&knock.attestation)?;
        let site = statement.site.ok_or("the request has no site")?;
        let members = db.members().await.map_err(|it| it.to_string())?;
        let (view, address) = (self.sites.view.borrow().clone(), db.advertised_addr());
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
        Ok(Welcome {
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
    #[doc(hidden)]
    pub fn accept_welcome(&self, welcome: &Welcome) -> Vec<Number> {
        let mut numbers = Vec::new();
        for value in welcome.attestations.iter().take(SENT_MAX) {
            if let Ok((tag, statement)) = self.verify(value)
                && tag != self.node.id().tag()
            {
                self.introduce(tag, value.clone());
                numbers.extend(statement.site.map(|it| it.number));
            }
        }
        numbers
    }

    /// Returns the attestations of knocks that still stand for the records of their hosts.
    pub(super) fn introductions(&self, uptime: Duration) -> Vec<(NodeTag, Vec<u8>)> {
        let mut all = self.sites.introduced.lock();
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
        let has_site = |tag: NodeTag| match tag == self.node.id().tag() {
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
        let db = &self.node;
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
        let (replaced, mut all) = (self.record_of(tag), self.sites.introduced.lock());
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
            self.sites.own.send_modify(|_| ());
        }
    }

    fn record_of(&self, tag: NodeTag) -> Option<Vec<u8>> {
        Some(table(&self.node, KEYS).get(&tag.to_string()).ok()??.value)
    }

    /// Waits some time until the device has a peer. It would drop that one's first handshake, and the next one takes 5 s.
    async fn await_peer(&self, address: IpAddr) {
        for _ in 0..LOOKS {
            if self
                .wireguard()
                .is_none_or(|it| it.state().peers.contains_key(&address))
            {
                return;
            }
            sleep(PAUSE).await;
        }
    }
}
