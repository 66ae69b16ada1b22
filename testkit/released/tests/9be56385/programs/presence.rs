//! The online users of all instances of a chat server. `cargo run -p networkdb --example presence`

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use networkdb::{BoxError, Change, Db, Table, Watch};

/// Reports the state of each user. Ends when the first one is offline.
async fn report(mut users: Watch<String>) {
    while let Some(change) = users.next().await {
        match change {
            Change::Put(user) => println!("{} is {}", user.key, user.value),
            Change::Removed { key, reason, .. } => {
                println!("{key} is offline: {reason:?}");
                return;
            }
            _ => {}
        }
    }
}

async fn join(server: &Db) -> Result<Table<String>, BoxError> {
    Ok(server.network("chat").await?.table("online")?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let first = Db::builder().start().await?;
    let second = Db::builder().seeds([first.addr()]).start().await?;
    let (here, there) = (join(&first).await?, join(&second).await?);

    let reporting = tokio::spawn(report(here.watch("").await?));
    here.put("alice", &"writing".to_owned()).await?;
    there.put("bob", &"idle".to_owned()).await?;

    // The users of a server are offline when it stops. The same happens some seconds after a crash.
    while here.get("bob")?.is_none() {
        tokio::task::yield_now().await;
    }
    second.close().await;
    reporting.await?;
    Ok(())
}
