//! The streams between a client and a server: TCP, TLS and Unix sockets.

use tokio::io::{AsyncRead, AsyncWrite};

pub mod restart;
pub(crate) mod tls;
pub(crate) mod unix;

/// Number of pending connections that the system queues. The number is high, because a client has to wait for one
/// second or more when the queue is full.
pub(crate) const BACKLOG: i32 = 4_096;

/// A TCP, TLS or Unix stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}
