//! The names of one network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::NodeId;
use overlay_sync::model::isolation::Access;
use overlay_sync::model::record::EndpointRecord;
use serde::{Deserialize, Serialize};

use crate::model::networks::Name;
use crate::model::services::ServiceDefinition;
use crate::store::NearServices;

/// Limit on the length of a name that a query can have, with its escapes.
const NAME_MAX: usize = 512;

/// Takes the place of the address in a line with names that exist without an address.
const NO_ADDRESS: &str = "-";

/// Begins a line with an address and names. Answers for these names list that address first.
const NEAR: &str = "near";

/// Prefix of the special alias that names the project of a container in an isolated network. Each name of such a
/// container then also exists as `NAME@PROJECT`.
const PROJECT: &str = "networkdb.project@";

/// Takes the place of the project for the name of a service. No project has a slash.
pub(super) const SERVICE: &str = "/service";

/// Takes the place of the project for a name that belongs to data.
pub(super) const RESERVED: &str = "/reserved";

/// Names and addresses of a network.
///
/// The text form of a zone has lines as in `/etc/hosts`: an address, then its names. A line such as `_http._tcp.web 80`
/// gives the port of a service.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Zone {
    /// Name of the network.
    pub(super) name: String,
    addresses: BTreeMap<String, Vec<IpAddr>>,
    names: BTreeMap<IpAddr, String>,
    ports: BTreeMap<String, u16>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    near: BTreeMap<String, Vec<IpAddr>>,
}

impl Zone {
    /// Parses the text. Ignores what is not valid.
    #[must_use]
    pub(crate) fn parse(name: &str, text: &str) -> Self {
        let mut zone = Self {
            name: name.to_owned(),
            ..Self::default()
        };
        for line in text.lines() {
            let (first, rest) = line.split_once(' ').unwrap_or((line, ""));
            if let Ok(address) = first.parse() {
                for name in rest.split(' ') {
                    zone.add(name, address);
                }
            } else if first == NO_ADDRESS {
                for name in rest.split(' ') {
                    zone.addresses.entry(name.to_ascii_lowercase()).or_default();
                }
            } else if first == NEAR {
                let (address, names) = rest.split_once(' ').unwrap_or_default();
                for name in names.split(' ') {
                    zone.near
                        .entry(name.to_ascii_lowercase())
                        .or_default()
                        .extend(address.parse::<IpAddr>());
                }
            } else if let Ok(port) = rest.parse() {
                zone.ports.insert(first.to_ascii_lowercase(), port);
            }
        }
        zone
    }

    fn add(&mut self, name: &str, address: IpAddr) {
        self.names.entry(address).or_insert_with(|| name.to_owned());
        let of_name = self.addresses.entry(name.to_ascii_lowercase());
        let of_name = of_name.or_default();
        if !of_name.contains(&address) {
            of_name.push(address);
        }
    }

    /// Returns the addresses of a lower-case name.
    pub(super) fn addresses(&self, name: &str) -> Option<&[IpAddr]> {
        self.addresses.get(name).map(Vec::as_slice)
    }

    /// Returns the addresses that an answer for `name` must list first.
    pub(super) fn near(&self, name: &str) -> &[IpAddr] {
        let (name, _) = name.split_once('@').unwrap_or((name, ""));
        self.near.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the name of an address.
    pub(super) fn name(&self, address: IpAddr) -> Option<&str> {
        self.names.get(&address).map(String::as_str)
    }

    /// Returns the port of a service by a lower-case name such as `_http._tcp.web`.
    pub(super) fn port(&self, name: &str) -> Option<u16> {
        let found = self.ports.get(name);
        let found = found.or_else(|| self.ports.get(self.without_network(name)?));
        found.copied()
    }

    fn without_network<'a>(&self, name: &'a str) -> Option<&'a str> {
        let name = name.strip_suffix(".internal").unwrap_or(name);
        name.strip_suffix(&self.name.to_ascii_lowercase())?
            .strip_suffix('.')
    }
}

