//! The sync of services with an in-memory kernel and balancer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
use networkdb::{Key, NetworkId, NodeId, NodeName};

use crate::desired::{Claim, Origin};
use crate::kernel::balancer::memory::MemoryBalancer;
use crate::kernel::memory::MemoryKernel;
use crate::kernel::{Flavour, Notification};
use crate::model::mac::Mac;
use crate::model::network::NetworkConfig;
use crate::model::record::{EndpointRecord, PeerRecord};
use crate::reconcile::services::Balancing;
use crate::reconcile::{Clock, Reconciler, Record, RecordKey, Settings, Timing};
use crate::service::plan::ServiceOp;
use crate::service::source::SourceLease;
use crate::service::table::ServiceClaim;
use crate::service::{BalancerConfig, Frontend, Target, VirtualService};

struct Rig {
    reconciler: Reconciler<MemoryKernel>,
    balancer: MemoryBalancer,
    now: Arc<Mutex<Instant>>,
    /// Time that passes with each reading of the clock, as on a busy machine.
    stall: Arc<Mutex<Duration>>,
    network: NetworkId,
}

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, last])
}

fn version(owner: &NodeId, time: u64) -> Version {
    Version {
        time: LamportTime(time),
        owner: owner.clone(),
        stamp: Stamp(LamportTime(1)),
        tombstone: false,
        value_hash: 0,
    }
}

fn node(number: u8) -> NodeId {
    let name = NodeName::new(format!("host{number}")).unwrap();
    NodeId::new(name, NodeTag(number.into()))
}

fn target(last: u8) -> Target {
    Target {
        ip: ip(last),
        port: 0,
    }
}

impl Rig {
    /// Starts as host 1 with all records known.
    fn start() -> Self {
        let mut rig = Self::starting(MemoryBalancer::default());
        rig.reconciler.allow_removals(&rig.network);
        rig.pass(Duration::from_secs(1));
        rig
    }

    fn starting(balancer: MemoryBalancer) -> Self {
        #[expect(clippy::disallowed_methods, reason = "a beginning for made-up times")]
        let now = Arc::new(Mutex::new(Instant::now()));
        let hands = Arc::clone(&now);
        let settings = Settings {
            node: node(1).name().clone(),
            local: IpAddr::from([192, 0, 2, 1]),
            port: 4_789,
            flavour: Flavour::Quiet,
            probes: false,
            timing: Timing {
                drain: Duration::from_secs(60),
                ..Timing::default()
            },
        };
        let stall = Arc::new(Mutex::new(Duration::ZERO));
        let step = Arc::clone(&stall);
        let clock = Clock::new(move || {
            let mut now = hands.lock().unwrap();
            *now += *step.lock().unwrap();
            *now
        });
        let mut reconciler = Reconciler::new(MemoryKernel::default(), settings, clock);
        reconciler.set_balancer(Some(Box::new(balancer.clone())), Balancing::On);
        let network = NetworkId::new("net").unwrap();
        let layout = r#"{"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}"#;
        let config = NetworkConfig::from_json(layout.as_bytes()).unwrap();
        assert!(reconciler.attach(&network, Some(config)));
        Self {
            reconciler,
            balancer,
            now,
            stall,
            network,
        }
    }

    /// Sets an endpoint of the only service, on a host.
    fn set(&mut self, last: u8, host: u8, is_service_disabled: bool, time: u64) {
        let record = EndpointRecord {
            name: format!("web.{last}"),
            service_name: "web".to_owned(),
            service_id: "web".to_owned(),
            virtual_ip: Some(ip(200)),
            endpoint_ip: ip(last),
            ingress_ports: Vec::new(),
            aliases: Vec::new(),
            task_aliases: Vec::new(),
            is_service_disabled,
        };
        let owner = node(host);
        let claim = ServiceClaim {
            record: Ok(record),
            version: version(&owner, time),
            owner,
        };
        let key = Key::new(format!("endpoint{last}")).unwrap();
        let record = Record::Endpoint(key, claim);
        self.reconciler.set(&self.network, record);
    }

