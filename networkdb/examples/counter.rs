//! Counts the requests of all instances. `cargo run -p networkdb --example counter`
//!
//! Each instance writes only a key of its own, and a reader adds all of them. One shared key would lose counts, also with
//! `update_if`, because two nodes can change it at the same time.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::time::Duration;

use networkdb::{BoxError, Db, ReadError, Table, TableOptions, Written};

struct Counter {
    counts: Table<u64>,
    /// The key of this instance. Without a configured id, each start has a new one.
    key: String,
    own: u64,
}

impl Counter {
    async fn new(db: &Db) -> Result<Self, BoxError> {
        // The count of an instance remains when it stops.
        let options = TableOptions::default().cluster_owned();
        Ok(Self {
            counts: db.network("app").await?.table_with("requests", options)?,
            key: db.id().to_string(),
            own: 0,
        })
    }

    async fn add(&mut self, count: u64) -> Result<Written, BoxError> {
        self.own += count;
        Ok(self.counts.put(&self.key, &self.own).await?)
    }

    fn total(&self) -> Result<u64, ReadError> {
        self.counts.try_iter().map(|entry| Ok(entry?.value)).sum()
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let first = Db::builder().start().await?;
    let second = Db::builder().seeds([first.addr()]).start().await?;
    let (mut here, mut there) = (Counter::new(&first).await?, Counter::new(&second).await?);

    for _ in 0..100 {
        here.add(1).await?;
        there.add(1).await?;
    }
    let last = there.add(1).await?;
    last.seen_by(1, Duration::from_secs(10)).await?;
    println!("requests: {}", here.total()?);
    assert_eq!(here.total()?, 201);
    Ok(())
}
