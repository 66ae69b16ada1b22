//! The fallback demo, which shows only the database: several nodes in one process, each with its own sockets.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use daemon::process::log::Log;
use daemon::process::print_line;
use daemon::process::signals::Signals;
use daemon::routes::server;
use daemon::routes::server::ServerSettings;
use daemon::settings::args::{LogFormat, LogLevel};
use daemon::state::keys::fresh_key;
use diagnostic::{Running, Server};
use networkdb::internal::{Node, NodeConfig};
use networkdb::{Keyring, NetworkId, NodeName, Raw, Table, TableName};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{curl_line, first_port, now, own_path};
use crate::commands::args::DemoArgs;

/// Longest time to wait until all nodes know each other before the first writes.
const READY_WAIT: Duration = Duration::from_secs(5);

/// Time limit for leaving the cluster.
const LEAVE_WAIT: Duration = Duration::from_millis(1_500);

/// Interval between comparisons until all nodes have the first entries.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval between later comparisons.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The running nodes with their network and table.
#[derive(Debug)]
struct Demo {
    nodes: Vec<Node>,
    addrs: Vec<SocketAddr>,
    network: NetworkId,
    table: TableName,
}

/// Runs the nodes until Ctrl-C or SIGTERM.
pub(super) async fn run(args: &DemoArgs) -> Result<()> {
    Log::start(LogLevel::Warn, LogFormat::Text);
    let servers = bind_servers(args).await?;
    let mut signals = Signals::listen()?;
    let (demo, running) = start(servers).await?;
    let shown = tokio::select! {
        result = demo.show() => result,
        // SIGHUP ends the demo too, because it means that the terminal was closed.
        _ = signals.next() => Ok(()),
    };
    print_line("\nleaving");
    tokio::select! {
        () = demo.leave(running) => {}
        _ = signals.next() => {}
    }
    shown
}

/// Binds all diagnostic ports before any node starts.
async fn bind_servers(args: &DemoArgs) -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    let first = first_port(args, args.nodes);
    for index in 0..args.nodes {
        let port = match first {
            0 => 0,
            first => first.checked_add(index).with_context(|| {
                let nodes = args.nodes;
                format!("--network-diagnostic-port {first} leaves too few ports for {nodes} nodes")
            })?,
        };
        servers.push(
            ServerSettings::local((Ipv4Addr::LOCALHOST, port).into())
                .bind()
                .await?,
        );
    }
    Ok(servers)
}

/// Starts a node for each server. All nodes share a new gossip key.
async fn start(servers: Vec<Server>) -> Result<(Demo, Vec<Running>)> {
    let keyring = Keyring::new(fresh_key()?);
    let mut demo = Demo {
        nodes: Vec::new(),
        addrs: servers.iter().map(Server::local_addr).collect(),
        network: NetworkId::new("demo")?,
        table: TableName::new("greetings")?,
    };
    let mut running = Vec::new();
    for (index, server) in (1..).zip(servers) {
        let config = NodeConfig {
            node_id: Some(NodeName::new(format!("node{index}"))?),
            bind: (Ipv4Addr::LOCALHOST, 0).into(),
            keyring: Some(keyring.clone()),
            ..NodeConfig::default()
        };
        let node = Node::start(config).await.context("gossip")?;
        print_line(&format!("gossip listening on {}", node.gossip_addr()));
        running.push(server::serve(server, &node));
        demo.nodes.push(node);
    }
    Ok((demo, running))
}

impl Demo {
    /// Joins the nodes, writes an entry on each of them, then reports their state until cancelled.
    async fn show(&self) -> Result<()> {
        for (node, earlier) in self.nodes.iter().skip(1).zip(&self.nodes) {
            node.join(&[earlier.gossip_addr().to_string()]).await?;
        }
        for node in &self.nodes {
            node.join_network(&self.network).await?;
        }
        // Continue after the timeout. Late nodes still receive the entries, and only increase the reported time.
        drop(timeout(READY_WAIT, self.wait_for_peers()).await);
        self.print_examples();
        let start = now();
        for node in &self.nodes {
            let key = node.id().as_str();
            let value = format!("hello from {key}").into_bytes();
            self.table_of(node).create(key, &value).await?;
        }
        let count = self.nodes.len();
        while !(self.is_equal() && self.table_of(&self.nodes[0]).len() >= count) {
            tokio::time::sleep(FIRST_POLL_INTERVAL).await;
        }
        let elapsed = start.elapsed();
        print_line(&format!(
            "{count} entries, one written on each node, reached all nodes within {elapsed:.1?}"
        ));
        self.watch().await
    }

