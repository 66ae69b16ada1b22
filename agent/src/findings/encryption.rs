//! Findings about encrypted networks and about the gossip key.

use std::net::IpAddr;
use std::time::Duration;

use agent::api::Kind;
use libnetwork::hosts::UpgradeNeeded;
use overlay_sync::kernel::wireguard::WireGuardError;
use overlay_sync::record::Protocol;

use super::facts::{DataPathFacts, Facts};
use super::tracker::Cause;
use super::{RESTART, firewall};
use crate::names::{line, shown};

/// Start of the finding about the WireGuard device.
pub(crate) const CANNOT_ENCRYPT: &str = "this host cannot encrypt";

/// Seconds in which a host publishes its record, and in which WireGuard repeats a handshake.
const RETRY_SECONDS: u64 = 5;

/// Seconds that a rotation may take.
const ROTATION_SECONDS: u64 = 15;

/// Time after a handshake at which its keys end.
const SESSION_TIME: Duration = Duration::from_secs(180);

/// Returns the cause for members that have joined or were downgraded after encryption was turned on.
pub(super) fn old_hosts(old: &UpgradeNeeded) -> Cause {
    let text = format!(
        "hosts with an older version do not see the encrypted networks, and no encrypted network can be created: {}",
        old.host_list()
    );
    Cause::new(
        Kind::Definition,
        "encryption",
        text,
        "upgrade networkdb on these hosts",
    )
    .after(RETRY_SECONDS)
}

pub(super) fn revoked() -> Cause {
    let text = "this host was removed from the cluster for good".to_owned();
    let remedy = "to join as a new host with a new token, first run: networkdb leave --force";
    Cause::new(Kind::Left, "revoked", text, remedy)
}

pub(super) fn unfinished_rotation() -> Cause {
    let text = "a rotation of the gossip key is not finished, so earlier tokens are still valid"
        .to_owned();
    Cause::new(
        Kind::Definition,
        "rotation",
        text,
        "run: networkdb key rotate",
    )
    .after(ROTATION_SECONDS)
}

/// Returns why this host has no WireGuard device, if it needs one.
pub(super) fn device(path: &DataPathFacts) -> Option<Cause> {
    let error = path.wireguard.device.clone()?.err()?;
    let remedy = match &error {
        WireGuardError::Missing => "install wireguard-go, or use a kernel with WireGuard (5.6 or later); on Debian, run: apt-get install -y wireguard-go".to_owned(),
        WireGuardError::PortInUse(port) => {
            let other = (1..*port).rev().find(|it| *it != path.port).unwrap_or(u16::MAX);
            format!("select a free one; for example, run: networkdb up --wireguard-port {other}")
        }
        WireGuardError::NoGossipKey => format!("give all agents a --key-file, then {RESTART}"),
        WireGuardError::Failed(_) | _ => "remove the cause; the agent tries again. For wireguard-go, run: ls -l /dev/net/tun; journalctl -n 20 -u networkdb-wireguard".to_owned(),
    };
    let text = format!(
        "{CANNOT_ENCRYPT}, so it refuses the containers of encrypted networks and sends none of their packets: {}",
        line(&error.to_string())
    );
    Some(Cause::new(Kind::Tunnel, "wireguard", text, remedy).after(2))
}

/// Explains a broken tunnel of an encrypted network. Returns `None` if the device of this host is the cause.
pub(super) fn tunnel(
    network: &str,
    ip: IpAddr,
    path: &DataPathFacts,
    facts: &Facts,
) -> Option<Cause> {
    path.wireguard.device.as_ref()?.as_ref().ok()?;
    let (host, peer) = (facts.host(ip), path.wireguard.peers.get(&ip));
    let (reason, remedy) = match peer {
        None => (
            "this host has no valid WireGuard key of it".to_owned(),
            format!("on {host} run: networkdb status"),
        ),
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
            let remedy = firewall::open_port(facts, &host, Protocol::Udp, peer.port);
            (format!("{observed}: {ports}, or it cannot encrypt"), remedy)
        }
    };
    let text = format!(
        "network {}: the containers of {host} cannot be reached: {reason}",
        shown(network)
    );
    let ports: Vec<u16> = peer.iter().map(|it| it.port).collect();
    let cause = Cause::new(Kind::Tunnel, format!("{network}/{ip}"), text, remedy);
    Some(
        cause
            .about(Some(ip), &ports)
            .in_network(network)
            .after(RETRY_SECONDS),
    )
}
