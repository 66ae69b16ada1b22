//! A service registry: live instances by service, and a leader hint. `cargo run -p networkdb --example registry`
//!
//! Instances need no heartbeat. The entries of an instance are removed on all others when it stops or fails.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::net::SocketAddr;
use std::sync::Arc;

use networkdb::{BoxError, Db, Entry, Mirror, Network, Table, WriteError};
use serde::{Deserialize, Serialize};

#[derive(Debug, Deserialize, Serialize)]
struct Instance {
    addr: SocketAddr,
    version: String,
}

struct Registry {
    db: Db,
    network: Network,
    services: Table<Instance>,
    live: Mirror<Instance>,
}

impl Registry {
    async fn join(seeds: &[SocketAddr]) -> Result<Self, BoxError> {
        let db = Db::builder().seeds(seeds).start().await?;
        let network = db.network("registry").await?;
        let services = network.table("services")?;
        Ok(Self {
            live: services.mirror("").await?,
            db,
            network,
            services,
        })
    }

    async fn offer(&self, service: &str, instance: &Instance) -> Result<(), WriteError> {
        let key = format!("{service}/{}", self.db.id());
        self.services.put(&key, instance).await.map(drop)
    }

    fn instances(&self, service: &str) -> Vec<Arc<Entry<Instance>>> {
        self.live.prefix(&format!("{service}/"))
    }

    fn is_leader(&self) -> bool {
        self.network.leader_hint().as_ref() == Some(self.db.id())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let first = Registry::join(&[]).await?;
    let second = Registry::join(&[first.db.addr()]).await?;
    for (registry, port) in [(&first, 8001), (&second, 8002)] {
        let instance = Instance {
            addr: ([127, 0, 0, 1], port).into(),
            version: "1.0".to_owned(),
        };
        registry.offer("shop", &instance).await?;
    }

    let mut third = Registry::join(&[first.db.addr()]).await?;
    for instance in third.instances("shop") {
        let Instance { addr, version } = &instance.value;
        println!("shop {version} runs at {addr}");
    }
    println!("the new instance is the leader: {}", third.is_leader());

    second.db.close().await;
    while third.instances("shop").len() > 1 {
        third.live.changed().await?;
    }
    println!("one of them has stopped, the other remains");
    Ok(())
}
