//! `cargo xtask released DIR`: prints a Rust program that uses every public item of the checkout in `DIR`.
//!
//! The program has one line per fact, and compiles only while all facts hold. So the compiler decides what breaks a release:
//! an item may move behind a re-export, but a struct that callers can build cannot get another field.

mod checks;
mod paths;
mod syntax;

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;

use rustdoc_types::Crate;

use self::paths::Paths;

/// Packages whose libraries are released. The items of `agent` are defined in `daemon`, if the checkout has that.
const LIBRARIES: [&str; 5] = [
    "networkdb",
    "diagnostic",
    "overlay-sync",
    "libnetwork",
    "agent",
];

/// Returns the lines of the program.
pub(crate) fn program(checkout: &Path) -> Result<Vec<String>, Box<dyn Error>> {
    let crates = document(checkout)?;
    let paths = Paths::new(&crates);
    let mut lines = Vec::new();
    let exports = paths.exports().iter();
    let (hidden, public): (Vec<_>, Vec<_>) = exports.partition(|export| export.is_hidden);
    for export in public {
        lines.extend(checks::of(export, &paths));
    }
    // Callers need the hidden types in public signatures, with their methods.
    let used = paths.used();
    for export in hidden {
        if used.contains(&export.path) {
            lines.extend(checks::of(export, &paths));
        }
    }
    let mut seen = BTreeSet::new();
    lines.retain(|line| seen.insert(line.clone()));
    Ok(lines)
}

/// Runs rustdoc on the libraries that a checkout has.
fn document(checkout: &Path) -> Result<Vec<Crate>, Box<dyn Error>> {
    let exists = |name: &&str| checkout.join(name).join("src/lib.rs").exists();
    let defining = |name| match name {
        "agent" if exists(&"agent/daemon") => "daemon",
        _ => name,
    };
    let packages: Vec<&str> = LIBRARIES.into_iter().filter(exists).map(defining).collect();
    if packages.is_empty() {
        return Err(format!("{} is no checkout", checkout.display()).into());
    }
    let flags = "-Zunstable-options --output-format=json --document-hidden-items";
    let status = Command::new("cargo")
        .current_dir(checkout)
        .args(["doc", "--quiet", "--locked", "--no-deps", "--lib"])
        .args(["--all-features", "--target-dir", "target"])
        .args(packages.iter().flat_map(|name| ["--package", name]))
        .envs([("RUSTC_BOOTSTRAP", "1"), ("RUSTDOCFLAGS", flags)])
        .status()?;
    if !status.success() {
        return Err("rustdoc failed".into());
    }
    let read = |name: &str| -> Result<Crate, Box<dyn Error>> {
        let file = format!("target/doc/{}.json", name.replace('-', "_"));
        Ok(serde_json::from_slice(&fs::read(checkout.join(file))?)?)
    };
    packages.into_iter().map(read).collect()
}
