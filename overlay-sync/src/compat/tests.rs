//! Each former name does what it did in fdc4a37.

use std::time::Duration;

use networkdb::internal::{LamportTime, NetworkDb, NodeConfig, NodeTag, Stamp, Version};
use serde_json::json;
use utoipa::OpenApi;

use super::memory::Trouble;
use super::*;
use crate::desired::{Claim, Underlay};
use crate::kernel::Flavour;
use crate::kernel::balancer::memory::MemoryBalancer;
use crate::kernel::memory::MemoryKernel;
use crate::reconcile::Clock;
use crate::reconcile::report::{Counts, NetworkReport, State};
use crate::record::EndpointRecord;
use crate::{Mac, NetworkConfig, Settings, Timing};

#[test]
fn counts_have_no_freezes() {
    let counts = Counts {
        failures: 2,
        ..Counts::default()
    };
    let text = json!(counts);
    assert_eq!(
        (&text["freezes"], &text["failures"]),
        (&json!(0), &json!(2))
    );
    assert_eq!(serde_json::from_value::<Counts>(text).unwrap(), counts);

    #[derive(OpenApi)]
    #[openapi(components(schemas(NetworkReport)))]
    struct Document;
    let schemas = &json!(Document::openapi())["components"]["schemas"];
    assert_eq!(
        schemas["Counts"]["properties"]["freezes"]["deprecated"],
        true
    );
    let counts = &schemas["NetworkReport"]["properties"]["counts"];
    assert_eq!(counts["$ref"], "#/components/schemas/Counts");
}

#[test]
fn overlay_knows_local_endpoints_and_remote_owners() {
    let mut overlay = overlay();
    overlay.set(name(2), claim(2));
    let hidden = Claim {
        origin: Origin::Hidden,
        ..claim(3)
    };
    overlay.set(name(3), hidden);
    assert!(!overlay.has_local());
    overlay.set(name(1), claim(1));
    assert!(overlay.has_local());
    assert!(overlay.remote_owners().eq([&node(2)]));
    assert_eq!((overlay.probed(), overlay.bridges(vni())), (Some(vni()), 2));
}

#[test]
fn plan_has_only_the_given_places() {
    let mut overlay = overlay();
    overlay.set(name(2), claim(2));
    let places = [Place::Fdb(vni(), mac(2))].into();
    let ops = plan_places(overlay.desired(), &Actual::default(), &places);
    assert_eq!(
        ops,
        [Op::SetFdb {
            vni: vni(),
            mac: mac(2),
            vtep: vtep(2)
        }]
    );
    assert_eq!(ops[0].place().as_ref(), places.first());
    let device = &overlay.desired().segments[&vni()].device;
    assert!(loses_rows(None, device));
    assert!(loses_rows(
        Some(&Device {
            port: 1,
            ..device.clone()
        }),
        device
    ));
    assert!(!loses_rows(
        Some(&Device {
            mtu: 1,
            ..device.clone()
        }),
        device
    ));
}

#[test]
fn reconciler_settles_and_repairs_after_a_notice() {
    let kernel = MemoryKernel::default();
    let (mut reconciler, mut pass) = reconciler(&kernel);
    reconciler.attach(&network(), Some(config()));
    reconciler.set(&network(), Record::Peer(name(2), claim(2)));
    pass(&mut reconciler);
    assert_eq!(reconciler.reports()[0].state, State::Settling);
    reconciler.settle(&network());
    pass(&mut reconciler);
    assert_eq!(reconciler.reports()[0].state, State::Synced);
    assert_eq!(reconciler.vteps()[&network()], [(vtep(2), 1)].into());
    kernel.sabotage(&network(), |actual| actual.segments.clear());
    pass(&mut reconciler);
    assert!(kernel.actual(&network()).segments.is_empty());
    reconciler.notice(&Notice::Network(network()));
    pass(&mut reconciler);
    assert!(kernel.actual(&network()).segments.contains_key(&vni()));
}

#[test]
fn reconciler_balances_only_if_that_is_on() {
    for is_on in [true, false] {
        let (mut reconciler, mut pass) = reconciler(&MemoryKernel::default());
        reconciler.balance(Box::new(MemoryBalancer::default()), is_on);
        reconciler.attach(&network(), Some(config()));
        reconciler.set_endpoint(&network(), name(5), backend("a", 5, false));
        reconciler.settle(&network());
        pass(&mut reconciler);
        let wished: Vec<_> = reconciler.wishes().into_iter().map(|wish| wish.1).collect();
        assert_eq!(
            wished,
            Vec::from_iter(is_on.then(|| key(&node(1), &subnet())))
        );
        match reconciler.balanced(&network()) {
            Ok(balanced) => assert!(is_on && balanced.wanted.services.len() == 1),
            Err(error) => assert!(!is_on && matches!(error, AskError::NotBalanced(_))),
        }
    }
}

