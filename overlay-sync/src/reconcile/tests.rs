//! The reconciler with an in-memory kernel and simulated time.

use std::sync::Mutex;

use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
use networkdb::{NodeId, NodeName};

use super::*;
use crate::desired::{Claim, Origin};
use crate::kernel::memory::MemoryKernel;
use crate::kernel::{DeviceFault, FdbRow, Interface, NamespaceFault, PortOf};
use crate::model::mac::Mac;
use crate::model::record::PeerRecord;
use crate::model::vni::Vni;

/// A reconciler with its kernel and its clock.
struct Rig {
    reconciler: Reconciler<MemoryKernel>,
    kernel: MemoryKernel,
    now: Arc<Mutex<Instant>>,
    network: NetworkId,
}

fn config() -> NetworkConfig {
    let text = br#"{"segments":[{"vni":4097,"subnets":["10.0.1.0/24"]}]}"#;
    NetworkConfig::from_json(text).unwrap()
}

fn vni() -> Vni {
    Vni::new(4_097).unwrap()
}

fn mac(last: u8) -> Mac {
    Mac::new([2, 0, 0, 0, 0, last]).unwrap()
}

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, last])
}

fn vtep(host: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, host])
}

fn key(endpoint: u8) -> Key {
    Key::new(format!("endpoint{endpoint}")).unwrap()
}

fn host(number: u8) -> NodeId {
    let name = NodeName::new(format!("host{number}")).unwrap();
    NodeId::new(name, NodeTag(number.into()))
}

fn claim(endpoint: u8, host_number: u8, time: u64) -> Claim {
    Claim {
        record: Ok(PeerRecord {
            endpoint: format!("10.0.1.{endpoint}/24").parse().unwrap(),
            mac: mac(endpoint),
            vtep: vtep(host_number),
            moves: 0,
        }),
        version: Version {
            time: LamportTime(time),
            owner: host(host_number),
            stamp: Stamp(LamportTime(1)),
            tombstone: false,
            value_hash: 0,
        },
        owner: host(host_number),
        origin: Origin::Visible,
    }
}

impl Rig {
    /// Starts with one network and no records.
    fn start(kernel: MemoryKernel) -> Self {
        Self::start_with(kernel, false)
    }

    fn start_with(kernel: MemoryKernel, probes: bool) -> Self {
        #[expect(clippy::disallowed_methods, reason = "a beginning for made-up times")]
        let now = Arc::new(Mutex::new(Instant::now()));
        let hands = Arc::clone(&now);
        let settings = Settings {
            node: host(1).name().clone(),
            local: vtep(1),
            port: 4_789,
            flavour: Flavour::Quiet,
            probes,
            timing: Timing::default(),
        };
        let clock = Clock::new(move || *hands.lock().unwrap());
        let mut rig = Self {
            reconciler: Reconciler::new(kernel.clone(), settings, clock),
            kernel,
            now,
            network: NetworkId::new("net").unwrap(),
        };
        assert!(rig.reconciler.attach(&rig.network, Some(config())));
        rig
    }

    /// Starts with endpoints 12 to 15 on hosts 2 to 5, all known and in the kernel.
    fn synced() -> Self {
        let mut rig = Self::start(MemoryKernel::default());
        for host in 2..=5 {
            rig.set(10 + host, host, 1);
        }
        rig.reconciler.allow_removals(&rig.network);
        rig.pass(Duration::from_secs(1));
        rig.kernel.take_applied();
        rig
    }

    fn set(&mut self, endpoint: u8, host: u8, time: u64) {
        let claim = claim(endpoint, host, time);
        let record = Record::Peer(key(endpoint), claim);
        self.reconciler.set(&self.network, record);
    }

    fn hide(&mut self, endpoint: u8) {
        let key = RecordKey::Peer(key(endpoint));
        self.reconciler.hide(&self.network, &key);
    }

    /// Polls until nothing is due.
    fn work(&mut self) {
        for _ in 0..100 {
            let now = *self.now.lock().unwrap();
            let next = self.reconciler.poll();
            if next.is_none_or(|next| next > now) {
                return;
            }
        }
        panic!("there is always something due");
    }

