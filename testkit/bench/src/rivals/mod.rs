//! CPU time of an agent, next to etcd, NATS and Consul. Valkey shows the limit.
//!
//! Each server gets the protocol of its own clients, and confirms a write after a sync. All take turns at each operation,
//! and each result is checked. Only the time of the servers counts, less what they take when idle.

use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::process::now;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::data::{Data, Entry};
use self::servers::{Kind, Servers};
use crate::figure::{Report, Unit, percentile};
use crate::rows::Mode;

mod data;
mod etcd;
mod http;
mod nats;
mod servers;
mod valkey;

const BATCH: usize = 64;
const CLIENTS: usize = 32;
const WATCHERS: usize = 500;
/// Time for which a server repeats an operation in one turn.
const TURN: Duration = Duration::from_millis(300);
/// Time for the work that a server defers. etcd commits its database every 100 ms.
const SETTLING: Duration = Duration::from_millis(150);

/// One connection to a server.
trait Client: Send {
    /// Returns the size of a value.
    fn get(&mut self, key: &str) -> Result<usize>;

    fn put(&mut self, entry: &Entry) -> Result<()>;

    fn put_all(&mut self, entries: &[Entry]) -> Result<()>;

    /// Reads the entries with a prefix, and checks their number.
    fn list(&mut self, prefix: &str, expected: usize) -> Result<()>;

    /// Begins to watch a key that exists.
    fn watch(&mut self, key: &str) -> Result<()>;

