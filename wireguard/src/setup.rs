//! The message that hands a device and a UDP socket to a process.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The settings that are fixed for the life of a device.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Setup {
    /// The address of this host inside the tunnels.
    pub local: IpAddr,
    /// The MTU of the device, up to which packets are padded.
    pub mtu: u16,
    /// False forbids the tunnel offload, also if the kernel has it.
    pub may_offload: bool,
}

impl Setup {
    /// Sends the first request to a new process. The device must be up.
    pub fn send(&self, process: &UnixStream, device: &File, socket: &UdpSocket) -> io::Result<()> {
        self.send_with(process, &[device.as_fd(), socket.as_fd()])
    }

    pub(crate) fn send_with(
        &self,
        to: impl AsFd,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let request = format!("setup={} {} {}\n\n", self.local, self.mtu, self.may_offload);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(descriptors));
        let parts = [IoSlice::new(request.as_bytes())];
        sendmsg(to, &parts, &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Returns `None` if the request is of another kind.
    pub(crate) fn receive<const COUNT: usize>(
        from: impl AsFd,
        flags: RecvFlags,
    ) -> Option<(Self, [OwnedFd; COUNT])> {
        let mut request = [0; 128];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [IoSliceMut::new(&mut request)];
        let flags = flags | RecvFlags::CMSG_CLOEXEC;
        let length = recvmsg(from, &mut parts, &mut control, flags).ok()?.bytes;
        let RecvAncillaryMessage::ScmRights(descriptors) = control.drain().next()? else {
            return None;
        };
        let text = str::from_utf8(&request[..length]).ok()?;
        let mut words = text.strip_prefix("setup=")?.split_whitespace();
        let setup = Self {
            local: words.next()?.parse().ok()?,
            mtu: words.next()?.parse().ok()?,
            may_offload: words.next()?.parse().ok()?,
        };
        Some((setup, Vec::from_iter(descriptors).try_into().ok()?))
    }
}
