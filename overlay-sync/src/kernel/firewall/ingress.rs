//! The table `inet networkdb-ingress`, which forwards the published ports of services into the namespaces of their
//! networks.
//!
//! Each such namespace is connected to the host by a veth pair, its *uplink*. "Link" in this file means an uplink.

mod elements;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;

pub(in crate::kernel) use self::elements::{Forward, Ports};
use super::paths::HostPaths;
use super::ports::TRANSLATED;
use super::{LARGEST_HOP_LIMIT, can_rewrite_headers, flows, forwarding, host};
use crate::kernel::host::ports::ForwardedPort;
use crate::kernel::host::uplink::{UPLINK_PREFIX, UPLINK_RANGES, UplinkNumber};
use crate::kernel::nft::netlink::{INET, chains, held_elements};
use crate::kernel::nft::table::{Table, element_changes, header, set_for};
use crate::kernel::sys::socket::{RequestError, Socket, kernel_error};
use crate::kernel::sys::{addresses, links, settings};
use crate::kernel::{KernelError, nft};
use crate::model::record::Protocol;
use crate::service::Published;

const TABLE: &str = "networkdb-ingress";

/// Chain of the ports on all addresses. It exists while a port is limited to a subnet.
const EVERYWHERE: &str = "everywhere";

/// Prefix of the names of the sets with the addresses of `lo` and of dummy links.
const VIRTUAL: &str = "virtual";

/// Rule that keeps packets from outside to a loopback address from being translated. The kernel drops such packets
/// only if they stay untranslated.
const LOOPBACK_FROM_OUTSIDE: &str = "ip daddr 127.0.0.0/8 return";

/// The first word of a VXLAN header (RFC 7348, section 5).
const VXLAN_FLAGS: u32 = 0x0800_0000;

/// Settings of the table.
#[derive(Debug, Default)]
pub(in crate::kernel) struct Ingress {
    /// UDP port of the tunnels. The rules exclude its packets from connection tracking, which would otherwise follow
    /// every packet of the host and fill its table.
    pub(in crate::kernel) tunnel_port: Option<u16>,
    /// Subnets of the network behind each link.
    pub(in crate::kernel) subnets: BTreeMap<UplinkNumber, Vec<IpNet>>,
}

impl Ingress {
    /// Sets some ports in one transaction, and removes the ports for which `is_closed` returns true. The links of the
    /// ports must exist.
    ///
    /// `renewed` is a link that was just created again. Its other ports belong to the earlier link, and are removed
    /// too.
    pub(in crate::kernel) fn publish(
        &self,
        (ports, is_closed): (Ports, impl Fn(&Published, &Forward) -> bool),
        renewed: Option<UplinkNumber>,
    ) -> Result<(), RequestError> {
        let known = elements::held()?;
        let mut wanted = known.clone();
        wanted.retain(|port, it| Some(it.link) != renewed && !is_closed(port, it));
        wanted.extend(ports);
        match self.write(&known, &wanted)? || renewed.is_some() {
            true => host::reconcile(),
            false => host::reconcile_forwarding(),
        }
    }

    /// Sends new connections to these ports through other links, which must exist. Open connections keep their old
    /// link.
    pub(in crate::kernel) fn redirect(&self, ports: &Ports) -> Result<(), RequestError> {
        let known = elements::held()?;
        let mut wanted = known.clone();
        wanted.extend(ports.clone());
        host::reconcile()?;
        self.update(&known, &wanted).map(drop)
    }

    /// Deletes the flows that still lead through a link after [`Ingress::redirect`].
    pub(in crate::kernel) fn end_former_flows(link: UplinkNumber) -> Result<(), RequestError> {
        follow([link].into_iter(), &elements::held()?)
    }

