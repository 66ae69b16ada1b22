//! Selects targets with IPVS (IP Virtual Server).
//!
//! As in Docker, a VIP is a service identified by a firewall mark; [`marks`] sets the marks. A published port is a
//! service identified by address and port. All state is read back from the kernel. A restarted process changes only
//! what differs, and connections are not interrupted.
//!
//! Each frontend has an index, and a new one gets the lowest free index. The index of a VIP is its firewall mark. The
//! index of a published port is stored in its IPVS service, see [`message`].
//!
//! A VIP counts as present if both its service and its mark exist. A crash or another program may leave only one of the
//! two, and the next change repairs that. If a VIP has no mark, and shares a target with a service whose mark is
//! unused, the VIP takes that service over, so that open connections continue. All other services with an unused mark
//! are removed, and so are marks without a service.
//!
//! [`ServiceOp::EndConnections`] requires no action: with `expire_nodest_conn`, the connections of a removed target end
//! at once.

mod changes;
mod marks;
mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::path::Path;

use rustix::io::Errno;

use self::marks::Marks;
use self::message::{Command, Destination, Key, ServiceSettings};
use super::{INDEX_MIN, Place, TargetSelector};
use crate::kernel::host::uplink::UplinkNumber;
use crate::kernel::nft;
use crate::kernel::sys::genl::{Family, Message};
use crate::kernel::sys::netns;
use crate::kernel::sys::socket::{Request, RequestError, Socket};
use crate::model::record::Protocol;
use crate::program;
use crate::service::plan::ServiceOp;
use crate::service::{Frontend, Published, Target, VirtualService};

/// File that exists when IPVS is loaded.
const LOADED: &str = "/proc/net/ip_vs";

/// Lists the services and targets of the calling thread's namespace, with their numbers of connections.
const LIST: &str = "/proc/thread-self/net/ip_vs";

/// Setting that exists if IPVS supports connection tracking.
const CONNTRACK: &str = "/proc/sys/net/ipv4/vs/conntrack";

/// Highest weight, because the kernel uses signed numbers.
const WEIGHT_MAX: u32 = i32::MAX.unsigned_abs();

/// Selects targets with IPVS.
#[derive(Debug, Default)]
pub(super) struct Ipvs;

/// Checks that IPVS can be used in `namespace`, which defaults to the namespace of the calling thread. The check loads
/// the kernel module.
pub(super) fn check_support(namespace: Option<&File>) -> Result<(), RequestError> {
    let mut socket = nft::inside(namespace, || Ok(Socket::open_generic()?))?;
    if find_family(&mut socket).is_err()
        && let Some(modprobe) = program::find("modprobe")
    {
        // On Linux 5.10, the lookup does not load the module. If modprobe fails too, the next lookup reports the error.
        drop(program::output(
            program::command(&modprobe).args(["-q", "ip_vs"]),
            "",
        ));
    }
    find_family(&mut socket)?;
    // The settings exist once the module is loaded.
    if !nft::inside(namespace, || Ok(Path::new(CONNTRACK).exists()))? {
        return Err(RequestError::custom(
            "the kernel's IPVS does not support connection tracking (CONFIG_IP_VS_NFCT)",
        ));
    }
    if !nft::headers::can_rewrite_headers() {
        return Err(RequestError::custom(
            "IPVS needs rules that rewrite headers, which the kernel refuses in a user namespace",
        ));
    }
    // IPVS also needs nftables, which sets the firewall marks.
    nft::unavailable_reason(namespace).map_or(Ok(()), |reason| Err(RequestError::custom(&reason)))
}

