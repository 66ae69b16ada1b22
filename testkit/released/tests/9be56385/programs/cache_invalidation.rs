//! Caches that forget what another instance has changed. `cargo run -p networkdb --example cache_invalidation`

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use networkdb::{BoxError, Change, Db, Table};

/// Notices are only needed while they spread.
const NOTICE_TTL: Duration = Duration::from_secs(60);

/// A cache in front of a slow database, which is not part of this example.
struct Cache {
    rows: Arc<Mutex<BTreeMap<String, String>>>,
    /// One entry for each row that was changed lately.
    changed: Table<()>,
}

impl Cache {
    async fn start(db: &Db) -> Result<Self, BoxError> {
        let changed = db.network("app").await?.table("changed-rows")?;
        let rows = Arc::new(Mutex::new(BTreeMap::new()));
        let (mut notices, cached) = (changed.watch("").await?, Arc::clone(&rows));
        tokio::spawn(async move {
            while let Some(notice) = notices.next().await {
                if let Change::Put(row) = notice {
                    cached.lock().expect("no panic").remove(row.key.as_str());
                }
            }
        });
        Ok(Self { rows, changed })
    }

    fn get(&self, row: &str) -> Option<String> {
        self.rows.lock().expect("no panic").get(row).cloned()
    }

    fn insert(&self, row: &str, value: &str) {
        let mut rows = self.rows.lock().expect("no panic");
        rows.insert(row.to_owned(), value.to_owned());
    }

    /// Removes a row from the caches of all instances. Call this after a change of the database.
    async fn invalidate(&self, row: &str) -> Result<(), BoxError> {
        self.changed.put_for(row, &(), NOTICE_TTL).await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let first = Db::builder().start().await?;
    let second = Db::builder().seeds([first.addr()]).start().await?;
    let (here, there) = (Cache::start(&first).await?, Cache::start(&second).await?);

    there.insert("user/7", "Alice");
    println!("cached: {:?}", there.get("user/7"));
    here.invalidate("user/7").await?;
    while there.get("user/7").is_some() {
        tokio::task::yield_now().await;
    }
    println!("after the change: {:?}", there.get("user/7"));
    Ok(())
}
