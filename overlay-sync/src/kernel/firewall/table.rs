//! Tables of the family `inet` that are replaced as a whole, and requests about the host's rules that need no program.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;

use netlink_packet_core::NetlinkSerializable;
use rustix::io::Errno;

use super::super::balancer::nft;
use super::super::socket::{Attributes, RequestError, Socket, parse_text, push_attribute};

// Families (`NFPROTO_*` in linux/netfilter.h).
pub(super) const INET: u8 = 1;
pub(super) const IPV4: u8 = 2;
pub(super) const IPV6: u8 = 10;

// `NFNL_SUBSYS_NFTABLES << 8` with `NFT_MSG_GETCHAIN` and `NFT_MSG_GETRULE` (linux/netfilter/nf_tables.h).
const GET_CHAIN: u16 = 0xa04;
const GET_RULE: u16 = 0xa07;

// Attributes: the table of a rule or a chain, the chain of a rule, and the name of a chain.
const TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const CHAIN_NAME: u16 = 3;

/// Size of the header after that of the message (`struct nfgenmsg`).
const HEADER: usize = 4;

/// A table.
#[derive(Debug, Hash)]
pub(super) struct Table {
    pub(super) name: String,
    /// Definitions of sets and counters.
    pub(super) objects: &'static str,
    pub(super) chains: Vec<Chain>,
}

/// A chain with a hook.
#[derive(Debug, Hash)]
pub(super) struct Chain {
    pub(super) name: &'static str,
    pub(super) hook: &'static str,
    pub(super) rules: Vec<String>,
}

impl Chain {
    pub(super) fn new(name: &'static str, hook: &'static str, rules: Vec<String>) -> Self {
        Self { name, hook, rules }
    }
}

impl Table {
    /// Creates or replaces the table, unless it is complete.
    pub(super) fn set(&self) -> Result<(), RequestError> {
        match self.is_intact()? {
            true => Ok(()),
            false => nft::apply(None, &self.definition()),
        }
    }

    /// Returns true if the kernel has these chains, each with its number of rules.
    pub(super) fn is_intact(&self) -> Result<bool, RequestError> {
        let wanted = self.named_chains().filter(|(_, it)| !it.rules.is_empty());
        let wanted = wanted.map(|(name, chain)| (name, chain.rules.len()));
        Ok(count_rules(&self.name)? == wanted.collect())
    }

    /// Returns commands that create the table again.
    pub(super) fn definition(&self) -> String {
        let chains = self.named_chains().map(|(name, chain)| {
            let (hook, rules) = (chain.hook, chain.rules.join("\n"));
            format!("chain {name} {{ {hook}; policy accept;\n{rules}\n}}\n")
        });
        let (table, objects, chains) = (&self.name, self.objects, chains.collect::<String>());
        format!(
            "table inet {table}\ndelete table inet {table}\ntable inet {table} {{\n{objects}\n{chains}}}\n"
        )
    }

    /// Returns the chains with their names in the kernel. These contain a hash of the table, so a changed rule creates it again.
    fn named_chains(&self) -> impl Iterator<Item = (String, &Chain)> {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        let hash = hasher.finish();
        let chains = self.chains.iter();
        chains.map(move |chain| (format!("{}-{hash:016x}", chain.name), chain))
    }
}

/// Removes a table if it exists.
pub(super) fn remove(table: &str) -> Result<(), RequestError> {
    match chains(INET, table)?.is_empty() {
        true => Ok(()),
        false => nft::remove(None, &[table]),
    }
}

/// Counts the rules of each chain that has some.
pub(super) fn count_rules(table: &str) -> Result<BTreeMap<String, usize>, RequestError> {
    let mut counts = BTreeMap::new();
    for chain in dump(GET_RULE, (INET, table), RULE_CHAIN)? {
        *counts.entry(chain).or_default() += 1;
    }
    Ok(counts)
}

/// Lists the chains of a table.
pub(super) fn chains(family: u8, table: &str) -> Result<Vec<String>, RequestError> {
    dump(GET_CHAIN, (family, table), CHAIN_NAME)
}

/// Returns the keyword for the header that has an address.
pub(super) fn header(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "ip" } else { "ip6" }
}

/// Returns values as an anonymous set.
pub(super) fn set_of(values: impl IntoIterator<Item = impl ToString>) -> String {
    let values: Vec<String> = values.into_iter().map(|it| it.to_string()).collect();
    format!("{{ {} }}", values.join(", "))
}

/// Returns one attribute of each object in a table.
fn dump(kind: u16, (family, table): (u8, &str), wanted: u16) -> Result<Vec<String>, RequestError> {
    let mut payload = vec![family, 0, 0, 0];
    push_attribute(&mut payload, TABLE, &[table.as_bytes(), &[0]].concat());
    let parse = |_, answer: &[u8]| {
        let text = |wanted| {
            let mut attributes = Attributes(answer.get(HEADER..)?);
            parse_text(attributes.find(|(kind, _)| *kind == wanted)?.1)
        };
        // The kernel may ignore the filter.
        text(wanted).filter(|_| text(TABLE).is_some_and(|found| found == table))
    };
    let socket = Socket::open_netfilter().map_err(RequestError::from);
    match socket.and_then(|mut socket| socket.dump(Dump { kind, payload }, parse)) {
        // The kernel has no nftables.
        Err(error) if error.is(Errno::PROTONOSUPPORT) || error.is(Errno::INVAL) => Ok(Vec::new()),
        found => found,
    }
}

#[derive(Debug)]
struct Dump {
    kind: u16,
    payload: Vec<u8>,
}

impl NetlinkSerializable for Dump {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        self.payload.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(&self.payload);
    }
}
