//! Lets a process that systemd restarts continue without the agent.
//!
//! systemd keeps one socket for the service. A message waits in that socket for as long as the device is in use. It has
//! the [`Setup`], the device, the UDP socket, and a file in memory with the request that restores the peers.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixDatagram;

use listenfd::ListenFd;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::RecvFlags;
use sd_notify::{NotifyState, notify, notify_with_fds};

use crate::setup::Setup;

/// The name under which systemd keeps the socket.
const NAME: &str = "tunnel";

/// The message that systemd keeps. A drop takes it back, which frees the device and the UDP port at once.
pub(crate) struct Kept {
    socket: UnixDatagram,
    peers: File,
}

impl Kept {
    /// Gives the device and the UDP socket to systemd.
    pub(crate) fn new(setup: Setup, [device, udp]: &[OwnedFd; 2]) -> io::Result<Self> {
        let peers = File::from(memfd_create("peers", MemfdFlags::CLOEXEC)?);
        let (sender, socket) = UnixDatagram::pair()?;
        setup.send_with(&sender, &[device.as_fd(), udp.as_fd(), peers.as_fd()])?;
        let name = || NotifyState::FdName(NAME);
        notify(&[NotifyState::FdStoreRemove, name()])?;
        notify_with_fds(&[NotifyState::FdStore, name()], &[socket.as_fd()])?;
        Ok(Self { socket, peers })
    }

    /// Returns what the process before has left, with its device and its UDP socket.
    pub(crate) fn inherit(given: &mut ListenFd) -> Option<(Self, Setup, [OwnedFd; 2])> {
        let socket = (0..given.len()).find_map(|it| given.take_unix_datagram(it).ok()?)?;
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let (setup, [device, udp, peers]) = Setup::receive(&socket, flags)?;
        let peers = peers.into();
        Some((Self { socket, peers }, setup, [device, udp]))
    }

    /// Replaces the request that restores the peers. It ends with an empty line, so the rest of a longer one is ignored.
    pub(crate) fn save(&self, request: &str) -> io::Result<()> {
        self.peers.write_all_at(request.as_bytes(), 0)
    }

    pub(crate) fn load(&self) -> io::Result<String> {
        let (mut file, mut request) = (&self.peers, String::new());
        file.rewind()?;
        file.read_to_string(&mut request)?;
        Ok(request)
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        // A panic restarts the process.
        if !std::thread::panicking() {
            drop(Setup::receive::<3>(&self.socket, RecvFlags::DONTWAIT));
        }
    }
}
