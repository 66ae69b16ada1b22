//! The part of `networkdb up` that selects the address of this host, and stores the contacts: the addresses at which
//! the host looks for members.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail};
use base::secret::has_secret;
use daemon::settings::address::{read_host, read_stored};
use diagnostic::api::{Node, StateName};
use libnetwork::hosts::membership::address::{
    Address, Choice, HostView, Local, Named, Stored, Wanted, no_address,
};
use overlay_sync::relay::is_inner;

use super::home::{Config, Home};
use super::prepared;
use super::token::JoinToken;
use crate::commands::args::UpArgs;

/// The address that a command has selected.
#[derive(Debug)]
pub(super) struct Selected {
    address: Address,
    named: Option<Named>,
}

/// Adds the selected address and new contacts to `stored`.
pub(super) fn updated(
    mut stored: Stored,
    selected: Option<&Selected>,
    contacts: &[String],
) -> Stored {
    if let Some(selected) = selected {
        stored.address = Some(selected.address.clone());
        stored.named = selected.named.clone();
    }
    stored.add_contacts(contacts.iter().cloned());
    stored
}

/// Returns the new contacts to store, which are addresses and names that the host would otherwise not know. They are
/// the members in the token, and the entries of the setting `join` that the old config file `before` has and the new
/// `config` lacks.
pub(super) async fn new_contacts(
    home: &Home,
    token: Option<&JoinToken>,
    before: Option<&Config>,
    config: &Config,
) -> Vec<String> {
    let seeds = |config: &Config| -> Vec<String> {
        let all = config.get("join").and_then(|it| it.as_array());
        all.into_iter()
            .flatten()
            .filter_map(|it| Some(it.as_str()?.to_owned()))
            .collect()
    };
    let (own, others) = super::members(home).await.unwrap_or_default();
    let live = others.into_iter().filter(|it| it.state == StateName::Alive);
    let live: Vec<String> = live.filter_map(|it| it.addr).collect();
    let known = [seeds(config), vec![own]].concat();
    let of_token = token
        .into_iter()
        .flat_map(|it| it.members.iter().chain(&it.further))
        .filter(|it| !live.contains(it))
        .cloned();
    // Keep an old `join` address even if the member at that address counts as alive. That member may have just moved to
    // another address, and this host would not know yet.
    of_token
        .chain(before.into_iter().flat_map(seeds))
        .filter(|it| !known.contains(it) && !has_secret(it))
        .collect()
}

/// Returns the DNS name in the address setting, with its address. The stored address is reused unless the name was
/// given on the command line (`is_given`).
async fn named(
    wanted: Option<&Wanted>,
    is_given: bool,
    host: &HostView,
    stored: &Stored,
    member: Option<IpAddr>,
) -> Option<Named> {
    let name = Named::in_setting(wanted, host, stored)?;
    let known = stored.named.clone().filter(|it| it.name == name);
    if known.is_some() && !is_given {
        return known;
    }
    Named::resolve(name, &prepared::look_up(name).await, host, member).or(known)
}

/// Selects the address of this host. Returns `None` if the agent keeps the one that it has.
pub(super) async fn select(
    home: &Home,
    args: &UpArgs,
    token: Option<&JoinToken>,
    future: &[IpAddr],
    is_new: bool,
) -> Result<Option<Selected>> {
    let settings = home.settings();
    let stored = read_stored(home.dir());
    let is_set_up = !is_new || stored.address.is_some();
    if args.flags.advertise_addr.is_none()
        && (settings.bind_addr.is_some() || (is_set_up && token.is_none()))
    {
        return Ok(None);
    }
    let wanted = args
        .flags
        .advertise_addr
        .clone()
        .or(settings.advertise_addr);
    let members: Vec<IpAddr> = match token {
        Some(token) => token.addrs().map(|addr| addr.ip()).collect(),
        None => [future, &other_members(home).await].concat(),
    };
    let mut host = read_host(members.iter().copied())?;
    let named = named(
        wanted.as_ref(),
        args.flags.advertise_addr.is_some(),
        &host,
        &stored,
        members.first().copied(),
    )
    .await;
    let wanted = named.as_ref().map_or(wanted, Named::wanted);
    // A member that restarts with a token keeps its address, even if the token lists that address.
    let last = stored.address.filter(|last| host.find(last.ip).is_some());
    if token.is_some_and(JoinToken::lacks_reachable_member) {
        // The token may list an address of this host, because this host may be replacing the member that had the
        // address. Prefer such an address, because the other members keep trying to reach it.
        let own = members.iter().filter(|it| host.find(**it).is_some());
        host.routes = own
            .map(|it| (*it, *it))
            .chain(host.routes.clone())
            .collect();
    } else if token.is_some() && is_new && last.is_none() {
        check_routes(&host, &members)?;
    }
    let Some(Choice::Usable(address)) = host.choose(wanted.as_ref(), last.as_ref(), true) else {
        return Err(no_address(&host, wanted.as_ref()).into());
    };
    if args.flags.advertise_addr.is_some() && host.find(address.ip).is_none() {
        check_translated(home, &host, address.ip).await?;
    }
    let has_family = members
        .iter()
        .any(|it| it.is_ipv4() == address.ip.is_ipv4());
    if let Some(member) = members.first().filter(|_| !has_family && token.is_some()) {
        bail!(
            "this host would have {}, but the cluster has addresses such as {member}: select an address of that IP version",
            address.ip
        );
    }
    Ok(Some(Selected { address, named }))
}

