//! Handles tokens and invitations in the config file. Earlier releases could store such a secret there by mistake, as
//! the value of a name or an address.

use std::path::Path;

use anyhow::{Result, bail};
use base::input::SmallFile;
use base::secret::{SECRET_REFUSED, has_secret};
use serde_json::{Map, Value};

use super::args::AgentArgs;

/// Returns the settings without the secrets that the agent would send to other hosts or to a name server.
///
/// A path or a cluster name is kept even if it contains a secret. Without the path the host would lose its state, and
/// without the cluster name the other members would refuse the host.
pub(super) fn dropped(mut args: AgentArgs) -> AgentArgs {
    args.join.retain(|it| !has_secret(it));
    args.network.retain(|it| !has_secret(it.as_str()));
    args.diagnostic_host.retain(|it| !has_secret(it));
    args.overlay_networks
        .retain(|id, _| !has_secret(id.as_str()));
    args.hostname.take_if(|it| has_secret(it));
    args.advertise_addr
        .take_if(|it| has_secret(&it.to_string()));
    args
}

/// Returns the first key of a config file whose value has a secret.
pub(crate) fn find(path: &Path) -> Option<String> {
    // Skip a pipe, which can be read only once.
    let text = path
        .is_file()
        .then(|| SmallFile::open(path)?.text())?
        .ok()?;
    let settings: Map<String, Value> = serde_json::from_str(&text).ok()?;
    let mut settings = settings.into_iter();
    Some(
        settings
            .find(|(_, value)| has_secret(&value.to_string()))?
            .0,
    )
}

/// Refuses a config file with a secret.
pub fn refuse(path: &Path) -> Result<()> {
    match find(path) {
        Some(key) => bail!(
            "config file {}: key \"{key}\" {SECRET_REFUSED}",
            path.display()
        ),
        None => Ok(()),
    }
}
