//! Tables during and after a partition of the network.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::test::{Cluster, eventually};
use networkdb::{Db, Table, TableOptions};
use tokio::time::sleep;

/// Nodes on the two sides of the partition.
const SIDES: [[&str; 2]; 2] = [["a", "b"], ["c", "d"]];

async fn start(cluster: &Cluster) -> Vec<Db> {
    let mut nodes = Vec::new();
    for name in SIDES.concat() {
        nodes.push(cluster.start_agent(name).await);
    }
    nodes
}

async fn open(node: &Db, options: TableOptions) -> Table<u32> {
    let network = node.network("net").await.expect("all nodes answer");
    network.table_with("t", options).expect("a valid name")
}

/// Changes all links between the two sides.
fn set_links(cluster: &Cluster, change: fn(&Cluster, &str, &str)) {
    for left in SIDES[0] {
        for right in SIDES[1] {
            change(cluster, left, right);
        }
    }
}

fn entries(table: &Table<u32>) -> BTreeMap<String, u32> {
    let entries = table.iter();
    entries
        .map(|entry| (entry.key.to_string(), entry.value))
        .collect()
}

fn value(table: &Table<u32>, key: &str) -> Option<u32> {
    entries(table).remove(key)
}

#[tokio::test(start_paused = true)]
async fn each_side_has_its_own_entries_until_both_agree_again() {
    let cluster = Cluster::new(1);
    let mut tables = Vec::new();
    for node in start(&cluster).await {
        tables.push(open(&node, TableOptions::default()).await);
    }
    for (number, table) in (0..).zip(&tables) {
        table
            .put(&format!("before{number}"), &number)
            .await
            .unwrap();
    }
    eventually(|| tables.iter().all(|table| table.len() == 4)).await;

    set_links(&cluster, Cluster::cut);
    for (number, table) in (0..).zip(&tables) {
        table
            .put(&format!("during{number}"), &number)
            .await
            .unwrap();
        table.put("contested", &number).await.unwrap();
    }
    // Two old entries and two new ones, and the contested one.
    eventually(|| tables.iter().all(|table| table.len() == 5)).await;
    for (side, others) in [(0, 2), (2, 0)] {
        assert_eq!(entries(&tables[side]), entries(&tables[side + 1]));
        for number in [others, others + 1] {
            for key in ["before", "during"] {
                assert_eq!(value(&tables[side], &format!("{key}{number}")), None);
            }
        }
    }

    set_links(&cluster, Cluster::heal);
    eventually(|| {
        let first = entries(&tables[0]);
        first.len() == 9 && tables.iter().all(|table| entries(table) == first)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn entry_that_is_deleted_on_one_side_does_not_return() {
    let cluster = Cluster::new(1);
    let nodes = start(&cluster).await;
    // The other side keeps the entry although its owner has failed.
    let options = TableOptions::default().cluster_owned();
    let mut tables = Vec::new();
    for node in &nodes[..3] {
        tables.push(open(node, options).await);
    }
    tables[0].put("k", &1).await.unwrap();
    eventually(|| tables.iter().all(|table| value(table, "k") == Some(1))).await;

    set_links(&cluster, Cluster::cut);
    sleep(Duration::from_secs(60)).await;
    tables[0].delete("k").await.unwrap();
    eventually(|| tables[1].is_empty()).await;
    assert_eq!(value(&tables[2], "k"), Some(1));
    // A node that joins the other side reads what is there.
    tables.push(open(&nodes[3], options).await);
    assert_eq!(value(&tables[3], "k"), Some(1));
    sleep(Duration::from_secs(600)).await;

    set_links(&cluster, Cluster::heal);
    eventually(|| tables.iter().all(Table::is_empty)).await;
    sleep(Duration::from_secs(60)).await;
    assert!(tables.iter().all(Table::is_empty));
}
