//! Attaches containers through a real agent; compares with `ip netns add` and `ip -batch` in the same run.
//!
//! Both sides create a network namespace and connect it to the same bridges. On a network of the cluster these are that of the network
//! and that of the gateway. The agent also gives the container an address that no other one has, stores the endpoint on disk and
//! announces it.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use daemon::api::endpoints::{NewAttachedEndpoint, detach};
use daemon::api::networks::{NetworkDetails, NetworkRequest};
use lab::e2e::http::Connection;
use lab::e2e::process::now;
use lab::overlay::Overlay;
use libnetwork::sandbox::SandboxOptions;
use libnetwork::{Name, Sandbox};
use overlay_sync::kernel::bridge_name;
use serde_json::json;

use super::figure::{Report, Unit};
use super::rows::Mode;

/// Name of the network through which containers of the cluster reach the outside.
const GATEWAY: &str = "networkdb-gateway";

/// A bridge that containers are connected to, and the file of its namespace.
struct Bridge {
    namespace: PathBuf,
    name: String,
}

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let name = format!("benchat{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 1, 132, "{}", &[])?;
    let create = |settings| -> Result<NetworkDetails> {
        let new: NetworkRequest = serde_json::from_value(settings)?;
        bed.call(1, &new.create())
    };
    let app = create(json!({"name": "app", "subnets": ["10.0.0.0/16"]}))?;
    let local = create(json!({"name": "local", "driver": "bridge"}))?;
    // The host stays in the network, and has a gateway.
    let _first = bed.attached_container(1, "app", "first")?;
    let on_host = |network: &NetworkDetails| Bridge {
        namespace: bed.hosts.namespace(1),
        name: format!("br-{:.12}", network.id.as_str()),
    };
    let overlay = Bridge {
        namespace: bed.namespace(1, app.id.as_str())?,
        name: bridge_name(app.vni.context("a VNI")?),
    };
    let gateway = on_host(&bed.call(1, &NetworkDetails::get(GATEWAY))?);
    let rounds = mode.pick(2, 100, 300);
    compare(&bed, "app", &[overlay, gateway], rounds, report)?;
    compare(&bed, "local", &[on_host(&local)], rounds, report)
}

/// Measures both sides in turn. `bridges` are those that a container of the network is connected to.
fn compare(
    bed: &Overlay,
    network: &str,
    bridges: &[Bridge],
    rounds: u32,
    report: Report,
) -> Result<()> {
    let mut connection = bed
        .hosts
        .enter(1, || Connection::open((Ipv4Addr::LOCALHOST, 2_000).into()))??;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let (mut detached, mut deleted) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        let name: Name = format!("c{round}").try_into()?;
        let start = now();
        let sandbox = Sandbox::new(SandboxOptions::default())?;
        let new = NewAttachedEndpoint {
            netns: sandbox.key(),
            ip: None,
            aliases: Vec::new(),
            ports: Vec::new(),
            access: None,
        };
        connection.call(&new.attach(network, &name))?;
        ours.push(start.elapsed());
        let start = now();
        connection.call(&detach(network, &name))?;
        detached.push(start.elapsed());
        drop(sandbox);

        let container = format!("benchat{round}");
        let start = now();
        run_ip(&["netns", "add", &container], "")?;
        let connected = connect(bridges, &container, round);
        theirs.push(start.elapsed());
        let start = now();
        for (index, bridge) in bridges.iter().enumerate() {
            bridge.run(&format!("link del bat{round}-{index}\n"))?;
        }
        deleted.push(start.elapsed());
        run_ip(&["netns", "del", &container], "")?;
        connected?;
    }
    let what = |what: &str| format!("a container is {what} ({network})");
    report.times(what("attached"), &ours);
    report.times(what("detached"), &detached);
    let ip = report.on("ip -batch");
    ip.times(what("attached"), &theirs);
    ip.times(what("detached"), &deleted);
    for (done, ours, theirs) in [("attached", ours, theirs), ("detached", detached, deleted)] {
        let ratios = ours.iter().zip(&theirs);
        let ratios = ratios.map(|(ours, theirs)| ours.as_secs_f64() / theirs.as_secs_f64());
        let what = what(&format!("{done}, relative to ip"));
        report.add(what, Unit::Number, &ratios.collect::<Vec<_>>());
    }
    Ok(())
}

impl Bridge {
    /// Runs `ip -batch` in the namespace of the bridge.
    fn run(&self, commands: &str) -> Result<()> {
        let net = format!("--net={}", self.namespace.display());
        run_in(
            Command::new("nsenter").args([&net, "ip", "-batch", "-"]),
            commands,
        )
    }
}

/// Connects a namespace to bridges with one run of `ip` for each, and one inside.
fn connect(bridges: &[Bridge], container: &str, number: u32) -> Result<()> {
    let mut inside = "link set lo up\n".to_owned();
    let [high, low] = u16::try_from(number).unwrap_or_default().to_be_bytes();
    for (index, bridge) in bridges.iter().enumerate() {
        let (port, name) = (format!("bat{number}-{index}"), &bridge.name);
        bridge.run(&format!(
            "link add {port} type veth peer name eth{index} netns {container}\nlink set {port} master {name} up\n"
        ))?;
        inside += &format!(
            "link set eth{index} up\naddr add 198.{}.{high}.{low}/16 dev eth{index}\n",
            18 + index
        );
    }
    let last = bridges.len() - 1;
    inside += &format!(
        "route add default via 198.{}.255.254 dev eth{last}\n",
        18 + last
    );
    run_ip(&["-n", container, "-batch", "-"], &inside)
}

fn run_ip(args: &[&str], input: &str) -> Result<()> {
    run_in(Command::new("ip").args(args), input)
}

fn run_in(command: &mut Command, input: &str) -> Result<()> {
    let mut child = command.stdin(Stdio::piped()).spawn()?;
    let mut to = child.stdin.take().context("a pipe")?;
    to.write_all(input.as_bytes())?;
    drop(to);
    ensure!(child.wait()?.success(), "{command:?} has failed");
    Ok(())
}
