//! Hosts in memory, connected by a switch that delays, loses and blocks data.
//!
//! All times come from tokio's clock and all random numbers from one seed. Under a paused clock, two runs with the same
//! seed are therefore equal. If the cluster has a [`Fabric`], the fabric decides which host gets a packet, and from
//! which address.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex, split,
};
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::BindError;
use super::address::{resolve, split_host};
use super::driver::{now, sleep_until};
use super::fabric::{Arrival, Fabric, Packet};
use super::host::Keeps;
use super::host::{Listener, Stream};
use super::source::{SMALL_SEGMENT, Source};
use super::state_dir::State as NodeState;
use crate::engine::TableRecord;
use crate::identity::NodeKey;
use crate::sync::Mutex;

/// Wall-clock time at which every switch is created.
const UNIX_START: Duration = Duration::from_secs(1_800_000_000);
/// Time after which a stream sends data again that was lost or blocked.
const RESEND_PERIOD: Duration = Duration::from_millis(200);
/// Data that one side of a stream may send before the other side has read it, in bytes.
const STREAM_WINDOW: usize = 64 << 10;
/// Longest time after which a datagram arrives a second time.
const REPEAT_MAX: Duration = Duration::from_secs(10);

/// Source ports of streams, if the cluster has a fabric.
const STREAM_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// Switch between the hosts of a test cluster.
#[derive(Debug)]
pub(crate) struct Switch {
    started: Instant,
    state: Mutex<SwitchState>,
    /// Signals that a paused node has resumed.
    resumed: Notify,
    pub(super) fabric: OnceLock<Arc<dyn Fabric>>,
}

#[derive(Debug)]
struct SwitchState {
    rng: StdRng,
    latency: RangeInclusive<Duration>,
    loss: f64,
    /// Share of datagrams that arrive a second time.
    duplication: f64,
    /// Blocked directions, each as (sender, receiver).
    cuts: BTreeSet<(IpAddr, IpAddr)>,
    /// Further delay of all data from and to a host.
    distances: BTreeMap<IpAddr, Duration>,
    /// Addresses of paused nodes.
    paused: BTreeSet<SocketAddr>,
    /// Seconds by which the wall clocks of hosts are fast.
    clock_errors: BTreeMap<IpAddr, i64>,
    ports: BTreeMap<SocketAddr, Port>,
    /// Tasks that carry the data of streams, with the addresses of both sides.
    streams: Vec<([SocketAddr; 2], AbortHandle)>,
    datagrams_sent: u64,
}

/// Address that a running node is bound to.
#[derive(Debug)]
struct Port {
    inbox: Arc<Inbox>,
    connections: mpsc::UnboundedSender<(DuplexStream, SocketAddr)>,
}

/// Datagrams on their way to a node.
#[derive(Debug, Default)]
struct Inbox {
    /// The datagrams, ordered by time of arrival, and then by the order in which they were sent.
    datagrams: Mutex<BTreeMap<(Instant, u64), Datagram>>,
    changed: Notify,
}

#[derive(Debug)]
struct Datagram {
    from: SocketAddr,
    bytes: Vec<u8>,
}

/// One end of a stream, or the sender of a datagram.
#[derive(Clone, Copy, Debug)]
struct End {
    /// Address of this end's node at the switch.
    node: SocketAddr,
    /// Template for the packets that this end sends. The template's field `bytes` is the maximum packet size.
    packet: Packet,
}

impl SwitchState {
    /// Returns the time that data takes from one host to another, or `None` if it does not arrive.
    fn delay(&mut self, from: IpAddr, to: IpAddr) -> Option<Duration> {
        let is_lost = self.rng.random_bool(self.loss);
        let delay = self.rng.random_range(self.latency.clone());
        let distances = [from, to].map(|host| self.distances.get(&host));
        let delay = delay + distances.into_iter().flatten().sum();
        (!is_lost && !self.cuts.contains(&(from, to))).then_some(delay)
    }
}

impl Switch {
    /// Returns the wall clock of a host.
    pub(super) fn unix_time(&self, host: SocketAddr) -> Duration {
        let right = UNIX_START + now().saturating_duration_since(self.started);
        let error = self.state.lock().clock_errors.get(&host.ip()).copied();
        let seconds = right
            .as_secs()
            .saturating_add_signed(error.unwrap_or_default());
        Duration::new(seconds, right.subsec_nanos())
    }

