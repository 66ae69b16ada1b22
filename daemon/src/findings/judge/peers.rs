//! Collects the evidence about each other host, and turns its [`verdict`](super::verdict) into a cause.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::quote::abridged;
use libnetwork::fault::{Coded, foreign, shown};
use libnetwork::hosts::membership::TunnelTrouble;
use networkdb::internal::engine::MemberStatus;
use overlay_sync::model::record::Protocol;
use overlay_sync::probe::report::TunnelState;

use super::cluster::is_refused;
use super::firewall::open_port;
use super::verdict::{Evidence, Gossip, Probes, Tunnel, Verdict, judge};
use crate::findings::codes;
use crate::findings::facts::{Facts, TcpAnswer, is_silent};
use crate::findings::tracker::Cause;
use crate::text::names::down_for;

/// Largest number of down hosts that get a finding each. More hosts share one finding.
const DOWN_MAX: usize = 5;

/// Time after a handshake at which the session keys of WireGuard expire.
const SESSION_TIME: Duration = Duration::from_secs(180);

/// Stands for an address that is not known. No finding prints it.
const UNKNOWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

/// Another host.
struct Peer<'a> {
    /// `None` if only its tunnel address is known.
    member: Option<&'a MemberStatus>,
    tunnel: Option<IpAddr>,
    /// The ids of the networks in which it answers no probe, the encrypted ones first.
    networks: Vec<&'a str>,
    evidence: Evidence,
}

/// The way on which missing hosts can reach this one.
struct WayHere {
    /// Empty if this host is reachable only through WireGuard.
    address: String,
    is_translated: bool,
}

/// Adds at most one cause for each other host. Many hosts that are down share one.
pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) {
    let peers = peers(facts);
    let members = peers.iter().filter(|it| !it.evidence.is_refused);
    let members = Vec::from_iter(members.filter(|it| it.member.is_some()));
    let is_gone = |peer: &&Peer<'_>| {
        let evidence = Evidence {
            is_drained: false,
            ..peer.evidence
        };
        judge(&evidence).is_some_and(Verdict::is_gone)
    };
    let judged = peers
        .iter()
        .filter_map(|it| Some((it, judge(&it.evidence)?)));
    let mut judged = Vec::from_iter(judged);
    let is_alone = members.len() > 1 && members.iter().all(is_gone);
    if is_alone && members.iter().any(|it| !it.evidence.is_drained) {
        let all = Vec::from_iter(members.iter().filter_map(|it| it.member));
        causes.push(no_member_reached(&all, facts));
        judged.retain(|(it, _)| it.member.is_none());
    }
    let down = judged.iter().filter(|it| it.1 == Verdict::Down);
    let down = Vec::from_iter(down.filter_map(|it| it.0.member));
    if down.len() > DOWN_MAX {
        causes.push(hosts_down(&down, facts));
        judged.retain(|it| it.1 != Verdict::Down);
    }
    causes.extend(
        judged
            .into_iter()
            .map(|(it, verdict)| it.cause(verdict, facts)),
    );
}

pub(super) fn no_member_reached(missing: &[&MemberStatus], facts: &Facts) -> Cause {
    let here = WayHere::of(facts);
    let since = since(missing, facts);
    let lacks_relay = lacks_relay(missing, facts);
    let cause = codes::no_member_reached(
        missing.len(),
        since,
        here.address,
        here.is_translated,
        lacks_relay,
    );
    Cause::new("", cause)
}

fn hosts_down(missing: &[&MemberStatus], facts: &Facts) -> Cause {
    let here = WayHere::of(facts);
    let named = abridged(missing.iter().map(|it| foreign(it.id.as_str())), DOWN_MAX);
    let since = since(missing, facts);
    let lacks_relay = lacks_relay(missing, facts);
    let cause = codes::hosts_down(
        missing.len(),
        named,
        since,
        here.address,
        here.is_translated,
        lacks_relay,
    );
    Cause::new("hosts", cause)
}

