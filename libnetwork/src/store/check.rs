//! Decides whether a network or a service may be written. Does no I/O.
//!
//! Every creation and every update passes [`check_network`] or [`check_service`] before its single write. Dry runs and
//! the plan of `networkdb apply` use the same checks. A refused command has therefore changed nothing.
//!
//! A check compares the new form with the earlier one and with the other definitions. It returns a refusal, or the
//! settings that the command turns on. `apply` uses it to find the errors of a whole file before its first step.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::{CreateError, EncryptionError};
use crate::hosts::list::Hosts;
use crate::model::networks::{Gains, NetworkDefinition, Networks, OptionsError};
use crate::model::services::access::resembles;
use crate::model::services::{
    LABEL_PREFIX, Ports, PortsError, ServiceConflict, ServiceDefinition, excerpt,
};

/// Checks the state in which a command would leave a network. `before` is `None` for a new network.
pub fn check_network(
    before: Option<&NetworkDefinition>,
    after: &NetworkDefinition,
    known: &Networks,
    hosts: &Hosts,
) -> Result<Gains, CreateError> {
    let name = &after.name;
    match before.map(|before| fixed_difference(before, after)) {
        Some(Some(what)) => return Err(CreateError::Fixed(what)),
        None if name.is_reserved() => return Err(CreateError::ReservedName(name.clone())),
        Some(None) | None => {}
    }
    after.options.check(after.subnets)?;
    after.config()?;
    let mut labels = after.labels.keys();
    let is_new = |key: &str| before.is_none_or(|it| !it.labels.contains_key(key));
    if let Some(key) = labels.find(|it| looks_restricting(it) && is_new(it)) {
        return Err(OptionsError::RestrictingLabel(excerpt(key)).into());
    }
    let bare = NetworkDefinition::new(name.clone(), after.vni, after.subnets);
    let gains = before.unwrap_or(&bare).gains(after);
    // A partition can leave two networks in conflict, and their other settings must remain changeable. So conflicts are
    // checked only if the command claims a new name.
    let takes_names = before.is_none() || gains.swarm;
    if takes_names && let Some(conflict) = known.conflict(after) {
        return Err(conflict.into());
    }
    // Containers may run in an existing network. A host whose MTU is too small for encryption would cut them off.
    let becomes_encrypted = before.is_some() && gains.encryption;
    let min = after.subnets.mtu_min();
    match hosts.smallest_mtu(after) {
        Some((host, mtu)) if becomes_encrypted && mtu < min => {
            let name = name.clone();
            let host = host.to_string();
            Err(EncryptionError::Mtu {
                name,
                host,
                mtu,
                min,
            }
            .into())
        }
        Some(_) | None => Ok(gains),
    }
}

/// Returns true for the key of a network's label that seems meant to restrict access.
fn looks_restricting(key: &str) -> bool {
    let words = ["allow", "deny", "isolat", "encrypt", "internal"];
    let mut keys = words.into_iter().map(|it| format!("{LABEL_PREFIX}{it}"));
    keys.any(|it| resembles(key, &it))
}

/// Returns a description of the first immutable setting in which `after` differs from `before`.
fn fixed_difference(before: &NetworkDefinition, after: &NetworkDefinition) -> Option<&'static str> {
    let old = &before.options;
    let new = &after.options;
    let all = [
        ("other subnets", before.subnets != after.subnets),
        ("another VNI", before.vni != after.vni),
        ("encryption", old.encrypted && !new.encrypted),
        (
            "other ip_ranges, gateways or aux_addresses",
            !old.has_addresses_of(new, before.subnets),
        ),
    ];
    all.into_iter()
        .find_map(|(what, differs)| differs.then_some(what))
}

/// Checks the state in which a command would leave a service. `held` has the ports that the service had before.
/// `others` has all services of the cluster. `network` is `None` if the network of the service was removed.
pub fn check_service(
    held: &Ports,
    after: &ServiceDefinition,
    network: Option<&NetworkDefinition>,
    others: impl IntoIterator<Item = ServiceDefinition>,
) -> Result<(), ServiceConflict> {
    Ports::of_rules(after.ports.to_rules())?;
    // Only added ports are checked. The service keeps its existing ports, even if another service got one of them
    // during a partition.
    let kept = BTreeSet::from_iter(held.iter());
    let added = Vec::from_iter(after.ports.published().filter(|it| !kept.contains(it)));
    if let Some(network) = network {
        let is_served = |addresses: &IpNet| {
            let mut subnets = network.subnets.iter();
            subnets.any(|own| own.addr().is_ipv6() == addresses.addr().is_ipv6())
        };
        let mut addresses = added.iter().filter_map(|it| it.addresses);
        if let Some(addresses) = addresses.find(|it| !is_served(it)) {
            return Err(PortsError::other_version(addresses, &network.name).into());
        }
    }
    after.port_conflict(added, others).map_or(Ok(()), Err)
}
