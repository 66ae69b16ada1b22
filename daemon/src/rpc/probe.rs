//! Makes the observations of `networkdb check` in a container of this host, which is one end of the checked path. The
//! other end is called the peer. The module `check` judges the observations.
//!
//! Packets go only to the name server of the container, and to addresses in the subnets of its network.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::tasks;
use libnetwork::controller::Endpoint;
use libnetwork::{Controller, dns};
use networkdb::NetworkId;
use overlay_sync::kernel::RowKey;
use overlay_sync::kernel::balancer::forgo_second_attempt;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::model::record::Protocol;
use overlay_sync::probe::report::{TunnelReport, TunnelState};
use overlay_sync::reconcile::rows::RowReport;
use overlay_sync::reconcile::services::Balancing;
use overlay_sync::relay::paths::Route;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::encode;
use super::packets::{self, Received, Sockets};
use crate::parts::{DataPathParts, Parts};

/// Timeout of a test connection. It leaves time for the first retransmission.
const CONNECT_MAX: Duration = Duration::from_millis(2_500);

/// Timeout for the answer of a name server.
const QUERY_MAX: Duration = Duration::from_secs(1);
/// Number of times that a DNS query is sent before the name server counts as silent.
const QUERIES: usize = 2;

/// Time for which the sockets of [`Probe::Open`] stay open while they wait for [`Probe::Exchange`].
const OPEN_TIME: Duration = Duration::from_secs(20);
/// Largest number of ends whose sockets wait for an exchange at the same time.
const OPEN_MAX: usize = 128;

/// Largest number of listening sockets that a [`Side`] lists.
const LISTENERS_MAX: usize = 4_096;

/// The open sockets of one end, which wait for the exchange of test packets.
#[derive(Debug)]
struct Waiting {
    sockets: Sockets,
    network: NetworkId,
    /// Tunnel address of the peer's host; `None` if the peer runs on this host.
    peer_host: Option<String>,
}

/// One end of a path: a container on the host that gets the request, in one network.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct End {
    pub(crate) network: String,
    pub(crate) name: String,
}

/// An observation to make.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Probe {
    /// Resolves a name with the container's name server. Returns [`Resolved`].
    Resolve { end: End, name: String, is_v6: bool },
    /// Reads the state of an end, and opens its sockets for an exchange. Returns a [`Side`].
    Open {
        end: End,
        own: IpAddr,
        peer: IpAddr,
        mark: u32,
    },
    /// Exchanges test packets with the peer, through the sockets that were opened with `mark`. Returns [`Received`].
    Exchange {
        mark: u32,
        peer_mark: u32,
        peer_port: u16,
        peer_mtu: u32,
    },
    /// Opens a TCP connection from the container. Returns [`Connected`].
    Connect { end: End, to: SocketAddr },
    /// Reads the targets of a virtual IP from the kernel. Returns a [`Frontend`].
    Balancer { end: End, vip: IpAddr },
}

/// The answer of a container's name server.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Resolved {
    Addresses(Vec<IpAddr>),
    /// The answer was truncated, because its addresses do not fit into one datagram.
    Truncated,
    NoServer,
    /// The name server has not answered, for this reason.
    Failed(String),
}

/// State of one end.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Side {
    /// The container's interface in the network; `None` if the interface does not exist.
    pub(crate) interface: Option<Interface>,
    pub(crate) mac: String,
    /// The neighbour entry (first) and the forwarding entry (second) that this host has for the peer.
    pub(crate) rows: [Option<RowReport>; 2],
    /// The reason why `rows` could not be read, for example because the data path is off.
    pub(crate) no_rows: Option<String>,
    /// UDP port of VXLAN.
    pub(crate) tunnel_port: u16,
    /// UDP port of WireGuard; `None` unless WireGuard carries the network.
    pub(crate) wireguard_port: Option<u16>,
    /// The relay for each host that this host reaches only through a WireGuard relay. Keys and values are tunnel
    /// addresses.
    pub(crate) relays: BTreeMap<IpAddr, IpAddr>,
    pub(crate) listeners: Vec<(Protocol, SocketAddr)>,
    /// Port of the sockets for the exchange; `None` if the container lacks its address.
    pub(crate) socket: Option<u16>,
}

/// The interface of a container.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Interface {
    pub(crate) name: String,
    pub(crate) is_up: bool,
    pub(crate) has_address: bool,
    pub(crate) mtu: u32,
    /// The interface through which packets to the peer leave.
    pub(crate) route: Option<String>,
}

/// Result of a TCP connection.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Connected {
    Yes,
    Refused,
    Timeout,
    Failed(String),
}

/// The state of a virtual IP in the kernel of a host.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Frontend {
    /// The addresses that get new connections.
    Targets(Vec<IpAddr>),
    Off,
    Unavailable(String),
}

/// Makes the observations that a [`Probe`] requests. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Prober {
    parts: Parts,
    /// The sockets that wait for their exchange. The key is the mark, a random number that identifies the check.
    open: Arc<Mutex<BTreeMap<u32, Waiting>>>,
}

