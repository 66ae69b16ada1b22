//! Syncs after crashes and resets, and the number of records that they send.

use std::time::Duration;

use simulate::sim::{Setup, Sim};

use crate::common::{
    BUDGET, agree, attach, attached, cluster, len, members_agree, network, sum, table, write,
    write_unpushed,
};

fn sent(sim: &Sim, node: usize) -> u64 {
    sim.engine(node).stats().sync_records_sent
}

#[test]
fn first_sync_continues_with_another_peer_after_a_crash() {
    for seed in 0..3 {
        let mut sim = attached(Setup::new(seed), 3);
        write(&mut sim, 0, 0..5_000, vec![7; 100]);
        agree(&mut sim);
        sim.run_for(Duration::from_secs(1));
        let before = [0, 1, 2].map(|node| sent(&sim, node));
        let late = sim.add_node();
        sim.join(late, 0);
        members_agree(&mut sim);
        attach(&mut sim, late);
        let until = sim.elapsed() + BUDGET;
        while len(&sim, late) == 0 {
            assert!(sim.step_until(until).is_some(), "no record arrives");
        }
        let source = (0..3).find(|node| sent(&sim, *node) > before[*node]);
        assert!(len(&sim, late) < 2_500, "more is to come");
        sim.crash(source.expect("a node sends records"));
        let has_all = |sim: &Sim| len(sim, late) == 5_000;
        let took = sim.run_until(BUDGET, has_all).expect("all records arrive");
        assert!(took < Duration::from_secs(1), "seed {seed}: {took:?}");
        // The crashed node counts until it is declared down.
        let is_ready = |sim: &Sim| sim.ready(late) == [(network(), true)];
        let took = sim.run_until(BUDGET, is_ready).expect("it gets ready");
        assert!(took < Duration::from_secs(4), "seed {seed}: {took:?}");
        agree(&mut sim);
    }
}

#[test]
fn sync_is_repeated_after_a_reset_at_any_frame() {
    let mut failed = 0;
    for frames in 1..5 {
        for node in 0..2 {
            let mut sim = attached(Setup::new(frames.into()), 2);
            write(&mut sim, 0, 0..3_000, "old");
            agree(&mut sim);
            sim.run_for(Duration::from_secs(1));
            sim.cut_after(node, frames);
            write_unpushed(&mut sim, 0, (0..3_000).step_by(100), "new");
            let took = agree(&mut sim);
            assert!(took < Duration::from_secs(8), "{frames} frames: {took:?}");
            assert_eq!(sim.table(1, &network(), &table())["key-100"], "new");
            failed += sum(&sim, |stats| stats.syncs_failed);
        }
    }
    assert!(failed >= 8, "syncs were cut: {failed}");
}

/// Docker: a node that joined a network of 10,000 entries queued all of them for gossip (libnetwork#2216).
#[test]
fn second_node_of_a_network_receives_each_entry_once_and_relays_none() {
    for seed in 0..10 {
        let mut sim = cluster(Setup::new(seed), 2);
        attach(&mut sim, 0);
        write(&mut sim, 0, 0..5_000, vec![7; 100]);
        sim.run_for(Duration::from_secs(1));
        attach(&mut sim, 1);
        agree(&mut sim);
        sim.run_for(Duration::from_secs(1));
        let received = sum(&sim, |stats| stats.sync_records_received);
        assert_eq!(received, 5_000, "seed {seed}");
        let stats = sim.engine(1).stats();
        assert_eq!((stats.events_pushed, stats.events_relayed), (0, 0));
    }
}

#[test]
fn sync_sends_each_differing_entry_at_most_once_per_side() {
    for entries in [1, 3, 100, 5_000] {
        let mut sim = attached(Setup::new(6), 2);
        write(&mut sim, 0, 0..entries, "old");
        agree(&mut sim);
        sim.run_for(Duration::from_secs(5));
        let before = sum(&sim, |stats| stats.sync_records_sent);
        write_unpushed(&mut sim, 0, 0..entries, "new");
        let took = agree(&mut sim);
        assert!(took < Duration::from_secs(1), "{took:?}");
        assert_eq!(sim.table(1, &network(), &table())["key-0"], "new");
        let sent = sum(&sim, |stats| stats.sync_records_sent) - before;
        let most = 2 * entries as u64;
        assert!(sent <= most, "{entries} entries: {sent} records sent");
    }
}
