//! Watches the namespaces of all networks and of the host for changes, with one thread.
//!
//! The kernel multicasts every change of links, rows, addresses and rules to the sockets that have joined its group.
//! Changes made by this program are reported as well. If a socket buffer or the notification queue overflows, the lost
//! notifications are replaced by one that requires a dump, so no change is missed.
//!
//! Some changes are not reported by the kernel; see [`Unreported`]. The thread polls for them, by default once a
//! second. Each poll covers the host and a few networks, in rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc as std_mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use base::tasks::spawn_thread;
use networkdb::NetworkId;
use rustix::buffer::spare_capacity;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};
use tokio::sync::mpsc::{Sender, error::TrySendError};

use super::interfaces::LOOPBACK;
use crate::kernel::Notification;
use crate::kernel::firewall::ingress::are_host_settings_right;
use crate::kernel::host::bare_links::{BareLinks, RTM_NEWNETCONF};
use crate::kernel::host::uplink::{NAMESPACE_END, UplinkNumber};
use crate::kernel::host::watch::Sockets;
use crate::kernel::nft::generation;
use crate::kernel::sys::addresses::{RTM_DELADDR, RTM_DELROUTE, RTM_NEWADDR, parse_address};
use crate::kernel::sys::links::{self, Link, RTM_DELLINK, RTM_NEWLINK, parse_u32};
use crate::kernel::sys::netns::{self, NamespaceId, Namespaces};
use crate::kernel::sys::notices::{Received, receive};
use crate::kernel::sys::rows::{RTM_DELNEIGH, RTM_NEWNEIGH, Row};
use crate::kernel::sys::settings::Settings;
use crate::kernel::sys::socket::{Socket, find_attribute};
use crate::pace::NETWORKS_PER_PERIOD;

// Multicast groups (`enum rtnetlink_groups` in linux/rtnetlink.h) for links, IPv4 and IPv6 addresses and settings.
const HOST_GROUPS: [u32; 5] = [1, 5, 9, 24, 25];
/// The groups of the host, plus those for rows and routes. The host's own rows and routes are not watched, because they
/// do not matter and may be many.
const NETWORK_GROUPS: [u32; 8] = [1, 3, 5, 7, 9, 11, 24, 25];

// Attributes of a message about settings (linux/netconf.h).
const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_FORWARDING: u16 = 2;
/// Stands for all links (`NETCONFA_IFINDEX_ALL`, -1).
const ALL_LINKS: u32 = u32::MAX;

/// File that signals each mount and unmount to `poll` (`mounts_poll` in fs/proc_namespace.c).
const MOUNTS: &str = "/proc/self/mountinfo";

/// Interval between attempts to write to a full queue.
const RETRY_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 10_000_000,
};

/// Handle of the watching thread. The thread ends when the handle is dropped or the receiver of the notifications is
/// closed.
#[derive(Debug)]
pub(in crate::kernel) struct Monitor {
    commands: Option<std_mpsc::Sender<Command>>,
    wake: Arc<OwnedFd>,
    epoll: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
enum Command {
    Add(Box<Watch>),
    Remove(NetworkId),
    SetPeriod(Duration),
}

/// Watched namespace.
#[derive(Debug)]
struct Watch {
    /// Network of the namespace; `None` for the host.
    network: Option<NetworkId>,
    sockets: Sockets,
    /// The state that must be polled; `None` for the host.
    unreported: Option<Unreported>,
    /// Last known state of the relevant links, by index.
    links: BTreeMap<u32, Link>,
    /// Last known bridge and link state of other programs' interfaces in the namespace of a network, by index.
    interfaces: BTreeMap<u32, (u32, bool)>,
    /// The links of containers on the host.
    bare: BareLinks,
    /// A message of the current nftables transaction has concerned our tables.
    has_changed_rules: bool,
    /// Notifications were lost.
    needs_resync: bool,
}

/// State of a network's namespace whose changes the kernel does not report.
#[derive(Debug)]
pub(in crate::kernel) struct Unreported {
    pub(in crate::kernel) namespaces: Namespaces,
    pub(in crate::kernel) id: NamespaceId,
    pub(in crate::kernel) settings: Settings,
}

impl Unreported {
    /// Returns true if the namespace is mounted on its file.
    fn is_mounted(&self, network: &NetworkId) -> bool {
        let mounted = NamespaceId::of(&self.namespaces.path(network));
        mounted.is_ok_and(|id| id == self.id)
    }
}

/// The receiver of the notifications is closed.
#[derive(Debug)]
struct Closed;

impl Monitor {
    /// Starts the thread. It also watches the links of the host, in the namespace of the calling thread.
    pub(in crate::kernel) fn start(notifications: Sender<Notification>) -> io::Result<Self> {
        let sockets = Sockets::join(&HOST_GROUPS)?;
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        sockets.register(&epoll)?;
        // Links that cannot be read count as new when they change.
        let links = links::list_all(&mut Socket::open()?).unwrap_or_default();
        let host = Watch::new(None, sockets, links, None);
        let (sender, commands) = std_mpsc::channel();
        let wake = Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?);
        let mut watcher = Watcher {
            commands,
            wake: Arc::clone(&wake),
            epoll: Arc::clone(&epoll),
            watches: vec![host],
            checked: 0,
            notifications,
            timer: start_timer(Duration::from_secs(1))?,
            mounts: File::open(MOUNTS)?,
            has_read_mounts: false,
        };
        // The thread ends only when a channel is closed.
        let thread = spawn_thread("netlink-watch", move || drop(watcher.run()))?;
        Ok(Self {
            commands: Some(sender),
            wake,
            epoll,
            thread: Some(thread),
        })
    }