    /// Stops forwarding some ports of a link. Returns the number of ports that the link keeps.
    pub(in crate::kernel) fn withdraw(
        &self,
        link: UplinkNumber,
        is_withdrawn: impl Fn(&Published) -> bool,
    ) -> Result<usize, RequestError> {
        let known = elements::held()?;
        let mut wanted = known.clone();
        wanted.retain(|port, it| it.link != link || !is_withdrawn(port));
        if known != wanted {
            self.write(&known, &wanted)?;
        }
        Ok(wanted.values().filter(|it| it.link == link).count())
    }

    /// Writes the `wanted` ports, and deletes the tracked flows that no longer match. Returns true if the rules were
    /// not intact.
    fn write(&self, known: &Ports, wanted: &Ports) -> Result<bool, RequestError> {
        let is_new = self.update(known, wanted)?;
        if is_new || known != wanted {
            follow(known.values().map(|it| it.link), wanted)?;
        }
        Ok(is_new)
    }

    /// Like [`Ingress::write`], but leaves the tracked flows alone.
    fn update(&self, known: &Ports, wanted: &Ports) -> Result<bool, RequestError> {
        let [mut changes, mut all] = elements::inside(&self.subnets)?;
        changes += &elements::script(known, wanted);
        all += &elements::script(&Ports::new(), wanted);
        let is_new = self.table(wanted)?.update(&changes, &all)?;
        if is_new {
            follow_addresses()?;
        }
        Ok(is_new)
    }

    /// Updates the host's forwarding and its chain in iptables after a link was removed.
    pub(in crate::kernel) fn link_removed() -> Result<(), RequestError> {
        host::reconcile()
    }

    /// Removes the table after the last link is gone.
    pub(in crate::kernel) fn remove() -> Result<(), RequestError> {
        nft::remove(None, INET, &[TABLE])?;
        flows::follow(&[], &UPLINK_RANGES.map(|it| it.parse().expect("a subnet")))?;
        host::reconcile()
    }

    /// Reads the ports that are forwarded. Returns no ports if the rules of the table are not intact.
    pub(in crate::kernel) fn read_ports(&self) -> Result<Ports, RequestError> {
        let held = elements::held()?;
        Ok(if self.table(&held)?.is_intact()? {
            held
        } else {
            Ports::new()
        })
    }

    /// Returns the table.
    ///
    /// Two kinds of packets are masqueraded with the address of the link, because their replies would otherwise bypass
    /// the host:
    /// - packets whose source is an address of the host, or lies in a subnet of the network behind the link;
    /// - packets that come out of a link and go back into a link.
    ///
    /// Containers cannot open connections through a link to the host or beyond it, except to published ports. Neighbour
    /// discovery on the link is allowed, because IPv6 sends it as ordinary IP packets.
    fn table(&self, ports: &Ports) -> Result<Table, RequestError> {
        let subnets = elements::subnets(ports);
        let mut table = Table::new(INET, TABLE, &elements::definitions(&subnets));
        let vxlan = self.tunnel_port.iter();
        for (port, hook) in vxlan.flat_map(|port| [(port, "prerouting"), (port, "output")]) {
            let (name, rule) = (
                format!("tunnels-{hook}-{port}"),
                // Match the VXLAN header too, because replies to a client that uses the same port must stay tracked.
                format!("udp dport {port} @th,64,32 {VXLAN_FLAGS} notrack"),
            );
            table = table.chain(&name, &format!("filter hook {hook} priority raw"), [rule]);
        }
        let table = with_translation(table, ports, &subnets)?;
        let link = format!("\"{UPLINK_PREFIX}*\"");
        let sources = [
            format!("oifname != {link} return"),
            "fib saddr type local masquerade".to_owned(),
            format!("iifname {link} masquerade"),
            "ip daddr . ip saddr @inside4 masquerade".to_owned(),
            "ip6 daddr . ip6 saddr @inside6 masquerade".to_owned(),
        ];
        let begin = [
            "ct state established,related accept",
            "ct status dnat accept",
            "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
            "drop",
        ];
        let inner = format!("iifname {link} jump begin");
        // Reject connections to `::1`. No rule can forward them, and the socket that reserves the port would not
        // answer.
        let refusal = "ip6 daddr ::1 meta l4proto . th dport @refused6 reject";
        let refusal = elements::has_refusal(ports).then_some(refusal);
        let input = [inner.as_str()].into_iter().chain(refusal);
        // Also filter packets into the link. A neighbour could otherwise send to the link's address directly, and
        // bypass the addresses to which a port is limited.
        let forward = [&inner, &format!("oifname {link} jump begin")];
        let translated = format!("oifname {link} ct status dnat jump trusted");
        let table = match can_rewrite_headers() {
            true => table.chain("trusted", "", LARGEST_HOP_LIMIT),
            false => table.chain("trusted", "", [format!("meta mark set {TRANSLATED}")]),
        };
        Ok(table
            .chain(
                "translated",
                "filter hook postrouting priority filter",
                [translated],
            )
            .base_chain("nat hook postrouting priority srcnat", sources)
            .chain("begin", "", begin)
            .base_chain("filter hook input priority filter", input)
            .base_chain("filter hook forward priority filter", forward))
    }
}

