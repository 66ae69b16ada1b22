//! Round trips of messages, and decoding of invalid bytes.

use std::net::SocketAddr;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::config::Config;
use crate::id::{NodeName, Version};
use crate::identity::{NodeKey, NodeStatement};
use crate::record::value_hash;

/// Access for other tests.
impl NodeStatement {
    /// Returns a statement of a test's node that is up.
    pub(crate) fn of_test(name: &str, addr: SocketAddr, epoch: u64) -> Self {
        let key = NodeKey::of_test(name);
        Self {
            node: key.id(NodeName::new(name).unwrap()),
            public: key.public(),
            epoch: Epoch(epoch),
            addr,
            left: false,
            protocol: Self::PROTOCOL,
            storage: crate::config::Storage::Memory,
        }
    }

    /// Signs the statement with the key of [`NodeKey::of_test`], for the cluster of the default settings.
    pub(crate) fn signed(self) -> SignedNode {
        let key = NodeKey::of_test(self.node.as_str());
        sign_node(self, &key, &Config::lan().cluster)
    }
}

fn record(body: Body) -> TableRecord {
    let (kind, residual) = match &body {
        Body::Value(_) => (WriteKind::Update, None),
        Body::Stub => (WriteKind::Create, Some(Duration::from_millis(1_500))),
        Body::Tombstone => (WriteKind::Delete, Some(Duration::from_millis(1))),
    };
    let value_hash = match &body {
        Body::Value(value) => value_hash(b"x", value),
        Body::Stub => 77,
        Body::Tombstone => 0,
    };
    TableRecord {
        network: NetworkId::new("net/1").unwrap(),
        table: TableName::new("t \"q\"").unwrap(),
        key: Key::new("é/b").unwrap(),
        version: Version {
            time: LamportTime(9),
            owner: NodeId::of_test("n1"),
            stamp: Stamp(LamportTime(4)),
            tombstone: body == Body::Tombstone,
            value_hash,
        },
        kind,
        extra: match body {
            Body::Value(_) => Bytes::from_static(b"x"),
            Body::Stub | Body::Tombstone => Bytes::new(),
        },
        lifetime: matches!(body, Body::Value(_)).then_some(Duration::from_secs(9)),
        body,
        residual,
    }
}

fn decode_single(bytes: Bytes) -> Message {
    let mut decoded = decode(bytes);
    assert_eq!((decoded.unknown, decoded.malformed), (0, 0));
    assert_eq!(decoded.messages.len(), 1);
    decoded.messages.remove(0)
}

#[test]
fn fields_are_encoded_as_protobuf_says() {
    let message = proto::NetworkPushPull {
        l_time: 300,
        node_name: "a".into(),
        nodes: vec![proto::NodeEntry {
            removed: true,
            ..Default::default()
        }],
        more: true,
        differing: vec![1, 300],
        tag: 1,
        ..Default::default()
    };
    let encoded = [
        &[0x08, 0xac, 0x02][..],               // 1: varint
        &[0x1a, 1, b'a'],                      // 3: length and text
        &[0xb2, 0x06, 2, 0x38, 1],             // 102: length and message
        &[0xb8, 0x06, 1],                      // 103: bool
        &[0xda, 0x06, 3, 1, 0xac, 0x02],       // 107: length and packed numbers
        &[0xe1, 0x06, 1, 0, 0, 0, 0, 0, 0, 0], // 108: 8 bytes
    ]
    .concat();
    assert_eq!(message.encode_to_vec(), encoded);
    let with_unknown_field = [&encoded[..], &[0xf8, 0x3f, 5]].concat();
    assert_eq!(
        proto::NetworkPushPull::decode(&*with_unknown_field).unwrap(),
        message
    );
}

#[test]
fn every_kind_of_record_survives_encoding() {
    for body in [
        Body::Value(Bytes::from_static(b"\0v\xff")),
        Body::Value(Bytes::new()),
        Body::Stub,
        Body::Tombstone,
    ] {
        let message = Message::Table(record(body));
        assert_eq!(decode_single(message.encode()), message);
    }
}

