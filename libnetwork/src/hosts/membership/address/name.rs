//! A name in DNS as the value of `--advertise-addr`.
//!
//! The name is used only to select the host's first address. From then on the host follows its own observations,
//! because DNS is often outdated. The other hosts look the name up whenever they cannot reach this host.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{HostView, Stored, Wanted};

/// A DNS name, with the address that the name had when the operator gave it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Named {
    pub name: String,
    /// The address of the name. `None` if the name resolves to a loopback address here, as it often does for the host's
    /// own name in `/etc/hosts`.
    pub ip: Option<IpAddr>,
}

impl Named {
    /// Returns the DNS name in a setting. Returns `None` if the name belongs to an interface that the host has or had.
    pub fn in_setting<'a>(
        wanted: Option<&'a Wanted>,
        host: &HostView,
        stored: &Stored,
    ) -> Option<&'a str> {
        let Some(Wanted::Name(name)) = wanted else {
            return None;
        };
        let last = stored.address.as_ref().and_then(|it| it.interface.as_ref());
        let mut interfaces = host.addresses.iter().map(|it| &it.interface).chain(last);
        interfaces.all(|it| it != name).then_some(name)
    }

    /// Selects one of the addresses of a name, if it has any. Prefers the IP version of `member`, and then an address
    /// that the host has.
    pub fn resolve(
        name: &str,
        found: &[IpAddr],
        host: &HostView,
        member: Option<IpAddr>,
    ) -> Option<Self> {
        let is_v4 = member.is_none_or(|it| it.is_ipv4());
        let usable = found
            .iter()
            .copied()
            .filter(|it| !it.is_loopback() && !it.is_unspecified());
        (!found.is_empty()).then(|| Self {
            name: name.to_owned(),
            ip: usable.min_by_key(|it| (it.is_ipv4() != is_v4, host.find(*it).is_none(), *it)),
        })
    }

    /// Returns the setting that the name stands for.
    pub fn wanted(&self) -> Option<Wanted> {
        self.ip.map(Wanted::Ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::membership::address::Local;

    #[test]
    fn name_selects_an_address_that_the_members_can_use() {
        let ip = |it: &str| it.parse::<IpAddr>().unwrap();
        let mut host = HostView::default();
        host.addresses.push(Local {
            net: "192.0.2.9/24".parse().unwrap(),
            interface: "eth0".to_owned(),
            is_primary: true,
            has_default_route: true,
        });
        let select = |found: &[&str], member: &str| {
            let found: Vec<_> = found.iter().map(|it| ip(it)).collect();
            Named::resolve("server", &found, &host, Some(ip(member))).map(|it| it.ip)
        };
        let all = ["2001:db8::1", "192.0.2.1", "192.0.2.9"];
        assert_eq!(select(&all, "192.0.2.2"), Some(Some(ip("192.0.2.9"))));
        assert_eq!(select(&all, "2001:db8::2"), Some(Some(ip("2001:db8::1"))));
        assert_eq!(select(&["127.0.1.1"], "192.0.2.2"), Some(None));
        assert_eq!(select(&[], "192.0.2.2"), None);
        let name = |it: &str| {
            let wanted = it.parse().unwrap();
            Named::in_setting(Some(&wanted), &host, &Stored::default()).is_some()
        };
        assert_eq!(
            ["server", "eth0", "192.0.2.9"].map(name),
            [true, false, false]
        );
    }
}
