//! `networkdb invite`: prints, lists and revokes invitations.

use std::env;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use daemon::api::invitations::{self as api, IssuedInvitation};
use daemon::process::sudo::for_reader;
use daemon::process::{print_error, print_line};
use libnetwork::keys::invitations::{Fingerprint, show};
use networkdb::internal::NodeTag;
use networkdb::internal::node::Guest;
use serde_json::json;

use super::home::Home;
use super::invitation::Invitation;
use super::token::Pass;
use crate::commands::args::{InviteAction, InviteArgs, OutputFormat};
use crate::commands::report::{Refused, exit_code, exit_code_of_request, print_json, print_table};

/// Lifetime of an invitation without `--expires`.
pub(super) const LIFE: Duration = Duration::from_secs(3_600);

/// The last second that RFC 3339 can represent.
const TIME_MAX: u64 = 253_402_300_799;

/// Runs the command.
pub(crate) async fn invite(args: &InviteArgs) -> Result<ExitCode> {
    if let Some(InviteAction::Revoke { invitations }) = &args.action {
        return revoke_all(invitations).await;
    }
    let home = super::own_home()?;
    let done = match &args.action {
        Some(InviteAction::Ls { output }) => list(&home, *output).await,
        Some(InviteAction::Revoke { .. }) | None => print(&home, args).await,
    };
    exit_code_of_request(&home.client(), done)
}

/// Asks the agent to issue an invitation, and derives its secret.
pub(super) async fn create(
    home: &Home,
    life: Duration,
    uses: u16,
) -> Result<(Invitation, IssuedInvitation)> {
    let ring = home.read_keys()?;
    let settings = super::shared_settings(home)?;
    let issued = daemon::call(
        &home.client(),
        &IssuedInvitation::create(life.as_secs(), uses),
    )
    .await?;
    let number = |text: &str| u64::from_str_radix(text, 16);
    let guest = Guest::of(
        number(&issued.invitation.id)?,
        NodeTag(number(&issued.issuer_tag)?),
        &ring.keyring(),
    );
    ensure!(
        u64::from(u32::from_be_bytes(guest.key.id().0)) == number(&issued.key_id)?,
        "the agent of {} uses other gossip keys than the key file of this host has. Finish the rotation of the key, or reload the agent",
        issued.invitation.issuer
    );
    let issuer = u128::from_str_radix(&issued.issuer_fingerprint, 16)?;
    let invitation = Invitation {
        guest,
        issuer: Some(Fingerprint(issuer.to_be_bytes())),
        addresses: issued.addresses.clone(),
        expires: issued.invitation.expires,
        keys: ring.ids(),
        former: ring.former,
        settings,
    };
    Ok((invitation, issued))
}

pub(super) fn show_time(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(TIME_MAX)))
        .to_string()
}

/// Prints the command that joins the next host. The command has no `sudo`, because sudo would log the secret.
async fn print(home: &Home, args: &InviteArgs) -> Result<()> {
    super::check_membership(home).await?;
    let (invitation, issued) = create(home, args.expires.unwrap_or(LIFE), args.uses).await?;
    if issued.behind_nat {
        print_error(
            "no reachable host can issue invitations, so this one works only for hosts that can connect to this one. For others, use `networkdb token`",
        );
    }
    match args.output {
        OutputFormat::Text => print_line(&format!("networkdb join {invitation}")),
        OutputFormat::Json => {
            let mut object = json!(issued.invitation);
            object["invitation"] = invitation.to_string().into();
            print_json(&object)?;
        }
    }
    Ok(())
}

async fn list(home: &Home, output: OutputFormat) -> Result<()> {
    let list = daemon::call(&home.client(), &api::Invitations::get()).await?;
    for host in &list.missing {
        print_error(&format!("the list lacks the invitations of {host}"));
    }
    if output == OutputFormat::Json {
        return print_json(&list);
    }
    let rows = list.invitations.into_iter().map(|it| {
        [
            it.id,
            it.issuer,
            it.state,
            show_time(it.expires),
            format!("{}/{}", it.used, it.uses),
            it.used_by.join(", "),
        ]
    });
    print_table(
        ["ID", "ISSUER", "STATE", "EXPIRES", "USED", "LAST USED BY"],
        rows,
    );
    Ok(())
}

/// Revokes invitations, each given by its id or its full text. The full text is secret, so no message repeats it.
async fn revoke_all(texts: &[String]) -> Result<ExitCode> {
    // A user may paste the whole printed command.
    let pasted = texts.strip_prefix(&["networkdb", "join"].map(str::to_owned));
    let mut numbers = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for text in pasted.filter(|it| !it.is_empty()).unwrap_or(texts) {
        match number(text) {
            Ok(number) => numbers.push(number),
            Err(reason) => {
                code = exit_code(
                    &Home::default().client(),
                    Err(Refused(reason.to_owned()).into()),
                )
            }
        }
    }
    if numbers.is_empty() {
        return Ok(code);
    }
    let ids = numbers.iter().map(|it| show(*it));
    let words = ["invite", "revoke"].map(str::to_owned).into_iter();
    super::root::require_for(&Vec::from_iter(words.chain(ids)))?;
    let home = super::own_home()?;
    let logged = env::var("SUDO_COMMAND").unwrap_or_default();
    for id in numbers {
        if let Err(error) = revoke(&home, id).await {
            code = exit_code(&home.client(), Err(error));
            let is_it =
                |it: &str| matches!(it.parse(), Ok(Pass::Invitation(it)) if it.guest.number == id);
            if logged.split(' ').any(is_it) {
                print_error(&format!(
                    "sudo has written the invitation to its log, and it may still be valid. Its id is {}",
                    show(id)
                ));
            }
        }
    }
    Ok(code)
}

fn number(text: &str) -> Result<u64, &'static str> {
    match text.parse() {
        Ok(Pass::Invitation(invitation)) => Ok(invitation.guest.number),
        Ok(Pass::Token(_)) => Err(
            "this is a token, which has the gossip key. To revoke all tokens, run: networkdb key rotate",
        ),
        Err(_) => u64::from_str_radix(text.trim(), 16)
            .map_err(|_| "expected a whole invitation, or an id that `networkdb invite ls` prints"),
    }
}

async fn revoke(home: &Home, number: u64) -> Result<()> {
    let revoked = daemon::call(&home.client(), &api::Invitation::revoke(&show(number))).await?;
    print_line(&format!("Invitation {} can no longer be used.", revoked.id));
    if revoked.used > 0 {
        print_line(&for_reader(&format!(
            "It has admitted {}, most recently {}. If a host is not yours, run `networkdb key rotate`, and remove that host if the output lists it.",
            revoked.used,
            revoked.used_by.join(", ")
        )));
    }
    Ok(())
}
