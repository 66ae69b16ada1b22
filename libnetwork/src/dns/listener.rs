//! Receives the queries of one container, and sends the answers.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{SendFlags, sendto};
use serde::{Deserialize, Serialize};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use super::message::Transport;
use super::resolver::{Client, Resolver};
use super::upstream::{read, write};

/// Largest query that is received over UDP, in bytes.
const QUERY_MAX: usize = 4_096;

/// Queries that are received before those of other containers.
const QUERIES_AT_ONCE: usize = 32;

/// Limit on the TCP connections of a container. Further ones wait.
const CONNECTIONS_MAX: usize = 64;

/// Limit on the queries of a connection that have no answer yet. Further ones wait.
const PIPELINE_MAX: usize = 32;

/// Time after which an idle TCP connection is closed.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The sockets of a container.
#[derive(Debug)]
pub(super) struct Listener {
    resolver: Arc<Resolver>,
    pub(super) client: Client,
    udp: UdpSocket,
    open: Mutex<Open>,
}

/// Queries over UDP that have no answer yet, by a number that is used once.
#[derive(Debug, Default)]
struct Open {
    last: u64,
    queries: BTreeMap<u64, OpenQuery>,
}

/// A query over UDP.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct OpenQuery {
    from: SocketAddr,
    query: Vec<u8>,
}

impl Listener {
    pub(super) fn new(resolver: Arc<Resolver>, udp: UdpSocket) -> Self {
        Self {
            resolver,
            client: Client::default(),
            udp,
            open: Mutex::default(),
        }
    }

    /// Answers the queries over UDP.
    pub(super) async fn serve_udp(self: Arc<Self>) {
        let mut buffer = vec![0; QUERY_MAX];
        while self.udp.readable().await.is_ok() {
            for _ in 0..QUERIES_AT_ONCE {
                let Ok((length, from)) = self.udp.try_recv_from(&mut buffer) else {
                    break;
                };
                let query = buffer[..length].to_vec();
                self.answer(OpenQuery { from, query });
            }
            yield_now().await;
        }
    }

    /// Answers a query in a task. Until then, [`Self::take_open`] returns it.
    pub(super) fn answer(self: &Arc<Self>, open: OpenQuery) {
        let number = {
            let mut all = self.open.lock();
            let number = all.last + 1;
            all.last = number;
            all.queries.insert(number, open.clone());
            number
        };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let answer = this
                .resolver
                .resolve(&this.client, &open.query, Transport::Udp);
            if let Some(answer) = answer.await {
                // If the buffer is full or the program has ended, the answer is lost, as on any network.
                sendto(&this.udp, &answer, SendFlags::DONTWAIT, &open.from).unwrap_or_default();
            }
            this.open.lock().queries.remove(&number);
        });
    }

    /// Returns the queries over UDP that have no answer, for a new version.
    pub(super) fn take_open(&self) -> Vec<OpenQuery> {
        let open = std::mem::take(&mut self.open.lock().queries);
        open.into_values().collect()
    }

    /// Answers the queries over TCP. The connections end with this task.
    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(Arc::clone(&self).serve_stream(stream))),
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
            }
        }
    }

    /// Answers the queries of a connection, each as soon as its answer is known (RFC 7766, section 6.2.1.1).
    async fn serve_stream(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.split();
        let (answers, to_write) = mpsc::channel(1);
        let reading = async {
            // The program has sent its last query. It still gets the answers.
            drop(self.read_queries(reader, answers).await);
            Ok(())
        };
        tokio::try_join!(reading, write_answers(writer, to_write)).map(drop)
    }

    async fn read_queries(
        self: &Arc<Self>,
        mut reader: ReadHalf<'_>,
        answers: mpsc::Sender<Vec<u8>>,
    ) -> io::Result<()> {
        let pipeline = Arc::new(Semaphore::new(PIPELINE_MAX));
        while let Ok(slot) = Arc::clone(&pipeline).acquire_owned().await {
            let query = timeout(IDLE_MAX, read(&mut reader)).await??;
            let (this, answers) = (Arc::clone(self), answers.clone());
            tokio::spawn(async move {
                let _slot = slot;
                let answer = this.resolver.resolve(&this.client, &query, Transport::Tcp);
                if let Some(answer) = answer.await {
                    // The connection may have ended.
                    drop(answers.send(answer).await);
                }
            });
        }
        Ok(())
    }
}

async fn write_answers(
    mut writer: WriteHalf<'_>,
    mut answers: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    while let Some(answer) = answers.recv().await {
        timeout(IDLE_MAX, write(&mut writer, &answer)).await??;
    }
    Ok(())
}
