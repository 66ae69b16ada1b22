//! Checks at startup that this process and this kernel support the data path.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::Path;

use netlink_packet_route::link::LinkAttribute;
use rustix::io::Errno;
use rustix::thread::{CapabilitySet, capabilities};

use crate::kernel::sys::links::{self, bridge_name, vxlan_name};
use crate::kernel::sys::netns::{self, Namespaces};
use crate::kernel::sys::rows;
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::{Device, Flavour, Op};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Missing requirements, worded for an operator.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("data path unavailable: {}", .0.join("; "))]
pub struct MissingRequirements(Vec<String>);

/// Tries all kernel features that the data path uses, in a temporary namespace, and reports what is missing. `dir` is
/// the directory for namespaces. The network of the host is not changed.
pub fn check(dir: &Path) -> Result<(), MissingRequirements> {
    let missing = missing_capabilities();
    if !missing.is_empty() {
        return Err(MissingRequirements(missing));
    }
    let outcome = Namespaces::new(dir).with_temporary(|| Ok(check_devices()));
    let found = match outcome {
        Ok(found) => found,
        Err(error) => Err(format!(
            "could not create a network namespace in {}: {error}",
            dir.display()
        )),
    };
    found.map_err(|text| MissingRequirements(vec![text]))
}

/// Lists the missing capabilities of the calling thread and their purposes.
fn missing_capabilities() -> Vec<String> {
    let needed = [
        (
            CapabilitySet::NET_ADMIN,
            "CAP_NET_ADMIN, required to create devices and rows",
        ),
        (
            CapabilitySet::SYS_ADMIN,
            "CAP_SYS_ADMIN, required to create network namespaces",
        ),
    ];
    let Ok(held) = capabilities(None) else {
        return vec!["could not read the capabilities of this process".to_owned()];
    };
    let missing = needed
        .iter()
        .filter(|(set, _)| !held.effective.contains(*set));
    let texts = missing.map(|(_, text)| format!("missing capability {text}"));
    texts.collect()
}

/// Creates a segment with a row of each kind in the calling thread's namespace and checks that their marks can be read
/// back.
fn check_devices() -> Result<(), String> {
    let no_socket = |error: io::Error| format!("could not open a netlink socket: {error}");
    let mut socket = Socket::open().map_err(no_socket)?;
    let namespace = netns::current().map_err(no_socket)?;
    let (device, rows) = sample();
    let bridge = links::create_bridge(&device);
    let vxlan = links::create_vxlan(&device, namespace.as_fd());
    for (request, kind, option) in [
        (bridge, "bridges", "CONFIG_BRIDGE"),
        (
            vxlan,
            "VXLAN devices",
            "CONFIG_VXLAN; on Ubuntu 22.04 for the Raspberry Pi, install linux-modules-extra-raspi",
        ),
    ] {
        let made = socket.request(request);
        made.map_err(|error| unsupported_kind(&error, kind, option))?;
    }
    let index = |socket: &mut Socket, name: &str| {
        let found = links::get_named(socket, name).map_err(|error| error.to_string())?;
        let index = found.map(|link| link.index);
        index.ok_or_else(|| format!("{name} is missing after its creation"))
    };
    let bridge = index(&mut socket, &bridge_name(device.vni))?;
    let vxlan = index(&mut socket, &vxlan_name(device.vni))?;
    let enslave = links::set_up(vxlan, vec![LinkAttribute::Controller(bridge)]);
    let rows = rows.iter().filter_map(|op| rows::request(vxlan, op));
    let mut failure = None;
    let requests: Vec<_> = [enslave].into_iter().chain(rows).collect();
    socket.batch(requests, |_, error| failure = Some(error));
    match failure {
        Some(error) => Err(format!("could not set up devices: {error}")),
        None => check_marks(&mut socket, vxlan),
    }
}

fn unsupported_kind(error: &RequestError, kind: &str, option: &str) -> String {
    match error.is(Errno::OPNOTSUPP) {
        true => format!("the kernel has no {kind}, neither built in nor as a module ({option})"),
        false => format!("could not create {kind}: {error}"),
    }
}

/// Returns a segment with one endpoint. The addresses are those of RFC 5737.
fn sample() -> (Device, [Op; 2]) {
    let vni = Vni::new(Vni::MIN).expect("MIN is valid");
    let mac = Mac::new([2, 0, 0, 0, 0, 1]).expect("a unicast address");
    let ip = |last| IpAddr::from([192, 0, 2, last]);
    let device = Device {
        vni,
        port: 4_789,
        local: ip(1),
        mtu: 1_400,
        flavour: Flavour::Quiet,
        gateways: [].into(),
    };
    let rows = [
        Op::SetFdb {
            vni,
            mac,
            vtep: ip(2),
        },
        Op::SetNeighbour {
            vni,
            ip: ip(3),
            mac,
        },
    ];
    (device, rows)
}

/// Checks that the kernel stores the marks of our rows.
fn check_marks(socket: &mut Socket, link: u32) -> Result<(), String> {
    let text = |error: RequestError| format!("could not read rows: {error}");
    let (fdb, _) = rows::fdb(socket, link).map_err(text)?;
    if !fdb.values().any(|row| row.is_ours) {
        return Err("the kernel does not store the flag NTF_STICKY of forwarding rows".to_owned());
    }
    let neighbours = rows::neighbours(socket, link).map_err(text)?;
    if !neighbours.values().any(|row| row.is_ours) {
        return Err(
            "the kernel does not store the originator of neighbours (requires Linux 5.2)"
                .to_owned(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_kernel_option_is_named() {
        let text = |errno: Errno| unsupported_kind(&errno.into(), "bridges", "CONFIG_BRIDGE");
        assert_eq!(
            text(Errno::OPNOTSUPP),
            "the kernel has no bridges, neither built in nor as a module (CONFIG_BRIDGE)"
        );
        assert!(text(Errno::PERM).starts_with("could not create bridges: Operation not permitted"));
    }
}
