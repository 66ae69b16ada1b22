//! Gives names to the hosts and networks in errors.

use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use serde_json::Value;

use crate::directory::named;

/// Replaces the ids in the explanation of a problem. Other responses stay as they are.
pub(super) async fn with_names(response: Response) -> Response {
    if response
        .headers()
        .get(CONTENT_TYPE)
        .is_none_or(|it| it != "application/problem+json")
    {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(mut problem) = serde_json::from_slice::<Value>(&bytes) else {
        return Response::from_parts(head, Body::from(bytes));
    };
    if let Some(Value::String(detail)) = problem.get_mut("detail") {
        *detail = named(detail);
    }
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, Body::from(problem.to_string()))
}
