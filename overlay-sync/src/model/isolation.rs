//! Decides which client may reach which server in an isolated network. Does no I/O.
//!
//! A container is in up to three *groups*: its identity, its project and `all`. The container's label `networkdb.allow`
//! *grants* groups access to its ports. The set elements in the kernel, the output of `networkdb check` and the
//! suggested labels are all derived from [`Access::groups`] and [`Access::grants`].
//!
//! Tests: `security/isolated-networks.bats`, `security/isolated-networks-docker.bats`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use utoipa::openapi::{ObjectBuilder, OneOfBuilder, Schema, Type};

use crate::model::record::Protocol;

/// Identity of a host that has exposed the network, and so connects to containers itself.
pub const HOST: &str = "host";
/// Identity of a load balancer that applies the rules to its own clients.
pub(crate) const BALANCER: &str = "balancer";

/// The group of all containers.
pub(crate) const ALL: &str = "all";

/// Keyword in a label that admits the containers of the same project.
const PROJECT: &str = "project";
/// Keyword in a label that admits no client.
const NONE: &str = "none";

/// Time for which a host lists a refused connection. Eight days keep the connection of a weekly job in the list.
pub const REFUSED_TIME: Duration = Duration::from_secs(8 * 24 * 3_600);

/// Limit on the length of a label, in bytes.
pub const ALLOW_MAX: usize = 4_096;

const FORM: &str = "expected SERVICE, PROJECT/SERVICE, PROJECT/*, /CONTAINER, project, all, host or none, \
                    optionally with :PORT, :FIRST-LAST or :*, and then /udp";

/// The isolation mode of a network. In JSON, the mode is `false`, `"watch"` or `true`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "Value", into = "Value")]
#[non_exhaustive]
pub enum Isolation {
    /// All containers reach each other.
    #[default]
    Off,
    /// All containers reach each other, and the hosts list the connections that `On` would refuse.
    Watch,
    /// A container accepts only the connections that its label admits.
    On,
}

/// A port of a container.
pub type Port = (Protocol, u16);

/// One or more ports of a label.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PortRange {
    pub(crate) protocol: Protocol,
    pub(crate) first: u16,
    pub(crate) last: u16,
}

/// A group that a server admits, at some ports or at all.
pub type Grant = (String, Option<PortRange>);

/// The additional fields that an endpoint's record has in an isolated network. Docker ignores them.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Access {
    /// The identity of the container: `PROJECT/SERVICE`, `/NAME` or [`HOST`], in lower case. The identity is empty
    /// until the labels of the container are known.
    #[prost(string, tag = "101")]
    pub identity: String,
    /// The label `networkdb.allow`.
    #[prost(string, optional, tag = "102")]
    pub allow: Option<String>,
    /// True if the container is a backend of a service. A backend accepts the connections that the balancers of other
    /// hosts have admitted.
    #[prost(bool, tag = "103")]
    pub is_backend: bool,
    /// Name of the container's port on the bridge.
    #[prost(string, tag = "104")]
    pub port: String,
}

/// A connection that an isolated network has refused, or would refuse.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema)]
#[non_exhaustive]
pub struct RefusedConnection {
    /// Identity of the server.
    pub server: String,
    /// Identity of the client.
    pub client: String,
    /// The protocol.
    pub protocol: Protocol,
    /// The port of the server.
    pub port: u16,
    /// The label `networkdb.allow` of the server; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub allow: Option<String>,
}

impl Isolation {
    /// Returns true if all containers reach each other, and no host lists connections that it would refuse.
    #[must_use]
    pub fn is_off(&self) -> bool {
        *self == Self::Off
    }

    /// Returns the OpenAPI schema of the mode's JSON form.
    #[must_use]
    pub fn schema() -> Schema {
        let of = |kind| ObjectBuilder::new().schema_type(kind);
        let text = "True if a container accepts only what its label admits; `watch` only lists what would be refused.";
        let forms = OneOfBuilder::new().item(of(Type::Boolean));
        let forms = forms.item(of(Type::String).enum_values(Some(["watch"])));
        Schema::OneOf(forms.description(Some(text)).build())
    }
}

