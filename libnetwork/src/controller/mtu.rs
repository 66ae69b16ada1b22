//! Keeps the MTU of running containers in line with their networks and with this host.
//!
//! An interface in a network of the cluster has the MTU of that network. An interface to the outside has that of the host's way
//! out, at most 1,500, and no more than the operator has set for a network of the container. Otherwise servers send packets that
//! are lost on the way.
//!
//! The port of an interface shows what was set last. So a container that changes its own end keeps that until the next change.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::{Key, NetworkId};
use overlay_sync::DataPath;
use overlay_sync::kernel::container::Namespace;
use tokio::time::sleep;

use super::{AttachError, Controller, Endpoint, GATEWAY, HOST, Host};
use crate::cluster::Definitions;
use crate::drivers::{blocking, open, port_name};
use crate::endpoint::Phase;
use crate::fault::{Fault, Subject};

/// MTU of Ethernet, which a bridge has by default.
const ETHERNET: u32 = 1_500;

/// Docker's bridge to the outside.
const DOCKER_GATEWAY: &str = "docker_gwbridge";

/// Pause before an interface is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Number of searches for Docker's interface to the outside. It comes after ours, and not at all in an internal network.
const SEARCHES_MAX: u32 = 20;

/// The MTUs that this host wants, and those that it has set.
#[derive(Debug)]
pub(super) struct Mtus {
    definitions: Definitions,
    path: DataPath,
    done: BTreeMap<Interface, Done>,
}

/// An interface of a container, by the id of an endpoint.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Interface {
    /// That of the endpoint, in a network of the cluster.
    Overlay(Key, NetworkId),
    /// That of the endpoint, on a bridge of this host.
    Bridge(Key),
    /// The one that Docker has added for the way out.
    OfDocker(Key),
}

#[derive(Clone, Copy, Debug, Default)]
struct Done {
    /// The wanted MTU that the interface has followed last, with the number of its namespace.
    followed: Option<(u32, u64)>,
    /// MTU that Docker gave to an interface that was lowered.
    original: Option<u32>,
    searches: u32,
}

impl Controller {
    /// Makes the interfaces of running containers follow the MTU of their networks and of this host, while the node runs.
    /// [`Definitions::serve_data_path`] has to run as well.
    pub async fn follow_mtus(self, definitions: Definitions, path: DataPath) {
        let Ok(mut networks) = definitions.watch_networks().await else {
            return;
        };
        let (host, mut local) = (&self.0, definitions.local.subscribe());
        let mut endpoints = host.endpoints.watch();
        *host.mtus.lock().await = Some(Mtus {
            definitions,
            path,
            done: BTreeMap::new(),
        });
        loop {
            let is_complete = host.fit_interfaces().await;
            tokio::select! {
                changed = networks.changed() => if changed.is_err() {
                    return;
                },
                _ = local.changed() => {}
                _ = endpoints.changed() => {}
                () = sleep(RETRY_PAUSE), if !is_complete => {}
            }
        }
    }
}

impl Host {
    /// Sets the MTUs of a new container before its program starts, unless it has the usual way out.
    pub(super) async fn fit_new(&self, endpoint: &Endpoint) {
        let definitions = self
            .mtus
            .lock()
            .await
            .as_ref()
            .map(|it| it.definitions.clone());
        let Some(definitions) = definitions else {
            return;
        };
        let networks = definitions.known_networks();
        let set = networks
            .find(endpoint.network.as_str())
            .and_then(|it| it.mtu);
        let mut limits = set.into_iter().chain(definitions.outside_mtu());
        if limits.any(|mtu| mtu < ETHERNET) {
            self.fit_interfaces().await;
        }
    }

    /// Changes the interfaces whose wanted MTU is new. Returns false if some need a retry.
    async fn fit_interfaces(&self) -> bool {
        let Some(mtus) = &mut *self.mtus.lock().await else {
            return true;
        };
        let endpoints = self.endpoints.filter(|endpoint| !endpoint.is_starting);
        let mut before = std::mem::take(&mut mtus.done);
        let (mut is_complete, mut has_changed) = (true, false);
        for (interface, endpoint, mtu) in self.wanted_mtus(&mtus.definitions, &endpoints) {
            let mut done = before.remove(&interface).unwrap_or_default();
            let wanted = Some((mtu, endpoint.namespace_id.number()));
            if done.followed != wanted {
                let fitted = fit(&mtus.path, (&interface, endpoint), mtu, &mut done).await;
                let fitted = fitted.or_else(|error| match self.phase(endpoint) {
                    Phase::Ended => Ok(Some(false)),
                    Phase::Reserved | Phase::Running => Err(error),
                });
                match fitted {
                    Ok(Some(is_changed)) => {
                        (done.followed, done.searches) = (wanted, 0);
                        has_changed |= is_changed;
                    }
                    Ok(None) | Err(_) => is_complete = false,
                }
                let kind = match interface {
                    Interface::OfDocker(_) => "outside-mtu",
                    Interface::Overlay(..) | Interface::Bridge(_) => "mtu",
                };
                let fault = fitted.err().map(|error| fault(endpoint, mtu, &error));
                self.faults.set(&format!("{kind}/{}", endpoint.id), fault);
            }
            mtus.done.insert(interface, done);
        }
        if has_changed {
            // Fails only if the data path has ended.
            mtus.path.retry_layouts().await.ok();
        }
        is_complete
    }

