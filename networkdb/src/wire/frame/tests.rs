//! Tests of datagram and stream seals, and of attacks on the challenge.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use proptest::prelude::*;

use super::challenge::{
    CHALLENGE_LIFETIME, CHALLENGE_PERIOD, CHALLENGES_MAX, HELD_BYTES_MAX, HELD_DATAGRAMS_MAX,
};
use super::datagram::{FRESH, SENDER_IDLE_TIMEOUT, SENDERS_MAX};
use super::*;
use crate::id::NodeTag;
use crate::keyring::Keyring;

const TRIP: Duration = Duration::from_millis(1);
/// Receiver of datagrams whose sender does not know the tag of the receiver.
const ANY: NodeTag = NodeTag(0);

fn ring(keys: &str) -> Keyring {
    let lines: Vec<_> = keys
        .chars()
        .map(|key| format!("{}A=", key.to_string().repeat(42)))
        .collect();
    Keyring::parse(&lines.join("\n")).unwrap()
}

fn addr(last: u8) -> SocketAddr {
    ([127, 0, 0, last], 7_946).into()
}

/// Node under test, with a number from which its address and nonces are derived.
struct Node {
    seal: DatagramSeal,
    number: u8,
    nonces: u64,
}

impl Node {
    fn new(number: u8, keys: Option<&str>) -> Self {
        Self::run(number, 1, keys)
    }

    fn run(number: u8, run: u8, keys: Option<&str>) -> Self {
        let tag = NodeTag(number.into());
        let seal = DatagramSeal::new("c", tag, keys.map(ring), [run; 8]);
        Self {
            seal,
            number,
            nonces: u64::from(run) << 32,
        }
    }

    fn open_from(&mut self, from: u8, datagram: &[u8], at: Instant) -> Result<Opened, SealError> {
        let nonces = &mut self.nonces;
        self.seal.open(datagram, addr(from), at, || {
            *nonces += 1;
            nonces.to_be_bytes()
        })
    }
}

/// Returns the start time of a test.
#[expect(
    clippy::disallowed_methods,
    reason = "tests need some instant to count from"
)]
fn start() -> Instant {
    Instant::now()
}

fn pair() -> (Node, Node, Instant) {
    (Node::new(1, Some("x")), Node::new(2, Some("x")), start())
}

/// Delivers a datagram and all replies. Returns the payloads for the engine of the receiver.
fn exchange(from: &mut Node, to: &mut Node, datagram: Bytes, at: &mut Instant) -> Vec<Bytes> {
    let (mut payloads, mut next, mut hops) = (Vec::new(), Some(datagram), 0);
    while let Some(datagram) = next {
        hops += 1;
        assert!(hops <= 3, "replies do not end");
        *at += TRIP;
        let (near, far) = if hops % 2 == 1 {
            (&from.number, &mut *to)
        } else {
            (&to.number, &mut *from)
        };
        let opened = far.open_from(*near, &datagram, *at).unwrap();
        let is_short = |reply: &Bytes| reply.len() <= datagram.len();
        assert!(opened.reply.as_ref().is_none_or(is_short));
        payloads.extend(opened.payloads);
        next = opened.reply;
    }
    payloads
}

/// Makes the second node trust the first.
fn establish_trust(from: &mut Node, to: &mut Node, at: &mut Instant) {
    let datagram = from.seal.seal(b"good day", ANY, *at);
    assert_eq!(exchange(from, to, datagram, at), ["good day"]);
}

#[test]
fn first_contact_takes_one_round_trip_and_loses_nothing() {
    let (mut a, mut b, mut now) = pair();
    let first = a.seal.seal(b"payload 1", ANY, now);
    let second = a.seal.seal(b"payload 2", ANY, now);
    let opened = b.open_from(1, &second, now).unwrap();
    assert_eq!(opened.payloads, [""; 0]);
    let challenge = opened.reply.unwrap();
    let opened = b.open_from(1, &first, now).unwrap();
    assert_eq!(opened, Opened::default(), "no second challenge");
    let response = a.open_from(2, &challenge, now).unwrap().reply.unwrap();
    let opened = b.open_from(1, &response, now).unwrap();
    assert_eq!(opened.payloads, ["payload 1", "payload 2"]);
    assert_eq!(opened.reply, None);
    let third = a.seal.seal(b"payload 3", ANY, now);
    assert_eq!(exchange(&mut a, &mut b, third, &mut now), ["payload 3"]);
}

