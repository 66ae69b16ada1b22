//! `NetlinkKernel` on a real kernel: operations have exactly the requested effect.
//!
//! Each test has its own simulated host, so the machine's network is not changed.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use lab::e2e::process::{SOON, stays, until};
use lab::hosts::{self, Hosts, run_in};
use networkdb::NetworkId;
use overlay_sync::kernel::check::check;
use overlay_sync::kernel::limits::Connections;
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::kernel::{
    Actual, ActualSegment, Device, DeviceFault, FdbRow, Flavour, Kernel as _, KernelError,
    NamespaceFault, NeighbourRow, Notification, Op, OpFailure,
};
use overlay_sync::{Mac, Vni};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use tempfile::TempDir;
use tokio::sync::mpsc;

/// Lowest VNI.
const VNI: u32 = Vni::MIN;

/// The port of VXLAN (RFC 7348).
const PORT: u16 = 4_789;

/// Tunnel endpoint of the tests' rows.
const VTEP: &str = "192.0.2.9";

/// Addresses of the bridge.
const GATEWAYS: [&str; 2] = ["10.0.1.1/24", "fd00:1::1/64"];

#[test]
fn connections_of_many_namespaces_are_counted_like_those_of_one() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    let hosts = Hosts::up(&format!("e2e-kcount-{}", std::process::id()), 2, 0)?;
    let track = "nft 'table ip t { chain c { type filter hook output priority 0; udp dport 1-9 ct state new counter; }; }'";
    run_in(&hosts.namespace(2), track)?;
    let socket = hosts.enter(2, || UdpSocket::bind("127.0.0.1:0"))??;
    for port in 1..=3 {
        socket.send_to(&[], ("127.0.0.1", port))?;
    }
    let paths = [hosts.namespace(1), "/none".into(), hosts.namespace(2)];
    let read = Connections::of_all("/none".as_ref(), &[], paths.clone().into_iter())?;
    let read = Vec::from_iter(read.into_iter().map(Result::ok));
    let expected = paths.map(|it| Connections::of_namespace(&it).ok());
    ensure!(read == expected, "{read:?} instead of {expected:?}");
    let counts = expected.map(|it| Some(it?.count));
    ensure!(counts == [Some(0), None, Some(3)], "{counts:?}");
    Ok(())
}

#[test]
fn kernel_matches_the_model() -> Result<()> {
    let Some(mut bed) = Bed::make("model")? else {
        return Ok(());
    };
    let locals = [bed.local_v4(), bed.hosts.address_v6(1).into()];
    for seed in 1..=3 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut model = Actual::default();
        bed.apply(&[Op::RemoveNamespace])?;
        for step in 0..25 {
            let count = rng.random_range(1..60);
            let mut ops = Vec::new();
            while ops.len() < count {
                let op = any_op(&mut rng, &model, locals);
                model.apply(&op);
                ops.push(op);
            }
            bed.apply(&ops)?;
            let story = || ops.iter().map(|op| format!("{op}\n")).collect::<String>();
            bed.check_state(&model)
                .with_context(|| format!("seed {seed} step {step}\n{}", story()))?;
        }
    }
    Ok(())
}

#[test]
fn later_process_finds_networks_and_removes_them_completely() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("twice", Flavour::Quiet)? else {
        return Ok(());
    };
    for endpoint in 1..=200 {
        expected.peer(endpoint, VTEP, &format!("10.0.1.{endpoint}"));
    }
    bed.set(&expected)?;
    bed.kernel = bed.open()?;
    bed.set(&expected)?;
    ensure!(bed.kernel.networks()? == BTreeSet::from([bed.network.clone()]));
    for _ in 0..2 {
        bed.apply(&[Op::RemoveNamespace])?;
        ensure!(bed.dump()? == Actual::default());
    }
    ensure!(bed.kernel.networks()?.is_empty());
    ensure!(bed.dir.path().read_dir()?.next().is_none(), "files stayed");
    // The VNI can be reused at once.
    bed.set(&expected)
}

