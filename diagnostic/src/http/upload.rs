//! Request bodies: media type, and limits on size, time and total memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::HeaderMap;
use hyper::body::{Body, Incoming};
use hyper::header::CONTENT_TYPE;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Maximum size of a request body. The limit is this high so that batches of writes fit.
pub(crate) const BODY_BYTES_MAX: usize = 16 << 20;

/// Maximum size of a *small* body. A small body needs no memory reservation, so large bodies cannot block it. All
/// connections together hold at most 32 MiB of small bodies.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// Memory for all bodies above [`SMALL_BYTES_MAX`] that are being received or processed at one time.
const LARGE_BYTES_TOTAL: usize = 32 << 20;

/// Timeout for receiving a body, including the wait for its reservation.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory for the request bodies of a listener.
#[derive(Clone, Debug)]
pub(crate) struct Uploads(Arc<Semaphore>);

/// A request body that was received.
#[derive(Debug, Default)]
pub(crate) struct Upload {
    pub(crate) bytes: Bytes,
    /// The memory reservation of the body. It is held until the request has been processed.
    _memory: Option<OwnedSemaphorePermit>,
}

/// A request body could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    /// The body exceeds the size limit.
    #[error("the body is larger than {BODY_BYTES_MAX} bytes")]
    TooLarge,
    /// The body did not arrive within the timeout.
    #[error("the body did not arrive within {} seconds", BODY_TIMEOUT.as_secs())]
    TooSlow,
    /// The connection or the encoding failed.
    #[error("{0}")]
    Broken(Box<dyn std::error::Error + Send + Sync>),
}

impl Default for Uploads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LARGE_BYTES_TOTAL)))
    }
}

impl Uploads {
    /// Receives a body completely.
    pub(crate) async fn receive(&self, body: Incoming) -> Result<Upload, UploadError> {
        let size = body.size_hint();
        // A chunked body does not announce its size, so assume the maximum.
        let bytes_max = size.upper().map_or(BODY_BYTES_MAX, |bytes| {
            usize::try_from(bytes).unwrap_or(usize::MAX)
        });
        if size.lower() > BODY_BYTES_MAX as u64 {
            return Err(UploadError::TooLarge);
        }
        let receive = async {
            let memory = self.reserve(bytes_max).await;
            let body = Limited::new(body, BODY_BYTES_MAX).collect().await?;
            Ok(Upload {
                bytes: body.to_bytes(),
                _memory: memory,
            })
        };
        match timeout(BODY_TIMEOUT, receive).await {
            Ok(Ok(upload)) => Ok(upload),
            Ok(Err(error)) => Err(UploadError::new(error)),
            Err(_) => Err(UploadError::TooSlow),
        }
    }

    async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes)
            .ok()
            .filter(|_| bytes > SMALL_BYTES_MAX)?;
        Arc::clone(&self.0).acquire_many_owned(bytes).await.ok()
    }
}

impl UploadError {
    fn new(error: Box<dyn std::error::Error + Send + Sync>) -> Self {
        match error.is::<LengthLimitError>() {
            true => Self::TooLarge,
            false => Self::Broken(error),
        }
    }
}

/// Returns true if a body may be larger than [`SMALL_BYTES_MAX`].
pub(crate) fn is_large(body: &Incoming) -> bool {
    let bytes_max = body.size_hint().upper();
    bytes_max.is_none_or(|bytes| bytes > SMALL_BYTES_MAX as u64)
}

/// Returns the media type in lower case without parameters, or an empty text if the header is missing.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let value = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next());
    media_type.unwrap_or_default().trim().to_ascii_lowercase()
}