impl TargetSelector for Ipvs {
    fn name(&self) -> &'static str {
        "ipvs"
    }

    fn table(&self) -> &'static str {
        marks::TABLE
    }

    fn supports_zero_weight(&self) -> bool {
        true
    }

    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str> {
        let is_heavy = |weight: &u32| *weight > WEIGHT_MAX;
        let has_heavy = service.targets.values().any(is_heavy);
        has_heavy.then_some("IPVS weights must not exceed 2147483647")
    }

    fn read(
        &mut self,
        (namespace, uplink): Place<'_>,
    ) -> Result<BTreeMap<Frontend, (u32, VirtualService)>, RequestError> {
        let mut ipvs = IpvsSocket::open(namespace)?;
        let known = ipvs.frontends((namespace, uplink))?;
        let read = known.into_iter().map(|(frontend, (key, settings))| {
            let service = to_virtual_service(&settings, &ipvs.destinations(key)?);
            Ok((frontend, (settings.index, service)))
        });
        read.collect()
    }

    fn apply(
        &mut self,
        (namespace, uplink): Place<'_>,
        script: &str,
        ops: &[ServiceOp],
    ) -> Result<Vec<(usize, RequestError)>, RequestError> {
        nft::apply(Some(namespace), script)?;
        Ok(changes::apply((namespace, uplink), ops))
    }

    /// Counts established connections. UDP has no such state. For published UDP ports, all exchanges that the kernel
    /// remembers are counted; by default it remembers them for five minutes. UDP exchanges with a VIP are not counted,
    /// because they cannot be distinguished from ended TCP connections.
    fn connections(
        &mut self,
        (namespace, uplink): Place<'_>,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, RequestError> {
        let mut ipvs = IpvsSocket::open(namespace)?;
        let known = ipvs.frontends((namespace, uplink))?;
        let mut counts = BTreeMap::new();
        for (frontend, (key, _)) in known {
            let is_of_datagrams =
                matches!(frontend, Frontend::Published(port) if port.protocol == Protocol::Udp);
            for destination in ipvs.destinations(key)? {
                let mut count = u64::from(destination.active);
                if is_of_datagrams {
                    count += u64::from(destination.inactive);
                }
                counts.insert((frontend, destination.target), count);
            }
        }
        Ok(counts)
    }

    fn are_rules_intact(&self, namespace: &File) -> Result<bool, RequestError> {
        Ok(Marks::read(namespace)?.is_intact)
    }

    fn fingerprint(&mut self, namespace: &File) -> Option<u64> {
        let listed = netns::inside(namespace, || fs::read_to_string(LIST)).ok()?;
        Some(fingerprint(&listed))
    }

    fn clear(&mut self, namespace: &File) -> Result<(), RequestError> {
        // Opening IPVS would load the module. If it is not loaded, there is nothing to remove.
        match Path::new(LOADED).exists() {
            true => IpvsSocket::open(namespace)?.clear(),
            false => Ok(()),
        }
    }
}

/// Connection to IPVS in one namespace. It is opened for each call, because its socket would keep a removed namespace
/// alive.
#[derive(Debug)]
struct IpvsSocket {
    socket: Socket,
    family: Family,
}

impl IpvsSocket {
    fn open(namespace: &File) -> Result<Self, RequestError> {
        let mut socket = netns::inside(namespace, Socket::open_generic)?;
        let family = find_family(&mut socket)?;
        Ok(Self { socket, family })
    }

    fn services(&mut self) -> Result<BTreeMap<Key, ServiceSettings>, RequestError> {
        let family = self.family;
        let message = family.message(Command::GetService as u8, Vec::new());
        let parse = |kind, payload: &[u8]| message::read_service(family, kind, payload);
        Ok(self.socket.dump(message, parse)?.into_iter().collect())
    }

    fn destinations(&mut self, key: Key) -> Result<Vec<Destination>, RequestError> {
        let family = self.family;
        let message = message::for_service(family, Command::GetDestination, key);
        let parse = |kind, payload: &[u8]| message::read_destination(family, key, kind, payload);
        self.socket.dump(message, parse)
    }

    /// Removes our services.
    fn clear(&mut self) -> Result<(), RequestError> {
        let services = self.services()?.into_keys();
        let ours = services.filter(|key| is_ours(*key));
        let requests: Vec<_> = ours
            .map(|key| message::for_service(self.family, Command::DeleteService, key))
            .map(request)
            .collect();
        let mut refused = None;
        self.socket
            .batch(requests, |_, error| refused = Some(error));
        refused.map_or(Ok(()), Err)
    }

    /// Reads our complete frontends, with their service keys and settings.
    fn frontends(
        &mut self,
        (namespace, uplink): Place<'_>,
    ) -> Result<BTreeMap<Frontend, (Key, ServiceSettings)>, RequestError> {
        let services = self.services()?;
        let marks = Marks::read(namespace)?;
        Ok(marked_and_published(&marks, &services, uplink))
    }
}

/// Combines services and marks into frontends.
fn marked_and_published(
    marks: &Marks,
    services: &BTreeMap<Key, ServiceSettings>,
    uplink: UplinkNumber,
) -> BTreeMap<Frontend, (Key, ServiceSettings)> {
    let mut known = BTreeMap::new();
    for (ip, mark) in &marks.by_ip {
        let key = mark_key(*ip, *mark);
        if let Some(settings) = services.get(&key) {
            let settings = ServiceSettings {
                index: *mark,
                ..*settings
            };
            known.insert(Frontend::Address(*ip), (key, settings));
        }
    }
    for (published, index) in port_indices(marks, services, uplink) {
        let key = port_key(published, uplink);
        let settings = ServiceSettings {
            index,
            ..services[&key]
        };
        known.insert(Frontend::Published(published), (key, settings));
    }
    known
}

