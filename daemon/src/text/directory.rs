//! The names of hosts and networks, for texts that contain their ids.
//!
//! The components of the agent know only ids. Names replace the ids when a text leaves the agent as a finding, an error
//! or a log line.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use base::quote::abridged;
use diagnostic::Client;
use libnetwork::fault::{foreign, mask_quoted, shown};
use libnetwork::model::networks::Networks;
use networkdb::NodeId;
use parking_lot::RwLock;

use crate::api::hosts::Hosts;
use crate::api::networks::NetworkList;

/// Number of hexadecimal digits in a generated node id.
const NODE_DIGITS: usize = 12;
/// Number of hexadecimal digits in a generated network or endpoint id.
const OBJECT_DIGITS: usize = 32;

/// Limit on the hosts that an error names.
const NAMED_MAX: usize = 5;

/// Prefixes after which an id is not replaced, because it is meant as an id or is part of a path.
const KEEP_AFTER: [&str; 4] = ["(", "/", "id ", "id="];

static CURRENT: LazyLock<RwLock<Arc<Directory>>> = LazyLock::new(RwLock::default);

/// Display names by id. Each display name is unique: if several ids share a name, the id is appended.
#[derive(Debug, Default)]
pub struct Directory {
    /// The host names as they were published.
    hostnames: BTreeMap<String, String>,
    hosts: BTreeMap<String, String>,
    networks: BTreeMap<String, String>,
    addresses: Vec<(IpAddr, String)>,
}

/// Returns the directory of this process.
pub fn current() -> Arc<Directory> {
    Arc::clone(&CURRENT.read())
}

/// Replaces the ids in a text by names.
pub fn named(text: &str) -> String {
    current().rename(text, |_| None)
}

/// Replaces the directory of this process, and returns the new directory.
pub(crate) fn update(
    hosts: &libnetwork::hosts::list::Hosts,
    networks: &Networks,
) -> Arc<Directory> {
    let networks = networks.iter();
    replace(
        hosts
            .iter()
            .map(|it| (it.id.as_str(), it.address, it.name.as_ref())),
        networks.map(|it| (it.id().to_string(), it.name.to_string())),
    )
}

/// Replaces the directory of this process. `hosts` yields id, address and name; `networks` yields id and name.
fn replace<'a>(
    hosts: impl Iterator<Item = (&'a str, Option<IpAddr>, Option<&'a String>)>,
    networks: impl Iterator<Item = (String, String)>,
) -> Arc<Directory> {
    let before = current();
    let mut addresses = Vec::new();
    let hosts = hosts.map(|(id, address, name)| {
        addresses.extend(address.map(|it| (it, id.to_owned())));
        // A host that restarts has no valid record for a moment, so keep its previous name.
        (
            id.to_owned(),
            name.or_else(|| before.hostnames.get(id)).cloned(),
        )
    });
    let named = Directory::new(hosts, networks);
    let new = Arc::new(Directory { addresses, ..named });
    *CURRENT.write() = Arc::clone(&new);
    new
}

/// Loads the names from an agent. If the agent cannot list them, ids stay unreplaced.
pub async fn load(client: &Client) -> Arc<Directory> {
    let Ok(hosts) = client.call(&Hosts::get()).await else {
        return current();
    };
    let networks = client.call(&NetworkList::get()).await.into_iter();
    let networks = networks.flat_map(|it| it.networks);
    replace(
        hosts
            .hosts
            .iter()
            .map(|it| (it.node.as_str(), it.address, it.name.as_ref())),
        networks.map(|it| (it.id.to_string(), it.name.to_string())),
    )
}

impl Directory {
    /// Creates a directory from pairs of id and name. If the operator chose a node id, that id is the name of the host.
    pub(crate) fn new(
        hosts: impl Iterator<Item = (String, Option<String>)>,
        networks: impl Iterator<Item = (String, String)>,
    ) -> Self {
        let mut hostnames = BTreeMap::new();
        let mut names = Vec::new();
        for (id, name) in hosts {
            let name = name.filter(|name| !name.is_empty());
            hostnames.extend(name.clone().map(|name| (id.clone(), name)));
            let name = name.filter(|_| id.len() == NODE_DIGITS && is_hex(&id));
            names.push((id.clone(), name.unwrap_or(id)));
        }
        Self {
            hostnames,
            hosts: unique(names),
            networks: unique(networks.collect()),
            addresses: Vec::new(),
        }
    }

