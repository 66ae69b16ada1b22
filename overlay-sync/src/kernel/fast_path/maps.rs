//! The maps of the programs, and the bytes of their keys and values. The structs in `bpf/` have the same layouts.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use aya::maps::{Map, MapData, MapError, PerCpuArray};
use networkdb::BoxError;
use rustix::io::Errno;

use crate::fast_path::{ADDRESSES_MAX, BACKENDS_MAX, Client, Place, Port};
use crate::kernel::sys::socket::RequestError;
use crate::model::mac::Mac;
use crate::model::vni::Vni;

// Sizes of the structs.
pub(super) const PLACE: usize = 20;
pub(super) const CLIENT: usize = 8 + ADDRESSES_MAX * PLACE;
pub(super) const SERVICE: usize = 8 + BACKENDS_MAX * 4;
pub(super) const TUNNEL: usize = 20;
pub(super) const CONTAINER: usize = 32;

/// A map with keys of `K` bytes and values of `V` bytes.
#[derive(Debug)]
pub(super) struct Table<const K: usize, const V: usize>(
    aya::maps::HashMap<MapData, [u8; K], [u8; V]>,
);

/// The per-CPU counters of a BPF object file.
#[derive(derive_more::Debug)]
#[debug("Counts")]
pub(super) struct Counts(PerCpuArray<MapData, u64>);

impl<const K: usize, const V: usize> Table<K, V> {
    /// Wraps a map after checking its key and value sizes. Arrays and cgroup storage are wrapped as hash tables too,
    /// because the kernel accesses all three by the same calls.
    pub(super) fn new(map: MapData) -> Result<Self, BoxError> {
        Ok(Self(Map::HashMap(map).try_into()?))
    }

    pub(super) fn get(&self, key: [u8; K]) -> Result<Option<[u8; V]>, MapError> {
        match self.0.get(&key, 0) {
            Err(MapError::KeyNotFound) => Ok(None),
            value => value.map(Some),
        }
    }

    /// Sets a value, or with `None` removes it.
    pub(super) fn set(&mut self, key: [u8; K], value: Option<[u8; V]>) -> Result<(), RequestError> {
        match value {
            Some(value) => Ok(self.0.insert(key, value, 0)?),
            None => match self.0.remove(&key).map_err(RequestError::from) {
                Err(error) if error.is(Errno::NOENT) => Ok(()),
                removed => removed,
            },
        }
    }
}

impl<const V: usize> Table<PLACE, V> {
    /// Reads all entries, and removes those with a key that this program never writes.
    pub(super) fn entries(&mut self) -> Result<Vec<(Place, [u8; V])>, RequestError> {
        let mut found = Vec::new();
        for (key, value) in self.0.iter().collect::<Result<Vec<_>, _>>()? {
            match read_place(&key) {
                Some(place) => found.push((place, value)),
                None => self.set(key, None)?,
            }
        }
        Ok(found)
    }
}

impl Counts {
    pub(super) fn new(map: MapData) -> Result<Self, BoxError> {
        Ok(Self(Map::PerCpuArray(map).try_into()?))
    }

    /// Returns the sum of a counter over all cores. Reading an element of an array cannot fail.
    pub(super) fn get(&self, counter: u32) -> u64 {
        self.0.get(&counter, 0).map_or(0, |it| it.iter().sum())
    }
}

impl From<MapError> for RequestError {
    fn from(error: MapError) -> Self {
        if let MapError::SyscallError(call) = error {
            return call.io_error.into();
        }
        Self::custom(&error.to_string())
    }
}

