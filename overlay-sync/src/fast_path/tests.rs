//! Properties of the desired state and of the plan, for random hosts.

use ipnet::IpNet;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::model::network::NetworkConfig;
use crate::service::{Forwarding, Frontend, Scheduler, Target, VirtualService};

/// The facts behind a [`NetworkView`]. Network N has the VNI 4096 + N and the subnet 10.0.N.0/24.
#[derive(Debug)]
struct Facts {
    id: NetworkId,
    config: NetworkConfig,
    carrier: Option<Carrier>,
    hosts: Vec<IpAddr>,
    containers: Vec<(u32, Container, Inside)>,
    services: BTreeMap<Frontend, VirtualService>,
}

proptest! {
    #[test]
    fn receiver_knows_only_the_members_and_plain_containers_of_its_carrier(
        all in hosts(),
        obstacles in obstacles(),
        carrier in select(Carrier::ALL.to_vec()),
    ) {
        let works = obstacles.receive.is_none() && (carrier == Carrier::Host || !obstacles.lacks_wireguard);
        let (mut ports, mut members) = (BTreeMap::new(), BTreeSet::new());
        for network in all.iter().filter(|it| works && it.carrier == Some(carrier)) {
            for (index, container, _) in network.containers.iter().filter(|it| it.2.has_only_veths) {
                let port = Found::Current(Port { index: *index, mac: container.mac, prefix: 24 });
                ports.extend(container.addresses.iter().map(|ip| ((container.vni, *ip), port.clone())));
                members.extend(network.hosts.iter().map(|host| (container.vni, *host)));
            }
        }
        let state = state_of(&all, &obstacles).receivers[carrier as usize].clone();
        prop_assert_eq!(state.filter.is_some(), !ports.is_empty());
        prop_assert_eq!(BTreeSet::from_iter(state.links.keys()), ports.keys().map(|it| &it.0).collect());
        prop_assert_eq!((state.ports, state.members), (ports, members));
    }

    #[test]
    fn backends_get_the_shares_that_the_balancer_gives_them(all in hosts(), obstacles in obstacles()) {
        let state = state_of(&all, &obstacles);
        prop_assert!(obstacles.connect.is_none() || state.services.is_empty());
        for network in &all {
            let segment = &network.config.segments[0];
            let has_client = state.clients.values().any(|it| own(it).iter().any(|it| it.0 == segment.vni));
            for (frontend, service) in &network.services {
                let Frontend::Address(vip) = *frontend else { unreachable!() };
                let found = state.services.get(&(segment.vni, vip)).map(|it| shares(it));
                let expected = expected_shares(service, segment.subnets[0]).filter(|_| has_client);
                prop_assert_eq!(found, expected);
            }
        }
    }

    #[test]
    fn group_has_only_the_addresses_of_a_container_that_fills_it(all in hosts()) {
        for (group, client) in &state_of(&all, &Obstacles::default()).clients {
            let Found::Current(Client { namespace, own }) = client else { unreachable!() };
            prop_assert!(!own.is_empty());
            for (vni, ip) in own {
                let mut containers = all.iter().flat_map(|it| &it.containers);
                let (.., inside) = containers.find(|it| it.1.vni == *vni && it.1.addresses.contains(ip)).unwrap();
                prop_assert_eq!((inside.groups.get(group), inside.namespace), (Some(&true), *namespace));
            }
        }
    }

    #[test]
    fn plan_reaches_the_desired_state_and_loses_no_packet(all in hosts(), mut actual in actual_states()) {
        let wanted = state_of(&all, &Obstacles::default());
        for op in plan(&wanted, &actual, false) {
            if let FastOp::Receive(carrier, ReceiveOp::Link(vni, _)) = &op {
                let receiver = &actual.receivers[*carrier as usize];
                prop_assert_ne!(&receiver.filter, &Some(Found::Stale));
                prop_assert!(receiver.ports.keys().all(|it| it.0 != *vni));
            }
            // The inner ends of both carriers' links have one name.
            if let FastOp::Receive(Carrier::WireGuard, ReceiveOp::Link(vni, Some(_))) = &op {
                prop_assert!(!actual.receivers[Carrier::Host as usize].links.contains_key(vni));
            }
            if let FastOp::Receive(carrier, ReceiveOp::Port((vni, _), Some(_))) = &op {
                prop_assert!(matches!(actual.receivers[*carrier as usize].links.get(vni), Some(Found::Current(_))));
            }
            if matches!(op, FastOp::Client(_, Some(_))) {
                prop_assert_eq!(&actual.services, &wanted.services);
            }
            actual.apply(&op);
        }
        prop_assert_eq!(&actual, &wanted);
        prop_assert_eq!(plan(&wanted, &actual, false), []);
    }

    #[test]
    fn takeover_keeps_the_groups_and_links_of_the_earlier_run(mut actual in actual_states()) {
        let mut expected = State { clients: actual.clients.clone(), ..State::default() };
        expected.clients.retain(|_, it| *it == Found::Stale);
        for (expected, actual) in expected.receivers.iter_mut().zip(&actual.receivers) {
            expected.links = actual.links.clone();
            expected.links.retain(|_, it| *it == Found::Stale);
        }
        for op in plan(&State::default(), &actual, true) {
            actual.apply(&op);
        }
        prop_assert_eq!(actual, expected);
    }
}

