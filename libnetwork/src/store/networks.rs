//! Reads, creates and changes the networks of the cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;

use ipnet::IpNet;
use networkdb::internal::Node;
use networkdb::internal::engine::ConsentError;
use networkdb::{Closed, Entry, NetworkError, NetworkId, NodeId, Raw, Table, WriteError};
use overlay_sync::kernel::routes::Routes;
use parking_lot::Mutex;
use tracing::warn;

use super::changes::{ChangeLog, Held, Stored as _};
use super::commands::{Checked, Proposal, Run};
use super::leases::leases_in;
use super::{ChangeError, CreateError, Created, Undefined, check_network};
use crate::hosts::encryption_default::encrypts_new_networks;
use crate::hosts::list::Hosts;
use crate::hosts::membership::Membership;
use crate::model::addresses::defaults::RemovedNetwork;
use crate::model::changes::{Change, Mergeable as _};
use crate::model::locks::Locks;
use crate::model::networks::{
    NetworkDefinition, NetworkDraft, Networks, OptionsError, SwarmNetwork,
};
use crate::model::protection::{EarlierProtection, Protection};
use crate::model::tables::{Decoded, cluster, table};

/// The networks of the cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NetworkStore {
    pub(super) node: Node,
    pub(super) membership: Membership,
    pub(super) records: Table<Raw>,
    pub(super) decoded: Decoded,
    pub(super) log: ChangeLog,
    /// The lock of a network is held while this host decides whether it is idle there.
    pub(super) keeping: Arc<Locks>,
}

/// The origin of a network's removal.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Remover {
    /// A command of ours. A later network with the name starts with the protection that it requests.
    Operator,
    /// An engine, which may create the network again from a file.
    Engine,
}

impl NetworkStore {
    /// Returns all networks, as soon as this host has the tables of its cluster.
    pub async fn all(&self) -> Result<Networks, NetworkError> {
        self.membership.attach().await?;
        Ok(self.known())
    }

    /// Returns the networks that this host knows, without waiting for the others.
    #[must_use]
    pub fn known(&self) -> Networks {
        self.decoded.stored(&self.node)
    }

    /// Returns a network, given by id or name.
    pub async fn get(&self, id_or_name: &str) -> Result<NetworkDefinition, ChangeError> {
        self.membership.attach().await?;
        Ok(self.record(id_or_name)?.1)
    }

    /// Creates a network, or returns the [existing](NetworkDraft::existing) one. All live hosts know it when this returns.
    ///
    /// The network is encrypted if the cluster demands that. If the draft is for swarm, an existing network is made
    /// available to swarm too.
    pub async fn create(
        &self,
        draft: &NetworkDraft,
        run: Run,
    ) -> Result<Created<NetworkDefinition>, CreateError> {
        let mut wanted = draft.clone();
        let options = &mut wanted.definition.options;
        let known = self.all().await?;
        let asked = options.protection();
        let is_namesake = |it: &RemovedNetwork| it.name == draft.definition.name.as_str();
        if draft.definition.is_from_engine
            && let Some(earlier) = self.removed().into_iter().find(is_namesake)
        {
            options.protect(earlier.protection.restore(asked));
        }
        let asked = (asked != options.protection()).then_some(asked);
        options.encrypted = match draft.existing(&known) {
            // The network exists, so this value matters only if another host removes the network right now and this
            // call creates it again.
            Some(existing) => options.encrypted || existing.options.encrypted,
            None => options.encrypted || self.await_encryption_default().await?,
        };
        if draft.is_strict {
            options.check(draft.definition.subnets)?;
            draft.definition.config()?;
        }
        let mut created = self.define(&wanted, asked, run).await?;
        if !created.is_new {
            created.definition = self.reuse(created.definition, draft, run).await?;
        }
        if !created.is_new && run == Run::Real {
            let id = created.definition.id();
            let missing = undefined(draft.definition.name.as_str());
            self.log
                .adopt::<NetworkDefinition>(id.as_str(), missing)
                .await?;
        }
        Ok(created)
    }

    /// Checks the settings of a new network without looking for conflicts with other networks. Conflicts cannot be
    /// checked yet, because Docker asks for this check before it sends the network's name.
    pub(crate) async fn check_alone(
        &self,
        mut network: NetworkDefinition,
    ) -> Result<(), CreateError> {
        network.options.encrypted |= self.await_encryption_default().await?;
        let gains = check_network(None, &network, &Networks::default(), &Hosts::default())?;
        self.log.require(gains).await
    }

    /// Returns true if new networks are encrypted. A host that joins first waits up to 5 s for the tables of live hosts.
    pub async fn await_encryption_default(&self) -> Result<bool, Closed> {
        if encrypts_new_networks(&self.node) && !self.membership.expects_encrypted_networks() {
            self.membership.await_tables().await?;
        }
        Ok(encrypts_new_networks(&self.node))
    }

