//! The thread that probes the tunnels and hosts. It gets its targets from the data path and publishes the results.
//!
//! It never waits for the thread that syncs the kernel, so neither delays the other. Without the right to open packet
//! sockets it logs one warning and sends no probes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use networkdb::internal::NetworkDb;
use networkdb::internal::node::Closed;
use networkdb::internal::tasks::spawn_thread;
use networkdb::{NetworkId, NodeId};
use parking_lot::Mutex;
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt as _, SeedableRng as _};
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{broadcast, mpsc};
use tracing::{debug, warn};

use super::hosts::{HostProber, Owners};
use super::tcp_limit::TcpLimit;
use super::{Request, clock};
use crate::desired::earlier_run;
use crate::kernel::packet_socket::PacketSocket;
use crate::mac::Mac;
use crate::pace::until_beat;
use crate::probe::packet::{ETHER_TYPE, HEADER_BYTES, PAYLOAD_MIN, PacketKind, ProbePacket};
use crate::probe::report::{TunnelReport, TunnelState};
use crate::probe::table::DueProbe;
use crate::probe::turns::Probes;
use crate::reconcile::Clock;
use crate::vni::Vni;

/// Interval at which the targets are read.
const TARGETS_PERIOD: Duration = Duration::from_secs(1);

/// Pause after a burst, so that probes to many hosts are sent in bursts.
const SLEEP_MIN: Duration = Duration::from_millis(50);

/// Probes of all networks in one burst. With the pause this limits the rate to 640 a second, whatever the number of
/// hosts.
const BURST: usize = 32;

/// Packets that are received on a socket in one burst.
const ANSWERS_MAX: usize = 256;

/// Hosts to probe in a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ProbeTargets {
    /// The segment and the MTU of its devices; none if no probes are to be sent.
    pub segment: Option<(Vni, u32)>,
    /// Hosts with endpoints.
    pub hosts: Vec<IpAddr>,
    /// All hosts that rows lead to, with the owners of the records.
    pub owners: Owners,
}

/// The targets of all networks, if they have changed since the thread took them.
pub(crate) type SharedTargets = Arc<Mutex<Option<BTreeMap<NetworkId, ProbeTargets>>>>;

/// Results of the probes by network, and the limits of TCP connections. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct TunnelReports(Arc<Mutex<BTreeMap<NetworkId, NetworkTunnels>>>);

type NetworkTunnels = (Vec<TunnelReport>, Option<u32>);

impl TunnelReports {
    /// Returns the results of a network, and the largest packet of its TCP connections if that is limited.
    pub(crate) fn of(&self, network: &str) -> NetworkTunnels {
        self.0.lock().get(network).cloned().unwrap_or_default()
    }

