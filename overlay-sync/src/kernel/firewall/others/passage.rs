//! Finds the rule that keeps all connections of some kind from passing the host.
//!
//! A rule that lets some ports, clients or destinations pass is the operator's decision, and is not reported. So the
//! sample packets leave these fields unspecified, and count as dropped only if no rule can accept them.

use std::net::IpAddr;

use ipnet::IpNet;

use super::ruleset::{Chains, Dropper, Hook, Packet};
use super::{OtherRules, Owner};
use crate::model::record::Protocol;

/// The hooks that a forwarded packet passes.
const HOOKS: [Hook; 3] = [Hook::Prerouting, Hook::Forward, Hook::Postrouting];

/// Destination port of the sample reply. It lies in the range that Linux gives to clients, so that no rule for a
/// published port accepts the reply.
const CLIENT_PORT: u16 = 54_321;

/// The path of a container's packets through the host.
#[derive(Clone, Debug)]
pub(in crate::kernel) struct Passage {
    /// The address of the container, with the prefix length of its subnet.
    pub(in crate::kernel) address: IpNet,
    /// The host's link to the container.
    pub(in crate::kernel) inner: String,
    /// The host's link to the outside.
    pub(in crate::kernel) outer: String,
}

/// A rule or a policy that drops packets.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Dropping {
    /// The program that shows the chain.
    pub owner: Owner,
    /// Name of the table, for iptables.
    pub table: &'static str,
    /// Name of the chain.
    pub chain: String,
    /// Position of the rule, from 1. `None` for the policy.
    pub rule: Option<usize>,
    /// Docker has written the rule or policy. So the real fault is that a rule of Docker that accepts the packets is
    /// missing.
    pub is_of_docker: bool,
}

impl Passage {
    /// Returns the first packet of a connection to any address and port outside.
    fn outgoing(&self, hook: Hook, protocol: Protocol) -> Packet {
        Packet {
            hook,
            is_v6: self.address.addr().is_ipv6(),
            source: Some(self.address.addr()),
            destination: None,
            subnet: None,
            protocol,
            port: None,
            from_link: Some(self.inner.clone()),
            to_link: Some(self.outer.clone()),
            state: &["new"],
        }
    }

    /// Returns a packet from any client outside. At `prerouting`, its destination is still an address of the host.
    fn incoming(&self, hook: Hook, protocol: Protocol, state: &'static [&'static str]) -> Packet {
        let mut packet = self.outgoing(hook, protocol).reversed(state);
        packet.destination.take_if(|_| hook == Hook::Prerouting);
        packet
    }

    /// Returns a packet for any container of the subnet, on any link to the outside.
    fn widened(&self, packet: &Packet, protocol: Protocol) -> Packet {
        let inner = |link: &Option<String>| link.clone().filter(|it| *it == self.inner);
        Packet {
            subnet: Some(self.address.trunc()),
            from_link: inner(&packet.from_link),
            to_link: inner(&packet.to_link),
            protocol,
            ..packet.clone()
        }
    }
}

impl OtherRules {
    /// Returns the rule that drops all connections of a container to the outside, or their replies.
    pub(in crate::kernel) fn closing_way_out(&self, way: &Passage) -> Option<Dropping> {
        HOOKS.into_iter().find_map(|hook| {
            let reply = Packet {
                port: Some(CLIENT_PORT),
                ..way.incoming(hook, Protocol::Tcp, &["established", "snat"])
            };
            let mut packets = [way.outgoing(hook, Protocol::Tcp), reply].into_iter();
            packets.find_map(|it| self.dropping(way, &it, |_| true))
        })
    }

    /// Returns the rule that drops all connections to the published ports of a container. An operator may close these
    /// ports on purpose, so only the default rule or policy of a firewall counts.
    pub(in crate::kernel) fn closing_ports(
        &self,
        way: &Passage,
        protocol: Protocol,
    ) -> Option<Dropping> {
        HOOKS.into_iter().find_map(|hook| {
            let first = way.incoming(hook, protocol, &["new", "dnat"]);
            let reply = Packet {
                state: &["established", "dnat"],
                ..way.outgoing(hook, protocol)
            };
            let mut packets = [first, reply].into_iter();
            packets.find_map(|it| self.dropping(way, &it, Dropper::is_default_of_firewall))
        })
    }

