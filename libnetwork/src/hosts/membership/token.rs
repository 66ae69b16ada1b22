//! Selects the addresses for a token or an invitation.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use overlay_sync::relay::is_inner;

use super::names::is_name;
use super::{HostEntry, Membership};

/// Limit on the members in a token. A joining host needs only one of them to be up.
const MEMBERS_MAX: usize = 4;

/// Limit on the further addresses and names in a token.
const FURTHER_MAX: usize = 8;

/// The addresses through which a new host can join a cluster.
#[derive(Clone, Debug)]
pub struct TokenAddresses {
    /// Gossip addresses of members. The list has an inner address (one inside the tunnels) only if no reachable member
    /// is up. The new host may then have to wait until a member calls it.
    pub members: Vec<SocketAddr>,
    /// Names and other addresses that may lead to a member, each as `HOST:PORT`.
    pub further: Vec<String>,
}

impl Membership {
    /// Returns the addresses for a token of this host.
    #[must_use]
    pub fn token_addresses(&self) -> TokenAddresses {
        let map = self.map();
        let own = self.0.node.advertised_addr();
        // Only a host with a site can have an inner address. If this host has no site, an address in the range of inner
        // addresses is an ordinary address of an interface, and may go into the token.
        let has_sites = map.own.site.is_some();
        let is_outer = |it: &SocketAddr| !(has_sites && is_inner(it.ip()));
        let mut hosts: Vec<&HostEntry> = map.iter().filter(|it| !it.has_left()).collect();
        hosts.sort_by_key(|it| (!it.is_up(), it.is_hidden(), it.address() != Some(own)));
        let reachable = || {
            hosts
                .iter()
                .filter(|it| it.address().as_ref().is_some_and(is_outer))
        };
        let has_open = reachable().any(|it| it.is_up() && !it.is_hidden());
        let listed = reachable().filter(|it| it.is_up() || !has_open);
        let mut members: Vec<_> = listed
            .filter_map(|it| it.address())
            .take(MEMBERS_MAX)
            .collect();
        let sites = || hosts.iter().filter_map(|it| it.site.as_deref());
        let mut further: Vec<String> = sites().filter_map(|it| it.named_address()).collect();
        further.extend(map.own.given.iter().filter(|it| is_name(it)).cloned());
        if !reachable().any(|it| it.is_up()) {
            members.push(own);
            let lan = map.site().and_then(|it| it.addresses.first());
            further.extend(lan.map(|ip| SocketAddr::new(*ip, own.port()).to_string()));
        }
        for site in sites() {
            let addresses = site
                .further
                .iter()
                .map(|ip| SocketAddr::new(*ip, site.gossip_port));
            further.extend(addresses.map(|it| it.to_string()));
        }
        let mut known = BTreeSet::new();
        further.retain(|it| known.insert(it.clone()));
        further.truncate(FURTHER_MAX);
        TokenAddresses { members, further }
    }

    /// Returns the addresses of members in the IP version that the cluster does not use. They are for a host that lacks
    /// the cluster's IP version.
    pub(crate) fn addresses_of_other_version(&self) -> Vec<SocketAddr> {
        let is_v6 = self.0.node.advertised_addr().is_ipv6();
        let all = self.map().join_addresses().into_iter();
        all.filter(|it| it.is_ipv6() != is_v6)
            .take(MEMBERS_MAX)
            .collect()
    }

    /// Returns the addresses and the name at which a non-member may reach this host, each as `HOST:PORT`.
    pub(crate) fn own_addresses(&self) -> Vec<String> {
        let own = self.0.node.advertised_addr();
        let site = self.map().site().cloned();
        let outer = site
            .iter()
            .flat_map(|it| it.addresses.iter().chain(&it.further));
        let outer: Vec<_> = outer.map(|ip| SocketAddr::new(*ip, own.port())).collect();
        let first = (!self.is_inner() || outer.is_empty()).then_some(own);
        let mut known = BTreeSet::new();
        let all = first
            .into_iter()
            .chain(outer)
            .filter(|it| known.insert(*it))
            .take(FURTHER_MAX);
        all.map(|it| it.to_string())
            .chain(site.and_then(|it| it.named_address()))
            .collect()
    }
}
