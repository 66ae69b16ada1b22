//! Definitions in clusters in memory.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use libnetwork::hosts::list::Hosts;
use libnetwork::model::networks::NetworkDraft;
use libnetwork::model::services::ServiceDefinition;
use libnetwork::store::{CLUSTER, CreateError, Created, Definitions, Run, VipRequest};
use libnetwork::{Name, NetworkDefinition};
use networkdb::test::{Cluster, eventually};
use networkdb::{Db, Raw, Table, TableName, TableOptions};
use tokio::time::sleep;

/// Time after which hosts know that they cannot reach each other.
const APART: Duration = Duration::from_secs(30);

/// Time after which all hosts have a write.
const WRITTEN: Duration = Duration::from_secs(1);

/// A host with its definitions.
struct Host {
    db: Db,
    definitions: Definitions,
}

impl Host {
    async fn start(cluster: &Cluster, name: &str) -> Result<Self> {
        Self::of(cluster.start_agent(name).await).await
    }

    async fn of(db: Db) -> Result<Self> {
        let definitions = Definitions::open(&db.clone().into_node()).await?;
        tokio::spawn(definitions.clone().maintain());
        definitions.network_store.all().await?;
        Ok(Self { db, definitions })
    }

    fn records(&self, table: &str) -> Result<Table<Raw>> {
        let options = TableOptions::default().stored().cluster_owned();
        let table = TableName::with_options(table, options)?;
        let node = self.db.clone().into_node();
        Ok(node.typed_table(&CLUSTER.parse()?, &table))
    }

    async fn create_network(
        &self,
        draft: &NetworkDraft,
    ) -> Result<Created<NetworkDefinition>, CreateError> {
        self.definitions
            .network_store
            .create(draft, Run::Real)
            .await
    }

    async fn create_service(
        &self,
        network: &str,
        text: &str,
        vip: VipRequest,
    ) -> Result<Created<ServiceDefinition>, CreateError> {
        let network = self.definitions.network_store.get(network).await?;
        let wanted = ServiceDefinition::new(network.id(), name(text));
        self.definitions.service_store.create(&wanted, vip).await
    }

    /// Changes the MTU of the network `app`.
    async fn set_mtu(&self, mtu: Option<u32>) -> Result<NetworkDefinition> {
        let edit = |network: &mut NetworkDefinition, hosts: &Hosts| {
            network.mtu = mtu;
            network.choose_default_mtu(hosts);
            Ok(())
        };
        let store = &self.definitions.network_store;
        Ok(store.update("app", edit, Run::Real).await?)
    }

    /// Returns the names of all networks.
    fn names(&self) -> Vec<String> {
        let networks = self.definitions.network_store.known();
        networks.iter().map(|it| it.name.to_string()).collect()
    }
}

fn name(text: &str) -> Name {
    text.to_owned().try_into().expect("a valid name")
}

fn network(text: &str) -> NetworkDraft {
    NetworkDraft::new(name(text), None, None)
}

fn with_subnet(text: &str, subnet: &str) -> Result<NetworkDraft> {
    let subnets = vec![subnet.to_owned()].try_into()?;
    Ok(NetworkDraft::new(name(text), None, Some(subnets)))
}

