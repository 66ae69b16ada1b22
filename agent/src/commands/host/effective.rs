//! `networkdb config get`: the settings that are in effect.

use anyhow::{Result, bail};
use clap::{Arg, Args as _, Command};
use daemon::settings::args::AgentArgs;
use daemon::settings::{canonical, parse_config};
use diagnostic::api::Node;
use serde_json::{Value, json};

use super::address::ip_of;
use super::home::{Config, Home};
use daemon::api::encryption::Encryption;

/// Returns all settings. Each value comes from the file, else from the running agent, else from the default. A setting
/// that has no value in any of these sources is null.
pub(super) async fn all(stored: Config, home: Option<&Home>) -> Result<Config> {
    let mut all: Config = serde_json::from_value(serde_json::to_value(AgentArgs::default())?)?;
    for (key, value) in &mut all {
        if let Some(default) = flag(key).and_then(|it| fixed_default(key, &it)) {
            *value = default;
        }
    }
    // These two defaults depend on other settings. An invalid file has none.
    if let Ok(args) = parse_config(&json!(stored).to_string()) {
        let port = args.diagnostic_addr().map(|it| it.port());
        all.insert("network-diagnostic-port".to_owned(), json!(port));
        all.insert(
            "diagnostic-changes".to_owned(),
            json!(args.diagnostic_changes()),
        );
    }
    let Some(home) = home else {
        all.extend(stored);
        return Ok(all);
    };
    let client = home.client();
    all.insert("diagnostic-socket".to_owned(), json!(home.socket()));
    if let Ok(node) = client.call(&Node::get()).await {
        let ip = |addr: &str| json!(ip_of(addr));
        let chosen = [
            ("node-id", json!(node.id)),
            ("hostname", json!(node.hostname)),
            ("bind-addr", ip(&node.gossip_addr)),
            ("advertise-addr", ip(&node.advertised_addr)),
        ];
        all.extend(chosen.map(|(key, value)| (key.to_owned(), value)));
    }
    all.extend(stored);
    // `encrypted` is a setting of the cluster, so the agent's value overrides the file, which only requests a change.
    if let Ok(encryption) = client.call(&Encryption::get()).await {
        all.insert("encrypted".to_owned(), json!(encryption.new_networks));
    }
    Ok(all)
}

/// Explains a setting that has no value.
pub(super) fn refuse_unset(key: &str) -> Result<()> {
    match flag(key).as_ref().and_then(default_of) {
        _ if key == "encrypted" => {
            bail!("encrypted is a setting of the cluster, and no agent answers")
        }
        _ if key == "relay" => bail!(
            "relay is not set, so this host uses relays, except between reachable hosts of a cluster from before 0.1.3"
        ),
        Some(default) => bail!("{key} is not set, so it has the default: {default}"),
        None => bail!("{key} is not set"),
    }
}

pub(super) fn flag(key: &str) -> Option<Arg> {
    let command = AgentArgs::augment_args(Command::new("agent"));
    let mut flags = command.get_arguments();
    flags.find(|it| it.get_long() == Some(key)).cloned()
}

/// Returns the default of a flag as its help describes it.
fn default_of(flag: &Arg) -> Option<String> {
    let help = flag.get_help()?.to_string();
    Some(
        help.rsplit_once("[default: ")?
            .1
            .strip_suffix(']')?
            .to_owned(),
    )
}

/// Returns the default of a flag if it is the same on all hosts.
fn fixed_default(key: &str, flag: &Arg) -> Option<Value> {
    let is_switch = flag.get_value_names().is_some_and(|it| it == ["BOOL"]);
    let text = match default_of(flag) {
        Some(text) => text,
        // `relay` has no fixed default: it depends on the release that has created the cluster.
        None if is_switch && key != "relay" && !flag.is_hide_set() => "false".to_owned(),
        None => return None,
    };
    canonical(key, &json!(text))
        .ok()
        .filter(|_| !text.contains(' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn defaults_fill_in_what_the_file_lacks() {
        let stored = Config::from_iter([("bind-port".to_owned(), json!(7947))]);
        let all = all(stored, None).await.unwrap();
        let keys = [
            "bind-port",
            "wireguard-port",
            "image-labels",
            "ephemeral",
            "preset",
            "node-id",
            "encrypted",
        ];
        let expected = json!([7947, 4788, false, false, "default", null, null]);
        assert_eq!(json!(keys.map(|it| &all[it])), expected);
        parse_config(&json!(all).to_string()).unwrap();
    }
}
