//! Caches the addresses of the seeds and of other member names. The membership task refreshes them, and all other parts
//! read the cache.
//!
//! A name server that does not answer therefore delays each name only once, by [`LOOKUP_WAIT`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Membership;

/// Longest wait for the first lookup of a name.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);

/// The last known addresses of each `HOST[:PORT]`. A failed lookup leaves these addresses unchanged.
pub(super) type Names = BTreeMap<String, Vec<SocketAddr>>;

/// Returns the known addresses of some members.
pub(super) fn addresses_in(names: &Names, members: &[String]) -> Vec<SocketAddr> {
    let known = members.iter().filter_map(|it| names.get(it));
    known.flatten().copied().collect()
}

/// Returns true if the `HOST` in `HOST[:PORT]` is a name, not an IP address.
pub(super) fn is_name(member: &str) -> bool {
    member.parse::<SocketAddr>().is_err()
        && member.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
}

impl Membership {
    /// Returns the last addresses of `members`, each given as `HOST[:PORT]`. A name that never resolved has no
    /// addresses.
    pub async fn addresses_of(&self, members: &[String]) -> Vec<Vec<SocketAddr>> {
        join_all(members.iter().map(|it| self.last_addresses(it))).await
    }

    /// Returns the addresses of each seed other than this host. A seed that does not resolve has none.
    pub(super) async fn other_seeds(&self) -> Vec<Vec<SocketAddr>> {
        let node = &self.0.node;
        let bound = node.gossip_addr();
        // Loopback addresses count as this host too, because a host's own name often resolves to a loopback address.
        let is_own = |addr: &SocketAddr| {
            let is_local = bound.ip().is_unspecified() && addr.ip().is_loopback();
            [bound, node.advertised_addr()].contains(addr)
                || is_local && addr.port() == bound.port()
        };
        let mut seeds = Vec::new();
        for mut addrs in self.addresses_of(&node.seeds()).await {
            let names_this_host = addrs.iter().any(is_own);
            if names_this_host {
                // A name that includes this host can stand for all hosts. Keep the addresses of the other hosts, in
                // this host's IP version.
                let is_v4 = node.advertised_addr().is_ipv4();
                addrs.retain(|addr| !is_own(addr) && addr.is_ipv4() == is_v4);
            }
            seeds.extend((!names_this_host || !addrs.is_empty()).then_some(addrs));
        }
        seeds
    }

    /// Looks up `members` concurrently. Only the first lookup of a name has a timeout.
    pub(super) async fn look_up_all(&self, members: &[String]) {
        let lookups = members.iter().map(async |member| {
            let is_known = self.map().own.names.contains_key(member);
            match is_known {
                true => self.look_up(member).await,
                false => drop(self.last_addresses(member).await),
            }
        });
        join_all(lookups).await;
    }

    async fn last_addresses(&self, member: &str) -> Vec<SocketAddr> {
        if let Some(known) = self.map().own.names.get(member) {
            return known.clone();
        }
        drop(timeout(LOOKUP_WAIT, self.look_up(member)).await);
        let name = member.to_owned();
        let map = self.change(|it| _ = it.own.names.entry(name).or_default());
        map.await.own.names.get(member).cloned().unwrap_or_default()
    }

    async fn look_up(&self, member: &str) {
        // An error is ignored here, because the node already logs the seeds that do not resolve.
        if let Ok(found) = self.0.node.resolve_member(member).await {
            let name = member.to_owned();
            self.note(|it| _ = it.own.names.insert(name, found));
        }
    }
}
