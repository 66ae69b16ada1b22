//! Turns the forwarding of the host on while our links need it, without making the host a router for others.
//!
//! The kernel forwards if its setting is not 0. We write [`OURS`] (2), and other programs write 1. So the setting
//! itself shows who needs forwarding, even after a restart. Docker reads our value as "off": it writes 1 and sets its
//! own policy, as on a host without us.
//!
//! While the value is ours, a table drops new connections that arrive on links other than ours.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use super::host::OwnLink;
use crate::kernel::nft::netlink::INET;
use crate::kernel::nft::table::{self, Table};
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::netns;
use crate::kernel::sys::socket::{RequestError, Socket};

/// Value with which we turn forwarding on.
const OURS: &str = "2";
const OFF: &str = "0";

const TABLE: &str = "networkdb-forwarding";

/// Directory of the settings of the calling thread's namespace.
const DIR: &str = "/proc/sys/net";

/// The kernel changes this setting together with the forwarding of IPv4.
const REDIRECTS: &str = "ipv4/conf/all/accept_redirects";

const VERSIONS: [&str; 2] = ["ipv4", "ipv6"];

/// Returns true if the host does not forward an IP version.
pub(in crate::kernel) fn is_off(is_v6: bool) -> bool {
    forwarding(VERSIONS[usize::from(is_v6)], "all").is_some_and(|value| value == OFF)
}

/// Returns the name of the setting that keeps the host from forwarding the packets that arrive at a link.
///
/// `is_new` means that the packets open a connection from another program's link. Our own value then counts as off too,
/// because our table drops such packets.
pub(super) fn closing_setting(link: &str, is_v6: bool, is_new: bool) -> Option<String> {
    let version = VERSIONS[usize::from(is_v6)];
    let is_closed =
        |link: &str| forwarding(version, link).is_some_and(|it| it == OFF || is_new && it == OURS);
    // IPv6 forwarding depends only on the host-wide setting, and IPv4 forwarding only on the setting of each link.
    match (is_v6, is_closed("all")) {
        (true, is_closed) => is_closed.then(|| "net.ipv6.conf.all.forwarding".to_owned()),
        (false, _) if !is_closed(link) => None,
        (false, true) => Some("net.ipv4.ip_forward".to_owned()),
        (false, false) => Some(format!("net/ipv4/conf/{link}/forwarding")),
    }
}

/// Returns true if the host would lose its default route of IPv6 when another program turns forwarding on.
#[must_use]
pub fn needs_advertisements() -> bool {
    /// Flag of a route from a router advertisement (`RTF_ADDRCONF` in linux/ipv6_route.h).
    const ADVERTISED: u32 = 0x4_0000;
    let routes = fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default();
    routes.lines().any(
        |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "00", .., flags, link] => {
                u32::from_str_radix(flags, 16).is_ok_and(|it| it & ADVERTISED != 0)
                    && read(&format!("ipv6/conf/{link}/accept_ra")).is_some_and(|it| it == "1")
            }
            _ => false,
        },
    )
}

/// Returns an error if our links need forwarding that is off, as when `/proc/sys` is read-only.
pub(super) fn check(own: &[OwnLink]) -> Result<(), RequestError> {
    let subnets = own
        .iter()
        .filter(|link| !link.is_internal)
        .flat_map(|link| &link.subnets);
    let mut versions = subnets.map(|net| net.addr().is_ipv6());
    match versions.find(|is_v6| is_off(*is_v6)) {
        Some(is_v6) => Err(RequestError::custom(&format!(
            "net.{}.conf.all.forwarding is 0, and the agent cannot change it",
            VERSIONS[usize::from(is_v6)]
        ))),
        None => Ok(()),
    }
}

/// Turns forwarding on or off for each IP version, unless another program has turned it on.
pub(super) fn reconcile(socket: &mut Socket, own: &[OwnLink]) -> Result<(), RequestError> {
    let mut guarded = Vec::new();
    for version in VERSIONS {
        let mut subnets = own.iter().flat_map(|link| &link.subnets);
        let is_needed = subnets.any(|net| net.addr().is_ipv6() == (version == "ipv6"));
        match (forwarding(version, "all").as_deref(), is_needed) {
            (Some(OFF | OURS), true) => guarded.push(version),
            (Some(OURS), false) => switch(version, OFF)?,
            _ => {}
        }
    }
    if guarded.is_empty() {
        return table::remove(INET, TABLE);
    }
    let mut others = links::list_all(socket)?;
    // Skip ports, because the chain sees the bridge or the bond on which a packet arrives, and not the port.
    others.retain(|link| link.master == 0 && own.iter().all(|own| own.name != link.name));
    // Skip the veth links of starting containers, which are down. Such a link is about to move into its container.
    // That move triggers no update of the table, so a rule for the link would be left behind.
    others.retain(|it| {
        it.is_up
            || !["veth", "dk"]
                .iter()
                .any(|start| it.name.starts_with(start))
    });
    guard(&guarded, &others).set()?;
    for version in guarded {
        if forwarding(version, "all").as_deref() == Some(OFF) {
            switch(version, OURS)?;
        }
    }
    Ok(())
}