impl Access {
    /// Decodes the access fields from a value of [`PEER_TABLE`](crate::model::record::PEER_TABLE). Returns `None` if the value
    /// has no such fields.
    #[must_use]
    pub fn of_record(value: &[u8]) -> Option<Self> {
        Self::decode(value).ok().filter(|it| *it != Self::default())
    }

    /// Returns the fields for a container.
    #[must_use]
    pub fn new(identity: &str, allow: Option<&str>) -> Self {
        Self {
            identity: identity.to_owned(),
            allow: allow.map(str::to_owned),
            ..Self::default()
        }
    }

    /// Returns the project of the container, or an empty string if the container is in no project.
    #[must_use]
    pub fn project(&self) -> &str {
        self.identity.split_once('/').unwrap_or_default().0
    }

    /// Returns the groups of the container apart from `all`: first its identity, then its project.
    #[must_use]
    pub fn groups(&self) -> [Option<String>; 2] {
        let project = Some(self.project()).filter(|it| !it.is_empty());
        let own = Some(self.identity.clone()).filter(|it| !it.is_empty());
        [own, project.map(|it| format!("{it}/*"))]
    }

    /// Returns true if the container is in `group`.
    #[must_use]
    pub fn is_in(&self, group: &str) -> bool {
        group == ALL || self.groups().iter().flatten().any(|it| it == group)
    }

    /// Returns the groups that the container admits, each with some ports, or with `None` for all. A malformed entry
    /// of the label admits nothing.
    #[must_use]
    pub fn grants(&self) -> BTreeSet<Grant> {
        let entries = self.entries().into_iter();
        entries.filter_map(|it| self.grant(it).ok()?).collect()
    }

    /// Returns true if the container accepts connections from `client` at `port`. If `port` is `None`, any port counts.
    #[must_use]
    pub fn admits(&self, client: &Self, port: Option<Port>) -> bool {
        self.grants().iter().any(|(group, granted)| {
            client.is_in(group) && granted.zip(port).is_none_or(|(own, it)| own.contains(it))
        })
    }

    /// Returns true if the container accepts every connection, as in a network without isolation.
    #[must_use]
    pub fn admits_all(&self) -> bool {
        self.grants().contains(&(ALL.to_owned(), None))
    }