    /// Advances the clock, and polls whenever something is due.
    fn pass(&mut self, time: Duration) {
        let end = *self.now.lock().unwrap() + time;
        loop {
            self.work();
            let next = self.reconciler.poll().unwrap_or(end).min(end);
            *self.now.lock().unwrap() = next;
            if next == end {
                return self.work();
            }
        }
    }

    /// Returns the endpoints with a forwarding row, and their hosts.
    fn rows(&self) -> BTreeMap<u8, IpAddr> {
        let actual = self.kernel.actual(&self.network);
        let segment = actual.segments.get(&vni());
        let rows = segment.into_iter().flat_map(|segment| &segment.fdb);
        let ours = rows.filter(|(_, row)| row.is_ours);
        ours.map(|(mac, row)| (mac.bytes()[5], row.vtep)).collect()
    }

    fn report(&self) -> NetworkReport {
        self.reconciler.reports().remove(0)
    }
}

fn endpoints(rig: &Rig) -> Vec<u8> {
    rig.rows().into_keys().collect()
}

#[test]
fn first_change_is_applied_at_once_and_later_ones_in_batches() {
    let mut rig = Rig::synced();
    rig.set(21, 2, 2);
    rig.work();
    assert_eq!(rig.rows()[&21], vtep(2), "without any time passing");
    rig.kernel.take_applied();
    for endpoint in 22..30 {
        rig.set(endpoint, 2, 2);
        rig.work();
    }
    assert_eq!(rig.kernel.take_applied(), [], "gathered");
    rig.pass(Timing::default().batch_window);
    assert_eq!(rig.rows().len(), 4 + 9);
    assert_eq!(rig.report().syncs.unwrap().increments, 2);
}

#[test]
fn start_does_not_rewrite_correct_state() {
    let before = Rig::synced();
    let mut after = Rig::start(before.kernel);
    for host in 2..=5 {
        after.set(10 + host, host, 1);
    }
    after.pass(Duration::from_secs(1));
    after.reconciler.allow_removals(&after.network);
    after.pass(Duration::from_secs(120));
    assert_eq!(after.kernel.take_applied(), []);
    assert_eq!(after.report().state, State::Synced);
}

#[test]
fn nothing_is_removed_until_all_records_are_known() {
    let before = Rig::synced();
    let mut after = Rig::start(before.kernel);
    after.set(12, 2, 1);
    after.set(30, 3, 2);
    after.pass(Duration::from_secs(10));
    assert_eq!(endpoints(&after), [12, 13, 14, 15, 30]);
    assert_eq!(after.report().state, State::Settling);
    after.reconciler.allow_removals(&after.network);
    after.work();
    assert_eq!(endpoints(&after), [12, 30]);
    let counts = after.report().counts;
    assert_eq!(
        counts.drift,
        Default::default(),
        "state of an earlier run is not drift"
    );
}

#[test]
fn removals_are_allowed_after_the_hold_time() {
    let before = Rig::synced();
    let mut after = Rig::start(before.kernel);
    after.pass(Duration::from_secs(59));
    assert_eq!(endpoints(&after).len(), 4);
    after.pass(Duration::from_secs(1));
    assert_eq!(endpoints(&after).len(), 0);
}

