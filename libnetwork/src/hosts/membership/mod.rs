//! The hosts of a cluster: which exist, which are up, and where they are reached.
//!
//! ```text
//! nodes, tables, messages ─▶ Owner ─▶ HostMap ─▶ plan ─▶ steps: records, calls, WireGuard, a restart
//!                                        └─▶ firewall, findings, data path, services, discovery
//! ```
//!
//! One task has all state, in the struct `Owner`. A [`Membership`] sends messages to that task, and reads its map.
//! A map can be slightly outdated. Leases, consent and key rotation therefore read the nodes and the tables directly.
//!
//! | file | has |
//! |---|---|
//! | `map`, `own`, `owner` | the [`HostMap`], its part about this host, and its only writer |
//! | `plan`, `task` | the decisions about this host and the others, and the loop that serves the messages and carries the decisions out |
//! | `records`, `keys`, `life`, `bootstrap`, `decoded` | the tables about hosts |
//! | `removal` | the bar on hosts that a person has removed |
//! | `join`, `introductions` | the requests with which hosts find each other, and the attestations from them |
//! | `names`, `token` | the addresses to which hosts send join requests |
//! | `address`, `device` | the address of this host, and the Rust traits that hide the real machine from tests |
//!
//! `owner` joins the nodes, five tables and the observations of the data path, and publishes a map after each change.
//! It reads only the records that have changed, but still passes over all hosts. So the changes within
//! `pace::merge_time` share one pass. A reader gets the map and the hosts that have changed, and waits only for the
//! fields that it uses.
//!
//! | term | definition | code |
//! |---|---|---|
//! | up | the host's agent is a live member. One that has missed a probe is still up | `hosts::list::is_up` |
//! | present | it is up, or its containers answer without an agent | `HostEntry::is_present` |
//! | reachable | it is present, and the probes of the network's tunnel pass | `HostEntry::is_reachable_in` |
//!
//! The prober gives its verdict on a tunnel to the map and to the balancer in one step, because a backend must be
//! avoided before its record becomes visible.
//!
//! The plan does no I/O, and its steps run with the `schedule` of the other reconcilers. The machine is behind the
//! traits `Device`, `Interfaces` and `AddressFile`, so `simulate-containers --only years` runs all of this behind
//! simulated routers.
//!
//! A change of the address of host A takes these steps:
//!
//! 1. On A, the kernel reports it. `address/choice.rs` selects the new address, and the agent stores it and starts
//!    again. So all other code sees one address.
//! 2. The node signs the new address and calls its members. The plan publishes A's record and its attestation, which
//!    has the new tunnel address. `move_records` gives that address to the records of A's containers.
//! 3. On host B, the node signals the change (`networkdb/src/node/member_signal.rs`), and the tables report the
//!    records. `owner` publishes a map in which A's entry differs.
//! 4. `plan/wireguard.rs` makes the configuration of B's device from it, and `overlay-sync` sets A's endpoint in the
//!    kernel.
//! 5. `daemon/src/datapath/firewall.rs` admits VXLAN from the new address, and `store/feed.rs` reads the MTU of the
//!    route to it.
//! 6. B's data path replaces the rows for A's containers. It follows their records, not the map.

pub mod address;
mod bootstrap;
mod decoded;
mod device;
pub(crate) mod drain;
mod introductions;
mod join;
mod keys;
pub mod life;
mod map;
mod names;
mod own;
mod owner;
mod plan;
pub(crate) mod records;
mod removal;
mod task;
mod token;

use std::sync::Arc;
use std::time::Duration;

use base::opaque::Opaque;
use networkdb::internal::Node;
use networkdb::{Closed, NetworkError};
use overlay_sync::driver::BrokenTunnels;
use overlay_sync::pace::Pace;
use tokio::sync::{mpsc, oneshot, watch};

use self::address::AddressHandle;
pub use self::device::{Device, Tunnels};
pub use self::join::{JoinRequest, Request};
pub use self::keys::Revocations;
pub use self::map::{Change, HostEntry, HostMap, HostWatch, Troubles, TunnelTrouble};
use self::owner::{Owner, Precision};
use self::task::{Input, Message, Role};
pub use self::token::TokenAddresses;
use crate::fault::Registry;
use crate::hosts::list::Underlay;
use crate::model::networks::Networks;
use crate::model::tables::{Decoded, cluster};

/// Interval between two checks.
const PERIOD: Duration = Duration::from_secs(1);

/// The hosts of a cluster, and this host's membership in it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Membership(Opaque<Handle>);

#[derive(Debug)]
struct Handle {
    node: Node,
    networks: Decoded,
    faults: Registry,
    map: watch::Receiver<Arc<HostMap>>,
    messages: mpsc::UnboundedSender<Message>,
}