    /// Describes the entries of the label that have no effect.
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        match (&self.allow, self.entries()) {
            (Some(_), entries) if entries.is_empty() => vec![format!(
                "networkdb.allow admits nothing: it is empty, or longer than {ALLOW_MAX} bytes"
            )],
            (_, entries) => {
                let wrong = entries.into_iter().filter(|it| self.grant(it).is_err());
                let quoted = wrong.take(3).map(|it| format!("{it:.80}"));
                let describe = |it| format!("{it:?} in networkdb.allow admits nothing: {FORM}");
                quoted.map(describe).collect()
            }
        }
    }

    /// Returns the container's label, extended so that it also admits `clients`. Each client is an identity with a
    /// port, or with `None` for all ports.
    ///
    /// Returns `None` if that label would not work; see [`no_label_reason`].
    pub fn admitting<'a>(
        &self,
        clients: impl Iterator<Item = (&'a str, Option<Port>)>,
    ) -> Option<String> {
        let kept = self.entries().into_iter();
        let kept = kept.filter(|it| matches!(self.grant(it), Ok(Some(_))));
        let mut entries: Vec<String> = kept.map(str::to_owned).collect();
        for (client, port) in clients {
            let short = client.strip_prefix(self.project());
            let short = short.and_then(|it| it.strip_prefix('/'));
            let is_plain = |it: &&str| self.grant(it) == Ok(Some((client.to_owned(), None)));
            let short = short.filter(is_plain).filter(|_| !client.starts_with('/'));
            let port = port.map(|it| format!(":{}", port_text(it)));
            let entry = format!("{}{}", short.unwrap_or(client), port.unwrap_or_default());
            self.grant(&entry).ok()?;
            if !entries.contains(&entry) {
                entries.push(entry);
            }
        }
        Some(entries.join(",")).filter(|it| it.len() <= ALLOW_MAX && self.identity != HOST)
    }

    /// Returns the entries of its label. Spaces separate only valid ones that cannot be meant as ports, so that neither
    /// `web 80` nor `web udp` admits `web` at all ports.
    fn entries(&self) -> Vec<&str> {
        let label = self.allow.as_deref().unwrap_or(PROJECT);
        let mut entries = Vec::new();
        for part in label
            .split([',', '\n'])
            .filter(|_| label.len() <= ALLOW_MAX)
        {
            let words = part.split_whitespace();
            let is_entry = |it| self.grant(it).is_ok() && !could_mean_ports(it);
            if words.clone().all(is_entry) {
                entries.extend(words);
            } else {
                entries.push(part.trim());
            }
        }
        entries
    }

    /// Parses one entry of the label. Returns `Ok(None)` for a valid entry that grants nothing, such as `none`.
    fn grant(&self, entry: &str) -> Result<Option<Grant>, ()> {
        let entry = entry.to_ascii_lowercase();
        let own = self.project();
        let (who, port) = match entry.split_once(':') {
            Some((who, port)) => (who.trim(), Some(PortRange::parse(port.trim()).ok_or(())?)),
            None => (entry.as_str(), None),
        };
        let first = who.split('/').next().unwrap_or_default();
        let group = match (who, who.split_once('/')) {
            // A number or an IP address is a mistake, not a name: for example the `443` in `web:80,443`, or a subnet.
            _ if who.parse::<u16>().is_ok() || first.parse::<Ipv4Addr>().is_ok() => return Err(()),
            // So is a range or a port with a protocol, as in `web:80,53/udp`.
            _ if who != "*" && port.is_none() && PortRange::parse(who).is_some() => return Err(()),
            (NONE, _) => return port.map_or(Ok(None), |_| Err(())),
            (PROJECT, _) if own.is_empty() => return Ok(None),
            (PROJECT, _) => format!("{own}/*"),
            ("*", _) => ALL.to_owned(),
            (ALL | HOST, _) => who.to_owned(),
            (_, None) if is_name(who) => format!("{own}/{who}"),
            (_, Some((project, "*"))) if is_name(project) => who.to_owned(),
            (_, Some(("", name))) if is_name(name) => who.to_owned(),
            _ if is_identity(who) => who.to_owned(),
            _ => return Err(()),
        };
        Ok(Some((group, port)))
    }
}

impl PortRange {
    fn parse(text: &str) -> Option<Self> {
        let (numbers, protocol) = match text.split_once('/').unwrap_or((text, "tcp")) {
            (numbers, "tcp") => (numbers, Protocol::Tcp),
            (numbers, "udp") => (numbers, Protocol::Udp),
            _ => return None,
        };
        let (first, last) = match numbers {
            "*" => ("1", "65535"),
            _ => numbers.split_once('-').unwrap_or((numbers, numbers)),
        };
        let first = first.parse().ok()?;
        let last = last.parse().ok()?;
        (1..=last).contains(&first).then_some(Self {
            protocol,
            first,
            last,
        })
    }

    fn contains(self, (protocol, number): Port) -> bool {
        protocol == self.protocol && (self.first..=self.last).contains(&number)
    }
}

impl RefusedConnection {
    /// Returns true if `server` is the server of this connection, and its label admits the connection.
    #[must_use]
    pub fn is_admitted_by(&self, server: &Access) -> bool {
        let port = Some((self.protocol, self.port));
        server.identity == self.server && server.admits(&Access::new(&self.client, None), port)
    }
}

impl FromStr for Isolation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "" | "true" | "1" | "yes" | "on" => Ok(Self::On),
            "false" | "0" | "no" | "off" => Ok(Self::Off),
            "watch" => Ok(Self::Watch),
            _ => Err("expected true, watch or false".to_owned()),
        }
    }
}

impl TryFrom<Value> for Isolation {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        value.as_str().unwrap_or(&value.to_string()).parse()
    }
}

impl From<Isolation> for Value {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::Watch => "watch".into(),
            Isolation::Off | Isolation::On => (isolation == Isolation::On).into(),
        }
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Value::from(*self).to_string().trim_matches('"'))
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first < self.last {
            write!(f, "{}-", self.first)?;
        }
        f.write_str(&port_text((self.protocol, self.last)))
    }
}

