//! Answers one request: checks access, receives the body, calls the endpoint and logs one line.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::response::Response;
use base::secret::SECRET_REFUSED;
use bytes::Bytes;
use hyper::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::http::request::Parts;
use parking_lot::RwLock;
use tower_service::Service as _;

use super::connections::{Connection, Phase};
use super::secrets;
use crate::access::Access;
use crate::audit;
use crate::docker::routes::Routes;
use crate::http::endless::Endless;
use crate::http::upload::{Upload, Uploads, is_large};
use crate::http::{Refused, web};

/// Endpoints and access rules of a listener. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    /// All endpoints.
    pub(crate) app: Router,
    /// The paths of Docker's API, and those that other layers add to it.
    pub(crate) routes: Arc<Routes>,
    pub(crate) access: Arc<RwLock<Arc<Access>>>,
    pub(crate) uploads: Uploads,
    /// True while the server shuts down. Every response then closes its connection.
    pub(crate) is_closing: Arc<AtomicBool>,
}

/// A request that may reach its endpoint.
struct Admitted {
    upload: Upload,
    is_change: bool,
}

impl Site {
    /// Answers one request.
    pub(crate) async fn answer(
        self,
        request: Request<Incoming>,
        connection: Arc<Connection>,
    ) -> Result<Response, Infallible> {
        let (head, body) = request.into_parts();
        let method = head.method.clone();
        let uri = head.uri.clone();
        let admitted = self.admit(&head, body, &connection).await;
        connection.enter(Phase::Answering);
        let is_read = admitted.as_ref().is_ok_and(|it| !it.is_change);
        let mut response = match admitted {
            Ok(Admitted { upload, .. }) => {
                let request = Request::from_parts(head, Body::from(upload.bytes.clone()));
                self.app.clone().call(request).await?
            }
            Err(refused) => refused.into_response(web::owns(uri.path())),
        };
        audit::log(&connection.remote, &method, &uri, &response, is_read);
        if self.is_closing.load(Ordering::Relaxed) {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        match response.extensions().get::<Endless>() {
            Some(endless) => connection.watch(endless),
            None => connection.enter(Phase::Sending),
        }
        Ok(response.map(|body| Body::new(SentBody { body, connection })))
    }

    /// Checks access and receives the body.
    async fn admit(
        &self,
        head: &Parts,
        body: Incoming,
        connection: &Connection,
    ) -> Result<Admitted, Refused> {
        let access = Arc::clone(&self.access.read());
        let path = head.uri.path();
        let is_public = web::is_page(path) || path == "/v1/ready";
        access.check(head, &connection.remote, !is_public)?;
        let is_change = match web::owns(path) {
            true => !head.method.is_safe(),
            false => self
                .routes
                .find(path)
                .map_err(Refused::bad_request)?
                .is_change(),
        };
        // Read the body even if the endpoint ignores it. Otherwise the next request on this connection could not be
        // read.
        let upload = if body.is_end_stream() {
            Upload::default()
        } else {
            connection.enter(Phase::Receiving);
            if is_large(&body) {
                connection.trim_later();
            }
            self.uploads.receive(body).await?
        };
        if is_change {
            access.check_change(head, &connection.remote)?;
        }
        if secrets::is_in_request(&head.uri, &upload.bytes) {
            return Err(Refused::bad_request(format!(
                "the request {SECRET_REFUSED}"
            )));
        }
        Ok(Admitted { upload, is_change })
    }
}

/// A response body that marks its connection as idle once the whole body has been sent.
struct SentBody {
    body: Body,
    connection: Arc<Connection>,
}

impl HttpBody for SentBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for SentBody {
    fn drop(&mut self) {
        self.connection.enter(Phase::Idle);
    }
}

#[cfg(test)]
mod tests;
