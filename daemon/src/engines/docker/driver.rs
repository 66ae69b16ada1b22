//! Performs Docker's calls to our network driver, which concern networks and endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::tasks;
use bollard::query_parameters::ListContainersOptions;
use ipnet::IpNet;
use libnetwork::controller::Endpoint;
use libnetwork::dns;
use libnetwork::engine::{Container, Engine as _, NetworkRequest};
use libnetwork::model::plugin::{
    CreateEndpoint, CreateNetwork, CreatedEndpoint, EndpointInterface, InterfaceName, Join, Joined,
};
use libnetwork::model::services::access::Claimed;
use libnetwork::model::services::is_own_label;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::firewall::needs_advertisements;
use overlay_sync::kernel::routes::RouteWatch;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::join;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::observer::Observer;
use super::{DRIVER, Docker, describe, options, process};
use crate::engines::mounts;

/// Key in a request's options that holds the options of `docker network create -o`.
const GENERIC: &str = "com.docker.network.generic";

/// Interval between two checks for Docker's name server in a new namespace. Polling is needed, because the kernel does
/// not report a new socket.
const ENTRY_PERIOD: Duration = Duration::from_millis(3);

/// Longest wait for a mount notification from the kernel. No notification arrives if Docker abandons the start of a
/// container.
const NOTICE_MAX: Duration = Duration::from_millis(100);

/// Time without a new interface after which the agent checks whether the container has started or exited.
const LINK_MAX: Duration = Duration::from_millis(300);

/// Time after which a wait for a step of Docker in a new namespace ends, unless the endpoint is still reserved.
const ENTRY_MAX: Duration = Duration::from_secs(15);

/// Longest time for which a start waits until Docker has listed the labels of its container.
const CLAIM_MAX: Duration = Duration::from_secs(2);

impl Docker {
    /// Refuses a new network that cannot work.
    pub(super) async fn create_network(&self, request: CreateNetwork) -> Result<()> {
        let accepted = self.accept_network(&request).await;
        // Keep the subnets until the reconciler has them, so that no other new network gets one of them.
        let pools = request.ipv4_data.iter().chain(&request.ipv6_data);
        for subnet in pools.filter_map(|it| it.pool.parse().ok()) {
            self.ipam.end_creation(subnet);
        }
        accepted
    }

    async fn accept_network(&self, request: &CreateNetwork) -> Result<()> {
        let mut new = NetworkRequest::default();
        let mut is_any = false;
        for pool in request.ipv4_data.iter().chain(&request.ipv6_data) {
            ensure!(
                pool.address_space == DRIVER,
                "only {DRIVER} knows which addresses are free on all hosts: add `--ipam-driver {DRIVER}` to `docker network create`, or in a Compose file add `ipam: {{driver: {DRIVER}}}` to the network"
            );
            let subnet: IpNet = pool.pool.parse().context("the subnet")?;
            let asked = self.ipam.new_pool(subnet);
            let gateway = describe::address(&pool.gateway);
            new.is_subnet_given |= subnet.addr().is_ipv4() && !asked.is_chosen;
            is_any |= asked.is_any;
            describe::add_subnet(&mut new.settings, subnet, asked.range, gateway);
        }
        let given = request.options.get(GENERIC).cloned().unwrap_or_default();
        let given: Option<BTreeMap<String, String>> =
            serde_json::from_value(given).context("the options")?;
        let given = given.unwrap_or_default();
        if options::copy_of(&given).is_some() {
            return Ok(());
        }
        options::check(&given).map_err(|error| anyhow!(error))?;
        options::read(given, &mut new.settings).map_err(|error| anyhow!(error))?;
        new.id.clone_from(&request.network_id);
        if is_any {
            self.client
                .keep_subnets(&new.id, &new.settings.subnets)
                .await?;
        }
        Ok(self.reconciler.accept_network(new).await?)
    }

