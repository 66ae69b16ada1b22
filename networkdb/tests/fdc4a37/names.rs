//! Former names and conversions.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use networkdb::engine::{Engine, Identity, Rule};
use networkdb::internal::{NodeKey, NodeTag};
use networkdb::node::{AdvertiseError, BindError, StartError, StateDirError};
use networkdb::wire::frame::{DatagramSeal, Hello};
use networkdb::wire::proto::{GossipMessage, MessageType, TableEvent, table_event};
use networkdb::{Config, Generation, GossipKey, Keyring, NodeId, TableName, TableOptions};

#[test]
fn generation_is_above_its_floor() {
    assert_eq!(Generation::after(Generation(0), 5, 7).to_string(), "50007");
    assert_eq!(Generation::after(Generation(0x9_ffff), 5, 0).0, 0xa_0000);
}

#[test]
fn later_run_of_an_engine_has_a_higher_generation() {
    let generation = |seconds| {
        let identity = Identity {
            name: "n".parse().unwrap(),
            key: NodeKey::from_secret([1; 32]),
            advertise: ([127, 0, 0, 1], 1).into(),
            unix: Duration::from_secs(seconds),
            last_run: None,
        };
        Engine::new(Config::lan().check().unwrap(), &identity, 1, now()).generation()
    };
    assert!(generation(2) > generation(1));
}

#[test]
fn rules_have_their_former_names() {
    let former = [Rule::TakeAsFound, Rule::TakenAddress, Rule::VoicedAgain];
    let names = "[AdoptOwnEntries, ReusedAddress, RepeatedSuspicion]";
    assert_eq!(format!("{former:?}"), names);
    assert!(Config::lan().check().unwrap().keeps(Rule::TakeAsFound));
}

#[test]
fn node_id_converts_to_its_name() {
    let id = NodeId::new("n1".parse().unwrap(), NodeTag(7));
    assert_eq!(serde_json::to_string(&id).unwrap(), r#""n1""#);
    assert_eq!(String::from(id), "n1");
}

#[test]
fn table_without_options_is_found_by_its_text() {
    let stored = TableName::with_options("z", TableOptions::default().stored());
    let tables = BTreeSet::from([TableName::new("a").unwrap(), stored.unwrap()]);
    assert!(tables.contains("a"));
    assert!(!tables.contains("z"));
}

#[test]
fn errors_of_a_start_name_their_setting() {
    let invalid = Config {
        cluster: String::new(),
        ..Config::lan()
    };
    let bind = BindError {
        addr: ([127, 0, 0, 1], 1).into(),
        source: io::ErrorKind::AddrInUse.into(),
    };
    let locked = StateDirError::Locked { path: "d".into() };
    for (error, setting) in [
        (StartError::from(invalid.check().unwrap_err()), "protocol"),
        (AdvertiseError::None.into(), "advertise"),
        (bind.into(), "bind"),
        (locked.into(), "state_dir"),
    ] {
        assert!(matches!(error, StartError::Setting { name, .. } if name == setting));
    }
}

#[test]
fn hello_accepts_only_an_answer_of_its_cluster() {
    let hello = Hello::opening("c", None, NodeTag(1), [1; 16]);
    let (answer, ..) = Hello::answer(&hello, NodeTag(1), "c", None, [2; 16]).unwrap();
    assert!(hello.answered(&answer, "c", None).is_ok());
    assert!(hello.answered(&answer, "other", None).is_err());
}

#[test]
fn datagram_of_a_sender_that_does_not_answer_is_unproven() {
    let keyring = Keyring::new(GossipKey::generate());
    let seal = |node| DatagramSeal::new("c", NodeTag(node), Some(keyring.clone()), [1; 8]);
    let (mut silent, mut receiver) = (seal(1), seal(2));
    let from = ([127, 0, 0, 1], 1).into();
    for (seconds, dropped) in [(0, 0), (600, 1)] {
        let now = now() + Duration::from_secs(seconds);
        let datagram = silent.seal(b"text", NodeTag(2), now);
        receiver
            .open(&datagram, from, now, Default::default)
            .unwrap();
        assert_eq!(receiver.unproven(), dropped);
    }
}

#[test]
fn enumerations_convert_numbers_and_names() {
    let mut message = GossipMessage::default();
    message.set_type(MessageType::PushPull);
    assert_eq!(
        (message.r#type, message.r#type()),
        (3, MessageType::PushPull)
    );
    let unknown = TableEvent {
        r#type: 99,
        ..TableEvent::default()
    };
    assert_eq!(unknown.r#type(), table_event::Type::Invalid);
    assert!(MessageType::is_valid(3) && !MessageType::is_valid(99));
    let definitions = include_str!("../../proto/networkdb.proto");
    let known: Vec<_> = (0..200).filter_map(MessageType::from_i32).collect();
    assert!(known.contains(&MessageType::Compressed));
    for kind in known {
        let name = kind.as_str_name();
        assert!(definitions.contains(&format!(" {name} = {};", i32::from(kind))));
        assert_eq!(MessageType::from_str_name(name), Some(kind));
    }
}

#[expect(clippy::disallowed_methods, reason = "any start time will do")]
fn now() -> std::time::Instant {
    std::time::Instant::now()
}
