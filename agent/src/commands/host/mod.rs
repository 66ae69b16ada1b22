//! Makes this host a member of a cluster: `networkdb init`, `join`, `up`, `down`, `invite`, `token` and `add`.
//!
//! `up` writes all its files to one directory, in which the settings can be edited. `networkdb leave` removes that
//! directory.
//!
//! A new host expects an encrypted cluster, but only to name the ports that it needs. With those closed it cannot ask.
//!
//! Tests: `setup/up.bats`, `manual/journey.bats`, `packages/removal.bats`.

mod add;
mod address;
mod claims;
mod config;
mod effective;
mod encryption;
mod forms;
mod home;
mod invitation;
mod invite;
mod joining;
mod leave;
mod prepared;
mod redeem;
mod removed;
mod service;
mod spelling;
mod start;
mod token;
mod token_input;
mod up;

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use daemon::api::CodedStatus;
use daemon::api::encryption::Contacts;
use daemon::findings::codes::{ALL, Name};
use daemon::process::print_line;
use diagnostic::api::{Member, Members, Node, StateName};
use diagnostic::{Call, ClientError};

pub(crate) use self::add::add;
pub(crate) use self::config::config;
pub(crate) use self::forms::{init, join};
use self::home::Home;
pub(crate) use self::invite::invite;
pub(crate) use self::leave::{LEFT, can_leave, is_started_by_up, leave};
pub(crate) use self::service::{allow_resolved, has_systemd, systemctl};
use self::token::JoinToken;
pub(crate) use self::up::up;
use super::root;

/// Maximum number of members in a token. One member that is up suffices for joining.
const MEMBERS_MAX: usize = 4;

const REMOVED: &str = "this host was removed from the cluster for good, so it can neither add a host nor use an invitation. To join as a \
    new host, first run: networkdb leave --force";

/// Stops the agent. Containers keep their network.
pub(crate) fn down() -> Result<ExitCode> {
    let _turn = root::take_turn()?;
    print_line(match service::stop(&Home::default())? {
        true => {
            "The agent has stopped. Containers keep their networks. `networkdb up` starts it again."
        }
        false => "No agent runs.",
    });
    Ok(ExitCode::SUCCESS)
}

/// Prints the command that adds another host.
pub(crate) async fn token(is_forced: bool) -> Result<ExitCode> {
    let home = own_home()?;
    if !is_forced {
        check_membership(&home).await?;
    }
    // The command has no `sudo`, because sudo would log the token.
    let token = current_token(&home).await?;
    print_line(&format!("networkdb up --join {token}"));
    Ok(ExitCode::SUCCESS)
}

/// Returns the directory of a member, for a command that reads its keys.
fn own_home() -> Result<Home> {
    root::require()?;
    let home = Home::default();
    ensure!(home.config().exists(), daemon::NO_CLUSTER);
    Ok(home)
}

/// Removes what `up` has written, after the node has left.
fn remove() -> Result<()> {
    let home = Home::default();
    if !home.config().exists() {
        return Ok(());
    }
    service::stop(&home)?;
    service::remove()?;
    super::engine::remove_plugins()?;
    home.remove()
}

/// Returns the advertised address of this agent, and the other members.
async fn members(home: &Home) -> Result<(String, Vec<Member>), ClientError> {
    let own = home.client().call(&Node::get()).await?.advertised_addr;
    let mut others = home.client().call(&Members::get()).await?.members;
    others.retain(|it| it.addr.as_ref() != Some(&own) && it.state != StateName::Left);
    Ok((own, others))
}

/// Returns the addresses at which a new host can join.
async fn contacts(home: &Home) -> Result<Contacts, ClientError> {
    home.client().call(&Contacts::get()).await
}

/// Returns a token that lists this host and some other live members. Only hosts that a new host can reach are listed.
async fn current_token(home: &Home) -> Result<JoinToken> {
    let (own, _) = members(home).await.context("the agent does not answer")?;
    let is_v6 = own.starts_with('[');
    let contacts = contacts(home).await?;
    let all = contacts.addresses.into_iter();
    let others = all
        .filter(|it| it.starts_with('[') != is_v6)
        .take(MEMBERS_MAX);
    let ring = home.read_keys()?;
    Ok(JoinToken {
        members: contacts.members,
        others: others.collect(),
        further: contacts.further,
        settings: shared_settings(home)?,
        ..JoinToken::of_ring(&ring)
    })
}

/// Returns the settings that joining hosts inherit.
fn shared_settings(home: &Home) -> Result<home::Config> {
    config::canonical_all(home::shared(&home.read_config()?.unwrap_or_default()))
}

/// Fails unless a token from this host would let a new host join the cluster.
async fn check_membership(home: &Home) -> Result<()> {
    ensure!(!has_finding(home, Name::host_removed).await?, REMOVED);
    removed::check(home, false).await?;
    check_key(home).await?;
    ensure!(
        !contacts(home).await?.never_joined,
        "this host has not joined its cluster yet, so it cannot add a host; run the command on a host that has joined. If none is left, run: networkdb token --force"
    );
    Ok(())
}

async fn has_finding(home: &Home, name: Name) -> Result<bool> {
    let status: Call<CodedStatus> = Call::get(&["status"]);
    let status = home.client().call(&status).await;
    let findings = status.context("the agent does not answer")?.findings;
    let code = ALL[name as usize].name();
    Ok(findings.iter().any(|it| it.code == code))
}

/// Fails if the cluster has replaced this host's gossip key, because a token with that key would not work.
async fn check_key(home: &Home) -> Result<()> {
    ensure!(
        !has_finding(home, Name::own_key_outdated).await?,
        "the gossip key of this host is outdated, so it is cut off and cannot add a host; `networkdb status` shows a host that can. \
         If the hosts all refer to each other, run on any of them: networkdb token --force"
    );
    Ok(())
}