#[test]
fn a_datagram_opens_once_and_not_at_its_sender() {
    let (mut a, mut b, mut now) = pair();
    establish_trust(&mut a, &mut b, &mut now);
    let datagram = a.seal.seal(b"hello", ANY, now);
    assert_eq!(b.open_from(1, &datagram, now).unwrap().payloads, ["hello"]);
    let replayed = Err(SealError::Replayed);
    assert_eq!(b.open_from(1, &datagram, now), replayed);
    assert_eq!(a.open_from(1, &datagram, now), replayed);
}

#[test]
fn every_changed_byte_breaks_the_seal() {
    let (mut a, mut b, mut now) = pair();
    for known in [false, true] {
        let datagram = a.seal.seal(b"good day", ANY, now);
        for at in 0..datagram.len() {
            let mut changed = datagram.to_vec();
            changed[at] ^= 1;
            assert!(b.open_from(1, &changed, now).is_err(), "byte {at}");
        }
        if !known {
            assert_eq!(exchange(&mut a, &mut b, datagram, &mut now), ["good day"]);
        }
    }
}

#[test]
fn error_distinguishes_keys_clusters_versions_and_plain_text() {
    let (mut a, _, now) = pair();
    let mut plain = Node::new(3, None);
    let (sealed, open) = (a.seal.seal(b"", ANY, now), plain.seal.seal(b"", ANY, now));
    let mut other = Node::new(4, Some("y"));
    assert_eq!(other.open_from(1, &sealed, now), Err(SealError::Key));
    assert_eq!(plain.open_from(1, &sealed, now), Err(SealError::Sealed));
    assert_eq!(a.open_from(3, &open, now), Err(SealError::Plain));
    assert_eq!(a.open_from(3, &[9, 1], now), Err(SealError::Version(9)));
    assert_eq!(
        a.open_from(3, &[PROTOCOL_VERSION, 9], now),
        Err(SealError::NotOurs)
    );
    assert_eq!(a.open_from(3, b"GET /", now), Err(SealError::NotOurs));
    other.seal = DatagramSeal::new("d", NodeTag(5), Some(ring("x")), [1; 8]);
    assert_eq!(other.open_from(1, &sealed, now), Err(SealError::Broken));
    other.seal = DatagramSeal::new("d", NodeTag(5), None, [1; 8]);
    assert_eq!(other.open_from(3, &open, now), Err(SealError::Cluster));
}

#[test]
fn no_challenge_without_keys() {
    let (mut a, mut b, now) = (Node::new(1, None), Node::new(2, None), start());
    let opened = b
        .open_from(1, &a.seal.seal(b"hello", ANY, now), now)
        .unwrap();
    assert_eq!(opened.payloads, ["hello"]);
    assert_eq!(opened.reply, None);
}

#[test]
fn recording_replayed_to_a_restarted_receiver_is_rejected() {
    let (mut a, mut b, mut now) = pair();
    establish_trust(&mut a, &mut b, &mut now);
    let recorded: Vec<_> = (0..3).map(|_| a.seal.seal(b"old news", ANY, now)).collect();
    now += FRESH * 3;
    // The sender is down and does not answer.
    let mut restarted = Node::run(2, 2, Some("x"));
    for datagram in &recorded {
        let opened = restarted.open_from(1, datagram, now).unwrap();
        assert_eq!(opened.payloads, [""; 0]);
    }
    // The sender answers, but its old datagrams are rejected.
    for at in [now, now + CHALLENGE_LIFETIME * 2] {
        let mut restarted = Node::run(2, 3, Some("x"));
        let fresh = a.seal.seal(b"something new", ANY, at);
        let mut now = at;
        for datagram in &recorded {
            let opened = restarted.open_from(1, datagram, now).unwrap();
            assert_eq!(opened.payloads, [""; 0]);
        }
        now += CHALLENGE_PERIOD;
        let payloads = exchange(&mut a, &mut restarted, fresh, &mut now);
        assert_eq!(payloads, ["something new"]);
        assert_eq!(restarted.seal.unverified(), 3);
        for datagram in &recorded {
            let replayed = Err(SealError::Replayed);
            assert_eq!(restarted.open_from(1, datagram, now), replayed);
        }
    }
}

