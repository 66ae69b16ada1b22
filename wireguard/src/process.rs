//! The process. One thread moves the packets. Another one answers the agent, so that a slow agent delays no packet.
//!
//! The first request hands over the device and the socket; see [`Setup`]. Each connection carries one request.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use listenfd::ListenFd;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use tracing::{info, warn};

use crate::backlog::Backlog;
use crate::frame::{self, PACKET, Segments};
use crate::ip::PACKET_MAX;
use crate::keep::Kept;
use crate::merge::Merger;
use crate::peers::{Clock, Peers};
use crate::segment::{self, Layout};
use crate::setup::Setup;
use crate::udp::Udp;
use crate::{control, tap};

/// Interval between two ticks of the timers.
const TICK: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 250_000_000,
};

/// Longest wait for a client of the control socket.
const CLIENT_MAX: Duration = Duration::from_secs(2);

/// Limit on the size of a request. A peer takes about 200 bytes.
const REQUEST_BYTES_MAX: u64 = 16 << 20;

/// A turn of one direction ends after this many reads or bytes, so that the other direction is not starved.
const TURN_READS: usize = 64;
const TURN_BYTES: usize = 256 << 10;

/// All that the two threads share.
struct Tunnel {
    device: File,
    udp: Udp,
    port: u16,
    peers: Peers,
    merger: Merger,
    device_backlog: Backlog,
    socket_backlog: Backlog,
}

/// Runs WireGuard on the device that the first client of `listener` hands over, until that device is removed. After a
/// restart by systemd, it continues with the device of the process before.
pub fn run(listener: UnixListener) -> io::Result<()> {
    let mut given = ListenFd::from_env();
    if let Some((kept, setup, descriptors)) = Kept::inherit(&mut given) {
        let mut tunnel = match Tunnel::new(setup, descriptors) {
            // The agent has removed the device since the crash.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::BADFD) => return Ok(()),
            tunnel => tunnel?,
        };
        tunnel.answer(&kept.load()?);
        return operate(tunnel, listener, Some(&kept));
    }
    let mut agent = accept(&listener)?;
    let Some((setup, descriptors)) = Setup::receive(&agent, RecvFlags::empty()) else {
        // The request was meant for an earlier process, and has made systemd start this one.
        return agent.write_all(control::status(Err(Errno::NODEV)).as_bytes());
    };
    let is_service = given.len() > 0;
    let kept = is_service.then(|| Kept::new(setup, &descriptors));
    let kept = kept.transpose()?;
    let tunnel = Tunnel::new(setup, descriptors)?;
    agent.write_all(control::status(Ok(())).as_bytes())?;
    drop(agent);
    operate(tunnel, listener, kept.as_ref())
}

fn operate(tunnel: Tunnel, listener: UnixListener, kept: Option<&Kept>) -> io::Result<()> {
    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
    let period = Itimerspec {
        it_interval: TICK,
        it_value: TICK,
    };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &period)?;
    // The loop waits for these without the lock.
    let sources = [
        tunnel.udp.as_fd().try_clone_to_owned()?,
        tunnel.device.as_fd().try_clone_to_owned()?,
        timer,
    ];
    let tunnel = Arc::new(Mutex::new(tunnel));
    let shared = Arc::clone(&tunnel);
    // If this thread ends, the probes of the agent fail, and the agent replaces the process.
    thread::Builder::new().spawn(move || serve(&listener, &shared))?;
    move_packets(&tunnel, &sources, kept)
}

/// `sources` are the socket, the device and the timer.
fn move_packets(
    tunnel: &Mutex<Tunnel>,
    sources: &[OwnedFd; 3],
    kept: Option<&Kept>,
) -> io::Result<()> {
    let mut buffer = vec![0; PACKET + PACKET_MAX + 1];
    let mut events = sources.each_ref().map(|it| PollFd::new(it, PollFlags::IN));
    let mut timeout = None;
    loop {
        match poll(&mut events, timeout.as_ref()) {
            Err(Errno::INTR) => continue,
            polled => polled?,
        };
        let [has_datagrams, has_frames, is_tick] =
            events.each_ref().map(|it| !it.revents().is_empty());
        let mut tunnel = tunnel.lock();
        if has_datagrams {
            tunnel.receive_turn(&mut buffer);
        } else {
            tunnel.socket_backlog.note_empty();
        }
        if has_frames {
            match tunnel.send_turn(&mut buffer) {
                Err(Errno::BADFD | Errno::FAULT) => {
                    info!("the device was removed");
                    return Ok(());
                }
                sent => sent?,
            }
        } else {
            tunnel.device_backlog.note_empty();
        }
        let Tunnel {
            device,
            udp,
            peers,
            merger,
            ..
        } = &mut *tunnel;
        if is_tick {
            rustix::io::read(&sources[2], &mut [0; 8])?;
            peers.tick(clock(), udp);
            if let Some(kept) = kept.filter(|_| std::mem::take(&mut peers.has_changed)) {
                kept.save(&control::restoring(peers))?;
            }
        }
        udp.flush();
        let wait = merger.flush_if_due(now(), |frame| write(device, frame));
        timeout = wait.and_then(|it| Timespec::try_from(it).ok());
    }
}

