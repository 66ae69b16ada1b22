//! Keeps the firewall rules of an isolated network in line with its records, and remembers the refused connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use networkdb::{Key, NetworkId};

use super::Network;
use crate::desired::{Origin, Overlay};
use crate::kernel::firewall::Rules;
use crate::kernel::{Kernel, KernelError, RowKey};
use crate::model::isolation::{Access, BALANCER, Isolation, REFUSED_TIME, RefusedConnection};
use crate::model::mac::Mac;
use crate::reconcile::{Clock, advance};

/// Limit on the remembered refused connections of a network. The oldest are forgotten.
const REFUSED_MAX: usize = 1_024;
/// Limit on the remembered refused connections of one client to one server.
const PORTS_MAX: usize = 16;

/// Pause after an error.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Shortest time that a network spends in the mode `Watch` on its way from `Off` to `On`.
const WATCH_MIN: Duration = Duration::from_secs(1);
/// Longest time that a network spends in the mode `Watch` on its way from `Off` to `On`.
const WATCH_MAX: Duration = Duration::from_secs(3);

/// Interval at which the records are checked while a network is on its way from `Off` to `On`.
const WATCH_PERIOD: Duration = Duration::from_millis(200);

/// The isolation of a network.
#[derive(Debug, Default)]
pub(in crate::reconcile) struct Isolating {
    /// The mode of isolation. `None` leaves the kernel as it is: the network was never isolated, or its definition is
    /// not known.
    pub(in crate::reconcile) mode: Option<Isolation>,
    /// The time since which the mode is `Watch` on the way from `Off` to `On`.
    closing_since: Option<Instant>,
    records: BTreeMap<Key, Access>,
    /// The owners of the addresses at the last sync, each with its MAC address if it is on this host.
    parties: BTreeMap<IpAddr, (Access, Option<Mac>)>,
    /// The refused connections, each with the time at which it was last read from the kernel.
    pub(in crate::reconcile) refused: BTreeMap<RefusedConnection, Instant>,
    pub(super) due: Option<Instant>,
    paused_until: Option<Instant>,
    pub(super) error: Option<KernelError>,
    /// The error of the last attempt to read the refused connections. It does not affect the rules.
    pub(super) read_error: Option<KernelError>,
}

impl Network {
    /// Changes the mode of a network that may have traffic.
    ///
    /// An open network passes through `Watch` before it becomes `On`. During that time, all hosts add the identities to
    /// their records, and the rules learn the UDP flows that wait for an answer. Without this step, the rules would
    /// drop packets that the labels admit.
    pub(in crate::reconcile) fn change_isolation(
        &mut self,
        kernel: &mut dyn Kernel,
        mode: Isolation,
        now: Instant,
    ) {
        let is_on = mode == Isolation::On;
        // If `has_rules` fails, skip `Watch`: the network may be isolated already, and must not be opened.
        if is_on && !self.rules.is_isolated() && kernel.has_rules(&self.id) == Ok(false) {
            self.set_isolation(Isolation::Watch, now);
            self.rules.closing_since = Some(now);
        } else if !is_on || self.rules.closing_since.is_none() {
            self.set_isolation(mode, now);
        }
    }

    /// Sets the mode at once.
    pub(in crate::reconcile) fn set_isolation(&mut self, mode: Isolation, now: Instant) {
        self.rules.closing_since = None;
        if self.rules.mode.replace(mode) != Some(mode) {
            self.rules.due = Some(now);
            self.fast.is_changed = true;
            self.sources.schedule(now);
        }
    }

    /// Updates the rules in the kernel from the records.
    pub(in crate::reconcile) fn sync_rules(
        &mut self,
        kernel: &mut dyn Kernel,
        clock: &Clock,
        is_full: bool,
    ) -> Result<(), KernelError> {
        let began = clock.now();
        if self.rules.has_watched_enough(&self.overlay, began) {
            self.set_isolation(Isolation::On, began);
        }
        self.rules.due = None;
        let Some(isolation) = self.rules.mode else {
            return Ok(());
        };
        // Read the refused packets before `parties` is updated. The kernel has noted only their addresses, which must
        // be attributed to the containers that had these addresses at the last sync.
        self.rules.read_refused(kernel, &self.id, began);
        self.rules.parties = self.rules.parties(&self.overlay);
        let rules = Rules {
            subnets: self.config.subnets().map(|it| it.trunc()).collect(),
            parties: &self.rules.parties,
            kept: (!self.is_settling()).then(|| self.overlay.adopted()),
            isolation,
            is_full,
        };
        let done = kernel.set_rules(&self.id, &rules);
        let ended = clock.now();
        self.rules.paused_until = Some(ended + self.timing.batch_window.max(ended - began));
        self.rules.due = match self.rules.closing_since {
            Some(_) => Some(ended + WATCH_PERIOD),
            None => done.is_err().then_some(ended + RETRY_DELAY),
        };
        // Retry a failed read, because the sets that note the refusals may have been missing until now.
        if self.rules.read_error.is_some() {
            self.rules.read_refused(kernel, &self.id, ended);
        }
        if std::mem::replace(&mut self.rules.error, done.clone().err()).is_some() != done.is_err() {
            self.sources.schedule(ended);
        }
        done
    }
}

