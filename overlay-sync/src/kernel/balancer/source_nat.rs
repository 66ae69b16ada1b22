//! Source addresses of connections to targets, independent of the target selector.
//!
//! A target replies to the source address of a connection. If that were the client's address, the reply would bypass
//! the balancer and reach the client from an unknown address. Connections to targets therefore come from an address of
//! the balancer. Each host has its own in every subnet.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use crate::kernel::host::uplink::{NAMESPACE_END, UplinkNumber};
use crate::kernel::nft;
use crate::kernel::nft::generation::ReadAt;
use crate::kernel::sys::socket::RequestError;
use crate::service::plan::ServiceOp;
use crate::service::{Frontend, UPLINK};

/// Name of the table.
pub(super) const TABLE: &str = "networkdb-sources";

/// Number of rules in each chain.
const RULES: [(&str, usize); 2] = [("postrouting", 3), ("forward", 1)];

/// Contents of the table.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceNat {
    /// The fixed rules are complete.
    is_intact: bool,
    pub(super) read_at: ReadAt,
    /// Address of the balancer in each subnet.
    pub(super) sources: BTreeMap<IpNet, IpAddr>,
    /// Original destinations of connections to targets.
    pub(super) frontends: BTreeSet<IpAddr>,
}

impl SourceNat {
    /// Reads the table of a namespace.
    pub(super) fn read(namespace: &File) -> Result<Self, RequestError> {
        let read_at = ReadAt::now(namespace)?;
        let objects = nft::list(Some(namespace), TABLE)?;
        let read = Some(Self::parse(&objects.unwrap_or_default())).filter(|it| it.is_intact);
        Ok(Self {
            read_at,
            ..read.unwrap_or_default()
        })
    }

    fn parse(objects: &[Value]) -> Self {
        let mut nat = Self {
            is_intact: nft::has_rules(objects, &RULES),
            ..Self::default()
        };
        for object in objects {
            if let Some(map) = object.get("map") {
                nat.sources
                    .extend(nft::elements(map).filter_map(parse_source));
            }
            if let Some(set) = object.get("set") {
                let ips = nft::elements(set).filter_map(|one| one.as_str()?.parse().ok());
                nat.frontends.extend(ips.collect::<Vec<IpAddr>>());
            }
        }
        nat
    }

    /// Updates the state and returns a script with the changes.
    pub(super) fn script<'a>(
        &mut self,
        uplink: UplinkNumber,
        ops: impl Iterator<Item = &'a ServiceOp>,
    ) -> String {
        let mut script = String::new();
        if !self.is_intact {
            self.is_intact = true;
            script.push_str(&table_definition());
            self.frontends
                .extend([IpAddr::from(UPLINK.v4[1]), UPLINK.v6[1].into()]);
        }
        for op in ops {
            self.change(uplink, op, &mut script);
        }
        script
    }

    fn change(&mut self, uplink: UplinkNumber, op: &ServiceOp, script: &mut String) {
        let version = |ip: &IpAddr| if ip.is_ipv4() { 4 } else { 6 };
        let mut write = |verb: &str, name: &str, ip: &IpAddr, element: String| {
            let version = version(ip);
            writeln!(
                script,
                "{verb} element inet {TABLE} {name}{version} {{ {element} }}"
            )
            .expect("writing to a string cannot fail");
        };
        match op {
            ServiceOp::SetSource(subnet, ip) => {
                match self.sources.insert(*subnet, *ip) {
                    Some(old) if old == *ip => return,
                    Some(_) => write("delete", "sources", ip, subnet.trunc().to_string()),
                    None => {}
                }
                write("add", "sources", ip, format!("{} : {ip}", subnet.trunc()));
            }
            ServiceOp::RemoveSource(subnet) => {
                if let Some(ip) = self.sources.remove(subnet) {
                    write("delete", "sources", &ip, subnet.trunc().to_string());
                }
            }
            ServiceOp::Set(Frontend::Address(ip), _) => {
                if self.frontends.insert(*ip) {
                    write("add", "frontends", ip, ip.to_string());
                }
            }
            ServiceOp::Remove(Frontend::Address(ip)) => {
                if self.frontends.remove(ip) {
                    write("delete", "frontends", ip, ip.to_string());
                }
            }
            ServiceOp::Set(Frontend::Published(port), _) => {
                let ip = uplink.inner(port.is_v6);
                if self.frontends.insert(ip) {
                    write("add", "frontends", &ip, ip.to_string());
                }
            }
            // The address of the uplink stays in the set.
            ServiceOp::Remove(Frontend::Published(_))
            | ServiceOp::AddAddress(..)
            | ServiceOp::RemoveAddress(..)
            | ServiceOp::EndConnections(..) => {}
        }
    }
}

/// Returns true if an operation may change the table.
pub(super) fn is_concerned(op: &ServiceOp) -> bool {
    match op {
        ServiceOp::Set(..)
        | ServiceOp::Remove(_)
        | ServiceOp::SetSource(..)
        | ServiceOp::RemoveSource(_) => true,
        ServiceOp::AddAddress(..)
        | ServiceOp::RemoveAddress(..)
        | ServiceOp::EndConnections(..) => false,
    }
}

/// Returns commands that create the table again.
///
/// Packets that are routed directly keep the address of the frontend and do not match. The MSS of TCP connections is
/// reduced, because packets from outside may be larger than the tunnels carry. Packets that leave through the uplink
/// get its address, because the host has no route to containers.
fn table_definition() -> String {
    let (v4, v6) = (UPLINK.v4[1], UPLINK.v6[1]);
    format!(
        "table inet {TABLE}\ndelete table inet {TABLE}\ntable inet {TABLE} {{
  map sources4 {{ type ipv4_addr : ipv4_addr; flags interval; }}
  map sources6 {{ type ipv6_addr : ipv6_addr; flags interval; }}
  set frontends4 {{ type ipv4_addr; elements = {{ {v4} }} }}
  set frontends6 {{ type ipv6_addr; elements = {{ {v6} }} }}
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    ct original ip daddr @frontends4 ip daddr != @frontends4 snat ip to ip daddr map @sources4
    ct original ip6 daddr @frontends6 ip6 daddr != @frontends6 snat ip6 to ip6 daddr map @sources6
    oifname \"{NAMESPACE_END}\" masquerade
  }}
  chain forward {{
    type filter hook forward priority mangle; policy accept;
    tcp flags syn tcp option maxseg size set rt mtu
  }}
}}\n"
    )
}

fn parse_source(element: &Value) -> Option<(IpNet, IpAddr)> {
    let prefix = &element[0]["prefix"];
    let subnet = IpNet::new(
        prefix["addr"].as_str()?.parse().ok()?,
        u8::try_from(prefix["len"].as_u64()?).ok()?,
    );
    Some((subnet.ok()?, element[1].as_str()?.parse().ok()?))
}
