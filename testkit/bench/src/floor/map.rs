//! A hash map behind a lock: no versions, owners or digests.

use std::hint::black_box;
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;

use crate::figure::{Report, Unit};
use crate::load::{Load, resident_bytes};
use crate::rows::Mode;
use lab::e2e::process::now;

/// Operations that are timed together.
const CHUNK: usize = 1_000;

#[expect(
    clippy::disallowed_types,
    reason = "the usual choice is the reference; its order does not matter"
)]
pub(super) type Map = std::collections::HashMap<Box<str>, Bytes>;

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let chunks = mode.pick(1, 1_000, 1_000);
    let (before, map) = (resident_bytes()?, RwLock::new(Map::new()));
    let read = || map.read().unwrap_or_else(PoisonError::into_inner);
    let inserts = timed(chunks, |key, value| {
        let mut map = map.write().unwrap_or_else(PoisonError::into_inner);
        map.insert(key.into(), Bytes::copy_from_slice(value));
    });
    let bytes = resident_bytes()?.saturating_sub(before) as f64 / (chunks * CHUNK) as f64;
    let gets = timed(chunks, |key, _| {
        black_box(read().get(key).map(|value| value.to_vec()));
    });
    let scan = |_| {
        let start = now();
        black_box(
            read()
                .values()
                .map(|value| u64::from(value[0]))
                .sum::<u64>(),
        );
        start.elapsed()
    };
    report.times("map: insert up to 1 M", &inserts);
    report.times("map: get at 1 M", &gets);
    report.times("map: scan of 1 M", &(0..5).map(scan).collect::<Vec<_>>());
    report.add("map: memory per entry", Unit::Bytes, &[bytes]);
    Ok(())
}

/// Calls `each` with entries that are the same in each call. Returns the mean time per entry for each chunk.
fn timed(chunks: usize, each: impl Fn(&str, &[u8])) -> Vec<Duration> {
    let mut load = Load::new(1);
    let chunk = |_| {
        let entries = load.entries(CHUNK);
        let start = now();
        for (key, value) in &entries {
            each(key.as_str(), value);
        }
        start.elapsed().div_f64(CHUNK as f64)
    };
    (0..chunks).map(chunk).collect()
}
