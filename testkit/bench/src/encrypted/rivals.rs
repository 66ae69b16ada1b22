//! The ways that an encrypted network is compared with.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Result;
use lab::hosts::{Hosts, run_in};
use serde_json::json;

use super::Way;

/// MTU of the agents' WireGuard devices on Ethernet. The rivals get it, too.
const MTU: u32 = 1_440;

/// Connects two hosts by WireGuard alone in the subnet `10.NET.0.0/16`, and returns the address of the second one.
pub(super) fn connect_directly(
    hosts: &Hosts,
    [one, other]: [usize; 2],
    net: u8,
    create: &str,
) -> Result<Ipv4Addr> {
    let dir = tempfile::tempdir()?;
    let enter = format!("cd {}; umask 077", dir.path().display());
    run_in(
        &hosts.switch(),
        &format!("{enter}; wg genkey >{one}; wg genkey >{other}"),
    )?;
    for (host, peer) in [(one, other), (other, one)] {
        let (name, endpoint) = (device_name(net, host), hosts.address(peer));
        let script = format!(
            "{enter}; name={name}
            {create}
            wg set $name listen-port 51{net} private-key {host} peer $(wg pubkey <{peer}) endpoint {endpoint}:51{net} allowed-ips 10.{net}.0.0/16
            ip address add 10.{net}.0.{host}/16 dev $name
            ip link set $name mtu {MTU} up"
        );
        run_in(&hosts.namespace(host), &script)?;
    }
    Ok(Ipv4Addr::new(10, net, 0, other.try_into()?))
}

/// Returns a name that is unique on this machine, because the sockets of all `wireguard-go` share one directory.
fn device_name(net: u8, host: usize) -> String {
    format!("w{net}x{host}x{}", std::process::id())
}

/// Puts a container on a bridge that its host routes into WireGuard, and returns its address. That is the shortest way for a container of
/// an engine, and has neither VXLAN nor a name server.
pub(super) fn route(hosts: &Hosts, host: u8, container: &Path) -> Result<Ipv4Addr> {
    let outside = format!(
        "sysctl -qw net.ipv4.ip_forward=1
        ip link add routed up type bridge
        ip address add 10.62.{host}.1/24 dev routed
        ip link add routed0 master routed up type veth peer name eth0 netns {}",
        container.display()
    );
    run_in(&hosts.namespace(host.into()), &outside)?;
    let inside = format!(
        "ip link set eth0 mtu {MTU} up
        ip address add 10.62.{host}.2/24 dev eth0
        ip route add default via 10.62.{host}.1"
    );
    run_in(container, &inside)?;
    Ok(Ipv4Addr::new(10, 62, host, 2))
}

/// Connects the hosts 1 and 2 by Nebula, with its default cipher. Its processes end with the hosts.
pub(super) fn start_nebula(hosts: &Hosts, dir: &Path) -> Result<Way> {
    let enter = format!("cd {}", dir.display());
    run_in(
        &hosts.switch(),
        &format!("{enter}; nebula-cert ca -name bench"),
    )?;
    let all = json!([{"port": "any", "proto": "any", "host": "any"}]);
    for (host, peer) in [(1, 2), (2, 1)] {
        let config = json!({
            "pki": {"ca": "ca.crt", "cert": format!("{host}.crt"), "key": format!("{host}.key")},
            "static_host_map": {format!("10.63.0.{peer}"): [format!("{}:4242", hosts.address(peer))]},
            "listen": {"host": "0.0.0.0", "port": 4_242},
            "tun": {"mtu": MTU},
            "firewall": {"inbound": all, "outbound": all},
        });
        fs::write(dir.join(format!("{host}.yml")), config.to_string())?;
        let script = format!(
            "{enter}
            nebula-cert sign -name {host} -ip 10.63.0.{host}/24
            nebula -test -config {host}.yml >&2
            nebula -config {host}.yml >/dev/null 2>&1 &"
        );
        run_in(&hosts.namespace(host), &script)?;
    }
    Ok(("Nebula", hosts.namespace(1), Ipv4Addr::new(10, 63, 0, 2)))
}

/// Connects a container on each of the hosts 4 and 5 as Docker's encrypted overlay does: by VXLAN in IPsec's transport mode, with
/// AES-GCM. Returns the address of the second one.
pub(super) fn connect_by_ipsec(hosts: &Hosts, containers: [&Path; 2]) -> Result<Ipv4Addr> {
    let key = "01".repeat(20);
    for ((host, peer), container) in [(4, 5), (5, 4)].into_iter().zip(containers) {
        let (own, other) = (hosts.address(host), hosts.address(peer));
        let state = format!("proto esp mode transport aead 'rfc4106(gcm(aes))' 0x{key} 64");
        // Without udev, the kernel would not load the cipher's fast form.
        let outside = format!(
            "modprobe aesni_intel
            ip xfrm state add src {own} dst {other} spi {host} {state}
            ip xfrm state add src {other} dst {own} spi {peer} {state}
            ip xfrm policy add src {own} dst {other} proto udp dport 4789 dir out tmpl proto esp mode transport
            ip link add overlay up type bridge
            ip link add vxlan0 master overlay up type vxlan id 1 dstport 4789 local {own} remote {other}
            ip link add overlay0 master overlay up type veth peer name eth0 netns {}",
            container.display()
        );
        run_in(&hosts.namespace(host), &outside)?;
        // Docker leaves this MTU on Ethernet.
        let inside =
            format!("ip link set eth0 mtu 1424 up; ip address add 10.65.0.{host}/24 dev eth0");
        run_in(container, &inside)?;
    }
    Ok(Ipv4Addr::new(10, 65, 0, 5))
}