#[test]
fn group_stays_its_containers_while_another_process_enters() {
    let inside = |groups: &[(u64, bool)]| Inside {
        groups: groups.iter().map(|it| (group(it.0), it.1)).collect(),
        ..Inside::default()
    };
    let mut known = inside(&[(1, true), (2, false), (3, true)]);
    known.update(inside(&[(1, false), (2, false)]));
    assert_eq!(known, inside(&[(1, true), (2, false)]));
}

fn group(id: u64) -> Group {
    let path = id.to_string().into();
    Group { id, path }
}

fn own(client: &Found<Client>) -> &[Place] {
    match client {
        Found::Current(client) => &client.own,
        Found::Stale => &[],
    }
}

fn shares(backends: &[IpAddr]) -> BTreeMap<IpAddr, u32> {
    let mut all = BTreeMap::new();
    for ip in backends {
        *all.entry(*ip).or_default() += 1;
    }
    all
}

/// Returns `None` for a service that only the balancer can serve.
fn expected_shares(service: &VirtualService, subnet: IpNet) -> Option<BTreeMap<IpAddr, u32>> {
    let weight_max = match (service.forwarding, service.scheduler) {
        (Forwarding::Nat, Scheduler::RoundRobin) => 1,
        (Forwarding::Nat, Scheduler::WeightedRoundRobin) => 1_000,
        (_, _) => return None,
    };
    let active = service.targets.iter().filter(|it| *it.1 > 0);
    let all: BTreeMap<_, _> = active.map(|it| (it.0.ip, weight_max.min(*it.1))).collect();
    let fits = (1..=254).contains(&all.values().sum::<u32>());
    (fits && all.keys().all(|ip| subnet.contains(ip))).then_some(all)
}

fn state_of(all: &[Facts], obstacles: &Obstacles) -> State {
    let views = all.iter().map(|it| NetworkView {
        id: &it.id,
        config: &it.config,
        carrier: it.carrier,
        hosts: it.hosts.clone(),
        containers: it
            .containers
            .iter()
            .map(|it| (it.0, &it.1, &it.2))
            .collect(),
        services: Some(&it.services),
    });
    desired(&views.collect::<Vec<_>>(), obstacles)
}

fn obstacles() -> impl Strategy<Value = Obstacles> {
    let one = || prop::option::weighted(0.2, Just(String::new()));
    (one(), one(), any::<bool>()).prop_map(|(connect, receive, lacks_wireguard)| Obstacles {
        connect,
        receive,
        lacks_wireguard,
    })
}

