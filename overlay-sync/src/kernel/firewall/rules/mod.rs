//! Keeps the containers of an isolated network apart, in the network's own namespace.
//!
//! The rules of [`tables`] are fixed, and each address owns a few elements in the sets that the rules consult. Every
//! element permits some traffic, so a missing element blocks traffic and never lets more through.
//! The kernel caches some verdicts, so the removal of an element also empties the caches.

mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;
use rustix::thread::{MembarrierCommand, membarrier};
use sha2::{Digest as _, Sha256};

use self::tables::{BLOCK, BLOCK_SIZES, BOUND, CACHES, SETS, TABLE, tables};
use super::ports::{SOURCES, only_own};
use crate::kernel::nft::generation::ReadAt;
use crate::kernel::nft::netlink::{BRIDGE, INET, has_table};
use crate::kernel::nft::sets::{self, Elements, Set, octets};
use crate::kernel::nft::table::{self, set_for};
use crate::kernel::nft::{self, inside};
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::tc::{self, Program};
use crate::model::isolation::{ALL, Access, BALANCER, Isolation, Port, PortRange};
use crate::model::mac::Mac;
use crate::model::record::Protocol;

const FAMILIES: [u8; 2] = [BRIDGE, INET];

/// Time after which a packet has left the rules, on a kernel that cannot report that.
const PACKET_TIME: Duration = Duration::from_millis(50);

/// Client, server and port of a packet that the rules have refused.
pub type RefusedPacket = (IpAddr, IpAddr, Port);

/// The desired state of a network.
#[derive(Debug)]
pub struct Rules<'a> {
    pub(crate) isolation: Isolation,
    pub(crate) subnets: Vec<IpNet>,
    /// The access rules of the endpoint at each address, with the endpoint's MAC address if it is on this host.
    pub(crate) parties: &'a BTreeMap<IpAddr, (Access, Option<Mac>)>,
    /// The addresses that keep their elements from an earlier run although they have no record. `None` means that all
    /// addresses without a record keep their elements.
    pub(crate) kept: Option<BTreeSet<IpAddr>>,
    /// True for a full check, which also looks for changes that the kernel does not report.
    pub(crate) is_full: bool,
}

/// The last known state of a namespace.
#[derive(Debug, Default)]
pub(in crate::kernel) struct Held {
    /// The isolation mode that the tables were written for, and the elements of their sets.
    tables: Option<(Isolation, Elements)>,
    read_at: ReadAt,
    /// The source address filter of each bridge port, by interface index.
    filters: BTreeMap<u32, Option<Program>>,
}

impl Held {
    /// Applies `rules` to the namespace. If isolation is on and the tables cannot be set up, blocks everything that the
    /// containers send.
    pub(in crate::kernel) fn set(
        &mut self,
        (namespace, socket): (&File, &mut Socket),
        rules: &Rules<'_>,
    ) -> Result<(), RequestError> {
        let mut ports = links::list(socket, InfoKind::Veth)?;
        ports.retain(|it| it.master != 0);
        self.filters
            .retain(|index, _| ports.iter().any(|it| it.index == *index));
        let held = self.tables.take().filter(|it| it.0 == rules.isolation);
        if rules.isolation.is_off() {
            if has_tables(namespace)? {
                self.bind(socket, &ports, rules)?;
                inside(Some(namespace), remove_tables)?;
            }
            return Ok(());
        }
        let is_known = held.is_some() && self.read_at.is_current(namespace)?;
        let held = match held {
            Some((_, held)) if is_known => held,
            Some(_) | None => self.read(namespace, rules).inspect_err(|_| {
                for port in ports.iter().filter(|_| rules.isolation == Isolation::On) {
                    // Ignore an error here, because the caller gets the earlier error, which is the cause.
                    drop(self.filter(socket, port.index, Some(Program::default())));
                }
            })?,
        };
        // If the source filter of a port could not be set, the port gets no elements, so the rules drop its frames.
        let bound = self.bind(socket, &ports, rules);
        ports.retain(|it| rules.isolation != Isolation::On || self.filters.contains_key(&it.index));
        let mut wanted = elements(rules, &ports);
        let kept = held.iter().filter(|((set, key), _)| rules.keeps(set, key));
        wanted.extend(kept.map(|(key, value)| (key.clone(), value.clone())));
        inside(Some(namespace), || sets::change(&held, &wanted))?;
        if !is_known || held.iter().any(|(key, it)| wanted.get(key) != Some(it)) {
            inside(Some(namespace), flush_caches)?;
        }
        self.tables = Some((rules.isolation, wanted));
        bound
    }

    /// Repairs the tables, and returns their elements.
    fn read(&mut self, namespace: &File, rules: &Rules<'_>) -> Result<Elements, RequestError> {
        self.read_at = ReadAt::now(namespace)?;
        let tables = tables(&rules.subnets, rules.isolation == Isolation::On);
        let names = SETS
            .iter()
            .flat_map(|(name, _)| [4, 6].map(|it| format!("{name}{it}")));
        let names = Vec::from_iter(names.chain([BOUND.to_owned()]));
        inside(Some(namespace), || {
            tables.iter().try_for_each(|it| it.set())?;
            sets::read(names.iter().flat_map(|name| both(name)))
        })
    }

