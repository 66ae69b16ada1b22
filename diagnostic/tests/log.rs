//! Request log. This is the only test of its program, because `tracing` caches for the whole process which subscriber is
//! interested in a line, and other tests would have none.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use diagnostic::Server;
use networkdb::internal::{Node, NodeConfig};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Targets and forms, each with the end of its line.
const REQUESTS: [(&str, &str, &str); 8] = [
    (
        "/joinnetwork?nid=n",
        "",
        r#"method="joinnetwork" url="/joinnetwork?nid=n" outcome="OK""#,
    ),
    (
        "/createentry?nid=n&tname=t&key=a%20b&value=c2VjcmV0",
        "",
        r#"method="createentry" url="/createentry?nid=n&tname=t&key=a%20b&value=<8 bytes>" outcome="OK""#,
    ),
    (
        "/createentry?nid=n&tname=t&key=b&value=secret",
        "",
        r#"method="createentry" url="/createentry?nid=n&tname=t&key=b&value=<6 bytes>" outcome="FAIL""#,
    ),
    (
        "/getentry?nid=n&tname=t&key=a%20b",
        "",
        r#"method="getentry" url="/getentry?nid=n&tname=t&key=a%20b" outcome="OK""#,
    ),
    (
        "/nosuch",
        "",
        r#"method="unknown" url="/nosuch" outcome="not implemented""#,
    ),
    (
        "//createentry?value=secret",
        "",
        r#"method="redirect" url="//createentry?value=<6 bytes>" outcome="307""#,
    ),
    (
        "/%zz?value=secret",
        "",
        r#"method="refused" url="/%zz?value=<6 bytes>" outcome="400: bad path""#,
    ),
    (
        "/createentry",
        "nid=n&tname=t&key=k&value=c2VjcmV0",
        r#"method="createentry" url="/createentry" outcome="OK""#,
    ),
];

#[tokio::test]
async fn every_request_is_logged_once_without_the_value() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || writer.clone());
    subscriber.with_max_level(tracing::Level::DEBUG).init();
    let config = NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    };
    let db = Node::start(config).await.expect("the node starts");
    let server = Server::bind(([127, 0, 0, 1], 0).into())
        .await
        .expect("a free port")
        .serve(db);
    for (target, form, expected) in REQUESTS {
        log.0.lock().clear();
        post(server.local_addr(), target, form).await;
        let log = String::from_utf8(log.0.lock().clone()).expect("text");
        for value in ["secret", "c2VjcmV0"] {
            assert!(!log.contains(value), "{log}");
        }
        let lines: Vec<&str> = log.lines().filter(|line| is_request_line(line)).collect();
        let [line] = lines[..] else {
            panic!("of {target}: {log}");
        };
        assert!(line.ends_with(expected), "{line}");
        let is_read = ["/nosuch", "//", "/getentry"]
            .iter()
            .any(|it| target.starts_with(it));
        assert!(
            line.contains(if is_read { "DEBUG" } else { "INFO" }),
            "{line}"
        );
    }
}

/// Captured log.
#[derive(Clone, Debug, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_request_line(line: &str) -> bool {
    line.contains(r#" diagnostic::audit: request component="diagnostic" remote=127.0.0.1:"#)
}

/// Sends a form and waits for the response.
async fn post(server: SocketAddr, target: &str, form: &str) {
    let length = form.len();
    let request = format!(
        "POST {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: {length}\r\n\r\n{form}"
    );
    let mut stream = TcpStream::connect(server).await.expect("it listens");
    let sent = stream.write_all(request.as_bytes()).await;
    sent.expect("it reads");
    let mut answer = Vec::new();
    let read = stream.read_to_end(&mut answer).await;
    assert_ne!(read.expect("an answer"), 0, "to {target}");
}
