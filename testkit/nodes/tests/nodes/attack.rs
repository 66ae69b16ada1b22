//! Attacks on the gossip port of a node, and members that misbehave on their connections.

use std::env;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use networkdb::internal::wire::frame::{
    FRAME_BYTES_MAX, HELLO_BYTES, Hello, PROTOCOL_VERSION, StreamSeal, TAG_BYTES,
};
use networkdb::internal::{Config, Node, NodeConfig, NodeTag};
use networkdb::{GossipKey, Keyring};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;

const DEADLINE: Duration = Duration::from_secs(30);
/// Connections that an attacker keeps open, twice as many as a node accepts without a proof.
const CONNECTIONS: usize = 500;
/// Largest number of connections that a node may have open: 256 without a proof, 64 streams, and some that are closing.
const OPEN_MAX: usize = 400;
/// Largest growth of this process in an attack. Together the frames that attackers send are three times as large.
const GROWTH_BYTES_MAX: usize = 64 << 20;
/// Payload of a large frame.
static NOISE: [u8; FRAME_BYTES_MAX] = [7; FRAME_BYTES_MAX];

fn keyring(seed: u64) -> Keyring {
    Keyring::new(GossipKey::generate_from(&mut StdRng::seed_from_u64(seed)))
}

fn config() -> NodeConfig {
    NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        keyring: Some(keyring(1)),
        ..NodeConfig::default()
    }
}

async fn start(config: NodeConfig) -> Node {
    Node::start(config).await.expect("the node starts")
}

/// Returns the number of connections that the program at an address has open.
fn open_connections(addr: SocketAddr) -> usize {
    // The table changes while it is read, and can have connections that have ended in the meantime.
    let counts = (0..3).map(|_| listed_connections(addr));
    counts.min().unwrap_or_default()
}

fn listed_connections(addr: SocketAddr) -> usize {
    let table = fs::read_to_string("/proc/net/tcp").expect("a table of connections");
    let local = format!(":{:04X}", addr.port());
    let is_open = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // The kernel has no inode for a connection that no program holds.
        fields[1].ends_with(&local) && fields[3] != "0A" && fields[9] != "0"
    };
    table.lines().skip(1).filter(is_open).count()
}

