//! The files that make a runtime of CNI call the plugin.
//!
//! containerd and the kubelet connect each container to the network of the first file in name order. Our file therefore
//! sorts first only if the user asks for that.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::links;
use crate::state::private_file;

/// Newest version of the specification that the plugin follows.
pub const NEWEST: &str = "1.1.0";

/// Directory of the configurations.
const DIR: &str = "/etc/cni/net.d";

/// File name prefix of the default network, which sorts first.
const FIRST: &str = "00-networkdb-";
/// File name prefix of our other networks, which sorts last.
const LAST: &str = "zz-networkdb-";

/// File name extensions of configurations. Our files use the first.
const ENDINGS: [&str; 3] = [".conflist", ".conf", ".json"];

/// Returns the configuration for a network of the cluster.
pub fn text(network: &str) -> String {
    let config = json!({
        // Keep `cniVersion` at 1.0.0, because runtimes that know only that version fail with a newer value. Newer
        // runtimes pick the highest version in `cniVersions`.
        "cniVersion": "1.0.0",
        "cniVersions": ["0.4.0", "1.0.0", NEWEST],
        "name": network,
        "plugins": [{
            "type": links::NAME,
            "capabilities": {"portMappings": true, "aliases": true, "ips": true, "mac": true, "io.kubernetes.cri.pod-annotations": true},
        }],
    });
    format!("{config:#}\n")
}

/// Writes the configuration for a network, and installs the plugin. Returns the path of the file, and true if the file
/// sorts first in its directory.
pub fn write(network: &str, is_default: bool) -> Result<(PathBuf, bool)> {
    let files = list()?;
    for file in files.iter().filter(|it| network_of(it).is_none()) {
        let json = fs::read(Path::new(DIR).join(file)).unwrap_or_default();
        let is_taken = serde_json::from_slice::<Value>(&json).is_ok_and(|it| it["name"] == network);
        ensure!(!is_taken, "{DIR}/{file} has a network {network} already");
    }
    let Change {
        file,
        renamed,
        is_first,
    } = plan(&files, network, is_default)?;
    links::add_for_cni()?;
    let dir = Path::new(DIR);
    let path = dir.join(&file);
    let new = dir.join(".networkdb.new");
    let written = links::create_dir(dir)
        .and_then(|()| fs::write(&new, text(network)))
        .and_then(|()| fs::set_permissions(&new, Permissions::from_mode(0o644)))
        .and_then(|()| private_file::replace(&new, &path));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    for (from, to) in renamed {
        let from = dir.join(from);
        let moved = to.map_or_else(
            || fs::remove_file(&from),
            |to| fs::rename(&from, dir.join(to)),
        );
        moved.with_context(|| format!("cannot replace {}", from.display()))?;
    }
    Ok((path, is_first))
}

/// Removes the configuration of a network, or all of our configurations if `network` is `None`. Removing the last
/// configuration also removes the plugin. Returns the number of removed files.
pub fn remove(network: Option<&str>) -> Result<usize> {
    let is_wanted = |file: &String| network.is_none() || network_of(file) == network;
    let (removed, kept): (Vec<_>, Vec<_>) = written()?.into_iter().partition(is_wanted);
    for file in &removed {
        fs::remove_file(Path::new(DIR).join(file))
            .with_context(|| format!("cannot remove {DIR}/{file}"))?;
    }
    if kept.is_empty() && !removed.is_empty() {
        links::remove_for_cni()?;
    }
    Ok(removed.len())
}

/// Returns the names of our files.
pub(crate) fn written() -> Result<Vec<String>> {
    Ok(list()?
        .into_iter()
        .filter(|it| network_of(it).is_some())
        .collect())
}

/// Returns the names of all configurations.
fn list() -> Result<BTreeSet<String>> {
    let entries = match fs::read_dir(DIR).and_then(io::Result::<Vec<_>>::from_iter) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.with_context(|| format!("cannot read {DIR}"))?,
    };
    let name = |it: DirEntry| it.file_name().to_string_lossy().into_owned();
    let is_config = |name: &String| ENDINGS.iter().any(|it| name.ends_with(it));
    Ok(entries.into_iter().map(name).filter(is_config).collect())
}

/// Returns the network name that is part of the name of one of our files.
fn network_of(file: &str) -> Option<&str> {
    file.strip_prefix(FIRST)
        .or(file.strip_prefix(LAST))?
        .strip_suffix(ENDINGS[0])
}

/// A change of the directory.
#[derive(Debug, Eq, PartialEq)]
struct Change {
    /// The file to write.
    file: String,
    /// Our files to rename, each with its new name. A file without a new name is removed.
    renamed: Vec<(String, Option<String>)>,
    is_first: bool,
}

/// Decides the name of a network's file.
fn plan(files: &BTreeSet<String>, network: &str, is_default: bool) -> Result<Change> {
    let name = |start: &str, network: &str| format!("{start}{network}{}", ENDINGS[0]);
    if !is_default {
        let existing = files.iter().find(|it| network_of(it) == Some(network));
        let file = existing.cloned().unwrap_or_else(|| name(LAST, network));
        let is_first = files.first().is_none_or(|first| file <= *first);
        ensure!(
            existing.is_some() || !is_first,
            "{network} would become the default network of containerd and of a kubelet, because no file in {DIR} comes before it; \
             add --default if you want that, or use --print"
        );
        return Ok(Change {
            file,
            renamed: Vec::new(),
            is_first,
        });
    }
    let file = name(FIRST, network);
    if let Some(other) = files
        .iter()
        .find(|it| network_of(it).is_none() && **it < file)
    {
        bail!("{DIR}/{other} comes before {file}, so it would stay the default; rename it");
    }
    let renamed = files
        .iter()
        .filter(|it| **it != file)
        .filter_map(|old| match network_of(old)? {
            own if own == network => Some((old.clone(), None)),
            other => old
                .starts_with(FIRST)
                .then(|| (old.clone(), Some(name(LAST, other)))),
        });
    Ok(Change {
        renamed: renamed.collect(),
        file,
        is_first: true,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn first_file_changes_only_on_request(
            others in prop::collection::btree_set("(00|10|zz|zzz)-[a-z]\\.conf", 0..3),
            requests in prop::collection::vec(("[ab]", any::<bool>()), 1..6),
        ) {
            let mut files = others.clone();
            for (network, is_default) in requests {
                let before = files.first().cloned();
                let Ok(change) = plan(&files, &network, is_default) else { continue };
                files.insert(change.file.clone());
                for (from, to) in change.renamed {
                    files.remove(&from);
                    files.extend(to);
                }
                let first = files.first().cloned();
                prop_assert_eq!(change.is_first, first.as_ref() == Some(&change.file));
                prop_assert_eq!(first, if is_default { Some(change.file) } else { before });
                prop_assert_eq!(files.iter().filter(|it| network_of(it) == Some(&network)).count(), 1);
                prop_assert!(files.is_superset(&others));
            }
        }
    }
}
