//! Tests of the pure modules. The packets that they expect are built here from the RFCs, without the code under test.

use std::net::IpAddr;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;

use crate::control::{answer, restoring};
use crate::frame::{self, PACKET};
use crate::fuzz::{self, MTU, Pair, Sent, at, check_merge, key, merge, path, split_all};
use crate::merge::{Merger, WAIT_MAX};
use crate::peers::{Clock, HANDSHAKES_MAX, Path};
use crate::segment::{ACK, FIN, Layout, PSH, sample};

/// The form of the packets of a connection.
#[derive(Clone, Copy, Debug)]
struct Flow {
    is_v6: bool,
    /// The version of IP around VXLAN, and true if UDP has a checksum.
    tunnel: Option<(bool, bool)>,
    port: u16,
    option_words: u8,
    sequence: u32,
    id: u16,
}

impl Flow {
    /// Returns the address to which the packets go.
    fn destination(&self) -> IpAddr {
        match self.tunnel.map_or(self.is_v6, |it| it.0) {
            true => IpAddr::from([2; 16]),
            false => IpAddr::from([2; 4]),
        }
    }

    /// Builds a packet. With `is_partial`, the checksums are left to the device.
    fn packet(&self, payload: &[u8], flags: u8, is_partial: bool) -> Vec<u8> {
        let mut tcp = [self.port.to_be_bytes(), [0, 80]].concat();
        tcp.extend(self.sequence.to_be_bytes());
        tcp.extend([
            0,
            0,
            0,
            7,
            (5 + self.option_words) << 4,
            flags,
            1,
            0,
            0,
            0,
            0,
            0,
        ]);
        tcp.extend(vec![1; usize::from(self.option_words) * 4]);
        tcp.extend(payload);
        let inner = in_ip(self.is_v6, self.id, (6, Some(16)), tcp, is_partial);
        let Some((is_v6, has_checksum)) = self.tunnel else {
            return inner;
        };
        let length = u16::try_from(30 + inner.len()).unwrap().to_be_bytes();
        let mut udp = [[0xc0, 0], [0x12, 0xb5], length, [0, 0]].concat();
        udp.extend([8, 0, 0, 0, 0, 0x10, 1, 0]);
        udp.extend([6; 12]);
        udp.extend(if self.is_v6 { [0x86, 0xdd] } else { [8, 0] });
        udp.extend(inner);
        in_ip(
            is_v6,
            self.id,
            (17, has_checksum.then_some(6)),
            udp,
            is_partial,
        )
    }

    /// Builds the segments of a write.
    fn segments(mut self, payload: &[u8], size: usize, flags: u8) -> Vec<Vec<u8>> {
        let count = payload.len().div_ceil(size);
        let segments = payload.chunks(size).zip(1..).map(|(data, number)| {
            let packet = self.packet(data, if number == count { flags } else { ACK }, false);
            self.sequence = self.sequence.wrapping_add(data.len().try_into().unwrap());
            self.id = self.id.wrapping_add(1);
            packet
        });
        segments.collect()
    }

    /// Builds the frame in which the kernel passes a write.
    fn frame(&self, payload: &[u8], size: usize, flags: u8) -> Vec<u8> {
        let header = |is_v6| if is_v6 { 40 } else { 20 };
        let udp = self.tunnel.map_or(0, |it| 14 + header(it.0));
        let ip = self.tunnel.map_or(14, |_| udp + 30);
        let tcp = ip + header(self.is_v6);
        let mut frame = vec![1, if self.is_v6 { 4 } else { 1 }];
        let end = tcp + 20 + usize::from(self.option_words) * 4;
        let inner = self.tunnel.map_or(0, |_| ip);
        for number in [end, size, tcp, 16, 0, 0, 0, 0, 0, udp, inner] {
            frame.extend(u16::try_from(number).unwrap().to_le_bytes());
        }
        if let Some((is_v6, has_checksum)) = self.tunnel {
            frame[0] |= if has_checksum { 8 } else { 0 };
            frame[1] |= if is_v6 { 0x40 } else { 0x20 };
        }
        frame.extend(frame::MAC);
        frame.extend([0; 6]);
        frame.extend(if self.destination().is_ipv6() {
            [0x86, 0xdd]
        } else {
            [8, 0]
        });
        frame.extend(self.packet(payload, flags, true));
        frame
    }
}

