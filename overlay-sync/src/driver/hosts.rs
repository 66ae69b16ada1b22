//! Probes hosts whose nodes do not answer, to find out if they still forward packets.
//!
//! The database decides which hosts are probed, and what the answers mean. An earlier run of the agent may have left
//! rows (forwarding and neighbour entries) in the kernel that no record explains. The database does not know the hosts
//! of these rows. The rows stay while their host answers and no node runs there.
//!
//! The kernel of a probed host can answer only if it has a row that leads back to this host, and a host without an
//! agent gets no new rows. A host therefore cannot answer if its agent stopped before the first endpoint of this host
//! appeared. In that case this host asks *witnesses*: other hosts of the network, which probe on its behalf.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use networkdb::internal::engine::HostProbe;
use networkdb::internal::node::Peer;
use networkdb::{Closed, NetworkId, NodeId};
use tracing::debug;

use super::probes::{Prober, Tunnel};
use super::{BrokenTunnels, Request};
use crate::desired::{SharedOwners, earlier_run};
use crate::kernel::packet_socket::{IPV6, PacketSocket};
use crate::model::mac::BridgeMacs;
use crate::model::vni::Vni;
use crate::pace::{Pace, Turn, is_large};
use crate::probe::packet::{PAYLOAD_MIN, PacketKind, subject};
use crate::probe::report::TunnelState;
use crate::probe::solicitation::{ADVERTISEMENT_BYTES, advertiser, solicitation};

/// Interval at which the database is asked for the hosts to probe. Each of these hosts is probed twice a second.
const PERIOD: Duration = Duration::from_millis(100);
/// Replaces [`PERIOD`] in a large cluster. Each host is still probed twice a second.
const CROWD_PERIOD: Duration = Duration::from_millis(250);

/// Replaces [`PERIOD`] while no host is probed. A change of the members or of the targets ends the wait early.
const CALM_PERIOD: Duration = Duration::from_secs(1);

/// Time without a probe after which the thread switches to [`CALM_PERIOD`].
const CALM_TIME: Duration = Duration::from_secs(3);

/// Time that a host has to answer if only rows of an earlier run lead to it.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Time within which a running node is assumed to have sent all its records.
const RETURN_TIME: Duration = Duration::from_secs(10);

/// Time without an answer after which the socket is reopened. A socket receives nothing once its device is recreated.
const SOCKET_TIMEOUT: Duration = Duration::from_millis(800);

/// Age at which an answer no longer shows that the host runs.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(5);

/// Longest time that a probe waits for a tunnel to its host. An older probe is dropped, because the next probe is due.
const UNSENT_MAX: Duration = Duration::from_secs(2);

/// Number of witnesses that are asked about a host at a time.
const WITNESSES: usize = 2;

/// Limit on the packets that are received in one burst.
const ANSWERS_MAX: usize = 256;

/// For each host, the nodes that own records of endpoints on that host.
type Owners = BTreeMap<IpAddr, BTreeSet<NodeId>>;

/// Probes of the hosts of one network.
#[derive(Debug, Default)]
pub(super) struct HostProber {
    pub(super) packets: Option<PacketSocket>,
    pub(super) macs: BridgeMacs,
    /// Hosts that have not answered the last probe, each with the nodes that the probe was sent for.
    waiting: Owners,
    /// Time of the first probe since the last answer of any host.
    unanswered_since: Option<Instant>,
    /// True if the socket was reopened since the last answer, which means that reopening has not helped.
    is_reopened: bool,
    /// Time of the last answer of each host.
    answers: BTreeMap<IpAddr, Instant>,
    /// Hosts that rows of an earlier run lead to.
    earlier: BTreeMap<IpAddr, EarlierHost>,
    /// Hosts that have answered a probe at least once, which proves that they have a row to this host.
    pub(super) answering: BTreeSet<IpAddr>,
    /// Hosts that a witness has reported as running.
    confirmed: BTreeSet<IpAddr>,
    /// Hosts that this host probes as a witness, each with the hosts that have asked about it.
    askers: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// Number of questions sent so far. It rotates the choice of witnesses.
    questions: usize,
}

#[derive(Debug)]
struct EarlierHost {
    probe: HostProbe,
    /// Time since which a node runs on the host.
    up_since: Option<Instant>,
}

