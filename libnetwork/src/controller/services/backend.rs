//! Prepares a container for the requests of its service, and finds out whether it serves them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::Request;
use hyper::client::conn::http1::handshake;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use networkdb::{BoxError, Key};
use overlay_sync::kernel::container::Namespace;
use overlay_sync::record::Protocol;
use parking_lot::Mutex;
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::controller::{AttachError, Controller, Endpoint, Identity};
use crate::definitions::{Name, NetworkDefinition};
use crate::drivers::{blocking, open};
use crate::fault::{Fault, Subject};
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

/// Interval at which the routes of replies are set again.
const ROUTES_PERIOD: Duration = Duration::from_secs(60);

/// All that the task of a container depends on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Backend {
    id: Key,
    name: Name,
    namespace: PathBuf,
    interface: String,
    /// Its addresses, each with its gateway.
    addresses: Vec<(IpNet, IpAddr)>,
    targets: BTreeSet<(Protocol, u16)>,
    check: Option<Check>,
}

type Shared = Arc<Mutex<Namespace>>;

impl Backend {
    /// Describes a member of a service. Returns `None` until its container has the interface.
    pub(super) fn new(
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

    /// Runs until it is aborted.
    pub(super) async fn run(self, controller: Controller) {
        let mut pause = START_PERIODS[0];
        loop {
            let Err(error) = self.serve(&controller).await;
            // An engine configures the interface a moment after it has moved it.
            if pause >= CHECK_PERIOD {
                let text = format!("container {} is not in its service: {error}", self.name);
                let remedy = "the agent tries again; if this lasts, restart the container";
                let subject = Subject::Container(self.name.to_string());
                self.report(&controller, Some(Fault::new(subject, text, remedy)));
            }
            sleep(pause).await;
            pause = (pause * 2).min(CHECK_MAX);
        }
    }

    pub(super) fn report(&self, controller: &Controller, fault: Option<Fault>) {
        let key = format!("service/{}", self.id);
        controller.0.faults.set(&key, fault);
    }

    async fn serve(
        &self,
        controller: &Controller,
    ) -> Result<std::convert::Infallible, AttachError> {
        let path = self.namespace.clone();
        let namespace = Arc::new(Mutex::new(blocking(move || open(&path)).await?.0));
        self.route_replies(&namespace).await?;
        self.report(controller, None);
        let watch = async {
            let mut endpoint = controller.0.endpoints.with_id(&self.id).into_iter();
            let is_serving = endpoint.any(|it| it.is_serving);
            match &self.check {
                Some(check) => {
                    self.follow(check, &namespace, controller, is_serving)
                        .await?
                }
                None if is_serving => {}
                None => {
                    self.await_port(&namespace).await;
                    self.set_serving(controller, true).await?;
                }
            }
            std::future::pending().await
        };
        let route = async {
            loop {
                sleep(ROUTES_PERIOD).await;
                self.route_replies(&namespace).await?;
            }
        };
        tokio::select! {
            failed = watch => failed,
            failed = route => failed,
        }
    }

    /// Lets the container reply to the clients of published ports.
    async fn route_replies(&self, namespace: &Shared) -> Result<(), AttachError> {
        if self.targets.is_empty() {
            return Ok(());
        }
        let has_udp = self.targets.iter().any(|it| it.0 == Protocol::Udp);
        let (own, namespace) = (self.clone(), Arc::clone(namespace));
        let set = move || {
            let mut namespace = namespace.lock();
            namespace.reply_through(&own.interface, &own.addresses, has_udp)
        };
        Ok(blocking(set).await?)
    }

    /// Waits until the container has opened a port, but not for ever: it may wait for its own name.
    async fn await_port(&self, namespace: &Shared) {
        let opened = async {
            let mut pause = START_PERIODS[0];
            loop {
                let namespace = Arc::clone(namespace);
                let open = blocking(move || namespace.lock().open_ports()).await;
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

    /// Checks the container again and again.
    async fn follow(
        &self,
        check: &Check,
        namespace: &Shared,
        controller: &Controller,
        mut is_serving: bool,
    ) -> Result<(), AttachError> {
        let (mut failures, mut pause) = (0_u32, START_PERIODS[1]);
        loop {
            let checked = timeout(CHECK_MAX, self.check(check, namespace)).await;
            let checked = checked.unwrap_or_else(|_| Err("no answer in time".into()));
            failures = checked.as_ref().map_or(failures.saturating_add(1), |()| 0);
            match checked {
                Ok(()) if !is_serving => self.set_serving(controller, true).await?,
                Err(error) if is_serving && failures >= FAILURES_MAX => {
                    info!(container = %self.name, %check, %error, "container fails its check");
                    self.set_serving(controller, false).await?;
                }
                Ok(()) | Err(_) => {}
            }
            is_serving = failures == 0 || is_serving && failures < FAILURES_MAX;
            sleep(pause).await;
            pause = (pause + pause / 4).min(CHECK_PERIOD);
        }
    }

    /// Connects to the container's address in the network, so a server on its loopback device fails.
    async fn check(&self, check: &Check, namespace: &Shared) -> Result<(), BoxError> {
        let (net, _) = self.addresses.first().ok_or("it has no address")?;
        let (to, namespace) = (
            SocketAddr::new(net.addr(), check.port),
            Arc::clone(namespace),
        );
        let socket = blocking(move || namespace.lock().tcp_socket(to.is_ipv6())).await?;
        let stream = TcpSocket::from_std_stream(socket).connect(to).await?;
        // Without a server, a socket that gets the port as its own connects to itself.
        if stream.local_addr()? == to {
            return Err("no server listens".into());
        }
        let Some(path) = &check.path else {
            return Ok(());
        };
        let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
        let request = Request::get(path)
            .header(HOST, to.to_string())
            .header(USER_AGENT, "networkdb-check")
            .header(CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;
        let status = tokio::select! {
            biased;
            answer = sender.send_request(request) => answer?.status(),
            Err(error) = connection => return Err(error.into()),
        };
        match status.is_success() || status.is_redirection() {
            true => Ok(()),
            false => Err(format!("status {status}").into()),
        }
    }

    async fn set_serving(
        &self,
        controller: &Controller,
        is_serving: bool,
    ) -> Result<(), AttachError> {
        let identity = Identity {
            is_serving: Some(is_serving),
            ..Identity::default()
        };
        controller.identify(&self.id, identity).await
    }
}