    /// Returns the parts of an endpoint's interface that Docker does not know yet: the MAC address and the IPv6
    /// address.
    pub(super) async fn create_endpoint(
        &self,
        request: &CreateEndpoint,
    ) -> Result<CreatedEndpoint> {
        let given = request.options.iter();
        let given = given.filter_map(|(name, it)| Some((name.clone(), it.as_str()?.to_owned())));
        options::check_endpoint(&given.collect()).map_err(|error| anyhow!(error))?;
        let interface = &request.interface;
        let address: IpNet = interface.address.parse().context("the address")?;
        let endpoint = self
            .reconciler
            .endpoint_with(address.trunc(), address.addr());
        let endpoint = endpoint
            .filter(|it| it.is_starting)
            .context("no endpoint has the address; try again")?;
        self.ipam.end_pair(&endpoint);
        self.prepare_gateway().await?;
        let mut answer = EndpointInterface::default();
        match interface.mac_address.as_str() {
            "" => answer.mac_address = endpoint.mac().to_string(),
            given => {
                let mac = given.parse().context("the MAC address")?;
                self.reconciler.set_mac(&endpoint, mac).await?;
            }
        }
        let v6 = endpoint.addresses.iter().find(|net| net.addr().is_ipv6());
        // Report the IPv6 address only if the network in Docker lacks the IPv6 subnet. If Docker knows the subnet but
        // has requested no IPv6 address, the container has turned IPv6 off.
        let is_unknown_to_docker = |net: &&IpNet| {
            let mut networks = self.reconciler.networks().into_iter();
            networks.any(|(it, _)| {
                it.id == request.network_id && !it.settings.subnets.contains(&net.trunc())
            })
        };
        let v6 = v6.filter(|it| interface.address_ipv6.is_empty() && is_unknown_to_docker(it));
        answer.address_ipv6 = v6.map(ToString::to_string).unwrap_or_default();
        self.created
            .lock()
            .insert(request.endpoint_id.clone(), endpoint);
        Ok(CreatedEndpoint {
            interface: Some(answer),
        })
    }