    pub(crate) fn new(seed: u64) -> Self {
        let latency = Duration::from_millis(1);
        Self {
            started: now(),
            state: Mutex::new(SwitchState {
                rng: StdRng::seed_from_u64(seed),
                latency: latency..=latency,
                loss: 0.0,
                duplication: 0.0,
                cuts: BTreeSet::new(),
                distances: BTreeMap::new(),
                paused: BTreeSet::new(),
                clock_errors: BTreeMap::new(),
                ports: BTreeMap::new(),
                streams: Vec::new(),
                datagrams_sent: 0,
            }),
            resumed: Notify::new(),
            fabric: OnceLock::new(),
        }
    }

    pub(crate) fn set_latency(&self, latency: RangeInclusive<Duration>) {
        self.state.lock().latency = latency;
    }

    pub(crate) fn set_distance(&self, host: IpAddr, delay: Duration) {
        self.state.lock().distances.insert(host, delay);
    }

    pub(crate) fn set_loss(&self, loss: f64) {
        self.state.lock().loss = loss;
    }

    pub(crate) fn set_duplication(&self, duplication: f64) {
        self.state.lock().duplication = duplication;
    }

    /// Blocks one direction of a link, or opens it.
    pub(crate) fn set_cut(&self, from: IpAddr, to: IpAddr, is_cut: bool) {
        let mut state = self.state.lock();
        if is_cut {
            state.cuts.insert((from, to));
        } else {
            state.cuts.remove(&(from, to));
        }
    }

    /// Pauses or resumes a node. A paused node receives nothing, and blocks as soon as it sends something.
    pub(crate) fn set_paused(&self, addr: SocketAddr, is_paused: bool) {
        let mut state = self.state.lock();
        if is_paused {
            state.paused.insert(addr);
        } else {
            state.paused.remove(&addr);
            self.resumed.notify_waiters();
        }
    }

    fn is_paused(&self, addr: SocketAddr) -> bool {
        self.state.lock().paused.contains(&addr)
    }

    pub(crate) fn set_clock_error(&self, host: IpAddr, seconds: i64) {
        self.state.lock().clock_errors.insert(host, seconds);
    }

    pub(crate) fn random_bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.state.lock().rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Closes the sockets at an address and resets their streams.
    pub(crate) fn unplug(&self, addr: SocketAddr) {
        self.state.lock().ports.remove(&addr);
        self.set_paused(addr, false);
        self.reset_streams(addr);
    }

    /// Resets all streams of a node.
    pub(crate) fn reset_streams(&self, addr: SocketAddr) {
        self.state.lock().streams.retain(|(ends, task)| {
            let is_reset = ends.contains(&addr);
            if is_reset {
                task.abort();
            }
            !is_reset
        });
    }

    /// Returns where a packet of `bytes` from a sender arrives, `None` if the fabric drops it.
    fn route(&self, from: &End, bytes: usize) -> Option<Arrival> {
        let Some(fabric) = self.fabric.get() else {
            let at = from.packet.to;
            let from = from.node;
            let delay = Duration::ZERO;
            return Some(Arrival { at, from, delay });
        };
        let bytes = bytes.min(from.packet.bytes);
        fabric.send(&Packet {
            bytes,
            ..from.packet
        })
    }

    /// Waits until the first packet of a stream can be delivered, and returns the other end.
    async fn find_listener(&self, from: &End) -> End {
        loop {
            if let Some(arrival) = self.route(from, 0) {
                let packet = Packet {
                    host: arrival.at.ip(),
                    source_port: arrival.at.port(),
                    to: arrival.from,
                    ..from.packet
                };
                return End {
                    node: arrival.at,
                    packet,
                };
            }
            sleep(RESEND_PERIOD).await;
        }
    }

    /// Waits until data of a stream has arrived. Retransmits it while it is lost or blocked.
    async fn transfer(&self, from: &End, to: &End, bytes: usize) {
        let way = |from: &End, to: &End, bytes| {
            let arrival = self.route(from, bytes)?;
            (arrival.at.ip() == to.node.ip() && arrival.from == to.packet.to)
                .then_some(arrival.delay)
        };
        loop {
            // The reverse direction must work too, because data without an acknowledgement is sent again.
            let further = way(from, to, bytes).filter(|_| way(to, from, 0).is_some());
            let delay = {
                let mut state = self.state.lock();
                let from = from.node.ip();
                let to = to.node.ip();
                state
                    .delay(from, to)
                    .filter(|_| !state.cuts.contains(&(to, from)))
            };
            match delay.zip(further) {
                Some((delay, further)) => return sleep(delay + further).await,
                None => sleep(RESEND_PERIOD).await,
            }
        }
    }

