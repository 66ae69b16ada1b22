//! Parses `HOST[:PORT]` and selects the address that this node advertises.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Default gossip port.
pub const GOSSIP_PORT: u16 = 7946;

/// No address to advertise could be selected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdvertiseError {
    /// Several addresses are candidates.
    #[error("more than one address could be advertised, choose one: {}", list(.0))]
    Ambiguous(Vec<IpAddr>),
    /// The host has only loopback addresses.
    #[error("no address to advertise: this host has only loopback addresses")]
    None,
    /// The addresses could not be listed.
    #[error("cannot list the addresses of this host: {0}")]
    Unlisted(#[from] io::Error),
}

fn list(addrs: &[IpAddr]) -> String {
    let addrs: Vec<String> = addrs.iter().map(ToString::to_string).collect();
    addrs.join(", ")
}

/// Splits `HOST[:PORT]`. An IPv6 address with a port needs brackets.
pub(crate) fn split_host(member: &str) -> io::Result<(&str, u16)> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "expected HOST[:PORT]");
    if member.parse::<IpAddr>().is_ok() {
        return Ok((member, GOSSIP_PORT));
    }
    let (host, port) = match member.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest.split_once(']').ok_or_else(invalid)?;
            match rest {
                "" => (host, None),
                _ => (host, Some(rest.strip_prefix(':').ok_or_else(invalid)?)),
            }
        }
        None => match member.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (member, None),
        },
    };
    if host.is_empty() {
        return Err(invalid());
    }
    let port = match port {
        None => GOSSIP_PORT,
        Some(port) => port.parse().map_err(|_| invalid())?,
    };
    Ok((host, port))
}

/// Resolves `HOST[:PORT]` to at least one address. An IPv6 address with a port needs brackets.
pub(crate) async fn resolve(member: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = split_host(member)?;
    let mut addrs: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
    if addrs.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no address found"));
    }
    addrs.sort_unstable();
    addrs.dedup();
    Ok(addrs)
}

/// Selects the advertised address: the configured address, the bound address, or an address of the default route's
/// interface. If there are several candidates, it selects the one that the kernel uses as the source address.
pub(crate) fn choose_advertised(
    bound: IpAddr,
    chosen: Option<IpAddr>,
) -> Result<IpAddr, AdvertiseError> {
    if let Some(chosen) = chosen {
        return Ok(chosen);
    }
    if !bound.is_unspecified() {
        return Ok(bound);
    }
    let mut candidates = interface_addrs(bound.is_ipv6())?;
    let default = default_interfaces()?;
    let is_default = |(name, _): &(String, IpAddr)| default.contains(name);
    if candidates.iter().any(is_default) {
        candidates.retain(is_default);
    }
    let source = default_source(bound);
    if let Some((_, source)) = candidates.iter().find(|(_, addr)| Some(*addr) == source) {
        return Ok(*source);
    }
    match candidates.as_slice() {
        [] => Err(AdvertiseError::None),
        [(_, only)] => Ok(*only),
        _ => {
            let addrs = candidates.into_iter().map(|(_, addr)| addr);
            Err(AdvertiseError::Ambiguous(addrs.collect()))
        }
    }
}

/// Returns the source address of packets along the default route. Sends nothing.
fn default_source(unspecified: IpAddr) -> Option<IpAddr> {
    // Addresses reserved for documentation (RFC 5737, RFC 3849) have no specific route, so they take the default route.
    let outside: IpAddr = match unspecified {
        IpAddr::V4(_) => Ipv4Addr::new(203, 0, 113, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    socket.connect((outside, GOSSIP_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Lists the global addresses of one family with their interfaces.
fn interface_addrs(is_ipv6: bool) -> io::Result<Vec<(String, IpAddr)>> {
    let mut addrs = Vec::new();
    for interface in if_addrs::get_if_addrs()? {
        let addr = interface.ip();
        let is_link_local = match addr {
            IpAddr::V4(addr) => addr.is_link_local(),
            IpAddr::V6(addr) => addr.is_unicast_link_local(),
        };
        if addr.is_ipv6() == is_ipv6 && !addr.is_loopback() && !is_link_local {
            addrs.push((interface.name, addr));
        }
    }
    Ok(addrs)
}

/// Returns the interfaces of the default routes with the lowest metric, from `/proc/net/route`. Other systems than Linux
/// lack that file, so there only [`default_source`] selects among the addresses.
fn default_interfaces() -> io::Result<Vec<String>> {
    if !cfg!(target_os = "linux") {
        return Ok(Vec::new());
    }
    Ok(parse_default_interfaces(&std::fs::read_to_string(
        "/proc/net/route",
    )?))
}

fn parse_default_interfaces(routes: &str) -> Vec<String> {
    let mut default: Vec<(u32, String)> = Vec::new();
    for line in routes.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // The columns are Iface, Destination, Gateway, Flags, RefCnt, Use, Metric and Mask. In a default route, the
        // destination and the mask are zero.
        if let [name, "00000000", _, _, _, _, metric, "00000000", ..] = fields[..]
            && let Ok(metric) = metric.parse()
        {
            default.push((metric, name.to_owned()));
        }
    }
    let lowest = default.iter().map(|(metric, _)| *metric).min();
    default.retain(|(metric, _)| Some(*metric) == lowest);
    default.into_iter().map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_optional_and_ipv6_with_port_needs_brackets() {
        assert_eq!(split_host("a.b").unwrap(), ("a.b", 7946));
        assert_eq!(split_host("10.0.0.1:80").unwrap(), ("10.0.0.1", 80));
        assert_eq!(split_host("[::1]:80").unwrap(), ("::1", 80));
        assert_eq!(split_host("[::1]").unwrap(), ("::1", 7946));
        assert_eq!(split_host("::1").unwrap(), ("::1", 7946));
        for bad in ["", ":80", "a:b", "[::1", "[::1]x", "a:70000", "a:1:2"] {
            assert!(split_host(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn bound_or_configured_address_is_advertised() {
        let addr: IpAddr = "192.0.2.1".parse().unwrap();
        let any: IpAddr = "0.0.0.0".parse().unwrap();
        assert_eq!(choose_advertised(addr, None).unwrap(), addr);
        assert_eq!(choose_advertised(any, Some(addr)).unwrap(), addr);
    }

    #[test]
    fn default_route_with_the_lowest_metric_wins() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            eth1 00000000 0101A8C0 0003 0 0 200 00000000 0 0 0\n\
            eth0 00000000 0100A8C0 0003 0 0 100 00000000 0 0 0\n\
            eth0 0000A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n";
        assert_eq!(parse_default_interfaces(routes), ["eth0"]);
    }
}
