//! The table `inet networkdb-tunnels`, which accepts VXLAN with our VNIs from members only. Other VNIs on the port are not touched.
//!
//! The table also keeps containers and unprivileged users from sending such packets, because these would leave with the
//! address of this host. It also drops packets for an encrypted network that would leave by a container's default
//! route. That happens after the container has left the network or lost its interface there.
//!
//! A sender could evade the check of the VNI with `UDP_SEGMENT`: the kernel splits one large datagram into several
//! after the rules have run, so a rule sees only the first VNI. The table therefore also handles the datagrams with
//! foreign VNIs that containers and unprivileged users send to the VXLAN port:
//! - A datagram for another host gets a low hop limit. The receiving host sees the datagrams after the split, and drops
//!   those that have a low hop limit and one of our VNIs.
//! - A datagram for this host is dropped, because the input rules see it before the split.
//! - If this host cannot rewrite the hop limit, both kinds are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::NetworkId;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use super::can_rewrite_headers;
use super::exposed::FROM_HOST;
use super::paths::{HostPaths, Paths};
use crate::kernel::host::uplink::UPLINK_PREFIX;
use crate::kernel::nft::netlink::{INET, held_elements};
use crate::kernel::nft::sets;
use crate::kernel::nft::table::{self, Table, element_scripts, set_for, set_of};
use crate::kernel::sys::links::parse_ip;
use crate::kernel::sys::socket::RequestError;
use crate::kernel::{ActualSegment, Op, nft};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

pub(super) const TABLE: &str = "networkdb-tunnels";

/// The sets and the counter of the table. The sets `refused4` and `refused6` hold the latest senders of dropped
/// packets.
const OBJECTS: &str = "set members4 { type ipv4_addr; }
set members6 { type ipv6_addr; }
set refused4 { type ipv4_addr; size 256; flags dynamic, timeout; timeout 30s; }
set refused6 { type ipv6_addr; size 256; flags dynamic, timeout; timeout 30s; }
counter dropped { }";

/// Expression for the VNI in a packet: 24 bits at bit offset 96 from the UDP header (RFC 7348, section 5).
const VNI: &str = "@th,96,24";

const DROP: &str = "counter name dropped drop";

/// For each IP version: the name of its header in nftables, its version number, and its field for the hop limit.
const VERSIONS: [(&str, u8, &str); 2] = [("ip", 4, "ttl"), ("ip6", 6, "hoplimit")];

/// Hop limit of the packets that containers and unprivileged users send to the VXLAN port. The host's own tunnels start
/// with 64.
const UNTRUSTED: u8 = 24;

/// VXLAN packets that this host has dropped because no member has sent them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Refused {
    /// Number of dropped packets since the networks of this host last changed.
    pub packets: u64,
    /// Senders of dropped packets in the last 30 seconds.
    pub senders: BTreeSet<IpAddr>,
}

/// The VXLAN devices of this host and the hosts that their forwarding rows lead to. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(in crate::kernel) struct Tunnels {
    devices: Arc<Mutex<Devices>>,
    pub(super) changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Devices {
    /// UDP port and rows of each device.
    all: BTreeMap<(NetworkId, Vni), (u16, BTreeMap<Mac, IpAddr>)>,
    /// Number of rows that lead to each host.
    hosts: BTreeMap<IpAddr, usize>,
    /// A device or a host was added or removed.
    has_changed: bool,
}

/// Desired contents of the table.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Filter {
    /// VNIs of the devices of this host, by UDP port.
    pub(super) local: BTreeMap<u16, BTreeSet<Vni>>,
    /// VNIs that any member can have, by UDP port.
    pub(super) known: BTreeMap<u16, BTreeSet<Vni>>,
    pub(super) members: BTreeSet<IpAddr>,
    /// Subnets of the encrypted networks. None overlaps another.
    pub(super) encrypted: Vec<IpNet>,
    /// Address and port from which WireGuard must send.
    pub(super) wireguard: Option<SocketAddr>,
    pub(super) paths: Paths,
}

