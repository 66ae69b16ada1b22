//! Probes through the tunnels between hosts.

use daemon::api;
use diagnostic::api::{Members, StateName};
use overlay_sync::probe::report::{TunnelReport, TunnelState};
use overlay_sync::reconcile::report::Drift;
use overlay_sync::reconcile::rows::RowReport;

use super::*;

/// Returns the state of the tunnel from host 1 to another host.
fn tunnel(bed: &Overlay, host: usize) -> Result<Option<TunnelReport>> {
    let addr = bed.hosts.address(host).to_string();
    let tunnels = bed.report(1, "ov1")?.tunnels.unwrap_or_default();
    Ok(tunnels.into_iter().find(|tunnel| tunnel.host == addr))
}

/// Waits until the tunnel from host 1 to another host is in a state, and returns its report.
fn wait_tunnel(bed: &Overlay, host: usize, state: TunnelState) -> Result<TunnelReport> {
    let what = format!("the tunnel to host {host} to be {state:?}");
    let mut found = None;
    until(&what, 3 * SOON, || {
        found = tunnel(bed, host)?.filter(|tunnel| tunnel.state == state);
        Ok(found.is_some())
    })?;
    found.context("found above")
}

/// Starts a container on each of three hosts.
fn one_each(bed: &Overlay) -> Result<Vec<Container>> {
    let container = |host: u8| bed.container(host.into(), "ov1", 10 + host, &SUBNETS);
    (1..=3).map(container).collect()
}

/// Sets the MTU of the switch's port to host 3. No interface of a host changes.
fn set_port(bed: &Overlay, mtu: u32) -> Result<()> {
    run_in(&bed.hosts.switch(), &format!("ip link set p3 mtu {mtu}")).map(drop)
}

/// Checks that all metrics in docs/reference/metrics.md exist.
fn check_metrics(metrics: &str) -> Result<()> {
    let guide = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/metrics.md"
    );
    let guide = std::fs::read_to_string(guide)?;
    // These need defined networks and services. discovery/sockets.bats and services/ports.bats have them.
    let sections = guide.split("\n## ").filter(|it| !it.starts_with("Names\n"));
    // This needs a host that is down or drained. hosts/drain.bats has it.
    let sections = sections.filter(|it| !it.starts_with("Hosts\n"));
    for named in sections.flat_map(|it| it.split("| `").skip(1)) {
        let name = named.split('`').next().unwrap_or_default();
        let is_there = metrics.contains(&format!("# TYPE {name} "));
        ensure!(
            !name.starts_with("networkdb_") || is_there,
            "{name} is documented but does not exist"
        );
    }
    Ok(())
}

