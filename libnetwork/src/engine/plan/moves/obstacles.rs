//! Finds the reasons why a move would lose something, and words the refusal.

use std::net::IpAddr;

use overlay_sync::model::isolation::Isolation;

use super::{Bridge, MoveFacts};
use crate::engine::{Container, Network, Settings};
use crate::fault::foreign;
use crate::model::addresses::Subnets;
use crate::model::ipam::layout::Layout;
use crate::model::ipam::pool::FixedAddressError;
use crate::model::networks::NetworkDefinition;

/// Advice for a container that cannot move, even if it is stopped.
const RECREATE: &str = "Remove the container, and create it again after the move.";
/// Advice for a container that can move while it is stopped.
const STOP: &str = "Stop the container, and start it again after the move.";

impl<'a> Bridge<'a> {
    /// Returns the sentences that explain why the containers cannot move to `target`, followed by the advice. The list
    /// is empty if they can.
    pub(super) fn obstacles(&self, target: &NetworkDefinition, facts: &MoveFacts) -> Vec<String> {
        if let Some(reason) = self.unmovable() {
            return vec![reason];
        }
        let mut found = self.losses(facts);
        found.extend(self.taken_addresses(target, facts));
        found.extend(self.second_data(target, facts));
        let mut mismatches = self.address_mismatches(target, facts);
        let has_right_addresses = mismatches.is_empty();
        let mismatch = match (self.network.settings.internal, target.internal) {
            (true, false) => Some("The bridge is internal, and the cluster's network is not."),
            (false, true) => Some("The cluster's network is internal, and the bridge is not."),
            (true, true) | (false, false) => None,
        };
        mismatches.extend(mismatch.map(str::to_owned));
        if !mismatches.is_empty() {
            found.extend(mismatches);
            found.push(self.advise_replacement(target, has_right_addresses, facts));
        } else if target.options.isolated == Isolation::On && !self.containers.is_empty() {
            found.push(format!(
                "The cluster's network is isolated, so it could block connections that work on the bridge. \
                 To record them without blocking them, run: networkdb network update {} --isolated=watch",
                target.name
            ));
        }
        for container in &self.containers {
            let claimed = container.claimed.as_ref();
            if let Some(label) = claimed.and_then(|it| it.ignored(target.is_isolated())) {
                let name = foreign(&container.name);
                let refusal = label.refusal(target.name.as_str());
                found.push(format!("Container {name} would be refused: {refusal}"));
            }
        }
        found
    }

    /// Returns why no network of the cluster can replace this network of the engine.
    pub(super) fn unmovable(&self) -> Option<String> {
        let name = foreign(&self.network.name);
        if !self.network.is_movable {
            return Some(format!(
                "Docker's network {name} is not a user-defined bridge, and only those can be moved."
            ));
        }
        let reason = foreign(self.network.unsupported.as_deref()?);
        Some(format!(
            "The bridge has an option that a network of the cluster cannot have: {reason}."
        ))
    }

    /// Returns what the containers would lose in any network of the cluster.
    pub(super) fn losses(&self, facts: &MoveFacts) -> Vec<String> {
        let mut found = Vec::new();
        for container in &self.containers {
            let name = foreign(&container.name);
            let losses = self.losses_of(container, facts).into_iter();
            found.extend(losses.map(|it| format!("Container {name} {it}")));
        }
        found
    }

    fn losses_of(&self, container: &Container, facts: &MoveFacts) -> Vec<String> {
        if container.details.created.is_empty() {
            return vec!["has not been described by Docker yet. Try again.".to_owned()];
        }
        let mut found = Vec::new();
        let own = self.attachment(container);
        if container.is_running && container.has_random_port {
            found.push(format!(
                "is published on a random host port, which would change. {STOP}"
            ));
        }
        let gets_new_address = container.is_running && own.is_some_and(|it| it.fixed.is_empty());
        if gets_new_address && container.keeps_hosts_entry {
            found.push(format!(
                "would keep its old address in /etc/hosts, because its host name equals its name. {STOP}"
            ));
        }
        if loses_mac(container, facts) {
            found.push(format!(
                "has a chosen MAC address, which this version of Docker would replace. {RECREATE}"
            ));
        }
        if own.is_some_and(|it| !self.are_paired(&it.fixed)) {
            found.push(format!(
                "has a fixed IPv6 address. In the cluster, that needs a fixed IPv4 address at the same position \
                 in its subnet, such as 10.0.0.9 with fd00::9. {RECREATE}"
            ));
        }
        if let Some(internal) = self.false_gateway(container, facts) {
            let name = foreign(&internal.name);
            found.push(format!(
                "would lose its published ports and its access to the outside, because Docker before version 25 \
                 would route them into the internal bridge {name}. Move that bridge first."
            ));
        }
        found
    }