/// Explains why [`Access::admitting`] has no label for the server with an identity.
#[must_use]
pub fn no_label_reason(server: &str) -> String {
    match server {
        HOST => {
            "a host has no label, so it accepts no connections from an isolated network".to_owned()
        }
        _ => format!(
            "no label of at most {ALLOW_MAX} bytes can name its clients; give those without a project one label networkdb.identity, such as shop/job"
        ),
    }
}

/// Returns true for a text of the form `PROJECT/SERVICE`.
#[must_use]
pub fn is_identity(text: &str) -> bool {
    let parts = text.split_once('/');
    parts.is_some_and(|(project, service)| is_name(project) && is_name(service))
}

/// Formats a port in the syntax of the label.
#[must_use]
pub fn port_text((protocol, number): Port) -> String {
    match protocol {
        Protocol::Tcp => number.to_string(),
        Protocol::Udp | Protocol::Sctp => format!("{number}/{}", protocol.name()),
    }
}

/// Returns true if a word could stand for the ports or the protocol of the word before it. That includes `*` and `all`,
/// which as clients would make the other words pointless.
fn could_mean_ports(word: &str) -> bool {
    let is_ports = |it: &str| it.chars().all(|it| matches!(it, '0'..='9' | '-' | '*'));
    let word = word.to_ascii_lowercase();
    let mut parts = word.split('/');
    word == ALL || parts.all(|it| matches!(it, "tcp" | "udp") || is_ports(it))
}

