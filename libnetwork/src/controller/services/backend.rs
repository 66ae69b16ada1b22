//! Prepares a container to receive the requests of its services, and checks whether the container answers them.
//!
//! Each service judges the container by its own check and its own ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{join, join_all};
use ipnet::IpNet;
use networkdb::{BoxError, Key, NetworkId};
use overlay_sync::model::record::Protocol;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::health::{Failure, Seen, targets};
use crate::controller::{AttachError, Endpoint, Inside, Namespaces};
use crate::discovery;
use crate::drivers::Driver;
use crate::model::networks::{Name, NetworkDefinition};
use crate::model::services::{Check, ServiceDefinition};
use crate::store::Trouble;

/// Interval between two health checks.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Timeout of one health check.
const CHECK_MAX: Duration = Duration::from_secs(2);

/// Failed checks in a row after which a container gets no new connections.
const FAILURES_MAX: u32 = 2;

/// Failed checks in a row after which the other hosts learn the cause.
const FAILURES_REPORTED: u32 = 10;

/// Interval between two probes of the ports of a healthy container.
const OBSERVE_PERIOD: Duration = Duration::from_secs(2);

/// First and longest polling interval for a container that is starting.
const START_PERIODS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(250)];

/// Longest wait until a container opens one of its service's target ports. Applies only if it has no health check.
const TARGET_WAIT: Duration = Duration::from_secs(30);
/// Longest wait until a container opens any port. Applies only if it has no health check, and its service has no target
/// ports.
const ANY_WAIT: Duration = Duration::from_secs(5);

/// The data that determines the routes and the health check of a container.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(in crate::controller) struct Backend {
    pub(in crate::controller) id: Key,
    name: Name,
    namespace: PathBuf,
    interface: String,
    /// The container's addresses, each with its gateway.
    addresses: Vec<(IpNet, IpAddr)>,
    pub(in crate::controller) network: NetworkId,
    /// The protocols of the published ports of the container's services.
    protocols: BTreeSet<Protocol>,
    duties: Vec<Duty>,
}

/// The expectations of one service. The first duty of a container includes those of discovery.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Duty {
    /// The service, as the container spells it. `None` if the container is only listed for discovery.
    service: Option<Name>,
    /// The key under which a trouble is published.
    trouble_id: String,
    /// The key of the service, and that of discovery.
    keys: Vec<String>,
    /// The ports on which the container should listen.
    targets: BTreeSet<(Protocol, u16)>,
    /// The TCP ports to which the clients of discovery connect.
    listed: BTreeSet<u16>,
    check: Option<Check>,
}

/// The host's findings about a container.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(in crate::controller) struct Verdict {
    /// The services whose requests the container may receive.
    pub(in crate::controller) served: BTreeSet<Name>,
    /// The troubles by their keys: the id of the endpoint for the first service, and `ID/SERVICE` for the others.
    pub(in crate::controller) troubles: BTreeMap<String, Trouble>,
}

/// The state of a duty, in three parts: true if it passes its health check; the cause, if that check has been
/// failing for a long time; and the ports that do not answer.
type Observed = (bool, Option<String>, Option<Failure>);

