//! CPU time of each feature of the database through each interface, next to etcd and chitchat.
//!
//! A *subject* is one interface with one filled table. All subjects take turns at each operation, so that a slow minute of
//! the machine affects them alike. Each operation goes to a random group of ten keys, and its result is checked.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each interface has only some of the operations"
)]

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::e2e::process::now;

use crate::figure::{Report, Unit, percentile};
use crate::load::Load;
use crate::rows::Mode;

mod etcd;
mod http;
mod library;
mod mirrors;
mod servers;
mod shell;

pub(crate) use library::run as library;
#[cfg(feature = "peers")]
pub(crate) use library::runtime;
pub(crate) use mirrors::run as mirrors;
pub(crate) use servers::run as interfaces;

/// Keys that share a prefix.
pub(crate) const GROUP: usize = 10;
/// Entries of a page.
pub(crate) const PAGE: usize = 1_000;
/// Writes of a batch.
const BATCH: usize = 100;
/// Watches that are open during [`Op::Notify`].
pub(crate) const WATCHES: usize = 1_000;
/// Time for which a subject repeats an operation in one turn.
const TURN: Duration = Duration::from_millis(40);

/// An operation that is timed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Op {
    /// The first read of a prefix. It is done once.
    FirstPrefix,
    Get,
    Prefix,
    Page,
    Count,
    /// Reads the whole table.
    List,
    /// Opens a watch of one key, and reads its entry.
    WatchKey,
    WatchPrefix,
    Put,
    PutExpiring,
    PutLasting,
    /// Reads an entry, and replaces it if it has not changed.
    UpdateIf,
    Batch,
    CreateAndDelete,
    /// Writes a group in one batch, and deletes it by its prefix.
    DeletePrefix,
    /// Writes an entry, and waits until a second node has it.
    Confirmed,
    /// Writes the key of one of [`WATCHES`] watches, and reads the event.
    Notify,
}

/// The operations in the order in which they run.
const OPS: [(Op, &str); 17] = [
    (Op::FirstPrefix, "first prefix"),
    (Op::Get, "get"),
    (Op::Prefix, "prefix of 10"),
    (Op::Page, "page of 1000"),
    (Op::Count, "count"),
    (Op::List, "list, per entry"),
    (Op::WatchKey, "open watch of a key"),
    (Op::WatchPrefix, "open watch of 10"),
    (Op::Put, "put"),
    (Op::PutExpiring, "put that expires"),
    (Op::PutLasting, "lasting put"),
    (Op::UpdateIf, "get and conditional put"),
    (Op::Batch, "batch of 100"),
    (Op::CreateAndDelete, "create and delete"),
    (Op::DeletePrefix, "create and delete 10"),
    (Op::Confirmed, "put that a peer confirms"),
    (Op::Notify, "put to 1 of 1000 watches"),
];

/// The operations whose time must not grow with the table.
const FLAT_OPS: [Op; 4] = [Op::Prefix, Op::Page, Op::List, Op::WatchKey];

/// The size of a table.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Shape {
    name: &'static str,
    pub(crate) entries: usize,
    pub(crate) value_bytes: usize,
}

impl Shape {
    /// Returns a small table, a large one, and one with large values.
    pub(crate) fn all(mode: Mode) -> [Self; 3] {
        let small = mode.pick(2_000, 10_000, 10_000);
        let large = mode.pick(3_000, 1_000_000, 1_000_000);
        [
            ("10 k", small, 64),
            ("1 M", large, 64),
            ("10 k of 16 KB", small, mode.pick(128, 16 << 10, 16 << 10)),
        ]
        .map(|(name, entries, value_bytes)| Self {
            name,
            entries,
            value_bytes,
        })
    }

    pub(crate) fn keys(self) -> impl Iterator<Item = String> {
        (0..self.entries).map(|number| key(number / GROUP, number % GROUP))
    }

    /// Returns a value of letters and digits, which every interface takes as it is.
    pub(crate) fn value(self) -> String {
        let mut load = Load::new(1);
        let letters = std::iter::repeat_with(|| String::from(load.key()).into_bytes()).flatten();
        letters.take(self.value_bytes).map(char::from).collect()
    }
}

pub(crate) fn prefix(group: usize) -> String {
    format!("service/{group:07}/")
}

/// Returns a key of 25 bytes.
pub(crate) fn key(group: usize, member: usize) -> String {
    format!("service/{group:07}/replica-{member}")
}

/// Returns a group that the filled table lacks.
pub(crate) fn new_group(group: usize) -> usize {
    group + 5_000_000
}

/// One interface with one filled table.
pub(crate) trait Subject {
    /// Makes ready for an operation, and ends what the one before needed. Returns false if the interface lacks it.
    fn prepare(&mut self, op: Op) -> Result<bool>;