/// Decision about the rows of an earlier run that lead to a host.
#[derive(Debug, Eq, PartialEq)]
enum Step {
    Wait,
    Probe,
    Remove,
}

impl HostProber {
    /// Returns true if a host has answered within [`ANSWER_AGE_MAX`].
    pub(super) fn is_answering(&self, host: IpAddr, now: Instant) -> bool {
        let answered = self.answers.get(&host);
        answered.is_some_and(|at| now.saturating_duration_since(*at) < ANSWER_AGE_MAX)
    }

    /// Returns the hosts for which [`Self::is_answering`] may have changed since the last call.
    pub(super) fn take_answered(&mut self, now: Instant) -> BTreeSet<IpAddr> {
        let hosts = self.answers.keys().copied().collect();
        self.answers.retain(|_, at| now < *at + ANSWER_AGE_MAX);
        hosts
    }

    /// Forgets the hosts that no row leads to.
    pub(super) fn retain(&mut self, hosts: &SharedOwners) {
        self.macs.retain(|it| hosts.contains_key(it));
        self.answers.retain(|it, _| hosts.contains_key(it));
        self.answering.retain(|it| hosts.contains_key(it));
        self.confirmed.retain(|it| hosts.contains_key(it));
        self.askers.retain(|it, _| hosts.contains_key(it));
    }

    /// Selects the witnesses for `host` among `live`. A host that has answered before can answer directly and needs
    /// none.
    fn witnesses(&mut self, host: IpAddr, live: &[IpAddr]) -> Vec<IpAddr> {
        if self.answering.contains(&host) || live.is_empty() {
            return Vec::new();
        }
        self.questions = self.questions.wrapping_add(1);
        let turns = live.iter().cycle().skip(self.questions % live.len());
        let others = turns.take(live.len()).filter(|it| **it != host);
        others.take(WITNESSES).copied().collect()
    }

    /// Returns the hosts that run, but have no row to this host. Their containers cannot reply to this host.
    fn one_way(&self) -> impl Iterator<Item = IpAddr> {
        self.confirmed.difference(&self.answering).copied()
    }

    /// Decides about the rows of an earlier run that lead to a host. `is_up` is true if a node runs there.
    fn next_step(&mut self, host: IpAddr, is_up: bool, now: Instant) -> Step {
        let earlier = self.earlier.entry(host).or_insert_with(|| EarlierHost {
            probe: HostProbe::new(now),
            up_since: None,
        });
        earlier.up_since = is_up.then(|| earlier.up_since.unwrap_or(now));
        let has_returned = earlier.up_since.is_some_and(|at| now >= at + RETURN_TIME);
        let is_due = earlier.probe.is_due(TIMEOUT, now);
        if has_returned || !earlier.probe.is_answering() {
            self.earlier.remove(&host);
            Step::Remove
        } else if is_due {
            Step::Probe
        } else {
            Step::Wait
        }
    }

    fn send(
        &mut self,
        (dir, network): (&Path, &NetworkId),
        vni: Vni,
        local: IpAddr,
        hosts: Owners,
        now: Instant,
    ) {
        let turn = Turn::among(self.answering.len() + 1, self.is_reopened);
        let is_deaf =
            |since| now.saturating_duration_since(since) >= Pace::every(SOCKET_TIMEOUT).pause(turn);
        if self.packets.is_none() || self.unanswered_since.is_some_and(is_deaf) {
            self.is_reopened = self.unanswered_since.take().is_some();
            self.packets = PacketSocket::open(dir, network, vni, IPV6).unwrap_or_else(|error| {
                debug!(%network, %error, "could not open socket for neighbour solicitations");
                None
            });
        }
        let Some(packets) = &self.packets else {
            return;
        };
        for (host, nodes) in hosts {
            let [to, from] = [host, local].map(|host| self.macs.get(vni, host));
            // A probe that cannot be sent times out like a lost one.
            if let Err(error) = packets.send(&solicitation(to, from)) {
                debug!(%host, %error, "could not send neighbour solicitation");
            }
            self.waiting.insert(host, nodes);
            self.unanswered_since.get_or_insert(now);
        }
    }