#[test]
fn old_recording_is_rejected_when_its_sender_answers() {
    let (mut a, mut b, mut now) = pair();
    let recorded = a.seal.seal(b"old news", ANY, now);
    now += FRESH * 2 + TRIP;
    assert_eq!(exchange(&mut a, &mut b, recorded, &mut now), [""; 0]);
}

#[test]
fn recording_of_a_replaced_run_is_rejected() {
    let (mut old, mut b, mut now) = pair();
    establish_trust(&mut old, &mut b, &mut now);
    let unseen = old.seal.seal(b"never arrived", ANY, now);
    let mut new = Node::run(1, 2, Some("x"));
    establish_trust(&mut new, &mut b, &mut now);
    let opened = b.open_from(1, &unseen, now).unwrap();
    assert_eq!(opened.payloads, [""; 0]);
    // The new run does not answer a challenge to the old one.
    let challenge = opened.reply.unwrap();
    assert_eq!(
        new.open_from(2, &challenge, now),
        Err(SealError::Broken),
        "the challenge names the old run"
    );
    let datagram = new.seal.seal(b"still trusted", ANY, now);
    assert_eq!(
        exchange(&mut new, &mut b, datagram, &mut now),
        ["still trusted"]
    );
}

#[test]
fn recording_below_the_window_is_rejected() {
    let (mut a, mut b, mut now) = pair();
    establish_trust(&mut a, &mut b, &mut now);
    let seen = a.seal.seal(b"seen before", ANY, now);
    let unseen = a.seal.seal(b"held back", ANY, now);
    assert!(b.open_from(1, &seen, now).is_ok());
    for _ in 0..1_100 {
        let datagram = a.seal.seal(b"another", ANY, now);
        assert!(b.open_from(1, &datagram, now).is_ok());
    }
    for recorded in [seen, unseen] {
        let opened = b.open_from(1, &recorded, now);
        assert_eq!(opened, Err(SealError::Replayed));
    }
}

#[test]
fn idle_sender_is_challenged_again() {
    let (mut a, mut b, mut now) = pair();
    establish_trust(&mut a, &mut b, &mut now);
    let held_back = a.seal.seal(b"held back", ANY, now);
    now += SENDER_IDLE_TIMEOUT + TRIP;
    let opened = b.open_from(1, &held_back, now).unwrap();
    assert_eq!(opened.payloads, [""; 0]);
    now += CHALLENGE_PERIOD;
    establish_trust(&mut a, &mut b, &mut now);
}

#[test]
fn response_that_waited_in_full_queues_is_accepted() {
    let (mut a, mut b, mut now) = pair();
    let datagram = a.seal.seal(b"good day", ANY, now);
    let challenge = b.open_from(1, &datagram, now).unwrap().reply.unwrap();
    now += Duration::from_secs(4);
    let response = a.open_from(2, &challenge, now).unwrap().reply.unwrap();
    now += Duration::from_secs(4);
    b.open_from(1, &response, now).unwrap();
    let next = a.seal.seal(b"next", ANY, now);
    assert_eq!(b.open_from(1, &next, now).unwrap().payloads, ["next"]);
}

#[test]
fn late_response_is_rejected() {
    let (mut a, mut b, mut now) = pair();
    let datagram = a.seal.seal(b"good day", ANY, now);
    let challenge = b.open_from(1, &datagram, now).unwrap().reply.unwrap();
    let response = a.open_from(2, &challenge, now).unwrap().reply.unwrap();
    now += CHALLENGE_LIFETIME + TRIP;
    let late = b.open_from(1, &response, now);
    assert_eq!(late, Err(SealError::Replayed));
    establish_trust(&mut a, &mut b, &mut now);
    assert_eq!(b.seal.unverified(), 1);
}

