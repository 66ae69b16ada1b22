//! Starts `wireguard-go`, and reads and changes its device by the text protocol at <https://www.wireguard.com/xplatform/>.
//!
//! The process outlives the agent, and exits when its device is removed. The messages contain the private key: never
//! log one.

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use rustix::net::{RecvFlags, recv};
use tracing::{info, warn};

use super::WireGuardError;
use super::plan::{Actual, Changes, PeerChange};
use crate::kernel::sys::socket::RequestError;
use crate::program;

/// Directory of the sockets, which is compiled into the program.
const SOCKETS: &str = "/var/run/wireguard";

/// Longest wait for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Longest wait for the answer to a probe.
const PROBE_MAX: Duration = Duration::from_secs(2);

/// Number of additional timeouts that `wireguard-go` is granted while it lacks CPU time.
const STARVED_WAITS: u32 = 15;

/// Reader for the answer of `wireguard-go`. A process that is starved of CPU time gets longer to answer, because a
/// replacement would need a handshake with every peer.
struct Answer<F> {
    socket: UnixStream,
    is_starved: F,
}

impl<F: FnMut() -> bool> Read for Answer<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        for _ in 0..=STARVED_WAITS {
            match self.socket.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
            if !(self.is_starved)() {
                break;
            }
        }
        // The process no longer waits for CPU time. It may hang, or it may have answered just after the last read timed
        // out, so read once more.
        Ok(recv(&self.socket, buffer, RecvFlags::DONTWAIT)?.0)
    }
}

/// Returns the path of `wireguard-go`.
pub(super) fn program() -> Result<PathBuf, WireGuardError> {
    program::find("wireguard-go").ok_or(WireGuardError::Missing)
}

/// Returns true if `wireguard-go` runs for a device, or if systemd holds its socket and now starts it.
pub(super) fn activate(name: &str) -> bool {
    connect(name).is_ok()
}

/// Starts the program for a device.
pub(super) fn start(name: &str) -> Result<(), WireGuardError> {
    let mut command = program::command(&program()?);
    // The command returns when `wireguard-go` has created the device and the socket, and has moved to the background.
    let output = program::output(command.arg(name).current_dir("/"), "")?;
    if output.status.success() {
        info!(device = name, "wireguard-go started");
        return Ok(());
    }
    let text = [output.stderr, output.stdout].concat();
    let text = String::from_utf8_lossy(&text);
    let last = text.lines().last().unwrap_or_default();
    Err(WireGuardError::Failed(format!(
        "wireguard-go does not start: {last}"
    )))
}

/// Checks that `wireguard-go` responds, by sending an empty change. That takes the lock of the device, and costs the
/// same for any number of peers.
pub(super) fn probe(name: &str) -> Result<(), RequestError> {
    request_within(name, "set=1\n", PROBE_MAX).map(drop)
}

/// Kills the program of a device. Returns false if none runs.
pub(super) fn kill(name: &str) -> Result<bool, WireGuardError> {
    let killed = program::kill(|_, args| is_program(args, name));
    if let Ok(true) = killed {
        warn!(device = name, "wireguard-go hangs; killed");
    }
    killed.map_err(|error| {
        WireGuardError::Failed(format!("wireguard-go hangs, and cannot be killed: {error}"))
    })
}

/// Returns true for the command line of a device's `wireguard-go`. Only the prefix of the name is compared, because on
/// Debian the program is a link to `wireguard`.
fn is_program(args: &[&str], name: &str) -> bool {
    let is_named = |path: &str| {
        path.rsplit('/')
            .next()
            .is_some_and(|it| it.starts_with("wireguard"))
    };
    matches!(args, [first, .., last] if is_named(first) && *last == name)
}

/// Reads a device.
pub(super) fn read(name: &str) -> Result<Actual, RequestError> {
    let unreadable = || RequestError::custom("the answer of wireguard-go cannot be read");
    parse(&request(name, "get=1\n")?).ok_or_else(unreadable)
}

