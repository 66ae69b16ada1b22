//! The handle to all parts of a running agent. The supervisor starts the parts one by one.

use std::collections::BTreeMap;
use std::path::PathBuf;

use diagnostic::api::Problem;
use libnetwork::Controller;
use libnetwork::controller::Endpoint;
use libnetwork::engine::Reconciler;
use libnetwork::fault::Fault;
use libnetwork::keys::invitations::Invitations;
use libnetwork::keys::rotation::Keys;
use libnetwork::model::endpoint::EXPOSED_NAME;
use libnetwork::model::services::image::ImageLabels;
use libnetwork::store::leases::Addresses;
use libnetwork::store::{self, Definitions};
use networkdb::internal::Node;
use networkdb::internal::engine::Lookup;
use networkdb::{Key, NetworkId, TableName};
use overlay_sync::driver::DataPath;
use overlay_sync::kernel::firewall::Firewall;
use overlay_sync::kernel::wireguard::WireGuard;
use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointRecord};
use tokio::sync::watch;

use crate::api::networks::NetworkDetails;
use crate::engines::docker::{Docker, ID_MIN};
use crate::engines::plugged::Plugged;
use crate::shim;

/// The parts that start in the background.
#[derive(Clone, Debug, Default)]
pub(crate) struct Started {
    pub(crate) addresses: Option<Addresses>,
    /// The controller, which attaches containers; `None` without a data path.
    pub(crate) controller: Option<Controller>,
    /// The Docker engine; `None` without a data path.
    pub(crate) docker: Option<Docker>,
    /// The engines with a plugin, Podman and CNI. They start with the controller.
    pub(crate) plugged: Option<Plugged>,
}

/// The parts that exist only with `--data-path on`.
#[derive(Clone, Debug)]
pub(crate) struct DataPathParts {
    pub(crate) path: DataPath,
    pub(crate) firewall: Firewall,
    pub(crate) wireguard: WireGuard,
    pub(crate) wireguard_port: u16,
    /// UDP port of VXLAN.
    pub(crate) port: u16,
    pub(crate) shim: watch::Receiver<shim::Health>,
    /// Directory of the network namespaces. It also holds the shim's log, unless systemd has started the shim.
    pub(crate) dir: PathBuf,
    pub(crate) image_labels: ImageLabels,
}

/// The parts of this agent. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Parts {
    pub(crate) db: Node,
    pub(crate) definitions: Definitions,
    pub(crate) keys: Keys,
    pub(crate) invitations: Invitations,
    pub(crate) has_state_dir: bool,
    pub(crate) data_path: Option<DataPathParts>,
    /// Unix socket of the diagnostic server.
    pub(crate) socket: Option<PathBuf>,
    pub(crate) started: watch::Receiver<Started>,
}

