//! Findings about the load balancing of this host.

use std::collections::BTreeMap;

use agent::api::Kind;
use overlay_sync::reconcile::services::ServicesReport;
use overlay_sync::record::ENDPOINT_TABLE;

use super::datapath::{CHANGE_SECONDS, RECORDS_MAX, reload};
use super::facts::Facts;
use super::tables::delete_entry;
use super::tracker::Cause;
use crate::names::{argument, line, shown};

/// Finds causes in the services of a network.
pub(super) fn causes(report: &ServicesReport, facts: &Facts, causes: &mut Vec<Cause>) {
    let (id, name) = (&report.network, shown(&report.network));
    if let Some(reason) = &report.reason {
        let text = format!(
            "network {name}: services are not balanced: {}",
            line(reason)
        );
        let remedy = match facts.tables.underlay.networks.contains_key(id) {
            true => "free an address of the network".to_owned(),
            false => format!("correct its layout in the config file, then {}", reload()),
        };
        let cause = Cause::new(Kind::Balancer, id, text, remedy);
        causes.push(cause.after(CHANGE_SECONDS));
    }
    let defined = facts.tables.underlay.networks.get(id);
    let taken = defined.map_or_else(Vec::new, |network| taken_ports(report, &network.argument));
    let has_taken = !taken.is_empty();
    causes.extend(taken);
    if let Some(error) = report.syncs.last_error.as_ref().filter(|_| !has_taken) {
        let text = format!(
            "network {name}: the kernel refuses a service: {}",
            line(error)
        );
        let cause = Cause::new(
            Kind::Service,
            id,
            text,
            "remove the cause, then run: ssd --repair",
        );
        causes.push(cause.after(3));
    }
    for service in &report.services {
        // The last error has one of the failures of the kernel.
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
            let text = format!(
                "network {name}: service {} is not complete: {}",
                shown(&service.name),
                line(&reason)
            );
            let subject = format!("{id}/{}/{address}", service.id);
            let remedy = format!("correct its records, run: ssd {}", argument(id));
            let cause = Cause::new(Kind::Service, subject, text, remedy);
            causes.push(cause.after(CHANGE_SECONDS));
        }
    }
    for rejected in report.rejected.iter().take(RECORDS_MAX) {
        let text = format!(
            "network {name}: record {} of {} is in no service: {}",
            shown(&rejected.key),
            shown(&rejected.owner),
            line(&rejected.reason)
        );
        let remedy = delete_entry(id, ENDPOINT_TABLE, &rejected.key);
        let subject = format!("{id}/service/{}", rejected.key);
        let cause = Cause::new(Kind::Endpoint, subject, text, remedy);
        causes.push(cause.after(CHANGE_SECONDS));
    }
}

/// Finds the ports of defined services that this host cannot open, because something else has them.
fn taken_ports(report: &ServicesReport, network: &str) -> Vec<Cause> {
    let mut taken = BTreeMap::new();
    for service in report
        .services
        .iter()
        .filter(|it| it.id.starts_with(&report.network))
    {
        for refused in &service.refused {
            // Both IP versions have one finding.
            let port = refused.frontend.rsplit(':').next().unwrap_or_default();
            if refused.reason.starts_with(&format!("port {port} ")) {
                taken.insert(port, (&service.name, &refused.reason));
            }
        }
    }
    let causes = taken.into_iter().take(RECORDS_MAX).map(|(port, (name, reason))| {
        let text = format!("service {} of network {network} lacks a port on this host: {}", shown(name), line(reason));
        let remedy = format!(
            "free the port, or close it on all hosts, run: networkdb service update --network {network} --publish-rm {port} {}",
            argument(name)
        );
        Cause::new(Kind::Service, format!("{network}/{port}"), text, remedy).after(1)
    });
    causes.collect()
}