impl Membership {
    /// Starts the task, and reads the hosts for the first time. The task ends with the last handle.
    pub(crate) async fn open(
        node: &Node,
        networks: Decoded,
        faults: Registry,
    ) -> Result<Self, Closed> {
        let (owner, map) = Owner::open(node).await?;
        let (messages, inbox) = mpsc::unbounded_channel();
        base::tasks::spawn("membership", task::run(owner, inbox));
        Ok(Self(Opaque::new(Handle {
            node: node.clone(),
            networks,
            faults,
            map,
            messages,
        })))
    }

    /// Makes this host act as an agent, until the returned future is dropped. That future ends when the node stops.
    /// Call this function before other parts of the agent start, because they depend on the site of this host.
    pub async fn start(
        &self,
        tunnels: Option<Tunnels>,
        address: AddressHandle,
    ) -> impl Future<Output = ()> + use<> {
        self.change(|it| (it.own.is_agent, it.own.tunnels) = (true, tunnels))
            .await;
        self.act(Some(address)).await
    }

    /// Makes a program that is not an agent act as a host, until the node stops. Returns at once in an agent.
    pub async fn run_unless_started(self) {
        if !self.map().own.is_agent {
            self.act(None).await.await;
        }
    }

    async fn act(&self, address: Option<AddressHandle>) -> impl Future<Output = ()> + use<> {
        let (mut running, stop) = oneshot::channel();
        let role = Role {
            membership: self.clone(),
            address,
            stop,
        };
        drop(self.send(Input::Act(Box::new(role))).await);
        async move { running.closed().await }
    }

    /// Sends a message to the task. The receiver ends once the map shows the result, and fails if the node has stopped.
    fn send(&self, input: Input) -> oneshot::Receiver<()> {
        let (done, receiver) = oneshot::channel();
        drop(self.0.messages.send(Message { input, done }));
        receiver
    }

    /// Changes the state without waiting. The task handles its messages in order, so each later call sees the change.
    fn note(&self, change: impl FnOnce(&mut Owner) + Send + 'static) {
        drop(self.send(Input::Change(Box::new(change))));
    }

    /// Changes the state, and returns a map that shows the change, unless the node has stopped.
    async fn change(&self, change: impl FnOnce(&mut Owner) + Send + 'static) -> Arc<HostMap> {
        drop(self.send(Input::Change(Box::new(change))).await);
        self.map()
    }

    /// Returns the latest map.
    #[must_use]
    pub fn map(&self) -> Arc<HostMap> {
        Arc::clone(&self.0.map.borrow())
    }

    /// Returns the map and its changes.
    #[must_use]
    pub fn watch(&self) -> HostWatch {
        HostWatch::new(self.0.map.clone())
    }

    /// Returns a map that has all changes and measurements until now.
    pub async fn refresh(&self) -> Result<Arc<HostMap>, Closed> {
        self.current_map(Precision::Exact).await
    }

    async fn current_map(&self, precision: Precision) -> Result<Arc<HostMap>, Closed> {
        let done = self.send(Input::Refresh(precision)).await;
        done.map(|()| self.map()).map_err(|_| Closed)
    }

    /// Returns true if this host has an inner address.
    #[must_use]
    pub fn is_inner(&self) -> bool {
        self.map().own.site.as_ref().is_some_and(|it| it.is_inner)
    }

    /// Sets the downtime after which the other hosts remove this host. With `None`, only an operator can remove it. The
    /// default is one day.
    pub fn set_expiry(&self, expiry: Option<Duration>) {
        self.note(move |it| it.own.expiry = expiry);
    }

    pub(crate) fn set_version(&self, version: String) {
        self.note(|it| it.own.version = version);
    }

    pub(crate) fn set_underlay(&self, underlay: Underlay) {
        self.note(|it| it.own.underlay = Some(underlay));
    }

    pub(crate) fn set_broken_tunnels(&self, broken: BrokenTunnels) {
        self.note(|it| it.own.broken_tunnels = broken);
    }

    /// Returns the time until the next round of an idle loop with this pace.
    #[must_use]
    pub fn until_beat(&self, pace: Pace) -> Duration {
        pace.until_beat(&self.0.node, true)
    }

    /// Attaches this host to `_cluster` if it is not, and waits until it has the tables of the others.
    pub(crate) async fn attach(&self) -> Result<(), NetworkError> {
        match self.0.node.attach(&cluster()).await {
            // `Incomplete` means that a host does not answer. Its entries arrive later.
            Ok(()) | Err(NetworkError::Incomplete { .. }) => {}
            Err(error) => return Err(error),
        }
        self.note(|it| it.own.is_ready = true);
        Ok(())
    }

    fn known_networks(&self) -> Networks {
        self.0.networks.stored(&self.0.node)
    }
}
