//! Judges the path of packets between two containers.

use libnetwork::fault::{foreign, phrase, shown};

use super::remedy::{Remedy, by_engine, of_finding, run};
use super::{Judged, Observed, Path, STATUS_ALL, ok, skipped};
use crate::api::Kind;
use crate::api::check::{CheckStep, Step};
use crate::api::cluster::ClusterContainer;
use crate::findings::Located;
use crate::findings::codes::Name;
use crate::rpc::packets::Received;
use crate::rpc::probe::{Connected, Side};

/// The two directions of a path, each as (sender, receiver). Index 0 is the source, and index 1 is the target.
const DIRECTIONS: [(usize, usize); 2] = [(0, 1), (1, 0)];

/// Smallest MTU of a network. The first value applies without IPv6, and the second with IPv6.
const MTU_MIN: [u32; 2] = [576, 1_280];

impl<'a> Observed<'a> {
    fn ends(&self, path: &Path<'a>) -> [&'a ClusterContainer; 2] {
        [self.flow.from, path.to]
    }

    pub(super) fn sides<'p>(
        &self,
        step: Step,
        path: &'p Path<'a>,
    ) -> Result<[&'p Side; 2], Box<CheckStep>> {
        let side = |at: usize| self.made(step, self.ends(path)[at], &path.sides[at]);
        Ok([side(0)?, side(1)?])
    }

    fn received<'p>(
        &self,
        step: Step,
        path: &'p Path<'a>,
    ) -> Result<[&'p Received; 2], Box<CheckStep>> {
        let both = path
            .received
            .as_ref()
            .expect("the step before has found both addresses");
        let received = |at: usize| self.made(step, self.ends(path)[at], &both[at]);
        Ok([received(0)?, received(1)?])
    }

    pub(super) fn address(&self, path: &Path<'a>) -> Judged {
        let step = Step::Address;
        let ends = self.ends(path);
        let sides = self.sides(step, path)?;
        for (at, other) in DIRECTIONS {
            let name = &ends[at].name;
            let ip = path.addresses[at];
            let peer = path.addresses[other];
            let all = self
                .cluster
                .containers
                .iter()
                .filter(|it| it.network == ends[at].network);
            let twin = all
                .into_iter()
                .find(|it| it.addresses.contains(&ip) && *it != ends[at]);
            let text = match (&sides[at].interface, twin) {
                (_, Some(twin)) => format!(
                    "{name} and {} on {} both have {ip}",
                    twin.name,
                    self.host(twin)
                ),
                (None, _) => format!(
                    "{name} has lost its interface in network {}, or has changed its MAC address",
                    self.network_name()
                ),
                (Some(it), _) if !it.is_up => {
                    format!("interface {} of {name} is down", foreign(&it.name))
                }
                (Some(it), _) if !it.has_address => {
                    format!(
                        "interface {} of {name} lacks its address {ip}",
                        foreign(&it.name)
                    )
                }
                (Some(it), _) => match &it.route {
                    None => format!("{name} has no route to {peer}"),
                    Some(route) if *route != it.name && ip != peer => {
                        format!(
                            "{name} sends packets for {peer} through {}, not through {}",
                            foreign(route),
                            foreign(&it.name)
                        )
                    }
                    Some(_) => continue,
                },
            };
            let remedy = by_engine(
                ends[at],
                self.host(ends[at]),
                "undo the change in the container, or restart it",
                &format!("restart {name}"),
            );
            return self.fail(step, ends[at], text, remedy);
        }
        let [from, to] = ends;
        let [own, peer] = path.addresses;
        let text = format!("{} has {own} and {} has {peer}", from.name, to.name);
        ok(step, &text)
    }

    pub(super) fn forwarding(&self, path: &Path<'a>) -> Judged {
        let step = Step::Forwarding;
        let ends = self.ends(path);
        if ends[0].node == ends[1].node {
            return skipped(step, &format!("{} is on the same host", ends[1].name));
        }
        let sides = self.sides(step, path)?;
        for (at, other) in DIRECTIONS {
            let host = self.host(ends[at]);
            let peer = ends[other];
            let name = &peer.name;
            let ip = path.addresses[other];
            let status = run(STATUS_ALL);
            let (text, remedy) = match (&sides[at].no_rows, &sides[at].rows) {
                (Some(reason), _) => (
                    format!("{host} does not carry the network: {}", foreign(reason)),
                    status,
                ),
                (None, [Some(neighbour), Some(row)]) if row.desired.is_some() => {
                    if neighbour.desired.as_ref() != Some(&sides[other].mac) {
                        let owner = neighbour
                            .owner
                            .as_deref()
                            .map_or(String::new(), |it| foreign(self.cluster.host_name(it)));
                        (
                            format!(
                                "on {host}, a record of {owner} gives {ip} to another container than {name}"
                            ),
                            status,
                        )
                    } else if [neighbour, row].iter().any(|it| it.actual != it.desired) {
                        let text = format!(
                            "the kernel of {host} lacks the entry of {name}, or has a wrong one"
                        );
                        (text, run("networkdb datapath repair").on(host))
                    } else {
                        continue;
                    }
                }
                (None, _) => (
                    format!("{host} has no record of {name}, so it does not know where {ip} is"),
                    Remedy::from(format!("restart {name}, unless gossip is broken"))
                        .run("to find out", STATUS_ALL),
                ),
            };
            return self.fail(step, ends[at], text, remedy);
        }
        let [from, to] = ends.map(|it| self.host(it));
        let text = format!(
            "{from} and {to} know where {} and {} are",
            ends[1].name, ends[0].name
        );
        ok(step, &text)
    }

    pub(super) fn tunnel(&self, path: &Path<'a>) -> Judged {
        let step = Step::Tunnel;
        let ends = self.ends(path);
        let received = self.received(step, path)?;
        let [from, to] = ends.map(|it| self.host(it));
        let lost: Vec<_> = DIRECTIONS
            .into_iter()
            .filter(|(_, to)| received[*to].largest == 0)
            .collect();
        let is_local = ends[0].node == ends[1].node;
        let is_filtered = |(from, _): &(usize, usize)| received[*from].send_error.is_some();
        if lost.is_empty() || path.connected == Some(Ok(Connected::Yes)) {
            let is_encrypted = self
                .sides(step, path)?
                .iter()
                .all(|it| it.wireguard_port.is_some());
            let how = if is_encrypted {
                "encrypted"
            } else {
                "in the clear"
            };
            return match is_local {
                true => ok(
                    step,
                    &format!("packets pass the bridge of {from} in both directions"),
                ),
                false => ok(
                    step,
                    &format!(
                        "packets pass between {from} and {to} in both directions, {how}, {}",
                        self.way(path, self.sides(step, path)?)
                    ),
                ),
            };
        }
        let Some(&(sender, receiver)) = lost.iter().find(|it| !is_filtered(it)) else {
            // The target's firewall may let out only replies, and so block the probes that the target sends. That is no
            // failure here, because the port step tests whether replies come back.
            if lost == [(1, 0)] {
                let text = format!(
                    "packets reach {}; its firewall lets no probe out",
                    ends[1].name
                );
                return ok(step, &text);
            }
            let error = received[0].send_error.as_deref().unwrap_or_default();
            let text = format!(
                "{} cannot send to {}, as with a firewall in the container: {}",
                ends[0].name,
                path.addresses[1],
                foreign(error)
            );
            let remedy = "allow the address in the firewall of the container";
            return self.fail(step, ends[0], text, remedy);
        };
        if is_local {
            let text = format!(
                "packets from {} do not pass the bridge of {from} to {}",
                ends[sender].name, ends[receiver].name
            );
            let remedy = Remedy::default()
                .run(
                    "unless the network has icc=false",
                    "networkdb datapath repair; networkdb status",
                )
                .on(from);
            return self.fail(step, ends[0], text, remedy);
        }
        self.blocked(path, (sender, receiver), lost.len() == 2)
    }

    /// Describes the route between two hosts: direct, or through a relay. Each direction can have its own relay.
    fn way(&self, path: &Path<'a>, sides: [&Side; 2]) -> String {
        let hosts = &self.cluster.hosts;
        let ends = self.ends(path);
        let [there, back] = DIRECTIONS.map(|(from, to)| {
            let to = hosts.iter().find(|it| it.node == ends[to].node);
            let Some(relay) = to.and_then(|it| sides[from].relays.get(&it.address?)) else {
                return "direct".to_owned();
            };
            let named = hosts.iter().find(|it| it.address == Some(*relay));
            format!(
                "via {}",
                named.map_or_else(|| relay.to_string(), |it| it.name.clone())
            )
        });
        if there == back {
            there
        } else {
            format!("{there} and back {back}")
        }
    }

    /// Explains a tunnel whose hosts have different VXLAN ports.
    fn ports_differ(&self, path: &Path<'a>, (sender, receiver): (usize, usize)) -> Judged {
        let step = Step::Tunnel;
        let ends = self.ends(path);
        let sides = self.sides(step, path)?;
        let hosts = ends.map(|it| self.host(it));
        let port = sides[sender].tunnel_port;
        let from = hosts[sender];
        let to = hosts[receiver];
        let text = format!(
            "{from} has the VXLAN port {port} and {to} has {}",
            sides[receiver].tunnel_port
        );
        let found = self.finding(ends[receiver], |it| it.is(Name::tunnel_port_differs));
        let usual = found.and_then(|it| it.place.usual_port);
        let blamed = [sender, receiver]
            .into_iter()
            .find(|at| usual != Some(sides[*at].tunnel_port));
        let blamed = blamed.unwrap_or(receiver);
        let command = format!(
            "networkdb up --data-path-port {}",
            sides[1 - blamed].tunnel_port
        );
        let remedy = run(&command).on(hosts[blamed]);
        self.fail(step, ends[blamed], text, remedy)
    }

    /// Explains a tunnel that loses all packets in one direction, or in both.
    fn blocked(
        &self,
        path: &Path<'a>,
        (sender, receiver): (usize, usize),
        is_both: bool,
    ) -> Judged {
        let step = Step::Tunnel;
        let ends = self.ends(path);
        let sides = self.sides(step, path)?;
        let hosts = ends.map(|it| self.host(it));
        let port = sides[sender].tunnel_port;
        let from = hosts[sender];
        let to = hosts[receiver];
        if port != sides[receiver].tunnel_port {
            return self.ports_differ(path, (sender, receiver));
        }
        let observed = match is_both {
            true => format!("no packet passes between {from} and {to}"),
            false => {
                format!("packets from {from} do not reach {to}, but those from {to} reach {from}")
            }
        };
        let port = sides[receiver].wireguard_port.unwrap_or(port);
        for at in [receiver, sender] {
            let cannot_encrypt = |it: &Located| it.is(Name::cannot_encrypt);
            let of_device = sides[at]
                .wireguard_port
                .and_then(|_| self.finding(ends[at], cannot_encrypt));
            // The cause is a firewall rule that blocks the port, or the agent's own filter for unknown tunnel sources.
            let is_cause = |it: &Located| {
                it.is(Name::tunnel_source_unknown)
                    || it.finding.kind == Kind::Port && it.place.ports.contains(&port)
            };
            if let Some(found) = self
                .finding(ends[at], is_cause)
                .filter(|_| is_both || at == receiver)
                .or(of_device)
            {
                let text = format!(
                    "{observed}; {} reports: {}",
                    hosts[at],
                    phrase(&found.finding.text)
                );
                let remedy = of_finding(found, hosts[at]);
                return self.fail(step, ends[at], text, remedy);
            }
        }
        // Besides the probes of this check, the hosts regularly probe their tunnels. Those tunnel probes use the same
        // UDP port, and no container can filter them. So if the tunnel probes arrive, the port is not blocked.
        if !self.received(step, path)?.iter().any(|it| it.loses_probes) {
            let text = format!(
                "{observed}, but neither host reports that its own probes of the tunnel are lost, so the cause is unknown; the \
                 tunnel uses UDP port {port}"
            );
            let remedy = Remedy::from("look for filters in both containers")
                .run("for the tunnels of the hosts", STATUS_ALL);
            return self.fail(step, ends[receiver], text, remedy);
        }
        let place = if is_both {
            "between them".to_owned()
        } else {
            format!("on the way to {to}")
        };
        let text = format!("{observed}: no probe of the hosts passes UDP port {port} {place}");
        let remedy = format!(
            "if a firewall on or between the hosts closes it, such as a security group, allow {port}/udp from {} to {}{}",
            shown(from),
            shown(to),
            if is_both { " and back" } else { "" }
        );
        self.fail(step, ends[receiver], text, remedy)
    }

    pub(super) fn large_packets(&self, path: &Path<'a>) -> Judged {
        let step = Step::LargePackets;
        let ends = self.ends(path);
        let sides = self.sides(step, path)?;
        let received = self.received(step, path)?;
        let mtus = sides.map(|side| side.interface.as_ref().map_or(0, |it| it.mtu));
        if received.iter().any(|it| it.largest == 0) {
            return skipped(step, "the firewall of a container lets no probe out");
        }
        let lost = DIRECTIONS
            .into_iter()
            .filter(|(from, to)| received[*to].largest < mtus[*from]);
        let Some((sender, receiver)) = lost.min_by_key(|(_, to)| received[*to].largest) else {
            let text = format!(
                "packets of {} bytes, the MTU, pass in both directions",
                mtus[0].min(mtus[1])
            );
            return ok(step, &text);
        };
        let mtu = mtus[sender];
        let passes = received[receiver].largest;
        let from = &ends[sender].name;
        let to = &ends[receiver].name;
        if mtus[receiver] < mtu && passes >= mtus[receiver] {
            let text = format!(
                "{to} has the MTU {} and {from} has {mtu}, so {to} loses larger packets",
                mtus[receiver]
            );
            let remedy = Remedy::from("restore the MTU in the container that has changed it")
                .run("for the MTUs of the hosts", STATUS_ALL);
            return self.fail(step, ends[receiver], text, remedy);
        }
        let hosts = ends.map(|it| self.host(it));
        let text = format!(
            "packets of {mtu} bytes, the MTU, do not pass from {} to {}; {passes} bytes do",
            hosts[sender], hosts[receiver]
        );
        let remedy = match passes
            >= MTU_MIN[usize::from(ends[0].addresses.iter().any(|ip| ip.is_ipv6()))]
        {
            true => run(&format!(
                "networkdb network update {} --mtu {}",
                self.network_name(),
                passes - passes % 10
            )),
            false => format!("raise the MTU between the hosts by {} bytes", mtu - passes).into(),
        };
        self.fail(step, ends[receiver], text, remedy)
    }
}
