//! Runs the agent as a service: as a systemd unit if systemd runs, or else as a background process.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::file::sync_parent;
use daemon::process::install::{AGENT_UNIT, DIR, install_program, is_written, link_for_sudo};
use daemon::process::print_error;
pub(super) use daemon::state::private_file::remove_file;
use rustix::fs::statvfs;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::Home;

/// A directory that exists while systemd runs.
const SYSTEMD: &str = "/run/systemd/system";

/// The unit through which the agent configures systemd-resolved. It is enabled only on a host that exposes a network.
const RESOLVED_UNIT: &str = "networkdb-resolved.socket";

/// Names and texts of the units, the same as in the Debian package. All services except the agent are socket-activated.
const UNITS: [(&str, &str); 10] = [
    (
        AGENT_UNIT,
        include_str!("../../../../packaging/systemd/networkdb.service"),
    ),
    (
        "networkdb-shim.socket",
        include_str!("../../../../packaging/systemd/networkdb-shim.socket"),
    ),
    (
        "networkdb-docker.socket",
        include_str!("../../../../packaging/systemd/networkdb-docker.socket"),
    ),
    (
        "networkdb-shim.service",
        include_str!("../../../../packaging/systemd/networkdb-shim.service"),
    ),
    (
        "networkdb-wg.socket",
        include_str!("../../../../packaging/systemd/networkdb-wg.socket"),
    ),
    (
        "networkdb-wg.service",
        include_str!("../../../../packaging/systemd/networkdb-wg.service"),
    ),
    (
        "networkdb-podman.socket",
        include_str!("../../../../packaging/systemd/networkdb-podman.socket"),
    ),
    (
        "networkdb-podman.service",
        include_str!("../../../../packaging/systemd/networkdb-podman.service"),
    ),
    (
        RESOLVED_UNIT,
        include_str!("../../../../packaging/systemd/networkdb-resolved.socket"),
    ),
    (
        "networkdb-resolved@.service",
        include_str!("../../../../packaging/systemd/networkdb-resolved@.service"),
    ),
];

/// The units of `wireguard-go` that releases up to 0.1.6 have written and enabled. They outlast a reboot.
const FORMER_UNITS: [&str; 3] = [
    "networkdb-wireguard.service",
    "networkdb-wireguard.socket",
    "sockets.target.wants/networkdb-wireguard.socket",
];

/// Directories of the units of packages.
const PACKAGED: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];

/// User of the agent, in the format of systemd-sysusers.
const USER: &str = include_str!("../../../../packaging/systemd/networkdb.conf");

/// Longest wait for the agent to exit after a signal. It exceeds the timeouts of the agent's own shutdown.
const END_MAX: Duration = Duration::from_secs(20);

/// Interval between two checks whether the agent has exited.
const END_PERIOD: Duration = Duration::from_millis(20);

/// Prefix of the line in which our programs report their error.
const ERROR: &str = "networkdb: ";

/// Limit on the lines of the journal in an error.
const LINES_MAX: usize = 4;

/// An agent that was started.
#[derive(Debug)]
pub(super) enum Started {
    /// A systemd unit. Its log starts after the journal position `cursor`.
    Unit {
        cursor: Option<String>,
    },
    Process(Child),
}

impl Started {
    /// Fails with the agent's own error if the agent has exited.
    pub(super) fn check(&mut self, home: &Home) -> Result<()> {
        let log = match self {
            Self::Unit { cursor } => journal(cursor.as_deref()),
            Self::Process(child) => match child.try_wait()? {
                Some(_) => fs::read_to_string(home.log()).unwrap_or_default(),
                None => return Ok(()),
            },
        };
        let error = log.lines().rev().find_map(|line| line.strip_prefix(ERROR));
        let is_full = statvfs(home.dir()).is_ok_and(|disk| disk.f_bavail == 0);
        match (error, self) {
            (Some(error), _) => bail!("the agent has exited: {error}"),
            (None, Self::Unit { .. }) => Ok(()),
            (None, Self::Process(_)) if is_full => bail!(
                "the agent has exited, and the disk of {} is full",
                home.dir().display()
            ),
            (None, Self::Process(_)) => {
                let last = log.lines().last().unwrap_or("it has logged nothing");
                bail!("the agent has exited: {last}")
            }
        }
    }
}

/// Returns the log of the agent's unit after a position. It is empty if the journal cannot be read.
fn journal(cursor: Option<&str>) -> String {
    let mut command = Command::new("journalctl");
    command.args(["--quiet", "--output=cat", "--unit", AGENT_UNIT]);
    command.arg(cursor.map_or("--since=-1min".to_owned(), |it| {
        format!("--after-cursor={it}")
    }));
    let output = command.output().map(|it| it.stdout).unwrap_or_default();
    String::from_utf8_lossy(&output).into_owned()
}

/// Returns the position of the last line in the journal.
fn journal_cursor() -> Option<String> {
    let mut command = Command::new("journalctl");
    let output = command
        .args(["--quiet", "--lines=0", "--show-cursor"])
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.split_once("-- cursor: ")?.1.trim().to_owned())
}

