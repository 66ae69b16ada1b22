//! Checks a published port from this host: the host that publishes the port, the port's service, and the service's
//! containers. A port that no service has may belong to a container of that host.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::quote::one_line;
use ipnet::IpNet;
use libnetwork::fault::{foreign, phrase, shown};
use overlay_sync::kernel::balancer::forgo_second_attempt;
use overlay_sync::model::record::Protocol;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use super::judge::remedy::Remedy;
use super::judge::{STATUS, failed, listed};
use crate::api::check::{CheckStep, Outcome, Step};
use crate::api::cluster::Cluster;
use crate::rpc::probe::Connected;
use crate::rpc::published::{Publisher, State, find};
use crate::rpc::{Request, Rpc};

/// Timeout of a test connection. It leaves time for the first retransmission.
const CONNECT_MAX: Duration = Duration::from_millis(2_500);

/// A port of a host.
#[derive(Clone, Debug)]
pub(super) struct Target {
    node: String,
    host: String,
    at: SocketAddr,
    protocol: Protocol,
}

/// The observations of one check.
#[derive(Debug)]
struct Observed {
    target: Target,
    service: String,
    /// The subnets on whose addresses the port is published. Empty if it is published on all addresses.
    subnets: Vec<IpNet>,
    state: Result<State, String>,
    /// Result of the test connection. `None` for protocols other than TCP.
    connected: Option<Connected>,
}

/// Parses `HOST:PORT[/PROTOCOL]`. `is_own` returns true for an address of this host.
pub(super) fn parse(
    text: &str,
    cluster: &Cluster,
    is_own: impl Fn(IpAddr) -> bool,
) -> Result<Target, String> {
    let malformed = || {
        format!(
            "{} is no HOST:PORT or HOST:PORT/udp; to check between containers, give two names",
            shown(text)
        )
    };
    let (rest, protocol) = text.trim().split_once('/').unwrap_or((text.trim(), "tcp"));
    let (name, port) = rest.rsplit_once(':').ok_or_else(malformed)?;
    let port = port
        .parse()
        .ok()
        .filter(|it| *it != 0)
        .ok_or_else(malformed)?;
    let protocol = Protocol::from_name(&protocol.to_ascii_lowercase()).ok_or_else(malformed)?;
    let name = name.trim_matches(['[', ']']);
    let ip: Option<IpAddr> = if name == "localhost" {
        Some([127, 0, 0, 1].into())
    } else {
        name.parse().ok()
    };
    let hosts = cluster.hosts.iter().filter(|it| match ip {
        Some(ip) => it.address == Some(ip) || it.node == cluster.node && is_own(ip),
        None => it.name.eq_ignore_ascii_case(name) || it.node == name,
    });
    match hosts.collect::<Vec<_>>()[..] {
        [host] => Ok(Target {
            at: (
                ip.or(host.address)
                    .ok_or_else(|| format!("the address of host {} is not known", shown(name)))?,
                port,
            )
                .into(),
            node: host.node.clone(),
            host: host.name.clone(),
            protocol,
        }),
        [] => Err(format!(
            "{} is not a host in `networkdb node ls`; for another address of a host, run the check there",
            shown(name)
        )),
        _ => Err(format!(
            "several hosts have the name {}; use an address",
            shown(name)
        )),
    }
}

pub(super) async fn follow(rpc: &Rpc, target: Target) -> Vec<CheckStep> {
    let protocol = target.protocol;
    let port = target.at.port();
    let Some((service, ports)) = find(&rpc.parts.definitions, (protocol, port)) else {
        return follow_container(rpc, &target).await;
    };
    let observed = Observed {
        service: service.name.to_string(),
        subnets: ports.iter().filter_map(|it| it.addresses).collect(),
        state: rpc
            .ask(&target.node, Request::Published(protocol, port))
            .await,
        connected: connect(&target).await,
        target,
    };
    let mut steps = Vec::new();
    let last = observed.judge(&mut steps).err();
    steps.extend(last.map(|it| *it));
    steps
}

/// Checks a port that no service publishes.
async fn follow_container(rpc: &Rpc, target: &Target) -> Vec<CheckStep> {
    let Target { host, at, .. } = target;
    let port = format!("port {}/{}", at.port(), target.protocol.name());
    let request = Request::Publishers(target.protocol, at.port());
    let all: Vec<Publisher> = match rpc.ask(&target.node, request).await {
        Ok(all) => all,
        Err(error) => {
            let text = format!(
                "no service publishes {port}, and host {host} could not list the ports of its containers: {error}"
            );
            return vec![CheckStep::new(
                Step::Published,
                Outcome::Unknown,
                one_line(&text),
            )];
        }
    };
    let is_reached = |it: &&Publisher| {
        let is_any = |ip: IpAddr| ip.is_unspecified() && ip.is_ipv6() == at.is_ipv6();
        it.port.host_ip.is_none_or(|ip| ip == at.ip() || is_any(ip))
    };
    let Some(publisher) = all.iter().find(is_reached).or(all.first()) else {
        let text =
            format!("no service publishes {port}, and no running container of host {host} does");
        let remedy = Remedy::default()
            .run("to see the ports of services", "networkdb service ls")
            .run("for those of containers", "docker ps --all")
            .on(host);
        return vec![failed(Step::Published, text, None, remedy)];
    };
    let name = foreign(&publisher.container);
    if !is_reached(&publisher) {
        let addresses = listed(
            all.iter()
                .filter_map(|it| Some(it.port.host_ip?.to_string())),
        );
        let text = format!("container {name} publishes {port} only on {addresses}");
        return vec![failed(
            Step::Published,
            text,
            Some(host),
            OTHER_ADDRESS.into(),
        )];
    }
    let text = format!("container {name} on {host} publishes {port}");
    let published = CheckStep::new(Step::Published, Outcome::Ok, one_line(&text));
    let connection = match connect(target).await.as_ref().map(failure) {
        None => CheckStep::new(Step::Port, Outcome::Skipped, ONLY_TCP.to_owned()),
        Some(None) => accepted(*at),
        Some(Some(failure)) => {
            let inner = publisher.port.port;
            let remedy = format!("let the container listen on port {inner} of all its addresses");
            let remedy = Remedy::from(remedy).run("if it does", STATUS).on(host);
            let text = format!("a connection to {at} {failure}");
            failed(Step::Port, text, Some(host), remedy)
        }
    };
    vec![published, connection]
}

