//! Pins what commands write into the tables of the cluster. Release b3d71a64 has written `records.txt`.
//!
//! Hosts of all releases read these records, so no line may change. `UPDATE_PINNED=1` writes the file.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::binary;
use serde_json::Value;
use tempfile::TempDir;

const COMMANDS: &str = "\
network create plain --vni 5000 --subnet 10.1.0.0/24
network create full --vni 5001 --subnet 10.2.0.0/24 --subnet fd02::/64 --ip-range 10.2.0.128/25 --gateway 10.2.0.9 \
--aux-address router=10.2.0.2 --mtu 1400 --internal --label a=1 --multicast --discovery-prefix caddy --swarm
network create closed --vni 5002 --subnet 10.3.0.0/24 --encrypted --isolated
network update plain --mtu 1300 --label b=2
network update plain --mtu 0 --label-rm b
network update plain --multicast --discovery
network update plain --multicast=false --discovery=false
network update plain --isolated=watch
network update plain --encrypted
network update plain --isolated=false
network create plain --swarm
service create --network plain web --vip 10.1.0.250 --alias www -p 8080:80 -p 127.0.0.1:81:81 --check http:80/health --scheduler near
service create --network closed jobs --endpoint-mode dnsrr
service update web --scheduler sh --publish-add 1000-2000:1000-2000/udp
service update web --scheduler rr --no-check --alias-rm www --publish-rm 81
service rm jobs
network rm closed";

const TABLES: [&str; 4] = ["networks", "network-changes", "services", "service-changes"];

/// The values of the tables with definitions, by table and key.
pub(crate) type Records = BTreeMap<(&'static str, String), String>;

/// An agent with a gossip key, which encrypted networks need. Its networks are plain unless they ask.
pub(crate) struct Host {
    pub(crate) agent: Agent,
    pub(crate) dir: TempDir,
}

impl Host {
    pub(crate) fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let key = dir.path().join("key");
        lab::e2e::process::write_key_file(&key)?;
        let agent = Agent::start(
            "n1",
            &["--key-file", &key.to_string_lossy(), "--encrypted=false"],
        )?;
        Ok(Self { agent, dir })
    }

    /// Runs a command. Returns its standard output if it succeeds, and else its standard error.
    pub(crate) fn run(&self, words: &[&str]) -> Result<Result<String, String>> {
        let agent = format!("--agent={}", self.agent.diagnostic);
        let output = Command::new(binary()?).args(words).arg(agent).output()?;
        Ok(match output.status.success() {
            true => Ok(String::from_utf8(output.stdout)?),
            false => Err(String::from_utf8(output.stderr)?),
        })
    }

    pub(crate) fn records(&self, tables: &[&'static str]) -> Result<Records> {
        let mut all = Records::new();
        for table in tables {
            let entries = match self.run(&["table", "ls", "_cluster", table, "-o", "json"])? {
                Ok(listed) => serde_json::from_str::<Vec<Value>>(&listed)?,
                Err(error) if error.contains("no table") => Vec::new(),
                Err(error) => anyhow::bail!(error),
            };
            for entry in entries {
                let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
                all.insert((table, text("key")), text("value"));
            }
        }
        Ok(all)
    }
}

/// Replaces the ids of changes, which depend on the time.
fn without_ids(value: &str) -> String {
    let mut text = value.to_owned();
    for (start, end) in [
        ("\"id\":\"", '"'),
        ("\"seen\":[", ']'),
        ("\"changes\":[", ']'),
    ] {
        if let Some((before, rest)) = text.split_once(start) {
            let after = &rest[rest.find(end).unwrap_or_default()..];
            text = format!("{before}{start}IDS{after}");
        }
    }
    text
}

#[test]
fn commands_write_what_the_last_release_wrote() -> Result<()> {
    let host = Host::start()?;
    let mut text = String::new();
    let mut before = Records::new();
    for command in COMMANDS.lines() {
        let done = host.run(&Vec::from_iter(command.split(' ')))?;
        ensure!(done.is_ok(), "{command}: {done:?}");
        writeln!(text, "$ {command}")?;
        let after = host.records(&TABLES)?;
        for (at @ (table, _), value) in &after {
            // That release follows `--encrypted` with a second change, which names no setting.
            let is_empty = value.contains(r#""is_creation":false"#)
                && value.contains(r#""named":[],"after":{"#);
            if before.get(at) != Some(value) && !is_empty {
                writeln!(text, "{table}: {}", without_ids(value))?;
            }
        }
        before = after;
    }
    if std::env::var_os("UPDATE_PINNED").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/records.txt");
        return Ok(std::fs::write(path, text)?);
    }
    let pinned = include_str!("records.txt");
    for (line, pinned) in text.lines().zip(pinned.lines()) {
        ensure!(line == pinned, "written: {line}\n pinned: {pinned}");
    }
    ensure!(text.lines().count() == pinned.lines().count(), "{text}");
    Ok(())
}
