//! Mistakes of an operator. Running containers lose no packet.

use std::process::Output;

use daemon::api::{Endpoint, Finding, Services};
use lab::e2e::process::ssd_binary;
use overlay_sync::model::record::{PEER_TABLE, PeerRecord};
use overlay_sync::reconcile::report::State;

use super::*;

/// The network of the other tests with another subnet.
const OTHER_SUBNET: &str = r#"{"overlay-networks": {"ov1": {"segments":
    [{"vni": 4097, "subnets": ["10.0.2.0/24", "fd00:1::/64"]}]}}}"#;

/// The same network with one more subnet.
const MORE_SUBNETS: &str = r#"{"overlay-networks": {"ov1": {"segments":
    [{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64", "10.0.9.0/24"]}]}}}"#;

/// Two hosts with a container each.
struct Pair {
    bed: Overlay,
    containers: [Container; 2],
    _echoes: [Echo; 2],
}

impl Pair {
    fn up(name: &str, subnet: u8) -> Result<Option<Self>> {
        // With this preset, a restarted agent is back before the other one marks it as failed.
        let args = ["--network", "ov1", "--preset", "wan"];
        let Some(bed) = up_with(name, 2, subnet, CONFIG, &args)? else {
            return Ok(None);
        };
        let containers = [
            bed.container(1, "ov1", 11, &SUBNETS)?,
            bed.container(2, "ov1", 12, &SUBNETS)?,
        ];
        let echoes = [
            Echo::start(&containers[0], 0)?,
            Echo::start(&containers[1], 0)?,
        ];
        wait_reachable(&containers[0], containers[1].ip(0)?)?;
        wait_reachable(&containers[1], containers[0].ip(0)?)?;
        Ok(Some(Self {
            bed,
            containers,
            _echoes: echoes,
        }))
    }

    /// Makes a mistake while the containers exchange packets. None may be lost.
    fn during(&mut self, mistake: impl FnOnce(&mut Overlay) -> Result<()>) -> Result<()> {
        let [one, other] = &self.containers;
        let period = Duration::from_millis(2);
        let pingers = [
            Pinger::start(one, other.ip(0)?, period)?,
            Pinger::start(other, one.ip(0)?, period)?,
        ];
        mistake(&mut self.bed)?;
        // Long enough for a wrong row to be programmed.
        thread::sleep(Duration::from_secs(1));
        for pinger in pingers {
            let ping = pinger.stop()?;
            ensure!(ping.lost == 0, "{ping:?}");
        }
        Ok(())
    }
}

/// Sends a request that must be refused, and returns the reason.
fn refused(bed: &Overlay, host: usize, address: &str, mac: &str) -> Result<String> {
    let endpoint = Endpoint {
        address: address.to_owned(),
        mac: mac.to_owned(),
    };
    match bed.call(host, &endpoint.put("ov1", "typo")) {
        Ok(()) => anyhow::bail!("{address} was accepted"),
        Err(error) => Ok(format!("{error:#}")),
    }
}

#[test]
fn address_of_another_container_is_not_taken() -> Result<()> {
    let Some(mut pair) = Pair::up("typo", 127)? else {
        return Ok(());
    };
    let mac = pair.containers[0].mac.clone();
    pair.during(|bed| {
        let free = "02:42:0a:00:01:99";
        for (address, mac, reason) in [
            (
                "10.0.1.11/24",
                free,
                "belongs to endpoint endpoint11-0 on host 10.77.127.2 (node n1)",
            ),
            ("10.0.1.99/24", &*mac, "belongs to endpoint endpoint11-"),
            ("10.0.1.1/24", free, "the address of the gateway"),
            ("10.0.1.255/24", free, "the broadcast address"),
            ("10.3.0.9/24", free, "in no subnet of the network"),
        ] {
            let text = refused(bed, 2, address, mac)?;
            ensure!(text.contains(reason), "{address}: {text}");
        }
        // A program that writes the table itself is not checked: the older record wins.
        let record = PeerRecord {
            endpoint: "10.0.1.11/24".parse()?,
            mac: free.parse()?,
            vtep: bed.hosts.address(2).into(),
            moves: 0,
        };
        bed.create_entry(2, ("ov1", PEER_TABLE), "typo", &record.encode())?;
        for host in [1, 2] {
            until("the conflict to be reported", SOON, || {
                let conflicts = bed.report(host, "ov1")?.conflicts;
                Ok(conflicts.iter().any(|it| it.winner.key == "endpoint11-0"))
            })?;
        }
        Ok(())
    })
}

#[test]
fn layout_that_cuts_off_containers_is_refused() -> Result<()> {
    let Some(mut pair) = Pair::up("layout", 128)? else {
        return Ok(());
    };
    let names = "endpoint endpoint11-0 on host 10.77.128.2 (node n1)";
    pair.during(|bed| {
        bed.reload(1, OTHER_SUBNET)?;
        bed.agent(1)?.logged(names, 1)?;
        let reason = bed.report(1, "ov1")?.reason.unwrap_or_default();
        ensure!(reason.contains(names), "{reason}");
        // The same mistake with a restart, also of the host that has not published the layout.
        for host in 1..=2 {
            bed.end(host, Signal::KILL)?;
            bed.start(host)?;
            bed.agent(host)?.logged(names, 1)?;
        }
        Ok(())
    })?;
    pair.during(|bed| {
        bed.reload(1, MORE_SUBNETS)?;
        until("the new subnet to have a gateway", SOON, || {
            let addresses = bed.run_in_network(1, "ov1", "ip addr show dev br4097")?;
            Ok(addresses.contains("10.0.9.1/24"))
        })?;
        ensure!(bed.report(1, "ov1")?.reason.is_none());
        let log = bed.agent(1)?.log();
        let is_blamed = log.iter().any(|line| line.contains("changed externally"));
        ensure!(!is_blamed, "{log:?}");
        Ok(())
    })
}

#[test]
fn second_agent_fails_with_the_name_of_the_first() -> Result<()> {
    let Some(mut pair) = Pair::up("second", 129)? else {
        return Ok(());
    };
    let pid = pair.bed.agent(1)?.id();
    pair.during(|bed| {
        let start = |bed: &Overlay, wrapper: &[&str], dir: &str| -> Result<Output> {
            let mut command = bed.on(1)?;
            command.args(wrapper).arg(binary()?);
            command.args(["agent", "--data-path", "on", "--bind-port", "7950"]);
            Ok(command.args(["--data-path-dir", dir]).output()?)
        };
        let dir = bed.namespaces(1).to_string_lossy().into_owned();
        let other = format!("{dir}-other");
        let both = [
            (
                start(bed, &[], &other)?,
                "controls the data path of this network namespace",
            ),
            (
                start(bed, &["unshare", "--net"], &dir)?,
                "uses the network namespaces in",
            ),
        ];
        for (output, reason) in both {
            let text = String::from_utf8_lossy(&output.stderr);
            let expected = format!("node n1 (pid {pid}) already {reason}");
            ensure!(text.contains(&expected), "{text}");
            ensure!(output.status.code() == Some(1), "{output:?}");
        }
        Ok(())
    })?;
    // An agent may start while its predecessor is still stopping.
    pair.bed.agent(1)?.signal(Signal::TERM)?;
    pair.bed.start(1)?;
    pair.bed.wait_synced(1, "ov1")
}

#[test]
fn tcp_adapts_to_a_path_that_is_smaller_than_the_containers() -> Result<()> {
    let Some(pair) = Pair::up("mss", 130)? else {
        return Ok(());
    };
    let [one, other] = &pair.containers;
    let wait_limit = |limit: Option<u32>| {
        until(&format!("the limit {limit:?}"), 4 * SOON, || {
            let report = pair.bed.report(1, "ov1")?;
            Ok(report.tcp_limit == limit)
        })
    };
    let port = |mtu: u32| {
        let line = format!("ip link set p2 mtu {mtu}");
        run_in(&pair.bed.hosts.switch(), &line)
    };
    // A switch between the hosts drops large packets without a word.
    port(1_400)?;
    wait_limit(Some(1_354))?;
    stream(one, other, 0)?;
    stream(other, one, 1)?;
    port(1_500)?;
    wait_limit(None)?;
    // The interface of a host: the devices of the network follow, those of the containers do not.
    let host = pair.bed.hosts.namespace(1);
    run_in(&host, "ip link set eth0 mtu 1400")?;
    wait_limit(Some(1_350))?;
    stream(one, other, 0)?;
    run_in(&host, "ip link set eth0 mtu 1500")?;
    wait_limit(None)?;
    Ok(())
}

#[test]
fn network_starts_when_the_underlay_becomes_large_enough() -> Result<()> {
    let config = r#"{"overlay-networks": {"ov1": {"mtu": 1500, "segments":
        [{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64"]}]}}}"#;
    let Some(bed) = up_with("jumbo", 2, 131, config, &["--network", "ov1"])? else {
        return Ok(());
    };
    let enlarge = |host: usize| {
        run_in(
            &bed.hosts.switch(),
            &format!("ip link set p{host} mtu 1600"),
        )?;
        run_in(&bed.hosts.namespace(host), "ip link set eth0 mtu 1600")
    };
    for host in [1, 2] {
        let report = bed.report(host, "ov1")?;
        let reason = report.reason.unwrap_or_default();
        ensure!(
            report.state == State::Refused && reason.contains("1500 is too large"),
            "{reason}"
        );
    }
    enlarge(1)?;
    let one = bed.container(1, "ov1", 11, &SUBNETS)?;
    let _echo = Echo::start(&one, 0)?;
    enlarge(2)?;
    let other = bed.container(2, "ov1", 12, &SUBNETS)?;
    // Host 2 had no data path when the record of this container arrived.
    wait_reachable(&other, one.ip(0)?)
}

#[test]
fn missing_balancer_is_reported() -> Result<()> {
    let Some(mut bed) = up("nonft", 1, 132)? else {
        return Ok(());
    };
    bed.end(1, Signal::TERM)?;
    // The first agent may have written the filter already. An intact one needs no nft.
    let script = "! nft=$(command -v nft) || { nft flush ruleset && mount --bind /dev/null $nft; }";
    let mut hide = bed.on(1)?;
    hide.args(["sh", "-c", script]);
    ensure!(hide.status()?.success());
    bed.start(1)?;
    let services = bed.call(1, &Services::get())?;
    let reason = services.unavailable.context("a reason")?;
    ensure!(
        reason.contains("the program nft is not installed"),
        "{reason}"
    );
    let metrics = bed.get(1, "/metrics")?;
    let line = r#"networkdb_services_balancing{state="unavailable"} 1"#;
    ensure!(metrics.contains(line), "{metrics}");
    for args in [&[][..], &["ov1"]] {
        let output = bed.on(1)?.arg(ssd_binary()?).args(args).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(text.contains("nft is not installed"), "{output:?}");
    }
    // There are no services, so only the VXLAN filter lacks the program.
    until("the finding about nft", SOON, || {
        let findings = bed.findings(1)?;
        let is_about_filter = |it: &Finding| it.remedy.ends_with("install -y nftables");
        Ok(!findings.is_empty() && findings.iter().all(is_about_filter))
    })?;
    Ok(())
}
