//! Networks and addresses of containers: time until a host has them, and cost of their records.
//!
//! Only the measured host has a state directory, because hosts do not share a disk. Its times include the syncs.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use libnetwork::fault::Registry;
use libnetwork::model::addresses::Block;
use libnetwork::model::ipam::leases::Lease;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::leases::Addresses;
use libnetwork::store::{CLUSTER, Definitions, Run};
use libnetwork::{Name, NetworkDefinition, Subnets};
use networkdb::internal::{Node, NodeConfig};
use networkdb::{Key, NetworkId, Raw, TableName, TableOptions};
use overlay_sync::Vni;
use tokio::time::sleep;

use super::cluster::{self, Cluster, received_bytes, wait_until};
use super::figure::{Report, Unit};
use super::load::resident_bytes;
use super::propagate;
use super::rows::Mode;
use lab::e2e::process::now;

/// Time limit for each step.
const LIMIT: Duration = Duration::from_secs(60);
/// Pause between two measurements, in which the broadcasts of the first end.
const PAUSE: Duration = Duration::from_millis(100);
/// Leases in each network.
const LEASES: u32 = 20;
/// Addresses of a leased block.
const BLOCK: u32 = 32;
/// Unit in which the size of files is counted.
const SECTOR_BYTES: u64 = 512;

/// A node that manages networks and addresses.
#[derive(Debug)]
struct Host {
    node: Node,
    definitions: Definitions,
    addresses: Addresses,
}

/// Time until a host has a network, a block of it, and then an address of that block.
#[derive(Debug)]
struct Times {
    network: Duration,
    block: Duration,
    address: Duration,
}

impl Host {
    async fn start(node: &Node) -> Result<Self> {
        let host = Self {
            definitions: Definitions::open(node).await?,
            addresses: Addresses::start(node, Registry::default()).await?,
            node: node.clone(),
        };
        tokio::spawn(host.definitions.clone().maintain());
        Ok(host)
    }

    /// Creates a network, and gives two addresses to containers.
    async fn use_network(&self, name: &str) -> Result<Times> {
        let new = NetworkDraft::new(Name::try_from(name.to_owned())?, None, None);
        sleep(PAUSE).await;
        let start = now();
        let store = &self.definitions.network_store;
        let network = store.create(&new, Run::Real).await?.definition;
        let created = start.elapsed();
        let (id, subnets) = (network.id(), network.subnets);
        let mut times = Vec::new();
        for endpoint in ["first", "second"] {
            sleep(PAUSE).await;
            let (start, endpoint) = (now(), Key::new(endpoint)?);
            let assigned = self.addresses.assign(&id, subnets, &endpoint, None, None);
            assigned.await?;
            times.push(start.elapsed());
        }
        Ok(Times {
            network: created,
            block: times[0],
            address: times[1],
        })
    }
}

/// Measures one of many hosts.
pub(super) fn define(mode: Mode, report: Report) -> Result<()> {
    let (nodes, samples) = (mode.pick(3, 100, 100), mode.pick(1, 20, 100));
    let (runtime, dir) = (cluster::runtime()?, tempfile::tempdir()?);
    let (cluster, hosts) = runtime.block_on(start_all(nodes, dir.path()))?;
    let keys = propagate::spread(&runtime, &cluster, samples)?;
    let mut all = Vec::new();
    for number in 0..=samples {
        let name = format!("net-{number}");
        let times = runtime.block_on(hosts[nodes - 1].use_network(&name))?;
        // The first one creates the tables.
        if number > 0 {
            all.push(times);
        }
    }
    let mut sorted = keys.clone();
    sorted.sort_unstable();
    let key = sorted[sorted.len() / 2].as_secs_f64();
    report.times(format!("N={nodes}: one key to all"), &keys);
    for (what, time) in [
        (
            "network created",
            (|times| times.network) as fn(&Times) -> _,
        ),
        ("address of a new block", |times| times.block),
        ("address of an own block", |times| times.address),
    ] {
        let times: Vec<Duration> = all.iter().map(time).collect();
        let relative: Vec<f64> = times.iter().map(|time| time.as_secs_f64() / key).collect();
        report.times(format!("N={nodes}: {what}"), &times);
        let what = format!("N={nodes}: {what}, relative to one key");
        report.add(what, Unit::Number, &relative);
    }
    runtime.shutdown_timeout(Duration::from_secs(5));
    Ok(())
}

/// Starts hosts. The last one has a state directory.
async fn start_all(count: usize, dir: &Path) -> Result<(Cluster, Vec<Host>)> {
    let mut cluster = Cluster::start(count - 1, &cluster::sealed()).await?;
    let last = start_with(dir, &cluster.nodes[0]).await?;
    last.join_network(&cluster.network).await?;
    cluster.nodes.push(last);
    let mut hosts = Vec::new();
    for node in &cluster.nodes {
        hosts.push(Host::start(node).await?);
    }
    let network = NetworkId::new(CLUSTER)?;
    let is_known = || {
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| node.peers(&network).len() == count)
    };
    wait_until("all nodes to know all hosts", LIMIT, is_known).await?;
    Ok((cluster, hosts))
}

/// Starts a node with a state directory, and joins it to another one.
async fn start_with(dir: &Path, seed: &Node) -> Result<Node> {
    let config = NodeConfig {
        state_dir: Some(dir.into()),
        ..cluster::sealed()
    };
    let node = Node::start(config).await?;
    node.join(&[seed.gossip_addr().to_string()]).await?;
    Ok(node)
}

