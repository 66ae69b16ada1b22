//! Docker's protocol for plugins: HTTP on a Unix socket.
//!
//! The [shim](overlay_sync::shim) owns the socket, so Docker starts and stops as usual while the agent does not run.
//! The shim itself confirms the calls for a container that has exited, and passes other calls on to the agent.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base::quote::shorten;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use overlay_sync::shim::{Entry, Service};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::DRIVER;

/// Key of the shim entry with the socket on which Docker finds the plugin.
pub(crate) const SOCKET: &str = "docker/socket";

/// Key of the shim entry with the socket on which the agent receives calls.
pub(super) const AGENT: &str = "docker/agent";

/// Name of the shim's counter of the calls for which Docker waits.
pub(crate) const PENDING: &str = "docker/pending";

/// Limit on a request and on an answer, in bytes.
pub(super) const BODY_MAX: usize = 1 << 20;

/// Limit on an error, which can quote the request, in bytes.
pub(super) const ERROR_MAX: usize = 1_024;

/// Longest wait for the next byte from the agent.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Timeout that replaces [`SILENCE_MAX`] if the agent did not answer the previous request. While the agent is down,
/// Docker thus waits the long timeout only once, and not once for each container.
const SILENCE_MIN: Duration = Duration::from_millis(100);

/// Interval between two attempts to reach the agent, and pause after a failed accept.
const PAUSE: Duration = Duration::from_millis(20);

/// Interval between two attempts to release an address.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);

/// Longest wait for the requests in progress when a new version takes over.
const STOP_MAX: Duration = Duration::from_secs(1);

/// Answers Docker in the shim.
#[derive(Debug, Default)]
pub(crate) struct Plugin {
    /// The runtime and its listener task. Present while the shim has Docker's socket.
    runtime: Option<(Runtime, AbortHandle)>,
    agent: Arc<Agent>,
}

/// The agent, as seen by the shim.
#[derive(Debug, Default)]
struct Agent {
    socket: Mutex<Option<Arc<OwnedFd>>>,
    /// True if the agent did not answer the last request.
    is_silent: AtomicBool,
    /// Addresses that the agent has to free.
    released: watch::Sender<BTreeSet<String>>,
    /// Each call for which Docker waits holds a clone.
    pending: Arc<()>,
}

/// The member of a request that the shim reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Addressed {
    address: String,
}

impl Service for Plugin {
    fn put(&mut self, entry: &Entry) {
        let Some(Ok(socket)) = entry.descriptors.first().map(OwnedFd::try_clone) else {
            return;
        };
        match entry.key.as_str() {
            AGENT => self.agent.replace(socket),
            // If listening fails, Docker reports that the plugin does not answer.
            SOCKET => self.listen(socket).unwrap_or_default(),
            _ => {}
        }
    }

    fn remove(&mut self, key: &str) {
        match key {
            AGENT => *self.agent.socket.lock() = None,
            SOCKET => {
                // Dropping the runtime cancels the tasks that retry releases of addresses.
                self.runtime = None;
                self.agent.released.send_replace(BTreeSet::new());
            }
            _ => {}
        }
    }

    fn stop(&mut self) -> Vec<Entry> {
        if let Some((runtime, _)) = self.runtime.take() {
            runtime.shutdown_timeout(STOP_MAX);
        }
        Vec::new()
    }

    fn probe(&mut self) -> io::Result<Vec<(String, u64)>> {
        let pending = Arc::strong_count(&self.agent.pending) - 1;
        Ok(vec![(PENDING.to_owned(), pending as u64)])
    }
}

impl Plugin {
    fn listen(&mut self, socket: OwnedFd) -> io::Result<()> {
        let runtime = match self.runtime.take() {
            Some((runtime, earlier)) => {
                earlier.abort();
                runtime
            }
            None => Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?,
        };
        let socket = net::UnixListener::from(socket);
        socket.set_nonblocking(true)?;
        let listener = {
            let _context = runtime.enter();
            UnixListener::from_std(socket)?
        };
        let agent = Arc::clone(&self.agent);
        let answer = move |call, body| answer(Arc::clone(&agent), call, body);
        let task = runtime.spawn(serve(listener, answer));
        self.runtime = Some((runtime, task.abort_handle()));
        Ok(())
    }
}