    /// Writes the record of a new network and its first change, unless the network exists. `asked` is the protection
    /// of the request, if the draft has more.
    async fn define(
        &self,
        draft: &NetworkDraft,
        asked: Option<Protection>,
        run: Run,
    ) -> Result<Created<NetworkDefinition>, CreateError> {
        let hosts = self.membership.settled_hosts().await?;
        let occupied = self.occupied(&hosts).await?;
        let creation = Mutex::new(None);
        let propose = |_| {
            let known = self.known();
            if let Some(existing) = draft.existing(&known) {
                return Ok(Proposal::Exists(existing.clone()));
            }
            let network = draft.complete(&known, &occupied);
            let mut network = network.map_err(CreateError::Exhausted)?;
            network.options.encrypted |= encrypts_new_networks(&self.node);
            network.was_isolated = network.is_isolated();
            network.choose_default_mtu(&hosts);
            let gains = check_network(None, &network, &known, &hosts)?;
            let held = self.log.held::<NetworkDefinition>(network.id().as_str());
            let named = network.settings().into_keys().collect();
            let mut change = self.log.new_change(&held, named, Some(network.clone()));
            change.is_creation = true;
            change.asked = asked;
            self.log.check_size(&change).map_err(ConsentError::Write)?;
            let network = network.including(&held.with(slice::from_ref(&change)));
            *creation.lock() = Some((held, change));
            Ok(Proposal::New(network, gains))
        };
        let created = self.log.create(propose, |_, _| None, run).await;
        match creation.into_inner().filter(|_| run == Run::Real) {
            Some((held, change)) => self.log.end_creation(&held, Some(&change), created).await,
            None if run == Run::Real && created.is_ok() => {
                self.log.confirm().await?;
                created
            }
            None => created,
        }
    }

    /// Answers a request to create a network that exists.
    async fn reuse(
        &self,
        existing: NetworkDefinition,
        draft: &NetworkDraft,
        run: Run,
    ) -> Result<NetworkDefinition, CreateError> {
        let wanted = &draft.definition;
        let mut unmet = existing.unmet(wanted);
        unmet.retain(|it| (!it.is_basic || it.is_internal()) && !it.is_swarm());
        if draft.is_strict
            && let Some(reason) = existing.describe_unmet(wanted, &unmet)
        {
            return Err(CreateError::Unmet(reason));
        }
        // Among the other unmet settings, those without a command-line flag are the address options.
        let has_addresses = unmet.iter().all(|it| it.flag.is_some() || it.is_internal());
        if wanted.swarm.is_none() || existing.swarm.is_some() || !has_addresses {
            return Ok(existing);
        }
        let swarm = SwarmNetwork::of_existing(&existing.name)?;
        let add = |network: &mut NetworkDefinition, _: &Hosts| {
            network.swarm.get_or_insert(swarm.clone());
            Ok(())
        };
        Ok(self.update(existing.id().as_str(), add, run).await?)
    }

    /// Changes a network, given by id or name. Concurrent changes of other settings are kept. If the change is refused,
    /// the network is unchanged.
    pub async fn update(
        &self,
        id_or_name: &str,
        edit: impl Fn(&mut NetworkDefinition, &Hosts) -> Result<(), OptionsError>,
        run: Run,
    ) -> Result<NetworkDefinition, ChangeError> {
        let id = self.get(id_or_name).await?.id();
        let hosts = self.membership.settled_hosts().await?;
        let checked = |before: &NetworkDefinition, after: &mut NetworkDefinition| {
            // If isolation has overridden multicast, multicast must stay off when the isolation is turned off.
            after.options.multicast = before.has_multicast();
            edit(after, &hosts)?;
            after.was_isolated |= after.is_isolated();
            let gains = check_network(Some(before), after, &self.known(), &hosts)?;
            // A command that both turns encryption on and sets an MTU is stored as two changes: first the encryption,
            // then the MTU. The reason is that a merge treats the MTU in the encrypting change as the largest MTU that
            // encryption allows. If that change held the operator's MTU, it would wrongly cap the MTU that a concurrent
            // command sets.
            let mut encrypted = before.clone();
            encrypted.encrypt(&hosts);
            let is_split = gains.encryption && encrypted.mtu != after.mtu;
            let halfway = is_split.then_some(encrypted);
            Ok(Checked { gains, halfway })
        };
        let missing = undefined(id_or_name);
        self.log.update(id.as_str(), checked, missing, run).await
    }

