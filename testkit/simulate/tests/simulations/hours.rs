//! Clusters that run for hours: dead records expire, and a crash loop keeps no node out.

use std::time::Duration;

use networkdb::internal::Config;
use simulate::check::World;
use simulate::sim::swarm::{Fault, Size, Swarm};
use simulate::sim::{Disk, Setup};

use crate::common::{cluster, members_agree};

/// All dead records expire after 25 hours, even with skewed clocks and suspended hosts.
///
/// The failure detector is slow here, because it takes most of the CPU time. With the default settings:
/// `simulate --hours 25 --nodes 5`.
#[test]
#[ignore = "takes long; a nightly step runs it"]
fn dead_records_expire_in_a_run_of_25_hours() {
    let size = Size {
        nodes: 4,
        networks: 2,
        keys: 3,
        steps: 150,
    };
    let faults = [Fault::Crash, Fault::Partition, Fault::Pause, Fault::Leave];
    let mut swarm = Swarm::new(4, size, &faults).spread_over(Duration::from_secs(25 * 3_600));
    let mut setup = swarm.setup();
    setup.config = Config {
        member_gossip_period: Duration::from_secs(1),
        stored_reap_interval: Config::wan().node_reap_interval,
        ..Config::wan()
    };
    let mut world = World::new(setup, size.nodes, size.networks).expect("the cluster forms");
    if let Err(failure) = swarm.run(&mut world) {
        panic!("{failure}\n{}", world.history.join("\n"));
    }
    assert!(world.sim.elapsed() > Duration::from_secs(25 * 3_600));
}

/// Starts a node without a state directory again and again, as systemd does with an agent that crashes. Then another node
/// joins. Each start is at the same address, or at a new one.
fn crash_loop(starts: usize, nodes_max: usize, has_new_addresses: bool) {
    let mut setup = Setup::new(1);
    setup.config.nodes_max = nodes_max;
    let mut sim = cluster(setup, 3);
    let mut unstable = sim.add_node();
    sim.join(unstable, 0);
    for _ in 0..starts {
        sim.run_for(Duration::from_millis(4_320));
        sim.crash_with(unstable, Disk::Lost);
        if has_new_addresses {
            unstable = sim.add_node();
            sim.join(unstable, 0);
        } else {
            sim.start(unstable);
        }
    }
    let late = sim.add_node();
    sim.join(late, 0);
    members_agree(&mut sim);
    for node in sim.up() {
        let (nodes, _) = sim.engine(node).cluster_records();
        assert!(nodes <= nodes_max, "n{node} remembers {nodes} nodes");
    }
}

#[test]
fn crash_loop_keeps_no_node_out() {
    crash_loop(300, 100, false);
    crash_loop(300, 100, true);
}

/// A day of it with the default limit. Takes minutes.
#[test]
#[ignore = "a nightly step runs it"]
fn crash_loop_of_a_day_keeps_no_node_out() {
    crash_loop(20_000, Config::lan().nodes_max, false);
}
