//! Networks of a network plugin for Docker.
//!
//! For each container, the plugin creates an interface on the host. This driver moves the interface into the container,
//! as Docker does. The protocol has no call that lists what exists. The driver therefore stores the networks and
//! endpoints that the plugin knows. Anything that a crash has interrupted is deleted and created again.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::handshake;
use hyper::header::{ACCEPT, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use networkdb::{Db, Key, NetworkId, Table};
use overlay_sync::kernel::container::{Interface, Namespace};
use overlay_sync::kernel::host_bridge::ForwardedPort;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{Driver, Gateway, Network, RefusedPorts, blocking, open};
use crate::drivers::attach_error::{AttachError, DetachError};
use crate::model::endpoint::Endpoint;
use crate::model::plugin::{
    Activation, CreateEndpoint, CreateNetwork, CreatedEndpoint, DeleteNetwork, EndpointId,
    EndpointInterface, Join, Joined, Pool, Refusal,
};
use crate::model::tables::delete;
use crate::store::leases::disk;

/// Folder with the sockets of plugins.
const SOCKETS: &str = "/run/docker/plugins";

/// Media type of the protocol.
const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// Longest time for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Largest answer.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Connects containers through a network plugin for Docker.
#[derive(Debug)]
pub struct Remote {
    name: String,
    socket: PathBuf,
    /// The networks that the plugin may know. The value is false until the plugin has confirmed the creation.
    networks: Table<bool>,
    /// Endpoints that the plugin knows. Keys: `NETWORK/ENDPOINT`.
    endpoints: Table<Option<Moved>>,
}

/// An interface of the plugin that is in a container.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Moved {
    /// The interface's name on the host.
    port: String,
    /// The interface's name in the container.
    interface: String,
    /// Network namespace of the container.
    namespace: PathBuf,
}

/// Why a call of a plugin has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PluginError {
    /// The plugin does not answer.
    #[error("plugin {plugin} does not answer: {reason}")]
    Silent {
        /// Name of the plugin.
        plugin: String,
        /// The reason.
        reason: Box<dyn Error + Send + Sync>,
    },
    /// The plugin has refused the call, or does not know it.
    #[error("plugin {plugin}: {reason}")]
    Refused {
        /// Name of the plugin.
        plugin: String,
        /// Its reason.
        reason: String,
    },
}

impl From<PluginError> for AttachError {
    fn from(error: PluginError) -> Self {
        Self::Other(error.into())
    }
}

impl From<PluginError> for DetachError {
    fn from(error: PluginError) -> Self {
        Self::Other(error.into())
    }
}

impl Remote {
    /// Finds the plugin with the socket `/run/docker/plugins/NAME.sock`.
    pub async fn find(db: &Db, name: &str) -> Result<Self, PluginError> {
        let socket = Path::new(SOCKETS).join(format!("{name}.sock"));
        Self::connect(db, name, socket).await
    }

    /// Connects to the plugin at a socket. `name` becomes the name of the driver.
    pub async fn connect(db: &Db, name: &str, socket: PathBuf) -> Result<Self, PluginError> {
        let node = db.clone().into_node();
        let remote = Self {
            name: name.to_owned(),
            socket,
            networks: disk::own_table(&node, &format!("plugin-{name}-networks")),
            endpoints: disk::own_table(&node, &format!("plugin-{name}-endpoints")),
        };
        let activation: Activation = remote.post("/Plugin.Activate", &()).await?;
        match activation.implements.iter().any(|it| it == "NetworkDriver") {
            true => Ok(remote),
            false => Err(remote.refused("it is not a network driver")),
        }
    }

    fn refused(&self, reason: impl Into<String>) -> PluginError {
        PluginError::Refused {
            plugin: self.name.clone(),
            reason: reason.into(),
        }
    }