    /// Returns true if a rule may drop a test packet before the host routes it, or let it leave with a larger hop limit.
    pub(in crate::kernel) fn disturbs_test(&self, way: &Passage, to: IpAddr) -> bool {
        // The test packet has an experimental protocol, which `Packet` cannot express. SCTP takes its place, because
        // rules hardly ever name SCTP either.
        let packet = Packet {
            destination: Some(to),
            ..way.outgoing(Hook::Prerouting, Protocol::Sctp)
        };
        let mut tables = self.tables_for(&packet);
        tables.any(|(_, _, chains)| chains.may_disturb(&packet))
    }

    /// Returns true if no rule can give the connections of a container the address of the host.
    pub(in crate::kernel) fn lacks_masquerade(&self, way: &Passage) -> bool {
        self.translations(&way.outgoing(Hook::Postrouting, Protocol::Tcp))
            .is_empty()
    }

    /// Returns true if no rule can forward a port of the host to one of the `addresses` of a container.
    ///
    /// `has_proxy` means that a userspace proxy relays a port without a rule, provided that the firewall lets the
    /// packets in.
    pub(in crate::kernel) fn lacks_port(
        &self,
        (way, addresses): (&Passage, &[IpAddr]),
        (protocol, port): (Protocol, u16),
        has_proxy: bool,
    ) -> bool {
        let at = |hook| Packet {
            port: Some(port),
            destination: None,
            ..way.incoming(hook, protocol, &["new"])
        };
        let targets = self.translations(&at(Hook::Prerouting));
        match targets.is_empty() {
            true => !has_proxy || self.drops(&at(Hook::Input)),
            false => targets
                .iter()
                .all(|it| it.is_some_and(|it| !addresses.contains(&it))),
        }
    }

    /// Returns the rule that drops a packet. A rule that is not Docker's must meet two more conditions: `counts`
    /// returns true for the rule, and its table drops such packets for the whole subnet, over both TCP and UDP.
    fn dropping(
        &self,
        way: &Passage,
        packet: &Packet,
        counts: impl Fn(&Dropper) -> bool,
    ) -> Option<Dropping> {
        self.tables_for(packet).find_map(|(owner, table, chains)| {
            let drops_similar =
                |protocol| !certain(chains, &way.widened(packet, protocol)).is_empty();
            let is_of_docker = |it: &Dropper| is_of_docker(&owner, chains, it);
            let found = certain(chains, packet).into_iter().find(|it| {
                is_of_docker(it)
                    || counts(it) && drops_similar(Protocol::Tcp) && drops_similar(Protocol::Udp)
            })?;
            Some(Dropping {
                is_of_docker: is_of_docker(&found),
                owner: owner.clone(),
                chain: found.chain,
                rule: found.rule,
                table,
            })
        })
    }

    fn drops(&self, packet: &Packet) -> bool {
        let mut tables = self.tables_for(packet);
        tables.any(|(_, _, chains)| !certain(chains, packet).is_empty())
    }

    fn translations(&self, packet: &Packet) -> Vec<Option<IpAddr>> {
        let tables = self.tables_for(packet);
        tables
            .flat_map(|(_, _, chains)| chains.translations(packet))
            .collect()
    }

    /// Returns the tables of a packet's IP version, each with its owner and with its name in iptables.
    fn tables_for(&self, packet: &Packet) -> impl Iterator<Item = (Owner, &'static str, &Chains)> {
        let tables = self.tables.iter();
        let tables = tables.filter(|(_, is_v6, _)| *is_v6 != Some(!packet.is_v6));
        let further = self.further.iter().filter(|it| it.1.is_v6 == packet.is_v6);
        let further =
            further.map(|(table, program, chains)| (Owner::Iptables(program.name), *table, chains));
        further.chain(tables.map(|(owner, _, chains)| (owner.clone(), "filter", chains)))
    }
}

fn certain(chains: &Chains, packet: &Packet) -> Vec<Dropper> {
    let found = chains.droppers(packet).into_iter();
    found
        .filter_map(|(it, is_certain)| is_certain.then_some(it))
        .collect()
}

