//! Judges the last step of a check: whether a program in the target container accepts connections on the port.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use libnetwork::fault::{foreign, shown};
use overlay_sync::model::record::Protocol;

use super::remedy::{Remedy, by_engine};
use super::{Judged, Observed, Path, STATUS_ALL, listed, ok, skipped};
use crate::api::check::{CheckStep, Step};
use crate::api::cluster::Health;
use crate::check::ends::is_host;
use crate::rpc::probe::{Connected, Side};

/// Addresses of the DNS servers that Docker and the agent open inside a container.
const NAME_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 11), Ipv4Addr::new(127, 0, 0, 12)];

impl Side {
    /// Returns the listeners of the container's programs.
    pub(in crate::check) fn servers(&self) -> impl Iterator<Item = &(Protocol, SocketAddr)> {
        let listeners = self.listeners.iter();
        listeners.filter(|(_, addr)| !NAME_SERVERS.map(IpAddr::V4).contains(&addr.ip()))
    }
}

impl<'a> Observed<'a> {
    pub(super) fn port(&self, path: &Path<'a>) -> Judged {
        let step = Step::Port;
        let to = path.to;
        let ip = path.addresses[1];
        let [_, side] = self.sides(step, path)?;
        let name = &to.name;
        let host = self.host(to);
        self.check_host(path)?;
        if to.health == Some(Health::Paused) {
            let remedy = by_engine(to, host, "let it continue", &format!("unpause {name}"));
            return self.fail(step, to, format!("{name} is paused"), remedy);
        }
        let all = listed(
            side.servers()
                .map(|(protocol, addr)| format!("{addr}/{}", protocol.name())),
        );
        let open = format!(
            "it listens on {}",
            if all.is_empty() { "no port" } else { &all }
        );
        let advice = match all.is_empty() {
            true => "start the server",
            false => "use one of those ports, or start the server",
        };
        let start = by_engine(to, host, advice, &format!("logs {name}"));
        let Some((protocol, port)) = path.port else {
            return match self.flow.service {
                Some(_) => self.fail(step, to, format!("{name} listens on no port"), start),
                None => skipped(step, &format!("no port of {name} was given; {open}")),
            };
        };
        let connected = path
            .connected
            .as_ref()
            .map(|it| self.made(step, self.flow.from, it));
        let connected = connected.transpose()?;
        let target = format!("{port}/{}", protocol.name());
        let bound = side
            .servers()
            .filter(|(kind, addr)| (*kind, addr.port()) == (protocol, port));
        let bound: Vec<IpAddr> = bound.map(|(_, addr)| addr.ip()).collect();
        let receives =
            |it: &IpAddr| *it == ip || it.is_unspecified() && it.is_ipv6() == ip.is_ipv6();
        let is_listening = bound.iter().any(receives);
        let listen = format!(
            "let the server listen on {}",
            if ip.is_ipv6() { "::" } else { "0.0.0.0" }
        );
        let (text, remedy) = match connected {
            Some(Connected::Yes) => {
                return ok(step, &format!("{name} accepts connections on {target}"));
            }
            None if is_listening => return ok(step, &format!("{name} listens on {target}")),
            Some(result) if is_listening => self.unanswered(name, &target, result),
            _ if !bound.is_empty() => {
                let addresses = listed(bound.iter().map(IpAddr::to_string));
                (
                    format!("{name} listens on port {target} of {addresses} only, not of {ip}"),
                    listen.into(),
                )
            }
            _ => self
                .published(name, port)
                .unwrap_or_else(|| (format!("{name} does not listen on {target}; {open}"), start)),
        };
        self.fail(step, to, text, remedy)
    }

    /// Returns a container port to which a published port leads, but on which the path's target container does not
    /// listen.
    pub(super) fn closed_target(&self, path: &Path<'a>) -> Option<String> {
        let [_, side] = self.sides(Step::Port, path).ok()?;
        let servers = side.servers().filter(|(_, addr)| !addr.ip().is_loopback());
        let open = Vec::from_iter(servers.map(|(protocol, addr)| (*protocol, addr.port())));
        let mut targets = self.flow.published().map(|(_, target)| target);
        let (protocol, port) = targets.find(|it| !open.contains(it))?;
        Some(format!("{port}/{}", protocol.name()))
    }

    /// Fails the check if its target is a port of a host in an exposed network. A host accepts no connections there.
    fn check_host(&self, path: &Path<'a>) -> Result<(), Box<CheckStep>> {
        if !is_host(path.to) || path.port.is_none() || path.to == self.flow.from {
            return Ok(());
        }
        let text = format!(
            "{} accepts no connections at its address in an exposed network",
            shown(self.host(path.to))
        );
        let remedy = "use another address of that host";
        self.fail(Step::Port, path.to, text, remedy)
    }

    /// Returns the cause and the remedy for a server that listens, but to which the test connection fails.
    fn unanswered(&self, name: &str, target: &str, result: &Connected) -> (String, Remedy) {
        const FIREWALL: &str = "a firewall in one of the containers";
        let observed = match result {
            Connected::Failed(error) => format!("fails: {}", foreign(error)),
            Connected::Refused => format!("is refused: {FIREWALL} rejects it"),
            Connected::Timeout | Connected::Yes => {
                format!(
                    "gets no answer: {FIREWALL} drops it, the server accepts none, or a host damages TCP packets"
                )
            }
        };
        let from = &self.flow.from.name;
        (
            format!("{name} listens on {target}, but a connection {observed}"),
            Remedy::from(format!(
                "allow {target} in the firewalls of {name} and {from}, or restart the server"
            ))
            .run("for the hosts", STATUS_ALL),
        )
    }

    /// Returns the cause and the remedy if `port` is a published host port that maps to another port of the container.
    fn published(&self, name: &str, port: u16) -> Option<(String, Remedy)> {
        let mut ports = self.flow.published();
        let (_, (_, inner)) = ports.find(|(outer, (_, inner))| *outer == port && *inner != port)?;
        let text =
            format!("{port} is the published port of the hosts, and {name} does not listen on it");
        Some((text, format!("between containers, use port {inner}").into()))
    }
}
