//! Reads the table over netlink. The program `nft` would take many seconds for a large one.

use std::collections::{BTreeMap, BTreeSet};

use rustix::io::Errno;

use super::super::INDEX_MIN;
use super::table::{Entry, HOOKS, OWN_CHAINS, RULES, ServicesTable, TABLE};
use crate::kernel::nft::netlink::{INET, chains, count_rules, elements};
use crate::kernel::nft::table::nat_chains;
use crate::kernel::sys::links::parse_ip;
use crate::kernel::sys::socket::{RequestError, parse_text};
use crate::model::record::Protocol;
use crate::service::{Frontend, Published, Scheduler, Target};

/// The verdict maps. Each tuple is: the name, true if the keys are ports, and true if the map is for IPv6.
const MAPS: [(&str, bool, bool); 4] = [
    ("vips4", false, false),
    ("vips6", false, true),
    ("ports4", true, false),
    ("ports6", true, true),
];

/// Reads the table of the calling thread's namespace. Incomplete frontends are left out.
pub(super) fn table() -> Result<ServicesTable, RequestError> {
    let counts = count_rules(TABLE)?;
    if !RULES.iter().all(|(at, it)| counts.get(*at) == Some(it)) {
        return Ok(ServicesTable::default());
    }
    let mut verdicts = BTreeMap::new();
    let mut slots = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut has_leftovers = false;
    for (map, has_ports, is_v6) in MAPS {
        let frontend = |key: &[u8]| parse_frontend(key, has_ports, is_v6);
        let verdict = |key: &[u8], chain: &[u8]| frontend(key).zip(parse_text(chain));
        verdicts.extend(elements((TABLE, map), verdict)?);
        let place = |key: &[u8]| {
            let (key, slot) = key.split_last_chunk()?;
            Some((frontend(key)?, u32::from_ne_bytes(*slot)))
        };
        let port = |key: &[u8], value: &[u8]| place(key).zip(value.first_chunk().copied());
        let ports = match has_ports {
            true => elements((TABLE, &format!("targets-{map}")), port),
            false => Ok(Vec::new()),
        };
        let mut ports = match ports {
            // A table that lacks a map is created again.
            Err(error) if error.is(Errno::NOENT) => return Ok(ServicesTable::default()),
            ports => BTreeMap::from_iter(ports?),
        };
        let slot = |key: &[u8], value: &[u8]| Some((place(key)?, value.to_vec()));
        for (at, value) in elements((TABLE, &format!("slots-{map}")), slot)? {
            let port = match has_ports {
                true => ports.remove(&at),
                false => Some([0; 2]),
            };
            let target = port.and_then(|port| parse_target(&value, port));
            has_leftovers |= target.is_none();
            slots
                .entry(at.0)
                .or_default()
                .extend(target.map(|target| (at.1, target)));
        }
        has_leftovers |= !ports.is_empty();
    }
    let mut table = ServicesTable::default();
    let mut shared = INDEX_MIN + OWN_CHAINS..;
    let mut used = BTreeSet::new();
    for (frontend, chain) in &verdicts {
        let held = slots.remove(frontend).unwrap_or_default();
        let entry = parse_entry(chain, held, &mut shared);
        let entry =
            entry.filter(|it| it.chain(frontend) == *chain && counts.get(chain) == Some(&1));
        table.entries.extend(entry.map(|entry| (*frontend, entry)));
        used.insert(chain);
    }
    let others = chains(INET, TABLE)?
        .len()
        .checked_sub(RULES.len() + used.len());
    let has_second = |hook: &&str| counts.get(&nat_chains(hook)[1]) == Some(&1);
    let is_complete = table.entries.len() == verdicts.len() && slots.is_empty() && !has_leftovers;
    table.is_intact = is_complete && others == Some(HOOKS.len()) && HOOKS.iter().all(has_second);
    Ok(table)
}

/// Builds the entry of a frontend from the name of its chain and from its slots. A frontend without a chain of its own
/// gets the next number from `shared`.
fn parse_entry(
    chain: &str,
    slots: BTreeMap<u32, Target>,
    shared: &mut impl Iterator<Item = u32>,
) -> Option<Entry> {
    let mut parts = chain.split('-');
    let scheduler = Scheduler::from_name(parts.next()?)?;
    let index = match parts.nth(2) {
        Some(index) => index.parse().ok()?,
        None => shared.next()?,
    };
    let has_all = slots.keys().zip(0..).all(|(slot, wanted)| *slot == wanted);
    has_all.then(|| Entry {
        index,
        scheduler,
        slots: slots.into_values().collect(),
    })
}

/// Parses a key. Each part of a concatenation takes a multiple of four bytes.
fn parse_frontend(key: &[u8], has_ports: bool, is_v6: bool) -> Option<Frontend> {
    if !has_ports {
        return parse_ip(key).map(Frontend::Address);
    }
    let [protocol, _, _, _, high, low, _, _] = *key.first_chunk()?;
    Some(Frontend::Published(Published {
        is_v6,
        protocol: Protocol::from_number(protocol)?,
        port: u16::from_be_bytes([high, low]),
    }))
}

fn parse_target(ip: &[u8], port: [u8; 2]) -> Option<Target> {
    let ip = parse_ip(ip)?;
    let port = u16::from_be_bytes(port);
    Some(Target { ip, port })
}
