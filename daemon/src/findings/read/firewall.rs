//! Reads the firewall of this host. Reading runs external programs, so it is done only after a change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::tasks::{self, now};
use overlay_sync::kernel::firewall::{
    Obstacle, OtherRules, Owner, can_rewrite_headers, generation, may_read_rules,
};
use overlay_sync::kernel::{KernelError, host_addresses};
use overlay_sync::model::record::Protocol;
use overlay_sync::pace::Turn;
use overlay_sync::probe::report::TunnelState;
use overlay_sync::program;
use overlay_sync::reconcile::report::State;
use overlay_sync::relay::is_inner;
use rustix::process::geteuid;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::SLOW_CHECK;
use super::saved::Place;
use crate::findings::facts::{Facts, FirewallFacts, is_silent};
use crate::parts::DataPathParts;

/// Limit on the other hosts for which the rules are evaluated. Hosts that do not answer come first.
const PEERS_MAX: usize = 32;

/// Longest wait for the firewall rules. After a timeout, the previous result is used.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between two readings of the firewall state for which the kernel sends no notifications. `networkdb status`
/// reads that state regardless of the interval.
const PERIOD: Duration = Duration::from_secs(20);

/// Files that `nftables.service` loads, on Debian and on Red Hat.
const NFTABLES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// The files from which this host loads its rules at boot.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files {
    /// Path of the nftables file, and the words in it without comments.
    pub(crate) nftables: Option<(&'static str, Vec<String>)>,
    pub(crate) iptables: BTreeMap<Obstacle, Place>,
    /// The zones of firewalld. Empty unless firewalld drops our packets and has answered.
    pub(crate) zones: Vec<String>,
    /// The firewalld zone of the interface that has the address of this host.
    pub(crate) own_zone: Option<String>,
    /// The package manager.
    pub(crate) installer: &'static str,
}

/// Reads the facts about the firewall.
#[derive(Debug, Default)]
pub(crate) struct Inspector {
    facts: FirewallFacts,
    /// The rules of the last reading; `None` if that reading has failed.
    pub(super) rules: Option<Arc<OtherRules>>,
    /// The generation number of the rules, and the needed ports, at the last reading.
    read: (Option<u32>, Vec<Ports>),
    /// The generation number of `rules`, and the time at which their reading began.
    held: Option<(Option<u32>, Instant)>,
    /// True while the test of the ways finds a closed one.
    is_doubted: bool,
    due: Option<Instant>,
    running: Option<(Instant, JoinHandle<Result<Reading, KernelError>>)>,
    refused_due: Option<Instant>,
}

type Reading = (Arc<OtherRules>, BTreeSet<Obstacle>, Files);

/// Ports that must be open between an address of this host and other hosts.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Ports {
    local: IpAddr,
    peers: Vec<IpAddr>,
    ports: Vec<(Protocol, u16)>,
}

impl Files {
    /// Looks for the files that these obstacles need.
    fn read(obstacles: &BTreeSet<Obstacle>, rules: &OtherRules, local: Option<IpAddr>) -> Self {
        let mut installers = ["dnf", "zypper"].into_iter();
        let installer = installers.find(|name| program::find(name).is_some());
        let mut paths = NFTABLES.into_iter().filter(|_| !obstacles.is_empty());
        let nftables = paths.find_map(|path| {
            let text = fs::read_to_string(path).ok()?;
            let lines = text.lines().filter_map(|line| line.split('#').next());
            let words = lines.flat_map(|line| line.split([' ', '\t', '{', ';']));
            let words = words.filter(|it| !it.is_empty());
            Some((path, words.map(str::to_owned).collect()))
        });
        let place = |it: &Obstacle| Some((it.clone(), Place::find(it, rules.iptables_rule(it))?));
        let has_firewalld = obstacles.iter().any(|it| it.owner == Owner::Firewalld);
        let zones = has_firewalld.then(|| ask_firewalld("--get-zones"));
        let zones = zones.flatten().unwrap_or_default();
        Self {
            zones: zones.split_whitespace().map(str::to_owned).collect(),
            own_zone: local.filter(|_| has_firewalld).and_then(zone_of),
            nftables,
            iptables: obstacles.iter().filter_map(place).collect(),
            installer: installer.unwrap_or("apt-get"),
        }
    }
}

