//! Owned and lasting entries in one table, as a program sees them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use networkdb::internal::engine::{Tenure, Write, WriteAction};
use networkdb::test::{Cluster, eventually};
use networkdb::{BoxError, Change, Db, NetworkError, TableOptions, WriteError};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(start_paused = true)]
async fn all_handles_share_the_entries_and_only_a_lasting_one_changes_a_kind()
-> Result<(), BoxError> {
    let cluster = Cluster::new(1);
    let (a, b) = (
        cluster.start_agent("a").await,
        cluster.start_agent("b").await,
    );
    let network = a.network("app").await?;
    let (owned, lasting) = (
        network.table::<u32>("t")?,
        network.lasting_table::<u32>("t")?,
    );
    let other = b.network("app").await?.table::<u32>("t")?;
    let mut watch = other.watch("k").await?;
    for (value, table, is_lasting) in [(1, &owned, false), (2, &lasting, true), (3, &owned, true)] {
        table.put_for("k", &value, HOUR).await?;
        let Some(Change::Put(entry)) = watch.next().await else {
            panic!("no value {value}");
        };
        assert_eq!((entry.value, entry.is_lasting()), (value, is_lasting));
        assert!(entry.ttl() > Some(HOUR - Duration::from_secs(1)));
        assert!(matches!(
            other.create("k", &0).await,
            Err(WriteError::Exists { .. })
        ));
    }
    owned.put("own", &4).await?;
    eventually(|| other.len() == 2).await;
    a.leave().await;
    eventually(|| other.len() == 1).await;
    assert_eq!(other.get("k")?.map(|it| it.value), Some(3));
    Ok(())
}

#[tokio::test]
async fn last_copy_is_erased_only_on_request() -> Result<(), BoxError> {
    let dir = tempfile::tempdir()?;
    let db = Db::builder().state_dir(dir.path()).start().await?;
    let network = db.network("app").await?;
    network.lasting_table::<u32>("t")?.put("k", &1).await?;
    // A node without a disk is no copy.
    let diskless = Db::builder().seeds([db.addr()]).start().await?;
    diskless.network("app").await?;
    for refused in [network.leave().await, db.try_leave().await] {
        assert!(matches!(refused, Err(NetworkError::LastCopy { .. })));
    }
    diskless.close().await;
    db.leave().await;
    let db = Db::builder().state_dir(dir.path()).start().await?;
    let network = db.attached("app").expect("the state is kept");
    assert_eq!(network.table::<u32>("t")?.len(), 1);
    network.discard().await?;
    db.try_leave().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn node_that_detaches_confirms_no_lasting_write() -> Result<(), BoxError> {
    let cluster = Cluster::new(1);
    let mut networks = Vec::new();
    for name in ["a", "b", "c"] {
        networks.push(cluster.start_agent(name).await.network("app").await?);
    }
    let table = networks[0].lasting_table::<u32>("t")?;
    table.put("before", &1).await?.seen_by_all(HOUR).await?;
    cluster.set_distance("a", Duration::from_millis(100));
    let write = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        table.put("during", &2).await
    };
    let (left, written) = tokio::join!(networks[0].leave(), write);
    left?;
    assert!(
        matches!(written, Err(WriteError::Detaching { .. })),
        "{written:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_misses_no_key_that_changes_its_kind() -> Result<(), BoxError> {
    let db = Db::builder().start().await?;
    let table = db.network("app").await?.table::<u32>("t")?;
    for key in 0..40 {
        table.put(&key.to_string(), &0).await?;
    }
    let is_done = Arc::new(AtomicBool::new(false));
    let is_over = Arc::clone(&is_done);
    let reader = std::thread::spawn(move || {
        while !is_over.load(Ordering::Relaxed) {
            assert_eq!((table.iter().count(), table.prefix("").count()), (40, 40));
            assert!((0..40).all(|key| table.get(&key.to_string()).unwrap().is_some()));
        }
    });
    let (node, plain) = (db.into_node(), TableOptions::default());
    for step in 0..8_000 {
        let options = [plain.cluster_owned(), plain][step / 40 % 2];
        let write = Write {
            network: "app".parse()?,
            table: "t".parse()?,
            key: (step % 40).to_string().parse()?,
            action: WriteAction::Merged(
                Box::new(WriteAction::Put("1".into())),
                Tenure::Always(options),
            ),
        };
        node.perform(write).await?;
    }
    is_done.store(true, Ordering::Relaxed);
    reader.join().expect("each read has all keys");
    Ok(())
}