#[tokio::test(start_paused = true)]
async fn definition_outlives_its_creator_and_ends_with_its_removal() -> Result<()> {
    let cluster = Cluster::new(1);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    let Created { definition, is_new } = one.create_network(&network("app")).await?;
    ensure!(is_new && two.names() == ["app"], "known when created");
    let again = two.create_network(&network("app")).await?;
    ensure!(!again.is_new && again.definition == definition);

    cluster.crash("one").await;
    sleep(APART).await;
    let changed = two.set_mtu(Some(1_400)).await?;
    ensure!(changed.mtu == Some(1_400) && changed.id() == definition.id());

    let one = Host::of(cluster.restart("one").await).await?;
    let mtu = || one.definitions.network_store.known().iter().next()?.mtu;
    eventually(|| mtu() == Some(1_400)).await;
    one.definitions.remove_network("app").await?;
    eventually(|| two.names().is_empty()).await;
    let error = two.definitions.remove_network("app").await;
    let error = error.err().context("removed twice")?.to_string();
    ensure!(error == "network app is not defined", "{error}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn hosts_that_create_at_the_same_time_agree() -> Result<()> {
    let cluster = Cluster::new(2);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    let both = |new: [NetworkDraft; 2]| async {
        let [first, second] = new;
        tokio::join!(one.create_network(&first), two.create_network(&second))
    };
    let (first, second) = both([network("app"), network("app")]).await;
    ensure!(first?.definition == second?.definition);

    let new = [
        with_subnet("db", "192.168.0.0/24")?,
        with_subnet("web", "192.168.0.0/20")?,
    ];
    let (first, second) = both(new).await;
    let (created, refused) = match (first, second) {
        (Ok(created), Err(refused)) | (Err(refused), Ok(created)) => (created, refused),
        both => anyhow::bail!("one must be refused: {both:?}"),
    };
    let other = format!(
        "network {} has the subnet 192.168.0.0/",
        created.definition.name
    );
    ensure!(refused.to_string().starts_with(&other), "{refused}");
    ensure!(one.names().len() == 2 && two.names().len() == 2);
    Ok(())
}

/// The first host cannot reach the third one, which is up. So it has to delete the network that the second host knows already.
#[tokio::test(start_paused = true)]
async fn definition_without_consent_does_not_exist_for_others() -> Result<()> {
    let cluster = Cluster::new(7);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    let _three = Host::start(&cluster, "three").await?;
    cluster.cut("one", "three");
    let new = network("app");
    let second = async {
        sleep(WRITTEN).await;
        two.create_network(&new).await
    };
    let (first, second) = tokio::join!(one.create_network(&new), second);
    let refused = first.err().context("no answer from the third host")?;
    ensure!(refused.to_string() == "no reply from three", "{refused}");
    ensure!(second?.is_new && two.names() == ["app"]);
    Ok(())
}

/// The first host is cut off after the second one has got its proposals, and then deletes them.
#[tokio::test(start_paused = true)]
async fn repeated_creation_outlasts_the_failed_one() -> Result<()> {
    for is_paused in [false, true] {
        let cluster = Cluster::new(7);
        let one = Host::start(&cluster, "one").await?;
        let two = Host::start(&cluster, "two").await?;
        let three = Host::start(&cluster, "three").await?;
        one.create_network(&network("base")).await?;
        sleep(APART).await;
        cluster.cut("one", "three");
        let app = network("app");
        let repeated = async {
            // After an earlier cut, the first host would declare the others down in time, and succeed.
            sleep(3 * WRITTEN).await;
            cluster.cut("one", "two");
            // A paused host deletes its proposals after the repetition, so its tombstones win over the records.
            cluster.set_paused("one", is_paused);
            sleep(APART).await;
            ensure!(!two.create_network(&app).await?.is_new);
            let web = two.create_service("base", "web", VipRequest::Any).await?;
            ensure!(!web.is_new);
            sleep(APART).await;
            cluster.set_paused("one", false);
            Ok(())
        };
        let (of_network, of_service, repeated) = tokio::join!(
            one.create_network(&app),
            one.create_service("base", "web", VipRequest::Any),
            repeated
        );
        repeated?;
        ensure!(of_network.is_err() && of_service.is_err());
        cluster.heal("one", "two");
        cluster.heal("one", "three");
        sleep(2 * APART).await;
        for host in [&one, &two, &three] {
            ensure!(
                host.names().contains(&"app".to_owned()),
                "paused: {is_paused}"
            );
            host.definitions.service_store.get("base", "web").await?;
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn network_in_use_is_not_removed() -> Result<()> {
    let cluster = Cluster::new(3);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    let created = one.create_network(&network("app")).await?;
    let id = created.definition.id();
    let used = two.db.network(id.as_str()).await?;
    two.create_service("app", "web", VipRequest::Any).await?;
    let refused = one.definitions.remove_network("app").await;
    let refused = refused.err().context("the network is in use")?.to_string();
    let expected = "the network is in use by host two, service web";
    ensure!(refused == expected, "{refused}");

    // A failed host may return with its containers.
    two.definitions.remove_service("app", "web").await?;
    sleep(WRITTEN).await;
    cluster.crash("two").await;
    sleep(APART).await;
    let refused = one.definitions.remove_network("app").await;
    ensure!(refused.is_err(), "a failed host uses it");
    drop(used);
    let two = Host::of(cluster.restart("two").await).await?;
    let used = two.db.attached(id.as_str()).context("attached as before")?;
    used.leave().await?;
    sleep(WRITTEN).await;
    one.definitions.remove_network("app").await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn network_that_was_removed_during_a_partition_is_defined_again() -> Result<()> {
    let cluster = Cluster::new(4);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    for name in ["app", "unused"] {
        one.create_network(&network(name)).await?;
    }
    cluster.cut("one", "two");
    let networks = two.definitions.network_store.known();
    let id = networks.find("app").context("known when created")?.id();
    two.db.network(id.as_str()).await?;
    sleep(APART).await;
    for name in ["app", "unused"] {
        one.definitions.remove_network(name).await?;
    }
    cluster.heal("one", "two");
    eventually(|| one.names() == ["app"] && two.names() == ["app"]).await;
    Ok(())
}

/// A failed creation deletes a network in the same way.
#[tokio::test(start_paused = true)]
async fn deleted_network_that_a_host_uses_gets_no_rival() -> Result<()> {
    let cluster = Cluster::new(10);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    let used = one.create_network(&network("app")).await?;
    two.definitions.network_store.join(&used.definition).await?;
    let id = used.definition.id();
    one.records("networks")?.delete(id.as_str()).await?;
    let rival = with_subnet("app", "192.168.0.0/24")?;
    let refused = one.create_network(&rival).await;
    let refused = refused.err().context("the name is in use")?.to_string();
    ensure!(refused.contains(id.as_str()), "{refused}");
    eventually(|| one.names() == ["app"] && two.names() == ["app"]).await;
    Ok(())
}

/// A moved service would outlast the failure of its creation. The second host writes a record as a creation does.
#[tokio::test(start_paused = true)]
async fn service_is_not_moved_while_its_creation_can_fail() -> Result<()> {
    let cluster = Cluster::new(11);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    one.create_network(&network("app")).await?;
    let db = one.create_service("app", "db", VipRequest::Any).await?;
    let mut web = db.definition;
    web.name = name("web");
    let records = two.records("services")?;
    records.put(&web.key(), &web.encode()).await?;
    let vip = || async { anyhow::Ok(one.definitions.service_store.get("app", "web").await?.vip) };
    sleep(Duration::from_millis(10)).await;
    cluster.cut("one", "two");
    sleep(Duration::from_secs(9)).await;
    ensure!(one.db.clone().into_node().cluster_peers().len() == 1);
    ensure!(vip().await? == web.vip, "moved too early");
    sleep(APART).await;
    ensure!(vip().await? != web.vip, "not moved");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn services_that_got_one_vip_during_a_partition_are_separated() -> Result<()> {
    let cluster = Cluster::new(5);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    one.create_network(&network("app")).await?;
    let web = one.create_service("app", "web", VipRequest::Any).await?;
    let vip = web.definition.vip.context("a VIP was requested")?;
    let refused = two
        .create_service("app", "db", VipRequest::Fixed(vip))
        .await;
    let refused = refused.err().context("the VIP is taken")?.to_string();
    ensure!(refused == format!("service web has the VIP {vip}"));
    one.definitions.remove_service("app", "web").await?;
    sleep(WRITTEN).await;

    cluster.cut("one", "two");
    sleep(APART).await;
    one.create_service("app", "web", VipRequest::Any).await?;
    two.create_service("app", "db", VipRequest::Fixed(vip))
        .await?;
    cluster.heal("one", "two");
    sleep(APART).await;
    let services = one.definitions.service_store.all().await?;
    ensure!(services == two.definitions.service_store.all().await?);
    let vips: BTreeSet<_> = services.iter().map(|service| service.vip).collect();
    ensure!(services.len() == 2 && vips.len() == 2, "{services:?}");
    ensure!(services[0].vip == Some(vip), "the first name keeps its VIP");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn vip_is_any_usable_address_of_its_network() -> Result<()> {
    let cluster = Cluster::new(6);
    let host = Host::start(&cluster, "one").await?;
    let new = with_subnet("app", "192.168.0.0/24")?;
    host.create_network(&new).await?;
    let outside = VipRequest::Fixed([192, 168, 1, 7].into());
    let refused = host.create_service("app", "web", outside).await;
    let refused = refused.err().context("this is outside")?.to_string();
    let expected = "192.168.1.7 is not in a subnet of the network";
    ensure!(refused == expected, "{refused}");
    let inside = VipRequest::Fixed([192, 168, 0, 7].into());
    host.create_service("app", "db", inside).await?;
    let created = host.create_service("app", "web", VipRequest::None).await?;
    ensure!(created.definition.vip.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn options_reach_all_hosts_and_outlast_a_change() -> Result<()> {
    let cluster = Cluster::new(8);
    let one = Host::start(&cluster, "one").await?;
    let two = Host::start(&cluster, "two").await?;
    let mut new = with_subnet("app", "192.168.0.0/24")?;
    new.definition
        .options
        .ranges
        .push("192.168.1.0/25".parse()?);
    let refused = one.create_network(&new).await;
    ensure!(refused.is_err() && one.names().is_empty());
    let options = &mut new.definition.options;
    options.ranges = vec!["192.168.0.128/25".parse()?];
    options.driver.insert("a".to_owned(), "b".to_owned());
    one.create_network(&new).await?;
    let changed = two.set_mtu(None).await?;
    ensure!(changed.options == new.definition.options);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn reserved_name_is_refused_unless_the_network_exists() -> Result<()> {
    let cluster = Cluster::new(9);
    let host = Host::start(&cluster, "one").await?;
    for text in "host none bridge default docker_gwbridge networkdb-gateway".split(' ') {
        let refused = host.create_network(&network(text)).await;
        let refused = refused.err().context(text)?.to_string();
        ensure!(refused.starts_with(&format!("the name {text} is reserved")));
    }
    let created = host.create_network(&network("app")).await?;
    let mut old = created.definition;
    old.name = name("host");
    let networks = host.records("networks")?;
    networks.put(old.id().as_str(), &old.encode()).await?;
    let found = host.create_network(&network("host")).await?;
    ensure!(!found.is_new && found.definition == old);
    Ok(())
}
