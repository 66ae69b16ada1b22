//! Moves a host that a release before 0.1.7 has set up to the defaults of today, once.
//!
//! Those releases opened the diagnostic port unasked, and obeyed the labels of images. A file in the state directory has
//! the time of the upgrade, because the containers that are older keep those labels. It is empty on a newer host.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Result;
use base::input::SmallFile;
use serde_json::{Map, Value};

use crate::HOME;
use crate::engines::parse_time;
use crate::process::{print_error, unix_time};
use crate::settings::args::{AgentArgs, Switch};
use crate::settings::{read_config, request};
use crate::state::private_file::write_private;

/// Name of the file with the time of the upgrade.
pub const FILE: &str = "upgraded";

/// The ports from which `init` and `up` have chosen.
const CHOSEN_PORTS: RangeInclusive<u16> = 2_000..=2_100;

/// Upgrades the host of an agent with these flags, unless that is done. After an error, the next start tries again.
pub(crate) fn finish(flags: &AgentArgs) {
    // A pipe can be read only once. The agent reports an invalid file itself.
    let config = flags.config.as_deref().filter(|it| it.is_file());
    let file = config.and_then(|it| read_config(it).ok());
    let dir = flags.state_dir.clone().or(file.and_then(|it| it.state_dir));
    if let Some(Err(error)) = dir.map(|dir| finish_in(&dir, config)) {
        print_error(&format!("cannot finish the upgrade: {error:#}"));
    }
}

/// Upgrades a state directory with its config file, unless that is done.
pub fn finish_in(dir: &Path, config: Option<&Path>) -> Result<()> {
    if !is_due(dir) {
        return Ok(());
    }
    if let Some(config) = config.filter(|it| *it == Path::new(HOME).join("agent.json"))
        && has_unasked_port(&read_config(config)?)
    {
        let text = SmallFile::open(config)?.text()?;
        let mut settings: Map<String, Value> = serde_json::from_str(&text)?;
        settings.remove("network-diagnostic-port");
        request::write(config, &(serde_json::to_string_pretty(&settings)? + "\n"))?;
        print_error(
            "the diagnostic port is closed from now on; `networkdb config set network-diagnostic-port 2000` opens it",
        );
    }
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + unix_time());
    write_private(&dir.join(FILE), &format!("{time}\n"))
}

/// Notes that a new state directory needs no upgrade. A host that has only lost its state keeps its time.
pub(crate) fn skip(dir: &Path) -> Result<()> {
    match dir.join(FILE).exists() {
        true => Ok(()),
        false => write_private(&dir.join(FILE), ""),
    }
}

/// Returns the Unix time of the upgrade; `None` if this host never ran an earlier release.
pub(crate) fn time(dir: &Path) -> Option<Duration> {
    if is_due(dir) {
        return Some(unix_time());
    }
    parse_time(fs::read_to_string(dir.join(FILE)).ok()?.trim())
}

/// Returns true if an agent has kept its state in a directory.
#[must_use]
pub fn has_node(dir: &Path) -> bool {
    dir.join("node.json").exists()
}

fn is_due(dir: &Path) -> bool {
    has_node(dir) && !dir.join(FILE).exists()
}

/// Returns true if nothing in the settings shows that the operator uses the diagnostic port.
fn has_unasked_port(settings: &AgentArgs) -> bool {
    let port = settings.network_diagnostic_port;
    port.is_some_and(|it| CHOSEN_PORTS.contains(&it))
        && settings.data_path == Some(Switch::On)
        && !settings.implies_diagnostic_port()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::parse_config;

    #[test]
    fn only_the_port_of_init_and_up_is_closed() {
        for (port, more, expected) in [
            (2_000, r#""data-path": "on""#, true),
            (
                2_001,
                r#""data-path": "on", "diagnostic-changes": "socket""#,
                true,
            ),
            (9_000, r#""data-path": "on""#, false),
            (2_000, r#""data-path": "off""#, false),
            (
                2_000,
                r#""data-path": "on", "diagnostic-addr": "127.0.0.1""#,
                false,
            ),
            (
                2_000,
                r#""data-path": "on", "diagnostic-read-token-file": "t""#,
                false,
            ),
            (
                2_000,
                r#""data-path": "on", "diagnostic-tls-cert": "c""#,
                false,
            ),
        ] {
            let text = format!(r#"{{"network-diagnostic-port": {port}, {more}}}"#);
            assert_eq!(
                has_unasked_port(&parse_config(&text).unwrap()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn upgrade_has_one_time_and_a_new_host_none() {
        let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        skip(new.path()).unwrap();
        for dir in [old.path(), new.path()] {
            fs::write(dir.join("node.json"), "").unwrap();
            finish_in(dir, None).unwrap();
        }
        assert_eq!(time(new.path()), None);
        assert!(time(old.path()).is_some_and(|it| it <= unix_time()));
        fs::write(old.path().join(FILE), "1970-01-01T00:00:07Z\n").unwrap();
        finish_in(old.path(), None).unwrap();
        assert_eq!(time(old.path()), Some(Duration::from_secs(7)));
    }
}
