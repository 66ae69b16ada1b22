//! Names of containers: a DNS server for each container.
//!
//! A container sends its queries to [`SERVER`], as in Docker. The [`NameServer`] answers for the names in the
//! container's networks. It forwards other queries to the name server of the container's engine, or to the name servers
//! of the host. The server runs in the [shim](overlay_sync::shim), so names still resolve while the agent is down. The
//! agent puts these entries into the shim:
//!
//! | key | text | descriptors |
//! |---|---|---|
//! | `dns-engine/CONTAINER` | the container's addresses and namespace | for a container with an engine: a TCP socket for the engine's name server, and a spare UDP socket |
//! | `dns-names/NETWORK` | name of the network | a file with the lines of a `Zone` |
//! | `dns-view/CONTAINER` | a hash of the file | a file with the order of the container's networks, and its links |
//! | `dns/CONTAINER` | a `Scope` | the UDP and the TCP socket for its queries, and a UDP socket for the name server of its engine |
//!
//! A query passes through the modules `listener`, `resolver`, `reply` and `lookup`. If these find no answer, `relay` or
//! `upstream` forwards the query.
//!
//! Tests: `system names`, `networks/names.bats`.

mod budget;
mod listener;
mod lookup;
mod message;
mod relay;
mod reply;
mod resolver;
mod server;
#[cfg(test)]
mod testing;
mod upstream;
mod view;
mod zone;
mod zone_text;

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use networkdb::NetworkId;

pub use self::message::{address_query, addresses_of, is_truncated};
pub use self::server::NameServer;
pub(crate) use self::server::{file_of, text_of};
pub(crate) use self::view::{Origin, Source, View};
pub(crate) use self::zone::{
    Zone, add_project, line_of, line_of_reserved, lines_at, lines_of_service, near_lines,
    oldest_lines,
};
pub(crate) use self::zone_text::ZoneText;

/// Address of the name server in each container.
pub const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Prefix of the keys of the entries with a network's names. These keys must sort before [`CONTAINERS`], because a new
/// version of the name server gets the entries in key order, and must know the names before the first query.
const ZONES: &str = "dns-names/";

/// Prefix of the keys of the entries with the additional sockets that a container with an engine needs.
const ENGINES: &str = "dns-engine/";

/// Start of the keys of the containers' views.
const VIEWS: &str = "dns-view/";

/// Start of the keys of the containers' sockets.
const CONTAINERS: &str = "dns/";

/// Names that a container can resolve.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Scope {
    /// The container has no route to the outside, so queries for other names are not forwarded.
    pub is_internal: bool,
    /// The container's networks. If several networks know a name, the first one answers.
    pub networks: Vec<NetworkId>,
}

/// The project of a container in each of its isolated networks, by network name. A project is `None` until the engine
/// has reported it.
///
/// In the shim's entry, the projects follow the text of the [`Scope`], as words such as `edge@shop`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Projects(pub(crate) BTreeMap<String, Option<String>>);

/// Text of the entry of a container whose engine has a name server.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct EngineText {
    /// The container's IPv4 addresses, by network.
    pub(crate) addresses: BTreeMap<NetworkId, Ipv4Addr>,
    /// The container's network namespace.
    pub(crate) namespace: PathBuf,
}

impl EngineText {
    pub(crate) fn parse(text: &str) -> Self {
        let (addresses, namespace) = text.split_once(' ').unwrap_or_default();
        let addresses = addresses.split(',').filter_map(|word| {
            let (network, address) = word.split_once('=')?;
            Some((NetworkId::new(network).ok()?, address.parse().ok()?))
        });
        Self {
            addresses: addresses.collect(),
            namespace: namespace.into(),
        }
    }
}

impl fmt::Display for EngineText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.addresses.iter();
        let addresses: Vec<String> = addresses
            .map(|(id, address)| format!("{id}={address}"))
            .collect();
        write!(f, "{} {}", addresses.join(","), self.namespace.display())
    }
}

impl Projects {
    const UNKNOWN: &str = "?";

    fn parse(text: &str) -> Self {
        let words = text.split(' ').filter_map(|it| it.split_once('@'));
        let known = |it: &str| (it != Self::UNKNOWN).then(|| it.to_owned());
        Self(
            words
                .map(|(network, it)| (network.to_owned(), known(it)))
                .collect(),
        )
    }
}

impl fmt::Display for Projects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = self.0.iter();
        all.try_for_each(|(network, it)| {
            write!(f, " {network}@{}", it.as_deref().unwrap_or(Self::UNKNOWN))
        })
    }
}

impl Scope {
    fn parse(text: &str) -> Self {
        let mut words = text.split(' ');
        Self {
            is_internal: words.next() == Some("internal"),
            networks: words
                .filter(|it| !it.contains('@'))
                .filter_map(|id| NetworkId::new(id).ok())
                .collect(),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_internal { "internal" } else { "all" })?;
        let mut networks = self.networks.iter();
        networks.try_for_each(|network| write!(f, " {network}"))
    }
}

/// Returns the key of a network's names in the shim.
#[must_use]
pub(crate) fn zone_key(network: &NetworkId) -> String {
    format!("{ZONES}{network}")
}

/// Returns the key of a container's sockets in the shim. `container` is the number of its network namespace.
#[must_use]
pub(crate) fn container_key(container: u64) -> String {
    format!("{CONTAINERS}{container}")
}

/// Returns the key of the further sockets of a container with an engine.
pub(crate) fn engine_key(container: u64) -> String {
    format!("{ENGINES}{container}")
}

/// Returns the key of a container's [`View`] in the shim.
pub(crate) fn view_key(container: u64) -> String {
    format!("{VIEWS}{container}")
}

/// Returns the network to which a key of the shim belongs, if it is the key of a network's names.
pub(crate) fn network_of(key: &str) -> Option<NetworkId> {
    NetworkId::new(key.strip_prefix(ZONES)?).ok()
}

/// Returns the container to which an entry of the shim belongs.
pub(crate) fn container_of(key: &str) -> Option<u64> {
    let mut kinds = [CONTAINERS, ENGINES, VIEWS].into_iter();
    kinds.find_map(|kind| key.strip_prefix(kind)?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_known_before_queries_are_received() {
        let network = NetworkId::new("zz").unwrap();
        for key in [zone_key(&network), view_key(9), engine_key(9)] {
            assert!(key < container_key(0), "{key}");
        }
    }

    #[test]
    fn engine_text_round_trips() {
        let networks = ["0123", "4567"].map(|id| (NetworkId::new(id).unwrap(), SERVER));
        for count in 0..=2 {
            let text = EngineText {
                addresses: networks[..count].iter().cloned().collect(),
                namespace: "/run/a b=c,d".into(),
            };
            assert_eq!(EngineText::parse(&text.to_string()), text);
        }
    }

    #[test]
    fn scope_round_trips() {
        let networks = ["0123", "4567"].map(|id| NetworkId::new(id).unwrap());
        for is_internal in [false, true] {
            for count in 0..=2 {
                let networks = networks[..count].to_vec();
                let scope = Scope {
                    is_internal,
                    networks,
                };
                assert_eq!(Scope::parse(&scope.to_string()), scope);
            }
        }
    }
}