    /// Creates Docker's gateway network before Docker does. Docker would ignore its `default-network-opts`, which can
    /// keep published ports on loopback. It could also choose a subnet that a cluster network has, use an MTU that is
    /// too large for this host, or leave out IPv6.
    async fn prepare_gateway(&self) -> Result<()> {
        let networks = self.reconciler.networks();
        let is_in_pools = |subnet: &IpNet| matches!(subnet.addr(), IpAddr::V4(ip) if ip.is_private() && ip.octets()[0] != 10);
        let exposed = networks
            .iter()
            .filter(|(it, _)| it.is_ours && !it.settings.internal);
        let exposed: Vec<&[IpNet]> = exposed.map(|(it, _)| &it.settings.subnets[..]).collect();
        if exposed.is_empty() || networks.iter().any(|(it, _)| it.is_gateway) {
            return Ok(());
        }
        let mtu = self.definitions.outside_mtu().filter(|mtu| *mtu < 1_500);
        // Docker turns IPv6 forwarding on for a bridge with IPv6. A host that gets its default route from router
        // advertisements would then lose that route, so such a host gets a gateway without IPv6.
        let has_ipv6 = exposed
            .iter()
            .any(|it| self.definitions.feed.needs_ipv6_gateway(it))
            && !needs_advertisements();
        let _alone = self.gateway.lock().await;
        let exists = async || {
            let snapshot = self.client.observe(false).await?.unwrap_or_default();
            anyhow::Ok(snapshot.networks.iter().any(|it| it.is_gateway))
        };
        if exists().await? {
            return Ok(());
        }
        let create = async |subnets: Vec<IpNet>| {
            let mut request = describe::gateway(&subnets);
            if let Some(mtu) = mtu {
                request["Options"]["com.docker.network.driver.mtu"] = mtu.to_string().into();
            }
            self.client.create(&request).await
        };
        if has_ipv6 {
            let ipv4 = self.free_subnet(false).await?;
            match create(vec![ipv4, self.free_subnet(true).await?]).await {
                Ok(_) => return Ok(()),
                // The reconciler's plan reports a gateway without IPv6 as a note.
                Err(error) => {
                    warn!(%error, "cannot create docker_gwbridge with IPv6; it gets only IPv4")
                }
            }
        }
        // Without a subnet, Docker chooses one.
        let subnets = match mtu.is_none() && !exposed.concat().iter().any(is_in_pools) {
            true => Vec::new(),
            false => vec![self.free_subnet(false).await?],
        };
        match create(subnets).await {
            // Docker can have created it in the meantime, for a network of swarm.
            Err(error) if !exists().await? => Err(error).context("cannot create docker_gwbridge"),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Passes the interface of an endpoint to Docker.
    pub(super) async fn join(&self, request: Join) -> Result<Joined> {
        let endpoint = self.created.lock().remove(&request.endpoint_id);
        let endpoint =
            endpoint.context("it has restarted and does not know the endpoint; try again")?;
        let interface_name = Some(InterfaceName {
            src_name: endpoint.interface.clone(),
            dst_prefix: "eth".to_owned(),
        });
        let labels = timeout(CLAIM_MAX, self.read_access(&request)).await;
        match labels.context("Docker does not answer").flatten() {
            Ok((container, networks, claimed)) => {
                self.reconciler.check_data(&endpoint, &container).await?;
                self.reconciler
                    .set_holder(&endpoint, &container.name)
                    .await?;
                let container = (container.id.as_str(), &networks[..]);
                self.reconciler.claim(&endpoint, container, claimed).await?;
            }
            Err(error) => debug!(%error, "the labels of a container count only after its start"),
        }
        let docker = self.clone();
        tasks::spawn_request(async move {
            if let Err(error) = docker.enter(&endpoint, &request).await {
                debug!(%error, "a container gets its names after its start");
            }
        });
        Ok(Joined {
            interface_name,
            ..Joined::default()
        })
    }

    /// Returns a joining container, its networks and its access labels. They come from the container list,
    /// because Docker does not answer an inspection while it starts the container.
    async fn read_access(&self, request: &Join) -> Result<(Container, Vec<String>, Claimed)> {
        let daemon = self.client.daemon()?;
        let name = name_of(&daemon, request).await?;
        let options = ListContainersOptions {
            all: true,
            filters: Some([("name".to_owned(), vec![name.clone()])].into()),
            ..ListContainersOptions::default()
        };
        let mut listed = daemon.api.list_containers(Some(options)).await?.into_iter();
        let listed_name = format!("/{name}");
        let found = listed.find(|it| it.names.iter().flatten().any(|it| *it == listed_name));
        let found = found.context("Docker does not list the container")?;
        let mut labels: BTreeMap<_, _> = found.labels.into_iter().flatten().collect();
        let image = [found.image_id, found.image].map(Option::unwrap_or_default);
        let (claimed, _) = daemon
            .images
            .separate(&mut labels, (&image[0], &image[1]), None)
            .await?;
        let networks = found.network_settings.and_then(|it| it.networks);
        let networks = networks.into_iter().flatten().map(|(name, _)| name);
        let claimed = claimed.named(&name);
        let mut container = Container::default();
        container.id = found.id.unwrap_or_default();
        container.name = name;
        container.details.labels.clone_from(&labels);
        labels.retain(|key, _| is_own_label(key));
        container.labels = labels;
        container.claimed = Some(claimed.clone());
        if container
            .details
            .labels
            .contains_key("com.docker.compose.service")
        {
            container.mounts.data = mounts::data(&describe::mounts(found.mounts.as_ref())).await;
        }
        Ok((container, networks.collect(), claimed))
    }

    /// Adds the multicast routes of a container as soon as Docker has moved the interface into it, because a program
    /// may join a group immediately.
    async fn route_multicast(self, daemon: Arc<Observer>, endpoint: Endpoint, namespace: PathBuf) {
        let routed = timeout(ENTRY_MAX, async {
            let links = RouteWatch::of_links_in(&namespace)?;
            let mut up = BTreeSet::new();
            let mut is_routed = false;
            // Keep watching, because the interface on the gateway bridge can appear later and needs its filters too.
            while namespace.exists() && !(is_routed && daemon.has_started(&namespace)) {
                is_routed = is_routed || self.reconciler.route_multicast(&endpoint).await;
                is_routed &= timeout(LINK_MAX, links.link_is_up(&mut up)).await.is_err();
            }
            anyhow::Ok(())
        });
        if let Err(error) = routed.await.context("its interface is down").flatten() {
            debug!(%error, "a container gets its routes for multicast after its start");
        }
    }

    /// Assigns an endpoint to its container before the container's first process runs.
    ///
    /// Docker does not wait for this function. The function still finishes first, because Docker takes longer to write
    /// the firewall rules for its own name server. If the function fails, the reconciler makes the same assignment
    /// after the container has started.
    async fn enter(&self, endpoint: &Endpoint, request: &Join) -> Result<()> {
        let daemon = self.client.daemon()?;
        let entered = async {
            let namespace = loop {
                let found = timeout(ENTRY_MAX, await_name_server(&daemon, &request.sandbox_key));
                if let Ok(found) = found.await {
                    break found?;
                }
                let endpoints = self.reconciler.endpoints();
                let is_awaited = |it: &Endpoint| it.id == endpoint.id && it.is_starting;
                ensure!(
                    endpoints.iter().any(is_awaited),
                    "the container has not started"
                );
            };
            self.reconciler.enter(endpoint, namespace.clone()).await?;
            let docker = self.clone();
            let daemon = Arc::clone(&daemon);
            tasks::spawn_request(docker.route_multicast(
                daemon,
                endpoint.clone(),
                namespace.clone(),
            ));
            anyhow::Ok(namespace)
        };
        let (name, namespace) = join!(name_of(&daemon, request), entered);
        let address = endpoint
            .addresses
            .first()
            .context("the endpoint has no address")?;
        daemon.enter(&name?, (&request.network_id, address.addr()), namespace?);
        Ok(())
    }
}

/// Returns the name of the joining container. Inspects the network, which works even while Docker starts the container.
async fn name_of(daemon: &Observer, request: &Join) -> Result<String> {
    let network = daemon
        .api
        .inspect_network(&request.network_id, None)
        .await?;
    let mut containers = network.containers.into_iter().flatten();
    let found = containers.find(|(_, it)| it.endpoint_id.as_ref() == Some(&request.endpoint_id));
    found
        .and_then(|(_, it)| it.name)
        .context("the network lacks the endpoint")
}

/// Waits until Docker has opened its name server in a namespace, and returns the path of the namespace.
async fn await_name_server(daemon: &Observer, key: &str) -> Result<PathBuf> {
    // The file becomes ready again with each mount (`mounts_poll` in fs/proc_namespace.c).
    let mounts = File::open(daemon.process.join("mountinfo"));
    let mounts = mounts.inspect_err(|error| debug!(%error, "polling for the mounts of Docker"));
    #[expect(unsafe_code, reason = "tokio has no safe form")]
    // SAFETY: a `File` keeps its descriptor until it is dropped.
    let register = |it: File| unsafe { AsyncFd::register_with_interest(it, Interest::READABLE) };
    let mounts = mounts.ok().map(register).transpose()?;
    loop {
        if let Some(path) = process::namespace(&daemon.process, key)
            && Namespace::await_name_server(&path, dns::SERVER, ENTRY_PERIOD).await?
        {
            return Ok(path);
        }
        let Some(mounts) = &mounts else {
            sleep(ENTRY_PERIOD).await;
            continue;
        };
        if let Ok(ready) = timeout(NOTICE_MAX, mounts.readable()).await {
            ready?.clear_ready();
        }
    }
}
