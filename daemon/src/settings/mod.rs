//! The flags of an agent, their values, and its config file. Every error names the file or key, and how to correct it.
//!
//! | module | content |
//! |---|---|
//! | `args` | the flags, which are also the keys of the config file |
//! | `values`, `memory` | sizes, durations and the limit for the memory, as people type them |
//! | `request` | the order in which a command changes the config file |
//! | `secrets`, `printed` | tokens in the config file; the output of `config get` |
//! | `address` | the I/O with which a host selects its address |
//!
//! `supervisor/settings.rs` turns them into the settings of each part.
//!
//! Tests: `processes docs`.

#[doc(hidden)]
pub mod address;
pub mod args;
pub(crate) mod memory;
pub mod printed;
pub mod request;
pub mod secrets;
pub mod values;

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use base::input::SmallFile;
use base::quote::{one_line, shorten};
use base::secret::hide_secrets;
use serde_json::{Value, json};

use self::args::AgentArgs;

/// Limit on the length of the key in an error about a config file.
const KEY_BYTES_MAX: usize = 200;
/// Limit on the length of the reason in an error about a config file. The reason can list all keys.
const REASON_BYTES_MAX: usize = 1_400;

/// Reads a config file.
pub fn read_config(path: &Path) -> Result<AgentArgs> {
    let text = SmallFile::open(path).and_then(SmallFile::text);
    let text = text.with_context(|| format!("cannot read config file {}", path.display()))?;
    let args = parse_config(&text).map(secrets::dropped);
    args.with_context(|| format!("config file {}", path.display()))
}

/// Parses the text of a config file; an error names key, line and column.
pub fn parse_config(text: &str) -> Result<AgentArgs> {
    // Check this here, because Serde would also accept a list with the fields in order.
    if !text.trim_start().starts_with('{') {
        bail!("line 1 must start an object with flag names as keys, in JSON without comments");
    }
    let mut json = serde_json::Deserializer::from_str(text);
    let args: AgentArgs = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let key = one_line(&shorten(
            &hide_secrets(&error.path().to_string()),
            KEY_BYTES_MAX,
        ));
        let reason = anyhow!(one_line(&shorten(
            &hide_secrets(&error.inner().to_string()),
            REASON_BYTES_MAX
        )));
        let line = text
            .lines()
            .nth(error.inner().line().saturating_sub(1))
            .unwrap_or_default();
        let rest = line
            .get(error.inner().column().saturating_sub(1)..)
            .unwrap_or_default();
        match key.as_str() {
            _ if error.inner().is_syntax() && rest.starts_with(['#', '/']) => {
                reason.context("JSON has no comments")
            }
            // There is no key to name; the reason contains the line.
            "." | "?" => reason,
            key => reason.context(format!("key \"{key}\"")),
        }
    })?;
    json.end()?;
    if args.checksums_of_unset_values.is_none() {
        return Ok(args);
    }
    let settings = printed::settings_in(serde_json::from_str(text)?);
    Ok(serde_json::from_str(&Value::from(settings).to_string())?)
}

/// Returns a setting in the spelling that every release reads.
pub fn canonical(key: &str, value: &Value) -> Result<Value> {
    let args: AgentArgs =
        serde_json::from_str(&json!({key: value}).to_string()).map_err(|error| {
            let text = error.to_string();
            let reason = text
                .rsplit_once(" at line ")
                .map_or(text.as_str(), |it| it.0);
            anyhow!(
                "{key}: {}",
                one_line(&shorten(&hide_secrets(reason), REASON_BYTES_MAX))
            )
        })?;
    Ok(serde_json::to_value(args)?[key].take())
}

/// Returns the host name of the kernel.
pub fn system_hostname() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "localhost".into(),
        name => name.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_may_have_quotes_and_capitals() {
        for (key, written, read) in [
            ("log-level", json!("INFO"), Some(json!("info"))),
            ("bind-port", json!("7947"), Some(json!(7947))),
            ("bind-port", json!(7947.0), Some(json!(7947))),
            ("fast-path", json!("False"), Some(json!(false))),
            ("data-path", json!(true), Some(json!("on"))),
            ("cluster", json!("Yes"), Some(json!("Yes"))),
            ("bind-port", json!("7.947"), None),
            ("bind-port", json!(""), None),
            ("data-path-port", json!("0"), None),
            ("fast-path", json!("null"), None),
        ] {
            assert_eq!(canonical(key, &written).ok(), read, "{key}: {written}");
        }
    }

    #[test]
    fn config_errors_contain_key_and_line() {
        let error = |text| format!("{:#}", parse_config(text).unwrap_err());
        let unknown = error("{\n \"bind-prot\": 1\n}");
        assert!(
            unknown.contains("`bind-prot`, expected one of `state-dir`, `node-id`"),
            "{unknown}"
        );
        assert!(unknown.contains("line 2"), "{unknown}");
        let value = error("{\"cluster\": \"a\",\n \"bind-port\": 70000}");
        assert!(
            value.contains("key \"bind-port\"") && value.contains("line 2"),
            "{value}"
        );
        let list = error(r#"{"join": 3}"#);
        assert!(list.contains("a string or a list of strings"), "{list}");
        let large = format!("{{\"{}\": 1}}", "x".repeat(500_000));
        let large = format!("{:#}", parse_config(&large).unwrap_err());
        assert!(large.len() < 2_000 && large.contains("line 1"), "{large}");
        assert!(error("[]").contains("line 1 must start an object"));
        assert!(error("{\n // why\n}").contains("JSON has no comments"));
        assert!(error("{} x").contains("trailing characters"));
        assert!(error("{\"bind-port\": }").contains("line 1"));
        assert!(error(r#"{"network": ""}"#).contains("network id is empty"));
    }
}