/// Returns the members, and the other addresses to which a tunnel does not work.
fn peers(facts: &Facts) -> Vec<Peer<'_>> {
    let broken = broken_tunnels(facts);
    let peer = |member, tunnel: Option<IpAddr>| {
        let networks = tunnel.and_then(|it| broken.get(&it));
        Peer::new(member, tunnel, networks.cloned().unwrap_or_default(), facts)
    };
    let members = facts
        .others()
        .map(|it| peer(Some(it), tunnel_of(it, facts)));
    let mut all = Vec::from_iter(members);
    for ip in facts.troubles.keys().chain(broken.keys()) {
        if all.iter().all(|it| it.tunnel != Some(*ip)) {
            all.push(peer(None, Some(*ip)));
        }
    }
    all
}

fn tunnel_of(member: &MemberStatus, facts: &Facts) -> Option<IpAddr> {
    let known = facts.tunnel_addresses.get(&member.id.tag()).copied();
    known.or(member.addr.map(|it| it.ip()))
}

/// Returns the networks in which each tunnel address answers no probe, the encrypted ones first. Leaves out those that
/// cannot work because the other host has another VXLAN port, or this host has no WireGuard device.
fn broken_tunnels(facts: &Facts) -> BTreeMap<IpAddr, Vec<&str>> {
    let mut broken: BTreeMap<IpAddr, Vec<&str>> = BTreeMap::new();
    let Some(path) = facts.data_path.as_ref().filter(|it| !it.has_ended) else {
        return broken;
    };
    let has_device = matches!(path.wireguard.device, Some(Ok(_)));
    let ports = &facts.tables.underlay.ports;
    for report in &path.networks {
        let tunnels = report.tunnels.iter().flatten();
        let lost = tunnels.filter(|it| it.state == TunnelState::Unreachable);
        for ip in lost.filter_map(|it| it.host.parse().ok()) {
            let can_work = has_device || !path.encrypted.contains(&report.network);
            if can_work && ports.get(&ip).is_none_or(|it| *it == path.port) {
                broken.entry(ip).or_default().push(&report.network);
            }
        }
    }
    for networks in broken.values_mut() {
        networks.sort_by_key(|it| !path.encrypted.contains(*it));
    }
    broken
}

impl<'a> Peer<'a> {
    fn new(
        member: Option<&'a MemberStatus>,
        tunnel: Option<IpAddr>,
        networks: Vec<&'a str>,
        facts: &Facts,
    ) -> Self {
        let gossip = match member {
            None => Gossip::Unknown,
            Some(it) if it.addr.is_none() => Gossip::Lost,
            Some(it) if !is_silent(it) && it.round_trip.is_some() => Gossip::Direct,
            Some(it) if !is_silent(it) => Gossip::Indirect,
            Some(it) if facts.outsiders.contains(&it.id) => Gossip::Outside,
            Some(_) => Gossip::Down,
        };
        let probes = match (networks.first(), &facts.data_path, tunnel) {
            (Some(network), Some(path), Some(ip)) if path.encrypted.contains(*network) => {
                match path.wireguard.peers.contains_key(&ip) {
                    true => Probes::LostInWireGuard,
                    false => Probes::LackKey,
                }
            }
            (Some(_), ..) => Probes::LostInVxlan,
            (None, ..) => Probes::Pass,
        };
        // A probe through WireGuard can have reached a live member that has taken the address of this one.
        let is_displaced = member.is_some_and(|own| {
            let has_address = |it: &MemberStatus| it.addr == own.addr && !is_silent(it);
            is_silent(own) && facts.members.iter().any(has_address)
        });
        let probed = member.and_then(|it| facts.tcp_of(it));
        let has_other_key = tunnel.is_some_and(|it| facts.mismatches.contains_key(&it));
        let evidence = Evidence {
            gossip,
            is_tunnelled: member.is_some_and(|it| facts.tunnelled.contains(&it.id)),
            tcp: is_displaced.then_some(TcpAnswer::Displaced).or(probed),
            ignores_requests: member.is_some_and(|it| facts.node.silent.contains(&it.id)),
            trouble: tunnel.and_then(|it| facts.troubles.get(&it).copied()),
            probes,
            is_refused: has_other_key || member.is_some_and(|it| is_refused(it, facts)),
            is_drained: member.is_some_and(|it| facts.is_drained(it)),
        };
        Self {
            member,
            tunnel,
            networks,
            evidence,
        }
    }

