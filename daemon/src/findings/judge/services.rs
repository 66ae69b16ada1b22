//! Findings about services, and about the load balancing of this host.

use std::collections::BTreeMap;

use libnetwork::fault::foreign;
use networkdb::NodeId;
use overlay_sync::model::record::ENDPOINT_TABLE;
use overlay_sync::reconcile::services::ServicesReport;

use super::datapath::RECORDS_MAX;
use crate::findings::codes;
use crate::findings::facts::{Facts, TcpAnswer};
use crate::findings::requests::delete_entry;
use crate::findings::tracker::Cause;

/// Names the services that have lost their last container with hosts that are down.
pub(super) fn stranded(facts: &Facts, causes: &mut Vec<Cause>) {
    let is_dead = |host: &NodeId| {
        let member = facts.others().find(|it| it.id == *host);
        let answer = member.and_then(|it| facts.tcp_of(it));
        matches!(answer, Some(TcpAnswer::Silent | TcpAnswer::Displaced))
    };
    let mut groups: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for service in &facts.tables.stranded {
        // The records of other containers may not have arrived yet.
        let is_syncing = facts.syncs.iter().any(|it| it.0 == service.network);
        let mut hosts = service.hosts.iter();
        if !is_syncing && hosts.all(|(host, is_hidden)| *is_hidden || is_dead(host)) {
            let hosts = Vec::from_iter(service.hosts.keys().map(|it| foreign(it.as_str())));
            let group = groups.entry((&service.network, hosts)).or_default();
            group.push(foreign(&service.name));
        }
    }
    for ((network, hosts), mut names) in groups {
        names.sort();
        let note = codes::services_lost_with_host(network, hosts.join(" and "), names.join(", "));
        causes.push(Cause::new(network, note));
    }
}

/// Finds causes in the services of a network.
pub(super) fn causes(report: &ServicesReport, pid: u32, facts: &Facts, causes: &mut Vec<Cause>) {
    let id = &report.network;
    if let Some(reason) = &report.reason {
        let cause = match facts.tables.underlay.networks.contains_key(id) {
            true => codes::balancer_without_address(id, reason),
            false => codes::balancer_layout_refused(id, reason, pid),
        };
        causes.push(Cause::new(id, cause));
    }
    let defined = facts.tables.underlay.networks.get(id);
    let taken = defined.map_or_else(Vec::new, |network| taken_ports(report, &network.argument));
    let has_taken = !taken.is_empty();
    causes.extend(taken);
    if let Some(error) = report.syncs.last_error.as_ref().filter(|_| !has_taken) {
        causes.push(Cause::new(id, codes::service_refused(id, error)));
    }
    for service in &report.services {
        // Skip a refused frontend that is also in the service's list of frontends. In that case it was the kernel that
        // refused the frontend, and the finding about `last_error` already covers such failures.
        let refused = service.refused.iter();
        let refused = refused.filter(|it| {
            service
                .frontends
                .iter()
                .all(|own| own.frontend != it.frontend)
        });
        let refused = refused.map(|refused| (refused.frontend.clone(), refused.reason.clone()));
        let lost = service.lost.iter().map(|address| {
            let reason = "another service has the address of one of its endpoints";
            (address.clone(), reason.to_owned())
        });
        for (address, reason) in refused.chain(lost).take(RECORDS_MAX) {
            let cause = codes::service_incomplete(id, &service.name, reason, id);
            causes.push(Cause::new(format!("{id}/{}/{address}", service.id), cause));
        }
    }
    for rejected in report.rejected.iter().take(RECORDS_MAX) {
        let key = &rejected.key;
        let request = delete_entry(id, ENDPOINT_TABLE, key);
        let cause =
            codes::service_record_rejected(id, key, &rejected.owner, &rejected.reason, request);
        causes.push(Cause::new(format!("{id}/service/{key}"), cause));
    }
}

/// Finds the published ports of defined services that this host cannot open, because the ports are already in use.
fn taken_ports(report: &ServicesReport, network: &str) -> Vec<Cause> {
    let mut taken = BTreeMap::new();
    for service in report
        .services
        .iter()
        .filter(|it| it.id.starts_with(&report.network))
    {
        for refused in &service.refused {
            // Key by port, so that both IP versions share one finding.
            let port = refused.frontend.rsplit(':').next().unwrap_or_default();
            if refused.is_port_taken {
                taken.insert(port, (&service.name, &refused.reason));
            }
        }
    }
    let causes = taken
        .into_iter()
        .take(RECORDS_MAX)
        .map(|(port, (name, reason))| {
            Cause::new(
                format!("{network}/{port}"),
                codes::host_port_taken(name, network, reason, port, name),
            )
        });
    causes.collect()
}
