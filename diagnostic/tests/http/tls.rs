//! TLS and client certificates.

use diagnostic::{
    Client, ClientError, ClientFiles, Running, Server, ServerAddr, Tls, TlsError, TlsFiles,
};
use networkdb::internal::{Node, NodeConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::authority::Authority;

async fn serve(tls: Tls) -> (Running, Node) {
    let config = NodeConfig {
        bind: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    };
    let db = Node::start(config).await.expect("the node starts");
    let server = Server::bind(([127, 0, 0, 1], 0).into())
        .await
        .expect("a free port");
    (server.with_tls(tls).serve(db.clone()), db)
}

/// Requests `/ready`, optionally with the client certificate of the given name.
async fn get_ready(
    server: &Running,
    authority: &Authority,
    with: Option<&str>,
) -> Result<String, ClientError> {
    let file = |name: &str, end| authority.path(&format!("{name}.{end}"));
    let files = ClientFiles {
        roots: authority.path("root"),
        identity: with.map(|name| (file(name, "cert"), file(name, "key"))),
    };
    let client = Client::new(ServerAddr::tcp("localhost", server.local_addr().port()))
        .with_tls(&files)
        .expect("the files fit");
    Ok(client.get("/ready").await?.text())
}

#[tokio::test]
async fn only_clients_with_a_trusted_certificate_are_served() {
    let (authority, stranger) = (Authority::new(), Authority::new());
    for name in ["server", "client"] {
        authority.sign(name);
    }
    stranger.sign("stranger");
    for end in ["cert", "key"] {
        let name = format!("stranger.{end}");
        std::fs::copy(stranger.path(&name), authority.path(&name)).unwrap();
    }
    let files = authority.files(Some(authority.path("root")));
    let (server, db) = serve(Tls::load(&files).unwrap()).await;
    let reply = get_ready(&server, &authority, Some("client"))
        .await
        .unwrap();
    assert!(reply.ends_with("OK\nOK"), "{reply}");
    assert!(get_ready(&server, &authority, None).await.is_err());
    assert!(
        get_ready(&server, &authority, Some("stranger"))
            .await
            .is_err()
    );
    // Without certificate authorities, every client is served.
    server.set_tls(Some(Tls::load(&authority.files(None)).unwrap()));
    let reply = get_ready(&server, &authority, None).await.unwrap();
    assert!(reply.ends_with("OK\nOK"), "{reply}");
    db.close().await;
}

#[tokio::test]
async fn clients_without_tls_do_not_block_others() {
    let authority = Authority::new();
    authority.sign("server");
    let (server, db) = serve(Tls::load(&authority.files(None)).unwrap()).await;
    let mut plain = TcpStream::connect(server.local_addr()).await.unwrap();
    plain
        .write_all(b"GET /ready HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    let mut reply = Vec::new();
    drop(plain.read_to_end(&mut reply).await);
    assert!(!reply.starts_with(b"HTTP"), "{reply:?}");
    let _silent = TcpStream::connect(server.local_addr()).await.unwrap();
    assert!(get_ready(&server, &authority, None).await.is_ok());
    db.close().await;
}

#[test]
fn missing_or_invalid_file_is_reported_by_name() {
    let authority = Authority::new();
    authority.sign("server");
    let error = |files: &TlsFiles| Tls::load(files).unwrap_err().to_string();
    let mut files = authority.files(Some(authority.path("missing")));
    assert!(error(&files).contains("missing"));
    std::fs::write(authority.path("empty"), "").unwrap();
    files.client_roots = Some(authority.path("empty"));
    assert!(matches!(Tls::load(&files), Err(TlsError::Empty { .. })));
    authority.sign("other");
    let mut files = authority.files(None);
    files.key = authority.path("other.key");
    assert!(error(&files).starts_with("TLS: "), "{}", error(&files));
    files.key = authority.path("server.cert");
    assert!(error(&files).contains("server.cert"));
}
