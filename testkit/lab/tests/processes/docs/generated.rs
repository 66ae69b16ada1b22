//! Generates the reference of the metrics from the program, and compares it with the committed page.
//!
//! A page has its generated parts between the comments `<!-- generated: NAME -->` and `<!-- end -->`. With `UPDATE_DOCS=1` the
//! tests rewrite these parts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};
use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};
use lab::e2e::agent::Agent;
use lab::e2e::process::{SOON, until};
use lab::hosts;
use lab::overlay::Overlay;

use super::{METRICS, read, workspace};

/// Labels whose values depend on the cluster.
const OPEN_LABELS: [&str; 5] = ["cluster", "hostname", "network", "node", "version"];

/// Metrics that appear only after the first probe or comparison.
const LATE_METRICS: [&str; 3] = [
    "networkdb_datapath_tunnel_round_trip_seconds{",
    "networkdb_datapath_full_sync_age_seconds{",
    "networkdb_services_full_sync_age_seconds{",
];

#[test]
fn metric_reference_is_current() -> Result<()> {
    check(METRICS, "all agents", &table(&common_families()?)?)
}

#[test]
#[ignore = "needs root"]
fn as_root_metric_reference_of_the_data_path_is_current() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    let config = r#"{"overlay-networks": {"ov1": {"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}}}"#;
    let name = format!("docs{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, 171, config, &["--network", "ov1"])?;
    let _first = bed.container(1, "ov1", 11, &["10.0.1.0/24"])?;
    let _second = bed.container(2, "ov1", 12, &["10.0.1.0/24"])?;
    let mut text = String::new();
    until(&format!("the metrics {LATE_METRICS:?}"), 3 * SOON, || {
        text = bed.get(1, "/metrics")?;
        Ok(LATE_METRICS.iter().all(|name| text.contains(name)))
    })?;
    let (mut added, common) = (families(&text)?, common_families()?);
    added.retain(|name, _| !common.contains_key(name));
    check(METRICS, "data path", &table(&added)?)
}

/// A metric with all its samples.
#[derive(Debug, Default)]
struct Family {
    help: String,
    kind: String,
    /// Values by label.
    labels: BTreeMap<String, BTreeSet<String>>,
}

/// Returns the metrics of an agent without a data path.
fn common_families() -> Result<BTreeMap<String, Family>> {
    let agent = Agent::start("node", &["--network", "net"])?;
    agent.wait_attached("net")?;
    families(&agent.get("/metrics")?)
}

/// Parses the text format of Prometheus, in which each family begins with its `HELP` line.
fn families(text: &str) -> Result<BTreeMap<String, Family>> {
    let mut families = BTreeMap::new();
    for part in text.split("# HELP ").skip(1) {
        let mut lines = part.lines();
        let first = lines.next().and_then(|line| line.split_once(' '));
        let (name, help) = first.with_context(|| format!("no help in {part}"))?;
        let second = lines.next().unwrap_or_default();
        let kind = second.strip_prefix(&format!("# TYPE {name} "));
        let mut family = Family {
            help: help.to_owned(),
            kind: kind.with_context(|| format!("no type in {part}"))?.into(),
            ..Family::default()
        };
        let lists = lines.filter_map(|line| line.split_once('{')?.1.rsplit_once("\"}"));
        let pairs = lists.flat_map(|(list, _)| list.split("\","));
        for (label, value) in pairs.filter_map(|pair| pair.split_once("=\"")) {
            // All histograms have this label for their buckets.
            if label != "le" {
                let values = family.labels.entry(label.to_owned()).or_default();
                values.insert(value.to_owned());
            }
        }
        families.insert(name.to_owned(), family);
    }
    ensure!(!families.is_empty(), "no metrics in {text}");
    Ok(families)
}

fn table(families: &BTreeMap<String, Family>) -> Result<String> {
    let mut text = "| name | type | labels | meaning |\n|---|---|---|---|\n".to_owned();
    for (name, Family { help, kind, labels }) in families {
        let labels = labels.iter().map(|(label, values)| {
            let values: Vec<&str> = values.iter().map(String::as_str).collect();
            match OPEN_LABELS.contains(&label.as_str()) {
                true => format!("`{label}`"),
                false => format!("`{label}`: {}", values.join(", ")),
            }
        });
        let labels = labels.collect::<Vec<_>>().join("; ");
        writeln!(text, "| `{name}` | {kind} | {labels} | {help} |")?;
    }
    Ok(text)
}

/// Fails if a generated part of a page differs from `wanted`. With `UPDATE_DOCS=1` replaces it instead.
pub(super) fn check(page: &str, part: &str, wanted: &str) -> Result<()> {
    // Two tests write parts of one page.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
    let (start, end) = (format!("<!-- generated: {part} -->\n"), "<!-- end -->\n");
    let text = read(page)?;
    let parts = text.split_once(&start);
    let parts = parts.and_then(|(before, rest)| Some((before, rest.split_once(end)?)));
    let (before, (present, after)) = parts.with_context(|| format!("{page} has no {start}"))?;
    let wanted = format!("\n{}\n\n", wanted.trim_end());
    if present == wanted {
        return Ok(());
    }
    if env::var_os("UPDATE_DOCS").is_none_or(|value| value != "1") {
        let mut lines = present.lines().zip(wanted.lines());
        let (old, new) = lines.find(|(old, new)| old != new).unwrap_or_default();
        bail!(
            "{page} is stale; run `UPDATE_DOCS=1 cargo test --workspace --test processes docs`\n\
             first difference:\n   page: {old}\nprogram: {new}"
        );
    }
    // Other tests read the page at the same time.
    let path = workspace().join(page);
    let new = path.with_extension("new");
    fs::write(&new, [before, &start, &wanted, end, after].concat())?;
    Ok(fs::rename(new, path)?)
}