    /// Returns the hosts that answer no probe, each with a network.
    pub(super) fn unreachable(&self) -> Vec<(NetworkId, IpAddr)> {
        let mut found = Vec::new();
        for (network, (tunnels, _)) in &*self.0.lock() {
            let lost = tunnels
                .iter()
                .filter(|it| it.state == TunnelState::Unreachable);
            found.extend(lost.filter_map(|it| Some((network.clone(), it.host.parse().ok()?))));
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
    /// Number of lost probes when the socket was opened because no host replied.
    reopened_at: Option<u64>,
    pub(super) hosts: HostProber,
    /// All hosts that rows lead to, with the owners of the records.
    pub(super) owners: Owners,
    /// Some of these rows are of an earlier run.
    pub(super) has_earlier_rows: bool,
    /// The nodes that the data path knows to be unreachable.
    pub(super) unreachable: BTreeSet<NodeId>,
    tcp_limit: TcpLimit,
}

/// State of the thread.
pub(super) struct Prober {
    pub(super) local: IpAddr,
    pub(super) dir: PathBuf,
    pub(super) db: NetworkDb,
    pub(super) requests: mpsc::Sender<Request>,
    /// Runs requests to the database.
    pub(super) runtime: Runtime,
    targets: SharedTargets,
    pub(super) tunnels: BTreeMap<NetworkId, Tunnel>,
    /// No host is probed from then on.
    pub(super) calm_from: Instant,
    /// Probes that wait for their tunnel, each with the time at which it became due.
    pub(super) unsent: BTreeMap<(NetworkId, NodeId), Instant>,
    probes: Probes,
    /// Reports the sockets with packets, by the VNIs of their tunnels.
    pub(super) epoll: OwnedFd,
    pub(super) reports: TunnelReports,
    /// Gets the host of each lost probe.
    losses: broadcast::Sender<IpAddr>,
    clock: Clock,
    rng: StdRng,
    has_warned: bool,
}

/// Starts the thread. It ends with the data path.
pub(super) fn start(
    local: IpAddr,
    dir: PathBuf,
    (db, requests): (NetworkDb, mpsc::Sender<Request>),
    (targets, losses): (SharedTargets, broadcast::Sender<IpAddr>),
) -> io::Result<TunnelReports> {
    let reports = TunnelReports::default();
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
        probes: Probes::default(),
        epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        reports: reports.clone(),
        losses,
        clock: clock(),
        rng: StdRng::try_from_rng(&mut SysRng).map_err(io::Error::other)?,
        has_warned: false,
    };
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
        let (mut hosts_at, mut send_at) = (targets_at, targets_at);
        while !self.requests.is_closed() {
            let (now, mut changed) = (self.clock.now(), BTreeSet::new());
            if now >= targets_at || self.targets.lock().is_some() {
                self.take_targets(now);
                changed = self.update_tunnels(now);
                self.report_unreachable();
                targets_at = now + until_beat(self.db.unix_time(), TARGETS_PERIOD);
            }
            if now >= hosts_at {
                hosts_at = self.probe_hosts(now)?;
            }
            if now >= send_at && self.send(now) {
                send_at = now + SLEEP_MIN;
            }
            changed.append(&mut self.probes.take_changed());
            self.publish_reports(changed, now);
            let probe_at = self.probes.deadline().map(|at| at.max(send_at));
            let next = probe_at
                .into_iter()
                .fold(targets_at.min(hosts_at), Instant::min);
            for network in self.wait(next.saturating_duration_since(self.clock.now())) {
                for (packet, from) in self.receive(&network) {
                    self.receive_hearsay(&network, packet, from, self.clock.now())?;
                }
                self.receive_answers(&network, self.clock.now())?;
            }
        }
        Ok(())
    }

