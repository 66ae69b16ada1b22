//! Finds out whether the socket of a network driver answers.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Longest wait for the answer on Docker's socket.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Probes a network driver of Docker.
pub(crate) async fn probe_driver(socket: &Path) -> io::Result<()> {
    let asked = timeout(ANSWER_MAX, activate(socket)).await;
    asked.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

/// Sends `Plugin.Activate`, Docker's first call to a plugin, which changes nothing.
async fn activate(socket: &Path) -> io::Result<()> {
    const REQUEST: &[u8] = b"POST /Plugin.Activate HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(REQUEST).await?;
    let mut answer = String::new();
    stream.take(4_096).read_to_string(&mut answer).await?;
    match answer.contains("NetworkDriver") {
        true => Ok(()),
        false => Err(io::Error::other(
            "the answer is not that of a network driver",
        )),
    }
}
