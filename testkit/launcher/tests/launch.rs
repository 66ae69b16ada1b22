//! Runs the launcher with scripts in place of cargo and `networkdb`.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

#[test]
fn debug_build_selects_the_workspace() {
    let printed = "build --bin networkdb --workspace --target-dir ROOT/my-linux-build --manifest-path here/../../Cargo.toml\n\
        networkdb: <--flag><two words>\n";
    let launched = launch(&["my-linux-build/debug"], "0").unwrap();
    assert_eq!(launched, (Some(7), printed.to_owned()));
}

#[test]
fn release_build_selects_only_the_default_members() {
    let (_, printed) = launch(&["target/release"], "0").unwrap();
    let start = "build --bin networkdb --profile release --target-dir ROOT/target --manifest-path ";
    assert!(printed.starts_with(start), "{printed}");
}

#[test]
fn target_is_passed_on() {
    let dirs = ["target/x86_64-unknown-linux-musl/debug", "target/debug"];
    let (_, printed) = launch(&dirs, "0").unwrap();
    let options = " --target x86_64-unknown-linux-musl --target-dir ROOT/target ";
    assert!(printed.contains(options), "{printed}");
}

#[test]
fn older_program_does_not_run_after_a_failed_build() {
    let (code, printed) = launch(&["target/debug"], "1").unwrap();
    assert_eq!(code, Some(101));
    assert!(!printed.contains("networkdb:"), "{printed}");
}

/// Creates directories, and runs the launcher in the first one. Returns its exit code and its output.
fn launch(dirs: &[&str], build_code: &str) -> io::Result<(Option<i32>, String)> {
    let temporary = tempfile::tempdir()?;
    let root = temporary.path().canonicalize()?;
    for dir in dirs {
        fs::create_dir_all(root.join(dir))?;
    }
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let launcher = root.join(dirs[0]).join("launcher");
    // This process writes no program, because a file that a parallel test's child still has open for writing cannot be run.
    let mut copy = Command::new("install");
    copy.arg(env!("CARGO_BIN_EXE_launcher")).arg(&launcher);
    assert!(copy.status()?.success(), "{copy:?}");
    symlink(
        scripts.join("networkdb.sh"),
        launcher.with_file_name("networkdb"),
    )?;
    let output = Command::new(launcher)
        .args(["--flag", "two words"])
        .env("CARGO", scripts.join("cargo.sh"))
        .env("CARGO_MANIFEST_DIR", "here")
        .env("CARGO_PKG_NAME", "launcher")
        .env("BUILD_CODE", build_code)
        .output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let printed = printed.replace(&*root.to_string_lossy(), "ROOT");
    Ok((output.status.code(), printed))
}
