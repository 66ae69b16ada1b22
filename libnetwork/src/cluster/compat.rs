//! Commands that return a [`NetworkDefinition`] or a [`ServiceDefinition`]. Each converts its arguments, and calls a store.

use std::collections::BTreeMap;

use networkdb::NetworkError;
use networkdb::internal::NetworkDb;
use overlay_sync::Vni;
use overlay_sync::record::PortConfig;

use super::{
    ChangeError, CreateError, Created, Definitions, Run, VipRequest, network_specs, service_specs,
};
use crate::addresses::Subnets;
use crate::definitions::{
    Name, NetworkDefinition, NetworkDraft, NetworkOptions, NetworkSpec, Networks,
};
use crate::hosts::Hosts;
use crate::services::{ServiceDefinition, ServiceOptions, ServiceSpec};

/// A network to create. The host chooses what is not given.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NewNetwork {
    /// The network's name.
    pub name: Name,
    /// VXLAN network identifier.
    pub vni: Option<Vni>,
    /// The network's subnets.
    pub subnets: Option<Subnets>,
    /// Settings that can change later.
    pub settings: NetworkSettings,
}

/// The settings of a network that can change.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NetworkSettings {
    /// MTU of the containers, in bytes. Default: the largest one that all hosts allow at this moment.
    pub mtu: Option<u32>,
    /// Containers reach only each other, and nothing outside of the network.
    pub internal: bool,
    /// Labels of the operator.
    pub labels: BTreeMap<String, String>,
}

/// A service to create.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NewService {
    /// Id or name of its network.
    pub network: String,
    /// The service's name.
    pub name: Name,
    /// The service's virtual IP.
    pub vip: VipRequest,
    /// Settings that can change later.
    pub settings: ServiceSettings,
}

/// The settings of a service that can change.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ServiceSettings {
    /// Additional names.
    pub aliases: Vec<Name>,
    /// Published ports.
    pub ports: Vec<PortConfig>,
}

impl NewNetwork {
    fn draft(&self, options: &NetworkOptions) -> NetworkDraft {
        let mut draft = NetworkDraft::new(self.name.clone(), self.vni, self.subnets);
        self.settings.clone().apply(&mut draft.spec);
        draft.spec.options = options.clone();
        draft
    }
}

impl NetworkSettings {
    fn apply(self, network: &mut NetworkSpec) {
        network.mtu = self.mtu;
        network.internal = self.internal;
        network.labels = self.labels;
    }
}

impl ServiceSettings {
    fn apply(self, service: &mut ServiceSpec) {
        service.aliases = self.aliases;
        service.ports.plain = self.ports;
    }
}

impl<T> Created<T> {
    fn converted<R: From<T>>(self) -> Created<R> {
        Created {
            definition: self.definition.into(),
            is_new: self.is_new,
        }
    }
}

impl Definitions {
    /// Returns all networks.
    pub async fn networks(&self) -> Result<Networks, NetworkError> {
        self.network_store.all().await.map(Networks::from)
    }

    /// Returns the networks that this host knows, without waiting for the others.
    #[must_use]
    pub fn known_networks(&self) -> Networks {
        self.network_store.known().into()
    }

    /// Returns a network, given by id or name.
    pub async fn network(&self, id_or_name: &str) -> Result<NetworkDefinition, ChangeError> {
        self.network_store.get(id_or_name).await.map(Into::into)
    }

    /// Creates a network. All live hosts know the network when this returns. The network is encrypted if the cluster
    /// [demands that](Definitions::encrypts_new_networks). The call fails if this host does not know whether the
    /// cluster demands encryption.
    ///
    /// If a network with the name exists, and has the requested VNI and subnets (if any), that network is returned
    /// unchanged.
    pub async fn create_network(
        &self,
        new: &NewNetwork,
    ) -> Result<Created<NetworkDefinition>, CreateError> {
        self.create_network_with(new, &NetworkOptions::default())
            .await
    }

