//! Reduces the findings of all hosts to one finding for each cause. Does no I/O.
//!
//! A fault of one host shows up on all other hosts, once for each network, and the faulty host blames those hosts in
//! turn.

use std::collections::{BTreeMap, BTreeSet};

use base::quote::one_line;
use libnetwork::fault::remedy::{ANY, HERE};
use libnetwork::fault::shown;

use crate::api::cluster::{Cluster, ClusterFinding};
use crate::api::{Finding, Kind, RemedyStep};
use crate::findings::Located;
use crate::text::messages::Message;

/// Largest number of hosts that a step names.
const NAMED_MAX: usize = 5;

/// A finding with two indexes into the hosts: `by` for the host that reports it, and `about` for the host that it
/// concerns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reported<'a> {
    pub(super) found: &'a Located,
    pub(super) by: usize,
    pub(super) about: Option<usize>,
}

impl Reported<'_> {
    /// Returns true if the reporting host blames another host for a closed port, but also suspects one of its own
    /// firewall rules. The finding then has a command that changes that rule.
    fn suspects_own_rule(&self) -> bool {
        let is_own = |it: &RemedyStep| it.host.is_empty() && !it.command.is_empty();
        self.about.is_some_and(|it| it != self.by)
            && !self.found.place.ports.is_empty()
            && self.found.steps.first().is_some_and(is_own)
    }
}

/// The key by which findings are grouped. Findings with the same cause have the same key.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Key<'a> {
    /// Findings about one host: the kind, the host's index, the closed ports, and the commands if those must match too.
    Host(Kind, usize, &'a [u16], Vec<&'a str>),
    /// Other findings: the kind, the code with its arguments, and the value. One of release 0.1.7 has only its text.
    Same(Kind, &'a Message, Option<&'a str>, Option<&'a str>),
}

/// Returns one finding for each cause, the most important first.
pub(super) fn causes(all: Vec<Reported<'_>>, cluster: &Cluster) -> Vec<ClusterFinding> {
    let mut accusers: BTreeMap<(Kind, usize), BTreeSet<usize>> = BTreeMap::new();
    let mut closed = BTreeSet::new();
    for Reported { found, by, about } in &all {
        if let Some(about) = about {
            accusers
                .entry((found.finding.kind, *about))
                .or_default()
                .insert(*by);
            if about == by {
                closed.extend(found.place.ports.iter().map(|port| (*by, *port)));
            }
        }
    }
    let suspects = all.iter().filter(|it| it.suspects_own_rule());
    let suspects = BTreeSet::from_iter(suspects.map(|it| (it.found.finding.kind, it.by)));
    let mut groups: BTreeMap<Key<'_>, Vec<Reported<'_>>> = BTreeMap::new();
    for reported in all {
        let Located {
            finding,
            place,
            message,
            steps,
            ..
        } = reported.found;
        let by = reported.by;
        let kind = finding.kind;
        let key = match reported.about {
            None => Key::Same(
                kind,
                message,
                finding.value.as_deref(),
                message.is_missing().then_some(&finding.text),
            ),
            Some(about) => {
                // Skip the finding if either host reports that its own firewall closes the port.
                let is_closed = |host| {
                    place
                        .ports
                        .iter()
                        .any(|port| closed.contains(&(host, *port)))
                };
                if about != by && (is_closed(about) || is_closed(by)) {
                    continue;
                }
                // If two hosts blame each other, assign the fault to whichever of the two is blamed by more hosts.
                let rank = (accusers[&(kind, about)].len(), about);
                // In a large cluster, the blamed host may not have probed the broken tunnel yet, and so does not blame
                // the reporter in return. Treat the blame as mutual anyway if several hosts blame the reporter, and
                // fewer blame the other host.
                let is_late = |count: usize| place.network.is_some() && count > rank.0.max(1);
                let of_reporter = accusers.get(&(kind, by));
                let of_reporter = of_reporter.filter(|it| it.contains(&about) || is_late(it.len()));
                let is_cause = of_reporter.is_some_and(|it| (it.len(), by) > rank);
                // Always keep the finding of a host that suspects one of its own firewall rules, because only that
                // finding has the command that changes the rule.
                let is_suspect = reported.suspects_own_rule();
                if !is_suspect && (is_cause || about != by && suspects.contains(&(kind, about))) {
                    continue;
                }
                let host = if is_suspect { by } else { about };
                let is_own_rule = host == by && !place.ports.is_empty();
                let steps = steps.iter().filter(|_| kind == Kind::Mtu || is_own_rule);
                Key::Host(
                    kind,
                    host,
                    &place.ports,
                    steps.map(|it| &*it.command).collect(),
                )
            }
        };
        groups.entry(key).or_default().push(reported);
    }
    let merged = groups.into_values().map(|group| merged(group, cluster));
    let mut merged: Vec<ClusterFinding> = merged.collect();
    merged.sort_by_key(|it| it.finding.kind);
    merged
}

