//! Findings about the firewall of this host: rules of other programs that drop our packets, and our own filter of the tunnels.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::quote::one_line;
use ipnet::IpNet;
use libnetwork::fault::Coded;
use overlay_sync::kernel::firewall::{Hook, Obstacle, Owner, Traffic};
use overlay_sync::model::record::Protocol;
use overlay_sync::relay::is_inner;

use super::remedy;
use crate::findings::codes;
use crate::findings::facts::Facts;
use crate::findings::read::Files;
use crate::findings::tracker::Cause;

/// Seconds in which the agent usually repairs its own rules.
const REPAIR_SECONDS: u64 = 2;
/// Seconds that the agent can need to repair its rules on a busy host, as during a boot. The periodic readings report
/// missing rules only after this time. A full check, which an operator requests, does not wait this long.
pub(super) const BUSY_SECONDS: u64 = 15;

/// Seconds in which a new host behind a NAT switches to its inner (WireGuard) address.
const JOIN_SECONDS: u64 = 10;

/// Maximum number of senders of dropped packets that a finding names.
const NAMED_MAX: usize = 5;

/// Finds firewalls that certainly drop our packets, and rules of the agent that are missing.
pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) {
    let firewall = &facts.machine.firewall;
    let mut groups: BTreeMap<(bool, &Owner), Vec<&Obstacle>> = BTreeMap::new();
    let certain = || firewall.obstacles.iter().filter(|it| it.is_certain);
    // A closed UDP gossip port can be harmless, because hosts behind a NAT connect only to the TCP gossip port and then
    // gossip through WireGuard. But if the TCP port is closed too, report both ports, so that one command opens both.
    let port = facts.address.advertised.port();
    let is_tcp_closed = certain().any(|it| it.traffic == Traffic::Port(Protocol::Tcp, port));
    let has_direct = facts.others().any(|it| !facts.tunnelled.contains(&it.id))
        || facts.seeds.iter().any(|it| !is_inner(it.ip()));
    let may_have_homes = facts.tables.is_all_encrypted || !facts.tunnelled.is_empty();
    let is_udp_optional = may_have_homes && !is_tcp_closed;
    let is_optional =
        |it: &Obstacle| is_udp_optional && it.traffic == Traffic::Port(Protocol::Udp, port);
    for obstacle in certain().filter(|it| has_direct || !is_optional(it)) {
        if let Traffic::Translated(range) = obstacle.traffic {
            let cause = closed_range(range, obstacle, &firewall.files);
            causes.push(cause.read_at(firewall.outdated));
            continue;
        }
        let is_link = matches!(obstacle.traffic, Traffic::Link(_));
        let group = groups.entry((is_link, &obstacle.owner));
        group.or_default().push(obstacle);
    }
    for ((is_link, owner), obstacles) in groups {
        let name = describe(&obstacles);
        let traffic = list_traffic(&obstacles);
        let (action, command) = remedy::open(&obstacles, &firewall.files);
        let cause = match is_link {
            false => codes::firewall_closes_port(name, traffic, action, command),
            true => codes::firewall_does_not_forward(name, traffic, action, command),
        };
        let is_repaired = is_link && matches!(owner, Owner::Iptables(_));
        let ports = obstacles.iter().filter_map(|it| match it.traffic {
            Traffic::Port(_, port) => Some(port),
            Traffic::Link(_) | _ => None,
        });
        let own = (!is_link).then(|| facts.address.advertised.ip());
        let cause = Cause::new(format!("firewall/{owner:?}"), cause).read_at(firewall.outdated);
        let cause = cause.about(own, &ports.collect::<Vec<_>>());
        let may_end = obstacles.iter().all(|it| is_optional(it));
        causes.push(cause.after(match (is_repaired, may_end) {
            (true, _) if facts.is_full => REPAIR_SECONDS,
            (true, _) => BUSY_SECONDS,
            (false, true) => JOIN_SECONDS,
            (false, false) => 0,
        }));
    }
    for (number, error) in firewall.errors.iter().enumerate() {
        let cause = match firewall.lacks_nft {
            true => codes::nft_missing(error, firewall.files.installer),
            false => codes::rules_not_written(error),
        };
        causes.push(Cause::new(format!("firewall/{number}"), cause));
    }
    refused(facts, causes);
}

/// Returns the notes about rules that the kernel refuses, and about rules that cannot be read.
pub(super) fn notes(facts: &Facts) -> impl Iterator<Item = Coded> {
    let firewall = &facts.machine.firewall;
    let unread = firewall
        .unread
        .as_ref()
        .filter(|_| facts.data_path.is_some());
    let headers = firewall
        .cannot_rewrite_headers
        .then(codes::headers_not_rewritten);
    unread.map(codes::ways_untested).into_iter().chain(headers)
}

/// Returns the cause for a rule that drops the packets of services because of their translated addresses.
fn closed_range(range: IpNet, obstacle: &Obstacle, files: &Files) -> Cause {
    let clients = match obstacle.hook {
        Hook::Forward => "clients on other machines",
        Hook::Input | Hook::Output | _ => "local programs",
    };
    let name = describe(&[obstacle]);
    let rule = obstacle
        .rule
        .map(|it| format!(", rule {it}"))
        .unwrap_or_default();
    let subject = format!("firewall/{name}/{:?}/{range}", obstacle.hook);
    let (action, command) = remedy::open(&[obstacle], files);
    Cause::new(
        subject,
        codes::firewall_closes_services(name + &rule, clients, range, action, command),
    )
}

/// Returns the manual action and the command that open a port. Both are empty unless a firewall rule of this host
/// closes the port.
pub(super) fn open_port(facts: &Facts, protocol: Protocol, port: u16) -> (String, String) {
    let firewall = &facts.machine.firewall;
    let own = firewall.obstacles.iter();
    let own = own.filter(|it| it.traffic == Traffic::Port(protocol, port));
    remedy::open(&Vec::from_iter(own), &firewall.files)
}

/// Names the senders whose packets our source filter drops while a tunnel is broken. One of these senders may be the
/// tunnel's other end.
fn refused(facts: &Facts, causes: &mut Vec<Cause>) {
    let Some((host, refused)) = &facts.machine.firewall.refused else {
        return;
    };
    let senders: Vec<&IpAddr> = refused.senders.iter().take(NAMED_MAX).collect();
    let Some(first) = senders.first() else {
        return;
    };
    let named: Vec<String> = senders.iter().map(ToString::to_string).collect();
    let cause = codes::tunnel_source_unknown(
        facts.host(*host),
        refused.packets,
        named.join(", "),
        **first,
    );
    causes.push(Cause::new("firewall", cause));
}

/// Returns the name under which the operator knows the firewall that has these obstacles.
fn describe(obstacles: &[&Obstacle]) -> String {
    let names = obstacles.iter().map(|it| match &it.owner {
        Owner::Ufw => "ufw".to_owned(),
        Owner::Firewalld => "firewalld".to_owned(),
        Owner::Iptables(program) => format!("{program}, chain {}", it.chain),
        Owner::Nftables(family, table) => format!("nftables, chain {family} {table} {}", it.chain),
        _ => it.chain.clone(),
    });
    one_line(&Vec::from_iter(names.collect::<BTreeSet<_>>()).join("; "))
}

fn list_traffic(obstacles: &[&Obstacle]) -> String {
    let names = obstacles.iter().filter_map(|it| match &it.traffic {
        Traffic::Port(protocol, port) => Some(format!("{port}/{}", protocol.name())),
        Traffic::Link(link) => Some(link.clone()),
        Traffic::Translated(_) | _ => None,
    });
    one_line(&Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", "))
}
