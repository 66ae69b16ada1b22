//! Repair of external changes to services, restarts of the agent, and address conflicts of the balancer.

use anyhow::bail;
use daemon::api::balanced;
use overlay_sync::model::record::{PEER_TABLE, PeerRecord};

use super::*;

fn pending_operations(bed: &Overlay) -> Result<usize> {
    Ok(bed.call(1, &balanced("ov1"))?.operations)
}

/// Returns the number of repaired external changes.
fn drift(bed: &Overlay) -> Result<u64> {
    Ok(report(bed, 1)?.drift)
}

#[test]
fn external_changes_are_repaired() -> Result<()> {
    let Some((bed, _replicas, client)) = service::<2>("meddle", 141, &[])? else {
        return Ok(());
    };
    // Repairs are not counted before all records are known.
    until("all records to be known", SOON, || {
        Ok(!report(&bed, 1)?.settling)
    })?;
    let vip = vip(0);
    let services = "inet networkdb-services";
    for line in [
        format!("nft delete table {services}"),
        format!("nft delete element {services} vips4 {{ 10.0.1.201 }}"),
        format!("nft flush chain {services} choose"),
        // Replaces one backend by a wrong one.
        format!(
            "nft 'delete element {services} slots-vips4 {{ 10.0.1.201 . 1 }}
            add element {services} slots-vips4 {{ 10.0.1.201 . 1 : 10.0.1.99 }}'"
        ),
        format!("nft delete element {services} slots-vips4 {{ 10.0.1.201 . 0 }}"),
        "nft delete table inet networkdb-sources".to_owned(),
        "nft delete element inet networkdb-sources frontends4 { 10.0.1.201 }".to_owned(),
        "nft delete element inet networkdb-sources sources4 { 10.0.1.0/24 }".to_owned(),
        "ip link del uplink".to_owned(),
    ] {
        bed.repair_services(1, "ov1")?;
        let before = drift(&bed)?;
        bed.run_in_network(1, "ov1", &line)?;
        // The agent may have repaired the change already.
        let is_found = pending_operations(&bed)? > 0 || drift(&bed)? > before;
        ensure!(is_found, "not detected: {line}");
        bed.repair_services(1, "ov1").context(line.clone())?;
        ensure!(pending_operations(&bed)? == 0, "not repaired: {line}");
        let counts = client.enter(|| count_tcp(vip, 10, WITHIN))??;
        ensure!(is_even(&counts, 2), "{line}: {counts:?}");
    }
    // A change on the host itself.
    bed.repair_services(1, "ov1")?;
    let before = drift(&bed)?;
    let output = bed
        .on(1)?
        .args(["nft", "delete", "table", "inet", "networkdb-ingress"])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let is_found = pending_operations(&bed)? > 0 || drift(&bed)? > before;
    ensure!(is_found, "missing rules of the host were not detected");
    bed.repair_services(1, "ov1")?;
    let published = SocketAddr::from((bed.hosts.address(1), PUBLISHED));
    bed.hosts.enter(2, || count_udp(published, 4, WITHIN))??;
    // The kernel notifies the agent of address changes.
    bed.run_in_network(1, "ov1", "ip addr del 10.0.1.201/32 dev br4097")?;
    until("the address to be back", SOON, || {
        Ok(pending_operations(&bed)? == 0)
    })?;
    client.enter(|| count_tcp(vip, 2, WITHIN))??;
    Ok(())
}

#[test]
fn agent_restart_keeps_connections_and_rules() -> Result<()> {
    let Some((mut bed, _replicas, client)) = service::<2>("again", 142, &[])? else {
        return Ok(());
    };
    let vip = vip(0);
    let mut connections = Vec::new();
    for _ in 0..4 {
        connections.push(client.enter(|| EchoConnection::open(vip, WITHIN))??);
    }
    let rules = |bed: &Overlay| bed.run_in_network(1, "ov1", "nft -a list ruleset");
    let before = rules(&bed)?;
    bed.end(1, Signal::KILL)?;
    for connection in &mut connections {
        connection.echo("without an agent")?;
    }
    client.enter(|| count_tcp(vip, 4, WITHIN))??;
    bed.start(1)?;
    wait_balanced(&bed, &[1], 2)?;
    bed.wait_synced(1, "ov1")?;
    bed.repair_services(1, "ov1")?;
    let after = rules(&bed)?;
    if before != after {
        let missing = |from: &str, other: &str| -> Vec<String> {
            let lines = from.lines().filter(|line| !other.contains(line));
            lines.map(str::to_owned).collect()
        };
        let (old, new) = (missing(&before, &after), missing(&after, &before));
        bail!("the restart replaced these lines: {old:#?} by these: {new:#?}");
    }
    for connection in &mut connections {
        connection.echo("with another agent")?;
    }
    // Turning the load balancer off removes its rules and addresses.
    bed.end(1, Signal::TERM)?;
    bed.start_with(1, &["--load-balancer", "off"])?;
    until("the tables to be removed", SOON, || {
        let addresses = bed.run_in_network(1, "ov1", "ip -o addr")?;
        Ok(!rules(&bed)?.contains("networkdb") && !addresses.contains("/32"))
    })?;
    let refused = bed.call(1, &balanced("ov1")).err().context("refused")?;
    let refused = format!("{refused:#}");
    ensure!(refused.contains("--load-balancer off"), "{refused}");
    Ok(())
}

#[test]
fn balancer_replaces_a_conflicting_address() -> Result<()> {
    let Some((bed, _replicas, client)) = service::<2>("address", 143, &[])? else {
        return Ok(());
    };
    let source = |bed: &Overlay| -> Result<String> {
        let sources = report(bed, 1)?.sources;
        sources.into_iter().next().context("a source")
    };
    let before = source(&bed)?;
    // Host 2 has not known the balancer's record when it registered the container.
    let record = PeerRecord {
        endpoint: format!("{before}/24").parse()?,
        mac: "02:42:0a:00:01:99".parse()?,
        vtep: bed.hosts.address(2).into(),
        moves: 0,
    };
    bed.create_entry(2, ("ov1", PEER_TABLE), "container", &record.encode())?;
    until("another address", SOON, || Ok(source(&bed)? != before))?;
    wait_balanced(&bed, &[1], 2)?;
    let vip = vip(0);
    until("the new address to be known on all hosts", SOON, || {
        let counts = client.enter(|| count_tcp(vip, 4, WITHIN))?;
        Ok(counts.is_ok_and(|counts| counts.len() == 2))
    })?;
    Ok(())
}
