//! Real processes: building, starting, reading output, signals and exit codes.
//!
//! Every wait is for a line, an exit or a condition, and has a deadline. Dropping a [`Process`] kills it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

/// Deadline for operations that take a healthy node well under a second, with room for a busy machine.
pub const SOON: Duration = Duration::from_secs(20);

/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Longest interval between checks, late in a long wait.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Lines of a pipe, with a notification of each change.
type Output = Arc<(Mutex<PipeLines>, Condvar)>;

/// Lines that a process wrote to a pipe.
#[derive(Debug, Default)]
struct PipeLines {
    lines: Vec<String>,
    ended: bool,
}

/// A running process whose output is read continuously.
#[derive(Debug)]
pub struct Process {
    child: Child,
    stdout: Output,
    stderr: Output,
}

impl Process {
    /// Starts `networkdb` with arguments.
    pub fn start<S: AsRef<str>>(args: &[S]) -> Result<Self> {
        Self::start_program(&binary()?, args)
    }

    /// Starts another program with arguments.
    pub fn start_program<S: AsRef<str>>(program: &Path, args: &[S]) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(args.iter().map(AsRef::as_ref));
        Self::start_command(command)
    }

    /// Starts a command with its output piped.
    pub fn start_command(mut command: Command) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {}", command.get_program().display()))?;
        let stdout = collect(child.stdout.take().context("stdout is piped")?);
        let stderr = collect(child.stderr.take().context("stderr is piped")?);
        Ok(Self {
            child,
            stdout,
            stderr,
        })
    }

    /// Waits for the `count`th line of stdout that begins with `prefix`, and returns the rest of the line.
    pub fn line(&self, prefix: &str, count: usize) -> Result<String> {
        let find = |lines: &[String]| {
            let rests = lines.iter().filter_map(|line| line.strip_prefix(prefix));
            rests.map(str::to_owned).nth(count - 1)
        };
        let found = wait_for(&self.stdout, find);
        found.with_context(|| format!("no line {prefix:?} number {count}; {}", self.output_text()))
    }

    /// Waits for the `count`th line of stderr that contains `text`.
    pub fn logged(&self, text: &str, count: usize) -> Result<()> {
        let find = |lines: &[String]| {
            let hits = lines.iter().filter(|line| line.contains(text)).count();
            (hits >= count).then_some(())
        };
        let found = wait_for(&self.stderr, find);
        found.with_context(|| {
            format!(
                "no log line {text:?} number {count}; {}",
                self.output_text()
            )
        })
    }

    /// Returns the lines of stderr so far.
    #[must_use]
    pub fn log(&self) -> Vec<String> {
        lock(&self.stderr).lines.clone()
    }

    /// Waits until stderr is closed, and returns its lines.
    pub fn whole_log(&self) -> Result<Vec<String>> {
        let waited = self
            .stderr
            .1
            .wait_timeout_while(lock(&self.stderr), SOON, |log| !log.ended);
        let (log, _) = waited.expect("readers do not panic");
        ensure!(log.ended, "stderr is still open: {:?}", log.lines.last());
        Ok(log.lines.clone())
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(self.pid()?, signal).context("send a signal")
    }

    /// Returns true if the process has exited.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Waits for the exit and returns the exit code; `None` after a signal.
    pub fn exit_code(&mut self) -> Result<Option<i32>> {
        let mut status: Option<ExitStatus> = None;
        until("the process to exit", SOON, || {
            status = self.child.try_wait()?;
            Ok(status.is_some())
        })?;
        Ok(status.and_then(|status| status.code()))
    }

    /// Returns the resident memory in bytes.
    pub fn resident_bytes(&self) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib: u64 = line
            .and_then(|line| line.trim().strip_suffix(" kB"))
            .context("VmRSS in kB")?
            .trim()
            .parse()?;
        Ok(kib * 1_024)
    }

    fn pid(&self) -> Result<Pid> {
        let id = i32::try_from(self.child.id())?;
        Pid::from_raw(id).context("the process has an id")
    }

    /// Returns both outputs for an error message.
    fn output_text(&self) -> String {
        let text = |output: &Output| lock(output).lines.join("\n");
        let (stdout, stderr) = (text(&self.stdout), text(&self.stderr));
        format!("output:\nstdout:\n{stdout}\nstderr:\n{stderr}")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process has exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Waits until a condition is true and returns how long that took. An error of the condition ends the wait.
pub fn until(
    what: &str,
    limit: Duration,
    mut holds: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    let start = now();
    while !holds().with_context(|| format!("waiting for {what}"))? {
        ensure!(start.elapsed() < limit, "waited {limit:?} for {what}");
        // Leaves the CPU to other tests, and adds at most 1 % to a long wait.
        thread::sleep((start.elapsed() / 100).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
    Ok(start.elapsed())
}

/// Checks repeatedly that a condition stays true for some time.
pub fn stays(what: &str, time: Duration, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = now();
    while start.elapsed() < time {
        ensure!(
            holds()?,
            "no longer true after {:?}: {what}",
            start.elapsed()
        );
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the current time.
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "deadlines and measurements of real processes need the real clock"
)]
pub fn now() -> Instant {
    Instant::now()
}

/// Prints a measurement, bypassing the output capture of the test harness.
pub fn note(text: &str) {
    // Nothing can be reported when stderr is closed.
    drop(writeln!(std::io::stderr(), "measured: {text}"));
}

/// Writes a key file with a new key, readable only by its owner.
pub fn write_key_file(path: &Path) -> Result<()> {
    let keys = Command::new(binary()?).arg("keygen").output()?;
    ensure!(keys.status.success(), "keygen: {}", keys.status);
    let mut file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    Ok(file.write_all(&keys.stdout)?)
}

/// Returns the path of `networkdb`, or the path in `NETWORKDB_BIN`.
pub fn binary() -> Result<PathBuf> {
    program("networkdb", "NETWORKDB_BIN")
}

/// Copies `networkdb`. If this process wrote the copy, a child of another test could inherit the open file, and the kernel would
/// refuse to run it.
pub fn copy_binary(to: &Path) -> Result<()> {
    let copied = Command::new("install").arg(binary()?).arg(to).status()?;
    ensure!(copied.success(), "install {}: {copied}", to.display());
    Ok(())
}

/// Returns the path of `networkdb-test`, or the path in `NETWORKDB_TEST_BIN`.
pub fn networkdb_test_binary() -> Result<PathBuf> {
    program("networkdb-test", "NETWORKDB_TEST_BIN")
}

/// Returns the path of `testkit`, which runs the helper processes of a test.
pub fn testkit_binary() -> Result<PathBuf> {
    program("testkit", "TESTKIT_BIN")
}

/// Returns the path of `ssd`.
pub fn ssd_binary() -> Result<PathBuf> {
    program("ssd", "SSD_BIN")
}

/// Returns the path of `diagnosticClient`.
pub fn client_binary() -> Result<PathBuf> {
    program("diagnosticClient", "CLIENT_BIN")
}

/// Returns the path of a program of this workspace. Cargo builds it before its first use, unless an environment variable
/// names another one. `testkit` uses the programs in its own directory if they exist.
fn program(name: &'static str, variable: &str) -> Result<PathBuf> {
    static FOUND: Mutex<BTreeMap<&str, PathBuf>> = Mutex::new(BTreeMap::new());
    if let Some(path) = std::env::var_os(variable) {
        return Ok(path.into());
    }
    let mut found = FOUND.lock().expect("no holder panics");
    if let Some(path) = found.get(name) {
        return Ok(path.clone());
    }
    let this = std::env::current_exe()?;
    let sibling = this.with_file_name(name);
    let path = match this.ends_with("testkit") && sibling.exists() {
        true => sibling,
        false => built_binary(name)?,
    };
    found.insert(name, path.clone());
    Ok(path)
}

/// Builds a program in the target directory of the running test, and returns its path. After `cargo test` it is up to
/// date.
fn built_binary(name: &str) -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let profile = test
        .ancestors()
        .find(|dir| dir.ends_with("debug") || dir.ends_with("release"))
        .context("the test runs from a target directory of cargo")?;
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command
        .args(["build", "--quiet", "--bin", name])
        .arg("--target-dir")
        .arg(profile.parent().context("a profile has a directory")?)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    let is_release = profile.ends_with("release");
    if is_release {
        command.arg("--release");
    }
    // A release build of the product never has the features of testkit.
    if !(is_release && ["networkdb", "ssd", "diagnosticClient"].contains(&name)) {
        command.arg("--workspace");
    }
    // Variables that cargo sets for a test would make build scripts run again.
    for (variable, _) in std::env::vars_os() {
        let text = variable.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&variable);
        }
    }
    let status = command.status().context("run cargo build")?;
    ensure!(status.success(), "cargo build --bin {name}: {status}");
    Ok(profile.join(name))
}

