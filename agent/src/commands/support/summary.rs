//! Summary of an archive: the findings of the agent, and remarks about the archive.

use std::collections::BTreeSet;

use base::quote::one_line;
use daemon::api::Finding;
use diagnostic::api::{
    CheckedPeer, Consistency, Member, Network, Node, OutcomeName, Peers, StateName, Table,
};
use libnetwork::fault::shown;

use super::user_data::Detail;

/// Largest number of findings, and of remarks, that the summary lists. Further items are only counted.
const LINES_MAX: usize = 100;

/// Largest number of names in a finding.
const NAMES_MAX: usize = 5;

/// Everything that the summary is made from.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The reason if the agent did not respond.
    pub(super) unreachable: Option<String>,
    /// Failed requests with their reasons.
    pub(super) unanswered: Vec<(String, String)>,
    /// Missing parts of the archive.
    pub(super) cut: Vec<String>,
    pub(super) node: Option<Node>,
    pub(super) members: Vec<Member>,
    pub(super) networks: Vec<NetworkFacts>,
    /// The findings of the agent.
    pub(super) findings: Vec<Finding>,
    /// The differences in the overlays of Docker.
    pub(super) of_docker: Vec<String>,
    pub(super) host: HostFacts,
}

/// The agent's responses about a network.
#[derive(Debug)]
pub(super) struct NetworkFacts {
    pub(super) name: String,
    pub(super) network: Option<Network>,
    pub(super) peers: Option<Peers>,
    pub(super) tables: Vec<Table>,
    pub(super) consistency: Option<Consistency>,
}

/// Results of the commands on this host.
#[derive(Debug, Default)]
pub(super) struct HostFacts {
    /// True if the command has run without root, so that much of the kernel state is missing.
    pub(super) is_limited: bool,
    /// Programs that are not installed.
    pub(super) missing: BTreeSet<String>,
    /// Commands that failed or timed out, with the reason.
    pub(super) failed: Vec<(String, &'static str)>,
    /// Number of network namespaces in addition to that of the host.
    pub(super) namespaces: usize,
}

/// Returns remarks for the reader of the archive: missing parts, and the results of comparisons with other nodes.
fn remarks(facts: &Facts, detail: Detail) -> Vec<String> {
    let mut remarks = Vec::new();
    if let Some(reason) = &facts.unreachable {
        remarks.push(format!(
            "the agent did not respond, so the cluster is not checked: {}",
            one_line(reason)
        ));
    }
    for (request, reason) in &facts.unanswered {
        remarks.push(format!("{}: {}", one_line(request), one_line(reason)));
    }
    for (network, peer) in facts.peers() {
        let network = shown(network);
        let node = shown(peer.id.as_str());
        let node = format!("network {network}: node {node} at {}", peer.addr);
        match peer.outcome {
            OutcomeName::Equal => {}
            OutcomeName::Differs => {
                remarks.push(format!(
                    "{node} holds different records{}",
                    differences(peer, detail)
                ));
            }
            OutcomeName::Failed => {
                let reason = peer.reason.as_deref().unwrap_or("no reason given");
                remarks.push(format!("{node} did not respond: {}", one_line(reason)));
            }
        }
    }
    if facts.host.is_limited {
        remarks.push("not run as root, so much of the kernel's state is missing".into());
    }
    for program in &facts.host.missing {
        remarks.push(format!("{} is not installed", one_line(program)));
    }
    for (command, reason) in &facts.host.failed {
        remarks.push(format!("{} {reason}", one_line(command)));
    }
    remarks.extend(facts.cut.iter().map(|cut| one_line(cut)));
    remarks
}

impl Facts {
    /// Returns the peers of each network that were compared with the agent.
    fn peers(&self) -> impl Iterator<Item = (&str, &CheckedPeer)> {
        self.networks.iter().flat_map(|network| {
            let consistency = network.consistency.iter();
            let peers = consistency.flat_map(|it| &it.peers);
            peers.map(|peer| (network.name.as_str(), peer))
        })
    }
}

fn differences(peer: &CheckedPeer, detail: Detail) -> String {
    let keys = peer.differences.iter().take(NAMES_MAX).map(|it| {
        let table = shown(it.table.as_str());
        match detail {
            Detail::UserData => format!("{table}/{}", shown(it.key.as_str())),
            Detail::Own | Detail::Redacted => format!("in {table}"),
        }
    });
    let mut keys = Vec::from_iter(keys);
    keys.dedup();
    let count = peer.differences.len();
    let more = if peer.is_cut { " or more" } else { "" };
    match count {
        0 => String::new(),
        count => format!(": {count} keys{more}, first {}", keys.join(", ")),
    }
}

/// Returns the exit code.
pub(super) fn exit_code(facts: &Facts) -> u8 {
    let is_silent = |(_, peer): (&str, &CheckedPeer)| peer.outcome == OutcomeName::Failed;
    if facts.unreachable.is_some() {
        3
    } else if !facts.findings.is_empty() || !facts.of_docker.is_empty() {
        1
    } else if !facts.unanswered.is_empty() || facts.peers().any(is_silent) {
        3
    } else {
        0
    }
}

/// Formats the summary below the given first line.
pub(super) fn render(head: &str, facts: &Facts, detail: Detail) -> String {
    let mut lines = vec![head.to_owned()];
    lines.extend(overview(facts));
    for finding in facts.findings.iter().take(LINES_MAX) {
        let value = finding.value.clone().filter(|_| detail != Detail::Redacted);
        let finding = Finding {
            value,
            ..finding.clone()
        };
        lines.push(format!("FLAG {}", one_line(&finding.to_string())));
    }
    let of_docker = facts.of_docker.iter().take(LINES_MAX);
    lines.extend(of_docker.map(|it| format!("FLAG {}", one_line(it))));
    let remarks = remarks(facts, detail);
    for remark in remarks.iter().take(LINES_MAX) {
        lines.push(format!("INFO {remark}"));
    }
    for count in [facts.findings.len(), facts.of_docker.len(), remarks.len()] {
        if let Some(more @ 1..) = count.checked_sub(LINES_MAX) {
            lines.push(format!("INFO and {more} more"));
        }
    }
    lines.push(match facts.findings.len() + facts.of_docker.len() {
        1 => "1 finding\n".into(),
        count => format!("{count} findings\n"),
    });
    lines.join("\n")
}

/// Describes node, cluster and networks.
fn overview(facts: &Facts) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(node) = &facts.node {
        let cluster = match node.in_cluster {
            true => "in cluster",
            false => "has left cluster",
        };
        lines.push(format!(
            "node {} at {}, version {}, {cluster} {}, up {:.0} s",
            shown(node.id.as_str()),
            one_line(&node.advertised_addr),
            one_line(&node.version),
            shown(&node.cluster),
            node.uptime_seconds
        ));
        let members = &facts.members;
        let alive = members
            .iter()
            .filter(|it| it.state == StateName::Alive)
            .count();
        lines.push(format!("members: {} known, {alive} alive", members.len()));
    }
    for facts in facts.networks.iter().take(LINES_MAX) {
        let bytes: usize = facts.tables.iter().map(|table| table.value_bytes).sum();
        let nodes = facts
            .peers
            .as_ref()
            .map_or("?".into(), |peers| peers.peers.len().to_string());
        let network = facts.network.as_ref();
        lines.push(format!(
            "network {}: {} entries in {} tables, {bytes} bytes of values, {nodes} nodes, digest {}",
            shown(&facts.name),
            network.map_or(0, |network| network.entries),
            facts.tables.len(),
            network.map_or("?", |network| &network.digest)
        ));
    }
    if let Some(more @ 1..) = facts.networks.len().checked_sub(LINES_MAX) {
        lines.push(format!("and {more} more networks"));
    }
    let namespaces = facts.host.namespaces;
    lines.push(format!(
        "network namespaces: {namespaces} in addition to that of the host"
    ));
    lines
}