    /// Opens sockets that receive all changes in a namespace from now on.
    pub(in crate::kernel) fn join(namespace: &File) -> io::Result<Sockets> {
        netns::inside(namespace, || Sockets::join(&NETWORK_GROUPS))
    }

    /// Starts watching the namespace of a network. `links` must have been read after `sockets` joined the groups.
    pub(in crate::kernel) fn add(
        &self,
        network: NetworkId,
        sockets: Sockets,
        links: Vec<Link>,
        unreported: Unreported,
    ) -> io::Result<()> {
        sockets.register(&self.epoll)?;
        let watch = Watch::new(Some(network), sockets, links, Some(unreported));
        self.command(Command::Add(Box::new(watch)));
        Ok(())
    }

    /// Stops watching the namespace of a network.
    pub(in crate::kernel) fn remove(&self, network: &NetworkId) {
        self.command(Command::Remove(network.clone()));
    }

    /// Sets the time between two checks for unreported changes. At first it is a second.
    pub(in crate::kernel) fn set_period(&self, period: Duration) {
        self.command(Command::SetPeriod(period));
    }

    fn command(&self, command: Command) {
        if let Some(commands) = &self.commands {
            // If the thread has exited, no notifications are received and the command has no effect.
            drop(commands.send(command));
            self.wake();
        }
    }

    fn wake(&self) {
        // Fails only if the counter is at its limit; the thread then wakes up anyway.
        rustix::io::write(&*self.wake, &1_u64.to_ne_bytes()).ok();
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.commands = None;
        self.wake();
        if let Some(thread) = self.thread.take() {
            // The result is ignored, because the thread has exited in any case, even after a panic.
            drop(thread.join());
        }
    }
}

impl Sockets {
    fn all(&self) -> impl Iterator<Item = &netlink_sys::Socket> {
        [&self.links].into_iter().chain(&self.rules)
    }

    /// Adds the sockets to the thread's epoll set. The kernel removes a socket from the set when it is closed.
    fn register(&self, to: &OwnedFd) -> io::Result<()> {
        for socket in self.all() {
            let data = epoll::EventData::new_u64(token(socket));
            epoll::add(to, socket, data, epoll::EventFlags::IN)?;
        }
        Ok(())
    }
}

/// Returns the number that stands for a socket in events.
fn token(socket: &netlink_sys::Socket) -> u64 {
    socket.as_raw_fd().unsigned_abs().into()
}

/// Starts a timer that expires at each check for unreported changes.
fn start_timer(period: Duration) -> io::Result<OwnedFd> {
    let period = Timespec::try_from(period).map_err(io::Error::other)?;
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
    let interval = Itimerspec {
        it_interval: period,
        it_value: period,
    };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &interval)?;
    Ok(timer)
}

