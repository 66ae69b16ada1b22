//! The features through the Rust library, on nodes in this process.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::SOON;
use networkdb::{Db, Key, Raw, Table, Watch};
use tokio::runtime::{Builder, Runtime};

use super::{Contender, GROUP, Op, PAGE, Shape, Subject, WATCHES, compare, key, new_group, prefix};
use crate::figure::Report;
use crate::load::cpu_time;
use crate::rows::Mode;

pub(crate) fn run(mode: Mode, report: Report) -> Result<()> {
    let runtime = runtime()?;
    let mut contenders = Vec::new();
    for shape in Shape::all(mode) {
        contenders.push(Contender {
            subject: Box::new(runtime.block_on(Library::start(&runtime, shape))?),
            shape,
            interface: "Rust",
            rival: None,
        });
    }
    compare(mode, report, &mut contenders)
}

/// Starts a runtime with one thread. With more, the CPU time would be that of the threads that wake each other.
pub(crate) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Starts a node, and fills a table.
pub(super) async fn filled(shape: Shape) -> Result<(Db, Table<Raw>)> {
    let db = Db::builder().start().await?;
    let table = db.network("bench").await?.table::<Raw>("table")?;
    let value = shape.value().into_bytes();
    for key in shape.keys() {
        table.put(&key, &value).await?;
    }
    Ok((db, table))
}

struct Library<'a> {
    runtime: &'a Runtime,
    shape: Shape,
    value: Vec<u8>,
    table: Table<Raw>,
    /// A table that a second node shares, and that node.
    shared: (Table<Raw>, Db),
    watches: Vec<Watch<Raw>>,
}

impl<'a> Library<'a> {
    async fn start(runtime: &'a Runtime, shape: Shape) -> Result<Self> {
        let (db, table) = filled(shape).await?;
        let shared = db.network("pair").await?.table("table")?;
        let peer = Db::builder().seeds([db.addr()]).start().await?;
        peer.network("pair").await?;
        Ok(Self {
            runtime,
            shape,
            value: shape.value().into_bytes(),
            table,
            shared: (shared, peer),
            watches: Vec::new(),
        })
    }

    async fn watch_key(&self, group: usize) -> Result<Watch<Raw>> {
        let mut watch = self.table.watch_key(Key::new(key(group, 0))?).await?;
        ensure!(existing(&mut watch).await? == 1);
        Ok(watch)
    }

    async fn write_or_watch(&mut self, op: Op, group: usize) -> Result<()> {
        let (table, value, first) = (&self.table, &self.value, key(group, 0));
        match op {
            Op::WatchKey => drop(self.watch_key(group).await?),
            Op::WatchPrefix => {
                let mut watch = table.watch(&prefix(group)).await?;
                ensure!(existing(&mut watch).await? == GROUP);
            }
            Op::PutExpiring => drop(
                table
                    .put_for(&first, value, Duration::from_secs(3_600))
                    .await?,
            ),
            Op::UpdateIf => {
                let read = table.get(&first)?.context("the entry")?;
                table.update_if(&read, value).await?;
            }
            Op::CreateAndDelete => {
                let key = key(new_group(group), 0);
                table.create(&key, value).await?;
                table.delete(&key).await?;
            }
            Op::DeletePrefix => {
                for member in 0..GROUP {
                    table.create(&key(new_group(group), member), value).await?;
                }
                for entry in table.prefix(&prefix(new_group(group))) {
                    table.delete(entry.key.as_str()).await?;
                }
            }
            Op::Confirmed => {
                self.shared
                    .0
                    .put(&first, value)
                    .await?
                    .seen_by(1, SOON)
                    .await?
            }
            Op::Notify => {
                table.put(&first, value).await?;
                self.watches[group].next().await.context("the event")?;
            }
            _ => drop(table.put(&first, value).await?),
        }
        Ok(())
    }
}

/// Reads the existing entries, and returns their number.
async fn existing(watch: &mut Watch<Raw>) -> Result<usize> {
    let mut count = 0;
    while watch.next_existing().await?.is_some() {
        count += 1;
    }
    Ok(count)
}

impl Subject for Library<'_> {
    fn prepare(&mut self, op: Op) -> Result<bool> {
        let watched = WATCHES.min(self.shape.entries / GROUP);
        let groups = (0..watched).filter(|_| op == Op::Notify);
        let watches = groups.map(|group| self.runtime.block_on(self.watch_key(group)));
        self.watches = watches.collect::<Result<_>>()?;
        // The row `synced` has lasting writes, and the row `ops` has batches.
        Ok(![Op::PutLasting, Op::Batch].contains(&op))
    }

    fn perform(&mut self, op: Op, group: usize) -> Result<()> {
        let table = &self.table;
        match op {
            Op::Get => ensure!(table.get(&key(group, 0))?.is_some()),
            Op::FirstPrefix | Op::Prefix => ensure!(table.prefix(&prefix(group)).count() == GROUP),
            Op::Page => ensure!(table.range(prefix(group).as_str()..).take(PAGE).count() == PAGE),
            Op::Count => ensure!(table.len() == self.shape.entries),
            Op::List => ensure!(table.iter().count() == self.shape.entries),
            _ => self.runtime.block_on(self.write_or_watch(op, group))?,
        }
        Ok(())
    }

    fn cpu_time(&self) -> Result<Duration> {
        Ok(cpu_time())
    }
}