#[test]
fn external_changes_are_repaired_and_counted() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    let right = rig.kernel.actual(&network);
    type Sabotage = fn(&mut crate::kernel::ActualSegment);
    let sabotages: [(&str, Sabotage); 6] = [
        ("row missing", |segment| {
            segment.fdb.retain(|row, _| *row != mac(12))
        }),
        ("neighbour missing", |segment| {
            segment.neighbours.retain(|row, _| *row != ip(12));
        }),
        ("other host", |segment| {
            segment.fdb.get_mut(&mac(13)).unwrap().vtep = vtep(99);
        }),
        ("learned", |segment| {
            segment.fdb.insert(
                mac(14),
                FdbRow {
                    vtep: vtep(9),
                    is_ours: false,
                    is_permanent: false,
                    has_extras: false,
                },
            );
        }),
        ("down", |segment| {
            segment.faults.insert(DeviceFault::VxlanDown);
        }),
        ("device missing", |segment| {
            *segment = crate::kernel::ActualSegment::default()
        }),
    ];
    let mut drift = 0;
    for (what, change_externally) in sabotages {
        rig.pass(Duration::from_secs(1));
        rig.kernel.change_externally(&network, |actual| {
            change_externally(actual.segments.get_mut(&vni()).unwrap());
        });
        rig.reconciler
            .handle_notification(&Notification::Network(network.clone()));
        rig.pass(Duration::from_millis(500));
        assert_eq!(rig.kernel.actual(&network), right, "{what}");
        let counted = rig.report().counts.drift;
        let sum = counted.fdb + counted.neighbours + counted.devices;
        assert!(sum > drift, "{what}");
        drift = sum;
    }
}

#[test]
fn periodic_full_sync_finds_unreported_changes() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    rig.kernel
        .change_externally(&network, |actual| *actual = Default::default());
    rig.pass(Duration::from_secs(31));
    assert_eq!(endpoints(&rig), [12, 13, 14, 15]);
}

#[test]
fn periodic_full_sync_is_rarer_among_many_hosts() {
    for (hosts, expected) in [(10, 6), (11, 2)] {
        let mut rig = Rig::synced();
        let before = rig.report().syncs.unwrap().full;
        rig.reconciler.set_host_count(hosts);
        (0..6).for_each(|_| rig.pass(Duration::from_secs(31)));
        assert_eq!(rig.report().syncs.unwrap().full - before, expected);
    }
}

#[test]
fn only_relevant_notifications_trigger_a_full_sync() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    let full_syncs = rig.report().syncs.unwrap().full;
    let row = |host, is_ours| FdbRow {
        vtep: vtep(host),
        is_ours,
        is_permanent: true,
        has_extras: false,
    };
    let notice = |endpoint, row| Notification::Fdb {
        network: network.clone(),
        vni: vni(),
        mac: mac(endpoint),
        row,
    };
    rig.reconciler
        .handle_notification(&notice(12, Some(row(2, true))));
    rig.reconciler
        .handle_notification(&notice(77, Some(row(9, false))));
    rig.reconciler.handle_notification(&notice(78, None));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.report().syncs.unwrap().full, full_syncs);
    rig.reconciler
        .handle_notification(&notice(12, Some(row(3, true))));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.report().syncs.unwrap().full, full_syncs + 1);
}

#[test]
fn address_without_a_remote_endpoint_is_unlearned_at_once() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    for endpoint in [12, 77] {
        rig.kernel.change_externally(&network, |actual| {
            let segment = actual.segments.get_mut(&vni()).unwrap();
            segment.learned.insert(mac(endpoint));
        });
        rig.reconciler.handle_notification(&Notification::Learned {
            network: network.clone(),
            vni: vni(),
            mac: mac(endpoint),
        });
    }
    rig.pass(Duration::from_millis(10));
    let learned = &rig.kernel.actual(&network).segments[&vni()].learned;
    assert_eq!(*learned, [mac(12)].into());
}

#[test]
fn full_syncs_after_external_changes_are_rate_limited() {
    let mut rig = Rig::synced();
    let full_syncs = rig.report().syncs.unwrap().full;
    for _ in 0..1_000 {
        rig.reconciler
            .handle_notification(&Notification::Network(rig.network.clone()));
        rig.pass(Duration::from_millis(1));
    }
    let more = rig.report().syncs.unwrap().full - full_syncs;
    assert!((10..=25).contains(&more), "{more}");
}