/// Answers calls forever. `answer` gets the name and the body of each call.
pub(super) async fn serve<F>(
    listener: UnixListener,
    answer: impl Fn(String, Bytes) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = Response<Full<Bytes>>> + Send,
{
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        let answer = answer.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let answer = answer.clone();
            async move {
                let call = request.uri().path().trim_start_matches('/').to_owned();
                Ok::<_, Infallible>(match receive(request.into_body()).await {
                    Some(body) => answer(call, body).await,
                    None => too_large(),
                })
            }
        });
        tokio::spawn(async move {
            let served = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            // An error means that Docker has closed the connection.
            drop(served.await);
        });
    }
}

fn too_large() -> Response<Full<Bytes>> {
    let error = anyhow!("the request is larger than {BODY_MAX} bytes");
    let mut response = Response::new(Full::from(refusal(&error)));
    *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
    response
}

/// Returns the answer to a call that does not need the agent.
pub(super) fn fixed_answer(call: &str) -> Option<Value> {
    Some(match call {
        "Plugin.Activate" => json!({"Implements": ["NetworkDriver", "IpamDriver"]}),
        "NetworkDriver.GetCapabilities" => json!({"Scope": "local"}),
        "IpamDriver.GetCapabilities" => json!({}),
        "IpamDriver.GetDefaultAddressSpaces" => json!({
            "LocalDefaultAddressSpace": DRIVER,
            "GlobalDefaultAddressSpace": DRIVER,
        }),
        "NetworkDriver.EndpointOperInfo" => json!({"Value": {}}),
        "NetworkDriver.DeleteNetwork"
        | "NetworkDriver.Leave"
        | "NetworkDriver.DeleteEndpoint"
        | "NetworkDriver.ProgramExternalConnectivity"
        | "NetworkDriver.RevokeExternalConnectivity" => json!({}),
        _ => return None,
    })
}