/// Reads the ports of services that the kernel forwards, each with a subnet of the host addresses at which it is open.
/// This function blocks.
pub fn open_ports() -> Result<BTreeSet<(Protocol, u16, IpNet)>, KernelError> {
    let held = elements::held()
        .map_err(|error| kernel_error("read the published ports".to_owned(), error))?;
    let each = held.iter().flat_map(|(port, it)| {
        let numbers = port.port..=it.last.unwrap_or(port.port);
        numbers.flat_map(move |number| {
            it.subnets
                .iter()
                .map(move |net| (port.protocol, number, *net))
        })
    });
    Ok(each.collect())
}

/// Adds the chains that translate the destination. Some ports are limited to the addresses in `subnets`.
fn with_translation(
    mut table: Table,
    ports: &Ports,
    subnets: &BTreeSet<IpNet>,
) -> Result<Table, RequestError> {
    let everywhere = [
        "meta l4proto . th dport . ip daddr @spared4 return",
        "meta l4proto . th dport . ip6 daddr @spared6 return",
        "meta nfproto ipv4 fib daddr type local dnat ip to meta l4proto . th dport map @ports4",
        "meta nfproto ipv6 ip6 daddr != ::1 fib daddr type local dnat ip6 to meta l4proto . th dport map @ports6",
    ];
    let ranges = [false, true]
        .into_iter()
        .flat_map(|it| elements::range_rules(ports, elements::all(it)));
    let everywhere: Vec<String> = everywhere
        .map(str::to_owned)
        .into_iter()
        .chain(ranges)
        .collect();
    let mut choose = everywhere.clone();
    for subnet in subnets {
        let name = elements::map_of(*subnet);
        let ip = header(subnet.addr());
        choose.push(format!("{ip} daddr {subnet} jump {name}"));
        let rule = format!(
            "meta nfproto ipv{} fib daddr type local dnat {ip} to meta l4proto . th dport map @{name}",
            set_for("", subnet.addr())
        );
        table = table.chain(
            &name,
            "",
            [rule]
                .into_iter()
                .chain(elements::range_rules(ports, *subnet)),
        );
    }
    let mut arriving = vec![LOOPBACK_FROM_OUTSIDE.to_owned()];
    if subnets.iter().all(|it| it.addr().is_loopback()) {
        arriving.push("jump choose".to_owned());
    } else {
        arriving.extend(
            rightful_arrivals()?
                .iter()
                .map(|it| format!("{it} goto choose")),
        );
        arriving.push(format!("goto {EVERYWHERE}"));
        table = table.chain(EVERYWHERE, "", everywhere);
    }
    Ok(table
        .chain("choose", "", choose)
        .nat_chains("nat hook prerouting priority dstnat", &arriving)
        .nat_chains("nat hook output priority -100", &["jump choose".to_owned()]))
}

