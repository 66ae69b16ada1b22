//! The address at which the other hosts reach this one.
//!
//! The address is constant during one run of the agent. When the host needs another address, the agent restarts. The
//! node then signs the new address, the data path creates its tunnels again, and [`OwnAddress::move_records`] updates
//! the records of the containers.
//!
//! Tests: `hosts/lease.bats`.

mod choice;
mod handle;
mod name;
mod stored;

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use networkdb::internal::{Node, NodeConfig};
use networkdb::{BoxError, Raw, WriteError};
use overlay_sync::model::isolation::Access;
use overlay_sync::model::record::PeerRecord;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

pub use self::choice::{Address, Choice, HostView, Local, Wanted, is_domain};
pub use self::handle::AddressHandle;
pub(super) use self::handle::Move;
pub use self::name::Named;
pub use self::stored::{AddressFile, Inner, Stored};
use super::Membership;
use crate::model::tables::peer_table;

/// Pause after a change of the addresses, so that their routes can follow. It is also the interval between two checks
/// while the address is lost, because changes of routes cause no notification.
const SETTLE: Duration = Duration::from_millis(200);

/// Time after which a lost address is unlikely to return.
const OVERDUE: Duration = Duration::from_secs(3);

/// Interval between two checks while the address has been lost for longer than [`OVERDUE`].
const LOST_PERIOD: Duration = Duration::from_secs(1);
/// Interval between two checks while the address is valid and nothing changes.
const PERIOD: Duration = Duration::from_secs(60);

/// The network interfaces of a host.
#[async_trait]
pub trait Interfaces: fmt::Debug + Send + Sync {
    /// Reads the addresses, and the routes to some members.
    fn read(&self, members: &[IpAddr]) -> Result<HostView, BoxError>;

    /// Returns the addresses of a name. Blocks.
    fn look_up(&self, name: &str) -> Vec<IpAddr>;

    /// Waits until the addresses may have changed.
    async fn changed(&self);
}

/// The machine that an agent runs on.
#[derive(Clone, Debug)]
pub struct Machine {
    pub interfaces: Arc<dyn Interfaces>,
    /// The file that stores the address. `None` without a state directory.
    pub file: Option<Arc<dyn AddressFile>>,
    /// An agent has run with the state directory before.
    pub has_run: bool,
}

/// Why a host has no address, or cannot use it.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// No address fits the settings.
    #[error("--advertise-addr: {0}")]
    NoneFits(String),
    /// The interfaces cannot be read.
    #[error(transparent)]
    Unreadable(#[from] BoxError),
    /// A record cannot be written. Other records may already have been written.
    #[error("cannot give a container the new address of this host")]
    Record(#[from] WriteError),
}

/// Why an agent must start again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Restart {
    /// The host has another address.
    Moved,
    /// The host is a clone: another process has the same node key, and uses this inner address.
    Copy(SocketAddr),
}

/// Result of a comparison of the address with the host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum AddressCheck {
    Valid,
    Lost,
    Changed,
}

/// Settings that select the address.
#[derive(Clone, Debug)]
pub struct AddressSettings {
    pub wanted: Option<Wanted>,
    /// `--bind-addr`, if it was given.
    pub bind: Option<IpAddr>,
}

/// The address of this run.
#[derive(Debug)]
pub struct OwnAddress {
    settings: AddressSettings,
    machine: Machine,
    stored: Stored,
    /// The selected address. `None` in two cases: the node listens on only one address and advertises that same
    /// address, or the node has an inner address.
    address: Option<Address>,
    inner: Option<Inner>,
    named: Option<Named>,
    is_upgraded: bool,
    state: watch::Sender<AddressState>,
    /// Carries the membership task's requests for another address.
    moves: mpsc::Sender<Move>,
    /// The error with which storing the last requested address failed.
    refusal: Option<String>,
    /// The receiver for `moves`, until [`Self::outdated`] takes it.
    requested: Option<mpsc::Receiver<Move>>,
}

