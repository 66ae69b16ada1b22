//! Compares facts about the programs with those that were recorded for a release.
//!
//! A fact is a line such as `networkdb up --join`. All recorded facts must still hold. A fact `A requires B` is a demand on
//! the user, so it may go, but an `A` of a release must not get a new one. `breaks.txt` lists the intended exceptions.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Result, bail, ensure};
use serde_json::Value;

pub(crate) type Facts = BTreeSet<String>;

const REQUIRES: &str = " requires ";

/// Lines `FILE: BREAK` with the intended breaks of the last release.
const BREAKS: &str = include_str!("../../breaks.txt");

/// Compares facts about an interface with the file `name` of the last release. Exactly the intended breaks must occur.
pub(crate) fn check(name: &str, facts: &Facts) -> Result<()> {
    let [release] = &releases(name)?[..] else {
        bail!("only the last release may have {name}");
    };
    let lines = BREAKS.lines().filter_map(|line| line.split_once(": "));
    let intended = lines.filter(|(file, _)| *file == name).map(|(_, it)| it);
    compare_except(&release.join(name), facts, &Vec::from_iter(intended))
}

/// Compares facts about stored state with a file. No break is accepted.
pub(crate) fn compare(file: &Path, facts: &Facts) -> Result<()> {
    compare_except(file, facts, &[])
}

/// Compares facts with a file. If the variable `RECORD` names a release, writes the file instead.
fn compare_except(file: &Path, facts: &Facts, intended: &[&str]) -> Result<()> {
    ensure!(!facts.is_empty(), "no facts for {}", file.display());
    if env::var_os("RECORD").is_some() {
        let lines: String = facts.iter().map(|fact| format!("{fact}\n")).collect();
        return Ok(fs::write(file, lines)?);
    }
    let recorded = fs::read_to_string(file)?;
    let broken = broken(&recorded.lines().map(str::to_owned).collect(), facts);
    let name = file.file_name().unwrap_or_default().display();
    let wrong = unintended(broken, intended).into_iter();
    let wrong: String = wrong.map(|it| format!("\n{name}: {it}")).collect();
    ensure!(wrong.is_empty(), "breaks {}:{wrong}", file.display());
    Ok(())
}

/// Returns the folders of the releases that have a file, or only the one that is being recorded.
pub(crate) fn releases(file: &str) -> Result<Vec<PathBuf>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    if let Some(release) = env::var_os("RECORD") {
        return Ok(vec![folder.join(release)]);
    }
    let all = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
    let mut found: Vec<PathBuf> = all.collect::<Result<_>>()?;
    found.retain(|release| release.join(file).exists());
    ensure!(!found.is_empty(), "no release has {file}");
    Ok(found)
}

/// Returns the strings, numbers and other plain values in a JSON value, with their paths.
pub(crate) fn leaves(path: &str, value: &Value) -> Vec<(String, Value)> {
    if let Some(items) = value.as_array().filter(|items| !items.is_empty()) {
        let items = items.iter().enumerate();
        let items = items.flat_map(|(at, item)| leaves(&format!("{path}[{at}]"), item));
        return items.collect();
    }
    if let Some(members) = value.as_object().filter(|members| !members.is_empty()) {
        let members = members.iter();
        let members = members.flat_map(|(name, it)| leaves(&format!("{path}.{name}"), it));
        return members.collect();
    }
    vec![(path.to_owned(), value.clone())]
}

/// Describes what no longer works as recorded.
fn broken(recorded: &Facts, now: &Facts) -> Vec<String> {
    let gone = recorded.difference(now).filter(|it| !it.contains(REQUIRES));
    let new = now.difference(recorded).filter(|fact| {
        let demand = fact.split_once(REQUIRES);
        demand.is_some_and(|(subject, _)| recorded.contains(subject))
    });
    let gone = gone.map(|fact| format!("gone: {fact}"));
    gone.chain(new.map(|fact| format!("new: {fact}"))).collect()
}

/// Returns the breaks that are not intended, and the intended ones that do not occur.
fn unintended(mut broken: Vec<String>, intended: &[&str]) -> Vec<String> {
    let absent = intended
        .iter()
        .filter(|it| !broken.iter().any(|b| b == *it));
    let absent = Vec::from_iter(absent.map(|it| format!("listed, but not broken: {it}")));
    broken.retain(|it| !intended.contains(&it.as_str()));
    [broken, absent].concat()
}

#[test]
fn exactly_the_intended_breaks_are_accepted() {
    let broken = || vec!["gone: a".to_owned(), "gone: ab".to_owned()];
    assert_eq!(unintended(broken(), &["gone: a", "gone: ab"]), [""; 0]);
    assert_eq!(
        unintended(broken(), &["gone: a", "gone: c"]),
        ["gone: ab", "listed, but not broken: gone: c"]
    );
}

#[test]
fn removals_and_new_demands_break_a_release() {
    let facts = |lines: &[&str]| lines.iter().map(ToString::to_string).collect();
    let recorded = facts(&["up", "up --a", "up requires --a"]);
    let grown = facts(&["up", "up --a", "up --b", "ps", "ps requires --c"]);
    assert_eq!(broken(&recorded, &grown), [""; 0]);
    let changed = facts(&["up", "up --b", "up requires --b"]);
    assert_eq!(
        broken(&recorded, &changed),
        ["gone: up --a", "new: up requires --b"]
    );
}