/// Joins fields, and fills the rest with zeros.
fn pack<const N: usize>(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> [u8; N] {
    let mut bytes = [0; N];
    let mut at = 0;
    for field in fields {
        let field = field.as_ref();
        bytes[at..at + field.len()].copy_from_slice(field);
        at += field.len();
    }
    bytes
}

fn octets(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// Returns `ip` with its last four bytes replaced by `end`.
pub(super) fn with_end(ip: IpAddr, end: [u8; 4]) -> IpAddr {
    Ipv6Addr::from(pack::<16>([&octets(ip)[..12], &end])).to_canonical()
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn place((vni, ip): Place) -> [u8; PLACE] {
    pack([&vni.number().to_ne_bytes()[..], &octets(ip)])
}

pub(super) fn read_place(bytes: &[u8]) -> Option<Place> {
    let ip = Ipv6Addr::from(*bytes.get(4..)?.first_chunk::<16>()?);
    Some((Vni::new(word(bytes, 0)?)?, ip.to_canonical()))
}

pub(super) fn client(client: &Client) -> [u8; CLIENT] {
    let own: [u8; CLIENT - 8] = pack(client.own.iter().copied().map(place));
    pack([&client.namespace.unwrap_or(0).to_ne_bytes()[..], &own])
}

pub(super) fn read_client(bytes: &[u8; CLIENT]) -> Client {
    let namespace = bytes.first_chunk().copied().map(u64::from_ne_bytes);
    Client {
        namespace: namespace.filter(|it| *it != 0),
        own: bytes[8..].chunks(PLACE).map_while(read_place).collect(),
    }
}

/// Returns the value of a service whose next connection has the number `turn`.
pub(super) fn service(backends: &[IpAddr], turn: u32) -> [u8; SERVICE] {
    let count = u32::try_from(backends.len()).expect("few backends");
    let ends = backends.iter().map(|ip| pack([&octets(*ip)[12..]]));
    pack([turn, count].map(u32::to_ne_bytes).into_iter().chain(ends))
}

/// Parses the value of a service. Returns its backends and the number of its next connection.
pub(super) fn read_service(vip: IpAddr, bytes: &[u8; SERVICE]) -> (Vec<IpAddr>, u32) {
    let [turn, count] = [0, 4].map(|at| word(bytes, at).unwrap_or_default());
    let ends = bytes[8..].as_chunks().0.iter().take(count as usize);
    (ends.map(|end| with_end(vip, *end)).collect(), turn)
}

pub(super) fn tunnel(local: SocketAddr) -> [u8; TUNNEL] {
    pack([&octets(local.ip())[..], &local.port().to_be_bytes()])
}

/// Returns the number of bits that precede an address in its IPv6 form: 96 for an IPv4-mapped address.
fn mapping_bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 96 } else { 0 }
}

/// Returns the map value for a container address. `link` is the index of the veth pair that its packets pass.
pub(super) fn container(ip: IpAddr, link: u32, port: Port) -> [u8; CONTAINER] {
    let length = u32::from(port.prefix + mapping_bits(ip));
    let mask = !u128::MAX.checked_shr(length).unwrap_or(0);
    pack([
        &link.to_ne_bytes()[..],
        &port.index.to_ne_bytes(),
        &mask.to_be_bytes(),
        &port.mac.bytes(),
    ])
}

/// Parses the map value for a container address. Returns `None` unless [`container`] has written it for the same link.
pub(super) fn read_container(ip: IpAddr, link: u32, bytes: &[u8; CONTAINER]) -> Option<Port> {
    let length = u128::from_be_bytes(*bytes[8..].first_chunk()?).leading_ones();
    let port = Port {
        index: word(bytes, 4)?,
        mac: Mac::new(*bytes[24..].first_chunk()?).ok()?,
        prefix: u8::try_from(length).ok()?.checked_sub(mapping_bits(ip))?,
    };
    (container(ip, link, port) == *bytes).then_some(port)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn values_are_read_as_they_were_written(
            ip: IpAddr,
            ends in prop::collection::vec(any::<[u8; 4]>(), 1..=BACKENDS_MAX),
            (index, prefix, own) in (any::<u32>(), 0..=32_u8, 0..=ADDRESSES_MAX),
            namespace in prop::option::of(1_u64..),
        ) {
            let vni = Vni::new(4_097).unwrap();
            let ip = ip.to_canonical();
            let backends: Vec<_> = ends.into_iter().map(|end| with_end(ip, end)).collect();
            prop_assert_eq!(read_service(ip, &service(&backends, index)), (backends, index));
            let written = Client { namespace, own: vec![(vni, ip); own] };
            prop_assert_eq!(read_client(&client(&written)), written);
            let port = Port { index, mac: Mac::of_endpoint(ip), prefix };
            prop_assert_eq!(read_container(ip, 7, &container(ip, 7, port)), Some(port));
            prop_assert_eq!(read_container(ip, 8, &container(ip, 7, port)), None);
        }
    }
}
