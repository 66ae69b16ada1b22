//! Comparisons of two nodes that repair nothing.

use std::time::Duration;

use networkdb::TableName;
use networkdb::internal::engine::{Inspected, Question};
use simulate::sim::{Conditions, Setup, Sim};

use crate::common::{
    BUDGET, agree, attach, attached, cluster, delete, key, network, sum, table, write,
};

/// Compares the network on a node with that on a peer, which also hashes a table if it is given.
fn compare(
    sim: &mut Sim,
    (node, peer): (usize, usize),
    hash_table: Option<&str>,
) -> Result<Inspected, String> {
    let question = Question {
        network: network(),
        hash_table: hash_table.map(|name| TableName::new(name).expect("a valid name")),
    };
    sim.inspect(node, question, peer);
    let ended = sim.run_until(BUDGET, |sim| sim.inspected(node).is_some());
    ended.expect("it ends");
    sim.inspected(node).expect("it has ended").clone()
}

/// Starts nodes with equal entries, then loses all datagrams, so that later differences stay. Streams still work.
fn with_entries(nodes: usize, entries: usize) -> Sim {
    let mut sim = attached(Setup::new(1), nodes);
    write(&mut sim, 0, 0..entries, "old");
    agree(&mut sim);
    // Until then the feeds are closed.
    sim.run_for(Duration::from_secs(1));
    sim.set_conditions(Conditions::lossy(1.0));
    sim
}

#[test]
fn comparison_lists_differing_keys_and_changes_nothing() {
    for entries in [10, 5_000] {
        let mut sim = with_entries(3, entries);
        assert_eq!(compare(&mut sim, (1, 0), None), Ok(Inspected::default()));
        let (only_here, only_there) = (entries + 1, entries + 2);
        write(&mut sim, 0, [3], "new");
        delete(&mut sim, 0, 7);
        write(&mut sim, 1, [only_here], "v");
        write(&mut sim, 0, [only_there], "v");
        let syncs = sum(&sim, |stats| stats.sync_records_received);
        let found = compare(&mut sim, (1, 0), None).expect("it succeeds");
        assert!(!found.is_cut);
        let found = found.differences.into_iter().map(|it| {
            let is_deleted = it.there.as_ref().is_some_and(|version| version.tombstone);
            (it.key, it.here.is_some(), it.there.is_some(), is_deleted)
        });
        let mut expected = [
            (key(3), true, true, false),
            (key(7), true, true, true),
            (key(only_here), true, false, false),
            (key(only_there), false, true, false),
        ];
        expected.sort_unstable();
        assert_eq!(found.collect::<Vec<_>>(), expected);
        let after = sum(&sim, |stats| stats.sync_records_received);
        assert_eq!(after, syncs, "the comparison must not sync");
        assert_eq!(sim.table(1, &network(), &table())["key-3"], "old");
    }
}

#[test]
fn hash_covers_the_visible_entries_of_the_peer() {
    let mut sim = with_entries(2, 50);
    let hash = |sim: &mut Sim, pair, of| compare(sim, pair, Some(of)).expect("it ends").hash;
    let full = hash(&mut sim, (1, 0), "table");
    assert!(full.is_some());
    assert_ne!(hash(&mut sim, (1, 0), "never written"), full);
    delete(&mut sim, 0, 7);
    assert_eq!(hash(&mut sim, (0, 1), "table"), full);
    assert_ne!(hash(&mut sim, (1, 0), "table"), full);
}

#[test]
fn truncated_list_of_differences_is_marked() {
    let mut sim = with_entries(2, 0);
    for part in [0..500, 500..1_000, 1_000..1_500] {
        // Small enough to be pushed, because feeds would use streams.
        write(&mut sim, 0, part, "v");
        sim.run_for(Duration::from_millis(30));
    }
    let found = compare(&mut sim, (1, 0), None).expect("it succeeds");
    assert_eq!(found.differences.len(), 1_000);
    assert!(found.is_cut);
}

#[test]
fn comparison_requires_that_both_nodes_are_up_and_attached() {
    let mut sim = cluster(Setup::new(4), 3);
    attach(&mut sim, 0);
    attach(&mut sim, 1);
    sim.run_for(Duration::from_secs(1));
    for (pair, why) in [
        ((2, 0), "this node is not attached to the network"),
        ((0, 2), "no member of this name is attached to the network"),
    ] {
        assert_eq!(compare(&mut sim, pair, None), Err(why.to_owned()));
    }
    sim.crash(0);
    assert!(compare(&mut sim, (1, 0), None).is_err());
}