/// State of the watching thread.
#[derive(Debug)]
struct Watcher {
    commands: std_mpsc::Receiver<Command>,
    wake: Arc<OwnedFd>,
    /// The epoll set, which reports the sockets that have messages.
    epoll: Arc<OwnedFd>,
    /// The watched namespaces. The first is that of the host.
    watches: Vec<Watch>,
    /// Number of networks that have been polled in the current rotation.
    checked: usize,
    notifications: Sender<Notification>,
    timer: OwnedFd,
    mounts: File,
    /// The mounts have already changed in this period. Further changes of mounts are handled only in the next period,
    /// because each starting container causes a dozen of them.
    has_read_mounts: bool,
}

impl Watcher {
    fn run(&mut self) -> Result<(), Closed> {
        loop {
            let ready = self.wait();
            loop {
                match self.commands.try_recv() {
                    Ok(Command::Add(watch)) => self.watches.push(*watch),
                    Ok(Command::Remove(network)) => {
                        let is_other = |watch: &Watch| watch.network.as_ref() != Some(&network);
                        self.watches.retain(is_other);
                    }
                    Ok(Command::SetPeriod(period)) => match start_timer(period) {
                        Ok(timer) => self.timer = timer,
                        Err(error) => tracing::warn!(%error, "polling keeps its period"),
                    },
                    Err(std_mpsc::TryRecvError::Empty) => break,
                    Err(std_mpsc::TryRecvError::Disconnected) => return Ok(()),
                }
            }
            self.read_changes(&ready)?;
        }
    }

    /// Reads the sockets that are ready, and looks for unreported changes if that is due.
    fn read_changes(&mut self, ready: &Ready) -> Result<(), Closed> {
        let turn = self.checked + 1..=self.checked + NETWORKS_PER_PERIOD;
        for (index, watch) in self.watches.iter_mut().enumerate() {
            watch.drain(&ready.sockets, &self.notifications)?;
            let is_due = ready.timer && (index == 0 || turn.contains(&index));
            if (is_due && !watch.is_intact()) || (ready.mounts && !watch.is_mounted()) {
                watch.notify(watch.changed(), &self.notifications)?;
            }
        }
        if ready.timer {
            let is_last = turn.end() + 1 >= self.watches.len();
            self.checked = if is_last { 0 } else { *turn.end() };
        }
        Ok(())
    }

    /// Waits for readable sockets or, after a loss, for the next attempt to notify.
    fn wait(&mut self) -> Ready {
        let mut fds = [
            PollFd::new(&self.timer, PollFlags::IN),
            PollFd::new(&*self.wake, PollFlags::IN),
            PollFd::new(&*self.epoll, PollFlags::IN),
            PollFd::new(&self.mounts, PollFlags::PRI),
        ];
        let polled = &mut fds[..4 - usize::from(self.has_read_mounts)];
        let needs_resync = self.watches.iter().any(|watch| watch.needs_resync);
        // After an error, everything is checked.
        let has_failed = poll(polled, needs_resync.then_some(&RETRY_INTERVAL)).is_err();
        let [timer, wake, sockets, mounts] = fds.map(|fd| has_failed || !fd.revents().is_empty());
        self.has_read_mounts = (self.has_read_mounts || mounts) && !timer;
        for (is_ready, counter) in [(timer, &self.timer), (wake, &self.wake)] {
            // An error means that there is nothing to read.
            is_ready.then(|| rustix::io::read(counter, &mut [0; 8]));
        }
        let mut events = Vec::new();
        if sockets {
            events.reserve(2 * self.watches.len());
            // After an error, the sockets are still ready at the next wait.
            let at_once = Some(&Timespec::default());
            epoll::wait(&*self.epoll, spare_capacity(&mut events), at_once).ok();
        }
        Ready {
            timer,
            mounts,
            sockets: events.iter().map(|event| event.data.u64()).collect(),
        }
    }
}

/// The reasons for which a wait has ended.
#[derive(Debug)]
struct Ready {
    timer: bool,
    mounts: bool,
    /// The tokens of the sockets that have messages.
    sockets: BTreeSet<u64>,
}

