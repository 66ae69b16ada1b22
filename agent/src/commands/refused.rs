//! `networkdb network refused`: lists the connections that an isolated network refuses, and the labels that would admit them.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use base::quote::one_line;
use daemon::api::cluster::ClusterNetwork;
use daemon::api::networks::NetworkDetails;
use daemon::process::{print_error, print_line};
use daemon::text::names::span;
use diagnostic::Client;
use overlay_sync::model::isolation::{Isolation, REFUSED_TIME, no_label_reason};
use serde_json::json;

use super::cluster;
use super::report::{Refused, print_json, print_table};
use crate::commands::args::{ExposeArgs, OutputFormat};

pub(super) async fn run(client: &Client, args: &ExposeArgs) -> Result<()> {
    let details = daemon::call(client, &NetworkDetails::get(&args.network)).await?;
    let id = details.id.as_str();
    let name = &details.name;
    if details.isolated.is_off() {
        let advice = format!(
            "to see what isolation would refuse, run: networkdb network update {name} --isolated=watch"
        );
        return Err(Refused(format!(
            "network {name} is not isolated, so it refuses nothing; {advice}"
        ))
        .into());
    }
    let cluster = cluster::read(client, false).await?;
    cluster::warn_of_silent(cluster.hosts.iter());
    let network = cluster.networks.iter().find(|it| it.id == id);
    let network = network.context("the network was removed")?;
    let has_containers = |node| {
        cluster
            .containers
            .iter()
            .any(|it| it.node == node && it.network == id)
    };
    let hosts = cluster
        .hosts
        .iter()
        .filter(|it| has_containers(it.node.as_str()));
    let started = hosts
        .filter_map(|it| Some((it.uptime_seconds?, &it.name)))
        .min();
    if let Some((seconds, host)) = started.filter(|it| it.0 < REFUSED_TIME.as_secs()) {
        let host = one_line(host);
        let time = span(seconds);
        print_error(&format!(
            "earlier connections are missing here: the agent on {host} has run for {time}, and lists nothing older"
        ));
    }
    let refused = &network.refused;
    let labels = &network.suggested_labels;
    if args.common.output == OutputFormat::Json {
        return print_json(
            &json!({"isolated": details.isolated, "refused": refused, "suggested_labels": labels}),
        );
    }
    let rows = refused.iter().map(|it| {
        let port = format!("{}/{}", it.port, it.protocol.name());
        [one_line(&it.client), one_line(&it.server), port]
    });
    print_table(["CLIENT", "SERVER", "PORT"], rows);
    print_remedies(network);
    if details.isolated == Isolation::Watch {
        print_error(&format!(
            "network {name} is in watch mode, so it still allows these connections. To refuse these connections, run: networkdb network update {name} --isolated"
        ));
    }
    Ok(())
}

/// Prints the labels that would admit the refused connections.
fn print_remedies(network: &ClusterNetwork) {
    let labels = &network.suggested_labels;
    let mut unlabelled = BTreeSet::from_iter(network.refused.iter().map(|it| &it.server));
    unlabelled.retain(|it| !labels.contains_key(*it));
    if !labels.is_empty() {
        let which = if unlabelled.is_empty() { "all" } else { "some" };
        print_line(&format!(
            "\nThese labels admit {which} of them. Keep only the entries that you want:"
        ));
    }
    for (server, label) in labels {
        print_line(&one_line(&format!("{server}: networkdb.allow={label}")));
    }
    if !labels.is_empty() {
        print_error(
            "To keep a server running, instead deploy the client with the label networkdb.identity=PROJECT/SERVICE, and an identity that the server admits. `networkdb check CLIENT SERVER:PORT` names one",
        );
    }
    for server in unlabelled {
        print_error(&one_line(&format!("{server}: {}", no_label_reason(server))));
    }
}