#[test]
fn forged_response_is_rejected() {
    let (mut a, mut b, now) = pair();
    let datagram = a.seal.seal(b"good day", ANY, now);
    let challenge = b.open_from(1, &datagram, now).unwrap().reply.unwrap();
    let response = a.open_from(2, &challenge, now).unwrap().reply.unwrap();
    for at in 0..response.len() {
        let mut forged = response.to_vec();
        forged[at] ^= 1;
        assert!(b.open_from(1, &forged, now).is_err(), "byte {at}");
    }
    // Other attacks: another node answers, the challenge is reflected, a datagram is relabelled as a response.
    let mut other = Node::new(3, Some("x"));
    assert!(other.open_from(2, &challenge, now).is_err());
    let mut reflected = challenge.to_vec();
    reflected[1] = MODE_RESPONSE;
    assert!(b.open_from(1, &reflected, now).is_err());
    let mut relabelled = datagram.to_vec();
    relabelled[1] = MODE_RESPONSE;
    assert!(b.open_from(1, &relabelled, now).is_err());
    let opened = b.open_from(1, &response, now).unwrap();
    assert_eq!(opened.payloads, ["good day"]);
}

#[test]
fn replayed_response_is_rejected() {
    let (mut a, mut b, mut now) = pair();
    let datagram = a.seal.seal(b"good day", ANY, now);
    let challenge = b.open_from(1, &datagram, now).unwrap().reply.unwrap();
    let response = a.open_from(2, &challenge, now).unwrap().reply.unwrap();
    assert!(b.open_from(1, &response, now).is_ok());
    let again = b.open_from(1, &response, now);
    assert_eq!(again, Err(SealError::Replayed));
    // It does not answer the next challenge between the same two runs.
    now += SENDER_IDLE_TIMEOUT + TRIP;
    let datagram = a.seal.seal(b"good day", ANY, now);
    assert!(b.open_from(1, &datagram, now).unwrap().reply.is_some());
    let again = b.open_from(1, &response, now);
    assert_eq!(again, Err(SealError::Broken));
    // It does not answer a challenge of the receiver's next run.
    let mut restarted = Node::run(2, 2, Some("x"));
    let opened = restarted.open_from(1, &datagram, now).unwrap();
    assert!(opened.reply.is_some());
    let again = restarted.open_from(1, &response, now);
    assert_eq!(again, Err(SealError::Broken));
}

#[test]
fn replayed_challenge_is_not_amplified_and_is_rejected_from_a_trusted_sender() {
    let (mut a, mut b, mut now) = pair();
    let datagram = a.seal.seal(b"good day", ANY, now);
    let challenge = b.open_from(1, &datagram, now).unwrap().reply.unwrap();
    for _ in 0..3 {
        let opened = a.open_from(9, &challenge, now).unwrap();
        assert_eq!(opened.payloads, [""; 0]);
        assert!(opened.reply.unwrap().len() <= challenge.len());
    }
    establish_trust(&mut b, &mut a, &mut now);
    let datagram = Node::new(3, Some("x")).seal.seal(b"good day", ANY, now);
    let fresh = b.open_from(3, &datagram, now).unwrap().reply.unwrap();
    assert!(a.open_from(2, &fresh, now).is_err(), "of another pair");
    let again = a.open_from(9, &challenge, now);
    assert_eq!(again, Err(SealError::Replayed));
}

#[test]
fn two_nodes_that_send_at_once_trust_each_other_after_one_round_trip() {
    let (mut a, mut b, now) = pair();
    let (to_b, to_a) = (
        a.seal.seal(b"good day b", ANY, now),
        b.seal.seal(b"good day a", ANY, now),
    );
    let by_b = b.open_from(1, &to_b, now).unwrap().reply.unwrap();
    let by_a = a.open_from(2, &to_a, now).unwrap().reply.unwrap();
    let from_a = a.open_from(2, &by_b, now).unwrap().reply.unwrap();
    let from_b = b.open_from(1, &by_a, now).unwrap().reply.unwrap();
    let at_b = b.open_from(1, &from_a, now).unwrap();
    let at_a = a.open_from(2, &from_b, now).unwrap();
    assert_eq!(at_b.payloads, ["good day b"]);
    assert_eq!(at_a.payloads, ["good day a"]);
    assert_eq!((at_a.reply, at_b.reply), (None, None));
}