#[test]
fn failed_operation_is_reported_and_retried() {
    let mut rig = Rig::synced();
    rig.kernel
        .fail_matching(|op| matches!(op, Op::SetFdb { .. }));
    rig.set(21, 2, 2);
    rig.work();
    let report = rig.report();
    assert_eq!(report.state, State::Failing);
    assert_eq!(
        report.syncs.unwrap().last_error.unwrap(),
        "set fdb vni 4097 02:00:00:00:00:15 dst 192.0.2.2: no buffer space available"
    );
    rig.pass(Duration::from_secs(20));
    assert!(!rig.rows().contains_key(&21));
    rig.kernel.clear_failures();
    rig.pass(Duration::from_secs(30));
    assert_eq!(rig.rows()[&21], vtep(2));
    let report = rig.report();
    assert_eq!(report.state, State::Synced);
    assert_eq!(report.syncs.unwrap().last_error, None);
    assert_eq!(
        report.counts.drift,
        Default::default(),
        "a retry is not drift"
    );
}

#[test]
fn new_change_does_not_wait_for_a_retry() {
    let mut rig = Rig::synced();
    rig.kernel
        .fail_matching(|op| matches!(op, Op::SetFdb { mac, .. } if mac.bytes()[5] == 21));
    rig.set(21, 2, 2);
    rig.pass(Duration::from_secs(10));
    rig.set(22, 2, 3);
    rig.pass(Duration::from_millis(5));
    assert_eq!(rig.rows()[&22], vtep(2));
}

#[test]
fn open_network_is_watched_until_its_records_have_their_identities() {
    use crate::model::isolation::{Access, Isolation};

    for (identified, milliseconds) in [(12..16, 1_000), (12..15, 3_000)] {
        let mut rig = Rig::synced();
        let modes = BTreeMap::from([(rig.network.clone(), Isolation::On)]);
        let running = rig.reconciler.running_network(&rig.network).unwrap();
        // The records of other hosts can arrive before the definition.
        identified.for_each(|it| {
            running
                .rules
                .set_access(&key(it), Some(Access::new("web", None)))
        });
        for _ in 0..milliseconds / 100 - 1 {
            rig.reconciler.isolate(modes.clone());
            rig.pass(Duration::from_millis(100));
            assert_eq!(rig.kernel.isolation(&rig.network), Isolation::Watch);
        }
        rig.pass(Duration::from_millis(400));
        assert_eq!(rig.kernel.isolation(&rig.network), Isolation::On);

        // The next run gets the mode late, and must not open the network.
        let mut rig = Rig::start(rig.kernel.clone());
        rig.reconciler.isolate(modes);
        rig.pass(Duration::from_millis(100));
        assert_eq!(rig.kernel.isolation(&rig.network), Isolation::On);
    }
}

#[test]
fn refusals_that_cannot_be_read_are_reported_until_they_can() {
    let mut rig = Rig::synced();
    let modes = [(rig.network.clone(), "watch".parse().unwrap())];
    rig.reconciler.isolate(modes.into());
    rig.pass(Duration::from_secs(1));
    let error = crate::kernel::memory::InjectedError::NoMemory.on("read");
    rig.kernel.fail_refusals(Some(error.clone()));
    rig.reconciler.refusals();
    rig.pass(Duration::from_secs(5));
    assert_eq!(
        rig.report().syncs.unwrap().last_error,
        Some(error.to_string())
    );
    rig.kernel.fail_refusals(None);
    rig.pass(Duration::from_secs(3));
    assert_eq!(rig.report().syncs.unwrap().last_error, None);
}

#[test]
fn failed_dump_is_retried() {
    let mut rig = Rig::start(MemoryKernel::default());
    rig.kernel.fail_dump(KernelError::Refused {
        operation: "dump".into(),
        reason: "interrupted".into(),
        errno: 4,
    });
    rig.set(12, 2, 1);
    rig.work();
    assert!(rig.rows().is_empty());
    rig.pass(Duration::from_millis(100));
    assert_eq!(rig.rows()[&12], vtep(2));
}