impl Tunnels {
    /// Replaces the devices of a network by those that were read from the kernel.
    pub(in crate::kernel) fn set(
        &self,
        network: &NetworkId,
        segments: &BTreeMap<Vni, ActualSegment>,
    ) {
        self.change(|devices| {
            let exists = |vni| segments.get(&vni).is_some_and(|it| it.device.is_some());
            devices.retain(|of, vni| of != network || exists(vni));
            for (vni, segment) in segments {
                let Some(device) = &segment.device else {
                    continue;
                };
                let key = (network.clone(), *vni);
                let held = devices.add(key.clone(), device.port).keys();
                let gone = held.filter(|mac| !segment.fdb.contains_key(mac));
                let gone: Vec<Mac> = gone.copied().collect();
                for (mac, row) in &segment.fdb {
                    // Only permanent rows count, because a learned row would keep a former member in the filter.
                    devices.set_row(&key, *mac, row.is_permanent.then_some(row.vtep));
                }
                for mac in gone {
                    devices.set_row(&key, mac, None);
                }
            }
        });
    }

    /// Notes operations that have succeeded.
    pub(in crate::kernel) fn apply<'a>(
        &self,
        network: &NetworkId,
        ops: impl Iterator<Item = &'a Op>,
    ) {
        self.change(|devices| {
            let key = |vni: &Vni| (network.clone(), *vni);
            for op in ops {
                match op {
                    Op::SetDevice(device) => {
                        devices.add(key(&device.vni), device.port);
                    }
                    Op::RemoveDevice(gone) => {
                        devices.retain(|of, vni| (of, vni) != (network, *gone))
                    }
                    Op::RemoveNamespace => devices.retain(|of, _| of != network),
                    Op::SetFdb { vni, mac, vtep } => devices.set_row(&key(vni), *mac, Some(*vtep)),
                    Op::RemoveFdb { vni, mac } => devices.set_row(&key(vni), *mac, None),
                    Op::CreateNamespace
                    | Op::RepairNamespace(_)
                    | Op::SetPort { .. }
                    | Op::SetNeighbour { .. }
                    | Op::RemoveNeighbour { .. }
                    | Op::Unlearn { .. } => {}
                }
            }
        });
    }

    /// Forgets the networks that no longer have a namespace.
    pub(in crate::kernel) fn retain(&self, exists: impl Fn(&NetworkId) -> bool) {
        self.change(|devices| devices.retain(|network, _| exists(network)));
    }

    /// Returns true if a row leads to a host in a subnet.
    pub(super) fn lead_into(&self, subnet: IpNet) -> bool {
        let devices = self.devices.lock();
        let mut hosts = devices.hosts.range(subnet.network()..=subnet.broadcast());
        hosts.next().is_some()
    }

    /// Returns the filter that the devices and their rows need.
    pub(super) fn filter(&self) -> Filter {
        let devices = self.devices.lock();
        let mut filter = Filter::default();
        for ((_, vni), (port, _)) in &devices.all {
            filter.local.entry(*port).or_default().insert(*vni);
        }
        filter.known = filter.local.clone();
        filter.members = devices.hosts.keys().copied().collect();
        filter
    }

    fn change(&self, change: impl FnOnce(&mut Devices)) {
        let mut devices = self.devices.lock();
        change(&mut devices);
        if std::mem::take(&mut devices.has_changed) {
            self.changed.notify_one();
        }
    }
}

impl Devices {
    /// Adds a device unless it is known, and returns its rows.
    fn add(&mut self, key: (NetworkId, Vni), port: u16) -> &BTreeMap<Mac, IpAddr> {
        let (held, rows) = self.all.entry(key).or_default();
        self.has_changed |= std::mem::replace(held, port) != port;
        rows
    }

    fn retain(&mut self, is_kept: impl Fn(&NetworkId, Vni) -> bool) {
        let gone = self
            .all
            .extract_if(.., |(network, vni), _| !is_kept(network, *vni));
        for (_, (_, rows)) in gone.collect::<Vec<_>>() {
            self.has_changed = true;
            rows.into_values().for_each(|host| self.release(host));
        }
    }

    fn set_row(&mut self, device: &(NetworkId, Vni), mac: Mac, host: Option<IpAddr>) {
        let Some((_, rows)) = self.all.get_mut(device) else {
            return;
        };
        let before = match host.filter(|host| !host.is_unspecified()) {
            Some(host) => {
                let count = self.hosts.entry(host).or_default();
                self.has_changed |= *count == 0;
                *count += 1;
                rows.insert(mac, host)
            }
            None => rows.remove(&mac),
        };
        if let Some(before) = before {
            self.release(before);
        }
    }

    fn release(&mut self, host: IpAddr) {
        let count = self.hosts.entry(host).or_insert(1);
        *count -= 1;
        if *count == 0 {
            self.hosts.remove(&host);
            self.has_changed = true;
        }
    }
}

