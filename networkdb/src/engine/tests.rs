//! The whole engine: one or a few nodes, driven by hand.

mod attaching;
mod calling;
mod comparing;
mod confirming;
mod crowding;
mod digests;
mod exchanging;
mod feeding;
mod isolation;
mod lifecycle;
mod lifetimes;
mod limits;
mod net;
mod nodes;
mod pushing;
mod refuting;
mod relaying;
mod releasing;
mod requesting;
mod restoring;
mod rules;
mod saving;
mod syncing;
mod timers;
mod twins;
mod watching;
mod writing;

use super::context::KIND_GOSSIP;
use super::*;
use crate::config::Config;
use crate::id::LamportTime;
use crate::wire;
use bytes::Bytes;

/// Wall-clock time at which tests begin.
const UNIX_START: Duration = Duration::from_secs(1_800_000_000);

/// Shortcuts to single calls of a part.
impl Engine {
    fn open_exchange(&mut self, to: SocketAddr, now: Instant) {
        let (sessions, view, io) = self.sessions(now);
        sessions.open_exchange(to, None, view, io);
    }

    fn send_cluster_digest(&mut self, to: SocketAddr) {
        self.cluster.send_digest(to, &mut self.io);
    }

    fn send_network_digest(&mut self, to: SocketAddr) {
        let message = self.tables.digest_message(&network(), &self.io);
        self.io.send_gossip(to, &message.expect("attached"));
    }

    fn receive_network_digest(&mut self, node: &NodeId, digest: Digest, now: Instant) {
        let (sessions, view, io) = self.sessions(now);
        sessions.receive_network_digest(&network(), node, digest, view, io);
    }
}

/// Access for other tests.
impl Identity {
    /// Returns a new node whose key is derived from its name.
    pub(crate) fn of_test(name: &str, advertise: SocketAddr) -> Self {
        Self {
            name: NodeName::new(name).expect("a valid name"),
            key: NodeKey::of_test(name),
            advertise,
            unix: UNIX_START,
            last_run: None,
        }
    }
}

fn engine() -> (Engine, Instant) {
    engine_with(|_| {})
}

fn engine_with(change: impl FnOnce(&mut Identity)) -> (Engine, Instant) {
    #[expect(
        clippy::disallowed_methods,
        reason = "an engine needs some instant to start at"
    )]
    let now = Instant::now();
    let mut identity = Identity::of_test("n", ([127, 0, 0, 1], 7_946).into());
    change(&mut identity);
    let config = Config {
        value_bytes_max: 8,
        entries_max: 2,
        ..Config::lan()
    };
    let config = config.check().expect("valid");
    (Engine::new(config, &identity, 1, now), now)
}

fn network() -> NetworkId {
    NetworkId::new("net").expect("a valid name")
}

fn place(key: &str) -> (crate::id::TableName, crate::id::Key) {
    (
        crate::id::TableName::new("t").expect("a valid name"),
        crate::id::Key::new(key).expect("a valid name"),
    )
}

fn create(
    engine: &mut Engine,
    key: &str,
    value: &'static str,
    now: Instant,
) -> Result<(), WriteError> {
    let (table, key) = place(key);
    engine.create_entry(
        &network(),
        &table,
        &key,
        Bytes::from_static(value.as_bytes()),
        now,
    )
}

#[test]
fn write_to_a_network_that_was_not_joined_is_refused_with_advice() {
    let (mut engine, now) = engine();
    let refused = create(&mut engine, "k", "v", now).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "this node is not attached to network net, join the network first"
    );
}

#[test]
fn create_refuses_a_visible_entry_and_update_and_delete_a_missing_one() {
    let (mut engine, now) = engine();
    engine.join_network(&network(), now).unwrap();
    let (table, key) = place("k");
    let value = Bytes::from_static(b"v");
    let updated = engine.update_entry(&network(), &table, &key, value, now);
    assert!(matches!(updated, Err(WriteError::Missing { .. })));
    create(&mut engine, "k", "v", now).unwrap();
    assert!(matches!(
        create(&mut engine, "k", "v", now),
        Err(WriteError::Exists { .. })
    ));
    engine.delete_entry(&network(), &table, &key, now).unwrap();
    let deleted = engine.delete_entry(&network(), &table, &key, now);
    assert!(matches!(deleted, Err(WriteError::Missing { .. })));
    create(&mut engine, "k", "v", now).unwrap();
}

#[test]
fn refused_write_names_the_limit_and_its_value() {
    let (mut engine, now) = engine();
    engine.join_network(&network(), now).unwrap();
    let large = create(&mut engine, "k", "123456789", now).unwrap_err();
    assert_eq!(large.to_string(), "the value has 9 bytes, the limit is 8");
    create(&mut engine, "k1", "v", now).unwrap();
    create(&mut engine, "k2", "v", now).unwrap();
    let full = create(&mut engine, "k3", "v", now).unwrap_err();
    assert_eq!(
        full.to_string(),
        "the network holds 2 entries, which is the limit"
    );
}

#[test]
fn network_can_be_joined_once_and_left_twice() {
    let (mut engine, now) = engine();
    assert!(matches!(
        engine.leave_network(&network(), now),
        Err(NetworkError::Unknown { .. })
    ));
    engine.join_network(&network(), now).unwrap();
    assert!(matches!(
        engine.join_network(&network(), now),
        Err(NetworkError::AlreadyAttached { .. })
    ));
    engine.leave_network(&network(), now).unwrap();
    engine.leave_network(&network(), now).unwrap();
    engine.join_network(&network(), now).unwrap();
}

#[test]
fn no_datagram_can_panic_the_engine() {
    let (mut engine, now) = engine();
    for kind in 0..4_u8 {
        for length in 0..64 {
            let payload: Bytes = vec![kind; length].into();
            let from = ([127, 0, 0, 1], 1).into();
            engine.handle(Input::Datagram { from, payload }, now);
        }
    }
    assert!(engine.stats().refused_malformed > 0);
}
