//! Commands, flags and keys of the config file.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{binary, client_binary, networkdb_test_binary, ssd_binary};

use crate::facts::{self, Facts};

/// Commands that `--help` does not list. Units, packages and the demo run them, or a finding names them.
const HIDDEN: [&str; 4] = ["datapath", "hello", "manual", "shim"];

/// Config files with the unknown key `?` in each kind of object.
const OBJECTS: [(&str, &str); 4] = [
    ("", r#"{"?": 0}"#),
    ("network ", r#"{"overlay-networks": {"n": {"?": 0}}}"#),
    (
        "network segments ",
        r#"{"overlay-networks": {"n": {"segments": [{"?": 0}]}}}"#,
    ),
    (
        "network services ",
        r#"{"overlay-networks": {"n": {"services": {"?": 0}}}}"#,
    ),
];

#[test]
fn commands_and_flags_remain() -> Result<()> {
    let mut facts = Facts::new();
    let networkdb = binary()?;
    for (name, program) in [
        ("networkdb", &networkdb),
        ("ssd", &ssd_binary()?),
        ("diagnosticClient", &client_binary()?),
        ("networkdb-test", &networkdb_test_binary()?),
    ] {
        read_help(program, &[name], &mut facts)?;
    }
    for command in HIDDEN {
        read_help(&networkdb, &["networkdb", command], &mut facts)?;
    }
    facts::check("commands.txt", &facts)
}

#[test]
fn config_keys_remain() -> Result<()> {
    let mut facts = Facts::new();
    let file = tempfile::NamedTempFile::new()?;
    for (object, config) in OBJECTS {
        fs::write(&file, config)?;
        let mut agent = Command::new(binary()?);
        let refused = agent.args(["agent", "--config"]).arg(file.path());
        let error = String::from_utf8(refused.output()?.stderr)?;
        let (_, expected) = error.split_once("expected").context(error.clone())?;
        let keys = expected.split('`').skip(1).step_by(2);
        facts.extend(keys.map(|key| format!("{object}{key}")));
    }
    facts::check("config.txt", &facts)
}

/// Adds the facts in the help of a command, and of all commands below it. `words` begins with the name of the program.
fn read_help(program: &Path, words: &[&str], facts: &mut Facts) -> Result<()> {
    let command = words.join(" ");
    let output = Command::new(program).args(&words[1..]).arg("-h").output()?;
    // Programs that mirror Docker's print their help on stderr.
    let help = String::from_utf8([output.stdout, output.stderr].concat())?;
    if !output.status.success() {
        // The comparison reports that it is gone.
        return Ok(());
    }
    ensure!(help.contains("sage"), "{command}: {help}");
    facts.insert(command.clone());
    let (mut section, mut flag) = ("", String::new());
    for line in help.lines() {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        let head = text.split("  ").next().unwrap_or_default();
        let head = head.split('\t').next().unwrap_or_default();
        if let Some(usage) = line.strip_prefix("Usage: ") {
            facts.extend(required(usage).map(|it| format!("{command} requires {it}")));
        } else if indent == 0 {
            section = text;
        } else if section.to_lowercase().ends_with("commands:") && indent == 2 && head != "help" {
            read_help(program, &[words, &[head]].concat(), facts)?;
        } else if text.starts_with('-') && indent <= 6 {
            let parts = head.split([',', ' ']).filter(|part| !part.is_empty());
            let (names, value): (Vec<_>, Vec<_>) = parts.partition(|part| part.starts_with('-'));
            let value = if value.is_empty() { "" } else { " VALUE" };
            for name in names {
                flag = format!("{command} {name}");
                facts.insert(format!("{flag}{value}"));
                // A flag with an optional value also works without one.
                facts.extend(flag.split_once("[=").map(|(bare, _)| bare.to_owned()));
            }
        }
        let values = text.split_once("[possible values: ");
        let values = values.and_then(|(_, rest)| rest.split(']').next());
        let values = values.into_iter().flat_map(|values| values.split(", "));
        facts.extend(values.map(|value| format!("{flag} {value}")));
    }
    Ok(())
}

/// Returns the flags and arguments without which a command is wrong usage.
fn required(usage: &str) -> impl Iterator<Item = String> {
    let mut words = usage.split(' ');
    let mut arguments = 0;
    std::iter::from_fn(move || {
        let word = words.find(|word| word.starts_with(['-', '<']) && *word != "--")?;
        if word.starts_with('-') {
            // Its value.
            words.next();
            return Some(word.to_owned());
        }
        arguments += 1;
        Some(format!("argument {arguments}"))
    })
}