    /// Returns false if a fixed IPv6 address lacks an IPv4 address with the same offset.
    fn are_paired(&self, fixed: &[IpAddr]) -> bool {
        let offset = |ip: &IpAddr| {
            let mut subnets = self.network.settings.subnets.iter();
            let subnet = subnets.find(|it| it.contains(ip))?;
            Subnets::new([*subnet]).ok()?.offset_of(*ip)
        };
        match fixed {
            [v4, v6] => offset(v4) == offset(v6),
            _ => fixed.iter().all(IpAddr::is_ipv4),
        }
    }

    /// Returns the internal bridge that would get the default route of a container after the move.
    fn false_gateway(&self, container: &Container, facts: &MoveFacts) -> Option<&'a Network> {
        let mut others = self.other_networks(container);
        others.retain(|it| !it.is_ours);
        let is_affected = facts.prefers_internal_gateway
            && !self.network.settings.internal
            && others.iter().all(|it| it.settings.internal);
        others.first().copied().filter(|_| is_affected)
    }

    /// Returns the fixed addresses that another host has, or may have.
    fn taken_addresses(&self, target: &NetworkDefinition, facts: &MoveFacts) -> Vec<String> {
        let mut fixed = self.fixed_addresses();
        fixed.retain(|(_, ip)| target.subnets.offset_of(*ip).is_some());
        let describe = |(container, ip): (&Container, IpAddr)| {
            let problem = if facts.used.contains(&ip) {
                "which is already in use in the cluster."
            } else if facts.has_silent_host {
                "and a host that may be using it does not answer. To see which one, run: networkdb status --all"
            } else {
                return None;
            };
            Some(with_fixed_address(container, ip, problem))
        };
        fixed.into_iter().filter_map(describe).collect()
    }

    /// Returns the containers that would be a second set of data for their Compose service.
    fn second_data(&self, target: &NetworkDefinition, facts: &MoveFacts) -> Vec<String> {
        let describe = |container: &&Container| {
            let (claims, own) = (facts.claims.as_ref()?, self.attachment(container)?);
            let refusal = claims.refusal(target.name.as_str(), container, own)?;
            let name = foreign(&container.name);
            Some(format!("Container {name} cannot move: {refusal}\n"))
        };
        self.containers.iter().filter_map(describe).collect()
    }

    /// Returns why the subnets or the address range of `target` do not suit the containers.
    fn address_mismatches(&self, target: &NetworkDefinition, facts: &MoveFacts) -> Vec<String> {
        let wanted = Settings::from(target);
        let has_ipv6 = |it: &Settings| it.subnets.iter().any(|it| it.addr().is_ipv6());
        let overlaps = |it: &&Network| wanted.overlap(&it.settings.subnets).is_some();
        let mut found = Vec::new();
        if wanted.pool().is_none() {
            found.push("The cluster's network has no IPv4 subnet, which Docker needs.".to_owned());
        }
        if has_ipv6(&self.network.settings) && !has_ipv6(&wanted) {
            found.push("The bridge has IPv6, and the cluster's network does not.".to_owned());
        }
        let gateways = self.snapshot.networks.iter().filter(|it| it.is_gateway);
        let others = self.containers.iter();
        let others = others.flat_map(|it| self.other_networks(it));
        if let Some(other) = gateways.chain(others).find(overlaps) {
            found.push(format!(
                "The cluster's network overlaps Docker's network {}, and a container cannot be in both.",
                foreign(&other.name)
            ));
        }
        let free = target.free_addresses(facts.used.iter().copied());
        let needed = self.automatic_addresses();
        if free < needed {
            found.push(format!(
                "The cluster's network has too few free addresses: it has {free}, and the containers need {needed}."
            ));
        }
        let layout = Layout::of(target);
        for (container, ip) in self.fixed_addresses() {
            let problem = fixed_address_problem(&layout, ip);
            found.extend(problem.map(|it| with_fixed_address(container, ip, it)));
        }
        found
    }
}

/// Returns why a network may not give a container its fixed address.
pub(super) fn fixed_address_problem(layout: &Layout, ip: IpAddr) -> Option<&'static str> {
    match layout.offset_of(ip) {
        Ok(offset) if layout.is_automatic(offset) => Some(
            "which the cluster could give to another container, because no --ip-range leaves it out.",
        ),
        Ok(_) => None,
        Err(FixedAddressError::Outside(_)) => Some("which is outside the cluster's network."),
        Err(_) => Some("which the cluster's network reserves, for example as its gateway."),
    }
}

fn with_fixed_address(container: &Container, ip: IpAddr, problem: &str) -> String {
    let name = foreign(&container.name);
    format!("Container {name} has the fixed address {ip}, {problem}")
}

/// Returns true if Docker would forget the MAC address that the user has chosen for a container. Docker shows none for
/// a stopped container, so the move can pass it on only before the first start, or while the container runs.
fn loses_mac(container: &Container, facts: &MoveFacts) -> bool {
    // Go writes the year 0001 for a time that is not set.
    let has_started = container.details.started.as_str() > "1";
    let is_kept = !has_started || container.is_running && facts.connects_with_mac;
    facts.with_chosen_mac.contains(&container.id) && !is_kept
}
