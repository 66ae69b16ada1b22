//! The thread that probes the tunnels and hosts. The thread gets its targets from the data path and publishes the
//! results.
//!
//! The probe thread never waits for the thread that syncs the kernel, so neither thread delays the other. Without the
//! right to open packet sockets, the probe thread logs one warning and sends no probes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::tasks::spawn_thread;
use networkdb::internal::Node;
use networkdb::{Closed, NetworkId, NodeId};
use parking_lot::Mutex;
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt as _, SeedableRng as _};
use rustix::buffer::spare_capacity;
use rustix::event::{EventfdFlags, Timespec, epoll, eventfd};
use rustix::io::Errno;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{broadcast, mpsc};
use tracing::{debug, warn};

use super::hosts::HostProber;
use super::tcp_limit::TcpLimit;
use super::{Request, clock};
use crate::desired::SharedOwners;
use crate::kernel::packet_socket::PacketSocket;
use crate::kernel::traffic::TrafficReader;
use crate::model::vni::Vni;
use crate::pace::{Pace, Turn};
use crate::probe::packet::{ETHER_TYPE, HEADER_BYTES, PAYLOAD_MIN, PacketKind, ProbePacket};
use crate::probe::report::{Coverage, TunnelReport, TunnelState};
use crate::probe::targets::ProbeTargets;
use crate::probe::turns::Probes;
use crate::reconcile::Clock;

/// Interval at which the sockets and the MTUs of the paths are checked.
const TARGETS_PERIOD: Duration = Duration::from_secs(1);
const TARGETS_PACE: Pace = Pace::every(TARGETS_PERIOD);

/// Pause after a burst of probes. The probes that become due during the pause are sent together in the next burst.
const SLEEP_MIN: Duration = Duration::from_millis(50);

/// Limit on the probes in one burst, across all networks. With [`SLEEP_MIN`], this limits the rate to 640 probes a
/// second, whatever the number of hosts.
const BURST: usize = 32;

/// Limit on the packets that are received on a socket in one burst.
const ANSWERS_MAX: usize = 256;

/// The epoll token of the `eventfd` that wakes the thread (the "bell"). Sockets use their VNIs, which are all smaller.
const BELL: u64 = u64::MAX;

/// The mailbox through which the data path passes the targets to the probe thread. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedTargets(Arc<Mailbox>);

#[derive(Debug, Default)]
struct Mailbox {
    /// The targets of all networks, if they have changed since the thread took them.
    targets: Mutex<Option<BTreeMap<NetworkId, ProbeTargets>>>,
    /// An `eventfd` that wakes the probe thread. The field is set when the thread starts.
    bell: OnceLock<OwnedFd>,
}

impl SharedTargets {
    pub(super) fn set(&self, targets: BTreeMap<NetworkId, ProbeTargets>) {
        *self.0.targets.lock() = Some(targets);
        self.wake();
    }

    /// Wakes the probe thread, which then asks the database for the hosts to probe.
    pub(super) fn wake(&self) {
        if let Some(bell) = self.0.bell.get() {
            // The write fails only if the counter is at its limit, which wakes the thread too.
            rustix::io::write(bell, &1_u64.to_ne_bytes()).ok();
        }
    }
}

/// Results of the probes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct TunnelReports(
    Arc<Mutex<Results>>,
    pub(super) tokio::sync::watch::Sender<super::BrokenTunnels>,
);

#[derive(Debug, Default)]
struct Results {
    /// Two values for each network: the reports of its tunnels, and the packet size limit of its TCP connections, if
    /// any.
    networks: BTreeMap<NetworkId, (BTreeMap<IpAddr, TunnelReport>, Option<u32>)>,
    coverage: Coverage,
}

impl TunnelReports {
    /// Returns the reports of a network's tunnels, and the packet size limit of its TCP connections, if any.
    pub(crate) fn of(&self, network: &str) -> (Vec<TunnelReport>, Option<u32>) {
        let results = self.0.lock();
        let found = results.networks.get(network);
        let found = found.map(|(tunnels, limit)| (tunnels.values().cloned().collect(), *limit));
        found.unwrap_or_default()
    }