/// Generates writes of one network by several owners to several tables, of every kind.
fn writes() -> impl Strategy<Value = Vec<TableRecord>> {
    let body = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..200).prop_map(|value| Body::Value(value.into())),
        any::<u64>().prop_map(|_| Body::Stub),
        Just(Body::Tombstone),
    ];
    let write = (
        body,
        any::<u64>(),
        0..3_u8,
        0..3_u8,
        ".{1,30}",
        any::<u64>(),
    );
    let writes = proptest::collection::vec(write, 1..40);
    writes.prop_map(|writes| {
        let write = |(body, time, owner, table, key, hash): (Body, u64, u8, u8, String, u64)| {
            let mut record = record(body);
            record.version.time = LamportTime(time);
            let (name, tag) = (format!("n{owner}"), NodeTag(7 + u64::from(owner)));
            record.version.owner = NodeId::new(NodeName::new(name).unwrap(), tag);
            record.version.stamp = Stamp(LamportTime(owner.into()));
            record.table = TableName::new(format!("t{table}")).unwrap();
            record.key = Key::new(key).unwrap();
            if record.body == Body::Stub {
                record.version.value_hash = hash.into();
            }
            record
        };
        writes.into_iter().map(write).collect()
    })
}

proptest! {
    #[test]
    fn batch_survives_encoding_within_the_announced_size(records in writes()) {
        let mut writer = BatchWriter::new(records[0].network.clone());
        for record in &records {
            let said = writer.bytes_with(record);
            writer.push(record);
            prop_assert!(writer.bytes_max() <= said);
        }
        let said = writer.bytes_max();
        let bytes = writer.finish();
        prop_assert!(records.len() == 1 || bytes.len() <= said);
        let expected = match &records[..] {
            [single] => Message::Table(single.clone()),
            _ => Message::Records(records),
        };
        prop_assert_eq!(decode_single(bytes), expected);
    }

    #[test]
    fn damaged_batch_does_not_panic_the_decoder(
        records in writes(),
        damages in proptest::collection::vec((any::<usize>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = Message::Records(records).encode().to_vec();
        for (at, with) in damages {
            let at = at % bytes.len();
            bytes[at] = with;
        }
        let decoded = decode(bytes.into());
        prop_assert!(decoded.messages.len() <= 1);
    }
}

#[test]
fn batch_with_an_unlisted_owner_is_malformed() {
    let row = proto::table_batch::Row {
        key: Bytes::from_static(b"k"),
        owner: 1,
        ..Default::default()
    };
    let batch = proto::TableBatch {
        network_id: "n".into(),
        owners: vec![proto::table_batch::Owner {
            node_name: "n".into(),
            tag: 1,
            joined: 1,
        }],
        tables: vec!["t".into()],
        rows: vec![row],
    };
    let decoded = decode(convert::pack(MessageType::TableBatch, &batch));
    assert_eq!((decoded.malformed, decoded.messages.len()), (1, 0));
}

#[test]
fn compound_is_flattened_in_order() {
    let first = Message::Table(record(Body::Tombstone));
    let second = Message::SyncEnd {
        network: NetworkId::new("n").unwrap(),
    };
    let decoded = decode(compound(vec![first.encode(), second.encode()]));
    assert_eq!(decoded.messages, [first, second]);
}

#[test]
fn nested_compound_is_malformed() {
    let inner = compound(vec![Bytes::from_static(b""), Bytes::from_static(b"")]);
    let decoded = decode(compound(vec![inner.clone(), inner]));
    assert_eq!(decoded.malformed, 2);
    assert!(decoded.messages.is_empty());
}

#[test]
fn unknown_type_is_skipped_and_counted() {
    let message = proto::GossipMessage {
        r#type: 4711,
        data: Bytes::new(),
    };
    let decoded = decode(message.encode_to_vec().into());
    assert_eq!((decoded.unknown, decoded.malformed), (1, 0));
}

#[test]
fn tombstone_without_residual_is_malformed() {
    let mut tombstone = record(Body::Tombstone);
    tombstone.residual = None;
    assert_eq!(decode(Message::Table(tombstone).encode()).malformed, 1);
}

#[test]
fn residual_in_seconds_from_docker_is_accepted() {
    let event = proto::TableEvent {
        r#type: proto::table_event::Type::Delete.into(),
        node_name: "n".into(),
        network_id: "n".into(),
        table_name: "t".into(),
        key: "k".into(),
        residual_reap_time: 7,
        tag: 1,
        ..Default::default()
    };
    let event = convert::pack(MessageType::TableEvent, &event);
    let Message::Table(record) = decode_single(event) else {
        panic!("not a table event");
    };
    assert_eq!(record.residual, Some(Duration::from_secs(7)));
}

fn attachment() -> AttachmentRecord {
    AttachmentRecord {
        network: NetworkId::new("net").unwrap(),
        node: NodeId::of_test("n"),
        stamp: record(Body::Stub).version.stamp,
        left: true,
        signature: [9; 64],
        residual: Some(Duration::from_secs(3)),
    }
}

fn statement() -> NodeStatement {
    NodeStatement::of_test("n", ([10, 0, 0, 1], 7_946).into(), 5)
}

#[test]
fn cluster_messages_survive_encoding() {
    let (attachment, node) = (
        attachment(),
        NodeRecord {
            signed: statement().signed(),
            removed: true,
            residual: Some(Duration::from_millis(30)),
        },
    );
    let push_pull = PushPull {
        node: attachment.node.clone(),
        network_time: LamportTime(8),
        table_time: LamportTime(9),
        nodes: vec![node.clone()],
        attachments: vec![attachment.clone()],
        compare: Some(NodeDigests {
            bits: 1,
            ranges: vec![Digest(7), Digest(8)],
        }),
        differing: None,
        more: true,
    };
    let answer = PushPull {
        compare: None,
        differing: Some(NodeRanges {
            bits: 8,
            ranges: vec![3, 255],
        }),
        ..push_pull.clone()
    };
    let digests = Digests {
        node: attachment.node.clone(),
        kind: DigestsKind::Notice,
        cluster: None,
        networks: vec![(attachment.network.clone(), Digest(9))],
        unix_ms: 1_800_000_000_000,
        is_ready: false,
        is_searching: false,
        is_incomplete: false,
        awaits_holder: false,
    };
    let question = Digests {
        kind: DigestsKind::Question(7),
        cluster: Some(Digest(1 << 90)),
        networks: Vec::new(),
        ..digests.clone()
    };
    let answer_with_digests = Digests {
        kind: DigestsKind::Answer(7),
        is_ready: true,
        is_searching: true,
        is_incomplete: true,
        awaits_holder: true,
        ..question.clone()
    };
    for message in [
        Message::Digests(digests),
        Message::Digests(question),
        Message::Digests(answer_with_digests),
        Message::PushPull(push_pull),
        Message::PushPull(answer),
        Message::Attachment(attachment),
        Message::Node(node),
    ] {
        assert_eq!(decode_single(message.encode()), message);
    }
}

#[test]
fn calls_and_answers_survive_encoding() {
    let with_nothing = Call {
        nonce: u64::MAX,
        tag: NodeTag(1),
        epoch: Epoch(0),
        prove: false,
        caller: None,
    };
    let with_everything = Call {
        epoch: Epoch(7),
        prove: true,
        caller: Some(statement().signed()),
        ..with_nothing
    };
    let short = Answer {
        nonce: 1,
        statement: None,
        proof: None,
        caller_address: None,
    };
    let long = Answer {
        statement: Some(statement().signed()),
        proof: Some(Proof {
            started: 3,
            signature: [4; 64],
        }),
        caller_address: Some([192, 0, 2, 1].into()),
        ..short
    };
    for message in [
        Message::Call(with_nothing),
        Message::Call(with_everything),
        Message::Answer(short),
        Message::Answer(long),
    ] {
        assert_eq!(decode_single(message.encode()), message);
    }
}

#[test]
fn signature_of_a_statement_survives_encoding_and_covers_every_byte() {
    let v6 = NodeStatement {
        addr: "[2001:db8::1]:9".parse().unwrap(),
        left: true,
        ..statement()
    };
    for statement in [statement(), v6] {
        let sent = NodeRecord::new(statement.signed());
        let Message::Node(received) = decode_single(Message::Node(sent.clone()).encode()) else {
            panic!("not a node record");
        };
        let cluster = Config::lan().cluster;
        assert!(received.signed.is_valid(&cluster));
        assert!(!received.signed.is_valid("another"));
        for at in 0..sent.signed.encoded().len() {
            let mut encoded = sent.signed.encoded().to_vec();
            encoded[at] ^= 1;
            let statement = NodeStatement::clone(&sent.signed);
            let forged = SignedNode::new(statement, encoded.into(), *sent.signed.signature());
            assert!(!forged.is_valid(&cluster), "byte {at}");
        }
    }
}

/// Returns the numbers of valid and of malformed messages if a node sends this as its statement.
fn received_statement(encoded: Vec<u8>) -> (usize, u64) {
    let event = proto::NodeEvent {
        statement: encoded.into(),
        signature: vec![0; 64].into(),
        ..Default::default()
    };
    let decoded = decode(convert::pack(MessageType::NodeEvent, &event));
    (decoded.messages.len(), decoded.malformed)
}

#[test]
fn statement_with_an_invalid_field_is_malformed() {
    let valid = statement().signed().encoded().clone();
    assert_eq!(received_statement(valid.to_vec()), (1, 0));
    let changes: [fn(&mut proto::NodeStatement); 10] = [
        |statement| statement.id.clear(),
        |statement| statement.id = "x".repeat(256),
        |statement| statement.public_key = vec![1; 31].into(),
        |statement| statement.epoch = Epoch::END.0,
        |statement| statement.address = vec![10, 0, 0].into(),
        |statement| statement.address = vec![0; 4].into(),
        |statement| statement.address = vec![224, 0, 0, 1].into(),
        |statement| statement.port = 0,
        |statement| statement.port = 1 << 16,
        |statement| statement.protocol = 256,
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut statement = proto::NodeStatement::decode(valid.clone()).unwrap();
        change(&mut statement);
        let received = received_statement(statement.encode_to_vec());
        assert_eq!(received, (0, 1), "change {number}");
    }
}

#[test]
fn statement_with_more_unknown_fields_than_fit_is_malformed() {
    let valid = statement().signed().encoded().to_vec();
    // Field 15 with 100 and with 1,024 bytes.
    let small = [&valid[..], &[0x7a, 100], &[0; 100]].concat();
    assert_eq!(received_statement(small), (1, 0));
    let large = [&valid[..], &[0x7a, 0x80, 0x08], &[0; 1_024]].concat();
    assert_eq!(received_statement(large), (0, 1));
}

#[test]
fn sync_messages_survive_encoding() {
    let attachment = attachment();
    let offer = Offer {
        network: attachment.network.clone(),
        node: attachment.node.clone(),
        network_time: LamportTime(1),
        table_time: LamportTime(2),
        attachments: vec![attachment.clone()],
        attachments_digest: Digest(4),
        tables: vec![TableDigest {
            table: TableName::new("t").unwrap(),
            digest: Digest(3),
            bits: 1,
            ranges: vec![1, 2],
        }],
        more: false,
        state_hash: None,
    };
    let hashed = Offer {
        state_hash: Some(StateHash([7; 32])),
        ..offer.clone()
    };
    let ranges = Ranges {
        network: attachment.network.clone(),
        node: attachment.node.clone(),
        network_time: LamportTime(1),
        table_time: LamportTime(2),
        tables: vec![TableRanges {
            table: TableName::new("t").unwrap(),
            bits: 3,
            ranges: vec![0, 7],
        }],
    };
    for message in [
        Message::Offer(offer),
        Message::Offer(hashed),
        Message::Inspect {
            network: attachment.network.clone(),
            node: attachment.node.clone(),
            hash_table: None,
        },
        Message::Inspect {
            network: attachment.network.clone(),
            node: attachment.node.clone(),
            hash_table: Some(TableName::new("t").unwrap()),
        },
        Message::Attachments {
            network: attachment.network.clone(),
            attachments: vec![attachment],
        },
        Message::Narrow(Narrow {
            network: NetworkId::new("net").unwrap(),
            tables: vec![TableNarrow {
                differing: TableRanges {
                    table: TableName::new("t").unwrap(),
                    bits: 6,
                    ranges: vec![5, 63],
                },
                step: 1,
                digests: vec![1, u64::MAX, 3, 4],
            }],
            more: true,
        }),
        Message::Ranges(ranges),
        Message::Records(vec![record(Body::Stub), record(Body::Tombstone)]),
    ] {
        assert_eq!(decode_single(message.encode()), message);
    }
}

#[test]
fn batch_holds_at_least_one_row() {
    let batch = proto::TableBatch {
        network_id: "net".to_owned(),
        ..proto::TableBatch::default()
    };
    assert_eq!(
        decode(convert::pack(MessageType::TableBatch, &batch)).malformed,
        1
    );
}

proptest! {
    #[test]
    fn decoder_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..512)) {
        let decoded = decode(bytes.into());
        prop_assert!(decoded.messages.len() <= 512);
    }

    #[test]
    fn damaged_message_does_not_panic_the_decoder(at in 0_usize..200, with in any::<u8>()) {
        let mut bytes = Message::Records(vec![record(Body::Stub)]).encode().to_vec();
        let at = at % bytes.len();
        bytes[at] = with;
        let decoded = decode(bytes.into());
        prop_assert!(decoded.messages.len() <= 1);
    }
}

