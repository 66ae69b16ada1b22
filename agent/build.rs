//! Finds the commit for `--version`: in `NETWORKDB_COMMIT`, in an archive of git, or in the checkout. Also selects an option of
//! the linker.
//!
//! A debug build does not read the checkout, because each commit would then compile this crate and its users again.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// `git archive` replaces this by the commit, see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";

/// Digits of the commit that are shown.
const DIGITS: usize = 12;

/// Has the linker keep one copy of identical functions. LLD and mold know the option, and GNU ld does not.
const FOLD: &str = "-Wl,--icf=all";

fn main() {
    let is_release = env::var("PROFILE").is_ok_and(|it| it == "release");
    if is_release && links_with(FOLD) == Some(true) {
        println!("cargo::rustc-link-arg-bins={FOLD}");
    }
    println!("cargo::rerun-if-env-changed=NETWORKDB_COMMIT");
    let given = env::var("NETWORKDB_COMMIT").ok();
    let archived = || (!ARCHIVED.starts_with('$')).then(|| ARCHIVED.to_owned());
    let commit = given.filter(|it| !it.is_empty()).or_else(archived);
    let commit = match commit.or_else(|| is_release.then(checked_out)?) {
        Some(commit) => commit.chars().take(DIGITS).collect(),
        None if !is_release => "debug build".to_owned(),
        None => {
            println!("cargo::warning=--version names no commit; set NETWORKDB_COMMIT");
            "unknown commit".to_owned()
        }
    };
    let version = env!("CARGO_PKG_VERSION");
    println!("cargo::rustc-env=NETWORKDB_VERSION={version} ({commit})");
}

/// Returns true if an empty program can be linked with an option.
fn links_with(option: &str) -> Option<bool> {
    let dir = env::var_os("OUT_DIR")?;
    fs::write(Path::new(&dir).join("empty.rs"), "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").ok()?;
    let output = Command::new(env::var_os("RUSTC")?)
        .current_dir(dir)
        .args(["empty.rs", "--target", &env::var("TARGET").ok()?])
        .args(flags.split('\x1f').filter(|it| !it.is_empty()))
        .args(env::var("RUSTC_LINKER").map(|it| format!("-Clinker={it}")))
        .arg(format!("-Clink-arg={option}"))
        .output();
    Some(output.ok()?.status.success())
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