#[test]
fn next_datagram_recovers_from_a_lost_challenge_or_response() {
    let (mut a, mut b, mut now) = pair();
    let first = a.seal.seal(b"first of all", ANY, now);
    assert!(b.open_from(1, &first, now).unwrap().reply.is_some());
    now += CHALLENGE_PERIOD;
    let second = a.seal.seal(b"second of all", ANY, now);
    let challenge = b.open_from(1, &second, now).unwrap().reply.unwrap();
    assert!(a.open_from(2, &challenge, now).unwrap().reply.is_some());
    now += CHALLENGE_PERIOD;
    let third = a.seal.seal(b"third time", ANY, now);
    let payloads = exchange(&mut a, &mut b, third, &mut now);
    assert_eq!(payloads, ["first of all", "second of all", "third time"]);
}

#[test]
fn datagram_shorter_than_a_challenge_is_held_but_triggers_none() {
    let (mut a, mut b, mut now) = pair();
    let short = a.seal.seal(b"7 bytes", ANY, now);
    assert_eq!(b.open_from(1, &short, now).unwrap(), Opened::default());
    let long = a.seal.seal(b"good day", ANY, now);
    let payloads = exchange(&mut a, &mut b, long, &mut now);
    assert_eq!(payloads, ["7 bytes", "good day"]);
}

#[test]
fn flood_of_recordings_does_not_block_the_real_sender() {
    let (mut a, mut b, mut now) = pair();
    let recorded: Vec<_> = (0..100)
        .map(|_| a.seal.seal(b"old news", ANY, now))
        .collect();
    now += FRESH * 3;
    for datagram in &recorded {
        assert!(b.open_from(9, datagram, now).is_ok());
    }
    establish_trust(&mut a, &mut b, &mut now);
}

#[test]
fn held_datagrams_are_bounded_per_sender_and_in_total() {
    let (mut b, now) = (Node::new(2, Some("x")), start());
    let payload = vec![7; 1_400];
    let mut first = None;
    for number in 0..CHALLENGES_MAX + 10 {
        let tag = NodeTag(1_000 + number as u64);
        let mut a = DatagramSeal::new("c", tag, Some(ring("x")), [1; 8]);
        let count = if number == 0 {
            HELD_DATAGRAMS_MAX + 5
        } else {
            4
        };
        for _ in 0..count {
            let datagram = a.seal(&payload, ANY, now);
            assert!(b.open_from(1, &datagram, now).is_ok());
        }
        first.get_or_insert(a);
    }
    assert_eq!(b.seal.held().0, CHALLENGES_MAX);
    assert!(b.seal.held().1 <= HELD_BYTES_MAX);
    assert!(b.seal.unverified() > 5);
    // Everything is dropped after the timeout, and a new sender is accepted.
    let mut a = Node::new(1, Some("x"));
    let mut later = now + CHALLENGE_LIFETIME + TRIP;
    establish_trust(&mut a, &mut b, &mut later);
    assert_eq!(b.seal.held(), (0, 0));
}

#[test]
fn trusted_boot_ids_are_bounded_and_dropped_ones_are_challenged_again() {
    let (mut b, mut now) = (Node::new(2, Some("x")), start());
    let mut first = Node::new(1, Some("x"));
    establish_trust(&mut first, &mut b, &mut now);
    for number in 0..SENDERS_MAX {
        let mut a = Node::new(1, Some("x"));
        let tag = NodeTag(1_000 + number as u64);
        a.seal = DatagramSeal::new("c", tag, Some(ring("x")), [1; 8]);
        establish_trust(&mut a, &mut b, &mut now);
    }
    let datagram = first.seal.seal(b"good day", ANY, now);
    let opened = b.open_from(1, &datagram, now).unwrap();
    assert_eq!(opened.payloads, [""; 0]);
    assert!(opened.reply.is_some());
}