/// Returns true for a rule in a chain of Docker, and for the policy that Docker sets. A rule without any match does not
/// count even in such a chain, because Docker writes no such rule.
fn is_of_docker(owner: &Owner, chains: &Chains, dropper: &Dropper) -> bool {
    const OF_OPERATOR: &str = "DOCKER-USER";
    let chain = dropper.chain.as_str();
    match (owner, dropper.rule) {
        (Owner::Nftables(_, table), _) => table == "docker-bridges" && !dropper.is_default,
        (_, None) => chain == "FORWARD" && chains.0.contains_key(OF_OPERATOR),
        (_, Some(_)) => chain.starts_with("DOCKER") && chain != OF_OPERATOR && !dropper.is_default,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{iptables, nftables};
    use super::*;

    /// The rules of Docker 28 for its gateway bridge, with one published port.
    const DOCKER: &str = "-P FORWARD DROP\n-N DOCKER\n-N DOCKER-CT\n-N DOCKER-USER
-A FORWARD -j DOCKER-USER\n-A FORWARD -i docker0 -j ACCEPT\n-A FORWARD -j DOCKER-CT\n-A FORWARD -o gw -j DOCKER\n-A FORWARD -i gw ! -o gw -j ACCEPT
-A DOCKER-CT -o gw -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER -d 172.18.0.2/32 ! -i gw -o gw -p tcp -m tcp --dport 80 -j ACCEPT
-A DOCKER ! -i gw -o gw -j DROP\n";

    fn way() -> Passage {
        Passage {
            address: "172.18.0.2/16".parse().unwrap(),
            inner: "gw".to_owned(),
            outer: "eth0".to_owned(),
        }
    }

    /// Returns the chains that close the way out and the ports. That of a rule of Docker has a star.
    fn closing(listing: &str) -> [String; 2] {
        let mut rules = OtherRules::default();
        rules.add(
            Owner::Iptables("iptables"),
            Some(false),
            iptables::parse(listing),
        );
        let found = [
            rules.closing_way_out(&way()),
            rules.closing_ports(&way(), Protocol::Tcp),
        ];
        let describe = |it: Dropping| it.chain + if it.is_of_docker { "*" } else { "" };
        found.map(|it| it.map(describe).unwrap_or_default())
    }

    #[test]
    fn rule_of_the_operator_counts_only_if_it_lets_nothing_pass() {
        for (rules, expected) in [
            ("-p tcp -m tcp --dport 25 -j DROP", ["", ""]),
            ("-p tcp -j DROP", ["", ""]),
            ("-s 172.18.0.2/32 -j DROP", ["", ""]),
            ("-d 10.0.0.0/8 -j DROP", ["", ""]),
            ("-i eth0 ! -s 192.0.2.7/32 -j DROP", ["", ""]),
            ("-i gw -o eth0 -j DROP", ["", ""]),
            ("-o gw -m conntrack --ctstate NEW -j DROP", ["", ""]),
            (
                "-s 172.18.0.9/32 -j RETURN; -s 172.18.0.0/16 -j DROP",
                ["", ""],
            ),
            (
                "-m conntrack --ctstate ESTABLISHED -j RETURN; -p tcp --dport 443 -j RETURN; -j DROP",
                ["", ""],
            ),
            ("-s 172.16.0.0/12 -j DROP", ["DOCKER-USER", ""]),
            ("-i gw -j REJECT", ["DOCKER-USER", ""]),
            ("-j DROP", ["DOCKER-USER", "DOCKER-USER"]),
        ] {
            let added = Vec::from_iter(rules.split("; ").map(|it| format!("-A DOCKER-USER {it}")));
            assert_eq!(
                closing(&(DOCKER.to_owned() + &added.join("\n"))),
                expected,
                "{rules}"
            );
        }
    }

    #[test]
    fn each_lost_rule_of_docker_closes_a_way() {
        for (lost, expected) in [
            ("-A DOCKER-CT", ["DOCKER*", ""]),
            ("--dport 80", ["", "DOCKER*"]),
            ("-i gw ! -o gw", ["FORWARD*", "FORWARD*"]),
        ] {
            let left = Vec::from_iter(DOCKER.lines().filter(|it| !it.contains(lost)));
            assert_eq!(closing(&left.join("\n")), expected, "{lost}");
        }
    }

    #[test]
    fn rule_for_another_bridge_opens_no_port() {
        let closed = DOCKER.replace("-A DOCKER -d", "-A DOCKER -j DROP\n-A DOCKER -d");
        assert_eq!(closing(&closed), ["", "DOCKER"]);
    }

    fn with_table(name: &str, listing: &str) -> OtherRules {
        let mut chains = iptables::parse(&format!("-P PREROUTING ACCEPT\n{listing}"));
        chains
            .0
            .values_mut()
            .for_each(|it| it.is_nat = name == "nat");
        let mut rules = OtherRules::default();
        rules.add(Owner::Iptables("iptables"), Some(false), chains);
        rules
    }

    #[test]
    fn port_must_be_translated_to_its_own_container() {
        for (targets, has_proxy, is_missing) in [
            (&[2][..], false, false),
            (&[2, 3], false, false),
            (&[3, 2], true, true),
            (&[], true, false),
            (&[], false, true),
        ] {
            let rule = |it| {
                format!(
                    "-A PREROUTING -p tcp --dport 8000 -j DNAT --to-destination 172.18.0.{it}:80\n"
                )
            };
            let rules = with_table("nat", &String::from_iter(targets.iter().map(rule)));
            let found = rules.lacks_port(
                (&way(), &[way().address.addr()]),
                (Protocol::Tcp, 8_000),
                has_proxy,
            );
            assert_eq!(found, is_missing, "{targets:?}");
        }
    }

    #[test]
    fn no_test_packet_is_sent_through_a_rule_that_may_change_or_drop_it() {
        for (rule, expected) in [
            ("-j TTL --ttl-inc 1", true),
            ("! -p tcp -j DROP", true),
            ("-m set --match-set bogons dst -j DROP", true),
            ("-i eth0 -j TTL --ttl-inc 1", false),
            ("-d 172.18.0.2/32 ! -i gw -j DROP", false),
        ] {
            let rules = with_table("mangle", &format!("-A PREROUTING {rule}"));
            assert_eq!(
                rules.disturbs_test(&way(), [192, 0, 2, 1].into()),
                expected,
                "{rule}"
            );
        }
    }

    #[test]
    fn chain_that_may_accept_replies_by_their_status_is_not_blamed() {
        let inner = "docker0".to_owned();
        let way = Passage { inner, ..way() };
        let rule = |left, right| json!({"rule": {"family": "ip", "table": "t", "chain": "c", "expr": [{"match": {"op": "in", "left": left, "right": right}}, {"accept": null}]}});
        for (status, is_closed) in [
            ("confirmed", false),
            ("seen-reply", false),
            ("assured", false),
            ("dnat", true),
        ] {
            let objects = [
                json!({"table": {"family": "ip", "name": "t"}}),
                json!({"chain": {"family": "ip", "table": "t", "name": "c", "type": "filter", "hook": "forward", "policy": "drop"}}),
                rule(json!({"meta": {"key": "iifname"}}), "docker0"),
                rule(json!({"ct": {"key": "status"}}), status),
            ];
            let mut rules = OtherRules::default();
            rules.add_tables(nftables::parse(&objects));
            assert_eq!(rules.closing_way_out(&way).is_some(), is_closed, "{status}");
        }
    }

    #[test]
    fn translation_is_missing_only_if_no_rule_can_make_it() {
        let source = |net: &str| json!({"match": {"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": net}});
        for (statements, is_missing) in [
            (
                json!([source("172.18.0.0/16"), {"masquerade": null}]),
                false,
            ),
            (
                json!([source("172.18.0.0/16"), {"counter": null}, {"xt": null}]),
                false,
            ),
            (json!([source("172.17.0.0/16"), {"xt": null}]), true),
            (json!([{"counter": null}]), true),
        ] {
            let objects = [
                json!({"table": {"family": "ip", "name": "nat"}}),
                json!({"chain": {"family": "ip", "table": "nat", "name": "out", "type": "nat", "hook": "postrouting"}}),
                json!({"rule": {"family": "ip", "table": "nat", "chain": "out", "expr": statements}}),
            ];
            let mut rules = OtherRules::default();
            rules.add_tables(nftables::parse(&objects));
            assert_eq!(rules.lacks_masquerade(&way()), is_missing, "{statements}");
        }
    }
}
