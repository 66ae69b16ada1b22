//! Tests an agent with a load balancer: from endpoint records to kernel state.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::api;
use overlay_sync::kernel::balancer::BalancerKind;
use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointRecord};
use overlay_sync::reconcile::services::Balanced;

use crate::e2e::http;
use crate::e2e::process::{Process, SOON, until};
use crate::hosts::run_in;
use crate::overlay::endpoint_record;

/// Address of the host.
const HOST: &str = "10.9.0.1";

/// Configuration of its only network.
const LAYOUT: &str =
    r#"{"overlay-networks": {"ov1": {"segments": [{"vni": 4500, "subnets": ["10.8.0.0/24"]}]}}}"#;

/// VIP of its only service.
const VIP: &str = "10.8.0.200";

/// Removes the networks of a directory on drop, and with them the shim that holds them.
struct Cleanup<'a> {
    program: &'a Path,
    dir: &'a Path,
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        let mut command = Command::new(self.program);
        command.args(["datapath", "cleanup", "--data-path-dir"]);
        // A failure leaves a process behind, and does not change the result of the test.
        drop(command.arg(self.dir.join("netns")).output());
    }
}

/// A running agent.
struct Agent {
    port: u16,
    _process: Process,
}

/// Tests an agent. The calling process must be alone in its network namespace.
pub fn run(program: &Path, kind: BalancerKind) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let _cleanup = Cleanup {
        program,
        dir: dir.path(),
    };
    let agent = Agent::start(program, dir.path(), 2_000)?;
    for last in [11, 12] {
        agent.write("createentry", last, false)?;
    }
    agent.wait_for_targets(&[(11, 1), (12, 1)])?;
    let services = agent.services()?;
    let name = match kind {
        BalancerKind::Ipvs => "ipvs",
        BalancerKind::Nftables => "nftables",
    };
    ensure!(services.balancer == name, "{services:?}");
    agent.write("updateentry", 12, true)?;
    // With a drain time and without connections, the drain ends with the first check.
    agent.wait_for_targets(&[(11, 1)])?;
    agent.write("updateentry", 12, false)?;
    agent.wait_for_targets(&[(11, 1), (12, 1)])?;
    // An external change is reported by the next request.
    let [file] = network_namespaces(dir.path())?;
    agent.repair()?;
    let line = match kind {
        BalancerKind::Ipvs => "ipvsadm -d -f 256 -r 10.8.0.12:0",
        BalancerKind::Nftables => "nft flush chain inet networkdb-services rr-vips4-2-256",
    };
    // On a busy machine, the agent can repair the change before the request arrives.
    until("the change to be reported", SOON, || {
        run_in(&file, line)?;
        Ok(agent.services()?.operations != 0)
    })?;
    agent.repair()?;
    agent.wait_for_targets(&[(11, 1), (12, 1)])?;
    // The next agent adopts the kernel state, and removes nothing until it has received all records.
    drop(agent);
    let agent = Agent::start(program, dir.path(), 2_001)?;
    for last in [11, 12] {
        agent.write("createentry", last, false)?;
    }
    agent.wait_for_targets(&[(11, 1), (12, 1)])
}

impl Agent {
    fn start(program: &Path, dir: &Path, port: u16) -> Result<Self> {
        let link = "ip link add net0 type bridge; ip addr replace 10.9.0.1/24 dev net0; ip link set net0 up";
        // Fails if the device exists, after a restart of the agent.
        drop(Command::new("sh").args(["-c", link]).output()?);
        let config = dir.join("config.json");
        std::fs::write(&config, LAYOUT)?;
        let mut command = Command::new(program);
        command.arg("agent").arg("--config").arg(config);
        command.args(["--node-id", "n1", "--insecure-gossip", "--bind-addr", HOST]);
        command.args(["--bind-port", &(port + 5_000).to_string()]);
        command.args(["--network", "ov1", "--data-path", "on"]);
        command.args(["--diagnostic-changes", "root"]);
        command.args(["--network-diagnostic-port", &port.to_string()]);
        command.args(["--drain-time", "60"]);
        command.args(["--data-path-hold", "1", "--data-path-dir"]);
        command.arg(dir.join("netns"));
        let process = Process::start_command(command)?;
        process.line("diagnostic server listening on ", 1)?;
        Ok(Self {
            port,
            _process: process,
        })
    }

    fn addr(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    /// Checks and repairs the services now. The next periodic check is then seconds away.
    fn repair(&self) -> Result<()> {
        let repair = api::repair_services("ov1");
        http::Connection::open(self.addr())?.call(&repair).map(drop)
    }

    fn services(&self) -> Result<Balanced> {
        http::Connection::open(self.addr())?.call(&api::balanced("ov1"))
    }

    /// Writes an endpoint record.
    fn write(&self, how: &str, last: u8, is_service_disabled: bool) -> Result<()> {
        let record = EndpointRecord {
            service_name: "web".to_owned(),
            service_id: "web".to_owned(),
            virtual_ip: Some(VIP.parse()?),
            is_service_disabled,
            ..endpoint_record(&format!("web.{last}"), [10, 8, 0, last].into())
        };
        let value = http::encode(&STANDARD.encode(record.encode()));
        let target = format!("/{how}?nid=ov1&tname={ENDPOINT_TABLE}&key=e{last}&value={value}");
        let answer = http::get(self.addr(), &target)?.body;
        ensure!(answer == "OK", "{how} of {last}: {answer}");
        Ok(())
    }

    /// Waits until the kernel has exactly these targets with their weights.
    fn wait_for_targets(&self, targets: &[(u8, u32)]) -> Result<()> {
        let wanted: BTreeMap<String, u32> = targets
            .iter()
            .map(|(last, weight)| (format!("10.8.0.{last}"), *weight))
            .collect();
        until(&format!("{wanted:?}"), SOON, || {
            // The data path takes a network a moment after the node.
            let Ok(services) = self.services() else {
                return Ok(false);
            };
            let vip = services.held.iter().find(|held| held.frontend == VIP);
            let is_right = vip.map_or(wanted.is_empty(), |vip| vip.targets == wanted);
            Ok(services.operations == 0 && is_right)
        })?;
        Ok(())
    }
}

/// Returns the file of the only network namespace.
fn network_namespaces(dir: &Path) -> Result<[std::path::PathBuf; 1]> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir.join("netns"))? {
        let path = entry?.path();
        found.extend(path.extension().is_none().then_some(path));
    }
    let count = found.len();
    found
        .try_into()
        .ok()
        .with_context(|| format!("{count} namespaces"))
}