#[test]
fn key_change_loses_nothing_and_needs_no_new_challenge() {
    let (mut a, mut b, mut now) = pair();
    establish_trust(&mut a, &mut b, &mut now);
    establish_trust(&mut b, &mut a, &mut now);
    for keys in ["xy", "yx", "y"] {
        a.seal.set_keyring(ring(keys));
        for _ in 0..2 {
            let (to_b, to_a) = (
                a.seal.seal(b"good day b", ANY, now),
                b.seal.seal(b"good day a", ANY, now),
            );
            assert_eq!(b.open_from(1, &to_b, now).unwrap().payloads, ["good day b"]);
            assert_eq!(a.open_from(2, &to_a, now).unwrap().payloads, ["good day a"]);
            b.seal.set_keyring(ring(keys));
        }
    }
    let mut old = Node::new(3, Some("x"));
    let datagram = old.seal.seal(b"good day", ANY, now);
    assert_eq!(b.open_from(3, &datagram, now), Err(SealError::Key));
}

#[test]
fn first_contact_works_at_every_step_of_a_key_change() {
    for (ours, theirs) in [("x", "xy"), ("xy", "yx"), ("yx", "y"), ("x", "x")] {
        for (ours, theirs) in [(ours, theirs), (theirs, ours)] {
            let (mut a, mut b) = (Node::new(1, Some(ours)), Node::new(2, Some(theirs)));
            let mut now = start();
            establish_trust(&mut a, &mut b, &mut now);
            establish_trust(&mut b, &mut a, &mut now);
        }
    }
}

#[test]
fn datagram_opens_only_at_its_receiver() {
    let (mut a, mut b, mut now) = pair();
    let mut c = Node::new(3, Some("x"));
    let datagram = a.seal.seal(b"for b alone", NodeTag(2), now);
    assert_eq!(c.open_from(1, &datagram, now), Err(SealError::Broken));
    let mut relabelled = datagram.to_vec();
    relabelled[1] = MODE_SEALED_FOR_ANY;
    assert_eq!(c.open_from(1, &relabelled, now), Err(SealError::Broken));
    assert_eq!(
        exchange(&mut a, &mut b, datagram, &mut now),
        ["for b alone"]
    );
    let for_any = a.seal.seal(b"good day", ANY, now);
    assert_eq!(exchange(&mut a, &mut c, for_any, &mut now), ["good day"]);
}

#[test]
fn machine_reset_to_an_earlier_state_is_refused_until_it_renews_its_boot_id() {
    let (mut a, mut b, mut now) = pair();
    for _ in 0..5 {
        establish_trust(&mut a, &mut b, &mut now);
    }
    establish_trust(&mut b, &mut a, &mut now);
    let mut a = Node::new(1, Some("x"));
    let repeated = a.seal.seal(b"good day", ANY, now);
    let refused = b.open_from(1, &repeated, now);
    assert_eq!(refused, Err(SealError::Replayed));
    a.seal.renew([2; 8]);
    establish_trust(&mut a, &mut b, &mut now);
    establish_trust(&mut b, &mut a, &mut now);
    // The earlier boot id has to answer a challenge again, and no node does.
    let repeated = Node::new(1, Some("x")).seal.seal(b"good day", ANY, now);
    let opened = b.open_from(1, &repeated, now).unwrap();
    assert_eq!(opened.payloads, [""; 0]);
    assert!(a.open_from(2, &opened.reply.unwrap(), now).is_err());
}

#[test]
fn repeated_counter_does_not_reveal_how_two_messages_differ() {
    let (mut a, mut again, now) = (Node::new(1, Some("x")), Node::new(1, Some("x")), start());
    let (one, other) = (b"the first message", b"another message 2");
    let difference = |a: &[u8], b: &[u8]| -> Vec<u8> {
        let bytes = a.iter().zip(b);
        bytes.map(|(a, b)| a ^ b).collect()
    };
    let sealed = [a.seal.seal(one, ANY, now), again.seal.seal(other, ANY, now)];
    let bodies = sealed.each_ref().map(|datagram| &datagram[30..]);
    assert_eq!(
        sealed[0][..30],
        sealed[1][..30],
        "counter and key are equal"
    );
    let encrypted = difference(bodies[0], bodies[1]);
    assert_ne!(encrypted[..one.len()], difference(one, other));
}

