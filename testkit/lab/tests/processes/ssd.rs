//! `ssd NETWORK gossip-consistency` with real nodes: equal ones, a stopped one, and one with different entries.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use diagnostic::Server;
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, Signal, ssd_binary, until};
use networkdb::internal::engine::{Write, WriteAction};
use networkdb::internal::{Config, Node, NodeConfig};
use networkdb::{Key, NetworkId, NodeName, TableName};
use serde_json::Value;

/// The network, and the table that is hashed.
const TABLE: (&str, &str) = ("ov2", "endpoint_table");

/// Limit on attempts until the nodes differ.
const ROUNDS: usize = 100;

fn ssd(binary: &Path, agent: SocketAddr, args: &[&str]) -> Result<Output> {
    let mut command = Command::new(binary);
    command.arg("--agent").arg(agent.to_string()).args(args);
    command.output().context("run ssd")
}

/// Compares the nodes through `agent`; returns the output lines and the exit code.
fn compare(binary: &Path, agent: SocketAddr) -> Result<(Vec<String>, Option<i32>)> {
    let output = ssd(binary, agent, &[TABLE.0, "gossip-consistency"])?;
    let lines = String::from_utf8(output.stdout)?;
    let lines = lines.lines().map(str::to_owned).collect();
    Ok((lines, output.status.code()))
}

#[test]
fn equal_nodes_have_equal_hashes() -> Result<()> {
    let binary = ssd_binary()?;
    // With this preset, a stopped node is still a member when `ssd` queries it.
    let agents = Agent::start_chain(3, &["--network", TABLE.0, "--preset", "wan"])?;
    for number in 0..20 {
        let of = &agents[number % 3];
        of.create(TABLE, &format!("key{number}"), "value")?;
    }
    until("all entries on all nodes", SOON, || {
        let mut tables = agents.iter().map(|agent| agent.table(TABLE));
        tables.try_fold(true, |all, table| Ok(all && table?.len() == 20))
    })?;
    let mut seen = Vec::new();
    for agent in &agents {
        let (lines, code) = compare(&binary, agent.diagnostic)?;
        ensure!(code == Some(0), "{lines:?}");
        seen.push(lines);
    }
    let hash = |line: &str| line.rsplit_once(' ').map(|(_, hash)| hash.to_owned());
    let first = hash(&seen[0][0]).context("a hash")?;
    ensure!(first.len() == 64, "{first}");
    let expected: Vec<String> = ["n1", "n2", "n3"]
        .map(|id| format!("Node id: {id} gossip hash {first}"))
        .join("\n\n")
        .lines()
        .map(str::to_owned)
        .collect();
    ensure!(seen.iter().all(|lines| *lines == expected), "{seen:?}");

    agents[2].process.signal(Signal::STOP)?;
    let (lines, code) = compare(&binary, agents[0].diagnostic)?;
    agents[2].process.signal(Signal::CONT)?;
    // The entries of the stopped node may be hidden by then.
    ensure!(
        lines[0].starts_with("Node id: n1 gossip hash "),
        "{lines:?}"
    );
    ensure!(hash(&lines[0]) == hash(&lines[2]), "{lines:?}");
    let last = lines.last().context("a line for the stopped node")?;
    ensure!(last.starts_with("Node id: n3 did not answer: "), "{last}");
    ensure!(code == Some(3), "{code:?}");
    Ok(())
}

#[test]
fn missing_network_and_data_path_are_reported() -> Result<()> {
    let binary = ssd_binary()?;
    let agent = Agent::start::<&str>("n1", &[])?;
    let output = ssd(&binary, agent.diagnostic, &["ov2", "gossip-consistency"])?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(errors.contains("not attached to network"), "{errors}");
    ensure!(output.status.code() == Some(3));
    let output = ssd(&binary, agent.diagnostic, &["ov2"])?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(errors.contains("the agent has no data path"), "{errors}");
    ensure!(output.status.code() == Some(3));
    Ok(())
}

/// Starts a node with a diagnostic server that pushes hardly any event and sends no digests.
async fn node_without_repair(id: &str) -> Result<(Node, diagnostic::Running)> {
    let hour = Duration::from_secs(3_600);
    let protocol = Config {
        digest_delay: hour,
        digest_period: hour,
        push_queue_max: 1,
        feed_from: usize::MAX,
        ..Config::lan()
    };
    let db = Node::start(NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        node_id: Some(NodeName::new(id)?),
        protocol,
        ..NodeConfig::default()
    });
    let db = db.await?;
    let server = Server::bind(([127, 0, 0, 1], 0).into()).await?;
    let running = server.serve(db.clone());
    Ok((db, running))
}

#[tokio::test(flavor = "multi_thread")]
async fn differing_node_is_reported_with_its_keys() -> Result<()> {
    let binary = tokio::task::spawn_blocking(ssd_binary).await??;
    let (network, table) = (NetworkId::new(TABLE.0)?, TableName::new(TABLE.1)?);
    let mut nodes: Vec<(Node, diagnostic::Running)> = Vec::new();
    for id in ["n1", "n2", "n3"] {
        let (db, server) = node_without_repair(id).await?;
        if let Some((first, _)) = nodes.first() {
            db.join(&[first.gossip_addr().to_string()]).await?;
        }
        nodes.push((db, server));
    }
    for (db, _) in &nodes {
        db.join_network(&network).await?;
    }
    let agent = nodes[1].1.local_addr();
    for round in 0..ROUNDS {
        // Two entries are pushed. The others would need digests, which are off.
        let writes = ["a", "b", "c", "d", "e"].map(|name| Write {
            network: network.clone(),
            table: table.clone(),
            key: Key::new(format!("{name}{round}")).expect("a valid name"),
            action: WriteAction::Create("v".into()),
        });
        let written = nodes[0].0.write_batch(writes.to_vec()).await?;
        ensure!(written.iter().all(Result::is_ok));
        let program = binary.clone();
        let (lines, code) = tokio::task::spawn_blocking(move || compare(&program, agent)).await??;
        ensure!([Some(0), Some(1)].contains(&code), "{code:?}: {lines:?}");
        // Initial syncs may still be running and have made n1 and n2 equal.
        let named = lines
            .iter()
            .position(|line| line.starts_with("Node n1 differs from n2: "));
        let Some(named) = named else {
            continue;
        };
        ensure!(code == Some(1), "{lines:?}");
        let hash = |at: usize| lines[at].rsplit_once(' ').map(|(_, hash)| hash);
        ensure!(hash(0) != hash(2), "{lines:?}");
        let keys = lines[named + 1..].iter();
        let keys: Vec<&String> = keys.take_while(|line| !line.is_empty()).collect();
        ensure!(!keys.is_empty(), "{lines:?}");
        for key in &keys {
            let is_named = key.starts_with("  endpoint_table ");
            let versions = ": here nothing, there n1 time ";
            ensure!(is_named && key.contains(versions), "{key}");
        }
        let args = [TABLE.0, "gossip-consistency", "-json"];
        let output = tokio::task::spawn_blocking(move || ssd(&binary, agent, &args)).await??;
        let json: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(json["nodes"][0]["differs"] == true, "{json}");
        ensure!(json["nodes"][0]["differences"].as_array().map(Vec::len) == Some(keys.len()));
        return Ok(());
    }
    anyhow::bail!("n1 was never reported")
}
