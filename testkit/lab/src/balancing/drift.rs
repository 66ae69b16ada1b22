//! Test cases for external changes.

use std::fs;

use anyhow::{Result, ensure};
use overlay_sync::kernel::balancer::Balancer as _;
use overlay_sync::service::plan::ServiceOp;
use overlay_sync::service::{Frontend, Target};

use super::Bed;
use super::cases::{all, check_even, vip};

/// Every change with `ipvsadm` is detected and repaired.
pub(super) fn changed(bed: &mut Bed) -> Result<()> {
    if !bed.is_ipvs() {
        return Ok(());
    }
    let wanted = bed.at_vip(bed.service(&all(), 0)?)?;
    bed.balance(&wanted)?;
    let (one, two) = (bed.target(1, 0)?.ip, bed.target(2, 0)?.ip);
    for change in [
        "-E -f 256 -s wlc",
        &format!("-e -f 256 -r {one} -i"),
        &format!("-e -f 256 -r {one} -m -w 7"),
        "-a -f 256 -r 10.0.1.99 -m",
        &format!("-d -f 256 -r {two}"),
        "-D -f 256",
        "-C",
    ] {
        bed.inside(&format!("ipvsadm {change}"))?;
        let ops = bed.balance(&wanted)?;
        ensure!(!ops.is_empty(), "ipvsadm {change} was not detected");
    }
    // Mark 9 is outside our range and belongs to another program. Mark 999 is ours but unused, and is removed.
    bed.inside("ipvsadm -A -f 9 -s rr; ipvsadm -A -f 999 -s rr")?;
    let set = bed.service(&all(), 0)?;
    let failures = bed.balancer.apply(
        &bed.network,
        &[ServiceOp::Set(Frontend::Address(bed.vip()?), set)],
    );
    ensure!(failures.is_empty(), "{:?}", failures[0]);
    let output = bed.inside("ipvsadm -Sn")?;
    ensure!(!output.contains("-f 999 "), "{output}");
    ensure!(output.contains("-A -f 9 "), "{output}");
    bed.inside("ipvsadm -D -f 9")?;
    let to = vip(bed)?;
    check_even(&bed.count(12, |bed| bed.query_tcp(to))?, &[1, 2, 3])
}

/// A target that the kernel refuses fails only its own operation.
pub(super) fn refused(bed: &mut Bed) -> Result<()> {
    if !bed.is_ipvs() {
        return Ok(());
    }
    let mut wanted = bed.at_vip(bed.service(&all(), 0)?)?;
    let mut bad = bed.service(&all(), 0)?;
    let nobody = Target {
        ip: [224, 0, 0, 9].into(),
        port: 0,
    };
    bad.targets.insert(nobody, 1);
    // Sorts before the VIP, so its operation runs first.
    let frontend = Frontend::Address([10, 0, 1, 90].into());
    wanted.services.insert(frontend, bad);
    let ops = bed.missing_ops(&wanted)?;
    let failures = bed.balancer.apply(&bed.network, &ops);
    let failed: Vec<_> = failures.iter().map(|failure| &ops[failure.index]).collect();
    let is_it = |op: &&ServiceOp| matches!(op, ServiceOp::Set(found, _) if *found == frontend);
    ensure!(
        failed.len() == 1 && failed.iter().all(is_it),
        "{failures:?}"
    );
    let to = vip(bed)?;
    check_even(&bed.count(12, |bed| bed.query_tcp(to))?, &[1, 2, 3])
}

/// IPVS settings apply to the network's namespace only.
pub(super) fn settings(bed: &mut Bed) -> Result<()> {
    if !bed.is_ipvs() {
        return Ok(());
    }
    bed.balance(&bed.at_vip(bed.service(&all(), 0)?)?)?;
    for (key, value, default) in [
        ("conntrack", "1", "0"),
        ("conn_reuse_mode", "1", "1"),
        ("expire_nodest_conn", "1", "0"),
        ("expire_quiescent_template", "1", "0"),
    ] {
        let path = format!("/proc/sys/net/ipv4/vs/{key}");
        let (there, here) = (
            bed.inside(&format!("cat {path}"))?,
            fs::read_to_string(&path)?,
        );
        ensure!(there.trim() == value, "{key} is {there} in the namespace");
        ensure!(here.trim() == default, "{key} is {here} on the host");
    }
    Ok(())
}

/// Flushed rules are restored, and each VIP keeps its index.
pub(super) fn flushed(bed: &mut Bed) -> Result<()> {
    let mut wanted = bed.at_vip(bed.service(&[(1, 1), (2, 1)], 0)?)?;
    bed.case += 1;
    let second = bed.at_vip(bed.service(&[(3, 1)], 0)?)?;
    bed.case -= 1;
    wanted.services.extend(second.services);
    for (vni, ips) in second.addresses {
        wanted.addresses.entry(vni).or_default().extend(ips);
    }
    bed.balance(&wanted)?;
    let before = bed.read()?;
    let to = vip(bed)?;
    let mut held = bed.connect(to)?;
    bed.inside("nft flush ruleset")?;
    bed.balance(&wanted)?;
    let after = bed.read()?;
    ensure!(after == before, "{after:?}, not {before:?}");
    check_even(&bed.count(12, |bed| bed.query_tcp(to))?, &[1, 2])?;
    held.exchange()
}
