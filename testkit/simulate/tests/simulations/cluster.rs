//! Writes, crashes and joins in a cluster without other faults, and faults that users of other databases have reported.

use std::time::Duration;

use bytes::Bytes;
use networkdb::internal::engine::Lookup;
use networkdb::{GossipKey, Keyring, NetworkId};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use simulate::sim::{Conditions, Setup, Sim};

use crate::common::{
    BUDGET, agree, attach, attached, cluster, delete, is_visible, key, len, lookup, members_agree,
    network, sum, table, write,
};

#[test]
fn write_reaches_ten_nodes_within_a_few_network_delays() {
    for seed in 0..20 {
        let mut sim = attached(Setup::new(seed), 10);
        write(&mut sim, 4, [0], "v");
        let visible = |sim: &Sim| (0..10).all(|node| is_visible(sim, node, 0));
        let took = sim.run_until(BUDGET, visible).unwrap();
        assert!(took <= Duration::from_millis(2), "seed {seed}: {took:?}");
    }
}

#[test]
fn entries_are_never_sent_to_nodes_that_are_not_attached() {
    let mut sim = cluster(Setup::new(5), 6);
    for node in 0..4 {
        attach(&mut sim, node);
    }
    sim.run_for(Duration::from_secs(1));
    sim.sent = Some(Vec::new());
    write(&mut sim, 0, [0], "secret");
    sim.run_for(Duration::from_secs(60));
    let sent = sim.sent.take().unwrap();
    let holds = |bytes: &Bytes, text: &[u8]| bytes.windows(text.len()).any(|at| at == text);
    let holds_entry = |bytes: &Bytes| holds(bytes, b"key-0") || holds(bytes, b"secret");
    let receivers = sent.iter().filter(|(_, _, bytes)| holds_entry(bytes));
    let receivers: Vec<usize> = receivers.map(|(_, to, _)| *to).collect();
    assert_eq!(receivers, [1, 2, 3]);
}

/// Docker: names still resolved to addresses of dead containers (moby#35548, moby#42833).
///
/// memberlist: a node that joined brought back members that had failed (memberlist#312).
#[test]
fn crashed_node_and_its_entries_are_gone_until_it_returns_at_another_address() {
    let mut sim = attached(Setup::new(6), 5);
    write(&mut sim, 2, [0], "old");
    agree(&mut sim);
    sim.crash(2);
    let took = members_agree(&mut sim);
    assert!(took < Duration::from_secs(5), "{took:?}");
    let late = sim.add_node();
    sim.join(late, 0);
    for _ in 0..50 {
        for node in sim.up() {
            assert_eq!(sim.engine(node).roster().addr(sim.id(2)), None);
            assert!(!is_visible(&sim, node, 0));
        }
        sim.run_for(Duration::from_millis(200));
    }
    let addr = sim.change_address(2);
    sim.restart(2);
    members_agree(&mut sim);
    attach(&mut sim, 2);
    write(&mut sim, 2, [0], "new");
    agree(&mut sim);
    assert_eq!(sim.engine(4).roster().addr(sim.id(2)), Some(addr));
    assert_eq!(sim.table(4, &network(), &table())["key-0"], "new");
}

/// Docker: states above 20 MiB could not be exchanged (moby#52661, moby#41416). When several nodes joined at once, sync
/// acknowledgements were mixed up and entries arrived after 30 s (moby#51701).
#[test]
fn nodes_that_join_at_once_receive_a_large_state_with_its_tombstones() {
    let mut sim = cluster(Setup::new(8), 6);
    attach(&mut sim, 0);
    write(&mut sim, 0, 0..700, vec![7; 32 << 10]);
    delete(&mut sim, 0, 7);
    sim.run_for(Duration::from_secs(1));
    for node in 1..6 {
        attach(&mut sim, node);
    }
    let took = agree(&mut sim);
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert_eq!(len(&sim, 5), 700);
    assert_eq!(lookup(&sim, 5, 7), Lookup::Deleted);
    assert_eq!(sum(&sim, |stats| stats.syncs_failed), 0);
}

