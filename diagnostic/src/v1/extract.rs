//! Extractors that convert paths, queries, bodies and conditions to typed values, or reject them with a problem.

use axum::extract::path::ErrorKind;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::HeaderMap;
use axum::http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use base::quote::shorten;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Collected};
use networkdb::internal::NAME_BYTES_MAX;
use networkdb::{Key, NetworkId, TableName, VersionTag};
use percent_encoding::percent_decode_str;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::error::Category;
use serde_json::value::RawValue;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{AnyOfBuilder, ObjectBuilder, Schema, Type};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::objects;
use crate::http::upload::{BODY_BYTES_MAX, media_type};
use crate::http::{Problem, value};

/// Maximum length of the parser's error text, which can quote the body.
const REASON_BYTES_MAX: usize = 512;

/// Path parameters of a network.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct NetworkPath {
    /// Id of the network, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    pub network: NetworkId,
}

/// Path parameters of a table.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct TablePath {
    /// Id of the network, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    pub(crate) network: NetworkId,
    /// Name of the table, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    pub(crate) table: TableName,
}

/// Path parameters of an entry.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct EntryPath {
    /// Id of the network, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    pub(crate) network: NetworkId,
    /// Name of the table, percent-encoded, 1 to 255 bytes of UTF-8.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    pub(crate) table: TableName,
    /// Key of the entry, percent-encoded, 1 to 255 bytes of UTF-8. A `/` needs no encoding, unless the key has a
    /// part `.` or `..`. Encode the keys `.` and `..` as `%2E` and `%2E%2E`.
    #[param(value_type = String, min_length = 1, max_length = 255)]
    pub(crate) key: Key,
}

/// Extractor for path parameters.
#[derive(Debug)]
pub struct PathParams<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for PathParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let names = Path::<T>::from_request_parts(parts, state).await;
        names.map(|Path(names)| Self(names)).map_err(path_problem)
    }
}

/// Converts the rejection of a path to a problem.
///
/// A name that is too long gets status 404, not 400. Status 400 is meant for requests that violate the OpenAPI schema,
/// and this request may conform to the schema: the schema limits the number of characters, but names are limited in
/// bytes.
fn path_problem(rejection: PathRejection) -> Problem {
    if let PathRejection::FailedToDeserializePathParams(error) = &rejection
        && let ErrorKind::Message(message) | ErrorKind::DeserializeError { message, .. } =
            error.kind()
    {
        return Problem::name(message);
    }
    Problem::bad_request(rejection.body_text())
}

/// Extractor for query parameters; rejects unknown ones.
#[derive(Debug)]
pub struct QueryParams<T>(pub T);

/// Query of an endpoint without query parameters.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoQuery {}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        // `Query` would replace such bytes, and so name another key.
        let query = percent_decode_str(parts.uri.query().unwrap_or_default());
        let invalid = |_| Problem::bad_request("the query is not UTF-8");
        query.decode_utf8().map_err(invalid)?;
        let Query(params) = Query::<T>::try_from_uri(&parts.uri)
            .map_err(|error| Problem::bad_request(error.body_text()))?;
        Ok(Self(params))
    }
}

/// A boolean query parameter; its name alone means true.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(crate) enum Flag {
    #[default]
    #[serde(rename = "false")]
    Off,
    #[serde(rename = "")]
    Bare,
    #[serde(rename = "true")]
    On,
}

impl Flag {
    pub(crate) fn is_on(self) -> bool {
        !matches!(self, Self::Off)
    }
}

impl PartialSchema for Flag {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(Some(["false", "true", ""]))
            .into()
    }
}

impl ToSchema for Flag {}

/// Refuses a prefix that is longer than any key.
pub(crate) fn check_prefix(prefix: &str) -> Result<&str, Problem> {
    if prefix.chars().count() > NAME_BYTES_MAX {
        return Err(Problem::bad_request(format!(
            "prefix is longer than {NAME_BYTES_MAX} characters"
        )));
    }
    Ok(prefix)
}

/// Extractor for a JSON body.
#[derive(Debug)]
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let limit = request.extensions().get::<BodyLimit>().copied();
        json(request, limit.map_or(BODY_BYTES_MAX, |limit| limit.0))
            .await
            .map(Self)
    }
}

/// A reduced size limit for [`JsonBody`], in bytes. It bounds memory, because parsed JSON can take 30 times its size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyLimit(pub(crate) usize);

/// Parses the body of a request, unless it is too large.
pub(crate) async fn json<T: DeserializeOwned>(
    request: Request,
    bytes_max: usize,
) -> Result<T, Problem> {
    if media_type(request.headers()) != "application/json" {
        return Err(Problem::media_type("the body must be application/json"));
    }
    let body = body(request).await;
    if body.len() > bytes_max {
        return Err(Problem::too_large(format!(
            "the body is larger than {bytes_max} bytes"
        )));
    }
    parse(&body)
}