#[test]
fn learned_row_is_replaced() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("learned", Flavour::Docker)? else {
        return Ok(());
    };
    let of = format!("{} dev vxlan{VNI}", mac(1));
    bed.run(&format!(
        "bridge fdb add {of} dst 192.0.2.77 self dynamic
        bridge fdb add {of} master dynamic"
    ))?;
    let segment = bed.segment()?;
    ensure!(segment.fdb[&mac(1)] == row("192.0.2.77", false, false));
    ensure!(segment.learned.contains(&mac(1)));
    expected.peer(1, VTEP, "10.0.1.1");
    let unlearn = Op::Unlearn {
        vni: vni(VNI),
        mac: mac(1),
    };
    bed.apply(&expected.ops)?;
    bed.apply(&[unlearn.clone(), unlearn])?;
    bed.check_state(&expected.actual)
}

#[test]
fn foreign_rows_are_reported_and_kept() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("others", Flavour::Quiet)? else {
        return Ok(());
    };
    expected.peer(1, VTEP, "10.0.1.1");
    bed.set(&expected)?;
    let (dev, other) = (format!("dev vxlan{VNI}"), mac(2));
    bed.run(&format!(
        "bridge fdb add {other} {dev} dst 192.0.2.7 self permanent
        bridge fdb add {} {dev} dst 192.0.2.7 self permanent extern_learn
        bridge fdb add {} {dev} dst 192.0.2.7 self static
        ip neigh add 10.0.1.2 lladdr {other} {dev} nud permanent
        ip neigh add fd00:1::2 lladdr {other} {dev} proto 42 nud reachable",
        mac(3),
        mac(4),
    ))?;
    let segment = expected.segment();
    for other in 2..=4 {
        let row = row("192.0.2.7", false, true);
        segment.fdb.insert(mac(other), row);
    }
    for (address, is_permanent) in [("10.0.1.2", true), ("fd00:1::2", false)] {
        let row = NeighbourRow {
            mac: Some(other),
            is_ours: false,
            is_permanent,
        };
        segment.neighbours.insert(ip(address), row);
    }
    bed.check_state(&expected.actual)?;
    // Repeating our operations changes none of them.
    bed.set(&expected)?;
    // A row that was overwritten belongs to the other program until it is set again.
    bed.run(&format!(
        "bridge fdb replace {} {dev} dst 192.0.2.7 self permanent
        ip neigh replace 10.0.1.1 lladdr {} {dev} nud permanent",
        mac(1),
        mac(9),
    ))?;
    let segment = bed.segment()?;
    ensure!(segment.fdb[&mac(1)] == row("192.0.2.7", false, true));
    ensure!(segment.neighbours[&ip("10.0.1.1")].mac == Some(mac(9)));
    bed.set(&expected)?;
    for other in 2..=4 {
        expected.peer(other, VTEP, "10.0.1.2");
    }
    bed.set(&expected)
}

#[test]
fn row_with_extra_attributes_is_replaced() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("more", Flavour::Quiet)? else {
        return Ok(());
    };
    // The kernel looks nexthops up in the namespace of the device's socket.
    bed.on_host("ip nexthop add id 1 via 192.0.2.10 fdb; ip nexthop add id 2 group 1 fdb")?;
    bed.run("ip link add eth9 type bridge")?;
    for (peer, target) in (1..).zip([
        format!("dst {VTEP} port 5555"),
        format!("dst {VTEP} vni 77"),
        format!("dst {VTEP} via eth9"),
        "nhid 2".to_owned(),
    ]) {
        let line = format!("{} dev vxlan{VNI} {target} self permanent", mac(peer));
        bed.run(&format!("bridge fdb add {line}"))?;
        ensure!(bed.segment()?.fdb[&mac(peer)].has_extras, "{target}");
        expected.peer(peer, VTEP, &format!("10.0.1.{peer}"));
    }
    bed.set(&expected)
}

