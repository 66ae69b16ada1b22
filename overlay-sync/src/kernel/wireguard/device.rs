//! Creates and repairs the link of the WireGuard device, with its address and its route.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use ipnet::IpNet;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo};
use parking_lot::Mutex;

use super::plan::{PeerChange, Tries, plan};
use super::relay::{self, Rules};
use super::restarts::Restarts;
use super::{
    Config, Implementation, PeerState, WireGuardError, available, netlink, overhead, userspace,
};
use crate::kernel::containers::namespace::Namespace;
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::{addresses, netns};
use crate::model::record::Protocol;
use crate::relay::{inner_mtu, is_inner};

/// Name of the device. The systemd unit of `wireguard-go` uses the same name.
const NAME: &str = "networkdb-wg";

/// Largest value of the IP length field, in bytes.
const PACKET_MAX: u32 = 65_535;

/// Pause between two checks while waiting for `wireguard-go`.
const START_PAUSE: Duration = Duration::from_millis(25);
/// Number of checks after which the wait for `wireguard-go` fails.
const START_LOOKS: u32 = 200;

/// Failed probes in a row after which `wireguard-go` is replaced.
const FAILURES_MAX: u32 = 2;

/// The peers by their tunnel addresses.
type Peers = BTreeMap<IpAddr, PeerState>;

/// Access to the device and its namespace.
#[derive(Debug)]
pub(super) struct Device {
    /// Name of the device if this process starts `wireguard-go`. The name contains the id of the host's network
    /// namespace. The reason is that `wireguard-go` names its control socket after the device, and agents in different
    /// network namespaces may share the directory of these sockets.
    own_name: String,
    namespace: File,
    host: Socket,
    inside: Socket,
    generic: Socket,
    /// Probes in a row that `wireguard-go` has failed.
    failures: u32,
    /// The last known MTU of the interface with the tunnel address. It is used while no interface has that address.
    last_mtu: Option<u32>,
    /// The rules for relays that the namespace has. `None` if that is not known, `Some(None)` if it has no rules.
    rules: Option<Option<Rules>>,
}

impl Device {
    /// Opens the sockets.
    pub(super) fn open(namespace: File) -> Result<Self, RequestError> {
        let open = || Ok((Socket::open()?, Socket::open_generic()?));
        let (inside, generic) = netns::inside(&namespace, open)?;
        let host = netns::id_of(&netns::current()?)?.number();
        Ok(Self {
            own_name: format!("nwg{host:x}"),
            namespace,
            host: Socket::open()?,
            inside,
            generic,
            failures: 0,
            last_mtu: None,
            rules: None,
        })
    }

    /// Returns the link.
    fn find(&mut self) -> Result<Option<Link>, RequestError> {
        match links::get_named(&mut self.inside, NAME)? {
            None => links::get_named(&mut self.inside, &self.own_name),
            found => Ok(found),
        }
    }

    pub(super) fn namespace(&self) -> &File {
        &self.namespace
    }

    pub(super) fn is_in(&self, namespace: &File) -> bool {
        netns::id_of(namespace).ok() == netns::id_of(&self.namespace).ok()
    }

    pub(super) fn remove(&mut self) -> Result<(), RequestError> {
        match self.find()? {
            Some(link) => self.inside.request(links::remove(link.index)),
            None => Ok(()),
        }
    }

    /// Repairs what differs. Returns the implementation, and the peers if they were read. The peers are read if
    /// `with_peers` is true or the link was down.
    pub(super) fn repair(
        &mut self,
        (config, tries, restarts): (&Config, &Tries, &Mutex<Restarts>),
        is_translated: bool,
        with_peers: bool,
    ) -> Result<(Implementation, Option<Peers>), WireGuardError> {
        let local = config.local.ip();
        let port = config.local.port();
        let mtu = self.mtu(config, is_translated)?;
        let link = self.link(mtu, port)?;
        let implementation = match link.is_wireguard() {
            true => Implementation::Kernel,
            false => Implementation::WireguardGo,
        };
        if implementation == Implementation::WireguardGo {
            self.probe(&link.name)?;
        }
        let peers = (with_peers || !link.is_up)
            .then(|| self.configure(implementation, &link.name, (config, tries, restarts)));
        let peers = peers.transpose()?;
        if !link.is_up || link.mtu != mtu {
            let up = links::set_up(link.index, vec![LinkAttribute::Mtu(mtu)]);
            let is_up = self.inside.request(up);
            is_up.map_err(|error| WireGuardError::of_port(error, port))?;
        }
        self.set_address(link.index, local)?;
        // Wait for the port. `wireguard-go` takes up to a second to notice that a link in another namespace is up, and
        // reports no error if it cannot open the port.
        if implementation == Implementation::WireguardGo && !link.is_up {
            let opened = wait("open its port", || Ok(is_bound(port)?.then_some(())));
            opened.or_else(|error| self.remove().map_err(Into::into).and(Err(error)))?;
        }
        Ok((implementation, peers))
    }

