//! The fast path with an in-memory kernel, balancer and clock. This is host 1, and it has one container.

use std::net::IpAddr;
use std::sync::Arc;

use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
use networkdb::{Key, NodeName};
use parking_lot::Mutex;
use proptest::prelude::*;

use super::*;
use crate::desired::{Claim, Origin};
use crate::fast_path::{FastOp, Found, Group, ReceiveOp, Receiver};
use crate::kernel::balancer::memory::MemoryBalancer;
use crate::kernel::fast_path::memory::MemoryFastPath;
use crate::kernel::memory::MemoryKernel;
use crate::kernel::{Flavour, Interface, Notification, PortOf};
use crate::model::isolation::{Access, Isolation};
use crate::model::mac::Mac;
use crate::model::network::NetworkConfig;
use crate::model::record::{EndpointRecord, PeerRecord};
use crate::model::vni::Vni;
use crate::reconcile::services::Balancing;
use crate::reconcile::{Record, RecordKey, Settings};
use crate::service::table::ServiceClaim;
use crate::service::{Frontend, Target};

const CLIENT: u8 = 11;
const VIP: u8 = 200;

/// Index of the receiver of plain networks.
const PLAIN: usize = Carrier::Host as usize;

/// Time in which the reconciler notices and repairs everything.
const SETTLED: Duration = Duration::from_secs(100);

struct Rig {
    reconciler: Reconciler<MemoryKernel>,
    kernel: MemoryKernel,
    balancer: MemoryBalancer,
    path: MemoryFastPath,
    now: Arc<Mutex<Instant>>,
    /// The backend of each other host, with true if it is ready.
    backends: BTreeMap<u8, bool>,
    unreachable: BTreeSet<u8>,
    /// The records that the balancer has published.
    sources: BTreeMap<Key, PeerRecord>,
    /// Index of the container's port.
    port: u32,
    time: u64,
}

#[derive(Clone, Debug)]
enum Step {
    /// Sets the backend of a host, or removes it.
    Backend(u8, Option<bool>),
    Reachable(u8, bool),
    /// The container connects to each backend in the map.
    Connect,
    /// The container gets a new interface and a new control group.
    Replace,
    Ipsec(bool),
    Fail(bool),
    Sabotage(u8),
    /// Restarts the agent, with or without the fast path.
    Restart(bool),
    Pass(u64),
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]

    #[test]
    fn fast_path_follows_the_balancer_and_the_hosts_through_all_faults(steps in prop::collection::vec(step(), 0..25)) {
        let mut rig = Rig::start();
        for step in steps {
            rig.step(step);
        }
        rig.step(Step::Fail(false));
        rig.pass(SETTLED);
        let (targets, content) = (rig.targets(), rig.path.content());
        if !content.is_on {
            prop_assert_eq!(&content.state, &State::default());
            return Ok(());
        }
        let active = targets.iter().filter(|it| *it.1 > 0).map(|it| it.0.ip);
        prop_assert_eq!(Vec::from_iter(content.state.services.values().flatten().copied()), Vec::from_iter(active));
        prop_assert_eq!(Vec::from_iter(content.state.clients.keys().map(|it| it.id)), [u64::from(rig.port)]);
        let receives = content.obstacles.receive.is_none();
        let hosts = rig.backends.keys().filter(|it| receives && !rig.unreachable.contains(it));
        let [plain, encrypted] = &content.state.receivers;
        prop_assert_eq!(encrypted, &Receiver::default());
        prop_assert_eq!(&plain.members, &hosts.map(|it| (vni(), vtep(*it))).collect());
        let ports = plain.ports.values().map(|it| matches!(it, Found::Current(it) if it.index == rig.port));
        prop_assert_eq!(Vec::from_iter(ports), Vec::from_iter(receives.then_some(true)));
        prop_assert_eq!(plain.filter.is_some(), receives);
        // No client waits for a backend that the balancer has removed.
        prop_assert!(content.connections.iter().all(|it| targets.contains_key(&it.1)));
        drop(content);
        rig.path.content().applied.clear();
        rig.pass(SETTLED);
        prop_assert_eq!(&rig.path.content().applied, &[]);
    }
}

