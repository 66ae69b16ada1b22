//! Finds the name and the labels of a container of `ctr` or `nerdctl`. They pass neither to a plugin.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::process::Command;
use tokio::time::timeout;

use super::request::Target;
use crate::engines::podman::network::or_default;

/// Longest wait for all answers of containerd.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Label in which `nerdctl` has the name.
const NAME: &str = "nerdctl/name";

/// A container of containerd.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Described {
    #[serde(rename = "ID")]
    pub(super) name: Option<String>,
    #[serde(default, rename = "Labels", deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
}

/// Describes the container of a request. The description is empty for other runtimes.
pub(super) async fn describe(target: &Target) -> Described {
    // Those programs pass the namespace of a process, and the id `NAMESPACE-CONTAINER`. Both parts can contain the separator.
    let id = &target.container;
    let splits = id
        .match_indices('-')
        .filter(|_| target.namespace.starts_with("/proc"));
    let find = async {
        for (at, _) in splits {
            let mut ctr = Command::new("ctr");
            ctr.args([
                "--connect-timeout",
                "500ms",
                "--namespace",
                &id[..at],
                "containers",
                "info",
                "--",
                &id[at + 1..],
            ]);
            let output = ctr
                .stdin(Stdio::null())
                .kill_on_drop(true)
                .output()
                .await
                .ok()?;
            if let Ok(found) = serde_json::from_slice::<Described>(&output.stdout) {
                return Some(found);
            }
        }
        None
    };
    let mut found = timeout(ANSWER_MAX, find)
        .await
        .ok()
        .flatten()
        .unwrap_or_default();
    found.name = found.labels.remove(NAME).or(found.name);
    found
}