/// Returns the index of each published port. Ports with a missing or duplicate index get the lowest free one.
fn port_indices(
    marks: &Marks,
    services: &BTreeMap<Key, ServiceSettings>,
    uplink: UplinkNumber,
) -> BTreeMap<Published, u32> {
    let ports = services.iter();
    let ports =
        ports.filter_map(|(key, settings)| Some((published(*key, uplink)?, settings.index)));
    let mut free = FreeIndices::new(marks.by_ip.values().copied());
    let (kept, missing): (Vec<_>, Vec<_>) =
        ports.partition(|(_, index)| *index >= INDEX_MIN && free.taken.insert(*index));
    let given = missing.into_iter().map(|(port, _)| (port, free.take()));
    kept.into_iter().chain(given).collect()
}

/// Allocates unused numbers.
#[derive(Debug)]
struct FreeIndices {
    taken: BTreeSet<u32>,
    next: u32,
}

impl FreeIndices {
    fn new(taken: impl IntoIterator<Item = u32>) -> Self {
        Self {
            taken: taken.into_iter().collect(),
            next: INDEX_MIN,
        }
    }

    /// Allocates the lowest free number.
    fn take(&mut self) -> u32 {
        while !self.taken.insert(self.next) {
            self.next += 1;
        }
        self.next
    }
}

/// Converts an IPVS service to a `VirtualService`. If the service has settings that this program does not use, the
/// result has no targets, so that the reconciler sees a difference and sets the service again.
fn to_virtual_service(settings: &ServiceSettings, destinations: &[Destination]) -> VirtualService {
    let is_ours = |destination: &Destination| destination.forwarding == Some(settings.forwarding);
    let is_intact = settings.scheduler.is_some() && destinations.iter().all(is_ours);
    let targets = destinations.iter().filter(|_| is_intact);
    VirtualService {
        scheduler: settings.scheduler.unwrap_or_default(),
        forwarding: settings.forwarding,
        targets: targets.map(|held| (held.target, held.weight)).collect(),
    }
}

fn key_of(frontend: Frontend, index: u32, uplink: UplinkNumber) -> Key {
    match frontend {
        Frontend::Address(ip) => mark_key(ip, index),
        Frontend::Published(published) => port_key(published, uplink),
    }
}

fn mark_key(ip: IpAddr, mark: u32) -> Key {
    Key::Mark {
        is_v6: ip.is_ipv6(),
        mark,
    }
}

fn mark_of(key: Key) -> Option<u32> {
    match key {
        Key::Mark { mark, .. } => Some(mark),
        Key::Port { .. } => None,
    }
}

fn port_key(published: Published, uplink: UplinkNumber) -> Key {
    Key::Port {
        protocol: published.protocol.number(),
        ip: uplink.inner(published.is_v6),
        port: published.port,
    }
}

/// Returns the published port that a service balances; `None` if the service is not on the address of `uplink`.
fn published(key: Key, uplink: UplinkNumber) -> Option<Published> {
    let Key::Port { protocol, ip, port } = key else {
        return None;
    };

    let published = Published {
        is_v6: ip.is_ipv6(),
        protocol: Protocol::from_number(protocol)?,
        port,
    };
    (port_key(published, uplink) == key).then_some(published)
}

/// Returns true if the service has one of our marks or belongs to a published port.
fn is_ours(key: Key) -> bool {
    match key {
        Key::Mark { mark, .. } => mark >= INDEX_MIN,
        Key::Port { ip, .. } => UplinkNumber::of_inner(ip).is_some(),
    }
}

/// Returns a hash of the text of [`LIST`]. The hash leaves out the connection counts, which are the last two columns of
/// each target.
fn fingerprint(listed: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    for line in listed.lines() {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        if words.first() == Some(&"->") {
            words.truncate(words.len().saturating_sub(2));
        }
        words.hash(&mut hasher);
    }
    hasher.finish()
}

/// Creates a request. Removing a missing object succeeds.
fn request(message: Message) -> Request<Message> {
    let removals = [Command::DeleteService, Command::DeleteDestination];
    let is_removal = |command: &Command| *command as u8 == message.command();
    let ignored_errors: &[Errno] = match removals.iter().any(is_removal) {
        true => &[Errno::NOENT, Errno::SRCH],
        false => &[],
    };
    Request::new(message, 0).ignoring(ignored_errors)
}

fn find_family(socket: &mut Socket) -> Result<Family, RequestError> {
    let found = Family::find(socket, message::FAMILY, message::VERSION)?;
    found.ok_or_else(|| {
        RequestError::custom(
            "the kernel has no IPVS (CONFIG_IP_VS), or its module is not loaded: as root, try `modprobe ip_vs`",
        )
    })
}

#[cfg(test)]
mod tests;
