//! Findings about the address of this host.

use std::net::IpAddr;

use libnetwork::fault::Coded;
use libnetwork::hosts::membership::address::{AddressState, Trouble};
use overlay_sync::probe::report::TunnelState;

use crate::findings::codes;
use crate::findings::facts::{AddressFacts, Facts, is_silent};
use crate::findings::tracker::Cause;

/// Time that a slow host gets to select another address by itself, before a finding suggests a remedy.
const CHOICE_SECONDS: u64 = 20;

/// Effect of the address problems on the ability of members to reach this host.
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
    let cause = match &state.trouble {
        Some(Trouble::Lost(lost)) => {
            lost_address(ip, lost.interface.as_deref().unwrap_or_default(), state)
        }
        Some(Trouble::NeedsRestart(new)) => codes::address_changed(ip, new),
        Some(Trouble::NotStored(error)) => super::machine::not_stored(error, facts),
        Some(Trouble::Replaced(new)) => {
            let wanted = new.wanted.as_ref().map(ToString::to_string);
            let cause = codes::address_replaced(wanted.unwrap_or_default(), ip);
            causes.push(Cause::new("host", cause));
            return Reach::Possible;
        }
        None if state.is_inner => return Reach::Possible,
        None => match not_reached(facts) {
            Some(cause) if facts.address.is_choosing => {
                causes.push(Cause::new("address", cause).after(CHOICE_SECONDS));
                return Reach::CutOff;
            }
            Some(cause) => cause,
            None => {
                causes.extend(closed_nat(facts));
                return Reach::Possible;
            }
        },
    };
    causes.push(Cause::new("address", cause));
    Reach::CutOff
}

/// Returns a note while the finding is delayed because this host may still select another address.
pub(super) fn note(facts: &Facts) -> Option<Coded> {
    let is_waiting = facts.address.is_choosing && not_reached(facts).is_some();
    is_waiting.then(|| codes::address_untested(facts.address.advertised.ip()))
}

fn lost_address(ip: IpAddr, interface: &str, state: &AddressState) -> Coded {
    let host = &state.host;
    let to_member = host.routes.first().and_then(|(_, from)| host.find(*from));
    match to_member.or_else(|| host.addresses.iter().find(|it| !it.is_for_guests())) {
        Some(other) => codes::address_lost_with_other(ip, interface, other, other.net.addr()),
        None => codes::address_lost(ip, interface),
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

/// Returns the cause if this host reaches members, but they do not reach its advertised address.
fn not_reached(facts: &Facts) -> Option<Coded> {
    let address = &facts.address;
    let seen = address.seen_at.filter(|_| !address.was_reached)?;
    let ip = address.advertised.ip();
    let ports = ports(facts);
    match (translated(address).is_some(), seen == ip) {
        (true, false) => Some(codes::behind_nat(seen, ip, ports)),
        (true, true) => Some(codes::nat_closed(ip, ports)),
        (false, false) => Some(codes::address_not_reached(seen, ip)),
        (false, true) => None,
    }
}

/// Returns the cause if a NAT now maps this host to another address than the advertised one. Datagrams to the
/// advertised address then no longer arrive.
pub(super) fn translated_anew(facts: &Facts) -> Option<Cause> {
    let address = &facts.address;
    let ip = facts.address.advertised.ip();
    let seen = translated(address).filter(|it| *it != ip && !address.state.is_inner)?;
    Some(Cause::new("address", codes::behind_nat(seen, ip, ports(facts))).after(CHOICE_SECONDS))
}

/// Finds a NAT that blocks all tunnels. Gossip still passes the NAT, because this host initiates the gossip.
fn closed_nat(facts: &Facts) -> Option<Cause> {
    let seen = translated(&facts.address)?;
    let path = facts.data_path.as_ref()?;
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
    let is_closed = tunnels.all(|it| it.state == TunnelState::Unreachable);
    is_closed.then(|| Cause::new("nat", codes::nat_closed_for_tunnels(seen, ports(facts))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_that_chooses_its_address_has_time_for_that() {
        let mut facts = crate::findings::tests::facts();
        let seen = IpAddr::from([192, 0, 2, 9]);
        facts.address.seen_at = Some(seen);
        facts.address.was_reached = false;
        let cause = Cause::new(
            "address",
            codes::address_not_reached(seen, facts.address.advertised.ip()),
        );
        for (is_choosing, seconds) in [(false, 4), (true, 20)] {
            let mut found = Vec::new();
            facts.address.is_choosing = is_choosing;
            assert_eq!(causes(&facts, &mut found), Reach::CutOff);
            assert_eq!(found, [cause.clone().after(seconds)]);
            assert_eq!(note(&facts).is_some(), is_choosing);
        }
    }
}