    fn cause(&self, verdict: Verdict, facts: &Facts) -> Cause {
        if verdict == Verdict::UdpSilent
            && let Some(own) = super::address::translated_anew(facts)
        {
            return own;
        }
        let gossip = self.member.and_then(|it| it.addr);
        let (coded, port) = self.finding(verdict, facts);
        let is_of_tunnel = coded.code.kind == "tunnel";
        let ip = gossip
            .map(|it| it.ip())
            .filter(|_| !is_of_tunnel)
            .or(self.tunnel);
        let subject = self
            .member
            .map_or(format!("{ip:?}"), |it| format!("{:?}", it.id));
        let mut cause = Cause::new(subject, coded).about(ip, port.as_slice());
        cause.node = self.member.map(|it| it.id.to_string());
        // The membership has waited already.
        if matches!(
            verdict,
            Verdict::Tunnel(Tunnel::Trouble(TunnelTrouble::AnswersAt(_)))
        ) {
            cause = cause.after(5);
        }
        match self.member.is_some_and(is_silent) {
            true => cause,
            false => cause.in_networks(&self.networks),
        }
    }

    /// Returns the finding for a verdict, with the port that is silent.
    fn finding(&self, verdict: Verdict, facts: &Facts) -> (Coded, Option<u16>) {
        let id = self.member.map_or("", |it| it.id.as_str());
        let gossip = self.member.and_then(|it| it.addr);
        let (ip, port) = gossip.map_or((UNKNOWN, 0), |it| (it.ip(), it.port()));
        let since = since(self.member.as_slice(), facts);
        let here = WayHere::of(facts);
        let lacks_relay = lacks_relay(self.member.as_slice(), facts);
        let silent_port = |open: &str, closed: Protocol| {
            let (action, command) = open_port(facts, closed, port);
            let ports = format!("{} port {port}", closed.name().to_uppercase());
            codes::gossip_port_blocked(id, ip, open, ports, action, command)
        };
        let coded = match verdict {
            Verdict::Missing => codes::host_missing(id, id, since),
            Verdict::Displaced => {
                codes::host_displaced(id, ip, since, here.address, here.is_translated, lacks_relay)
            }
            Verdict::Stopped => codes::agent_stopped(id, ip, since),
            Verdict::Hangs => codes::agent_hangs(id, ip, since),
            Verdict::Down => {
                codes::host_down(id, ip, since, here.address, here.is_translated, lacks_relay)
            }
            Verdict::Returning => codes::host_returning(id, ip),
            Verdict::IgnoresRequests => codes::member_silent(id),
            Verdict::UdpSilent => silent_port("TCP", Protocol::Udp),
            Verdict::TcpSilent => silent_port("UDP", Protocol::Tcp),
            Verdict::Unreachable => codes::member_unreachable(id, ip, port),
            Verdict::Tunnel(verdict) => return self.finding_of_tunnel(verdict, facts),
        };
        let is_of_port = coded.code.kind == "port";
        (coded, is_of_port.then_some(port))
    }

