//! Prepares a container for the requests of its service, and finds out whether it serves them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::{BoxError, Key};
use overlay_sync::record::Protocol;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::controller::{AttachError, Endpoint, Inside, Namespaces};
use crate::definitions::{Name, NetworkDefinition};
use crate::services::{Check, ServiceDefinition};

/// Interval between two checks, and the time that one may take.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
const CHECK_MAX: Duration = Duration::from_secs(2);

/// Failed checks in a row after which a container gets no new connections.
const FAILURES_MAX: u32 = 2;

/// First and longest interval between two looks at a container that starts.
const START_PERIODS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(250)];

/// Longest wait for a container without a check to open a target port, or any port if its service has none.
const TARGET_WAIT: Duration = Duration::from_secs(30);
const ANY_WAIT: Duration = Duration::from_secs(5);

/// All that the routes and the check of a container depend on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(in crate::controller) struct Backend {
    pub(in crate::controller) id: Key,
    name: Name,
    namespace: PathBuf,
    interface: String,
    /// Its addresses, each with its gateway.
    addresses: Vec<(IpNet, IpAddr)>,
    targets: BTreeSet<(Protocol, u16)>,
    check: Option<Check>,
}

impl Backend {
    /// Describes a member of a service. Returns `None` until its container has the interface.
    pub(in crate::controller) fn new(
        endpoint: &Endpoint,
        service: &ServiceDefinition,
        network: &NetworkDefinition,
    ) -> Option<Self> {
        let labels = endpoint.member.as_ref()?.labels.as_ref();
        let gateways: Vec<IpNet> = network.options().gateways_of(network.subnets).collect();
        let addresses = endpoint.addresses.iter().filter_map(|net| {
            let gateway = gateways.iter().find(|it| it.contains(&net.addr()))?;
            Some((*net, gateway.addr()))
        });
        let targets = service.published().map(|port| match port.target_port {
            0 => (port.protocol, port.published_port),
            target => (port.protocol, target),
        });
        let check = labels.and_then(|labels| labels.check.clone());
        (!endpoint.is_starting && !endpoint.interface.is_empty()).then(|| Self {
            id: endpoint.id.clone(),
            name: endpoint.name.clone(),
            namespace: endpoint.namespace.clone(),
            interface: endpoint.interface.clone(),
            addresses: addresses.collect(),
            targets: targets.collect(),
            check: check.or(service.options().check),
        })
    }

    /// Returns true if its service has published ports.
    pub(in crate::controller) fn has_ports(&self) -> bool {
        !self.targets.is_empty()
    }

    /// Enters the container, and lets it reply to the clients of published ports.
    pub(in crate::controller) async fn prepare(
        &self,
        namespaces: &dyn Namespaces,
    ) -> Result<Box<dyn Inside>, AttachError> {
        let inside = namespaces.enter(&self.namespace).await?;
        if self.has_ports() {
            let has_udp = self.targets.iter().any(|it| it.0 == Protocol::Udp);
            inside
                .reply_through(self.interface.clone(), self.addresses.clone(), has_udp)
                .await?;
        }
        Ok(inside)
    }

    /// Calls `report` each time that the container begins or ceases to serve. `is_serving` is the last verdict.
    pub(in crate::controller) async fn watch(
        &self,
        inside: &dyn Inside,
        mut is_serving: bool,
        report: impl Fn(bool),
    ) {
        let Some(check) = &self.check else {
            if !is_serving {
                self.await_port(inside).await;
            }
            return report(true);
        };
        // A step for an earlier verdict may still run.
        report(is_serving);
        let (mut failures, mut pause) = (0_u32, START_PERIODS[1]);
        loop {
            let checked = timeout(CHECK_MAX, self.check(check, inside)).await;
            let checked = checked.unwrap_or_else(|_| Err("no answer in time".into()));
            failures = checked.as_ref().map_or(failures.saturating_add(1), |()| 0);
            if is_serving != (failures == 0 || is_serving && failures < FAILURES_MAX) {
                if let Err(error) = checked {
                    info!(container = %self.name, %check, %error, "container fails its check");
                }
                is_serving = !is_serving;
                report(is_serving);
            }
            sleep(pause).await;
            pause = (pause + pause / 4).min(CHECK_PERIOD);
        }
    }

    /// Waits until the container has opened a port, but not for ever: it may wait for its own name.
    async fn await_port(&self, inside: &dyn Inside) {
        let opened = async {
            let mut pause = START_PERIODS[0];
            loop {
                let open = inside.open_ports().await;
                let is_target = |port| self.targets.is_empty() || self.targets.contains(port);
                if open.unwrap_or_default().iter().any(is_target) {
                    return;
                }
                sleep(pause).await;
                pause = (pause * 2).min(START_PERIODS[1]);
            }
        };
        let limit = if self.targets.is_empty() {
            ANY_WAIT
        } else {
            TARGET_WAIT
        };
        drop(timeout(limit, opened).await);
    }

    /// Connects to the container's address in the network, so a server on its loopback device fails.
    async fn check(&self, check: &Check, inside: &dyn Inside) -> Result<(), BoxError> {
        let (net, _) = self.addresses.first().ok_or("it has no address")?;
        let to = SocketAddr::new(net.addr(), check.port);
        inside.check(to, check.path.as_deref()).await
    }
}
