//! Serves the web page of an agent on a port of the client, to the browsers that know a secret.
//!
//! Only what the page needs is passed on: its files, and the `GET` requests of `/v1/`. The files contain no data, so
//! they need no secret. The page sends the secret as a bearer token.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, HeaderName, IF_NONE_MATCH};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::{Client, ClientError};
use crate::access::Tokens;
use crate::http::{Problem, web};

/// Limit on the open connections. Further ones wait. A connection without a request is closed after 30 s.
const CONNECTIONS_MAX: usize = 256;

/// The headers of a request that reach the agent.
const PASSED: [HeaderName; 3] = [
    ACCEPT,
    IF_NONE_MATCH,
    HeaderName::from_static("last-event-id"),
];

impl Client {
    /// Serves the page until the listener fails.
    pub async fn serve_page(self, listener: TcpListener, secret: Tokens) -> io::Result<Infallible> {
        let shared = Arc::new((self, secret));
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let slot = Arc::clone(&slots).acquire_owned().await;
            let (stream, _) = listener.accept().await?;
            let shared = Arc::clone(&shared);
            tokio::spawn(async move {
                let (client, secret) = &*shared;
                let answer = |it| client.answer(it, secret);
                let served = http1::Builder::new()
                    .timer(TokioTimer::new())
                    .serve_connection(TokioIo::new(stream), service_fn(answer));
                // A browser that hangs up is no error.
                drop((served.await, slot));
            });
        }
    }

    /// An error closes the connection, so that the page says that the agent does not respond.
    async fn answer(
        &self,
        request: Request<Incoming>,
        secret: &Tokens,
    ) -> Result<Response, ClientError> {
        let refuse = |status, reason: &str| {
            Ok(Problem::refused(status, reason.to_owned(), None).into_response())
        };
        let path = request.uri().path();
        let is_page = web::is_page(path);
        if !is_page && !secret.accept(request.headers()) {
            let reason = "open the whole address that `networkdb ui` has printed";
            return refuse(StatusCode::UNAUTHORIZED, reason);
        }
        if request.method() != Method::GET || !(is_page || path.starts_with("/v1/")) {
            let reason = "`networkdb ui` serves only the page and what it reads";
            return refuse(StatusCode::FORBIDDEN, reason);
        }
        self.pass_on(&request.map(drop)).await
    }

    async fn pass_on(&self, asked: &Request<()>) -> Result<Response, ClientError> {
        let target = asked.uri().path_and_query().map_or("/", |it| it.as_str());
        let mut request = self.request(Method::GET, target, "", Bytes::new())?;
        let passed = asked.headers().iter().filter(|it| PASSED.contains(it.0));
        let passed = passed.map(|(name, value)| (name.clone(), value.clone()));
        request.headers_mut().extend(passed);
        let mut connection = self.connection().await?;
        let response = self.read(connection.sender.send_request(request)).await?;
        // The body owns the connection, which a stream of events needs until its end.
        let hold = move |frame| {
            let _held = &connection;
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(hold))))
    }
}