#[test]
fn device_faults_are_repaired_without_losing_rows() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("mend", Flavour::Quiet)? else {
        return Ok(());
    };
    expected.peer(1, VTEP, "10.0.1.9");
    bed.set(&expected)?;
    // Not part of the desired state: this row would stay lost if a repair dropped the rows.
    let other = mac(7);
    let line = format!("{other} dev vxlan{VNI} dst {VTEP} self permanent");
    bed.run(&format!("bridge fdb add {line}"))?;
    let row = row(VTEP, false, true);
    expected.segment().fdb.insert(other, row);
    for (sabotage, fault) in [
        ("link set VXLAN down", Some(DeviceFault::VxlanDown)),
        ("link set BRIDGE down", Some(DeviceFault::BridgeDown)),
        ("link set VXLAN nomaster", Some(DeviceFault::NotEnslaved)),
        ("link set VXLAN mtu 1300", Some(DeviceFault::MtuMismatch)),
        ("link set BRIDGE mtu 1300", Some(DeviceFault::MtuMismatch)),
        ("link del BRIDGE", Some(DeviceFault::NoBridge)),
        ("link set BRIDGE name br1", Some(DeviceFault::NoBridge)),
        ("link set VXLAN name vxlan1", Some(DeviceFault::Renamed)),
        (
            "link set BRIDGE type bridge stp_state 1",
            Some(DeviceFault::WrongOptions),
        ),
        ("addr flush dev BRIDGE", Some(DeviceFault::NoLinkLocal)),
        ("addr add 10.0.7.1/24 dev BRIDGE", None),
        ("addr add 10.0.1.2/24 dev BRIDGE", None),
    ] {
        let line = sabotage.replace("VXLAN", &format!("vxlan{VNI}"));
        bed.run(&format!(
            "ip {}",
            line.replace("BRIDGE", &format!("br{VNI}"))
        ))?;
        let segment = bed.segment()?;
        let found: Vec<_> = segment.faults.into_iter().collect();
        ensure!(found == Vec::from_iter(fault), "{sabotage}: {found:?}");
        let is_other = segment.device != expected.segment().device;
        ensure!(fault.is_some() || is_other, "{sabotage}");
        // The kernel drops the neighbours of a device that goes down.
        let repairs_rows = fault == Some(DeviceFault::VxlanDown);
        let count = if repairs_rows { expected.ops.len() } else { 2 };
        bed.apply(&expected.ops[..count])?;
        bed.check_state(&expected.actual).context(sabotage)?;
    }
    // Interfaces of containers stay attached to the bridge when the VXLAN device is replaced.
    let index = format!("ip -o link show br{VNI} | cut -d: -f1");
    let before = bed.run(&index)?;
    bed.run(&format!("ip link del vxlan{VNI}"))?;
    ensure!(bed.segment()? == ActualSegment::default());
    expected.segment().fdb.remove(&other);
    bed.set(&expected)?;
    ensure!(bed.run(&index)? == before);
    Ok(())
}

#[test]
fn refused_operation_does_not_stop_others() -> Result<()> {
    let Some((mut bed, _)) = Bed::with_device("refused", Flavour::Quiet)? else {
        return Ok(());
    };
    let set = |vni, peer, vtep| Op::SetFdb {
        vni,
        mac: mac(peer),
        vtep: ip(vtep),
    };
    let mut ops: Vec<_> = (1..=1_000).map(|peer| set(vni(VNI), peer, VTEP)).collect();
    for at in [0, 17, 999] {
        // The device has an IPv4 underlay.
        ops[at] = set(vni(VNI), 2_000, "2001:db8::9");
    }
    ops.insert(500, Op::RemoveDevice(vni(VNI + 1)));
    ops.push(set(vni(VNI + 7), 1, VTEP));
    let failures = bed.kernel.apply(&bed.network, &ops);
    let at: Vec<_> = failures.iter().map(|failure| failure.index).collect();
    ensure!(at == [0, 17, 1_000, 1_001], "{failures:?}");
    let text = failures[0].error.to_string();
    ensure!(text.contains("2001:db8::9"), "{text}");
    ensure!(bed.segment()?.fdb.len() == 997);
    bed.apply(&[Op::RemoveNamespace])?;
    let failures = bed.kernel.apply(&bed.network, &ops);
    let missing = KernelError::NoNamespace(bed.network.clone());
    let missing = failures.iter().filter(|failure| failure.error == missing);
    ensure!(missing.count() >= 1_000, "{failures:?}");
    Ok(())
}

