//! Performs the calls of Docker that the [shim](super::plugin) passes on.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base::quote::shorten;
use base::tasks;
use overlay_sync::shim::Entry;
use rustix::fs::{Mode, OFlags, open};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::AbortHandle;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::plugin::{AGENT, BODY_MAX, ERROR_MAX, refusal};
use super::{Docker, REFUSED};

/// Interval between the keep-alive bytes that are sent to the shim during a call. The shim gives up after a few seconds
/// without a byte.
const SIGN_PERIOD: Duration = Duration::from_millis(300);

/// Pause after a failed accept.
const PAUSE: Duration = Duration::from_millis(20);

/// Starts a task that performs calls. Returns the shim entry that holds the task's socket, and a handle to stop the
/// task.
pub(super) fn serve(docker: Docker) -> io::Result<(Entry, AbortHandle)> {
    let private = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    let path = private.path().join("docker");
    let listener = UnixListener::bind(&path)?;
    // The unprivileged shim must be able to connect, but no other process. So the socket file is unlinked, and stays
    // reachable only through this descriptor.
    let file = open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    private.close()?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    let task = tasks::spawn("docker-calls", async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(PAUSE).await;
                continue;
            };
            let docker = docker.clone();
            tasks::spawn_request(async move {
                // An error means that the shim has closed the connection.
                drop(answer(&docker, stream).await);
            });
        }
    });
    let entry = Entry {
        key: AGENT.to_owned(),
        text: String::new(),
        descriptors: vec![file],
    };
    Ok((entry, task.abort_handle()))
}

async fn answer(docker: &Docker, mut stream: UnixStream) -> io::Result<()> {
    let mut request = String::with_capacity(4_096);
    // The name of the call precedes the body.
    let mut limited = (&mut stream).take(2 * BODY_MAX as u64);
    limited.read_to_string(&mut request).await?;
    let (call, body) = request.split_once('\n').unwrap_or_default();
    // Write a space before performing the call. The write fails if the shim has given up on the call, for example while
    // the agent was suspended, and the call is then not performed. The space does no harm to the answer, because JSON
    // can begin with spaces.
    stream.write_all(b" ").await?;
    let performed = perform(docker, call, body);
    tokio::pin!(performed);
    let performed = loop {
        tokio::select! {
            performed = &mut performed => break performed,
            () = sleep(SIGN_PERIOD) => stream.write_all(b" ").await?,
        }
    };
    let content = match performed {
        Ok(content) => content.to_string(),
        // The node has stopped, so send no answer. The shim then retries the call if it releases an address, and
        // otherwise refuses the call with advice for the user.
        Err(_) if docker.db.status().await.is_err() => return Ok(()),
        Err(error) => {
            let reason = format!("{error:#}");
            warn!(
                call,
                error = &*shorten(&reason, ERROR_MAX),
                "refused a request of Docker"
            );
            refusal(&error.context(REFUSED))
        }
    };
    debug!(call, content, "answered Docker");
    stream.write_all(content.as_bytes()).await
}

async fn perform(docker: &Docker, call: &str, body: &str) -> Result<Value> {
    Ok(match call {
        "IpamDriver.RequestPool" => to_value(docker.request_pool(&parse(body)?).await?)?,
        "IpamDriver.ReleasePool" => to_value(docker.release_pool(&parse(body)?)?)?,
        "IpamDriver.RequestAddress" => to_value(docker.request_address(&parse(body)?).await?)?,
        "IpamDriver.ReleaseAddress" => to_value(docker.release_address(&parse(body)?).await?)?,
        "NetworkDriver.CreateNetwork" => to_value(docker.create_network(parse(body)?).await?)?,
        "NetworkDriver.CreateEndpoint" => to_value(docker.create_endpoint(&parse(body)?).await?)?,
        "NetworkDriver.Join" => to_value(docker.join(parse(body)?).await?)?,
        _ => bail!("unknown call"),
    })
}

fn parse<T: DeserializeOwned>(body: &str) -> Result<T> {
    serde_json::from_str(body).context("the request is malformed")
}

fn to_value(content: impl Serialize) -> Result<Value> {
    let value = serde_json::to_value(content)?;
    Ok(if value.is_null() { json!({}) } else { value })
}
