//! Findings about containers that cannot reach the outside, and about published ports that do not lead to their
//! containers.
//!
//! Each of these paths is called a way. A closed way is a finding regardless of its cause, unless another finding
//! already explains it.
//!
//! Tests: `findings/traffic.bats`, `sweep/run`.

use base::quote::shell_word;
use libnetwork::fault::{Coded, Subject, foreign};
use overlay_sync::kernel::firewall::Owner;
use overlay_sync::kernel::firewall::ways::{Block, Dropping};

use crate::findings::codes;
use crate::findings::facts::{ClosedWay, Facts};
use crate::findings::tracker::Cause;

/// Adds the causes for the ways whose containers have no fault of their own.
pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) {
    let ways = &facts.machine.ways;
    for way in ways.closed.iter().filter(|it| !ways.is_deliberate(it)) {
        let subject = Subject::Container(way.name.clone());
        let mut faults = facts.machine.faults.iter();
        let has_own = faults.any(|it| it.subject == subject && it.cause().code.kind == "endpoint");
        if !has_own {
            // The rules also decide whether the test packet is sent.
            let is_of_rules = matches!(
                way.closed.block,
                Block::Rule(_) | Block::Masquerade | Block::Port(..) | Block::Unknown
            );
            let cause = Cause::new(format!("way/{}", way.name), describe(way));
            causes.push(cause.read_at(ways.outdated.filter(|_| is_of_rules)));
        }
    }
}

/// Returns the notes about Docker's missing rules, and about a test that has failed.
pub(super) fn notes(facts: &Facts) -> impl Iterator<Item = Coded> {
    let ways = &facts.machine.ways;
    let lacks_rules = ways
        .closed
        .iter()
        .any(|it| it.closed.block == Block::Masquerade && ways.outdated.is_none());
    let untested = ways.error.as_ref().map(codes::ways_untested);
    lacks_rules
        .then(codes::docker_rules_missing)
        .into_iter()
        .chain(untested)
}

fn describe(way: &ClosedWay) -> Coded {
    let name = &way.name;
    let link = &way.closed.link;
    let outcome = match (way.is_of_network, way.closed.is_incoming) {
        (true, _) => format!(
            "the published ports of network {} do not reach its services",
            foreign(name)
        ),
        (false, true) => format!(
            "the published ports of container {} do not reach it",
            foreign(name)
        ),
        (false, false) => format!("container {} does not reach the outside", foreign(name)),
    };
    // The agent knows the restart command only for Docker and Podman.
    let engine = Some(way.engine.as_str()).filter(|it| ["docker", "podman"].contains(it));
    let engine = engine.unwrap_or_default();
    match &way.closed.block {
        Block::Disconnected => codes::way_disconnected(outcome, link, engine, name),
        Block::Down(link) => codes::way_link_down(outcome, link),
        Block::Unaddressed(gateway) => codes::way_without_address(outcome, link, *gateway),
        Block::Setting(setting) => codes::way_not_forwarded(outcome, setting),
        Block::Route(to, from, link, reason) => {
            let version = if to.is_ipv6() { 6 } else { 4 };
            codes::way_without_route(outcome, *to, *from, link, reason, version)
        }
        Block::Rule(it) => {
            let place = it
                .rule
                .map_or("the policy".to_owned(), |it| format!("rule {it}"));
            codes::way_filtered(
                outcome,
                place,
                &it.chain,
                link,
                listing(it),
                it.is_of_docker,
            )
        }
        Block::Masquerade => codes::way_not_translated(outcome, "its address"),
        Block::Port(protocol, port) => {
            codes::way_not_translated(outcome, format!("port {port}/{}", protocol.name()))
        }
        Block::Unknown => codes::way_closed(outcome, link, engine, name),
    }
}

/// Returns the command that shows the chain of a rule.
fn listing(dropping: &Dropping) -> String {
    let table = dropping.table;
    let chain = shell_word(&dropping.chain);
    match &dropping.owner {
        Owner::Iptables(program) => format!("{program} -t {table} -L {chain} -nv --line-numbers"),
        Owner::Nftables(family, table) => {
            format!("nft -a list chain {family} {} {chain}", shell_word(table))
        }
        Owner::Ufw | Owner::Firewalld | _ => "nft list ruleset".to_owned(),
    }
}
