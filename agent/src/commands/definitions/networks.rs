//! Plans the networks of a file. Does no I/O.
//!
//! Each network is validated with the same check that the agent uses. The check runs against the networks that the
//! cluster will have after the earlier steps.

use std::collections::BTreeSet;

use daemon::api::definitions::overlay;
use daemon::api::networks::NetworkChange;
use ipnet::IpNet;
use libnetwork::hosts::list::Hosts;
use libnetwork::model::networks::{Conflict, Networks, SwarmNetwork};
use libnetwork::store::{CreateError, check_network};
use libnetwork::{Name, NetworkDefinition, Subnets};

use super::file::Network;
use super::plan::{Present, Step, check_size};

/// The networks of the cluster after the steps that are planned so far.
#[derive(Debug)]
pub(super) struct NetworkPlanner<'a> {
    present: &'a Present,
    file: &'a [Network],
    pub(super) known: Networks,
    seen: BTreeSet<&'a Name>,
}

impl<'a> NetworkPlanner<'a> {
    pub(super) fn new(file: &'a [Network], present: &'a Present) -> Self {
        let all = present.networks.iter();
        let of_cluster = all.filter(|it| it.driver == overlay());
        Self {
            known: of_cluster.map(|it| it.definition()).collect(),
            seen: BTreeSet::new(),
            present,
            file,
        }
    }

    /// Returns the steps that make a network of the cluster match the file.
    pub(super) fn plan(&mut self, network: &'a Network) -> Result<Vec<Step>, String> {
        if !self.seen.insert(&network.name) {
            return Err("it is in the file twice".to_owned());
        }
        match self.present.network(&network.name) {
            Some(held) if held.driver == overlay() => self.update(network, &held.definition()),
            Some(held) => Err(format!(
                "this host has a network with that name and the driver {}",
                held.driver
            )),
            None => self.create(network),
        }
    }

    fn create(&mut self, network: &Network) -> Result<Vec<Step>, String> {
        let mut request = network.request();
        request.subnets = self.subnets(network, None)?;
        let draft = request.draft().map_err(describe)?;
        if draft.definition.options.has_fixed() && network.subnets.is_none() {
            return Err("ip_ranges, gateways and aux_addresses need subnets".to_owned());
        }
        // Predict the subnet and the VNI. The agent may choose different values, because it also avoids the routes of
        // the hosts.
        let after = draft.complete(&self.known, &[]);
        self.add(None, after.map_err(|it| format!("no {it} is free"))?)?;
        Ok(vec![Step::CreateNetwork(request)])
    }

    fn update(&mut self, network: &Network, held: &NetworkDefinition) -> Result<Vec<Step>, String> {
        let mut request = network.request();
        request.vni = network.vni.or(Some(held.vni));
        request.subnets = self.subnets(network, Some(held.subnets))?;
        request.isolated = network.isolated.unwrap_or(held.options.isolated);
        // Accept an encrypted network if the file does not mention encryption. Also accept it if the file says
        // `encrypted: false` and the cluster encrypts all new networks: the cluster has then overridden that value when
        // it created the network.
        request.encrypted |=
            held.options.encrypted && (network.encrypted.is_none() || self.present.encrypts);
        request.swarm = false;
        let mut after = request.draft().map_err(describe)?.definition;
        after.swarm.clone_from(&held.swarm);
        // Refuse a change of `internal`, although the API allows it. Otherwise a file that merely omits the key would
        // give containers external access.
        if after.internal != held.internal {
            return Err(describe(CreateError::Fixed("another value of internal")));
        }
        let mut steps = Vec::new();
        let differences = held.differences(&after);
        if !differences.is_empty() {
            let change = NetworkChange::between(held, &after);
            steps.push(Step::UpdateNetwork(held.name.clone(), change, differences));
        }
        if network.swarm && held.swarm.is_none() {
            after.swarm = Some(SwarmNetwork::of_existing(&held.name).map_err(|it| it.to_string())?);
            let mut request = network.request();
            request.subnets = request.subnets.and(Some(held.subnets));
            steps.push(Step::AddToSwarm(request));
        }
        self.add(Some(held), after)?;
        Ok(steps)
    }

    /// Returns the subnets of a network, `None` if the agent can choose them. If the file enables an IP version without
    /// a subnet, that subnet is the `held` one of the existing network, or else a free one.
    fn subnets(&self, network: &Network, held: Option<Subnets>) -> Result<Option<Subnets>, String> {
        let mut all = Vec::from_iter(network.subnets.into_iter().flat_map(Subnets::iter));
        if all.is_empty() && network.ipv6 != Some(true) && held.is_none() {
            return Ok(None);
        }
        for (version, is_enabled) in [(4, network.ipv4), (6, network.ipv6)] {
            let is_of_version = |it: &IpNet| it.addr().is_ipv6() == (version == 6);
            let is_wanted = is_enabled.unwrap_or(network.subnets.is_none() && held.is_some());
            if !is_wanted || all.iter().any(is_of_version) {
                continue;
            }
            let subnet = match held {
                Some(held) => held.iter().find(is_of_version),
                None => self.free_subnet(&network.name, version == 6),
            };
            if subnet.is_none() && is_enabled == Some(true) {
                return Err(match held {
                    Some(_) => describe(CreateError::Fixed("other subnets")),
                    None => "no default subnet is free".to_owned(),
                });
            }
            all.extend(subnet);
        }
        let fixed = |_| describe(CreateError::Fixed("other subnets"));
        Subnets::new(all).map(Some).map_err(fixed)
    }

    /// Returns a subnet that overlaps no network of the cluster or of the file, and no route of a host.
    fn free_subnet(&self, name: &Name, is_ipv6: bool) -> Option<IpNet> {
        let hosts = self.present.hosts.iter();
        let addresses = hosts.clone().filter_map(|it| it.address.map(IpNet::from));
        let routes = hosts.flat_map(|it| it.routes.iter().copied());
        let given = self
            .file
            .iter()
            .flat_map(|it| it.subnets)
            .flat_map(Subnets::iter);
        let occupied = Vec::from_iter(addresses.chain(routes).chain(given));
        match is_ipv6 {
            true => self.known.default_ipv6_subnet(name, &occupied),
            false => self.known.default_subnet(name, &occupied).map(IpNet::V4),
        }
    }

    /// Adds a network to the predicted state of the cluster, unless the agent would refuse it.
    fn add(
        &mut self,
        before: Option<&NetworkDefinition>,
        after: NetworkDefinition,
    ) -> Result<(), String> {
        check_network(before, &after, &self.known, &Hosts::default()).map_err(describe)?;
        check_size(&after.encode())?;
        self.known.insert(after);
        Ok(())
    }
}

/// Returns the text of an error, worded to follow the prefix "network NAME: ".
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other texts suit a file"
)]
fn describe(error: CreateError) -> String {
    match error {
        CreateError::Fixed(_) => format!("{error}; correct the file, or remove the network first"),
        CreateError::Network(Conflict::Case(other)) => {
            format!("its name differs only in case from that of network {other}")
        }
        CreateError::Network(Conflict::Subnet { theirs, name, .. }) => {
            format!("it overlaps the subnet {theirs} of network {name}")
        }
        other => other.to_string(),
    }
}