    /// Returns the interfaces of endpoints with the MTUs that they should have.
    fn wanted_mtus<'a>(
        &self,
        definitions: &Definitions,
        endpoints: &'a [Endpoint],
    ) -> Vec<(Interface, &'a Endpoint, u32)> {
        let Some(local) = definitions.local.borrow().clone() else {
            return Vec::new();
        };
        let (defined, own) = (definitions.known_networks(), self.networks.list());
        let outside = local.outside_mtu.unwrap_or(ETHERNET).min(ETHERNET);
        let (mut wanted, mut limits) = (Vec::new(), BTreeMap::new());
        for endpoint in endpoints {
            let Some(network) = defined.find(endpoint.network.as_str()) else {
                continue;
            };
            let interface = Interface::Overlay(endpoint.id.clone(), endpoint.network.clone());
            // A smaller MTU would remove the IPv6 addresses of the container.
            let mtu = local
                .mtu_of(network)
                .filter(|mtu| *mtu >= network.mtu_min());
            wanted.extend(mtu.map(|mtu| (interface, endpoint, mtu)));
            let container = endpoint.namespace_id.number();
            let (limit, _) = limits.entry(container).or_insert((outside, endpoint));
            *limit = network
                .mtu
                .filter(|_| !network.internal)
                .map_or(*limit, |it| it.min(*limit));
        }
        for (limit, endpoint) in limits.values().filter(|(_, it)| it.is_of_engine) {
            wanted.push((Interface::OfDocker(endpoint.id.clone()), *endpoint, *limit));
        }
        for endpoint in endpoints {
            let network = own.iter().find(|it| it.id == endpoint.network);
            let Some(network) = network.filter(|it| it.driver == "bridge" && !it.internal) else {
                continue;
            };
            let limit = limits.get(&endpoint.namespace_id.number());
            let limit = limit.filter(|_| network.name.as_str() == GATEWAY);
            let min = network.subnets.map_or(0, |it| it.mtu_min());
            let mtu = limit.map_or(outside, |(limit, _)| *limit).max(min);
            wanted.push((Interface::Bridge(endpoint.id.clone()), endpoint, mtu));
        }
        wanted
    }
}

/// Gives an MTU to an interface. Returns true if it had another one, and `None` if it may still appear.
async fn fit(
    path: &DataPath,
    (interface, endpoint): (&Interface, &Endpoint),
    mtu: u32,
    done: &mut Done,
) -> Result<Option<bool>, AttachError> {
    let (outer, endpoint) = match interface {
        Interface::Overlay(_, network) => match path.namespace(network).await {
            Ok(path) => (path, endpoint.clone()),
            // The data path reports why it does not run.
            Err(_) => return Ok(None),
        },
        Interface::Bridge(_) => (HOST.into(), endpoint.clone()),
        Interface::OfDocker(_) => return fit_docker(endpoint.clone(), mtu, done).await,
    };
    blocking(move || {
        let (mut outer, port) = (open(&outer)?.0, port_name(&endpoint.id));
        if outer.mtu_of(&port)?.is_none_or(|found| found == mtu) {
            return Ok(Some(false));
        }
        outer.set_pair_mtu(&port, &mut container(&endpoint)?, mtu)?;
        Ok(Some(true))
    })
    .await
}

/// Limits the MTU of Docker's interface to the outside. It never gets a larger one than Docker gave it.
async fn fit_docker(
    endpoint: Endpoint,
    limit: u32,
    done: &mut Done,
) -> Result<Option<bool>, AttachError> {
    let original = done.original;
    if (limit == ETHERNET && original.is_none()) || done.searches >= SEARCHES_MAX {
        return Ok(Some(false));
    }
    let found = blocking(move || -> Result<_, AttachError> {
        let (mut host, mut container) = (Namespace::host()?, container(&endpoint)?);
        let Some(port) = host.port_to(DOCKER_GATEWAY, &mut container)? else {
            return Ok(None);
        };
        let original = original.or(host.mtu_of(&port)?).unwrap_or(ETHERNET);
        let limit = if limit == ETHERNET { original } else { limit };
        host.set_pair_mtu(&port, &mut container, original.min(limit))?;
        Ok(Some(original))
    });
    let found = found.await?;
    (done.original, done.searches) = (found.or(original), done.searches + 1);
    Ok(found.map(|_| false))
}

/// Opens the namespace of a container.
fn container(endpoint: &Endpoint) -> Result<Namespace, AttachError> {
    let (namespace, id) = open(&endpoint.namespace)?;
    let ended = || AttachError::Other("the container has ended".into());
    endpoint.is_in(&id).then_some(namespace).ok_or_else(ended)
}

fn fault(endpoint: &Endpoint, mtu: u32, error: &AttachError) -> Fault {
    let name = &endpoint.name;
    let text = format!("container {name} does not get the MTU {mtu}: {error}");
    let subject = Subject::Container(name.to_string());
    Fault::new(subject, text, "restart the container")
}
