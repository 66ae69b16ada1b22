//! Error responses: problem documents (RFC 9457), in the same format for every error.

use std::borrow::Cow;
use std::fmt;

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base::quote::shorten;
use bytes::Bytes;
use networkdb::internal::Version;
use networkdb::internal::engine::Lookup;
use networkdb::internal::node::JoinError;
use networkdb::{Closed, NetworkError, NetworkId, NotReady, WriteError};
use serde::{Deserialize, Serialize};
use utoipa::{ToResponse, ToSchema};

use crate::access::Needs;

/// Media type of a problem document.
const PROBLEM: &str = "application/problem+json";

/// Seconds after which a client may retry a request that exceeded a limit on concurrency.
const RETRY_SECONDS: &str = "5";

/// Limit on an explanation, which can quote the request.
const DETAIL_BYTES_MAX: usize = 4_096;

/// An error, as defined by RFC 9457.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema, ToResponse)]
#[response(
    description = "An error; `type` identifies it.",
    content_type = "application/problem+json"
)]
pub struct Problem {
    /// Identifies the kind of problem for programs: a URN, or `about:blank` if the status is sufficient.
    #[serde(default, rename = "type")]
    #[schema(required = true)]
    kind: Cow<'static, str>,
    /// Short description of the kind of problem.
    #[serde(default)]
    #[schema(required = true)]
    title: Cow<'static, str>,
    /// HTTP status of the response, or of one write of a batch.
    #[serde(default)]
    #[schema(minimum = 400, maximum = 599, required = true)]
    status: u16,
    /// Explanation of this occurrence of the problem.
    detail: String,
    /// For a failed join: the reason for each member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    failures: Vec<FailedMember>,
    /// The change that the request has made despite the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    made: Option<Box<Made>>,
    /// True if the request has changed nothing, and can succeed if it is repeated at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    retry: bool,
    /// The credential that access control would accept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false, inline)]
    needs: Option<Needs>,
}

/// A change that was made, although its request has failed.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default)]
pub(crate) struct Made {
    /// The new version of the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub(crate) version: Option<String>,
    /// Number of entries that a delete by prefix has deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub(crate) deleted: Option<usize>,
    /// Number of other nodes that have confirmed the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub(crate) seen_by: Option<usize>,
    /// Ids of the nodes that are attached and up, and have not confirmed the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub(crate) missing: Option<Vec<String>>,
}

/// A member that could not be joined.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
struct FailedMember {
    /// The member as given in the request.
    member: String,
    /// The reason why the member could not be joined.
    reason: String,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $vis:vis $name:ident, $status:ident, $urn:literal, $title:literal;)*) => {
        $($(#[$doc])*
        #[must_use]
        $vis fn $name(detail: impl ToString) -> Self {
            Self {
                kind: concat!("urn:networkdb:problem:", $urn).into(),
                title: $title.into(),
                status: StatusCode::$status.as_u16(),
                detail: shorten(&detail.to_string(), DETAIL_BYTES_MAX).into_owned(),
                failures: Vec::new(),
                made: None,
                retry: false,
                needs: None,
            }
        })*
    };
}

