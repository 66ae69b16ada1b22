//! Published ports: ports of this host that lead to containers.

mod range;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use overlay_sync::kernel::host_bridge::ForwardedPort;
use overlay_sync::model::record::Protocol;
use serde::{Deserialize, Serialize};

pub use self::range::{PortError, PortRange};

/// A port of the host that leads to a container. Written as `8080:80`, `127.0.0.1:8080:80` or `53:53/udp`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublishedPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// Address of the host; `None` for all. As in Docker, `0.0.0.0` and `::` stand for all addresses of one IP version.
    pub host_ip: Option<IpAddr>,
    /// Port of the host. With 0, the controller chooses a free one.
    pub host_port: u16,
    /// Port of the container.
    pub port: u16,
}

impl FromStr for PublishedPort {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        text.parse::<PortRange>()?.single()
    }
}

crate::model::text_form::string_conversions!(PublishedPort, PortError);

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_ip {
            Some(ip) => write!(f, "{}", SocketAddr::new(ip, self.host_port))?,
            None => write!(f, "{}", self.host_port)?,
        }
        write!(f, ":{}/{}", self.port, self.protocol.name())
    }
}

impl PublishedPort {
    /// Returns true if two containers cannot have these ports at the same time.
    pub(crate) fn excludes(&self, other: &Self) -> bool {
        let is_same_ip = self.host_ip.zip(other.host_ip).is_none_or(|(own, other)| {
            let is_any = own.is_unspecified() || other.is_unspecified();
            own == other || is_any && own.is_ipv4() == other.is_ipv4()
        });
        is_same_ip && (self.protocol, self.host_port) == (other.protocol, other.host_port)
    }

    /// Returns true if the `held` ports satisfy the request `asked`, in which host port 0 stands for any port.
    pub(crate) fn fulfil(held: &[Self], asked: &[Self]) -> bool {
        let fits = |(held, asked): (&Self, &Self)| {
            let any = Self {
                host_port: 0,
                ..*held
            };
            [*held, any].contains(asked)
        };
        held.len() == asked.len() && held.iter().zip(asked).all(fits)
    }

    /// Returns the forwarding rules for this port, one for each suitable address of a container. If the container has
    /// no IPv6 address, an IPv6 address of the host is forwarded to the container's IPv4 address.
    pub(crate) fn forwarded(self, addresses: &[IpNet]) -> Vec<ForwardedPort> {
        let ips = addresses.iter().map(IpNet::addr);
        let has_v6 = ips.clone().any(|ip| ip.is_ipv6());
        let fits = |ip: &IpAddr| match self.host_ip {
            Some(IpAddr::V4(_)) => ip.is_ipv4(),
            Some(IpAddr::V6(_)) => ip.is_ipv6() || !has_v6,
            None => true,
        };
        let to = |ip: IpAddr| ForwardedPort {
            protocol: self.protocol,
            // Without an address, a port is open on all addresses that have the IP version of its target.
            host_ip: self
                .host_ip
                .filter(|host| !host.is_unspecified() || host.is_ipv4() != ip.is_ipv4()),
            host_port: self.host_port,
            to: (ip, self.port).into(),
        };
        ips.filter(fits).map(to).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(text: &str) -> PublishedPort {
        text.parse().unwrap()
    }

    #[test]
    fn ports_are_written_as_in_docker() {
        let cases = [
            ("8080:80", "8080:80/tcp"),
            ("53:5353/udp", "53:5353/udp"),
            ("127.0.0.1:8080:80", "127.0.0.1:8080:80/tcp"),
            ("80", "0:80/tcp"),
            ("0.0.0.0:8080:80", "0.0.0.0:8080:80/tcp"),
            ("[::1]:8080:80/tcp", "[::1]:8080:80/tcp"),
        ];
        for (text, expected) in cases {
            assert_eq!(port(text).to_string(), expected);
            assert_eq!(port(expected), port(text));
        }
        assert!("8000-8001:80-81".parse::<PublishedPort>().is_err());
    }

    #[test]
    fn ports_exclude_each_other_on_common_addresses_only() {
        let all = port("8080:80");
        assert!(all.excludes(&port("127.0.0.1:8080:81")));
        assert!(!all.excludes(&port("8080:80/udp")));
        let v4 = port("0.0.0.0:8080:80");
        assert!(v4.excludes(&all) && v4.excludes(&port("127.0.0.1:8080:80")));
        assert!(!v4.excludes(&port("[::]:8080:80")));
        assert!(!port("127.0.0.1:8080:80").excludes(&port("127.0.0.2:8080:80")));
    }

    #[test]
    fn port_is_forwarded_to_the_addresses_of_its_version() {
        let addresses = [
            "10.0.0.2/24".parse().unwrap(),
            "fd00::2/64".parse().unwrap(),
        ];
        let forwarded = |text, addresses| {
            let all = port(text).forwarded(addresses).into_iter();
            let all = all.map(|it| format!("{:?} {}", it.host_ip, it.to.ip()));
            all.collect::<Vec<_>>().join(", ")
        };
        let both = &addresses[..];
        let v4 = &addresses[..1];
        assert_eq!(forwarded("1:80", both), "None 10.0.0.2, None fd00::2");
        assert_eq!(forwarded("0.0.0.0:1:80", both), "None 10.0.0.2");
        assert_eq!(forwarded("[::]:1:80", both), "None fd00::2");
        assert_eq!(forwarded("[::]:1:80", v4), "Some(::) 10.0.0.2");
        assert_eq!(
            forwarded("127.0.0.1:1:80", both),
            "Some(127.0.0.1) 10.0.0.2"
        );
        assert_eq!(forwarded("[fd01::1]:1:80", both), "Some(fd01::1) fd00::2");
        assert_eq!(forwarded("[fd01::1]:1:80", v4), "Some(fd01::1) 10.0.0.2");
    }
}