/// Checks an address that no interface of this host has. Refuses the address if no router could forward its packets to
/// this host either.
async fn check_translated(home: &Home, host: &HostView, ip: IpAddr) -> Result<()> {
    let is_broadcast =
        |it: &Local| ip.is_ipv4() && it.net.prefix_len() < 31 && it.net.broadcast() == ip;
    if is_inner(ip) || host.addresses.iter().any(is_broadcast) {
        bail!("--advertise-addr: {ip} cannot be the address of a host");
    }
    let (_, others) = super::members(home).await.unwrap_or_default();
    let mut live = others.iter().filter(|it| it.state == StateName::Alive);
    if live.any(|it| it.addr.as_deref().and_then(ip_of) == Some(ip)) {
        bail!(
            "--advertise-addr: {ip} is the address of another host; `networkdb node ls` shows which"
        );
    }
    Ok(())
}

/// Refuses a token if a new host could reach none of the token's members.
fn check_routes(host: &HostView, members: &[IpAddr]) -> Result<()> {
    let Some(member) = members.first().filter(|_| host.routes.is_empty()) else {
        return Ok(());
    };
    let reason = match host.find(*member) {
        Some(own) => {
            format!("the token refers to a host at {own}, which is an address of this host")
        }
        None => format!("this host has no route to the host at {member}"),
    };
    bail!(
        "{reason}. This host has {}. If the IP versions differ, one host of the cluster needs both IPv4 and IPv6. Otherwise, give that host an address that this host \
         can reach, and use the new token: networkdb up \
         --advertise-addr IP|NAME|INTERFACE|CIDR",
        host.list(|_| true)
    )
}

/// Returns the addresses of the other members that a running agent knows.
pub(super) async fn other_members(home: &Home) -> Vec<IpAddr> {
    let (_, others) = super::members(home).await.unwrap_or_default();
    let addrs = others.into_iter().filter_map(|it| it.addr);
    addrs.filter_map(|it| ip_of(&it)).collect()
}

/// Returns the line that names the address of the agent, and the other addresses that the agent could use.
pub(super) async fn describe_address(home: &Home) -> Result<String> {
    let ip = own_ip(home).await?;
    if super::contacts(home).await?.inner_address {
        return Ok(format!(
            "The other hosts cannot connect to it, because it is behind a NAT or has another IP version. They reach it through WireGuard, at {ip}."
        ));
    }
    let host = read_host([])?;
    let Some(own) = host.find(ip) else {
        return Ok(format!(
            "Its address is {ip}. No interface has that address, so a router must forward it to this host (1:1 NAT)."
        ));
    };
    let others = host.list(|it| it.interface != own.interface);
    let is_chosen = home.settings().advertise_addr.is_some();
    Ok(match is_chosen || others.is_empty() {
        true => format!("Its address is {own}."),
        false => format!(
            "Its address is {own}. It also has {others}: --advertise-addr selects another one."
        ),
    })
}

/// Returns the address that the agent advertises.
pub(super) async fn own_ip(home: &Home) -> Result<IpAddr> {
    let node = home.client().call(&Node::get()).await?;
    Ok(node.advertised_addr.parse::<SocketAddr>()?.ip())
}

/// Returns the IP address in a text of the form `IP:PORT`.
pub(super) fn ip_of(addr: &str) -> Option<IpAddr> {
    addr.parse::<SocketAddr>().ok().map(|it| it.ip())
}
