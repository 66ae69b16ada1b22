//! Notifies clients that their TCP connections to a removed target have ended. Without this notice, a client that only
//! waits for data would wait forever.
//!
//! A reset needs a sequence number that only the two ends know. So we send the client a SYN-ACK, which connection
//! tracking lets pass with any sequence number. The client answers with an ACK (RFC 5961, section 4). The ACK reaches a
//! peer that does not know the connection, and that peer answers with a valid reset.

use std::fs::File;
use std::net::SocketAddr;
use std::time::Duration;
use std::{io, thread};

use socket2::{Domain, Protocol, Socket, Type};
use tracing::warn;

use super::ranges::Paths;
use crate::kernel::conntrack;
use crate::kernel::sys::netns;
use crate::kernel::sys::socket::RequestError;
use crate::model::checksum::checksum;
use crate::model::record;

/// Successive pauses, in milliseconds, of the wait for the kernel to forget ended connections.
const PAUSES: [u64; 6] = [4, 8, 16, 32, 64, 128];

/// The frontend and the client of a connection.
type Ends = (SocketAddr, SocketAddr);

/// Lists the open TCP connections between some frontends and targets.
pub(super) fn list(namespace: &File, paths: &Paths) -> Result<Vec<Ends>, RequestError> {
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    let flows = conntrack::inside(namespace, |it| {
        it.flows(Some(record::Protocol::Tcp), |all| {
            all.iter().any(|it| paths.contains(it))
        })
    })?;
    let tcp = flows.into_iter().filter(|it| it.is_answered);
    Ok(tcp
        .map(|it| (it.destination, (it.source, it.source_port).into()))
        .collect())
}

/// Sends a SYN-ACK to the client of each of `connections`, after waiting for the kernel to forget the connections on
/// `paths`.
pub(super) fn provoke(namespace: &File, paths: &Paths, connections: &[Ends]) {
    if connections.is_empty() {
        return;
    }
    // IPVS forgets the connections only some ticks after their target is removed. Wait for that, because until then
    // IPVS drops the client's ACK, and the client does not send the ACK again.
    for pause in PAUSES {
        if list(namespace, paths).unwrap_or_default().is_empty() {
            break;
        }
        thread::sleep(Duration::from_millis(pause));
    }
    let send = || connections.iter().map(send).fold(Ok(()), io::Result::and);
    if let Err(error) = netns::inside(namespace, send) {
        warn!(%error, "a client learns that its connection has ended only when it sends");
    }
}

fn send((frontend, client): &Ends) -> io::Result<()> {
    const WORDS: u8 = 5;
    const SYN_ACK: u8 = 0x12;
    let mut segment = [0; 4 * WORDS as usize];
    segment[..2].copy_from_slice(&frontend.port().to_be_bytes());
    segment[2..4].copy_from_slice(&client.port().to_be_bytes());
    segment[12..14].copy_from_slice(&[WORDS << 4, SYN_ACK]);
    let sum = checksum(
        [frontend.ip(), client.ip()],
        record::Protocol::Tcp.number(),
        &segment,
    );
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    let socket = Socket::new(Domain::for_address(*client), Type::RAW, Some(Protocol::TCP))?;
    socket.bind(&SocketAddr::new(frontend.ip(), 0).into())?;
    socket
        .send_to(&segment, &SocketAddr::new(client.ip(), 0).into())
        .map(drop)
}