impl Problem {
    kinds! {
        /// The request cannot be understood.
        pub bad_request, BAD_REQUEST, "bad-request", "The request cannot be understood";
        /// No endpoint has the path.
        pub(crate) unknown_path, NOT_FOUND, "unknown-path", "There is no such endpoint";
        /// A name in the request is empty or too long.
        pub name, NOT_FOUND, "name", "Invalid name";
        /// This node is not attached to the network.
        pub(crate) not_attached, NOT_FOUND, "not-attached", "This node is not attached to the network";
        /// No visible entry has the key.
        pub unknown_entry, NOT_FOUND, "unknown-entry", "There is no such entry";
        /// The entry was deleted.
        pub(crate) deleted_entry, NOT_FOUND, "deleted-entry", "The entry was deleted";
        /// The owner of the entry failed.
        pub(crate) hidden_entry, NOT_FOUND, "hidden-entry", "The owner of the entry has failed";
        /// No network or service of the cluster has the id or the name.
        pub undefined, NOT_FOUND, "undefined", "There is no such definition";
        /// No container of this host has an endpoint with the name.
        pub unknown_endpoint, NOT_FOUND, "unknown-endpoint", "There is no such endpoint on this host";
        /// No node with the id is known.
        pub unknown_member, NOT_FOUND, "unknown-member", "There is no such node";
        /// The endpoint does not support the method.
        pub(crate) method, METHOD_NOT_ALLOWED, "method-not-allowed", "The endpoint does not support the method";
        /// The body did not arrive.
        pub(crate) timeout, REQUEST_TIMEOUT, "timeout", "The body did not arrive in time";
        /// A visible entry has the key.
        pub(crate) exists, CONFLICT, "exists", "The entry exists";
        /// A configured limit is reached.
        pub(crate) limit, CONFLICT, "limit", "A configured limit is reached";
        /// Only the agents may change the table.
        pub(crate) read_only, CONFLICT, "read-only", "The table belongs to the agents";
        /// This node has the only copy of lasting entries.
        pub last_copy, CONFLICT, "last-copy", "Lasting entries would be lost";
        /// A service would lose its last ready container.
        pub last_ready, CONFLICT, "last-ready", "A service would lose its last ready container";
        /// Containers use the networks of this host.
        pub in_use, CONFLICT, "in-use", "Containers use the networks of this host";
        /// Another network or service of the cluster already uses the name, the VNI or the address.
        pub defined, CONFLICT, "defined", "Another definition is in the way";
        /// Hosts or services use the network.
        pub network_in_use, CONFLICT, "network-in-use", "Hosts or services use the network";
        /// Some hosts run an older version that cannot honour the request.
        pub upgrade_needed, CONFLICT, "upgrade-needed", "Hosts need an upgrade first";
        /// The node to remove, or its host, is up.
        pub member_up, CONFLICT, "member-up", "The node is not dead";
        /// An id or an address belongs to another endpoint.
        pub address_taken, CONFLICT, "address-taken", "Another endpoint has the id or the address";
        /// No endpoint of the network can have the address.
        pub unusable_address, UNPROCESSABLE_ENTITY, "unusable-address", "No endpoint of the network can have the address";
        /// The network namespace of a container cannot be opened.
        pub namespace, UNPROCESSABLE_ENTITY, "namespace", "The network namespace cannot be opened";
        /// The condition of the request does not hold.
        pub(crate) precondition, PRECONDITION_FAILED, "precondition-failed", "The condition does not hold";
        /// The body or the value is too large.
        pub(crate) too_large, PAYLOAD_TOO_LARGE, "too-large", "The body is too large";
        /// The media type of the body is not supported.
        pub(crate) media_type, UNSUPPORTED_MEDIA_TYPE, "media-type", "The media type is not supported";
        /// The body is valid JSON but does not match the schema.
        pub shape, UNPROCESSABLE_ENTITY, "shape", "The body does not match the schema";
        /// A limit on concurrent requests is reached.
        pub(crate) busy, SERVICE_UNAVAILABLE, "busy", "Too many concurrent requests of this kind";
        /// None of the given members responded. This is a client error, because the client chose the members.
        pub(crate) join_failed, CONFLICT, "join-failed", "None of the members responded";
        /// The network has no data path on this node.
        pub no_data_path, CONFLICT, "no-data-path", "The network has no data path on this node";
        /// The node would forget the address when it restarts.
        pub no_state_dir, CONFLICT, "no-state-dir", "This node has no state directory";
        /// A host cannot issue or revoke an invitation.
        pub invitation, CONFLICT, "invitation", "The issuer has not confirmed the request";
        /// The kernel rejected an operation.
        pub kernel, INTERNAL_SERVER_ERROR, "kernel", "The kernel rejected the operation";
        /// The tables have reached their memory limit.
        pub(crate) memory, INSUFFICIENT_STORAGE, "memory", "The tables have reached their memory limit";
        /// The change was made, but the disk has refused it.
        pub not_stored, INSUFFICIENT_STORAGE, "not-stored", "The change is made, but not on the disk";
        /// The change was made, but too few other nodes have confirmed it.
        pub(crate) not_seen, GATEWAY_TIMEOUT, "not-seen", "The change is made, but not confirmed by the other nodes";
        /// Some nodes that have to accept a definition have not replied.
        pub no_consent, SERVICE_UNAVAILABLE, "no-consent", "Not all nodes have replied";
        /// The node has just started and does not know the state of the others yet.
        pub starting, SERVICE_UNAVAILABLE, "starting", "The node has just started";
        /// The node may lack entries.
        pub(crate) not_ready, SERVICE_UNAVAILABLE, "not-ready", "This node does not have the tables yet";
        /// The node is closed.
        pub closed, SERVICE_UNAVAILABLE, "closed", "The node is closed";
    }

