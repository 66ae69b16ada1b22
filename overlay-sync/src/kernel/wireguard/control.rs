//! Reads and changes the device of the WireGuard process, by the text protocol at <https://www.wireguard.com/xplatform/>.
//!
//! The messages contain the private key: never log one.

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::net::{RecvFlags, recv};

use super::plan::{Actual, Changes, PeerChange};
use crate::kernel::sys::socket::RequestError;
use crate::program;

/// The subcommand of the process.
pub(super) const COMMAND: &str = "wireguard";

/// Longest wait for an answer.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Longest wait for the answer to a probe.
const PROBE_MAX: Duration = Duration::from_secs(2);

/// Number of additional timeouts that the process is granted while it lacks CPU time.
const STARVED_WAITS: u32 = 15;

/// Reader for an answer. A process that is starved of CPU time gets longer to answer, because a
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

/// Checks that the process responds, by sending an empty change. That waits for the thread which moves the packets, and
/// costs the same for any number of peers.
pub(super) fn probe(socket: &Path) -> Result<(), RequestError> {
    exchange(UnixStream::connect(socket), PROBE_MAX, |it| {
        it.write_all(b"set=1\n\n")
    })
    .map(drop)
}

/// Returns true for the command line of the process.
pub(super) fn is_process(args: &[&str]) -> bool {
    let [program, COMMAND] = args else {
        return false;
    };
    let name = program.rsplit('/').next();
    name.is_some_and(|it| it.starts_with("networkdb"))
}

/// Reads a device.
pub(super) fn read(socket: &Path) -> Result<Actual, RequestError> {
    let answer = exchange(UnixStream::connect(socket), ANSWER_MAX, |it| {
        it.write_all(b"get=1\n\n")
    })?;
    parse(&answer).ok_or_else(|| RequestError::custom("the answer of its process cannot be read"))
}

/// Changes a device, except for its port.
pub(super) fn write(socket: &Path, changes: &Changes) -> Result<(), RequestError> {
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
        lines.extend(settings.handshake.then(|| "handshake=true".to_owned()));
    }
    let text = lines.join("\n") + "\n\n";
    exchange(UnixStream::connect(socket), ANSWER_MAX, |it| {
        it.write_all(text.as_bytes())
    })
    .map(drop)
}

/// Has `send` write a request, and returns the lines of the answer.
pub(super) fn exchange(
    connection: io::Result<UnixStream>,
    time: Duration,
    send: impl FnOnce(&mut UnixStream) -> io::Result<()>,
) -> Result<Vec<String>, RequestError> {
    let exchange = || -> io::Result<Vec<String>> {
        let mut socket = connection?;
        socket.set_read_timeout(Some(time))?;
        socket.set_write_timeout(Some(time))?;
        send(&mut socket)?;
        let is_starved = || {
            let found = program::processes(|_, args| is_process(args));
            found.is_ok_and(|it| it.into_iter().any(program::is_runnable))
        };
        let answer = BufReader::new(Answer { socket, is_starved }).lines();
        answer
            .take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
            .collect()
    };
    let silent =
        |reason: &str| RequestError::custom(&format!("its process does not answer: {reason}"));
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
    fn other_programs_are_not_our_process() {
        for (line, is_ours) in [
            ("/usr/bin/networkdb wireguard", true),
            ("networkdb agent", false),
            ("wireguard-go nwg0", false),
            ("man wireguard", false),
        ] {
            assert_eq!(
                is_process(&Vec::from_iter(line.split(' '))),
                is_ours,
                "{line}"
            );
        }
    }

    #[test]
    fn only_a_starved_program_gets_more_time() {
        assert_eq!(read_after(10, 10), Ok(1));
        assert_eq!(read_after(1, 0), Ok(1));
        assert_eq!(read_after(2, 0), Err(io::ErrorKind::WouldBlock));
        assert_eq!(read_after(100, 100), Err(io::ErrorKind::WouldBlock));
    }
}