#[test]
fn translated_connection_keeps_a_backend_draining_and_ends_with_it() {
    let mut rig = Rig::start();
    rig.step(Step::Connect);
    rig.step(Step::Backend(2, Some(false)));
    rig.pass(Duration::from_secs(30));
    assert_eq!(rig.targets(), [(target(2), 0), (target(3), 1)].into());
    assert_eq!(rig.path.content().connections.len(), 2);
    rig.step(Step::Backend(2, None));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.path.content().connections, [(frontend(), target(3))]);
}

#[test]
fn end_that_has_failed_spares_a_backend_that_has_returned() {
    let mut rig = Rig::start();
    for step in [
        Step::Fail(true),
        Step::Backend(2, None),
        Step::Pass(5_000),
        Step::Backend(2, Some(true)),
        Step::Pass(5_000),
        Step::Connect,
        Step::Fail(false),
    ] {
        rig.step(step);
    }
    assert_eq!(rig.reconciler.fast_path_report().problems.len(), 1);
    rig.pass(SETTLED);
    assert_eq!(rig.path.content().connections.len(), 2);
    assert_eq!(rig.reconciler.fast_path_report().problems, [""; 0]);
}

#[test]
fn restart_ends_the_connections_that_the_earlier_run_has_missed() {
    let mut rig = Rig::start();
    for step in [
        Step::Connect,
        Step::Fail(true),
        Step::Backend(2, None),
        Step::Pass(1_000),
        Step::Restart(true),
        Step::Fail(false),
        Step::Pass(1_000),
    ] {
        rig.step(step);
    }
    assert_eq!(rig.path.content().connections, [(frontend(), target(3))]);
}

#[test]
fn network_that_must_be_encrypted_stops_receiving_clear_packets_at_once() {
    let mut rig = Rig::start();
    let mut encrypted = config();
    encrypted.encrypted = true;
    // The in-memory kernel refuses the rest of this configuration.
    assert!(!rig.reconciler.attach(&network(), Some(encrypted)));
    rig.reconciler.poll();
    let state = rig.path.content().state.clone();
    assert_eq!(state.receivers[PLAIN], Receiver::default());
    assert_eq!(state.services.len(), 1);
}

#[test]
fn network_that_was_isolated_receives_only_when_it_is_known_to_be_open() {
    let mut rig = Rig::start();
    rig.restart(true);
    let running = rig.reconciler.running_network(&network()).unwrap();
    running
        .rules
        .set_access(&key(CLIENT), Some(Access::new("web", None)));
    rig.pass(SETTLED);
    assert_eq!(rig.path.content().state.receivers[PLAIN].ports.len(), 0);
    let modes = [(network(), Isolation::Off)];
    rig.reconciler.isolate(modes.into());
    rig.pass(SETTLED);
    assert_eq!(rig.path.content().state.receivers[PLAIN].ports.len(), 1);
}

#[test]
fn restart_replaces_the_programs_of_a_group_without_a_gap() {
    let mut rig = Rig::start();
    rig.path.content().applied.clear();
    rig.step(Step::Restart(true));
    rig.pass(SETTLED);
    let applied = rig.path.content().applied.clone();
    let is_gap = |it: &FastOp| {
        matches!(
            it,
            FastOp::Client(_, None) | FastOp::Receive(_, ReceiveOp::Link(_, None))
        )
    };
    assert!(!applied.iter().any(is_gap), "{applied:?}");
    assert_eq!(rig.reconciler.fast_path_report().drift, 0);
}

#[test]
fn broken_link_is_repaired_within_a_second_and_counted() {
    let mut rig = Rig::start();
    let before = rig.path.content().state.clone();
    rig.step(Step::Sabotage(0));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.path.content().state, before);
    assert_eq!(rig.reconciler.fast_path_report().drift, 1);
}

