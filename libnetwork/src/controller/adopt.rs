//! Endpoints whose interface a container engine moves into the container.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use networkdb::Key;
use overlay_sync::Mac;

use super::{AttachError, Controller, ControllerState, Endpoint, Stored};
use crate::drivers::engine_port;
use crate::model::claims::Withheld;
use crate::model::endpoint::split_names;
use crate::model::networks::Name;
use crate::model::services::Member;
use crate::model::services::access::Claimed;

/// A partial update of an endpoint. A field that is `None` keeps its value.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct EndpointChange {
    /// The new name of the endpoint, and its aliases.
    pub(crate) names: Option<(Name, Vec<String>)>,
    pub(crate) mac: Option<Mac>,
    /// Network namespace of the container that holds the endpoint's interface.
    pub(crate) namespace: Option<PathBuf>,
    pub(crate) member: Option<Option<Member>>,
    pub(crate) served: Option<BTreeSet<Name>>,
    pub(crate) listed_ports: Option<BTreeSet<u16>>,
    pub(crate) claimed: Option<Claimed>,
    pub(crate) withheld: Option<Withheld>,
    /// An IPv6 address to remove. It stays reserved, because it shares its lease with the endpoint's IPv4 address.
    pub(crate) withdrawn: Option<IpNet>,
}

impl Controller {
    /// Sets the identity of an endpoint, and the clients that it admits. In an isolated network, the kernel's rules are
    /// updated before this returns.
    #[doc(hidden)]
    pub async fn claim(&self, endpoint: &Endpoint, claimed: Claimed) -> Result<(), AttachError> {
        let change = EndpointChange {
            claimed: Some(claimed),
            ..EndpointChange::default()
        };
        self.change_endpoint(&endpoint.id, change).await
    }

    /// Refuses access labels that would have no effect if the container with a namespace joined a network, which is
    /// given by id or name.
    #[doc(hidden)]
    pub async fn check_access(
        &self,
        network: &str,
        namespace: &Path,
        claimed: &Claimed,
    ) -> Result<(), AttachError> {
        self.0.check_access(network, namespace, claimed).await
    }

    /// Changes an endpoint. Does nothing if it was removed.
    pub(crate) async fn change_endpoint(
        &self,
        id: &Key,
        change: EndpointChange,
    ) -> Result<(), AttachError> {
        let id = id.clone();
        self.run_to_end(|state| async move { state.change_endpoint(&id, change).await })
            .await
    }

    /// Sets up the name server of a container again after its engine has started. Does nothing if the container's
    /// queries already reach our name server.
    pub(crate) async fn renew_name_server(&self, endpoint: &Endpoint) {
        if let Ok((network, _)) = self.0.drivers.network_with_id(&endpoint.network).await {
            self.0.names.receive_queries(&network, endpoint, true).await;
        }
    }
}

impl ControllerState {
    pub(super) async fn check_access(
        &self,
        network: &str,
        namespace: &Path,
        claimed: &Claimed,
    ) -> Result<(), AttachError> {
        if claimed.ignored(false).is_none() {
            return Ok(());
        }
        let (network, driver) = self.drivers.network(network).await?;
        let mut is_isolated = driver.is_isolated(&network.id);
        let container = self.namespaces.open(namespace)?;
        for other in self.endpoints.filter(|it| it.is_in(&container)) {
            // The label must also count in that network, where the endpoint has one of its own.
            let has_label = other.claimed.is_some_and(|it| it.allow().is_some());
            let (_, driver) = self.drivers.network_with_id(&other.network).await?;
            is_isolated |= has_label && driver.is_isolated(&other.network);
        }
        let refusal = claimed.ignored(is_isolated);
        let refusal = refusal.map(|it| AttachError::Request(it.refusal(network.name.as_str())));
        refusal.map_or(Ok(()), Err)
    }

    async fn change_endpoint(&self, id: &Key, change: EndpointChange) -> Result<(), AttachError> {
        let (endpoint, new, _locks) = loop {
            let Some(endpoint) = self.endpoints.with_id(id) else {
                return Ok(());
            };
            let old = endpoint.key();
            let new = match &change.names {
                Some((name, _)) => format!("{}/{name}", endpoint.network),
                None => old.clone(),
            };
            let locks = self.endpoint_locks.lock_both([&old, &new]).await;
            // The endpoint may have changed while this task waited for the locks.
            if self.endpoints.with_id(id).as_ref() == Some(&endpoint) {
                break (endpoint, new, locks);
            }
        };
        let (network, driver) = self.drivers.network_with_id(&endpoint.network).await?;
        let has_mac = change.mac.is_some();
        let changed = self.changed(endpoint.clone(), change)?;
        if has_mac {
            driver.keep_mac(&changed).await?;
        }
        if changed == endpoint {
            return Ok(());
        }
        if self.endpoints.get(&new).is_some_and(|it| it.id() != id) {
            self.free_key(&*driver, &network.id, &new).await?;
        }
        let stored = Stored::Attached(changed.clone());
        self.endpoints
            .replace(&endpoint.key(), &new, stored)
            .await?;
        self.names.update_scope(&endpoint).await;
        self.names.open_queries(&network, &changed).await;
        self.names.update_scope(&changed).await;
        // An endpoint that has lost its address has no records, so there is nothing to rename.
        if driver.announce(&changed).await? {
            driver.rename(&changed).await?;
        }
        Ok(())
    }

    /// Returns `endpoint` with `change` applied.
    fn changed(
        &self,
        mut endpoint: Endpoint,
        change: EndpointChange,
    ) -> Result<Endpoint, AttachError> {
        if let Some((name, further)) = change.names {
            endpoint.name = name;
            (endpoint.aliases, endpoint.other_names) = split_names(further);
        }
        endpoint.mac = change.mac.or(endpoint.mac);
        endpoint.member = change.member.unwrap_or(endpoint.member);
        if let Some(served) = &change.served {
            endpoint.set_served(served);
        }
        endpoint.listed_ports = change.listed_ports.unwrap_or(endpoint.listed_ports);
        endpoint.claimed = change.claimed.or(endpoint.claimed);
        endpoint.withheld = change.withheld.unwrap_or(endpoint.withheld);
        endpoint
            .addresses
            .retain(|it| Some(*it) != change.withdrawn);
        if let Some(path) = change.namespace {
            let kept = self.namespaces.keep(&path);
            self.executor.keep(&endpoint.id, kept);
            endpoint.namespace_id = self.namespaces.open(&path)?;
            let interface = self.namespaces.interface_with(&path, endpoint.mac());
            // The engine renames the interface after it has moved it, so the temporary name is ignored.
            let interface = interface.filter(|name| *name != engine_port(&endpoint.id));
            let fixed = endpoint.fixed_interface().map(str::to_owned);
            endpoint.interface = fixed.or(interface).unwrap_or_default();
            endpoint.namespace = path;
            endpoint.is_starting = false;
        }
        Ok(endpoint)
    }
}