/// Runs `networkdb support` on a host and returns its summary.
fn supported(bed: &Overlay, host: usize) -> Result<String> {
    let dir = tempfile::tempdir()?;
    let mut command = bed.on(host)?;
    command.arg(binary()?).args(["support", "--output"]);
    let output = command.arg(dir.path().join("case.tar.gz")).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns all rows of a network on a host, read page by page.
fn rows(bed: &Overlay, host: usize) -> Result<Vec<RowReport>> {
    let first = api::rows("ov1", 2);
    let mut page = bed.call(host, &first)?;
    let mut all = Vec::new();
    loop {
        ensure!(page.rows.len() <= 2, "{page:?}");
        all.append(&mut page.rows);
        let Some(next) = page.next else {
            return Ok(all);
        };
        page = bed.call(host, &first.clone().with_query("cursor", next))?;
    }
}

#[test]
fn probes_measure_round_trip_and_path_mtu() -> Result<()> {
    let Some(bed) = up("tunnel", 3, 121)? else {
        return Ok(());
    };
    let _containers = one_each(&bed)?;
    for host in [2, 3] {
        let passing = wait_tunnel(&bed, host, TunnelState::Passing)?;
        let trip = passing.round_trip_ms.context("a round trip")?;
        note(&format!(
            "through the tunnel to host {host} and back: {trip:.3} ms"
        ));
        ensure!(
            trip > 0.0 && passing.mtu_passes == Some(passing.mtu),
            "{passing:?}"
        );
        ensure!(passing.mtu_of_host == Some(passing.mtu), "{passing:?}");
    }
    set_port(&bed, 1_400)?;
    wait_tunnel(&bed, 3, TunnelState::MtuMismatch)?;
    until("the path MTU to be determined", 3 * SOON, || {
        let found = tunnel(&bed, 3)?.and_then(|it| it.mtu_passes.zip(it.mtu_lost));
        Ok(found.is_some_and(|(passes, lost)| lost == passes + 1))
    })?;
    let passes = tunnel(&bed, 3)?.and_then(|it| it.mtu_passes);
    // 64 bytes of headers, and 18 bytes that a port with an MTU of 1,400 accepts in addition.
    ensure!(passes == Some(1_354), "{passes:?}");
    // The tunnel to host 2 is unaffected. A busy host may have missed a probe.
    wait_tunnel(&bed, 2, TunnelState::Passing)?;
    let metrics = bed.get(1, "/metrics")?;
    let line = r#"tunnel_hosts{network="ov1",state="mtu-mismatch"} 1"#;
    ensure!(metrics.contains(line), "{metrics}");
    check_metrics(&metrics)?;
    let summary = supported(&bed, 1)?;
    let flagged = format!(
        "do not reach the containers of \"n3\" at {}",
        bed.hosts.address(3)
    );
    ensure!(summary.contains(&flagged), "{summary}");
    set_port(&bed, 1_500)?;
    wait_tunnel(&bed, 3, TunnelState::Passing)?;
    Ok(())
}

#[test]
fn blocked_tunnel_is_reported_while_gossip_works() -> Result<()> {
    let Some(bed) = up("blocked", 3, 124)? else {
        return Ok(());
    };
    let _containers = one_each(&bed)?;
    wait_tunnel(&bed, 2, TunnelState::Passing)?;
    bed.hosts.add_faults("block=udp:4789 hosts=2")?;
    wait_tunnel(&bed, 2, TunnelState::Unreachable)?;
    // A busy agent may be suspected for a moment.
    until("only the tunnel to be unreachable", SOON, || {
        let members = bed.call(1, &Members::get())?.members;
        let is_well = members.iter().all(|it| it.state == StateName::Alive);
        let is_lost = |it: TunnelReport| it.state == TunnelState::Unreachable;
        Ok(is_well && tunnel(&bed, 2)?.is_some_and(is_lost))
    })?;
    bed.hosts.clear_faults()?;
    wait_tunnel(&bed, 2, TunnelState::Passing)?;
    for host in 1..=3 {
        ensure!(bed.pending_operations(host, "ov1")? == 0, "host {host}");
        let drift = bed.report(host, "ov1")?.counts.drift;
        ensure!(drift == Drift::default(), "probes were counted: {drift:?}");
    }
    Ok(())
}

#[test]
fn only_hosts_with_endpoints_are_probed() -> Result<()> {
    let Some(bed) = up("idle", 2, 122)? else {
        return Ok(());
    };
    let _one = bed.container(1, "ov1", 11, &SUBNETS)?;
    until("the other host to know the endpoint", SOON, || {
        let segments = bed.report(2, "ov1")?.segments;
        Ok(segments.first().is_some_and(|it| it.neighbours == 2))
    })?;
    stays("no host is probed", Duration::from_secs(3), || {
        Ok([1, 2].iter().all(|host| {
            let tunnels = bed.report(*host, "ov1").ok().and_then(|it| it.tunnels);
            tunnels.is_some_and(|tunnels| tunnels.is_empty())
        }))
    })?;
    let _other = bed.container(2, "ov1", 12, &SUBNETS)?;
    wait_tunnel(&bed, 2, TunnelState::Passing)?;
    until("all rows to be correct", SOON, || {
        let rows = rows(&bed, 1)?;
        let right = rows
            .iter()
            .filter(|row| row.desired == row.actual && row.is_ours);
        // Forwarding entries of the endpoint and of the remote bridge, and a neighbour for each address.
        Ok((rows.len(), right.count()) == (4, 4))
    })?;
    let rows = rows(&bed, 1)?;
    let of_records = rows.iter().filter(|row| row.owner.as_deref() == Some("n2"));
    ensure!(of_records.count() == 3, "{rows:?}");
    bed.run_in_network(1, "ov1", "ip link del vxlan4097")?;
    until("the devices to be restored", SOON, || {
        Ok(bed.pending_operations(1, "ov1")? == 0)
    })?;
    let before = tunnel(&bed, 2)?.map_or(0, |tunnel| tunnel.sent);
    until("probes of the new devices to be answered", 3 * SOON, || {
        let is_new = |it: TunnelReport| it.state == TunnelState::Passing && it.sent > before + 2;
        Ok(tunnel(&bed, 2)?.is_some_and(is_new))
    })?;
    Ok(())
}

#[test]
fn underlay_may_be_ipv6() -> Result<()> {
    let args = ["--network", "ov1", "--data-path-addr", "HOST_V6"];
    let Some(bed) = up_with("six", 3, 123, CONFIG, &args)? else {
        return Ok(());
    };
    let (containers, _echoes) = connected(&bed, 3, 6)?;
    let segments = bed.report(1, "ov1")?.segments;
    // 1,500 minus 70 bytes of headers.
    ensure!(segments[0].mtu == 1_430, "{segments:?}");
    let addr = bed.hosts.address_v6(2).to_string();
    until("the tunnel over IPv6 to be probed", 3 * SOON, || {
        let tunnels = bed.report(1, "ov1")?.tunnels.unwrap_or_default();
        let mut tunnels = tunnels.iter();
        Ok(tunnels.any(|it| it.host == addr && it.state == TunnelState::Passing))
    })?;
    for index in 0..2 {
        let rate = stream(&containers[0], &containers[4], index)?;
        note(&format!("a stream over an IPv6 underlay: {rate:.0} Mbit/s"));
    }
    Ok(())
}
