//! Reads, creates, changes and removes the services of the cluster.

use std::net::IpAddr;

use networkdb::internal::Node;
use networkdb::internal::engine::ConsentError;
use networkdb::{Closed, NetworkError, NetworkId, Raw, Table, WriteError};
use parking_lot::Mutex;

use super::changes::ChangeLog;
use super::check::check_service;
use super::commands::{Checked, Proposal, Run};
use super::leases::{Known, name_user, reach, unasked_owner};
use super::service_index::{ServiceIndex, ServiceWatch};
use super::{ChangeError, CreateError, Created, NetworkStore, Undefined, network_in, service_in};
use crate::model::changes::{Mergeable as _, Set};
use crate::model::ipam::allocation::{Allocation, Reach};
use crate::model::ipam::pool::FixedAddressError;
use crate::model::networks::{Gains, Name, NetworkDefinition};
use crate::model::services::{ENDPOINT_MODE, Handover, Ports, ServiceDefinition, VIP};

/// The services of the cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ServiceStore {
    pub(super) node: Node,
    pub(super) records: Table<Raw>,
    pub(super) index: ServiceIndex,
    pub(super) networks: NetworkStore,
    pub(super) log: ChangeLog,
}

/// Virtual IP of a new service.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum VipRequest {
    /// The host chooses the VIP.
    Any,
    /// The service gets this address.
    Fixed(IpAddr),
    /// The service has no VIP. Its names resolve to the addresses of its containers.
    None,
}

impl VipRequest {
    fn is_met_by(self, vip: Option<IpAddr>) -> bool {
        match self {
            Self::Any => vip.is_some(),
            Self::Fixed(wanted) => vip == Some(wanted),
            Self::None => vip.is_none(),
        }
    }

    /// Returns the VIP of a new service.
    fn choose(
        self,
        name: &Name,
        allocation: Allocation<'_>,
        (attempt, reach): (u32, &Reach),
        name_user: impl FnOnce(FixedAddressError) -> FixedAddressError,
    ) -> Result<Option<IpAddr>, CreateError> {
        match self {
            Self::None => Ok(None),
            Self::Any => {
                let offset = allocation.next_vip(name, attempt, reach);
                let vip = offset.and_then(|it| allocation.layout.subnets.addresses(it).next());
                let what = match reach.are_all_up {
                    true => "VIP",
                    false => {
                        "VIP outside the addresses of hosts that are down, which `networkdb node prune` removes,"
                    }
                };
                Ok(Some(vip.ok_or(CreateError::Exhausted(what))?.addr()))
            }
            Self::Fixed(vip) => match allocation.unused_offset(vip) {
                Ok(_) => Ok(Some(vip)),
                Err(error @ FixedAddressError::InUse { .. }) => {
                    Err(CreateError::VipInUse(name_user(error)))
                }
                Err(error) => Err(CreateError::Vip(error.to_string())),
            },
        }
    }
}

impl ServiceStore {
    /// Returns all services by network and name, as soon as this host has the tables of its cluster.
    pub async fn all(&self) -> Result<Vec<ServiceDefinition>, NetworkError> {
        self.log.membership.attach().await?;
        Ok(self.known())
    }

    /// Returns the services that this host knows, sorted by key.
    #[must_use]
    pub fn known(&self) -> Vec<ServiceDefinition> {
        self.index.with_prefix("")
    }

    /// Returns a service of a network, which is given by id or name.
    pub async fn get(&self, network: &str, name: &str) -> Result<ServiceDefinition, ChangeError> {
        self.log.membership.attach().await?;
        let service = self.with_key(&self.key(network, name));
        Ok(service.ok_or_else(|| undefined(name))?)
    }