impl Filter {
    /// Writes the table in one transaction. If only the members differ from the `written` filter, `nft` is not run.
    pub(super) fn write(&self, written: Option<&Self>) -> Result<(), RequestError> {
        if self.known.is_empty() {
            return table::remove(INET, TABLE);
        }
        if let Some(Self { members, .. }) = written.filter(|it| it.has_rules_of(self)) {
            let gone = members.difference(&self.members);
            let new = self.members.difference(members);
            // If the quick update fails, the code below reads the table and corrects it.
            if *members == self.members
                || sets::change_addresses((TABLE, "members"), gone, new).is_ok()
            {
                return Ok(());
            }
        }
        let held = held_elements(TABLE, "members", |key, _| Some((parse_ip(key)?, ())))?;
        let wanted = self.members.iter().map(|ip| (*ip, ())).collect();
        let [changes, all] = element_scripts(TABLE, &held, &wanted, |ip, ()| {
            [set_for("members", *ip), ip.to_string(), String::new()]
        });
        self.table().update(&changes, &all).map(drop)
    }

    fn has_rules_of(&self, other: &Self) -> bool {
        (&self.local, &self.known, &self.encrypted)
            == (&other.local, &other.known, &other.encrypted)
            && self.paths.has_links_of(&other.paths)
    }

    /// Adds the links and routes that the rules depend on.
    pub(super) fn with_paths(mut self, host: &mut HostPaths) -> Result<Self, RequestError> {
        let tunnel = self.wireguard.map(|addr| addr.ip());
        self.paths = host.paths(&self.members, &self.encrypted, tunnel)?;
        Ok(self)
    }

    /// Returns the rules that drop packets of containers for encrypted networks on their way out of this host.
    fn stray_rules(&self) -> Vec<String> {
        let local = self.paths.local_subnets.iter().map(|(bridge, net)| {
            let ip = if net.addr().is_ipv4() { "ip" } else { "ip6" };
            format!("oif {bridge} {ip} daddr {net} accept")
        });
        let mut rules = Vec::from_iter(local);
        let containers = self.paths.containers_at("iif");
        for (ip, is_v6) in [("ip", false), ("ip6", true)] {
            let subnets = self
                .encrypted
                .iter()
                .filter(|net| net.addr().is_ipv6() == is_v6);
            if subnets.clone().next().is_some() {
                let subnets = set_of(subnets);
                rules.push(format!(
                    "{ip} daddr {subnets} {containers} oifname != \"{UPLINK_PREFIX}*\" drop"
                ));
            }
        }
        rules
    }

    /// Returns the rules for packets to this host.
    fn arriving(&self) -> Vec<String> {
        let mut rules = Vec::new();
        for (port, vnis) in &self.local {
            rules.extend(VERSIONS.map(|(ip, _, hops)| {
                format!("{ip} {hops} <= {UNTRUSTED} {} {DROP}", ours(*port, vnis))
            }));
        }
        rules.extend(
            VERSIONS.map(|(ip, version, _)| format!("{ip} saddr @members{version} accept")),
        );
        for (port, vnis) in &self.local {
            for (ip, version, _) in VERSIONS {
                // The drop is a separate rule, because a rule stops at an update that fails on a full set.
                rules.push(format!(
                    "{} update @refused{version} {{ {ip} saddr }}",
                    ours(*port, vnis)
                ));
            }
            rules.push(format!("{} {DROP}", ours(*port, vnis)));
        }
        // Accept the bridges of virtual machines, because a virtual machine can be a node of a swarm.
        rules.extend(
            self.paths
                .machine_bridges
                .iter()
                .map(|it| format!("iif {it} accept")),
        );
        rules.push(format!("{} {DROP}", self.paths.containers_at("iif")));
        rules
    }

    /// Returns the rules for packets that this host forwards.
    fn passing(&self) -> Vec<String> {
        let mut rules = Vec::from(
            VERSIONS.map(|(ip, version, _)| format!("{ip} saddr @members{version} accept")),
        );
        // Accept packets to local containers, which may form a cluster of their own. Any other destination may be a
        // member.
        rules.push(format!("{} accept", self.paths.containers_at("oif")));
        rules.push("goto untrusted".to_owned());
        rules
    }