    /// Writes the rules for relays if they have changed. If `with_check` is true, also compares unchanged rules with
    /// the kernel.
    pub(super) fn repair_relay(
        &mut self,
        rules: Option<Rules>,
        with_check: bool,
    ) -> Result<(), RequestError> {
        if self.rules.as_ref() == Some(&rules) && !(with_check && rules.is_some()) {
            return Ok(());
        }
        let name = self.find()?.map_or_else(|| NAME.to_owned(), |it| it.name);
        let held = self.rules.take().flatten();
        relay::repair((&self.namespace, &name), rules.as_ref(), held.as_ref())?;
        self.rules = Some(rules);
        Ok(())
    }

    /// Returns the MTU that the link needs.
    fn mtu(&mut self, config: &Config, is_translated: bool) -> Result<u32, RequestError> {
        let local = config.local.ip();
        let underlay =
            addresses::underlay_mtu(&mut self.host, local, is_translated, &mut self.last_mtu)?;
        Ok(match is_translated && is_inner(local) {
            true => inner_mtu(underlay),
            false => underlay
                .min(PACKET_MAX)
                .saturating_sub(overhead(local.is_ipv6())),
        })
    }

    /// Probes `wireguard-go`, and kills it if it keeps failing. The next check starts a new process.
    fn probe(&mut self, name: &str) -> Result<(), WireGuardError> {
        let probed = userspace::probe(name);
        self.failures = if probed.is_ok() { 0 } else { self.failures + 1 };
        if self.failures >= FAILURES_MAX {
            self.failures = 0;
            let killed = userspace::kill(name);
            self.remove()?;
            killed?;
        }
        Ok(probed?)
    }

