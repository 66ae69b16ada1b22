//! Checks the path from a container to another container, or to a service, with real packets.
//!
//! `ends` finds the source and the target in the cluster. The agents of their hosts make the observations
//! (`rpc::probe`), and `judge` turns the observations into steps. `ends` and `judge` make all decisions, and neither
//! does I/O. `published` checks a published port of a host instead.
//!
//! Tests: `findings/check.bats`.

mod ends;
mod judge;
mod published;

use std::net::SocketAddr;

use base::quote::shell_word;
use diagnostic::api::Problem;
use futures_util::future::{OptionFuture, join_all};
use libnetwork::fault::foreign;
use overlay_sync::model::isolation::Isolation;
use overlay_sync::model::record::Protocol;
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde::de::DeserializeOwned;

use self::ends::{Flow, Unresolved};
use self::judge::{Observed, Path};
use crate::api::check::{CheckReport, CheckRequest, CheckStep, PortCheckRequest};
use crate::api::cluster::{Cluster, ClusterContainer};
use crate::rpc::probe::{Connected, End, Probe, Resolved, Side};
use crate::rpc::survey::{Depth, Survey};
use crate::rpc::{Report, Request, Rpc};

/// Largest number of containers behind a virtual IP whose path is followed.
const PATHS_MAX: usize = 16;

/// The same limit for a name without a virtual IP. An answer of the name server has at most 30 addresses.
const ADDRESSES_MAX: usize = 32;

/// Number of paths that are followed at once. Each path needs three channels, and a host accepts 16 streams from one
/// address.
const PATHS_AT_ONCE: usize = 3;

/// Checks the path between the two ends of a request.
pub(crate) async fn run(survey: &Survey, request: &CheckRequest) -> Result<CheckReport, Problem> {
    let wanted = ends::parse(request).map_err(Problem::bad_request)?;
    let cluster = with_quotes(survey.cluster(Depth::default()).await?);
    let steps = match ends::flows(&cluster, &wanted) {
        Ok(flows) => follow(&survey.rpc, &cluster, flows).await,
        Err(Unresolved::Failed(step)) => vec![step],
        Err(Unresolved::Ambiguous(text)) => return Err(Problem::bad_request(text)),
    };
    Ok(CheckReport { steps })
}

/// Checks a published port.
pub(crate) async fn run_published(
    survey: &Survey,
    request: &PortCheckRequest,
) -> Result<CheckReport, Problem> {
    let cluster = with_quotes(survey.cluster(Depth::default()).await?);
    let is_own = |ip| std::net::UdpSocket::bind((ip, 0)).is_ok();
    let target = published::parse(&request.port, &cluster, is_own).map_err(Problem::bad_request)?;
    let steps = published::follow(&survey.rpc, target).await;
    Ok(CheckReport { steps })
}

/// Quotes each name that is not a single word, so that it reads as a name in a step and is one argument in a command.
fn with_quotes(mut cluster: Cluster) -> Cluster {
    let containers = cluster.containers.iter_mut();
    let names = containers
        .flat_map(|it| {
            let services = it.services.iter_mut().map(|it| &mut it.name);
            [&mut it.name]
                .into_iter()
                .chain(&mut it.service)
                .chain(services)
        })
        .chain(cluster.services.iter_mut().map(|it| &mut it.name))
        .chain(cluster.networks.iter_mut().map(|it| &mut it.name));
    names.for_each(|it| *it = shell_word(it));
    for host in &mut cluster.hosts {
        host.name = foreign(&host.name);
    }
    cluster
}

