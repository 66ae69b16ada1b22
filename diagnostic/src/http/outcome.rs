//! The outcome of a request for the log, and the response if it was refused before it reached an endpoint.

use std::borrow::Cow;

use axum::response::{IntoResponse as _, Response};
use hyper::StatusCode;
use hyper::header::{CONNECTION, HeaderValue, WWW_AUTHENTICATE};

use super::Problem;
use super::upload::UploadError;
use crate::access::{AccessDenied, Needs};

/// The endpoint and the outcome of a request, for the log. A handler attaches this value to its response as an
/// extension. If a response has no such extension, the log shows the method and the status instead.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) endpoint: Cow<'static, str>,
    pub(crate) outcome: Cow<'static, str>,
}

impl Outcome {
    pub(crate) fn new(
        endpoint: impl Into<Cow<'static, str>>,
        outcome: impl Into<Cow<'static, str>>,
    ) -> Self {
        let endpoint = endpoint.into();
        let outcome = outcome.into();
        Self { endpoint, outcome }
    }
}

/// Rejection of a request before it reached an endpoint.
#[derive(Debug)]
pub(crate) struct Refused {
    status: StatusCode,
    reason: String,
    /// Advice for the client. The advice follows the reason in the response, but is not logged.
    advice: String,
    needs: Option<Needs>,
}

impl Refused {
    pub(crate) fn bad_request(reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    fn new(status: StatusCode, reason: impl ToString) -> Self {
        Self {
            status,
            reason: reason.to_string(),
            advice: String::new(),
            needs: None,
        }
    }

    /// Returns the response for this rejection. The response closes the connection, because the unread rest of the
    /// request may still follow.
    pub(crate) fn into_response(self, is_web: bool) -> Response {
        let outcome = format!("{}: {}", self.status.as_str(), self.reason);
        let reason = self.reason + &self.advice;
        let mut response = match is_web {
            true => Problem::refused(self.status, reason, self.needs).into_response(),
            false => (self.status, format!("{}: {reason}\n", self.status)).into_response(),
        };
        response
            .extensions_mut()
            .insert(Outcome::new("refused", outcome));
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer realm=\"networkdb\"");
            headers.insert(WWW_AUTHENTICATE, scheme);
        }
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
        response
    }
}

impl From<AccessDenied> for Refused {
    fn from(denied: AccessDenied) -> Self {
        Self {
            status: denied.status,
            reason: denied.reason,
            advice: denied.advice,
            needs: denied.needs,
        }
    }
}

impl From<UploadError> for Refused {
    fn from(error: UploadError) -> Self {
        let status = match error {
            UploadError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            UploadError::TooSlow => StatusCode::REQUEST_TIMEOUT,
            UploadError::Broken(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error)
    }
}
