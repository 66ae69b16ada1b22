//! The TAP device, and the only `unsafe` code of this crate. No crate for such devices offers the tunnel offload.
//!
//! A TUN device would save the Ethernet header, but some kernels refuse merged VXLAN on it.

use std::ffi::{c_int, c_short, c_uint};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use nix::libc;

use crate::frame::VIRTIO_BYTES;

/// The file from which devices are created.
pub const TUN: &str = "/dev/net/tun";

/// The offloads that every kernel has: checksums, and TCP over both versions of IP.
const OFFLOADS: c_uint = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;

/// `TUN_F_UDP_TUNNEL_GSO` and `TUN_F_UDP_TUNNEL_GSO_CSUM`, from Linux 6.17 on.
const TUNNEL_OFFLOADS: c_uint = 0x080 | 0x100;

/// `struct ifreq` with its member `ifr_flags`.
#[repr(C, align(8))]
struct Interface {
    name: [u8; libc::IFNAMSIZ],
    flags: c_short,
    padding: [u8; size_of::<libc::ifreq>() - libc::IFNAMSIZ - size_of::<c_short>()],
}

enum Request {
    Create(Interface),
    HeaderSize(c_int),
    Offloads(c_uint),
}

/// Opens [`TUN`].
pub fn open() -> io::Result<File> {
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK);
    options.open(TUN)
}

/// Creates a device in the network namespace of this thread. It exists until its last descriptor is closed.
pub fn create(name: &str) -> io::Result<File> {
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    let mut interface = Interface {
        name: [0; _],
        flags: c_short::try_from(flags).expect("the flags have 15 bits"),
        padding: [0; _],
    };
    let field = interface.name[..libc::IFNAMSIZ - 1].get_mut(..name.len());
    field
        .ok_or(ErrorKind::InvalidFilename)?
        .copy_from_slice(name.as_bytes());
    let device = open()?;
    request(&device, Request::Create(interface))?;
    let size = c_int::try_from(VIRTIO_BYTES).expect("a small constant");
    request(&device, Request::HeaderSize(size))?;
    Ok(device)
}

/// Sets the work that the kernel may leave to this process. Fails if the kernel lacks the tunnel offload.
pub(crate) fn set_offloads(device: &File, with_tunnel: bool) -> io::Result<()> {
    let tunnel = if with_tunnel { TUNNEL_OFFLOADS } else { 0 };
    request(device, Request::Offloads(OFFLOADS | tunnel))
}

#[expect(unsafe_code, reason = "no crate has a safe form")]
fn request(device: &File, mut request: Request) -> io::Result<()> {
    let fd = device.as_raw_fd();
    // SAFETY: each argument has the type that linux/if_tun.h gives for its request, and outlives the call.
    let result = unsafe {
        match &mut request {
            Request::Create(interface) => libc::ioctl(fd, libc::TUNSETIFF, &raw mut *interface),
            Request::HeaderSize(size) => libc::ioctl(fd, libc::TUNSETVNETHDRSZ, &raw const *size),
            Request::Offloads(flags) => {
                libc::ioctl(fd, libc::TUNSETOFFLOAD, libc::c_ulong::from(*flags))
            }
        }
    };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}
