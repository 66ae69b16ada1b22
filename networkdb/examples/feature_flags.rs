//! Feature flags that every instance reads locally. `cargo run -p networkdb --example feature_flags`

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use networkdb::{Db, Mirror};
use serde::{Deserialize, Serialize};

/// Share of the users that have a feature.
#[derive(Debug, Deserialize, Serialize)]
struct Rollout {
    percent: u64,
}

struct Flags(Mirror<Rollout>);

impl Flags {
    /// Returns true if a feature is on for a user. Reads memory only, so it can be called for each request.
    fn is_on(&self, feature: &str, user: u64) -> bool {
        let rollout = self.0.get(feature).map_or(0, |flag| flag.value.percent);
        user % 100 < rollout
    }
}

#[tokio::main]
async fn main() -> networkdb::Result<()> {
    let admin = Db::builder().start().await?;
    // The flags remain when the instance that has set them stops.
    let settings = admin.lasting_table::<Rollout>("flags").await?;
    settings.put("dark-mode", &Rollout { percent: 10 }).await?;

    let shop = Db::builder().seeds([admin.addr()]).start().await?;
    let flags = shop.table::<Rollout>("flags").await?;
    let mut flags = Flags(flags.mirror("").await?);
    println!("user 42 has dark mode: {}", flags.is_on("dark-mode", 42));

    settings.put("dark-mode", &Rollout { percent: 50 }).await?;
    flags.0.changed().await?;
    println!("and after the change: {}", flags.is_on("dark-mode", 42));
    Ok(())
}