/// Returns the zone lines for an endpoint. Any host may write any text into the table, so names that cannot occur in a
/// query are left out.
#[must_use]
pub(crate) fn lines_of(endpoint: &EndpointRecord) -> BTreeSet<String> {
    let EndpointRecord {
        service_name,
        endpoint_ip,
        ..
    } = endpoint;
    let aliases = endpoint.task_aliases.iter();
    let project = aliases.clone().find_map(|it| it.strip_prefix(PROJECT));
    let aliases = aliases.filter(|it| !it.is_empty() && !it.starts_with(PROJECT));
    // The first names are those of the container, and the others those of its service.
    let line = |address, own: Vec<String>, of_service: Vec<String>| {
        let mut names = [own, of_service.clone()].concat();
        if let Some(project) = project {
            names.extend(with_rank(&names, project));
            names.extend(with_rank(&of_service, SERVICE));
        }
        line_of(address, names)
    };
    let mut of_service = Vec::new();
    let mut own = vec![endpoint.name.clone()];
    own.extend(aliases.clone().cloned());
    let names = || [service_name].into_iter().chain(&endpoint.aliases);
    // Drop aliases that equal a name of the service, because Compose gives each container the name of its service as an
    // alias.
    own.retain(|name| !names().any(|it| it.eq_ignore_ascii_case(name)));
    if !endpoint.is_service_disabled {
        own.extend(aliases.map(|name| format!("tasks.{name}")));
    }
    if !service_name.is_empty() {
        of_service.extend(names().map(|name| format!("all.{name}")));
    }
    let mut lines = BTreeSet::new();
    if !service_name.is_empty() && !endpoint.is_service_disabled {
        of_service.extend(names().map(|name| format!("tasks.{name}")));
        match endpoint.virtual_ip {
            Some(vip) => lines.extend(line(vip, Vec::new(), names().cloned().collect())),
            None => of_service.extend(names().cloned()),
        }
        let ports = endpoint.ingress_ports.iter();
        for port in ports.filter(|port| Name::try_from(port.name.clone()).is_ok()) {
            let protocol = port.protocol.name();
            if Name::try_from(service_name.clone()).is_ok() {
                let name = &port.name;
                let target = port.target_port;
                lines.insert(format!("_{name}._{protocol}.{service_name} {target}"));
            }
        }
    }
    lines.extend(line(*endpoint_ip, own, of_service));
    lines
}

/// Returns the names as those of a project, or of another rank.
fn with_rank(names: &[String], rank: &str) -> Vec<String> {
    names.iter().map(|name| format!("{name}@{rank}")).collect()
}

/// Returns the zone lines for an endpoint, as one host sees them. If the endpoint is on that host (`is_local`), answers
/// for the endpoint's name list its address first, as on a bridge network.
pub(crate) fn lines_at(endpoint: &EndpointRecord, is_local: bool) -> BTreeSet<String> {
    let mut lines = lines_of(endpoint);
    let mut of_service = [&endpoint.service_name]
        .into_iter()
        .chain(&endpoint.aliases);
    if is_local && !of_service.any(|it| it.eq_ignore_ascii_case(&endpoint.name)) {
        let line = line_of(endpoint.endpoint_ip, [endpoint.name.clone()]);
        lines.extend(line.map(|it| format!("{NEAR} {it}")));
    }
    lines
}

/// Returns the lines that put the oldest container with a name first, unless the host `me` has one itself. `namesakes` has
/// the hosts of each name, the oldest first.
pub(crate) fn oldest_lines<'a>(
    records: impl Iterator<Item = (&'a NodeId, &'a EndpointRecord)>,
    namesakes: &BTreeMap<String, Vec<NodeId>>,
    me: &NodeId,
) -> Vec<String> {
    let mut by_name = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for (host, record) in records.take_while(|_| !namesakes.is_empty()) {
        let name = record.name.to_ascii_lowercase();
        let mut hosts = namesakes.get(&name).into_iter().flatten();
        if let Some(age) = hosts.position(|it| it == host) {
            let ranks = by_name.entry(name).or_default();
            let rank = ranks.entry((host != me, age)).or_default();
            rank.push(record.endpoint_ip);
        }
    }
    let mut lines = Vec::new();
    for (name, ranks) in by_name {
        let first = ranks.into_values().next().unwrap_or_default();
        let first = first
            .into_iter()
            .filter_map(|it| line_of(it, [name.clone()]));
        lines.extend(first.map(|it| format!("{NEAR} {it}")));
    }
    lines
}