/// Docker: a key rotation broke gossip (moby#30590, libnetwork#2462).
#[test]
fn key_rotation_under_loss_loses_no_writes() {
    const NODES: usize = 6;
    let keys = |seeds: &[u64]| {
        let keys = seeds.iter().map(|seed| {
            let key = GossipKey::generate_from(&mut StdRng::seed_from_u64(*seed));
            key.to_base64()
        });
        Keyring::parse(&keys.collect::<Vec<_>>().join("\n")).expect("valid keys")
    };
    for seed in 0..4 {
        let mut setup = Setup::new(seed);
        setup.keyring = Some(keys(&[1]));
        let mut sim = attached(setup, NODES);
        sim.set_conditions(Conditions::lossy(0.1));
        let (mut rng, mut written) = (StdRng::seed_from_u64(seed), 0);
        for ring in [keys(&[1, 2]), keys(&[2, 1]), keys(&[2])] {
            let mut nodes: Vec<usize> = (0..NODES).collect();
            nodes.shuffle(&mut rng);
            for node in nodes {
                sim.set_keyring(node, ring.clone());
                for _ in 0..rng.random_range(0..30) {
                    write(&mut sim, written % NODES, [written], "v");
                    written += 1;
                    sim.run_for(Duration::from_millis(50));
                }
            }
        }
        agree(&mut sim);
        assert_eq!(len(&sim, 0), written);
        let failed = sum(&sim, |stats| stats.members_failed);
        assert_eq!(failed, 0, "seed {seed}");
    }
}

#[test]
fn machine_that_returns_to_a_snapshot_is_not_declared_down() {
    let mut setup = Setup::new(1);
    let key = GossipKey::generate_from(&mut StdRng::seed_from_u64(1));
    setup.keyring = Some(Keyring::new(key));
    let mut sim = attached(setup, 5);
    sim.start_boot_id(0, [7; 8]);
    sim.run_for(Duration::from_secs(300));
    sim.start_boot_id(0, [7; 8]);
    sim.run_for(Duration::from_secs(60));
    assert_eq!(sum(&sim, |stats| stats.members_failed), 0);
}

#[test]
fn network_join_is_answered_after_the_timeout_if_no_peer_answers() {
    let mut sim = cluster(Setup::new(12), 3);
    attach(&mut sim, 0);
    sim.run_for(Duration::from_secs(1));
    assert_eq!(
        sim.ready(0),
        [(network(), true)],
        "the only attached node is complete"
    );
    // Datagrams pass through the third node, streams do not.
    sim.set_blocked(1, 0, true);
    attach(&mut sim, 1);
    let timeout = sim.config().join_network_timeout;
    sim.run_for(timeout - Duration::from_millis(10));
    assert_eq!(sim.ready(1), []);
    sim.run_for(Duration::from_millis(20));
    assert_eq!(sim.ready(1), [(network(), false)]);
}

/// memberlist: membership messages starved user messages (memberlist#299).
#[test]
fn writes_arrive_in_milliseconds_while_many_members_restart() {
    const NODES: usize = 45;
    let mut sim = cluster(Setup::new(23), NODES);
    for node in 0..5 {
        attach(&mut sim, node);
    }
    sim.run_for(Duration::from_secs(1));
    for round in 0..10 {
        for node in 30..NODES {
            if round % 2 == 0 {
                sim.crash(node);
            } else {
                sim.restart(node);
            }
        }
        sim.run_for(Duration::from_secs(2));
        write(&mut sim, round % 5, [round], "v");
        let everywhere = |sim: &Sim| (0..5).all(|node| is_visible(sim, node, round));
        let took = sim.run_until(BUDGET, everywhere).expect("it arrives");
        assert!(took < Duration::from_millis(5), "{took:?}");
    }
}

/// Quickwit, foca: a node was unusable until it had fetched the whole state (quickwit#4561, foca#19).
#[test]
fn small_network_is_usable_while_a_large_one_is_syncing() {
    let small = NetworkId::new("small").expect("a valid name");
    let mut sim = cluster(Setup::new(25), 3);
    attach(&mut sim, 0);
    write(&mut sim, 0, 0..20_000, "v");
    sim.with(1, |engine, now| {
        engine.join_network(&small, now).expect("not attached yet");
        engine.create_entry(&small, &table(), &key(0), "v".into(), now)
    });
    sim.run_for(Duration::from_secs(1));
    // The link from the node that holds the large network is slow.
    sim.clog(0, 2, Duration::from_millis(50));
    attach(&mut sim, 2);
    sim.with(2, |engine, now| engine.join_network(&small, now));
    let has_small = |sim: &Sim| sim.table(2, &small, &table()).len() == 1;
    let took = sim.run_until(BUDGET, has_small).expect("it arrives");
    assert!(took < Duration::from_millis(100), "{took:?}");
    assert!(len(&sim, 2) < 20_000);
    agree(&mut sim);
    sim.run_for(Duration::from_secs(1));
    assert_eq!(sim.ready(2), [(small, true), (network(), true)]);
}
