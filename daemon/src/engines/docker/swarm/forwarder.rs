//! The process of the swarm plugin, which Docker starts.
//!
//! This process answers by itself the calls that Docker makes during Docker's own start, so the plugin never delays
//! Docker. All other calls are forwarded to the shim unchanged, so an upgrade of the agent needs no new plugin.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use diagnostic::{Client, ServerAddr};
use http_body_util::Full;
use hyper::{Method, Response, StatusCode};
use serde_json::json;
use tokio::net::UnixListener;
use tokio::time::timeout;

use super::super::DRIVER;
use super::super::plugin::{fixed_answer, refusal, serve};
use crate::process::block_on;
use crate::process::signals::Signals;

/// Directory of the sockets of drivers, on the host and in the plugin.
pub(super) const SOCKET_DIR: &str = "/run/docker/plugins";

/// Name of the plugin's socket.
pub(super) const SOCKET_NAME: &str = "swarm.sock";

/// The path at which the host's socket directory is mounted in the plugin.
pub(super) const HOST_DIR: &str = "/host";

/// Longest wait for the shim. It is shorter than the 30 s that Docker waits for the plugin.
const ANSWER_MAX: Duration = Duration::from_secs(25);

/// Serves Docker until it stops the plugin.
pub fn run() -> Result<()> {
    block_on(listen())
}

async fn listen() -> Result<()> {
    let mut signals = Signals::listen()?;
    let path = Path::new(SOCKET_DIR).join(SOCKET_NAME);
    // Remove the socket that a killed process has left. If that fails, `bind` reports the error.
    drop(fs::remove_file(&path));
    let listener = UnixListener::bind(&path).with_context(|| path.display().to_string())?;
    tokio::select! {
        () = serve(listener, answer) => {}
        () = signals.stop() => {}
    }
    Ok(())
}

async fn answer(call: String, body: Bytes) -> Response<Full<Bytes>> {
    let own = match call.as_str() {
        // With these scopes, our IPAM driver still assigns the addresses, and Docker's gossip carries the service
        // aliases.
        "NetworkDriver.GetCapabilities" => {
            Some(json!({"Scope": "local", "ConnectivityScope": "global"}))
        }
        "NetworkDriver.DiscoverNew" | "NetworkDriver.DiscoverDelete" => Some(json!({})),
        _ => fixed_answer(&call),
    };
    match own {
        Some(content) => Response::new(Full::from(content.to_string())),
        None => forward(&call, body).await.unwrap_or_else(|error| {
            let error = error.context("the networkdb agent does not answer");
            Response::new(Full::from(refusal(&error)))
        }),
    }
}

async fn forward(call: &str, body: Bytes) -> Result<Response<Full<Bytes>>> {
    let shim = Client::new(ServerAddr::Unix(format!("{HOST_DIR}/{DRIVER}.sock").into()));
    let target = format!("/{call}");
    let answer = timeout(ANSWER_MAX, shim.send(Method::POST, &target, "", body)).await??;
    let mut response = Response::new(Full::new(answer.body));
    *response.status_mut() = StatusCode::from_u16(answer.status)?;
    Ok(response)
}
