//! The state of the membership task. It makes the [`HostMap`] from the nodes, the tables and the observations.
//!
//! The tables are read only after a table or the state of a node has changed. Each record is decoded and verified once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use networkdb::internal::engine::{Barred, Digest, MemberState, MemberStatus};
use networkdb::internal::identity::ExchangeKey;
use networkdb::internal::{Epoch, Node, NodeTag};
use networkdb::{Closed, Keyring, NodeId};
use tokio::sync::watch;
use tracing::warn;

use super::bootstrap::Knowledge;
use super::decoded::DecodedHosts;
use super::introductions::Introductions;
use super::keys::{Attestations, KEYS, Revocations};
use super::life::{self, ENDS, OUTAGES, PROFILES};
use super::map::{HostEntry, HostMap, Peers};
use super::own::Own;
use super::{PERIOD, records};
use crate::hosts::encryption_default::keep_plain;
use crate::hosts::life::{Life, Lives};
use crate::hosts::peers::{self, Candidate, Selection, Tunnel};
use crate::hosts::sites::{self, Neighbour, OwnSite};
use crate::model::tables::{SECURITY, cluster, lease_table, table_name};

/// Label with which the WireGuard key is derived from the node's key.
const WIREGUARD: &str = "wireguard";

/// The precision of the measurements in a map.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Precision {
    /// All measurements are current, as commands need them.
    Exact,
    /// Round-trip times that have hardly changed keep their old value. The search for running containers on hosts whose
    /// agent is down runs only periodically.
    Smoothed,
}

/// All that this host keeps about the hosts.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) node: Node,
    /// The published map gets a copy of it with [`Self::publish_own`].
    pub(super) own: Own,
    pub(super) introductions: Introductions,
    pub(super) wireguard_key: ExchangeKey,
    /// The nodes that the database bars.
    pub(super) barred: Barred,
    /// A message has changed an input of the plan since the last plan.
    pub(super) is_plan_due: bool,
    published: watch::Sender<Arc<HostMap>>,
    decoded: DecodedHosts,
    /// The inputs from which `stored` was computed.
    sources: Option<Sources>,
    leases: Option<Digest>,
    stored: BTreeMap<NodeTag, Stored>,
    attestations: Attestations,
    selection: Selection,
    /// The hosts whose agent is down and whose containers still answer.
    forwarding: BTreeSet<NodeId>,
    /// The uptime at the last search for `forwarding`.
    searched_at: Duration,
}

/// The fields of a [`HostEntry`] that come from the tables, except for those about the WireGuard peer.
#[derive(Clone, Copy, Debug, Default)]
struct Stored {
    life: Option<Life>,
    tunnel: Option<IpAddr>,
    has_primary_key: Option<bool>,
    revoked_at: Option<IpAddr>,
}

/// The inputs that determine the states of the hosts and the WireGuard peers, in a form that is cheap to compare.
#[derive(Debug, PartialEq)]
struct Sources {
    tables: [Option<Digest>; 6],
    nodes: Vec<KnownNode>,
    attached: usize,
    introduced: Vec<(NodeTag, Vec<u8>)>,
    keyring: Option<Keyring>,
    has_tunnels: bool,
}

#[derive(Debug, PartialEq)]
struct KnownNode {
    tag: NodeTag,
    state: MemberState,
    epoch: Epoch,
    address: Option<IpAddr>,
}