    pub(super) fn coverage(&self) -> Coverage {
        self.0.lock().coverage
    }

    /// Returns the network and the host of each tunnel that has a state.
    pub(super) fn in_state(&self, state: TunnelState) -> Vec<(NetworkId, IpAddr)> {
        let mut found = Vec::new();
        for (network, (tunnels, _)) in &self.0.lock().networks {
            let same = tunnels.iter().filter(|(_, it)| it.state == state);
            found.extend(same.map(|(host, _)| (network.clone(), *host)));
        }
        found
    }
}

/// The tunnel of one network.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub(super) vni: Vni,
    mtu: u32,
    packets: Option<PacketSocket>,
    /// Set when the socket was reopened because no host replied. The first value is the number of probes that were
    /// lost until then. The second is the earliest time at which the socket may be reopened again.
    reopened_at: Option<(u64, Instant)>,
    pub(super) hosts: HostProber,
    /// All hosts that rows lead to, with the owners of the records.
    pub(super) owners: Arc<SharedOwners>,
    /// True if the network still has rows that an earlier run of the agent left in the kernel.
    pub(super) has_earlier_rows: bool,
    /// The nodes that the data path knows to be unreachable.
    pub(super) unreachable: BTreeSet<NodeId>,
    /// The nodes whose tunnels the data path knows to lose many packets.
    pub(super) lossy: BTreeSet<NodeId>,
    tcp_limit: TcpLimit,
    pub(super) traffic: Option<TrafficReader>,
    pub(super) has_traffic_warned: bool,
}

/// State of the thread.
pub(super) struct Prober {
    pub(super) local: IpAddr,
    pub(super) dir: PathBuf,
    pub(super) db: Node,
    pub(super) requests: mpsc::Sender<Request>,
    /// Runs requests to the database.
    pub(super) runtime: Runtime,
    targets: SharedTargets,
    pub(super) tunnels: BTreeMap<NetworkId, Tunnel>,
    /// Time from which the thread polls slowly, because no host has needed a probe for a while.
    pub(super) calm_from: Instant,
    /// Probes that wait for their tunnel, each with the time at which it became due.
    pub(super) unsent: BTreeMap<(NetworkId, NodeId), Instant>,
    pub(super) probes: Probes,
    /// Time at which the traffic was last read, and the pause until the next reading.
    pub(super) traffic_read: (Instant, Duration),
    /// The epoll set, which reports the sockets that have packets. A socket's token is the VNI of its tunnel.
    pub(super) epoll: OwnedFd,
    pub(super) reports: TunnelReports,
    /// Channel that announces the host of each lost probe.
    losses: broadcast::Sender<IpAddr>,
    clock: Clock,
    rng: StdRng,
    has_warned: bool,
}

/// Starts the thread. It ends with the data path.
pub(super) fn start(
    local: IpAddr,
    dir: PathBuf,
    (db, requests): (Node, mpsc::Sender<Request>),
    (targets, losses): (SharedTargets, broadcast::Sender<IpAddr>),
) -> io::Result<TunnelReports> {
    let reports = TunnelReports::default();
    let mut rng = StdRng::try_from_rng(&mut SysRng).map_err(io::Error::other)?;
    let prober = Prober {
        local,
        dir,
        db,
        requests,
        runtime: Builder::new_current_thread().build()?,
        targets,
        tunnels: BTreeMap::new(),
        calm_from: clock().now(),
        unsent: BTreeMap::new(),
        probes: Probes::of_host(local, rng.random()),
        traffic_read: (clock().now(), Duration::ZERO),
        epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        reports: reports.clone(),
        losses,
        clock: clock(),
        rng,
        has_warned: false,
    };
    let bell = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?;
    let bell = prober.targets.0.bell.get_or_init(|| bell);
    // The `eventfd` is edge-triggered: each write wakes the thread, so the counter never has to be read.
    let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
    epoll::add(&prober.epoll, bell, epoll::EventData::new_u64(BELL), flags)?;
    spawn_thread("probes", move || match prober.run() {
        Ok(()) => {}
        Err(Closed) => debug!("node stopped, probes ended"),
    })?;
    Ok(reports)
}

