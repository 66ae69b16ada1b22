//! Tables that are replaced as a whole, and requests about rules that need no program. All concern the calling thread's namespace.
//! The family is `inet` unless a call has one.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;

use netlink_packet_core::NetlinkSerializable;
use rustix::io::Errno;

use crate::kernel::nft;
use crate::kernel::sys::socket::{Attributes, RequestError, Socket, parse_text, push_attribute};

// Families (`NFPROTO_*` in linux/netfilter.h).
pub(in crate::kernel) const INET: u8 = 1;
pub(in crate::kernel) const IPV4: u8 = 2;
pub(in crate::kernel) const BRIDGE: u8 = 7;
pub(in crate::kernel) const IPV6: u8 = 10;

// `NFNL_SUBSYS_NFTABLES << 8` with `NFT_MSG_GETCHAIN`, `NFT_MSG_GETRULE` and `NFT_MSG_GETSETELEM` (linux/netfilter/nf_tables.h).
const GET_CHAIN: u16 = 0xa04;
const GET_RULE: u16 = 0xa07;
const GET_ELEMENTS: u16 = 0xa0d;

// Attributes: the table of a rule or a chain, the chain of a rule, and the name of a chain.
const TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const CHAIN_NAME: u16 = 3;

// Attributes of a list of elements (`NFTA_SET_ELEM_LIST_*`), of an element (`NFTA_SET_ELEM_*`), and of its data (`NFTA_DATA_*`).
const MAP: u16 = 2;
const ELEMENTS: u16 = 3;
const KEY: u16 = 1;
const DATA: u16 = 2;
const VALUE: u16 = 1;
const VERDICT: u16 = 2;
const VERDICT_CHAIN: u16 = 2;

/// Size of the header after that of the message (`struct nfgenmsg`).
const HEADER: usize = 4;

/// A table.
#[derive(Debug, Hash)]
pub(in crate::kernel) struct Table {
    pub(in crate::kernel) name: String,
    /// Definitions of sets and counters.
    pub(in crate::kernel) objects: &'static str,
    pub(in crate::kernel) chains: Vec<Chain>,
}

/// A chain with a hook.
#[derive(Debug, Hash)]
pub(in crate::kernel) struct Chain {
    pub(in crate::kernel) name: &'static str,
    pub(in crate::kernel) hook: &'static str,
    pub(in crate::kernel) rules: Vec<String>,
}

impl Chain {
    pub(in crate::kernel) fn new(
        name: &'static str,
        hook: &'static str,
        rules: Vec<String>,
    ) -> Self {
        Self { name, hook, rules }
    }
}

impl Table {
    /// Creates or replaces the table, unless it is complete.
    pub(in crate::kernel) fn set(&self) -> Result<(), RequestError> {
        self.set_in(INET)
    }

    /// Does the same in a family.
    pub(in crate::kernel) fn set_in(&self, family: u8) -> Result<(), RequestError> {
        match self.is_intact_in(family)? {
            true => Ok(()),
            false => nft::apply(None, &self.definition_in(family)),
        }
    }

    /// Returns true if the kernel has these chains, each with its number of rules.
    pub(in crate::kernel) fn is_intact(&self) -> Result<bool, RequestError> {
        self.is_intact_in(INET)
    }

    fn is_intact_in(&self, family: u8) -> Result<bool, RequestError> {
        let wanted = self.named_chains().filter(|(_, it)| !it.rules.is_empty());
        let wanted = wanted.map(|(name, chain)| (name, chain.rules.len()));
        Ok(count_rules_in(family, &self.name)? == wanted.collect())
    }

    /// Returns commands that create the table again.
    pub(in crate::kernel) fn definition(&self) -> String {
        self.definition_in(INET)
    }

    fn definition_in(&self, family: u8) -> String {
        let chains = self.named_chains().map(|(name, chain)| {
            let (hook, rules) = (chain.hook, chain.rules.join("\n"));
            format!("chain {name} {{ {hook}; policy accept;\n{rules}\n}}\n")
        });
        let (table, objects, chains) = (&self.name, self.objects, chains.collect::<String>());
        let (removal, family) = (removal(family, table), keyword(family));
        format!("{removal}table {family} {table} {{\n{objects}\n{chains}}}\n")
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
pub(in crate::kernel) fn remove(table: &str) -> Result<(), RequestError> {
    remove_in(INET, table)
}

/// Does the same in a family.
pub(in crate::kernel) fn remove_in(family: u8, table: &str) -> Result<(), RequestError> {
    match chains(family, table)?.is_empty() {
        true => Ok(()),
        false if family == INET => nft::remove(None, &[table]),
        false => nft::apply(None, &removal(family, table)),
    }
}

/// Returns commands that remove a table if it exists.
fn removal(family: u8, table: &str) -> String {
    let family = keyword(family);
    format!("table {family} {table}\ndelete table {family} {table}\n")
}

fn keyword(family: u8) -> &'static str {
    if family == BRIDGE { "bridge" } else { "inet" }
}

/// Counts the rules of each chain that has some.
pub(in crate::kernel) fn count_rules(table: &str) -> Result<BTreeMap<String, usize>, RequestError> {
    count_rules_in(INET, table)
}

fn count_rules_in(family: u8, table: &str) -> Result<BTreeMap<String, usize>, RequestError> {
    let mut counts = BTreeMap::new();
    for chain in dump(GET_RULE, (family, table), RULE_CHAIN)? {
        *counts.entry(chain).or_default() += 1;
    }
    Ok(counts)
}

/// Lists the chains of a table.
pub(in crate::kernel) fn chains(family: u8, table: &str) -> Result<Vec<String>, RequestError> {
    dump(GET_CHAIN, (family, table), CHAIN_NAME)
}

/// Reads the elements of a map. `parse` gets the bytes of a key, and those of its value or the chain of its verdict.
pub(in crate::kernel) fn elements<T>(
    (table, map): (&str, &str),
    parse: impl Fn(&[u8], &[u8]) -> Option<T>,
) -> Result<Vec<T>, RequestError> {
    fn part(of: &[u8], wanted: u16) -> Option<&[u8]> {
        Some(Attributes(of).find(|(kind, _)| *kind == wanted)?.1)
    }
    let mut payload = vec![INET, 0, 0, 0];
    for (kind, name) in [(TABLE, table), (MAP, map)] {
        push_attribute(&mut payload, kind, &[name.as_bytes(), &[0]].concat());
    }
    let element = |element: &[u8]| {
        let data = part(element, DATA)?;
        let value = part(data, VALUE).or_else(|| part(part(data, VERDICT)?, VERDICT_CHAIN))?;
        parse(part(part(element, KEY)?, VALUE)?, value)
    };
    let request = Dump {
        kind: GET_ELEMENTS,
        payload,
    };
    let found = Socket::open_netfilter()?.dump(request, |_, answer| {
        let listed = Attributes(part(answer.get(HEADER..)?, ELEMENTS)?);
        Some(listed.filter_map(|(_, it)| element(it)).collect::<Vec<T>>())
    });
    Ok(found?.into_iter().flatten().collect())
}

/// Returns the keyword for the header that has an address.
pub(in crate::kernel) fn header(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "ip" } else { "ip6" }
}

/// Returns values as an anonymous set.
pub(in crate::kernel) fn set_of(values: impl IntoIterator<Item = impl ToString>) -> String {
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
