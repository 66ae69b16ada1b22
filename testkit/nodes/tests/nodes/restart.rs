//! Nodes with a state directory that stop and start again, with sockets on loopback.

use std::env;
use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use networkdb::internal::Config;
use networkdb::internal::engine::MemberState;
use networkdb::{Db, Table, TableOptions};

use super::node::{wait_for, when_port_is_free};

/// Starts a node and attaches it to a network. It listens at `addr`, or on a free port.
async fn start(
    dir: Option<&Path>,
    addr: Option<SocketAddr>,
    seeds: &[SocketAddr],
) -> (Db, Table<u32>) {
    let mut builder = Db::builder().protocol(Config::fast()).seeds(seeds);
    if let Some(dir) = dir {
        builder = builder.state_dir(dir);
    }
    if let Some(addr) = addr {
        builder = builder.bind(addr);
    }
    let builder = builder.join_in_background();
    let db = when_port_is_free(async || builder.clone().start().await).await;
    let network = db.network("net").await.expect("a valid name");
    (db, network.table("t").expect("a valid name"))
}

fn value(table: &Table<u32>, key: &str) -> Option<u32> {
    table.get(key).expect("a number").map(|entry| entry.value)
}

async fn wait_for_value(table: &Table<u32>, key: &str, expected: Option<u32>) {
    wait_for(&format!("{key} to be {expected:?}"), || {
        value(table, key) == expected
    })
    .await;
}

/// Returns the state in which a node lists another one.
async fn state_of(db: &Db, other: &Db) -> Option<MemberState> {
    let members = db.clone().into_node().members().await;
    let mut members = members.expect("the node runs").into_iter();
    let found = members.find(|member| member.id == *other.id());
    found.map(|member| member.state)
}

#[tokio::test]
async fn node_with_state_continues_after_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let (other, there) = start(None, None, &[]).await;
    let (db, here) = start(Some(dir.path()), None, &[other.addr()]).await;
    here.put("early", &1).await.unwrap();
    wait_for_value(&there, "early", Some(1)).await;
    here.put("last", &2).await.unwrap();
    db.close().await;
    // The last write was sent, and no notice of a departure.
    wait_for_value(&there, "last", Some(2)).await;
    assert_ne!(state_of(&other, &db).await, Some(MemberState::Left));
    wait_for_value(&there, "early", None).await;
    assert_eq!(state_of(&other, &db).await, Some(MemberState::Down));
    let (again, here) = start(Some(dir.path()), Some(db.addr()), &[other.addr()]).await;
    assert_eq!(again.id(), db.id());
    for table in [&here, &there] {
        wait_for_value(table, "early", Some(1)).await;
        wait_for_value(table, "last", Some(2)).await;
    }
}

#[tokio::test]
async fn entries_survive_a_stop_of_all_nodes() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (first, table) = start(Some(dirs[0].path()), None, &[]).await;
    let (second, other) = start(Some(dirs[1].path()), None, &[first.addr()]).await;
    table.put("a", &1).await.unwrap();
    table.put("deleted", &2).await.unwrap();
    table.delete("deleted").await.unwrap();
    let short = Duration::from_millis(1);
    table
        .put_for("over", &3, Duration::from_secs(3_600))
        .await
        .unwrap();
    table.put_for("over", &4, short).await.unwrap();
    other.put("b", &5).await.unwrap();
    let addrs = [first.addr(), second.addr()];
    first.close().await;
    second.close().await;
    let (_first, table) = start(Some(dirs[0].path()), Some(addrs[0]), &[]).await;
    assert_eq!(value(&table, "a"), Some(1));
    let (_second, other) = start(Some(dirs[1].path()), Some(addrs[1]), &[addrs[0]]).await;
    for table in [&table, &other] {
        wait_for_value(table, "a", Some(1)).await;
        wait_for_value(table, "b", Some(5)).await;
        assert_eq!(value(table, "deleted"), None);
        wait_for_value(table, "over", None).await;
    }
}

#[tokio::test]
async fn entry_that_another_node_changed_in_the_meantime_does_not_return() {
    let dir = tempfile::tempdir().unwrap();
    let (other, there) = start(None, None, &[]).await;
    let (db, here) = start(Some(dir.path()), None, &[other.addr()]).await;
    for (key, number) in [("deleted", 1), ("replaced", 2)] {
        here.put(key, &number).await.unwrap();
        wait_for_value(&there, key, Some(number)).await;
    }
    db.close().await;
    there.delete("deleted").await.unwrap();
    there.put("replaced", &3).await.unwrap();
    let (_again, here) = start(Some(dir.path()), Some(db.addr()), &[other.addr()]).await;
    for table in [&here, &there] {
        wait_for_value(table, "replaced", Some(3)).await;
        wait_for_value(table, "deleted", None).await;
    }
}

#[tokio::test]
async fn node_that_left_for_good_starts_as_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let (other, there) = start(None, None, &[]).await;
    let (db, here) = start(Some(dir.path()), None, &[other.addr()]).await;
    here.put("k", &1).await.unwrap();
    wait_for_value(&there, "k", Some(1)).await;
    db.leave().await;
    wait_for_value(&there, "k", None).await;
    assert_eq!(state_of(&other, &db).await, Some(MemberState::Left));
    let (again, here) = start(Some(dir.path()), None, &[other.addr()]).await;
    assert_ne!(again.id(), db.id());
    assert_eq!(value(&here, "k"), None);
}