impl Backend {
    /// Describes an endpoint as a backend of `services`. Returns `None` until the container has its interface and at
    /// least one of the services is defined. If `services` is empty, the backend is a container whose ports are listed
    /// for discovery.
    pub(in crate::controller) fn new(
        endpoint: &Endpoint,
        services: &[Option<&ServiceDefinition>],
        network: &NetworkDefinition,
    ) -> Option<Self> {
        let gateways: Vec<IpNet> = network.options.gateways_of(network.subnets).collect();
        let addresses = endpoint.addresses.iter().filter_map(|net| {
            let gateway = gateways.iter().find(|it| it.contains(&net.addr()))?;
            Some((*net, gateway.addr()))
        });
        let defined = endpoint.services().zip(services);
        let defined = defined.filter_map(|((name, labels), it)| Some((name, labels, (*it)?)));
        let mut duties = Vec::from_iter(defined.map(|(name, labels, service)| Duty {
            service: Some(name.clone()),
            trouble_id: format!("{}/{name}", endpoint.id),
            keys: vec![service.key()],
            targets: targets(service).collect(),
            listed: BTreeSet::new(),
            check: (labels.and_then(|it| it.check.clone())).or_else(|| service.check.clone()),
        }));
        let is_listed = !endpoint.listed_ports.is_empty();
        duties.extend((is_listed && services.is_empty()).then(Duty::default));
        let first = duties.first_mut()?;
        first.trouble_id = endpoint.id.to_string();
        first.listed.clone_from(&endpoint.listed_ports);
        let list = is_listed.then(|| discovery::trouble_key(&endpoint.network));
        first.keys.extend(list);
        let ports = services.iter().flatten().flat_map(|it| it.host_ports());
        (!endpoint.is_starting && !endpoint.interface.is_empty()).then(|| Self {
            id: endpoint.id.clone(),
            name: endpoint.name.clone(),
            namespace: endpoint.namespace.clone(),
            interface: endpoint.interface.clone(),
            addresses: addresses.collect(),
            network: endpoint.network.clone(),
            protocols: ports.map(|it| it.0).collect(),
            duties,
        })
    }

    /// Returns true if the container's service has published ports.
    pub(in crate::controller) fn has_ports(&self) -> bool {
        !self.protocols.is_empty()
    }

    /// Enters the container's namespace, and sets the routes for its replies to the clients of published ports.
    pub(in crate::controller) async fn prepare(
        &self,
        namespaces: &dyn Namespaces,
    ) -> Result<Box<dyn Inside>, AttachError> {
        let inside = namespaces.enter(&self.namespace).await?;
        if self.has_ports() {
            let has_udp = self.protocols.contains(&Protocol::Udp);
            inside
                .reply_through(self.interface.clone(), self.addresses.clone(), has_udp)
                .await?;
        }
        Ok(inside)
    }

    /// Calls `report` with each new verdict. `served` are the services of the previous verdict.
    pub(in crate::controller) async fn watch(
        &self,
        place: (&dyn Inside, &dyn Driver),
        served: &BTreeSet<Name>,
        report: impl Fn(Verdict),
    ) {
        let before = |it: &Duty| {
            let is_serving = it.service.as_ref().is_none_or(|it| served.contains(it));
            (is_serving, None, None)
        };
        let states = Mutex::new(Vec::from_iter(self.duties.iter().map(before)));
        let each = self.duties.iter().enumerate().map(|(at, duty)| {
            let (states, report) = (&states, &report);
            self.watch_duty(duty, place, before(duty).0, move |change| {
                let mut states = states.lock();
                change(&mut states[at]);
                report(self.verdict(&states));
            })
        });
        join_all(Vec::from_iter(each)).await;
    }

    /// Returns the verdict for the states of the duties.
    fn verdict(&self, states: &[Observed]) -> Verdict {
        let mut verdict = Verdict::default();
        for (duty, state) in self.duties.iter().zip(states) {
            let (is_serving, unhealthy, failure) = state.clone();
            let served = duty.service.clone().filter(|_| is_serving);
            verdict.served.extend(served);
            let unhealthy = unhealthy.map(|it| (None, it));
            if let Some((ports, cause)) = unhealthy.or(failure.filter(|_| is_serving)) {
                let trouble = Trouble {
                    services: duty.keys.clone(),
                    addresses: self.addresses.iter().map(|(net, _)| net.addr()).collect(),
                    ports,
                    cause,
                };
                verdict.troubles.insert(duty.trouble_id.clone(), trouble);
            }
        }
        verdict
    }

    /// Calls `publish` with each change of a duty's state. `is_serving` is the previous result.
    async fn watch_duty(
        &self,
        duty: &Duty,
        (inside, driver): (&dyn Inside, &dyn Driver),
        is_serving: bool,
        publish: impl Fn(&dyn Fn(&mut Observed)),
    ) {
        let observing = async {
            if duty.check.is_none() && !is_serving {
                await_port(inside, &duty.targets).await;
            }
            let report = |failure: Option<Failure>| {
                publish(&|it| (it.0, it.2) = (it.0 || duty.check.is_none(), failure.clone()))
            };
            self.observe(duty, (inside, driver), !is_serving, report)
                .await;
        };
        let checking = async {
            let report = |is_serving, cause: Option<String>| {
                publish(&|it| (it.0, it.1) = (is_serving, cause.clone()))
            };
            if let Some(check) = &duty.check {
                self.run_check(check, inside, is_serving, report).await;
            }
        };
        join(observing, checking).await;
    }

