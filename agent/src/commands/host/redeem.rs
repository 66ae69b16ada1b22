//! The part of `networkdb join` that exchanges an invitation for a token.

use std::cell::OnceCell;
use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::quote::one_line;
use daemon::process::{print_error, unix_time};
use daemon::settings::address::read_stored;
use daemon::settings::system_hostname;
use diagnostic::api::Members;
use libnetwork::keys::invitations::{self, Claim, End, Fingerprint, Grant, RedeemError, Refusal};
use networkdb::internal::{NodeKey, NodeTag};

use super::claims::Claims;
use super::home::{self, Config, Home};
use super::invitation::Invitation;
use super::invite::show_time;
use super::joining::has_member;
use super::token::JoinToken;
use super::{Name, REMOVED, address, has_finding, removed, start};
use crate::commands::args::UpArgs;

/// Exit code if the issuer does not answer.
pub(super) const EXIT_NO_ISSUER: u8 = 3;

const ANOTHER: &str = "`networkdb invite` on a host of the cluster prints a new one";

/// Error for an issuer that does not answer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoIssuer(String);

/// Returns the token with which the command continues, or `None` if this host is a member and needs none.
pub(super) async fn token(
    home: &Home,
    args: &UpArgs,
    invitation: &Invitation,
) -> Result<Option<JoinToken>> {
    // Ignore errors: if no agent answers here, the issuer detects that this host was removed.
    let is_removed = has_finding(home, Name::host_removed).await;
    ensure!(!is_removed.is_ok_and(|it| it), REMOVED);
    if home.has_keys() {
        let ring = home.read_keys()?;
        let known = [ring.ids(), ring.former].concat();
        let knows = |ids: &[u32]| ids.iter().any(|it| known.contains(it));
        if knows(&invitation.keys) && home.config().exists() && !removed::is_removed(home).await {
            return of_member(home, invitation).await;
        }
        if !knows(&invitation.keys) && !knows(&invitation.former) && !home::is_observer() {
            return Err(home.other_cluster());
        }
    }
    let issuer = invitation.issuer.with_context(|| {
        format!("this invitation does not identify its issuer, so anyone who has read it could pose as the issuer; {ANOTHER}")
    })?;
    check_host(home, args, invitation).await?;
    let grant = redeem(home, invitation, issuer).await?;
    let texts = |all: &[SocketAddr]| all.iter().map(ToString::to_string).collect();
    Ok(Some(JoinToken {
        keys: grant.keys,
        former: grant.former,
        unreplaced: grant.unreplaced,
        members: texts(&grant.members),
        others: texts(&grant.others),
        further: grant.further,
        settings: invitation.settings.clone(),
    }))
}

/// Handles a host that already has the keys, so that the user can repeat the command even after the invitation has
/// expired.
async fn of_member(home: &Home, invitation: &Invitation) -> Result<Option<JoinToken>> {
    let is_member = has_member(home, &[]).await;
    let own = read_stored(home.dir()).address.map(|it| it.ip);
    let is_own = |it: &str| own.is_some() && address::ip_of(it) == own;
    ensure!(
        is_member || !is_own(&invitation.addresses[0]),
        "this host has issued the invitation; run the command on the new host"
    );
    print_error("this host has the key of the cluster already, so it does not use the invitation");
    if !invitation
        .keys
        .iter()
        .any(|it| home.read_keys().is_ok_and(|own| own.ids().contains(it)))
    {
        print_error(
            "the invitation is for an earlier key. If you have just created it, its issuer has missed a rotation: run `networkdb invite` here, and paste the printed command there",
        );
    }
    if is_member {
        return Ok(None);
    }
    let ring = home.read_keys()?;
    let seeds = home.settings().join;
    Ok(Some(JoinToken {
        members: if seeds.is_empty() {
            invitation.addresses[..1].to_vec()
        } else {
            seeds
        },
        further: invitation.addresses.clone(),
        ..JoinToken::of_ring(&ring)
    }))
}

/// Runs in advance the checks that the command makes after it has redeemed the invitation. A failing check thus does
/// not use up the invitation. Checks that depend on the issuer's answer are left out.
async fn check_host(home: &Home, args: &UpArgs, invitation: &Invitation) -> Result<()> {
    let config = home.read_config()?;
    let is_new = config.is_none();
    if !home::is_observer() && home.client().call(&Members::get()).await.is_ok() {
        start::check_running(args, !is_new)?;
    }
    let issuer = invitation.addresses.iter().filter_map(|it| it.parse().ok());
    let issuer: Vec<SocketAddr> = issuer.collect();
    // A new host takes the gossip port of its cluster.
    let port = issuer
        .first()
        .map(|it| ("bind-port".to_owned(), it.port().into()));
    start::check_ports(
        &config.unwrap_or_else(|| Config::from_iter(port)),
        &args.flags,
    )?;
    if args.flags.advertise_addr.is_some() {
        let ips = Vec::from_iter(issuer.iter().map(SocketAddr::ip));
        address::select(home, args, None, &ips, is_new).await?;
    }
    Ok(())
}

