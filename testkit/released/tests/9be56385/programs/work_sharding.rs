//! Shares work among all live instances. `cargo run -p networkdb --example work_sharding`
//!
//! Every instance computes the same assignment from the list of members, so they need no coordinator. While the list changes,
//! two instances can work on the same shard for a moment. The work must tolerate that.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::time::Duration;

use networkdb::{BoxError, Db, Network};

const SHARDS: usize = 12;

/// Returns the shards that an instance has to work on.
fn shards_of(db: &Db, network: &Network) -> Vec<usize> {
    let members = network.members();
    let mine = |shard: &usize| members.get(shard % members.len().max(1)) == Some(db.id());
    (0..SHARDS).filter(mine).collect()
}

/// Waits until all instances know each other. A real one would work on its shards and look at the list before each of them.
async fn show(instances: &[(Db, Network)]) {
    let is_settled = |(_, network): &(Db, Network)| network.members().len() == instances.len();
    while !instances.iter().all(is_settled) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    println!("{} instances:", instances.len());
    for (db, network) in instances {
        println!("  {} works on {:?}", db.id(), shards_of(db, network));
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut instances: Vec<(Db, Network)> = Vec::new();
    for id in ["a", "b", "c"] {
        let seeds = instances.first().map(|(db, _)| db.addr());
        let db = Db::builder().node_id(id).seeds(seeds).start().await?;
        let network = db.network("workers").await?;
        instances.push((db, network));
    }
    show(&instances).await;

    let (stopped, _) = instances.remove(1);
    stopped.close().await;
    show(&instances).await;
    Ok(())
}