    /// Returns the rules for packets that may leave with the address of this host, but do not come from its tunnels.
    fn untrusted(&self) -> Vec<String> {
        let dropped = self
            .known
            .iter()
            .map(|(port, vnis)| format!("{} {DROP}", ours(*port, vnis)));
        let marked = VERSIONS.map(|(ip, _, hops)| match can_rewrite_headers() {
            true => format!("{ip} {hops} > {UNTRUSTED} {ip} {hops} set {UNTRUSTED}"),
            false => format!("{ip} {hops} > {UNTRUSTED} {DROP}"),
        });
        [format!("oif \"lo\" {DROP}")]
            .into_iter()
            .chain(dropped)
            .chain(marked)
            .collect()
    }

    fn table(&self) -> Table {
        // The chain `forged` drops container packets whose source address has no route back to the container's bridge.
        // So a container cannot pose as a member by forging the member's address.
        let containers = self.paths.containers_at("iif");
        let each = |ports: &BTreeMap<u16, _>, rest: &str| {
            Vec::from_iter(ports.keys().map(|it| format!("udp dport {it} {rest}")))
        };
        let forged = each(
            &self.known,
            &format!("{containers} fib saddr . iif oif missing {DROP}"),
        );
        // When a user sends a packet through the host's own interface in a network, the VXLAN packet that carries it
        // keeps the user's socket, and so looks as if the user had sent VXLAN. Such packets are legitimate. They have
        // the priority `FROM_HOST`, which exempts them here.
        let output = each(
            &self.known,
            &format!("meta skuid != 0 meta priority != {FROM_HOST} goto untrusted"),
        );
        let forward = [each(&self.known, "jump passing"), self.stray_rules()].concat();
        Table::new(INET, TABLE, OBJECTS)
            .chain("forged", "filter hook prerouting priority raw", forged)
            .chain("arriving", "", self.arriving())
            .chain_if_used(
                "input",
                "filter hook input priority filter + 20",
                &each(&self.local, "jump arriving"),
            )
            .chain("untrusted", "", self.untrusted())
            .base_chain("filter hook output priority filter + 20", output)
            .chain("passing", "", self.passing())
            .base_chain("filter hook forward priority filter + 20", forward)
    }
}

/// Returns the match for packets to a port with one of some VNIs.
fn ours(port: u16, vnis: &BTreeSet<Vni>) -> String {
    format!(
        "udp dport {port} {VNI} {}",
        set_of(vnis.iter().map(|vni| vni.number()))
    )
}

/// Reads the members that the table accepts, and what it has dropped.
pub(super) fn read() -> Result<(BTreeSet<IpAddr>, Refused), RequestError> {
    let objects = nft::list(None, TABLE)?.unwrap_or_default();
    let addresses = |start: &str| {
        let sets = objects.iter().filter_map(|object| object.get("set"));
        let sets = sets.filter(|set| set["name"].as_str().is_some_and(|it| it.starts_with(start)));
        let address = |it: &Value| it.as_str().or(it["elem"]["val"].as_str())?.parse().ok();
        sets.flat_map(nft::elements).filter_map(address).collect()
    };
    let packets = objects
        .iter()
        .find_map(|it| it["counter"]["packets"].as_u64());
    let refused = Refused {
        packets: packets.unwrap_or_default(),
        senders: addresses("refused"),
    };
    Ok((addresses("members"), refused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_a_member_while_a_row_leads_to_it() {
        let tunnels = Tunnels::default();
        let network = NetworkId::new("n").unwrap();
        let vni = Vni::new(4_096).unwrap();
        let vtep = IpAddr::from([192, 0, 2, 1]);
        tunnels.devices.lock().add((network.clone(), vni), 4_789);
        let [one, two] = [1, 2].map(|last| Mac::new([2, 0, 0, 0, 0, last]).unwrap());
        let after = |ops: &[Op]| {
            tunnels.apply(&network, ops.iter());
            Vec::from_iter(tunnels.filter().members)
        };
        let set = |mac| Op::SetFdb { vni, mac, vtep };
        assert_eq!(after(&[set(one), set(one), set(two)]), [vtep]);
        assert_eq!(after(&[Op::RemoveFdb { vni, mac: one }]), [vtep]);
        assert!(after(&[Op::RemoveFdb { vni, mac: two }]).is_empty());
        assert!(after(&[set(one), Op::RemoveNamespace]).is_empty());
        assert_eq!(tunnels.filter(), Filter::default());
    }
}
