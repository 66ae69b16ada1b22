//! The old and new values that `apply --dry-run` prints.

use std::collections::BTreeSet;

use agent::api::services::{ServiceChange, ServiceDetails};
use libnetwork::services::{PortRule, Selection, ports_text};
use overlay_sync::record::PortConfig;

use super::plan::{Present, Step};

/// The name of a setting, with its old and its new value.
type Change = (String, String, String);

/// Returns a line for each setting that a step changes. What it creates has no old values.
pub(super) fn lines(step: &Step, present: &Present) -> Vec<String> {
    let changes = match step {
        Step::CreateNetwork(_)
        | Step::CreateService(_)
        | Step::AddToSwarm(_)
        | Step::ReleasePorts(..) => None,
        Step::Encrypt(_) => Some(vec![change("encrypted", [false], [true])]),
        Step::UpdateNetwork(name, new) => present.network(name).map(|old| {
            let old = &old.definition;
            let labels = BTreeSet::from_iter(old.labels.keys().chain(new.labels.keys()));
            let labels = labels.into_iter().map(|it| {
                change(
                    &format!("label {it}"),
                    old.labels.get(it),
                    new.labels.get(it),
                )
            });
            [change("mtu", old.mtu, new.mtu)]
                .into_iter()
                .chain(labels)
                .collect()
        }),
        Step::SetFeatures(name, new) => present.network(name).map(|old| {
            vec![
                change("isolated", new.isolated.map(|_| old.isolated), new.isolated),
                change("multicast", Some(old.multicast), new.multicast),
                change("discovery", Some(old.discovery), new.discovery),
                change(
                    "discovery_prefixes",
                    &old.discovery_prefixes,
                    &new.discovery_prefixes,
                ),
            ]
        }),
        Step::UpdateService(network, name, new) => present
            .service(network, name)
            .map(|old| of_service(old, new)),
    };
    let changes = changes
        .into_iter()
        .flatten()
        .filter(|(_, old, new)| old != new);
    changes
        .map(|(name, old, new)| format!("  {name}: {old} -> {new}"))
        .collect()
}

fn of_service(old: &ServiceDetails, new: &ServiceChange) -> Vec<Change> {
    let ports = |plain: &[PortConfig], rules: &[PortRule]| {
        Vec::from_iter(
            plain
                .chunks(1)
                .map(ports_text)
                .chain(rules.iter().map(ToString::to_string)),
        )
    };
    let scheduler =
        Selection::join(new.scheduler, new.near).expect("the plan has split a selection");
    vec![
        change(
            "ports",
            ports(&old.definition.ports, &old.port_rules),
            ports(&new.ports, new.port_rules.as_deref().unwrap_or_default()),
        ),
        change("aliases", &old.definition.aliases, &new.aliases),
        change("check", old.check.clone(), new.check.clone().flatten()),
        change(
            "scheduler",
            [old.selection().unwrap_or_default().name()],
            [scheduler.unwrap_or_default().name()],
        ),
        change("follows labels", [old.from_labels], [false]),
    ]
}

fn change<T: IntoIterator<Item: ToString>>(name: &str, old: T, new: T) -> Change {
    let [old, new] = [old, new].map(|values| {
        let mut texts: Vec<String> = values.into_iter().map(|it| it.to_string()).collect();
        texts.sort();
        if texts.is_empty() {
            "(none)".to_owned()
        } else {
            texts.join(", ")
        }
    });
    (name.to_owned(), old, new)
}
