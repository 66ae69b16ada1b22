//! Checks that the documentation names exactly the metrics, paths, problems and flags of the program.

mod commands;
mod generated;
mod links;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::binary;
use lab::skip;
use serde_json::Value;

/// Suffixes of samples whose family has another name.
const SAMPLE_ENDS: [&str; 3] = ["_bucket", "_sum", "_count"];

/// Reference of the metrics.
const METRICS: &str = "docs/reference/metrics.md";

/// Reference of the findings.
const FINDINGS: &str = "docs/reference/findings.md";

/// Reference of access control.
const ACCESS: &str = "docs/reference/access.md";

/// Reference of `/v1`.
const API: &str = "docs/reference/api.md";

/// Reference of the paths that Docker has, too.
const DOCKER_TOOLS: &str = "docs/reference/docker-tools.md";

/// The tests in [`generated`] compare the reference with the agent.
#[test]
fn documented_metrics_exist() -> Result<()> {
    let reference = read(METRICS)?;
    let existing = [
        rows(&reference, "All agents")?,
        rows(&reference, "Data path")?,
        rows(&reference, "Names")?,
        rows(&reference, "Hosts")?,
        rows(&reference, "Findings by code")?,
    ];
    let existing: BTreeSet<&str> = existing.into_iter().flatten().collect();
    let mut pages = markdown_files()?;
    pages.retain(|page| page.starts_with("docs/"));
    pages.push("docs/alerts.yml".to_owned());
    for page in pages {
        let text = read(&page)?;
        let named = ["networkdb_", "process_"].map(|start| words(&text, start));
        for name in named.into_iter().flatten() {
            let is_known = existing.contains(family(name, &existing));
            assert!(is_known, "{page}: unknown metric {name}");
        }
    }
    Ok(())
}

#[test]
fn every_finding_and_drop_reason_is_documented() -> Result<()> {
    let agent = Agent::start("node", &["--network", "net"])?;
    agent.wait_attached("net")?;
    let text = agent.get("/metrics")?;
    let labels = |start: &str| -> BTreeSet<&str> {
        let samples = text.lines().filter_map(|line| line.strip_prefix(start));
        samples.filter_map(|rest| rest.split('"').next()).collect()
    };
    let reasons = labels("networkdb_dropped_total{reason=\"");
    let findings = labels("networkdb_findings{kind=\"");
    ensure!(!reasons.is_empty() && !findings.is_empty(), "{text}");

    let alerts = read("docs/alerts.yml")?;
    let (metrics, codes) = (read(METRICS)?, read(FINDINGS)?);
    let dropped = rows(&metrics, "Dropped messages")?;
    same(METRICS, &dropped, "/metrics", &reasons);
    let kinds = codes.lines().filter_map(|line| line.strip_prefix("## "));
    let kinds = kinds.filter(|kind| *kind != "note").collect();
    same(FINDINGS, &kinds, "/metrics", &findings);
    for (matcher, labels) in [("reason=~\"", &reasons), ("kind=~\"", &findings)] {
        let patterns = alerts.split(matcher).skip(1);
        let patterns = patterns.filter_map(|it| it.split('"').next());
        for label in patterns.flat_map(|it| it.split('|')) {
            assert!(labels.contains(label), "docs/alerts.yml: label {label:?}");
        }
    }
    Ok(())
}

#[test]
fn every_http_path_is_documented() -> Result<()> {
    let agent = Agent::start("node", &["--network", "net"])?;
    let (guide, reference) = (read(DOCKER_TOOLS)?, read(API)?);
    let help = agent.get("/help")?;
    let paths: Vec<&str> = help.lines().filter(|line| line.len() > 1).skip(1).collect();
    ensure!(paths.len() > 10, "{help}");
    for path in paths {
        let forms = [' ', '?', '\'', ',', '`', '\n'].map(|end| format!("{path}{end}"));
        assert!(
            forms.iter().any(|it| guide.contains(it)),
            "{DOCKER_TOOLS}: no {path}"
        );
    }
    let document: Value = serde_json::from_str(&agent.get("/v1/openapi.json")?)?;
    let paths = document["paths"].as_object().context("paths")?;
    ensure!(paths.len() > 10, "{document}");
    for (path, methods) in paths {
        for (method, operation) in methods.as_object().context("methods")? {
            let row = format!("`{} {path}`", method.to_uppercase());
            assert!(reference.contains(&row), "{API}: no {row}");
            if operation["requestBody"]["content"]["application/json"].is_object() {
                for status in ["400", "413", "415", "422"] {
                    let answer = &operation["responses"][status];
                    assert!(answer.is_object(), "{row} does not list {status}");
                }
            }
        }
    }
    for code in reference.split('`') {
        let Some((method, path)) = code.split_once(" /v1/") else {
            continue;
        };
        if ["GET", "PUT", "POST", "DELETE"].contains(&method) {
            let (method, path) = (method.to_lowercase(), format!("/v1/{path}"));
            let found = document["paths"][&path].get(&method);
            assert!(found.is_some(), "{API}: {method} {path} does not exist");
        }
    }
    Ok(())
}