/// Returns the table that drops what the host would not forward without us.
///
/// The table lists the links by name. So a link that another program creates while no agent runs is not blocked.
fn guard(versions: &[&str], others: &[Link]) -> Table {
    let mut rules = vec![
        "ct state established,related accept".to_owned(),
        "ct status dnat accept".to_owned(),
    ];
    let others = others.iter().filter(|link| link.name != "lo");
    for link in others.clone().filter(|link| link.is_bridge()) {
        // Accept the frames that a bridge passes between its own ports, which the chain sees if `br_netfilter` is on.
        if let Some(mac) = link.mac() {
            let name = pattern(link);
            rules.push(format!(
                "iifname {name} oifname {name} ether daddr != {mac} accept"
            ));
        }
    }
    for version in versions {
        // IPv4 forwarding can be turned on for single links. The table does not block those links.
        let is_router = |link: &&Link| {
            let value = forwarding(version, &link.name);
            *version == "ipv4" && value.is_some_and(|value| value != OFF && value != OURS)
        };
        let closed = others.clone().filter(|link| !is_router(link));
        rules.extend(closed.map(|link| {
            format!(
                "meta nfproto {version} iifname {} counter drop",
                pattern(link)
            )
        }));
    }
    let hook = "filter hook forward priority filter";
    Table::new(INET, TABLE, "").chain("forward", hook, rules)
}

/// Returns the name of a link for a rule. `nft` cannot quote every character, so a wildcard replaces the rest of the
/// name from the first such character.
fn pattern(link: &Link) -> String {
    let is_odd = |c: char| !c.is_ascii_graphic() || "\"\\*".contains(c);
    match link.name.split_once(is_odd) {
        None => format!("\"{}\"", link.name),
        // Matches no link.
        Some(("", _)) => "\"/\"".to_owned(),
        Some((start, _)) => format!("\"{start}*\""),
    }
}

/// Changes the forwarding setting of the host, and undoes the side effects of that change.
///
/// The kernel copies the value to each link. For IPv6, the value of a link only selects its role, host or router. A
/// link in the router role ignores router advertisements, and loses the routes that it has learned from them.
fn switch(version: &str, value: &str) -> io::Result<()> {
    let mut kept = BTreeMap::new();
    kept.extend(read(REDIRECTS).map(|held| (REDIRECTS.to_owned(), held)));
    let mut advertised = Vec::new();
    for entry in fs::read_dir(Path::new(DIR).join(version).join("conf"))? {
        let link = entry?.file_name().to_string_lossy().into_owned();
        let Some(held) = forwarding(version, &link).filter(|_| link != "all") else {
            continue;
        };
        if held != OURS && (version == "ipv6" || held != OFF) {
            kept.insert(format!("{version}/conf/{link}/forwarding"), held);
        }
        let key = format!("{version}/conf/{link}/accept_ra");
        advertised.extend(read(&key).filter(|held| held == "1").map(|_| key));
    }
    // With `accept_ra` set to 2, the advertised routes survive the switch.
    advertised
        .iter()
        .try_for_each(|key| netns::set_sysctl(key, "2"))?;
    let mut switched = netns::set_sysctl(&format!("{version}/conf/all/forwarding"), value);
    let kept = kept.iter().map(|(key, held)| (key, held.as_str()));
    for (key, held) in kept.chain(advertised.iter().map(|key| (key, "1"))) {
        if read(key).is_some_and(|value| value != held) {
            switched = switched.and(netns::set_sysctl(key, held));
        }
    }
    switched
}

fn forwarding(version: &str, link: &str) -> Option<String> {
    read(&format!("{version}/conf/{link}/forwarding"))
}

/// Reads a setting; returns `None` if the kernel lacks it.
fn read(key: &str) -> Option<String> {
    let value = fs::read_to_string(Path::new(DIR).join(key)).ok()?;
    Some(value.trim().to_owned())
}
