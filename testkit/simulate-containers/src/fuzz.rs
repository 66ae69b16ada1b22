//! The fuzz targets for the requests of a new host and of a user's plugin. `tests/fuzz_corpus.rs` runs them with the corpus.
//!
//! Each request of a new host gets a new issuer on loopback, so it passes through the same code as a connection to an agent.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use daemon::engines::users::socket::Request as UserRequest;
use libnetwork::keys::invitations::{Content, Invitations, LedgerFile};
use libnetwork::keys::rotation::{KeyFile, Keys, Ring};
use libnetwork::store::Definitions;
use networkdb::Keyring;
use networkdb::internal::identity::Attestation;
use networkdb::internal::node::Guest;
use networkdb::internal::wire::frame::{HELLO_BYTES, Hello};
use networkdb::internal::{Node, NodeConfig, NodeKey, NodeTag};
use parking_lot::Mutex;
use simulate::fuzz::script;
use simulate::seeds::has_panicked;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";

/// The cluster in the hello of a new host, and the purposes of its signature and of the issuer's.
const CLUSTER: &str = "\0guest";
const PURPOSE: &str = "\0invitation request";
const ANSWER: &str = "\0invitation answer";
/// Length of the hash of the request, with the number of the invitation, that precedes a signed response.
const CONTEXT_BYTES: usize = 40;

/// Largest number of connections of a script; the rest is ignored.
const CONNECTIONS_MAX: usize = 8;

/// Numbers of the invitations. A script uses the first three, of which the third was never issued.
const OPEN: u64 = 0;
const REVOKED: u64 = 1;
const SPARE: u64 = 3;
const USES: u16 = 2;

/// The files of the issuer.
#[derive(Debug, Default)]
struct Files {
    ledger: Mutex<Option<String>>,
}

struct Issuer {
    db: Node,
    invitations: Invitations,
    files: Arc<Files>,
}

/// Opens connections to the issuer of invitations, and returns the number of hosts that it has admitted.
///
/// An operation is one connection. Divided by 8, modulo 3, it selects an open, a revoked or an unknown invitation. Modulo 8:
///
/// | operation | its bytes are |
/// |---|---|
/// | 0 | sent as they are |
/// | 1 | XORed onto a valid hello, and the rest follows in place of the proof |
/// | 2 | sent after the proof of the secret |
/// | 3 | the request, in a valid frame |
/// | 4 | XORed onto a valid request |
/// | 5 to 7 | the name in a valid request, each by another host |
///
/// Panics if a task of the issuer does, if it admits a host that it must not, or if it admits no host afterwards.
pub fn new_host(bytes: &[u8]) -> usize {
    has_panicked();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime starts");
    let admitted = runtime.block_on(run(bytes));
    assert!(!has_panicked(), "a task of the issuer has panicked");
    admitted
}

/// Parses the request of a user's plugin. A valid request must survive a round trip, and a refusal must be short.
pub fn user_request(bytes: &[u8]) {
    match UserRequest::parse(bytes) {
        Ok(request) => {
            let json = serde_json::to_vec(&request).expect("a request is JSON");
            assert_eq!(serde_json::from_slice(&json).ok(), Some(request));
        }
        Err(refusal) => assert!(refusal.chars().count() < 400),
    }
}

async fn run(bytes: &[u8]) -> usize {
    let issuer = Issuer::start().await;
    let mut admitted = BTreeSet::new();
    for (operation, argument) in script(bytes).take(CONNECTIONS_MAX) {
        let guest = issuer.guest(u64::from(operation / 8 % 3));
        let body = match operation % 8 {
            kind @ 0..=2 => {
                let before = issuer.files.ledger.lock().clone();
                // The issuer may reset the connection.
                drop(issuer.send_raw(&guest, kind, argument).await);
                assert_eq!(*issuer.files.ledger.lock(), before);
                continue;
            }
            3 => argument.to_vec(),
            4 => xor(&request(4, b"host"), argument),
            host => request(host, argument),
        };
        if issuer.admits(&guest, &body).await {
            assert_eq!(guest.number, OPEN);
            let claim = Attestation::decode(&body, PURPOSE);
            admitted.insert(claim.expect("only a signed request is admitted").tag());
        }
    }
    assert!(admitted.len() <= USES.into(), "{admitted:?}");
    let records = issuer.invitations.list().await.expect("it reads its file");
    assert!(
        usize::from(records[0].used) >= admitted.len(),
        "{records:?}"
    );
    let works = issuer
        .admits(&issuer.guest(SPARE), &request(8, b"host"))
        .await;
    assert!(works, "the issuer no longer admits a host");
    admitted.len()
}