impl Prober {
    pub(crate) fn new(parts: &Parts) -> Self {
        let parts = parts.clone();
        let open = Arc::default();
        Self { parts, open }
    }

    /// Returns the encoded result of a probe.
    pub(crate) async fn answer(&self, probe: Probe) -> Vec<u8> {
        fn encoded<T: Serialize>(result: Result<T>) -> Vec<u8> {
            encode(&result.map_err(|error| format!("{error:#}")))
        }
        match probe {
            Probe::Resolve { end, name, is_v6 } => encoded(self.resolve(&end, &name, is_v6).await),
            Probe::Open {
                end,
                own,
                peer,
                mark,
            } => encoded(self.open(&end, own, peer, mark).await),
            Probe::Exchange {
                mark,
                peer_mark,
                peer_port,
                peer_mtu,
            } => encoded(self.exchange(mark, (peer_port, peer_mark, peer_mtu)).await),
            Probe::Connect { end, to } => encoded(self.connect(&end, to).await),
            Probe::Balancer { end, vip } => encoded(self.frontend(&end, vip).await),
        }
    }

    fn controller(&self) -> Result<Controller> {
        let controller = self.parts.controller().ok();
        controller.context("it attaches no containers")
    }

    fn data_path(&self) -> Result<&DataPathParts> {
        let data_path = self.parts.data_path.as_ref();
        data_path.context("the data path is off")
    }

    /// Returns the endpoint that `end` names. Fails if `peer` is given and lies outside the endpoint's subnets.
    fn endpoint(&self, end: &End, peer: Option<IpAddr>) -> Result<Endpoint> {
        let mut endpoints = self.controller()?.endpoints().into_iter();
        let found =
            endpoints.find(|it| it.network.as_str() == end.network && it.name.as_str() == end.name);
        let endpoint = found
            .filter(|it| !it.is_starting)
            .context("the container has exited")?;
        let is_inside = |ip| endpoint.addresses.iter().any(|net| net.contains(&ip));
        ensure!(
            peer.is_none_or(is_inside),
            "the other address is not in the network"
        );
        Ok(endpoint)
    }

    async fn resolve(&self, end: &End, name: &str, is_v6: bool) -> Result<Resolved> {
        let endpoint = self.endpoint(end, None)?;
        let Some(server) = self.controller()?.server_for(&endpoint).await else {
            return Ok(Resolved::NoServer);
        };
        let any: IpAddr = if server.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = inside(&endpoint, move |it| Ok(it.udp_socket(any)?)).await?;
        let socket = UdpSocket::from_std(socket)?;
        let Some(query) = dns::address_query(name, is_v6) else {
            // The name is invalid in DNS, so no program could resolve it. Report that it has no addresses.
            return Ok(Resolved::Addresses(Vec::new()));
        };
        let mut answer = vec![0; 4_096];
        for _ in 0..QUERIES {
            let asked = timeout(QUERY_MAX, async {
                socket.connect((server, 53)).await?;
                socket.send(&query).await?;
                socket.recv(&mut answer).await
            });
            match asked.await {
                Ok(Ok(bytes)) => return resolved(&answer[..bytes]),
                Ok(Err(error)) => return Ok(Resolved::Failed(format!("{server}: {error}"))),
                Err(_) => {}
            }
        }
        Ok(Resolved::Failed(format!("{server} does not answer")))
    }

    async fn open(&self, end: &End, own: IpAddr, peer: IpAddr, mark: u32) -> Result<Side> {
        let endpoint = self.endpoint(end, Some(peer))?;
        let mac = endpoint.mac();
        let (mut side, opened) = inside(&endpoint, move |namespace| {
            // Find the interface by its MAC address, because container engines rename the interface.
            let Some(name) = namespace.interface_with(mac) else {
                return Ok((Side::default(), None));
            };
            let state = namespace.interface_state(&name, peer)?.unwrap_or_default();
            let has_address = state.addresses.contains(&own);
            let side = Side {
                interface: Some(Interface {
                    name,
                    is_up: state.is_up,
                    has_address,
                    mtu: state.mtu,
                    route: state.route,
                }),
                listeners: namespace
                    .listeners()?
                    .into_iter()
                    .take(LISTENERS_MAX)
                    .collect(),
                ..Side::default()
            };
            let opened = has_address.then(|| packets::open(namespace, own, mark));
            Ok((side, opened.transpose()?.map(|it| (it, state.mtu))))
        })
        .await?;
        side.mac = mac.to_string();
        let data_path = self.parts.data_path.as_ref();
        side.tunnel_port = data_path.map_or(0, |it| it.port);
        let carrier = data_path.filter(|it| it.wireguard.carries(&endpoint.network));
        side.wireguard_port = carrier.map(|it| it.wireguard_port);
        let paths = carrier.map(|it| it.wireguard.paths().borrow().clone());
        for (host, path) in paths.unwrap_or_default() {
            if let Route::Via(relay) = path.route {
                side.relays.insert(host, relay);
            }
        }
        match self.rows(&endpoint, peer).await {
            Ok(rows) => side.rows = rows,
            Err(error) => side.no_rows = Some(format!("{error:#}")),
        }
        if let Some((opened, mtu)) = opened {
            let sockets = Sockets::new(opened, peer, mark, mtu)?;
            let open = Arc::clone(&self.open);
            side.socket = Some(sockets.port()?);
            ensure!(open.lock().len() < OPEN_MAX, "too many checks run at once");
            let [_, forwarding] = &side.rows;
            let waiting = Waiting {
                sockets,
                network: endpoint.network,
                peer_host: forwarding.as_ref().and_then(|it| it.desired.clone()),
            };
            open.lock().insert(mark, waiting);
            tasks::spawn_request(async move {
                sleep(OPEN_TIME).await;
                open.lock().remove(&mark);
            });
        }
        Ok(side)
    }

