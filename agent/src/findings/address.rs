//! Findings about the address of this host.

use std::net::IpAddr;
use std::net::SocketAddr;

use agent::api::Kind;
use overlay_sync::probe::report::TunnelState;

use super::facts::{Facts, is_silent};
use super::tracker::Cause;
use crate::address::{AddressState, Trouble};
use crate::names::shown;

/// Seconds after which a lost address is a finding. A new lease takes less.
const LOST_SECONDS: u64 = 4;

/// Seconds after which a member that answers calls must also answer probes.
const REACHED_SECONDS: u64 = 4;

/// Facts about the address of this host.
#[derive(Clone, Debug)]
pub(super) struct AddressFacts {
    pub(super) advertised: SocketAddr,
    /// Source address with which datagrams of this host have arrived at a member.
    pub(super) seen_at: Option<IpAddr>,
    /// A member has answered a probe during this run. It does so only after it has reached the advertised address.
    pub(super) was_reached: bool,
    pub(super) state: AddressState,
}

/// Effect of the causes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Reach {
    Possible,
    /// No member can reach this host.
    CutOff,
}

/// Finds causes in the address of this host.
pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) -> Reach {
    let AddressFacts {
        advertised, state, ..
    } = &facts.address;
    let ip = advertised.ip();
    let (text, remedy, seconds) = match &state.trouble {
        Some(Trouble::Lost(lost)) => {
            let interface = shown(lost.interface.as_deref().unwrap_or_default());
            let text = format!("this host no longer has its address {ip} on {interface}");
            (text, other_address(state), LOST_SECONDS)
        }
        Some(Trouble::NeedsRestart(new)) => (
            format!(
                "the address of this host has changed from {ip} to {new}, and an agent without --state-dir does not follow"
            ),
            "start the agent again".to_owned(),
            0,
        ),
        Some(Trouble::Replaced(new)) => {
            let wanted = new
                .wanted
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default();
            let text = format!(
                "this host no longer has {wanted}, the address of its settings, and uses {ip}"
            );
            let remedy = format!("run: networkdb up --advertise-addr {ip}");
            causes.push(Cause::new(Kind::Address, "host", text, remedy));
            return Reach::Possible;
        }
        None => match not_reached(facts) {
            Some((text, remedy)) => (text, remedy, REACHED_SECONDS),
            None => {
                causes.extend(closed_nat(facts));
                return Reach::Possible;
            }
        },
    };
    causes.push(Cause::new(Kind::Alone, "address", text, remedy).after(seconds));
    Reach::CutOff
}

/// Returns the remedy for a lost address.
fn other_address(state: &AddressState) -> String {
    let host = &state.host;
    let to_member = host.routes.first().and_then(|(_, from)| host.find(*from));
    match to_member.or_else(|| host.addresses.iter().find(|it| !it.is_for_guests())) {
        Some(other) => format!(
            "restore it, or if the other hosts may reach this one at {other}, run: networkdb up --advertise-addr {}",
            other.net.addr()
        ),
        None => "restore it; the agent then continues".to_owned(),
    }
}

/// Returns the address that a NAT gives this host.
fn translated(address: &AddressFacts) -> Option<IpAddr> {
    let host = &address.state.host;
    let is_foreign = |ip: &IpAddr| !ip.is_loopback() && host.find(*ip).is_none();
    address
        .seen_at
        .filter(|ip| !host.addresses.is_empty() && is_foreign(ip))
}

/// Returns the ports that a NAT must forward.
fn ports(facts: &Facts) -> String {
    let gossip = format!("UDP and TCP port {}", facts.address.advertised.port());
    match &facts.data_path {
        Some(path) => format!("{gossip} and UDP port {}", path.port),
        None => gossip,
    }
}

/// Returns text and remedy if this host reaches members, but they do not reach its advertised address.
fn not_reached(facts: &Facts) -> Option<(String, String)> {
    let address = &facts.address;
    let seen = address.seen_at.filter(|_| !address.was_reached)?;
    let (ip, ports) = (address.advertised.ip(), ports(facts));
    let advertise = format!("run: networkdb up --advertise-addr {seen}");
    match (translated(address).is_some(), seen == ip) {
        (true, false) => Some((
            format!(
                "this host is behind a NAT: members see it at {seen}, and do not reach it at {ip}. It cannot be a member behind a NAT that forwards no ports"
            ),
            format!(
                "forward {ports} of {seen} to this host, unless the NAT is 1:1, then {advertise}"
            ),
        )),
        (true, true) => Some((
            format!(
                "this host is behind a NAT that forwards no ports: members do not reach it at {ip}"
            ),
            format!("forward {ports} of {ip} to this host"),
        )),
        (false, false) => Some((
            format!(
                "members see this host at {seen}, and do not reach it at its advertised address {ip}"
            ),
            advertise,
        )),
        (false, true) => None,
    }
}

/// Finds a NAT that passes gossip, which this host begins, but no tunnel.
fn closed_nat(facts: &Facts) -> Option<Cause> {
    let (seen, path) = (translated(&facts.address)?, facts.data_path.as_ref()?);
    let is_up = |host: &str| {
        let mut up = facts.others().filter(|it| !is_silent(it));
        up.any(|it| it.addr.is_some_and(|addr| addr.ip().to_string() == host))
    };
    let tunnels = path
        .networks
        .iter()
        .flat_map(|it| it.tunnels.iter().flatten());
    let mut tunnels = tunnels.filter(|it| is_up(&it.host)).peekable();
    tunnels.peek()?;
    let text = format!(
        "this host is behind a NAT at {seen}, and none of its tunnels works, as with a NAT that forwards no ports"
    );
    let remedy = format!("forward {} of {seen} to this host", ports(facts));
    let is_closed = tunnels.all(|it| it.state == TunnelState::Unreachable);
    is_closed.then(|| Cause::new(Kind::Port, "nat", text, remedy).after(REACHED_SECONDS))
}
