//! Reserves ports of the host, so that no other program listens on a port whose packets a rule forwards.

use std::io;
use std::net::SocketAddr;

use rustix::io::Errno;
use socket2::{Domain, Protocol as SocketProtocol, SockFilter, Socket, Type};

use crate::kernel::sys::socket::RequestError;
use crate::model::record::Protocol;

/// BPF instruction that drops a packet (`BPF_RET | BPF_K` in linux/bpf_common.h).
const DROP: u16 = 0x06;

/// Mark of the sockets that reserve the ports of services.
pub(in crate::kernel) const SERVICE_MARK: u32 = 0x6e64_6200;

/// Listen backlog: the limit on connections that wait for a relay to accept them.
const BACKLOG: i32 = 128;

/// A reserved port of the host. It is free again when this value is dropped.
///
/// It holds no socket if the kernel does not support the protocol. No program can use the port in that case.
#[derive(Debug)]
pub(in crate::kernel) struct ReservedPort(Option<Socket>);

impl ReservedPort {
    /// Reserves a port on an address of the host, or on all addresses of its version.
    pub(in crate::kernel) fn new(
        protocol: Protocol,
        addr: SocketAddr,
    ) -> Result<Self, RequestError> {
        Self::with(protocol, addr, |_| Ok(()))
    }

    /// Reserves a port for a service. Unlike with [`Self::new`], the host need not have the address yet.
    pub(in crate::kernel) fn for_service(
        protocol: Protocol,
        addr: SocketAddr,
    ) -> Result<Self, RequestError> {
        Self::with(protocol, addr, |socket| {
            socket.set_mark(SERVICE_MARK)?;
            socket.set_freebind_v4(true)
        })
    }

    fn with(
        protocol: Protocol,
        addr: SocketAddr,
        prepare: impl FnOnce(&Socket) -> io::Result<()>,
    ) -> Result<Self, RequestError> {
        // Drops packets that arrive before the rules exist. Clients send them again instead of getting an error.
        let filter = [SockFilter::new(DROP, 0, 0, 0)];
        match bind(protocol, addr, |it| {
            it.attach_filter(&filter).and(prepare(it))
        }) {
            Ok(socket) => Ok(Self(Some(socket))),
            Err(error) if error.is(Errno::PROTONOSUPPORT) || error.is(Errno::AFNOSUPPORT) => {
                Ok(Self(None))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the number of the port.
    pub(in crate::kernel) fn port(&self) -> Result<u16, RequestError> {
        let socket = self.0.as_ref().ok_or(Errno::PROTONOSUPPORT)?;
        let addr = socket.local_addr()?.as_socket();
        Ok(addr.ok_or(Errno::AFNOSUPPORT)?.port())
    }
}

/// Opens a socket on a port of the host. The error texts tell the operator what to change.
pub(in crate::kernel) fn bind(
    protocol: Protocol,
    addr: SocketAddr,
    prepare: impl FnOnce(&Socket) -> io::Result<()>,
) -> Result<Socket, RequestError> {
    let ip = addr.ip();
    let port = addr.port();
    open(protocol, addr, prepare).map_err(|error| {
        RequestError::custom(&match Errno::from_io_error(&error) {
            Some(Errno::ADDRINUSE) => return in_use(protocol, port),
            Some(Errno::ADDRNOTAVAIL) => format!("this host does not have the address {ip}"),
            Some(Errno::ACCESS) => {
                format!("the agent needs the capability CAP_NET_BIND_SERVICE for port {port}")
            }
            _ => return error.into(),
        })
    })
}

/// Returns the error for a port that another program has.
pub(in crate::kernel) fn in_use(protocol: Protocol, port: u16) -> RequestError {
    let name = protocol.name();
    RequestError::explained(
        Errno::ADDRINUSE,
        &format!("port {port}/{name} is in use by another program"),
    )
}

fn open(
    protocol: Protocol,
    addr: SocketAddr,
    prepare: impl FnOnce(&Socket) -> io::Result<()>,
) -> io::Result<Socket> {
    let kind = match protocol {
        Protocol::Udp => Type::DGRAM,
        Protocol::Tcp | Protocol::Sctp => Type::STREAM,
    };
    let number = SocketProtocol::from(i32::from(protocol.number()));
    let socket = Socket::new(Domain::for_address(addr), kind, Some(number))?;
    if addr.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    let is_stream = protocol != Protocol::Udp;
    // Set `SO_REUSEADDR`, because connections of a program that used the port before may still exist.
    socket.set_reuse_address(is_stream)?;
    prepare(&socket)?;
    socket.bind(&addr.into())?;
    if is_stream {
        // With `SO_REUSEADDR`, only a listening socket keeps other programs from binding the port.
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}