/// A frame that the kernel refuses is lost, for example while the device is down.
fn write(mut device: &File, frame: &[u8]) {
    drop(device.write(frame));
}

impl Tunnel {
    fn new(setup: Setup, [device, socket]: [OwnedFd; 2]) -> io::Result<Self> {
        let (device, socket) = (File::from(device), UdpSocket::from(socket));
        let has_tunnel_offload = setup.may_offload && test_tunnel_offload(&device, setup.local);
        tap::set_offloads(&device, has_tunnel_offload)?;
        let port = socket.local_addr()?.port();
        let version = env!("CARGO_PKG_VERSION");
        info!(port, has_tunnel_offload, version, "WireGuard started");
        Ok(Self {
            device,
            udp: Udp::new(socket),
            port,
            peers: Peers::new(setup.mtu, clock()),
            merger: Merger::new(setup.local, has_tunnel_offload),
            device_backlog: Backlog::default(),
            socket_backlog: Backlog::default(),
        })
    }

    /// Performs a request of the agent, and returns the answer.
    fn answer(&mut self, request: &str) -> String {
        let answer = control::answer(request, self.port, &mut self.peers, &mut self.udp);
        self.udp.flush();
        answer
    }

    /// Encrypts the packets that wait in the device.
    fn send_turn(&mut self, buffer: &mut [u8]) -> Result<(), Errno> {
        let mut total = 0;
        for _ in 0..TURN_READS {
            let length = match rustix::io::read(&self.device, &mut *buffer) {
                // The kernel drops a packet whose offload it cannot describe.
                Err(Errno::AGAIN | Errno::INVAL) => {
                    self.device_backlog.note_empty();
                    break;
                }
                read => read?.min(buffer.len()),
            };
            if self.device_backlog.admits(length) {
                self.peers.seal(&mut buffer[..length], &mut self.udp);
            }
            total += length;
            if total >= TURN_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Decrypts the datagrams that wait in the socket.
    fn receive_turn(&mut self, buffer: &mut [u8]) {
        let write = |frame: &[u8]| write(&self.device, frame);
        let mut total = 0;
        for _ in 0..TURN_READS {
            let Some((path, datagrams)) = self.udp.receive(buffer) else {
                self.socket_backlog.note_empty();
                break;
            };
            let now = now();
            for datagram in datagrams {
                total += datagram.len();
                if self.socket_backlog.admits(datagram.len())
                    && let Some(packet) = self.peers.open(path, datagram, &mut self.udp)
                {
                    self.merger.push(&packet, now, write);
                }
            }
            if total >= TURN_BYTES {
                break;
            }
        }
    }
}

/// Returns true if the kernel offers the tunnel offload, and accepts merged VXLAN with each version of IP inside.
fn test_tunnel_offload(device: &File, local: IpAddr) -> bool {
    let accepts = |is_v6| {
        let packet = segment::sample([is_v6, local.is_ipv6()], &[0; 2_000]);
        let segments = Segments {
            layout: Layout::find(&packet).expect("the sample is a segment"),
            size: 1_000,
            has_udp_checksum: true,
        };
        let mut frame = [&[0; PACKET][..], &packet].concat();
        frame::encode(&mut frame, Some(segments));
        // With another Ethernet address, the kernel checks the frame and then drops it.
        frame[frame::VIRTIO_BYTES + 1] ^= 1;
        let written = rustix::io::write(device, &frame);
        written
            .inspect_err(|error| warn!(%error, "the kernel refuses merged VXLAN"))
            .is_ok()
    };
    tap::set_offloads(device, true).is_ok() && [false, true].into_iter().all(accepts)
}

/// Answers the requests after the first one.
fn serve(listener: &UnixListener, tunnel: &Mutex<Tunnel>) {
    let answer = |mut client: UnixStream| {
        let mut reader = BufReader::new((&client).take(REQUEST_BYTES_MAX));
        let mut request = String::new();
        while !request.ends_with("\n\n") {
            if reader.read_line(&mut request)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let answer = tunnel.lock().answer(&request);
        client.write_all(answer.as_bytes())
    };
    loop {
        match accept(listener) {
            // A client notices by itself that it got no answer.
            Ok(client) => drop(answer(client)),
            Err(error) => return warn!(%error, "cannot accept requests"),
        }
    }
}

fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    // systemd passes a socket that does not block.
    listener.set_nonblocking(false)?;
    let (client, _) = listener.accept()?;
    client.set_read_timeout(Some(CLIENT_MAX))?;
    client.set_write_timeout(Some(CLIENT_MAX))?;
    Ok(client)
}

#[expect(clippy::disallowed_methods, reason = "this module is the driver")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

fn clock() -> Clock {
    let unix = UNIX_EPOCH.elapsed().unwrap_or_default();
    let uptime = clock_gettime(ClockId::Boottime).try_into();
    Clock {
        unix,
        boot: unix.saturating_sub(uptime.unwrap_or_default()),
    }
}