fn merged(mut group: Vec<Reported<'_>>, cluster: &Cluster) -> ClusterFinding {
    // Prefer a host's finding about itself, because it knows more than the others do.
    group.sort_by_key(|it| (it.about != Some(it.by), it.by));
    let is_own = |it: &Reported<'_>| it.about == Some(it.by);
    let reporters = group.iter().filter(|it| is_own(it) == is_own(&group[0]));
    let mut nodes = Vec::from_iter(reporters.map(|it| cluster.hosts[it.by].node.clone()));
    nodes.dedup();
    // A finding about one host describes a single fault, so one reporting host suffices. Any other one describes a fault on
    // each host that reports it.
    let named = &nodes[..group[0].about.map_or(nodes.len(), |_| 1)];
    let mut found = group[0].found.clone();
    found.write(&reporter(named, cluster));
    locate_steps(&mut found.steps, named, cluster);
    let networks = BTreeSet::from_iter(group.iter().flat_map(|it| it.found.networks()));
    let more = match networks.len() {
        0 | 1 => String::new(),
        2 => " (also in 1 other network)".to_owned(),
        count => format!(" (also in {} other networks)", count - 1),
    };
    ClusterFinding {
        finding: Finding {
            kind: found.finding.kind,
            text: one_line(&found.finding.text) + &more,
            value: found.finding.value.as_deref().map(one_line),
            remedy: one_line(&found.finding.remedy),
        },
        code: found.code,
        steps: found.steps,
        about: group[0].about.map(|it| cluster.hosts[it].node.clone()),
        nodes,
    }
}

/// Returns the words for the nodes that report a finding or a note, for a reader on the host that has asked.
pub(super) fn reporter(nodes: &[String], cluster: &Cluster) -> String {
    match nodes {
        [only] if *only == cluster.node => HERE.to_owned(),
        [only] => shown(cluster.host_name(only)),
        _ => "each reporting host".to_owned(),
    }
}