/// Returns the body of a request, which the server has received already.
pub(crate) async fn body(request: Request) -> Bytes {
    let body = request.into_body().collect().await;
    body.map(Collected::to_bytes).unwrap_or_default()
}

/// Parses JSON. Invalid JSON gets status 400, valid JSON that does not match the type 422.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    // Skip a byte order mark, because editors add one to files that clients then send (RFC 8259, section 8.1).
    let (text, has_errors) = encoding_rs::UTF_8.decode_with_bom_removal(body);
    if has_errors {
        return Err(Problem::bad_request("the body is not UTF-8"));
    }
    objects::from_slice(text.as_bytes()).map_err(|error| {
        let reason = shorten(&error.to_string(), REASON_BYTES_MAX).into_owned();
        match error.classify() {
            Category::Data => Problem::shape(reason),
            Category::Io | Category::Syntax | Category::Eof => Problem::bad_request(reason),
        }
    })
}

/// Bytes that JSON represents as base64.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Base64(pub Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // The search for escapes would take several times as long as the encoding.
        let mut text = Vec::new();
        value::push_quoted(&self.0, &mut text);
        let json: &RawValue = serde_json::from_slice(&text).expect("base64 in quotes is JSON");
        json.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = value::decode(text.as_bytes()).map_err(D::Error::custom)?;
        Ok(Self(bytes.into()))
    }
}

impl PartialSchema for Base64 {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some(
                "Base64 with padding. The limit is 64 KiB by default and never above 1 MiB.",
            ))
            .content_encoding("base64")
            .pattern(Some(
                "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
            ))
            .into()
    }
}

impl ToSchema for Base64 {}

/// Condition for writing an entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Condition {
    /// Unconditional.
    Always,
    /// `If-None-Match: *`: no entry is visible.
    Absent,
    /// `If-Match: *`: an entry is visible.
    Present,
    /// `If-Match`: the entry has one of these versions.
    Versions(Vec<VersionTag>),
}

impl Condition {
    /// Refuses a condition in a request about several entries.
    pub(crate) fn check_absent(&self) -> Result<(), Problem> {
        match self {
            Self::Always => Ok(()),
            Self::Absent | Self::Present | Self::Versions(_) => Err(Problem::bad_request(
                "If-Match and If-None-Match apply only to a single entry",
            )),
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Condition {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let matching = tags(&parts.headers, &IF_MATCH)?;
        let none = tags(&parts.headers, &IF_NONE_MATCH)?;
        match (matching, none) {
            (None, None) => Ok(Self::Always),
            (Some(Tags::Any), None) => Ok(Self::Present),
            (Some(Tags::Some(versions)), None) => Ok(Self::Versions(
                versions.into_iter().filter_map(Tag::strong).collect(),
            )),
            (None, Some(Tags::Any)) => Ok(Self::Absent),
            (None, Some(Tags::Some(_))) => Err(Problem::bad_request(
                "writes support only `*` in If-None-Match",
            )),
            (Some(_), Some(_)) => Err(Problem::bad_request(
                "If-Match and If-None-Match cannot be combined",
            )),
        }
    }
}

/// Schema of `*`.
struct Star;

impl PartialSchema for Star {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(Some(["*"]))
            .into()
    }
}

impl ToSchema for Star {}

/// Schema of `*` or a list of entity tags.
struct EntityTags;

impl PartialSchema for EntityTags {
    fn schema() -> RefOr<Schema> {
        let tags = ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some(r#"^(W/)?"[!#-~]{0,64}"(, ?(W/)?"[!#-~]{0,64}")*$"#));
        let either = AnyOfBuilder::new().item(Star::schema()).item(tags);
        RefOr::T(Schema::AnyOf(either.build()))
    }
}

impl ToSchema for EntityTags {}

/// Header with the versions that the client has cached.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "describes what tags reads")]
pub(crate) struct IfNoneMatch {
    /// Entity tags of cached versions. If the entry still has one of them, the status is 304.
    #[param(rename = "If-None-Match", inline, required = false)]
    if_none_match: EntityTags,
}

/// Header with the versions that a write may replace.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "describes what Condition reads")]
pub(crate) struct IfMatch {
    /// Versions in quotes, or `*` for any. If the entry has none of them, the status is 412.
    #[param(rename = "If-Match", value_type = String, required = false, pattern = r#"^(\*|(W/)?"[!#-~]{0,64}"(, ?(W/)?"[!#-~]{0,64}")*)$"#)]
    if_match: String,
}

/// Header that lets a write only create an entry.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "describes what Condition reads")]
pub(crate) struct IfAbsent {
    /// With `*`, the status is 412 if there is an entry. It cannot be combined with `If-Match`.
    #[param(rename = "If-None-Match", value_type = String, required = false, pattern = r"^\*$")]
    if_none_match: String,
}

/// An entity tag of a condition.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Tag {
    is_weak: bool,
    /// The version in the tag. `None` if this server did not create the tag. Such a tag matches no entry.
    version: Option<VersionTag>,
}

impl Tag {
    /// Returns the version for a strong comparison.
    fn strong(self) -> Option<VersionTag> {
        self.version.filter(|_| !self.is_weak)
    }
}

/// The entity tags of a condition.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Tags {
    Any,
    Some(Vec<Tag>),
}