impl Owner {
    /// Continues from the stored record of this host, and makes the first map.
    pub(super) async fn open(node: &Node) -> Result<(Self, watch::Receiver<Arc<HostMap>>), Closed> {
        let mut decoded = DecodedHosts::default();
        let stored = decoded.each_record(node).find(|it| it.0 == node.id());
        let stored = stored.map(|it| Arc::clone(it.1));
        if let Some(stored) = &stored
            && let Err(error) = keep_plain(node, stored).await
        {
            warn!(%error, "new networks are encrypted from now on, because the setting cannot be stored");
        }
        let own = Own {
            version: records::LIBRARY_VERSION.to_owned(),
            expiry: Some(node.protocol().node_reap_interval),
            known: Knowledge::resume(stored.as_deref()),
            ..Own::default()
        };
        let me = node.id();
        let (published, receiver) = watch::channel(Arc::new(HostMap {
            me: me.clone(),
            entries: BTreeMap::new(),
            lives: Arc::new(Lives::new(me.clone(), BTreeMap::new(), BTreeSet::new())),
            keys: None,
            own_site: None,
            own: Arc::new(own.clone()),
        }));
        let mut owner = Self {
            node: node.clone(),
            own,
            introductions: Introductions::default(),
            wireguard_key: node.key().exchange_key(WIREGUARD),
            barred: Barred::default(),
            is_plan_due: false,
            published,
            decoded,
            sources: None,
            leases: None,
            stored: BTreeMap::new(),
            attestations: Attestations::default(),
            selection: Selection::default(),
            forwarding: BTreeSet::new(),
            searched_at: Duration::ZERO,
        };
        owner.bar_removed(Duration::ZERO);
        let uptime = node.status().await?.uptime;
        owner.update_map(Precision::Exact, uptime).await?;
        Ok((owner, receiver))
    }

    pub(super) fn map(&self) -> Arc<HostMap> {
        Arc::clone(&self.published.borrow())
    }

    /// Publishes the part about this host. Returns true if it has changed.
    pub(super) fn publish_own(&self) -> bool {
        self.published.send_if_modified(|map| {
            let is_new = *map.own != self.own;
            if is_new {
                Arc::make_mut(map).own = Arc::new(self.own.clone());
            }
            is_new
        })
    }

    /// Publishes the hosts if they have changed, and returns the map.
    pub(super) async fn update_map(
        &mut self,
        precision: Precision,
        uptime: Duration,
    ) -> Result<Arc<HostMap>, Closed> {
        let db = &self.node.clone();
        let members = db.members().await?;
        let before = self.map();
        let sources = self.read_sources(&members, uptime);
        let leases = db.table_digest(&cluster(), &lease_table());
        // A change of the leases matters only if it changes the set of failed hosts that have leases.
        let has_other_leases =
            self.leases != leases && life::failed_owners(db.store()) != before.lives.with_leases();
        let is_new = has_other_leases || self.sources.as_ref() != Some(&sources);
        self.leases = leases;
        let mut lives = Arc::clone(&before.lives);
        let mut keys = before.keys.clone();
        if is_new {
            lives = Arc::new(life::read(db, &mut self.decoded, members.clone()).await?);
            keys = self
                .read_tables(&sources, &lives, &members)
                .map(Arc::new)
                .or(keys);
            self.sources = Some(sources);
        }
        if is_new || precision == Precision::Exact || uptime >= self.searched_at + PERIOD / 2 {
            self.forwarding = life::forwarding(db, &lives).into_keys().collect();
            self.searched_at = uptime;
        }
        let own_site = keys.as_ref().and_then(|it| self.own_site(it, &before));
        let members = lives.members(members);
        let entries = self
            .entries(&members, own_site.as_ref())
            .map(|(tag, new)| (tag, shared(new, before.entries.get(&tag), precision)))
            .collect();
        let map = HostMap {
            me: db.id().clone(),
            entries,
            lives,
            keys,
            own_site,
            own: Arc::clone(&before.own),
        };
        if map.is_same(&before) {
            return Ok(before);
        }
        let map = Arc::new(map);
        self.published.send_replace(Arc::clone(&map));
        Ok(map)
    }

    pub(super) fn own_tunnel(&self) -> Option<Tunnel> {
        Some(Tunnel {
            endpoint: self.own.tunnels.as_ref()?.endpoint,
            key: self.wireguard_key.public(),
        })
    }

