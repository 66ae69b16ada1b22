//! The members of the cluster in the typed API.

use networkdb::test::Cluster;
use networkdb::{Closed, Db, MemberChange, MemberState, MemberWatch};
use tokio::time::timeout;

use super::node::DEADLINE;

/// Returns the next change as text.
async fn next(watch: &mut MemberWatch) -> Option<String> {
    let change = timeout(DEADLINE, watch.next()).await.expect("in time")?;
    Some(match change {
        MemberChange::Up { id, addr, .. } => format!("up {id} {addr}"),
        MemberChange::Down { id, .. } => format!("down {id}"),
        MemberChange::Left { id, .. } => format!("left {id}"),
        other => format!("{other:?}"),
    })
}

fn up(db: &Db) -> Option<String> {
    Some(format!("up {} {}", db.id(), db.addr()))
}

#[tokio::test(start_paused = true)]
async fn members_that_join_fail_return_and_leave_are_reported() {
    let cluster = Cluster::new(1);
    let a = cluster.start_agent("a").await;
    let mut watch = a.watch_members().await.unwrap();
    assert_eq!(next(&mut watch).await, up(&a));
    let b = cluster.start_agent("b").await;
    let seen = async |state: MemberState| {
        let members = a.members().await.unwrap().into_iter();
        let members: Vec<_> = members.map(|it| (it.id, it.addr, it.state)).collect();
        let own = (a.id().clone(), a.addr(), MemberState::Alive);
        assert_eq!(members, [own, (b.id().clone(), b.addr(), state)]);
        assert_eq!(a.addr_of(b.id()), state.is_live().then_some(b.addr()));
    };
    assert_eq!(next(&mut watch).await, up(&b));
    seen(MemberState::Alive).await;

    cluster.crash("b").await;
    assert_eq!(next(&mut watch).await.unwrap(), "down b");
    seen(MemberState::Down).await;

    let returned = cluster.restart("b").await;
    assert_eq!(next(&mut watch).await, up(&b));
    returned.leave().await;
    assert_eq!(next(&mut watch).await.unwrap(), "left b");
    seen(MemberState::Left).await;

    a.close().await;
    assert_eq!(next(&mut watch).await, None);
    assert_eq!(a.members().await, Err(Closed));
}

#[tokio::test]
async fn member_that_restarts_at_another_address_is_reported_there() {
    let dir = tempfile::tempdir().unwrap();
    let first = Db::builder().node_id("a").start().await.unwrap();
    let builder = Db::builder().node_id("b").seeds([first.addr()]);
    let builder = builder.state_dir(dir.path());
    let second = builder.clone().start().await.unwrap();
    let mut watch = first.watch_members().await.unwrap();
    assert_eq!(next(&mut watch).await, up(&first));
    assert_eq!(next(&mut watch).await, up(&second));

    second.close().await;
    let moved = builder.bind(([127, 0, 0, 2], 0).into());
    let moved = moved.start().await.unwrap();
    let mut change = next(&mut watch).await;
    // A busy machine can take longer to restart the node than to detect its end.
    if change.as_deref() == Some("down b") {
        change = next(&mut watch).await;
    }
    assert_eq!(change, up(&moved));
}
