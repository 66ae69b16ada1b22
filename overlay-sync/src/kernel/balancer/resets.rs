//! Notifies clients that their TCP connections to a removed target have ended. One that only waits for data would never learn it.
//!
//! A reset needs a sequence number that only the two ends know. So the client gets a SYN-ACK, which connection tracking lets pass
//! with any number. It answers with an ACK (RFC 5961, section 4), and whoever gets that instead of the target resets the connection.

use std::fs::File;
use std::net::SocketAddr;
use std::time::Duration;
use std::{io, thread};

use socket2::{Domain, Protocol, Socket, Type};
use tracing::warn;

use super::ranges::Paths;
use crate::checksum::checksum;
use crate::kernel::conntrack;
use crate::kernel::sys::netns;
use crate::kernel::sys::socket::RequestError;
use crate::record;

/// Pauses while the kernel still tracks ended connections, in milliseconds.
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

/// Makes the clients of the connections that have ended on some paths send a packet.
pub(super) fn provoke(namespace: &File, paths: &Paths, connections: &[Ends]) {
    if connections.is_empty() {
        return;
    }
    // IPVS forgets them some ticks later. Until then it drops the client's packet, and the client does not repeat that.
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