/// Returns an encoded batch of the shortest possible rows.
fn batch_of(rows: usize) -> Bytes {
    let row = proto::table_batch::Row {
        key: Bytes::from_static(b"k"),
        ..Default::default()
    };
    let batch = proto::TableBatch {
        network_id: "n".into(),
        owners: vec![proto::table_batch::Owner {
            node_name: "n".into(),
            tag: 1,
            joined: 1,
        }],
        tables: vec!["t".into()],
        rows: vec![row; rows],
    };
    convert::pack(MessageType::TableBatch, &batch)
}

#[test]
fn batch_has_a_limited_number_of_rows() {
    assert_eq!(decode(batch_of(ROWS_MAX)).messages.len(), 1);
    assert_eq!(decode(batch_of(ROWS_MAX + 1)).malformed, 1);
    // A few kilobytes that become a million rows.
    let frame = compressed(batch_of(300_000));
    assert!(frame.len() < 9_000, "{} bytes", frame.len());
    assert_eq!(decode_frame(frame).malformed, 1);
}

#[test]
fn compound_cannot_hold_many_full_batches() {
    let decoded = decode(compound(vec![batch_of(ROWS_MAX); 5]));
    assert_eq!((decoded.messages.len(), decoded.malformed), (1, 4));
}

/// Returns a table event with the smallest valid content.
fn event(change: impl FnOnce(&mut proto::TableEvent)) -> Decoded {
    let mut event = proto::TableEvent {
        r#type: proto::table_event::Type::Create.into(),
        node_name: "n".into(),
        network_id: "n".into(),
        table_name: "t".into(),
        key: "k".into(),
        tag: 1,
        ..Default::default()
    };
    change(&mut event);
    decode(convert::pack(MessageType::TableEvent, &event))
}