    async fn call<T: DeserializeOwned>(
        &self,
        call: &str,
        body: &impl Serialize,
    ) -> Result<T, PluginError> {
        self.post(&format!("/NetworkDriver.{call}"), body).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        target: &str,
        body: &impl Serialize,
    ) -> Result<T, PluginError> {
        let body = serde_json::to_vec(body).expect("a message with text keys");
        let answer = timeout(ANSWER_MAX, exchange(&self.socket, target, body)).await;
        let answer = answer.unwrap_or_else(|late| Err(late.into()));
        let (status, bytes) = answer.map_err(|reason| PluginError::Silent {
            plugin: self.name.clone(),
            reason,
        })?;
        // Check the body for an error first, because a refusal can come with any HTTP status.
        if let Ok(Refusal { err }) = serde_json::from_slice(&bytes)
            && !err.is_empty()
        {
            return Err(self.refused(err));
        }
        if !status.is_success() {
            return Err(self.refused(format!("{target}: {status}")));
        }
        let bytes = if bytes.is_empty() { b"{}" } else { &*bytes };
        serde_json::from_slice(bytes).map_err(|error| self.refused(format!("{target}: {error}")))
    }

    /// Makes a call to the plugin, and ignores the content of the answer.
    async fn tell(&self, call: &str, body: &impl Serialize) -> Result<(), PluginError> {
        let _: BTreeMap<String, serde_json::Value> = self.call(call, body).await?;
        Ok(())
    }

    /// Deletes a network that the plugin may know.
    async fn delete_network(&self, id: &NetworkId) -> Result<(), PluginError> {
        let network_id = id.to_string();
        self.tell("DeleteNetwork", &DeleteNetwork { network_id })
            .await
    }

    /// Asks the plugin to create the interface of an endpoint. Returns the configuration for the container.
    async fn create_interface(
        &self,
        endpoint: &Endpoint,
    ) -> Result<Option<Interface>, AttachError> {
        let network_id = endpoint.network.to_string();
        let endpoint_id = endpoint.id.to_string();
        let address = |is_v6: bool| {
            let mut nets = endpoint.addresses.iter();
            let net = nets.find(|net| net.addr().is_ipv6() == is_v6);
            net.map_or_else(String::new, IpNet::to_string)
        };
        let create = CreateEndpoint {
            network_id: network_id.clone(),
            endpoint_id: endpoint_id.clone(),
            interface: EndpointInterface {
                address: address(false),
                address_ipv6: address(true),
                mac_address: endpoint.mac().to_string(),
            },
            options: BTreeMap::new(),
        };
        let _: CreatedEndpoint = self.call("CreateEndpoint", &create).await?;
        let join = Join {
            network_id,
            endpoint_id,
            sandbox_key: endpoint.namespace.display().to_string(),
            options: BTreeMap::new(),
        };
        let joined: Joined = self.call("Join", &join).await?;
        let Some(name) = joined.interface_name else {
            return Ok(None);
        };
        let gateways = [joined.gateway, joined.gateway_ipv6].into_iter();
        let gateways = gateways.filter(|gateway| !gateway.is_empty());
        let gateways: Result<_, _> = gateways.map(|gateway| gateway.parse()).collect();
        Ok(Some(Interface {
            port: name.src_name,
            mac: endpoint.mac(),
            addresses: endpoint.addresses.clone(),
            gateways: gateways.map_err(|error| self.refused(format!("Join: Gateway: {error}")))?,
        }))
    }
}

/// Sends a request to a socket, and returns the status and the body of the answer.
async fn exchange(
    socket: &Path,
    target: &str,
    body: Vec<u8>,
) -> Result<(StatusCode, Vec<u8>), Box<dyn Error + Send + Sync>> {
    let stream = UnixStream::connect(socket).await?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    let request = Request::post(target)
        .header(HOST, "plugin")
        .header(ACCEPT, MEDIA_TYPE)
        .body(Full::<Bytes>::from(body))?;
    let answer = async {
        let answer = sender.send_request(request).await?;
        let status = answer.status();
        let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX);
        Ok((status, body.collect().await?.to_bytes().to_vec()))
    };
    tokio::select! {
        answer = answer => answer,
        Err(error) = connection => Err(error.into()),
    }
}

fn endpoint_key(network: &NetworkId, endpoint: &Key) -> String {
    format!("{network}/{endpoint}")
}

#[async_trait]
impl Driver for Remote {
    fn name(&self) -> &str {
        &self.name
    }

    fn gateway(&self) -> Gateway {
        Gateway::Shared
    }