impl Rig {
    /// Starts with a ready backend on each of the hosts 2 and 3.
    fn start() -> Self {
        #[expect(clippy::disallowed_methods, reason = "a beginning for made-up times")]
        let now = Arc::new(Mutex::new(Instant::now()));
        let path = MemoryFastPath::default();
        let kernel = MemoryKernel::default().with_fast_path(path.clone());
        let mut rig = Self {
            reconciler: reconciler(&kernel, &now),
            kernel,
            balancer: MemoryBalancer::default(),
            path,
            now,
            backends: [(2, true), (3, true)].into(),
            unreachable: BTreeSet::new(),
            sources: BTreeMap::new(),
            port: 0,
            time: 0,
        };
        for step in [Step::Restart(true), Step::Pass(1_000), Step::Replace] {
            rig.step(step);
        }
        rig.pass(SETTLED);
        rig
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Backend(host, state) => self.set_backend(host, state),
            Step::Reachable(host, is_reachable) => {
                self.unreachable.retain(|it| *it != host);
                self.unreachable.extend((!is_reachable).then_some(host));
                self.report_probes();
            }
            Step::Connect => {
                let content = &mut *self.path.content();
                let backends = content.state.services.values().flatten();
                let new = backends.map(|ip| (frontend(), Target { ip: *ip, port: 0 }));
                content.connections.extend(new);
            }
            Step::Replace => self.replace_container(),
            Step::Ipsec(is_on) => self.path.content().obstacles.receive = is_on.then(String::new),
            Step::Fail(is_on) => {
                self.path.content().error = is_on.then(|| KernelError::Encrypted(network()));
            }
            Step::Sabotage(kind) => {
                let state = &mut self.path.content().state;
                match kind {
                    0 => state.receivers[PLAIN].links.clear(),
                    1 => state.services.clear(),
                    2 => state.receivers[PLAIN].members.clear(),
                    _ => state.clients.clear(),
                }
            }
            Step::Restart(is_on) => self.restart(is_on),
            Step::Pass(millis) => self.pass(Duration::from_millis(millis)),
        }
    }

    /// The new run has new maps, and finds the programs of the earlier one.
    fn restart(&mut self, is_on: bool) {
        let mut content = self.path.content();
        let earlier = std::mem::take(&mut content.state);
        content.state = State {
            clients: earlier
                .clients
                .into_keys()
                .map(|it| (it, Found::Stale))
                .collect(),
            receivers: earlier.receivers.map(|it| Receiver {
                filter: it.filter.map(|_| Found::Stale),
                links: it.links.into_keys().map(|it| (it, Found::Stale)).collect(),
                ..Receiver::default()
            }),
            ..State::default()
        };
        // Without the map of its sockets, a connection counts as a direct one.
        content.connections.retain(|_| is_on);
        content.is_on = is_on;
        drop(content);
        self.reconciler = reconciler(&self.kernel, &self.now);
        let balancer = Box::new(self.balancer.clone());
        self.reconciler.set_balancer(Some(balancer), Balancing::On);
        assert!(self.reconciler.attach(&network(), Some(config())));
        self.set_peer(CLIENT, 1);
        for (key, record) in self.sources.clone() {
            self.publish(key, record, 1);
        }
        for (host, is_ready) in self.backends.clone() {
            self.set_backend(host, Some(is_ready));
        }
        self.report_probes();
        self.reconciler.allow_removals(&network());
    }

    fn report_probes(&mut self) {
        let nodes = self.unreachable.iter().copied().map(node).collect();
        self.reconciler.set_unreachable(&network(), nodes);
    }

    fn replace_container(&mut self) {
        self.port += 1;
        let interface = Interface {
            name: "c".to_owned(),
            is_up: true,
            bridge: PortOf::Segment(vni()),
            mac: Some(Mac::of_endpoint(ip(CLIENT))),
        };
        let all = [(self.port, interface)].into();
        self.kernel.change_interfaces(&network(), |it| *it = all);
        let (id, path) = (self.port.into(), "c".into());
        let inside = Inside {
            namespace: None,
            groups: [(Group { id, path }, true)].into(),
            has_only_veths: true,
        };
        self.path.content().insides = [(self.port, inside)].into();
        let notice = Notification::Interfaces(network());
        self.reconciler.handle_notification(&notice);
    }

    fn set_backend(&mut self, host: u8, state: Option<bool>) {
        let Some(is_ready) = state else {
            self.backends.remove(&host);
            for key in [RecordKey::Endpoint(key(host)), RecordKey::Peer(key(host))] {
                self.reconciler.remove(&network(), &key);
            }
            return;
        };
        self.backends.insert(host, is_ready);
        self.set_peer(host, host);
        let record = EndpointRecord {
            name: format!("web.{host}"),
            service_name: "web".to_owned(),
            service_id: "web".to_owned(),
            virtual_ip: Some(ip(VIP)),
            endpoint_ip: ip(host),
            ingress_ports: Vec::new(),
            aliases: Vec::new(),
            task_aliases: Vec::new(),
            is_service_disabled: !is_ready,
        };
        let claim = ServiceClaim {
            record: Ok(record),
            version: self.version(host),
            owner: node(host),
        };
        let record = Record::Endpoint(key(host), claim);
        self.reconciler.set(&network(), record);
    }

    fn set_peer(&mut self, last: u8, host: u8) {
        let record = PeerRecord {
            endpoint: format!("{}/24", ip(last)).parse().unwrap(),
            mac: Mac::of_endpoint(ip(last)),
            vtep: vtep(host),
            moves: 0,
        };
        self.publish(key(last), record, host);
    }

    fn publish(&mut self, key: Key, record: PeerRecord, host: u8) {
        let claim = Claim {
            record: Ok(record),
            version: self.version(host),
            owner: node(host),
            origin: Origin::Visible,
        };
        self.reconciler.set(&network(), Record::Peer(key, claim));
    }

    fn version(&mut self, host: u8) -> Version {
        self.time += 1;
        Version {
            time: LamportTime(self.time),
            owner: node(host),
            stamp: Stamp(LamportTime(1)),
            tombstone: false,
            value_hash: 0,
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = *self.now.lock() + time;
        for _ in 0..10_000 {
            let next = self.reconciler.poll().unwrap_or(end).min(end);
            for (_, key, record) in self.reconciler.pending_records() {
                self.sources.remove(&key);
                self.sources.extend(record.map(|it| (key.clone(), it)));
                match record {
                    Some(record) => self.publish(key, record, 1),
                    None => self.reconciler.remove(&network(), &RecordKey::Peer(key)),
                }
            }
            let mut now = self.now.lock();
            if next > *now {
                *now = next;
            } else if *now == end {
                return;
            }
        }
        panic!("there is always something due");
    }

    /// Returns the weights in the balancer.
    fn targets(&self) -> BTreeMap<Target, u32> {
        let service = self.balancer.held(&network()).services.remove(&frontend());
        service.map(|it| it.targets).unwrap_or_default()
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (2..5_u8, any::<Option<bool>>()).prop_map(|(host, state)| Step::Backend(host, state)),
        1 => (2..5_u8, any::<bool>()).prop_map(|(host, state)| Step::Reachable(host, state)),
        2 => Just(Step::Connect),
        1 => Just(Step::Replace),
        1 => any::<bool>().prop_map(Step::Ipsec),
        1 => any::<bool>().prop_map(Step::Fail),
        1 => (0..4_u8).prop_map(Step::Sabotage),
        1 => prop::bool::weighted(0.8).prop_map(Step::Restart),
        4 => prop::sample::select(vec![0, 30, 2_000, 40_000]).prop_map(Step::Pass),
    ]
}