    fn read_sources(&mut self, members: &[MemberStatus], uptime: Duration) -> Sources {
        let db = &self.node;
        let cluster = cluster();
        let [keys, security, profiles, ends, outages] =
            [KEYS, SECURITY, PROFILES, ENDS, OUTAGES].map(table_name);
        let nodes = members.iter().map(|it| KnownNode {
            tag: it.id.tag(),
            // A suspected node counts as alive, because a suspicion changes neither the lives nor the peers.
            state: if crate::hosts::list::is_up(it) {
                MemberState::Alive
            } else {
                it.state
            },
            epoch: it.epoch,
            address: it.addr.map(|it| it.ip()),
        });
        Sources {
            tables: [keys, security, profiles, ends, outages, records::table()]
                .map(|it| db.table_digest(&cluster, &it)),
            nodes: nodes.collect(),
            attached: db.peer_count(&cluster),
            introduced: self.introductions.current(db, uptime),
            keyring: db.keyring().borrow().clone(),
            has_tunnels: self.own.tunnels.is_some(),
        }
    }

    /// Returns the site of this host. Returns `None` if this host cannot have a site.
    fn own_site(&self, peers: &Peers, before: &HostMap) -> Option<OwnSite> {
        let me = self.node.id().tag();
        let wanted = self.own.site.clone()?;
        self.node.keyring().borrow().as_ref()?;
        // Continue from the site in the last run's record. That site has the site number, and the endpoints at which
        // other hosts wait for this host after a reboot.
        let mut site = match before
            .site()
            .or_else(|| self.selection.sites.get(&me).map(Arc::as_ref))
        {
            Some(last) => wanted.continuing(last),
            None => wanted,
        };
        if let Some(is_hidden) = self.own.is_hidden {
            site.set_hidden(is_hidden);
        }
        site.observed
            .extend(self.own.device()?.observed().borrow().iter());
        Some(sites::settle(
            me,
            site,
            &peers.neighbours,
            &self.selection.sites,
        ))
    }

    /// Reads the parts of the host entries that come from the tables. Returns the WireGuard peers, or `None` if this
    /// host lacks the table of the keys.
    fn read_tables(
        &mut self,
        sources: &Sources,
        lives: &Lives,
        members: &[MemberStatus],
    ) -> Option<Peers> {
        let db = &self.node.clone();
        let revoked = Revocations::read(db);
        // Select peers only while this host has the table of the keys. Without it, all peers would seem to have left.
        let peers = db.is_attached(&cluster()).then(|| {
            let (stored, keyring) = (self.decoded.keys(db), sources.keyring.as_ref());
            self.attestations
                .read(db, stored, &sources.introduced, keyring);
            // Do not exclude a removed host that has sent a join request. That is how a host returns if it was removed
            // while it was cut off.
            let is_introduced = |tag| sources.introduced.iter().any(|it| it.0 == tag);
            let ended = lives.ended().into_iter().filter(|it| !is_introduced(*it));
            let out: BTreeSet<NodeTag> = ended.chain(revoked.tags().map(|it| it.0)).collect();
            self.select_peers(sources, members, &out)
        });
        let stored = lives.with_tunnels().map(|(tag, life, tunnel)| {
            let has_primary_key = self.attestations.get(tag).map(|it| it.has_primary_key);
            (
                tag,
                Stored {
                    life: Some(life),
                    tunnel,
                    has_primary_key,
                    revoked_at: None,
                },
            )
        });
        self.stored = stored.collect();
        for (tag, address) in revoked.tags() {
            // A barred host cannot come up, so it needs no entry. Entries would pile up in a cluster that often loses
            // hosts.
            if revoked.is_final(tag) || self.stored.contains_key(&tag) {
                self.stored.entry(tag).or_default().revoked_at = address;
            }
        }
        peers
    }