#[test]
fn vni_in_use_is_refused_unless_left_by_an_earlier_run() -> Result<()> {
    let Some((mut bed, expected)) = Bed::with_device("taken", Flavour::Quiet)? else {
        return Ok(());
    };
    let taken = [OpFailure {
        index: 1,
        error: KernelError::VniTaken(vni(VNI)),
    }];
    // A device of another network of this process.
    let second = NetworkId::new("second")?;
    ensure!(bed.kernel.apply(&second, &expected.ops) == taken);
    bed.check_state(&expected.actual)?;
    // A device of an earlier process, whose network no longer exists.
    bed.kernel = bed.open()?;
    ensure!(bed.kernel.apply(&second, &expected.ops).is_empty());
    ensure!(bed.kernel.dump(&second)? == expected.actual);
    ensure!(bed.segment()? == ActualSegment::default());
    // A device of another program in the host's namespace.
    let removed = bed.kernel.apply(&second, &[Op::RemoveNamespace]);
    ensure!(removed.is_empty(), "{removed:?}");
    let local = bed.local_v4();
    bed.on_host(&format!(
        "ip link add other type vxlan id {VNI} dstport {PORT} local {local}"
    ))?;
    let failures = bed.kernel.apply(&bed.network, &expected.ops);
    ensure!(failures == taken, "{failures:?}");
    // A device of another program with the name of ours.
    bed.on_host("ip link del other")?;
    bed.run(&format!("ip link add vxlan{VNI} type bridge"))?;
    let failures = bed.kernel.apply(&bed.network, &expected.ops);
    let text = failures.first().context("a failure")?.error.to_string();
    ensure!(text.contains("not created by networkdb"), "{text}");
    Ok(())
}

#[test]
fn state_left_by_a_crash_is_reused_or_replaced() -> Result<()> {
    let Some((mut bed, expected)) = Bed::with_device("crash", Flavour::Quiet)? else {
        return Ok(());
    };
    let path = bed.kernel.namespace_path(&bed.network);
    // The process was killed between creating the file and mounting the namespace.
    bed.apply(&[Op::RemoveNamespace])?;
    File::create(&path)?;
    ensure!(bed.dump()? == Actual::default());
    bed.set(&expected)?;
    // The process was killed between creating a device and marking it.
    bed.apply(&[Op::RemoveNamespace, Op::CreateNamespace])?;
    let (local, file) = (bed.local_v4(), path.display());
    bed.on_host(&format!(
        "ip link add vxlan{VNI} netns {file} type vxlan id {VNI} dstport {PORT} local {local} proxy nolearning"
    ))?;
    ensure!(bed.segment()?.faults.contains(&DeviceFault::VxlanDown));
    bed.set(&expected)?;
    let links = bed.run("ip link show")?;
    let mark = format!("alias networkdb {}", bed.network);
    ensure!(links.matches(&mark).count() == 2, "{links}");
    // The namespace is unmounted while the process runs. It must not be replaced, because containers are connected to
    // it.
    bed.run("ip link add veth0 type veth peer name veth1")?;
    ensure!(Command::new("umount").arg(&path).status()?.success());
    let faults = bed.dump()?.faults;
    ensure!(faults == [NamespaceFault::Unmounted].into(), "{faults:?}");
    bed.apply(&[Op::RepairNamespace(faults)])?;
    bed.run("ip link show veth0")?;
    bed.check_state(&expected.actual)
}