#[test]
fn extra_fields_are_limited_and_part_of_the_version() {
    let with_extra = |bytes| event(|event| event.extra = vec![7; bytes].into());
    assert_eq!(with_extra(256).malformed, 1);
    let hash = |decoded: Decoded| {
        let Message::Table(record) = &decoded.messages[0] else {
            panic!("not a table event");
        };
        record.version.value_hash
    };
    assert_ne!(hash(with_extra(255)), hash(with_extra(254)));
}

#[test]
fn remaining_times_are_cut_to_ten_years() {
    let decoded = event(|event| {
        event.expiry_ms = u64::MAX;
        event.residual_ms = u64::MAX;
    });
    let Message::Table(record) = &decoded.messages[0] else {
        panic!("not a table event");
    };
    let ten_years = Some(Duration::from_secs(10 * 365 * 24 * 3_600));
    assert_eq!((record.lifetime, record.residual), (ten_years, ten_years));
}

#[test]
fn hash_of_a_dropped_value_has_16_bytes() {
    for (bytes, malformed) in [(0, 1), (8, 1), (16, 0), (17, 1)] {
        let decoded = event(|event| {
            event.stub = true;
            event.residual_ms = 1;
            event.value_hash = vec![1; bytes].into();
        });
        assert_eq!(decoded.malformed, malformed, "{bytes} bytes");
    }
}

