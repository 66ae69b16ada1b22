//! The side of the new host: calls the issuer at all its addresses, until one answers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use networkdb::internal::NodeKey;
use networkdb::internal::node::GuestError;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::ledger::NAME_MAX;
use super::{Grant, PURPOSE, Refusal, Response};

/// Longest wait for the issuer, whose agent may be restarting.
const WAIT_MAX: Duration = Duration::from_secs(12);

/// Pause before an address is tried again.
const PAUSE: Duration = Duration::from_millis(500);

/// Why a host has got no keys.
#[derive(Debug, Eq, PartialEq)]
pub enum RedeemError {
    /// The issuer has answered.
    Refused(Refusal),
    /// The node at this address does not accept the secret, and no other address has answered.
    Foreign(String),
    /// The reason for each address. The issuer may have counted the use, so the next attempt needs the same claim.
    NoAnswer(Vec<String>),
}

/// Exchanges an invitation for the keys. `request` sends a body to an address, as the guest of the invitation. Panics without an address.
pub async fn redeem(
    addresses: &[String],
    (claim, name): (&NodeKey, &str),
    request: impl AsyncFn(&str, &[u8]) -> Result<Bytes, GuestError>,
) -> Result<Grant, RedeemError> {
    let name: String = name.chars().take(NAME_MAX).collect();
    let body = claim.attest(PURPOSE, None, name.as_bytes());
    let (reasons, foreign) = (
        Mutex::new(vec!["no answer".to_owned(); addresses.len()]),
        Mutex::new(None),
    );
    let ask = async |at: usize| loop {
        match request(&addresses[at], &body).await {
            Ok(response) => return Ok(response),
            Err(GuestError::Refused) => {
                *foreign.lock() = Some(addresses[at].clone());
                return Err(());
            }
            Err(error) => reasons.lock()[at] = error.to_string(),
        }
        sleep(PAUSE).await;
    };
    let first = select_ok((0..addresses.len()).map(|at| Box::pin(ask(at))));
    let Ok(Ok((response, _))) = timeout(WAIT_MAX, first).await else {
        return Err(foreign.lock().take().map_or_else(
            || RedeemError::NoAnswer(reasons.lock().clone()),
            RedeemError::Foreign,
        ));
    };
    open(&response, claim).map_err(RedeemError::Refused)
}

fn open(response: &[u8], claim: &NodeKey) -> Result<Grant, Refusal> {
    let invalid = || Refusal::Failed("this version cannot read its answer".to_owned());
    let sealed = serde_json::from_slice::<Response>(response).map_err(|_| invalid())??;
    serde_json::from_slice(&claim.unseal(&sealed).ok_or_else(invalid)?).map_err(|_| invalid())
}
