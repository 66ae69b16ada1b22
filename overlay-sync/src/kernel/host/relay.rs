//! A userspace proxy for published ports that no firewall rule can forward: from IPv6 to a container with IPv4 only,
//! and from `::1`.
//!
//! The container sees the address of the bridge as the client's. The port works only while this process runs.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::reserved::bind;
use crate::kernel::sys::addresses;
use crate::kernel::sys::socket::RequestError;
use crate::model::record::Protocol;

/// Limit on the clients of a port. Further connections wait, and datagrams of further senders are dropped.
const CLIENTS_MAX: usize = 1_024;

/// Time without an answer after which a sender of datagrams is forgotten.
const IDLE_TIME: Duration = Duration::from_secs(90);

/// Pause after an error of the port's socket, such as a lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

const DATAGRAM_MAX: usize = 65_535;

/// A running relay, which stops when this value is dropped.
#[derive(Debug)]
pub(in crate::kernel) struct Relay(AbortHandle);

impl Relay {
    /// Starts a relay on the runtime of the calling thread.
    pub(in crate::kernel) fn start(
        protocol: Protocol,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Result<Self, RequestError> {
        let runtime = Handle::try_current().map_err(io::Error::other)?;
        let _entered = runtime.enter();
        let socket = bind(protocol, from, |_| Ok(()))?;
        socket.set_nonblocking(true)?;
        let task = match protocol {
            Protocol::Tcp => runtime.spawn(streams(TcpListener::from_std(socket.into())?, to)),
            Protocol::Udp => runtime.spawn(datagrams(UdpSocket::from_std(socket.into())?, to)),
            Protocol::Sctp => {
                return Err(RequestError::custom(
                    "SCTP needs an address of the container's IP version, and not ::1",
                ));
            }
        };
        Ok(Self(task.abort_handle()))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn streams(listener: TcpListener, to: SocketAddr) {
    let mut clients = JoinSet::<io::Result<_>>::new();
    loop {
        tokio::select! {
            Some(ended) = clients.join_next() => debug!(%to, ?ended, "relayed connection ended"),
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((mut client, _)) => drop(clients.spawn(async move {
                    let mut server = TcpStream::connect(to).await?;
                    client.set_nodelay(true)?;
                    server.set_nodelay(true)?;
                    copy_bidirectional(&mut client, &mut server).await
                })),
                Err(_) => sleep(ERROR_PAUSE).await,
            },
        }
    }
}

async fn datagrams(port: UdpSocket, to: SocketAddr) {
    let port = Arc::new(port);
    let mut buffer = vec![0; DATAGRAM_MAX];
    let mut clients: BTreeMap<SocketAddr, Weak<UdpSocket>> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let Ok((length, client)) = port.recv_from(&mut buffer).await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let mut server = clients.get(&client).and_then(Weak::upgrade);
        if server.is_none() {
            while tasks.try_join_next().is_some() {}
            clients.retain(|_, server| server.strong_count() > 0);
            if clients.len() < CLIENTS_MAX
                && let Ok(opened) = connect(to).await
            {
                clients.insert(client, Arc::downgrade(&opened));
                tasks.spawn(answers(Arc::clone(&opened), Arc::clone(&port), client));
                server = Some(opened);
            }
        }
        if let Some(server) = server {
            // A send error is ignored, because UDP may lose datagrams anyway.
            drop(server.send(&buffer[..length]).await);
        }
    }
}

async fn connect(to: SocketAddr) -> io::Result<Arc<UdpSocket>> {
    let socket = UdpSocket::bind((addresses::unspecified(to.is_ipv6()), 0)).await?;
    socket.connect(to).await?;
    Ok(Arc::new(socket))
}

/// Passes the answers of the container to a client, until none has arrived for [`IDLE_TIME`].
async fn answers(
    server: Arc<UdpSocket>,
    port: Arc<UdpSocket>,
    client: SocketAddr,
) -> io::Result<()> {
    loop {
        timeout(IDLE_TIME, server.readable()).await??;
        // Allocate the buffer only now, so that idle clients hold none.
        let mut buffer = Vec::with_capacity(DATAGRAM_MAX);
        match server.try_recv_buf(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            received => received?,
        };
        port.send_to(&buffer, client).await?;
    }
}
