//! Generates the reference of the commands from their `--help`. A flag that several commands share is described once.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{binary, client_binary, ssd_binary};

use super::generated::check;

/// Heading of the flags that select an agent.
const CONNECTION: &str = "Connection options";

/// A description with more words is not repeated.
const REPEATED_WORDS_MAX: usize = 12;

#[test]
fn command_reference_is_current() -> Result<()> {
    let commands = all_helps()?;
    let status = commands.iter().find(|it| it.command == "networkdb status");
    let flags = status.context("networkdb status")?.flags.iter();
    let shared = flags.filter(|it| it.heading == CONNECTION || it.name() == "--output");
    let shared: Vec<&Flag> = shared.collect();
    let mut text = "## Shared options\n```text\n".to_owned();
    for flag in &shared {
        writeln!(text, "{}  {}", flag.form, flag.text)?;
    }
    text += "```\n\n";
    let ssd = helps(&ssd_binary()?, &["ssd"])?;
    let client = helps(&client_binary()?, &["diagnosticClient"])?;
    let mut described = BTreeMap::new();
    for help in commands.iter().chain(&ssd).chain(&client) {
        text += &section(help, &shared, &mut described)?;
    }
    ensure!(text.contains("## networkdb network create\n"), "{text}");
    assert_eq!(text.matches("--agent <").count(), 1);
    check("docs/reference/cli.md", "commands", &text)
}

#[test]
fn help_calls_a_host_a_host() -> Result<()> {
    for help in all_helps()? {
        let flags = help.flags.iter().map(|it| &it.text);
        for line in help.lines.iter().chain(flags) {
            // The command `node` and flags such as `--node-id` keep their names.
            let text = line.replace("networkdb node", "").to_lowercase();
            let mut words = text.split(|it: char| !it.is_alphabetic() && !"-_".contains(it));
            let is_synonym =
                |it: &str| ["node", "member", "peer"].contains(&it.trim_end_matches('s'));
            assert!(!words.any(is_synonym), "{}: {line}", help.command);
        }
    }
    Ok(())
}

/// The output of `--help`.
#[derive(Debug, Default)]
struct Help {
    command: String,
    /// All lines but the flags and the subcommands.
    lines: Vec<String>,
    flags: Vec<Flag>,
    subcommands: Vec<String>,
}

/// A flag or an argument.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Flag {
    heading: String,
    /// For example `-o, --output <FORMAT>`.
    form: String,
    text: String,
}

impl Flag {
    fn name(&self) -> &str {
        let mut words = self.form.split([' ', '[']);
        words.find(|it| it.starts_with("--")).unwrap_or(&self.form)
    }
}

/// Returns the helps of `networkdb`. Its own help leaves out `datapath`, which findings name.
fn all_helps() -> Result<Vec<Help>> {
    let mut all = helps(&binary()?, &["networkdb"])?;
    all.extend(helps(&binary()?, &["networkdb", "datapath"])?);
    Ok(all)
}

/// Returns the help of a command, and those of its subcommands. `command` begins with the program's name.
fn helps(program: &Path, command: &[&str]) -> Result<Vec<Help>> {
    let mut run = Command::new(program);
    let output = run.args(&command[1..]).arg("--help").output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    let help = parse(command, &text)?;
    let mut children = Vec::new();
    for name in &help.subcommands {
        children.extend(helps(program, &[command, &[name]].concat())?);
    }
    Ok([help].into_iter().chain(children).collect())
}

fn parse(command: &[&str], text: &str) -> Result<Help> {
    let mut help = Help {
        command: command.join(" "),
        ..Help::default()
    };
    let mut heading = "";
    for line in text.lines().map(str::trim_end).filter(|it| !it.is_empty()) {
        let item = line.trim_start();
        if item == line {
            heading = line.strip_suffix(':').unwrap_or_default();
        }
        let kind = heading.to_lowercase();
        if kind.ends_with("commands") {
            let name = item
                .split(' ')
                .next()
                .filter(|it| item != line && *it != "help");
            help.subcommands.extend(name.map(str::to_owned));
        } else if !kind.contains("options") && kind != "arguments" {
            help.lines.push(line.to_owned());
        } else if line.starts_with("          ") {
            let flag = help.flags.last_mut().context("no flag")?;
            if item != "[possible values: true, false]" {
                let item = item.replace("Possible values:", "with these values:");
                flag.text = format!("{} {item}", flag.text).trim().to_owned();
            }
        } else if item != line {
            let (form, text) = item.split_once("  ").unwrap_or((item, ""));
            help.flags.push(Flag {
                heading: heading.to_owned(),
                form: form.to_owned(),
                text: text.trim().to_owned(),
            });
        }
    }
    help.flags.retain(|it| it.name() != "--help");
    Ok(help)
}

/// Returns the section of a command. `described` has the command whose section describes a flag.
fn section<'a>(
    help: &'a Help,
    shared: &[&Flag],
    described: &mut BTreeMap<&'a Flag, &'a str>,
) -> Result<String> {
    let mut text = format!("## {}\n```text\n", help.command);
    let plain_usage = format!("Usage: {} [OPTIONS]", help.command);
    for line in help.lines.iter().filter(|it| **it != plain_usage) {
        writeln!(text, "{line}")?;
    }
    if !help.subcommands.is_empty() {
        writeln!(text, "Commands: {}", help.subcommands.join(", "))?;
    }
    let mut elsewhere = BTreeMap::<String, Vec<&str>>::new();
    for flag in &help.flags {
        let first = *described.entry(flag).or_insert(&help.command);
        let is_long = flag.text.split(' ').count() > REPEATED_WORDS_MAX;
        if shared.contains(&flag) {
            let is_connection = flag.heading == CONNECTION;
            let name = if is_connection {
                "connection"
            } else {
                flag.name()
            };
            elsewhere.entry("Shared".into()).or_default().push(name);
        } else if first != help.command && is_long {
            let names = elsewhere.entry(format!("As for {first}")).or_default();
            names.push(flag.name());
        } else {
            writeln!(text, "  {}  {}", flag.form, flag.text)?;
        }
    }
    for (place, mut names) in elsewhere {
        names.dedup();
        writeln!(text, "  {place}: {}", names.join(", "))?;
    }
    Ok(text + "```\n\n")
}
