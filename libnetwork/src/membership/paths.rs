//! Connects a host that the members do not reach at its own address: one behind a NAT, or with another IP version.
//!
//! Such a host starts like any other. It [knocks](super::join), and learns that the members do not reach it. It then starts
//! again with an inner address, and from then on gossips through WireGuard. `decide` has the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::join::{self, JoinResponse, Request};
use crate::Subject;
use crate::fault::{Coded, codes};
use crate::sites::{self, Site};
use futures_util::future::{join_all, select_ok};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use networkdb::internal::node::MemberState;
use networkdb::internal::{NetworkDb, tasks};
use overlay_sync::relay;
use overlay_sync::relay::paths::Path;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::address::{Inner, Move, PathSettings};
use super::nat::{self as decide, Own, Turns, Verdict};
use super::{Device, Membership};

/// Interval between two looks at the members, while some do not answer and while all do.
const PERIOD: Duration = Duration::from_secs(1);
const CALM_PERIOD: Duration = Duration::from_secs(10);

/// Time for the answer to a knock, in which the member tries to connect back.
const KNOCK_MAX: Duration = Duration::from_secs(10);

/// Time in which a host that starts learns whether it is a copy.
const COPY_MAX: Duration = Duration::from_secs(3);

/// Members that it queries in addition to its seeds. The first answer counts.
const ASKED_MAX: usize = 8;

/// Longest wait for the addresses of a seed.
const LOOKUP_MAX: Duration = Duration::from_secs(2);

/// State of the task.
struct Keeper<'a> {
    parts: &'a Membership,
    path: &'a dyn Device,
    settings: &'a PathSettings,
    knocks: Turns,
    calls: Turns,
    /// The addresses of the seeds; `None` if they must be looked up again.
    seeds: Option<Vec<SocketAddr>>,
    /// The gossip address of the member at each door that has answered its last knock.
    welcomed: BTreeMap<SocketAddr, SocketAddr>,
    /// The members that have given no reason for an inner address.
    cleared: BTreeSet<SocketAddr>,
    refusal: Option<Coded>,
}

/// Returns the task. Call it before the other parts start, because they depend on the site of this host.
pub(super) fn start(parts: Membership, settings: PathSettings) -> impl Future<Output = ()> {
    // Relays could make a new host a member that half works, before it knows that it needs an inner address.
    let is_held = settings.inner.is_some()
        || (settings.is_new && settings.may_move && !settings.seeds.is_empty());
    if publish(&parts, &settings) {
        parts.hold_device(is_held);
    }
    run(parts, settings)
}

/// Publishes the site of this host. Returns false if it can have none.
fn publish(parts: &Membership, settings: &PathSettings) -> bool {
    let (db, state) = (&parts.0.node, settings.state.borrow());
    let own = db.advertised_addr();
    // Inside the tunnels a host has one address, for containers and for gossip.
    let is_able = parts
        .0
        .tunnels
        .get()
        .is_some_and(|it| it.endpoint.ip() == own.ip());
    if !is_able || (settings.inner.is_none() && relay::is_reserved(own.ip())) {
        return false;
    }
    let listens_on_all = db.gossip_addr().ip().is_unspecified();
    parts.set_site(Site {
        number: settings
            .inner
            .unwrap_or_else(|| sites::free_number(db.id().tag(), [].into_iter())),
        is_inner: settings.inner.is_some(),
        relay: settings.relay,
        is_upgraded: settings.is_upgraded,
        addresses: decide::addresses(
            &state.host,
            Some(own.ip()).filter(|_| settings.inner.is_none()),
            listens_on_all,
        ),
        gossip_port: own.port(),
        observed: BTreeMap::new(),
    });
    true
}

/// Keeps the site and the paths of this host, until the node stops.
async fn run(parts: Membership, settings: PathSettings) {
    let Some(path) = parts.device() else {
        return;
    };
    if settings.inner.is_some() && timeout(COPY_MAX, is_copy(&parts, &settings)).await == Ok(true) {
        // An error means that the agent stops anyway.
        return drop(
            settings
                .moves
                .send(Move::Copy(parts.0.node.advertised_addr()))
                .await,
        );
    }
    if settings.inner.is_some() {
        parts.hold_device(false);
    }
    let keeper = Keeper {
        parts: &parts,
        path,
        settings: &settings,
        knocks: Turns::default(),
        calls: Turns::default(),
        seeds: None,
        welcomed: BTreeMap::new(),
        cleared: BTreeSet::new(),
        refusal: None,
    };
    keeper.run().await;
}

/// Returns true if a member reaches a process with the key of this one, which has no sockets inside the tunnels yet. The node cannot notice that,
/// because a copy has the same inner address.
async fn is_copy(parts: &Membership, settings: &PathSettings) -> bool {
    let (db, mut view) = (&parts.0.node, parts.sites());
    let peers = view
        .wait_for(|it| it.own.is_some())
        .await
        .map(|it| it.peers.clone());
    let doors = peers
        .iter()
        .flatten()
        .filter_map(|it| it.site.as_ref())
        .flat_map(Site::join_addresses);
    let doors: Vec<SocketAddr> = doors.take(ASKED_MAX).collect();
    let (doors, request) = (
        [doors, seeds(db, &settings.seeds).await].concat(),
        Request::Answers(db.id().tag().0),
    );
    let asked = doors
        .iter()
        .map(|door| Box::pin(join::send(db, *door, &request)));
    !doors.is_empty() && select_ok(asked).await.is_ok_and(|(answers, _)| answers)
}