fn reconciler(kernel: &MemoryKernel, now: &Arc<Mutex<Instant>>) -> Reconciler<MemoryKernel> {
    let settings = Settings {
        node: node(1).name().clone(),
        local: vtep(1),
        port: 4_789,
        flavour: Flavour::Quiet,
        probes: false,
        timing: Timing::default(),
    };
    let now = Arc::clone(now);
    Reconciler::new(kernel.clone(), settings, Clock::new(move || *now.lock()))
}

fn network() -> NetworkId {
    NetworkId::new("net").unwrap()
}

fn config() -> NetworkConfig {
    let layout = br#"{"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}"#;
    NetworkConfig::from_json(layout).unwrap()
}

fn vni() -> Vni {
    Vni::new(4_097).unwrap()
}

fn node(host: u8) -> NodeId {
    let name = NodeName::new(format!("host{host}")).unwrap();
    NodeId::new(name, NodeTag(host.into()))
}

fn key(last: u8) -> Key {
    Key::new(format!("endpoint{last}")).unwrap()
}

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, last])
}

fn vtep(host: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, host])
}

fn frontend() -> Frontend {
    Frontend::Address(ip(VIP))
}

fn target(last: u8) -> Target {
    let ip = ip(last);
    Target { ip, port: 0 }
}
