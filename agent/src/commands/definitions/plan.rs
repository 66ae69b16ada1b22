//! Compares a file with the cluster, and finds its errors before anything changes. Does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use daemon::api::hosts::Host;
use daemon::api::networks::{NetworkChange, NetworkDetails, NetworkRequest};
use daemon::api::services::{ServiceChange, ServiceDetails, ServiceRequest};
use libnetwork::Name;
use libnetwork::model::networks::Difference;
use networkdb::internal::Config;

use super::file::File;
use super::networks::NetworkPlanner;
use super::services::ServicePlanner;

/// The state of the cluster before the first step.
#[derive(Debug, Default)]
pub(super) struct Present {
    pub(super) networks: Vec<NetworkDetails>,
    pub(super) services: Vec<ServiceDetails>,
    pub(super) hosts: Vec<Host>,
    /// True if the cluster encrypts all new networks.
    pub(super) encrypts: bool,
    /// The names of the containers, keyed by network id and address.
    pub(super) containers: BTreeMap<(String, IpAddr), String>,
}

/// A request to the agent. Networks and services are given by their names.
#[derive(Debug)]
pub(super) enum Step {
    CreateNetwork(NetworkRequest),
    AddToSwarm(NetworkRequest),
    UpdateNetwork(Name, NetworkChange, Vec<Difference>),
    /// Removes from a service the ports that the file gives to another service.
    ReleasePorts(Name, Name, ServiceChange),
    CreateService(ServiceRequest),
    UpdateService(Name, Name, ServiceChange, Vec<Difference>),
}

/// Returns the steps in the order in which they must run, or all errors.
///
/// Entries with an explicit subnet, VNI or VIP come first. Otherwise the agent could choose a value for one entry that
/// a later entry asks for.
pub(super) fn plan(file: &File, present: &Present) -> Result<Vec<Step>, Vec<String>> {
    let mut steps = Vec::new();
    let mut errors = Vec::new();
    let mut networks = NetworkPlanner::new(&file.networks, present);
    let mut ordered = Vec::from_iter(&file.networks);
    ordered.sort_by_cached_key(|it| match present.network(&it.name) {
        None => (
            false,
            it.subnets.is_none() && it.ipv6 != Some(true),
            it.vni.is_none(),
        ),
        Some(_) => (true, false, false),
    });
    for network in ordered {
        match networks.plan(network) {
            Ok(planned) => steps.extend(planned),
            Err(error) => errors.push(format!("network {}: {error}", network.name)),
        }
    }
    let mut services = ServicePlanner::new(file, present, &networks.known);
    for service in &file.services {
        // Skip the errors of a service whose network was refused, because they would only repeat the network's error.
        let is_refused = networks.known.find(service.network.as_str()).is_none()
            && file.networks.iter().any(|it| it.name == service.network);
        match services.plan(service) {
            Ok(planned) => steps.extend(planned),
            Err(_) if is_refused => {}
            Err(error) => errors.push(format!(
                "service {} of network {}: {error}",
                service.name, service.network
            )),
        }
    }
    steps.sort_by_key(|step| match step {
        Step::CreateNetwork(_) | Step::AddToSwarm(_) | Step::UpdateNetwork(..) => (0, false),
        Step::ReleasePorts(..) => (1, false),
        Step::CreateService(it) => (2, it.vip.is_none()),
        Step::UpdateService(..) => (3, false),
    });
    errors.is_empty().then_some(steps).ok_or(errors)
}

impl Present {
    pub(super) fn network(&self, name: &Name) -> Option<&NetworkDetails> {
        self.networks.iter().find(|it| it.name == *name)
    }
}

/// Refuses a record that is too large for a table. The agent checks that too, but a dry run cannot always ask the agent.
pub(super) fn check_size(record: &[u8]) -> Result<(), String> {
    let bytes = record.len();
    let bytes_max = Config::lan().value_bytes_max;
    match bytes > bytes_max {
        true => Err(format!(
            "it has {bytes} bytes, and the limit is {bytes_max}"
        )),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(file: &serde_json::Value) -> String {
        let file = File::parse(&file.to_string()).unwrap();
        let errors = plan(&file, &Present::default()).err();
        errors.unwrap_or_default().join("\n")
    }

    #[test]
    fn automatic_vips_must_fit_into_the_address_range() {
        let network =
            json!({"name": "a", "subnets": ["10.4.0.0/24"], "ip_ranges": ["10.4.0.8/30"]});
        let with = |vips: &[Option<&str>]| {
            let all = vips.iter().enumerate();
            let all =
                all.map(|(at, vip)| json!({"name": format!("s{at}"), "network": "a", "vip": vip}));
            errors(&json!({"networks": [network], "services": Vec::from_iter(all)}))
        };
        assert_eq!(with(&[None, None, None, None, Some("10.4.0.99")]), "");
        assert!(with(&[None; 5]).contains("no address left"));
        assert!(with(&[None, None, None, None, Some("10.4.0.9")]).contains("no address left"));
    }

    #[test]
    fn definitions_that_fit_no_table_are_refused() {
        let aliases = Vec::from_iter((0..900).map(|it| format!("{it:a>100}")));
        let networks = json!([{"name": "a"}, {"name": "b", "labels": {"k": "x".repeat(70_000)}}]);
        let services = json!([{"name": "s", "network": "a", "aliases": aliases}]);
        let errors = errors(&json!({"networks": networks, "services": services}));
        assert_eq!(errors.matches("the limit is 65536").count(), 2, "{errors}");
    }
}