    /// Receives answers. Returns the hosts that have answered, with the nodes that they were probed for.
    fn receive(&mut self, vni: Vni, now: Instant) -> Owners {
        let mut answered = Owners::new();
        let mut buffer = [0; ADVERTISEMENT_BYTES];
        for _ in 0..ANSWERS_MAX {
            let received = self.packets.as_ref().map(|it| it.receive(&mut buffer));
            let sender = match received {
                Some(Ok(Some(bytes))) => advertiser(&buffer[..bytes]),
                Some(Err(error)) => {
                    debug!(%error, "socket for neighbour solicitations failed, reopening");
                    self.packets = None;
                    break;
                }
                Some(Ok(None)) | None => break,
            };
            let mut waiting = self.waiting.keys();
            let Some(host) = waiting
                .find(|host| Some(self.macs.get(vni, **host)) == sender)
                .copied()
            else {
                continue;
            };
            self.unanswered_since = None;
            self.is_reopened = false;
            self.answers.insert(host, now);
            self.answering.insert(host);
            let nodes = self.waiting.remove(&host).unwrap_or_default();
            if let Some(earlier) = self.earlier.get_mut(&host)
                && nodes.contains(&earlier_run())
            {
                earlier.probe.answered(now);
            }
            answered.insert(host, nodes);
        }
        answered
    }
}

impl Prober {
    /// Sends the probes that are due. Returns the time of the next call.
    pub(super) fn probe_hosts(&mut self, now: Instant) -> Result<Instant, Closed> {
        let due = self.runtime.block_on(self.db.hosts_to_probe())?;
        if !due.is_empty() || self.tunnels.values().any(|it| it.has_earlier_rows) {
            self.calm_from = now + CALM_TIME;
        } else if now >= self.calm_from {
            return Ok(now + Pace::every(CALM_PERIOD).until_beat(&self.db, true));
        }
        let mut by_network = self.sendable(due, now);
        let earlier_run = earlier_run();
        let members = LazyCell::new(|| self.db.cluster_peers());
        let period = if is_large(self.db.member_count()) {
            CROWD_PERIOD
        } else {
            PERIOD
        };
        for (network, tunnel) in &mut self.tunnels {
            let due = by_network.remove(network).unwrap_or_default();
            if due.is_empty() && !tunnel.has_earlier_rows {
                continue;
            }
            let mut hosts = Owners::new();
            for (host, owners) in tunnel.owners.iter() {
                // If another node now runs on the host, the records of that node take precedence.
                let runs_other = |node: &NodeId| runs_other(&members, (host, &**owners), node);
                let nodes = due.iter().filter(|node| owners.contains(*node));
                let nodes = nodes.filter(|node| !runs_other(node));
                let mut nodes: BTreeSet<NodeId> = nodes.cloned().collect();
                if owners.contains(&earlier_run) {
                    match tunnel.hosts.next_step(*host, runs_other(&earlier_run), now) {
                        Step::Wait => {}
                        Step::Probe => {
                            nodes.insert(earlier_run.clone());
                        }
                        Step::Remove => {
                            // If the queue is full, the next probes decide again.
                            let request = Request::ForgetHost(network.clone(), *host);
                            drop(self.requests.try_send(request));
                        }
                    }
                }
                if !nodes.is_empty() {
                    self.probes.suspect(*host);
                    hosts.insert(*host, nodes);
                }
            }
            if !hosts.is_empty() {
                let place = (self.dir.as_path(), network);
                let vni = tunnel.vni;
                let local = self.local;
                tunnel.ask_witnesses(&hosts, local, &members);
                tunnel.hosts.send(place, vni, local, hosts, now);
                tunnel.register(&self.epoll);
            }
        }
        Ok(now + period * self.db.slowdown())
    }

    /// Returns the probes that can be sent, by network. A probe whose host has no tunnel yet is queued for a moment,
    /// because the records of a host reach the database before they reach this thread.
    fn sendable(
        &mut self,
        due: Vec<(NetworkId, NodeId)>,
        now: Instant,
    ) -> BTreeMap<NetworkId, BTreeSet<NodeId>> {
        let mut sendable = BTreeMap::<_, BTreeSet<_>>::new();
        self.unsent.extend(due.into_iter().map(|it| (it, now)));
        self.unsent.retain(|(network, node), since| {
            let tunnel = self.tunnels.get(network);
            if tunnel.is_some_and(|it| it.owners.values().any(|it| it.contains(node))) {
                return !sendable
                    .entry(network.clone())
                    .or_default()
                    .insert(node.clone());
            }
            now < *since + UNSENT_MAX
        });
        sendable
    }

