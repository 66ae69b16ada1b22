//! State directories whose files were mixed up, removed or replaced.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use networkdb::internal::node::renew_identity;
use networkdb::{Db, Table, TableOptions, WriteError};
use tempfile::TempDir;

use super::node::DEADLINE;

const FILES: [&str; 3] = ["key", "node.json", "state.redb"];

async fn start(dir: &Path) -> (Db, Table<u32>) {
    let db = Db::builder().state_dir(dir).start().await.expect("starts");
    let network = db.network("net").await.expect("a valid name");
    let options = TableOptions::default().stored().cluster_owned();
    (db, network.table_with("t", options).expect("a valid name"))
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = FILES.iter().map(|name| dir.join(name));
    let files = paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?)));
    files.collect()
}

/// Returns the files that a kill of the node would leave now.
fn copy(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().expect("a directory");
    for (path, bytes) in contents(dir) {
        let name = path.file_name().expect("a file");
        fs::write(copy.path().join(name), bytes).expect("a new file");
    }
    copy
}

/// Returns the directory of a node that was killed after a write of `k`.
async fn killed() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let (db, table) = start(dir.path()).await;
    table.put("k", &1).await.expect("the disk works");
    let copy = copy(dir.path());
    db.close().await;
    copy
}

/// Gives `node.json` the form of release 0.1.6.
fn remove_key_tag(dir: &Path) {
    let path = dir.join("node.json");
    let text = fs::read_to_string(&path).expect("it exists");
    let lines = text.lines().filter(|line| !line.contains("key_tag"));
    fs::write(path, String::from_iter(lines)).expect("it is writable");
}

/// Checks that a node names `file` and changes nothing, and that it starts without that file.
async fn check_refusal(dir: &Path, file: &str) -> Option<u32> {
    let before = contents(dir);
    let refused = Db::builder().state_dir(dir).start().await;
    let refused = refused.expect_err(file).to_string();
    assert!(
        refused.contains(&format!("move `{file}` away")),
        "{refused}"
    );
    assert!(contents(dir) == before, "{file}: the files have changed");
    fs::remove_file(dir.join(file)).expect("it exists");
    let (db, table) = start(dir).await;
    let value = table.get("k").expect("a number").map(|entry| entry.value);
    db.close().await;
    value
}

#[tokio::test]
async fn file_of_another_node_is_refused_and_the_way_out_works() {
    let (own, other) = (killed().await, killed().await);
    for (file, kept) in FILES.into_iter().zip([Some(1), Some(1), None]) {
        for has_tag in [true, false] {
            let dir = copy(own.path());
            fs::copy(other.path().join(file), dir.path().join(file)).unwrap();
            if !has_tag {
                remove_key_tag(dir.path());
            }
            assert_eq!(check_refusal(dir.path(), file).await, kept);
        }
    }
}

#[tokio::test]
async fn changed_bit_of_the_key_is_noticed_by_either_other_file() {
    let own = killed().await;
    for missing in ["node.json", "state.redb"] {
        let dir = copy(own.path());
        let mut key = fs::read(dir.path().join("key")).unwrap();
        key[7] ^= 1;
        fs::write(dir.path().join("key"), key).unwrap();
        fs::remove_file(dir.path().join(missing)).unwrap();
        check_refusal(dir.path(), "key").await;
    }
}

#[tokio::test]
async fn node_starts_twice_without_any_set_of_files_and_as_a_copy() {
    let own = killed().await;
    for missing in 0..8 {
        for is_renewed in [false, true] {
            let dir = copy(own.path());
            for (bit, file) in FILES.iter().enumerate() {
                if missing >> bit & 1 == 1 {
                    fs::remove_file(dir.path().join(file)).unwrap();
                }
            }
            if is_renewed {
                renew_identity(dir.path(), None).unwrap();
            }
            let (first, _) = start(dir.path()).await;
            first.close().await;
            let (second, _) = start(dir.path()).await;
            second.close().await;
            assert_eq!(first.id(), second.id());
        }
    }
}

#[tokio::test]
async fn start_with_a_new_key_can_fail_after_it_has_written_the_database() {
    let dir = killed().await;
    fs::remove_file(dir.path().join("key")).unwrap();
    for blocked in ["node.json.tmp", "key.tmp"] {
        fs::create_dir(dir.path().join(blocked)).unwrap();
        let failed = Db::builder().state_dir(dir.path()).start().await;
        assert!(failed.unwrap_err().to_string().contains("directory (os"));
        fs::remove_dir(dir.path().join(blocked)).unwrap();
    }
    let (db, table) = start(dir.path()).await;
    assert!(table.get("k").unwrap().is_some());
    db.close().await;
}

/// Checks that the node would have these values after a kill.
async fn check_restart(db: &Db, dir: &Path, values: &[u32]) {
    let dir = copy(dir);
    let (again, table) = start(dir.path()).await;
    assert_eq!(again.id(), db.id());
    let mut found = Vec::from_iter(table.iter().map(|entry| entry.value));
    found.sort_unstable();
    assert_eq!(found, values);
    again.close().await;
}

#[tokio::test]
async fn confirmed_write_is_in_the_files_of_the_next_start() {
    let other = killed().await;
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("state");
    let (db, table) = start(&dir).await;
    table.put("first", &0).await.unwrap();
    let mut number = 0;
    let mut check = async || {
        number += 1;
        table.put("last", &number).await.unwrap();
        check_restart(&db, &dir, &[0, number]).await;
    };
    for file in FILES {
        let (own, foreign) = (dir.join(file), other.path().join(file));
        fs::remove_file(&own).unwrap();
        check().await;
        // This overwrites the file that the node has open.
        fs::copy(&foreign, &own).unwrap();
        check().await;
        let aside = fs::read(dir.join(format!("{file}.replaced"))).unwrap();
        assert!(aside == fs::read(&foreign).unwrap(), "{file}");
        fs::rename(&foreign, &own).unwrap();
        check().await;
    }
    fs::remove_dir_all(&dir).unwrap();
    check().await;
    let second = Db::builder().state_dir(&dir).start().await;
    assert!(second.unwrap_err().to_string().contains("is locked"));
    fs::write(dir.join("key"), "other").unwrap();
    db.attached("net").unwrap().discard().await.unwrap();
    db.leave().await;
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "only the lock");
}

#[tokio::test]
async fn idle_node_reports_lost_files_until_it_can_write_them_again() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("mounted/state");
    let (db, table) = start(&dir).await;
    table.put("k", &1).await.unwrap();
    let node = db.clone().into_node();
    let until_error_is = async |expected: bool| {
        let reached = async {
            while node.status().await.unwrap().store_error.is_some() != expected {
                tokio::time::sleep(DEADLINE / 1_000).await;
            }
        };
        tokio::time::timeout(DEADLINE, reached).await.unwrap();
    };
    fs::rename(parent.path().join("mounted"), parent.path().join("gone")).unwrap();
    until_error_is(true).await;
    let refused = table.put("other", &2).await;
    assert!(matches!(refused, Err(WriteError::NotStored { .. })));
    fs::create_dir(parent.path().join("mounted")).unwrap();
    until_error_is(false).await;
    check_restart(&db, &dir, &[1, 2]).await;
    db.close().await;
}
