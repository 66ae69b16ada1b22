//! A driver, an engine, and the calls that the README of `libnetwork` names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use ipnet::IpNet;
use libnetwork::controller::{AttachError, DetachError, Endpoint, NewEndpoint, NewNetwork};
use libnetwork::drivers::{
    Bridge, Driver, HostNetwork, Network, Null, Overlay, RefusedPorts, Remote,
};
use libnetwork::engine::{Engine, EngineError, Snapshot};
use libnetwork::sandbox::SandboxOptions;
use libnetwork::{Controller, Name, NetworkDefinition, Sandbox};
use networkdb::{Db, Key, NetworkId};
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::host_bridge::ForwardedPort;

#[derive(Debug)]
struct Own;

#[async_trait]
impl Driver for Own {
    fn name(&self) -> &str {
        "own"
    }

    async fn set_up(
        &self,
        _network: &Network,
        _ports: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        Ok(Vec::new())
    }

    async fn tear_down(&self, _network: &NetworkId) -> Result<(), DetachError> {
        Ok(())
    }

    async fn connect(
        &self,
        _network: &Network,
        _endpoint: &Endpoint,
        _container: Namespace,
    ) -> Result<String, AttachError> {
        Ok("eth0".to_owned())
    }

    async fn disconnect(&self, _network: &NetworkId, _endpoint: &Key) -> Result<(), DetachError> {
        Ok(())
    }
}

#[async_trait]
impl Engine for Own {
    fn name(&self) -> &str {
        "own"
    }

    async fn observe(&self, _refresh: bool) -> Result<Option<Snapshot>, EngineError> {
        Ok(Some(Snapshot::default()))
    }

    async fn changed(&self) {}

    async fn create_network(&self, network: &NetworkDefinition) -> Result<String, EngineError> {
        let _: (&Name, u32, bool) = (&network.name, network.vni.number(), network.internal);
        let _: (Option<u32>, &BTreeMap<String, String>) = (network.mtu, &network.labels);
        let _: Vec<IpNet> = network.subnets.iter().collect();
        Ok(network.id().to_string())
    }

    async fn remove_network(&self, network: &str) -> Result<(), EngineError> {
        Err(EngineError::Refused(network.to_owned()))
    }

    async fn start_container(&self, container: &str) -> Result<(), EngineError> {
        Err(EngineError::NoAnswer(container.to_owned()))
    }

    async fn reconnect(&self, _container: &str, _network_name: &str) -> Result<(), EngineError> {
        Ok(())
    }
}

async fn start(db: &Db, overlay: Overlay, remote: Remote) -> Result<Controller> {
    let drivers: Vec<Arc<dyn Driver>> = vec![
        Arc::new(Bridge::default()),
        Arc::new(HostNetwork),
        Arc::new(Null),
        Arc::new(Own),
        Arc::new(overlay),
        Arc::new(remote),
    ];
    Ok(Controller::new(db, drivers).await?)
}

/// Makes the calls of the table.
async fn in_steps(controller: &Controller, name: Name) -> Result<String> {
    let network = NewNetwork::new("bridge", name.clone());
    let network = controller.create_network(network).await?;
    let network = network.id.as_str();
    let endpoint = controller.create_endpoint(network, name).await?;
    let sandbox = Sandbox::new(SandboxOptions {
        hostname: "test".to_owned(),
        domainname: Some("docker.io".to_owned()),
        ..SandboxOptions::default()
    })?;
    let endpoint = controller.join(&endpoint, &sandbox).await?;
    let mac = controller.driver_info(&endpoint).await?.mac;
    controller.leave(&endpoint).await?;
    controller.delete_endpoint(&endpoint).await?;
    controller.remove_network(network).await?;
    Ok(format!("{mac} {}", sandbox.key().display()))
}

async fn in_one_call(controller: &Controller, name: Name, namespace: &Path) -> Result<()> {
    let mut new = NewEndpoint::new(name.clone(), namespace.to_owned());
    new.ip = Some([172, 16, 0, 9].into());
    new.aliases.push(name);
    new.ports.push("8080:80".parse()?);
    let endpoint = controller.attach("network1", new).await?;
    let name = endpoint.name.as_str();
    Ok(controller.detach("network1", name).await?)
}
