//! Decisions about a container that are the same for all engines.

use std::collections::BTreeMap;
use std::path::Path;

/// Prefix of the error that a plugin returns if the agent does not answer.
pub const NO_AGENT: &str = "the networkdb agent of this host does not answer";

/// Prefix of each refusal that Docker gets. It appears in the state of a container that this agent has kept from
/// starting.
pub(super) const REFUSED: &str = "networkdb agent";

/// Fragments of engine errors which show that our driver kept a container from starting. They cover the refusals of
/// this agent and of earlier versions, an engine that did not reach the agent, and sidecars that cannot join the
/// network of a refused container.
const REFUSALS: [&str; 8] = [
    REFUSED,
    NO_AGENT,
    // Docker reports this error if the agent has removed the endpoint during the start.
    "failed to add interface dk",
    "cannot join network",
    // Docker reports this error if another network of the container overlaps our network.
    "conflicts with existing route",
    "remote: ",
    "plugins/networkdb.sock",
    "plugin \"networkdb\"",
];

/// Folders that programs write to, but in which no database keeps its data.
const WITHOUT_DATA: [&str; 7] = [
    "/dev", "/etc", "/proc", "/run", "/sys", "/var/log", "/var/run",
];

/// Returns true if an engine's error shows that our driver has kept a container from starting.
pub(super) fn names_our_driver(error: &str) -> bool {
    REFUSALS.iter().any(|it| error.contains(it))
}

/// Returns `PROJECT/SERVICE` for a Compose container that keeps data on its host. `written` yields the host paths that
/// the container can write to.
pub(super) fn service_with_volume<'a>(
    labels: &BTreeMap<String, String>,
    mut written: impl Iterator<Item = &'a str>,
) -> Option<String> {
    let label = |name| labels.get(&format!("com.docker.compose.{name}"));
    let name = format!("{}/{}", label("project")?, label("service")?);
    // A mounted single file is a socket or a setting, not data. An unreadable path counts as data, because the agent
    // may be unable to see the paths of an engine that has its own mount namespace.
    let has_data = |path: &Path| {
        path.is_absolute()
            && !WITHOUT_DATA.iter().any(|it| path.starts_with(it))
            && path.metadata().map_or(true, |it| it.is_dir())
    };
    let is_lasting = label("oneoff").is_none_or(|it| it != "True");
    (is_lasting && written.any(|it| has_data(it.as_ref()))).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_folder_with_data_counts_as_a_volume() {
        let labels = [("project", "shop"), ("service", "db")];
        let labels =
            labels.map(|(key, value)| (format!("com.docker.compose.{key}"), value.to_owned()));
        let folder = env!("CARGO_MANIFEST_DIR");
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        for (path, expected) in [
            (folder, true),
            (file, false),
            ("/var/run/docker.sock", false),
            ("", false),
        ] {
            let found = service_with_volume(&labels.clone().into(), [path].into_iter());
            assert_eq!(found.as_deref(), expected.then_some("shop/db"), "{path}");
        }
    }
}