fn slow_sum(bytes: &[u8]) -> u16 {
    bytes.chunks(2).fold(0, |sum: u16, word| {
        let word = u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)]);
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    })
}

/// Puts a message into an IP packet, and sets its checksum at `field`.
fn in_ip(
    is_v6: bool,
    id: u16,
    (protocol, field): (u8, Option<usize>),
    mut message: Vec<u8>,
    is_partial: bool,
) -> Vec<u8> {
    let length = u16::try_from(message.len()).unwrap();
    let addresses = [1, 2]
        .map(|it| vec![it; if is_v6 { 16 } else { 4 }])
        .concat();
    let pseudo = [&addresses[..], &[0, protocol], &length.to_be_bytes()].concat();
    if let Some(field) = field {
        let checksum = match (is_partial, !slow_sum(&[&pseudo[..], &message].concat())) {
            (true, _) => slow_sum(&pseudo),
            (false, 0) if protocol == 17 => 0xffff,
            (false, checksum) => checksum,
        };
        message[field..field + 2].copy_from_slice(&checksum.to_be_bytes());
    }
    if is_v6 {
        let header = [[0x60, 0], [0, 0], length.to_be_bytes(), [protocol, 64]].concat();
        return [header, addresses, message].concat();
    }
    let total = (20 + length).to_be_bytes();
    let header = [
        [0x45, 0],
        total,
        id.to_be_bytes(),
        [0x40, 0],
        [64, protocol],
    ]
    .concat();
    let checksum = !slow_sum(&[&header[..], &addresses].concat());
    [header, checksum.to_be_bytes().into(), addresses, message].concat()
}

fn flows() -> impl Strategy<Value = Flow> {
    let sequence = prop_oneof![any::<u32>(), u32::MAX - 9_000..];
    let id = prop_oneof![any::<u16>(), u16::MAX - 5..];
    (
        any::<(bool, Option<(bool, bool)>, u16)>(),
        0..=10_u8,
        sequence,
        id,
    )
        .prop_map(|((is_v6, tunnel, port), option_words, sequence, id)| Flow {
            is_v6,
            tunnel,
            port,
            option_words,
            sequence,
            id,
        })
}

/// Returns a payload of at least two segments, and their size.
fn writes() -> impl Strategy<Value = (Vec<u8>, usize)> {
    (1..1_500_usize).prop_flat_map(|size| (vec(any::<u8>(), size + 1..=size * 6), Just(size)))
}

const PLAIN: Flow = Flow {
    is_v6: false,
    tunnel: Some((false, true)),
    port: 1,
    option_words: 3,
    sequence: 0,
    id: 0,
};

