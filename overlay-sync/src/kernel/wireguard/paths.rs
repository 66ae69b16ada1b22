//! Sends the pings of [`Paths`], and carries the gossip of hosts that have no path outside of WireGuard.

use std::collections::BTreeMap;
use std::fs::File;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::tasks::now;
use networkdb::internal::Node;
use networkdb::internal::node::Tunnel;
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use super::pings::{Echo, Pinger};
use super::relay::{self, Rules};
use super::{Config, PERIOD, PeerState, WireGuard};
use crate::kernel::sys::netns::{self, NamespaceId};
use crate::relay::Topology;
use crate::relay::paths::{Path, Paths};

/// The namespace of the WireGuard device, which the node uses as a tunnel for its gossip.
#[derive(Debug)]
struct Inside {
    wireguard: WireGuard,
    namespace: File,
}

impl WireGuard {
    /// Returns the paths to the peers by their tunnel addresses, now and after each change. A peer that is not listed
    /// has only the direct path.
    #[must_use]
    pub fn paths(&self) -> watch::Receiver<BTreeMap<IpAddr, Path>> {
        self.0.chosen.subscribe()
    }

    /// Returns the endpoints from which peers behind a NAT reach this host directly, now and after each change.
    #[must_use]
    pub fn observed(&self) -> watch::Receiver<BTreeMap<IpAddr, SocketAddr>> {
        self.0.observed.subscribe()
    }

    /// Tests the handshake and the direct path to a peer, because a packet for it was lost.
    pub fn doubt(&self, peer: IpAddr) {
        let config = self.0.wanted.lock().config.clone();
        if let Some(Ok(config)) = config.as_deref()
            && self.0.restarts.lock().doubt(config.local.ip(), peer)
        {
            self.0.changed.notify_one();
        }
        if let Some(paths) = &mut *self.0.paths.lock() {
            paths.doubt(peer, now().into_std());
            self.0.paths_due.notify_one();
        }
    }

    /// Chooses the paths, and gives the node its sockets inside the tunnels. Does nothing while all paths are fixed.
    pub async fn keep_paths(&self, db: &Node) {
        let mut active = self.0.active.subscribe();
        loop {
            let is_active = active.borrow_and_update().is_some();
            let serve = async {
                let served = if is_active {
                    self.serve(db).await
                } else {
                    pending().await
                };
                self.0.state.lock().socket_error = served.err().map(|it| it.to_string());
                sleep(PERIOD).await;
            };
            tokio::select! {
                _ = active.changed() => self.0.state.lock().socket_error = None,
                () = serve => {}
            }
        }
    }

    async fn serve(&self, db: &Node) -> io::Result<()> {
        let namespace = self.namespace().map_err(io::Error::other)?;
        let pinger = Pinger::open(&namespace, db.advertised_addr().is_ipv6(), now().into_std())?;
        let wireguard = self.clone();
        let inside = Arc::new(Inside {
            wireguard,
            namespace,
        });
        tokio::select! {
            biased;
            served = db.serve_tunnel(inside) => served,
            pinged = self.ping(&pinger, db) => pinged,
        }
    }

    async fn ping(&self, pinger: &Pinger, db: &Node) -> io::Result<()> {
        self.0.state.lock().socket_error = None;
        loop {
            let at = now().into_std();
            let polled = self.with_paths(|it| {
                it.set_slowdown(db.slowdown());
                it.set_awaits_link(db.awaits_link());
                (it.poll(at), it.deadline(at))
            });
            let (pings, deadline) = polled.unwrap_or_default();
            for to in pings {
                // A ping that cannot be sent times out like a lost one.
                drop(pinger.send(to, at));
            }
            let due = async {
                match deadline {
                    Some(at) => sleep_until(at.into()).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                received = pinger.receive() => {
                    let (from, echo) = received?;
                    self.with_paths(|paths| match echo {
                        Echo::Request => paths.pinged_from(from, now().into_std()),
                        Echo::Reply(sent) => paths.answered(from, sent, now().into_std()),
                    });
                }
                () = self.0.paths_due.notified() => {}
                () = due => {}
            }
        }
    }

    /// Passes the topology of `config` to the path selection. Returns the relay rules that the paths need, and the
    /// endpoints to try.
    pub(super) fn update_paths(
        &self,
        config: &Config,
        namespace: &File,
    ) -> (Option<Rules>, BTreeMap<IpAddr, SocketAddr>) {
        let Some(topology) = config.topology.clone().filter(Topology::has_choices) else {
            *self.0.paths.lock() = None;
            return Default::default();
        };
        let is_new = self.0.paths.lock().is_none();
        // Start with the relayed routes of an earlier run. Without them, traffic would pause until the paths are found
        // again.
        let earlier = is_new.then(|| relay::read_routes(namespace).unwrap_or_default());
        let mut paths = self.0.paths.lock();
        let new = || {
            Paths::new(
                topology.clone(),
                &earlier.unwrap_or_default(),
                now().into_std(),
            )
        };
        let paths = paths.get_or_insert_with(new);
        paths.set_topology(topology, now().into_std());
        if paths.take_changed() {
            self.0.paths_due.notify_one();
        }
        (Rules::of(paths), paths.take_endpoints())
    }

    /// Publishes the paths to their watchers. Call it after the device has been updated.
    pub(super) fn publish_paths(
        &self,
        namespace: Option<NamespaceId>,
        peers: &BTreeMap<IpAddr, PeerState>,
    ) {
        let paths = self.0.paths.lock();
        let chosen: BTreeMap<IpAddr, Path> = paths.iter().flat_map(Paths::iter).collect();
        let observed = peers
            .iter()
            .filter(|(ip, _)| paths.as_ref().is_some_and(|it| it.observes(**ip)));
        replace(
            &self.0.observed,
            observed
                .filter_map(|(ip, it)| Some((*ip, it.endpoint?)))
                .collect(),
        );
        replace(&self.0.chosen, chosen);
        replace(&self.0.active, namespace.filter(|_| paths.is_some()));
    }

    /// Runs `call` on the paths, and triggers a repair of the device if they have changed.
    fn with_paths<T>(&self, call: impl FnOnce(&mut Paths) -> T) -> Option<T> {
        let mut paths = self.0.paths.lock();
        let paths = paths.as_mut()?;
        let result = call(paths);
        if paths.take_changed() {
            self.0.changed.notify_one();
        }
        Some(result)
    }
}

impl Tunnel for Inside {
    fn carries(&self, to: IpAddr) -> bool {
        self.wireguard
            .0
            .paths
            .lock()
            .as_ref()
            .is_some_and(|it| it.carries_gossip(to))
    }

    fn socket(&self, domain: Domain, kind: Type) -> io::Result<Socket> {
        netns::inside(&self.namespace, || Socket::new(domain, kind, None))
    }
}

fn replace<T: PartialEq>(watched: &watch::Sender<T>, new: T) {
    watched.send_if_modified(|held| std::mem::replace(held, new) != *held);
}
