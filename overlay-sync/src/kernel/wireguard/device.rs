//! Creates and repairs the link of the WireGuard device, with its address and its route.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use ipnet::IpNet;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo};
use parking_lot::Mutex;
use wireguard_process::{MAC, TUN};

use super::plan::{Actual, PeerChange, Tries, plan, plan_takeover};
use super::relay::{self, Rules};
use super::restarts::Restarts;
use super::{
    Config, Implementation, PeerState, WireGuardError, available, control, netlink, overhead,
    process,
};
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::socket::{RequestError, Socket};
use crate::kernel::sys::{addresses, netns};
use crate::relay::{inner_mtu, is_inner};

/// Name of the device.
const NAME: &str = "networkdb-wg";

/// Largest value of the IP length field, in bytes.
const PACKET_MAX: u32 = 65_535;

/// Pause between two attempts to take the port of a process that ends.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(25);
/// Number of those attempts.
const ATTEMPTS: u32 = 80;

/// Pause before the second attempt to start a process.
const START_PAUSE: Duration = Duration::from_millis(200);

/// Failed probes in a row after which the process is replaced.
const FAILURES_MAX: u32 = 2;

/// The peers by their tunnel addresses.
type Peers = BTreeMap<IpAddr, PeerState>;

/// Access to the device and its namespace.
#[derive(derive_more::Debug)]
pub(super) struct Device {
    namespace: File,
    host: Socket,
    inside: Socket,
    generic: Socket,
    /// The directory of the control socket.
    dir: PathBuf,
    /// Probes in a row that the process has failed.
    failures: u32,
    /// The state of the process at the last reading, for its successor.
    #[debug(skip)]
    former: Actual,
    /// The last known MTU of the interface with the tunnel address. It is used while no interface has that address.
    last_mtu: Option<u32>,
    /// The rules for relays that the namespace has. `None` if that is not known, `Some(None)` if it has no rules.
    rules: Option<Option<Rules>>,
}

impl Device {
    /// Opens the sockets. `dir` is the directory of the namespaces.
    pub(super) fn open(namespace: File, dir: &Path) -> Result<Self, RequestError> {
        let open = || Ok((Socket::open()?, Socket::open_generic()?));
        let (inside, generic) = netns::inside(&namespace, open)?;
        Ok(Self {
            namespace,
            host: Socket::open()?,
            inside,
            generic,
            dir: dir.to_owned(),
            failures: 0,
            former: Actual::default(),
            last_mtu: None,
            rules: None,
        })
    }

