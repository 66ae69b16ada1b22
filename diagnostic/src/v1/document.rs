//! Parts of the OpenAPI document that all endpoints share.

use utoipa::openapi::path::{Operation, Parameter, PathItem};
use utoipa::openapi::schema::{SchemaType, Type};
use utoipa::openapi::{OpenApi as Document, Ref, RefOr, Schema};
use utoipa::{OpenApi, ToResponse};

use super::watch_events::{Change, LostEntry, MemberChange};
use crate::http::Problem;

/// Document to which the endpoints are added.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "NetworkDB",
        description = "Reads and changes the state of one node of a NetworkDB cluster. A successful write is accepted by \
            this node: it is stored and readable here at once, and reaches the other nodes by gossip shortly after. Reads \
            return what this node holds and never query another node.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    components(
        schemas(Change, LostEntry, MemberChange),
        responses(Problem)
    ),
    tags(
        (name = "node", description = "This node and the cluster."),
        (name = "networks", description = "Networks that this node is attached to."),
        (name = "tables", description = "Tables of a network."),
        (name = "entries", description = "Entries of a table."),
        (name = "definitions", description = "Networks and services of the cluster."),
        (name = "watch", description = "Change notifications as server-sent events.")
    )
)]
struct Base;

/// Returns the document without endpoints.
pub(super) fn base() -> Document {
    Base::openapi()
}

/// Adds the responses that every endpoint can return.
pub(super) fn finished(mut document: Document) -> Document {
    let (name, _) = Problem::response();
    // The router writes a parameter that can contain `/` as `{*name}`.
    let paths = std::mem::take(&mut document.paths.paths).into_iter();
    document.paths.paths = paths
        .map(|(path, item)| (path.replace("{*", "{"), item))
        .collect();
    for item in document.paths.paths.values_mut() {
        for operation in operations(item) {
            for parameter in operation.parameters.iter_mut().flatten() {
                remove_null(parameter);
            }
            // Any endpoint can fail with an invalid query or name (400), a missing token (401), a forbidden request
            // (403) or a closed node (503).
            for status in ["400", "401", "403", "503"] {
                let problem = RefOr::Ref(Ref::from_response_name(name));
                let responses = &mut operation.responses.responses;
                responses.entry(status.to_owned()).or_insert(problem);
            }
        }
    }
    if let Some(components) = &mut document.components {
        components
            .schemas
            .values_mut()
            .for_each(remove_null_default);
    }
    document
}

/// Removes the default `null` of optional members. Many are never null, and for some, null differs from absent.
fn remove_null_default(schema: &mut RefOr<Schema>) {
    let default = match schema {
        RefOr::T(Schema::Object(object)) => {
            object.properties.values_mut().for_each(remove_null_default);
            &mut object.default
        }
        RefOr::T(Schema::Array(array)) => &mut array.default,
        RefOr::T(Schema::OneOf(choice)) => &mut choice.default,
        RefOr::Ref(_) | RefOr::T(_) => return,
    };
    default.take_if(|it| it.is_null());
}

/// Removes `null` from the type of an optional header, because a header can be omitted but is never null.
fn remove_null(parameter: &mut RefOr<Parameter>) {
    if let RefOr::T(parameter) = parameter
        && let Some(RefOr::T(Schema::Object(object))) = &mut parameter.schema
        && matches!(object.schema_type, SchemaType::Array(_))
    {
        object.schema_type = SchemaType::Type(Type::String);
    }
}

fn operations(item: &mut PathItem) -> impl Iterator<Item = &mut Operation> {
    [
        &mut item.get,
        &mut item.put,
        &mut item.post,
        &mut item.patch,
        &mut item.delete,
    ]
    .into_iter()
    .filter_map(Option::as_mut)
}