impl Parts {
    /// Waits until containers can be attached. Returns at once if this agent attaches none.
    pub(crate) async fn ready(mut self) {
        while self
            .controller()
            .is_err_and(|problem| problem.is_starting())
        {
            if self.started.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns an error if this agent has no state directory, and so would forget assigned addresses at a restart.
    pub(crate) fn require_state_dir(&self) -> Result<(), Problem> {
        match self.has_state_dir {
            true => Ok(()),
            false => Err(Problem::no_state_dir(
                "this agent would forget the address when it restarts; start it with --state-dir",
            )),
        }
    }

    fn started_controller(&self) -> Option<Controller> {
        self.started.borrow().controller.clone()
    }

    pub(crate) fn addresses(&self) -> Result<Addresses, Problem> {
        let addresses = self.started.borrow().addresses.clone();
        addresses.ok_or_else(|| Problem::starting("this host has just started"))
    }

    pub(crate) fn controller(&self) -> Result<Controller, Problem> {
        if self.data_path.is_none() {
            return Err(Problem::no_data_path(
                "this agent does not connect containers; start it with --data-path on",
            ));
        }
        self.require_state_dir()?;
        let controller = self.started_controller();
        controller.ok_or_else(|| Problem::starting("this host has just started"))
    }

    /// Returns the endpoints of this host; none if it attaches no containers, or not yet.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.controller().map_or(Vec::new(), |it| it.endpoints())
    }

    /// Returns the Docker engine of this host.
    pub(crate) fn docker(&self) -> Result<Docker, Problem> {
        self.controller()?;
        let docker = self.started.borrow().docker.clone();
        docker.ok_or_else(|| Problem::no_data_path("no shim runs, so no engine is connected"))
    }

    /// Returns the engines of this host that have a plugin.
    pub(crate) fn plugged(&self) -> Result<Plugged, Problem> {
        self.controller()?;
        let plugged = self.started.borrow().plugged.clone();
        plugged.ok_or_else(|| Problem::starting("this host has just started"))
    }

    /// Returns the reconcilers of this host's engines, by the names of the engines.
    pub(crate) fn engines(&self) -> BTreeMap<String, Reconciler> {
        let started = self.started.borrow().clone();
        let plugged = started.plugged.into_iter();
        let podmans = plugged.flat_map(|it| it.users.podmans().into_iter().chain([it.podman]));
        let docker = started.docker.map(|it| it.reconciler);
        let all = podmans.map(|it| it.reconciler).chain(docker);
        all.map(|it| (it.engine_name().to_owned(), it)).collect()
    }

    /// Returns the faults that affect the containers of this host.
    pub(crate) fn faults(&self) -> Vec<Fault> {
        let own = self.started_controller().map(|it| it.networks());
        let routes = self.definitions.hidden_routes(&own.unwrap_or_default());
        [self.definitions.faults.list(|_| true), routes].concat()
    }

    /// Returns the id of a cluster network. `name` is the network's name, or its id in Docker or in swarm.
    pub(crate) fn network_id(&self, name: &str) -> Option<NetworkId> {
        let is_attached = |id: &NetworkId| self.db.is_attached(id);
        // Do not translate the id of an attached network. Other programs can attach to undefined networks with any id,
        // so such an id may equal the name of a defined network.
        if NetworkId::new(name).is_ok_and(|id| is_attached(&id)) {
            return None;
        }
        let defined = self.definitions.network_store.known();
        let is_named = |network: &&libnetwork::NetworkDefinition| {
            network.swarm.as_ref().is_some_and(|swarm| {
                let has_id =
                    name.len() >= ID_MIN && swarm.ids.iter().any(|id| id.starts_with(name));
                has_id || swarm.name.as_str() == name || network.local_name() == name
            })
        };
        let found = defined.find(name).or_else(|| defined.iter().find(is_named));
        let defined = found.map(|network| network.id());
        defined.or_else(|| self.started.borrow().docker.as_ref()?.network(name))
    }

    /// Returns the networks of this host.
    pub(crate) fn networks(&self) -> Vec<NetworkDetails> {
        let networks = self.started_controller().map(|it| it.networks());
        let networks = networks.unwrap_or_default().into_iter();
        networks.filter_map(NetworkDetails::of_host).collect()
    }

    /// Returns a network of this host, given by id or name.
    pub(crate) fn network(&self, id_or_name: &str) -> Option<NetworkDetails> {
        let is_wanted =
            |it: &NetworkDetails| it.id.as_str() == id_or_name || it.name.as_str() == id_or_name;
        self.networks().into_iter().find(is_wanted)
    }

    /// Returns a description of each attached container, by the key of its records. The description is `None` for the
    /// host's own endpoint in an exposed network.
    pub(crate) fn containers(&self) -> BTreeMap<Key, Option<String>> {
        let endpoints = self.started_controller().map(|it| it.endpoints());
        let described = endpoints.into_iter().flatten().map(|endpoint| {
            let network = self.definition_name(&endpoint.network);
            let is_host = endpoint.name.as_str() == EXPOSED_NAME && endpoint.engine().is_none();
            (
                endpoint.id,
                (!is_host).then(|| format!("{} in network {network}", endpoint.name)),
            )
        });
        described.collect()
    }

    /// Returns the name of the container whose records have the key `key`, on any host.
    pub(crate) fn endpoint_name(&self, key: &str) -> Option<String> {
        let table = TableName::new(ENDPOINT_TABLE).ok()?;
        let key = Key::new(key).ok()?;
        self.db.networks().iter().find_map(|network| {
            let Lookup::Visible { value, .. } = self.db.lookup(network, &table, &key) else {
                return None;
            };
            Some(EndpointRecord::decode(&value).ok()?.name)
        })
    }

    /// Returns the name of a network, or its id if it has none.
    fn definition_name(&self, id: &NetworkId) -> String {
        if let Some(own) = self.network(id.as_str()) {
            return own.name.to_string();
        }
        let defined = store::known_networks(&self.db);
        let found = defined.find(id.as_str());
        found.map_or_else(|| id.to_string(), |it| it.name.to_string())
    }
}
