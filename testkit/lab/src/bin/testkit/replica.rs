//! A service that embeds a node, for the test of rolling deployments.

use std::net::SocketAddr;

use anyhow::Result;
use networkdb::{Db, Raw, WriteError};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Address of the gossip sockets.
    bind: SocketAddr,
    /// Name of the seeds.
    seeds: String,
}

/// Runs a node with a diagnostic server. It creates a default at its start, and writes twice more after SIGTERM.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: Args) -> Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let settings = Db::builder().bind(args.bind).seeds([args.seeds]);
    let db = settings.start().await?;
    let server = diagnostic::serve(&db, 0).await?;
    crate::say(&format!(
        "diagnostic server listening on {}",
        server.local_addr()
    ))?;
    let table = db.lasting_table::<Raw>("t").await?;
    match table.create("flag", b"default").await {
        Ok(_) | Err(WriteError::Exists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    terminated.recv().await;
    table.put(&format!("small-{}", args.bind), b"v").await?;
    table
        .put(&format!("large-{}", args.bind), &[0; 2_000])
        .await?;
    Ok(db.try_close().await?)
}
