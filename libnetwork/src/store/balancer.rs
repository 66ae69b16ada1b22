//! Passes the services to the data path's load balancer, with the addresses of this host on which their ports open.
//!
//! A *rival* is another program that listened on a port before a service published it. The rival keeps the port. The
//! host stores its rivals, because after a reboot the agent can start before them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use base::tasks;
use networkdb::{BoxError, Closed, Table};
use overlay_sync::driver::DataPath;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::model::record::Protocol;
use overlay_sync::service::{DefinedService, DefinedServices};
use tokio::time::sleep;

use super::leases::disk;
use super::near::{Surveyor, way_to};
use super::{Feed, Troubles};
use crate::fault::{Fault, Subject, codes};
use crate::model::services::{
    Handover, HostPort, ServiceDefinition, host_port, host_port_text, port_owners,
};
use crate::model::tables::delete;

/// Name of the local table with the sockets of rivals. Also this module's section in the fault registry.
const RIVALS: &str = "port-rivals";

/// Interval between two looks at the sockets of this host, while services publish ports.
const PERIOD: Duration = Duration::from_secs(4);

/// Time for which a port stays reserved for a rival after the rival's socket has closed, so that the rival can restart.
const RESTART_TIME: Duration = Duration::from_secs(20);
/// Time after the agent's start for which a port stays reserved for a stored rival that has not started yet.
const BOOT_TIME: Duration = Duration::from_secs(600);

type Listener = (Protocol, SocketAddr);

/// The sockets of other programs on published ports, each with the agent's uptime at which the entry expires.
#[derive(Debug, Default)]
struct Rivals(BTreeMap<Listener, Duration>);

impl Rivals {
    /// Updates the rivals from the listening sockets in `found`, which is `None` if they could not be read.
    fn update(
        &mut self,
        found: Option<BTreeSet<Listener>>,
        published: &BTreeSet<HostPort>,
        now: Duration,
    ) {
        if let Some(found) = found {
            self.0.retain(|_, until| now < *until);
            self.0
                .extend(found.into_iter().map(|it| (it, now + RESTART_TIME)));
        }
        self.0
            .retain(|(protocol, at), _| published.contains(&(*protocol, at.port())));
    }

    fn by_port(&self) -> BTreeMap<HostPort, BTreeSet<IpAddr>> {
        let mut all: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (protocol, at) in self.0.keys() {
            all.entry((*protocol, at.port()))
                .or_default()
                .insert(at.ip());
        }
        all
    }
}

/// Returns the sockets on which programs of this host wait for clients.
async fn listeners() -> Result<BTreeSet<Listener>, BoxError> {
    Ok(tasks::blocking(|| Namespace::host()?.listeners()).await?)
}

impl Feed {
    /// Returns the services that the data path gets.
    #[must_use]
    pub fn services_for_balancer(&self) -> DefinedServices {
        let own = self.node.advertised_addr().ip();
        let services = self.services.known();
        let (mut defined, _) = for_balancer(
            &services,
            &self.backends.troubles(),
            (&Rivals::default(), own),
        );
        let map = self.membership.map();
        Surveyor::default().assign((&map, self.node.id()), &services, &mut defined);
        defined
    }

    /// Returns the sockets on which other programs of this host listen on any of `ports`.
    pub async fn port_users(
        &self,
        ports: &crate::model::services::Ports,
    ) -> Result<Vec<Listener>, BoxError> {
        let mut wanted: BTreeMap<HostPort, Vec<_>> = BTreeMap::new();
        for port in ports.published() {
            let subnets = wanted.entry(host_port(&port.config)).or_default();
            subnets.push(port.addresses);
        }
        let is_in_the_way = |(protocol, at): &Listener| {
            let mut all = wanted.get(&(*protocol, at.port())).into_iter().flatten();
            all.any(|it| at.ip().is_unspecified() || it.is_none_or(|it| it.contains(&at.ip())))
        };
        let all = listeners().await?;
        Ok(all.into_iter().filter(is_in_the_way).collect())
    }

    /// Passes the services of the cluster to the data path, now and after each change.
    pub async fn serve_balancer(self, path: DataPath) {
        self.follow_services(path).await.unwrap_or_default();
    }

