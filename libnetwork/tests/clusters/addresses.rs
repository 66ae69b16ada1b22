//! Addresses of containers, services and balancers in defined networks, on clusters in memory.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::tasks;
use libnetwork::NetworkDefinition;
use libnetwork::hosts::list::Hosts;
use libnetwork::model::ipam::pool::UNUSED_TIME;
use libnetwork::model::networks::{NetworkDraft, NetworkOptions};
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::leases::{Addresses, end_leases};
use libnetwork::store::{CLUSTER, Definitions, Run, VipRequest};
use networkdb::internal::{Node, NodeConfig};
use networkdb::test::{Cluster, eventually};
use networkdb::{Key, NetworkId, Raw, Table, TableName, TableOptions};
use overlay_sync::driver::{DataPath, KernelAccess};
use overlay_sync::kernel::Flavour;
use overlay_sync::kernel::memory::MemoryKernel;
use overlay_sync::reconcile::services::Balancing;
use overlay_sync::reconcile::{Settings, Timing};
use overlay_sync::service::source::SourceLease;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Time after which a host that does not answer has failed.
const DETECTION: Duration = Duration::from_secs(6);

/// Time after which all hosts have a write.
const WRITTEN: Duration = Duration::from_secs(1);

/// A running agent. Its calls are about the network `app`.
struct Host {
    db: Node,
    definitions: Definitions,
    addresses: Addresses,
}

impl Host {
    /// Starts an agent that publishes no record, like one with a full disk.
    async fn unknown(db: impl Into<networkdb::Db>) -> Result<Self> {
        let db = db.into().into_node();
        let definitions = Definitions::open(&db).await?.with_version("test");
        let addresses = Addresses::start(&db, definitions.faults.clone()).await?;
        Ok(Self {
            db,
            definitions,
            addresses,
        })
    }

    async fn new(db: impl Into<networkdb::Db>) -> Result<Self> {
        let host = Self::unknown(db).await?;
        tokio::spawn(host.definitions.clone().maintain());
        sleep(WRITTEN).await;
        Ok(host)
    }

    async fn create(&self, subnet: &str, options: &NetworkOptions) -> Result<()> {
        let subnets = vec![subnet.to_owned()].try_into()?;
        let mut new = NetworkDraft::new("app".to_owned().try_into()?, None, Some(subnets));
        new.definition.options = options.clone();
        self.definitions
            .network_store
            .create(&new, Run::Real)
            .await?;
        Ok(())
    }

    async fn app(&self) -> Result<NetworkDefinition> {
        Ok(self.definitions.network_store.get("app").await?)
    }

    /// Starts a container, and returns its address.
    async fn run(&self, endpoint: &str, ip: Option<&str>) -> Result<String> {
        let (app, ip) = (self.app().await?, ip.map(str::parse).transpose()?);
        let (id, key) = (app.id(), Key::new(endpoint)?);
        let assigned = self
            .addresses
            .assign(&id, app.subnets, &key, None, ip)
            .await?;
        Ok(assigned[0].addr().to_string())
    }

    async fn release(&self, endpoint: &str) -> Result<()> {
        let (id, key) = (self.app().await?.id(), Key::new(endpoint)?);
        Ok(self.addresses.release(&id, &key).await?)
    }

    /// Creates a service, and returns its VIP.
    async fn service(&self, name: &str, vip: Option<&str>) -> Result<String> {
        let vip = vip.map(str::parse).transpose()?;
        let vip = vip.map_or(VipRequest::Any, VipRequest::Fixed);
        let new = ServiceDefinition::new(self.app().await?.id(), name.to_owned().try_into()?);
        let created = self.definitions.service_store.create(&new, vip).await?;
        Ok(created.definition.vip.context("a VIP")?.to_string())
    }

    /// Returns the address of the balancer, which uses `current` so far.
    async fn balancer(&self, current: Option<&str>) -> Result<String> {
        let app = self.app().await?;
        let subnet = (app.id(), app.subnets.iter().next().context("a subnet")?);
        let needs = [(subnet.clone(), current.map(str::parse).transpose()?)].into();
        match self.addresses.lease_for_balancer(&needs).await.get(&subnet) {
            Some(SourceLease::Address(ip)) => Ok(ip.to_string()),
            other => anyhow::bail!("{other:?}"),
        }
    }

