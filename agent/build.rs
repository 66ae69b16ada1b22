//! Finds the commit for `--version`: in `NETWORKDB_COMMIT`, in an archive of git, or in the checkout.

use std::env;
use std::path::Path;
use std::process::Command;

/// `git archive` replaces this by the commit, see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";

/// Digits of the commit that are shown.
const DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-env-changed=NETWORKDB_COMMIT");
    let given = env::var("NETWORKDB_COMMIT").ok();
    let archived = || (!ARCHIVED.starts_with('$')).then(|| ARCHIVED.to_owned());
    let commit = given.filter(|it| !it.is_empty()).or_else(archived);
    let commit = match commit.or_else(checked_out) {
        Some(commit) => commit.chars().take(DIGITS).collect(),
        None => {
            println!("cargo::warning=--version names no commit; set NETWORKDB_COMMIT");
            "unknown commit".to_owned()
        }
    };
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=NETWORKDB_VERSION={version} ({commit})");
}

/// Returns the commit of the checkout, and has cargo run this again after it has changed.
fn checked_out() -> Option<String> {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // A missing file would count as changed in each build.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
