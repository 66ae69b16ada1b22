//! Findings about encrypted networks.

use overlay_sync::kernel::wireguard::WireGuardError;

use crate::findings::codes;
use crate::findings::facts::DataPathFacts;
use crate::findings::tracker::Cause;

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