#[test]
fn rows_of_failed_hosts_stay_until_their_records_are_removed() {
    let mut rig = Rig::synced();
    for endpoint in 12..=15 {
        rig.hide(endpoint);
    }
    rig.pass(Duration::from_secs(600));
    assert_eq!(endpoints(&rig), [12, 13, 14, 15]);
    assert_eq!(rig.kernel.take_applied(), []);
    assert_eq!(rig.report().state, State::Synced);
    let deleted = RecordKey::Peer(key(13));
    rig.reconciler.remove(&rig.network.clone(), &deleted);
    rig.pass(Duration::from_millis(5));
    assert_eq!(endpoints(&rig), [12, 14, 15]);
}

#[test]
fn rows_without_a_record_stay_until_their_host_is_forgotten() {
    let mut rig = Rig::start_with(Rig::synced().kernel, true);
    rig.set(12, 2, 1);
    rig.reconciler.allow_removals(&rig.network);
    rig.pass(Duration::from_secs(120));
    let adopted = |rig: &Rig| {
        let rows = endpoints(rig).into_iter();
        rows.filter(|last| (12..=15).contains(last))
            .collect::<Vec<_>>()
    };
    assert_eq!(adopted(&rig), [12, 13, 14, 15]);
    let targets = rig.reconciler.probe_targets().remove(&rig.network);
    let targets = targets.unwrap();
    assert_eq!(targets.hosts, [vtep(2)]);
    assert_eq!(targets.owners.len(), 4);
    assert!(targets.segment.is_some());
    rig.reconciler.forget_host(&rig.network.clone(), vtep(3));
    rig.pass(Duration::from_millis(5));
    assert_eq!(adopted(&rig), [12, 14, 15]);
}

#[test]
fn devices_follow_the_underlay_mtu_without_losing_rows() {
    let mut rig = Rig::synced();
    rig.kernel.set_underlay_mtu(1_400);
    rig.reconciler.handle_notification(&Notification::Underlay);
    rig.pass(Duration::from_millis(10));
    let applied = rig.kernel.take_applied();
    assert_eq!(applied.len(), 1);
    assert!(matches!(&applied[0], Op::SetDevice(device) if device.mtu == 1_350));
    assert_eq!(rig.rows().len(), 4);
}

#[test]
fn new_link_of_the_host_costs_the_same_with_many_networks() {
    let mut rig = Rig::synced();
    for number in 0..10 {
        let network = NetworkId::new(format!("other{number}")).unwrap();
        assert!(rig.reconciler.attach(&network, Some(config())));
    }
    rig.kernel.take_underlay_reads();
    rig.reconciler.handle_notification(&Notification::Underlay);
    assert_eq!(rig.kernel.take_underlay_reads(), 1);
}

#[test]
fn invalid_config_leaves_the_data_path_unchanged() {
    let mut rig = Rig::synced();
    let mut large = config();
    large.mtu = Some(9_000);
    assert!(!rig.reconciler.attach(&rig.network, Some(large)));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.rows().len(), 4);
    assert_eq!(rig.kernel.take_applied(), []);
    let mut encrypted = config();
    encrypted.encrypted = true;
    let other = NetworkId::new("secret").unwrap();
    assert!(!rig.reconciler.attach(&other, Some(encrypted)));
    let report = rig.reconciler.reports().pop().unwrap();
    assert_eq!(report.state, State::Refused);
    assert!(report.reason.unwrap().contains("not supported"));
    rig.pass(Duration::from_secs(1));
    assert!(!rig.kernel.actual(&other).has_namespace);
}

#[test]
fn only_the_detached_network_is_removed() {
    let mut rig = Rig::synced();
    let other = NetworkId::new("other").unwrap();
    rig.reconciler.attach(&other, Some(config()));
    rig.work();
    rig.reconciler.detach(&rig.network.clone());
    assert!(!rig.kernel.actual(&rig.network).has_namespace);
    assert!(rig.kernel.actual(&other).has_namespace);
}