    /// Creates the problem of a request that was rejected before it reached an endpoint.
    #[must_use]
    pub(crate) fn refused(status: StatusCode, detail: String, needs: Option<Needs>) -> Self {
        match status {
            StatusCode::BAD_REQUEST => return Self::bad_request(detail),
            StatusCode::REQUEST_TIMEOUT => return Self::timeout(detail),
            StatusCode::PAYLOAD_TOO_LARGE => return Self::too_large(detail),
            _ => {}
        }
        Self {
            kind: "about:blank".into(),
            title: status.canonical_reason().unwrap_or_default().into(),
            status: status.as_u16(),
            detail,
            failures: Vec::new(),
            made: None,
            retry: false,
            needs,
        }
    }

    /// Adds what the request has changed.
    pub(crate) fn with_made(mut self, describe: impl FnOnce(&mut Made)) -> Self {
        describe(self.made.get_or_insert_default());
        self
    }

    /// Returns the number of entries that a failed delete by prefix has deleted.
    #[must_use]
    pub fn deleted(&self) -> usize {
        let made = self.made.as_ref();
        made.and_then(|it| it.deleted).unwrap_or_default()
    }

    /// Creates the problem of a network that this node is not attached to.
    #[must_use]
    pub fn network_not_attached(network: &NetworkId) -> Self {
        Self::not_attached(format!(
            "this node is not attached to network {network}; PUT /v1/networks/{{network}} attaches it"
        ))
    }

    /// Returns the value and the version of a visible entry. If no entry is visible, returns the problem that says why.
    pub(crate) fn read(found: Lookup) -> Result<(Bytes, Version), Self> {
        Err(match found {
            Lookup::Visible { value, version } => return Ok((value, version)),
            Lookup::Absent => Self::unknown_entry("no such entry"),
            Lookup::Deleted => Self::deleted_entry("the entry was deleted"),
            Lookup::Hidden => Self::hidden_entry(
                "the entry is owned by a failed node and hidden until it returns",
            ),
        })
    }

    /// Converts a write error into "precondition failed" if the error means that the request's condition does not hold.
    pub(crate) fn conditional(self) -> Self {
        let is_excluded = self.kind.ends_with(":exists") || self.kind.ends_with(":unknown-entry");
        if is_excluded {
            return Self::precondition(self.detail);
        }
        self
    }

    /// Parses an error response, which may come from another program.
    pub(crate) fn parse(status: u16, body: &[u8]) -> Self {
        let parsed = serde_json::from_slice(body).unwrap_or_else(|_| {
            let text = String::from_utf8_lossy(body);
            Self::bad_request(format!("status {status}: {}", text.trim()))
        });
        Self { status, ..parsed }
    }

    /// Marks a request that has changed nothing, and can succeed if it is repeated at once.
    #[must_use]
    pub fn with_retry(self) -> Self {
        Self {
            retry: true,
            ..self
        }
    }

    /// Returns true if the same request can succeed soon.
    #[must_use]
    pub fn is_passing(&self) -> bool {
        self.retry || self.is_starting()
    }