#[test]
fn tombstones_of_expired_entries_are_marked_in_events_and_batches() {
    let mut expired = record(Body::Tombstone);
    expired.version.value_hash = crate::record::EXPIRED;
    assert!(expired.version.has_expired());
    let other = record(Body::Tombstone);
    let single = Message::Table(expired.clone());
    assert_eq!(decode_single(single.encode()), single);
    let batch = Message::Records(vec![expired, other]);
    assert_eq!(decode_single(batch.encode()), batch);
}

#[test]
fn messages_about_confirmed_tombstones_survive_encoding_and_have_valid_ranges() {
    let (network, node) = (NetworkId::new("net").unwrap(), NodeId::of_test("n1"));
    let request = ConfirmRequest {
        network: network.clone(),
        node: node.clone(),
        round: u64::MAX,
        attached: Digest(7),
        after: LamportTime(3),
        until: LamportTime(9),
        digests: vec![1, u64::MAX],
        is_lasting: true,
    };
    let copy = CopyRequest {
        network: network.clone(),
        node: node.clone(),
        bytes: 5,
    };
    let response = ConfirmResponse {
        network: network.clone(),
        node: node.clone(),
        round: 1,
        ranges: 1 << 63,
        is_released: true,
    };
    let release = Release {
        network,
        node,
        round: 2,
        ranges: 3,
        lasting_until: Some(LamportTime(0)),
    };
    for message in [
        Message::ConfirmRequest(request.clone()),
        Message::ConfirmResponse(response),
        Message::Release(release),
        Message::CopyRequest(copy),
    ] {
        assert_eq!(decode_single(message.encode()), message);
    }
    let is_malformed = |change: fn(&mut ConfirmRequest)| {
        let mut request = request.clone();
        change(&mut request);
        decode(Message::ConfirmRequest(request).encode()).malformed == 1
    };
    assert!(is_malformed(|request| request.digests.clear()));
    assert!(is_malformed(|request| request.digests = vec![0; 3]));
    assert!(is_malformed(|request| request.digests = vec![0; 128]));
    assert!(is_malformed(|request| request.after = LamportTime(10)));
}

