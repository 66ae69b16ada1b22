//! Definitions on hosts that are apart for a long time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use libnetwork::hosts::list::Hosts;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::{ServiceDefinition, parse_ports};
use libnetwork::store::{CLUSTER, Definitions, Run, VipRequest, set_aside};
use libnetwork::{Name, NetworkDefinition};
use networkdb::internal::{Config, Node, NodeConfig};
use networkdb::test::Cluster;
use networkdb::{Raw, Table, TableName, TableOptions};
use tokio::time::sleep;

/// Time for which deletes are kept.
const KEPT: Duration = Duration::from_secs(120);
/// Time after which all deletes are forgotten.
const LONG: Duration = Duration::from_secs(300);
/// Time after which hosts have noticed a failure, or have merged their changes.
const SETTLED: Duration = Duration::from_secs(45);

struct Host {
    node: Node,
    all: Definitions,
}

impl Host {
    async fn start(cluster: &Cluster, name: &str) -> Result<Self> {
        let protocol = Config {
            reap_interval: KEPT,
            stored_reap_interval: KEPT,
            ..Config::lan()
        };
        let config = NodeConfig {
            protocol,
            ..NodeConfig::default()
        };
        Self::of(cluster.start_node(name, config).await?).await
    }

    async fn restart(cluster: &Cluster, name: &str) -> Result<Self> {
        Self::of(cluster.restart(name).await.into_node()).await
    }

    async fn of(node: Node) -> Result<Self> {
        let all = Definitions::open(&node).await?;
        tokio::spawn(all.clone().maintain());
        all.network_store.all().await?;
        Ok(Self { node, all })
    }

    async fn create_network(&self, text: &str) -> Result<()> {
        let new = NetworkDraft::new(name(text), None, None);
        self.all.network_store.create(&new, Run::Real).await?;
        Ok(())
    }

    async fn create_service(&self, text: &str, ports: &str) -> Result<()> {
        let app = self.all.network_store.get("app").await?;
        let mut new = ServiceDefinition::new(app.id(), name(text));
        new.ports.plain = parse_ports(ports)?;
        self.all.service_store.create(&new, VipRequest::Any).await?;
        Ok(())
    }

    /// Adds an alias to the service `web`, and a label to the network `app`.
    async fn add(&self, text: &str) -> Result<()> {
        let alias = |it: &mut ServiceDefinition| it.aliases.push(name(text));
        let services = &self.all.service_store;
        services.update("app", "web", alias, Run::Real).await?;
        let label = |it: &mut NetworkDefinition, hosts: &Hosts| {
            it.labels.insert(text.into(), String::new());
            it.choose_default_mtu(hosts);
            Ok(())
        };
        let networks = &self.all.network_store;
        networks.update("app", label, Run::Real).await?;
        Ok(())
    }

    /// Returns the numbers of these aliases and labels.
    async fn added(&self) -> Result<[usize; 2]> {
        let aliases = self.all.service_store.get("app", "web").await?.aliases;
        Ok([
            aliases.len(),
            self.all.network_store.get("app").await?.labels.len(),
        ])
    }

    /// Returns the names of all networks and services.
    async fn names(&self) -> Result<Vec<String>> {
        let networks = self.all.network_store.all().await?;
        let mut names = Vec::from_iter(networks.iter().map(|it| it.name.to_string()));
        names.extend(
            self.all
                .service_store
                .all()
                .await?
                .iter()
                .map(|it| it.name.to_string()),
        );
        names.sort();
        Ok(names)
    }

    fn aside(&self) -> Vec<String> {
        set_aside(&self.node)
            .into_iter()
            .map(|it| it.name)
            .collect()
    }

    async fn restore(&self, name: &str) -> Result<()> {
        let found = set_aside(&self.node).into_iter().find(|it| it.name == name);
        Ok(self.all.restore(&found.context("set aside")?).await?)
    }

    fn table(&self, name: &str) -> Result<Table<Raw>> {
        let options = TableOptions::default().stored().cluster_owned();
        let table = TableName::with_options(name, options)?;
        Ok(self.node.typed_table(&CLUSTER.parse()?, &table))
    }
}