/// Returns the seals of both sides of a new stream, each for sending and for receiving: opener, answerer.
fn stream(keys: Option<&Keyring>) -> [(StreamSeal, StreamSeal); 2] {
    let opening = Hello::opening("c", keys, ANY, [1; 16]);
    let (answer, out, inn) = Hello::answer(&opening, NodeTag(2), "c", keys, [2; 16]).unwrap();
    [
        opening.accept_answer(&answer, "c", keys).unwrap(),
        (out, inn),
    ]
}

#[test]
fn stream_has_its_own_key_in_each_direction() {
    let [(mut out, mut inn), (mut answerer_out, mut answerer_in)] = stream(Some(&ring("x")));
    inn.check_proof(&answerer_out.prove()).unwrap();
    let frame = out.seal(b"one");
    let (proof, frame) = frame.split_at(answerer_in.proof_bytes());
    assert!(answerer_in.open(frame[4..].to_vec()).is_err(), "no proof");
    assert!(inn.check_proof(proof).is_err(), "sent by this side");
    answerer_in.check_proof(proof).unwrap();
    assert_eq!(answerer_in.open(frame[4..].to_vec()).unwrap(), "one");
    assert!(answerer_in.open(frame[4..].to_vec()).is_err());
    let frame = answerer_out.seal(b"two");
    assert_eq!(inn.open(frame[4..].to_vec()).unwrap(), "two");
}

#[test]
fn proof_needs_the_gossip_key_and_belongs_to_one_stream() {
    let [_, (_, mut incoming)] = stream(Some(&ring("x")));
    assert_eq!(incoming.proof_bytes(), TAG_BYTES);
    assert!(incoming.check_proof(&[0; TAG_BYTES]).is_err());
    let opening = Hello::opening("c", Some(&ring("x")), ANY, [3; 16]);
    let answered = Hello::answer(&opening, ANY, "c", Some(&ring("x")), [2; 16]).unwrap();
    let (mut other, _) = opening
        .accept_answer(&answered.0, "c", Some(&ring("x")))
        .unwrap();
    assert!(incoming.check_proof(&other.prove()).is_err());
}

#[test]
fn stream_without_keys_has_no_proof() {
    let [(mut out, _), (_, mut answerer_in)] = stream(None);
    assert_eq!(answerer_in.proof_bytes(), 0);
    answerer_in.check_proof(&[]).unwrap();
    let frame = out.seal(b"one");
    assert_eq!(frame[..], *b"\0\0\0\x03one");
    assert_eq!(answerer_in.open(frame[4..].to_vec()).unwrap(), "one");
}

#[test]
fn refused_node_receives_the_reason() {
    let ring = ring("x");
    let keys = Some(&ring);
    for (opening, reason, seen) in [
        (
            Hello::opening("c", None, ANY, [1; 16]),
            SealError::Plain,
            SealError::Sealed,
        ),
        (
            Hello::opening("d", keys, ANY, [1; 16]),
            SealError::Cluster,
            SealError::Cluster,
        ),
        (
            Hello::opening("c", keys, NodeTag(3), [1; 16]),
            SealError::Receiver,
            SealError::Receiver,
        ),
        (
            Hello::opening("c", None, NodeTag(3), [1; 16]),
            SealError::Receiver,
            SealError::Receiver,
        ),
    ] {
        let refused = Hello::answer(&opening, NodeTag(2), "c", keys, [2; 16]).unwrap_err();
        assert_eq!(refused, reason);
        let answer = Hello::refusing(refused);
        let refused = opening.accept_answer(&answer, "c", None).unwrap_err();
        assert_eq!(refused, seen);
    }
    let called = Hello::opening("c", keys, NodeTag(2), [1; 16]);
    assert!(Hello::answer(&called, NodeTag(2), "c", keys, [2; 16]).is_ok());
}

