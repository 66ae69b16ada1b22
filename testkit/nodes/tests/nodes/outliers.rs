//! One node's wrong clock or old backup decides nothing for the others.

use std::time::Duration;

use networkdb::internal::{Config, NodeConfig};
use networkdb::test::{Cluster, eventually};
use networkdb::{Db, Result, Table};
use tokio::time::sleep;

const SECONDS: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3_600);
const YEAR: i64 = 400 * 24 * 3_600;

fn value(table: &Table<u32>, key: &str) -> Option<u32> {
    table.get(key).expect("a number").map(|it| it.value)
}

async fn lasting(db: Db) -> Result<Table<u32>> {
    db.lasting_table("t").await
}

#[tokio::test(start_paused = true)]
async fn later_write_wins_after_a_node_has_had_a_wrong_clock() -> Result<()> {
    let cluster = Cluster::new(1);
    let a = lasting(cluster.start_agent("a").await).await?;
    let _b = lasting(cluster.start_agent("b").await).await?;
    cluster.reserve("c");
    cluster.set_clock_error("c", YEAR);
    let c = lasting(cluster.start_agent("c").await).await?;
    c.put("spoilt", &1).await?.seen_by_all(SECONDS).await?;
    a.put("spoilt", &2).await?;
    sleep(SECONDS).await;
    assert_eq!(value(&c, "spoilt"), Some(2));

    // Each node writes while the others are off.
    for name in ["a", "b", "c"] {
        cluster.crash(name).await;
    }
    cluster.set_clock_error("c", 0);
    for (name, number) in [("c", 1), ("a", 2), ("b", 3)] {
        sleep(SECONDS).await;
        lasting(cluster.restart(name).await)
            .await?
            .put("k", &number)
            .await?;
        cluster.crash(name).await;
    }
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        nodes.push(cluster.restart(name).await);
    }
    sleep(SECONDS).await;
    for db in nodes {
        assert_eq!(value(&lasting(db).await?, "k"), Some(3));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn no_write_is_refused_as_forgotten_after_the_tombstones_of_a_wrong_clock_have_gone()
-> Result<()> {
    for confirm_from in [1, usize::MAX] {
        let cluster = Cluster::new(1);
        let mut tables = Vec::new();
        for name in ["a", "b", "c"] {
            let protocol = Config {
                reap_interval: 3 * SECONDS,
                stored_reap_interval: 3 * SECONDS,
                confirm_from,
                ..Config::lan()
            };
            let config = NodeConfig {
                protocol,
                ..NodeConfig::default()
            };
            tables.push(lasting(cluster.start_node(name, config).await?.into()).await?);
        }
        // This node leads the release of tombstones.
        cluster.set_clock_error("a", YEAR);
        sleep(SECONDS).await;
        for table in &tables {
            table.put("k", &1).await?.seen_by_all(SECONDS).await?;
        }
        tables[0].delete("k").await?;
        sleep(6 * SECONDS).await;
        cluster.set_clock_error("a", 0);
        sleep(SECONDS).await;
        for (table, key) in tables.iter().zip(["a", "b", "c"]) {
            table.put(key, &1).await?;
        }
        sleep(SECONDS).await;
        assert!(tables.iter().all(|it| it.len() == 3), "{confirm_from}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn restart_with_a_wrong_clock_changes_no_time_to_live() -> Result<()> {
    for error in [YEAR, 1_800, -YEAR] {
        let cluster = Cluster::new(1);
        let a = lasting(cluster.start_agent("a").await).await?;
        let _b = lasting(cluster.start_agent("b").await).await?;
        let c = cluster.start_agent("c").await.table::<u32>("t").await?;
        a.put_for("lasting", &1, HOUR).await?;
        c.put_for("owned", &1, HOUR).await?;
        sleep(SECONDS).await;
        let b = lasting(cluster.restart("b").await).await?;
        cluster.crash("c").await;
        sleep(HOUR / 6).await;
        cluster.set_clock_error("c", error);
        let c = lasting(cluster.restart("c").await).await?;
        sleep(HOUR * 5 / 6 - 2 * SECONDS).await;
        assert_eq!([&a, &b, &c].map(Table::len), [2; 3], "{error}");
        sleep(2 * SECONDS).await;
        assert_eq!([&a, &b].map(Table::len), [0; 2], "{error}");
        assert_eq!(value(&c, "lasting"), None, "{error}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn backup_from_before_a_detach_overwrites_nothing() -> Result<()> {
    let cluster = Cluster::new(1);
    let a = cluster.start_agent("a").await;
    let theirs = cluster.start_agent("b").await.table::<u32>("t").await?;
    let table = a.table::<u32>("t").await?;
    for key in ["k", "deleted", "ended"] {
        table.put(key, &1).await?;
    }
    let backup = cluster.disk("a");
    table.delete("deleted").await?;
    eventually(|| theirs.len() == 2).await;
    a.network("default").await?.leave().await?;
    a.table::<u32>("t")
        .await?
        .put("k", &2)
        .await?
        .seen_by_all(SECONDS)
        .await?;

    let ours = cluster.restore("a", backup).await.table::<u32>("t").await?;
    sleep(SECONDS).await;
    for table in [ours, theirs] {
        assert_eq!((table.len(), value(&table, "k")), (1, Some(2)));
    }
    Ok(())
}