/// Returns the output of `firewall-cmd` with an option, or `None` if it fails.
fn ask_firewalld(option: &str) -> Option<String> {
    let mut command = program::command(&program::find("firewall-cmd")?);
    let output = program::output(command.arg(option), "").ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns the firewalld zone of the interface that has the address `local`, or the default zone if it has none.
fn zone_of(local: IpAddr) -> Option<String> {
    let mut addresses = host_addresses::list().ok()?.into_iter();
    let interface = addresses.find(|it| it.net.addr() == local)?.interface;
    ask_firewalld(&format!("--get-zone-of-interface={interface}"))
        .or_else(|| ask_firewalld("--get-default-zone"))
}

impl Inspector {
    /// Returns the firewall facts. A full reading includes every change up to now.
    pub(crate) async fn read(
        &mut self,
        source: Option<&DataPathParts>,
        facts: &Facts,
    ) -> FirewallFacts {
        let own = facts.address.advertised;
        let is_full = facts.is_full;
        // An agent without a data path can read the rules only as root. In a container, even root can lack that right.
        let is_allowed = || source.is_some() || geteuid().is_root() && may_read_rules();
        if !own.ip().is_loopback() && is_allowed() {
            self.finish().await;
            self.start(needed_ports(own, source, facts), is_full);
            self.finish().await;
        }
        if let Some(source) = source {
            let errors = source.firewall.errors();
            self.facts.errors = errors.iter().map(ToString::to_string).collect();
            self.facts.lacks_nft = !errors.is_empty() && program::find("nft").is_none();
            self.facts.cannot_rewrite_headers = !can_rewrite_headers();
            self.read_refused(source, facts, is_full).await;
        }
        self.facts.outdated = self.outdated();
        self.facts.clone()
    }

    /// Notes whether a way is closed. The rules that it was judged by can be old, so they are read again at once.
    pub(super) fn set_doubted(&mut self, is_doubted: bool) {
        if is_doubted && !self.is_doubted {
            self.due = None;
        }
        self.is_doubted = is_doubted;
    }

    /// Returns the time of the last reading, unless the kernel still has those rules or the reading has just ended.
    fn outdated(&self) -> Option<Instant> {
        let (number, began) = self.held?;
        let is_same = || number.is_some() && number == generation();
        (now() > began + READ_TIMEOUT && !is_same()).then_some(began)
    }

    fn start(&mut self, ports: Vec<Ports>, is_full: bool) {
        if self.running.is_some() || !is_full && self.due.is_some_and(|due| now() < due) {
            return;
        }
        let generation = generation();
        let is_same = generation.is_some() && generation == self.read.0;
        if is_same && ports == self.read.1 && !is_full {
            return;
        }
        self.read = (generation, ports.clone());
        let known = self.rules.clone();
        let task = spawn_blocking(move || {
            let known = known.filter(|it| is_same || it.is_current());
            let rules = known.map_or_else(|| OtherRules::read().map(Arc::new), Ok)?;
            let mut obstacles = BTreeSet::new();
            for it in &ports {
                obstacles.extend(rules.obstacles(it.local, &it.peers, &it.ports)?);
            }
            let files = Files::read(&obstacles, &rules, ports.first().map(|it| it.local));
            Ok((rules, obstacles, files))
        });
        self.running = Some((now(), task));
    }

    async fn finish(&mut self) {
        let Some((start, task)) = &mut self.running else {
            return;
        };
        let left = READ_TIMEOUT.saturating_sub(now().saturating_duration_since(*start));
        let Ok(done) = timeout(left, task).await else {
            return;
        };
        let start = *start;
        self.running = None;
        self.held = Some((self.read.0, start));
        match tasks::joined(done).await {
            Ok((rules, obstacles, files)) => {
                self.rules = Some(rules);
                self.facts.unread = None;
                self.facts.obstacles = obstacles;
                self.facts.files = files;
            }
            Err(error) => {
                self.rules = None;
                self.facts.obstacles.clear();
                if self.facts.unread.replace(error.to_string()).is_none() {
                    warn!(%error, "cannot check the firewall of this host");
                }
            }
        }
        let is_well = !self.is_doubted && self.facts.obstacles.iter().all(|it| !it.is_certain);
        let unreported = (is_well && self.read.0.is_none()).then(|| now() + PERIOD);
        // Child processes have done the work, so use the elapsed time as the cost of this reading.
        let turn = Turn::among(0, is_well).with_cost(now() - start);
        self.due = Some(SLOW_CHECK.next(turn)).max(unreported);
    }

    async fn read_refused(&mut self, source: &DataPathParts, facts: &Facts, is_full: bool) {
        let is_down = |ip: &IpAddr| facts.others_at(*ip).any(is_silent);
        let broken = tunnels(facts).filter(|(_, is_broken)| *is_broken);
        let Some(host) = broken.map(|(ip, _)| ip).find(|ip| !is_down(ip)) else {
            self.facts.refused = None;
            self.refused_due = None;
            return;
        };
        if is_full || self.refused_due.is_none_or(|due| due <= now()) {
            let firewall = source.firewall.clone();
            // If the counters cannot be read, only the finding about the tunnel is reported.
            let refused = tasks::blocking(move || firewall.refused().ok()).await;
            self.facts.refused = refused.map(|refused| (host, refused));
            self.refused_due = Some(now() + PERIOD);
        }
    }
}

/// Returns the address at the other end of each tunnel, paired with true if that address is unreachable.
fn tunnels(facts: &Facts) -> impl Iterator<Item = (IpAddr, bool)> {
    let reports = facts.data_path.iter().flat_map(|path| &path.networks);
    let tunnels = reports.flat_map(|report| report.tunnels.iter().flatten());
    tunnels.filter_map(|it| Some((it.host.parse().ok()?, it.state == TunnelState::Unreachable)))
}

fn needed_ports(own: SocketAddr, source: Option<&DataPathParts>, facts: &Facts) -> Vec<Ports> {
    // A host with an inner (WireGuard) address initiates all its flows, so it needs no open ports.
    if facts.address.state.is_inner {
        return Vec::new();
    }
    let outer = |(ip, has_trouble): (IpAddr, bool)| {
        let endpoint = || facts.data_path.as_ref()?.wireguard.peers.get(&ip)?.endpoint;
        let outer = if is_inner(ip) { endpoint()?.ip() } else { ip };
        Some((outer, has_trouble))
    };
    let members = facts
        .others()
        .filter_map(|it| Some((it.addr?.ip(), is_silent(it))));
    let seeds = facts.seeds.iter().map(|addr| (addr.ip(), true));
    let members: Vec<(IpAddr, bool)> = members.chain(seeds).collect();
    let gossip = Ports {
        local: own.ip(),
        peers: select(members.iter().copied().filter(|(ip, _)| !is_inner(*ip))),
        ports: vec![(Protocol::Tcp, own.port()), (Protocol::Udp, own.port())],
    };
    let vxlan = source.map(|source| {
        let local = source.path.local();
        // Include the members' gossip addresses only if this host uses one address for gossip and tunnels. Otherwise
        // the tunnels may run over a separate network, in which the members have other addresses.
        let members = members.iter().copied().filter(|_| local == own.ip());
        let path = facts.data_path.as_ref();
        let has_plain = path.is_some_and(|path| {
            // A network without a layout has only tables, and so needs no tunnel port.
            let mut networks = path
                .networks
                .iter()
                .filter(|it| it.state != State::Unconfigured);
            networks.any(|it| !path.encrypted.contains(&it.network))
        });
        let plain = (has_plain || !facts.tables.is_all_encrypted).then_some(source.port);
        let has_device = path.is_some_and(|it| it.wireguard.device.is_some());
        let encrypted =
            (has_device || facts.tables.is_all_encrypted).then_some(source.wireguard_port);
        Ports {
            local,
            peers: select(tunnels(facts).chain(members).filter_map(outer)),
            ports: plain
                .into_iter()
                .chain(encrypted)
                .map(|port| (Protocol::Udp, port))
                .collect(),
        }
    });
    [gossip].into_iter().chain(vxlan).collect()
}

/// Selects at most `PEERS_MAX` hosts. Each host is paired with true if it has trouble; such hosts are preferred.
fn select(hosts: impl Iterator<Item = (IpAddr, bool)>) -> Vec<IpAddr> {
    let sorted: BTreeSet<_> = hosts.map(|(ip, has_trouble)| (!has_trouble, ip)).collect();
    let selected: BTreeSet<_> = sorted
        .into_iter()
        .take(PEERS_MAX)
        .map(|(_, ip)| ip)
        .collect();
    selected.into_iter().collect()
}