    /// Records the id that a network has in swarm. This is not an operator's command, so no change is logged for
    /// merging.
    pub(crate) async fn add_swarm_id(
        &self,
        network: &NetworkId,
        id: &str,
    ) -> Result<(), ChangeError> {
        loop {
            let (record, mut network) = self.record(network.as_str())?;
            if let Some(swarm) = &mut network.swarm {
                swarm.add_id(id);
            }
            let edited = self.log.edited_record(network);
            match self.records.amend(&record, &edited).await {
                Err(WriteError::Changed { .. } | WriteError::Missing { .. }) => {}
                written => return Ok(written?),
            }
        }
    }

    /// Returns the hosts that may use a network.
    pub(super) async fn users_of(&self, network: &NetworkId) -> Result<BTreeSet<NodeId>, Closed> {
        let mut users = BTreeSet::from_iter(self.node.attached_nodes(network).await?);
        // If a host failed before this node started, this node does not know which networks that host was attached to.
        // So the host counts as a user if it has a lease in the network.
        let known = self.node.attached_nodes(&cluster()).await?;
        let hosts = self.membership.hosts().await?;
        let leases = leases_in(self.node.store(), network);
        let unknown = hosts.iter().filter(|host| !known.contains(&host.id));
        let holders = unknown.filter(|host| leases.iter().any(|lease| lease.host == host.id));
        users.extend(holders.map(|host| host.id.clone()));
        let lives = crate::hosts::membership::life::lives(&self.node).await?;
        users.retain(|host| !lives.has_ended(host));
        Ok(users)
    }

    /// Returns the record of a network, given by id or name, and the network in it.
    pub(super) fn record(
        &self,
        id_or_name: &str,
    ) -> Result<(Entry<Vec<u8>>, NetworkDefinition), Undefined> {
        let networks = self.known();
        let found = networks.find(id_or_name).cloned().and_then(|network| {
            let record = self.records.get(network.id().as_str()).ok()??;
            Some((record, network))
        });
        found.ok_or_else(|| undefined(id_or_name))
    }

    /// Returns the networks that were created through an engine and removed in the last 30 days, the latest first.
    /// Each name appears once, and no present network has it.
    #[must_use]
    pub(crate) fn removed(&self) -> Vec<RemovedNetwork> {
        let changes = table(&self.node, NetworkDefinition::CHANGES);
        let removals = changes.iter().filter_map(|entry| {
            let change: Change<NetworkDefinition> = serde_json::from_slice(&entry.value).ok()?;
            Some((entry.full_version().time.0, change.removed?))
        });
        let mut removals = Vec::from_iter(removals);
        removals.sort_by_key(|(time, _)| Reverse(*time));
        let mut names = BTreeSet::from_iter(self.known().iter().map(|it| it.name.to_string()));
        let networks = removals.into_iter().map(|(_, network)| network);
        networks
            .filter(|it| names.insert(it.name.clone()))
            .collect()
    }

    /// Returns the subnets of all networks, the addresses of all members and the routes of all hosts.
    pub async fn taken_subnets(&self) -> Result<Vec<IpNet>, Closed> {
        let hosts = self.membership.settled_hosts().await?;
        let mut taken = self.occupied(&hosts).await?;
        taken.extend(self.known().iter().flat_map(|it| it.subnets.iter()));
        Ok(taken)
    }

    /// Returns the addresses of all members and the routes of all hosts. The routes of this host are current and complete.
    pub(super) async fn occupied(&self, hosts: &Hosts) -> Result<Vec<IpNet>, Closed> {
        let members = self.node.members().await?.into_iter();
        let addresses = members.filter_map(|member| Some(IpNet::from(member.addr?.ip())));
        Ok(addresses.chain(hosts.occupied()).chain(routes()).collect())
    }
}

/// Returns what the cluster remembers of a network after its removal. `None` unless an engine has created it.
pub(super) fn remembered(
    held: &Held<NetworkDefinition>,
    remover: Remover,
) -> Option<RemovedNetwork> {
    let network = held.merged().filter(|it| it.is_from_engine)?;
    let mut removed = RemovedNetwork::new(network.name.into(), network.subnets);
    if remover == Remover::Engine {
        let asked = held.changes.creation().and_then(|creation| {
            let created = creation.after.as_ref().map(|it| it.options.protection());
            creation.asked.or(created)
        });
        removed.protection = EarlierProtection {
            asked: asked.unwrap_or_default(),
            last: network.options.protection(),
        };
    }
    Some(removed)
}

fn undefined(name: &str) -> Undefined {
    Undefined {
        kind: "network",
        name: name.to_owned(),
    }
}

/// Returns the routes and addresses of this host.
pub(crate) fn routes() -> Vec<IpNet> {
    let routes = Routes::open().and_then(|mut routes| routes.list());
    let routes = routes.inspect_err(|error| warn!(%error, "a new subnet may hide a route"));
    routes
        .into_iter()
        .flatten()
        .map(|route| route.net)
        .collect()
}