fn name(text: &str) -> Name {
    text.to_owned().try_into().expect("a valid name")
}

/// Starts the hosts `a` and `b`, with the network `app` and its service `web`.
async fn pair(cluster: &Cluster) -> Result<[Host; 2]> {
    let (a, b) = (
        Host::start(cluster, "a").await?,
        Host::start(cluster, "b").await?,
    );
    a.create_network("app").await?;
    a.create_service("web", "8000:80").await?;
    sleep(SETTLED).await;
    Ok([a, b])
}

#[tokio::test(start_paused = true)]
async fn all_changes_of_a_partition_merge_and_are_dropped_afterwards() -> Result<()> {
    merge_partition(72).await
}

#[tokio::test(start_paused = true)]
#[ignore = "takes long; a nightly step runs it"]
async fn hundreds_of_changes_of_a_partition_merge() -> Result<()> {
    merge_partition(300).await
}

/// Lets both sides of a partition run more commands than a definition keeps changes.
async fn merge_partition(commands: usize) -> Result<()> {
    let cluster = Cluster::new(1);
    let hosts = pair(&cluster).await?;
    cluster.cut("a", "b");
    for number in 0..commands {
        hosts[0].add(&format!("a{number}")).await?;
        hosts[1].add(&format!("b{number}")).await?;
    }
    sleep(SETTLED).await;
    cluster.heal("a", "b");
    sleep(SETTLED).await;
    for host in &hosts {
        assert_eq!(host.added().await?, [2 * commands; 2]);
        for table in ["service-changes", "network-changes"] {
            assert_eq!(host.table(table)?.iter().count(), 64, "{table}");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn host_that_was_away_sets_aside_what_was_removed() -> Result<()> {
    for (seed, is_stopped) in [(1, true), (2, false), (3, true), (4, false)] {
        let cluster = Cluster::new(seed);
        let [a, mut b] = pair(&cluster).await?;
        a.create_network("old").await?;
        a.create_service("mail", "9000:80").await?;
        a.add("dropped").await?;
        sleep(SETTLED).await;
        cluster.reserve("c");
        cluster.cut("a", "b");
        cluster.cut("c", "b");
        sleep(SETTLED).await;
        // The host is attached to the network, but has no container there.
        b.all
            .network_store
            .join(&b.all.network_store.get("old").await?)
            .await?;
        b.add("away").await?;
        b.create_service("new", "9001:80").await?;
        if is_stopped {
            cluster.crash("b").await;
        }
        a.all.remove_network("old").await?;
        a.all.remove_service("app", "mail").await?;
        a.all
            .service_store
            .update("app", "web", |it| it.aliases.clear(), Run::Real)
            .await?;
        sleep(LONG).await;
        let c = Host::start(&cluster, "c").await?;
        sleep(SETTLED).await;
        cluster.heal("c", "b");
        cluster.heal("a", "b");
        if is_stopped {
            b = Host::restart(&cluster, "b").await?;
        }
        sleep(2 * SETTLED).await;
        for host in [&a, &b, &c] {
            assert_eq!(host.names().await?, ["app", "new", "web"], "seed {seed}");
            assert_eq!(
                host.all.service_store.get("app", "web").await?.aliases,
                [name("away")]
            );
        }
        assert_eq!(b.aside(), ["network/old", "service/app/mail"]);
        assert_eq!(b.node.set_aside(&CLUSTER.parse()?).len(), 2);
        assert_eq!(a.aside(), [""; 0]);

        a.create_service("rival", "9000:80").await?;
        let refused = b
            .restore("service/app/mail")
            .await
            .err()
            .context("the port is taken")?;
        ensure!(refused.to_string().contains("rival"), "{refused}");
        a.all.remove_service("app", "rival").await?;
        sleep(SETTLED).await;
        // A proposal without consent is withdrawn.
        cluster.cut("a", "b");
        ensure!(b.restore("service/app/mail").await.is_err());
        cluster.heal("a", "b");
        sleep(SETTLED).await;
        b.restore("service/app/mail").await?;
        b.all.discard(&set_aside(&b.node)[0]).await?;
        sleep(SETTLED).await;
        assert_eq!(a.names().await?, ["app", "mail", "new", "web"]);
        assert_eq!(b.aside(), [""; 0]);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn cluster_that_was_off_loses_nothing() -> Result<()> {
    let cluster = Cluster::new(1);
    let [a, _] = pair(&cluster).await?;
    cluster.crash("b").await;
    sleep(SETTLED).await;
    a.create_network("late").await?;
    a.add("late").await?;
    cluster.crash("a").await;
    sleep(LONG).await;
    let hosts = [
        Host::restart(&cluster, "b").await?,
        Host::restart(&cluster, "a").await?,
    ];
    sleep(SETTLED).await;
    for host in &hosts {
        assert_eq!(host.names().await?, ["app", "late", "web"]);
        assert_eq!((host.added().await?, host.aside()), ([1, 1], Vec::new()));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn own_edit_of_the_last_release_does_not_undo_an_earlier_removal() -> Result<()> {
    let cluster = Cluster::new(1);
    let [a, b] = pair(&cluster).await?;
    a.create_network("old").await?;
    let id = a.all.network_store.get("old").await?.id();
    sleep(SETTLED).await;
    cluster.cut("a", "b");
    a.all.remove_network("old").await?;
    sleep(SETTLED).await;
    let records = b.table("networks")?;
    let record = records.get(id.as_str())?.context("not removed here")?;
    records.update_if(&record, &record.value).await?;
    cluster.heal("a", "b");
    sleep(SETTLED).await;
    for host in [&a, &b] {
        assert_eq!(host.names().await?, ["app", "web"]);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn moved_vip_does_not_bring_back_a_removed_service() -> Result<()> {
    for absence in [SETTLED, LONG] {
        let cluster = Cluster::new(1);
        let [a, b] = pair(&cluster).await?;
        cluster.cut("a", "b");
        a.all.remove_service("app", "web").await?;
        sleep(SETTLED).await;
        // A second service with the same VIP, which the first one has to give up.
        let web = b.all.service_store.get("app", "web").await?;
        let mut rival = web.clone();
        rival.name = name("db");
        rival.ports.plain.clear();
        b.table("services")?
            .put(&rival.key(), &rival.encode())
            .await?;
        sleep(absence).await;
        assert_ne!(b.all.service_store.get("app", "web").await?.vip, web.vip);
        cluster.heal("a", "b");
        sleep(2 * SETTLED).await;
        for host in [&a, &b] {
            assert_eq!(host.names().await?, ["app", "db"]);
        }
        let is_forgotten = absence == LONG;
        assert_eq!(
            b.aside(),
            Vec::from_iter(is_forgotten.then_some("service/app/web"))
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn host_is_silent_until_the_cause_ends() -> Result<()> {
    let cluster = Cluster::new(1);
    let [a, _b] = pair(&cluster).await?;
    // A node without the rules for definitions answers no request for consent.
    let c = cluster.start_agent("c").await.into_node();
    c.join_network(&CLUSTER.parse()?).await?;
    sleep(SETTLED).await;
    ensure!(a.create_network("blocked").await.is_err());
    sleep(SETTLED).await;
    assert_eq!(a.node.status().await?.silent, [c.id().clone()]);
    let c = Host::of(c).await?;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(a.node.status().await?.silent, []);
    assert_eq!(c.names().await?, ["app", "web"]);
    Ok(())
}

/// A veto is a tombstone that is older than the last change of its record, and has no list of changes.
#[tokio::test(start_paused = true)]
async fn change_whose_veto_is_late_defines_nothing() -> Result<()> {
    let cluster = Cluster::new(1);
    let [a, b] = pair(&cluster).await?;
    let key = a.all.service_store.get("app", "web").await?.key();
    a.table("services")?.delete(&key).await?;
    let changes = a.table("service-changes")?;
    let change = changes.iter().next().context("the creation")?;
    changes.update_if(&change, &change.value).await?;
    sleep(SETTLED).await;
    assert_eq!(b.names().await?, ["app"]);
    Ok(())
}