    /// Waits until every node knows that all others are attached.
    async fn wait_for_peers(&self) {
        let count = self.nodes.len();
        let knows = |node: &Node| node.peers(&self.network).len() == count;
        while !self.nodes.iter().all(knows) {
            tokio::time::sleep(FIRST_POLL_INTERVAL).await;
        }
    }

    /// Prints example commands that read and change the tables.
    fn print_examples(&self) {
        let first = self.addrs[0];
        let second = *self.addrs.get(1).unwrap_or(&first);
        print_line(&format!(
            "\n{} nodes on network \"demo\", gossip encrypted with a random key. Try in another terminal:",
            self.nodes.len()
        ));
        for (command, agent) in [
            ("put demo greetings you hi", first),
            ("get demo greetings you", second),
            ("ls demo greetings", second),
            ("rm demo greetings you", second),
            ("watch demo", second),
        ] {
            print_line(&format!("  {} table {command} --agent {agent}", own_path()));
        }
        print_line(&format!("  {} status --agent {first}", own_path()));
        print_line(&format!("  {}", curl_line(first, "demo")));
        print_line("Press Ctrl-C to exit.\n");
    }

    /// Prints a status line whenever it changes.
    async fn watch(&self) -> Result<()> {
        let mut shown = String::new();
        loop {
            let line = self.line();
            if line != shown {
                show_line(&line);
                shown = line;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the status line with the counts of each node.
    fn line(&self) -> String {
        let counts = |count: &dyn Fn(&Node) -> usize| {
            let counts: Vec<_> = self
                .nodes
                .iter()
                .map(|node| count(node).to_string())
                .collect();
            counts.join(" ")
        };
        let members = counts(&|node| node.cluster_peers().len());
        let entries = counts(&|node| self.entries(node).len());
        let verdict = if self.is_equal() {
            "all equal"
        } else {
            "not equal yet"
        };
        format!("members {members}, entries {entries}: {verdict}")
    }

    /// Compares the tables of all nodes.
    fn is_equal(&self) -> bool {
        let first = self.entries(&self.nodes[0]);
        self.nodes.iter().all(|node| self.entries(node) == first)
    }

    fn table_of(&self, node: &Node) -> Table<Raw> {
        node.typed_table(&self.network, &self.table)
    }

    /// Returns the keys and values of the table on a node.
    fn entries(&self, node: &Node) -> BTreeMap<String, Vec<u8>> {
        let mut entries = BTreeMap::new();
        if let Some(tables) = node.store().network(&self.network) {
            tables.merged(&self.table).walk(|_, record| {
                if let Some(value) = record.value() {
                    entries.insert(record.key().to_owned(), value.to_vec());
                }
            });
        }
        entries
    }

    /// Makes all nodes leave the cluster concurrently.
    async fn leave(self, running: Vec<Running>) {
        let mut leaving = JoinSet::new();
        for node in self.nodes {
            leaving.spawn(async move { node.close().await });
        }
        for server in running {
            leaving.spawn(server.stop());
        }
        // After the timeout, the process exits anyway.
        drop(timeout(LEAVE_WAIT, leaving.join_all()).await);
    }
}

/// Replaces the last line of a terminal. If stdout is not a terminal, prints a new line.
fn show_line(line: &str) {
    let mut stdout = std::io::stdout();
    if stdout.is_terminal() {
        // Ignore the error of a closed terminal.
        drop(write!(stdout, "\r\x1b[2K{line}").and_then(|()| stdout.flush()));
    } else {
        print_line(line);
    }
}