impl Prober {
    /// Runs until the data path or the node stops.
    fn run(mut self) -> Result<(), Closed> {
        let mut targets_at = self.clock.now();
        let mut hosts_at = targets_at;
        let mut send_at = targets_at;
        while !self.requests.is_closed() {
            let now = self.clock.now();
            if now >= targets_at || self.targets.0.targets.lock().is_some() {
                self.take_targets(now);
                for (network, hosts) in self.update_tunnels(now) {
                    self.publish_reports(network, &hosts, now);
                }
                self.report_unreachable();
                self.report_lossy();
                targets_at = now + self.until_next_check(now);
            }
            if now >= hosts_at {
                hosts_at = self.probe_hosts(now)?;
            }
            if now >= send_at && self.send(now) {
                send_at = now + SLEEP_MIN;
            }
            for (network, hosts) in self.probes.take_changed() {
                if self.publish_reports(network, &hosts, now) {
                    targets_at = targets_at.min(now + TARGETS_PACE.until_beat(&self.db, false));
                }
            }
            let probe_at = self.probes.deadline().map(|at| at.max(send_at));
            let next = probe_at
                .into_iter()
                .fold(targets_at.min(hosts_at), Instant::min);
            let (networks, has_rung) = self.wait(next.saturating_duration_since(self.clock.now()));
            if has_rung {
                hosts_at = now;
            }
            for network in networks {
                for (packet, from) in self.receive(&network) {
                    self.receive_hearsay(&network, packet, from, self.clock.now())?;
                }
                self.receive_answers(&network, self.clock.now())?;
            }
        }
        Ok(())
    }

    fn until_next_check(&self, now: Instant) -> Duration {
        let lacks_socket = self.tunnels.values().any(|it| it.packets.is_none());
        TARGETS_PACE.until_beat(&self.db, !lacks_socket && now >= self.calm_from)
    }

    /// Applies the targets of the data path if they have changed.
    fn take_targets(&mut self, now: Instant) {
        let Some(targets) = self.targets.0.targets.lock().take() else {
            return;
        };
        let mut before = std::mem::take(&mut self.tunnels);
        let mut probed = Vec::new();
        let mut with_backends = BTreeSet::new();
        for (network, mut targets) in targets {
            let Some((vni, mtu)) = targets.segment else {
                continue;
            };
            let mut tunnel = before.remove(&network).unwrap_or_else(|| Tunnel {
                vni,
                mtu,
                packets: None,
                reopened_at: None,
                hosts: HostProber::default(),
                owners: Arc::default(),
                has_earlier_rows: false,
                unreachable: BTreeSet::new(),
                lossy: BTreeSet::new(),
                tcp_limit: TcpLimit::default(),
                traffic: None,
                has_traffic_warned: false,
            });
            if tunnel.vni != vni {
                tunnel.packets = None;
                tunnel.hosts.packets = None;
            }
            let mut present = targets.owners.keys();
            if !tunnel
                .owners
                .keys()
                .all(|host| present.any(|it| it == host))
            {
                tunnel.hosts.retain(&targets.owners);
            }
            tunnel.vni = vni;
            tunnel.mtu = mtu;
            tunnel.owners = targets.owners;
            tunnel.has_earlier_rows = targets.has_earlier_rows;
            targets.hosts.retain(|host| *host != self.local);
            with_backends.append(&mut targets.with_backends);
            probed.push((network.clone(), mtu, targets.hosts));
            self.tunnels.insert(network, tunnel);
        }
        self.probes.set(probed.into_iter(), now);
        self.probes.set_backends(with_backends);
        let mut results = self.reports.0.lock();
        results.coverage = self.probes.coverage(now);
        results.networks.retain(|network, (reports, _)| {
            let table = self.probes.table(network);
            reports.retain(|host, _| table.is_some_and(|it| it.contains(*host)));
            table.is_some()
        });
    }

