//! `networkdb ui`: serves the web page of the agent while the command runs.

use std::net::Ipv4Addr;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use daemon::process::print_line;
use diagnostic::Tokens;
use diagnostic::api::Node;
use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::net::TcpListener;

use super::args::UiArgs;

/// Runs the command. It ends with Ctrl-C.
pub(crate) async fn run(args: &UiArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let answered = daemon::call(&client, &Node::get()).await;
    answered.map_err(|error| anyhow!(daemon::describe(&client, &error.into())))?;
    let port = args.port;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("--port {port}"))?;
    let port = listener.local_addr()?.port();
    let mut secret = [0; 16];
    SysRng.try_fill_bytes(&mut secret)?;
    let secret = hex::encode(secret);
    print_line(&format!("http://127.0.0.1:{port}/ui#token={secret}"));
    print_line(&format!(
        "Open this address until you press Ctrl-C. On another machine, first run: ssh -L {port}:127.0.0.1:{port} THIS_HOST"
    ));
    match client.serve_page(listener, Tokens::parse(&secret)?).await? {}
}