    /// Handles a packet about a third host: a request to probe it as a witness, or a witness's confirmation that it
    /// runs.
    pub(super) fn receive_hearsay(
        &mut self,
        network: &NetworkId,
        (kind, number): (PacketKind, u64),
        from: IpAddr,
        now: Instant,
    ) -> Result<(), Closed> {
        let Some(tunnel) = self.tunnels.get_mut(network) else {
            return Ok(());
        };
        let vni = tunnel.vni;
        let hosts = &mut tunnel.hosts;
        let Some(host) = tunnel
            .owners
            .keys()
            .copied()
            .find(|it| subject(vni, *it) == number)
        else {
            return Ok(());
        };
        let nodes = hosts.waiting.remove(&host).unwrap_or_default();
        if kind == PacketKind::Question {
            hosts.askers.entry(host).or_default().insert(from);
            hosts.send(
                (&self.dir, network),
                vni,
                self.local,
                [(host, nodes)].into(),
                now,
            );
            tunnel.register(&self.epoll);
            return Ok(());
        }
        // Keep waiting, because the probed host can still answer directly.
        hosts.waiting.insert(host, nodes.clone());
        if hosts.confirmed.insert(host) {
            // The host runs, but may have no row to this host. Passing the confirmation to the database makes the
            // host's records visible. So report the host as unreachable first, or its backends would get connections.
            self.report_unreachable();
        }
        for node in nodes {
            self.runtime
                .block_on(self.db.host_answered(network, &node))?;
        }
        Ok(())
    }

    /// Reports to the data path which nodes have a broken tunnel, even if gossip considers them alive. Without this
    /// report, the containers of these nodes would remain backends of services.
    pub(super) fn report_unreachable(&mut self) {
        let mut lost = self.reports.in_state(TunnelState::Unreachable);
        for (network, tunnel) in &self.tunnels {
            lost.extend(tunnel.hosts.one_way().map(|it| (network.clone(), it)));
        }
        let mut found = self.nodes_behind(lost);
        let mut broken = BrokenTunnels::new();
        for (network, tunnel) in &mut self.tunnels {
            let nodes = found.remove(network).unwrap_or_default();
            let request = || Request::SetUnreachable(network.clone(), nodes.clone());
            // If the queue is full, the next call tries again.
            if nodes != tunnel.unreachable && self.requests.try_send(request()).is_ok() {
                tunnel.unreachable = nodes;
            }
            for node in &tunnel.unreachable {
                broken
                    .entry(node.clone())
                    .or_default()
                    .insert(network.clone());
            }
        }
        self.reports
            .1
            .send_if_modified(|held| std::mem::replace(held, broken) != *held);
    }

    /// Reports to the data path which nodes have a tunnel that loses many packets, so that balancers prefer others.
    pub(super) fn report_lossy(&mut self) {
        let mut found = self.nodes_behind(self.reports.in_state(TunnelState::Lossy));
        for (network, tunnel) in &mut self.tunnels {
            let nodes = found.remove(network).unwrap_or_default();
            let request = || Request::SetLossy(network.clone(), nodes.clone());
            // If the queue is full, the next call tries again.
            if nodes != tunnel.lossy && self.requests.try_send(request()).is_ok() {
                tunnel.lossy = nodes;
            }
        }
    }

    /// Returns the nodes at the other ends of some tunnels, by network.
    fn nodes_behind(
        &self,
        tunnels: Vec<(NetworkId, IpAddr)>,
    ) -> BTreeMap<NetworkId, BTreeSet<NodeId>> {
        let mut found = BTreeMap::<_, BTreeSet<_>>::new();
        for (network, host) in tunnels {
            let tunnel = self.tunnels.get(&network);
            let owners = tunnel.and_then(|it| it.owners.get(&host));
            let nodes = owners.into_iter().flat_map(|it| it.iter()).cloned();
            found.entry(network).or_default().extend(nodes);
        }
        found
    }