#[test]
fn every_problem_type_is_documented() -> Result<()> {
    let source = read("diagnostic/src/http/problem.rs")?;
    let kinds = source
        .split_once("kinds! {")
        .context("the list of problems")?;
    let kinds = kinds.1.split_once("\n    }").context("its end")?.0;
    // `name, STATUS, "urn", "title";`
    let urns = kinds
        .lines()
        .filter(|line| line.trim_end().ends_with(';'))
        .filter_map(|line| line.split('"').nth(1));
    let urns: BTreeSet<String> = urns
        .map(|urn| format!("urn:networkdb:problem:{urn}"))
        .collect();
    ensure!(urns.len() > 10, "{kinds}");
    let reference = read(API)?;
    let named: BTreeSet<&str> = words(&reference, "urn:networkdb:problem:").collect();
    same(
        API,
        &named,
        "problem.rs",
        &urns.iter().map(String::as_str).collect(),
    );
    Ok(())
}

#[test]
fn every_diagnostic_flag_is_documented() -> Result<()> {
    let help = Command::new(binary()?).args(["agent", "--help"]).output()?;
    let help = String::from_utf8(help.stdout)?;
    let guide = read(ACCESS)?;
    let wanted: BTreeSet<&str> = words(&help, "--")
        .filter(|flag| flag.starts_with("--diagnostic") || flag.starts_with("--network-diagnostic"))
        .collect();
    ensure!(wanted.len() > 5, "{help}");
    let named: BTreeSet<&str> = words(&guide, "--").collect();
    let missing: Vec<_> = wanted.difference(&named).collect();
    assert!(missing.is_empty(), "{ACCESS}: no {missing:?}");
    Ok(())
}

#[test]
fn each_fault_raises_one_alert() -> Result<()> {
    if skip::unless_installed(&["promtool"])? {
        return Ok(());
    }
    let output = Command::new("promtool")
        .args(["test", "rules"])
        .arg(workspace().join("testkit/lab/tests/processes/alerts.yml"))
        .output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    Ok(())
}

/// Returns the names in the first column of a section's table.
fn rows<'a>(guide: &'a str, section: &str) -> Result<BTreeSet<&'a str>> {
    let found = guide.split_once(&format!("\n## {section}\n"));
    let text = found.with_context(|| section.to_owned())?.1;
    let text = text.split("\n#").next().unwrap_or_default();
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `"));
    let names = rows.filter_map(|line| line.split('`').next());
    Ok(names.filter(|name| *name != "reason").collect())
}

/// Returns the paths of all Markdown files, relative to the workspace. Omits hidden directories and build output.
fn markdown_files() -> Result<Vec<String>> {
    let (mut files, mut dirs) = (Vec::new(), vec![String::new()]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(workspace().join(&dir))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(".md") {
                files.push(format!("{dir}{name}"));
            } else if entry.file_type()?.is_dir()
                && !name.starts_with('.')
                && !["target", "node_modules"].contains(&&*name)
            {
                dirs.push(format!("{dir}{name}/"));
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the whole words that begin with `start`.
fn words<'a>(text: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    text.match_indices(start).filter_map(move |(at, _)| {
        let is_part = |it: char| it.is_ascii_alphanumeric() || it == '_' || it == '-';
        let is_whole = !text[..at].ends_with(is_part);
        let rest = &text[at..];
        let length = rest[start.len()..].find(|it| !is_part(it));
        let end = length.map_or(rest.len(), |length| start.len() + length);
        (is_whole && end > start.len()).then_some(&rest[..end])
    })
}

/// Returns the metric family of a sample.
fn family<'a>(name: &'a str, existing: &BTreeSet<&str>) -> &'a str {
    let bases = SAMPLE_ENDS.iter().filter_map(|end| name.strip_suffix(end));
    let mut bases = bases.filter(|base| existing.contains(base));
    bases.next().unwrap_or(name)
}

fn same(here: &str, named: &BTreeSet<&str>, there: &str, existing: &BTreeSet<&str>) {
    let missing: Vec<_> = existing.difference(named).collect();
    assert!(missing.is_empty(), "{here} does not name {missing:?}");
    let unknown: Vec<_> = named.difference(existing).collect();
    assert!(unknown.is_empty(), "{there} has no {unknown:?}");
}

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(workspace().join(path)).with_context(|| path.to_owned())
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