    /// Returns the link; creates it if it is missing.
    fn link(&mut self, mtu: u32, port: u16) -> Result<Link, WireGuardError> {
        match self.find()? {
            // A new MTU requires a restart of `wireguard-go`. The program pads packets up to the MTU, and does not
            // notice a change of the MTU once its link is in another namespace.
            Some(link) if link.is_wireguard() || link.mtu == mtu => return Ok(link),
            Some(_) => {
                self.remove()?;
                wait("end", || Ok((!is_bound(port)?).then_some(())))?;
            }
            None => {}
        }
        let implementation = available()?;
        // Kill a `wireguard-go` that still has the port. A hung process does not exit when its link is removed.
        if is_bound(port)? && (userspace::kill(NAME)? || userspace::kill(&self.own_name)?) {
            wait("end", || Ok((!is_bound(port)?).then_some(())))?;
        }
        let bound = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).map(drop);
        bound.map_err(|error| WireGuardError::of_port(error.into(), port))?;
        let moved = LinkAttribute::NetNsFd(self.namespace.as_raw_fd());
        if implementation == Implementation::Kernel {
            // Send the request from the host's namespace, because the device keeps its UDP socket in that namespace.
            self.host.request(links::create(vec![
                LinkAttribute::IfName(NAME.to_owned()),
                LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]),
                moved,
            ]))?;
        } else {
            let index = self.start_userspace()?.index;
            self.host
                .request(links::change(index, LinkAttribute::Mtu(mtu)))?;
            // Pause before moving the link, because `wireguard-go` looks the new MTU up by the link's name, and cannot
            // find the link in another namespace.
            sleep(START_PAUSE);
            self.host.request(links::change(index, moved))?;
        }
        let created = self.find()?;
        created.ok_or_else(|| WireGuardError::Failed("another program has removed it".to_owned()))
    }

    /// Starts `wireguard-go`, unless an interrupted run has already started it. Returns its link, which is in the
    /// namespace of the host.
    fn start_userspace(&mut self) -> Result<Link, WireGuardError> {
        let name = if userspace::activate(NAME) {
            NAME.to_owned()
        } else {
            self.own_name.clone()
        };
        let name = name.as_str();
        let link = wait("create its device", || {
            if !userspace::activate(name) && name != NAME {
                userspace::start(name)?;
            }
            Ok(links::get_named(&mut self.host, name)?)
        })
        .or_else(|error| userspace::kill(name).and(Err(error)))?;
        // Wait for an answer, which shows that the process has begun to watch the link.
        match userspace::read(name) {
            Ok(_) => Ok(link),
            Err(error) => userspace::kill(name).and(Err(error.into())),
        }
    }

    /// Gives key, port and peers to the device, where they differ.
    fn configure(
        &mut self,
        implementation: Implementation,
        name: &str,
        (config, tries, restarts): (&Config, &Tries, &Mutex<Restarts>),
    ) -> Result<Peers, WireGuardError> {
        let mut actual = match implementation {
            Implementation::Kernel => netlink::read(&mut self.generic, name)?,
            Implementation::WireguardGo => match userspace::read(name) {
                Ok(actual) => actual,
                // Remove the link, so that the next check starts another process.
                Err(error) => return self.remove().and(Err(error)).map_err(Into::into),
            },
        };
        let unix_time = UNIX_EPOCH.elapsed().unwrap_or_default();
        let (restarted, mut endpoints) = restarts.lock().take(config, &mut actual, unix_time);
        endpoints.extend(tries);
        let mut changes = plan(config, &endpoints, &actual);
        let removals = restarted.into_iter().map(|key| (key, PeerChange::Remove));
        changes.peers.splice(..0, removals);
        if !changes.is_empty() {
            let written = match implementation {
                Implementation::Kernel => netlink::write(&mut self.generic, name, &changes),
                Implementation::WireguardGo => userspace::write(name, &changes),
            };
            written.map_err(|error| WireGuardError::of_port(error, config.local.port()))?;
        }
        let peers = config.peers.iter().map(|(key, endpoint)| {
            let peer = actual.peers.get(key);
            let state = PeerState {
                port: endpoint.port(),
                handshake: peer.and_then(|it| it.handshake),
                endpoint: peer.and_then(|it| it.endpoint),
            };
            (endpoint.ip(), state)
        });
        Ok(peers.collect())
    }

    /// Makes the tunnel address the only address of the link, and routes all other addresses through the link.
    fn set_address(&mut self, index: u32, local: IpAddr) -> Result<(), RequestError> {
        let own = IpNet::from(local);
        let socket = &mut self.inside;
        // An address without its local route receives nothing. The kernel adds that route only together with the
        // address, so such an address is added again.
        let is_local =
            addresses::outgoing_link(socket, local).ok().flatten() == Some(links::LOOPBACK);
        let mut has_own = false;
        for (_, net) in addresses::list(socket, Some(index))? {
            match net == own && is_local {
                true => has_own = true,
                false => socket.request(addresses::remove_address(index, net))?,
            }
        }
        if !has_own {
            socket.request(addresses::add_address(index, own))?;
        }
        socket.request(addresses::link_route(index, local.is_ipv6()))
    }
}

/// Returns true if a program of this host has bound a UDP port. This does not test by binding, which could take the
/// port from a program that is starting.
fn is_bound(port: u16) -> Result<bool, WireGuardError> {
    let mut listeners = Namespace::host()?.listeners()?.into_iter();
    Ok(listeners.any(|(protocol, addr)| protocol == Protocol::Udp && addr.port() == port))
}

/// Polls `look` until it returns a value. `what` names the awaited action of `wireguard-go` in the error after a
/// timeout.
fn wait<T>(
    what: &str,
    mut look: impl FnMut() -> Result<Option<T>, WireGuardError>,
) -> Result<T, WireGuardError> {
    for _ in 0..START_LOOKS {
        match look()? {
            Some(found) => return Ok(found),
            None => sleep(START_PAUSE),
        }
    }
    Err(WireGuardError::Failed(format!(
        "wireguard-go does not {what}"
    )))
}
