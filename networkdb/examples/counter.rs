//! Counts the requests of all instances. `cargo run -p networkdb --example counter`
//!
//! Each instance writes only a key of its own, and a reader adds all of them. One shared key would lose counts, also with
//! `update_if`, because two nodes can change it at the same time.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::time::Duration;

use networkdb::{BoxError, Db, ReadError, Table, Written};

/// Longest wait until the other instance has a write.
const WAIT: Duration = Duration::from_secs(10);

struct Counter {
    counts: Table<u64>,
    /// The key of this instance, which only it writes.
    key: String,
    own: u64,
}

impl Counter {
    async fn new(db: &Db) -> Result<Self, BoxError> {
        // The count of an instance remains when it stops.
        let counts = db.network("app").await?.lasting_table("requests")?;
        let key = db.id().to_string();
        // With a configured id or a state directory, an instance continues the count of its last run.
        let own = counts.get(&key)?.map_or(0, |entry| entry.value);
        Ok(Self { counts, key, own })
    }

    async fn add(&mut self, count: u64) -> Result<Written, BoxError> {
        let written = self.counts.put(&self.key, &(self.own + count)).await?;
        self.own += count;
        Ok(written)
    }

    fn total(&self) -> Result<u64, ReadError> {
        self.counts.try_iter().map(|entry| Ok(entry?.value)).sum()
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let first = Db::builder().start().await?;
    let builder = Db::builder().node_id("second").seeds([first.addr()]);
    let second = builder.clone().start().await?;
    let (mut here, mut there) = (Counter::new(&first).await?, Counter::new(&second).await?);

    for _ in 0..100 {
        here.add(1).await?;
        there.add(1).await?;
    }
    there.add(1).await?.seen_by(1, WAIT).await?;
    second.close().await;

    let mut restarted = Counter::new(&builder.start().await?).await?;
    restarted.add(1).await?.seen_by(1, WAIT).await?;
    println!("requests: {}", here.total()?);
    assert_eq!(here.total()?, 202);
    Ok(())
}