/// Returns the memory of this process in bytes.
fn memory() -> usize {
    let status = fs::read_to_string("/proc/self/status").expect("a status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kilobytes: usize = kilobytes.expect("a size").parse().expect("a number");
    kilobytes * 1_024
}

/// Connects from one of eight addresses.
async fn connect(number: usize, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    let last = u8::try_from(number % 8).expect("below 8");
    socket.bind(([127, 0, 0, 10 + last], 0).into())?;
    socket.connect(to).await
}

/// Opens a connection without the gossip key, and keeps it until the node closes it.
async fn harass(number: usize, to: SocketAddr) -> io::Result<()> {
    let mut socket = connect(number, to).await?;
    // An attacker who listens can repeat the public parts of a hello.
    let hello = Hello::opening("default", Some(&keyring(1)), NodeTag::default(), [7; 16]);
    match number % 5 {
        0 => {}
        1 => {
            for byte in hello.as_bytes() {
                socket.write_all(&[*byte]).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        2 => socket.write_all(hello.as_bytes()).await?,
        3 => {
            let mut garbage = [0; 500];
            StdRng::seed_from_u64(number as u64).fill_bytes(&mut garbage);
            socket.write_all(&garbage).await?;
        }
        _ => {
            socket.write_all(hello.as_bytes()).await?;
            let frame = u32::try_from(FRAME_BYTES_MAX).expect("it fits");
            socket.write_all(&frame.to_be_bytes()).await?;
            socket.write_all(&NOISE).await?;
        }
    }
    let mut rest = Vec::new();
    socket.read_to_end(&mut rest).await?;
    Ok(())
}

/// Sends datagrams that look like those of a member, but were sealed without the gossip key.
async fn forge_datagrams(to: SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
    let hello = Hello::opening("default", Some(&keyring(1)), NodeTag::default(), [7; 16]);
    let mut rng = StdRng::seed_from_u64(1);
    loop {
        for _ in 0..20 {
            let mut datagram = [0; 200];
            rng.fill_bytes(&mut datagram);
            datagram[..2].copy_from_slice(&[PROTOCOL_VERSION, rng.random_range(0..6)]);
            datagram[2..6].copy_from_slice(&hello.as_bytes()[4..8]);
            // The buffer of the socket may be full.
            drop(socket.try_send_to(&datagram, to));
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Runs a test in a process of its own, and checks that it passes. Returns false in that process.
fn ran_alone(test: &str) -> bool {
    const ALONE: &str = "TEST_RUNS_ALONE";
    if env::var_os(ALONE).is_some() {
        return false;
    }
    let mut command = Command::new(env::current_exe().expect("this program exists"));
    let output = command.args(["--exact", test]).env(ALONE, "1").output();
    let printed = output.expect("it starts").stdout;
    let printed = String::from_utf8_lossy(&printed);
    assert!(printed.contains("ok. 1 passed"), "{printed}");
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_while_connections_and_datagrams_without_the_key_flood_the_port() {
    // Other tests in this process would count as growth.
    if ran_alone(
        "attack::nodes_join_while_connections_and_datagrams_without_the_key_flood_the_port",
    ) {
        return;
    }
    let seed = start(config()).await;
    let to = seed.gossip_addr();
    let before = memory();
    let mut attack = JoinSet::new();
    for number in 0..CONNECTIONS {
        attack.spawn(async move {
            loop {
                // Any failure means that the node has closed the connection.
                drop(harass(number, to).await);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
    }
    attack.spawn(forge_datagrams(to));
    let is_flooded = async {
        while seed.stats().await.expect("not closed").refused_connections < 1_000 {
            assert!(open_connections(to) <= OPEN_MAX);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let flooded = tokio::time::timeout(DEADLINE, is_flooded).await;
    flooded.expect("the attack reaches the limit");
    for _ in 0..5 {
        let node = start(config()).await;
        let members = [to.to_string()];
        let joined = tokio::time::timeout(Duration::from_secs(10), node.join(&members)).await;
        joined.expect("in time").expect("the seed answers");
        assert!(open_connections(to) <= OPEN_MAX);
        node.close().await;
    }
    let grown = memory().saturating_sub(before);
    assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes");
    let stats = seed.stats().await.expect("not closed");
    assert!(stats.refused_seal > 1_000, "{}", stats.refused_seal);
    assert_eq!(stats.dropped_inbox, 0);
}

/// Opens a stream as a member does. Returns the seal for sending.
async fn open_stream(to: SocketAddr) -> (TcpStream, StreamSeal) {
    let mut socket = TcpStream::connect(to).await.expect("it listens");
    let ring = keyring(1);
    let opening = Hello::opening("default", Some(&ring), NodeTag::default(), [7; 16]);
    let sent = socket.write_all(opening.as_bytes()).await;
    sent.expect("the node reads");
    let (mut answer, mut proof) = ([0; HELLO_BYTES], [0; TAG_BYTES]);
    socket.read_exact(&mut answer).await.expect("an answer");
    socket.read_exact(&mut proof).await.expect("a proof");
    let seals = opening.accept_answer(&Hello::from_bytes(answer), "default", Some(&ring));
    let (outgoing, mut incoming) = seals.expect("both have the key");
    incoming.check_proof(&proof).expect("a valid proof");
    (socket, outgoing)
}

#[tokio::test]
async fn members_that_stop_in_the_middle_of_a_frame_are_disconnected() {
    let seed = start(NodeConfig {
        protocol: Config {
            stream_timeout: Duration::from_millis(500),
            ..Config::default()
        },
        ..config()
    })
    .await;
    let to = seed.gossip_addr();
    let mut stalled = Vec::new();
    // Their frames are larger than all that the node receives at a time.
    for _ in 0..12 {
        let (mut socket, mut outgoing) = open_stream(to).await;
        let frame = outgoing.seal(&NOISE);
        let sent = socket.write_all(&frame[..1_000]).await;
        sent.expect("the node reads");
        stalled.push(socket);
    }
    let is_closed = async {
        while open_connections(to) > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let closed = tokio::time::timeout(DEADLINE, is_closed).await;
    closed.expect("the node closes the connections in both directions");
    let node = start(config()).await;
    let joined = node.join(&[to.to_string()]).await;
    joined.expect("the seed has room for frames again");
    drop(stalled);
}

#[tokio::test]
async fn node_of_another_version_is_refused_after_its_first_byte() {
    let seed = start(config()).await;
    let to = seed.gossip_addr();
    let mut socket = TcpStream::connect(to).await.expect("it listens");
    let sent = socket.write_all(&[PROTOCOL_VERSION + 1]).await;
    sent.expect("the node reads");
    let mut answer = Vec::new();
    let read = tokio::time::timeout(DEADLINE, socket.read_to_end(&mut answer)).await;
    read.expect("in time").expect("the node closes in order");
    assert_eq!((answer.len(), answer[0]), (HELLO_BYTES, PROTOCOL_VERSION));
    assert_eq!(seed.stats().await.expect("not closed").refused_seal, 1);
}