    /// Creates a service with the settings of `wanted`. All live hosts know it when this returns.
    ///
    /// If the network already has a service with the name, and with the requested VIP (if any), that service is
    /// returned unchanged.
    pub async fn create(
        &self,
        wanted: &ServiceDefinition,
        vip: VipRequest,
    ) -> Result<Created<ServiceDefinition>, CreateError> {
        self.log.membership.attach().await?;
        let reach = reach(&self.node).await?;
        let held = self.log.held::<ServiceDefinition>(&wanted.key());
        let change = Mutex::new(self.log.new_change(&held, Set::new(), None));
        // If labels recreate a removed service, the new record lists only the changes that the service's tombstone
        // included. If an operator's command was concurrent with the removal, its change is missing from that list. The
        // next merge therefore still applies the command, which then overrides the labels.
        let included = match wanted.is_from_labels {
            true => held.included.clone(),
            false => held.with(&[change.lock().clone()]),
        };
        let propose = |attempt| {
            let (_, network) = self.networks.record(wanted.network.as_str())?;
            let existing = self.with_key(&wanted.key());
            if let Some(it) = existing.filter(|it| wanted.is_from_labels || vip.is_met_by(it.vip)) {
                return Ok(Proposal::Exists(it));
            }
            let mut known = self.addresses(&network);
            let named = |error| name_user(&self.node, &wanted.network, error);
            let choose = |known: &Known<'_>| {
                vip.choose(&wanted.name, known.allocation(), (attempt, &reach), named)
            };
            let mut service = wanted.clone().including(&included);
            service.vip = choose(&known).or_else(|_| {
                // No address is free, so the VIPs of ended services are given out again.
                known.freed.clear();
                choose(&known)
            })?;
            if let Some(conflict) = service.conflict(&self.index.rivals(&service)) {
                return Err(conflict.into());
            }
            self.check(&Ports::default(), &service)?;
            let mut change = change.lock();
            change.named = service.settings().into_keys().collect();
            change
                .named
                .retain(|it| it != VIP || vip != VipRequest::Any);
            change.named.insert(ENDPOINT_MODE.to_owned());
            change.is_creation = true;
            change.after = Some(service.clone());
            self.log.check_size(&change).map_err(ConsentError::Write)?;
            Ok(Proposal::New(service, Gains::default()))
        };
        let object = |service: &_, answers: &_| {
            unasked_owner(&self.node, service, answers).map(CreateError::VipInUse)
        };
        let created = self.log.create(propose, object, Run::Real).await;
        // A creation by labels is not an operator's command, so no change is logged.
        let change = Some(change.into_inner()).filter(|_| !wanted.is_from_labels);
        let created = self
            .log
            .end_creation(&held, change.as_ref(), created)
            .await?;
        if !created.is_new && change.is_some() {
            let missing = undefined(wanted.name.as_str());
            self.log
                .adopt::<ServiceDefinition>(&wanted.key(), missing)
                .await?;
        }
        Ok(created)
    }

    /// Changes a service. Concurrent changes of other settings are kept. If the change is refused, the service is
    /// unchanged.
    ///
    /// Labels no longer define the service afterwards.
    pub async fn update(
        &self,
        network: &str,
        name: &str,
        edit: impl Fn(&mut ServiceDefinition),
        run: Run,
    ) -> Result<ServiceDefinition, ChangeError> {
        self.log.membership.attach().await?;
        let checked = |before: &ServiceDefinition, after: &mut ServiceDefinition| {
            after.is_from_labels = false;
            edit(after);
            self.check(&before.ports, after)?;
            Ok(Checked {
                gains: Gains::default(),
                halfway: None,
            })
        };
        let key = self.key(network, name);
        self.log.update(&key, checked, undefined(name), run).await
    }

    /// Removes a service. Its network need not be defined.
    pub(super) async fn remove(&self, network: &str, name: &str) -> Result<(), ChangeError> {
        self.log.membership.attach().await?;
        let key = self.key(network, name);
        let _changing = self.log.changing.lock().await;
        loop {
            let held = self.log.held::<ServiceDefinition>(&key);
            if held.record.is_none() && held.disputes().is_empty() {
                return Err(undefined(name).into());
            }
            self.free_vip(held.merged().as_ref()).await?;
            let removal = self.log.new_change(&held, Set::new(), None);
            if self.log.commit(&held, &[removal]).await? {
                return Ok(());
            }
        }
    }

    /// Makes a service follow the labels of its containers, unless a command has changed it since it was read as `old`.
    ///
    /// No change is logged for merging, because labels are not an operator's command.
    pub(crate) async fn follow_labels(
        &self,
        old: &ServiceDefinition,
        edit: impl FnOnce(&mut ServiceDefinition),
    ) -> Result<(), ChangeError> {
        let mut new = old.clone();
        edit(&mut new);
        self.check(&old.ports, &new)?;
        Ok(self.replace(old, Some(new)).await?)
    }

    /// Gives a service the ports that are moving to it from a service in another network. That other service also keeps
    /// the ports until it hands them over.
    pub(crate) async fn inherit_ports(
        &self,
        old: &ServiceDefinition,
        ports: Ports,
    ) -> Result<(), ChangeError> {
        let mut new = old.clone();
        new.ports = ports;
        new.handover = Handover::Incoming;
        Ok(self.replace(old, Some(new)).await?)
    }

    /// Replaces or removes a service, unless it has changed since it was read as `old`.
    pub(crate) async fn replace(
        &self,
        old: &ServiceDefinition,
        new: Option<ServiceDefinition>,
    ) -> Result<(), WriteError> {
        let _changing = self.log.changing.lock().await;
        let held = self.log.held::<ServiceDefinition>(&old.key());
        if held.merged().as_ref() == Some(old) {
            self.free_vip(new.is_none().then_some(old)).await?;
            self.log
                .write_definition(&self.records, &held, new, &held.included)
                .await?;
        }
        Ok(())
    }

    /// Calls [`check_service`] with what this host knows.
    fn check(&self, held: &Ports, after: &ServiceDefinition) -> Result<(), CreateError> {
        let networks = self.networks.known();
        let others = self.index.rivals(after);
        Ok(check_service(
            held,
            after,
            networks.get(&after.network),
            others,
        )?)
    }

    /// Reads the addresses of a network.
    pub(super) fn addresses(&self, network: &NetworkDefinition) -> Known<'_> {
        let vip = |it: &ServiceDefinition| {
            Some((network.subnets.offset_of(it.vip?)?, it.name.to_string()))
        };
        let vips = self.index.select(&format!("{}/", network.id()), vip);
        Known::of(&self.node, network, vips.into_iter().collect())
    }

    /// Returns a service by its key, without waiting for the other hosts.
    fn with_key(&self, key: &str) -> Option<ServiceDefinition> {
        service_in(&self.records.get(key).ok()??)
    }

    /// Returns the service with a name that a container has requested. The name is compared without regard to case.
    pub(crate) fn named_like(&self, network: &NetworkId, name: &Name) -> Option<ServiceDefinition> {
        self.with_key(&format!("{network}/{name}")).or_else(|| {
            let bare = ServiceDefinition::new(network.clone(), name.clone());
            self.index.rivals(&bare).into_iter().next()
        })
    }

    /// Returns the services of a network, sorted by key.
    pub(crate) fn of_network(&self, network: &NetworkId) -> Vec<ServiceDefinition> {
        self.index.with_prefix(&format!("{network}/"))
    }

    /// Follows all services.
    pub(crate) async fn watch(&self) -> Result<ServiceWatch, Closed> {
        self.index.watch(&self.node).await
    }

    /// Returns the key of a service. The network is given by name, or by id if it is not defined.
    fn key(&self, network: &str, name: &str) -> String {
        // Reading one record is faster than searching for a name.
        let by_id = self.networks.records.get(network).ok().flatten();
        let found = by_id.as_ref().and_then(network_in);
        let found = found.or_else(|| self.networks.known().find(network).cloned());
        match found {
            Some(found) => format!("{}/{name}", found.id()),
            None => format!("{network}/{name}"),
        }
    }
}

fn undefined(name: &str) -> Undefined {
    Undefined {
        kind: "service",
        name: name.to_owned(),
    }
}