    async fn set_up(
        &self,
        network: &Network,
        _: &BTreeSet<ForwardedPort>,
    ) -> Result<RefusedPorts, AttachError> {
        let id = &network.id;
        match self.networks.get(id.as_str()).ok().flatten() {
            Some(known) if known.value => return Ok(Vec::new()),
            // A crash has left the network incomplete. The plugin may or may not know it, so delete it and ignore
            // errors.
            Some(_) => drop(self.delete_network(id).await),
            None => {}
        }
        self.networks.put(id.as_str(), &false).await?;
        let mut create = CreateNetwork {
            network_id: id.to_string(),
            ..CreateNetwork::default()
        };
        if network.internal {
            let internal = "com.docker.network.internal".to_owned();
            create.options.insert(internal, true.into());
        }
        for gateway in super::bridge::gateways(network.subnets) {
            let pools = match gateway {
                IpNet::V4(_) => &mut create.ipv4_data,
                IpNet::V6(_) => &mut create.ipv6_data,
            };
            pools.push(Pool {
                address_space: "networkdb".to_owned(),
                pool: gateway.trunc().to_string(),
                gateway: gateway.to_string(),
            });
        }
        self.tell("CreateNetwork", &create).await?;
        self.networks.put(id.as_str(), &true).await?;
        Ok(Vec::new())
    }

    async fn tear_down(&self, network: &NetworkId) -> Result<(), DetachError> {
        if let Ok(Some(known)) = self.networks.get(network.as_str()) {
            let deleted = self.delete_network(network).await;
            // An incomplete network may be unknown to the plugin, so the error is ignored then.
            deleted.or_else(|error| if known.value { Err(error) } else { Ok(()) })?;
            delete(&self.networks, network.as_str()).await?;
        }
        Ok(())
    }

    async fn connect(
        &self,
        _: &Network,
        endpoint: &Endpoint,
        mut container: Namespace,
    ) -> Result<String, AttachError> {
        let network = &endpoint.network;
        let id = &endpoint.id;
        // Disconnect first, because the plugin would refuse an endpoint that it still knows from before a crash.
        self.disconnect(network, id).await?;
        let key = endpoint_key(network, id);
        self.endpoints.put(&key, &None).await?;
        let Some(interface) = self.create_interface(endpoint).await? else {
            return Ok(String::new());
        };
        let port = interface.port.clone();
        let moved = blocking(move || Namespace::host()?.move_into(&mut container, &interface));
        let interface = moved.await?;
        let moved = Moved {
            port,
            interface: interface.clone(),
            namespace: endpoint.namespace.clone(),
        };
        self.endpoints.put(&key, &Some(moved)).await?;
        Ok(interface)
    }

    async fn disconnect(&self, network: &NetworkId, endpoint: &Key) -> Result<(), DetachError> {
        let key = endpoint_key(network, endpoint);
        let Ok(Some(known)) = self.endpoints.get(&key) else {
            return Ok(());
        };
        if let Some(moved) = known.value.clone() {
            blocking(move || match open(&moved.namespace) {
                Ok((mut container, _)) => {
                    let interface = &moved.interface;
                    let port = &moved.port;
                    Namespace::host()?.move_back(&mut container, interface, port)
                }
                // The container has ended, and its interface with it.
                Err(_) => Ok(()),
            })
            .await?;
        }
        let id = EndpointId {
            network_id: network.to_string(),
            endpoint_id: endpoint.to_string(),
        };
        for call in ["Leave", "DeleteEndpoint"] {
            match self.tell(call, &id).await {
                Err(error @ PluginError::Silent { .. }) => return Err(error.into()),
                // A refusal is harmless: the endpoint may never have been created, or was deleted before a crash.
                Ok(()) | Err(PluginError::Refused { .. }) => {}
            }
        }
        delete(&self.endpoints, &key).await?;
        Ok(())
    }

    async fn is_connected(&self, _: &Network, endpoint: &Endpoint) -> Result<bool, AttachError> {
        let endpoint = endpoint.clone();
        blocking(move || match open(&endpoint.namespace) {
            Ok((mut container, id)) if endpoint.is_in(&id) => {
                let name = &endpoint.interface;
                Ok(name.is_empty() || container.has_interface(name)?)
            }
            Ok(_) | Err(_) => Ok(false),
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::released::assert_kept;

    #[test]
    fn released_endpoints_are_read_whole() {
        assert_kept::<Option<Moved>>("_host/plugin-other-endpoints");
    }
}
