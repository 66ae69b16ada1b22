//! Holds back the steps that are safe only when this node's disk has all records that it holds now.
//!
//! A step that is dropped is repeated by a later request or sync.

use std::time::Instant;

use super::apply::Source;
use super::{Engine, Output};
use crate::id::{NodeId, Stamp};
use crate::record::TableRecord;
use crate::wire::ConfirmResponse;

/// Maximum number of steps that wait. Further ones are dropped.
const STEPS_MAX: usize = 16 * 1_024;

/// A step that waits for the disk.
#[derive(Debug)]
pub(super) enum Step {
    /// Answers the request of a leader.
    Confirm(NodeId, ConfirmResponse),
    /// Applies a time of released tombstones, unless this node has another attachment by then.
    Inherit(Option<Stamp>, TableRecord),
}

/// The steps that wait for the disk.
#[derive(Debug, Default)]
pub(super) struct AfterDisk {
    steps: Vec<Step>,
    /// Number of the first steps whose records are being written.
    saving: usize,
}

impl AfterDisk {
    /// Notes that all changes so far are being written.
    pub(super) fn begin_saving(&mut self) {
        self.saving = self.steps.len();
    }
}

impl Engine {
    /// Notes that the disk has all changes that [`Engine::take_unsaved`] has returned.
    pub fn note_saved(&mut self, now: Instant) {
        let saved = std::mem::take(&mut self.after_disk.saving);
        if saved > 0 {
            for step in Vec::from_iter(self.after_disk.steps.drain(..saved)) {
                self.take_step(step, now);
            }
            self.finish(now);
        }
    }

    /// Takes a step when the disk has all records, or at once if this node has none.
    pub(super) fn after_disk(&mut self, step: Step, now: Instant) {
        if !self.tables.is_saving() {
            return self.take_step(step, now);
        }
        let AfterDisk { steps, saving } = &mut self.after_disk;
        if steps.len() == *saving {
            self.io.push(Output::SaveRecords);
        }
        if steps.len() < STEPS_MAX {
            steps.push(step);
        }
    }

    /// Takes over the time of a writer's released tombstones from a node that has the same lasting entries.
    pub(super) fn inherit(&mut self, record: &TableRecord, now: Instant) {
        let stamp = self.cluster.own_stamp(&record.network, &self.io);
        self.after_disk(Step::Inherit(stamp, record.clone()), now);
    }

    fn take_step(&mut self, step: Step, now: Instant) {
        match step {
            Step::Confirm(leader, response) => self.answer_leader(&leader, response, now),
            Step::Inherit(stamp, record) => {
                if stamp == self.cluster.own_stamp(&record.network, &self.io) {
                    self.apply_record(&record, Source::Sync, now);
                }
            }
        }
    }
}
