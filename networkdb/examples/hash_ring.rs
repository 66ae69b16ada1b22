//! Assigns keys to the live instances with a hash ring. `cargo run -p networkdb --example hash_ring`
//!
//! Each instance puts its tokens into a table when it is ready for work, and they end with its run. A key belongs to the
//! instance with the next token. So if an instance stops, only its own keys move. While the ring changes, two instances
//! can work on the same key for a moment. The work must tolerate that.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use networkdb::{Db, Mirror, NodeId, Result};
use sha2::{Digest as _, Sha256};

/// Tokens of each instance. More tokens spread the keys more evenly.
const TOKENS: usize = 64;

/// Returns a position on the ring. The hash must be the same in all versions of a program.
fn position(text: &str) -> String {
    let hash = Sha256::digest(text);
    hash[..8]
        .iter()
        .fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"))
}

/// Adds an instance to the ring, and returns its copy of the ring.
async fn join(db: &Db) -> Result<Mirror<()>> {
    let ring = db.table::<()>("ring").await?;
    for token in 0..TOKENS {
        ring.put(&position(&format!("{}/{token}", db.id())), &())
            .await?;
    }
    Ok(ring.mirror("").await?)
}

/// Returns the instance that has a key. Reads memory only, so it can be called for each request.
fn owner(ring: &Mirror<()>, key: &str) -> Option<NodeId> {
    let (tokens, from) = (ring.current(), position(key));
    let after = (
        std::ops::Bound::Included(from.as_str()),
        std::ops::Bound::Unbounded,
    );
    let next = tokens.range::<str, _>(after).chain(tokens.iter()).next();
    next.map(|(_, token)| token.owner.clone())
}

/// Waits until the ring has a number of instances, and returns the owners of twelve keys.
async fn owners(ring: &mut Mirror<()>, instances: usize) -> Result<Vec<NodeId>> {
    while ring.current().len() != instances * TOKENS {
        ring.changed().await?;
    }
    let owners = Vec::from_iter((0..12).filter_map(|key| owner(ring, &format!("user{key}"))));
    let names = Vec::from_iter(owners.iter().map(NodeId::as_str));
    println!("{instances} instances: {}", names.join(" "));
    Ok(owners)
}

#[tokio::main]
async fn main() -> Result<()> {
    let a = Db::builder().node_id("a").start().await?;
    let b = Db::builder().node_id("b").seeds([a.addr()]).start().await?;
    let c = Db::builder().node_id("c").seeds([a.addr()]).start().await?;
    let mut ring = join(&a).await?;
    join(&b).await?;
    join(&c).await?;
    let before = owners(&mut ring, 3).await?;

    b.close().await;
    let after = owners(&mut ring, 2).await?;
    assert!(
        before
            .iter()
            .zip(&after)
            .all(|(old, new)| old == new || old == b.id())
    );
    Ok(())
}
