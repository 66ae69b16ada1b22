//! The server of a program that embeds a node, started through documented calls only.

use std::net::{Ipv4Addr, SocketAddr};

use diagnostic::{Access, Server, Tokens};
use networkdb::Db;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

async fn get(addr: SocketAddr, target: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(addr).await.expect("a server");
    let request = format!("GET {target} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n");
    let mut answer = String::new();
    stream.write_all(request.as_bytes()).await.expect("sent");
    stream.read_to_string(&mut answer).await.expect("text");
    answer
}

#[tokio::test]
async fn own_user_reads_and_writes_on_loopback_but_no_web_page() {
    let db = Db::builder().start().await.unwrap();
    let network = db.network("app").await.unwrap();
    let table = network.table::<u32>("t").unwrap();
    table.put("own", &7).await.unwrap();
    let server = diagnostic::serve(&db, 0).await.unwrap();
    let addr = server.local_addr();
    assert_eq!(addr.ip(), Ipv4Addr::LOCALHOST);

    let read = "/gettable?nid=app&tname=t&unsafe";
    let write = "/createentry?nid=app&tname=t&key=new&value=8&unsafe";
    for (target, header) in [
        (read, "host: other.example\r\n"),
        (write, "sec-fetch-site: cross-site\r\n"),
    ] {
        let answer = get(addr, target, header).await;
        assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
    }
    assert!(get(addr, read, "").await.contains("k:`own` -> v:`7`"));
    assert!(get(addr, write, "").await.ends_with("\r\n\r\nOK"));
    assert_eq!(table.get("new").unwrap().unwrap().value, 8);

    let taken = diagnostic::serve(&db, addr.port()).await.unwrap_err();
    assert_eq!(taken.addr, addr);
}

#[tokio::test]
async fn server_with_tokens_takes_a_db() {
    let db = Db::builder().start().await.unwrap();
    let access = Access::local().require(Tokens::parse("0123456789abcdef").unwrap());
    let server = Server::bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
    let addr = server.with_access(access).serve(db).local_addr();
    assert!(get(addr, "/ready", "").await.starts_with("HTTP/1.1 401"));
    let token = "authorization: Bearer 0123456789abcdef\r\n";
    assert!(get(addr, "/ready", token).await.starts_with("HTTP/1.1 200"));
}
