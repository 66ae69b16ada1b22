//! Concurrent changes of a service in clusters in memory.

use std::time::Duration;

use anyhow::Result;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::{ServiceDefinition, parse_ports, ports_text};
use libnetwork::store::{CLUSTER, Definitions, Run, VipRequest};
use networkdb::test::Cluster;
use networkdb::{Db, Raw, TableName, TableOptions};
use tokio::time::sleep;

const SETTLED: Duration = Duration::from_secs(60);

async fn open(db: &Db) -> Result<Definitions> {
    let definitions = Definitions::open(&db.clone().into_node()).await?;
    tokio::spawn(definitions.clone().maintain());
    definitions.network_store.all().await?;
    Ok(definitions)
}

async fn create(host: &Definitions, ports: &str, is_from_labels: bool) -> Result<()> {
    let app = host.network_store.get("app").await?;
    let mut pay = ServiceDefinition::new(app.id(), "pay".to_owned().try_into()?);
    pay.ports.plain = parse_ports(ports)?;
    pay.is_from_labels = is_from_labels;
    host.service_store.create(&pay, VipRequest::Any).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn command_wins_over_a_label_and_yields_to_a_later_one_of_an_old_agent() -> Result<()> {
    for (seed, commander) in [(1, 0), (2, 1), (3, 0), (4, 1)] {
        let cluster = Cluster::new(seed);
        let dbs = [
            cluster.start_agent("a").await,
            cluster.start_agent("b").await,
        ];
        let hosts = [open(&dbs[0]).await?, open(&dbs[1]).await?];
        let app = NetworkDraft::new("app".to_owned().try_into()?, None, None);
        hosts[0].network_store.create(&app, Run::Real).await?;
        cluster.cut("a", "b");
        sleep(SETTLED).await;
        create(&hosts[commander], "8200:80", false).await?;
        create(&hosts[1 - commander], "9000:80", true).await?;
        cluster.heal("a", "b");
        sleep(SETTLED).await;
        for host in &hosts {
            let pay = host.service_store.get("app", "pay").await?;
            assert_eq!(
                (ports_text(&pay.ports.plain).as_str(), pay.is_from_labels),
                ("8200:80/tcp", false)
            );
        }
        let table =
            TableName::with_options("services", TableOptions::default().stored().cluster_owned())?;
        let records = dbs[0]
            .clone()
            .into_node()
            .typed_table::<Raw>(&CLUSTER.parse()?, &table);
        let mut pay = hosts[0].service_store.get("app", "pay").await?;
        pay.ports.plain.clear();
        records.put(&pay.key(), &pay.encode()).await?;
        sleep(SETTLED).await;
        let merged = hosts[1].service_store.get("app", "pay").await?;
        assert_eq!(merged.ports.plain, []);
        records.delete(&pay.key()).await?;
        sleep(SETTLED).await;
        assert_eq!(hosts[1].service_store.all().await?, []);
    }
    Ok(())
}
