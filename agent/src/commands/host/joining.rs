//! The part of `networkdb up` that waits for other members, and gives advice if none answers.

use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use daemon::api::Finding;
use daemon::api::definitions::overlay;
use daemon::api::endpoints::AttachedEndpoints;
use daemon::api::networks::NetworkList;
use daemon::settings::address::read_stored;
use diagnostic::api::{Members, StateName};
use libnetwork::hosts::sites::is_public;
use overlay_sync::relay::is_inner;
use tokio::time::{sleep, timeout};

use super::address::ip_of;
use super::home::Home;
use super::token::JoinToken;

/// Interval between two requests for the members.
const PERIOD: Duration = Duration::from_millis(100);

/// The state of this host before its agent started, as far as the wait for members needs it.
pub(super) struct Wait {
    pub(super) was_inner: bool,
    /// The addresses of members whose answers do not count as a successful join.
    pub(super) ignored: Vec<IpAddr>,
}

impl Wait {
    /// Returns true as soon as this host is a member, or false after the timeout.
    pub(super) async fn for_member(&self, home: &Home, limit: Duration) -> bool {
        let mut joined = pin!(async {
            while !has_member(home, &self.ignored).await {
                sleep(PERIOD).await;
            }
        });
        let has_joined = timeout(limit, &mut joined).await.is_ok();
        // Read the stored inner (WireGuard) address again. During the wait, the agent may have restarted itself to take
        // such an address or a new identity.
        let is_inner = self.was_inner || read_stored(home.dir()).inner.is_some();
        if !is_inner && (has_joined || !may_still_join(home).await) {
            return has_joined;
        }
        let has_joined = has_joined || timeout(limit, joined).await.is_ok();
        let is_ready = daemon::call(&home.client(), &AttachedEndpoints::get())
            .await
            .is_ok();
        has_joined && is_ready
    }
}

/// Returns true if this host has heard from a member, so that waiting longer can help. Joining can be slow because the
/// member is far away, or because this host is about to take an inner (WireGuard) address.
async fn may_still_join(home: &Home) -> bool {
    let others = super::members(home).await.unwrap_or_default().1;
    others.iter().any(|it| it.state == StateName::Alive)
        || !others.is_empty() && super::up::findings(home).await.is_empty()
}

/// Returns true if another member answers probes. A member answers only after it has reached this host at its address.
pub(super) async fn has_member(home: &Home, ignored: &[IpAddr]) -> bool {
    let members = home.client().call(&Members::get()).await;
    let mut members = members.into_iter().flat_map(|it| it.members);
    members.any(|it| {
        let ip = it.addr.as_deref().and_then(ip_of);
        it.state == StateName::Alive
            && it.round_trip_ms.is_some()
            && ip.is_none_or(|it| !ignored.contains(&it))
    })
}

/// Refuses a public `--peer` if this host has a private address and has containers in an unencrypted network. The host
/// would take an inner (WireGuard) address, which would cut those containers off.
pub(super) async fn check_peers(home: &Home, peers: &[IpAddr]) -> Result<()> {
    let own = read_stored(home.dir()).address;
    let Some(server) = peers
        .iter()
        .find(|it| is_public(**it) && own.as_ref().is_some_and(|it| !is_public(it.ip)))
    else {
        return Ok(());
    };
    let client = home.client();
    let running = "--peer needs a running agent: run `networkdb up` first";
    let endpoints = daemon::call(&client, &AttachedEndpoints::get())
        .await
        .context(running)?
        .endpoints;
    let networks = daemon::call(&client, &NetworkList::get())
        .await?
        .networks
        .into_iter();
    let mut plain = networks.filter(|it| !it.encrypted && it.driver == overlay());
    match plain.find(|network| endpoints.iter().any(|it| it.network == network.id)) {
        Some(network) => bail!(
            "{server} can reach this host only through WireGuard, and network {0} is not encrypted; first run: networkdb network update {0} --encrypted",
            network.name
        ),
        None => Ok(()),
    }
}

/// Returns the advice for a host that has not reached the members of its token. `own` is the host's gossip address.
pub(super) fn not_joined(
    token: &JoinToken,
    own: &str,
    findings: &[Finding],
    is_member: bool,
) -> String {
    let outer = token
        .members
        .iter()
        .filter(|it| *it != own && !ip_of(it).is_some_and(is_inner));
    let members = outer.map(String::as_str).collect::<Vec<_>>().join(" or ");
    let ip = ip_of(own).filter(|it| !is_inner(*it));
    let is_server = ip.is_some_and(is_public) && token.addrs().all(|it| !is_public(it.ip()));
    let call = format!("run this on one of them: networkdb up --peer {own}");
    if members.is_empty() {
        format!(
            "the other hosts are behind a NAT, and none has called this host yet. The agent keeps waiting. If they can reach this host, {call}"
        )
    } else if is_member {
        format!(
            "this host is in the cluster, but has not reached {members} yet. The agent keeps trying"
        )
    } else if is_server || ip.is_some() && token.lacks_reachable_member() {
        format!("no host has answered at {members}. If the other hosts are behind a NAT, {call}")
    } else if findings.is_empty() {
        format!(
            "no host has answered yet. The agent keeps trying; check that UDP and TCP reach {members}, through its firewall and its security group"
        )
    } else {
        "this host has not joined yet. The agent keeps trying".to_owned()
    }
}
