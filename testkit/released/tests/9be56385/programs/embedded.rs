//! A node with the diagnostic server on port 2000, until Ctrl-C. `cargo run -p diagnostic --example embedded [PORT]`

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use networkdb::{BoxError, Db};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let port = std::env::args().nth(1).map_or(Ok(2000), |it| it.parse())?;
    let db = Db::builder().node_id("embedded").start().await?;
    let flags = db.network("app").await?.table::<bool>("flags")?;
    flags.put("dark-mode", &true).await?;

    let server = diagnostic::serve(&db, port).await?;
    let addr = server.local_addr();
    println!("curl '{addr}/gettable?nid=app&tname=flags&unsafe'");
    println!("curl {addr}/metrics");
    println!("Open http://{addr}/ui, or press Ctrl-C to stop.");

    tokio::signal::ctrl_c().await?;
    server.stop().await;
    db.close().await;
    Ok(())
}
