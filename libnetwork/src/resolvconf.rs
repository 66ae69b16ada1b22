//! Name servers, search domains and options of `/etc/resolv.conf`, as in libnetwork's package `resolvconf`.
//!
//! [`ResolvConf`] is the parsed file. Only [`HostFile`], [`get_specific`] and [`build`] do I/O. For a container, read the
//! [`HostFile`], parse it, remove the servers that the container cannot reach with
//! [`filter_nameservers`](ResolvConf::filter_nameservers), and [`build`] its file.
//!
//! | original | here |
//! |---|---|
//! | `Path`, `Get`, `GetIfChanged`, `GetLastModified` | [`HostFile::path`], [`get`](HostFile::get), [`get_if_changed`](HostFile::get_if_changed), [`last_modified`](HostFile::last_modified) |
//! | `GetSpecific` | [`get_specific`] |
//! | `GetNameservers`, `GetSearchDomains`, `GetOptions` | [`ResolvConf::parse`], then its fields |
//! | `GetNameserversAsCIDR` | [`NameServer::cidr`] |
//! | `FilterResolvDNS` | [`ResolvConf::filter_nameservers`] |
//! | `Build` | [`build`] |
//!
//! The parser follows resolv.conf(5), except that a comment may also follow a value. The options of several lines add
//! up, whereas the original Go package returns only the options of the last line.

mod file;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use base::input::decode_unchecked;
use ipnet::IpNet;
use tracing::warn;

pub(crate) use file::read;
pub use file::{File, HostFile, build, get_specific};

/// Longest search list that musl reads, in bytes. The limit exists because musl ignores lines of more than 254 bytes.
const MUSL_SEARCH_MAX: usize = 254 - "search ".len();

/// The root domain. A search list that has only the root domain counts as empty.
const ROOT: &str = ".";

/// Fallback name servers, for containers that can reach none of their host's name servers. They are those of Google
/// Public DNS, as in the original Go package.
const DEFAULT_NAMESERVERS: [&str; 4] = [
    "8.8.8.8",
    "8.8.4.4",
    "2001:4860:4860::8888",
    "2001:4860:4860::8844",
];

/// Parsed content of a `resolv.conf`. Its `Display` text is that of the file.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ResolvConf {
    /// Name servers in the order in which glibc queries them. Resolvers ignore all after the third.
    pub nameservers: Vec<NameServer>,
    /// Domains that are appended to short names.
    pub search_domains: Vec<SearchDomain>,
    /// Options of the resolver. If a name occurs twice, the last option counts.
    pub options: Vec<ResolverOption>,
    /// Lines with other keywords, such as `sortlist`.
    others: Vec<String>,
}

impl ResolvConf {
    /// Returns the content of a new file.
    #[must_use]
    pub fn new(
        nameservers: Vec<NameServer>,
        search_domains: Vec<SearchDomain>,
        options: Vec<ResolverOption>,
    ) -> Self {
        Self {
            nameservers,
            search_domains,
            options,
            others: Vec::new(),
        }
    }

    /// Parses a file. Values that are not valid are left out, because resolvers ignore them too.
    #[must_use]
    pub fn parse(content: &[u8]) -> Self {
        let mut conf = Self::default();
        for line in decode_unchecked(content).lines() {
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            match words.as_slice() {
                [] | ["nameserver" | "domain" | "search" | "options"] => {}
                ["nameserver", server, ..] => {
                    conf.nameservers.extend(valid::<NameServer>(&[*server]));
                }
                ["domain", domain, ..] => conf.search_domains = valid(&[*domain]),
                ["search", domains @ ..] => conf.search_domains = valid(domains),
                ["options", options @ ..] => {
                    conf.options.extend(valid::<ResolverOption>(options));
                }
                words if words.iter().all(|word| is_word(word)) => {
                    conf.others.push(words.join(" "));
                }
                _ => {}
            }
        }
        conf
    }

    /// Removes the name servers that a container cannot reach: servers on the host itself, link-local servers, and IPv6
    /// servers if `ipv6` is false. If no server is left, the container gets the servers of Google Public DNS.
    pub fn filter_nameservers(&mut self, ipv6: bool) {
        let is_usable = |server: &NameServer| {
            !server.is_local() && !server.is_link_local() && (ipv6 || server.ip.is_ipv4())
        };
        self.nameservers.retain(is_usable);
        if self.nameservers.is_empty() {
            warn!(
                "resolv.conf has no name server that the container can reach; using Google Public DNS"
            );
            self.nameservers = valid(&DEFAULT_NAMESERVERS);
            self.nameservers.retain(is_usable);
            // Drop `trust-ad`, because the host trusts the DNSSEC validation only of its own servers, not of the public
            // servers.
            self.options.retain(|option| option.name() != "trust-ad");
        }
    }
}

impl ResolvConf {
    /// Replaces the name servers by `server`, which knows the names of containers. Also makes programs look up a short
    /// name as it is, before they append the search domains.
    pub(crate) fn use_names_of_networks(&mut self, server: Ipv4Addr) {
        self.nameservers = vec![IpAddr::from(server).into()];
        // Appending is enough, because the last of two options with the same name counts.
        self.options.extend(valid::<ResolverOption>(&["ndots:0"]));
    }
}