impl Issuer {
    async fn start() -> Self {
        let config = NodeConfig {
            bind: (Ipv4Addr::LOCALHOST, 0).into(),
            keyring: Some(keyring()),
            ..NodeConfig::default()
        };
        let db = Node::start(config).await.expect("a node starts");
        let definitions = Definitions::open(&db).await.expect("the node runs");
        let files = Arc::new(Files::default());
        let keys = Keys::new(&definitions, Some(Arc::clone(&files) as _));
        let invitations = Invitations::new(&definitions, &keys, Some(Arc::clone(&files) as _));
        tokio::spawn(invitations.clone().serve());
        for number in [OPEN, REVOKED, SPARE] {
            let issued = invitations.issue(number, 3_600, USES).await;
            issued.expect("it is within the limits");
        }
        invitations.revoke(REVOKED).await.expect("it has a file");
        // The node answers in order, so `serve` has asked for the guests before the second answer.
        for _ in 0..2 {
            db.status().await.expect("the node runs");
        }
        Self {
            db,
            invitations,
            files,
        }
    }

    fn addr(&self) -> SocketAddr {
        self.db.gossip_addr()
    }

    fn guest(&self, number: u64) -> Guest {
        Guest::of(number, self.db.id().tag(), &keyring())
    }

    /// Sends a request in a valid frame. Returns true if the response is a grant.
    async fn admits(&self, guest: &Guest, body: &[u8]) -> bool {
        // A request that is too long gets no response.
        let Ok(response) = guest.request(&self.addr().to_string(), body).await else {
            return false;
        };
        let signed = Attestation::decode(&response, ANSWER);
        let response = match &signed {
            Some(signed) => &signed.statement()[CONTEXT_BYTES..],
            None => &response[..],
        };
        let response = serde_json::from_slice::<serde_json::Value>(response);
        response.expect("a response is JSON").get("Ok").is_some()
    }

    /// Executes one of the operations 0 to 2, and waits until the issuer has closed the connection.
    async fn send_raw(&self, guest: &Guest, kind: u8, bytes: &[u8]) -> io::Result<()> {
        let secret = Keyring::new(guest.key.clone());
        let hello = Hello::opening(CLUSTER, Some(&secret), NodeTag(guest.number), [1; 16]);
        let mut socket = TcpStream::connect(self.addr()).await.expect("it listens");
        let bytes = match kind {
            0 => bytes.to_vec(),
            1 => xor(hello.as_bytes(), bytes),
            _ => {
                let mut answer = [0; HELLO_BYTES];
                socket.write_all(hello.as_bytes()).await?;
                socket.read_exact(&mut answer).await.expect("it answers");
                let seals = hello.accept_answer(&Hello::from_bytes(answer), CLUSTER, Some(&secret));
                let (mut outgoing, _) = seals.expect("it knows the secret");
                [&outgoing.prove(), bytes].concat()
            }
        };
        socket.write_all(&bytes).await?;
        socket.shutdown().await?;
        socket.read_to_end(&mut Vec::new()).await.map(drop)
    }
}

#[async_trait]
impl LedgerFile for Files {
    fn read(&self) -> Result<Option<String>, String> {
        Ok(self.ledger.lock().clone())
    }

    async fn write(&self, text: Content) -> Result<(), String> {
        *self.ledger.lock() = Some(text(""));
        Ok(())
    }
}

#[async_trait]
impl KeyFile for Files {
    fn read(&self) -> Result<Ring, String> {
        Ok(Ring::parse(KEY).expect("a valid key"))
    }

    async fn write(&self, _: &Ring) -> Result<(), String> {
        Err("it is read-only".to_owned())
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the file")
    }
}

fn keyring() -> Keyring {
    Keyring::parse(KEY).expect("a valid key")
}

/// Returns the signed request of the host with a number.
fn request(host: u8, name: &[u8]) -> Vec<u8> {
    let statement = serde_json::json!({"name": String::from_utf8_lossy(name)}).to_string();
    NodeKey::from_secret([host; 32]).attest(PURPOSE, None, statement.as_bytes())
}

/// Changes valid bytes by a mask. The rest of a longer mask is appended.
fn xor(valid: &[u8], mask: &[u8]) -> Vec<u8> {
    let mut bytes = valid.to_vec();
    bytes.resize(valid.len().max(mask.len()), 0);
    for (byte, mask) in bytes.iter_mut().zip(mask) {
        *byte ^= mask;
    }
    bytes
}
