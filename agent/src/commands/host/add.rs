//! `networkdb add`: copies this program to other hosts over SSH, and joins them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write as _};
use std::process::{Command, ExitCode, Stdio};
use std::thread;

use anyhow::{Context as _, Result, ensure};

use super::{Home, JoinToken, MEMBERS_MAX, live_members, up};
use crate::commands::args::{AddArgs, UpArgs};
use crate::{print_error, print_line};

/// Installs the program from the first bytes of the input, and joins with the token that follows.
const SCRIPT: &str = r#"set -e
if [ "$(id -u)" = 0 ]; then sudo=; else sudo="sudo -n"; fi
to=/usr/local/bin/networkdb
$sudo sh -c 'head -c "$1" >"$2.new" && chmod 755 "$2.new" && "$2.new" --version >/dev/null && mv "$2.new" "$2"' sh SIZE $to
exec $sudo $to up --join -"#;

/// Runs the command. This host becomes a member first.
pub(crate) async fn add(args: &AddArgs) -> Result<ExitCode> {
    let home = Home::default();
    if live_members(&home).await.is_err() {
        let done = up(&UpArgs::default()).await?;
        ensure!(done == ExitCode::SUCCESS, "this host is not up");
    }
    let mut members = live_members(&home).await?;
    members.truncate(MEMBERS_MAX);
    let keys = home.read_keys()?;
    let token = JoinToken { keys, members }.to_string();
    let results: Vec<Result<()>> = thread::scope(|scope| {
        let running = args
            .hosts
            .iter()
            .map(|host| scope.spawn(|| join(host, &token)));
        let running: Vec<_> = running.collect();
        let ended = running
            .into_iter()
            .map(|thread| thread.join().expect("it does not panic"));
        ended.collect()
    });
    let mut code = ExitCode::SUCCESS;
    for (host, result) in args.hosts.iter().zip(results) {
        match result {
            Ok(()) => print_line(&format!("{host} is up.")),
            Err(error) => {
                print_error(&format!("{host}: {error:#}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

fn join(host: &str, token: &str) -> Result<()> {
    let mut program = File::open("/proc/self/exe")?;
    let size = program.metadata()?.len();
    let script = SCRIPT.replace("SIZE", &size.to_string());
    let mut ssh = Command::new("ssh");
    // The host is no option, even if it begins with a dash.
    ssh.args([OsStr::new("--"), host.as_ref(), script.as_ref()]);
    let mut child = ssh
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run ssh")?;
    let mut input = child.stdin.take().context("a pipe")?;
    let sent = io::copy(&mut program, &mut input).and_then(|_| input.write_all(token.as_bytes()));
    drop(input);
    let output = child.wait_with_output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(status.success(), "{} (ssh: {status})", error.trim());
    // If the host has not read all input, it has reported an error.
    Ok(sent?)
}
