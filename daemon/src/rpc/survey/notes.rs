//! Gathers the notes of all hosts. Does no I/O.

use std::collections::BTreeMap;

use super::common::{locate_steps, reporter};
use super::merge::Answer;
use crate::api::Note;
use crate::api::cluster::Cluster;
use crate::findings::CodedNote;
use crate::findings::codes::Name;

/// Notes that are merged by code alone, because hosts differ only in their numbers.
const COUNTS: [Name; 2] = [Name::tunnels_unchecked, Name::tunnels_take_turns];

/// Returns each distinct note once, with the hosts that report the note.
pub(super) fn all(answers: &[Answer], cluster: &Cluster) -> Vec<Note> {
    let counts = COUNTS.map(|it| it.code().name());
    let mut groups: BTreeMap<_, CodedNote> = BTreeMap::new();
    for (host, answer) in cluster.hosts.iter().zip(answers) {
        for coded @ CodedNote { note, message } in answer.report.iter().flat_map(|it| &it.notes) {
            // A note of release 0.1.7 has only its text.
            let details = (message, message.is_missing().then_some(&note.text));
            let group = groups.entry((
                &note.code,
                Some(details).filter(|_| !counts.contains(&note.code)),
            ));
            let merged = group.or_insert_with(|| coded.clone());
            merged.note.nodes.push(host.node.clone());
        }
    }
    let written = groups.into_values().map(|mut it| {
        it.write(&reporter(&it.note.nodes, cluster));
        locate_steps(&mut it.note.steps, &it.note.nodes, cluster);
        it.note
    });
    written.collect()
}
