//! The web page for operators over a real connection: files, headers and access.

use diagnostic::{Access, Running, Server, Tokens};
use networkdb::internal::{Node, NodeConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Starts a node whose server requires a token.
async fn start() -> (Node, Running) {
    let config = NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    };
    let db = Node::start(config).await.expect("the node starts");
    let server = Server::bind(([127, 0, 0, 1], 0).into()).await;
    let tokens = Tokens::parse("0123456789abcdef").expect("a token");
    let server = server
        .expect("a free port")
        .with_access(Access::local().require(tokens));
    let running = server.serve(db.clone());
    (db, running)
}

/// Sends a request; returns the head in lower case and the body.
async fn request(server: &Running, method: &str, target: &str, headers: &str) -> (String, String) {
    let mut stream = TcpStream::connect(server.local_addr())
        .await
        .expect("it listens");
    let text = format!("{method} {target} HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n");
    let sent = stream.write_all(text.as_bytes()).await;
    sent.expect("it reads");
    let mut reply = String::new();
    let read = stream.read_to_string(&mut reply).await;
    read.expect("text until the end");
    let (head, body) = reply.split_once("\r\n\r\n").expect("a head");
    (head.to_lowercase(), body.to_owned())
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = head.lines().filter_map(|line| line.split_once(": "));
    lines.find(|line| line.0 == name).map(|line| line.1)
}

#[tokio::test]
async fn page_needs_no_token_and_forbids_external_content() {
    let (_db, server) = start().await;
    for (target, media_type) in [
        ("/ui", "text/html; charset=utf-8"),
        ("/ui/", "text/html; charset=utf-8"),
        ("/ui?x", "text/html; charset=utf-8"),
        ("/ui/style.css", "text/css; charset=utf-8"),
        ("/ui/app.js", "text/javascript; charset=utf-8"),
    ] {
        let (head, body) = request(&server, "GET", target, "").await;
        assert!(head.contains(" 200 "), "{target}: {head}");
        assert!(!body.is_empty(), "{target}");
        assert_eq!(header(&head, "content-type"), Some(media_type), "{target}");
        let policy = header(&head, "content-security-policy").expect("a policy");
        for part in [
            "default-src 'none'",
            "script-src 'self'",
            "style-src 'self'",
            "connect-src 'self'",
            "base-uri 'none'",
            "form-action 'none'",
            "frame-ancestors 'none'",
        ] {
            assert!(policy.contains(part), "{target}: {policy}");
        }
        assert!(!policy.contains("unsafe"), "{target}: {policy}");
        let fixed = ["x-content-type-options", "referrer-policy", "cache-control"];
        let values = fixed.map(|name| header(&head, name).unwrap_or_default());
        assert_eq!(values, ["nosniff", "no-referrer", "no-cache"], "{target}");
    }
    let (head, _) = request(&server, "GET", "/v1/node", "").await;
    assert!(head.contains(" 401 "), "{head}");
}

#[tokio::test]
async fn cached_file_is_not_sent_again() {
    let (_db, server) = start().await;
    let (head, _) = request(&server, "GET", "/ui/app.js", "").await;
    let tag = header(&head, "etag").expect("a tag");
    let condition = format!("If-None-Match: {tag}\r\n");
    let (head, body) = request(&server, "GET", "/ui/app.js", &condition).await;
    assert!(head.contains(" 304 ") && body.is_empty(), "{head}");
    assert_eq!(header(&head, "etag"), Some(tag));
    let (head, _) = request(&server, "GET", "/ui/style.css", &condition).await;
    assert!(head.contains(" 200 "), "another file: {head}");
    let (head, body) = request(&server, "HEAD", "/ui", "").await;
    assert!(head.contains(" 200 ") && body.is_empty(), "{head}");
}

#[tokio::test]
async fn unknown_file_or_method_is_a_problem() {
    let (_db, server) = start().await;
    for (method, target, status) in [
        ("GET", "/ui/nothing", " 404 "),
        ("GET", "/ui/../v1/node", " 404 "),
        ("GET", "/ui/app.js/", " 404 "),
        ("POST", "/ui", " 405 "),
    ] {
        let (head, body) = request(&server, method, target, "").await;
        assert!(head.contains(status), "{method} {target}: {head}");
        let kind = header(&head, "content-type");
        assert_eq!(kind, Some("application/problem+json"), "{target}: {body}");
    }
}
