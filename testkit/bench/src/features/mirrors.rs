//! Memory of many small mirrors, and what mirrors add to a write.

use std::hint::black_box;

use anyhow::{Result, ensure};
use networkdb::{Mirror, Raw, Table};

use super::library::{filled, runtime};
use super::{GROUP, Shape, WATCHES, key, prefix};
use crate::figure::{Report, Unit};
use crate::load::{Load, cpu_time, resident_bytes};
use crate::rows::Mode;

/// Writes of one turn.
const WRITES: usize = 500;

pub(crate) fn run(mode: Mode, report: Report) -> Result<()> {
    runtime()?.block_on(measure(mode, report))
}

async fn measure(mode: Mode, report: Report) -> Result<()> {
    let [small, large, _] = Shape::all(mode);
    let (crowded, lonely) = (filled(small).await?.1, filled(small).await?.1);
    let (before, start, mut many) = (resident_bytes()?, cpu_time(), Vec::new());
    for group in 0..WATCHES.min(small.entries / GROUP) {
        many.push(crowded.mirror(&prefix(group)).await?);
        ensure!(many[group].current().len() == GROUP);
    }
    report.times("start of 1000 mirrors of 10 keys", &[cpu_time() - start]);
    let grown = resident_bytes()?.saturating_sub(before) as f64;
    report.add("memory of 1000 mirrors of 10 keys", Unit::Bytes, &[grown]);

    let mut single = [lonely.mirror(&prefix(0)).await?];
    let table = filled(large).await?.1;
    let mut whole = [table.mirror("").await?];
    let (mut load, mut times) = (Load::new(3), [const { Vec::new() }; 4]);
    for _ in 0..mode.pick(1, 15, 45) {
        times[0].push(turn(&lonely, &mut single, false, &mut load).await?);
        times[1].push(turn(&crowded, &mut many, false, &mut load).await?);
        times[2].push(turn(&table, &mut whole, false, &mut load).await?);
        times[3].push(turn(&table, &mut whole, true, &mut load).await?);
    }
    let names = [
        "write to a single mirror",
        "write to 1 of 1000 mirrors",
        "write to a mirror of 1 M",
        "write to a mirror of 1 M that a reader holds",
    ];
    for (name, samples) in names.into_iter().zip(&times) {
        report.add(name, Unit::Seconds, samples);
    }
    Ok(())
}

/// Returns the seconds until a write is in a random one of some mirrors. Mirror `n` has group `n`.
async fn turn(
    table: &Table<Raw>,
    mirrors: &mut [Mirror<Vec<u8>>],
    is_held: bool,
    load: &mut Load,
) -> Result<f64> {
    let (start, value) = (cpu_time(), load.value().to_vec());
    for _ in 0..WRITES {
        let group = load.below(mirrors.len());
        let held = is_held.then(|| mirrors[group].current());
        table.put(&key(group, load.below(GROUP)), &value).await?;
        mirrors[group].changed().await?;
        black_box(held);
    }
    Ok((cpu_time() - start).as_secs_f64() / WRITES as f64)
}