    /// Returns true if the node has just started, so the same request will work soon.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.kind.ends_with(":starting")
    }

    /// Returns the last part of the problem's type, such as `not-attached`. The result is empty if only the status is
    /// known.
    #[must_use]
    pub fn code(&self) -> &str {
        let code = self.kind.strip_prefix("urn:networkdb:problem:");
        code.unwrap_or_default()
    }

    /// Returns the status.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

impl From<WriteError> for Problem {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Exists { .. } => Self::exists(error),
            WriteError::Missing { .. } => Self::unknown_entry(error),
            WriteError::Changed { .. } => Self::precondition(error),
            WriteError::NotAttached { network } => Self::network_not_attached(&network),
            WriteError::ValueTooLarge { .. } => Self::too_large(error),
            WriteError::Full { .. } => Self::limit(error),
            WriteError::OutOfMemory { .. } => Self::memory(error),
            WriteError::NotStored { reason } => Self::not_stored(format!(
                "the change is made, but it is not on the disk of this node, which keeps trying: {reason}"
            )),
            WriteError::Name(_) => Self::name(error),
            WriteError::NotReady(reason) => reason.into(),
            WriteError::Detaching { .. } | WriteError::Encode { .. } | WriteError::Closed | _ => {
                Self::closed(error)
            }
        }
    }
}

impl From<NotReady> for Problem {
    fn from(reason: NotReady) -> Self {
        Self::not_ready(match &reason {
            NotReady::HolderDown { node, .. } => {
                let node = base::quote::shell_word(node.as_str());
                format!("{reason} with: networkdb node rm {node}")
            }
            _ if reason.is_searching() => format!(
                "{reason}; if it is the first node of a new cluster, start it with --new-cluster"
            ),
            NotReady::NoAddress | NotReady::NoAnswer | NotReady::Fetching { .. } | _ => {
                reason.to_string()
            }
        })
    }
}

impl From<NetworkError> for Problem {
    fn from(error: NetworkError) -> Self {
        match error {
            NetworkError::AlreadyAttached { .. } => Self::exists(error),
            NetworkError::Unknown { .. } => Self::not_attached(error),
            NetworkError::Full { .. } => Self::limit(error),
            NetworkError::LastCopy { .. } => Self::last_copy(error),
            NetworkError::Incomplete { .. } | NetworkError::Name(_) | NetworkError::Closed | _ => {
                Self::closed(error)
            }
        }
    }
}

impl From<Closed> for Problem {
    fn from(error: Closed) -> Self {
        Self::closed(error)
    }
}

impl From<JoinError> for Problem {
    fn from(error: JoinError) -> Self {
        let problem = Self::join_failed(&error);
        let failures = error.failures.into_iter();
        let failed = |failure: networkdb::internal::node::JoinFailure| FailedMember {
            member: failure.member,
            reason: failure.reason,
        };
        Self {
            failures: failures.map(failed).collect(),
            ..problem
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The detail of such a refusal is written for users of curl.
        f.write_str(match self.needs {
            None => &self.detail,
            Some(Needs::Token) => "a token is required; give --token-file, or on its host run the command with sudo",
            Some(Needs::Root) => "only root may change data; run the command with sudo",
            Some(Needs::Socket) => "TCP clients may only read (--diagnostic-changes socket); give --token-file, or on its host use its Unix socket, with sudo and without --agent",
        })
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = self.status();
        let mut response = axum::Json(self).into_response();
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM));
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, HeaderValue::from_static(RETRY_SECONDS));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_excluded_by_a_condition_become_a_failed_precondition() {
        for problem in [Problem::exists("e"), Problem::unknown_entry("e")] {
            let problem = problem.conditional();
            assert_eq!(problem.status(), StatusCode::PRECONDITION_FAILED);
            assert_eq!(problem.detail, "e");
        }
        for (problem, status) in [
            (Problem::not_attached("n"), StatusCode::NOT_FOUND),
            (Problem::limit("l"), StatusCode::CONFLICT),
        ] {
            assert_eq!(problem.conditional().status(), status);
        }
    }
}