/// Returns true if systemd starts the services of this host.
pub(crate) fn has_systemd() -> bool {
    Path::new(SYSTEMD).is_dir()
}

/// Starts the agent. With systemd, also enables it at boot.
pub(super) fn start(home: &Home) -> Result<Started> {
    if has_systemd() {
        if !is_packaged() {
            run("systemd-sysusers", &["--inline", USER.trim()])?;
            let program = install_program()?;
            link_for_sudo(&program)
                .unwrap_or_else(|error| print_error(&format!("warning: {error:#}")));
            for (name, text) in units(&program) {
                let path = Path::new(DIR).join(name);
                if !path.is_file() {
                    remove_file(&path)?;
                }
                let written = fs::write(&path, text)
                    .and_then(|()| File::open(&path)?.sync_all())
                    .and_then(|()| sync_parent(&path));
                written.with_context(|| format!("cannot write {}", path.display()))?;
            }
            for name in FORMER_UNITS {
                remove_file(&Path::new(DIR).join(name))?;
            }
            run("systemctl", &["daemon-reload"])?;
        }
        let mut enable = vec!["enable", "--now"];
        enable.extend(
            UNITS.iter().map(|(name, _)| name).filter(|it| {
                **it == AGENT_UNIT || it.ends_with(".socket") && **it != RESOLVED_UNIT
            }),
        );
        return start_unit(home, &enable);
    }
    spawn(home)
}

/// Starts the agent without installing or enabling anything.
pub(super) fn start_once(home: &Home) -> Result<Started> {
    match has_units() {
        true => start_unit(home, &["start", AGENT_UNIT]),
        false => spawn(home),
    }
}

fn has_units() -> bool {
    has_systemd() && (is_packaged() || is_written())
}

fn start_unit(home: &Home, args: &[&str]) -> Result<Started> {
    let cursor = journal_cursor();
    let mut started = Started::Unit {
        cursor: cursor.clone(),
    };
    if let Err(error) = run("systemctl", args) {
        // Flush the journal first, or its last lines may be missing.
        drop(run("journalctl", &["--sync"]));
        started.check(home)?;
        return Err(failure_of_unit(&journal(cursor.as_deref())).map_or(error, |it| anyhow!(it)));
    }
    Ok(started)
}

/// Returns systemd's log lines about a unit that has failed before the agent could report an error.
fn failure_of_unit(log: &str) -> Option<String> {
    // Skip the lines about `modprobe`, because the unit ignores its errors.
    let lines = log
        .lines()
        .filter(|it| !it.starts_with("Starting ") && !it.contains("modprobe"));
    let lines = Vec::from_iter(
        lines
            .take_while(|it| !it.contains("Failed with result"))
            .take(LINES_MAX),
    );
    let mut text = format!(
        "systemd cannot start the agent: {}",
        lines.first().map(|_| lines.join("; "))?
    );
    if text.contains("step EXEC") && Path::new("/sys/fs/selinux/enforce").exists() {
        text += "; if the program was moved here, it has kept its SELinux label, so run: restorecon $(which networkdb)";
    }
    Some(text)
}

fn spawn(home: &Home) -> Result<Started> {
    let log = home.log();
    // Keep the log of the last run, which can show why the agent exited.
    match fs::rename(&log, log.with_extension("log.old")) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        Ok(()) | Err(_) => {}
    }
    let log = File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = agent(home);
    command
        .stdin(Stdio::null())
        .current_dir("/")
        .process_group(0);
    let child = command.stdout(log.try_clone()?).stderr(log).spawn();
    Ok(Started::Process(child.context("cannot start the agent")?))
}

/// Enables the unit through which an agent under systemd configures systemd-resolved. Without the unit, the agent's
/// status reports the error.
pub(crate) fn allow_resolved() -> Result<()> {
    let dirs = [DIR].into_iter().chain(PACKAGED);
    let is_installed = dirs
        .map(Path::new)
        .any(|it| it.join(RESOLVED_UNIT).exists());
    match geteuid().is_root() && has_systemd() && is_installed {
        true => run("systemctl", &["enable", "--now", RESOLVED_UNIT]),
        false => Ok(()),
    }
}

/// Returns the command that runs the agent.
pub(super) fn agent(home: &Home) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("networkdb").args(["agent", "--config"]);
    command.arg(home.config());
    command
}

/// Stops the agent, by force if it hangs. Returns false if none runs.
pub(super) fn stop(home: &Home) -> Result<bool> {
    end_agent(home).inspect(|_| diagnostic::restart::end(&home.socket()))
}