    /// Probes the container's ports, and calls `report` with each result. A failure is reported only when it is seen
    /// twice in a row, or at once if the container `is_new`.
    async fn observe(
        &self,
        duty: &Duty,
        (inside, driver): (&dyn Inside, &dyn Driver),
        is_new: bool,
        report: impl Fn(Option<Failure>),
    ) {
        let mut seen = Seen::default();
        let mut has_failed = is_new;
        seen.targets.clone_from(&duty.targets);
        seen.listed.clone_from(&duty.listed);
        let Some((net, _)) = self.addresses.first() else {
            return report(None);
        };
        let mut pause = START_PERIODS[1];
        loop {
            seen.knock((driver, &self.network), net.addr()).await;
            if !seen.is_conclusive() {
                seen.open = inside.open_ports().await.ok().map(BTreeSet::from_iter);
            }
            let failure = seen.failure();
            let is_certain = failure.is_none() || has_failed;
            has_failed = failure.is_some();
            if is_certain {
                report(failure);
            }
            // Probe often at first when a container fails, because it may only be starting.
            pause = match (has_failed, is_certain) {
                (true, false) => START_PERIODS[1],
                (true, true) => (pause + pause / 4).min(OBSERVE_PERIOD),
                (false, _) => OBSERVE_PERIOD,
            };
            sleep(pause).await;
        }
    }

    /// Calls `report` after each check: with true if the container serves, and with the cause of a lasting failure.
    async fn run_check(
        &self,
        check: &Check,
        inside: &dyn Inside,
        mut is_serving: bool,
        report: impl Fn(bool, Option<String>),
    ) {
        // Report the initial state even though it is unchanged. A step that stores an earlier verdict may still be
        // running, and the next plan needs this verdict to correct it.
        report(is_serving, None);
        let mut failures = 0_u32;
        let mut pause = START_PERIODS[1];
        let mut cause = None;
        loop {
            let checked = timeout(CHECK_MAX, self.check(check, inside)).await;
            let checked = checked.unwrap_or_else(|_| Err("no answer in time".into()));
            let failed = checked.err();
            let failed = failed.map(|error| format!("fails its check {check}: {error}"));
            failures = failed.as_ref().map_or(0, |_| failures.saturating_add(1));
            if is_serving != (failures == 0 || is_serving && failures < FAILURES_MAX) {
                if let Some(cause) = &failed {
                    info!(container = %self.name, "container {cause}");
                }
                is_serving = !is_serving;
            }
            // Update the cause only now and then, so that alternating errors do not cause a write each second.
            if failures.is_multiple_of(FAILURES_REPORTED) {
                cause = failed;
            }
            report(is_serving, cause.clone());
            sleep(pause).await;
            pause = (pause + pause / 4).min(CHECK_PERIOD);
        }
    }

    /// Runs one check against the container's network address, so a server that listens only on loopback fails it.
    async fn check(&self, check: &Check, inside: &dyn Inside) -> Result<(), BoxError> {
        let (net, _) = self.addresses.first().ok_or("it has no address")?;
        let to = SocketAddr::new(net.addr(), check.port);
        inside.check(to, check.path.as_deref()).await
    }
}

/// Waits until a container has opened a port. The wait has a timeout, because the container may itself be waiting
/// for its service name to resolve.
async fn await_port(inside: &dyn Inside, targets: &BTreeSet<(Protocol, u16)>) {
    let opened = async {
        let mut pause = START_PERIODS[0];
        loop {
            let open = inside.open_ports().await;
            let is_target = |port| targets.is_empty() || targets.contains(port);
            if open.unwrap_or_default().iter().any(is_target) {
                return;
            }
            sleep(pause).await;
            pause = (pause * 2).min(START_PERIODS[1]);
        }
    };
    let limit = if targets.is_empty() {
        ANY_WAIT
    } else {
        TARGET_WAIT
    };
    drop(timeout(limit, opened).await);
}