#[test]
fn plan_changes_nothing_and_repair_applies_it() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    rig.kernel.change_externally(&network, |actual| {
        actual.segments.get_mut(&vni()).unwrap().fdb.clear();
    });
    let plan = rig.reconciler.plan(&network).unwrap();
    assert_eq!(plan.operations, 4);
    assert_eq!(
        plan.plan[0],
        "set fdb vni 4097 02:00:00:00:00:0c dst 192.0.2.2"
    );
    assert!(rig.rows().is_empty());
    assert_eq!(rig.reconciler.repair(&network).unwrap().len(), 4);
    assert_eq!(rig.rows().len(), 4);
    assert_eq!(rig.reconciler.plan(&network).unwrap().operations, 0);
    let unknown = NetworkId::new("unknown").unwrap();
    assert!(matches!(
        rig.reconciler.plan(&unknown),
        Err(QueryError::NotAttached(_))
    ));
}

fn interface(endpoint: Option<u8>, bridge: PortOf) -> Interface {
    Interface {
        name: "c1".to_owned(),
        is_up: true,
        bridge,
        mac: endpoint.map(mac),
    }
}

impl Rig {
    /// Sets the only interface of another program and lets the agent react.
    fn set_interface(&mut self, index: u32, interface: Interface) {
        let network = self.network.clone();
        self.kernel.change_interfaces(&network, |interfaces| {
            *interfaces = [(index, interface)].into();
        });
        self.reconciler
            .handle_notification(&Notification::Interfaces(network));
        self.pass(Duration::from_millis(60));
    }

    fn bridge_of(&mut self, index: u32) -> PortOf {
        let interfaces = self.kernel.interfaces(&self.network);
        interfaces.unwrap()[&index].bridge
    }
}

#[test]
fn removed_interface_returns_to_its_bridge() {
    let mut rig = Rig::synced();
    let port = PortOf::Segment(vni());
    // It was never seen on a bridge, and no record names it.
    rig.set_interface(5, interface(Some(21), PortOf::Nothing));
    assert_eq!(rig.bridge_of(5), PortOf::Nothing);
    rig.set_interface(5, interface(None, port));
    rig.set_interface(5, interface(None, PortOf::Nothing));
    assert_eq!(rig.bridge_of(5), port);
    assert_eq!(rig.report().counts.drift.devices, 1);
    // Its owner has moved it on purpose.
    rig.set_interface(5, interface(None, PortOf::Other));
    rig.set_interface(5, interface(None, PortOf::Nothing));
    assert_eq!(rig.bridge_of(5), PortOf::Nothing);
    // The record of an endpoint of this host names the other end, as after a restart.
    rig.set(21, 1, 2);
    rig.set_interface(6, interface(Some(21), PortOf::Nothing));
    assert_eq!(rig.bridge_of(6), port);
}

#[test]
fn endpoint_without_a_working_interface_is_reported() {
    let mut rig = Rig::synced();
    let fault = |rig: &Rig| {
        let fault = rig.report().faults.into_iter().next()?;
        Some((fault.kind, fault.command))
    };
    let enter = "nsenter --net=/run/networkdb/netns/net ip link";
    rig.set(21, 1, 2);
    rig.pass(Duration::from_secs(3));
    assert_eq!(fault(&rig), None, "the container is being started");
    rig.pass(Duration::from_secs(2));
    let missing = (report::FaultKind::NoInterface, enter.to_owned());
    assert_eq!(fault(&rig), Some(missing));
    let port = PortOf::Segment(vni());
    rig.set_interface(5, interface(Some(21), port));
    assert_eq!(fault(&rig), None);
    let mut down = interface(Some(21), port);
    down.is_up = false;
    rig.set_interface(5, down);
    rig.pass(Duration::from_secs(4));
    let command = format!("{enter} set c1 up");
    assert_eq!(
        fault(&rig),
        Some((report::FaultKind::InterfaceDown, command))
    );
    rig.set_interface(5, interface(Some(21), PortOf::Other));
    let command = format!("{enter} set c1 master br4097");
    assert_eq!(fault(&rig), Some((report::FaultKind::OtherBridge, command)));
    // The container may be behind this port.
    rig.set_interface(5, interface(None, port));
    assert_eq!(fault(&rig), None);
    let deleted = RecordKey::Peer(key(21));
    rig.set_interface(5, interface(Some(9), port));
    rig.reconciler.remove(&rig.network.clone(), &deleted);
    rig.pass(Duration::from_secs(9));
    assert_eq!(fault(&rig), None);
}

