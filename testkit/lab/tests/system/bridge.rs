//! Networks of one host, with `libnetwork`'s controller on a simulated host.

use std::net::{IpAddr, Ipv4Addr};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, until};
use lab::hosts::{Hosts, is_skipped};
use lab::skip;
use libnetwork::controller::{NewEndpoint, NewNetwork};
use libnetwork::drivers::Bridge;
use libnetwork::sandbox::SandboxOptions;
use libnetwork::{Controller, Name, Sandbox};
use networkdb::Db;
use networkdb::internal::{Node, NodeConfig};
use tokio::runtime::Runtime;

/// Variable with the address of a host that has no route to the containers.
const OUTSIDE: &str = "TESTKIT_OUTSIDE";

#[test]
fn bridges_connect_and_isolate_containers() -> Result<()> {
    if is_skipped()? || skip::unless_installed(&["ping"])? {
        return Ok(());
    }
    let hosts = Hosts::up(&format!("br{}", std::process::id() % 10_000), 2, 153)?;
    // A controller works on the host of its process.
    let mut inner = hosts.command(1)?;
    inner
        .arg(std::env::current_exe()?)
        .env(OUTSIDE, hosts.address(2).to_string());
    inner.args([
        "bridge::on_this_host",
        "--exact",
        "--ignored",
        "--nocapture",
    ]);
    let output = inner.output()?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    ensure!(
        output.status.success() && text.contains("1 passed"),
        "{text}"
    );
    Ok(())
}

#[test]
#[ignore = "run by the test above"]
fn on_this_host() -> Result<()> {
    let outside = std::env::var(OUTSIDE).context("this test is part of another one")?;
    Runtime::new()?.block_on(check(outside.parse()?))
}

/// A container with its addresses.
struct Container {
    sandbox: Sandbox,
    name: String,
    addresses: Vec<IpAddr>,
}

fn name(text: &str) -> Result<Name> {
    Ok(text.to_owned().try_into()?)
}

impl Container {
    async fn start(controller: &Controller, network: &str, name_of: &str) -> Result<Self> {
        let hostname = name_of.to_owned();
        let sandbox = Sandbox::new(SandboxOptions {
            hostname,
            ..SandboxOptions::default()
        })?;
        let new = NewEndpoint::new(name(name_of)?, sandbox.key());
        let endpoint = controller.attach(network, new).await?;
        Ok(Self {
            sandbox,
            name: name_of.to_owned(),
            addresses: endpoint.addresses.iter().map(|net| net.addr()).collect(),
        })
    }

    /// Returns true if an address answers.
    fn reaches(&self, ip: IpAddr) -> Result<bool> {
        let mut ping = Command::new("ping");
        ping.args(["-c", "1", "-W", "1", &ip.to_string()]);
        ping.stdout(Stdio::null()).stderr(Stdio::null());
        let mut ping = self.sandbox.start(&mut ping, &self.addresses, None)?;
        let status = ping.wait()?;
        // 1 means no reply, and 2 no route.
        ensure!(matches!(status.code(), Some(0..=2)), "ping: {status}");
        Ok(status.success())
    }
}

async fn check(outside: IpAddr) -> Result<()> {
    let state = tempfile::tempdir()?;
    let node = || NodeConfig {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        state_dir: Some(state.path().to_owned()),
        ..NodeConfig::default()
    };
    let db = Db::from(Node::start(node()).await?);
    let controller = Controller::new(&db, vec![Arc::new(Bridge::default())]).await?;
    for (network, is_internal) in [("app", false), ("other", false), ("inside", true)] {
        let mut new = NewNetwork::new("bridge", name(network)?);
        new.internal = is_internal;
        controller.create_network(new).await?;
    }
    let one = Container::start(&controller, "app", "one").await?;
    let two = Container::start(&controller, "app", "two").await?;
    let other = Container::start(&controller, "other", "other").await?;
    let inside = Container::start(&controller, "inside", "inside").await?;
    ensure!(one.reaches(two.addresses[0])? && two.reaches(one.addresses[0])?);
    ensure!(one.reaches(outside)?, "no way out");
    ensure!(!other.reaches(one.addresses[0])? && !inside.reaches(one.addresses[0])?);
    ensure!(
        !inside.reaches(outside)?,
        "an internal network has a way out"
    );

    // A new controller finds everything, and repairs what was removed in the meantime.
    drop(controller);
    db.close().await;
    let rules = Command::new("nft").args(["flush", "ruleset"]).status()?;
    ensure!(rules.success());
    let db = Db::from(Node::start(node()).await?);
    let controller = Controller::new(&db, vec![Arc::new(Bridge::default())]).await?;
    ensure!(controller.endpoints().len() == 4);
    let used = controller.remove_network("app").await;
    ensure!(used.is_err_and(|error| error.to_string().contains("containers")));
    until("the rules to return", SOON, || one.reaches(outside))?;
    ensure!(one.reaches(two.addresses[0])?);

    for (network, container) in [
        ("app", one),
        ("app", two),
        ("other", other),
        ("inside", inside),
    ] {
        controller.detach(network, &container.name).await?;
    }
    for network in ["app", "other", "inside"] {
        controller.remove_network(network).await?;
    }
    let left = Command::new("sh")
        .args(["-ec", "ip -br link; nft list tables"])
        .output()?;
    ensure!(left.status.success(), "{left:?}");
    let left = String::from_utf8(left.stdout)?;
    ensure!(
        !left.contains("br-") && !left.contains("networkdb"),
        "{left}"
    );
    db.close().await;
    Ok(())
}
