//! Types and calls that the programs `networkdb` and `ssd` and the system tests share.

pub mod api;
#[doc(hidden)]
pub mod swarm_overlays;

use std::time::Duration;

use diagnostic::{Call, Client, ClientError};
use serde::de::DeserializeOwned;
use tokio::time::sleep;

/// A second name of the agent's socket, in a directory that the container of `ssd` mounts.
#[doc(hidden)]
pub const SHARED_SOCKET: &str = "/var/run/docker/netns/networkdb.sock";

/// Longest time for which a command waits for an agent that has just started, and the pause between two requests.
const START_WAIT: Duration = Duration::from_secs(10);
const START_PAUSE: Duration = Duration::from_millis(100);

/// Sends a request, and repeats it while the agent has just started.
pub async fn call<T: DeserializeOwned>(client: &Client, call: &Call<T>) -> Result<T, ClientError> {
    let mut waited = Duration::ZERO;
    loop {
        match client.call(call).await {
            Err(ClientError::Refused(problem)) if problem.is_starting() && waited < START_WAIT => {
                sleep(START_PAUSE).await;
                waited += START_PAUSE;
            }
            done => return done,
        }
    }
}

/// Describes why an agent could not be asked: its address, the cause and the next step.
#[must_use]
pub fn describe(client: &Client, error: &anyhow::Error) -> String {
    let text = format!("agent at {}: {error:#}", client.addr());
    let advice = error.downcast_ref().and_then(ClientError::advice);
    advice.map_or(text.clone(), |advice| format!("{text}; {advice}"))
}
