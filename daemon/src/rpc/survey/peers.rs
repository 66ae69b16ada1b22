//! Fetches the reports of other hosts. The web page asks every second, so connections stay open for a while, and
//! clients share answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::tasks::{self, now};
use networkdb::internal::Node;
use networkdb::internal::node::{Channel, Peer};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::rpc::{Report, Request, no_answer, request};

/// Time without a request after which the connection and the last answer of a host are dropped.
pub(super) const KEEP: Duration = Duration::from_secs(5);

/// A report with the round-trip time of its request.
type Answered = (Arc<Report>, Duration);

/// The hosts that were asked lately. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Reports(Arc<Mutex<BTreeMap<Peer, Arc<Slot>>>>);

#[derive(Debug, Default)]
struct Slot {
    /// Locked during a request.
    channel: tokio::sync::Mutex<Option<Channel>>,
    /// The last result, with the start of its request.
    last: Mutex<Option<(Instant, Result<Answered, String>)>>,
}

impl Reports {
    /// Returns a report that the host has made after this call began. If none arrives within `wait`, returns the
    /// previous report.
    pub(super) async fn get(
        &self,
        db: &Node,
        peer: Peer,
        limit: Duration,
        wait: Option<Duration>,
    ) -> Result<Answered, String> {
        let slot = Arc::clone(self.0.lock().entry(peer.clone()).or_default());
        let (done, is_done) = tokio::sync::oneshot::channel();
        let reports = self.clone();
        let db = db.clone();
        let own = Arc::clone(&slot);
        let since = now();
        // Run the request in a task, so that it continues after the wait and the next call can use its result.
        tasks::spawn_request(async move {
            let started = own.refresh(&db, &peer, limit, since).await;
            drop((done, db));
            sleep(KEEP).await;
            let is_last = own.last.lock().as_ref().is_none_or(|it| it.0 == started);
            if is_last && own.channel.try_lock().is_ok() {
                reports.0.lock().remove(&peer);
            }
        });
        let waited: Result<Result<(), _>, _> = timeout(wait.unwrap_or(limit * 2), is_done).await;
        let last = slot.last.lock().clone().map(|it| it.1);
        let last = last.filter(|_| wait.is_some() || waited.is_ok());
        last.unwrap_or_else(|| Err(no_answer(wait.unwrap_or(limit))))
    }
}

impl Slot {
    /// Queries the host, unless another caller has started a query after `since`. Returns the start time of the query.
    async fn refresh(&self, db: &Node, peer: &Peer, limit: Duration, since: Instant) -> Instant {
        let mut channel = self.channel.lock().await;
        let last = self.last.lock().as_ref().map(|it| it.0);
        if let Some(started) = last.filter(|started| *started >= since) {
            return started;
        }
        let started = now();
        let result = report(db, peer, channel.take(), false, limit).await;
        let result = result.map(|(answered, open)| {
            *channel = Some(open);
            answered
        });
        *self.last.lock() = Some((started, result));
        started
    }
}

/// Requests the report of a host.
pub(super) async fn report(
    db: &Node,
    peer: &Peer,
    open: Option<Channel>,
    is_full: bool,
    limit: Duration,
) -> Result<(Answered, Channel), String> {
    let asked = Request::Report { is_full };
    let (report, took, channel): (Report, _, _) = request(db, peer, open, &asked, limit).await?;
    let round_trip = took.saturating_sub(report.took);
    Ok(((Arc::new(report), round_trip), channel))
}