#[test]
fn own_address_changes_cause_no_full_sync() {
    let mut rig = Rig::synced();
    let full = |rig: &Rig| rig.report().syncs.unwrap().full;
    let before = full(&rig);
    let mut notify = |net: &str, is_present| {
        let notification = Notification::Address {
            network: rig.network.clone(),
            vni: vni(),
            net: net.parse().unwrap(),
            is_present,
        };
        rig.reconciler.handle_notification(&notification);
        rig.pass(Duration::from_secs(1));
        full(&rig) - before
    };
    assert_eq!(notify("10.0.1.1/24", true), 0);
    assert_eq!(notify("10.0.9.1/24", false), 0);
    assert_eq!(notify("10.0.1.1/24", false), 1);
    assert_eq!(notify("10.0.9.1/24", true), 2);
}

#[test]
fn namespace_faults_are_repaired() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    rig.kernel.change_externally(&network, |actual| {
        actual
            .faults
            .insert(NamespaceFault::Setting("ipv4/ip_forward"));
    });
    let plan = rig.reconciler.plan(&network).unwrap().plan;
    assert_eq!(plan, ["repair namespace: setting net.ipv4.ip_forward"]);
    rig.reconciler
        .handle_notification(&Notification::Network(network.clone()));
    rig.pass(Duration::from_millis(60));
    assert!(rig.kernel.actual(&network).faults.is_empty());
}

/// Returns a configuration with other subnets.
fn with_subnets(subnets: &str) -> NetworkConfig {
    let text = format!(r#"{{"segments":[{{"vni":4097,"subnets":[{subnets}]}}]}}"#);
    NetworkConfig::from_json(text.as_bytes()).unwrap()
}

#[test]
fn layout_that_cuts_off_containers_waits_until_they_are_gone() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    let other = with_subnets(r#""10.0.2.0/24""#);
    rig.reconciler.attach(&network, Some(other));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.kernel.take_applied(), []);
    let report = rig.report();
    assert_eq!(report.state, State::Synced);
    let reason = report.reason.unwrap();
    assert!(
        reason.contains("endpoint endpoint12 on host 192.0.2.2"),
        "{reason}"
    );
    for endpoint in 12..=15 {
        let key = RecordKey::Peer(key(endpoint));
        rig.reconciler.remove(&network, &key);
    }
    rig.pass(Duration::from_secs(61));
    assert_eq!(rig.report().reason, None);
    let actual = rig.kernel.actual(&network);
    let device = actual.segments[&vni()].device.as_ref().unwrap();
    assert!(device.gateways.contains(&"10.0.2.1/24".parse().unwrap()));
}

#[test]
fn harmless_change_of_a_layout_is_applied_and_is_no_drift() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    let more = with_subnets(r#""10.0.1.0/24","10.0.2.0/24""#);
    rig.reconciler.attach(&network, Some(more));
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.kernel.take_applied().len(), 1, "the new gateway");
    rig.kernel.set_underlay_mtu(1_400);
    rig.reconciler.handle_notification(&Notification::Underlay);
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.kernel.take_applied().len(), 1, "the new MTU");
    assert_eq!(rig.report().counts.drift, Default::default());
    assert_eq!(rig.rows().len(), 4);
}