    /// Creates a network with options, like [`Definitions::create_network`].
    ///
    /// An existing network is returned with its own options, which can differ from `options`.
    pub async fn create_network_with(
        &self,
        new: &NewNetwork,
        options: &NetworkOptions,
    ) -> Result<Created<NetworkDefinition>, CreateError> {
        let draft = new.draft(options);
        self.network_store
            .create(&draft, Run::Real)
            .await
            .map(Created::converted)
    }

    /// Replaces the settings of a network, given by id or name.
    pub async fn change_network(
        &self,
        id_or_name: &str,
        settings: &NetworkSettings,
    ) -> Result<NetworkDefinition, ChangeError> {
        self.edit_network(id_or_name, |it| it.clone_from(settings))
            .await
    }

    /// Changes some settings of a network, given by id or name. Concurrent changes of other settings are kept.
    pub async fn edit_network(
        &self,
        id_or_name: &str,
        edit: impl Fn(&mut NetworkSettings),
    ) -> Result<NetworkDefinition, ChangeError> {
        let edit = |network: &mut NetworkSpec, hosts: &Hosts| {
            let mut settings = NetworkSettings {
                mtu: network.mtu,
                internal: network.internal,
                labels: network.labels.clone(),
            };
            edit(&mut settings);
            settings.apply(network);
            network.choose_default_mtu(hosts);
            Ok(())
        };
        self.network_store
            .update(id_or_name, edit, Run::Real)
            .await
            .map(Into::into)
    }

    /// Returns all services, by network and name.
    pub async fn services(&self) -> Result<Vec<ServiceDefinition>, NetworkError> {
        self.service_store.all().await.map(definitions)
    }

    /// Returns a service of a network, which is given by id or name.
    pub async fn service(
        &self,
        network: &str,
        name: &str,
    ) -> Result<ServiceDefinition, ChangeError> {
        self.service_store.get(network, name).await.map(Into::into)
    }

    /// Creates a service. All live hosts know it when this returns.
    ///
    /// If the network already has a service with the name, and with the requested VIP (if any), that service is
    /// returned unchanged.
    pub async fn create_service(
        &self,
        new: &NewService,
    ) -> Result<Created<ServiceDefinition>, CreateError> {
        self.create_service_with(new, &ServiceOptions::default())
            .await
    }

    /// Creates a service with options, like [`Definitions::create_service`].
    pub async fn create_service_with(
        &self,
        new: &NewService,
        options: &ServiceOptions,
    ) -> Result<Created<ServiceDefinition>, CreateError> {
        let network = self.network_store.get(&new.network).await?;
        let mut wanted = ServiceSpec::new(network.id(), new.name.clone());
        new.settings.clone().apply(&mut wanted);
        options.clone().apply(&mut wanted);
        self.service_store
            .create(&wanted, new.vip)
            .await
            .map(Created::converted)
    }

    /// Changes some settings and options of a service. Concurrent changes of other settings are kept. Afterwards,
    /// container labels no longer define the service.
    pub async fn edit_service(
        &self,
        network: &str,
        name: &str,
        edit: impl Fn(&mut ServiceSettings, &mut ServiceOptions),
    ) -> Result<ServiceDefinition, ChangeError> {
        let edit = |service: &mut ServiceSpec| {
            let mut settings = ServiceSettings {
                aliases: service.aliases.clone(),
                ports: service.ports.plain.clone(),
            };
            let mut options = service.clone().into();
            edit(&mut settings, &mut options);
            settings.apply(service);
            options.apply(service);
        };
        self.service_store
            .update(network, name, edit, Run::Real)
            .await
            .map(Into::into)
    }
}

/// Returns the networks that a host knows, without waiting for the others.
#[must_use]
pub fn networks(node: &NetworkDb) -> Networks {
    network_specs(node).into()
}

/// Returns the services that a host knows, without waiting for other hosts. The result can include services whose
/// network was removed.
#[must_use]
pub fn services(node: &NetworkDb) -> Vec<ServiceDefinition> {
    definitions(service_specs(node))
}

fn definitions(services: Vec<ServiceSpec>) -> Vec<ServiceDefinition> {
    services.into_iter().map(Into::into).collect()
}