/// Returns the matches for packets that may reach a port that is limited to some addresses.
///
/// These are packets that arrive at the interface that has their destination address, packets from containers, and
/// packets for an address of `lo` or a dummy link. The check is needed because Linux accepts each of its addresses at
/// every interface.
fn rightful_arrivals() -> Result<[String; 5], RequestError> {
    Ok([
        "fib daddr . iif type local".to_owned(),
        format!("iifname \"{UPLINK_PREFIX}*\""),
        HostPaths::default()
            .paths(&BTreeSet::new(), &[], None)?
            .containers_at("iif"),
        format!("ip daddr @{VIRTUAL}4"),
        format!("ip6 daddr @{VIRTUAL}6"),
    ])
}

/// Updates the sets with the addresses of `lo` and dummy links. Does nothing unless a port is limited to a subnet.
pub(super) fn follow_addresses() -> Result<(), RequestError> {
    if !chains(INET, TABLE)?.iter().any(|it| it == EVERYWHERE) {
        return Ok(());
    }
    let mut socket = Socket::open()?;
    let mut wanted = BTreeMap::new();
    let dummies = links::list(&mut socket, InfoKind::Dummy)?.into_iter();
    // Check the kind again, because a kernel without dummy links ignores the filter and lists all links.
    let dummies = dummies.filter(|it| it.kind.as_deref() == Some("dummy"));
    for link in dummies.map(|it| it.index).chain([links::LOOPBACK]) {
        let own = addresses::list(&mut socket, Some(link))?.into_iter();
        let own = own
            .map(|(_, net)| net.addr())
            .filter(|ip| !ip.is_loopback());
        wanted.extend(own.map(|ip| (ip, ())));
    }
    let held = held_elements(TABLE, VIRTUAL, |key, _| Some((links::parse_ip(key)?, ())))?;
    let describe = |ip: &IpAddr, (): &()| [set_for(VIRTUAL, *ip), ip.to_string(), String::new()];
    nft::apply(None, &element_changes(TABLE, &held, &wanted, describe))
}

/// Deletes the tracked flows that do not match the `wanted` ports, on the links of those ports and on the `former`
/// links.
fn follow(former: impl Iterator<Item = UplinkNumber>, wanted: &Ports) -> Result<(), RequestError> {
    // Flows on all other links must stay. A table that was just created again still lacks the ports of the networks
    // that are not synced yet, so the flows of these networks would wrongly look stale.
    let links: BTreeSet<_> = former.chain(wanted.values().map(|it| it.link)).collect();
    let local = addresses::list(&mut Socket::open()?, None)?;
    let ports = wanted.iter().flat_map(|(port, it)| {
        let own = local
            .iter()
            .map(|(_, net)| net.addr())
            .filter(|ip| it.has(*ip));
        let single = it
            .subnets
            .iter()
            .filter(|it| it.prefix_len() == it.max_prefix_len());
        let addresses: Vec<_> = match it.is_on_all() {
            true => vec![None],
            false => own.chain(single.map(IpNet::addr)).map(Some).collect(),
        };
        addresses.into_iter().flat_map(move |host_ip| {
            (port.port..=it.last.unwrap_or(port.port)).map(move |host_port| ForwardedPort {
                protocol: port.protocol,
                host_ip,
                host_port,
                to: (it.link.inner(port.is_v6), host_port).into(),
            })
        })
    });
    let targets = links.into_iter();
    let targets = targets.flat_map(|link| [false, true].map(|it| IpNet::from(link.inner(it))));
    flows::follow(&ports.collect::<Vec<_>>(), &targets.collect::<Vec<_>>())
}

/// Returns the setting that lets packets of the host to its own 127.0.0.1 use a link.
pub(in crate::kernel) fn localnet(link: &str) -> String {
    format!("ipv4/conf/{link}/route_localnet")
}

/// Returns false if an uplink exists and a host setting that it needs has the wrong value.
pub(in crate::kernel) fn are_host_settings_right(link: &str) -> bool {
    let is_off = || forwarding::is_off(false) && settings::is_restorable("ipv4/ip_forward", "1");
    let key = localnet(link);
    !settings::exists(&key) || !(settings::is_restorable(&key, "1") || is_off())
}
