//! Docker's IPAM calls, which request subnets and addresses. The calls identify a network only by its subnet, and never
//! name the container.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base::tasks;
use ipnet::IpNet;
use libnetwork::controller::Endpoint;
use libnetwork::engine::Engine as _;
use parking_lot::Mutex;
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};

use super::Docker;
use crate::engines::shared::first_address;

/// Option that marks a request as one for a gateway address.
const ADDRESS_TYPE: &str = "RequestAddressType";

/// Longest time between the requests for a container's IPv4 and IPv6 address. This timeout expires only if Docker exits
/// between the two requests.
const PAIR_MAX: Duration = Duration::from_secs(5);

/// Longest time between the request for a subnet and the creation of its network.
const CREATION_MAX: Duration = Duration::from_secs(10);

/// Body of `RequestPool`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PoolRequest {
    pool: String,
    #[serde(default)]
    sub_pool: String,
    #[serde(default)]
    v6: bool,
}

/// Answer to `RequestPool`, and body of `ReleasePool`.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Pool {
    #[serde(rename = "PoolID")]
    id: String,
    #[serde(default)]
    pool: String,
}

/// Body of `RequestAddress` and `ReleaseAddress`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AddressRequest {
    #[serde(rename = "PoolID")]
    pool_id: String,
    #[serde(default)]
    address: String,
    #[serde(default)]
    options: Option<BTreeMap<String, Value>>,
}

/// Answer to `RequestAddress`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Address {
    address: IpNet,
}

/// State between the calls. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Ipam {
    /// Subnets of the networks that Docker is creating. An address that Docker requests there is an auxiliary address.
    new: Arc<Mutex<BTreeMap<IpNet, NewPool>>>,
    /// Held from the choice of a subnet until it is in `new`, so that concurrent requests get different subnets.
    choosing: Arc<tokio::sync::Mutex<()>>,
    /// Each request that waits for the choice of a subnet holds a weak reference to this.
    waiting: Arc<()>,
    /// Lock that pairs a container's IPv4 request with its IPv6 request, because nothing in the two requests links
    /// them. Docker sends the IPv6 request directly after the IPv4 request. The lock is held from the first request to
    /// the second, so the IPv4 request of the next container has to wait.
    pair: Arc<tokio::sync::Mutex<()>>,
    /// The endpoint whose IPv6 address Docker requests next.
    last: Arc<Mutex<Option<Last>>>,
}

/// A subnet of a network that Docker is creating.
#[derive(Clone, Debug, Default)]
pub(super) struct NewPool {
    /// A random number that distinguishes this request from a later one for the same subnet.
    number: u64,
    /// True if this agent chose the subnet.
    pub(super) is_chosen: bool,
    /// True if the user gave only the size of the subnet.
    pub(super) is_any: bool,
    pub(super) range: Option<IpNet>,
}

#[derive(Debug)]
struct Last {
    endpoint: Endpoint,
    _pair: Option<OwnedMutexGuard<()>>,
}

impl Docker {
    /// Returns the subnet of a new network.
    pub(super) async fn request_pool(&self, request: &PoolRequest) -> Result<Pool> {
        let parse = |text: &str| {
            (!text.is_empty())
                .then(|| text.parse::<IpNet>())
                .transpose()
        };
        let given = parse(&request.pool).context("the subnet")?;
        let range = parse(&request.sub_pool).context("--ip-range")?;
        // `0.0.0.0/24` means any subnet of that size.
        let any = given.filter(|subnet| subnet.addr().is_unspecified());
        let length = any.map(|it| it.prefix_len());
        let (subnet, choosing) = match given.filter(|_| any.is_none()) {
            Some(subnet) => (subnet, None),
            None => {
                let _waiting = Arc::downgrade(&self.ipam.waiting);
                let preference = self.preference().await?;
                let choosing = self.ipam.choosing.lock().await;
                let subnet = self.choose_subnet(preference, request.v6, length).await?;
                (subnet, Some(choosing))
            }
        };
        let number = SysRng.try_next_u64()?;
        let pool = NewPool {
            number,
            is_chosen: choosing.is_some(),
            is_any: any.is_some(),
            range,
        };
        self.ipam.new.lock().insert(subnet, pool);
        let new = Arc::clone(&self.ipam.new);
        tasks::spawn_request(async move {
            // Expire the entry, because Docker may exit before it creates the network.
            sleep(CREATION_MAX).await;
            new.lock().retain(|_, pool| pool.number != number);
        });
        let id = subnet.to_string();
        Ok(Pool {
            pool: id.clone(),
            id,
        })
    }

    /// Forgets the subnet of a network whose creation has failed. Removed networks need no work here, because the
    /// reconciler learns of them from Docker's events.
    pub(super) fn release_pool(&self, pool: &Pool) -> Result<()> {
        self.ipam.end_creation(pool.id.parse().context("the pool")?);
        Ok(())
    }