impl fmt::Display for ResolvConf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leave out the root domain, because with `search .`, musl 1.2.3 finds no short name.
        let domains = self.search_domains.iter().map(|domain| domain.0.as_str());
        let domains: Vec<&str> = domains.filter(|domain| *domain != ROOT).collect();
        let domains = domains.join(" ");
        // musl ignores a search line that is too long, and glibc uses the last line. A shortened line for musl
        // therefore precedes the full line.
        if let Some(start) = domains.as_bytes().get(..=MUSL_SEARCH_MAX)
            && let Some(end) = start.iter().rposition(|byte| *byte == b' ')
        {
            writeln!(f, "search {}", &domains[..end])?;
        }
        if !domains.is_empty() {
            writeln!(f, "search {domains}")?;
        }
        for server in &self.nameservers {
            writeln!(f, "nameserver {server}")?;
        }
        // Each option is written only once, because glibc uses the last of two values in a line and musl the first.
        let options = self.options.iter().map(|option| (option.name(), option));
        let options: BTreeMap<&str, &ResolverOption> = options.collect();
        if !options.is_empty() {
            let options: Vec<&str> = options.values().map(|option| option.0.as_str()).collect();
            writeln!(f, "options {}", options.join(" "))?;
        }
        self.others
            .iter()
            .try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// Why a text cannot be a value in a `resolv.conf`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// The text is not a name server.
    #[error("a name server is an IP address, as in 192.0.2.53 or fe80::1%eth0")]
    NameServer,
    /// The text is not a search domain.
    #[error("a search domain is a domain name, as in corp.example")]
    SearchDomain,
    /// The text is not an option.
    #[error("a resolver option is a single word, as in edns0 or ndots:2")]
    Option,
}

/// Address of a name server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NameServer {
    ip: IpAddr,
    zone: Option<String>,
}

impl NameServer {
    /// Returns the IP address.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Returns the name or the index of the interface that a link-local address belongs to, if the file has one.
    #[must_use]
    pub fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Returns the subnet that contains only this address.
    #[must_use]
    pub fn cidr(&self) -> IpNet {
        self.ip.into()
    }

    /// Returns true if the server is on the host that has the file. The addresses 0.0.0.0 and `::` count too, because
    /// resolvers treat them as the local host.
    fn is_local(&self) -> bool {
        self.ip.is_loopback() || self.ip.is_unspecified()
    }

    fn is_link_local(&self) -> bool {
        matches!(self.ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
    }
}

impl From<IpAddr> for NameServer {
    fn from(ip: IpAddr) -> Self {
        Self {
            ip: ip.to_canonical(),
            zone: None,
        }
    }
}

impl FromStr for NameServer {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let (ip, zone) = match text.split_once('%') {
            Some((ip, zone)) => (ip, Some(zone)),
            None => (text, None),
        };
        let ip: IpAddr = ip.parse().map_err(|_| ValueError::NameServer)?;
        if !zone.is_none_or(is_word) {
            return Err(ValueError::NameServer);
        }
        let mut server = Self::from(ip);
        // Only a link-local address keeps its zone. If another address has a zone, glibc ignores the zone, and musl
        // ignores the whole server.
        if server.is_link_local() {
            server.zone = zone.map(str::to_owned);
        }
        Ok(server)
    }
}

impl fmt::Display for NameServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(f, "{}%{zone}", self.ip),
            None => write!(f, "{}", self.ip),
        }
    }
}

/// Domain of a search list, without dots at its ends. `.` alone is the root domain, which a file does not need.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
pub struct SearchDomain(String);

impl FromStr for SearchDomain {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let name = text.strip_prefix('.').unwrap_or(text);
        let name = name.strip_suffix('.').unwrap_or(name);
        let has_labels = name.split('.').all(|label| (1..=63).contains(&label.len()));
        if text == ROOT {
            Ok(Self(text.to_owned()))
        } else if is_word(name) && has_labels && name.len() <= 253 {
            Ok(Self(name.to_owned()))
        } else {
            Err(ValueError::SearchDomain)
        }
    }
}

/// Option of a resolver, as resolv.conf(5) lists them. Unknown ones are valid, because resolvers ignore them.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
pub struct ResolverOption(String);

impl ResolverOption {
    /// Returns the part before the value.
    fn name(&self) -> &str {
        self.0.split(':').next().unwrap_or_default()
    }
}

impl FromStr for ResolverOption {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let option = is_word(text).then(|| Self(text.to_owned()));
        option.ok_or(ValueError::Option)
    }
}

/// Parses words and leaves out those that are not valid.
fn valid<T: FromStr>(words: &[&str]) -> Vec<T> {
    words.iter().filter_map(|word| word.parse().ok()).collect()
}

/// Returns true if a file can contain the text as one word. No value can then add a line or a comment.
fn is_word(text: &str) -> bool {
    let is_invalid = |char: char| {
        // Refuse the replacement character too, because it stands for bytes that were not valid UTF-8.
        let is_special = matches!(char, '#' | ';' | char::REPLACEMENT_CHARACTER);
        is_special || char.is_whitespace() || char.is_control()
    };
    !text.is_empty() && !text.contains(is_invalid)
}