    /// Carries one direction of a stream.
    async fn carry(
        &self,
        (from, mut reader): (End, impl AsyncRead + Unpin),
        (to, mut writer): (End, impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let mut buffer = vec![0; STREAM_WINDOW];
        loop {
            let bytes = reader.read(&mut buffer).await?;
            self.transfer(&from, &to, bytes).await;
            if bytes == 0 {
                return writer.shutdown().await;
            }
            writer.write_all(&buffer[..bytes]).await?;
        }
    }
}

/// The in-memory host of a node, for one run of that node.
#[derive(Debug)]
pub(crate) struct MemoryHost {
    switch: Arc<Switch>,
    addr: SocketAddr,
    inbox: Arc<Inbox>,
    key: NodeKey,
    state: Option<NodeState>,
    records: Vec<TableRecord>,
    pub(super) keeps: Keeps,
}

impl MemoryHost {
    /// Returns a host that stores the key of its node. If the node has run before, the host also stores the state and
    /// the records of that run.
    pub(crate) fn new(
        switch: Arc<Switch>,
        addr: SocketAddr,
        key: NodeKey,
        last_run: Option<(NodeState, Vec<TableRecord>)>,
        keeps: Keeps,
    ) -> Self {
        let (state, records) = last_run.unzip();
        Self {
            switch,
            addr,
            inbox: Arc::default(),
            key,
            state,
            records: records.unwrap_or_default(),
            keeps,
        }
    }

    pub(super) fn records(&self) -> &[TableRecord] {
        &self.records
    }

    pub(super) fn last_run(&self) -> (Option<NodeKey>, Option<NodeState>) {
        (Some(self.key.clone()), self.state.clone())
    }

    pub(super) fn random_bytes<const N: usize>(&self) -> [u8; N] {
        self.switch.random_bytes()
    }

    pub(super) fn unix_time(&self) -> Duration {
        self.switch.unix_time(self.addr)
    }

    /// Binds the sockets.
    pub(super) fn listen(&self) -> Result<Connections, BindError> {
        let addr = self.addr;
        let mut state = self.switch.state.lock();
        if let Some(port) = state.ports.get(&addr)
            && !port.connections.is_closed()
        {
            let source = io::ErrorKind::AddrInUse.into();
            return Err(BindError { addr, source });
        }
        let (connections, incoming) = mpsc::unbounded_channel();
        let inbox = Arc::clone(&self.inbox);
        state.ports.insert(addr, Port { inbox, connections });
        Ok(Connections(incoming))
    }

    /// Sends a datagram and returns its length. Fails with [`io::ErrorKind::WouldBlock`] while the node is paused.
    pub(super) fn try_send(
        &self,
        datagram: &[u8],
        from: &Source,
        to: SocketAddr,
    ) -> io::Result<usize> {
        if self.switch.is_paused(self.addr) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let end = self.end(to, true);
        let has_way = end.packet.is_tunnelled || !from.needs_tunnel();
        let Some(routed) = has_way
            .then(|| self.switch.route(&end, datagram.len()))
            .flatten()
        else {
            return Ok(datagram.len());
        };
        let mut state = self.switch.state.lock();
        let to = routed.at;
        let share = state.duplication;
        let is_repeated = share > 0.0 && state.rng.random_bool(share);
        let repeated = is_repeated.then(|| state.rng.random_range(Duration::ZERO..REPEAT_MAX));
        for later in std::iter::once(Duration::ZERO).chain(repeated) {
            state.datagrams_sent += 1;
            let number = state.datagrams_sent;
            if let Some(delay) = state.delay(self.addr.ip(), to.ip())
                && self.is_plugged(&state)
                && let Some(port) = state.ports.get(&to)
                && !port.connections.is_closed()
            {
                let arrival = (now() + delay + routed.delay + later, number);
                let datagram = Datagram {
                    from: routed.from,
                    bytes: datagram.to_vec(),
                };
                port.inbox.datagrams.lock().insert(arrival, datagram);
                port.inbox.changed.notify_one();
            }
        }
        Ok(datagram.len())
    }

    /// Returns the end from which this host sends datagrams to an address.
    fn end(&self, to: SocketAddr, with_tunnel: bool) -> End {
        let fabric = self.switch.fabric.get().filter(|_| with_tunnel);
        let packet = Packet {
            host: self.addr.ip(),
            source_port: self.addr.port(),
            to,
            is_stream: false,
            is_tunnelled: fabric.is_some_and(|it| it.is_tunnelled(self.addr.ip(), to.ip())),
            bytes: usize::MAX,
        };
        End {
            node: self.addr,
            packet,
        }
    }

