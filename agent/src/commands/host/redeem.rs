//! The part of `networkdb join` that exchanges an invitation for a token.

use std::net::SocketAddr;
use std::{fmt, fs};

use anyhow::{Context as _, Result, anyhow, ensure};
use libnetwork::cluster::invitations::{self, End, RedeemError, Refusal};
use networkdb::internal::NodeKey;
use sha2::{Digest as _, Sha256};

use super::home::{self, Home};
use super::invitation::Invitation;
use super::invite::show_time;
use super::joining::has_member;
use super::service::remove_file;
use super::token::JoinToken;
use crate::address::read_stored;
use crate::keys::fresh_key;
use crate::names::line;
use crate::private_file::{read_secret, write_private};
use crate::process::{print_error, unix_time};
use crate::settings::system_hostname;

/// Exit code if the issuer does not answer.
pub(super) const EXIT_NO_ISSUER: u8 = 3;

const ANOTHER: &str = "`networkdb invite` on a member prints a new one";

/// The issuer does not answer.
#[derive(Debug)]
pub(super) struct NoIssuer(String);

impl fmt::Display for NoIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoIssuer {}

/// Returns the token with which the command continues; `None` for a member that needs none.
pub(super) async fn token(home: &Home, invitation: &Invitation) -> Result<Option<JoinToken>> {
    if home.has_keys() {
        let ring = home.read_keys()?;
        let known = [ring.ids(), ring.former].concat();
        let knows = |ids: &[u32]| ids.iter().any(|it| known.contains(it));
        if knows(&invitation.keys) && home.config().exists() {
            return of_member(home, invitation).await;
        }
        if !knows(&invitation.keys) && !knows(&invitation.former) && !home::is_observer() {
            return Err(home.other_cluster());
        }
    }
    // The claim of an earlier attempt may have used another invitation.
    let is_first = !home.claim().exists();
    let request = async |address: &str, body: &[u8]| invitation.guest.request(address, body).await;
    let redeemed = invitations::redeem(
        &invitation.addresses,
        (&claim(home)?, &system_hostname()),
        request,
    )
    .await;
    if is_first
        && matches!(
            redeemed,
            Err(RedeemError::Refused(Refusal::Ended(_) | Refusal::Unknown))
        )
    {
        remove_file(&home.claim())?;
        // It stays if it has other files.
        drop(fs::remove_dir(home.dir()));
    }
    let grant = redeemed.map_err(|it| explain(it, invitation))?;
    let texts = |all: &[SocketAddr]| all.iter().map(ToString::to_string).collect();
    Ok(Some(JoinToken {
        keys: grant.keys,
        former: grant.former,
        members: texts(&grant.members),
        others: texts(&grant.others),
        further: grant.further,
        settings: invitation.settings.clone(),
    }))
}

/// Lets a host that has the keys repeat the command, also after the invitation has ended.
async fn of_member(home: &Home, invitation: &Invitation) -> Result<Option<JoinToken>> {
    let (is_member, own) = (
        has_member(home, &[]).await,
        read_stored(home.dir()).address.map(|it| it.ip),
    );
    let is_own = |it: &String| {
        it.parse::<SocketAddr>()
            .is_ok_and(|it| Some(it.ip()) == own)
    };
    ensure!(
        is_member || !is_own(&invitation.addresses[0]),
        "this host has issued the invitation; run the command on the new host"
    );
    print_error("this host has the key of the cluster already, so it does not use the invitation");
    if is_member {
        return Ok(None);
    }
    let (ring, seeds) = (home.read_keys()?, home.settings().join);
    Ok(Some(JoinToken {
        keys: ring.lines(),
        former: ring.former,
        members: if seeds.is_empty() {
            invitation.addresses[..1].to_vec()
        } else {
            seeds
        },
        others: Vec::new(),
        further: invitation.addresses.clone(),
        settings: home::Config::new(),
    }))
}

/// Returns the key by which the issuer knows a repeated request. It is on the disk until the gossip keys are.
fn claim(home: &Home) -> Result<NodeKey> {
    let path = home.claim();
    if !path.exists() {
        home.create()?;
        write_private(&path, &fresh_key()?.to_base64())?;
    }
    let secret = read_secret(&path.to_string_lossy(), &path)?;
    let secret = Some(secret)
        .filter(|it| !it.is_empty())
        .with_context(|| format!("{} is empty; delete it", path.display()))?;
    Ok(NodeKey::from_secret(Sha256::digest(secret).into()))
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
            "this invitation has ended, because the gossip key was rotated".to_owned()
        }
        RedeemError::Refused(Refusal::Unknown) => {
            "the issuer has no record of this invitation".to_owned()
        }
        RedeemError::Refused(Refusal::Failed(reason)) => {
            return anyhow!(
                "the issuer of this invitation cannot admit a host now: {}. Remove the cause there, and run the command again",
                line(&reason)
            );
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
                          there. If no member is reachable, use `networkdb token`".to_owned(),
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