    /// Returns the name of a host, or its id if it has none.
    pub fn host<'a>(&'a self, id: &'a str) -> &'a str {
        self.hosts.get(id).map_or(id, String::as_str)
    }

    /// Returns true if the cluster has several hosts, up or down.
    pub fn has_other_hosts(&self) -> bool {
        self.hosts.len() > 1
    }

    /// Returns the name of a network, or its id if it has none.
    pub fn network<'a>(&'a self, id: &'a str) -> &'a str {
        self.networks.get(id).map_or(id, String::as_str)
    }

    /// Returns the ids of the hosts that an argument can mean: an id, an address, a name, or a host name without its domain.
    pub fn find_hosts(&self, text: &str) -> Vec<&str> {
        let mut exact = self.hosts.iter();
        if let Some((id, _)) =
            exact.find(|(id, name)| *id == text || name.ends_with(')') && *name == text)
        {
            return vec![id];
        }
        if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
            let found = self.addresses.iter().filter(|(address, _)| *address == ip);
            return found.map(|(_, id)| id.as_str()).collect();
        }
        let with = |part: fn(&str) -> &str| {
            let found = self.hostnames.iter();
            let found = found.filter(|(_, name)| part(name).eq_ignore_ascii_case(text));
            found.map(|(id, _)| id.as_str()).collect::<Vec<_>>()
        };
        match with(|name| name) {
            found if found.is_empty() => with(|name| name.split('.').next().unwrap_or(name)),
            found => found,
        }
    }

    /// Returns the id of the network with the name `text`, or `text` itself if no network has that name.
    pub fn network_id<'a>(&'a self, text: &'a str) -> &'a str {
        let found = self.networks.iter().find(|(_, name)| *name == text);
        found.map_or(text, |(id, _)| id)
    }

    /// Replaces the ids in a text by names, except in commands. `other` returns the name for an id that is neither a
    /// host nor a network, such as the id of an endpoint.
    pub(crate) fn rename(&self, text: &str, other: impl Fn(&str) -> Option<String>) -> String {
        let mut renamed = String::with_capacity(text.len());
        let mut done = 0;
        for piece in text.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
            let word = piece.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
            let before = &text[..done];
            done += piece.len();
            let name = (is_id(word) && !needs_id(before)).then(|| {
                let known = self.hosts.get(word).or(self.networks.get(word));
                known.cloned().or_else(|| other(word))
            });
            let name =
                name.flatten()
                    .and_then(|name| match mask_quoted(&format!("{before} ")).pop() {
                        Some(' ') => Some(foreign(&name)),
                        Some('"') => Some(shown(&name)).map(|it| it[1..it.len() - 1].to_owned()),
                        Some(_) | None => None,
                    });
            renamed.extend([name.as_deref().unwrap_or(word), &piece[word.len()..]]);
        }
        renamed
    }
}

/// Returns the words of a text that can be ids.
pub(crate) fn ids_in(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|it| is_id(it))
}

fn is_id(word: &str) -> bool {
    [NODE_DIGITS, OBJECT_DIGITS].contains(&word.len()) && is_hex(word)
}

/// Returns true if an id that follows the text `before` must not be replaced by a name.
fn needs_id(before: &str) -> bool {
    let is_in_command = before.contains("run: ") || before.matches('`').count() % 2 == 1;
    KEEP_AFTER.iter().any(|it| before.ends_with(it)) || is_in_command && !before.ends_with('"')
}

fn is_hex(text: &str) -> bool {
    text.bytes()
        .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
}

/// Makes the names unique: appends the id to each name that several ids share.
fn unique(names: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for (_, name) in &names {
        *counts.entry(name.to_lowercase()).or_default() += 1;
    }
    let named = names.into_iter().map(|(id, name)| {
        let is_shared = counts[&name.to_lowercase()] > 1 && name != id;
        let name = if is_shared {
            format!("{name} ({id})")
        } else {
            name
        };
        (id, name)
    });
    named.collect()
}

