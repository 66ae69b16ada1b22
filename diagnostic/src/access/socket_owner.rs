//! Finds the user who owns the other end of a TCP connection within this host.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP, TCP_ESTABLISHED};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::{Socket, protocols::NETLINK_SOCK_DIAG};

/// Socket cookie that matches any socket with the given addresses.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// An established socket.
struct Established {
    uid: u32,
    inode: u32,
}

/// Returns the user id that owns the client's socket at `remote`. `local` and `inode` identify our own end of the
/// connection. Returns `None` if the connection is closed.
pub(crate) fn socket_owner(
    remote: SocketAddr,
    local: SocketAddr,
    inode: u64,
) -> io::Result<Option<u32>> {
    let client = established(remote, local)?;
    // The client may have closed its socket, and another user may have opened a new connection from the same port. The
    // lookup above would then have found that user. In that case our own socket is no longer established, so check it.
    let ours = established(local, remote)?.filter(|ours| u64::from(ours.inode) == inode);
    Ok(client.filter(|_| ours.is_some()).map(|client| client.uid))
}

/// Returns the inode of a socket. The inode identifies the socket for as long as the socket is open.
pub(crate) fn inode(socket: impl AsFd) -> io::Result<u64> {
    Ok(rustix::fs::fstat(socket)?.st_ino)
}

/// Looks up an established socket. Closed sockets are excluded, because the kernel reports user 0 (root) and no inode
/// for them.
fn established(from: SocketAddr, to: SocketAddr) -> io::Result<Option<Established>> {
    let [source, destination] = [from, to].map(|addr| addr.ip().to_canonical());
    let request = SockDiagMessage::InetRequest(InetRequest {
        family: match source {
            IpAddr::V4(_) => AF_INET,
            IpAddr::V6(_) => AF_INET6,
        },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_port: from.port(),
            destination_port: to.port(),
            source_address: source,
            destination_address: destination,
            interface_id: 0,
            cookie: NO_COOKIE,
        },
    });
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST;
    let mut message = NetlinkMessage::new(header, request.into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);

    let mut socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.bind_auto()?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    socket.send(&bytes, 0)?;
    let (answer, _) = socket.recv_from_full()?;
    let answer =
        NetlinkMessage::<SockDiagMessage>::deserialize(&answer).map_err(io::Error::other)?;
    if let NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) = answer.payload {
        let uid = found.header.uid;
        let inode = found.header.inode;
        let is_open = found.header.state == TCP_ESTABLISHED && inode != 0;
        return Ok(is_open.then_some(Established { uid, inode }));
    }
    let NetlinkPayload::Error(error) = answer.payload else {
        return Err(io::Error::other("unexpected answer to a socket request"));
    };
    let error = error.to_io();
    match error.kind() == io::ErrorKind::NotFound {
        true => Ok(None),
        false => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use socket2::{Domain, Type};

    use super::*;

    /// Returns the owner of the other end of a connection.
    fn owner(server: &TcpStream) -> Option<u32> {
        let [remote, local] = [server.peer_addr(), server.local_addr()].map(Result::unwrap);
        socket_owner(remote, local, inode(server).unwrap()).unwrap()
    }

    #[test]
    fn only_established_connections_have_an_owner() {
        let me = rustix::process::geteuid().as_raw();
        for ip in ["127.0.0.1", "::1"] {
            let listener = TcpListener::bind((ip, 0));
            // Containers often have no IPv6.
            if listener.is_err() && ip == "::1" && std::env::var_os("CI").is_none() {
                let line = b"SKIPPED socket_owner: this machine has no address ::1\n";
                return io::Write::write_all(&mut io::stderr(), line).unwrap();
            }
            let listener = listener.unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (server, remote) = listener.accept().unwrap();
            let local = server.local_addr().unwrap();
            assert_eq!(owner(&server), Some(me));
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(owner(&server), None);
            drop(client);
            assert_eq!(owner(&server), None);
            // A listener at the client's address is not the client.
            let other = TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap();
            assert_ne!(other, remote);
            assert_eq!(socket_owner(other, local, 1).unwrap(), None);
        }
    }

    #[test]
    fn later_connection_from_the_same_port_is_not_the_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        // At 127.0.0.1, connections of other tests can have the same port.
        let own: SocketAddr = "127.0.0.136:0".parse().unwrap();
        let first = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        first.bind(&own.into()).unwrap();
        first.connect(&local.into()).unwrap();
        let (server, remote) = listener.accept().unwrap();
        // A reset leaves what was sent readable, and the port free.
        first.set_linger(Some(std::time::Duration::ZERO)).unwrap();
        drop(first);
        let second = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        second.bind(&remote.into()).unwrap();
        second.connect(&local.into()).unwrap();
        let (later, _) = listener.accept().unwrap();
        assert!(owner(&later).is_some());
        let inode = inode(&server).unwrap();
        assert_eq!(socket_owner(remote, local, inode).unwrap(), None);
    }

    #[test]
    fn client_of_a_dual_stack_listener_is_found() {
        let listener = TcpListener::bind("[::]:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let _client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (server, remote) = listener.accept().unwrap();
        assert!(remote.ip().to_canonical().is_ipv4());
        assert!(owner(&server).is_some());
    }
}