#[test]
fn requests_to_hold_a_record_survive_encoding() {
    let node = NodeId::of_test("n1");
    for (body, needs_consent) in [
        (Body::Value(Bytes::from_static(b"v")), true),
        (Body::Stub, true),
        (Body::Tombstone, false),
    ] {
        let message = Message::StoreRequest(StoreRequest {
            node: node.clone(),
            number: u64::MAX,
            record: record(body),
            needs_consent,
        });
        assert_eq!(decode_single(message.encode()), message);
    }
    let response = |decision| {
        Message::StoreResponse(StoreResponse {
            node: node.clone(),
            number: 1,
            decision,
        })
    };
    for decision in [
        Decision::Accept(Vec::new()),
        Decision::Accept(vec![0xff]),
        Decision::Reject("é".to_owned()),
    ] {
        let message = response(decision);
        assert_eq!(decode_single(message.encode()), message);
    }
    let invalid = proto::StoreResponse {
        node_name: "n1".into(),
        tag: 1,
        rejected: true,
        answer: Bytes::from_static(b"\xff"),
        ..Default::default()
    };
    let invalid = convert::pack(MessageType::StoreResponse, &invalid);
    assert_eq!(decode(invalid).malformed, 1, "a reason is text");
}

#[test]
fn refusal_is_read_back_unless_its_scope_is_unknown() {
    for counted in [Counted::Cluster, Counted::Address, Counted::Network] {
        let message = Message::Refusal(Refusal { counted, nodes: 64 });
        assert_eq!(decode_single(message.encode()), message);
    }
    let unknown = proto::Refusal { scope: 4, nodes: 1 };
    assert_eq!(
        decode(convert::pack(MessageType::Refusal, &unknown)).malformed,
        1
    );
}
