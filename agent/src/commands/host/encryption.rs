//! The part of `networkdb up` that turns encryption on, and says what is encrypted.

use anyhow::{Result, bail};
use daemon::api::definitions::overlay;
use daemon::api::encryption::Encryption;
use daemon::api::networks::NetworkList;
use daemon::process::print_error;
use daemon::settings::request;
use diagnostic::ClientError;
use libnetwork::hosts::sites::is_public;

use super::Home;
use super::address::own_ip;

/// Limit on the unencrypted networks that the output names.
const NAMED_MAX: usize = 5;

/// Applies `--encrypted`, and adds lines about the state. Returns true if the setting has changed.
pub(super) async fn set_up(
    home: &Home,
    new_networks: Option<bool>,
    lines: &mut Vec<String>,
) -> Result<bool> {
    let client = home.client();
    let before = match new_networks {
        Some(_) => daemon::call(&client, &Encryption::get()).await.ok(),
        None => None,
    };
    let request = new_networks.map_or_else(Encryption::get, Encryption::put);
    let state = match daemon::call(&client, &request).await {
        Err(ClientError::Refused(problem)) => bail!("--encrypted: {problem}"),
        state => state?,
    };
    if new_networks.is_some() {
        request::end_encryption(&home.config())?;
    }
    let networks = daemon::call(&client, &NetworkList::get()).await?.networks;
    let plain = networks
        .iter()
        .filter(|it| it.driver == overlay() && !it.encrypted);
    let plain: Vec<&str> = plain.map(|it| it.name.as_str()).collect();
    let ip = own_ip(home).await?;
    let subject = match networks.iter().any(|it| it.encrypted) {
        true => "Traffic of new networks",
        false => "Traffic of containers",
    };
    let is_inner = super::contacts(home).await?.inner_address;
    lines.push(match (state.new_networks, is_public(ip)) {
        (true, _) => "Traffic of new networks between hosts is encrypted.".to_owned(),
        (false, _) if is_inner => "It can use only encrypted networks. To encrypt all new ones, run: networkdb up --encrypted".to_owned(),
        (false, false) => format!("{subject} between hosts is not encrypted."),
        (false, true) => format!(
            "{subject} between hosts is not encrypted, and the address of this host is public. To encrypt it, run: networkdb up --encrypted"
        ),
    });
    if state.new_networks && !plain.is_empty() {
        let more = if plain.len() > NAMED_MAX {
            " and more"
        } else {
            ""
        };
        let named = plain[..plain.len().min(NAMED_MAX)].join(", ");
        lines.push(format!(
            "Traffic of {named}{more} is not encrypted. To encrypt a network, run: networkdb network update NAME --encrypted"
        ));
    }
    describe_device(&state, is_inner, lines);
    Ok(before.is_some_and(|it| it.new_networks != state.new_networks))
}

fn describe_device(state: &Encryption, is_inner: bool, lines: &mut Vec<String>) {
    if let Some(port) = state
        .port
        .filter(|_| !is_inner && (state.wireguard.is_some() || state.error.is_some()))
    {
        lines.push(format!(
            "WireGuard uses UDP port {port}, which the other hosts must reach."
        ));
    }
    if let Some(error) = &state.error {
        print_error(&format!(
            "this host refuses the containers of encrypted networks: {error}"
        ));
    }
}