    /// Opens missing sockets, and adapts to the MTUs of the paths. Returns, by network, the hosts whose reports may
    /// have changed without a probe.
    fn update_tunnels(&mut self, now: Instant) -> BTreeMap<NetworkId, BTreeSet<IpAddr>> {
        let mut changed = BTreeMap::new();
        let count = self.tunnels.len();
        for (network, tunnel) in &mut self.tunnels {
            let Some(table) = self.probes.table(network) else {
                continue;
            };
            // If no host answers, reopen the socket, because a socket receives nothing after its device was recreated.
            if let Some(lost) = table.unanswered()
                && tunnel
                    .reopened_at
                    .is_none_or(|(before, due)| before != lost && now >= due)
            {
                let pause =
                    TARGETS_PACE.pause(Turn::among(self.db.member_count(), true)) - TARGETS_PERIOD;
                tunnel.reopened_at = Some((lost, now + pause));
                tunnel.packets = None;
            }
            let limit = tunnel.tcp_limit.get();
            if let Some(path) = table.path_mtu() {
                let place = (self.dir.as_path(), network);
                let is_well = path == tunnel.mtu && limit.is_none();
                let turn = Turn::among(self.db.member_count(), is_well);
                tunnel
                    .tcp_limit
                    .follow(place, path, turn.one_of(count), now);
            }
            let answered = tunnel.hosts.take_answered(now);
            if limit != tunnel.tcp_limit.get() || !answered.is_empty() {
                changed.insert(network.clone(), answered);
            }
            if tunnel.packets.is_none() {
                // The namespace may have been recreated, so the traffic reader must be reopened too.
                tunnel.traffic = None;
                match PacketSocket::open(&self.dir, network, tunnel.vni, ETHER_TYPE) {
                    Ok(packets) => {
                        tunnel.packets = packets;
                        tunnel.register(&self.epoll);
                    }
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                        if !std::mem::replace(&mut self.has_warned, true) {
                            warn!(%error, "tunnel probes disabled: CAP_NET_RAW is missing");
                        }
                    }
                    Err(error) => debug!(%network, %error, "could not open probe sockets"),
                }
            }
            self.probes.set_paused(network, tunnel.packets.is_none());
        }
        changed
    }

    /// Sends the probes that are due. Returns true if there were any.
    fn send(&mut self, mut now: Instant) -> bool {
        self.probes.set_slowdown(self.db.slowdown(), now);
        let is_beat = self.probes.is_beat_due(now);
        if is_beat {
            self.prepare_turns(now);
            // Read the clock again, so that the preparation does not count as round-trip time.
            now = self.clock.now();
        }
        let due = self.probes.start_due(now, BURST, || self.rng.random());
        if is_beat {
            self.reports.0.lock().coverage = self.probes.coverage(now);
        }
        for (network, probe) in &due {
            if let Some(tunnel) = self.tunnels.get_mut(network) {
                let bytes = usize::try_from(probe.bytes).unwrap_or(PAYLOAD_MIN);
                let request = (PacketKind::Request, probe.number);
                tunnel.send(request, [self.local, probe.host], bytes);
            }
        }
        !due.is_empty()
    }

    /// Waits until packets arrive or `time` has passed. Returns the networks that have packets, and true if
    /// [`SharedTargets::wake`] was called.
    fn wait(&self, time: Duration) -> (BTreeSet<NetworkId>, bool) {
        let mut events = Vec::with_capacity(BURST);
        let time = Timespec::try_from(time).ok();
        if let Err(error) = epoll::wait(&self.epoll, spare_capacity(&mut events), time.as_ref()) {
            debug!(%error, "could not wait for probes");
        }
        let networks = events.iter().flat_map(|event| {
            let vni = event.data.u64();
            let tunnels = self.tunnels.iter();
            tunnels.filter(move |(_, tunnel)| u64::from(tunnel.vni.number()) == vni)
        });
        let has_rung = events.iter().any(|it| it.data.u64() == BELL);
        (
            networks.map(|(network, _)| network.clone()).collect(),
            has_rung,
        )
    }

    /// Handles the answers that a network has received, and answers the probes of other hosts. Returns the questions
    /// and confirmations about third hosts (see the module `hosts`), each with its sender.
    fn receive(&mut self, network: &NetworkId) -> Vec<((PacketKind, u64), IpAddr)> {
        let mut hearsay = Vec::new();
        let Some(tunnel) = self.tunnels.get_mut(network) else {
            return hearsay;
        };
        let mut buffer = [0; HEADER_BYTES + PAYLOAD_MIN];
        for _ in 0..ANSWERS_MAX {
            let received = match tunnel.packets.as_ref().map(|it| it.receive(&mut buffer)) {
                Some(Ok(Some(bytes))) => ProbePacket::decode(&buffer[..bytes]),
                Some(Ok(None)) | None => break,
                Some(Err(error)) => {
                    debug!(%network, %error, "probe socket failed, reopening");
                    tunnel.packets = None;
                    break;
                }
            };
            let Some(ProbePacket {
                kind,
                number,
                mtu,
                host,
            }) = received
            else {
                continue;
            };
            // A reply needs a forwarding row to the sender, and only hosts with endpoints have such a row.
            let has_row = self
                .probes
                .table(network)
                .is_some_and(|it| it.contains(host));
            match kind {
                PacketKind::Reply => {
                    let now = self.clock.now();
                    tunnel.hosts.answering.extend(has_row.then_some(host));
                    self.probes.record_reply((network, host), number, mtu, now);
                }
                PacketKind::Request if has_row => {
                    tunnel.send((PacketKind::Reply, number), [self.local, host], PAYLOAD_MIN);
                }
                PacketKind::Question | PacketKind::Confirmation if has_row => {
                    hearsay.push(((kind, number), host));
                }
                PacketKind::Request | PacketKind::Question | PacketKind::Confirmation => {}
            }
        }
        hearsay
    }

    /// Publishes the results of the tunnels to `hosts`, and the TCP packet limit of the network. Returns true if one of
    /// these tunnels has lost a probe, is faulty, or was faulty in its previous report.
    fn publish_reports(&self, network: NetworkId, hosts: &BTreeSet<IpAddr>, now: Instant) -> bool {
        let found = self.tunnels.get(&network).zip(self.probes.table(&network));
        let Some((tunnel, table)) = found else {
            return false;
        };
        let mut has_trouble = false;
        let mut results = self.reports.0.lock();
        let (reports, limit) = results.networks.entry(network).or_default();
        *limit = tunnel.tcp_limit.get();
        for (host, mut report) in hosts
            .iter()
            .filter_map(|it| Some((*it, table.report(*it)?)))
        {
            if report.state == TunnelState::Unreachable && tunnel.hosts.is_answering(host, now) {
                report.state = TunnelState::Silent;
            }
            let lost = report.lost;
            let state = report.state;
            let before = reports.insert(host, report);
            let is_faulty = |it| ![TunnelState::Passing, TunnelState::Unknown].contains(&it);
            has_trouble |= lost > before.as_ref().map_or(0, |it| it.lost)
                || is_faulty(state)
                || before.as_ref().is_some_and(|it| is_faulty(it.state));
            if lost > before.map_or(0, |it| it.lost) {
                // The send fails only if there is no subscriber.
                drop(self.losses.send(host));
            }
        }
        has_trouble
    }
}