#[test]
fn underlay_mtu_is_read_from_the_route() -> Result<()> {
    let Some(mut bed) = Bed::make("mtu")? else {
        return Ok(());
    };
    let locals = [bed.local_v4(), bed.hosts.address_v6(1).into()];
    // This address belongs to no interface, as behind NAT.
    let nat = ip("203.0.113.5");
    ensure!(bed.kernel.underlay_mtu(ip("127.0.0.1"))? > 9_000);
    for mtu in [1_500, 1_400, 9_000] {
        bed.on_host(&format!("ip link set eth0 mtu {mtu}"))?;
        for local in locals.iter().chain([&nat]) {
            ensure!(bed.kernel.underlay_mtu(*local)? == mtu, "{local}");
        }
    }
    // Containers must start without a route, too, so the last result stands until one is back.
    bed.on_host("ip route del default")?;
    bed.on_host("ip link set eth0 mtu 1300")?;
    ensure!(bed.kernel.underlay_mtu(nat)? == 9_000);
    ensure!(bed.kernel.underlay_mtu(bed.local_v4())? == 1_300);
    Ok(())
}

#[test]
fn check_reports_missing_capabilities() -> Result<()> {
    let Some(bed) = Bed::make("check")? else {
        return Ok(());
    };
    let dir = bed.dir.path().join("to/be/made");
    let path = dir.as_path();
    let before = bed.on_host("ip -o link")?;
    bed.hosts.enter(1, || check(path))??;
    ensure!(path.read_dir()?.next().is_none(), "something stayed");
    ensure!(bed.on_host("ip -o link")? == before);
    for (lacking, name) in [
        (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"),
        (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
    ] {
        let found = bed.hosts.enter(1, || {
            // Capabilities are per thread.
            let mut held = capabilities(None)?;
            held.effective.remove(lacking);
            set_capabilities(None, held)?;
            Ok::<_, anyhow::Error>(check(path))
        })??;
        let text = found.err().context("nothing was missing")?.to_string();
        ensure!(text.contains(name), "{text}");
    }
    Ok(())
}

#[test]
fn row_changes_are_notified() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("rows", Flavour::Quiet)? else {
        return Ok(());
    };
    let mut notifications = bed.watch(10_000)?;
    expected.peer(1, VTEP, "10.0.1.9");
    expected.peer(1, VTEP, "fd00:1::9");
    bed.apply(&expected.ops)?;
    let (network, vni) = (bed.network.clone(), vni(VNI));
    let fdb = |row| Notification::Fdb {
        network: network.clone(),
        vni,
        mac: mac(1),
        row,
    };
    let no_neighbour = |address: &str| Notification::Neighbour {
        network: network.clone(),
        vni,
        ip: ip(address),
        row: None,
    };
    // Our own changes are notified as well.
    wait_for_notification(&mut notifications, &fdb(Some(row(VTEP, true, true))))?;
    let overwritten = fdb(Some(row("192.0.2.7", false, true)));
    let learned = fdb(Some(row("192.0.2.7", false, false)));
    for (change, notification) in [
        (
            "bridge fdb replace MAC DEV dst 192.0.2.7 self permanent",
            overwritten,
        ),
        ("bridge fdb del MAC DEV self", fdb(None)),
        ("bridge fdb add MAC DEV dst 192.0.2.7 self dynamic", learned),
        ("ip neigh del 10.0.1.9 DEV", no_neighbour("10.0.1.9")),
        ("ip neigh del fd00:1::9 DEV", no_neighbour("fd00:1::9")),
    ] {
        let line = change.replace("MAC", &mac(1).to_string());
        bed.run(&line.replace("DEV", &format!("dev vxlan{VNI}")))?;
        wait_for_notification(&mut notifications, &notification).context(change)?;
    }
    // A late report about our own devices can come in between, but not each time.
    until(
        "an interface of a container to cause no notification",
        SOON,
        || {
            let row_of = format!("{} dev vxlan{VNI}", mac(1));
            bed.run(&format!(
                "bridge fdb replace {row_of} dst {VTEP} self permanent"
            ))?;
            wait_for_notification(&mut notifications, &fdb(Some(row(VTEP, false, true))))?;
            bed.run(&format!(
                "ip link add type veth; bridge fdb del {row_of} self"
            ))?;
            Ok(notifications.blocking_recv() == Some(fdb(None)))
        },
    )?;
    // The thread ends with the kernel and closes the queue.
    bed.kernel = bed.open()?;
    while notifications.blocking_recv().is_some() {}
    Ok(())
}

#[test]
fn device_and_underlay_changes_are_notified() -> Result<()> {
    let Some((mut bed, expected)) = Bed::with_device("links", Flavour::Quiet)? else {
        return Ok(());
    };
    let mut notifications = bed.watch(10_000)?;
    bed.apply(&expected.ops)?;
    let all = Notification::Network(bed.network.clone());
    let interfaces = Notification::Interfaces(bed.network.clone());
    let address = Notification::Address {
        network: bed.network.clone(),
        vni: vni(VNI),
        net: subnet(GATEWAYS[0]),
        is_present: false,
    };
    bed.run(&format!(
        "ip link add veth0 type veth peer name veth1; ip link set veth0 master br{VNI} up"
    ))?;
    for (change, notification) in [
        ("ip link set VXLAN mtu 1300", &all),
        ("ip link set VXLAN nomaster", &all),
        ("ip link set VXLAN down", &all),
        ("ip addr del 10.0.1.1/24 dev BRIDGE", &address),
        ("ip -6 addr flush dev BRIDGE scope link", &all),
        // The kernel reports these settings, but not the ones after them.
        ("echo 0 >/proc/sys/net/ipv4/ip_forward", &all),
        ("echo 0 >/proc/sys/net/ipv6/conf/BRIDGE/forwarding", &all),
        ("echo 1 >/proc/sys/net/ipv4/conf/all/send_redirects", &all),
        ("ip link set veth0 nomaster", &interfaces),
        ("ip link set BRIDGE down", &all),
        ("ip link del BRIDGE", &all),
        ("ip link del VXLAN", &all),
    ] {
        while notifications.try_recv().is_ok() {}
        let line = change.replace("VXLAN", &format!("vxlan{VNI}"));
        bed.run(&line.replace("BRIDGE", &format!("br{VNI}")))?;
        wait_for_notification(&mut notifications, notification).context(change)?;
    }
    for change in [
        "ip link set eth0 mtu 1400",
        "ip addr add 10.9.9.9/24 dev eth0",
    ] {
        while notifications.try_recv().is_ok() {}
        bed.on_host(change)?;
        wait_for_notification(&mut notifications, &Notification::Underlay).context(change)?;
    }
    Ok(())
}

#[test]
fn changes_of_our_rules_are_notified() -> Result<()> {
    let Some((mut bed, _)) = Bed::with_device("rules", Flavour::Quiet)? else {
        return Ok(());
    };
    let mut notifications = bed.watch(10_000)?;
    bed.dump()?;
    let mut generations = Vec::new();
    for change in [
        "nft add table inet networkdb-x; nft add table inet other",
        "nft delete table inet other; nft flush ruleset",
    ] {
        bed.run(change)?;
        until("the change to be notified", SOON, || {
            let Ok(Notification::Rules {
                network,
                generation,
            }) = notifications.try_recv()
            else {
                return Ok(false);
            };
            generations.push(generation);
            Ok(network.as_ref() == Some(&bed.network))
        })?;
    }
    // The two changes of the other table are in between.
    ensure!(generations[1] == generations[0] + 3, "{generations:?}");
    Ok(())
}

#[test]
fn full_notification_queue_requests_a_scan() -> Result<()> {
    let Some((mut bed, mut expected)) = Bed::with_device("full", Flavour::Quiet)? else {
        return Ok(());
    };
    // An unrelated notification must not fill the queue again.
    let mut notifications = bed.watch(64)?;
    for peer in 1..=20_000_u32 {
        let [_, _, a, b] = peer.to_be_bytes();
        expected.peer(peer, VTEP, &format!("10.5.{a}.{b}"));
    }
    bed.apply(&expected.ops)?;
    let all = Notification::Network(bed.network.clone());
    wait_for_notification(&mut notifications, &all)?;
    // Later changes are notified individually again.
    let at_rest = Notification::Fdb {
        network: bed.network.clone(),
        vni: vni(VNI),
        mac: mac(20_000),
        row: None,
    };
    let mut is_quiet = || {
        let quiet = stays("no notification", Duration::from_millis(300), || {
            Ok(notifications.try_recv().is_err())
        });
        Ok(quiet.is_ok())
    };
    until("the end of the notifications", SOON, &mut is_quiet)?;
    bed.run(&format!(
        "bridge fdb del {} dev vxlan{VNI} self",
        mac(20_000)
    ))?;
    wait_for_notification(&mut notifications, &at_rest)
}

/// A simulated host with a network.
struct Bed {
    kernel: NetlinkKernel,
    network: NetworkId,
    dir: TempDir,
    hosts: Hosts,
}

impl Bed {
    fn make(what: &str) -> Result<Option<Self>> {
        if hosts::is_skipped()? {
            return Ok(None);
        }
        let hosts = Hosts::up(&format!("e2e-k{what}-{}", std::process::id()), 1, 0)?;
        let dir = tempfile::tempdir()?;
        let kernel = hosts.enter(1, || NetlinkKernel::new(dir.path()))??;
        Ok(Some(Self {
            kernel,
            network: NetworkId::new(format!("{what}/of the test"))?,
            dir,
            hosts,
        }))
    }

    /// Creates a host whose network has a device.
    fn with_device(what: &str, flavour: Flavour) -> Result<Option<(Self, Expected)>> {
        let Some(mut bed) = Self::make(what)? else {
            return Ok(None);
        };
        let device = Device {
            vni: vni(VNI),
            port: PORT,
            local: bed.local_v4(),
            mtu: 1_430,
            flavour,
            gateways: GATEWAYS.map(subnet).into(),
        };
        let mut expected = Expected {
            ops: vec![Op::CreateNamespace, Op::SetDevice(device.clone())],
            actual: Actual::default(),
        };
        expected.actual.has_namespace = true;
        expected.segment().device = Some(device);
        bed.set(&expected)?;
        Ok(Some((bed, expected)))
    }

    /// Returns the kernel as a new process sees it.
    fn open(&self) -> Result<NetlinkKernel> {
        let open = || NetlinkKernel::new(self.dir.path());
        Ok(self.hosts.enter(1, open)??)
    }

    /// Replaces the kernel by one that sends notifications to a queue.
    fn watch(&mut self, length: usize) -> Result<mpsc::Receiver<Notification>> {
        let (sender, notifications) = mpsc::channel(length);
        let open = || NetlinkKernel::with_notifications(self.dir.path(), sender);
        self.kernel = self.hosts.enter(1, open)??;
        Ok(notifications)
    }

    fn local_v4(&self) -> IpAddr {
        self.hosts.address(1).into()
    }

    fn dump(&mut self) -> Result<Actual> {
        Ok(self.kernel.dump(&self.network)?)
    }

    fn segment(&mut self) -> Result<ActualSegment> {
        let segment = self.dump()?.segments.remove(&vni(VNI));
        segment.context("no such segment")
    }

    /// Applies operations that must all succeed.
    fn apply(&mut self, ops: &[Op]) -> Result<()> {
        let failures = self.kernel.apply(&self.network, ops);
        ensure!(failures.is_empty(), "{failures:#?}");
        Ok(())
    }

    fn check_state(&mut self, expected: &Actual) -> Result<()> {
        let actual = self.dump()?;
        ensure!(
            actual == *expected,
            "{actual:#?}\ninstead of\n{expected:#?}"
        );
        Ok(())
    }

    /// Applies operations and checks their result.
    fn set(&mut self, expected: &Expected) -> Result<()> {
        self.apply(&expected.ops)?;
        self.check_state(&expected.actual)
    }

    /// Runs a shell script in the namespace of the network.
    fn run(&self, script: &str) -> Result<String> {
        run_in(&self.kernel.namespace_path(&self.network), script)
    }

    fn on_host(&self, script: &str) -> Result<String> {
        run_in(&self.hosts.namespace(1), script)
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        for network in self.kernel.networks().unwrap_or_default() {
            // Failures leave only files in a temporary directory.
            drop(self.kernel.apply(&network, &[Op::RemoveNamespace]));
        }
    }
}

/// Operations, and the kernel state that they must lead to.
struct Expected {
    ops: Vec<Op>,
    actual: Actual,
}

impl Expected {
    fn peer(&mut self, endpoint: u32, vtep: &str, address: &str) {
        let (vni, mac, ip) = (vni(VNI), mac(endpoint), ip(address));
        let fdb = row(vtep, true, true);
        let vtep = fdb.vtep;
        self.ops.push(Op::SetFdb { vni, mac, vtep });
        self.ops.push(Op::SetNeighbour { vni, ip, mac });
        let segment = self.segment();
        segment.fdb.insert(mac, fdb);
        let row = NeighbourRow {
            mac: Some(mac),
            is_ours: true,
            is_permanent: true,
        };
        segment.neighbours.insert(ip, row);
    }

    fn segment(&mut self) -> &mut ActualSegment {
        self.actual.segments.entry(vni(VNI)).or_default()
    }
}

/// Returns a random operation that is valid in a state: rows need a device, and their tunnel endpoint its IP version.
fn any_op(rng: &mut StdRng, model: &Actual, locals: [IpAddr; 2]) -> Op {
    if !model.has_namespace {
        return Op::CreateNamespace;
    }
    let vni = vni(VNI + rng.random_range(0..3));
    let device = model
        .segments
        .get(&vni)
        .and_then(|held| held.device.as_ref());
    let mac = mac(rng.random_range(1..8));
    let last = rng.random_range(1..8);
    let ip = match rng.random() {
        true => ip(&format!("10.0.1.{last}")),
        false => ip(&format!("fd00:1::{last}")),
    };
    match (device, rng.random_range(0..100)) {
        (_, 0) => Op::RemoveNamespace,
        (_, 1..4) => Op::RemoveDevice(vni),
        (None, _) | (_, 4..10) => Op::SetDevice(Device {
            vni,
            port: PORT + rng.random_range(0..2),
            local: locals[rng.random_range(0..2)],
            mtu: rng.random_range(1_300..1_303),
            flavour: [Flavour::Quiet, Flavour::Docker][rng.random_range(0..2)],
            gateways: ["10.0.1.1/24", "10.0.1.2/24", "10.0.2.1/16", "fd00:1::1/64"]
                .iter()
                .filter(|_| rng.random())
                .map(|net| subnet(net))
                .collect(),
        }),
        (Some(device), 10..40) => Op::SetFdb {
            vni,
            mac,
            vtep: match device.local {
                IpAddr::V4(_) => IpAddr::from([192, 0, 2, last]),
                IpAddr::V6(_) => IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last.into()]),
            },
        },
        (_, 40..50) => Op::RemoveFdb { vni, mac },
        (_, 50..80) => Op::SetNeighbour { vni, ip, mac },
        (_, 80..95) => Op::RemoveNeighbour { vni, ip },
        _ => Op::Unlearn { vni, mac },
    }
}

fn vni(number: u32) -> Vni {
    Vni::new(number).expect("a VNI")
}

fn mac(endpoint: u32) -> Mac {
    let [_, a, b, c] = endpoint.to_be_bytes();
    Mac::new([0x02, 0x42, 0x0a, a, b, c]).expect("a unicast address")
}

fn subnet(text: &str) -> IpNet {
    text.parse().expect("a subnet")
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn row(vtep: &str, is_ours: bool, is_permanent: bool) -> FdbRow {
    FdbRow {
        vtep: ip(vtep),
        is_ours,
        is_permanent,
        has_extras: false,
    }
}

/// Waits for a notification and ignores others.
fn wait_for_notification(
    notifications: &mut mpsc::Receiver<Notification>,
    expected: &Notification,
) -> Result<()> {
    let mut others = Vec::new();
    let found = until("a notice", SOON, || {
        while let Ok(notification) = notifications.try_recv() {
            if notification == *expected {
                return Ok(true);
            }
            others.push(notification);
        }
        Ok(false)
    });
    found.map(drop).with_context(|| {
        format!(
            "{expected:?} after {:?}",
            others.iter().rev().take(20).collect::<Vec<_>>()
        )
    })
}
