//! Searches the networks of a container for a name, in the order of Docker. Does no I/O.
//!
//! Docker first tries the whole name. It then tries each way to split the name into `NAME.NETWORK`, beginning with the
//! longest `NAME`. For each form, Docker first searches the links (`--link`) in all networks, and then the container
//! names in all networks. The first network that has the name answers for all record types.
//!
//! Each form is searched in all networks once for each [`Rank`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use networkdb::NetworkId;

use super::Projects;
use super::view::{Origin, View};
use super::zone::{RESERVED, SERVICE, Zone};

/// Suffix that the name of a container can have on Podman's own networks. It is accepted here, because configurations
/// that were moved from Podman's networks still contain it.
const PODMAN_DOMAIN: &str = ".dns.podman";

/// Suffix that programs on a host append to `NAME.NETWORK` to look up a name. ICANN has reserved it for private use.
pub(super) const INTERNAL_DOMAIN: &str = ".internal";

/// The empty links of a network that is not in the container's view.
static NO_LINKS: BTreeMap<String, String> = BTreeMap::new();

/// The networks of a container, in the order of lookup.
#[derive(Debug, Default)]
pub(super) struct Networks<'a>(Vec<Network<'a>>);

#[derive(Debug)]
struct Network<'a> {
    links: &'a BTreeMap<String, String>,
    names: Names<'a>,
    /// The project of the container, if the network is isolated.
    project: Option<&'a Option<String>>,
    /// The project of the container in a network that is not isolated.
    preferred: Option<&'a str>,
}

/// The owner of a name, in the order of lookup.
#[derive(Clone, Copy, Debug)]
enum Rank {
    /// The container's own project. In a network without isolation, all names have this rank.
    Own,
    /// A service in an isolated network.
    Service,
    /// Another project in an isolated network.
    Other,
    /// Data whose container does not run.
    Reserved,
}

#[derive(Debug)]
enum Names<'a> {
    Zone(&'a Zone),
    Engine(&'a BTreeSet<String>),
}

/// Meaning of a name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Found<'a> {
    /// The name belongs to containers in one of our networks. The first field has all their addresses. The second field
    /// has the addresses that an answer lists first.
    Addresses(&'a [IpAddr], &'a [IpAddr]),
    /// The name belongs to a container in one of the engine's own networks, so the engine's name server must answer.
    Engine,
}

impl<'a> Networks<'a> {
    /// Puts the networks of a container in lookup order. `zones` has our networks. A network that is in `zones` but not
    /// in the view comes last. The view must be in lower case.
    pub(super) fn new(view: &'a View, zones: &[(&NetworkId, &'a Zone)]) -> Self {
        let mut zones = zones.to_vec();
        let mut networks = Vec::new();
        let preferred = view.project.as_deref();
        for source in &view.networks {
            let names = match &source.names {
                Origin::Engine(names) => Names::Engine(names),
                Origin::Replaced(zone) => Names::Zone(zone),
                Origin::Cluster(id) => match zones.iter().position(|(of, _)| *of == id) {
                    Some(at) => Names::Zone(zones.remove(at).1),
                    // The container has left this network.
                    None => continue,
                },
            };
            let links = &source.links;
            networks.push(Network {
                links,
                names,
                project: None,
                preferred,
            });
        }
        networks.extend(zones.into_iter().map(|(_, zone)| Network {
            links: &NO_LINKS,
            names: Names::Zone(zone),
            project: None,
            preferred,
        }));
        Self(networks)
    }

    /// Prefers the names of the container's own project.
    pub(super) fn within(mut self, projects: &'a Projects) -> Self {
        for network in &mut self.0 {
            if let Names::Zone(zone) = network.names {
                network.project = projects.0.get(&zone.name);
            }
        }
        self
    }

    /// Returns the meaning of a lower-case name.
    pub(super) fn find(&self, name: &str) -> Option<Found<'a>> {
        let splits = [Some(name), name.strip_suffix(INTERNAL_DOMAIN)]
            .into_iter()
            .flatten()
            .flat_map(|name| {
                let dots = name.rmatch_indices('.');
                dots.map(move |(at, _)| (&name[..at], Some(&name[at + 1..])))
            });
        let of_podman = name.strip_suffix(PODMAN_DOMAIN).map(|name| (name, None));
        let forms = [(name, None)].into_iter().chain(splits).chain(of_podman);
        let ranks = [Rank::Own, Rank::Service, Rank::Other, Rank::Reserved];
        let mut forms = forms.flat_map(|it| ranks.map(|rank| (it, rank)));
        forms.find_map(|((name, network), rank)| {
            let networks = || self.0.iter().filter(move |it| it.is_called(network));
            let linked = networks().find_map(|it| it.find(it.links.get(name)?, rank));
            // A link hides the container with the same name, even while the link's target does not run.
            let mut others = networks().filter(|it| !it.links.contains_key(name));
            linked.or_else(|| others.find_map(|it| it.find(name, rank)))
        })
    }

    /// Returns the zones of our networks.
    pub(super) fn zones(&self) -> impl Iterator<Item = &'a Zone> {
        self.0.iter().filter_map(|network| match network.names {
            Names::Zone(zone) => Some(zone),
            Names::Engine(_) => None,
        })
    }
}