#[cfg(test)]
mod tests {
    use daemon::api::Kind;
    use serde_json::json;

    use super::*;

    fn lines(facts: &Facts) -> Vec<String> {
        let text = render("", facts, Detail::UserData);
        let flags = text.lines().filter(|line| line.starts_with("INFO"));
        flags.map(str::to_owned).collect()
    }

    fn facts_with(peers: serde_json::Value) -> Facts {
        let consistency =
            json!({"network": "n", "is_consistent": false, "digest": "", "peers": peers});
        Facts {
            networks: vec![NetworkFacts {
                name: "n".into(),
                network: None,
                peers: None,
                tables: Vec::new(),
                consistency: serde_json::from_value(consistency).unwrap(),
            }],
            ..Facts::default()
        }
    }

    #[test]
    fn no_facts_lead_to_no_findings() {
        let facts = Facts::default();
        assert!(lines(&facts).is_empty());
        assert_eq!(exit_code(&facts), 0);
        assert!(render("", &facts, Detail::Own).ends_with("\n0 findings\n"));
    }

    #[test]
    fn differing_and_silent_nodes_are_listed() {
        let key = |key: &str| json!({"table": "t", "key": key, "here": null, "there": null});
        let peer = |id: &str, outcome: &str, differences: &[serde_json::Value]| {
            json!({"id": id, "addr": "192.0.2.1:7946", "outcome": outcome, "tables": [],
                "differences": differences, "is_cut": false})
        };
        let differing = peer("two", "differs", &[key("a"), key("b\nFLAG x")]);
        let facts = facts_with(json!([
            peer("three", "failed", &[]),
            peer("one", "equal", &[]),
            differing
        ]));
        assert_eq!(
            lines(&facts),
            [
                r#"INFO network "n": node "three" at 192.0.2.1:7946 did not respond: no reason given"#,
                r#"INFO network "n": node "two" at 192.0.2.1:7946 holds different records: 2 keys, first "t"/"a", "t"/"b\u{a}FLAG x""#,
            ]
        );
        assert_eq!(exit_code(&facts), 3);
    }

    #[test]
    fn findings_of_the_agent_are_printed_without_values_if_redacted() {
        let overlap = Finding {
            kind: Kind::Address,
            text: "two keys have one address".into(),
            value: Some("10.0.0.1".into()),
            remedy: "delete one".into(),
        };
        let mut facts = Facts {
            findings: vec![overlap; 150],
            ..Facts::default()
        };
        let flag = "FLAG address: two keys have one address 10.0.0.1; delete one\n";
        assert!(render("", &facts, Detail::Own).contains(flag));
        assert!(!render("", &facts, Detail::Redacted).contains("10.0.0.1"));
        assert!(render("", &facts, Detail::Own).ends_with("INFO and 50 more\n150 findings\n"));
        assert_eq!(exit_code(&facts), 1);
        facts.unreachable = Some("refused".into());
        assert_eq!(exit_code(&facts), 3);
    }
}