/// Figures of a node that joins.
#[derive(Debug)]
struct Joined {
    /// Time from its start until it has created a network.
    ready: Duration,
    /// Time until it has all records.
    complete: Duration,
    /// Received bytes.
    received: u64,
    /// Size of its state directory.
    on_disk: u64,
    times: Times,
}

/// Measures a new node that learns the networks, services and leases of a large cluster.
pub(super) fn ready(mode: Mode, report: Report) -> Result<()> {
    let networks = mode.pick(10, 1_000, 1_000);
    let runtime = cluster::runtime()?;
    let (memory, joined) = runtime.block_on(async {
        let node = Node::start(cluster::sealed()).await?;
        let host = Host::start(&node).await?;
        host.use_network("first").await?;
        let before = resident_bytes()?;
        fill(&node, networks).await?;
        let memory = resident_bytes()?.saturating_sub(before);
        let mut joined = Vec::new();
        for number in 0..mode.pick(1, 3, 7) {
            joined.push(join(&host, &format!("new-{number}")).await?);
        }
        anyhow::Ok((memory, joined))
    })?;
    runtime.shutdown_timeout(Duration::from_secs(5));
    let records = f64::from(networks * (LEASES + 2));
    let what = |what| format!("{networks} networks: {what}");
    let times = |time: fn(&Joined) -> Duration| joined.iter().map(time).collect::<Vec<_>>();
    let bytes = |bytes: fn(&Joined) -> u64| {
        let bytes = joined.iter().map(bytes);
        bytes.map(|it| it as f64 / records).collect::<Vec<_>>()
    };
    report.times(what("new node has all records"), &times(|it| it.complete));
    report.times(what("new node has created another"), &times(|it| it.ready));
    report.times(what("another created"), &times(|it| it.times.network));
    let new_block = times(|it| it.times.block);
    report.times(what("address of a new block"), &new_block);
    let own_block = times(|it| it.times.address);
    report.times(what("address of an own block"), &own_block);
    let memory = memory as f64 / records;
    report.add(what("memory per record"), Unit::Bytes, &[memory]);
    let (received, on_disk) = (bytes(|it| it.received), bytes(|it| it.on_disk));
    report.add(what("received per record"), Unit::Bytes, &received);
    report.add(what("on disk per record"), Unit::Bytes, &on_disk);
    Ok(())
}

/// Writes networks with one service and some leases each.
async fn fill(node: &Node, networks: u32) -> Result<()> {
    let (cluster, options) = (NetworkId::new(CLUSTER)?, TableOptions::default().stored());
    let table = |name, options| {
        let name = TableName::with_options(name, options)?;
        anyhow::Ok(node.typed_table::<Raw>(&cluster, &name))
    };
    let definitions = table("networks", options.cluster_owned())?;
    let services = table("services", options.cluster_owned())?;
    let leases = table("leases", options)?;
    for number in 0..networks {
        // Every fourth one, because hosts choose them at random.
        let subnet = format!("10.{}.{}.0/20", number / 4, number % 4 * 64);
        let network = NetworkDefinition::new(
            format!("network-{number}").try_into()?,
            Vni::new(5_000 + number).context("a valid VNI")?,
            Subnets::try_from(vec![subnet])?,
        );
        let (id, vip) = (network.id(), network.subnets.vips().start);
        let vip = network.subnets.addresses(vip).next();
        let name = format!("service-{number}").try_into()?;
        let mut service = ServiceDefinition::new(id.clone(), name);
        service.vip = vip.map(|vip| vip.addr());
        definitions.put(id.as_str(), &network.encode()).await?;
        services.put(&service.key(), &service.encode()).await?;
        for lease in 1..=LEASES {
            let block = Block::new(lease * BLOCK, BLOCK).context("a valid block")?;
            let key = Lease::key(&id, block, node.id())?;
            leases.put(key.as_str(), &Vec::new()).await?;
        }
    }
    Ok(())
}

async fn join(seed: &Host, name: &str) -> Result<Joined> {
    let (dir, network) = (tempfile::tempdir()?, NetworkId::new(CLUSTER)?);
    let expected = seed.definitions.network_store.known().iter().count();
    let start = now();
    let node = start_with(dir.path(), &seed.node).await?;
    let host = Host::start(&node).await?;
    let complete = start.elapsed();
    let known = host.definitions.network_store.known().iter().count();
    ensure!(known == expected, "{known} networks, not {expected}");
    // The new host has just written a record of its own.
    let is_equal = || node.digest(&network) == seed.node.digest(&network);
    wait_until("equal tables", LIMIT, is_equal).await?;
    let received = received_bytes(&node.stats().await?);
    let times = host.use_network(name).await?;
    let joined = Joined {
        ready: complete + times.network,
        complete,
        received,
        on_disk: size(dir.path())?,
        times,
    };
    node.depart().await;
    let has_left = || seed.node.cluster_peers().len() == 1;
    wait_until("the node to leave", LIMIT, has_left).await?;
    Ok(joined)
}

/// Returns the space that the files in a directory take.
fn size(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for file in fs::read_dir(dir)? {
        bytes += file?.metadata()?.blocks() * SECTOR_BYTES;
    }
    Ok(bytes)
}