    async fn rows(&self, endpoint: &Endpoint, peer: IpAddr) -> Result<[Option<RowReport>; 2]> {
        let networks = self.parts.definitions.network_store.known();
        let id = &endpoint.network;
        let vni = networks
            .find(id.as_str())
            .context("the network is not defined")?
            .vni;
        let path = &self.data_path()?.path;
        let neighbour = path.row(id, RowKey::Neighbour(vni, peer)).await?;
        let forwarding = match neighbour.as_ref().and_then(|it| it.desired.as_ref()) {
            Some(mac) => path.row(id, RowKey::Fdb(vni, mac.parse()?)).await?,
            None => None,
        };
        Ok([neighbour, forwarding])
    }

    async fn exchange(&self, mark: u32, peer: (u16, u32, u32)) -> Result<Received> {
        let waiting = self.open.lock().remove(&mark);
        let Waiting {
            sockets,
            network,
            peer_host,
        } = waiting.context("the check has taken too long")?;
        let path = self.data_path().ok().map(|it| &it.path);
        let tunnel = || path?.tunnel(&network, peer_host.as_ref()?);
        let before = tunnel();
        let is_broken = |it: &TunnelReport| it.state == TunnelState::Unreachable;
        let is_patient = peer_host.is_some() && !before.as_ref().is_some_and(is_broken);
        let mut received = sockets.exchange(peer, is_patient).await;
        let lost_before = before.map_or(0, |it| it.lost);
        received.loses_probes = tunnel().is_some_and(|it| is_broken(&it) || it.lost > lost_before);
        Ok(received)
    }

    async fn connect(&self, end: &End, to: SocketAddr) -> Result<Connected> {
        let endpoint = self.endpoint(end, Some(to.ip()))?;
        let socket = inside(&endpoint, move |it| Ok(it.tcp_socket(to.is_ipv6())?)).await?;
        forgo_second_attempt(&socket)?;
        let connected = timeout(CONNECT_MAX, TcpSocket::from_std_stream(socket).connect(to));
        Ok(match connected.await {
            Ok(Ok(_)) => Connected::Yes,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Connected::Refused,
            Ok(Err(error)) => Connected::Failed(error.to_string()),
            Err(_) => Connected::Timeout,
        })
    }

    async fn frontend(&self, end: &End, vip: IpAddr) -> Result<Frontend> {
        let endpoint = self.endpoint(end, Some(vip))?;
        let path = &self.data_path()?.path;
        match path.balancing() {
            Balancing::On => {}
            Balancing::Off => return Ok(Frontend::Off),
            Balancing::Unavailable(reason) => return Ok(Frontend::Unavailable(reason.clone())),
        }
        let balanced = path.plan_services(&endpoint.network).await?;
        if let Some(reason) = balanced.wanted.reason {
            return Ok(Frontend::Unavailable(reason));
        }
        let held = balanced
            .held
            .into_iter()
            .filter(|it| it.frontend.parse() == Ok(vip));
        let active = held
            .flat_map(|it| it.targets)
            .filter(|(_, weight)| *weight > 0);
        Ok(Frontend::Targets(
            active.filter_map(|(ip, _)| ip.parse().ok()).collect(),
        ))
    }
}

/// Runs blocking `work` on another thread, and passes it the network namespace of a container.
async fn inside<T: Send + 'static>(
    endpoint: &Endpoint,
    work: impl FnOnce(&mut Namespace) -> Result<T> + Send + 'static,
) -> Result<T> {
    let endpoint = endpoint.clone();
    spawn_blocking(move || {
        work(
            &mut endpoint
                .open_namespace()?
                .context("the container has exited")?,
        )
    })
    .await?
}

fn resolved(answer: &[u8]) -> Result<Resolved> {
    if dns::is_truncated(answer) {
        return Ok(Resolved::Truncated);
    }
    // Fail only for a malformed answer, not for a DNS error code. Our name server forwards unknown names to the
    // upstream server, so an error code comes from the upstream server, and only means that ours does not know the
    // name.
    let addresses = dns::addresses_of(answer).map(Resolved::Addresses);
    addresses.context("the answer of the name server is malformed")
}