    /// Sets a filter on each port that lets the container send only from its own addresses. Removes the filters unless
    /// isolation is on.
    fn bind(
        &mut self,
        socket: &mut Socket,
        ports: &[Link],
        rules: &Rules<'_>,
    ) -> Result<(), RequestError> {
        let mut own: BTreeMap<&str, (Mac, Vec<IpAddr>)> = BTreeMap::new();
        for (ip, (access, mac)) in rules.parties {
            if let Some(mac) = mac {
                own.entry(&access.port)
                    .or_insert((*mac, Vec::new()))
                    .1
                    .push(*ip);
            }
        }
        let mut outcome = Ok(());
        for Link { index, name, .. } in ports {
            if rules.is_full && !tc::has(socket, *index, tc::INGRESS, SOURCES)? {
                self.filters.insert(*index, None);
            }
            let program = match (rules.isolation, own.get(name.as_str())) {
                (Isolation::On, Some((mac, ips))) => Some(only_own(*mac, ips)),
                // The port has no record, perhaps not yet. It needs no filter, because the rules drop its frames.
                (Isolation::On, None) => continue,
                (Isolation::Off | Isolation::Watch, _) => None,
            };
            outcome = outcome.and(self.filter(socket, *index, program));
        }
        outcome
    }

    fn filter(
        &mut self,
        socket: &mut Socket,
        port: u32,
        program: Option<Program>,
    ) -> Result<(), RequestError> {
        if self.filters.remove(&port).as_ref() != Some(&program) {
            match program.clone() {
                Some(program) => program.set(socket, port, tc::INGRESS, SOURCES)?,
                None => tc::remove(socket, port, SOURCES)?,
            }
        }
        self.filters.insert(port, program);
        Ok(())
    }
}

impl Rules<'_> {
    /// Returns true if an element stays because the record of its address is not known.
    fn keeps(&self, set: &Set, key: &[u8]) -> bool {
        let is_kept = |ip| self.kept.as_ref().is_none_or(|it| it.contains(&ip));
        match address_in(set, key) {
            Some((ip, _)) => !self.parties.contains_key(&ip) && is_kept(ip),
            None => self.kept.is_none(),
        }
    }
}

/// Returns true if a namespace has the tables.
pub(in crate::kernel) fn has_tables(namespace: &File) -> Result<bool, RequestError> {
    inside(Some(namespace), || has_table(BRIDGE, TABLE))
}

/// Removes both tables. Flushes the rules first, because they would drop a packet that arrives while their maps are
/// being removed.
fn remove_tables() -> Result<(), RequestError> {
    let flush =
        ["inet", "bridge"].map(|it| format!("table {it} {TABLE}\nflush table {it} {TABLE}\n"));
    nft::apply(None, &flush.concat())?;
    table::remove(INET, TABLE)?;
    table::remove(BRIDGE, TABLE)
}

/// Removes the cached verdicts, after a change that may have revoked some.
///
/// A packet that has passed the check before the change can cache its verdict after it. So the flush waits for all such
/// packets.
fn flush_caches() -> Result<(), RequestError> {
    // The call waits for a grace period of RCU (kernel/sched/membarrier.c). A kernel with `nohz_full` refuses it.
    if membarrier(MembarrierCommand::Global).is_err() {
        thread::sleep(PACKET_TIME);
    }
    let names = CACHES.map(|name| [4, 6].map(|it| format!("{name}{it}")));
    let caches = Vec::from_iter(names.as_flattened().iter().map(|it| set_in(BRIDGE, it)));
    // On an older kernel, a flush fails if it meets the garbage collector at an element.
    sets::flush(&caches).or_else(|_| sets::flush(&caches))
}

/// Returns the refused packets that the rules of a namespace have recorded, and clears these records.
pub(in crate::kernel) fn take_refused(
    namespace: &File,
) -> Result<Vec<RefusedPacket>, RequestError> {
    let noted = inside(Some(namespace), || {
        let noted = sets::read(["refused4", "refused6"].into_iter().flat_map(both))?;
        sets::change(&noted, &Elements::new()).map(|()| noted)
    })?;
    let parse = |(set, key): (Set, Vec<u8>)| {
        let (client, rest) = address_in(&set, &key)?;
        let (server, rest) = address_in(&set, rest)?;
        let [number, _, _, _, high, low] = *rest.first_chunk()?;
        let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
        let protocol = protocols.find(|it| it.number() == number)?;
        Some((client, server, (protocol, u16::from_be_bytes([high, low]))))
    };
    Ok(noted.into_keys().filter_map(parse).collect())
}

/// Returns the reason if this host does not support the tables. Runs `nft` to find out.
#[must_use]
pub fn isolation_obstacle() -> Option<String> {
    let script = tables(&[], true).map(|it| it.definition()).concat();
    nft::check(&script).err().map(|it| it.to_string())
}

