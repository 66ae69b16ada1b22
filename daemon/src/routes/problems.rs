//! Replaces host and network ids in error responses by names, and documents the errors that many routes share.

use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use serde_json::Value;
use utoipa::openapi::{Content, Ref, ResponseBuilder};
use utoipa_axum::router::OpenApiRouter;

use crate::text::directory::named;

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

/// Documents the refusals of `JsonBody` for each operation that has a body.
pub(super) fn with_body_problems(mut router: OpenApiRouter) -> OpenApiRouter {
    let paths = router.get_openapi_mut().paths.paths.values_mut();
    let operations = paths.flat_map(|it| [&mut it.put, &mut it.post, &mut it.patch]);
    for operation in operations.flatten().filter(|it| it.request_body.is_some()) {
        for (status, fault) in [("413", "too large"), ("415", "not JSON")] {
            let content = Content::new(Some(Ref::from_schema_name("Problem")));
            let response = ResponseBuilder::new()
                .description(format!("The body is {fault}."))
                .content("application/problem+json", content);
            let responses = &mut operation.responses.responses;
            responses.insert(status.to_owned(), response.into());
        }
    }
    router
}
