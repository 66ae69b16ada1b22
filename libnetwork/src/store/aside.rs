//! Lists, restores and discards what this host has set aside.
//!
//! A host sets an entry aside if the others removed it while the host was away for longer than deletes are kept,
//! or if a key had two values. Only
//! entries that a person has stored are listed. The records that the agents keep for themselves are discarded.

use networkdb::internal::Node;
use networkdb::internal::engine::ConsentError;
use networkdb::internal::node::SetAside;
use networkdb::{NetworkId, Raw, WriteError};

use super::copies::COPY_TABLE;
use super::{CreateError, Definitions, Run, VipRequest, known_networks};
use crate::model::networks::{NetworkDefinition, NetworkDraft};
use crate::model::services::ServiceDefinition;
use crate::model::tables::{NETWORKS, SERVICES, cluster, delete, ignore_missing};

/// Something that a person has stored, and that this host has set aside.
#[derive(Clone, Debug)]
pub struct Aside {
    /// `network/NAME`, `service/NETWORK/NAME` or `table/NETWORK/TABLE`. The entries of a table share the name.
    pub name: String,
    /// The kind.
    pub kind: AsideKind,
    /// The stored form.
    pub entry: SetAside,
    /// The network with its table.
    place: NetworkId,
}

/// The kind of an [`Aside`].
#[derive(Clone, Debug)]
pub enum AsideKind {
    /// The definition of a network.
    Network(Box<NetworkDefinition>),
    /// The definition of a service.
    Service(Box<ServiceDefinition>),
    /// An entry of a user's table.
    Entry,
}

/// Lists what this host has set aside, in the order in which it can be restored: networks, services, entries.
#[must_use]
pub fn set_aside(node: &Node) -> Vec<Aside> {
    let mut found = Vec::new();
    for place in node.networks() {
        for entry in node.set_aside(&place) {
            found.extend(kind_of(&place, &entry).map(|kind| (place.clone(), entry, kind)));
        }
    }
    if found.is_empty() {
        return Vec::new();
    }
    let removed = found.iter().filter_map(|(.., kind)| match kind {
        AsideKind::Network(network) => Some(NetworkDefinition::clone(network)),
        AsideKind::Service(_) | AsideKind::Entry => None,
    });
    let defined = known_networks(node);
    let networks = removed.chain(defined.iter().cloned());
    let names = std::collections::BTreeMap::from_iter(networks.map(|it| (it.id(), it.name)));
    let name_of = |id: &NetworkId| names.get(id).map_or(id.to_string(), ToString::to_string);
    let named = found.into_iter().map(|(place, entry, kind)| Aside {
        name: match &kind {
            AsideKind::Network(it) => format!("network/{}", it.name),
            AsideKind::Service(it) => format!("service/{}/{}", name_of(&it.network), it.name),
            AsideKind::Entry => format!("table/{}/{}", name_of(&place), entry.table.as_str()),
        },
        kind,
        entry,
        place,
    });
    let mut all = Vec::from_iter(named);
    all.sort_by(|one, two| one.name.cmp(&two.name));
    all
}

/// Returns `None` for a record of the agents. That includes a service that labels have defined.
fn kind_of(place: &NetworkId, entry: &SetAside) -> Option<AsideKind> {
    let SetAside { table, key, value } = entry;
    match (*place == cluster(), table.as_str()) {
        (true, NETWORKS) => Some(AsideKind::Network(
            NetworkDefinition::decode(key, value).ok()?.into(),
        )),
        (true, SERVICES) => {
            let service = ServiceDefinition::decode(key, value).ok()?;
            (!service.is_from_labels).then(|| AsideKind::Service(service.into()))
        }
        (true, _) => None,
        (false, COPY_TABLE) if key.as_str() == place.as_str() => None,
        (false, _) => Some(AsideKind::Entry),
    }
}

/// Discards the records of the agents that this host has set aside.
pub(super) async fn discard_bookkeeping(node: &Node) -> Result<(), WriteError> {
    for place in node.networks() {
        let all = node.set_aside(&place);
        for entry in all.iter().filter(|it| kind_of(&place, it).is_none()) {
            discard(node, &place, entry).await?;
        }
    }
    Ok(())
}

async fn discard(node: &Node, place: &NetworkId, entry: &SetAside) -> Result<(), WriteError> {
    let discarded = node.discard_set_aside(place, &entry.table, &entry.key);
    ignore_missing(discarded.await)
}

impl Definitions {
    /// Creates again what was set aside, with the checks of every creation. After a refusal it is still set aside.
    /// Does not wait for the disk if it is an entry of a table.
    pub async fn restore(&self, aside: &Aside) -> Result<(), CreateError> {
        let Aside { entry, place, .. } = aside;
        let created = match &aside.kind {
            AsideKind::Network(network) => {
                let draft = NetworkDraft {
                    definition: NetworkDefinition::clone(network),
                    has_vni: true,
                    has_subnets: true,
                    is_strict: false,
                };
                self.network_store.create(&draft, Run::Real).await.map(drop)
            }
            AsideKind::Service(service) => {
                let vip = service.vip.map_or(VipRequest::None, VipRequest::Fixed);
                self.service_store.create(service, vip).await.map(drop)
            }
            AsideKind::Entry => {
                let table = self
                    .node
                    .unsynced()
                    .merged_table::<Raw>(place, &entry.table);
                let created = table
                    .create(entry.key.as_str(), &entry.value.to_vec())
                    .await;
                return Ok(created.map(drop).map_err(ConsentError::Write)?);
            }
        };
        // A proposal ends the copy, even if the other hosts then refuse it.
        let records = self.node.typed_table::<Raw>(place, &entry.table);
        if created.is_err() && records.get(entry.key.as_str()).is_ok_and(|it| it.is_none()) {
            match self.node.keep_set_aside(place, entry).await {
                // The refusal is the result, and a full disk is a finding.
                Ok(()) | Err(WriteError::NotStored { .. }) => {}
                Err(error) => return Err(ConsentError::Write(error).into()),
            }
        }
        created
    }

    /// Discards what was set aside.
    pub async fn discard(&self, aside: &Aside) -> Result<(), WriteError> {
        if let AsideKind::Network(network) = &aside.kind {
            // Otherwise an attached host would restore the network from this copy.
            let id = network.id();
            delete(&self.network_store.copies(&id).unsynced(), id.as_str()).await?;
        }
        discard(&self.node, &aside.place, &aside.entry).await
    }
}