fn hosts() -> impl Strategy<Value = Vec<Facts>> {
    (prop::option::of(network(1)), network(2))
        .prop_map(|(one, two)| one.into_iter().chain([two]).collect())
}

fn network(number: u8) -> impl Strategy<Value = Facts> {
    let vni = Vni::new(4_096 + u32::from(number)).unwrap();
    let ip = move |last| IpAddr::from([10, 0, number, last]);
    let groups = btree_map((0..3_u64).prop_map(group), any::<bool>(), 0..3);
    let inside = (prop::option::of(1..3_u64), groups, any::<bool>());
    let containers = btree_map(1..5_u8, (1..3_u32, inside), 0..4);
    let vip = (200..203_u8).prop_map(move |last| Frontend::Address(ip(last)));
    let services = btree_map(vip, service(number), 0..3);
    let hosts = btree_set((1..4_u8).prop_map(|it| [192, 0, 2, it].into()), 0..3);
    let carrier = prop::option::of(select(Carrier::ALL.to_vec()));
    (carrier, hosts, containers, services).prop_map(move |all| {
        let (carrier, hosts, containers, services) = all;
        let (segment, subnet) = (vni.number(), format!("10.0.{number}.0/24"));
        let layout = format!(r#"{{"segments": [{{"vni": {segment}, "subnets": ["{subnet}"]}}]}}"#);
        let containers = containers.into_iter().map(|(last, (index, inside))| {
            let (namespace, groups, has_only_veths) = inside;
            let (mac, addresses) = (Mac::of_endpoint(ip(last)), [ip(last)].into());
            let container = Container {
                vni,
                mac,
                addresses,
            };
            (
                index,
                container,
                Inside {
                    namespace,
                    groups,
                    has_only_veths,
                },
            )
        });
        Facts {
            id: NetworkId::new(format!("net{number}")).unwrap(),
            config: NetworkConfig::from_json(layout.as_bytes()).unwrap(),
            carrier,
            hosts: Vec::from_iter(hosts),
            containers: containers.collect(),
            services,
        }
    })
}

/// Some targets are in another subnet.
fn service(network: u8) -> impl Strategy<Value = VirtualService> {
    use Scheduler::{LeastConnections, RoundRobin, SourceHash, WeightedRoundRobin};
    let schedulers = vec![RoundRobin, WeightedRoundRobin, SourceHash, LeastConnections];
    let forwardings = vec![Forwarding::Nat, Forwarding::Nat, Forwarding::Direct];
    let target = (1..9_u8).prop_map(move |last| Target {
        ip: [10, last / 8, network, last].into(),
        port: 0,
    });
    let targets = btree_map(target, select(vec![0, 1, 2, 253, u32::MAX]), 0..4);
    (select(schedulers), select(forwardings), targets).prop_map(
        |(scheduler, forwarding, targets)| VirtualService {
            scheduler,
            forwarding,
            targets,
        },
    )
}

/// The state of another host, with some stale or missing objects.
fn actual_states() -> impl Strategy<Value = State> {
    fn spoil<T>(found: &mut Found<T>, choices: &mut Vec<u8>) -> bool {
        let choice = choices.pop().unwrap_or_default();
        if choice == 1 {
            *found = Found::Stale;
        }
        choice != 2
    }
    (hosts(), vec(0..4_u8, 0..20)).prop_map(|(all, mut choices)| {
        let mut state = state_of(&all, &Obstacles::default());
        for receiver in &mut state.receivers {
            receiver.filter.take_if(|it| !spoil(it, &mut choices));
            receiver.links.retain(|_, it| spoil(it, &mut choices));
            receiver.ports.retain(|_, it| spoil(it, &mut choices));
        }
        state.clients.retain(|_, it| spoil(it, &mut choices));
        state
    })
}