impl Watch {
    fn new(
        network: Option<NetworkId>,
        sockets: Sockets,
        links: Vec<Link>,
        unreported: Option<Unreported>,
    ) -> Self {
        let mut watch = Self {
            network,
            sockets,
            unreported,
            links: BTreeMap::new(),
            interfaces: BTreeMap::new(),
            bare: BareLinks::default(),
            has_changed_rules: false,
            needs_resync: false,
        };
        for link in links {
            // The notification is dropped, because this is the initial state and not a change.
            drop(watch.read_link(link));
        }
        watch
    }

    /// Returns true if nothing has changed that the kernel does not report.
    fn is_intact(&self) -> bool {
        match &self.unreported {
            Some(unreported) => self.is_mounted() && unreported.settings.seem_right(),
            None => {
                let names = self.links.values().map(|link| link.name.as_str());
                let mut uplinks = names.filter(|name| UplinkNumber::of_name(name).is_some());
                uplinks.all(are_host_settings_right)
            }
        }
    }

    fn is_mounted(&self) -> bool {
        let of_network = self.network.as_ref().zip(self.unreported.as_ref());
        of_network.is_none_or(|(network, unreported)| unreported.is_mounted(network))
    }

    /// Returns the notification of an unreported change.
    fn changed(&self) -> Notification {
        let network = self.network.clone();
        network.map_or(Notification::Uplink, Notification::Network)
    }

    /// Reads all messages of the `ready` sockets and sends notifications.
    fn drain(
        &mut self,
        ready: &BTreeSet<u64>,
        notifications: &Sender<Notification>,
    ) -> Result<(), Closed> {
        for (at, read) in [Self::read_change, Self::read_rules]
            .into_iter()
            .enumerate()
        {
            let socket = self.sockets.all().nth(at);
            let mut due = socket
                .filter(|it| ready.contains(&token(it)))
                .map(|it| it.as_raw_fd());
            while let Some(socket) = due {
                let mut found = Vec::new();
                match receive(&socket, |kind, it| found.extend(read(self, kind, it))) {
                    Ok(Received::Nothing | Received::All) => due = None,
                    Ok(Received::Some) => {}
                    Ok(Received::Lost) | Err(_) => self.needs_resync = true,
                }
                for notification in found {
                    self.notify(notification, notifications)?;
                }
            }
        }
        if self.needs_resync {
            self.needs_resync = false;
            self.bare = BareLinks::default();
            self.notify(self.changed(), notifications)?;
            if self.network.is_none() {
                self.notify(Notification::Underlay, notifications)?;
            }
        }
        Ok(())
    }