    /// Applies the targets of the data path if they have changed.
    fn take_targets(&mut self, now: Instant) {
        let Some(targets) = self.targets.lock().take() else {
            return;
        };
        let (mut before, mut probed) = (std::mem::take(&mut self.tunnels), Vec::new());
        let earlier_run = earlier_run();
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
                owners: Owners::new(),
                has_earlier_rows: false,
                unreachable: BTreeSet::new(),
                tcp_limit: TcpLimit::default(),
            });
            if tunnel.vni != vni {
                (tunnel.packets, tunnel.hosts.packets) = (None, None);
            }
            (tunnel.vni, tunnel.mtu, tunnel.owners) = (vni, mtu, targets.owners);
            tunnel.hosts.retain(&tunnel.owners);
            tunnel.has_earlier_rows = tunnel.owners.values().any(|it| it.contains(&earlier_run));
            targets.hosts.retain(|host| *host != self.local);
            probed.push((network.clone(), mtu, targets.hosts));
            self.tunnels.insert(network, tunnel);
        }
        self.probes.set(probed.into_iter(), now);
        let is_kept = |network: &NetworkId, _: &mut _| self.tunnels.contains_key(network);
        self.reports.0.lock().retain(is_kept);
    }

    /// Opens missing sockets, and follows the MTUs of the paths. Returns the networks whose reports may change without a probe.
    fn update_tunnels(&mut self, now: Instant) -> BTreeSet<NetworkId> {
        let (mut changed, count) = (BTreeSet::new(), self.tunnels.len());
        for (network, tunnel) in &mut self.tunnels {
            let Some(table) = self.probes.table(network) else {
                continue;
            };
            // A socket receives nothing after its device was recreated.
            if let Some(lost) = table.unanswered()
                && tunnel.reopened_at.replace(lost) != Some(lost)
            {
                tunnel.packets = None;
            }
            let limit = tunnel.tcp_limit.get();
            if let Some(path) = table.path_mtu() {
                let place = (self.dir.as_path(), network);
                tunnel.tcp_limit.follow(place, path, count, now);
            }
            if limit != tunnel.tcp_limit.get() || tunnel.hosts.has_probed() {
                changed.insert(network.clone());
            }
            if tunnel.packets.is_none() {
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
    fn send(&mut self, now: Instant) -> bool {
        let due = self.probes.start_due(now, BURST, || self.rng.random());
        for (network, probe) in &due {
            let DueProbe {
                host,
                number,
                bytes,
            } = *probe;
            if let Some(tunnel) = self.tunnels.get_mut(network) {
                let bytes = usize::try_from(bytes).unwrap_or(PAYLOAD_MIN);
                tunnel.send((PacketKind::Request, number), [self.local, host], bytes);
            }
        }
        !due.is_empty()
    }

    /// Waits until packets arrive or `time` has passed. Returns the networks of the packets.
    fn wait(&self, time: Duration) -> BTreeSet<NetworkId> {
        let (mut events, time) = (Vec::with_capacity(BURST), Timespec::try_from(time).ok());
        if let Err(error) = epoll::wait(&self.epoll, spare_capacity(&mut events), time.as_ref()) {
            debug!(%error, "could not wait for probes");
        }
        let networks = events.iter().flat_map(|event| {
            let (vni, tunnels) = (event.data.u64(), self.tunnels.iter());
            tunnels.filter(move |(_, tunnel)| u64::from(tunnel.vni.number()) == vni)
        });
        networks.map(|(network, _)| network.clone()).collect()
    }

    /// Handles the answers that a network has received, and answers the probes of other hosts. Returns the packets about third
    /// hosts, with their senders.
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
            // Only hosts with endpoints have a row that the answer can take.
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

    /// Publishes the results of networks.
    fn publish_reports(&self, networks: BTreeSet<NetworkId>, now: Instant) {
        for network in networks {
            let found = self.tunnels.get(&network).zip(self.probes.table(&network));
            if let Some((tunnel, table)) = found {
                let is_silent = |host| tunnel.hosts.is_answering(host, now);
                let results = (table.report(is_silent), tunnel.tcp_limit.get());
                let mut reports = self.reports.0.lock();
                let before = reports.get(&network).into_iter().flat_map(|it| &it.0);
                let before: BTreeMap<&str, u64> =
                    before.map(|it| (it.host.as_str(), it.lost)).collect();
                let has_lost = |it: &&TunnelReport| {
                    it.lost > before.get(it.host.as_str()).copied().unwrap_or(0)
                };
                for host in results
                    .0
                    .iter()
                    .filter(has_lost)
                    .filter_map(|it| it.host.parse().ok())
                {
                    // An error means that no part listens.
                    drop(self.losses.send(host));
                }
                reports.insert(network, results);
            }
        }
    }
}

impl Tunnel {
    /// Adds its sockets to those that the thread waits for. The kernel removes a closed one.
    pub(super) fn register(&self, to: &OwnedFd) {
        let vni = epoll::EventData::new_u64(self.vni.number().into());
        for packets in self.packets.iter().chain(&self.hosts.packets) {
            match epoll::add(to, packets, vni, epoll::EventFlags::IN) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => warn!(%error, "cannot receive the probes of a network"),
            }
        }
    }

    /// Sends a probe or a reply. One that is not sent counts as lost.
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
        let frame = packet.encode([to, from].map(|host| Mac::of_bridge(self.vni, host)), bytes);
        if let Some(Err(error)) = self.packets.as_ref().map(|packets| packets.send(&frame)) {
            debug!(host = %to, %error, "could not send probe");
            // The device was removed.
            if Errno::from_io_error(&error) == Some(Errno::NXIO) {
                self.packets = None;
            }
        }
    }
}
