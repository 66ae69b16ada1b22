//! Finds and runs programs of the operating system, regardless of the environment of this process.
//!
//! An agent that was started with a wrong `PATH` must not run another program as root.

pub(crate) mod resident;

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tracing::warn;

use crate::model::namespace_id::NamespaceId;

/// Interval between two checks of a running program.
const PERIOD: Duration = Duration::from_secs(1);

/// A program counts as hung after this many checks in a row without CPU use. `iptables` waits 5 s for its lock.
const IDLE_LOOKS: u32 = 8;

/// A program counts as hung after this many checks, even if it uses the CPU.
const LOOKS_MAX: u32 = 120;

/// Directories of the system's programs.
const DIRS: [&str; 6] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];

/// Finds a program by its name in the directories of the system.
#[must_use]
pub fn find(name: &str) -> Option<PathBuf> {
    let mut paths = DIRS.iter().map(|dir| Path::new(dir).join(name));
    paths.find(|path| path.is_file())
}

/// Returns a command whose environment contains only `LC_ALL=C`, so that its messages are in English.
#[must_use]
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("LC_ALL", "C");
    command
}

/// Runs a command with some input, and returns its output. If the program hangs, kills it and returns
/// [`ErrorKind::TimedOut`].
pub fn output(command: &mut Command, input: &str) -> io::Result<Output> {
    output_within(command, input, PERIOD)
}

fn output_within(command: &mut Command, input: &str, period: Duration) -> io::Result<Output> {
    command.stdin(Stdio::piped()).process_group(0);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let pid = Pid::from_child(&child);
    let (running, ended) = channel::<()>();
    let to = child.stdin.take().filter(|_| !input.is_empty());
    thread::scope(|scope| {
        // Write from a thread, because the program may produce output before it has read all input. A write error is
        // ignored, because a program that stops reading reports an error itself.
        if let Some(mut to) = to {
            scope.spawn(move || to.write_all(input.as_bytes()));
        }
        let watchdog = scope.spawn(move || {
            hangs(pid, &ended, period) && kill_process_group(pid, Signal::KILL).is_ok()
        });
        let output = child.wait_with_output();
        drop(running);
        if !watchdog.join().expect("it does not panic") {
            return output;
        }
        let program = command.get_program().display();
        warn!(%program, "program hangs; killed");
        let text = format!("{program} hangs, and was killed");
        Err(io::Error::new(ErrorKind::TimedOut, text))
    })
}

/// Waits until a process exits or hangs, and returns true if it hangs.
///
/// A process hangs if it neither uses nor waits for CPU time, so a slow host is not mistaken for a hang.
fn hangs(pid: Pid, ended: &Receiver<()>, period: Duration) -> bool {
    let mut used = None;
    let mut idle = 0;
    for _ in 0..LOOKS_MAX {
        if ended.recv_timeout(period) != Err(RecvTimeoutError::Timeout) {
            return false;
        }
        let before = std::mem::replace(&mut used, cpu_time(pid));
        idle = if used == before && !is_runnable(pid) {
            idle + 1
        } else {
            1
        };
        if idle == IDLE_LOOKS {
            break;
        }
    }
    true
}

/// Returns the fields `utime` to `cstime` of proc_pid_stat(5).
fn cpu_time(pid: Pid) -> Option<Vec<String>> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    let fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some(fields.skip(11).take(4).map(str::to_owned).collect())
}

/// Kills the processes of this host's network namespace that `is_wanted` selects by their directory in `/proc` and their
/// arguments. Returns false if there is none.
pub fn kill(is_wanted: impl Fn(&Path, &[&str]) -> bool) -> io::Result<bool> {
    let found = processes(is_wanted)?;
    for pid in &found {
        kill_process(*pid, Signal::KILL)?;
    }
    Ok(!found.is_empty())
}

/// Returns the processes that [`kill`] would kill.
pub(crate) fn processes(is_wanted: impl Fn(&Path, &[&str]) -> bool) -> io::Result<Vec<Pid>> {
    let own = NamespaceId::of("/proc/self/ns/net".as_ref())?;
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let pid = entry.file_name().to_str().and_then(|it| it.parse().ok());
        // Read errors are ignored, because a process can exit at any time.
        let dir = entry.path();
        let is_here = NamespaceId::of(&dir.join("ns/net")).is_ok_and(|it| it == own);
        if let Some(pid) = pid.and_then(Pid::from_raw).filter(|_| is_here)
            && let Ok(line) = fs::read_to_string(dir.join("cmdline"))
            && is_wanted(&dir, &line.split_terminator('\0').collect::<Vec<_>>())
        {
            found.push(pid);
        }
    }
    Ok(found)
}

/// Returns true if a thread of a process is running or waiting for a core.
pub(crate) fn is_runnable(pid: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid()));
    threads.into_iter().flatten().flatten().any(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_some_and(|(_, it)| it.starts_with('R'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_gets_an_empty_environment() {
        let output = command(&find("env").unwrap()).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), "LC_ALL=C\n");
        assert_eq!(find("nosuch-program"), None);
    }

    #[test]
    fn stopped_process_is_not_runnable() {
        let mut child = command(&find("sh").unwrap())
            .args(["-c", "kill -STOP $$"])
            .spawn()
            .unwrap();
        let pid = Pid::from_child(&child);
        rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED).unwrap();
        let states = [pid, rustix::process::getpid()].map(is_runnable);
        child.kill().and_then(|()| child.wait()).unwrap();
        assert_eq!(states, [false, true]);
    }

    #[test]
    fn program_that_hangs_is_killed_with_its_children() {
        let run = |script, millis| {
            let mut shell = command(&find("sh").unwrap());
            output_within(
                shell.args(["-c", script]),
                "in",
                Duration::from_millis(millis),
            )
        };
        assert_eq!(run("cat", 1_000).unwrap().stdout, b"in");
        for script in ["kill -STOP $$", "sleep 600; true", "while :; do :; done"] {
            assert_eq!(run(script, 5).unwrap_err().kind(), ErrorKind::TimedOut);
        }
    }
}