/// Opens a test connection. Returns `None` for protocols other than TCP.
async fn connect(target: &Target) -> Option<Connected> {
    if target.protocol != Protocol::Tcp {
        return None;
    }
    let attempt = async {
        let socket = match target.at {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        forgo_second_attempt(&socket)?;
        socket.connect(target.at).await
    };
    Some(match timeout(CONNECT_MAX, attempt).await {
        Ok(Ok(_)) => Connected::Yes,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Connected::Refused,
        Ok(Err(error)) => Connected::Failed(error.to_string()),
        Err(_) => Connected::Timeout,
    })
}

/// Describes how a test connection has failed.
fn failure(connected: &Connected) -> Option<String> {
    match connected {
        Connected::Yes => None,
        Connected::Refused => Some("is refused".to_owned()),
        Connected::Timeout => Some("gets no answer".to_owned()),
        Connected::Failed(error) => Some(format!("fails: {}", foreign(error))),
    }
}

fn accepted(at: SocketAddr) -> CheckStep {
    let text = format!("{at} accepts connections from this host");
    CheckStep::new(Step::Port, Outcome::Ok, text)
}

const ONLY_TCP: &str = "connections are tested only for TCP";
const OTHER_ADDRESS: &str = "use such an address, or publish the port on this one too";

impl Observed {
    /// Appends the steps that pass to `steps`. Returns the first step that does not pass as the error.
    fn judge(&self, steps: &mut Vec<CheckStep>) -> Result<(), Box<CheckStep>> {
        let host = &self.target.host;
        let at = self.target.at;
        let protocol = self.target.protocol;
        let service = &self.service;
        let port = format!("port {}/{}", at.port(), protocol.name());
        let fail =
            |step, text: String, remedy: Remedy| Box::new(failed(step, text, Some(host), remedy));
        let mut add =
            |step, result, text: String| steps.push(CheckStep::new(step, result, one_line(&text)));
        if !self.subnets.is_empty() && !self.subnets.iter().any(|it| it.contains(&at.ip())) {
            let subnets = listed(self.subnets.iter().map(IpNet::to_string));
            let text = format!("service {service} publishes {port} only on addresses in {subnets}");
            return Err(fail(Step::Published, text, OTHER_ADDRESS.into()));
        }
        add(
            Step::Published,
            Outcome::Ok,
            format!("service {service} publishes {port}"),
        );
        let unknown = |error| {
            let text = one_line(&format!("host {host} could not check the port: {error}"));
            Box::new(CheckStep::new(Step::Balancer, Outcome::Unknown, text))
        };
        let state = self.state.as_ref().map_err(unknown)?;
        let mut users = state.users.iter().filter(|it| it.is_ipv6() == at.is_ipv6());
        if let Some(user) = users.find(|it| it.ip() == at.ip() || it.ip().is_unspecified()) {
            let text = format!("another program has {port} at {}", user.ip());
            return Err(fail(
                Step::Balancer,
                text,
                "stop that program, or publish another port".into(),
            ));
        }
        let Some(targets) = state.targets[usize::from(at.is_ipv6())] else {
            let text = format!(
                "the host does not forward {port} for IPv{}",
                if at.is_ipv6() { 6 } else { 4 }
            );
            let remedy =
                "if the network has no subnet of that version, use an address of the other one";
            let remedy = Remedy::from(remedy).run("otherwise", STATUS).on(host);
            return Err(fail(Step::Balancer, text, remedy));
        };
        add(
            Step::Balancer,
            Outcome::Ok,
            format!("host {host} forwards {port}; containers that get connections: {targets}"),
        );
        steps.push(self.judge_connection(state.obstacle.as_ref())?);
        Ok(())
    }

    fn judge_connection(&self, obstacle: Option<&String>) -> Result<CheckStep, Box<CheckStep>> {
        let Target { host, at, .. } = &self.target;
        let text = match (obstacle, &self.connected) {
            (Some(obstacle), _) => {
                let remedy =
                    "start or repair the container, or correct the target of the port or the check";
                return Err(Box::new(failed(
                    Step::Port,
                    phrase(obstacle),
                    None,
                    remedy.into(),
                )));
            }
            (None, None) => {
                let text = format!("a container listens; {ONLY_TCP}");
                return Ok(CheckStep::new(Step::Port, Outcome::Skipped, text));
            }
            (None, Some(connected)) => match failure(connected) {
                Some(failure) => failure,
                None => return Ok(accepted(*at)),
            },
        };
        let text = format!(
            "a container listens, but a connection to {at} {text}: a firewall or a tunnel is in the way"
        );
        let remedy = Remedy::default().run("for the cause", STATUS).on(host);
        Err(Box::new(failed(Step::Port, text, Some(host), remedy)))
    }
}