    pub(super) async fn resolve(&self, member: &str) -> io::Result<Vec<SocketAddr>> {
        let (name, port) = split_host(member)?;
        let Some(fabric) = self
            .switch
            .fabric
            .get()
            .filter(|_| name.parse::<IpAddr>().is_err())
        else {
            return resolve(member).await;
        };
        let answer = fabric.look_up(self.addr.ip(), name);
        sleep(answer.delay).await;
        Ok(vec![
            (answer.address.ok_or(io::ErrorKind::NotFound)?, port).into(),
        ])
    }

    /// Sends a datagram as soon as the node is not paused.
    pub(super) async fn send(
        &self,
        datagram: &[u8],
        from: &Source,
        to: SocketAddr,
    ) -> io::Result<usize> {
        self.continued().await;
        self.try_send(datagram, from, to)
    }

    /// Waits while the node is paused.
    async fn continued(&self) {
        loop {
            let resumed = self.switch.resumed.notified();
            if !self.switch.is_paused(self.addr) {
                return;
            }
            resumed.await;
        }
    }

    /// Returns false after a simulated crash. The check is needed because tasks of the crashed node may still run for a
    /// moment.
    fn is_plugged(&self, state: &SwitchState) -> bool {
        let port = state.ports.get(&self.addr);
        port.is_some_and(|port| Arc::ptr_eq(&port.inbox, &self.inbox))
    }

    /// Waits for the next datagram, and returns its length and its sender.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> (usize, SocketAddr) {
        loop {
            self.continued().await;
            let next = {
                let mut datagrams = self.inbox.datagrams.lock();
                match datagrams.first_entry() {
                    Some(first) if first.key().0 <= now() => {
                        let Datagram { from, bytes } = first.remove();
                        buffer[..bytes.len()].copy_from_slice(&bytes);
                        return (bytes.len(), from);
                    }
                    first => first.map(|first| first.key().0),
                }
            };
            tokio::select! {
                biased;
                () = self.inbox.changed.notified() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// Opens a stream, which takes a round trip.
    pub(super) async fn connect(
        &self,
        to: SocketAddr,
        with_tunnel: bool,
        source: &Source,
    ) -> io::Result<DuplexStream> {
        let mut from = self.end(to, with_tunnel);
        from.packet.is_stream = true;
        let segment = match from.packet.is_tunnelled || !with_tunnel {
            true => Some(SMALL_SEGMENT),
            false => *source.segment.lock(),
        };
        from.packet.bytes = segment.map_or(usize::MAX, |it| it as usize);
        if self.switch.fabric.get().is_some() {
            from.packet.source_port = self.switch.state.lock().rng.random_range(STREAM_PORTS);
        }
        let to = self.switch.find_listener(&from).await;
        self.switch.transfer(&from, &to, 0).await;
        self.switch.transfer(&to, &from, 0).await;
        let (near, near_end) = duplex(STREAM_WINDOW);
        let (far, far_end) = duplex(STREAM_WINDOW);
        let mut state = self.switch.state.lock();
        let port = state
            .ports
            .get(&to.node)
            .filter(|_| self.is_plugged(&state));
        let is_accepted =
            port.is_some_and(|port| port.connections.send((far, to.packet.to)).is_ok());
        if !is_accepted {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let switch = Arc::clone(&self.switch);
        let task = tokio::spawn(async move {
            let (near_reader, near_writer) = split(near_end);
            let (far_reader, far_writer) = split(far_end);
            // An error closes both directions, like a reset of TCP. Both nodes notice it.
            drop(tokio::try_join!(
                switch.carry((from, near_reader), (to, far_writer)),
                switch.carry((to, far_reader), (from, near_writer)),
            ));
        });
        state.streams.retain(|(_, task)| !task.is_finished());
        state
            .streams
            .push(([from.node, to.node], task.abort_handle()));
        Ok(near)
    }
}

/// Streams that other hosts have opened.
#[derive(Debug)]
pub(crate) struct Connections(mpsc::UnboundedReceiver<(DuplexStream, SocketAddr)>);

impl Listener for Connections {
    type Stream = DuplexStream;

    async fn accept(&mut self) -> io::Result<(DuplexStream, SocketAddr)> {
        let accepted = self.0.recv().await;
        accepted.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Stream for DuplexStream {
    fn set_nodelay(&self) -> io::Result<()> {
        Ok(())
    }

    fn split(
        &mut self,
    ) -> (
        impl AsyncRead + Send + Unpin,
        impl AsyncWrite + Send + Unpin,
    ) {
        split(self)
    }
}