impl<'a> Network<'a> {
    /// Returns true if `ending`, the `NETWORK` in `NAME.NETWORK`, is absent or is the name of this network. A network
    /// of the engine never matches an ending. Its set of names already contains the `NAME.NETWORK` forms, so the search
    /// for the whole name finds them.
    fn is_called(&self, ending: Option<&str>) -> bool {
        ending.is_none_or(|ending| match self.names {
            Names::Zone(zone) => zone.name.eq_ignore_ascii_case(ending),
            Names::Engine(_) => false,
        })
    }

    /// Searches the names of one rank.
    fn find(&self, name: &str, rank: Rank) -> Option<Found<'a>> {
        let zone = match (&self.names, rank) {
            (Names::Zone(zone), _) => *zone,
            (Names::Engine(names), Rank::Own) => {
                return names.contains(name).then_some(Found::Engine);
            }
            (Names::Engine(_), _) => return None,
        };
        let of = |project: &str| zone.addresses(&format!("{name}@{project}"));
        let all = match (self.project, rank) {
            // Without isolation, a name exists for one project only if other data have it for the others.
            (None, Rank::Own) => self.preferred.and_then(of).or_else(|| zone.addresses(name)),
            (Some(Some(project)), Rank::Own) => of(project),
            (Some(Some(_)), Rank::Service) => of(SERVICE),
            (Some(Some(_)), Rank::Other) => zone.addresses(name),
            (None | Some(Some(_)), Rank::Reserved) => of(RESERVED),
            (Some(None), _) | (None, Rank::Service | Rank::Other) => None,
        };
        all.map(|all| Found::Addresses(all, zone.near(name)))
    }
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::EndpointRecord;

    use super::*;
    use crate::dns::view::Source;
    use crate::dns::zone::{line_of_reserved, lines_of};

    const APP: &str = "10.0.1.2 db\n10.0.1.3 api\n10.0.1.4 cache";
    const PROXY: &str = "10.0.2.2 db\n10.0.2.3 api.app\n10.0.2.4 edge";

    fn ours(id: &str, links: &[(&str, &str)]) -> Source {
        let links = links
            .iter()
            .map(|(alias, name)| ((*alias).into(), (*name).into()));
        Source {
            links: links.collect(),
            names: Origin::Cluster(NetworkId::new(id).unwrap()),
        }
    }

    fn engine(links: &[(&str, &str)]) -> Source {
        Source {
            names: Origin::Engine(["DB", "DB.own", "local"].map(String::from).into()),
            ..ours("own", links)
        }
    }

    /// Returns what each name means to a container in the networks `app` and `z.proxy`.
    fn find<const N: usize>(networks: Vec<Source>, names: [&str; N]) -> [String; N] {
        let ids = ["app", "proxy"].map(|id| NetworkId::new(id).unwrap());
        let zones = [Zone::parse("App", APP), Zone::parse("z.proxy", PROXY)];
        let zones: Vec<_> = ids.iter().zip(&zones).collect();
        let view = View {
            networks,
            ..View::default()
        }
        .into_lowercase();
        let networks = Networks::new(&view, &zones);
        names.map(|name| match networks.find(name) {
            Some(Found::Addresses(addresses, _)) => addresses[0].to_string(),
            Some(Found::Engine) => "engine".to_owned(),
            None => "none".to_owned(),
        })
    }

    #[test]
    fn names_of_other_projects_come_last() {
        let shop = "10.0.1.2 db db@shop\n10.0.1.3 db cache local db@blog cache@blog local@blog";
        let id = NetworkId::new("app").unwrap();
        let zone = Zone::parse("app", shop);
        let networks = vec![ours("app", &[]), engine(&[])];
        let view = View {
            networks,
            ..View::default()
        }
        .into_lowercase();
        let find = |words: &str, name: &str| {
            let projects = Projects::parse(words);
            match Networks::new(&view, &[(&id, &zone)])
                .within(&projects)
                .find(name)
            {
                Some(Found::Addresses(addresses, _)) => format!("{addresses:?}"),
                found => format!("{found:?}"),
            }
        };
        assert_eq!(find("", "db"), "[10.0.1.2, 10.0.1.3]", "an open network");
        assert_eq!(find("app@shop", "db"), "[10.0.1.2]");
        assert_eq!(find("app@shop", "db.app"), "[10.0.1.2]");
        assert_eq!(find("app@shop", "local"), "Some(Engine)");
        assert_eq!(find("app@shop", "cache"), "[10.0.1.3]");
        assert_eq!(find("app@", "db"), "Some(Engine)", "it has no project");
        assert_eq!(find("app@?", "cache"), "None", "it is not known yet");
    }

    #[test]
    fn service_comes_after_the_own_project_and_before_others() {
        let record = |number: u8, project: &str, service: &str| EndpointRecord {
            name: format!("{project}{number}"),
            service_name: service.to_owned(),
            service_id: service.to_owned(),
            virtual_ip: None,
            endpoint_ip: [10, 0, 1, number].into(),
            ingress_ports: Vec::new(),
            aliases: Vec::new(),
            task_aliases: vec!["db".to_owned(), format!("networkdb.project@{project}")],
            is_service_disabled: false,
        };
        let id = NetworkId::new("app").unwrap();
        let view = View::default();
        for (vip, expected) in [(None, 3), (Some([10, 0, 1, 99].into()), 99)] {
            let mut member = record(3, "data", "db");
            member.virtual_ip = vip;
            let lines = [record(2, "wiki", ""), member].map(|it| Vec::from_iter(lines_of(&it)));
            let zone = Zone::parse("app", &lines.concat().join("\n"));
            for (client, name, number) in [
                ("app@shop", "db", expected),
                ("app@", "db.app", expected),
                ("app@shop", "tasks.db", 3),
                ("app@wiki", "db", 2),
            ] {
                let projects = Projects::parse(client);
                let networks = Networks::new(&view, &[(&id, &zone)]).within(&projects);
                let address = [IpAddr::from([10, 0, 1, number])];
                let expected = Some(Found::Addresses(&address, &[]));
                assert_eq!(networks.find(name), expected, "{client} {name}");
            }
        }
    }

    #[test]
    fn name_of_data_is_not_forwarded_and_stays_in_its_project() {
        let reserved = ["db", "mail", "cache@wiki"].map(|it| line_of_reserved(it).unwrap());
        let running = "10.0.1.2 db cache\n10.0.1.3 db@wiki";
        let zone = Zone::parse("app", &format!("{running}\n{}", reserved.join("\n")));
        let id = NetworkId::new("app").unwrap();
        for (project, name, expected) in [
            (None, "db", Some("[10.0.1.2]")),
            (Some("shop"), "db", Some("[10.0.1.2]")),
            (Some("wiki"), "db", Some("[10.0.1.3]")),
            (Some("wiki"), "cache", Some("[]")),
            (None, "mail.app", Some("[]")),
            (None, "other", None),
        ] {
            let view = View {
                project: project.map(str::to_owned),
                ..View::default()
            };
            let found = Networks::new(&view, &[(&id, &zone)]).find(name);
            let found = found.map(|it| match it {
                Found::Addresses(addresses, _) => format!("{addresses:?}"),
                Found::Engine => "engine".to_owned(),
            });
            assert_eq!(found.as_deref(), expected, "{project:?} {name}");
        }
    }

    #[test]
    fn first_network_with_the_name_answers() {
        let app = || ours("app", &[]);
        let proxy = || ours("proxy", &[]);
        assert_eq!(find(vec![], ["db", "edge"]), ["10.0.1.2", "10.0.2.4"]);
        assert_eq!(find(vec![proxy(), app()], ["db"]), ["10.0.2.2"]);
        assert_eq!(
            find(vec![app(), engine(&[])], ["db", "local"]),
            ["10.0.1.2", "engine"]
        );
        let found = find(vec![engine(&[]), app()], ["db", "db.own", "db.app", "api"]);
        assert_eq!(found, ["engine", "engine", "10.0.1.2", "10.0.1.3"]);
    }

    #[test]
    fn view_may_lag_behind_the_networks() {
        let view = vec![ours("left", &[("db", "api")]), ours("proxy", &[])];
        assert_eq!(find(view, ["db", "api"]), ["10.0.2.2", "10.0.1.3"]);
    }

    #[test]
    fn whole_name_comes_before_a_name_with_its_network() {
        let found = find(vec![], ["api.app", "api.app.z.proxy", "db.z.proxy"]);
        assert_eq!(found, ["10.0.2.3", "10.0.2.3", "10.0.2.2"]);
        for name in [
            "edge.app",
            "db.proxy",
            "db.app.app",
            "app",
            ".app",
            "dbapp",
            "",
        ] {
            assert_eq!(find(vec![], [name]), ["none"], "{name}");
        }
    }

    #[test]
    fn links_come_before_the_names_of_all_networks() {
        let view = || {
            vec![
                engine(&[]),
                ours("proxy", &[("DB", "Edge"), ("far", "cache")]),
            ]
        };
        let found = find(view(), ["db", "db.z.proxy", "db.app"]);
        assert_eq!(found, ["10.0.2.4", "10.0.2.4", "10.0.1.2"]);
        // The target is in another network.
        assert_eq!(find(view(), ["far"]), ["none"]);
        let view = vec![ours("app", &[]), engine(&[("api", "local")])];
        assert_eq!(find(view, ["api"]), ["engine"]);
    }

    #[test]
    fn link_without_a_target_hides_the_name_in_its_network() {
        let view = vec![ours("app", &[("db", "ended"), ("api", "ended")])];
        assert_eq!(find(view, ["db", "api"]), ["10.0.2.2", "none"]);
    }

    #[test]
    fn internal_domain_needs_a_network_of_the_container() {
        let names = [
            "db.app.internal",
            "db.z.proxy.internal",
            "db.internal",
            "db.other.internal",
            "edge.app.internal",
        ];
        assert_eq!(
            find(Vec::new(), names),
            ["10.0.1.2", "10.0.2.2", "none", "none", "none"]
        );
    }
}
