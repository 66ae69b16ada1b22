//! The state directory that `networkdb up` or `networkdb init` of a release has left.
//!
//! The nodes are bound to loopback, so their calls to the stored members do not leave this machine. Unit tests of `libnetwork` decode
//! the values in `entries.txt` with its private types, and those of `agent` and `daemon` read the other files.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result};
use flate2::read::GzDecoder;
use lab::e2e::agent::Agent;
use lab::e2e::http;
use lab::e2e::process::{SOON, until};
use libnetwork::Controller;
use networkdb::internal::engine::Persistent;
use networkdb::internal::{Node, NodeConfig};
use networkdb::{Keyring, Raw};
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};
use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::facts::{self, Facts};

const ARCHIVE: &str = "state.tar.gz";

/// Routes whose answers follow from the state directory alone.
const ROUTES: [&str; 3] = [
    "/v1/addresses",
    "/v1/definitions/networks",
    "/v1/definitions/services",
];

#[test]
fn agent_has_the_networks_services_and_addresses() -> Result<()> {
    for release in facts::releases(ARCHIVE)? {
        let dir = unpack(&release)?;
        // The second start reads what this version has written.
        for _ in 0..2 {
            let agent = start_agent(dir.path())?;
            let mut facts = Facts::new();
            let node: Value = serde_json::from_str(&agent.get("/v1/node")?)?;
            add_values("/v1/node .id", &node["id"], &mut facts)?;
            for route in ROUTES {
                let is_ready = || Ok(http::get(agent.diagnostic, route)?.status != 503);
                until(route, SOON, is_ready)?;
                let answer: Value = serde_json::from_str(&agent.get(route)?)?;
                add_values(&format!("{route} "), &answer, &mut facts)?;
            }
            facts::compare(&release.join("answers.txt"), &facts)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn node_has_all_entries() -> Result<()> {
    for release in facts::releases(ARCHIVE)? {
        let dir = unpack(&release)?;
        let db = start_node(dir.path()).await?;
        let mut facts = Facts::new();
        for network in db.networks() {
            for table in db.tables(&network) {
                for entry in db.typed_table::<Raw>(&network, &table).iter() {
                    let value = match str::from_utf8(&entry.value) {
                        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
                        Ok(_) | Err(_) => entry.value.escape_ascii().to_string(),
                    };
                    facts.insert(format!("{network}\t{table}\t{}\t{value}", entry.key));
                }
            }
        }
        db.close().await;
        facts::compare(&release.join("entries.txt"), &facts)?;
    }
    Ok(())
}

#[tokio::test]
async fn controller_has_the_endpoints_and_the_networks_of_the_host() -> Result<()> {
    for release in facts::releases(ARCHIVE)? {
        let dir = unpack(&release)?;
        let db = start_node(dir.path()).await?;
        // Without drivers it does not notice that the containers are gone.
        let controller = Controller::new(&db.clone().into(), Vec::new()).await?;
        let mut facts = Facts::new();
        add_values("endpoints", &controller.endpoints(), &mut facts)?;
        add_values("networks", &controller.networks(), &mut facts)?;
        db.close().await;
        facts::compare(&release.join("endpoints.txt"), &facts)?;
    }
    Ok(())
}

#[test]
fn clocks_attachments_and_members_are_read() -> Result<()> {
    for release in facts::releases(ARCHIVE)? {
        let dir = unpack(&release)?;
        let file = Database::open(dir.path().join("state.redb"))?;
        let table = TableDefinition::<&str, &[u8]>::new("state");
        let table = file.begin_read()?.open_table(table)?;
        let stored = table.get("node")?;
        let read: Persistent = serde_json::from_slice(stored.context("no state")?.value())?;
        let mut facts = Facts::new();
        add_values("node", &read, &mut facts)?;
        facts::compare(&release.join("node.txt"), &facts)?;
    }
    Ok(())
}

pub(crate) fn unpack(release: &Path) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let archive = GzDecoder::new(File::open(release.join(ARCHIVE))?);
    tar::Archive::new(archive).unpack(&dir)?;
    Ok(dir)
}

/// Starts an agent with the config file of the release, but on loopback and without a data path.
pub(crate) fn start_agent(dir: &Path) -> Result<Agent> {
    let path = |name: &str| dir.join(name).display().to_string();
    let args = [
        ["--config", &path("agent.json")],
        ["--state-dir", &path("")],
        ["--key-file", &path("gossip.key")],
        ["--data-path", "off"],
    ];
    Agent::start_unnamed("", args.as_flattened())
}

pub(crate) async fn start_node(dir: &Path) -> Result<Node> {
    let keys = fs::read_to_string(dir.join("gossip.key"))?;
    let config = NodeConfig {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        keyring: Some(Keyring::parse(&keys)?),
        state_dir: Some(dir.to_owned()),
        ..NodeConfig::default()
    };
    Ok(Node::start(config).await?)
}

pub(crate) fn add_values(path: &str, value: &impl Serialize, facts: &mut Facts) -> Result<()> {
    let leaves = facts::leaves(path, &serde_json::to_value(value)?).into_iter();
    facts.extend(leaves.map(|(path, value)| format!("{path} = {value}")));
    Ok(())
}
