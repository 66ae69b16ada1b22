//! Long-running tasks and threads. Each has a name, and [`failed`] reports its panic to the program.
//!
//! The runtime would otherwise discard the panic, and the program would continue without that task.
//!
//! Tasks are boxed before the runtime gets them. Otherwise the compiler would copy the runtime's code for each task.
//!
//! Tests can force a panic: with the feature `simulation`, the task that `NETWORKDB_PANIC_IN` names panics at its
//! start.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::LazyLock;
use std::{io, thread};

use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;
use tracing::trace;

/// A boxed task. All tasks with the same result have this type.
pub type Task<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The first failure of this process.
static FAILURE: LazyLock<watch::Sender<Option<TaskFailure>>> =
    LazyLock::new(watch::Sender::default);

/// A long-running task has panicked, so its work is no longer done.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("task {name} has panicked: {message}")]
#[non_exhaustive]
pub struct TaskFailure {
    /// Name of the task.
    pub name: &'static str,
    /// Message of the panic.
    pub message: String,
}

/// Waits until a long-running task of this process has panicked, and returns the first failure. The program should then
/// exit.
pub async fn failed() -> TaskFailure {
    let mut failure = FAILURE.subscribe();
    let found = failure.wait_for(Option::is_some).await;
    let found = found.ok().and_then(|it| it.clone());
    found.expect("the sender is static")
}

/// Starts a long-running task.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(named(name, task))
}

/// Starts a task that serves one request. A panic in the task ends only that request.
pub fn spawn_request<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn::<Task<'static, T>>(Box::pin(task))
}

/// Wraps a future as a long-running task whose panic is reported, for callers that spawn or join it themselves.
pub fn named<'a, T: 'a>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'a,
) -> Task<'a, T> {
    guard_task(name, Box::pin(task))
}

fn guard_task<'a, T: 'a>(name: &'static str, mut task: Task<'a, T>) -> Task<'a, T> {
    let mut has_started = false;
    Box::pin(poll_fn(move |context| {
        let is_start = !std::mem::replace(&mut has_started, true);
        guard(name, is_start, || task.as_mut().poll(context))
    }))
}

/// Starts a long-running thread.
pub fn spawn_thread<T: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    let builder = thread::Builder::new().name(name.to_owned());
    builder.spawn(move || run_thread(name, run))
}

/// Runs a blocking function as a long-running task on the current thread, so that its panic is reported.
pub fn run_thread<T>(name: &'static str, run: impl FnOnce() -> T) -> T {
    guard(name, true, run)
}

/// Runs blocking work on the runtime's blocking pool. A panic of the work is resumed in the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = joined(tokio::task::spawn_blocking(work).await).await;
    *result.downcast().expect("the work returns this type")
}

/// Returns the result of a task that is never aborted. A panic of the task is resumed in the caller.
pub async fn joined<T>(result: Result<T, JoinError>) -> T {
    match result.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The task was cancelled, so the runtime is shutting down and will drop the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Runs a part of a task, and records its panic.
fn guard<T>(name: &'static str, is_start: bool, run: impl FnOnce() -> T) -> T {
    let run = AssertUnwindSafe(|| {
        if is_start {
            start(name);
        }
        run()
    });
    catch_unwind(run).unwrap_or_else(|panic| {
        record(name, &*panic);
        resume_unwind(panic)
    })
}

fn start(name: &str) {
    trace!(task = name, "task started");
    #[cfg(feature = "simulation")]
    if std::env::var_os("NETWORKDB_PANIC_IN").is_some_and(|wanted| wanted == name) {
        panic!("NETWORKDB_PANIC_IN names it");
    }
}

fn record(name: &'static str, panic: &(dyn Any + Send)) {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref().copied());
    let message = text.unwrap_or("no message").to_owned();
    FAILURE.send_modify(|first| {
        first.get_or_insert(TaskFailure { name, message });
    });
}

/// Reads the monotonic clock, which a simulation can pause.
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "the one place at which tasks read the clock"
)]
pub fn now() -> Instant {
    Instant::now()
}
