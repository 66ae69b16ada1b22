//! Gathers the notes of all hosts. Does no I/O.

use std::collections::BTreeMap;

use super::common::locate_steps;
use super::merge::Answer;
use crate::api::Note;
use crate::api::cluster::Cluster;
use crate::findings::codes::{self, Name};

/// Notes that are merged by code alone, because their texts differ between hosts only in numbers.
const COUNTS: [Name; 2] = [Name::tunnels_unchecked, Name::tunnels_take_turns];

/// Returns each distinct note once, with the hosts that report the note.
pub(super) fn all(answers: &[Answer], cluster: &Cluster) -> Vec<Note> {
    let counts = COUNTS.map(|it| codes::ALL[it as usize].name());
    let mut groups: BTreeMap<_, Note> = BTreeMap::new();
    for (host, answer) in cluster.hosts.iter().zip(answers) {
        for note in answer.report.iter().flat_map(|it| &it.notes) {
            let text = (!counts.contains(&note.code)).then_some(&note.text);
            let group = groups.entry((&note.code, text));
            let merged = group.or_insert_with(|| note.clone());
            merged.nodes.push(host.node.clone());
        }
    }
    let mut notes = Vec::from_iter(groups.into_values());
    for note in &mut notes {
        locate_steps(&mut note.steps, &note.nodes, cluster);
    }
    notes
}
