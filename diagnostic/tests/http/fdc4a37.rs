//! Items of the release fdc4a37.
#![expect(deprecated, reason = "these tests use the items of fdc4a37")]

use std::net::SocketAddr;
use std::sync::Arc;

use diagnostic::api::{Names, Nothing, OfNetwork, OpenApiRouter, Params, Problem};
use diagnostic::flags::{ServerAddr, ServerArgs};
use diagnostic::{Access, Client, Extras, Families, Labels, Reply, Route, Running, Server};
use networkdb::node::{NetworkDb, NodeConfig};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{Duration, sleep, timeout};

#[tokio::test]
async fn routes_are_added_before_and_after_the_start_and_move_to_another_server() {
    let server = bind().await;
    server.routes().register(route("/early")).unwrap();
    let first = serve(server).await;
    assert_ne!(get(&first, "/late").await, "OK\n/late");
    first.routes().register(route("/late")).unwrap();
    let second = serve(bind().await.with_routes(first.routes().clone())).await;
    for server in [&first, &second] {
        for path in ["/early", "/late"] {
            assert_eq!(get(server, path).await, format!("OK\n{path}"));
        }
        let paths = server.routes().paths().join("\n");
        assert_eq!(get(server, "/help").await, format!("OK\n{paths}\n"));
    }
    for path in ["/late", "/ready"] {
        let taken = first.routes().register(route(path)).unwrap_err();
        assert!(taken.to_string().contains(path), "{taken}");
    }
}

#[tokio::test]
async fn read_only_server_refuses_a_registered_change() {
    let server = serve(bind().await.with_access(Access::local().read_only())).await;
    server.routes().register(route("/set").changes()).unwrap();
    let answer = Client::new(server.local_addr().into()).get("/set").await;
    assert_eq!(answer.unwrap().status, 403);
}

#[tokio::test]
async fn retired_server_releases_its_port_and_finishes_a_request() {
    let (server, entered) = (serve(bind().await).await, Arc::new(Notify::new()));
    let (addr, enter) = (server.local_addr(), Arc::clone(&entered));
    let slow = Route::new("/slow", move |_| {
        enter.notify_one();
        async {
            // `Running::stop` waits for one second.
            sleep(Duration::from_millis(2_500)).await;
            Ok(Reply::done())
        }
    });
    server.routes().register(slow).unwrap();
    let request = tokio::spawn(async move { Client::new(addr.into()).get("/slow").await });
    let waited = timeout(Duration::from_secs(30), entered.notified()).await;
    waited.unwrap();
    assert!(Server::bind(addr).await.unwrap_err().is_in_use());
    server.retire().await;
    // A child process of another test has a copy of the socket until it runs its program.
    while Server::bind(addr).await.is_err() {
        assert!(!request.is_finished(), "the port is still in use");
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(request.await.unwrap().unwrap().status, 200);
}

#[tokio::test]
async fn kept_connection_carries_two_requests() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(listener.local_addr().unwrap().into()).with_kept_connections();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        drop(listener);
        while stream.read(&mut [0; 1024]).await.unwrap() > 0 {
            let response = b"HTTP/1.1 204 No Content\r\n\r\n";
            stream.write_all(response).await.unwrap();
        }
    });
    for _ in 0..2 {
        assert_eq!(client.get("/").await.unwrap().status, 204);
    }
}

#[tokio::test]
async fn layer_adds_an_endpoint_and_metrics() {
    let endpoint = async |Names(path): Names<OfNetwork>, Params(_): Params<Nothing>| {
        Problem::no_network(&path.network)
    };
    let endpoints = OpenApiRouter::new().route("/v1/x/{network}", axum::routing::get(endpoint));
    let metrics = || async {
        let (mut families, labels): (_, &Labels<'_>) = (Families::default(), &[("a", "b")]);
        families.labelled("c_total", "C.", [(labels, 2)]);
        families.levels("g", "G.", [(labels, 0.5)]);
        families
    };
    let extras = Extras::default().with_endpoints(endpoints);
    let server = serve(bind().await.with_extras(extras.with_metrics(metrics))).await;
    let problem = get(&server, "/v1/x/blue").await;
    assert!(
        problem.contains("not attached to network blue"),
        "{problem}"
    );
    assert!(get(&server, "/v1/x/blue?a=1").await.contains(":400"));
    let text = get(&server, "/metrics").await;
    for lines in [
        "networkdb_c_total counter\nnetworkdb_c_total{a=\"b\"} 2\n",
        "networkdb_g gauge\nnetworkdb_g{a=\"b\"} 0.5\n",
    ] {
        assert!(text.contains(lines), "{text}");
    }
}

#[test]
fn not_owner_has_its_type() {
    let expected = json!({
        "type": "urn:networkdb:problem:not-owner",
        "title": "The key belongs to another node",
        "status": 403,
        "detail": "why",
    });
    assert_eq!(json!(Problem::not_owner("why")), expected);
}

#[test]
fn address_of_a_flag_has_host_and_port() {
    let addr: ServerAddr = "[::1]:7".parse().unwrap();
    assert_eq!((addr.host.as_str(), addr.port), ("::1", 7));
    assert!("/socket".parse::<ServerAddr>().is_err());
    let args = ServerArgs {
        agent: Some(addr.into()),
        token_file: None,
        cacert: None,
        cert: None,
        key: None,
    };
    assert_eq!(args.addr(), "[::1]:7");
}

fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

async fn bind() -> Server {
    Server::bind(any_port()).await.expect("a free port")
}

async fn serve(server: Server) -> Running {
    let config = NodeConfig {
        bind: any_port(),
        ..NodeConfig::default()
    };
    server.serve(NetworkDb::start(config).await.expect("the node starts"))
}

/// Returns a route that answers with its path.
fn route(path: &'static str) -> Route {
    let reply = Reply::info(path);
    Route::new(path, move |_| std::future::ready(Ok(reply.clone())))
}

async fn get(server: &Running, target: &str) -> String {
    let answer = Client::new(server.local_addr().into()).get(target).await;
    answer.expect("the server answers").text()
}