    /// Passes the answers in a network to the database.
    pub(super) fn receive_answers(
        &mut self,
        network: &NetworkId,
        now: Instant,
    ) -> Result<(), Closed> {
        let Some(tunnel) = self.tunnels.get_mut(network) else {
            return Ok(());
        };
        for (host, nodes) in tunnel.hosts.receive(tunnel.vni, now) {
            let confirmation = (PacketKind::Confirmation, subject(tunnel.vni, host));
            for asker in tunnel.hosts.askers.remove(&host).unwrap_or_default() {
                tunnel.send(confirmation, [self.local, asker], PAYLOAD_MIN);
            }
            for node in nodes {
                self.runtime
                    .block_on(self.db.host_answered(network, &node))?;
            }
        }
        Ok(())
    }
}

impl Tunnel {
    /// Asks witnesses to probe those of `hosts` that may have no row to this host.
    fn ask_witnesses(&mut self, hosts: &Owners, local: IpAddr, members: &[Peer]) {
        if hosts.keys().all(|it| self.hosts.answering.contains(it)) {
            return;
        }
        let members: BTreeSet<&NodeId> = members.iter().map(|it| &it.id).collect();
        let live = self
            .owners
            .iter()
            .filter(|(_, owners)| owners.iter().any(|it| members.contains(it)));
        let live: Vec<IpAddr> = live.map(|(host, _)| *host).collect();
        for host in hosts.keys() {
            let question = (PacketKind::Question, subject(self.vni, *host));
            for witness in self.hosts.witnesses(*host, &live) {
                self.send(question, [local, witness], PAYLOAD_MIN);
            }
        }
    }
}

/// Returns true if a member other than `node` runs on `host`.
fn runs_other(
    members: &[Peer],
    (host, owners): (&IpAddr, &BTreeSet<NodeId>),
    node: &NodeId,
) -> bool {
    let mut others = members.iter().filter(|member| member.id != *node);
    others.any(|member| member.addr.ip() == *host || owners.contains(&member.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    /// Decides every 100 ms, and answers probes for some time. Returns the time until the rows are removed.
    fn removed_after(answers_for: Duration, up_from: Duration) -> Duration {
        #[expect(clippy::disallowed_methods, reason = "start of simulated time")]
        let start = Instant::now();
        let mut prober = HostProber::default();
        for millis in (0..60_000).step_by(100) {
            let passed = Duration::from_millis(millis);
            match prober.next_step(HOST, passed >= up_from, start + passed) {
                Step::Probe if passed < answers_for => {
                    let earlier = prober.earlier.get_mut(&HOST).unwrap();
                    earlier.probe.answered(start + passed);
                }
                Step::Probe | Step::Wait => {}
                Step::Remove => return passed,
            }
        }
        Duration::MAX
    }

    #[test]
    fn rows_of_an_earlier_run_stay_while_their_host_answers_without_a_node() {
        let never = Duration::MAX;
        let second = Duration::from_secs(1);
        assert_eq!(removed_after(never, never), never);
        assert_eq!(removed_after(Duration::ZERO, never), second * 3 / 2);
        let took = removed_after(20 * second, never);
        assert!((20 * second..26 * second).contains(&took), "{took:?}");
        assert_eq!(removed_after(never, 5 * second), 15 * second);
    }

    #[test]
    fn answer_is_reported_once_more_after_it_has_expired() {
        #[expect(clippy::disallowed_methods, reason = "start of simulated time")]
        let start = Instant::now();
        let mut prober = HostProber::default();
        prober.answers.insert(HOST, start);
        let counts = [0, 0, 1, 1].map(|it| prober.take_answered(start + ANSWER_AGE_MAX * it).len());
        assert_eq!(counts, [1, 1, 1, 0]);
    }

    #[test]
    fn witnesses_take_turns_until_the_host_itself_has_answered() {
        let live = [1, 2, 3, 4].map(|last| IpAddr::from([192, 0, 2, last]));
        let mut prober = HostProber::default();
        assert_eq!(prober.witnesses(HOST, &live), [live[1], live[2]]);
        assert_eq!(prober.witnesses(HOST, &live), [live[2], live[3]]);
        assert_eq!(prober.witnesses(HOST, &live), [live[3], live[1]]);
        prober.confirmed.insert(HOST);
        assert!(prober.one_way().eq([HOST]));
        prober.answering.insert(HOST);
        assert!(prober.witnesses(HOST, &live).is_empty());
        assert_eq!(prober.one_way().count(), 0);
    }
}