/// Returns a table that every node keeps on disk.
fn stored(db: &Db) -> Table<u32> {
    let network = db.attached("net").expect("attached");
    let options = TableOptions::default().stored().cluster_owned();
    network.table_with("kept", options).expect("a valid name")
}

#[tokio::test]
async fn stored_table_survives_a_stop_of_all_nodes_and_the_loss_of_its_writer() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (first, _) = start(Some(dirs[0].path()), None, &[]).await;
    let (second, _) = start(Some(dirs[1].path()), None, &[first.addr()]).await;
    let (here, there) = (stored(&first), stored(&second));
    here.put("deleted", &1).await.unwrap();
    here.put("kept", &2).await.unwrap();
    wait_for_value(&there, "deleted", Some(1)).await;
    here.delete("deleted").await.unwrap();
    wait_for_value(&there, "deleted", None).await;
    wait_for_value(&there, "kept", Some(2)).await;
    second.close().await;
    first.leave().await;
    let (again, _) = start(Some(dirs[1].path()), None, &[]).await;
    let there = stored(&again);
    assert_eq!(value(&there, "kept"), Some(2));
    assert_eq!(value(&there, "deleted"), None);
}

/// The node that they had joined has stopped, and none has a seed at its second start.
#[tokio::test]
async fn restarted_nodes_find_each_other_without_seeds() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (seed, _) = start(None, None, &[]).await;
    let mut nodes = Vec::new();
    for dir in &dirs {
        nodes.push(start(Some(dir.path()), None, &[seed.addr()]).await.0);
    }
    for node in &nodes {
        let is_complete = || {
            node.attached("net")
                .is_some_and(|it| it.members().len() == 4)
        };
        wait_for("all to be members", is_complete).await;
    }
    for node in nodes.iter().chain([&seed]) {
        node.close().await;
    }
    let mut again = Vec::new();
    for (dir, node) in dirs.iter().zip(&nodes) {
        again.push(start(Some(dir.path()), Some(node.addr()), &[]).await.0);
    }
    for node in &again {
        let is_complete = || {
            node.attached("net")
                .is_some_and(|it| it.members().len() == 3)
        };
        wait_for("all to be members again", is_complete).await;
    }
}

#[tokio::test]
async fn damaged_file_is_refused_and_other_members_replace_it() {
    let dir = tempfile::tempdir().unwrap();
    let (other, there) = start(None, None, &[]).await;
    let (db, here) = start(Some(dir.path()), None, &[other.addr()]).await;
    here.put("own", &1).await.unwrap();
    stored(&db).put("kept", &2).await.unwrap();
    wait_for_value(&stored(&other), "kept", Some(2)).await;
    db.close().await;
    let file = dir.path().join("state.redb");
    fs::write(&file, "damaged").unwrap();
    let refused = Db::builder().state_dir(dir.path()).start().await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("state.redb"), "{refused}");
    assert!(refused.contains("move the file away"), "{refused}");
    fs::remove_file(&file).unwrap();
    let (again, here) = start(Some(dir.path()), Some(db.addr()), &[other.addr()]).await;
    assert_eq!(again.id(), db.id());
    wait_for_value(&stored(&again), "kept", Some(2)).await;
    here.put("new", &3).await.unwrap();
    wait_for_value(&there, "new", Some(3)).await;
    assert_eq!(value(&there, "own"), None, "its attachment has ended");
}

/// Variable with the state directory of [`writer_process`].
const STATE_DIR: &str = "NETWORKDB_TEST_STATE_DIR";

/// Counts in a stored table, and prints each number when the write has returned.
#[tokio::test]
#[ignore = "runs in a process that another test kills"]
async fn writer_process() {
    let dir = env::var(STATE_DIR).expect("started by the other test");
    let (db, _) = start(Some(Path::new(&dir)), None, &[]).await;
    let table = stored(&db);
    let first = value(&table, "count").map_or(0, |last| last + 1);
    for number in first.. {
        table.put("count", &number).await.unwrap();
        writeln!(io::stdout(), "written {number}").unwrap();
    }
}

#[tokio::test]
async fn killed_process_has_every_write_that_has_returned_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = None;
    for run in 0..8 {
        let mut writer = Command::new(env::current_exe().unwrap())
            .args(["--exact", "restart::writer_process"])
            .args(["--ignored", "--nocapture"])
            .env(STATE_DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(writer.stdout.take().unwrap()).lines();
        let written = lines.map_while(Result::ok).filter_map(|line| {
            let (_, number) = line.split_once("written ")?;
            number.parse::<u32>().ok()
        });
        let mut written = written.inspect(|number| last = Some(*number));
        // Each run is killed at another moment.
        assert!(written.nth(run * 7).is_some(), "the writer has ended");
        writer.kill().unwrap();
        written.for_each(drop);
        writer.wait().unwrap();
    }
    let (db, _) = start(Some(dir.path()), None, &[]).await;
    let (found, last) = (value(&stored(&db), "count"), last.unwrap());
    assert!(
        found == Some(last) || found == Some(last + 1),
        "{found:?}, {last}"
    );
}
