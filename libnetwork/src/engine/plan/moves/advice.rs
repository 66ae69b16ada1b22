//! Words the command that creates a network into which the containers of a bridge can move.

use std::net::IpAddr;

use base::quote::shell_word;
use ipnet::IpNet;
use overlay_sync::model::isolation::Isolation;

use super::obstacles::fixed_address_problem;
use super::{Bridge, MoveFacts};
use crate::model::addresses::Subnets;
use crate::model::ipam::layout::Layout;
use crate::model::networks::{NetworkDefinition, NetworkOptions};

/// Prefix of the labels by which Compose recognizes its networks. They are not copied, because `docker compose down`
/// would then remove the network, and `up` would return to a bridge without a warning.
const COMPOSE: &str = "com.docker.compose.";

/// Advice if no command can help.
const IMPOSSIBLE: &str = "The agent finds no subnet and address range that suit all containers of the bridge. \
     Create the containers again with other fixed addresses, or with none.";

impl Bridge<'_> {
    /// Returns the advice for a cluster that lacks the network.
    pub(super) fn advise_creation(&self, facts: &MoveFacts) -> String {
        let name = shell_word(&self.network.name);
        let Some(mut flags) = self.address_flags(facts) else {
            return IMPOSSIBLE.to_owned();
        };
        flags += &self.other_flags(None);
        format!(
            "The cluster has no network {name} yet. To create it, run: networkdb network create {name}{flags}"
        )
    }

    /// Returns the advice for a cluster whose network does not fit, in a setting that cannot be changed. The new
    /// network keeps the other settings of the old one.
    pub(super) fn advise_replacement(
        &self,
        target: &NetworkDefinition,
        has_right_addresses: bool,
        facts: &MoveFacts,
    ) -> String {
        let flags = match has_right_addresses {
            true => Some(address_flags(target.subnets, &target.options)),
            false => self.address_flags(facts),
        };
        let Some(mut flags) = flags else {
            return IMPOSSIBLE.to_owned();
        };
        flags += &self.other_flags(Some(target));
        let mut used = facts.used.iter();
        let first = match used.any(|ip| target.subnets.offset_of(*ip).is_some()) {
            true => "remove its containers and services on all hosts, and then ",
            false => "",
        };
        let name = &target.name;
        let create = format!("networkdb network create {name}");
        let commands = match &target.swarm {
            None => format!("{create}{flags}"),
            // The network keeps its name in Docker only if swarm gets it afterwards.
            Some(_) if target.local_name() == name.as_str() => {
                format!("{create}{flags} && {create} --swarm")
            }
            Some(_) => format!("{create}{flags} --swarm"),
        };
        format!(
            "To replace the cluster's network with one that fits, {first}run: networkdb network rm {name} && {commands}"
        )
    }

    /// Returns the flags that do not concern addresses. `replaced` is the network whose features must stay.
    fn other_flags(&self, replaced: Option<&NetworkDefinition>) -> String {
        let mut flags = Vec::new();
        let mut labels = self.network.settings.labels.clone();
        if self.network.settings.internal {
            flags.push("--internal".to_owned());
        }
        if let Some(replaced) = replaced {
            let options = &replaced.options;
            flags.push(format!("--encrypted={}", options.encrypted));
            flags.extend(replaced.mtu.map(|it| format!("--mtu {it}")));
            flags.extend(options.multicast.then(|| "--multicast".to_owned()));
            let is_isolated = options.isolated != Isolation::Off;
            flags.extend(is_isolated.then(|| "--isolated=watch".to_owned()));
            let prefixes = options.discovery.iter().flatten();
            flags.extend(prefixes.map(|it| format!("--discovery-prefix={}", shell_word(it))));
            labels.extend(replaced.labels.clone());
        }
        labels.retain(|name, _| !name.starts_with(COMPOSE));
        for (name, value) in &labels {
            flags.push(format!(
                "--label={}={}",
                shell_word(name),
                shell_word(value)
            ));
        }
        flags.iter().map(|it| format!(" {it}")).collect()
    }

    /// Returns the flags for the addresses that the containers need, `None` if no network can have them.
    ///
    /// The bridge's IPv4 subnet is kept only if the user has planned addresses in it. Otherwise Docker has probably
    /// chosen it, and has given the same subnet to other bridges on other hosts.
    fn address_flags(&self, facts: &MoveFacts) -> Option<String> {
        let own = &self.network.settings;
        let fixed = Vec::from_iter(self.fixed_addresses().into_iter().map(|(_, ip)| ip));
        let subnet_of = |is_ipv4: bool| {
            let all = own.subnets.iter().copied();
            let family = all.filter(|it| it.addr().is_ipv4() == is_ipv4);
            family.min_by_key(|it| !fixed.iter().any(|ip| it.contains(ip)))
        };
        let is_planned =
            !fixed.is_empty() || !own.options.ranges.is_empty() || !own.options.reserved.is_empty();
        let v6 = subnet_of(false);
        if !is_planned && v6.is_none() {
            return Some(String::new());
        }
        let v4 = subnet_of(true).filter(|_| is_planned);
        let v4 = v4.or(facts.free_subnet)?;
        let subnets = Subnets::new([v4].into_iter().chain(v6)).ok()?;
        let mut options = self.reserved_addresses(subnets, &fixed);
        // Prefer the bridge's own range, then the whole subnet, then the largest part without a fixed address.
        let own_range = own.options.ranges.iter().filter(|it| v4.contains(*it));
        let parts = (v4.prefix_len()..=v4.max_prefix_len()).filter_map(|it| v4.subnets(it).ok());
        let parts = parts.flat_map(|it| it.take(fixed.len() + 1));
        for range in own_range.copied().chain(parts) {
            options.ranges = Vec::from_iter(Some(range).filter(|it| *it != v4));
            if self.fits(subnets, &options, &fixed) {
                return Some(address_flags(subnets, &options));
            }
        }
        None
    }

    /// Returns options with the gateways and the auxiliary addresses that the bridge has in `subnets`.
    fn reserved_addresses(&self, subnets: Subnets, fixed: &[IpAddr]) -> NetworkOptions {
        let is_inside = |ip: &IpAddr| subnets.iter().any(|it| it.contains(ip));
        let mut options = NetworkOptions::default();
        options.copy_fixed(&self.network.settings.options);
        options.ranges.clear();
        options.gateways.retain(is_inside);
        options.reserved.retain(|_, ip| is_inside(ip));
        // A bridge takes its default gateway from its range, so a container may have the address of our default gateway.
        let layout = Layout::new(subnets, &options, true);
        let is_fixed = |offset: u32| {
            fixed
                .iter()
                .any(|ip| subnets.offset_of(*ip) == Some(offset))
        };
        let mut free = (2..subnets.size()).filter(|it| layout.is_usable(*it) && !is_fixed(*it));
        if is_fixed(1) && !layout.is_usable(1) {
            let gateways = free.next().into_iter().flat_map(|it| subnets.addresses(it));
            options.gateways = gateways.map(|it: IpNet| it.addr()).collect();
        }
        options
    }

    /// Returns true if a new network with these addresses has room for all containers.
    fn fits(&self, subnets: Subnets, options: &NetworkOptions, fixed: &[IpAddr]) -> bool {
        let layout = Layout::new(subnets, options, true);
        let is_safe = |ip: &IpAddr| fixed_address_problem(&layout, *ip).is_none();
        options.check(subnets).is_ok()
            && fixed.iter().all(is_safe)
            && layout.free(std::iter::empty()) >= self.automatic_addresses().max(1)
    }
}

/// Returns the flags of `networkdb network create` for the addresses of a network, each after a space.
fn address_flags(subnets: Subnets, options: &NetworkOptions) -> String {
    let subnets = subnets.iter().map(|it| format!(" --subnet {it}"));
    let ranges = options.ranges.iter().map(|it| format!(" --ip-range {it}"));
    let gateways = options.gateways.iter().map(|it| format!(" --gateway {it}"));
    let reserved = options.reserved.iter();
    let reserved = reserved.map(|(name, ip)| format!(" --aux-address={}={ip}", shell_word(name)));
    let all = subnets.chain(ranges).chain(gateways);
    all.chain(reserved).collect()
}
