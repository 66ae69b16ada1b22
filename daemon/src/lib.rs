//! The agent, as a library. The crate `agent` has its command line.
//!
//! A module imports only those after it in this table; `cargo xtask tidy` rejects a cycle.
//!
//! | module | job |
//! |---|---|
//! | `supervisor` | starts, supervises and stops the parts of an agent |
//! | `routes` | serves the HTTP API and the metrics |
//! | `check` | traces the path between two containers, for `networkdb check` |
//! | `rpc` | sends requests to other hosts, and answers theirs |
//! | `events` | records what has happened, for `networkdb events` |
//! | `findings` | finds what `networkdb status` reports |
//! | `datapath` | runs the data path, the rules of the host, WireGuard and the map of the hosts |
//! | `discovery` | serves the sockets that list the containers of all hosts |
//! | `parts` | is the handle of a running agent |
//! | `shim` | runs the second process |
//! | `engines` | connects Docker, Podman and CNI |
//! | `process` | handles output, log, signals and systemd |
//! | `settings` | reads the flags and the config file, and finds the address of the host |
//! | `state` | keeps the files with secrets, and the locks |
//! | `text` | finds names for ids, and makes foreign texts safe to print |
//! | `api` | has the types of the HTTP API |

pub mod api;
mod check;
#[doc(hidden)]
pub mod datapath;
mod discovery;
#[doc(hidden)]
pub mod engines;
#[doc(hidden)]
pub mod events;
#[doc(hidden)]
pub mod findings;

mod parts;
#[doc(hidden)]
pub mod process;
#[doc(hidden)]
pub mod routes;
mod rpc;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod shim;
pub mod state;
#[doc(hidden)]
pub mod supervisor;
pub mod text;

use std::pin::pin;
use std::time::Duration;

use diagnostic::{Call, Client, ClientError};
use serde::de::DeserializeOwned;
use tokio::time::sleep;

/// Path of a hard link to the agent's socket, in a directory that the container of `ssd` mounts.
pub const SHARED_SOCKET: &str = "/var/run/docker/netns/networkdb.sock";

/// The directory in which `networkdb init` and `join` keep the settings, the keys and the state of the agent.
pub const HOME: &str = "/var/lib/networkdb";

/// The advice that is printed on a host without settings.
pub const NO_CLUSTER: &str = "this host is in no cluster. To join one, run `networkdb invite` on one of its hosts, and paste the printed command \
    here. Only if you have no cluster yet, run `networkdb init`";

/// Longest time for which a command retries a request.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Sends a request. Repeats it while the agent restarts or has just started, and while a member is too slow to reply.
pub async fn call<T: DeserializeOwned>(client: &Client, call: &Call<T>) -> Result<T, ClientError> {
    let is_passing = |error: &ClientError| {
        client.is_restart(error) || matches!(error, ClientError::Refused(it) if it.is_passing())
    };
    let mut deadline = pin!(sleep(RETRY_MAX));
    loop {
        match client.call(call).await {
            Err(error) if is_passing(&error) => tokio::select! {
                biased;
                () = &mut deadline => return Err(error),
                () = sleep(RETRY_PAUSE) => {}
            },
            done => return done,
        }
    }
}

/// Describes why an agent could not be asked: its address, the cause and the next step.
#[must_use]
pub fn describe(client: &Client, error: &anyhow::Error) -> String {
    let text = format!("agent at {}: {error:#}", client.addr());
    let error: Option<&ClientError> = error.downcast_ref();
    // On a host without settings, do not advise `up`, which would create a second cluster.
    let is_new = matches!(std::fs::exists(format!("{HOME}/agent.json")), Ok(false));
    let is_named = matches!(client.addr(), diagnostic::ServerAddr::Tcp(..));
    match error.and_then(ClientError::advice) {
        Some(_) if is_new && !is_named && error.is_some_and(ClientError::is_absent) => {
            format!(
                "{NO_CLUSTER}. If an agent should run already, name its address with --agent ({text})"
            )
        }
        Some(advice) => format!("{text}; {advice}"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use diagnostic::{ServerAddr, restart};
    use hyper::Method;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    /// Answers one request with each reply: `None` hangs up, an empty text is a success, and another one is `retry` of a problem.
    async fn serve(listener: UnixListener, replies: &[Option<&str>]) {
        for reply in replies {
            let mut stream = listener.accept().await.unwrap().0;
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let (status, body) = match *reply {
                None => continue,
                Some("") => (200, "7".to_owned()),
                Some(it) => (
                    503,
                    format!(
                        r#"{{"type":"urn:networkdb:problem:no-consent","detail":"a","retry":{it}}}"#
                    ),
                ),
            };
            let head = format!("content-length: {}\r\nconnection: close", body.len());
            let response = format!("HTTP/1.1 {status} -\r\n{head}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    async fn post(socket: &Path) -> Result<u8, ClientError> {
        let client = Client::new(ServerAddr::Unix(socket.to_owned()));
        call(&client, &Call::new(Method::POST, &["any"])).await
    }

    #[tokio::test]
    async fn request_is_repeated_only_for_a_slow_member_or_an_announced_restart() {
        let slow = Some("true");
        for (replies, restarts, passes) in [
            ([slow, slow], false, true),
            ([slow, Some("false")], false, false),
            ([None, None], true, true),
            ([slow, None], false, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("socket");
            if restarts {
                restart::announce(&socket, Duration::from_secs(25)).unwrap();
            }
            let listener = UnixListener::bind(&socket).unwrap();
            tokio::spawn(async move { serve(listener, &[replies[0], replies[1], Some("")]).await });
            assert_eq!(post(&socket).await.is_ok(), passes, "{replies:?}");
        }
    }

    #[tokio::test]
    async fn client_waits_for_a_socket_only_while_an_agent_is_expected() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        restart::announce(&socket, Duration::from_secs(25)).unwrap();
        let late = async {
            sleep(RETRY_PAUSE).await;
            serve(UnixListener::bind(&socket).unwrap(), &[Some("")]).await;
        };
        let answered = tokio::try_join!(biased; post(&socket), async { late.await; Ok(()) });
        assert_eq!(answered.unwrap().0, 7);
        restart::end(&socket);
        assert!(!restart::is_expected(&socket));
        assert!(matches!(
            post(&socket).await,
            Err(ClientError::Connect { .. })
        ));
        // The clock was set back.
        restart::announce(&socket, Duration::from_hours(1)).unwrap();
        assert!(!restart::is_expected(&socket));
    }
}