/// Changes a device.
pub(super) fn write(name: &str, changes: &Changes) -> Result<(), RequestError> {
    let mut lines = vec!["set=1".to_owned()];
    lines.extend(
        changes
            .secret
            .map(|secret| format!("private_key={}", hex::encode(secret))),
    );
    for (key, change) in &changes.peers {
        lines.push(format!("public_key={}", hex::encode(key)));
        let PeerChange::Set(settings) = change else {
            lines.push("remove=true".to_owned());
            continue;
        };
        lines.extend(settings.endpoint.map(|it| format!("endpoint={it}")));
        lines.extend(
            settings
                .keepalive
                .map(|it| format!("persistent_keepalive_interval={it}")),
        );
        lines.extend(
            settings
                .is_replaced
                .then(|| "replace_allowed_ips=true".to_owned()),
        );
        lines.extend(settings.allowed.iter().map(|it| format!("allowed_ip={it}")));
    }
    request(name, &(lines.join("\n") + "\n"))?;
    // Set the port last, in a request of its own. If the port is in use, `wireguard-go` aborts the whole request, and
    // would then not remove the former peers.
    let port = changes
        .port
        .map(|port| request(name, &format!("set=1\nlisten_port={port}\n")));
    port.transpose().map(drop)
}

fn connect(name: &str) -> io::Result<UnixStream> {
    UnixStream::connect(format!("{SOCKETS}/{name}.sock"))
}

/// Sends lines, and returns the lines of the answer.
fn request(name: &str, lines: &str) -> Result<Vec<String>, RequestError> {
    request_within(name, lines, ANSWER_MAX)
}

fn request_within(name: &str, lines: &str, time: Duration) -> Result<Vec<String>, RequestError> {
    let exchange = || -> io::Result<Vec<String>> {
        let mut socket = connect(name)?;
        socket.set_read_timeout(Some(time))?;
        socket.set_write_timeout(Some(time))?;
        socket.write_all(format!("{lines}\n").as_bytes())?;
        let is_starved = || {
            let found = program::processes(|_, args| is_program(args, name));
            found.is_ok_and(|it| it.into_iter().any(program::is_runnable))
        };
        let answer = BufReader::new(Answer { socket, is_starved }).lines();
        answer
            .take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
            .collect()
    };
    let silent =
        |reason: &str| RequestError::custom(&format!("wireguard-go does not answer: {reason}"));
    let mut answer =
        exchange().map_err(|error| match error.kind() == io::ErrorKind::WouldBlock {
            true => silent("it hangs"),
            false => silent(&error.to_string()),
        })?;
    let errno = answer
        .pop()
        .and_then(|line| line.strip_prefix("errno=")?.parse::<i32>().ok());
    match errno {
        Some(0) => Ok(answer),
        Some(errno) => Err(io::Error::from_raw_os_error(errno.saturating_abs()).into()),
        None => Err(silent("it has closed the connection")),
    }
}

fn parse(lines: &[String]) -> Option<Actual> {
    let mut actual = Actual::default();
    let mut current = None;
    for line in lines {
        let peer = current.map(|key| actual.peers.entry(key).or_default());
        match (line.split_once('=')?, peer) {
            (("private_key", value), _) => actual.secret = Some(parse_key(value)?),
            (("listen_port", value), _) => actual.port = value.parse().ok()?,
            (("public_key", value), _) => current = Some(parse_key(value)?),
            // A learned endpoint can have an interface name as its scope, which does not parse. It then counts as
            // unknown.
            (("endpoint", value), Some(peer)) => peer.endpoint = value.parse().ok(),
            (("persistent_keepalive_interval", value), Some(peer)) => {
                peer.keepalive = value.parse().ok()?
            }
            (("allowed_ip", value), Some(peer)) => peer.allowed.push(value.parse().ok()?),
            (("last_handshake_time_sec", value), Some(peer)) => {
                let seconds = Some(value.parse().ok()?).filter(|it| *it > 0);
                peer.handshake = seconds.map(Duration::from_secs);
            }
            _ => {}
        }
    }
    Some(actual)
}

fn parse_key(text: &str) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads from a program that answers at the given look, and is starved for so many.
    fn read_after(answers_at: u32, starved_looks: u32) -> Result<usize, io::ErrorKind> {
        let (socket, mut program) = UnixStream::pair().unwrap();
        let mut looks = 0;
        socket
            .set_read_timeout(Some(Duration::from_millis(1)))
            .unwrap();
        let is_starved = || {
            looks += 1;
            if looks == answers_at {
                program.write_all(b"e").unwrap();
            }
            looks <= starved_looks
        };
        Answer { socket, is_starved }
            .read(&mut [0])
            .map_err(|it| it.kind())
    }

    #[test]
    fn only_a_starved_program_gets_more_time() {
        assert_eq!(read_after(10, 10), Ok(1));
        assert_eq!(read_after(1, 0), Ok(1));
        assert_eq!(read_after(2, 0), Err(io::ErrorKind::WouldBlock));
        assert_eq!(read_after(100, 100), Err(io::ErrorKind::WouldBlock));
    }
}