    /// Allocates an address.
    pub(super) async fn request_address(&self, request: &AddressRequest) -> Result<Address> {
        let pool: IpNet = request.pool_id.parse().context("the pool")?;
        let ip: Option<IpAddr> = match request.address.as_str() {
            "" => None,
            address => Some(address.parse()?),
        };
        let is_gateway = request
            .options
            .iter()
            .any(|it| it.contains_key(ADDRESS_TYPE));
        if is_gateway || self.is_auxiliary(pool, ip).await? {
            // No reservation is needed: the network's definition keeps containers from getting this address.
            let ip = ip
                .or_else(|| first_address(pool))
                .context("the subnet is too small")?;
            return Ok(Address {
                address: IpNet::new(ip, pool.prefix_len())?,
            });
        }
        if pool.addr().is_ipv6() {
            return self.second_address(ip).await;
        }
        let endpoint = self.reconciler.reserve(pool, ip).await?;
        let address = endpoint.addresses.iter().find(|net| net.addr().is_ipv4());
        let address = *address.context("the network has no IPv4 addresses")?;
        if endpoint.addresses.len() > 1 {
            self.ipam.begin_pair(endpoint).await;
        }
        Ok(Address { address })
    }

    /// Returns the IPv6 address of the container whose IPv4 address was requested last.
    async fn second_address(&self, wanted: Option<IpAddr>) -> Result<Address> {
        let last = self.ipam.last.lock().take().map(|last| last.endpoint);
        let last = last.context("the network has no IPv6 subnet in the cluster, or no IPv4 address was requested before")?;
        let [first, address] = last.addresses[..] else {
            bail!("the network has no IPv6 addresses");
        };
        if wanted.is_some_and(|wanted| wanted != address.addr()) {
            // Release the IPv4 address here, because Docker does not release it after this refusal.
            self.reconciler.release(first.trunc(), first.addr()).await?;
            bail!(
                "both addresses of a container end with the same number: leave out --ip6, or add the --ip that belongs to it; in a Compose file these are ipv6_address and ipv4_address"
            );
        }
        Ok(Address { address })
    }

    /// Returns true if Docker requests `ip` as an auxiliary address of a network that it is creating, not for a
    /// container.
    ///
    /// Normally, no container can be in a network that is still being created, so each request for a specific address
    /// in its subnet is auxiliary. But a network for swarm shares its subnet with another Docker network, whose
    /// containers may be starting. For such a subnet, only the addresses that the network's definition reserves are
    /// auxiliary.
    async fn is_auxiliary(&self, pool: IpNet, ip: Option<IpAddr>) -> Result<bool> {
        let Some(ip) = ip.filter(|_| self.ipam.new.lock().contains_key(&pool)) else {
            return Ok(false);
        };
        let known = self.definitions.network_store.known();
        let mut for_swarm = known.iter().filter(|it| it.swarm.is_some());
        if for_swarm.any(|it| it.options.reserved.values().any(|other| *other == ip)) {
            return Ok(true);
        }
        let snapshot = self.client.observe(false).await?.unwrap_or_default();
        let mut networks = snapshot.networks.iter();
        Ok(!networks.any(|it| it.is_ours && it.settings.subnets.contains(&pool)))
    }

    /// Frees the addresses of a container.
    pub(super) async fn release_address(&self, request: &AddressRequest) -> Result<()> {
        let (pool, address): (IpNet, IpAddr) = (request.pool_id.parse()?, request.address.parse()?);
        // Docker releases both addresses of a container. The IPv4 call frees both, so the IPv6 call is ignored.
        if address.is_ipv4() {
            // If the container could not start, Docker has never joined the endpoint, so it is still in `created`.
            self.created.lock().retain(|_, it| !it.has_address(address));
            let is_released = |last: &mut Last| last.endpoint.has_address(address);
            self.ipam.last.lock().take_if(is_released);
            self.reconciler.release(pool, address).await?;
        }
        Ok(())
    }
}

impl Ipam {
    /// Returns the subnets of the networks that Docker is creating.
    pub(super) fn new_subnets(&self) -> Vec<IpNet> {
        self.new.lock().keys().copied().collect()
    }

    /// Returns true if no other request waits for the choice of a subnet.
    pub(super) fn is_only_request(&self) -> bool {
        Arc::weak_count(&self.waiting) <= 1
    }

    /// Returns the stored state of a new network's subnet.
    pub(super) fn new_pool(&self, subnet: IpNet) -> NewPool {
        self.new.lock().get(&subnet).cloned().unwrap_or_default()
    }

    /// Removes the stored state of a new network's subnet. From then on, address requests in that subnet count as
    /// requests for containers.
    pub(super) fn end_creation(&self, subnet: IpNet) {
        self.new.lock().remove(&subnet);
    }

    /// Waits until the previous container has its IPv6 address, then expects the IPv6 request for `endpoint`.
    async fn begin_pair(&self, endpoint: Endpoint) {
        let pair = timeout(2 * PAIR_MAX, Arc::clone(&self.pair).lock_owned()).await;
        let ipam = self.clone();
        let expected = endpoint.clone();
        *self.last.lock() = Some(Last {
            endpoint,
            _pair: pair.ok(),
        });
        tasks::spawn_request(async move {
            sleep(PAIR_MAX).await;
            ipam.end_pair(&expected);
        });
    }

    /// Stops expecting the IPv6 request for an endpoint. Docker sends no such request if the network has no IPv6 subnet
    /// in Docker.
    pub(super) fn end_pair(&self, endpoint: &Endpoint) {
        self.last
            .lock()
            .take_if(|last| last.endpoint.id == endpoint.id);
    }
}
