//! The server of Docker's end-to-end test service: a diagnostic server with additional paths.
//!
//! | path | parameters | answer |
//! |---|---|---|
//! | `/myip` | | the advertised address |
//! | `/watchtable` | `tname` | `OK`; starts to watch the tables of that name in all networks |
//! | `/watchedtableentries` | `tname` | the entries that the watch has received |
//!
//! All three answer with text, even to requests for JSON. The program `networkdb-test` contains this server and the client
//! that tests a cluster of them.

mod watched;

use std::sync::Arc;

use diagnostic::{Extras, Failure, Params, Reply, Route};
use networkdb::TableName;
use networkdb::internal::Node;
use networkdb::internal::node::WatchFilter;

use self::watched::Watched;

/// Returns the paths for a node.
#[must_use]
pub fn extras(db: &Node) -> Extras {
    let ip = db.advertised_addr().ip().to_canonical();
    let my_ip = move |_| std::future::ready(Ok(Reply::text(format!("{ip}\n"))));

    let watched = Arc::new(Watched::default());
    let (of_watch, db) = (Arc::clone(&watched), db.clone());
    let watch = move |params| watch(Arc::clone(&of_watch), db.clone(), params);
    let watch = Route::new("/watchtable", watch).requires("tname=table_name");

    let entries = move |params| std::future::ready(entries(&watched, &params));
    let entries = Route::new("/watchedtableentries", entries).requires("tname=table_name");
    Extras::default()
        .with_route(Route::new("/myip", my_ip).text_only())
        .with_route(watch.text_only().changes())
        .with_route(entries.text_only())
}

/// Starts to watch a table, unless it is watched already. Ignores the parameter for the network, as Docker's server does.
async fn watch(watched: Arc<Watched>, db: Node, params: Params) -> Result<Reply, Failure> {
    let table: TableName = params.name("tname")?;
    let started = Ok(Reply::text("OK\n"));
    let Some(entries) = watched.add(&table)? else {
        return started;
    };
    let filter = WatchFilter {
        table: Some(table),
        ..WatchFilter::default()
    };
    let watch = db.watch(filter).await;
    let mut watch = watch.map_err(|closed| Failure::new(closed.to_string()))?;
    tokio::spawn(async move {
        while let Some(event) = watch.next().await {
            entries.apply(event);
        }
    });
    started
}

fn entries(watched: &Watched, params: &Params) -> Result<Reply, Failure> {
    let table = params.text("tname")?;
    Ok(Reply::text(match watched.get(table) {
        Some(entries) => entries.listing(),
        None => format!("Table {table} not watched\n").into_bytes(),
    }))
}
