//! The side of the new host: calls the issuer at all its addresses, until one answers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use networkdb::internal::node::GuestError;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Claim, Grant, Refusal};

/// Longest wait for the issuer, whose agent may be restarting.
const WAIT_MAX: Duration = Duration::from_secs(12);

/// Pause before an address is tried again.
const PAUSE: Duration = Duration::from_millis(500);

/// Why a host has got no keys.
#[derive(Debug, Eq, PartialEq)]
pub enum RedeemError {
    /// The issuer has answered with a refusal.
    Refused(Refusal),
    /// The node at this address does not accept the secret, and no other address has answered.
    Foreign(String),
    /// The program at this address has the secret, but its answer lacks the issuer's signature. No other address has answered.
    Unsigned(String),
    /// No address has answered. The list has the reason for each address. The issuer may have counted the use anyway,
    /// so the next attempt needs the same claim.
    NoAnswer(Vec<String>),
}

/// Exchanges an invitation for the gossip keys. `request` sends a body to an address, authenticated with the
/// invitation's secret. Panics if `addresses` is empty.
pub async fn redeem_claim(
    addresses: &[String],
    claim: &Claim,
    request: impl AsyncFn(&str, &[u8]) -> Result<Bytes, GuestError>,
) -> Result<Grant, RedeemError> {
    let body = claim.request();
    let reasons = Mutex::new(vec!["no answer".to_owned(); addresses.len()]);
    let foreign = Mutex::new(None);
    let unsigned = Mutex::new(None);
    // After a wrong answer, stop calling only that address, because the issuer may be at another address.
    let ask = async |at: usize| loop {
        let wrong = match request(&addresses[at], &body).await {
            Ok(answer) => match claim.read_answer(&body, &answer) {
                Some(response) => return Ok(response),
                None => &unsigned,
            },
            Err(GuestError::Refused) => &foreign,
            Err(error) => {
                reasons.lock()[at] = error.to_string();
                sleep(PAUSE).await;
                continue;
            }
        };
        *wrong.lock() = Some(addresses[at].clone());
        return Err(());
    };
    let first = select_ok((0..addresses.len()).map(|at| Box::pin(ask(at))));
    if let Ok(Ok((response, _))) = timeout(WAIT_MAX, first).await {
        return response.map_err(RedeemError::Refused);
    }
    let wrong = unsigned.lock().take().map(RedeemError::Unsigned);
    let wrong = wrong.or_else(|| foreign.lock().take().map(RedeemError::Foreign));
    Err(wrong.unwrap_or_else(|| RedeemError::NoAnswer(reasons.lock().clone())))
}
