//! Makes the output of `config get` safe to store as the config file.
//!
//! That output shows the values in effect, including defaults and values that the agent or the cluster has chosen. If
//! these values were stored as settings, they would pin the address of the host, and overwrite the cluster's choice of
//! encryption at each start. So an extra JSON member holds a checksum of each such value. A value counts as not set
//! while it matches its checksum, and becomes a setting when the operator edits the value.
//!
//! The extra member does not contain the names of the config keys, because scripts search the output for those names.

use std::path::Path;

use anyhow::Result;
use base::input::SmallFile;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::state::private_file::write_private;
use crate::state::turn::Turn;

/// Name of the JSON member with the checksums.
const NOT_SET: &str = "checksums-of-unset-values";

/// Marks the values in effect that differ from the `stored` settings.
pub fn mark(in_effect: &mut Map<String, Value>, stored: &Map<String, Value>) {
    let unset = in_effect
        .iter()
        .filter(|(key, value)| !value.is_null() && stored.get(*key) != Some(value));
    let checksums = Vec::from_iter(unset.map(|(key, value)| checksum(key, value)));
    in_effect.insert(NOT_SET.to_owned(), checksums.join(" ").into());
}

/// Returns the settings in the content of a config file, without the marked values.
pub fn settings_in(mut content: Map<String, Value>) -> Map<String, Value> {
    if let Some(Value::String(checksums)) = content.remove(NOT_SET) {
        content.retain(|key, value| !value.is_null() && !checksums.contains(&checksum(key, value)));
    }
    content
}

/// Removes the checksums of edited values from a config file.
///
/// If such a checksum stayed, and the operator later restored the original value, the value would match its checksum
/// and count as not set. For example, `"encrypted": true` would then be ignored, and the cluster would stay
/// unencrypted.
pub(crate) fn unmark_edited(config: &Path) -> Result<()> {
    // Skip a pipe, which can be read only once. Take no turn without need, because the directory may be read-only.
    if !config.is_file() || unmarked(config)?.is_none() {
        return Ok(());
    }
    let _turn = Turn::to_edit(config)?;
    unmarked(config)?.map_or(Ok(()), |text| write_private(config, &text))
}

/// Returns a config file without the checksums of edited values, `None` if it has no such checksum.
fn unmarked(config: &Path) -> Result<Option<String>> {
    let mut content: Map<String, Value> = serde_json::from_str(&SmallFile::open(config)?.text()?)?;
    let Some(Value::String(marked)) = content.get(NOT_SET) else {
        return Ok(None);
    };
    let present = Vec::from_iter(content.iter().map(|(key, value)| checksum(key, value)));
    let (kept, edited): (Vec<&str>, Vec<&str>) = marked
        .split_whitespace()
        .partition(|it| present.iter().any(|sum| sum == it));
    if edited.is_empty() {
        return Ok(None);
    }
    content[NOT_SET] = kept.join(" ").into();
    Ok(Some(serde_json::to_string_pretty(&content)? + "\n"))
}

fn checksum(key: &str, value: &Value) -> String {
    hex::encode(&Sha256::digest(format!("{key}={value}"))[..3])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::parse_config;

    fn object(value: Value) -> Map<String, Value> {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn only_stored_and_edited_values_are_settings() {
        let stored = object(json!({"bind-port": 7947, "image-labels": false}));
        let mut printed = stored.clone();
        printed.extend(object(
            json!({"encrypted": false, "fast-path": false, "join": [], "relay": null}),
        ));
        mark(&mut printed, &stored);
        assert_eq!(settings_in(printed.clone()), stored);

        printed["fast-path"] = json!(true);
        let read = parse_config(&json!(printed).to_string()).unwrap();
        assert_eq!(
            (read.encrypted, read.fast_path, read.bind_port),
            (None, Some(true), Some(7947))
        );
    }
}
