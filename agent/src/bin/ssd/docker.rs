//! Runs the checks for the overlays of Docker's own driver, and prints their results.

use std::fs;

use anyhow::{Context as _, Result, bail};
use base::quote::one_line;
use bollard::Docker;
use daemon::engines::swarm_overlays::nodes::{self, Comparison};
use daemon::engines::swarm_overlays::{self, Overlay, Report};
use serde_json::json;

use crate::args::{Args, Command};
use crate::print::per_container;
use crate::{Verdict, print_line};

/// Default name of the image with `ssd`, as the manual gives it.
const IMAGE: &str = "networkdb-ssd";

/// Docker, with the overlays that the arguments select.
#[derive(Debug)]
pub(crate) struct Selected {
    docker: Docker,
    /// The overlays to check. A network that the arguments name comes first.
    networks: Vec<Overlay>,
}

/// Finds an overlay by name or id, or all of them.
pub(crate) async fn select(network: Option<&str>) -> Result<Selected> {
    let docker = swarm_overlays::connect()?;
    let mut networks = swarm_overlays::list(&docker)
        .await
        .context(swarm_overlays::SOCKET)?;
    if let Some(text) = network {
        let named = networks.iter().find(|it| it.name == text);
        let with_id = || {
            networks
                .iter()
                .find(|it| !text.is_empty() && it.id.starts_with(text))
        };
        let Some(id) = named.or_else(with_id).map(|it| it.id.clone()) else {
            bail!("it has no overlay {text:?}; a worker has one only while its containers use it");
        };
        networks.retain(|it| it.id == id || it.is_ingress);
    } else if networks.is_empty() {
        bail!("it has no overlays");
    }
    Ok(Selected { docker, networks })
}

/// Prints this node's view of a network. This runs in a task of the service that `gossip-consistency` starts on each
/// node.
pub(crate) async fn answer(network: &str, node: &str) -> Result<Verdict> {
    let lines = nodes::own_lines(&swarm_overlays::connect()?, network, node).await?;
    lines.iter().for_each(|line| print_line(&one_line(line)));
    Ok(Verdict::Equal)
}

impl Selected {
    pub(crate) async fn run(&self, args: &Args) -> Result<Verdict> {
        if args.repair {
            bail!(
                "--repair does not change Docker's networks; without it, ssd prints the commands that do"
            );
        }
        let (verdict, lines, mut document) = match args.command {
            Some(Command::GossipConsistency) => {
                let image = self.image(args).await;
                let found = nodes::compare(&self.docker, &self.networks[0], &image).await?;
                let differs = found.nodes.iter().any(|it| !it.differences.is_empty());
                let verdict = verdict(differs, found.nodes.iter().any(|it| it.reason.is_some()));
                (verdict, comparison(&found), json!(found))
            }
            None => {
                let found = swarm_overlays::check(&self.docker, &self.networks).await?;
                let differs = found.iter().any(|it| !it.differences.is_empty());
                let verdict = verdict(differs, found.iter().any(|it| !it.unchecked.is_empty()));
                (
                    verdict,
                    found.iter().flat_map(report).collect(),
                    json!({"networks": found}),
                )
            }
        };
        document["ok"] = json!(verdict == Verdict::Equal);
        document["source"] = json!("docker");
        match args.json {
            true => print_line(&serde_json::to_string_pretty(&document)?),
            false => lines.iter().for_each(|line| print_line(&one_line(line))),
        }
        Ok(verdict)
    }

    /// Returns the image to run on the other nodes: the image that `--image` names, or else the image of this
    /// container.
    async fn image(&self, args: &Args) -> String {
        let own = async {
            // Find the id of this container in its mounts: Docker mounts `/etc/hostname` from a directory that is named
            // after the id.
            let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
            let line = mounts
                .lines()
                .find(|line| line.contains("/hostname /etc/hostname "))?;
            let id = line.split("/hostname ").next()?.rsplit('/').next()?;
            self.docker
                .inspect_container(id, None)
                .await
                .ok()?
                .config?
                .image
        };
        match &args.image {
            Some(image) => image.clone(),
            None => own.await.unwrap_or_else(|| IMAGE.to_owned()),
        }
    }
}

fn verdict(differs: bool, is_incomplete: bool) -> Verdict {
    match (differs, is_incomplete) {
        (true, _) => Verdict::Different,
        (false, true) => Verdict::Unchecked,
        (false, false) => Verdict::Equal,
    }
}

fn report(found: &Report) -> Vec<String> {
    let name = &found.network;
    let mut lines = vec![format!(
        "Verifying LB programming for containers on network {name}"
    )];
    let results = found.services.iter().map(|service| {
        let differs = found
            .differences
            .iter()
            .any(|it| it.service.as_ref() == Some(service));
        match (differs, found.unchecked.is_empty()) {
            (true, _) => format!("Incorrect LB Programming for service {service}"),
            (false, true) => format!("service {service}... OK"),
            (false, false) => format!("service {service}... not fully checked"),
        }
    });
    let results: Vec<String> = results.collect();
    if !found.attached {
        lines.push(format!(
            "Network {name} has no containers on this node. Skipping check"
        ));
    } else if results.is_empty() {
        lines.push(format!("Network {name} has no services. Skipping check"));
    } else {
        let containers = match found.ingress {
            true => vec!["Ingress".to_owned()],
            false => found
                .containers
                .iter()
                .map(|name| format!("/{name}"))
                .collect(),
        };
        lines.extend(per_container(containers, &results));
    }
    for it in &found.differences {
        let subject = it
            .service
            .as_ref()
            .map_or(format!("network {name}"), |it| format!("service {it}"));
        lines.extend([
            format!("bad: {subject}: {}", it.text),
            format!("  repair: {}", it.repair),
        ]);
    }
    lines.extend(
        found
            .unchecked
            .iter()
            .map(|it| format!("not checked: {it}")),
    );
    lines
}

fn comparison(found: &Comparison) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &found.nodes {
        let result = match (&node.hash, &node.reason) {
            (Some(hash), _) => format!("gossip hash {hash}"),
            (None, Some(reason)) => format!("did not answer: {reason}"),
            (None, None) => format!("has no containers on network {}", found.network),
        };
        lines.extend([format!("Node id: {} {result}", node.id), String::new()]);
    }
    for node in found.nodes.iter().filter(|it| !it.differences.is_empty()) {
        lines.push(format!("Node {} ({}) differs:", node.id, node.name));
        lines.extend(node.differences.iter().map(|it| format!("  {it}")));
        let repair = "open UDP and TCP port 7946 between all nodes; if this lasts, run there: systemctl restart docker";
        lines.extend([format!("  repair: {repair}"), String::new()]);
    }
    lines.pop();
    lines
}
