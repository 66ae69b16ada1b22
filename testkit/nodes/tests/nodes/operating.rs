//! The documented calls that operate a node.

use std::time::Duration;

use networkdb::test::Cluster;
use networkdb::{
    Builder, Closed, Db, GossipKey, Keyring, MemberState, NodeName, Preset, Raw, RemovalError,
    SetKeysError, StartError, Table, WriteError,
};
use tokio::time::{sleep, timeout};

use super::node::DEADLINE;

pub(crate) async fn table(db: &Db) -> Table<Raw> {
    let network = db.network("net").await.expect("all nodes answer");
    network.table("t").expect("a valid name")
}

pub(crate) async fn until(condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = timeout(DEADLINE, waiting).await;
    waited.expect("the condition holds in time");
}

async fn state(observer: &Db, of: &Db) -> Option<MemberState> {
    let members = observer.members().await.expect("the node runs");
    let member = members.iter().find(|member| member.id == *of.id());
    member.map(|member| member.state)
}

async fn refused_setting(builder: Builder) -> (&'static str, String) {
    match builder.start().await {
        Err(StartError::Setting { name, reason }) => (name, reason),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn metrics_count_members_entries_changes_and_traffic() {
    let cluster = Cluster::new(1);
    let (a, b) = (
        cluster.start_agent("a").await,
        cluster.start_agent("b").await,
    );
    let (here, there) = (table(&a).await, table(&b).await);
    let before = a.metrics().await.unwrap();
    for key in ["one", "two", "three"] {
        here.put(key, &vec![1; 1_000]).await.unwrap();
    }
    there.put("four", &vec![1]).await.unwrap();
    until(async || here.len() == 4 && there.len() == 4).await;

    let (writer, reader) = (a.metrics().await.unwrap(), b.metrics().await.unwrap());
    assert_eq!((writer.members_live, writer.members_down), (2, 0));
    assert_eq!((writer.records, reader.records), (4, 4));
    assert_eq!((writer.changes_written, writer.changes_received), (3, 1));
    assert_eq!((reader.changes_written, reader.changes_received), (1, 3));
    assert!(writer.memory >= before.memory + 3_000, "{writer:?}");
    assert!(writer.bytes_sent > before.bytes_sent, "{writer:?}");
    assert!(writer.bytes_received > before.bytes_received, "{writer:?}");

    cluster.crash("b").await;
    until(async || a.metrics().await.unwrap().members_down == 1).await;
    assert_eq!(a.metrics().await.unwrap().members_live, 1);
    assert_eq!(b.metrics().await, Err(Closed));
}

#[tokio::test]
async fn memory_is_limited_by_default_to_at_most_a_quarter_of_the_machine() {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let kilobytes: usize = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
    for builder in [Db::builder(), Db::builder().preset(Preset::Wan)] {
        let db = builder.start().await.unwrap();
        let limit = db.metrics().await.unwrap().memory_max;
        assert!((16 << 20..=kilobytes * 256).contains(&limit), "{limit}");
    }
}

#[tokio::test]
async fn write_beyond_the_memory_limit_is_refused_until_a_delete() {
    let bytes_max = 1 << 20;
    let builder = Db::builder().memory_max(bytes_max).preset(Preset::Fast);
    let db = builder.start().await.unwrap();
    let (table, value) = (table(&db).await, vec![1; 60_000]);
    for number in 0..17 {
        table.put(&number.to_string(), &value).await.unwrap();
    }
    let refused = table.put("more", &value).await.unwrap_err();
    assert_eq!(refused, WriteError::OutOfMemory { bytes_max });
    assert_eq!(db.metrics().await.unwrap().refused_full, 1);
    table.delete("0").await.unwrap();
    table.put("more", &value).await.unwrap();
}

#[tokio::test]
async fn unusable_memory_limit_and_port_are_refused_by_name() {
    let reason = "memory_max is 512, it must be at least 524288 bytes".to_owned();
    let refused = refused_setting(Db::builder().memory_max(512)).await;
    assert_eq!(refused, ("memory_max", reason));
    let refused = refused_setting(Db::builder().advertise_port(0)).await;
    assert_eq!(refused.0, "advertise_port");
}

#[tokio::test]
async fn preset_selects_the_timing_and_keeps_the_name_of_the_cluster() {
    for (preset, millis) in [
        (Preset::Default, 1_800),
        (Preset::Fast, 750),
        (Preset::Wan, 9_000),
    ] {
        let builder = Db::builder().cluster("shop").preset(Preset::Wan);
        let node = builder.preset(preset).start().await.unwrap().into_node();
        assert_eq!(node.protocol().suspicion, Duration::from_millis(millis));
        assert_eq!(node.protocol().cluster, "shop");
    }
}

#[tokio::test]
async fn keys_change_in_three_steps_and_lock_out_the_old_one() {
    let [old, new] = [(); 2].map(|()| GossipKey::generate().to_base64());
    let keys = |text: &str| Keyring::parse(text).unwrap();
    let a = Db::builder().keys(keys(&old)).start().await.unwrap();
    let joining = |key| Db::builder().keys(keys(key)).seeds([a.addr()]);
    let b = joining(&old).start().await.unwrap();
    let tables = [table(&a).await, table(&b).await];
    let mut count = 0;
    for step in [&format!("{old}\n{new}"), &format!("{new}\n{old}"), &new] {
        for db in [&a, &b] {
            db.set_keys(keys(step)).await.unwrap();
            for table in &tables {
                count += 1;
                table.put(&count.to_string(), &vec![1]).await.unwrap();
            }
            until(async || tables.iter().all(|table| table.len() == count)).await;
        }
    }

    let refused = a.metrics().await.unwrap().refused_foreign;
    let stale = joining(&old).join_in_background().start().await.unwrap();
    until(async || a.metrics().await.unwrap().refused_foreign > refused).await;
    let fresh = joining(&new).start().await.unwrap();
    assert_eq!(table(&fresh).await.len(), count);
    assert_eq!(state(&a, &stale).await, None);

    a.close().await;
    assert_eq!(a.set_keys(keys(&new)).await, Err(SetKeysError::Closed));
}

#[tokio::test]
async fn node_without_keys_refuses_to_get_some() {
    let db = Db::builder().start().await.unwrap();
    let keys = Keyring::new(GossipKey::generate());
    assert_eq!(db.set_keys(keys).await, Err(SetKeysError::Plain));
    Db::builder().seeds([db.addr()]).start().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_dead_member_is_removed_and_all_nodes_learn_it() {
    let cluster = Cluster::new(1);
    let (a, b) = (
        cluster.start_agent("a").await,
        cluster.start_agent("b").await,
    );
    let c = cluster.start_agent("c").await;
    until(async || state(&a, &c).await == Some(MemberState::Alive)).await;
    let live = a.remove_member(c.id().name()).await;
    assert!(matches!(live, Err(RemovalError::Up { .. })), "{live:?}");
    let unknown = NodeName::new("d").unwrap();
    assert_eq!(a.remove_member(&unknown).await, Ok(0));

    cluster.crash("c").await;
    until(async || state(&a, &c).await == Some(MemberState::Down)).await;
    assert_eq!(a.remove_member(c.id().name()).await, Ok(1));
    for db in [&a, &b] {
        until(async || state(db, &c).await == Some(MemberState::Left)).await;
    }
}
