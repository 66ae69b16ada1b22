//! Makes the [`HostMap`] from the nodes, the tables and the observations of the data path. Nothing else writes it.
//!
//! The tables are read only after a table or the state of a node has changed. Each record is decoded and verified once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use networkdb::internal::engine::{Digest, MemberState, MemberStatus};
use networkdb::internal::{Epoch, Node, NodeTag};
use networkdb::{Closed, Keyring, NodeId};

use super::keys::{Attestations, KEYS, Revocations};
use super::life::{self, ENDS, OUTAGES, PROFILES};
use super::map::{HostEntry, HostMap, Peers, Troubles};
use super::{Membership, PERIOD, records};
use crate::hosts::life::{Life, Lives};
use crate::hosts::peers::{self, Candidate, Selection};
use crate::hosts::sites::{self, Neighbour, OwnSite};
use crate::model::tables::{SECURITY, cluster, lease_table, table_name};

/// The precision of the measurements in a map.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Precision {
    /// All measurements are current, as commands need them.
    Exact,
    /// Round-trip times that have hardly changed keep their old value. The search for running containers on hosts whose
    /// agent is down runs only periodically.
    Smoothed,
}

/// The state between two maps.
#[derive(Debug, Default)]
pub(super) struct Owner {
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

impl Membership {
    /// Publishes the map if it has changed, and returns it.
    pub(super) async fn update_map(
        &self,
        precision: Precision,
        uptime: Duration,
    ) -> Result<Arc<HostMap>, Closed> {
        let db = &self.0.node;
        let mut owner = self.0.owner.lock().await;
        let members = db.members().await?;
        let before = self.map();
        let sources = Sources::read(self, &members, uptime);
        let leases = db.table_digest(&cluster(), &lease_table());
        // A change of the leases matters only if it changes the set of failed hosts that have leases.
        let has_other_leases =
            owner.leases != leases && life::failed_owners(db.store()) != before.lives.with_leases();
        let is_new = has_other_leases || owner.sources.as_ref() != Some(&sources);
        owner.leases = leases;
        let mut lives = Arc::clone(&before.lives);
        let mut keys = before.keys.clone();
        if is_new {
            lives = Arc::new(life::read(db, &self.0.decoded, None, members.clone()).await?);
            keys = owner
                .read_tables(self, &sources, &lives, &members)
                .map(Arc::new)
                .or(keys);
            owner.sources = Some(sources);
        }
        if is_new || precision == Precision::Exact || uptime >= owner.searched_at + PERIOD / 2 {
            owner.forwarding = life::forwarding(db, &lives).into_keys().collect();
            owner.searched_at = uptime;
        }
        let own_site = keys
            .as_ref()
            .and_then(|it| owner.own_site(self, it, &before));
        let members = lives.members(members);
        let entries = owner
            .entries(self, &members, own_site.as_ref())
            .map(|(tag, new)| (tag, shared(new, before.entries.get(&tag), precision)))
            .collect();
        let map = HostMap {
            me: db.id().clone(),
            entries,
            lives,
            keys,
            own_site,
            troubles: Arc::clone(&before.troubles),
        };
        if map.is_same(&before) {
            return Ok(before);
        }
        let map = Arc::new(map);
        self.0.map.send_replace(Arc::clone(&map));
        Ok(map)
    }

    /// Publishes the tunnels that do not work.
    pub(super) async fn set_troubles(&self, troubles: Troubles) {
        let _owner = self.0.owner.lock().await;
        if *self.map().troubles != troubles {
            let troubles = Arc::new(troubles);
            self.0
                .map
                .send_modify(|it| Arc::make_mut(it).troubles = troubles);
        }
    }
}

impl Sources {
    fn read(membership: &Membership, members: &[MemberStatus], uptime: Duration) -> Self {
        let db = &membership.0.node;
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
        Self {
            tables: [keys, security, profiles, ends, outages, records::table()]
                .map(|it| db.table_digest(&cluster, &it)),
            nodes: nodes.collect(),
            attached: db.peer_count(&cluster),
            introduced: membership.0.introductions.current(uptime),
            keyring: db.keyring().borrow().clone(),
            has_tunnels: membership.0.tunnels.get().is_some(),
        }
    }
}

impl Owner {
    /// Returns the site of this host. Returns `None` if this host cannot have a site.
    fn own_site(
        &self,
        membership: &Membership,
        peers: &Peers,
        before: &HostMap,
    ) -> Option<OwnSite> {
        let me = membership.0.node.id().tag();
        let wanted = membership.wanted_site()?;
        membership.0.node.keyring().borrow().as_ref()?;
        // Continue from the site in the last run's record. That site has the site number, and the endpoints at which
        // other hosts wait for this host after a reboot.
        let mut site = match before
            .site()
            .or_else(|| self.selection.sites.get(&me).map(Arc::as_ref))
        {
            Some(last) => wanted.continuing(last),
            None => wanted,
        };
        if let Some(is_hidden) = membership.0.settings.lock().is_hidden {
            site.set_hidden(is_hidden);
        }
        site.observed
            .extend(membership.device()?.observed().borrow().iter());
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
        membership: &Membership,
        sources: &Sources,
        lives: &Lives,
        members: &[MemberStatus],
    ) -> Option<Peers> {
        let db = &membership.0.node;
        let revoked = Revocations::read(&membership.0.node);
        // Select peers only while this host has the table of the keys. Without it, all peers would seem to have left.
        let peers = db.is_attached(&cluster()).then(|| {
            self.attestations
                .read(membership, &sources.introduced, sources.keyring.as_ref());
            // Do not exclude a removed host that has sent a join request. That is how a host returns if it was removed
            // while it was cut off.
            let is_introduced = |tag| sources.introduced.iter().any(|it| it.0 == tag);
            let ended = lives.ended().into_iter().filter(|it| !is_introduced(*it));
            let out: BTreeSet<NodeTag> = ended.chain(revoked.tags().map(|it| it.0)).collect();
            self.select_peers(membership, sources, members, &out)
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
        membership: &Membership,
        sources: &Sources,
        members: &[MemberStatus],
        out: &BTreeSet<NodeTag>,
    ) -> Peers {
        let db: &Node = &membership.0.node;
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
        if let Some(own) = membership.own_tunnel() {
            let candidates = valid.map(|(attested, time)| Candidate {
                attested,
                is_up: is_up(attested.tag),
                address: members
                    .get(&attested.tag)
                    .and_then(|it| Some(it.addr?.ip())),
                is_introduced: sources.introduced.iter().any(|it| it.0 == attested.tag),
                time,
            });
            self.selection = peers::select(candidates, (db.id().tag(), own), &self.selection);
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
        membership: &Membership,
        members: &[MemberStatus],
        own: Option<&OwnSite>,
    ) -> impl Iterator<Item = (NodeTag, HostEntry)> {
        let me = membership.0.node.id().tag();
        let broken = membership.0.broken_tunnels.lock().clone();
        let paths = membership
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
