//! Connections of a real server: shutdown, and limits against clients that block it.

use networkdb::internal::{Node, NodeConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::*;
use crate::docker::reply::Reply;
use crate::docker::routes::Route;
use crate::server::connections::CONNECTIONS_MAX;

const DEADLINE: Duration = Duration::from_secs(20);

const SLOW: &str = "GET /slow HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
const READY: &str = "GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// A server with the endpoint `/slow`.
struct Slow {
    running: Running,
    addr: SocketAddr,
    /// Notified when `/slow` is called.
    called: Arc<Notify>,
    /// Lets it respond.
    go: Arc<Notify>,
}

impl Slow {
    async fn start() -> Self {
        let config = NodeConfig {
            bind: ([127, 0, 0, 1], 0).into(),
            ..NodeConfig::default()
        };
        let db = Node::start(config).await.unwrap();
        let [called, go] = [Arc::new(Notify::new()), Arc::new(Notify::new())];
        let handles = (Arc::clone(&called), Arc::clone(&go));
        let slow = Route::new("/slow", move |_| {
            let (called, go) = (Arc::clone(&handles.0), Arc::clone(&handles.1));
            async move {
                called.notify_one();
                go.notified().await;
                Ok(Reply::done())
            }
        });
        let server = Server::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let running = server
            .with_extras(Extras::default().with_route(slow))
            .serve(db);
        Self {
            addr: running.local_addr(),
            running,
            called,
            go,
        }
    }

    async fn send(&self, request: &str) -> TcpStream {
        send(self.addr, request).await
    }
}

async fn send(addr: SocketAddr, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    // The server may have closed the connection for a newer one.
    drop(stream.write_all(request.as_bytes()).await);
    stream
}

async fn rest(mut stream: TcpStream) -> String {
    let mut text = String::new();
    drop(
        timeout(DEADLINE, stream.read_to_string(&mut text))
            .await
            .unwrap(),
    );
    text
}

#[tokio::test]
async fn bind_error_names_the_address() {
    let server = Server::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let error = Server::bind(server.local_addr()).await.unwrap_err();
    assert_eq!(error.source.kind(), ErrorKind::AddrInUse);
    assert!(error.to_string().contains(&server.local_addr().to_string()));
}

#[tokio::test]
async fn stop_releases_the_port_and_lets_a_request_finish() {
    let server = Slow::start().await;
    let stream = server.send(SLOW).await;
    server.called.notified().await;
    let (addr, go) = (server.addr, Arc::clone(&server.go));
    let stop = tokio::spawn(server.running.stop());
    while TcpStream::connect(addr).await.is_ok() {}
    go.notify_one();
    assert!(rest(stream).await.ends_with("\r\n\r\nOK"));
    stop.await.unwrap();
}

#[tokio::test]
async fn stop_aborts_requests_that_exceed_the_time_limit() {
    let server = Slow::start().await;
    let stream = server.send(SLOW).await;
    server.called.notified().await;
    timeout(DEADLINE, server.running.stop()).await.unwrap();
    assert_eq!(rest(stream).await, "");
}

#[tokio::test]
async fn dropped_handle_leaves_the_server_running() {
    let Slow {
        running, addr, go, ..
    } = Slow::start().await;
    drop(running);
    go.notify_one();
    assert!(rest(send(addr, SLOW).await).await.ends_with("OK"));
}

#[tokio::test]
async fn drain_releases_the_port_and_fails_no_request() {
    let server = Slow::start().await;
    let slow = server.send(SLOW).await;
    server.called.notified().await;
    let mut kept = server.send(READY).await;
    let mut reply = [0; 512];
    let read = kept.read(&mut reply).await.unwrap();
    assert!(reply[..read].ends_with(b"OK"));
    let (addr, go) = (server.addr, server.go);
    timeout(DEADLINE, server.running.drain()).await.unwrap();
    // A request on an idle connection is still answered, and the response closes the connection.
    kept.write_all(READY.as_bytes()).await.unwrap();
    drop(Server::bind(addr).await.expect("the port is free"));
    let last = rest(kept).await;
    assert!(last.contains("Connection: close"), "{last}");
    assert!(last.ends_with("OK"), "{last}");
    go.notify_one();
    assert!(rest(slow).await.ends_with("\r\n\r\nOK"));
}

#[tokio::test]
async fn clients_that_send_slowly_do_not_block_others() {
    let server = Slow::start().await;
    let served = server.send(SLOW).await;
    server.called.notified().await;
    let mut slow = Vec::new();
    for request in [
        "",
        "GET /ready HTTP/1.1\r\nX-Slow: ",
        "POST /ready HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\nx",
    ] {
        for _ in 0..CONNECTIONS_MAX {
            slow.push(server.send(request).await);
        }
    }
    let ready = "GET /ready HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    assert!(rest(server.send(ready).await).await.ends_with("OK"));
    server.go.notify_one();
    assert!(
        rest(served).await.ends_with("OK"),
        "a request in progress is kept"
    );
}

#[tokio::test]
async fn unix_socket_serves_the_same_endpoints() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    };
    let db = Node::start(config).await.unwrap();
    let path = dir.path().join("networkdb.sock");
    let running = Server::bind_unix(path.clone()).unwrap().serve(db.clone());
    let client = crate::Client::new(crate::ServerAddr::Unix(path));
    let node = client.call(&crate::api::Node::get()).await.unwrap();
    assert_eq!(node.id, *db.id().name());
    running.stop().await;
    let error = client.get("/ready").await.unwrap_err();
    assert!(error.advice().unwrap().contains("networkdb up"), "{error}");
}

#[tokio::test]
async fn server_without_access_rules_accepts_other_machines_only_with_a_certificate() {
    let server = Server::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let (head, ()) = hyper::Request::new(()).into_parts();
    for (ip, has_certificate, is_accepted) in [
        ([127, 0, 0, 1], false, true),
        ([192, 0, 2, 1], false, false),
        ([192, 0, 2, 1], true, true),
    ] {
        let remote = Remote::Tcp {
            addr: (ip, 4_000).into(),
            local: (ip, 2_000).into(),
            inode: 0,
            is_tls: has_certificate,
            has_certificate,
        };
        let checked = server.access.check(&head, &remote, true);
        assert_eq!(checked.is_ok(), is_accepted, "{remote:?}");
    }
}