    /// Performs an operation on a group, and checks its result.
    fn perform(&mut self, op: Op, group: usize) -> Result<()>;

    /// Returns the CPU time of the processes that do the work.
    fn cpu_time(&self) -> Result<Duration>;
}

/// A subject with its names.
pub(crate) struct Contender<'a> {
    pub(crate) subject: Box<dyn Subject + 'a>,
    pub(crate) shape: Shape,
    /// The name of our interface, also for the rival of that interface.
    pub(crate) interface: &'static str,
    pub(crate) rival: Option<&'static str>,
}

/// The median seconds of an operation.
#[derive(Clone, Copy, Debug)]
struct Timed {
    op: Op,
    shape: Shape,
    interface: &'static str,
    is_rival: bool,
    seconds: f64,
}

impl Contender<'_> {
    /// Returns the seconds of one operation.
    fn turn(&mut self, op: Op, load: &mut Load) -> Result<f64> {
        // A page and a batch begin at the group.
        let groups = match op {
            Op::Notify => WATCHES.min(self.shape.entries / GROUP),
            Op::Page | Op::Batch => (self.shape.entries - PAGE) / GROUP,
            _ => self.shape.entries / GROUP,
        };
        let (start, before, mut count) = (now(), self.subject.cpu_time()?, 0);
        while count == 0 || op != Op::FirstPrefix && start.elapsed() < TURN {
            self.subject.perform(op, load.below(groups))?;
            count += if op == Op::List {
                self.shape.entries
            } else {
                1
            };
        }
        Ok((self.subject.cpu_time()? - before).as_secs_f64() / count as f64)
    }
}

/// Times all operations, and reports them with their ratios.
pub(crate) fn compare(mode: Mode, report: Report, contenders: &mut [Contender<'_>]) -> Result<()> {
    let (mut load, mut all) = (Load::new(5), Vec::new());
    for (op, name) in OPS {
        let mut able = Vec::new();
        for it in contenders.iter_mut() {
            let what = format!("{name}, {}, {}", it.shape.name, it.interface);
            if it.subject.prepare(op).context(what.clone())? {
                able.push((it, what, Vec::new()));
            }
        }
        let rounds = match op {
            Op::FirstPrefix => 1,
            Op::List => mode.pick(1, 1, 3),
            _ => mode.pick(1, 5, 15),
        };
        for _ in 0..rounds {
            for (it, what, samples) in &mut able {
                let context = format!("{what} {}", it.rival.unwrap_or_default());
                samples.push(it.turn(op, &mut load).context(context)?);
            }
        }
        for (it, what, mut samples) in able {
            let report = it.rival.map_or(report, |rival| report.on(rival));
            report.add(what, Unit::Seconds, &samples);
            samples.sort_by(f64::total_cmp);
            all.push(Timed {
                op,
                shape: it.shape,
                interface: it.interface,
                is_rival: it.rival.is_some(),
                seconds: percentile(&samples, 50),
            });
        }
    }
    report_ratios(report, Shape::all(mode), &all);
    Ok(())
}

/// Reports, for each of our interfaces, how times grow with the table, and the worst ratio to the rival with small values.
fn report_ratios(report: Report, [small, large, _]: [Shape; 3], all: &[Timed]) {
    let seconds = |like: Timed| {
        let key = |it: &Timed| (it.op, it.shape, it.interface, it.is_rival);
        all.iter()
            .find(|it| key(it) == key(&like))
            .map(|it| it.seconds)
    };
    let ours = || all.iter().filter(|it| !it.is_rival);
    for it in ours().filter(|it| it.shape == large && FLAT_OPS.contains(&it.op)) {
        let name = OPS
            .iter()
            .find(|(op, _)| *op == it.op)
            .map_or("", |it| it.1);
        let what = format!("{name}, 1 M relative to 10 k, {}", it.interface);
        let growth = seconds(Timed {
            shape: small,
            ..*it
        })
        .map(|small| it.seconds / small);
        growth
            .into_iter()
            .for_each(|it| report.add(&what, Unit::Number, &[it]));
    }
    let mut worst = BTreeMap::new();
    // No rival sorts its keys at the first read.
    for it in ours().filter(|it| [small, large].contains(&it.shape) && it.op != Op::FirstPrefix) {
        // etcd has one interface for HTTP.
        let interface = if it.interface == "table" {
            "table"
        } else {
            "/v1"
        };
        if let Some(rival) = seconds(Timed {
            is_rival: true,
            interface,
            ..*it
        }) {
            let ratio: &mut f64 = worst.entry(it.interface).or_default();
            *ratio = ratio.max(it.seconds / rival);
        }
    }
    for (interface, ratio) in worst {
        report.add(
            format!("worst ratio to etcd, {interface}"),
            Unit::Number,
            &[ratio],
        );
    }
}