fn end_agent(home: &Home) -> Result<bool> {
    let agent = agent_process(home)?;
    if has_units() {
        run("systemctl", &["stop", AGENT_UNIT])?;
    }
    let Some(agent) = agent else {
        return Ok(false);
    };
    // An agent in a systemd unit has exited by now. The signals stop an agent without a unit, as after `networkdb up
    // --foreground`.
    for signal in [Signal::TERM, Signal::KILL] {
        if ends_by(agent, signal) {
            return Ok(true);
        }
        print_error(&format!(
            "the agent (process {agent}) has not exited after {END_MAX:?}"
        ));
    }
    bail!("the agent cannot be stopped")
}

/// Sends a signal to a process, if the process still runs. Returns true when the process has exited, or false after the
/// timeout.
fn ends_by(process: Pid, signal: Signal) -> bool {
    // A zombie counts as exited. A process stays a zombie if its parent does not wait for it.
    let runs = || {
        let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        let state = stat.rsplit_once(") ").map(|(_, rest)| rest);
        state.is_some_and(|state| !state.starts_with('Z'))
    };
    if runs() {
        // Sending fails only if the process has exited. A stopped process needs SIGCONT to handle the signal.
        let _sent = [signal, Signal::CONT].map(|it| kill_process(process, it));
    }
    let mut waited = Duration::ZERO;
    while runs() && waited < END_MAX {
        sleep(END_PERIOD);
        waited += END_PERIOD;
    }
    !runs()
}

/// Removes the systemd units, unless a package has installed them.
pub(super) fn remove() -> Result<()> {
    if !has_units() {
        return Ok(());
    }
    if is_written() {
        remove_written()?;
    }
    run("systemctl", &["reset-failed", "networkdb*"])
}

fn remove_written() -> Result<()> {
    let mut names = UNITS.map(|(name, _)| name).to_vec();
    // Skip the units that do not exist, because an earlier version may have written fewer units.
    names.retain(|name| Path::new(DIR).join(name).exists());
    // Skip template units, which cannot be stopped.
    let units = names.iter().copied().filter(|it| !it.contains('@'));
    let mut disable = vec!["disable", "--now"];
    disable.extend(units);
    run("systemctl", &disable)?;
    for name in names {
        remove_file(&Path::new(DIR).join(name))?;
    }
    if !is_packaged() {
        run("userdel", &["networkdb"])?;
    }
    run("systemctl", &["daemon-reload"])
}

/// Returns true if a package has installed the units.
fn is_packaged() -> bool {
    let mut dirs = PACKAGED.iter();
    dirs.any(|dir| Path::new(dir).join(AGENT_UNIT).exists())
}

/// Returns the process of the agent, `None` if none runs.
pub(super) fn agent_process(home: &Home) -> Result<Option<Pid>> {
    match UnixStream::connect(home.socket()) {
        Ok(stream) => Ok(Some(socket_peercred(&stream)?.pid)),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) => Err(error).context("cannot reach the agent"),
    }
}

fn is_absent(error: &io::Error) -> bool {
    [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&error.kind())
}

/// Runs `systemctl`. The error has its message.
pub(crate) fn systemctl(args: &[&str]) -> Result<()> {
    run("systemctl", args)
}

fn run(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program).args(args).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} {} failed: {}",
        args.join(" "),
        error.trim()
    );
    Ok(())
}

/// Returns the names and texts of the units for a program.
fn units(program: &Path) -> impl Iterator<Item = (&'static str, String)> {
    let program = program.to_string_lossy().into_owned();
    UNITS.into_iter().map(move |(name, text)| {
        let text = text.replace("/usr/bin/networkdb", &program);
        (name, text)
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn unit_that_fails_before_the_agent_runs_has_the_reason_of_systemd() {
        let log = "Starting networkdb.service - NetworkDB agent...
networkdb.service: Unable to locate executable '/sbin/modprobe': No such file or directory
Failed to execute /usr/local/bin/networkdb: Permission denied
networkdb.service: Failed with result 'exit-code'.
Failed to start networkdb.service - NetworkDB agent.";
        let expected = "systemd cannot start the agent: Failed to execute /usr/local/bin/networkdb: Permission denied";
        assert_eq!(failure_of_unit(log).as_deref(), Some(expected));
        assert_eq!(failure_of_unit(""), None);
    }

    #[test]
    fn systemd_accepts_the_units() {
        let dir = tempfile::tempdir().unwrap();
        let mut verify = Command::new("systemd-analyze");
        verify.args(["verify", "--man=no"]);
        for (name, text) in units(Path::new("/bin/true")) {
            let unit = dir.path().join(name);
            fs::write(&unit, text).unwrap();
            verify.arg(unit);
        }
        let output = match verify.output() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return skip("not installed: systemd-analyze");
            }
            output => output.unwrap(),
        };
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.is_empty(), "{text}");
    }

    /// Prints that the calling test is skipped, past the capture of the test harness. Panics in CI.
    fn skip(reason: &str) {
        let is_ci = std::env::var_os("CI").is_some();
        assert!(!is_ci, "{reason}; no test may be skipped in CI");
        let thread = std::thread::current();
        let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("test"));
        io::stderr().write_all(line.as_bytes()).unwrap();
    }
}
