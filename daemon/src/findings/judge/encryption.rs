//! Findings about encrypted networks.

use std::net::IpAddr;
use std::time::Duration;

use overlay_sync::kernel::wireguard::WireGuardError;
use overlay_sync::model::record::Protocol;

use super::firewall;
use crate::findings::codes;
use crate::findings::facts::{DataPathFacts, Facts};
use crate::findings::tracker::Cause;

/// Time after a handshake at which the session keys expire.
const SESSION_TIME: Duration = Duration::from_secs(180);

/// Returns why this host has no WireGuard device, if it needs one.
pub(super) fn device(path: &DataPathFacts) -> Option<Cause> {
    let error = path.wireguard.device.clone()?.err()?;
    let restart = "networkdb down && networkdb up";
    let (action, command) = match &error {
        WireGuardError::NoTun(_) => ("", "modprobe tun".to_owned()),
        WireGuardError::PortInUse(port) => {
            let other = (1..*port)
                .rev()
                .find(|it| *it != path.port)
                .unwrap_or(u16::MAX);
            ("", format!("networkdb up --wireguard-port {other}"))
        }
        WireGuardError::NoGossipKey => ("give all agents a --key-file", restart.to_owned()),
        WireGuardError::Failed(_) | _ => ("", String::new()),
    };
    let has_failed = command.is_empty();
    let lacks_tun = matches!(error, WireGuardError::NoTun(_));
    Some(Cause::new(
        "wireguard",
        codes::cannot_encrypt(error, action, command, has_failed, lacks_tun),
    ))
}

/// Explains a broken tunnel of an encrypted network. Returns `None` if the device of this host is the cause.
pub(super) fn tunnel(
    network: &str,
    ip: IpAddr,
    path: &DataPathFacts,
    facts: &Facts,
) -> Option<Cause> {
    path.wireguard.device.as_ref()?.as_ref().ok()?;
    let host = facts.host(ip);
    let peer = path.wireguard.peers.get(&ip);
    let cause = match peer {
        None => codes::wireguard_key_missing(network, host),
        // The gossip with this peer runs through WireGuard, and the peer is up. So WireGuard works, and a blocked
        // WireGuard port cannot be the cause.
        Some(_)
            if facts
                .others_at(ip)
                .any(|it| facts.tunnelled.contains(&it.id)) =>
        {
            codes::containers_unreachable(network, host)
        }
        Some(peer) => {
            let ports = match peer.port == path.wireguard_port {
                true => format!("UDP port {} is blocked between it and this host", peer.port),
                false => format!(
                    "UDP port {} is blocked there, or {} here",
                    peer.port, path.wireguard_port
                ),
            };
            let age = peer.handshake.map(|at| facts.unix_time.saturating_sub(at));
            let observed = match age {
                None => "no WireGuard handshake has succeeded".to_owned(),
                Some(age) if age > SESSION_TIME => format!(
                    "no WireGuard handshake has succeeded for {} s",
                    age.as_secs()
                ),
                Some(_) => "no packet has passed WireGuard since its last handshake".to_owned(),
            };
            let (action, command) = firewall::open_port(facts, Protocol::Udp, peer.port);
            codes::wireguard_blocked(network, host, observed, ports, action, command)
        }
    };
    let ports: Vec<u16> = peer.iter().map(|it| it.port).collect();
    let cause = Cause::new(format!("{network}/{ip}"), cause);
    Some(cause.about(Some(ip), &ports).in_network(network))
}