proptest! {
    #[test]
    fn sum_is_that_of_the_words(bytes in vec(prop_oneof![any::<u8>(), Just(0xff)], 0..300)) {
        prop_assert_eq!(crate::checksum::sum(&bytes), slow_sum(&bytes));
    }

    #[test]
    fn split_yields_complete_segments(
        flow in flows(),
        (payload, size) in writes(),
        flags in prop::sample::select(&[ACK, ACK | PSH, ACK | PSH | FIN][..]),
    ) {
        let packets = split_all(&[flow.frame(&payload, size, flags)]);
        prop_assert_eq!(packets, flow.segments(&payload, size, flags));
    }

    #[test]
    fn split_completes_the_checksum_of_a_single_packet(mut flow in flows(), payload in vec(any::<u8>(), 0..99)) {
        flow.tunnel = flow.tunnel.map(|it| (it.0, false));
        let mut frame = flow.frame(&payload, 0, ACK);
        frame[1] = 0;
        let mut expected = flow.packet(&payload, ACK, false);
        // The two forms of 0 are equal for TCP.
        let field = expected.len() - payload.len() - usize::from(flow.option_words) * 4 - 4;
        if expected[field..field + 2] == [0, 0] {
            expected[field..field + 2].fill(0xff);
        }
        prop_assert_eq!(split_all(&[frame]), [expected]);
    }

    #[test]
    fn merge_yields_the_frame_that_the_kernel_would(flow in flows(), (payload, size) in writes(), push in any::<bool>()) {
        let flags = if push { ACK | PSH } else { ACK };
        let frames = merge(&flow.segments(&payload, size, flags), flow.destination(), true);
        prop_assert_eq!(frames, [flow.frame(&payload, size, flags)]);
    }

    #[test]
    fn merge_keeps_packets_that_are_lost_repeated_mixed_or_changed(
        flow in flows(),
        (payload, size) in writes(),
        faults in vec((0..4_u8, any::<prop::sample::Index>(), any::<prop::sample::Index>(), 0..8_u8), 1..4),
    ) {
        let mut packets = flow.segments(&payload, size, ACK);
        packets.extend(Flow { port: !flow.port, ..flow }.segments(&payload, size, ACK | PSH));
        for (kind, one, other, bit) in faults {
            let (at, count) = (one.index(packets.len()), packets.len());
            match kind {
                0 => drop(packets.remove(at)),
                1 => packets.insert(at, packets[other.index(count)].clone()),
                2 => packets.swap(at, other.index(count)),
                _ => {
                    // `Peers::open` has checked the version and the length, which are in the first bytes.
                    let byte = 6 + other.index(packets[at].len().min(180) - 6);
                    packets[at][byte] ^= 1 << bit;
                }
            }
        }
        check_merge(&packets);
    }

    #[test]
    fn damaged_frame_causes_no_panic(
        flow in flows(),
        changes in vec((0..200_usize, any::<u8>()), 1..4),
        length in 0..400_usize,
    ) {
        let mut frame = flow.frame(&[7; 200], 50, ACK);
        for (at, value) in changes {
            frame[at] = value;
        }
        frame.truncate(length.max(PACKET - 2));
        prop_assert!(split_all(&[frame.clone()]).iter().all(|it| it.len() < frame.len()));
    }
}

#[test]
fn merged_frame_is_at_most_one_largest_packet() {
    let packets = PLAIN.segments(&vec![7; 140_000], 1_400, ACK);
    let frames = merge(&packets, PLAIN.destination(), true);
    let counts = frames.iter().map(|it| (it.len() - PACKET) / 1_400);
    assert_eq!(Vec::from_iter(counts), [46, 46, 8]);
    assert_eq!(split_all(&frames), packets);
}

#[test]
fn only_an_unfinished_frame_waits_and_later_segments_do_not_prolong_that() {
    let (start, half) = (crate::process::now(), WAIT_MAX / 2);
    let (mut merger, mut frames) = (Merger::new(PLAIN.destination(), true), Vec::new());
    let packets = PLAIN.segments(&[7; 40], 10, ACK | PSH);
    let mut step = |packet: Option<&Vec<u8>>, now| {
        let mut write = |it: &[u8]| frames.push(it.to_vec());
        packet.inspect(|it| merger.push(it, now, &mut write));
        (merger.flush_if_due(now, write), frames.len())
    };
    assert_eq!(step(packets.first(), start), (Some(WAIT_MAX), 0));
    assert_eq!(step(packets.get(1), start + half), (Some(half), 0));
    assert_eq!(step(None, start + WAIT_MAX), (None, 1));
    assert_eq!(step(packets.get(2), start + WAIT_MAX), (Some(WAIT_MAX), 1));
    assert_eq!(step(packets.get(3), start + WAIT_MAX), (None, 2));
    assert_eq!(split_all(&frames), packets);
}