    /// Waits for the next change of that key.
    fn await_change(&mut self, key: &str) -> Result<()>;
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Op {
    Get,
    Prefix,
    Listing,
    Put,
    PutLarge,
    PutTogether,
    Batch,
    PutWatched,
}

const OPS: [(Op, &str); 8] = [
    (Op::Get, "get"),
    (Op::Prefix, "prefix of 10"),
    (Op::Listing, "listing of 1000"),
    (Op::Put, "put"),
    (Op::PutLarge, "put of 16 KB"),
    (Op::PutTogether, "put of 32 clients"),
    (Op::Batch, "batch of 64"),
    (Op::PutWatched, "put with 500 watchers"),
];

/// Compares single servers.
pub(crate) fn single(mode: Mode, report: Report) -> Result<()> {
    let data = Data::mixed(mode.pick(1, 30, 30));
    let all = filled(&Kind::ALL, 1, &data)?;
    let sizes = all
        .iter()
        .map(|it| Ok((it.kind, it.disk_bytes()? / data.len())));
    compare(
        report,
        "disk per entry",
        Unit::Bytes,
        &sizes.collect::<Result<Vec<_>>>()?,
    );
    for (op, name) in OPS {
        compare(report, name, Unit::Seconds, &time(mode, op, &all, &data)?);
    }
    Ok(())
}

/// Compares the sums of three replicas. The rivals wait for a majority, and an agent only for its own disk.
pub(crate) fn replicated(mode: Mode, report: Report) -> Result<()> {
    let data = Data::mixed(mode.pick(1, 3, 30));
    let all = filled(&Kind::ALL, 3, &data)?;
    for (op, name) in [(Op::Put, "put"), (Op::PutTogether, "put of 32 clients")] {
        let name = format!("{name}, 3 replicas");
        compare(report, &name, Unit::Seconds, &time(mode, op, &all, &data)?);
    }
    Ok(())
}

/// Compares a restart with a million entries. NATS loads no values, and would take long to fill.
pub(crate) fn restart(mode: Mode, report: Report) -> Result<()> {
    let data = Data::small(mode.pick(1, 1_000, 1_000));
    let (mut seconds, mut memory) = (Vec::new(), Vec::new());
    for kind in [Kind::Ours, Kind::Etcd] {
        let mut servers = Servers::start(kind, 1)?;
        servers.fill(&data)?;
        servers.restart(data.key(0))?;
        seconds.push((kind, servers.cpu_seconds()?));
        memory.push((kind, servers.resident_bytes()? / data.len()));
    }
    compare(report, "restart with 1 M", Unit::Seconds, &seconds);
    compare(report, "memory per entry at 1 M", Unit::Bytes, &memory);
    Ok(())
}

fn filled(kinds: &[Kind], count: u8, data: &Data) -> Result<Vec<Servers>> {
    diagnostic::raise_open_files(4 * WATCHERS as u64);
    let start = |kind: &Kind| {
        let mut servers = Servers::start(*kind, count)?;
        servers.fill(data).context(kind.name())?;
        Ok(servers)
    };
    kinds.iter().map(start).collect()
}

/// Reports the figure of each server, and the ratio of ours to the best rival.
fn compare(report: Report, what: &str, unit: Unit, figures: &[(Kind, f64)]) {
    let (mut ours, mut best) = (f64::NAN, f64::INFINITY);
    for &(kind, figure) in figures {
        match kind {
            Kind::Ours => ours = figure,
            Kind::Etcd | Kind::Nats | Kind::Consul => best = best.min(figure),
            Kind::Valkey => {}
        }
        let report = if kind == Kind::Ours {
            report
        } else {
            report.on(kind.name())
        };
        report.add(what, unit, &[figure]);
    }
    let what = format!("{what}, relative to the best rival");
    report.add(what, Unit::Number, &[ours / best]);
}

/// Returns the median CPU time of an operation for each server that has it. Of several members, the client takes the
/// cheapest one, which is the leader.
fn time(mode: Mode, op: Op, all: &[Servers], data: &Data) -> Result<Vec<(Kind, f64)>> {
    let can_list =
        |it: &&Servers| it.kind != Kind::Valkey || ![Op::Prefix, Op::Listing].contains(&op);
    let able = all.iter().filter(can_list);
    let mut places =
        Vec::from_iter(able.flat_map(|it| it.members().map(move |at| (it, at, Vec::new()))));
    let mut rng = StdRng::seed_from_u64(7);
    for _ in 0..mode.pick(1, 3, 7) {
        for (servers, member, samples) in &mut places {
            let seconds = turn(op, (servers, *member), data, &mut rng);
            samples.push(seconds.with_context(|| format!("{op:?} of {}", servers.kind.name()))?);
        }
    }
    let of_kinds = places.chunk_by_mut(|a, b| a.0.kind == b.0.kind);
    Ok(Vec::from_iter(of_kinds.map(|members| {
        let kind = members[0].0.kind;
        let medians = members.iter_mut().map(|(.., samples)| {
            samples.sort_by(f64::total_cmp);
            percentile(samples, 50)
        });
        (kind, medians.fold(f64::INFINITY, f64::min))
    })))
}

/// Returns the CPU time of one operation.
fn turn(
    op: Op,
    (servers, member): (&Servers, usize),
    data: &Data,
    rng: &mut StdRng,
) -> Result<f64> {
    let connect = |count| {
        (0..count)
            .map(|_| servers.connect(member))
            .collect::<Result<Vec<_>>>()
    };
    let mut clients = connect(if op == Op::PutTogether { CLIENTS } else { 1 })?;
    let mut watchers = connect(if op == Op::PutWatched { WATCHERS } else { 0 })?;
    watchers
        .iter_mut()
        .try_for_each(|it| it.watch(data.key(0)))?;
    // The first read in order sorts the keys.
    perform(op, &mut *clients[0], &mut watchers, data, rng)?;
    sleep(SETTLING);
    let (start, before) = (now(), servers.cpu_seconds()?);
    let count = thread::scope(|scope| {
        let threads = Vec::from_iter(clients.iter_mut().map(|client| {
            let (mut rng, mut watchers) = (
                StdRng::seed_from_u64(rng.random()),
                std::mem::take(&mut watchers),
            );
            scope.spawn(move || {
                let mut count = 0.0;
                while count < 5.0 || start.elapsed() < TURN {
                    perform(op, &mut **client, &mut watchers, data, &mut rng)?;
                    count += 1.0;
                }
                // Closing the watches is no part of the operation.
                anyhow::Ok((count, watchers))
            })
        }));
        let results = threads
            .into_iter()
            .map(|it| it.join().expect("it does not panic"));
        results.collect::<Result<Vec<_>>>()
    })?;
    sleep(SETTLING);
    let idle = servers.idle_share * start.elapsed().as_secs_f64();
    Ok((servers.cpu_seconds()? - before - idle) / count.iter().map(|it| it.0).sum::<f64>())
}

fn perform(
    op: Op,
    client: &mut dyn Client,
    watchers: &mut [Box<dyn Client>],
    data: &Data,
    rng: &mut StdRng,
) -> Result<()> {
    let key = data.random_key(rng);
    match op {
        Op::Get => anyhow::ensure!(client.get(key)? >= 16, "the value is short"),
        Op::Prefix => client.list(data::prefix_of_ten(key), 10)?,
        Op::Listing => client.list(data::prefix_of_thousand(key), 1_000)?,
        Op::Put | Op::PutTogether => client.put(&data::new_entry(64, rng))?,
        Op::PutLarge => client.put(&data::new_entry(16 << 10, rng))?,
        Op::Batch => client.put_all(&Vec::from_iter(
            (0..BATCH).map(|_| data::new_entry(64, rng)),
        ))?,
        Op::PutWatched => {
            let key = data.key(0);
            client.put(&(key.to_owned(), data::letters(64, rng)))?;
            watchers
                .iter_mut()
                .try_for_each(|it| it.await_change(key))?;
        }
    }
    Ok(())
}