fn is_name(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    (1..=255).contains(&text.len()) && text.bytes().all(is_valid)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::record::PeerRecord;

    const CLIENTS: [&str; 7] = [
        "shop/web", "shop/db", "shop/all", "blog/web", "/web", "/job", HOST,
    ];

    /// Returns the clients that a server admits at a port.
    fn admitted(server: &str, allow: Option<&str>, port: Port) -> Vec<&'static str> {
        let server = Access::new(server, allow);
        let is_admitted = |it: &&str| server.admits(&Access::new(it, None), Some(port));
        CLIENTS.into_iter().filter(is_admitted).collect()
    }

    #[test]
    fn each_form_admits_its_clients() {
        let http = (Protocol::Tcp, 80);
        let dns = (Protocol::Udp, 80);
        let shop = &CLIENTS[..3];
        for (allow, tcp, udp) in [
            (None, shop, shop),
            (Some("project"), shop, shop),
            (Some("none"), &[][..], &[][..]),
            (Some("all:80/udp"), &[], &CLIENTS),
            (Some("web:80"), &["shop/web"], &[]),
            (Some("web:81"), &[], &[]),
            (
                Some(" Web : 80/TCP ,\n/job,"),
                &["shop/web", "/job"],
                &["/job"],
            ),
            (Some("blog/*:80, host:80"), &["blog/web", HOST], &[]),
            (Some("*"), &CLIENTS, &CLIENTS),
            (Some("*:80"), &CLIENTS, &[]),
            (Some("web, all"), &CLIENTS, &CLIENTS),
            (Some("web *:80"), &CLIENTS, &["shop/web"]),
            (Some("web:*"), &["shop/web"], &[]),
            (Some("web:*/udp"), &[], &["shop/web"]),
            (Some("web:80-90,db:70-80/udp"), &["shop/web"], &["shop/db"]),
            (Some("web:81-90,db:70-79"), &[], &[]),
            (
                Some("web:80  db\t/job:80/udp"),
                &["shop/web", "shop/db"],
                &["shop/db", "/job"],
            ),
            (Some("shop/all"), &["shop/all"], &["shop/all"]),
        ] {
            assert_eq!(admitted("shop/db", allow, http), tcp, "{allow:?}");
            assert_eq!(admitted("shop/db", allow, dns), udp, "{allow:?}");
            assert_eq!(Access::new("shop/db", allow).errors(), [""; 0]);
        }
        assert_eq!(admitted("/job", None, http), [""; 0], "it has no project");
        assert_eq!(admitted("", None, http), [""; 0], "it is not known yet");
    }

    #[test]
    fn malformed_entry_admits_nothing_and_is_quoted() {
        let long = "all,".repeat(2_000);
        for entry in [
            "**",
            "/*",
            "*/web",
            "web:",
            "web:0",
            "web:65536",
            "web:90-80",
            "web:0-80",
            "web:80-",
            "web:80-*",
            "web:80-90-99",
            "web:80 - 90",
            "web:80/sctp",
            "web:80:81",
            "web 80",
            "web 80-90",
            "web 90-80",
            "web 70000",
            "web 53/udp",
            "web UDP",
            "web:53 /udp",
            "web *",
            "all except web",
            "80-90",
            "53/udp",
            "web: 80 db",
            "shop/ *",
            "edge / proxy",
            "a/b/c",
            "none:80",
            ":80",
            "",
            ",",
            &long,
        ] {
            let server = Access::new("shop/db", Some(entry));
            assert_eq!(server.grants(), BTreeSet::new(), "{entry:.20}");
            assert_eq!(server.errors().len(), 1, "{entry:.20}");
        }
        let mixed = Access::new("shop/db", Some("web:80,a 81"));
        assert_eq!(mixed.grants().len(), 1);
        assert!(mixed.errors()[0].starts_with("\"a 81\" in"));
    }

    #[test]
    fn ports_are_shown_as_in_a_label() {
        let server = Access::new("shop/db", Some("a:80-80 b:80-90/udp c:*"));
        let shown = server
            .grants()
            .into_iter()
            .map(|it| it.1.unwrap().to_string());
        assert_eq!(Vec::from_iter(shown), ["80", "80-90/udp", "1-65535"]);
    }

    #[test]
    fn label_that_would_not_work_is_not_suggested() {
        let http = Some((Protocol::Tcp, 80));
        let jobs = Vec::from_iter((0..300).map(|it| format!("/job-{it:07}")));
        let suggested = |server: &str, clients: &[String]| {
            let clients = clients.iter().map(|it| (it.as_str(), http));
            Access::new(server, Some("none")).admitting(clients)
        };
        assert_eq!(
            suggested("shop/db", &jobs[..256]).unwrap().len(),
            ALLOW_MAX - 1
        );
        assert_eq!(suggested("shop/db", &jobs[..257]), None);
        assert_eq!(suggested("shop/db", &[String::new()]), None);
        assert_eq!(suggested(HOST, &jobs[..1]), None);
    }

    #[test]
    fn fields_travel_in_the_record_of_the_endpoint() {
        let record = PeerRecord {
            endpoint: "10.0.1.2/24".parse().unwrap(),
            mac: "02:42:0a:00:01:02".parse().unwrap(),
            vtep: [192, 0, 2, 1].into(),
            moves: 0,
        };
        let access = Access::new("shop/db", Some(""));
        let value = record.encode_with(Some(&access));
        assert_eq!(PeerRecord::decode(&value), Ok(record));
        assert_eq!(Access::of_record(&value), Some(access));
        assert_eq!(Access::of_record(&record.encode()), None);
    }

    proptest! {
        #[test]
        fn suggested_label_admits_exactly_one_more_connection(
            server in prop::sample::select(&CLIENTS[..6]),
            allow in prop::option::of("((web|shop/\\*|/job|none|project|host|\\*|\\?)(:(8[01]|81-90|\\*)(/udp)?)?[, ]){0,3}"),
            client in prop::sample::select(&CLIENTS[..]),
            is_udp: bool,
        ) {
            let wanted = (if is_udp { Protocol::Udp } else { Protocol::Tcp }, 80);
            let before = Access::new(server, allow.as_deref());
            let label = before.admitting([(client, Some(wanted))].into_iter()).unwrap();
            let after = Access::new(server, Some(&label));
            prop_assert_eq!(after.errors(), [""; 0]);
            for other in CLIENTS.map(|it| Access::new(it, None)) {
                for port in [80, 81].into_iter().flat_map(|it| [(Protocol::Tcp, it), (Protocol::Udp, it)]) {
                    let is_new = other.identity == client && port == wanted;
                    prop_assert_eq!(after.admits(&other, Some(port)), is_new || before.admits(&other, Some(port)));
                }
            }
        }
    }
}