    fn notify(
        &mut self,
        notification: Notification,
        notifications: &Sender<Notification>,
    ) -> Result<(), Closed> {
        if self.needs_resync {
            // The pending dump covers this change.
            return Ok(());
        }
        match notifications.try_send(notification) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => self.needs_resync = true,
            Err(TrySendError::Closed(_)) => return Err(Closed),
        }
        Ok(())
    }

    /// Does the same as [`Watch::read`], but ignores the links of containers on the host.
    fn read_change(&mut self, kind: u16, payload: &[u8]) -> Option<Notification> {
        let is_bare = self.network.is_none() && self.bare.follow(kind, payload).is_some();
        self.read(kind, payload).filter(|_| !is_bare)
    }

    /// Parses one message about links, addresses, rows, routes or settings; returns `None` if it is irrelevant.
    fn read(&mut self, kind: u16, payload: &[u8]) -> Option<Notification> {
        match kind {
            RTM_NEWLINK => self.read_link(Link::parse(kind, payload)?),
            RTM_DELLINK => {
                let index = parse_u32(payload.get(4..)?)?;
                // Ignore the family `AF_BRIDGE`, whose message only means that a port has left its bridge.
                if payload.first() != Some(&0) {
                    return None;
                }
                if let Some(link) = self.links.remove(&index) {
                    return Some(self.link_changed(&link));
                }
                let (bridge, _) = self.interfaces.remove(&index)?;
                let network = self.network.clone().filter(|_| bridge != 0);
                network.map(Notification::Interfaces)
            }
            RTM_NEWADDR | RTM_DELADDR => self.read_address(payload, kind == RTM_NEWADDR),
            RTM_NEWNEIGH | RTM_DELNEIGH => self.read_row(kind, payload),
            // A prefix length (second byte) of 0 is a default route. Only the uplink has a default route.
            RTM_DELROUTE => (payload.get(1) == Some(&0)).then_some(Notification::Uplink),
            RTM_NEWNETCONF => self.read_settings(payload),
            _ => None,
        }
    }

    fn read_link(&mut self, link: Link) -> Option<Notification> {
        if self.is_relevant(&link) {
            let is_known = self.links.get(&link.index) == Some(&link);
            let notification = (!is_known).then(|| self.link_changed(&link));
            self.links.insert(link.index, link);
            return notification;
        }
        let state = (link.master, link.is_up);
        let before = self.interfaces.insert(link.index, state);
        let is_changed = before.unwrap_or_default() != state;
        let network = self.network.clone().filter(|_| is_changed);
        network.map(Notification::Interfaces)
    }

    /// Returns true if the link is on the host, leads to it, is the loopback device, or is or was one of our devices.
    fn is_relevant(&self, link: &Link) -> bool {
        let Some(network) = &self.network else {
            return true;
        };
        let is_device = link.vni(network).or_else(|| link.bridge_vni(network));
        is_device.is_some()
            || [NAMESPACE_END, LOOPBACK].contains(&link.name.as_str())
            || self.links.contains_key(&link.index)
    }

    fn link_changed(&self, link: &Link) -> Notification {
        match &self.network {
            Some(_) if link.name == NAMESPACE_END => Notification::Uplink,
            Some(network) => Notification::Network(network.clone()),
            None if UplinkNumber::of_name(&link.name).is_some() => Notification::Uplink,
            None => Notification::Underlay,
        }
    }

    fn read_address(&self, payload: &[u8], is_present: bool) -> Option<Notification> {
        let (index, net) = parse_address(payload)?;
        let link = self.links.get(&index)?;
        let bridge = self.network.clone();
        let bridge = bridge.and_then(|network| Some((link.bridge_vni(&network)?, network)));
        let Some((vni, network)) = bridge else {
            return Some(self.link_changed(link));
        };
        match (link.is_link_local_address(net.addr()), is_present) {
            (true, true) => None,
            (true, false) => Some(Notification::Network(network)),
            (false, _) => Some(Notification::Address {
                network,
                vni,
                net,
                is_present,
            }),
        }
    }

    /// Parses a message about settings. Forwarding must be on in the namespaces of networks, and on the host if ports
    /// are published.
    fn read_settings(&self, payload: &[u8]) -> Option<Notification> {
        let number = |wanted| parse_u32(find_attribute(payload.get(4..)?, wanted)?);
        let index = number(NETCONFA_IFINDEX)?;
        let is_of_bridge = self.network.is_some() && self.links.contains_key(&index);
        let is_off = number(NETCONFA_FORWARDING) == Some(0);
        (is_off && (index == ALL_LINKS || is_of_bridge)).then(|| self.changed())
    }

    /// Parses one message about rules.
    fn read_rules(&mut self, kind: u16, payload: &[u8]) -> Option<Notification> {
        let generation = match generation::Message::parse(kind, payload)? {
            generation::Message::OurTable => {
                self.has_changed_rules = true;
                return None;
            }
            generation::Message::TunnelFilter => return None,
            generation::Message::Generation(generation) => generation,
        };
        std::mem::take(&mut self.has_changed_rules).then(|| Notification::Rules {
            network: self.network.clone(),
            generation,
        })
    }

    fn read_row(&self, kind: u16, payload: &[u8]) -> Option<Notification> {
        let network = self.network.clone()?;
        let (index, row) = Row::parse(payload)?;
        let vni = self.links.get(&index)?.vni(&network)?;
        let is_there = kind == RTM_NEWNEIGH;
        match row {
            Row::Fdb(mac, row) => Some(Notification::Fdb {
                network,
                vni,
                mac,
                row: is_there.then_some(row),
            }),
            Row::Neighbour(ip, row) => Some(Notification::Neighbour {
                network,
                vni,
                ip,
                row: is_there.then_some(row),
            }),
            Row::Learned(mac) => is_there.then_some(Notification::Learned { network, vni, mac }),
        }
    }
}
