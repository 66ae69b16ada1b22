//! Explains why an agent has stopped on its own: another process has its identity.

use std::path::Path;

use anyhow::{Error, Result, anyhow};
use futures_util::FutureExt as _;
use networkdb::StopReason;
use networkdb::internal::input::shell_word;
use networkdb::internal::node::NetworkDb;

use crate::settings::args::AgentArgs;
use crate::settings::read_config;

/// Replaces an error by the reason for which the node has stopped, if it has.
pub(crate) fn or_stopped<T>(db: &NetworkDb, result: Result<T, impl Into<Error>>) -> Result<T> {
    result.map_err(|error| {
        let reason = tokio::task::unconstrained(db.stopped()).now_or_never();
        reason.flatten().map_or_else(|| error.into(), Error::from)
    })
}

/// Adds the remedy to the last error of an agent with a duplicate id.
pub(crate) fn explain(error: Error, flags: &AgentArgs) -> Error {
    let Some(StopReason::DuplicateNodeId { .. }) = error.downcast_ref() else {
        return error;
    };
    let file = flags.config.as_deref().and_then(|it| read_config(it).ok());
    let args = flags.clone().or(file.unwrap_or_default());
    let Some(dir) = args.state_dir else {
        return anyhow!("{error}; give this node another --node-id");
    };
    let file = |name| shell_word(&Path::join(&dir, name).to_string_lossy());
    let first = match args.node_id {
        Some(_) => "give it another --node-id, ",
        None => "",
    };
    anyhow!(
        "{error}; this host is a clone, or has a copy of that state directory. To make it a node of its own, {first}run `rm -f {} {}`, \
         and start it again",
        file("key"),
        file("node.json")
    )
}
