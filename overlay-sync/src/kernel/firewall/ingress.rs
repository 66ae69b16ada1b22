//! The table `inet networkdb-ingress`, which forwards the published ports of services into the namespace of their network.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use ipnet::IpNet;

use super::super::balancer::{HOST_END, nft};
use super::super::host_bridge::ForwardedPort;
use super::super::socket::RequestError;
use super::{flows, host};
use crate::service::{Published, UPLINK};

const TABLE: &str = "networkdb-ingress";

/// Number of rules in each chain.
const RULES: [(&str, usize); 7] = [
    ("choose", 2),
    ("prerouting", 1),
    ("output", 1),
    ("postrouting", 2),
    ("begin", 4),
    ("input", 1),
    ("forward", 1),
];

/// Settings of the table.
#[derive(Debug, Default)]
pub(in crate::kernel) struct Ingress {
    /// UDP port of the tunnels. The rules exclude its packets from connection tracking, which would otherwise follow
    /// every packet of the host and fill its table.
    pub(in crate::kernel) tunnel_port: Option<u16>,
}

impl Ingress {
    /// Adds the ports that the table lacks, in one transaction. The link must exist.
    pub(in crate::kernel) fn publish(
        &self,
        ports: &BTreeSet<Published>,
    ) -> Result<(), RequestError> {
        let known = self.read_ports()?;
        let mut script = match known {
            Some(_) => String::new(),
            None => self.table_definition(),
        };
        let is_new = known.is_none();
        let known = known.unwrap_or_default();
        for port in ports.difference(&known) {
            write_element(&mut script, "add", *port);
        }
        if !script.is_empty() {
            nft::apply(None, &script)?;
            follow(ports.union(&known))?;
        }
        match is_new {
            true => host::reconcile(),
            false => host::reconcile_forwarding(),
        }
    }

    /// Stops forwarding ports.
    pub(in crate::kernel) fn withdraw(&self, ports: &[Published]) -> Result<(), RequestError> {
        let mut known = self.read_ports()?.unwrap_or_default();
        let mut script = String::new();
        for port in ports.iter().filter(|port| known.remove(port)) {
            write_element(&mut script, "delete", *port);
        }
        nft::apply(None, &script)?;
        follow(&known)
    }

    /// Removes the table after its link.
    pub(in crate::kernel) fn remove() -> Result<(), RequestError> {
        nft::remove(None, &[TABLE])?;
        follow([])?;
        host::reconcile()
    }

    /// Returns the chains that exclude tunnels from connection tracking, with their hook and port. The name contains
    /// the port, so a changed port creates the table again.
    fn untracked_chains(&self) -> impl Iterator<Item = (String, &'static str, u16)> {
        let hooks = ["prerouting", "output"].into_iter();
        hooks.filter_map(|hook| {
            let port = self.tunnel_port?;
            Some((format!("tunnels-{hook}-{port}"), hook, port))
        })
    }

    /// Reads the published ports from the table; returns `None` if the table is missing or incomplete.
    pub(in crate::kernel) fn read_ports(
        &self,
    ) -> Result<Option<BTreeSet<Published>>, RequestError> {
        let Some(objects) = nft::list(None, TABLE)? else {
            return Ok(None);
        };
        let mut ports = BTreeSet::new();
        for set in objects.iter().filter_map(|object| object.get("set")) {
            let is_v6 = set["name"] == "ports6";
            let found = nft::elements(set).filter_map(nft::parse_port);
            ports.extend(found.map(|(protocol, port)| Published {
                is_v6,
                protocol,
                port,
            }));
        }
        let mut untracked = self.untracked_chains();
        let is_intact = nft::has_rules(&objects, &RULES)
            && untracked.all(|(chain, ..)| nft::has_rules(&objects, &[(&chain, 1)]));
        Ok(is_intact.then_some(ports))
    }

    /// Returns commands that create the table again.
    ///
    /// Packets with a local source address, and packets from the namespace that return to it, get the address of the
    /// link. Otherwise the replies would bypass the host. Containers cannot open connections to the host or beyond it,
    /// except to published ports. Neighbour discovery on the link is allowed, because IPv6 uses packets for it.
    fn table_definition(&self) -> String {
        let (v4, v6) = (UPLINK.v4[1], UPLINK.v6[1]);
        let untracked: String = self
            .untracked_chains()
            .map(|(chain, hook, port)| {
                format!(
                    "
  chain {chain} {{ type filter hook {hook} priority raw; policy accept; udp dport {port} notrack; }}"
                )
            })
            .collect();
        format!(
            "table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{
  set ports4 {{ type inet_proto . inet_service; }}
  set ports6 {{ type inet_proto . inet_service; }}{untracked}
  chain choose {{
    meta nfproto ipv4 meta l4proto . th dport @ports4 fib daddr type local dnat ip to {v4}
    meta nfproto ipv6 meta l4proto . th dport @ports6 fib daddr type local dnat ip6 to {v6}
  }}
  chain prerouting {{ type nat hook prerouting priority dstnat; policy accept; jump choose; }}
  chain output {{ type nat hook output priority -100; policy accept; jump choose; }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    oifname \"{HOST_END}\" fib saddr type local masquerade
    oifname \"{HOST_END}\" iifname \"{HOST_END}\" masquerade
  }}
  chain begin {{
    ct state established,related accept
    ct status dnat accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    drop
  }}
  chain input {{ type filter hook input priority filter; policy accept; iifname \"{HOST_END}\" jump begin; }}
  chain forward {{ type filter hook forward priority filter; policy accept; iifname \"{HOST_END}\" jump begin; }}
}}\n"
        )
    }
}

/// Makes the tracked flows follow these ports, which are all that the table has.
fn follow<'a>(ports: impl IntoIterator<Item = &'a Published>) -> Result<(), RequestError> {
    let targets = [IpAddr::from(UPLINK.v4[1]), IpAddr::from(UPLINK.v6[1])];
    let ports = ports.into_iter().map(|port| ForwardedPort {
        protocol: port.protocol,
        host_ip: None,
        host_port: port.port,
        to: (targets[usize::from(port.is_v6)], port.port).into(),
    });
    flows::follow(&ports.collect::<Vec<_>>(), &targets.map(IpNet::from))
}

fn write_element(script: &mut String, verb: &str, published: Published) {
    let version = if published.is_v6 { 6 } else { 4 };
    let (protocol, port) = (published.protocol.name(), published.port);
    writeln!(
        script,
        "{verb} element inet {TABLE} ports{version} {{ {protocol} . {port} }}"
    )
    .expect("writing to a string cannot fail");
}