/// Lists the hosts by name, each with its reason in parentheses. Returns `None` if `hosts` is empty.
pub(crate) fn list_hosts<'a>(
    hosts: impl IntoIterator<Item = (&'a NodeId, impl Display)>,
) -> Option<String> {
    let directory = current();
    let name = |node: &NodeId| foreign(directory.host(node.as_str()));
    let hosts = hosts.into_iter();
    let named = hosts.map(|(node, reason)| format!("{} ({reason})", name(node)));
    Some(abridged(named, NAMED_MAX)).filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests {
    use libnetwork::fault::{Names, Role, codes};

    use super::*;

    const APP: &str = "0123456789abcdef0123456789abcdef";

    fn directory() -> Directory {
        let hosts = [
            ("aaaaaaaaaaaa", Some("db.example.org")),
            ("bbbbbbbbbbbb", Some("web")),
            ("cccccccccccc", Some("Web")),
            ("dddddddddddd", None),
            ("eeeeeeeeeeee", Some("x\"\n")),
            ("chosen", Some("alpha")),
        ];
        let hosts = hosts.map(|(id, name)| (id.to_owned(), name.map(str::to_owned)));
        Directory::new(hosts.into_iter(), [(APP.into(), "app".into())].into_iter())
    }

    #[test]
    fn ids_become_names_except_where_a_program_reads_them() {
        let other = |id: &str| id.starts_with('f').then(|| "web1".to_owned());
        let rename = |text: &str| {
            let text = text.replace("APP", APP).replace("KEY", &"f".repeat(32));
            directory().rename(&text, other).replace(APP, "APP")
        };
        for (text, renamed) in [
            ("aaaaaaaaaaaa", "db.example.org"),
            (
                "é bbbbbbbbbbbb, dddddddddddd",
                "é web (bbbbbbbbbbbb), dddddddddddd",
            ),
            ("\"eeeeeeeeeeee\" is down", r#""x\"\u{a}" is down"#),
            ("host eeeeeeeeeeee", r#"host "x\"\u{a}""#),
            ("key 'a eeeeeeeeeeee'", "key 'a eeeeeeeeeeee'"),
            ("network=APP: KEY of chosen", "network=app: web1 of chosen"),
            (
                "on \"aaaaaaaaaaaa\" run: ssd APP",
                "on \"db.example.org\" run: ssd APP",
            ),
            ("`ssd APP` checks APP", "`ssd APP` checks app"),
        ] {
            assert_eq!(rename(text), renamed);
        }
        for text in [
            "/v1/networks/APP",
            "app (APP)",
            "the id APP",
            "0aaaaaaaaaaaa",
            "xAPP",
        ] {
            assert_eq!(rename(text), text);
        }
    }

    #[test]
    fn name_in_a_finding_has_one_pair_of_quotes() {
        let named = |text: &str| directory().rename(text, |_| None);
        for role in [Role::Id, Role::Text] {
            let mut cause = codes::network_not_removed("", "busy");
            cause.arguments[0] = (role, "eeeeeeeeeeee".to_owned());
            let name = format!("{{{}}}", cause.code.parameters[0]);
            assert_eq!(
                cause.write(
                    &name,
                    Names {
                        of_ids: &named,
                        ..Names::OWN
                    }
                ),
                r#""x\"\u{a}""#
            );
        }
    }

    #[test]
    fn host_is_found_by_id_name_or_short_name() {
        let directory = directory();
        for (text, ids) in [
            ("DB", "aaaaaaaaaaaa"),
            ("db.example.org", "aaaaaaaaaaaa"),
            ("web", "bbbbbbbbbbbb cccccccccccc"),
            ("Web (cccccccccccc)", "cccccccccccc"),
            ("dddddddddddd", "dddddddddddd"),
            ("alpha", "chosen"),
            ("db.example", ""),
        ] {
            assert_eq!(directory.find_hosts(text).join(" "), ids, "{text}");
        }
    }
}
