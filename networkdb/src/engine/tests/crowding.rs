//! Many nodes at one address or in one IPv6 network: the limits, and the reason that a refused node gets.

use std::net::Ipv6Addr;

use super::net::{Net, addr};
use super::rules::{Rig, attachment_to, member, stamp};
use super::*;
use crate::wire::{Counted, Message, Refusal};

fn in_lan(number: u16) -> SocketAddr {
    (Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 1, number), 7_946).into()
}

/// Lets nodes join at these addresses. Returns how many are members, and the limit that keeps out one more.
fn admitted(addrs: impl Iterator<Item = SocketAddr>) -> (usize, Option<Counted>) {
    let (mut rig, mut refusal) = (Rig::new(), None);
    for (number, addr) in addrs.enumerate() {
        let node = member(&format!("p{number}"), addr, 1);
        refusal = rig.engine.cluster.refusal_of(&node);
        rig.meet(&node);
    }
    let others = rig.engine.roster().members().len() - 1;
    (others, refusal.map(|refusal| refusal.counted))
}

#[test]
fn address_has_room_for_64_nodes_and_an_ipv6_network_for_1024() {
    for ip in [in_lan(1).ip(), [192, 0, 2, 1].into()] {
        let ports = (1..=65).map(|port| (ip, port).into());
        assert_eq!(admitted(ports), (64, Some(Counted::Address)), "{ip}");
    }
    let lan = (0..1_025).map(in_lan);
    assert_eq!(admitted(lan), (1_024, Some(Counted::Network)));
}

#[test]
fn new_node_replaces_its_predecessor_at_a_full_address() {
    let ports = (1..=64)
        .chain([7])
        .map(|port| ([192, 0, 2, 1], port).into());
    assert_eq!(admitted(ports), (64, None));
}

#[test]
fn each_of_300_hosts_in_an_ipv6_network_attaches_to_20_networks() {
    let mut rig = Rig::new();
    for number in 0..300 {
        let name = format!("p{number}");
        rig.meet(&member(&name, in_lan(number), 1));
        // Only so many signatures are checked in a second.
        rig.now += Duration::from_millis(100);
        for network in 0..20 {
            let network = NetworkId::new(format!("net{network}")).unwrap();
            let joined = attachment_to(&network, &name, stamp(1), false);
            rig.receive(&Message::Attachment(joined));
        }
    }
    let last = NetworkId::new("net19").unwrap();
    assert_eq!(rig.engine.roster().attached(&last).len(), 300);
}

#[test]
fn refused_node_learns_the_reason_and_joins_when_there_is_room() {
    let config = Config {
        nodes_max: 2,
        ..Config::lan()
    };
    let mut net = Net::attached(2, &config);
    let late = net.add(&Config::lan());
    let join = |net: &mut Net| {
        net.clear_messages();
        net.engines[late].join(addr(0), 1, net.now);
        net.run(1_000);
        let mut results = net.notices.iter().filter_map(|(_, notice)| {
            let Output::Joined { result, .. } = notice else {
                return None;
            };
            Some(result.clone())
        });
        results.next().expect("the join has ended")
    };
    let reason = "the cluster already has its limit of 2 nodes";
    assert_eq!(join(&mut net), Err(reason.to_owned()));
    let (counted, nodes) = (Counted::Cluster, 2);
    assert_eq!(
        net.engines[late].refusal(),
        Some(Refusal { counted, nodes })
    );
    assert_eq!(net.engines[late].roster().members().len(), 1);

    net.is_silent = Some(1);
    net.run(20_000);
    assert_eq!(join(&mut net), Ok(()));
    assert_eq!(net.engines[late].refusal(), None);
}