#[test]
fn packets_stay_single_if_they_are_relayed_or_the_kernel_lacks_the_offload() {
    let count = |flow: Flow, local, has_offload| {
        merge(&flow.segments(&[7; 30], 10, ACK), local, has_offload).len()
    };
    let local = PLAIN.destination();
    assert_eq!(count(PLAIN, local, true), 1);
    assert_eq!(count(PLAIN, IpAddr::from([3; 4]), true), 3);
    assert_eq!(count(PLAIN, local, false), 3);
    assert_eq!(
        count(
            Flow {
                tunnel: None,
                ..PLAIN
            },
            local,
            false
        ),
        1
    );
}

#[test]
fn samples_for_the_test_of_the_kernel_are_segments_in_vxlan() {
    for versions in [[false, false], [false, true], [true, false], [true, true]] {
        let packet = sample(versions, &[0; 9]);
        let layout = Layout::find(&packet).unwrap();
        assert!(layout.udp.is_some() && packet.len() == layout.payload + 9);
    }
}

/// Returns two devices with a session. They allow the addresses of [`PLAIN`].
fn connected() -> Pair {
    let mut pair = Pair::new(&["1.1.1.1/32", "2.2.0.0/16"]);
    let packet = PLAIN.packet(b"first", ACK, false);
    let sent = pair.seal(0, &packet);
    assert_eq!(
        pair.deliver(0, sent),
        [packet],
        "it waits for the handshake"
    );
    pair
}

#[test]
fn packet_is_padded_up_to_the_mtu_and_arrives_without_the_padding() {
    let mut pair = connected();
    let mtu = usize::from(MTU);
    for (length, padded) in [(112, 112), (113, 128), (mtu - 1, mtu), (mtu + 1, mtu + 1)] {
        let packet = PLAIN.packet(&vec![7; length - 102], ACK, false);
        let sent = pair.seal(0, &packet);
        assert_eq!(sent[0].1.len(), padded + 32);
        assert_eq!(pair.deliver(0, sent), [packet]);
    }
}

#[test]
fn packet_needs_an_allowed_destination_and_source() {
    let mut pair = connected();
    let mut packet = PLAIN.packet(b"x", ACK, false);
    packet[15] = 9;
    let sent = pair.seal(0, &packet);
    assert_eq!((sent.len(), pair.deliver(0, sent).len()), (1, 0));
    packet[16] = 9;
    assert_eq!(pair.seal(0, &packet), []);
}

#[test]
fn longest_prefix_selects_one_of_hundreds_of_peers() {
    let mut pair = Pair::new(&["2.0.0.0/8"]);
    let lines = (2..=254).flat_map(|host| {
        let (key, endpoint) = (hex::encode(key(host)), path(host).endpoint);
        [format!(
            "public_key={key}\nendpoint={endpoint}\nallowed_ip=2.2.2.{host}/32\n"
        )]
    });
    answer(
        &format!("set=1\n{}", String::from_iter(lines)),
        1,
        &mut pair.0[0],
        &mut Sent::new(),
    );
    for (address, host) in [(77, 77), (254, 254), (255, 1)] {
        let mut packet = PLAIN.packet(b"x", ACK, false);
        packet[19] = address;
        assert_eq!(pair.seal(0, &packet)[0].0, path(host));
    }
}

#[test]
fn only_a_fresh_and_authentic_datagram_changes_the_path() {
    let mut pair = connected();
    let (_, datagram) = pair.seal(0, &PLAIN.packet(b"x", ACK, false)).remove(0);
    let mut damaged = datagram.clone();
    damaged[20] ^= 1;
    let moved = Path {
        source: Some((IpAddr::from([198, 51, 100, 1]), 2)),
        ..path(7)
    };
    for (from, datagram, expected) in [
        (moved, &damaged, path(0)),
        (moved, &datagram, moved),
        (path(8), &datagram, moved),
    ] {
        pair.0[1].open(from, datagram, &mut Sent::new());
        assert_eq!(pair.0[1].all[&key(0)].path, Some(expected));
    }
}

