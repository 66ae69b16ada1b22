//! Requests to one or all of the servers under test.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use diagnostic::logfmt::Logger;
use diagnostic::{Client, ServerAddr, UNRESERVED};
use percent_encoding::utf8_percent_encode;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, timeout};

use crate::answer::{excerpt, is_ok, number_after};

/// Interval between two progress messages.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// A server under test. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) ip: IpAddr,
    client: Client,
    timeout_max: Duration,
}

impl Server {
    /// Creates a client for a server; `timeout_max` limits the time for each answer.
    pub(crate) fn new(ip: IpAddr, port: u16, timeout_max: Duration) -> Self {
        Self {
            ip,
            client: Client::new(ServerAddr::tcp(&ip.to_string(), port)).with_keep_alive(),
            timeout_max,
        }
    }

    /// Sends a request and returns the text of the answer.
    pub(crate) async fn get(&self, target: &str) -> Result<String> {
        let who = || format!("[{}] {target}", self.client.addr());
        let answer = timeout(self.timeout_max, self.client.get(target)).await;
        let answer = answer
            .map_err(|_| anyhow::anyhow!("no answer within {:?}", self.timeout_max))
            .and_then(|answer| Ok(answer?))
            .with_context(who)?;
        let text = answer.text();
        let status = answer.status;
        ensure!(
            status == 200,
            "{}: the server answers {status}: {}",
            who(),
            excerpt(&text)
        );
        Ok(text)
    }

    /// Sends a request and fails unless the answer is OK.
    pub(crate) async fn expect_ok(&self, target: &str) -> Result<()> {
        let text = self.get(target).await?;
        ensure!(is_ok(&text), "{}", self.unexpected(target, &text));
        Ok(())
    }

    /// Sends a request and returns the number after `words` in the answer.
    pub(crate) async fn number(&self, target: &str, words: &str) -> Result<u64> {
        let text = self.get(target).await?;
        number_after(&text, words).with_context(|| self.unexpected(target, &text))
    }

    /// Describes an unexpected answer.
    pub(crate) fn unexpected(&self, target: &str, text: &str) -> String {
        let addr = self.client.addr();
        format!("[{addr}] {target}: the server answers {}", excerpt(text))
    }
}

/// Calls `request` for all servers in parallel. Returns the results in the order of the servers, or the first error.
pub(crate) async fn each<T, F>(servers: &[Server], request: impl Fn(Server) -> F) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    join(servers.iter().cloned().map(request)).await
}

/// Runs futures in parallel. Returns their results in order, or the first error.
pub(crate) async fn join<T, F>(futures: impl IntoIterator<Item = F>) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for (index, future) in futures.into_iter().enumerate() {
        tasks.spawn(async move { (index, future.await) });
    }
    let mut results = Vec::new();
    while let Some(task) = tasks.join_next().await {
        let (index, result) = task.context("a task panicked")?;
        results.push((index, result?));
    }
    results.sort_by_key(|(index, _)| *index);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

/// Sends a request to all servers and fails unless all answers are OK.
pub(crate) async fn all_ok(servers: &[Server], target: &str) -> Result<()> {
    let request = |server: Server| {
        let target = target.to_owned();
        async move { server.expect_ok(&target).await }
    };
    each(servers, request).await?;
    Ok(())
}

/// Waits for a future, and logs the progress every second.
pub(crate) async fn with_progress<T>(
    log: &Logger,
    future: impl Future<Output = T>,
    progress: impl Fn() -> String,
) -> T {
    let first = Instant::from_std(now()) + PROGRESS_PERIOD;
    let mut ticks = interval_at(first, PROGRESS_PERIOD);
    let mut future = std::pin::pin!(future);
    loop {
        tokio::select! {
            result = &mut future => return result,
            _ = ticks.tick() => log.info(&progress()),
        }
    }
}

/// Encodes text for a query parameter.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, UNRESERVED).to_string()
}

/// Returns the current time.
#[expect(
    clippy::disallowed_methods,
    reason = "the client measures and has deadlines"
)]
pub(crate) fn now() -> std::time::Instant {
    std::time::Instant::now()
}