#[test]
fn hello_of_another_version_is_refused_from_its_first_byte() {
    let other = PROTOCOL_VERSION + 1;
    assert_eq!(Hello::check_version(other), Err(SealError::Version(other)));
    assert_eq!(Hello::check_version(PROTOCOL_VERSION), Ok(()));
    let mut bytes = [0; HELLO_BYTES];
    bytes.copy_from_slice(Hello::opening("c", None, ANY, [1; 16]).as_bytes());
    bytes[0] = other;
    let refused = Hello::answer(&Hello::from_bytes(bytes), ANY, "c", None, [2; 16]);
    assert_eq!(refused.unwrap_err(), SealError::Version(other));
}

#[test]
fn late_response_of_an_ended_run_does_not_reopen_the_window_of_the_next() {
    let mut now = start();
    let (mut ended, mut next) = (Node::run(1, 1, Some("x")), Node::run(1, 2, Some("x")));
    let mut receiver = Node::new(2, Some("x"));
    let first = ended.seal.seal(&[0; 64], NodeTag(2), now);
    let challenge = receiver.open_from(1, &first, now).unwrap().reply.unwrap();
    let response = ended.open_from(2, &challenge, now).unwrap().reply.unwrap();
    let recorded = next.seal.seal(&[1; 64], NodeTag(2), now);
    let payloads = exchange(&mut next, &mut receiver, recorded.clone(), &mut now);
    assert_eq!(payloads.len(), 1);
    for late in [response, recorded] {
        let refusal = receiver.open_from(1, &late, now).err();
        assert_eq!(refusal, Some(SealError::Replayed));
    }
}

proptest! {
    #[test]
    fn opening_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..128)) {
        let mut sealed = Node::new(1, Some("x"));
        prop_assert!(sealed.open_from(2, &bytes, start()).is_err());
        drop(Node::new(1, None).open_from(2, &bytes, start()));
    }

    /// Delivers datagrams of two runs of a sender in any order and number, and loses replies. The engine of the
    /// receiver gets every payload at most once. A restarted receiver accepts none that is older than eleven seconds.
    #[test]
    fn no_order_of_recordings_bypasses_the_challenge(
        steps in proptest::collection::vec((0..7_u8, any::<usize>()), 1..200)
    ) {
        let mut now = start();
        let mut senders = [Node::run(1, 1, Some("x")), Node::run(1, 2, Some("x"))];
        let mut receiver = Node::run(2, 1, Some("x"));
        let (mut current, mut sent, mut got) = (0, 0_u64, std::collections::BTreeSet::new());
        // All datagrams ever sent, in each direction.
        let (mut there, mut back): (Vec<Bytes>, Vec<Bytes>) = (Vec::new(), Vec::new());
        let mut times = Vec::new();
        for (step, pick) in steps {
            match step {
                0 | 1 => {
                    let payload = sent.to_be_bytes();
                    there.push(senders[current].seal.seal(&payload, NodeTag(2), now));
                    (sent, _) = (sent + 1, times.push(now));
                }
                2 | 3 if !there.is_empty() => {
                    let datagram = there[pick % there.len()].clone();
                    let Ok(opened) = receiver.open_from(1, &datagram, now) else { continue };
                    back.extend(opened.reply);
                    for payload in opened.payloads {
                        let number = u64::from_be_bytes(payload[..].try_into().unwrap());
                        prop_assert!(got.insert(number), "{} twice", number);
                    }
                }
                4 if !back.is_empty() => {
                    let datagram = back[pick % back.len()].clone();
                    let opened = senders[current].open_from(2, &datagram, now);
                    there.extend(opened.ok().and_then(|opened| opened.reply));
                }
                5 => now += Duration::from_millis(pick as u64 % 700),
                6 if pick % 8 == 0 => {
                    // The receiver restarts and must reject old datagrams.
                    receiver = Node::run(2, receiver.nonces.to_be_bytes()[3] + 1, Some("x"));
                    let age = |number: &u64| now - times[usize::try_from(*number).unwrap()];
                    got.retain(|number| age(number) > FRESH * 2 + CHALLENGE_LIFETIME);
                }
                6 if pick % 8 == 1 => current = 1,
                _ => {}
            }
        }
    }
}