/// Checks one of `flows`, which has one flow for each shared network. Selects the flow whose target address the
/// source's name server returns, or else the first flow.
async fn follow<'a>(rpc: &Rpc, cluster: &'a Cluster, mut flows: Vec<Flow<'a>>) -> Vec<CheckStep> {
    let resolved = flows[0].query.clone().map(|name| {
        let end = end(flows[0].from);
        let is_v6 = flows[0].is_v6;
        ask::<Resolved>(rpc, flows[0].from, Probe::Resolve { end, name, is_v6 })
    });
    let resolved = OptionFuture::from(resolved).await;
    if let Some(Ok(Resolved::Addresses(found))) = &resolved {
        for flow in &mut flows {
            flow.follow_answer(cluster, found);
        }
    }
    let is_resolved = |flow: &Flow<'_>| match &resolved {
        Some(Ok(Resolved::Addresses(found))) => flow.expected().iter().any(|it| found.contains(it)),
        Some(_) | None => false,
    };
    let flow = flows.swap_remove(flows.iter().position(is_resolved).unwrap_or_default());
    let mut paths = Vec::new();
    let count = flow.vip().map_or(ADDRESSES_MAX, |_| PATHS_MAX);
    for some in flow.sample(count).chunks(PATHS_AT_ONCE) {
        paths.extend(join_all(some.iter().map(|to| path(rpc, cluster, &flow, to))).await);
    }
    let mut observed = Observed {
        balancer: None,
        through_vip: None,
        findings: Vec::new(),
        cluster,
        flow,
        resolved,
        paths,
    };
    if let Some(vip) = observed.flow.vip() {
        let from = observed.flow.from;
        let end = end(observed.flow.from);
        observed.balancer = Some(ask(rpc, from, Probe::Balancer { end, vip }).await);
        if let Some(port) = observed.common_port() {
            // Connect twice per container. The balancer rotates through the containers, but the connections of other
            // clients advance the rotation too.
            for _ in 0..2 * observed.paths.len() {
                let connected = connect(rpc, from, (vip, port).into()).await;
                if *observed.through_vip.insert(connected) != Ok(Connected::Yes) {
                    break;
                }
            }
        }
    }
    // Ask the suspected hosts for their findings, which may name the cause and the command that repairs it.
    let asked = observed.suspects().into_iter().map(async |node| {
        let report: Result<Report, _> = rpc.ask(node, Request::Report { is_full: true }).await;
        let findings = report.map(|it| it.findings).unwrap_or_default();
        findings.into_iter().map(move |found| (node, found))
    });
    observed.findings = join_all(asked).await.into_iter().flatten().collect();
    observed.steps()
}

/// Observes the path to one container.
async fn path<'a>(
    rpc: &Rpc,
    cluster: &Cluster,
    flow: &Flow<'a>,
    to: &'a ClusterContainer,
) -> Path<'a> {
    let ends = [flow.from, to];
    // A random number marks the probes of this check, so that each end recognizes them.
    let mark = SysRng
        .try_next_u32()
        .expect("the operating system has random bytes");
    let addresses = ends.map(|it| flow.address(it));
    let marks = [mark, !mark];
    let open = |at: usize| {
        let own = addresses[at];
        let peer = addresses[1 - at];
        let mark = marks[at];
        let probe = Probe::Open {
            end: end(ends[at]),
            own,
            peer,
            mark,
        };
        ask::<Side>(rpc, ends[at], probe)
    };
    let (source, target) = tokio::join!(open(0), open(1));
    let isolation = cluster.isolation(&to.network);
    let access = ends.map(|it| it.access().unwrap_or_default());
    // Test port 0, which no allow label can name. An end admits that port only if it admits the other end on every
    // port.
    let admits = |at: usize, port| flow.from == to || access[at].admits(&access[1 - at], port);
    let mut path = Path {
        is_filtered: !isolation.is_off()
            && [0, 1]
                .iter()
                .any(|at| !admits(*at, Some((Protocol::Udp, 0)))),
        sides: [source, target],
        received: None,
        connected: None,
        port: flow.port,
        addresses,
        to,
    };
    let [Ok(source), Ok(target)] = &path.sides else {
        return path;
    };
    let sides = [source, target];
    let is_filtered = path.is_filtered;
    let port = flow.port.or_else(|| flow.default_port(target));
    let exchange = async |at: usize| {
        let other = sides[1 - at];
        let peer_port = other.socket?;
        let peer_mtu = other.interface.as_ref()?.mtu;
        let mark = marks[at];
        let peer_mark = marks[1 - at];
        sides[at].socket.filter(|_| !is_filtered)?;
        let probe = Probe::Exchange {
            mark,
            peer_mark,
            peer_port,
            peer_mtu,
        };
        Some(ask(rpc, ends[at], probe).await)
    };
    // Do not open a connection that isolation refuses: it would be listed as a refused connection of the container.
    let is_refused = isolation == Isolation::On && !admits(1, port);
    let tcp = port.filter(|(protocol, _)| *protocol == Protocol::Tcp && !is_refused);
    let connected = tcp.map(|(_, port)| connect(rpc, flow.from, (addresses[1], port).into()));
    let (back, forth) = tokio::join!(exchange(0), exchange(1));
    // Connect after the probes. A connection that starts before the tunnel works would fail and blame the server.
    let connected = OptionFuture::from(connected).await;
    path.received = back.zip(forth).map(<[_; 2]>::from);
    path.port = port;
    path.connected = connected;
    path
}

async fn connect(rpc: &Rpc, from: &ClusterContainer, to: SocketAddr) -> Result<Connected, String> {
    ask(rpc, from, Probe::Connect { end: end(from), to }).await
}

async fn ask<T: DeserializeOwned>(
    rpc: &Rpc,
    of: &ClusterContainer,
    probe: Probe,
) -> Result<T, String> {
    rpc.ask(&of.node, Request::Probe(probe)).await
}

fn end(container: &ClusterContainer) -> End {
    End {
        network: container.network.clone(),
        name: container.name.clone(),
    }
}