impl Keeper<'_> {
    async fn run(mut self) {
        let (mut view, mut paths) = (self.parts.sites(), self.path.paths());
        let mut state = self.settings.state.clone();
        loop {
            publish(self.parts, self.settings);
            view.mark_unchanged();
            let known = paths.borrow_and_update().clone();
            let Some(is_calm) = self.check(&known).await else {
                return;
            };
            tokio::select! {
                biased;
                _ = view.changed() => {}
                _ = paths.changed() => {}
                Ok(()) = state.changed() => {}
                () = sleep(if is_calm { CALM_PERIOD } else { PERIOD }) => {}
            }
        }
    }

    /// Knocks and calls where that is due. Returns true if there is nothing to wait for, and `None` if the node has stopped.
    async fn check(&mut self, paths: &BTreeMap<IpAddr, Path>) -> Option<bool> {
        let (db, view) = (&self.parts.0.node, self.parts.sites().borrow().clone());
        let (uptime, members) = (db.status().await.ok()?.uptime, db.members().await.ok()?);
        let Some(site) = &view.own else {
            return Some(true);
        };
        let others = members
            .iter()
            .filter(|it| it.id != *db.id() && it.state == MemberState::Alive);
        let (live, cleared): (Vec<SocketAddr>, _) = (
            others.clone().filter_map(|it| it.addr).collect(),
            self.cleared.clone(),
        );
        let own = Own {
            site,
            may_move: self.settings.may_move,
            is_alone: others.clone().all(|it| it.round_trip.is_none()),
            cleared: &cleared,
        };
        if let Some(number) = view.next_number {
            let is_v6 = db.advertised_addr().is_ipv6();
            self.start_again(Inner::new(number, is_v6, Vec::new()))
                .await;
        }
        if !own.is_alone {
            self.welcomed.clear();
        }
        let to_call = decide::to_call(&view.peers, paths, self.welcomed.values().copied());
        for addr in self.calls.take(&to_call, uptime, own.is_alone) {
            let db = db.clone();
            tasks::spawn_request(async move { db.call(addr).await });
        }
        let seeds = match self.seeds.take().filter(|_| !own.is_alone) {
            Some(known) => known,
            None => seeds(db, &self.settings.seeds).await,
        };
        let doors = decide::doors(&own, &view.peers, self.seeds.insert(seeds), &live);
        let due = self.knocks.take(&doors, uptime, own.is_alone);
        self.knock_at(site, due).await;
        self.refusal = self.refusal.take().filter(|_| !doors.is_empty());
        let errors = self.path.errors().into_iter().map(codes::relay_failed);
        let troubles = decide::troubles(&own, &view.peers, paths, !self.welcomed.is_empty());
        let faults = errors.chain(troubles).chain(self.refusal.clone());
        let faults = faults.map(|it| {
            (
                it.of(Subject::Program("WireGuard".to_owned())),
                Duration::ZERO,
            )
        });
        self.parts.0.faults.replace("paths", faults);
        let is_settled = !own.is_alone || (self.settings.seeds.is_empty() && view.peers.is_empty());
        Some(is_settled && doors.is_empty() && to_call.is_empty())
    }

    async fn knock_at(&mut self, site: &Site, doors: Vec<SocketAddr>) {
        let mut answers: FuturesUnordered<_> = doors
            .into_iter()
            .map(|door| knock(self.parts, door))
            .collect();
        while let Some((door, answer)) = answers.next().await {
            match answer {
                Ok(welcome) => self.follow(site, door, &welcome).await,
                Err(error) => {
                    debug!(%door, error, "no answer to a knock");
                    self.welcomed.remove(&door);
                }
            }
        }
        self.parts.hold_device(false);
    }

    /// Acts on the answer of a member.
    async fn follow(&mut self, site: &Site, door: SocketAddr, welcome: &JoinResponse) {
        let (db, definitions) = (&self.parts.0.node, &self.parts);
        if site.is_inner {
            definitions.accept_welcome(welcome);
            self.welcomed.insert(door, welcome.address);
            return;
        }
        let networks = definitions.known_networks();
        let plain = networks
            .iter()
            .find(|it| !it.is_encrypted() && db.is_attached(&it.id()));
        let (own, host) = (
            db.advertised_addr().ip(),
            self.settings.state.borrow().host.clone(),
        );
        match decide::verdict((own, &host), welcome, plain.map(|it| it.name.as_str())) {
            Verdict::Stay => {
                self.cleared.insert(door);
                definitions.hold_device(false);
            }
            Verdict::Refused(refusal) => self.refusal = Some(refusal),
            Verdict::Move => {
                let number = sites::free_number(
                    db.id().tag(),
                    definitions.accept_welcome(welcome).into_iter(),
                );
                self.start_again(Inner::new(
                    number,
                    welcome.address.is_ipv6(),
                    vec![welcome.address],
                ))
                .await;
            }
        }
    }

    /// Requests an inner address, and waits for the end of this run. The run continues if the disk has not taken the address.
    async fn start_again(&self, inner: Inner) {
        if self.settings.moves.send(Move::To(inner)).await.is_ok() {
            sleep(KNOCK_MAX).await;
        }
    }
}

async fn knock(parts: &Membership, door: SocketAddr) -> (SocketAddr, Result<JoinResponse, String>) {
    let knock = async {
        let request = Request::Join(parts.knock().ok_or("this host has no site")?);
        join::send(&parts.0.node, door, &request).await
    };
    let answer = timeout(KNOCK_MAX, knock).await;
    (
        door,
        answer.unwrap_or_else(|_| Err(format!("no answer within {KNOCK_MAX:?}"))),
    )
}

/// Returns the addresses of the seeds. The node reports those that do not resolve.
async fn seeds(db: &NetworkDb, names: &[String]) -> Vec<SocketAddr> {
    let lookups = names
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
