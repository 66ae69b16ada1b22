//! Published ports in the syntax of `docker run -p`.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use overlay_sync::kernel::host_bridge::is_free_port;
use overlay_sync::model::record::Protocol;

use super::PublishedPort;

/// Limit on the ports of a range. Each port takes a socket and firewall rules.
const PORTS_MAX: usize = 1_024;

/// One or more published ports, written as `[[ADDRESS:][HOST_PORT]:]PORT[/PROTOCOL]`. Ports can be ranges such as `8000-8002`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PortRange {
    text: String,
    protocol: Protocol,
    host_ip: Option<IpAddr>,
    /// The range of host ports. `0..=0` means any free port.
    host_ports: RangeInclusive<u16>,
    ports: RangeInclusive<u16>,
}

/// A text is not a valid published port.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{text:?} is not a valid published port: {reason}")]
pub struct PortError {
    text: String,
    reason: &'static str,
}

impl PortRange {
    /// Returns the ports. If one container port has a range of host ports, the first free host port is selected.
    #[must_use]
    pub fn ports(&self) -> Vec<PublishedPort> {
        let mut first = *self.host_ports.start();
        if self.host_ports.len() > self.ports.len() {
            let is_free = |port: &u16| is_free_port(self.protocol, self.host_ip, *port);
            // If no port is free, return the first port, so that the caller's attempt to open it fails with the real
            // reason.
            first = self.host_ports.clone().find(is_free).unwrap_or(first);
        }
        let ports = self.ports.clone().map(|port| PublishedPort {
            protocol: self.protocol,
            host_ip: self.host_ip,
            host_port: match first {
                0 => 0,
                _ => first + (port - self.ports.start()),
            },
            port,
        });
        ports.collect()
    }

    /// Returns true if the text does not fix the ports of the host.
    #[must_use]
    pub fn leaves_choice(&self) -> bool {
        *self.host_ports.end() == 0 || self.host_ports.len() > self.ports.len()
    }

    /// Parses a text whose ranges have at most `most` ports.
    pub(crate) fn up_to(text: &str, most: usize) -> Result<Self, PortError> {
        Self::parse(text.trim(), most).map_err(|reason| PortError {
            text: text.to_owned(),
            reason,
        })
    }

    /// Returns the first port and the number of ports, or `None` if the text does not fix the ports of the host.
    pub(crate) fn span(&self) -> Option<(PublishedPort, u16)> {
        let first = PublishedPort {
            protocol: self.protocol,
            host_ip: self.host_ip,
            host_port: *self.host_ports.start(),
            port: *self.ports.start(),
        };
        (!self.leaves_choice()).then(|| (first, self.ports.end() - self.ports.start() + 1))
    }

    /// Returns the port, unless there is a range.
    pub(super) fn single(self) -> Result<PublishedPort, PortError> {
        match (self.host_ports.len(), self.ports.len()) {
            (1, 1) => Ok(self.ports()[0]),
            _ => Err(PortError {
                text: self.text,
                reason: "expected one port, not a range",
            }),
        }
    }

    fn parse(text: &str, most: usize) -> Result<Self, &'static str> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = Protocol::from_name(&protocol.to_ascii_lowercase());
        let (host, ports) = ports.rsplit_once(':').unwrap_or(("", ports));
        let (ip, host_ports) = host.rsplit_once(':').unwrap_or(("", host));
        let range = Self {
            text: text.to_owned(),
            protocol: protocol.ok_or("the protocol must be tcp, udp or sctp")?,
            host_ip: parse_ip(ip)?,
            host_ports: match host_ports {
                "" | "0" => 0..=0,
                _ => parse_range(host_ports)?,
            },
            ports: parse_range(ports)?,
        };
        let count = range.ports.len();
        let is_any = *range.host_ports.end() == 0;
        if count > most {
            return Err("a range has at most 1024 ports");
        }
        if count > 1 && !is_any && count != range.host_ports.len() {
            return Err("the ranges of the host and of the container differ in length");
        }
        Ok(range)
    }
}

impl FromStr for PortRange {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        Self::up_to(text, PORTS_MAX)
    }
}

fn parse_ip(text: &str) -> Result<Option<IpAddr>, &'static str> {
    let ip = match text.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')) {
        _ if text.is_empty() => return Ok(None),
        Some(v6) => v6.parse().map(IpAddr::V6),
        None => text.parse().map(IpAddr::V4),
    };
    let ip = ip.map_err(|_| "expected an address as in 127.0.0.1:8080:80 or [::1]:8080:80")?;
    Ok(Some(ip.to_canonical()))
}

fn parse_range(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let number = |text: &str| {
        let number = text.parse().ok().filter(|number| *number > 0);
        number.ok_or("expected [[ADDRESS:]HOST_PORT:]PORT[/PROTOCOL] with ports from 1 to 65535, as in 8080:80")
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first)?..=number(last)?;
    match range.is_empty() {
        true => Err("a range must begin with its lowest port"),
        false => Ok(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_of_docker_are_read() {
        for (text, expected) in [
            ("80", "0:80/tcp"),
            (":80", "0:80/tcp"),
            ("53/UDP", "0:53/udp"),
            ("80-81", "0:80/tcp 0:81/tcp"),
            ("8080:80/TCP", "8080:80/tcp"),
            ("65534-65535:80-81", "65534:80/tcp 65535:81/tcp"),
            ("127.0.0.1::80", "127.0.0.1:0:80/tcp"),
            ("[::1]::80", "[::1]:0:80/tcp"),
            ("[::]:8080:80", "[::]:8080:80/tcp"),
            ("[::ffff:127.0.0.1]:1:2", "127.0.0.1:1:2/tcp"),
        ] {
            let ports = text.parse::<PortRange>().unwrap().ports();
            let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
            assert_eq!(ports.join(" "), expected);
        }
    }

    #[test]
    fn errors_name_the_reason() {
        for (text, reason) in [
            ("", "from 1 to 65535"),
            ("80:", "from 1 to 65535"),
            ("80:0", "from 1 to 65535"),
            ("65536:80", "from 1 to 65535"),
            ("127.0.0.1:80", "[ADDRESS:]HOST_PORT:"),
            ("8080:80/icmp", "tcp, udp or sctp"),
            ("::1:8080:80", "[::1]"),
            ("x:80:80", "an address"),
            ("81-80", "lowest"),
            ("1-2:1-3", "differ in length"),
            ("1:1-3", "differ in length"),
            ("1-65535", "at most"),
        ] {
            let error = text.parse::<PortRange>().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