/// Returns the elements of all addresses. The fields of a key are aligned to four bytes.
fn elements(rules: &Rules<'_>, ports: &[Link]) -> Elements {
    let ports = BTreeMap::from_iter(ports.iter().map(|it| (&it.name, it.index.to_ne_bytes())));
    let mut all = Elements::new();
    let mut numbers = Numbers::default();
    for (ip, (access, mac)) in rules.parties {
        let mut add = |name: &str, rest: &[u8], value: &[u8]| {
            let (name, key) = match name {
                BOUND => (name.to_owned(), rest.to_vec()),
                _ => (set_for(name, *ip), [&octets(*ip), rest].concat()),
            };
            all.extend(both(&name).map(|set| ((set, key.clone()), value.to_vec())));
        };
        if access.identity == BALANCER {
            add("balancers", &[], &[]);
            continue;
        }
        for (map, group) in ["identity", "project"].into_iter().zip(access.groups()) {
            group
                .into_iter()
                .for_each(|it| add(map, &[], &numbers.of(it).to_ne_bytes()));
        }
        for (group, ports) in access.grants() {
            let number = numbers.of(group);
            add("named", &number.to_ne_bytes(), &[]);
            match ports {
                None => add("whole", &number.to_ne_bytes(), &[]),
                Some(ports) => {
                    for (flag, port) in blocks(ports) {
                        let [high, low] = port.to_be_bytes();
                        let protocol = [ports.protocol.number(), 0, 0, 0];
                        let fields = [(number | flag).to_ne_bytes(), protocol, [high, low, 0, 0]];
                        add("ports", &fields.concat(), &[]);
                    }
                }
            }
        }
        if access.is_backend {
            add("backends", &[], &[]);
        }
        if let Some(index) = mac.and(ports.get(&access.port)) {
            add("local", index, &[]);
            add("self", &octets(*ip), &[]);
            add(BOUND, index, &[]);
        }
    }
    all
}

/// Divides a range into the fewest blocks and single ports. Returns the flag for the group and the port of each
/// element.
fn blocks(PortRange { first, last, .. }: PortRange) -> Vec<(u32, u16)> {
    let mut all = Vec::new();
    let mut next = Some(first);
    while let Some(start) = next.filter(|it| *it <= last) {
        let fits = |size: &u16| start % size == 0 && last - start >= size - 1;
        let size = BLOCK_SIZES.into_iter().find(fits);
        all.push(size.map_or((0, start), |it| (BLOCK, start + it / 2)));
        next = start.checked_add(size.unwrap_or(1));
    }
    all
}

/// The name of the group that each number is assigned to.
#[derive(Default)]
struct Numbers(BTreeMap<u32, String>);

impl Numbers {
    /// Returns the number of a group. The number is a hash of the name, so that the elements of an earlier run stay
    /// valid. After a collision, the group gets the next free number.
    fn of(&mut self, group: String) -> u32 {
        if group == ALL {
            return tables::ALL;
        }
        let hash = Sha256::digest(&group);
        let first = u32::from_be_bytes(*hash.first_chunk().expect("32 bytes")) / 2 + 2;
        let is_free = |it: &u32| *self.0.entry(*it).or_insert_with(|| group.clone()) == group;
        let number = (first..BLOCK).chain(2..first).find(is_free);
        number.expect("groups are few")
    }
}

/// Returns the set called `name` of each of the two tables.
fn both(name: &str) -> [Set; 2] {
    FAMILIES.map(|family| set_in(family, name))
}

fn set_in(family: u8, name: &str) -> Set {
    Set {
        family,
        table: TABLE.to_owned(),
        name: name.to_owned(),
    }
}

/// Returns the address at the start of a key, and the rest.
fn address_in<'a>(set: &Set, key: &'a [u8]) -> Option<(IpAddr, &'a [u8])> {
    match set.name.chars().next_back()? {
        '4' => key
            .split_first_chunk::<4>()
            .map(|it| ((*it.0).into(), it.1)),
        '6' => key
            .split_first_chunk::<16>()
            .map(|it| ((*it.0).into(), it.1)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn blocks_match_exactly_the_ports_of_their_range(
            ends in prop::array::uniform2(prop_oneof![1..=u16::MAX, 4_090..4_370_u16, Just(1), Just(u16::MAX)]),
        ) {
            let first = ends[0].min(ends[1]);
            let last = ends[0].max(ends[1]);
            let elements = BTreeSet::from_iter(blocks(PortRange { protocol: Protocol::Tcp, first, last }));
            prop_assert!(elements.len() <= 104);
            for port in (0..=u16::MAX).step_by(251).chain([first - 1, first, last, last.wrapping_add(1)]) {
                let in_block = |size: &u16| elements.contains(&(BLOCK, (port & !(size - 1)) | (size / 2)));
                let matches = elements.contains(&(0, port)) || BLOCK_SIZES.iter().any(in_block);
                prop_assert_eq!(matches, (first..=last).contains(&port), "{}", port);
            }
        }
    }
}