    async fn follow_services(&self, path: DataPath) -> Result<(), Closed> {
        let mut watch = self.services.watch().await?;
        let mut troubles = self.backends.trouble_table().mirror("").await?;
        let mut observed = self.backends.observed.subscribe();
        let own = self.node.advertised_addr().ip();
        let stored: Table<Listener> = disk::own_table(&self.node, RIVALS);
        let mut rivals = Rivals(stored.iter().map(|it| (it.value, BOOT_TIME)).collect());
        let mut hosts = self.membership.watch();
        let mut surveyor = Surveyor::default();
        loop {
            let services = watch.services();
            let published: BTreeSet<HostPort> = services
                .iter()
                .flat_map(ServiceDefinition::host_ports)
                .collect();
            self.look_for_rivals(&mut rivals, &published, &stored)
                .await?;
            let (mut defined, notes) =
                for_balancer(&services, &self.backends.troubles(), (&rivals, own));
            let near = surveyor.assign(
                (&self.membership.map(), self.node.id()),
                &services,
                &mut defined,
            );
            let has_near = !near.is_empty();
            self.near
                .send_if_modified(|held| std::mem::replace(held, near) != *held);
            path.define_services(defined).await.map_err(|_| Closed)?;
            self.faults
                .replace(RIVALS, notes.into_iter().map(|it| (it, Duration::ZERO)));
            let before = rivals.by_port();
            loop {
                if rivals.by_port() != before {
                    break;
                }
                tokio::select! {
                    biased;
                    changed = watch.changed() => break changed?,
                    changed = troubles.changed() => break changed?,
                    _ = observed.changed() => break,
                    () = hosts.changed_in(way_to), if has_near => break,
                    () = sleep(PERIOD), if !published.is_empty() => self.look_for_rivals(&mut rivals, &published, &stored).await?,
                }
            }
        }
    }

    async fn look_for_rivals(
        &self,
        rivals: &mut Rivals,
        published: &BTreeSet<HostPort>,
        stored: &Table<Listener>,
    ) -> Result<(), Closed> {
        let found = match published.is_empty() {
            true => Ok(BTreeSet::new()),
            false => listeners().await,
        };
        let mut error = found.as_ref().err().map(ToString::to_string);
        rivals.update(found.ok(), published, self.node.status().await?.uptime);
        let mut missing: BTreeSet<&Listener> = rivals.0.keys().collect();
        let stale = stored.iter().filter(|it| !missing.remove(&it.value));
        for entry in stale.collect::<Vec<_>>() {
            let deleted = delete(stored, entry.key.as_str()).await;
            error = error.or(deleted.err().map(|it| it.to_string()));
        }
        for listener @ (protocol, at) in missing {
            let written = stored
                .put(&format!("{at}/{}", protocol.name()), listener)
                .await;
            error = error.or(written.err().map(|it| it.to_string()));
        }
        let fault =
            error.map(|it| codes::port_users_unknown(it).of(Subject::Service(String::new())));
        self.faults.set("port-users", "", fault);
        Ok(())
    }
}

