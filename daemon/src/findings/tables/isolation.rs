//! Findings about isolated networks.

use std::collections::{BTreeMap, BTreeSet};

use libnetwork::NetworkDefinition;
use libnetwork::model::networks::Networks;
use overlay_sync::model::isolation::{Access, HOST};
use overlay_sync::model::record::first_key;

use super::records::Records;
use crate::findings::codes;
use crate::findings::judge::RECORDS_MAX;
use crate::findings::tracker::Cause;

/// Finds the networks that an earlier release has left open, and those with a misspelled option.
pub(super) fn of_definitions(networks: &Networks, causes: &mut Vec<Cause>) {
    for network in networks.iter().filter(|it| it.has_ignored_isolation()) {
        let cause = codes::isolation_ignored(&network.name);
        causes.push(Cause::new(format!("{}/isolation", network.id()), cause));
    }
    // `isolate` is an option of Podman's bridges, and is easily confused with our `isolated`.
    for network in networks.iter().filter(|it| it.chosen_isolation().is_none()) {
        let options = &network.options.driver;
        if options.get("isolate").is_some_and(|it| it != "false") {
            let cause = codes::isolation_misspelled(&network.name);
            causes.push(Cause::new(format!("{}/isolate", network.id()), cause));
        }
    }
}

/// Finds the services that mix projects, and the entries of labels that match no container.
pub(super) fn of_records(network: &NetworkDefinition, records: &Records, causes: &mut Vec<Cause>) {
    let name = &network.name;
    // The projects of each service, each with the user who runs it. A container of root replaces that user by `None`.
    let mut projects = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (key, record) in &records.endpoints {
        let access = records.access.get(first_key(key)).map(Access::project);
        if let Some(project) = access.filter(|it| !it.is_empty() && !record.service_name.is_empty())
        {
            let user = records.users.get(key).map(String::as_str);
            let of_service = projects.entry(&record.service_name).or_default();
            let known = of_service.entry(project).or_insert(user);
            *known = user.min(*known);
        }
    }
    for (service, all) in projects.into_iter().filter(|it| it.1.len() > 1) {
        let of_root = all.values().filter(|it| it.is_none()).count();
        let user = all.values().find_map(|it| *it).filter(|_| of_root < 2);
        let listed = Vec::from_iter(all.into_keys()).join(", ");
        let cause = codes::service_in_several_projects(service, name, listed).caused_by(user);
        causes.push(Cause::new(format!("{name}/{service}"), cause));
    }
    let present = BTreeSet::from_iter(records.access.values().flat_map(Access::groups).flatten());
    let unmatched = records.access.values().flat_map(|server| {
        let groups = server.grants().into_iter().map(|(group, _)| group);
        let absent = groups.filter(|it| it != HOST && !present.contains(it) && !server.is_in(it));
        absent.map(|group| (&server.identity, group))
    });
    for (server, group) in BTreeSet::from_iter(unmatched).into_iter().take(RECORDS_MAX) {
        let cause = codes::allow_matches_nothing(server, name, &group);
        causes.push(Cause::new(format!("{name}/{server}/{group}"), cause));
    }
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointMessage, PEER_TABLE, Rootless};
    use prost::Message as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn mixed_projects_are_a_note_unless_root_has_several() {
        let network = json!({"name": "app", "vni": 5_000, "subnets": ["10.0.1.0/24"]});
        let network: NetworkDefinition = serde_json::from_value(network).unwrap();
        let record = EndpointMessage {
            service_name: "web".to_owned(),
            ..EndpointMessage::default()
        };
        let shop = ("shop", None);
        let deploy = ("deploy", Some("deploy"));
        for (containers, expected) in [
            (&[shop, deploy][..], "user-podman"),
            (&[("guest", Some("guest")), deploy], "user-podman"),
            (
                &[shop, ("blog", None), deploy],
                "service-in-several-projects",
            ),
            (
                &[shop, ("deploy", None), deploy],
                "service-in-several-projects",
            ),
        ] {
            let mut records = Records::default();
            for (key, (project, user)) in containers.iter().enumerate() {
                let value = [record.encode_to_vec(), Rootless::field(*user)].concat();
                records.take(ENDPOINT_TABLE, &key.to_string(), &value);
                let access = Access::new(&format!("{project}/web"), None);
                records.take(PEER_TABLE, &key.to_string(), &access.encode_to_vec());
            }
            let mut causes = Vec::new();
            of_records(&network, &records, &mut causes);
            let codes = Vec::from_iter(causes.iter().map(|it| it.coded.code.name()));
            assert_eq!(codes, [expected], "{containers:?}");
        }
    }
}