#[test]
fn handshake_counts_only_once_it_has_worked_in_both_directions() {
    let Pair([mut one, mut other]) = Pair::new(&[]);
    let [mut initiation, mut response, mut keepalive] = [(); 3].map(|()| Sent::new());
    answer(
        &format!(
            "set=1\npublic_key={}\nhandshake=true\n",
            hex::encode(key(1))
        ),
        1,
        &mut one,
        &mut initiation,
    );
    other.open(path(0), &initiation[0].1, &mut response);
    assert_eq!(other.all[&key(0)].handshake, None);
    one.open(path(1), &response[0].1, &mut keepalive);
    other.tick(at(9), &mut Sent::new());
    other.open(path(0), &keepalive[0].1, &mut Sent::new());
    assert_eq!(one.all[&key(1)].handshake, Some(Duration::from_secs(1)));
    assert_eq!(other.all[&key(0)].handshake, Some(Duration::from_secs(9)));
}

#[test]
fn handshakes_follow_the_routes_first_and_the_session_keeps_the_way_that_has_worked() {
    let ip = IpAddr::from([198, 51, 100, 1]);
    let arrival = Path {
        source: Some((ip, 2)),
        ..path(0)
    };
    let mut pair = Pair::new(&["0.0.0.0/0"]);
    let ways = [Some((ip, 0)), None, Some((ip, 2))];
    for attempts in [3, 2, 1] {
        let mut responses = Sent::new();
        for _ in 0..attempts {
            let mut initiation = Sent::new();
            pair.0[0].all.get_mut(&key(1)).unwrap().tunn.reset();
            pair.0[0].initiate(&key(1), &mut initiation);
            pair.0[1].open(arrival, &initiation[0].1, &mut responses);
        }
        let sources = Vec::from_iter(responses.iter().map(|it| it.0.source));
        assert_eq!(sources, ways[..attempts]);
        let mut keepalive = Sent::new();
        pair.0[0].open(path(1), &responses[attempts - 1].1, &mut keepalive);
        pair.0[1].open(arrival, &keepalive[0].1, &mut Sent::new());
        let data = pair.seal(1, &PLAIN.packet(b"x", ACK, false));
        assert_eq!(data[0].0.source, ways[attempts - 1]);
    }
}

#[test]
fn peer_is_renewed_only_if_its_handshake_fails_after_the_clock_was_set_forward() {
    for (boot, is_renewed) in [(0, false), (3_600, false), (7_200, true)] {
        let clock = |boot| Clock {
            boot: Duration::from_secs(boot),
            ..at(1)
        };
        let [mut peers, _] = Pair::new(&[]).0;
        peers.tick(clock(3_600), &mut Sent::new());
        peers.remove(&key(1));
        let peer = peers.add(key(1)).unwrap();
        peer.path = Some(path(1));
        // A renewal forgets this setting.
        let mut timers = peer.tunn.timer_params().clone();
        timers.rekey_timeout = Duration::ZERO..=Duration::ZERO;
        peer.tunn.dangerously_set_timer_params(timers.clone());
        peers.initiate(&key(1), &mut Sent::new());
        let mut repeated = Sent::new();
        while repeated.is_empty() {
            peers.tick(clock(boot), &mut repeated);
        }
        let now = peers.all[&key(1)].tunn.timer_params();
        assert_eq!(now.rekey_timeout != timers.rekey_timeout, is_renewed);
    }
}

#[test]
fn successor_gets_the_peers_and_contacts_them_where_they_were_last_heard() {
    let mut pair = connected();
    let (_, datagram) = pair.seal(1, &PLAIN.packet(b"x", ACK, false)).remove(0);
    pair.0[0].has_changed = false;
    pair.0[0].open(path(7), &datagram, &mut Sent::new());
    assert!(pair.0[0].has_changed);
    let request = restoring(&pair.0[0]) + "the rest of a longer request";
    pair.0[0] = crate::peers::Peers::new(MTU, at(2));
    let mut sent = Sent::new();
    answer(&request, 1, &mut pair.0[0], &mut sent);
    assert_eq!(sent[0].0, path(7));
    pair.deliver(0, sent);
    let packet = PLAIN.packet(b"again", ACK, false);
    let sent = pair.seal(0, &packet);
    assert_eq!(pair.deliver(0, sent), [packet]);
}