/// Returns two values: the services, each with the published ports that it owns, and notes about the ports that a
/// service shares with another program. `own` is the advertised address of this host.
fn for_balancer(
    services: &[ServiceDefinition],
    troubles: &Troubles,
    (rivals, own): (&Rivals, IpAddr),
) -> (DefinedServices, Vec<Fault>) {
    let owners = port_owners(services);
    let rivals = rivals.by_port();
    let mut all = DefinedServices::new();
    let mut notes = Vec::new();
    let moving: Vec<_> = services
        .iter()
        .filter(|it| it.handover != Handover::None)
        .collect();
    for service in services {
        let key = service.key();
        let ports = &service.ports;
        let mut defined = DefinedService::default();
        defined.name = service.name.to_string();
        defined.vip = service.vip;
        defined.scheduler = service.scheduler.and_then(|it| it.split().0);
        defined.aliases = service.aliases.iter().map(ToString::to_string).collect();
        let of_service = troubles
            .range((key.clone(), Ipv4Addr::UNSPECIFIED.into())..)
            .take_while(|((of, _), _)| *of == key);
        defined.failing = of_service
            .map(|((_, ip), it)| (*ip, it.ports.clone()))
            .collect();
        let numerous: BTreeSet<HostPort> =
            ports.numerous().map(|it| host_port(&it.config)).collect();
        let mut configs = BTreeMap::new();
        let has_standby = moving.iter().any(|it| it.stands_by_for(service));
        for port in ports.published() {
            let number = host_port(&port.config);
            let owner = owners.get(&number).copied();
            let stands_by = owner.is_some_and(|it| service.stands_by_for(it));
            if stands_by || owner.is_some_and(|it| std::ptr::eq(it, service)) {
                let scope = defined.scopes.entry(number).or_default();
                scope.stands_by = stands_by;
                scope.takes_over = !stands_by && has_standby;
                scope.subnets.extend(port.addresses);
                scope.is_unreserved = numerous.contains(&number);
                configs.entry(number).or_insert(port.config);
            }
        }
        let mut shared = None;
        for (number, scope) in &mut defined.scopes {
            for ip in rivals.get(number).into_iter().flatten().copied() {
                let any = unspecified(ip);
                if ip != any
                    && !scope.subnets.is_empty()
                    && !scope.subnets.iter().any(|it| it.contains(&ip))
                {
                    continue;
                }
                // Clients expect the service at the host's advertised address, and at each single address that the
                // service names. A rival on one of these addresses, or on all addresses, blocks the whole port.
                let is_taken = ip == any || ip == own || scope.subnets.contains(&ip.into());
                if is_taken && scope.is_unreserved {
                    configs.remove(number);
                }
                scope.spared.insert(if is_taken { any } else { ip });
                shared = shared.or((!is_taken || scope.is_unreserved).then_some((*number, ip)));
            }
        }
        notes.extend(shared.map(|(port, ip)| {
            codes::port_shared(&service.name, host_port_text(port), ip)
                .of(Subject::Service(key.clone()))
        }));
        defined.ports = configs.into_values().collect();
        all.entry(service.network.clone())
            .or_default()
            .insert(key, defined);
    }
    (all, notes)
}

fn unspecified(like: IpAddr) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DNS: HostPort = (Protocol::Udp, 53);

    fn listener(at: &str) -> Listener {
        (Protocol::Udp, at.parse().unwrap())
    }

    #[test]
    fn program_keeps_its_port_over_a_restart_and_a_reboot() {
        let published = BTreeSet::from([DNS]);
        let stub = listener("127.0.0.53:53");
        let mut rivals = Rivals([(stub, BOOT_TIME)].into());
        for (seconds, found, is_kept) in [
            (500, Some(false), true),
            (501, Some(true), true),
            (515, Some(false), true),
            (700, None, true),
            (700, Some(false), false),
        ] {
            let found = found.map(|it| {
                it.then_some(stub)
                    .into_iter()
                    .chain([listener("0.0.0.0:54")])
                    .collect()
            });
            rivals.update(found, &published, Duration::from_secs(seconds));
            assert_eq!(rivals.0.len(), usize::from(is_kept), "{seconds}");
        }
    }

    #[test]
    fn service_has_the_addresses_that_a_program_leaves() {
        for (rule, rival, expected) in [
            ("0.0.0.0/0", "127.0.0.53", Some("127.0.0.53")),
            ("0.0.0.0/0", "10.0.0.1", Some("0.0.0.0")),
            ("127.0.0.1", "127.0.0.1", Some("0.0.0.0")),
            ("127.0.0.1", "0.0.0.0", Some("0.0.0.0")),
            ("127.0.0.1", "10.0.0.1", None),
        ] {
            let service = json!({"network": "app", "name": "dns", "port_rules": [format!("{rule}:53:53/udp")]});
            let rivals = Rivals([(listener(&format!("{rival}:53")), BOOT_TIME)].into());
            let services = [serde_json::from_value(service).unwrap()];
            let (mut all, _) =
                for_balancer(&services, &Troubles::new(), (&rivals, [10, 0, 0, 1].into()));
            let scope = &all.pop_first().unwrap().1["app/dns"].scopes[&DNS];
            assert_eq!(
                scope.spared.first().map(IpAddr::to_string).as_deref(),
                expected,
                "{rule} {rival}"
            );
        }
    }
}
