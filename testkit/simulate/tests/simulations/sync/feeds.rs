//! Writes that exceed the rate of pushes and are sent by feeds.

use std::time::Duration;

use networkdb::internal::Stats;
use simulate::sim::{Setup, Sim};

use crate::common::{BUDGET, agree, attached, len, write};

/// Writes of a burst. With values of [`VALUE_BYTES`] they fill more frames than the socket buffers hold.
const BURST: usize = 8_000;
const VALUE_BYTES: usize = 250;

fn received(stats: &Stats) -> u64 {
    stats.events_received + stats.sync_records_received
}

#[test]
fn burst_is_fed_to_all_peers_about_once() {
    const WRITES: usize = 20_000;
    let mut sim = attached(Setup::new(1), 5);
    write(&mut sim, 0, 0..WRITES, "v");
    let took = agree(&mut sim);
    assert!(took < Duration::from_millis(200), "{took:?}");
    assert_eq!(sim.engine(0).stats().feeds_opened, 4);
    sim.run_for(Duration::from_secs(10));
    for node in 1..5 {
        assert_eq!(len(&sim, node), WRITES);
        let times = received(sim.engine(node).stats());
        let most = WRITES as u64 * 11 / 10;
        assert!(times <= most, "n{node} received {times}");
    }
}

#[test]
fn paused_peer_delays_no_other_peer_and_catches_up() {
    let mut setup = Setup::new(2);
    setup.config.push_queue_max = 4_096;
    setup.config.feed_from = 256;
    let mut sim = attached(setup, 4);
    sim.pause(3);
    let (start, mut written) = (sim.elapsed(), 0);
    while written < BURST {
        // A writer pauses while the node is congested.
        if sim.with(0, |engine, now| engine.is_congested(now)) == Some(false) {
            write(&mut sim, 0, written..written + 100, vec![7; VALUE_BYTES]);
            written += 100;
        }
        sim.run_for(Duration::from_micros(500));
    }
    let took = sim.elapsed() - start;
    assert!(took < Duration::from_millis(500), "the writer: {took:?}");
    let have_all = |sim: &Sim| (1..3).all(|node| len(sim, node) == BURST);
    let took = sim.run_until(BUDGET, have_all).expect("the others have it");
    assert!(took < Duration::from_millis(200), "the others: {took:?}");
    sim.resume(3);
    assert!(len(&sim, 3) < BURST);
    let took = agree(&mut sim);
    assert!(took < Duration::from_secs(5), "the paused one: {took:?}");
    assert_eq!(sim.engine(0).stats().dropped_push, 0);
}