/// Requests the keys from the issuer. The claim, which identifies this host's request, is stored only right before it
/// is sent, so an attempt that reaches no host leaves no file.
async fn redeem(home: &Home, invitation: &Invitation, issuer: Fingerprint) -> Result<Grant> {
    let claims = Claims::read(home, invitation.guest.number)?;
    let stored = OnceCell::new();
    let request = async |address: &str, body: &[u8]| {
        let store = || stored.get_or_init(|| claims.store(home)).is_ok();
        invitation.guest.request_if(address, body, store).await
    };
    let claim = Claim {
        key: claims.key(),
        number: invitation.guest.number,
        issuer,
        name: system_hostname(),
        node: own_node(home),
    };
    let redeemed = invitations::redeem_claim(&invitation.addresses, &claim, request).await;
    stored.into_inner().transpose()?;
    if let Err(RedeemError::Refused(Refusal::Ended(_) | Refusal::Unknown)) = redeemed {
        claims.discard(home)?;
    }
    redeemed.map_err(|it| explain(it, invitation))
}

/// Returns the tag of this host's existing node. Returns `None` if there is no node, or if its key is damaged; the
/// agent reports that damage.
fn own_node(home: &Home) -> Option<NodeTag> {
    let secret: [u8; 32] = fs::read(home.dir().join("key")).ok()?.try_into().ok()?;
    (secret != [0; 32]).then(|| NodeKey::from_secret(secret).tag())
}

fn explain(error: RedeemError, invitation: &Invitation) -> anyhow::Error {
    let expired = format!(
        "this invitation has expired at {}",
        show_time(invitation.expires)
    );
    let reason = match error {
        RedeemError::Refused(Refusal::Ended(End::Used)) => {
            "this invitation was used already, and `networkdb invite ls` shows by which host"
                .to_owned()
        }
        RedeemError::Refused(Refusal::Ended(End::Expired)) => expired,
        RedeemError::Refused(Refusal::Ended(End::Revoked)) => {
            "this invitation was revoked".to_owned()
        }
        RedeemError::Refused(Refusal::Ended(End::Rotated)) => {
            "this invitation is no longer valid, because the gossip key was rotated, or its issuer has missed a rotation".to_owned()
        }
        RedeemError::Refused(Refusal::Unknown) => {
            "the issuer has no record of this invitation, for example because it was restored from a backup".to_owned()
        }
        RedeemError::Refused(Refusal::Failed(reason)) => {
            return anyhow!(
                "the issuer of this invitation cannot admit a host now: {}. Remove the cause there, and run the command again",
                one_line(&reason)
            );
        }
        RedeemError::Refused(Refusal::Removed) => return anyhow!(REMOVED),
        RedeemError::Unsigned(address) => {
            format!(
                "the host at {address} has the secret of this invitation, but cannot prove that it is the issuer. \
                 The invitation has leaked and that host poses as its issuer. Revoke the invitation"
            )
        }
        RedeemError::Foreign(address) => {
            format!(
                "the host at {address} does not accept this invitation: the gossip key was rotated, or that host is not its issuer"
            )
        }
        RedeemError::NoAnswer(reasons) => {
            let tried = invitation
                .addresses
                .iter()
                .zip(reasons)
                .map(|(at, why)| format!("{at} ({why})"));
            let advice = match unix_time().as_secs() >= invitation.expires {
                true => format!("By the clock of this host, {expired}; {ANOTHER}"),
                false => "Check that its agent runs, and that its firewall and security group admit TCP from this host. Then run the command \
                          again. If it has a public address that is missing here, run `networkdb up --advertise-addr ADDRESS` and `networkdb invite` \
                          there. If no host is reachable, use `networkdb token`".to_owned(),
            };
            let tried = Vec::from_iter(tried).join(" or ");
            return NoIssuer(format!(
                "the issuer of this invitation does not answer at {tried}. {advice}"
            ))
            .into();
        }
    };
    anyhow!("{reason}; {ANOTHER}")
}