#[test]
fn restart_with_a_layout_that_cuts_off_containers_keeps_the_published_one() {
    let before = Rig::synced();
    let mut rig = Rig::start(before.kernel);
    let network = rig.network.clone();
    let other = with_subnets(r#""10.0.2.0/24""#);
    rig.reconciler.attach(&network, Some(other));
    for host in 2..=5 {
        rig.set(10 + host, host, 1);
    }
    assert_eq!(rig.report().rejected.len(), 4);
    rig.reconciler.keep_published(&network, &config());
    rig.reconciler.allow_removals(&network);
    rig.pass(Duration::from_secs(1));
    assert_eq!(endpoints(&rig), [12, 13, 14, 15]);
    let report = rig.report();
    assert!(report.rejected.is_empty() && report.reason.is_some());
}

#[test]
fn mtu_that_running_containers_do_not_take_is_refused() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    let with_mtu = |mtu| NetworkConfig {
        mtu: Some(mtu),
        ..config()
    };
    rig.set(11, 1, 1);
    rig.reconciler.attach(&network, Some(with_mtu(1_400)));
    assert_eq!(rig.report().reason, None);
    rig.kernel.set_port_mtu(1_400);
    rig.reconciler.attach(&network, Some(with_mtu(1_450)));
    let reason = rig.report().reason.unwrap();
    assert!(
        reason.contains("interface veth1 of a container takes 1400"),
        "{reason}"
    );
    rig.kernel.set_port_mtu(1_450);
    rig.reconciler.attach(&network, Some(with_mtu(1_450)));
    assert_eq!(rig.report().reason, None);
}

#[test]
fn network_that_did_not_fit_the_underlay_starts_when_it_does() {
    let mut rig = Rig::synced();
    let jumbo = NetworkId::new("jumbo").unwrap();
    let text = br#"{"segments":[{"vni":4099,"subnets":["10.0.9.0/24"]}],"mtu":8950}"#;
    let layout = NetworkConfig::from_json(text).unwrap();
    assert!(!rig.reconciler.attach(&jumbo, Some(layout)));
    rig.reconciler.handle_notification(&Notification::Underlay);
    assert_eq!(rig.reconciler.take_started(), []);
    rig.kernel.set_underlay_mtu(9_000);
    rig.reconciler.handle_notification(&Notification::Underlay);
    assert_eq!(
        rig.reconciler.take_started(),
        [jumbo],
        "the caller passes its records"
    );
    assert_eq!(rig.reconciler.take_started(), []);
}

#[test]
fn endpoints_are_checked_against_their_network() {
    let rig = &mut Rig::synced();
    let record = claim(21, 1, 1).record.unwrap();
    let network = rig.network.clone();
    let check = |rig: &mut Rig, record| {
        rig.reconciler
            .check_endpoint(&network, &key(21), record, false)
    };
    assert_eq!(check(rig, record).unwrap(), record);
    let taken = claim(12, 1, 1).record.unwrap();
    assert!(matches!(check(rig, taken), Err(QueryError::Refused(_))));
    let unknown = NetworkId::new("unknown").unwrap();
    let refused = rig
        .reconciler
        .check_endpoint(&unknown, &key(21), record, false);
    assert!(matches!(refused, Err(QueryError::NotAttached(_))));
}

#[test]
fn endpoint_that_replaces_one_of_a_failed_host_stays_when_the_host_returns() {
    let mut rig = Rig::synced();
    let network = rig.network.clone();
    rig.hide(12);
    rig.pass(Duration::from_secs(60));
    let record = claim(12, 3, 9).record.unwrap();
    let checked = rig
        .reconciler
        .check_endpoint(&network, &key(99), record, false);
    let replacement = Claim {
        record: Ok(checked.unwrap()),
        ..claim(12, 3, 9)
    };
    let replacement = Record::Peer(key(99), replacement);
    rig.reconciler.set(&network, replacement);
    rig.set(12, 2, 1);
    rig.pass(Duration::from_secs(1));
    assert_eq!(rig.rows()[&12], vtep(3));
}

impl<K: Kernel> Reconciler<K> {
    /// Gives some networks a mode of isolation, and no other feature.
    pub(super) fn isolate(
        &mut self,
        modes: BTreeMap<NetworkId, crate::model::isolation::Isolation>,
    ) {
        let with = |mode| Features {
            isolation: Some(mode),
            ..Features::default()
        };
        self.set_features(modes.into_iter().map(|(id, it)| (id, with(it))).collect());
    }
}