/// State of the address, for findings.
#[derive(Clone, Debug, Default)]
pub struct AddressState {
    pub trouble: Option<Trouble>,
    /// The addresses of the host when they last changed.
    pub host: HostView,
    /// The address exists only inside the tunnels.
    pub is_inner: bool,
}

/// Why the address of this run is not right.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Trouble {
    /// The host has lost this address, and no other address can replace it.
    Lost(Address),
    /// The host has lost the configured address, and uses this address instead.
    Replaced(Address),
    /// The host needs this new address, but the agent cannot restart: it has no state directory, so it would lose its
    /// entries.
    NeedsRestart(IpAddr),
    /// The host needs another address, but storing it failed with this error.
    NotStored(String),
}

impl OwnAddress {
    /// Selects the address, and completes the settings of the node with it.
    pub fn select(
        mut settings: AddressSettings,
        machine: Machine,
        node: &mut NodeConfig,
    ) -> Result<Self, AddressError> {
        let stored = machine
            .file
            .as_ref()
            .map(|it| it.read())
            .unwrap_or_default();
        let has_run = machine.has_run;
        let named = named(&settings, &machine, &stored)?;
        if let Some(named) = &named {
            settings.wanted = named.wanted();
        }
        let (moves, requested) = mpsc::channel(1);
        let mut own = Self {
            inner: stored
                .inner
                .clone()
                .filter(|it| it.wanted == settings.wanted),
            is_upgraded: stored
                .is_upgraded
                .unwrap_or(has_run || machine.file.is_none()),
            named,
            moves,
            refusal: None,
            requested: Some(requested),
            settings,
            machine,
            stored,
            address: None,
            state: watch::Sender::default(),
        };
        own.publish(None, own.view([])?);
        if let Some(inner) = &own.inner {
            use_inner(inner, node);
            return Ok(own);
        }
        if own.settings.wanted.is_none() && !node.bind.ip().is_unspecified() {
            return Ok(own);
        }
        // If a member has lost its address file, select the address that has a route to the seeds. Otherwise the member
        // would take the address of the interface with the default route, which may not be the one that it used before.
        let is_lost = own.stored.address.is_none() && has_run;
        let seeds = node.join.iter().filter(|_| is_lost);
        let seeds = seeds.filter_map(|it| Some(it.parse::<SocketAddr>().ok()?.ip()));
        let host = own.view(seeds)?;
        let wanted = own.settings.wanted.as_ref();
        let choice = host.choose(wanted, own.stored.address.as_ref(), false);
        let (Choice::Usable(address) | Choice::Lost(address)) =
            choice.ok_or_else(|| no_address(&host, wanted))?;
        if address.ip.is_ipv6() && own.settings.bind.is_none() && node.bind.ip().is_unspecified() {
            node.bind.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        node.advertise = Some(address.ip);
        own.address = Some(address);
        Ok(own)
    }

    /// Returns true if `ip` is a NAT address of this host. An address that an interface has lost does not count as a
    /// NAT address, because it may return.
    pub fn is_translated(&self, ip: IpAddr) -> Result<bool, AddressError> {
        Ok(match self.address.as_ref().filter(|own| own.ip == ip) {
            Some(own) => own.interface.is_none(),
            None => self.machine.interfaces.read(&[])?.find(ip).is_none(),
        })
    }

    /// Returns the port on which WireGuard listens. `usual` is the configured port.
    ///
    /// A host with an inner address uses another port, because it may share a NAT router with a host to which the
    /// router forwards the usual port. A router keeps the source port of outgoing packets if it can. If this host sent
    /// from the usual port, the router would deliver the packets for that other host to this host.
    #[must_use]
    pub fn wireguard_port(&self, usual: u16) -> u16 {
        const DISTANCE: u16 = 10_000;
        match self.inner.as_ref().is_some_and(|it| it.has_own_port) {
            true => usual
                .checked_add(DISTANCE)
                .unwrap_or_else(|| usual - DISTANCE),
            false => usual,
        }
    }

    /// Returns the handle for the membership task. `relay` is the value of `--relay`, and `seeds` is the value of
    /// `--join`.
    pub fn handle(&self, relay: Option<bool>, seeds: Vec<String>) -> AddressHandle {
        let is_fixed =
            self.settings.bind.is_some() || matches!(self.settings.wanted, Some(Wanted::Ip(_)));
        AddressHandle {
            inner: self.inner.as_ref().map(|it| it.number),
            may_move: self.machine.file.is_some() && !is_fixed,
            is_new: !self.machine.has_run,
            is_upgraded: self.is_upgraded,
            relay,
            seeds,
            contacts: self.stored.contacts.clone(),
            name: self.named.as_ref().map(|it| it.name.clone()),
            state: self.state(),
            moves: self.moves.clone(),
        }
    }

    /// Returns true if an agent with a data path has used the state directory before. Call it before [`Self::move_records`].
    pub fn has_earlier_run(&self) -> bool {
        self.stored.tunnel.is_some()
    }

    /// Returns the state of the address, now and after each change.
    pub fn state(&self) -> watch::Receiver<AddressState> {
        self.state.subscribe()
    }

    /// Gives the records of this host's containers the tunnel address of this run, and stores the addresses.
    pub async fn move_records(
        &mut self,
        db: &Node,
        tunnel: Option<IpAddr>,
    ) -> Result<(), AddressError> {
        if let (Some(old), Some(new)) = (self.stored.tunnel, tunnel)
            && old != new
        {
            for network in db.networks() {
                let peers = db.typed_table::<Raw>(&network, &peer_table());
                let own: Vec<_> = peers.iter().filter(|it| it.owner == *db.id()).collect();
                for entry in own {
                    let record = PeerRecord::decode(&entry.value).ok();
                    if let Some(record) = record.filter(|it| it.vtep == old) {
                        let moved = PeerRecord {
                            vtep: new,
                            ..record
                        };
                        let value = moved.encode_with(Access::of_record(&entry.value).as_ref());
                        peers.put(entry.key.as_str(), &value).await?;
                    }
                }
            }
        }
        self.store(Stored {
            address: self
                .inner
                .as_ref()
                .map_or(&self.address, |_| &self.stored.address)
                .clone(),
            tunnel: tunnel.or(self.stored.tunnel),
            inner: self.inner.clone(),
            is_upgraded: Some(self.is_upgraded),
            named: self.named.clone(),
            contacts: self.stored.contacts.clone(),
        });
        Ok(())
    }

    /// Watches the host. Returns when the agent must start again.
    pub async fn outdated(mut self, membership: &Membership) -> Restart {
        let mut requested = self.requested.take().expect("only this method takes it");
        let mut lost_for = Duration::ZERO;
        loop {
            let checked = self.check(membership, lost_for >= OVERDUE).await;
            let checked =
                checked.inspect_err(|error| warn!(%error, "cannot check the address of this host"));
            let is_lost = match checked {
                Ok(AddressCheck::Changed) => return Restart::Moved,
                Ok(AddressCheck::Valid) => false,
                Ok(AddressCheck::Lost) | Err(_) => true,
            };
            lost_for = if is_lost {
                lost_for + SETTLE
            } else {
                Duration::ZERO
            };
            if !is_lost || lost_for > OVERDUE {
                let period = if is_lost { LOST_PERIOD } else { PERIOD };
                let asked = tokio::select! {
                    biased;
                    asked = requested.recv() => asked,
                    _ = timeout(period, self.machine.interfaces.changed()) => None,
                    () = self.await_translation(membership) => None,
                };
                let stored = match asked {
                    Some(Move::To(inner)) => Some(self.store_inner(inner)),
                    Some(Move::Translated(ip)) => self.store_translated(ip),
                    Some(Move::Copy(addr)) => return Restart::Copy(addr),
                    None => None,
                };
                self.refusal = match stored {
                    Some(Ok(())) => return Restart::Moved,
                    Some(Err(error)) => Some(error.to_string()),
                    None => None,
                };
            }
            sleep(SETTLE).await;
        }
    }

    /// Compares the address with the host.
    async fn check(
        &mut self,
        membership: &Membership,
        is_overdue: bool,
    ) -> Result<AddressCheck, AddressError> {
        let map = membership.map();
        let others = map.others().filter(|it| !it.has_left());
        let host = self.view(others.filter_map(|it| Some(it.address()?.ip())))?;
        let wanted = self.settings.wanted.as_ref();
        let last = self.address.as_ref();
        let choice = match self.new_translation(membership, &host).await {
            Some(address) => Some(Choice::Usable(address)),
            None => last.and_then(|_| host.choose(wanted, last, is_overdue)),
        };
        let trouble = match choice.zip(self.address.clone()) {
            None => None,
            Some((Choice::Lost(lost), _)) => Some(Trouble::Lost(lost)),
            Some((Choice::Usable(new), old)) if new.ip != old.ip && self.machine.file.is_none() => {
                Some(Trouble::NeedsRestart(new.ip))
            }
            Some((Choice::Usable(mut new), old)) => {
                let is_moved =
                    new.ip != old.ip || new.interface.is_some() != old.interface.is_some();
                // An interface loses its default route together with its address, and the route can return later than
                // the address. So remember that the interface had the default route.
                new.has_default_route |= old.has_default_route && new.interface == old.interface;
                let address = Some(new.clone());
                let is_replaced =
                    matches!(wanted, Some(Wanted::Ip(ip)) if *ip != new.ip) && self.named.is_none();
                self.store(Stored {
                    address,
                    ..self.stored.clone()
                });
                if !is_moved || self.machine.file.is_none() {
                    self.address = Some(new.clone());
                    is_replaced.then_some(Trouble::Replaced(new))
                } else if self.starts_with(new.ip)? {
                    info!(old = %old.ip, new = %new.ip, "the address of this host has changed; starting again");
                    return Ok(AddressCheck::Changed);
                } else {
                    Some(Trouble::Lost(old))
                }
            }
        };
        let is_lost = matches!(trouble, Some(Trouble::Lost(_)));
        let refusal = self.refusal.clone().map(Trouble::NotStored);
        self.publish(refusal.or(trouble), host);
        Ok(if is_lost {
            AddressCheck::Lost
        } else {
            AddressCheck::Valid
        })
    }

    fn publish(&self, trouble: Option<Trouble>, host: HostView) {
        let is_inner = self.inner.is_some();
        self.state.send_replace(AddressState {
            trouble,
            host,
            is_inner,
        });
    }

    /// Returns the new public address of a host behind a NAT. The address counts as new if members see this host's
    /// packets come from it, and no longer reach this host at its present address.
    async fn new_translation(&self, membership: &Membership, host: &HostView) -> Option<Address> {
        let own = self.address.as_ref().filter(|it| it.interface.is_none())?;
        let is_new = |ip: &IpAddr| *ip != own.ip && !ip.is_loopback() && host.find(*ip).is_none();
        let db = &membership.0.node;
        let ip = db.seen_at().filter(is_new)?;
        let has_waited = db.status().await.ok()?.uptime >= OVERDUE;
        (has_waited && membership.map().is_alone()).then(|| Address { ip, ..own.clone() })
    }

    /// Waits until a NAT gives this host another address.
    async fn await_translation(&self, membership: &Membership) {
        if self
            .address
            .as_ref()
            .is_none_or(|it| it.interface.is_some())
        {
            return std::future::pending().await;
        }
        let host = self.state.borrow().host.clone();
        loop {
            sleep(SETTLE).await;
            if self.new_translation(membership, &host).await.is_some() {
                return;
            }
        }
    }

    /// Stores the inner address for the next run.
    fn store_inner(&mut self, mut inner: Inner) -> Result<(), BoxError> {
        inner.wanted.clone_from(&self.settings.wanted);
        inner
            .members
            .extend(self.inner.iter().flat_map(|it| &it.members));
        info!(address = %inner.ip(), "this host needs an address inside the tunnels; starting again");
        self.write(Stored {
            inner: Some(inner),
            ..self.stored.clone()
        })
    }

    /// Stores the new address of the NAT router for the next run. Returns `None` if this host has no selected address
    /// to replace.
    fn store_translated(&mut self, ip: IpAddr) -> Option<Result<(), BoxError>> {
        let address = Some(Address {
            ip,
            ..self.address.clone()?
        });
        info!(address = %ip, "the router of this host has another address; starting again");
        Some(self.write(Stored {
            address,
            ..self.stored.clone()
        }))
    }

    /// Returns true if the next run would select `ip`. That can be false if a full disk has kept the address from being
    /// stored.
    fn starts_with(&self, ip: IpAddr) -> Result<bool, AddressError> {
        let wanted = self.settings.wanted.as_ref();
        let last = self.stored.address.as_ref();
        let choice = self.view([])?.choose(wanted, last, false);
        Ok(matches!(choice, Some(Choice::Usable(address)) if address.ip == ip))
    }

    /// Returns the file with the stored address.
    pub fn file(&self) -> Option<Arc<dyn AddressFile>> {
        self.machine.file.clone()
    }

    /// Reads the addresses and routes of the host. Leaves out the addresses that the node cannot listen on.
    fn view(&self, members: impl IntoIterator<Item = IpAddr>) -> Result<HostView, AddressError> {
        let mut host = self.machine.interfaces.read(&Vec::from_iter(members))?;
        let is_pinned = matches!(self.settings.wanted, Some(Wanted::Ip(_)));
        if let Some(bind) = self.settings.bind.filter(|_| !is_pinned) {
            host.addresses
                .retain(|it| it.net.addr().is_ipv4() == bind.is_ipv4());
        }
        Ok(host)
    }

    fn store(&mut self, stored: Stored) {
        if self.machine.file.is_some()
            && let Err(error) = self.write(stored)
        {
            warn!(%error, "cannot store the address of this host");
        }
    }

    fn write(&mut self, stored: Stored) -> Result<(), BoxError> {
        if stored != self.stored {
            let file = self.machine.file.as_ref();
            file.ok_or("it has no state directory")?.write(&stored)?;
            self.stored = stored;
        }
        Ok(())
    }
}

/// Returns the DNS name in the settings with its address. A name without a dot is not looked up, because it may be an
/// interface that appears later.
fn named(
    settings: &AddressSettings,
    machine: &Machine,
    stored: &Stored,
) -> Result<Option<Named>, AddressError> {
    let host = machine.interfaces.read(&[])?;
    let Some(name) = Named::in_setting(settings.wanted.as_ref(), &host, stored) else {
        return Ok(None);
    };
    let known = stored.named.clone().filter(|it| it.name == name);
    Ok(known.or_else(|| {
        let found = is_domain(name).then(|| machine.interfaces.look_up(name))?;
        Named::resolve(name, &found, &host, stored.tunnel)
    }))
}

/// Configures a node for an inner address. Inside the tunnels, the node has only the IP version of that address.
fn use_inner(inner: &Inner, node: &mut NodeConfig) {
    node.advertise = Some(inner.ip());
    if inner.is_v6 {
        node.bind.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    node.join.retain(|it| {
        !it.parse::<SocketAddr>()
            .is_ok_and(|it| it.is_ipv6() != inner.is_v6)
    });
    if node.join.is_empty() {
        node.join = inner.members.iter().map(ToString::to_string).collect();
    }
}

/// Returns the error for a host without a suitable address.
pub fn no_address(host: &HostView, wanted: Option<&Wanted>) -> AddressError {
    let has = match host.list(|_| true) {
        list if list.is_empty() => "it has no address that other hosts could reach".to_owned(),
        list => format!("it has {list}"),
    };
    AddressError::NoneFits(match wanted {
        Some(Wanted::Name(name)) => {
            format!(
                "this host has no interface {name:?} with an address; {has}. DNS has no address for that name either"
            )
        }
        Some(wanted) => format!("this host has no address in {wanted}; {has}"),
        None => format!("cannot select an address of this host; {has}"),
    })
}
