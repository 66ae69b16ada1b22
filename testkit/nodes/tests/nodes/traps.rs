//! Calls of the typed API that must not lose or hide anything silently.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

use networkdb::internal::engine::{ConsentError, Decision, Write, WriteAction};
use networkdb::test::{Cluster, eventually};
use networkdb::{Builder, Db, Key, Raw, ReadError, Table, TableName, TableOptions, WriteError};
use tokio::time::{sleep, timeout};

use super::node::{DEADLINE, when_port_is_free};

const MINUTE: Duration = Duration::from_secs(60);
/// A timeout for joining that no test outlives.
const NEVER: Duration = Duration::from_secs(3_600);

async fn table(db: &Db, options: TableOptions) -> Table<u32> {
    let network = db.network("net").await.expect("all nodes answer");
    network.table_with("t", options).expect("a valid name")
}

#[tokio::test]
async fn node_without_a_disk_reads_a_stored_table_and_cannot_write_it() {
    let dir = tempfile::tempdir().unwrap();
    let stored = TableOptions::default().stored();
    let first = Db::builder().state_dir(dir.path()).start().await.unwrap();
    table(&first, stored).await.put("k", &1).await.unwrap();
    let second = Db::builder().seeds([first.addr()]).start().await.unwrap();
    let there = table(&second, stored).await;
    let entry = there.get("k").unwrap().unwrap();
    for refused in [
        there.put("k", &2).await,
        there.put_for("k", &2, MINUTE).await,
        there.create("new", &2).await,
        there.update_if(&entry, &2).await,
        there.delete_if(&entry).await,
        there.delete("k").await,
    ] {
        assert!(matches!(refused, Err(WriteError::NoDisk { .. })));
    }
    assert!(there.iter().eq([entry]));
    first.close().await;

    let cluster = Cluster::new(1);
    let in_memory = table(&cluster.start_agent("a").await, stored).await;
    in_memory.put("k", &1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn update_keeps_the_time_of_expiry_and_put_ends_it() {
    let plain = TableOptions::default();
    for options in [plain, plain.cluster_owned(), plain.stored()] {
        let cluster = Cluster::new(1);
        let (a, b) = (
            cluster.start_agent("a").await,
            cluster.start_agent("b").await,
        );
        let tables = [table(&a, options).await, table(&b, options).await];
        for key in ["here", "there", "any", "put"] {
            tables[0].put_for(key, &1, MINUTE).await.unwrap();
        }
        sleep(MINUTE / 2).await;
        for (table, key) in tables.iter().zip(["here", "there"]) {
            let entry = table.get(key).unwrap().unwrap();
            table.update_if(&entry, &2).await.unwrap();
        }
        let update = Write {
            network: "net".parse().unwrap(),
            table: TableName::with_options("t", options).unwrap(),
            key: "any".parse().unwrap(),
            action: WriteAction::Update("2".into()),
        };
        a.into_node().perform(update).await.unwrap();
        tables[0].put("put", &2).await.unwrap();
        for (after, count) in [(MINUTE / 2 - MINUTE / 30, 4), (MINUTE / 15, 1)] {
            sleep(after).await;
            for table in &tables {
                assert_eq!(
                    Vec::from_iter(table.iter().map(|it| it.value)),
                    vec![2; count]
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writer_learns_how_many_nodes_have_a_write() {
    let cluster = Cluster::new(1);
    let mut tables = Vec::new();
    for name in ["a", "b", "c"] {
        tables.push(table(&cluster.start_agent(name).await, TableOptions::default()).await);
    }
    sleep(MINUTE).await;
    for (cut, count) in [(&[][..], 2), (&["b", "c"], 0)] {
        cut.iter().for_each(|other| cluster.cut("a", other));
        let written = tables[0].put("k", &1).await.unwrap();
        assert_eq!(written.seen_count(MINUTE).await, Ok(count));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_name_the_entries_that_they_cannot_decode() {
    let cluster = Cluster::new(1);
    let network = cluster.start_agent("a").await.network("net").await.unwrap();
    let numbers = network.table::<u32>("t").unwrap();
    let raw = network.table::<Raw>("t").unwrap();
    numbers.put("good", &1).await.unwrap();
    raw.put("bad", &b"text".to_vec()).await.unwrap();
    let bad = Key::new("bad").unwrap();

    let errors = Vec::from_iter(numbers.try_iter().filter_map(Result::err));
    assert!(matches!(&errors[..], [ReadError::Decode { key, .. }] if *key == bad));
    assert!(numbers.try_prefix("g").map(|it| it.unwrap().value).eq([1]));

    let rule = numbers.set_consent_rule(|_, _| Decision::Accept(Vec::new()));
    rule.await.unwrap();
    let refused = numbers.create_with_consent("new", &2).await.unwrap_err();
    assert!(matches!(refused, ConsentError::Rejected { reason, .. } if reason.contains("bad")));

    let mirror = numbers.mirror("").await.unwrap();
    assert_eq!(mirror.unreadable(), [bad]);
    numbers.put("bad", &2).await.unwrap();
    eventually(|| mirror.unreadable().is_empty() && mirror.current().len() == 2).await;
    raw.put("good", &b"text".to_vec()).await.unwrap();
    eventually(|| mirror.unreadable().len() == 1 && mirror.current().len() == 1).await;
    raw.delete("good").await.unwrap();
    eventually(|| mirror.unreadable().is_empty()).await;

    network.leave().await.unwrap();
    let items = Vec::from_iter(numbers.try_iter());
    assert!(matches!(items[..], [Err(ReadError::NotAttached { .. })]));
}

#[tokio::test(start_paused = true)]
async fn value_that_no_reader_could_decode_is_refused() {
    let cluster = Cluster::new(1);
    let network = cluster.start_agent("a").await.network("net").await.unwrap();
    let loads = network.table::<(f64, Option<u8>)>("t").unwrap();
    loads.put("k", &(0.5, None)).await.unwrap();
    let refused = loads.put("k", &(f64::NAN, None)).await;
    assert!(matches!(refused, Err(WriteError::Encode { .. })));
}

async fn start_soon(builder: Builder) -> Db {
    let start = async || {
        timeout(DEADLINE, builder.clone().start())
            .await
            .expect("in time")
    };
    when_port_is_free(start).await
}

#[tokio::test]
async fn nodes_with_one_list_of_seeds_without_ports_form_a_cluster() {
    let ips = [1, 2].map(|last| Ipv4Addr::new(127, 31, 8, last));
    let free = TcpListener::bind((ips[0], 0))
        .unwrap()
        .local_addr()
        .unwrap();
    let mut nodes = Vec::new();
    for ip in ips {
        let builder = Db::builder().bind((ip, free.port()).into());
        nodes.push(start_soon(builder.seeds(ips).join_timeout(NEVER)).await);
    }
    assert_eq!(nodes[1].members().await.unwrap().len(), 2);
}

#[tokio::test]
async fn silent_seed_does_not_delay_a_start() {
    let silent = TcpListener::bind("127.31.8.3:0").unwrap();
    let silent = silent.local_addr().unwrap();
    let own = SocketAddr::from(([127, 31, 8, 4], silent.port()));
    let builder = Db::builder().seeds([silent, own]);
    let first = start_soon(builder.clone().bind(own)).await;
    // An attempt at the silent seed would last longer than the test.
    let mut patient = networkdb::internal::Config::lan();
    patient.stream_timeout = 2 * DEADLINE;
    let second = start_soon(builder.protocol(patient).join_timeout(NEVER)).await;
    assert!(second.addr_of(first.id()).is_some());
}