async fn answer(agent: Arc<Agent>, call: String, body: Bytes) -> Response<Full<Bytes>> {
    if let Some(content) = fixed_answer(&call) {
        return Response::new(Full::from(content.to_string()));
    }
    match call.as_str() {
        "IpamDriver.ReleaseAddress" | "IpamDriver.ReleasePool" => {
            agent.release(call, body);
            Response::new(Full::from("{}"))
        }
        "IpamDriver.RequestPool"
        | "IpamDriver.RequestAddress"
        | "NetworkDriver.CreateNetwork"
        | "NetworkDriver.CreateEndpoint"
        | "NetworkDriver.Join" => {
            let _pending = Arc::clone(&agent.pending);
            let answer = agent.request(&call, &body).await;
            Response::new(Full::from(answer.unwrap_or_else(|error| refusal(&error))))
        }
        _ => {
            let unknown = Full::from(json!({"Err": "unknown call"}).to_string());
            let mut response = Response::new(unknown);
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    }
}

/// Returns the body of a request, or `None` if it is too large. A truncated body is returned as empty.
async fn receive(body: Incoming) -> Option<Bytes> {
    if body.size_hint().lower() > BODY_MAX as u64 {
        return None;
    }
    match Limited::new(body, BODY_MAX).collect().await {
        Ok(body) => Some(body.to_bytes()),
        Err(error) => (!error.is::<LengthLimitError>()).then(Bytes::new),
    }
}

/// Returns the answer to a request that failed.
pub(super) fn refusal(error: &anyhow::Error) -> String {
    let text = shorten(
        &crate::text::directory::named(&format!("{error:#}")),
        ERROR_MAX,
    )
    .into_owned();
    // Network drivers and IPAM drivers use different member names for an error.
    json!({"Err": text, "Error": text}).to_string()
}

impl Agent {
    /// Replaces the agent's socket. The agent no longer counts as silent, because it has just sent the socket.
    fn replace(&self, socket: OwnedFd) {
        *self.socket.lock() = Some(Arc::new(socket));
        self.is_silent.store(false, Ordering::Relaxed);
    }

    /// Forwards a release call to the agent in the background. If the call names an address, retries it until the agent
    /// answers, because Docker does not repeat the call and an unreleased address could never be used again.
    fn release(self: &Arc<Self>, call: String, body: Bytes) {
        let agent = Arc::clone(self);
        let address = address_in(&body);
        agent.released.send_modify(|released| {
            released.insert(address.clone());
        });
        tokio::spawn(async move {
            while agent.ask(&call, &body).await.is_err() && !address.is_empty() {
                sleep(RELEASE_PAUSE).await;
            }
            agent.released.send_modify(|released| {
                released.remove(&address);
            });
        });
    }

    /// Forwards a call to the agent, and returns the agent's answer.
    async fn request(&self, call: &str, body: &[u8]) -> Result<String> {
        // Refuse an empty body. Docker sends one when it repeats a request after a lost connection.
        ensure!(
            !body.is_empty(),
            "the networkdb agent was interrupted; try again"
        );
        let address = address_in(body);
        let mut released = self.released.subscribe();
        // A restarted container gets its previous address again, so wait until pending releases of that address are
        // done.
        let mut earlier = released.borrow().clone();
        earlier.retain(|it| {
            call == "IpamDriver.RequestAddress" && (address.is_empty() || *it == address)
        });
        let is_free = released.wait_for(|it| it.is_disjoint(&earlier));
        let patience = match address.is_empty() {
            true => self.patience(),
            false => SILENCE_MAX,
        };
        // Decide if the request may go ahead when the wait for the pending releases times out. It may if it names no
        // address and the agent is merely slow, because the agent then has received the releases already. If the agent
        // did not answer the last call, the shim will send the releases again. A repeated release could then free the
        // address that this container has just got.
        let can_overtake = address.is_empty() && patience == SILENCE_MAX;
        let is_free = timeout(patience, is_free).await.is_ok() || can_overtake;
        let answer = match is_free {
            true => self.ask(call, body).await,
            false => Err(anyhow!("the address is not released yet")),
        };
        answer.map_err(|_| anyhow!("the networkdb agent does not answer; when it is back, it starts containers with a restart policy, unless Docker records them as stopped"))
    }

    /// Returns the current timeout for reaching the agent.
    fn patience(&self) -> Duration {
        match self.is_silent.load(Ordering::Relaxed) {
            true => SILENCE_MIN,
            false => SILENCE_MAX,
        }
    }

    /// Returns the agent's answer to a call. Resends the call until the agent begins to answer or the timeout expires.
    async fn ask(&self, call: &str, body: &[u8]) -> Result<String> {
        let reached = timeout(self.patience(), async {
            loop {
                match self.reach(call, body).await {
                    Ok(reached) => return reached,
                    Err(_) => sleep(PAUSE).await,
                }
            }
        });
        let reached = reached.await;
        self.is_silent.store(reached.is_err(), Ordering::Relaxed);
        let (mut stream, mut answer) = reached?;
        while timeout(SILENCE_MAX, stream.read_buf(&mut answer)).await?? > 0 {
            ensure!(answer.len() <= BODY_MAX, "the answer is too long");
        }
        let answer = String::from_utf8(answer)?;
        // Validate the JSON, because the answer is truncated if the agent exits.
        let _: Value = serde_json::from_str(&answer)?;
        Ok(answer)
    }

    /// Sends a request, and returns the connection with the first bytes of the answer.
    async fn reach(&self, call: &str, body: &[u8]) -> Result<(UnixStream, Vec<u8>)> {
        let socket = self.socket.lock().clone();
        let socket = socket.context("the agent has not started")?;
        // The socket's file is unlinked, so connect through its descriptor.
        let path = PathBuf::from(format!("/proc/self/fd/{}", socket.as_raw_fd()));
        let mut stream = UnixStream::connect(path).await?;
        let request = [call.as_bytes(), b"\n", body].concat();
        stream.write_all(&request).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        let length = stream.read_buf(&mut answer).await?;
        ensure!(length > 0, "the agent has exited");
        Ok((stream, answer))
    }
}

/// Returns the address in a request; empty if there is none.
fn address_in(body: &[u8]) -> String {
    let request = serde_json::from_slice::<Addressed>(body);
    request.unwrap_or_default().address
}

#[cfg(test)]
mod tests {
    use rustix::fs::{Mode, OFlags, open};

    use super::*;

    #[tokio::test]
    async fn request_after_a_silence_does_not_overtake_a_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                stream.read_to_end(&mut Vec::new()).await.unwrap();
                stream.write_all(b"{}").await.unwrap();
            }
        });
        let agent = Agent::default();
        agent.replace(open(&path, OFlags::PATH, Mode::empty()).unwrap());
        agent.released.send_replace(["10.0.0.7".to_owned()].into());
        let request = || agent.request("IpamDriver.RequestAddress", b"{}");
        agent.is_silent.store(true, Ordering::Relaxed);
        request().await.unwrap_err();
        agent.is_silent.store(false, Ordering::Relaxed);
        assert_eq!(request().await.unwrap(), "{}");
    }
}
