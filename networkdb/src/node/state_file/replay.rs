//! Finds the last state in a log, and the last record under each name.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;

use super::Summary;
use super::items::{self, Item, Times};
use super::log::{Log, damaged};
use crate::engine::{Persistent, TableRecord};
use crate::id::NetworkId;

/// The rows of a log that no later one replaces. Rows are numbered in their order.
#[derive(Debug, Default)]
pub(super) struct Index {
    is_last: Vec<bool>,
    /// The number of rows before the last detach from a network.
    detached: BTreeMap<NetworkId, usize>,
}

/// A row, with a hash in the place of its name. The keys of the hash are random, so no client can choose names that collide.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Named {
    name: [u64; 2],
    number: usize,
}

impl Index {
    /// Reads and checks the whole log.
    pub(super) fn of(log: &Log) -> io::Result<(Self, Summary)> {
        let (mut index, mut summary) = (Self::default(), Summary::default());
        let (mut rows, mut json, mut clocks) = (Vec::new(), Vec::new(), None);
        let hashers = [RandomState::new(), RandomState::new()];
        log.each_frame(|frame| {
            let times = items::read(frame, |item| {
                match item {
                    Item::Node(id, state) => (summary.id, json) = (Some(id), state.to_vec()),
                    Item::Clocks {
                        table_time_ceiling,
                        write_time,
                    } => clocks = Some((table_time_ceiling, write_time)),
                    Item::Detached(network) => _ = index.detached.insert(network, rows.len()),
                    Item::Row(row) => {
                        let name = (row.table.0.as_str(), row.table.1.encoded(), row.key);
                        rows.push(Named {
                            name: hashers.each_ref().map(|it| it.hash_one(name)),
                            number: rows.len(),
                        });
                    }
                }
                Ok(())
            })?;
            summary.running = times.running;
            Ok(())
        })?;
        if let Some((table_time_ceiling, write_time)) = clocks {
            summary.state = Some(Persistent {
                table_time_ceiling,
                write_time,
                ..serde_json::from_slice(&json).map_err(damaged)?
            });
        }
        index.is_last = vec![false; rows.len()];
        rows.sort_unstable();
        let of_names = rows.chunk_by(|a, b| a.name == b.name);
        for last in of_names.filter_map(<[Named]>::last) {
            index.is_last[last.number] = true;
        }
        Ok((index, summary))
    }

    /// Calls `each` with the records that the node has kept, and that have not expired.
    pub(super) fn each_record(
        &self,
        log: &Log,
        now: Times,
        each: &mut dyn FnMut(TableRecord),
    ) -> io::Result<()> {
        let mut number = 0;
        let mut visit = |item: Item<'_>| {
            if let Item::Row(row) = item {
                let is_attached = self.detached.get(&row.table.0) <= Some(&number);
                if is_attached && self.is_last.get(number) == Some(&true) {
                    row.record(now)?.into_iter().for_each(&mut *each);
                }
                number += 1;
            }
            Ok(())
        };
        log.each_frame(|frame| items::read(frame, &mut visit).map(drop))
    }
}
