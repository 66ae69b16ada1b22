//! Starts and ends the process that encrypts on a kernel without WireGuard. The crate `wireguard-process` has its code.
//!
//! The process gets its device and its UDP socket from the agent, so it needs no privilege. It outlives the agent, and
//! exits when its device is removed. After a crash, systemd restarts it; without systemd, the kernel removes the device.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use base::tasks::spawn_thread;
use rustix::net::SocketType;
use tracing::{info, warn};
use wireguard_process::Setup;

use super::{WireGuardError, control};
use crate::kernel::sys::socket::RequestError;
use crate::program::{self, resident};

/// The program of the process.
const PROGRAM: &str = "/proc/self/exe";

/// File name of the socket. The systemd unit uses the same name. It is not in `/run/wireguard`, where `wg show` would
/// start the process on every host.
const SOCKET: &str = "wg.sock";

/// File name of the log of a process that systemd has not started.
const LOG: &str = "wg.log";

/// Variable for tests and benchmarks. With any value, the process runs also on a kernel with WireGuard. With
/// `no-offload`, it runs as on a kernel without the tunnel offload.
pub(super) const TEST_VARIABLE: &str = "NETWORKDB_TEST_WIREGUARD";

/// Runs the WireGuard process. Standard input is its listening socket. This function drops all privileges.
pub fn run() -> io::Result<()> {
    let (listener, _) = resident::take_socket(&Vec::from_iter(sd_notify::listen_fds()?))?;
    resident::confine(c"networkdb-wg");
    wireguard_process::run(listener.into())
}

/// Describes all that is fixed for the life of a process. Its link has this text as its alias, and a process with
/// another one is replaced.
pub(super) fn label(local: SocketAddr, mtu: u32) -> io::Result<String> {
    let program = fs::metadata(PROGRAM)?;
    let (device, inode) = (program.dev(), program.ino());
    Ok(format!("{local}, MTU {mtu}, program {device}:{inode}"))
}

/// Kills the process. Returns false if none runs.
pub(super) fn kill() -> Result<bool, WireGuardError> {
    let killed = program::kill(|_, args| control::is_process(args));
    if let Ok(true) = killed {
        warn!("the WireGuard process hangs; killed");
    }
    killed.map_err(|error| {
        WireGuardError::Failed(format!("its process hangs, and cannot be killed: {error}"))
    })
}

/// Returns the control socket of the process. `dir` is the directory of the namespaces.
pub(super) fn socket(dir: &Path) -> PathBuf {
    dir.join(SOCKET)
}

/// Hands a device and a UDP socket to a new process. systemd starts that process if it holds the control socket.
pub(super) fn start(
    dir: &Path,
    (local, mtu): (SocketAddr, u32),
    device: &File,
    udp: &UdpSocket,
) -> Result<(), RequestError> {
    let setup = Setup {
        local: local.ip(),
        mtu: u16::try_from(mtu).unwrap_or(u16::MAX),
        may_offload: std::env::var_os(TEST_VARIABLE).is_none_or(|it| it != "no-offload"),
    };
    let is_unused = |kind| [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&kind);
    let connection = match UnixStream::connect(dir.join(SOCKET)) {
        Err(error) if is_unused(error.kind()) => Ok(spawn(dir)?),
        connection => connection,
    };
    control::exchange(connection, control::ANSWER_MAX, |it| {
        setup.send(it, device, udp)
    })?;
    info!("WireGuard process started");
    Ok(())
}

/// Starts the process, and returns a connection to it.
fn spawn(dir: &Path) -> io::Result<UnixStream> {
    let listener = resident::listen_at(&dir.join(SOCKET), SocketType::STREAM)?;
    // Connect first, so that the process does not wait for ever if this agent ends now.
    let connection = UnixStream::connect(dir.join(SOCKET))?;
    let mut child = resident::spawn(PROGRAM.as_ref(), control::COMMAND, listener, &dir.join(LOG))?;
    // Without a wait, the process would remain as a zombie. The checks of the device notice its end.
    spawn_thread("wireguard", move || drop(child.wait()))?;
    Ok(connection)
}
