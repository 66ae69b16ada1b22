//! Diagnostic HTTP server of a node. Its *plain paths*, those in the table below, are Docker's API, compatible byte for
//! byte.
//!
//! Docker's API returns status 200 for known and unknown paths; the first word of the body is the outcome. `json` in the
//! query selects JSON, `json=pretty` indented JSON; `unsafe` sends and shows values as raw bytes instead of base64.
//! Parameters come from the query and, in a POST, PUT or PATCH, from a form, which takes precedence.
//!
//! | path | parameters | answer |
//! |---|---|---|
//! | `/help` | | the registered paths |
//! | `/ready` | | `OK` |
//! | `/join` | `members` | joins the cluster through any of these `HOST[:PORT]` |
//! | `/leave` | \[`members`\] | removes this node from the cluster; the process keeps running |
//! | `/joinnetwork`, `/leavenetwork` | `nid` | attaches this node to a network, or detaches it |
//! | `/clusterpeers` | | the nodes of the cluster |
//! | `/networkpeers` | `nid` | the nodes attached to a network |
//! | `/createentry`, `/updateentry` | `nid tname key value` | writes an entry |
//! | `/deleteentry` | `nid tname key` | deletes an entry |
//! | `/getentry` | `nid tname key` | one entry as this node holds it |
//! | `/gettable` | `nid tname` | all visible entries of a table; streamed if larger than 1 MiB |
//! | `/networkstats` | `nid` | number of entries, deleted ones included, and of queued events |
//!
//! A successful write is *accepted by this node*: it is stored and readable here at once, and reaches the other nodes by
//! gossip shortly after. Reads return what this node holds and never query another node.
//!
//! `/v1/` is a REST API for the node, members, networks, tables, entries (pages, conditional writes, batches) and watches
//! (server-sent events). `/v1/openapi.json` describes it. `/metrics` serves Prometheus, `/ui` is a web page for operators.
//!
//! A program that embeds a node starts the server with [`serve`], or with [`Server`] for other addresses, tokens and TLS.
//!
//! Other layers add their own endpoints through [`Extras`]. Requests that exceed a limit get status 400, 408, 413, 414 or 431;
//! requests that [`Access`] rejects get 401 or 403. Every request is logged in one line, which never contains a value.
//!
//! [`Client`] sends requests to such servers; [`api`] has the types of `/v1/` for both directions.
//!
//! | module | has |
//! |---|---|
//! | `server` | the listeners and their connections, and the way of a request to its endpoint |
//! | `docker`, `v1`, `metrics`, `ui` | the endpoints: Docker's API, `/v1/`, `/metrics` and `/ui` |
//! | `client` | the client, and the proxy of `networkdb ui` |
//! | `access`, `audit` | who may send a request, and its line in the log |
//! | `http`, `transport` | what the modules above share: problems, escapes and bodies; TLS and Unix sockets |
//! | `flags`, `logfmt` | the command lines and the log of the programs that use the client |

mod access;
mod audit;
mod client;
mod docker;
pub mod flags;
mod http;
pub mod logfmt;
mod metrics;
mod server;
mod transport;
mod ui;
mod v1;

pub use access::{Access, TokenError, Tokens};
pub use client::{Answer, Call, Client, ClientError, ClientFileError, ServerAddr};
pub use client::{Event, Events};
pub use docker::failure::Failure;
pub use docker::params::Params;
pub use docker::reply::Reply;
pub use docker::routes::Route;
pub use http::endless::raise_open_files;
pub use http::percent::UNRESERVED;
pub use hyper::Method;
pub use metrics::{Families, Labels};
pub use server::connections::release_memory;
pub use server::extras::Extras;
pub use server::{BindError, Running, Server, serve};
pub use transport::restart;
pub use transport::tls::{ClientFiles, Tls, TlsError, TlsFiles};
pub use transport::unix::{UnixSocketError, default_socket};

/// Resources of `/v1/`, and building blocks for endpoints that other layers add with [`Extras`].
pub mod api {
    pub use crate::http::Problem;
    pub use crate::v1::{
        Base64, CheckedPeer, Consistency, Deleted, Digest, Entry, HeldVersion, Holders, Json,
        JsonBody, KeyDifference, Member, Members, Network, NetworkPath, Networks, NoQuery, Node,
        OutcomeName, Page, PathParams, Peer, Peers, QueryParams, Readiness, ReadyState, Seen,
        SeenBy, Span, StateName, Stats, Sync, Syncs, Table, Tables, Timeout, Ttl, attach,
        check_copied, no_query, parse_duration,
    };
    pub use utoipa_axum::router::OpenApiRouter;
}