#[test]
fn flood_of_handshakes_gets_cookies_and_the_peer_still_connects() {
    let mut pair = Pair::new(&[]);
    let [mut first, mut answers, mut second] = [(); 3].map(|()| Sent::new());
    pair.0[0].initiate(&key(1), &mut first);
    for _ in 0..=HANDSHAKES_MAX {
        pair.0[1].open(path(0), &first[0].1, &mut answers);
    }
    let types = Vec::from_iter(answers.iter().map(|it| it.1[0]));
    assert_eq!(types, [2, 3], "a response, and a cookie");
    for (_, answer) in answers {
        pair.0[0].open(path(1), &answer, &mut Sent::new());
    }
    assert_eq!(pair.0[1].all[&key(0)].handshake, None);
    pair.0[0].initiate(&key(1), &mut second);
    pair.deliver(0, second);
    assert!(pair.0[1].all[&key(0)].handshake.is_some());
}

#[test]
fn peer_with_keepalives_is_contacted_without_traffic() {
    let [mut peers, _] = Pair::new(&[]).0;
    let mut sent = Sent::new();
    peers.tick(at(0), &mut sent);
    assert_eq!(sent, []);
    let request = format!(
        "set=1\npublic_key={}\npersistent_keepalive_interval=20\n",
        hex::encode(key(1))
    );
    answer(&request, 1, &mut peers, &mut sent);
    peers.tick(at(0), &mut sent);
    assert_eq!(sent[0].0, path(1));
}

#[test]
fn removed_peer_and_former_key_carry_nothing() {
    let remove = format!("public_key={}\nremove=true", hex::encode(key(0)));
    for change in [remove, format!("private_key={}", hex::encode([9; 32]))] {
        let mut pair = connected();
        answer(
            &format!("set=1\n{change}\n"),
            1,
            &mut pair.0[1],
            &mut Sent::new(),
        );
        let sent = pair.seal(0, &PLAIN.packet(b"x", ACK, false));
        assert_eq!((sent.len(), pair.deliver(0, sent).len()), (1, 0));
    }
}

#[test]
fn device_is_read_as_it_was_set_and_wrong_requests_are_refused() {
    let [mut peers, _] = connected().0;
    let mut ask = |request: &str| answer(request, 4_788, &mut peers, &mut Sent::new());
    let peer = format!("public_key={}", hex::encode(key(1)));
    ask(&format!(
        "set=1\n{peer}\nendpoint=[fd00::1]:7\nreplace_allowed_ips=true\nallowed_ip=fd00::/64\n"
    ));
    let expected = format!(
        "private_key={}\nlisten_port=4788\n{peer}\nendpoint=[fd00::1]:7\npersistent_keepalive_interval=0\n\
         allowed_ip=fd00::/64\nlast_handshake_time_sec=1\ntx_bytes=324\nrx_bytes=92\nerrno=0\n\n",
        "01".repeat(32)
    );
    assert_eq!(ask("get=1\n\n"), expected);
    for wrong in [
        "",
        "get=2",
        "set=1\nendpoint=192.0.2.1:1",
        "set=1\npublic_key=00",
        "set=1\nlisten_port=1",
    ] {
        assert_eq!(ask(wrong), "errno=22\n\n", "{wrong}");
    }
}

#[test]
fn inputs_of_the_fuzzer_pass() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/corpus/wireguard");
    let files = std::fs::read_dir(dir).unwrap();
    let inputs = files.map(|it| std::fs::read(it.unwrap().path()).unwrap());
    assert!(inputs.map(|it| fuzz::wireguard(&it)).count() > 0);
}