/// Adds the project, if known, to the record of an endpoint in an isolated network. Aliases with `@` are removed, so
/// that no alias can pose as a name in another project.
pub(crate) fn add_project(record: &mut EndpointRecord, access: &Access) {
    record.task_aliases.retain(|it| !it.contains('@'));
    let alias = (!access.identity.is_empty()).then(|| format!("{PROJECT}{}", access.project()));
    record.task_aliases.extend(alias);
}

/// Returns the lines that put the nearest containers of some services first. Each record comes with its host.
pub(crate) fn near_lines<'a>(
    records: impl Iterator<Item = (&'a NodeId, &'a EndpointRecord)>,
    near: &NearServices,
) -> Vec<String> {
    let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (host, record) in records.filter(|(_, it)| !it.is_service_disabled) {
        if let Some(service) = near
            .get(&record.service_id)
            .filter(|it| !it.failing.contains(&record.endpoint_ip))
        {
            by_service
                .entry(&record.service_id)
                .or_default()
                .push((service.distances.of(host), record));
        }
    }
    let nearest = by_service.values().flat_map(|all| {
        let best = all.iter().map(|(distance, _)| *distance).min();
        all.iter()
            .filter(move |(distance, _)| best.is_some_and(|it| distance.is_close_to(it)))
    });
    let lines = nearest.filter_map(|(_, record)| {
        let names = [&record.service_name].into_iter().chain(&record.aliases);
        line_of(
            record.endpoint_ip,
            names.flat_map(|it| [format!("tasks.{it}"), it.clone()]),
        )
    });
    lines.map(|line| format!("{NEAR} {line}")).collect()
}

/// Returns the zone lines for a service. The service's names exist even while it has no containers, so queries for
/// these names are never forwarded.
pub(crate) fn lines_of_service(service: ServiceDefinition) -> impl Iterator<Item = String> {
    let names = [service.name].into_iter().chain(service.aliases);
    let mut names: Vec<String> = names.map(String::from).collect();
    names.extend(with_rank(&names, SERVICE));
    let all = names
        .iter()
        .map(|name| format!(" {name} tasks.{name} all.{name}"));
    let known = format!("{NO_ADDRESS}{}", all.collect::<String>());
    let vip = service.vip.and_then(|vip| line_of(vip, names));
    vip.into_iter().chain([known])
}

/// Returns the line for a name whose queries must not reach other data, even while its container does not run.
pub(crate) fn line_of_reserved(name: &str) -> Option<String> {
    let rank = match name.contains('@') {
        true => String::new(),
        false => format!("@{RESERVED}"),
    };
    is_possible(name).then(|| format!("{NO_ADDRESS} {name}{rank}"))
}

/// Returns the line of an address. Names with other characters than visible ASCII are dropped, because no query can
/// match them.
pub(crate) fn line_of(address: IpAddr, names: impl IntoIterator<Item = String>) -> Option<String> {
    let names: Vec<String> = names.into_iter().filter(|it| is_possible(it)).collect();
    (!names.is_empty()).then(|| format!("{address} {}", names.join(" ")))
}