    fn select_peers(
        &mut self,
        sources: &Sources,
        members: &[MemberStatus],
        out: &BTreeSet<NodeTag>,
    ) -> Peers {
        let me = self.node.id().tag();
        let members: BTreeMap<NodeTag, &MemberStatus> =
            members.iter().map(|it| (it.id.tag(), it)).collect();
        let is_up = |tag: NodeTag| {
            members
                .get(&tag)
                .copied()
                .is_some_and(crate::hosts::list::is_up)
        };
        let valid = self
            .attestations
            .iter()
            .filter(|(it, _)| !out.contains(&it.tag));
        if sources.keyring.is_none() {
            return Peers::default();
        }
        let has_lagging_keys = valid.clone().any(|(it, _)| it.has_more_keys);
        if let Some(own) = self.own_tunnel() {
            let candidates = valid.map(|(attested, time)| Candidate {
                attested,
                is_up: is_up(attested.tag),
                address: members
                    .get(&attested.tag)
                    .and_then(|it| Some(it.addr?.ip())),
                is_introduced: sources.introduced.iter().any(|it| it.0 == attested.tag),
                time,
            });
            self.selection = peers::select(candidates, (me, own), &self.selection);
        }
        let neighbours = self.selection.peers.iter().map(|(tag, it)| Neighbour {
            tag: *tag,
            tunnel: it.endpoint,
            is_up: is_up(*tag),
            site: self.selection.sites.get(tag).cloned(),
        });
        Peers {
            neighbours: neighbours.collect(),
            conflicts: self.selection.conflicts.clone(),
            has_lagging_keys,
        }
    }

    /// Adds the nodes and the observations to the stored parts. Returns the entries in the order of their tags.
    fn entries(
        &self,
        members: &[MemberStatus],
        own: Option<&OwnSite>,
    ) -> impl Iterator<Item = (NodeTag, HostEntry)> {
        let me = self.node.id().tag();
        let broken = &self.own.broken_tunnels;
        let paths = self
            .own
            .device()
            .map(|it| it.paths().borrow().clone())
            .unwrap_or_default();
        let members: BTreeMap<NodeTag, &MemberStatus> =
            members.iter().map(|it| (it.id.tag(), it)).collect();
        let Selection { peers, sites, .. } = &self.selection;
        let tags = members.keys().chain(self.stored.keys()).chain(peers.keys());
        let tags: BTreeSet<NodeTag> = tags.copied().chain([me]).collect();
        tags.into_iter().map(move |tag| {
            let stored = self.stored.get(&tag).copied().unwrap_or_default();
            let member = members.get(&tag).copied();
            let wireguard = peers.get(&tag).copied();
            let entry = HostEntry {
                member: member.cloned(),
                life: stored.life,
                tunnel: wireguard.map(|it| it.endpoint.ip()).or(stored.tunnel),
                wireguard,
                has_primary_key: stored.has_primary_key,
                site: match tag == me {
                    true => own.map(|it| Arc::new(it.site.clone())),
                    false => wireguard.and(sites.get(&tag)).cloned(),
                },
                path: wireguard.and_then(|it| paths.get(&it.endpoint.ip()).copied()),
                is_forwarding: member.is_some_and(|it| self.forwarding.contains(&it.id)),
                broken_tunnels: member
                    .and_then(|it| broken.get(&it.id))
                    .cloned()
                    .unwrap_or_default(),
                revoked_at: stored.revoked_at,
            };
            (tag, entry)
        })
    }
}

/// Returns the shared earlier entry of a host if the new entry is equal to it, and the new entry otherwise.
fn shared(
    mut new: HostEntry,
    before: Option<&Arc<HostEntry>>,
    precision: Precision,
) -> Arc<HostEntry> {
    let Some(before) = before else {
        return Arc::new(new);
    };
    // A host's records are deleted when it leaves, so its last tunnel address is kept.
    new.tunnel = new.tunnel.or(before.tunnel.filter(|_| new.has_left()));
    if precision == Precision::Smoothed {
        new.smooth(before);
    }
    if new == **before {
        Arc::clone(before)
    } else {
        Arc::new(new)
    }
}
