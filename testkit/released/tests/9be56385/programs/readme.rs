//! Creates a network, an endpoint and a sandbox, as the example in libnetwork's README.
#![expect(clippy::print_stdout, reason = "an example")]

use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use ipnet::IpNet;
use libnetwork::controller::NewNetwork;
use libnetwork::drivers::Bridge;
use libnetwork::sandbox::{SandboxOptions, enter_user_namespace, is_root};
use libnetwork::{Controller, Name, Sandbox};
use networkdb::Db;

fn main() -> Result<()> {
    if !is_root() {
        // An ordinary user gets networks of their own, which end with this process.
        enter_user_namespace()?;
    }
    tokio::runtime::Runtime::new()?.block_on(run())
}

async fn run() -> Result<()> {
    // The controller keeps its state in the database of a node.
    let state = tempfile::tempdir()?;
    let node = Db::builder().bind(([127, 0, 0, 1], 0).into());
    let db = node.state_dir(state.path()).start().await?;

    // Select the network driver, and create a controller.
    let controller = Controller::new(&db, vec![Arc::new(Bridge::default())]).await?;

    // Create a network for containers to join.
    let network = NewNetwork::new("bridge", name("network1")?);
    let network = controller.create_network(network).await?;

    // Create an endpoint. It has an address, but no container yet.
    let endpoint = controller
        .create_endpoint(network.id.as_str(), name("Endpoint1")?)
        .await?;

    // Create the sandbox for the container.
    let sandbox = Sandbox::new(SandboxOptions {
        hostname: "test".to_owned(),
        domainname: Some("docker.io".to_owned()),
        ..SandboxOptions::default()
    })?;

    // The sandbox joins the endpoint, and gets its interface.
    let endpoint = controller.join(&endpoint, &sandbox).await?;

    // The driver knows its MAC address.
    let (mac, key) = (controller.driver_info(&endpoint).await?.mac, sandbox.key());
    println!(
        "Joined endpoint {} ({mac}) to sandbox container1 ({})",
        endpoint.name,
        key.display()
    );

    // Programs in the sandbox have its host name.
    let addresses: Vec<_> = endpoint.addresses.iter().map(IpNet::addr).collect();
    let mut program = sandbox.start(Command::new("hostname").arg("-f"), &addresses, None)?;
    ensure!(program.wait()?.success(), "hostname has failed");

    controller.leave(&endpoint).await?;
    controller.delete_endpoint(&endpoint).await?;
    controller.remove_network("network1").await?;
    db.close().await;
    Ok(())
}

fn name(text: &str) -> Result<Name> {
    Ok(text.to_owned().try_into()?)
}