fn is_possible(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::{PortConfig, Protocol};
    use proptest::prelude::*;

    use super::*;

    fn record(number: u8) -> EndpointRecord {
        EndpointRecord {
            name: format!("web.{number}"),
            service_name: "web".to_owned(),
            service_id: "id".to_owned(),
            virtual_ip: None,
            endpoint_ip: [10, 0, 1, number].into(),
            ingress_ports: vec![PortConfig {
                name: "http".to_owned(),
                protocol: Protocol::Tcp,
                target_port: 80,
                published_port: 8080,
            }],
            aliases: vec!["www".to_owned()],
            task_aliases: vec!["Backend".to_owned(), "bad name\n10.0.1.9 db".to_owned()],
            is_service_disabled: false,
        }
    }

    fn zone(records: &[EndpointRecord]) -> Zone {
        let lines: BTreeSet<String> = records.iter().flat_map(lines_of).collect();
        let lines: Vec<String> = lines.into_iter().collect();
        Zone::parse("App", &lines.join("\n"))
    }

    #[test]
    fn containers_services_and_aliases_have_addresses() {
        let both: &[IpAddr] = &[[10, 0, 1, 5].into(), [10, 0, 1, 6].into()];
        let vip = IpAddr::from([10, 0, 1, 200]);
        let mut records = [record(5), record(6)];
        let without_vip = zone(&records);
        records.iter_mut().for_each(|it| it.virtual_ip = Some(vip));
        let with_vip = zone(&records);
        for (zone, of_service) in [(&without_vip, both), (&with_vip, &[vip])] {
            assert_eq!(zone.addresses("web.5"), Some(&both[..1]));
            for name in ["backend", "tasks.web", "tasks.www"] {
                assert_eq!(zone.addresses(name), Some(both), "{name}");
            }
            for name in ["web", "www"] {
                assert_eq!(zone.addresses(name), Some(of_service), "{name}");
            }
            for name in ["db", "app", "", "webapp", "web.5.app.app"] {
                assert_eq!(zone.addresses(name), None, "{name}");
            }
            assert_eq!(zone.name(both[0]), Some("web.5"));
            assert_eq!(zone.port("_http._tcp.web"), Some(80));
        }
        assert_eq!(with_vip.name(vip), Some("web"));
    }

    #[test]
    fn only_the_name_of_a_local_container_comes_first() {
        for (name, is_local, count) in [("db", true, 1), ("db", false, 0), ("web", true, 0)] {
            let mut record = record(5);
            record.name = name.to_uppercase();
            let lines = Vec::from_iter(lines_at(&record, is_local));
            let zone = Zone::parse("app", &lines.join("\n"));
            assert_eq!((zone.near(name).len(), zone.near.len()), (count, count));
        }
    }

    #[test]
    fn disabled_endpoint_keeps_only_its_own_names() {
        let mut record = record(5);
        record.is_service_disabled = true;
        let zone = zone(&[record]);
        assert!(zone.addresses("web.5").is_some() && zone.addresses("backend").is_some());
        assert!(zone.addresses("web").is_none() && zone.addresses("tasks.web").is_none());
        assert_eq!(zone.addresses("all.www"), zone.addresses("web.5"));
    }

    #[test]
    fn aliases_need_not_be_names_of_endpoints() {
        let long = vec!["x".repeat(60); 4].join(".");
        let aliases = [
            "_ldap._tcp",
            "-a",
            "*.web",
            "A+B=c",
            "10.0.1.9",
            "80",
            &long,
        ];
        let mut record = record(5);
        record.task_aliases = aliases.map(str::to_owned).into();
        let zone = zone(&[record]);
        for alias in aliases {
            let found = zone.addresses(&alias.to_ascii_lowercase());
            assert_eq!(found, Some(&[[10, 0, 1, 5].into()][..]), "{alias}");
        }
    }

    proptest! {
        #[test]
        fn alias_adds_no_other_name(alias in "([ \n\r\t\u{85}]|10\\.0\\.1\\.9|db|ü){0,6}") {
            let mut record = record(5);
            record.task_aliases = Vec::new();
            let without = zone(std::slice::from_ref(&record));
            record.task_aliases.push(alias.clone());
            let mut with = zone(&[record]);
            with.addresses.remove(&alias);
            with.addresses.remove(&format!("tasks.{alias}"));
            prop_assert_eq!(with, without);
        }
    }
}