    fn find(&mut self) -> Result<Option<Link>, RequestError> {
        links::get_named(&mut self.inside, NAME)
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
    /// `with_peers` is true or the link is new.
    pub(super) fn repair(
        &mut self,
        (config, tries, restarts): (&Config, &Tries, &Mutex<Restarts>),
        is_translated: bool,
        with_peers: bool,
    ) -> Result<(Implementation, Option<Peers>), WireGuardError> {
        let mtu = self.mtu(config, is_translated)?;
        let label = process::label(config.local, mtu)?;
        let is_current =
            |link: &Link| link.has_alias_text(&label) && link.mac().map(Into::into) == Some(MAC);
        let (link, is_new) = match self.find()? {
            Some(link) if link.is_wireguard() => (link, false),
            Some(link) if is_current(&link) => (self.probe(link)?, false),
            outdated => (self.replace(outdated, (config.local, mtu), label)?, true),
        };
        let peers = (with_peers || is_new || !link.is_up)
            .then(|| self.configure(&link, (config, tries, restarts)));
        let peers = peers.transpose()?;
        if !link.is_up || link.mtu != mtu {
            let up = links::set_up(link.index, vec![LinkAttribute::Mtu(mtu)]);
            let is_up = self.inside.request(up);
            is_up.map_err(|error| WireGuardError::of_port(error, config.local.port()))?;
        }
        self.set_address(&link, config.local.ip())?;
        let implementation = match link.is_wireguard() {
            true => Implementation::Kernel,
            false => Implementation::Userspace,
        };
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
        let held = self.rules.take().flatten();
        relay::repair((&self.namespace, NAME), rules.as_ref(), held.as_ref())?;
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

    /// Probes the process of a link, and kills it if it keeps failing. The next check starts a new process.
    fn probe(&mut self, link: Link) -> Result<Link, WireGuardError> {
        let probed = control::probe(&process::socket(&self.dir));
        self.failures = if probed.is_ok() { 0 } else { self.failures + 1 };
        if self.failures >= FAILURES_MAX {
            self.failures = 0;
            let killed = process::kill();
            self.remove()?;
            killed?;
        }
        Ok(probed.map(|()| link)?)
    }

    /// Creates the link, in place of that of an outdated process if there is one.
    fn replace(
        &mut self,
        outdated: Option<Link>,
        (local, mtu): (SocketAddr, u32),
        label: String,
    ) -> Result<Link, WireGuardError> {
        let implementation = available()?;
        let bind = || {
            let bound = wireguard_process::bind(local.port());
            bound.map_err(|error| WireGuardError::of_port(error.into(), local.port()))
        };
        let bound = match outdated {
            Some(_) => {
                // If the process does not answer, the peers find this host again by themselves.
                if let Ok(actual) = control::read(&process::socket(&self.dir)) {
                    self.former = actual;
                }
                self.remove()?;
                retry(bind)
            }
            None => bind(),
        };
        // A hung process does not exit when its link is removed, and so keeps the port.
        let udp = match bound {
            Err(_) if process::kill()? => retry(bind)?,
            bound => bound?,
        };
        // The settings for forwarding belong to the link.
        self.rules = None;
        if implementation == Implementation::Userspace {
            return self.start_process((local, mtu), label, &udp);
        }
        drop(udp);
        // Send the request from the host's namespace, because the device keeps its UDP socket in that namespace.
        self.host.request(links::create(vec![
            LinkAttribute::IfName(NAME.to_owned()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]),
            LinkAttribute::NetNsFd(self.namespace.as_raw_fd()),
        ]))?;
        self.created()
    }

    /// Creates the link of a new process. If this fails or the agent ends, the link disappears.
    fn start_process(
        &mut self,
        (local, mtu): (SocketAddr, u32),
        label: String,
        udp: &UdpSocket,
    ) -> Result<Link, WireGuardError> {
        let device = netns::inside(&self.namespace, || wireguard_process::create_device(NAME));
        let device = device.map_err(|error| WireGuardError::Failed(format!("{TUN}: {error}")))?;
        let link = self.created()?;
        let attributes = vec![
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Address(MAC.into()),
            LinkAttribute::IfAlias(label),
        ];
        self.inside
            .request(links::set_up_without_arp(link.index, attributes))?;
        // systemd drops the connections that arrive while it has not yet noticed the end of the last process.
        let start = || process::start(&self.dir, (local, mtu), &device, udp);
        let started = start().or_else(|_| {
            sleep(START_PAUSE);
            start()
        });
        started.or_else(|error| process::kill().and(Err(error.into())))?;
        self.created()
    }

    fn created(&mut self) -> Result<Link, WireGuardError> {
        let link = self.find()?;
        link.ok_or_else(|| WireGuardError::Failed("another program has removed it".to_owned()))
    }

    /// Gives key, port and peers to the device, where they differ.
    fn configure(
        &mut self,
        link: &Link,
        (config, tries, restarts): (&Config, &Tries, &Mutex<Restarts>),
    ) -> Result<Peers, WireGuardError> {
        let socket = process::socket(&self.dir);
        let mut actual = match link.is_wireguard() {
            true => netlink::read(&mut self.generic, NAME)?,
            // After an error, remove the link, so that the next check starts another process.
            false => control::read(&socket).or_else(|error| self.remove().and(Err(error)))?,
        };
        let changes = if actual.secret.is_none() {
            plan_takeover(config, tries, &self.former)
        } else {
            if !link.is_wireguard() {
                self.former.clone_from(&actual);
            }
            let unix_time = UNIX_EPOCH.elapsed().unwrap_or_default();
            let (restarted, mut endpoints) = restarts.lock().take(config, &mut actual, unix_time);
            endpoints.extend(tries);
            let mut changes = plan(config, &endpoints, &actual);
            let removals = restarted.into_iter().map(|key| (key, PeerChange::Remove));
            changes.peers.splice(..0, removals);
            changes
        };
        if !changes.is_empty() {
            let written = match link.is_wireguard() {
                true => netlink::write(&mut self.generic, NAME, &changes),
                false => control::write(&socket, &changes),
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
    fn set_address(&mut self, link: &Link, local: IpAddr) -> Result<(), RequestError> {
        let (index, own) = (link.index, IpNet::from(local));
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
        socket.request(match link.is_ethernet {
            true => addresses::route_with_one_neighbour(index, local.is_ipv6()),
            false => addresses::link_route(index, local.is_ipv6()),
        })
    }
}

/// Repeats an attempt that fails while a process ends.
fn retry<T>(attempt: impl Fn() -> Result<T, WireGuardError>) -> Result<T, WireGuardError> {
    for _ in 1..ATTEMPTS {
        match attempt() {
            Ok(done) => return Ok(done),
            Err(_) => sleep(ATTEMPT_PAUSE),
        }
    }
    attempt()
}