#[tokio::test]
async fn data_path_starts_with_a_host() {
    let bind = ([127, 0, 0, 1], 0).into();
    let db = NetworkDb::start(NodeConfig {
        bind,
        ..NodeConfig::default()
    })
    .await
    .unwrap();
    db.join_network(&network()).await.unwrap();
    let (_notices, notices) = mpsc::channel(1);
    let host = Host {
        kernel: MemoryKernel::default(),
        notices,
        balancer: Some(Box::new(MemoryBalancer::default())),
        is_balancing: true,
    };
    let configs = [(network(), config())].into();
    let settings = Settings {
        local: bind.ip(),
        ..settings()
    };
    let (mut path, running): (_, Running) =
        DataPath::start(&db, host.into(), configs, settings).unwrap();
    let started = async {
        while !path.vteps().await.unwrap().contains_key(&network()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), started)
        .await
        .unwrap();
    assert_eq!(path.balanced(&network()).await.unwrap().balancer, "memory");
    assert!(path.reports().await.unwrap()[0].tunnels.is_none());
    let dir = tempfile::tempdir().unwrap();
    path.probe(dir.path().into()).unwrap();
    assert!(path.reports().await.unwrap()[0].tunnels.is_some());
    path.stop(running).await;
}

#[test]
fn services_drain_forget_and_refuse() {
    let (mut services, now) = (Services::new(config(), Duration::from_secs(60)), start());
    services.set_sources([(subnet(), ip(250))].into(), now);
    services.set(name(5), backend("a", 5, false), now);
    services.set(name(5), backend("a", 5, true), now);
    let path = (Frontend::Address(ip(200)), Target { ip: ip(5), port: 0 });
    assert!(!services.drained(&[(path, 1)].into(), now));
    assert!(services.drained(&[(path, 0)].into(), now));
    assert_eq!(services.take_forgotten(), [path].into());
    services.set(name(5), backend("a", 5, false), now);
    services.set(name(6), backend("b", 6, false), now);
    let taken = FrontendRejection::Taken(path.0, "b".into());
    assert_eq!(services.refused("a"), [(path.0, taken)]);
    assert_eq!(
        ServiceOp::Forget(path.0, path.1),
        ServiceOp::EndConnections(path.0, path.1)
    );
}

#[test]
fn kernel_in_memory_refuses_until_it_is_told_not_to() {
    let (mut kernel, ops) = (MemoryKernel::default(), [Op::MakeNamespace]);
    kernel.refuse(|op| matches!(*op, Op::MakeNamespace));
    let failures: Vec<Failure> = kernel.apply(&network(), &ops);
    assert_eq!(failures[0].error, Trouble::NoBuffers.on(&ops[0]));
    kernel.refuse_with(Trouble::NoMemory, |_| true);
    let failures = kernel.apply(&network(), &ops);
    assert_eq!(failures[0].error, Trouble::NoMemory.of(&ops[0]));
    kernel.refuse_nothing();
    assert!(kernel.apply(&network(), &ops).is_empty());
    assert_eq!(kernel.networks().unwrap(), [network()].into());
}

#[test]
fn balancer_in_memory_is_changed_and_refuses() {
    let (mut balancer, frontend) = (MemoryBalancer::default(), Frontend::Address(ip(200)));
    let service = Service {
        scheduler: Scheduler::RoundRobin,
        forwarding: crate::service::Forwarding::Nat,
        targets: BTreeMap::new(),
    };
    assert!(balancer.holds_idle() && balancer.refusal(&service).is_none());
    balancer.sabotage(&network(), |held| {
        drop(held.services.insert(frontend, service))
    });
    balancer.set_unreachable([frontend].into());
    let state = balancer.read(&network()).unwrap();
    let held = Held::from(state.clone());
    assert!(held.balancing.services.contains_key(&frontend) && held.unreached.contains(&frontend));
    assert_eq!(BalancerState::from(held), state);
    balancer.refuse(true);
    assert!(balancer.read(&network()).is_err());
}

#[test]
fn watching_kernel_keeps_its_channel_open() {
    let (dir, (sender, notices)) = (tempfile::tempdir().unwrap(), mpsc::channel(1));
    let _kernel = NetlinkKernel::watching(dir.path(), sender).unwrap();
    assert!(!notices.is_closed());
}