impl Tags {
    /// Returns true if a tag matches the version in a weak comparison.
    pub(crate) fn contains(&self, version: VersionTag) -> bool {
        match self {
            Self::Any => true,
            Self::Some(tags) => tags.iter().any(|tag| tag.version == Some(version)),
        }
    }
}

/// Parses the entity tags of a header. Returns `None` if the header is missing.
pub(crate) fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    let malformed = || Problem::bad_request(format!("{name} must be `*` or a list of entity tags"));
    let mut tags = Vec::new();
    for line in headers.get_all(name) {
        let line = line.to_str().map_err(|_| malformed())?.trim();
        if line == "*" {
            return Ok(Some(Tags::Any));
        }
        let mut rest = line;
        loop {
            let strong = rest.strip_prefix("W/").unwrap_or(rest);
            let is_weak = strong.len() < rest.len();
            let quoted = strong.strip_prefix('"').and_then(|it| it.split_once('"'));
            let (opaque, after) = quoted.ok_or_else(malformed)?;
            let version = opaque.parse().ok();
            tags.push(Tag { is_weak, version });
            let after = after.trim_start();
            if after.is_empty() {
                break;
            }
            rest = after.strip_prefix(',').ok_or_else(malformed)?.trim_start();
        }
    }
    Ok((!tags.is_empty()).then_some(Tags::Some(tags)))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn integer_has_no_fraction() {
        let read =
            |text: &str| parse::<(u64, serde_json::Value, Option<u16>)>(text.as_bytes()).ok();
        let (first, value, last) = read("[60, [1.0, \"2.0\"],\r\n 100\n]").unwrap();
        assert_eq!((first, last), (60, Some(100)));
        assert_eq!(value.to_string(), r#"[1.0,"2.0"]"#);
        for number in [
            "60.0", "60.5", "60.50", "60.", "-1.0", "\"60.0\"", "1.0e-10",
        ] {
            assert_eq!(read(&format!("[{number}, 1, 1]")), None, "{number}");
        }
    }

    #[test]
    fn body_is_utf8_with_or_without_a_mark() {
        assert_eq!(parse::<Vec<u8>>(b"\xef\xbb\xbf[1]\r\n").unwrap(), [1]);
        for body in [&b"\"caf\xe9\""[..], b"\xff\xfe\"\0\"\0"] {
            assert_eq!(parse::<String>(body).unwrap_err().status(), 400);
        }
    }

    #[test]
    fn array_is_no_object_at_any_depth() {
        #[derive(Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        struct Tree {
            list: Vec<Self>,
            maybe: Option<Branch>,
            named: std::collections::BTreeMap<u8, Self>,
        }
        #[derive(Debug, Deserialize, Serialize)]
        struct Branch(Box<Tree>);

        let leaf = r#"{"list":[],"maybe":null,"named":{}}"#;
        for form in [
            "X",
            r#"{"list":[X],"maybe":null,"named":{}}"#,
            r#"{"list":[],"maybe":X,"named":{}}"#,
            r#"{"list":[],"maybe":null,"named":{"7":X}}"#,
        ] {
            let read = |inner| parse::<Tree>(form.replace('X', inner).as_bytes());
            let written = serde_json::to_string(&read(leaf).unwrap()).unwrap();
            assert_eq!(written, form.replace('X', leaf));
            for array in ["[]", "[[]]"] {
                assert_eq!(read(array).expect_err(form).status(), 422);
            }
        }
        assert_eq!(parse::<Tree>(b"{} {}").unwrap_err().status(), 400);
    }

    fn parsed(text: &str) -> Option<Tags> {
        let mut headers = HeaderMap::new();
        headers.insert(IF_MATCH, HeaderValue::from_str(text).unwrap());
        tags(&headers, &IF_MATCH).ok().flatten()
    }

    #[test]
    fn entity_tags_are_parsed_and_unknown_ones_match_nothing() {
        let version = VersionTag(7);
        assert_eq!(parsed("*"), Some(Tags::Any));
        let Some(Tags::Some(all)) = parsed(&format!("\"{version}\", W/\"{version}\",\"x,y\""))
        else {
            panic!("three tags");
        };
        let strong: Vec<_> = all.iter().filter_map(|tag| tag.strong()).collect();
        assert_eq!((all.len(), strong), (3, vec![version]));
        for text in ["", "x", "\"x", "\"a\",", "\"a\"\"b\"", "W/"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_json_and_wrong_type_have_different_statuses() {
        assert_eq!(parse::<u8>(b"\"x\"").unwrap_err().status(), 422);
        assert_eq!(parse::<Vec<u8>>(b"[").unwrap_err().status(), 400);
    }
}