    /// Publishes pending records, as the driver does.
    fn publish_pending(&mut self) {
        for (network, key, record) in self.reconciler.pending_records() {
            let owner = node(1);
            let claim = Claim {
                record: Ok(record.expect("nothing is to go")),
                version: version(&owner, 1),
                owner,
                origin: Origin::Visible,
            };
            self.reconciler.set(&network, Record::Peer(key, claim));
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = *self.now.lock().unwrap() + time;
        for _ in 0..10_000 {
            let next = self.reconciler.poll().unwrap_or(end).min(end);
            self.publish_pending();
            let mut now = self.now.lock().unwrap();
            if next > *now {
                *now = next;
            } else if *now >= end {
                return;
            }
        }
        panic!("there is always something due");
    }

    fn weights(&self) -> BTreeMap<Target, u32> {
        let held = self.balancer.held(&self.network);
        let service = held.services.get(&Frontend::Address(ip(200)));
        service
            .map(|service| service.targets.clone())
            .unwrap_or_default()
    }

    fn second(&mut self) {
        self.pass(Duration::from_secs(1));
    }
}

#[test]
fn service_gets_a_source_address_and_follows_its_records() {
    let mut rig = Rig::start();
    rig.set(11, 1, false, 1);
    rig.set(12, 2, false, 2);
    rig.second();
    assert_eq!(rig.weights(), [(target(11), 1), (target(12), 1)].into());
    let held = rig.balancer.held(&rig.network);
    let source = *held.sources.values().next().unwrap();
    assert!(held.addresses.values().next().unwrap().contains(&source));
    rig.balancer.take_applied();
    rig.pass(Duration::from_secs(120));
    assert_eq!(rig.balancer.take_applied(), []);
    rig.set(12, 2, true, 3);
    rig.balancer
        .set_connections([((Frontend::Address(ip(200)), target(12)), 1)].into());
    rig.second();
    assert_eq!(rig.weights(), [(target(11), 1), (target(12), 0)].into());
    rig.balancer.take_applied();
    rig.balancer.set_connections(BTreeMap::new());
    rig.pass(Duration::from_secs(2));
    assert_eq!(rig.weights(), [(target(11), 1)].into());
    let ended = ServiceOp::EndConnections(Frontend::Address(ip(200)), target(12));
    assert_eq!(rig.balancer.take_applied().last(), Some(&ended));
}

#[test]
fn busy_machine_does_not_delay_the_end_of_a_drain() {
    let mut rig = Rig::start();
    rig.set(11, 1, false, 1);
    rig.set(12, 2, false, 2);
    rig.second();
    rig.set(12, 2, true, 3);
    rig.balancer
        .set_connections([((Frontend::Address(ip(200)), target(12)), 1)].into());
    rig.pass(Duration::from_millis(500));
    *rig.stall.lock().unwrap() = Duration::from_secs(1);
    rig.second();
    *rig.stall.lock().unwrap() = Duration::ZERO;
    assert_eq!(rig.weights(), [(target(11), 1), (target(12), 0)].into());
    rig.balancer.set_connections(BTreeMap::new());
    rig.pass(Duration::from_secs(30));
    assert_eq!(rig.weights(), [(target(11), 1)].into());
}

#[test]
fn balancer_waits_for_its_lease_and_follows_it() {
    let mut rig = Rig::start();
    rig.reconciler.set_source_leases([].into());
    rig.set(11, 1, false, 1);
    rig.second();
    let sources = |rig: &Rig| Vec::from_iter(rig.balancer.held(&rig.network).sources.into_values());
    let subnet = (rig.network.clone(), "10.0.1.0/24".parse().unwrap());
    assert!(sources(&rig).is_empty());
    assert_eq!(
        rig.reconciler.source_needs(),
        [(subnet.clone(), None)].into()
    );
    let mut answer = |lease: Option<SourceLease>| {
        let leases = lease.map(|lease| (subnet.clone(), lease));
        rig.reconciler
            .set_source_leases(leases.into_iter().collect());
        rig.second();
        let reason = rig.reconciler.services().remove(0).reason;
        (sources(&rig), reason.is_some())
    };
    assert_eq!(answer(Some(SourceLease::Exhausted)), (vec![], true));
    assert_eq!(
        answer(Some(SourceLease::Address(ip(3)))),
        (vec![ip(3)], false)
    );
    assert_eq!(answer(None), (vec![ip(3)], false));
    assert_eq!(
        answer(Some(SourceLease::Address(ip(4)))),
        (vec![ip(4)], false)
    );
    assert_eq!(
        rig.reconciler.source_needs(),
        [(subnet, Some(ip(4)))].into()
    );
}

#[test]
fn virtual_ip_is_refused_as_address_of_an_endpoint() {
    let mut rig = Rig::start();
    rig.set(11, 1, false, 1);
    let record = PeerRecord {
        endpoint: "10.0.1.200/24".parse().unwrap(),
        mac: Mac::new([2, 0, 0, 0, 0, 9]).unwrap(),
        vtep: IpAddr::from([192, 0, 2, 1]),
        moves: 0,
    };
    let key = Key::new("x").unwrap();
    let (network, reconciler) = (rig.network.clone(), &mut rig.reconciler);
    let refused = reconciler.check_endpoint(&network, &key, record, true);
    assert_eq!(
        refused.unwrap_err().to_string(),
        "address 10.0.1.200 is the virtual IP of service web"
    );
}

#[test]
fn start_removes_nothing_until_all_records_are_known() {
    let mut before = Rig::start();
    before.set(11, 1, false, 1);
    before.set(12, 2, false, 2);
    before.second();
    let held = before.balancer.held(&before.network);
    let mut rig = Rig::starting(before.balancer.clone());
    rig.set(11, 1, false, 1);
    rig.second();
    assert_eq!(rig.balancer.held(&rig.network), held);
    // The source address of the earlier run is kept.
    let sources = |rig: &Rig| rig.balancer.held(&rig.network).sources;
    assert_eq!(sources(&rig), held.sources);
    rig.balancer.take_applied();
    rig.reconciler.allow_removals(&rig.network);
    rig.second();
    assert_eq!(rig.weights(), [(target(11), 1)].into());
    assert_eq!(sources(&rig), held.sources);
    let ended = ServiceOp::EndConnections(Frontend::Address(ip(200)), target(12));
    assert!(rig.balancer.take_applied().contains(&ended));
}

#[test]
fn unreachable_service_keeps_unknown_targets_until_all_records_are_known() {
    let mut before = Rig::start();
    before.set(11, 1, false, 1);
    before.set(12, 2, false, 2);
    before.second();
    let frontend = Frontend::Address(ip(200));
    // A restarted agent has not reserved its published ports yet.
    before.balancer.set_unreachable([frontend].into());
    before.balancer.take_applied();
    let mut rig = Rig::starting(before.balancer.clone());
    rig.set(11, 1, false, 1);
    rig.second();
    assert_eq!(rig.weights(), [(target(11), 1), (target(12), 1)].into());
    let applied = rig.balancer.take_applied();
    let is_set = |op: &ServiceOp| matches!(op, ServiceOp::Set(set, _) if *set == frontend);
    assert_eq!(applied.iter().filter(|op| is_set(op)).count(), 1);
}

#[test]
fn external_changes_are_repaired_and_counted() {
    let mut rig = Rig::start();
    rig.set(11, 1, false, 1);
    rig.second();
    let right = rig.balancer.held(&rig.network);
    rig.balancer
        .change_externally(&rig.network, |held: &mut BalancerConfig| {
            let wrong = [(target(99), 1)].into();
            let service = VirtualService {
                targets: wrong,
                ..VirtualService::default()
            };
            held.services.insert(Frontend::Address(ip(200)), service);
            held.addresses.clear();
        });
    rig.pass(Duration::from_secs(31));
    assert_eq!(rig.balancer.held(&rig.network), right);
    // Two addresses and a service.
    assert_eq!(rig.reconciler.services()[0].drift, 3);
}

#[test]
fn failed_operation_is_reported_and_retried() {
    let mut rig = Rig::start();
    rig.set(11, 1, false, 1);
    rig.second();
    rig.balancer.set_failing(true);
    rig.set(12, 2, false, 2);
    rig.pass(Duration::from_secs(10));
    assert_eq!(rig.weights(), [(target(11), 1)].into());
    let error = rig.reconciler.services()[0].syncs.last_error.clone();
    assert!(error.unwrap().contains("no buffer space"));
    rig.balancer.set_failing(false);
    rig.pass(Duration::from_secs(31));
    assert_eq!(rig.weights(), [(target(11), 1), (target(12), 1)].into());
    let report = &rig.reconciler.services()[0];
    assert_eq!(report.syncs.last_error, None);
    assert_eq!(report.drift, 0);
}

#[test]
fn backends_are_removed_with_their_hosts() {
    let mut rig = Rig::start();
    for host in 2..=5_u8 {
        rig.set(10 + host, host, false, host.into());
    }
    rig.second();
    assert_eq!(rig.weights().len(), 4);
    for host in 2..=4_u8 {
        let key = Key::new(format!("endpoint{}", 10 + host)).unwrap();
        rig.reconciler.hide(&rig.network, &RecordKey::Endpoint(key));
    }
    rig.second();
    assert_eq!(rig.weights(), [(target(15), 1)].into());
}

#[test]
fn changed_rules_are_repaired_at_once_unless_the_change_is_our_own() {
    let mut rig = Rig::start();
    rig.set(11, 1, false, 1);
    rig.second();
    let network = rig.network.clone();
    let notify = |rig: &mut Rig, generation| {
        let network = Some(network.clone());
        rig.reconciler.handle_notification(&Notification::Rules {
            network,
            generation,
        });
        rig.pass(Duration::from_millis(60));
        rig.reconciler.services()[0].syncs.full
    };
    let before = rig.reconciler.services()[0].syncs.full;
    rig.balancer.add_own_generation(7);
    assert_eq!(notify(&mut rig, 7), before);
    let flush = |held: &mut BalancerConfig| held.services.clear();
    rig.balancer.change_externally(&network, flush);
    assert_eq!(notify(&mut rig, 8), before + 1);
    assert_eq!(rig.weights(), [(target(11), 1)].into());
}
