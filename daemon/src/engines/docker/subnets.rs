//! Chooses the subnets of a network that a user creates in Docker without any.
//!
//! Programs such as Redis Cluster store the addresses of their peers, so a stack should get the same subnets after
//! `docker compose down` and `up`. The cluster remembers the names and the subnets of removed networks, but Docker
//! requests a subnet before it reports the name.
//!
//! * Docker 25 and later lock the name while they create a network. The agent finds the locked one among the names of
//!   the removed networks. Requests that arrive together differ in nothing, so their networks get new subnets. A guess
//!   would give one network the addresses that programs have stored for another.
//! * With an earlier Docker, a host takes the first free subnet in an order of its own. So it repeats its choices if
//!   its networks are created in the same order, and two hosts seldom choose the same subnet at the same moment.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use ipnet::IpNet;
use libnetwork::Name;
use libnetwork::store::RemovedNetwork;
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde_json::json;
use tokio::time::timeout;
use tracing::warn;

use super::Docker;
use super::client::create;

/// The first version of Docker that locks the name of a new network.
const LOCKING_VERSION: u32 = 25;

/// Number of removed networks whose names are tried, beginning with the latest.
const NAMES_MAX: usize = 64;

/// Time without an answer after which a name counts as locked. A network that returns is delayed by this time.
const ANSWER_MAX: Duration = Duration::from_millis(300);

/// Limit on the attempts to single out one name. A busy Docker can answer late for other names too.
const ATTEMPTS_MAX: usize = 5;

/// The facts from which a new network gets its subnets.
#[derive(Debug)]
pub(super) struct Preference {
    /// The name that selects the order in which free subnets are tried.
    seed: Name,
    /// The earlier network with the name of the new one.
    returning: Option<RemovedNetwork>,
}

impl Docker {
    /// Finds out which subnets the network that Docker is creating should get.
    pub(super) async fn preference(&self) -> Result<Preference> {
        // The cluster may still have a network that the user has removed a moment ago.
        self.settle().await;
        Ok(match self.locks_names().await? {
            true => Preference {
                seed: random_name()?,
                returning: self.returning_network().await?,
            },
            false => Preference {
                seed: Name::try_from(self.db.id().tag().to_string())?,
                returning: None,
            },
        })
    }

    /// Returns a free subnet for a new network. `length` is the prefix length that the user has given.
    pub(super) async fn choose_subnet(
        &self,
        Preference { seed, returning }: Preference,
        is_ipv6: bool,
        length: Option<u8>,
    ) -> Result<IpNet> {
        let mut taken = self.taken_subnets().await?;
        let free = self.first_free(&seed, is_ipv6, &taken)?;
        let length = length.unwrap_or(free.prefix_len());
        ensure!(
            length >= free.prefix_len(),
            "give the address of a subnet that is larger than /{}",
            free.prefix_len()
        );
        let free = IpNet::new(free.addr(), length)?;
        let earlier = returning.and_then(|network| {
            // The cluster still has the network if other hosts use it.
            let known = self.definitions.network_store.known();
            let own = Vec::from_iter(
                known
                    .find(&network.name)
                    .into_iter()
                    .flat_map(|it| it.subnets.iter()),
            );
            taken.retain(|it| !own.contains(it));
            network.subnet_instead_of(free, &taken)
        });
        Ok(earlier.unwrap_or(free))
    }

    /// Returns a random subnet that no network of the cluster or of Docker has.
    pub(super) async fn free_subnet(&self, is_ipv6: bool) -> Result<IpNet> {
        self.first_free(&random_name()?, is_ipv6, &self.taken_subnets().await?)
    }

    /// Returns the subnet that the cluster would give to a network with the name `seed`.
    fn first_free(&self, seed: &Name, is_ipv6: bool, taken: &[IpNet]) -> Result<IpNet> {
        let known = self.definitions.network_store.known();
        let free = match is_ipv6 {
            true => known.default_ipv6_subnet(seed, taken),
            false => known.default_subnet(seed, taken).map(IpNet::V4),
        };
        free.context("no subnet is left")
    }

    /// Returns the subnets and routes of the cluster, and the subnets of the networks that Docker has or is creating.
    async fn taken_subnets(&self) -> Result<Vec<IpNet>> {
        let mut taken = self.definitions.network_store.taken_subnets().await?;
        taken.extend(self.ipam.new_subnets());
        taken.extend(self.reconciler.subnets());
        Ok(taken)
    }

    async fn locks_names(&self) -> Result<bool> {
        let version = self.client.version().await?;
        let major = version.split('.').next().and_then(|it| it.parse().ok());
        // Only builds from the source have no number.
        Ok(major.is_none_or(|major: u32| major >= LOCKING_VERSION))
    }

    /// Returns the removed network whose name Docker has locked. Returns `None` while it has locked several of these
    /// names or waits for several subnets, because a name can then belong to another request.
    async fn returning_network(&self) -> Result<Option<RemovedNetwork>> {
        let daemon = self.client.daemon()?;
        let mut networks = self.reconciler.removed_networks();
        networks.truncate(NAMES_MAX);
        for _ in 0..ATTEMPTS_MAX {
            let was_alone = self.ipam.is_only_request();
            let tried = networks.into_iter().map(async |network| {
                let is_locked = is_locked(&daemon.api, &network.name).await;
                is_locked.then_some(network)
            });
            networks = join_all(tried).await.into_iter().flatten().collect();
            let is_alone = was_alone && self.ipam.is_only_request();
            if networks.len() <= usize::from(is_alone) {
                return Ok(networks.pop());
            }
        }
        Ok(None)
    }
}

/// Returns true if Docker is creating a network with a name.
///
/// Docker refuses every network that is both config-only and internal, so the request changes nothing. It does that
/// only after it has locked the name (`NewNetwork` in moby's `libnetwork/controller.go`).
async fn is_locked(api: &bollard::Docker, name: &str) -> bool {
    let invalid = json!({"Name": name, "Driver": "null", "ConfigOnly": true, "Internal": true});
    let answer = timeout(ANSWER_MAX, create(api, &invalid)).await;
    // A later Docker might accept the request. Its network would then keep the stack from using that name.
    if let Ok(Ok(id)) = &answer
        && let Err(error) = api.remove_network(id).await
    {
        warn!(%error, network = name, "Cannot remove a network that Docker should have refused");
    }
    answer.is_err()
}

fn random_name() -> Result<Name> {
    Ok(Name::try_from(format!("{:016x}", SysRng.try_next_u64()?))?)
}