impl Isolating {
    /// Sets the identity and the admitted clients of a record.
    pub(in crate::reconcile) fn set_access(&mut self, key: &Key, access: Option<Access>) {
        self.records.remove(key);
        self.records.extend(access.map(|it| (key.clone(), it)));
    }

    /// Returns the identity for the balancer's records. Other hosts admit the connections of a balancer with this
    /// identity, and rely on the rules of this host to check the balancer's clients. So the result is `None` unless
    /// these rules work.
    pub(in crate::reconcile) fn balancer_access(&self) -> Option<Access> {
        (self.is_isolated() && self.error.is_none()).then(|| Access::new(BALANCER, None))
    }

    /// Returns true if a record of the balancer lacks the identity that [`Self::balancer_access`] returns.
    pub(in crate::reconcile) fn lacks_access(&self, key: &Key) -> bool {
        self.balancer_access().is_some() && !self.records.contains_key(key)
    }

    pub(in crate::reconcile) fn is_isolated(&self) -> bool {
        self.mode.is_some_and(|it| !it.is_off())
    }

    /// Returns true if the network has no isolation rules. While the mode is unknown, the network is assumed to have
    /// rules if any record has an identity.
    pub(in crate::reconcile) fn is_open(&self) -> bool {
        let Self { mode, records, .. } = self;
        mode.map_or(records.is_empty(), |it| it.is_off())
    }

    pub(in crate::reconcile) fn schedule(&mut self, now: Instant) {
        if self.is_isolated() {
            let soon = self.paused_until.map_or(now, |at| at.max(now));
            advance(&mut self.due, soon);
        }
    }

    /// Returns true if a network can go from `Watch` to `On` now. The wait for identities is limited, because a record
    /// that another program wrote may never get one.
    fn has_watched_enough(&self, overlay: &Overlay, now: Instant) -> bool {
        let Some(since) = self.closing_since else {
            return false;
        };
        let mut visible = overlay
            .claims()
            .filter(|(_, it)| it.origin == Origin::Visible);
        now >= since + WATCH_MAX
            || now >= since + WATCH_MIN && visible.all(|(key, _)| self.records.contains_key(key))
    }

    /// Adds the refused connections that the kernel has noted, and forgets those that are old or are now admitted.
    pub(in crate::reconcile) fn read_refused(
        &mut self,
        kernel: &mut dyn Kernel,
        network: &NetworkId,
        now: Instant,
    ) {
        self.read_error = None;
        if !self.is_isolated() {
            return self.refused.clear();
        }
        if self.parties.is_empty() {
            return;
        }
        let noted = kernel.take_refused(network).inspect_err(|error| {
            self.read_error = Some(error.clone());
            self.due.get_or_insert(now + RETRY_DELAY);
        });
        let Self {
            parties, refused, ..
        } = self;
        for (client, server, (protocol, port)) in noted.unwrap_or_default() {
            if let Some(((client, _), (server, _))) = parties.get(&client).zip(parties.get(&server))
            {
                let connection = RefusedConnection {
                    server: server.identity.clone(),
                    client: client.identity.clone(),
                    allow: server.allow.clone(),
                    protocol,
                    port,
                };
                refused.insert(connection, now);
            }
        }
        let mut all = Vec::from_iter(std::mem::take(refused));
        all.sort_by_key(|(_, at)| std::cmp::Reverse(*at));
        let mut counts: BTreeMap<(String, String), usize> = BTreeMap::new();
        for (it, at) in all {
            let mut servers = parties
                .values()
                .filter(|(own, _)| own.identity == it.server);
            let is_admitted =
                servers.clone().next().is_some() && servers.all(|(own, _)| it.is_admitted_by(own));
            let count = counts
                .entry((it.client.clone(), it.server.clone()))
                .or_default();
            if !is_admitted
                && now < at + REFUSED_TIME
                && *count < PORTS_MAX
                && refused.len() < REFUSED_MAX
            {
                *count += 1;
                refused.insert(it, at);
            }
        }
    }

    /// Returns the owner of each address. A container of this host takes precedence, because another host's record can be stale.
    fn parties(&self, overlay: &Overlay) -> BTreeMap<IpAddr, (Access, Option<Mac>)> {
        let mut parties = BTreeMap::new();
        let claims = overlay.claims().take_while(|_| self.is_isolated());
        for (key, claim) in claims.filter(|(_, it)| it.origin != Origin::Kernel) {
            let Ok(record) = &claim.record else {
                continue;
            };
            let ip = record.endpoint.addr();
            let segment = overlay.config.segment_of(record.endpoint);
            let winner = segment.and_then(|it| overlay.winner(RowKey::Neighbour(it.vni, ip)));
            let is_local = record.vtep == overlay.underlay.local && claim.origin == Origin::Visible;
            let access = || self.records.get(key).cloned().unwrap_or_default();
            if is_local {
                parties.insert(ip, (access(), Some(record.mac)));
            } else if winner.is_some_and(|(it, _)| it == key) {
                parties.entry(ip).or_insert_with(|| (access(), None));
            }
        }
        parties
    }
}