/// Fills in the host on which each step must run, because the reader may be on another host. `nodes` are the nodes that
/// report the finding or note.
pub(super) fn locate_steps(steps: &mut [RemedyStep], nodes: &[String], cluster: &Cluster) {
    let names = Vec::from_iter(nodes.iter().map(|it| shown(cluster.host_name(it))));
    for step in steps {
        let host = match (step.host.as_str(), &names[..]) {
            // A step for "any host" may still need the network that the finding is about, and the reader's host may not
            // be in that network. So unless the reader's host reports the finding itself, name a host that does.
            (ANY, [first, ..]) if !nodes.contains(&cluster.node) => first.clone(),
            // Add no host to a step without a command. Such a step, as in "start it", may be about another host than
            // the reporting one.
            ("", _) if step.command.is_empty() => String::new(),
            ("" | HERE, [only]) => only.clone(),
            ("" | HERE, all) if all.len() <= NAMED_MAX => format!("each of {}", all.join(", ")),
            ("" | HERE, _) => "each host that reports it".to_owned(),
            (other, _) => other.to_owned(),
        };
        *step = std::mem::take(step).on(host);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::api::cluster::ClusterHost;
    use crate::findings::Place;

    pub(in crate::rpc::survey) fn found(
        kind: Kind,
        text: &str,
        about: Option<u8>,
        network: &str,
    ) -> Located {
        let text = text.to_owned();
        let remedy = "mend it".to_owned();
        let place = Place {
            host: about.map(|number| [192, 0, 2, number].into()),
            network: (!network.is_empty()).then(|| network.to_owned()),
            ports: Vec::from_iter(matches!(kind, Kind::Tunnel | Kind::Port).then_some(4_789)),
            usual_port: None,
        };
        let finding = Finding {
            kind,
            text,
            value: None,
            remedy,
        };
        let step = RemedyStep {
            command: "nft".to_owned(),
            ..RemedyStep::default()
        };
        Located {
            finding,
            place,
            code: String::new(),
            steps: Vec::from_iter((network == "ruled").then_some(step)),
            message: Message::default(),
            node: None,
            further_networks: Vec::new(),
            subject: String::new(),
        }
    }

    /// Merges findings, and returns one line for each result. Each finding is given as its reporting host, its kind,
    /// the blamed host and its network. A finding in the network `ruled` gets a command.
    fn lines(all: &[(u8, Kind, Option<u8>, &str)]) -> Vec<String> {
        let hosts = (0..5).map(|number| ClusterHost {
            node: format!("h{number}"),
            ..ClusterHost::default()
        });
        let text = |about: Option<u8>, network| format!("{about:?} {network}");
        let located = all
            .iter()
            .map(|(_, kind, about, network)| found(*kind, &text(*about, network), *about, network));
        let located: Vec<Located> = located.collect();
        let reported = all
            .iter()
            .zip(&located)
            .map(|((by, _, about, _), found)| Reported {
                found,
                by: usize::from(*by),
                about: about.map(usize::from),
            });
        let cluster = Cluster {
            hosts: hosts.collect(),
            ..Cluster::default()
        };
        let merged = causes(reported.collect(), &cluster).into_iter();
        merged
            .map(|it| {
                format!(
                    "{}: {} {}",
                    it.nodes.join(","),
                    it.finding.kind,
                    it.finding.text
                )
            })
            .collect()
    }

    fn tunnels(pairs: &[(u8, u8)]) -> Vec<(u8, Kind, Option<u8>, &'static str)> {
        let ends = pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]);
        ends.flat_map(|(by, to)| ["a", "b"].map(|net| (by, Kind::Tunnel, Some(to), net)))
            .collect()
    }

    #[test]
    fn host_that_all_others_blame_is_one_cause() {
        let mut all = tunnels(&[(0, 1), (2, 1), (3, 1)]);
        assert_eq!(
            lines(&all),
            ["h0,h2,h3: tunnel Some(1) a (also in 1 other network)"]
        );
        all.push((1, Kind::Port, Some(1), ""));
        assert_eq!(
            lines(&all),
            ["h1: port Some(1) "],
            "its firewall explains them"
        );
    }

    #[test]
    fn command_for_a_suspected_rule_is_not_hidden() {
        let all = [(0, 1, "a"), (2, 1, "a"), (1, 0, "ruled"), (1, 2, "ruled")];
        let all = all.map(|(by, to, network)| (by, Kind::Tunnel, Some(to), network));
        assert_eq!(lines(&all), ["h1: tunnel Some(0) ruled"]);
    }

    #[test]
    fn host_that_several_blame_is_the_cause_before_all_have_probed_it() {
        let of = |(by, to)| (by, Kind::Tunnel, Some(to), "a");
        let all = [(0, 1), (2, 1), (1, 3), (1, 4)].map(of);
        assert_eq!(lines(&all), ["h0,h2: tunnel Some(1) a"]);
    }

    #[test]
    fn steps_name_the_hosts_on_which_they_are_made() {
        let cluster = Cluster {
            node: "h0".to_owned(),
            ..Cluster::default()
        };
        let hosts = |nodes: &[&str]| {
            let mut steps = ["", HERE, ANY, "a manager"].map(|host| RemedyStep {
                host: host.to_owned(),
                command: "a".to_owned(),
                ..RemedyStep::default()
            });
            locate_steps(
                &mut steps,
                &Vec::from_iter(nodes.iter().map(ToString::to_string)),
                &cluster,
            );
            steps.map(|it| it.host.replace('"', ""))
        };
        assert_eq!(hosts(&["h1"]), ["h1", "h1", "h1", "a manager"]);
        let both = "each of h0, h1";
        assert_eq!(hosts(&["h0", "h1"]), [both, both, ANY, "a manager"]);
    }

    #[test]
    fn different_causes_stay() {
        assert_eq!(lines(&tunnels(&[(0, 1), (2, 3)])).len(), 2);
        let all = [
            (0, Kind::Late, None, ""),
            (2, Kind::Late, None, ""),
            (2, Kind::Late, None, "x"),
            (0, Kind::Clock, Some(4), ""),
            (4, Kind::Clock, Some(4), ""),
            (1, Kind::Down, Some(3), ""),
        ];
        let expected = [
            "h4: clock Some(4) ",
            "h1: down Some(3) ",
            "h0,h2: late None ",
            "h2: late None x",
        ];
        assert_eq!(lines(&all), expected);
    }
}