    /// Returns the hosts without a current record.
    async fn unknown_hosts(&self) -> Result<Vec<String>> {
        let refused = self.definitions.membership.require_fit().await?.err();
        let hosts = refused.into_iter().flat_map(|refused| refused.unknown);
        Ok(hosts.map(|host| host.id.to_string()).collect())
    }
}

/// Starts the hosts `a` and `b`, and creates the network.
async fn pair(seed: u64, subnet: &str, options: &NetworkOptions) -> Result<(Cluster, Host, Host)> {
    let cluster = Cluster::new(seed);
    let a = Host::new(cluster.start_agent("a").await).await?;
    let b = Host::new(cluster.start_agent("b").await).await?;
    a.create(subnet, options).await?;
    Ok((cluster, a, b))
}

async fn plain(seed: u64, subnet: &str) -> Result<(Cluster, Host, Host)> {
    pair(seed, subnet, &NetworkOptions::default()).await
}

#[track_caller]
fn refused(result: Result<String>, reason: &str) {
    match result {
        Ok(address) => panic!("{address} instead of: {reason}"),
        Err(error) => assert!(error.to_string().contains(reason), "{error}"),
    }
}

#[tokio::test(start_paused = true)]
async fn hosts_give_out_the_lowest_addresses_and_leave_the_others_to_fixed_ones() -> Result<()> {
    let (_cluster, a, b) = plain(1, "172.28.0.0/24").await?;
    for number in 2..10 {
        let host = [&a, &b][number % 2];
        let assigned = host.run(&format!("e{number}"), None).await?;
        assert_eq!(assigned, format!("172.28.0.{number}"));
    }
    for ip in ["172.28.0.10", "172.28.0.240", "172.28.0.254"] {
        assert_eq!(b.run(ip, Some(ip)).await?, ip);
        refused(a.run("x", Some(ip)).await, "host b has the address");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn hosts_that_start_containers_at_the_same_time_stay_at_the_start() -> Result<()> {
    let (_cluster, a, b) = plain(2, "172.28.0.0/24").await?;
    let mut used = BTreeSet::new();
    for number in 0..5 {
        let name = format!("e{number}");
        let (one, two) = tokio::join!(a.run(&name, None), b.run(&name, None));
        used.extend([one?.parse::<IpAddr>()?, two?.parse()?]);
    }
    ensure!(
        used.len() == 10 && used.last() < Some(&"172.28.0.13".parse()?),
        "{used:?}"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn range_gateway_and_auxiliary_addresses_are_obeyed() -> Result<()> {
    let mut options = NetworkOptions::default();
    options.ranges.push("172.28.5.0/30".parse()?);
    options.gateways.push("172.28.5.1".parse()?);
    options.reserved.insert("r".into(), "172.28.5.2".parse()?);
    let (_cluster, a, b) = pair(3, "172.28.0.0/16", &options).await?;
    assert_eq!(a.run("x", None).await?, "172.28.5.0");
    assert_eq!(b.run("x", None).await?, "172.28.5.3");
    refused(a.run("y", None).await, "no address of the network is free");
    refused(a.service("web", None).await, "no VIP is free");
    refused(a.run("y", Some("172.28.5.1")).await, "gateway");
    refused(a.run("y", Some("172.28.5.2")).await, "auxiliary");
    b.run("y", Some("172.28.0.1")).await?;
    b.run("z", Some("172.28.255.254")).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn fixed_address_of_the_smallest_subnet_moves_between_hosts_at_once() -> Result<()> {
    let (_cluster, a, b) = plain(4, "172.28.0.0/30").await?;
    for host in [&a, &b, &a] {
        host.run("x", Some("172.28.0.2")).await?;
        host.release("x").await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_container_of_a_host_gets_its_address_back() -> Result<()> {
    for subnet in ["172.28.0.0/29", "172.28.0.0/24", "10.7.0.0/20"] {
        let (cluster, a, b) = plain(5, subnet).await?;
        b.run("lower", None).await?;
        let ip = a.run("first", None).await?;
        b.release("lower").await?;
        a.release("first").await?;
        // All its leases end in the meantime.
        sleep(Duration::from_secs(700)).await;
        assert_ne!(b.run("stranger", None).await?, ip, "{subnet}");
        assert_eq!(a.run("first", None).await?, ip, "{subnet}");
        cluster.crash("b").await;
        a.release("first").await?;
        sleep(WRITTEN).await;
        assert_eq!(a.run("first", None).await?, ip, "{subnet}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn address_that_was_freed_in_the_block_of_another_host_comes_after_its_unused_ones()
-> Result<()> {
    let (_cluster, a, b) = plain(5, "172.28.0.0/28").await?;
    a.run("kept", None).await?;
    // The only block of the subnet is now the reserve of that host.
    sleep(WRITTEN).await;
    let freed = a.run("freed", None).await?;
    a.release("freed").await?;
    for number in 0..11 {
        assert_ne!(b.run(&format!("e{number}"), None).await?, freed);
    }
    assert_eq!(b.run("last", None).await?, freed);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn network_that_is_created_again_gives_out_the_same_addresses() -> Result<()> {
    for subnet in ["172.28.0.0/24", "10.7.0.0/20"] {
        let (_cluster, a, _b) = plain(5, subnet).await?;
        let ip = a.run("old", None).await?;
        a.release("old").await?;
        sleep(WRITTEN).await;
        a.definitions.remove_network("app").await?;
        a.create(subnet, &NetworkOptions::default()).await?;
        assert_eq!(a.run("new", None).await?, ip, "{subnet}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn refusal_advises_removing_a_host_only_if_it_is_down() -> Result<()> {
    let (cluster, a, b) = plain(5, "172.28.0.0/24").await?;
    let ip = b.run("x", None).await?;
    let refusal = async || a.run("y", Some(&ip)).await.unwrap_err().to_string();
    assert_eq!(refusal().await, format!("host b has the address {ip}"));
    cluster.crash("b").await;
    sleep(DETECTION).await;
    ensure!(refusal().await.contains("`networkdb node rm`"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn new_service_decodes_no_untouched_ones() -> Result<()> {
    let (_cluster, a, _b) = plain(5, "10.7.0.0/20").await?;
    let mut counts = Vec::new();
    for numbers in [0..5, 5..55, 55..60] {
        let before = overlay_sync::model::work::decoded();
        for number in numbers {
            a.service(&format!("s{number}"), None).await?;
        }
        sleep(WRITTEN * 2).await;
        counts.push(overlay_sync::model::work::decoded() - before);
    }
    ensure!(counts[2] <= 2 * counts[0], "{counts:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn stopped_container_finds_its_fixed_address_free() -> Result<()> {
    let (_cluster, a, _b) = plain(6, "172.28.0.0/24").await?;
    a.run("dns", Some("172.28.0.254")).await?;
    a.release("dns").await?;
    assert_eq!(a.run("other", None).await?, "172.28.0.2");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_start_containers_with_different_addresses() -> Result<()> {
    let (cluster, a, b) = plain(7, "172.28.0.0/24").await?;
    for host in [&a, &b] {
        host.run("first", None).await?;
    }
    sleep(WRITTEN).await;
    cluster.cut("a", "b");
    let mut used = BTreeSet::new();
    for name in ["undetected", "suspected", "failed"] {
        let both = async { tokio::join!(a.run(name, None), b.run(name, None)) };
        let (one, two) = timeout(Duration::from_secs(2), both).await?;
        ensure!(used.insert(one?) && used.insert(two?), "{used:?}");
        sleep(DETECTION / 2).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn containers_services_and_balancers_do_not_get_each_others_addresses() -> Result<()> {
    let (_cluster, a, b) = plain(8, "172.28.0.0/29").await?;
    let container = a.run("x", None).await?;
    let vip = b.service("web", None).await?;
    let balancer = a.balancer(Some(&vip)).await?;
    assert_eq!(
        [&container, &vip, &balancer],
        ["172.28.0.2", "172.28.0.6", "172.28.0.5"]
    );
    assert_eq!(a.addresses.endpoints().len(), 1);
    refused(a.run("y", Some(&vip)).await, "service web has the VIP");
    for ip in [&container, &balancer] {
        refused(b.run("y", Some(ip)).await, "host a has the address");
        refused(b.service("db", Some(ip)).await, "host a has the address");
    }
    assert_eq!(b.balancer(Some("172.28.0.4")).await?, "172.28.0.4");
    let last = "172.28.0.3";
    let (one, two) = tokio::join!(a.run("y", Some(last)), b.service("db", Some(last)));
    ensure!(one.is_ok() != two.is_ok(), "{one:?} {two:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn service_does_not_get_the_address_of_a_stopped_container_in_a_block() -> Result<()> {
    let (cluster, a, b) = plain(9, "10.7.0.0/20").await?;
    let ip = a.run("x", None).await?;
    refused(b.service("web", Some(&ip)).await, "host a has the address");
    cluster.crash("a").await;
    for _ in ["undetected", "failed"] {
        refused(b.service("web", Some(&ip)).await, "host a has the address");
        sleep(DETECTION).await;
    }
    ensure!(b.definitions.service_store.all().await?.is_empty());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn service_that_got_the_address_of_a_container_during_a_partition_moves() -> Result<()> {
    let (cluster, a, b) = plain(10, "172.28.0.0/24").await?;
    cluster.cut("a", "b");
    sleep(DETECTION).await;
    let vip = a.service("web", None).await?;
    b.run("x", Some(&vip)).await?;
    cluster.heal("a", "b");
    sleep(DETECTION * 5).await;
    assert_ne!(a.service("web", None).await?, vip);
    assert_eq!(b.run("x", None).await?, vip);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn host_without_a_record_keeps_no_address_from_being_used() -> Result<()> {
    let (cluster, a, _b) = plain(11, "172.28.0.0/27").await?;
    let _new = Host::unknown(cluster.start_agent("new").await).await?;
    assert_eq!(a.unknown_hosts().await?, ["new"]);
    assert_eq!(a.run("x", Some("172.28.0.30")).await?, "172.28.0.30");
    assert_eq!(a.service("web", Some("172.28.0.7")).await?, "172.28.0.7");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_isolation_waits_for_a_host_without_a_record() -> Result<()> {
    let (cluster, a, _b) = plain(11, "172.28.0.0/24").await?;
    let new = Host::unknown(cluster.start_agent("new").await).await?;
    let update = async |option| {
        let edit = |network: &mut NetworkDefinition, _: &Hosts| {
            assert_eq!(network.options.read_feature(option, "true"), Ok(true));
            Ok(())
        };
        a.definitions
            .network_store
            .update("app", edit, Run::Dry)
            .await
    };
    assert_eq!(a.unknown_hosts().await?, ["new"]);
    update("multicast").await?;
    update("discovery").await?;
    let refusal = update("isolated")
        .await
        .err()
        .context("a refusal")?
        .to_string();
    ensure!(
        refusal.contains("the version of new at ") && !refusal.contains("upgrade"),
        "{refusal}"
    );
    tokio::spawn(new.definitions.clone().maintain());
    update("isolated").await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn failed_host_counts_with_its_version_until_it_is_removed() -> Result<()> {
    let (cluster, a, b) = plain(12, "172.28.0.0/24").await?;
    let new = Host::unknown(cluster.start_agent("new").await).await?;
    new.run("x", None).await?;
    // A program that uses only the database is no host.
    let _database = cluster.start_agent("database").await;
    // Only then does a host without a record have a profile.
    sleep(WRITTEN + Duration::from_secs(20)).await;
    for name in ["b", "new"] {
        cluster.crash(name).await;
    }
    sleep(DETECTION).await;
    assert_eq!(a.unknown_hosts().await?, ["new"]);
    let a = Host::new(cluster.restart("a").await).await?;
    let hosts = a.definitions.hosts().await?;
    let versions = hosts
        .iter()
        .map(|it| (it.id.as_str(), &*it.version, it.is_up));
    let expected = [
        ("a", "test", true),
        ("b", "test", false),
        ("new", "unknown", false),
    ];
    assert_eq!(versions.collect::<Vec<_>>(), expected);
    for host in [&new, &b] {
        a.db.remove_failed(host.db.id().name(), false).await?;
        end_leases(&a.db, host.db.id().name()).await?;
    }
    assert_eq!(a.definitions.hosts().await?.iter().count(), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn record_counts_after_a_restart_or_a_partition_only_if_it_is_renewed() -> Result<()> {
    let (cluster, a, _b) = plain(13, "172.28.0.0/24").await?;
    let b = Host::new(cluster.restart("b").await).await?;
    cluster.cut("a", "b");
    sleep(DETECTION).await;
    cluster.heal("a", "b");
    eventually(|| a.db.cluster_peers().len() == 2).await;
    ensure!(a.unknown_hosts().await?.is_empty());
    b.run("x", None).await?;

    let _b = Host::unknown(cluster.restart("b").await).await?;
    assert_eq!(a.unknown_hosts().await?, ["b"]);
    // After its own restart, a host does not know the epoch of a stopped one.
    sleep(Duration::from_secs(30)).await;
    cluster.crash("b").await;
    let a = Host::new(cluster.restart("a").await).await?;
    assert_eq!(a.unknown_hosts().await?, ["b"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn host_that_has_lost_its_state_takes_its_addresses_again() -> Result<()> {
    for subnet in ["172.28.0.0/24", "10.7.0.0/20"] {
        for loss in ["old backup", "new key", "new key and name"] {
            let (cluster, a, b) = plain(14, subnet).await?;
            let backup = cluster.disk("b");
            let ips = [b.run("x", None).await?, b.run("y", None).await?];
            sleep(WRITTEN).await;
            cluster.crash("b").await;
            let config = NodeConfig {
                node_id: Some("c".parse()?),
                join: vec![cluster.addr("a").to_string()],
                ..NodeConfig::default()
            };
            let b = match loss {
                "old backup" => Host::new(cluster.restore("b", backup).await).await?,
                "new key" => Host::new(cluster.start_agent("b").await).await?,
                _ => Host::new(cluster.start_node("b", config).await?).await?,
            };
            for ip in &ips {
                let taken = timeout(DETECTION, b.run(ip, Some(ip))).await;
                taken.context(loss)?.context(loss)?;
                refused(a.run("z", Some(ip)).await, "has the address");
            }
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn restored_backup_defines_a_removed_network_again_only_if_the_host_stays() -> Result<()> {
    for stays in [false, true] {
        let (cluster, a, b) = plain(15, "172.28.0.0/24").await?;
        let app = b.app().await?;
        b.definitions.network_store.join(&app).await?;
        sleep(WRITTEN).await;
        let backup = cluster.disk("b");
        b.db.leave_network(&app.id()).await?;
        sleep(WRITTEN).await;
        a.definitions.remove_network("app").await?;
        let b = Host::new(cluster.restore("b", backup).await).await?;
        sleep(Duration::from_secs(14)).await;
        if !stays {
            b.db.leave_network(&app.id()).await?;
        }
        sleep(Duration::from_secs(15)).await;
        assert_eq!(a.app().await.is_ok(), stays);
    }
    Ok(())
}

/// Starts a host alone, with room for 200 entries in a network.
async fn small_node() -> Result<(Cluster, Node)> {
    let (cluster, mut config) = (Cluster::new(40), NodeConfig::default());
    config.protocol.entries_max = 200;
    let db = cluster.start_node("a", config).await?;
    Ok((cluster, db))
}

impl Host {
    fn table(&self, name: &str, options: TableOptions) -> Result<Table<Raw>> {
        let name = TableName::with_options(name, options)?;
        Ok(self.db.typed_table(&NetworkId::new(CLUSTER)?, &name))
    }

    fn leases(&self) -> Result<Table<Raw>> {
        self.table("leases", TableOptions::default().stored())
    }

    /// Fills the network of the cluster up to its limit.
    async fn fill(&self) -> Result<()> {
        let others = self.table("others", TableOptions::default())?;
        while others
            .put(&others.len().to_string(), &Vec::new())
            .await
            .is_ok()
        {}
        Ok(())
    }

    /// Undoes [`Host::fill`].
    async fn make_room(&self) -> Result<()> {
        let others = self.table("others", TableOptions::default())?;
        for other in others.iter() {
            others.delete(other.key.as_str()).await?;
        }
        // Tombstones count against the limit.
        sleep(self.db.protocol().reap_interval * 2).await;
        Ok(())
    }

    /// Returns true if the host reports that it has no room for a task.
    fn cannot(&self, task: &str) -> bool {
        let text = format!(
            "this host cannot {task}: \"the network holds 200 entries, which is the limit\""
        );
        let faults = self.definitions.faults.list(|_| true);
        faults.iter().any(|fault| fault.text == text)
    }

    fn is_healthy(&self) -> bool {
        self.definitions.faults.list(|_| true).is_empty()
    }
}

#[tokio::test(start_paused = true)]
async fn host_that_cannot_write_a_lease_reports_that_and_releases_the_others() -> Result<()> {
    let (_cluster, db) = small_node().await?;
    let a = Host::new(db).await?;
    a.create("10.0.0.0/24", &NetworkOptions::default()).await?;
    a.run("x", None).await?;
    sleep(DETECTION).await;
    let leases = a.leases()?;
    let used: Vec<_> = leases.iter().collect();

    // A block of another network, which has just lost its only container.
    let (other, key) = (NetworkId::new("other")?, Key::new("y")?);
    let subnets = vec!["10.1.0.0/16".to_owned()].try_into()?;
    a.addresses
        .assign(&other, subnets, &key, None, None)
        .await?;
    a.addresses.release(&other, &key).await?;
    sleep(DETECTION).await;
    assert!(a.is_healthy());

    for lease in used {
        leases.delete(lease.key.as_str()).await?;
    }
    a.fill().await?;
    eventually(|| a.cannot("update its leases of addresses")).await;
    assert_eq!(leases.len(), 1);
    sleep(UNUSED_TIME).await;
    eventually(|| leases.is_empty()).await;

    a.make_room().await?;
    eventually(|| a.is_healthy() && !leases.is_empty()).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn host_that_gets_no_block_in_reserve_reports_that_until_it_does() -> Result<()> {
    let (_cluster, db) = small_node().await?;
    let a = Host::new(db).await?;
    a.create("10.0.0.0/20", &NetworkOptions::default()).await?;
    a.run("first", None).await?;
    sleep(DETECTION).await;
    let (leases, mut number) = (a.leases()?, 0);
    let before = leases.len();
    a.fill().await?;
    while a.run(&format!("e{number}"), None).await.is_ok() {
        number += 1;
    }
    eventually(|| a.cannot("reserve addresses for further containers")).await;
    a.make_room().await?;
    eventually(|| a.is_healthy() && leases.len() > before).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn balancer_keeps_its_address_until_the_data_path_knows_its_needs() -> Result<()> {
    let (_cluster, a, b) = plain(40, "172.28.0.0/24").await?;
    let (ip, id) = (a.balancer(None).await?, a.app().await?.id());
    let (kernel, (_notices, notices)) = (MemoryKernel::default(), mpsc::channel(1));
    let (locked, (begin, begun), (end, ended)) = (
        kernel.clone(),
        std::sync::mpsc::channel(),
        std::sync::mpsc::channel::<()>(),
    );
    tasks::spawn_thread("slow-kernel", move || {
        locked.change_externally(&id, |_| {
            begin.send(()).unwrap();
            ended.recv().unwrap_err();
        });
    })?;
    begun.recv()?;
    let access = KernelAccess {
        kernel,
        notices,
        balancer: None,
        balancing: Balancing::Off,
    };
    let settings = Settings {
        node: a.db.id().name().clone(),
        local: [10, 0, 0, 1].into(),
        port: 4_789,
        flavour: Flavour::Quiet,
        probes: false,
        timing: Timing::default(),
    };
    let (path, _thread) = DataPath::start(&a.db, access, [].into(), settings)?;
    // The data path hangs in this request.
    ensure!(timeout(WRITTEN, path.leftovers()).await.is_err());
    tokio::spawn(a.addresses.clone().serve_balancer(path.clone()));
    sleep(Duration::from_secs(30)).await;
    refused(b.run("x", Some(&ip)).await, "host a has the address");

    drop(end);
    for _ in 0..100 {
        path.leftovers().await?;
        if b.run("x", Some(&ip)).await.is_ok() {
            return Ok(());
        }
        sleep(WRITTEN).await;
    }
    anyhow::bail!("the balancer keeps an address that it does not need")
}

#[tokio::test(start_paused = true)]
async fn balancer_that_gets_no_address_is_reported_until_it_has_one() -> Result<()> {
    let (_cluster, db) = small_node().await?;
    let a = Host::new(db).await?;
    a.create("10.0.0.0/24", &NetworkOptions::default()).await?;
    a.fill().await?;
    assert!(a.balancer(None).await.is_err());
    assert!(a.cannot("get an address for its balancer"));
    a.make_room().await?;
    a.balancer(None).await?;
    assert!(a.is_healthy());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn host_that_cannot_publish_its_record_reports_that_until_it_can() -> Result<()> {
    let (_cluster, db) = small_node().await?;
    let a = Host::unknown(db).await?;
    a.fill().await?;
    tokio::spawn(a.definitions.clone().maintain());
    eventually(|| a.cannot("publish its own record")).await;
    a.make_room().await?;
    eventually(|| a.is_healthy()).await;
    Ok(())
}