/// Reads a pipe to its end in the background.
fn collect(pipe: impl Read + Send + 'static) -> Output {
    let output = Output::default();
    let shared = Arc::clone(&output);
    thread::spawn(move || {
        for line in BufReader::new(pipe).lines() {
            let Ok(line) = line else { break };
            lock(&shared).lines.push(line);
            shared.1.notify_all();
        }
        lock(&shared).ended = true;
        shared.1.notify_all();
    });
    output
}

/// Waits until `find` returns a value or the output ends.
fn wait_for<T>(output: &Output, find: impl Fn(&[String]) -> Option<T>) -> Option<T> {
    let missing = |pipe: &mut PipeLines| !pipe.ended && find(&pipe.lines).is_none();
    let waited = output.1.wait_timeout_while(lock(output), SOON, missing);
    let (pipe, _) = waited.expect("readers do not panic");
    find(&pipe.lines)
}

fn lock(output: &Output) -> MutexGuard<'_, PipeLines> {
    output.0.lock().expect("readers do not panic")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_with_the_condition_or_the_deadline() {
        let mut polls = 0;
        let third = until("three looks", SOON, || {
            polls += 1;
            Ok(polls == 3)
        });
        assert!(third.is_ok());
        let error = until("never", Duration::ZERO, || Ok(false)).unwrap_err();
        assert_eq!(error.to_string(), "waited 0ns for never");
    }
}