    fn finding_of_tunnel(&self, verdict: Tunnel, facts: &Facts) -> (Coded, Option<u16>) {
        let ip = self.tunnel.unwrap_or(UNKNOWN);
        let host = match self.member {
            Some(it) => format!("{} at {ip}", shown(it.id.as_str())),
            None => format!("the host at {ip}"),
        };
        let network = self.networks.first().copied().unwrap_or_default();
        let path = facts.data_path.as_ref();
        let own_port = path.map_or(0, |it| it.wireguard_port);
        let device = path.and_then(|it| it.wireguard.peers.get(&ip));
        let port = device.map_or(own_port, |it| it.port);
        let coded = match verdict {
            Tunnel::Outside => codes::host_outside_tunnel(host, SocketAddr::new(ip, port)),
            Tunnel::Trouble(TunnelTrouble::AnswersAt(at)) => codes::host_outside_tunnel(host, at),
            Tunnel::Trouble(TunnelTrouble::CallsFrom(at)) => {
                codes::caller_without_tunnel(at, own_port)
            }
            Tunnel::Trouble(TunnelTrouble::NoPath(port)) => codes::path_missing(ip, port),
            Tunnel::Trouble(TunnelTrouble::NeedsRelay) => codes::path_needs_relay(ip),
            Tunnel::KeyMissing => codes::wireguard_key_missing(network, host),
            Tunnel::ContainersSilent => codes::containers_unreachable(network, host),
            Tunnel::VxlanSilent => {
                let port = path.map_or(0, |it| it.port);
                let (action, command) = open_port(facts, Protocol::Udp, port);
                let ports = format!("UDP port {port}");
                return (
                    codes::tunnel_blocked(network, host, ports, action, command),
                    Some(port),
                );
            }
            Tunnel::WireGuardSilent => {
                let observed = handshake(device.and_then(|it| it.handshake), facts);
                let ports = match port == own_port {
                    true => format!("UDP port {port}"),
                    false => format!("UDP port {port} there or {own_port} here"),
                };
                let (action, command) = open_port(facts, Protocol::Udp, port);
                return (
                    codes::wireguard_blocked(network, host, observed, ports, action, command),
                    Some(port),
                );
            }
        };
        (coded, None)
    }
}

impl WayHere {
    fn of(facts: &Facts) -> Self {
        let (advertised, state) = (facts.address.advertised, &facts.address.state);
        Self {
            address: Some(advertised.to_string())
                .filter(|_| !state.is_inner)
                .unwrap_or_default(),
            is_translated: !state.is_inner && state.host.find(advertised.ip()).is_none(),
        }
    }
}

/// Describes the last handshake of WireGuard with a host, from its Unix time.
fn handshake(at: Option<Duration>, facts: &Facts) -> String {
    match at.map(|at| facts.unix_time.saturating_sub(at)) {
        None => "no WireGuard handshake has succeeded".to_owned(),
        Some(age) if age > SESSION_TIME => format!(
            "no WireGuard handshake has succeeded for {} s",
            age.as_secs()
        ),
        Some(_) => "no packet has passed WireGuard since its last handshake".to_owned(),
    }
}

/// Returns true if one of the `missing` hosts would have no path even if it ran, because hosts refuse relays.
fn lacks_relay(missing: &[&MemberStatus], facts: &Facts) -> bool {
    let mut tunnels = missing.iter().filter_map(|it| tunnel_of(it, facts));
    tunnels.any(|it| {
        matches!(
            facts.troubles.get(&it),
            Some(TunnelTrouble::NoPath(_) | TunnelTrouble::NeedsRelay)
        )
    })
}

/// Returns a sentence ending that says for how long all `missing` hosts have been down. It is empty if that is unknown.
fn since(missing: &[&MemberStatus], facts: &Facts) -> String {
    let times = missing.iter().map(|it| facts.down_since.get(&it.id));
    let latest = times
        .collect::<Option<Vec<_>>>()
        .and_then(|it| it.into_iter().max());
    // Another host's clock has dated the outage, so it can be in the future.
    down_for(latest.and_then(|it| facts.unix_time.as_secs().checked_sub(*it)))
}