#[test]
fn probe_finds_what_the_host_supports() {
    for kind in [Kind::Ipvs, Kind::Nftables] {
        let text = |result: Result<(), Unavailable>| result.map_err(|error| error.to_string());
        assert_eq!(text(kind.probe()), text(kind.check_support()));
    }
}

#[test]
fn functions_and_constants_have_their_former_values() {
    assert_eq!(
        (room(1_500, false, 0), room(1_500, true, 10)),
        (1_450, 1_420)
    );
    assert_eq!(
        key(&node(1), &subnet()).as_str(),
        "lb-c0365b5a3867-10.0.1.0"
    );
    assert_eq!(
        choose(&node(1), &subnet(), |other| other != ip(9)),
        Some(ip(9))
    );
    assert_eq!(Protocol::named("udp"), Some(Protocol::Udp));
    assert_eq!(Protocol::numbered(6), Some(Protocol::Tcp));
    assert_eq!(Scheduler::named("rr"), Some(Scheduler::RoundRobin));
    assert_eq!("x".parse::<Mac>(), Err(MacError::Form));
    let faults = [DeviceFault::OtherAddress, DeviceFault::OtherMtu];
    assert_eq!(
        faults,
        [DeviceFault::AddressMismatch, DeviceFault::MtuMismatch]
    );
}

/// Returns a reconciler, and a function that lets it work for a second.
fn reconciler(
    kernel: &MemoryKernel,
) -> (
    Reconciler<MemoryKernel>,
    impl FnMut(&mut Reconciler<MemoryKernel>) + use<>,
) {
    let now = std::sync::Arc::new(parking_lot::Mutex::new(start()));
    let hands = std::sync::Arc::clone(&now);
    let clock = Clock::new(move || *hands.lock());
    let pass = move |reconciler: &mut Reconciler<MemoryKernel>| {
        for _ in 0..100 {
            *now.lock() += Duration::from_millis(10);
            reconciler.poll();
        }
    };
    (Reconciler::new(kernel.clone(), settings(), clock), pass)
}

fn settings() -> Settings {
    Settings {
        node: node(1).name().clone(),
        local: vtep(1),
        port: 4_789,
        flavour: Flavour::Quiet,
        probes: false,
        timing: Timing::default(),
    }
}

fn overlay() -> Overlay {
    let underlay = Underlay {
        local: vtep(1),
        mtu: 1_500,
        port: 4_789,
        flavour: Flavour::Quiet,
        probes: true,
    };
    Overlay::new(config(), underlay).unwrap()
}

/// Returns the record of the only endpoint of a host.
fn claim(host: u8) -> Claim {
    let record = PeerRecord {
        endpoint: IpNet::new(ip(10 + host), 24).unwrap(),
        mac: mac(host),
        vtep: vtep(host),
        moves: 0,
    };
    Claim {
        record: Ok(record),
        version: version(host),
        owner: node(host),
        origin: Origin::Visible,
    }
}

/// Returns the record of a backend of a service with the VIP 10.0.1.200.
fn backend(service: &str, host: u8, is_service_disabled: bool) -> ServiceClaim {
    let record = EndpointRecord {
        name: format!("task{host}"),
        service_name: service.into(),
        service_id: service.into(),
        virtual_ip: Some(ip(200)),
        endpoint_ip: ip(host),
        ingress_ports: Vec::new(),
        aliases: Vec::new(),
        task_aliases: Vec::new(),
        is_service_disabled,
    };
    ServiceClaim {
        record: Ok(record),
        version: version(host),
        owner: node(host),
    }
}

fn version(host: u8) -> Version {
    Version {
        time: LamportTime(host.into()),
        owner: node(host),
        stamp: Stamp(LamportTime(1)),
        tombstone: false,
        value_hash: 0,
    }
}

fn config() -> NetworkConfig {
    NetworkConfig::from_json(br#"{"segments":[{"vni":4097,"subnets":["10.0.1.0/24"]}]}"#).unwrap()
}

#[expect(clippy::disallowed_methods, reason = "start of simulated time")]
fn start() -> Instant {
    Instant::now()
}

fn network() -> NetworkId {
    NetworkId::new("net").unwrap()
}

fn subnet() -> IpNet {
    IpNet::new(ip(0), 24).unwrap()
}

fn vni() -> Vni {
    Vni::new(4_097).unwrap()
}

fn node(host: u8) -> NodeId {
    NodeId::new(format!("host{host}").parse().unwrap(), NodeTag(host.into()))
}

fn name(host: u8) -> Key {
    Key::new(format!("endpoint{host}")).unwrap()
}

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, last])
}

fn mac(host: u8) -> Mac {
    Mac::new([2, 0, 0, 0, 0, host]).unwrap()
}

fn vtep(host: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, host])
}
