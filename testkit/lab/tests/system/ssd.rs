//! `ssd` with a real kernel: output for correct state, for external changes, and for repairs.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{Process, SOON, ssd_binary, until};
use lab::hosts;
use lab::overlay::{Overlay, endpoint_record};
use overlay_sync::model::record::{EndpointRecord, PortConfig, Protocol};

/// A network of containers, and the ingress network.
const CONFIG: &str = r#"{"overlay-networks": {
    "ov2": {"segments": [{"vni": 4097, "subnets": ["10.0.2.0/24"]}]},
    "ingress": {"ingress": true, "segments": [{"vni": 4096, "subnets": ["10.0.0.0/24"]}]}}}"#;

/// Output for correct state.
const RIGHT: &str = "\
Verifying LB programming for containers on network ov2
Verifying container /s1.1...
service s1... OK
service s2... OK
Verifying container /s2.1...
service s1... OK
service s2... OK
Verifying LB programming for containers on network ingress
Verifying container Ingress...
service web... OK
";

/// Creates two hosts with two services of two replicas each on ov2, and a published one; returns `None` if the test
/// is skipped.
fn up() -> Result<Option<Overlay>> {
    if hosts::is_skipped()? {
        return Ok(None);
    }
    let name = format!("ssd{}", std::process::id() % 10_000);
    let attached = ["--network", "ov2", "--network", "ingress"];
    let bed = Overlay::up(&name, 2, 149, CONFIG, &attached)?;
    for host in [1_u8, 2] {
        for (number, service) in [(1_u8, "s1"), (2, "s2")] {
            let vip = Ipv4Addr::new(10, 0, 2, 200 + number);
            let ip = Ipv4Addr::new(10, 0, 2, 10 * number + host);
            let replica = record(service, vip, ip, host);
            bed.write_endpoint(host.into(), "ov2", &replica.name, &replica)?;
        }
        let (vip, ip) = ([10, 0, 0, 200].into(), [10, 0, 0, 10 + host].into());
        let mut web = record("web", vip, ip, host);
        web.ingress_ports = vec![PortConfig {
            name: String::new(),
            protocol: Protocol::Udp,
            target_port: 53,
            published_port: 8_053,
        }];
        bed.write_endpoint(host.into(), "ingress", &web.name, &web)?;
    }
    Ok(Some(bed))
}

fn record(service: &str, vip: Ipv4Addr, ip: Ipv4Addr, slot: u8) -> EndpointRecord {
    EndpointRecord {
        service_name: service.to_owned(),
        service_id: format!("id-{service}"),
        virtual_ip: Some(IpAddr::V4(vip)),
        ..endpoint_record(&format!("{service}.{slot}"), ip.into())
    }
}

/// Runs `ssd` on the first host; returns its output and exit code.
fn ssd(bed: &Overlay, binary: &Path, args: &[&str]) -> Result<(String, Option<i32>)> {
    let output = bed.on(1)?.arg(binary).args(args).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        error
            .lines()
            .all(|it| it.starts_with("ssd: asking the networkdb agent")),
        "{error}"
    );
    let text = String::from_utf8(output.stdout)?;
    Ok((text, output.status.code()))
}

/// Waits until `ssd` finds no difference.
fn wait_right(bed: &Overlay, binary: &Path, args: &[&str]) -> Result<()> {
    let mut last = None;
    let waited = until("the expected output", SOON, || {
        let said = ssd(bed, binary, args)?;
        let is_right = said == (RIGHT.to_owned(), Some(0));
        last = Some(said);
        Ok(is_right)
    });
    waited.with_context(|| format!("{last:?}")).map(drop)
}

/// Waits until `ssd` finds a difference and says a text.
fn wait_said(bed: &Overlay, binary: &Path, args: &[&str], text: &str) -> Result<()> {
    let mut last = None;
    let waited = until("the difference to be named", SOON, || {
        let said = ssd(bed, binary, args)?;
        let is_expected = said.0.contains(text) && said.1 == Some(1);
        last = Some(said);
        Ok(is_expected)
    });
    waited.with_context(|| format!("{last:?}")).map(drop)
}

/// Starts a program that changes the rules all the time, until it is dropped.
fn repeat(mut wrapper: Command, change: &str) -> Result<Process> {
    let script = format!("while :; do nft '{change}' || true; done 2>/dev/null");
    wrapper.args(["sh", "-c", &script]);
    Process::start_command(wrapper)
}

#[test]
#[ignore = "takes half a minute; a nightly step runs it"]
fn ssd_reports_and_repairs_external_changes() -> Result<()> {
    let binary = ssd_binary()?;
    let Some(bed) = up()? else {
        return Ok(());
    };
    // The check at the end of the initial sync repairs by itself.
    for network in ["ov2", "ingress"] {
        bed.wait_synced(1, network)?;
    }
    wait_right(&bed, &binary, &["ov2"])?;
    ensure!(ssd(&bed, &binary, &[])? == (RIGHT.to_owned(), Some(0)));

    // Replaces one backend by a wrong one. Another program does this all the time, because the agent repairs it at once.
    let slots = "element inet networkdb-services slots-vips4";
    let wrong = format!(
        "delete {slots} {{ 10.0.2.202 . 0, 10.0.2.202 . 1 }}; \
         add {slots} {{ 10.0.2.202 . 0 : 10.0.2.21, 10.0.2.202 . 1 : 10.0.2.99 }}"
    );
    let mut nsenter = Command::new("nsenter");
    nsenter.arg(format!("--net={}", bed.namespace(1, "ov2")?.display()));
    let meddler = repeat(nsenter, &wrong)?;
    let expected = "\
service s1... OK
Incorrect LB Programming for service s2
control-plane backend tasks:
10.0.2.21
10.0.2.22
kernel nftables backend tasks:
10.0.2.21
10.0.2.99
";
    wait_said(&bed, &binary, &["ov2"], expected)?;
    let repaired = "\nrepaired: set service 10.0.2.202 ";
    wait_said(&bed, &binary, &["--repair", "ov2"], repaired)?;
    drop(meddler);
    wait_right(&bed, &binary, &["ov2"])?;

    let meddler = repeat(bed.on(1)?, "delete table inet networkdb-ingress")?;
    let expected = "Service web: host nftables DNAT rule for port 8053/udp -> ingress sandbox \
                169.254.254.2:8053 missing\n";
    wait_said(&bed, &binary, &["ingress"], expected)?;
    drop(meddler);
    wait_right(&bed, &binary, &[])
}