impl Tunnel {
    /// Adds the sockets of the tunnel to the epoll set `to`. The kernel removes a socket from the set when it is
    /// closed.
    pub(super) fn register(&self, to: &OwnedFd) {
        let vni = epoll::EventData::new_u64(self.vni.number().into());
        for packets in self.packets.iter().chain(&self.hosts.packets) {
            match epoll::add(to, packets, vni, epoll::EventFlags::IN) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => warn!(%error, "cannot receive the probes of a network"),
            }
        }
    }

    /// Sends a probe or a reply. A packet that cannot be sent is treated like one that is lost on the way.
    pub(super) fn send(
        &mut self,
        (kind, number): (PacketKind, u64),
        [from, to]: [IpAddr; 2],
        bytes: usize,
    ) {
        let packet = ProbePacket {
            kind,
            number,
            mtu: self.mtu,
            host: from,
        };
        let frame = packet.encode(
            [to, from].map(|host| self.hosts.macs.get(self.vni, host)),
            bytes,
        );
        if let Some(Err(error)) = self.packets.as_ref().map(|packets| packets.send(&frame)) {
            debug!(host = %to, %error, "could not send probe");
            // The device was removed.
            if Errno::from_io_error(&error) == Some(Errno::NXIO) {
                self.packets = None;
            }
        }
    }
}
