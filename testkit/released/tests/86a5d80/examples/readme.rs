//! Creates a network, an endpoint and a sandbox, as the example in libnetwork's README.
#![expect(clippy::print_stdout, reason = "an example")]

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use ipnet::IpNet;
use libnetwork::controller::{NewEndpoint, NewNetwork};
use libnetwork::drivers::Bridge;
use libnetwork::sandbox::{SandboxOptions, enter_user_namespace, is_root};
use libnetwork::{Controller, Name, Sandbox};
use networkdb::internal::{NetworkDb, NodeConfig};

fn main() -> Result<()> {
    if !is_root() {
        // An ordinary user gets networks of his own, which end with this process.
        enter_user_namespace()?;
    }
    tokio::runtime::Runtime::new()?.block_on(run())
}

async fn run() -> Result<()> {
    // The controller keeps its state in the database of a node.
    let state = tempfile::tempdir()?;
    let node = NodeConfig {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        state_dir: Some(state.path().to_owned()),
        ..NodeConfig::default()
    };
    let db = NetworkDb::start(node).await?;

    // Select the network driver, and create a controller.
    let controller = Controller::start(&db, vec![Arc::new(Bridge::default())], None).await?;

    // Create a network for containers to join.
    let network = NewNetwork::new("bridge", name("network1")?);
    let network = controller.create_network(network).await?;

    // Create the sandbox for the container.
    let sandbox = Sandbox::new(SandboxOptions {
        hostname: "test".to_owned(),
        domainname: Some("docker.io".to_owned()),
        ..SandboxOptions::default()
    })?;

    // The container joins the network. It gets an address and an interface.
    let endpoint = NewEndpoint::new(name("Endpoint1")?, sandbox.key());
    let endpoint = controller.attach(network.id.as_str(), endpoint).await?;
    let (mac, key) = (endpoint.mac(), sandbox.key());
    println!(
        "Joined endpoint {} ({mac}) to sandbox container1 ({})",
        endpoint.name,
        key.display()
    );

    // Programs in the sandbox have its host name.
    let addresses: Vec<_> = endpoint.addresses.iter().map(IpNet::addr).collect();
    let mut program = sandbox.start(Command::new("hostname").arg("-f"), &addresses, None)?;
    ensure!(program.wait()?.success(), "hostname has failed");

    controller.detach("network1", "Endpoint1").await?;
    controller.remove_network("network1").await?;
    db.close().await;
    Ok(())
}

fn name(text: &str) -> Result<Name> {
    Ok(text.to_owned().try_into()?)
}
