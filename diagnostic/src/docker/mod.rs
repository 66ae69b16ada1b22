//! Docker's diagnostic API: its paths, and the form of requests and responses.
//!
//! This API is the router's fallback. Its paths and statuses are not REST, so one handler has all its rules.

mod cluster;
mod entries;
pub(crate) mod failure;
mod json;
mod listing;
pub(crate) mod params;
pub(crate) mod reply;
pub(crate) mod routes;

use std::future::{Future, ready};
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{Html, IntoResponse as _, Response};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Collected};
use hyper::header::{CONTENT_TYPE, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use networkdb::NetworkId;
use networkdb::internal::Node;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, utf8_percent_encode};

use self::failure::Failure;
use self::params::Params;
use self::reply::{Format, Reply};
use self::routes::{Found, Route, Routes};
use crate::http::upload::media_type;
use crate::http::{Outcome, Problem, Refused, web};

/// Characters to escape in the path of a redirect. Escaping prevents redirects to other sites: for example, a browser
/// would read an unescaped `/\host` as the address of another host.
const PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'%')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'!')
    .remove(b'$')
    .remove(b'&')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')')
    .remove(b'*')
    .remove(b'+')
    .remove(b',')
    .remove(b';')
    .remove(b'=')
    .remove(b':')
    .remove(b'@');

/// Adds Docker's endpoints, and `/help`, which lists all paths.
pub(crate) fn add_endpoints(routes: &mut Routes, db: &Node) {
    let ready_reply = async |_, _| Ok(Reply::info("OK"));
    for route in [
        endpoint(db, "/ready", ready_reply),
        endpoint(db, "/join", cluster::join)
            .requires(cluster::MEMBERS)
            .changes(),
        endpoint(db, "/leave", cluster::leave).changes(),
        endpoint(db, "/joinnetwork", cluster::join_network)
            .requires(cluster::NETWORK)
            .changes(),
        endpoint(db, "/leavenetwork", cluster::leave_network)
            .requires(cluster::NETWORK)
            .changes(),
        endpoint(db, "/clusterpeers", cluster::cluster_peers),
        endpoint(db, "/networkpeers", cluster::network_peers).requires(cluster::PEERS),
        endpoint(db, "/createentry", entries::create)
            .requires(entries::WRITE)
            .changes(),
        endpoint(db, "/updateentry", entries::update)
            .requires(entries::WRITE)
            .changes(),
        endpoint(db, "/deleteentry", entries::delete)
            .requires(entries::KEY)
            .changes(),
        endpoint(db, "/getentry", entries::get).requires(entries::KEY),
        endpoint(db, "/gettable", entries::table).requires(entries::TABLE),
        endpoint(db, "/networkstats", network_stats).requires(cluster::PEERS),
    ] {
        routes.add(route);
    }
    let mut paths = routes.paths();
    paths.push("/help");
    paths.sort_unstable();
    paths.dedup();
    let paths = paths.join("\n") + "\n";
    routes.add(Route::new("/help", move |_| {
        ready(Ok(Reply::info(paths.clone())))
    }));
}

fn endpoint<F, A>(db: &Node, path: &str, handler: F) -> Route
where
    F: Fn(Node, Params) -> A + Send + Sync + 'static,
    A: Future<Output = Result<Reply, Failure>> + Send + 'static,
{
    let db = db.clone();
    Route::new(path, move |params| handler(db.clone(), params))
}

/// Handles `/networkstats`.
async fn network_stats(db: Node, params: Params) -> Result<Reply, Failure> {
    let network: NetworkId = params.name("nid")?;
    let Some(stats) = db.network_stats(&network).await else {
        return Ok(Reply::counts(-1, -1));
    };
    let shown = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    Ok(Reply::counts(shown(stats.entries), shown(stats.queue)))
}

/// Handles all paths that no other router has.
pub(crate) async fn answer(State(routes): State<Arc<Routes>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    if web::owns(path) {
        return Problem::unknown_path(format!("no endpoint at {path}")).into_response();
    }
    let form = match has_form(&head) {
        true => body
            .collect()
            .await
            .map(Collected::to_bytes)
            .unwrap_or_default(),
        false => Bytes::new(),
    };
    let query = head.uri.query().unwrap_or_default();
    let params = match Params::parse(&form, query.as_bytes()) {
        Ok(params) => routes.resolve(params),
        Err(error) => return Refused::bad_request(error).into_response(false),
    };
    let (name, format, reply) = match routes.find(path) {
        Ok(Found::Route(route)) => {
            let format = match route.is_text_only() {
                true => Format::default(),
                false => params.format(),
            };
            (route.name().to_owned(), format, route.call(params).await)
        }
        Ok(Found::Unknown(path)) => ("unknown".into(), params.format(), Reply::unknown(path)),
        Ok(Found::Redirect(path)) => return redirect(&path, &head),
        Err(error) => return Refused::bad_request(error).into_response(false),
    };
    let outcome = Outcome::new(name, reply.message());
    let (content_type, body) = reply.render(format);
    let mut response = ([(CONTENT_TYPE, content_type)], body).into_response();
    response.extensions_mut().insert(outcome);
    response
}

/// Returns true if the body is a form. Like Go's server, this accepts forms only in POST, PUT and PATCH.
fn has_form(head: &Parts) -> bool {
    [Method::POST, Method::PUT, Method::PATCH].contains(&head.method)
        && media_type(&head.headers) == "application/x-www-form-urlencoded"
}

/// Sends the client to the clean form of the path, with its query.
fn redirect(path: &str, head: &Parts) -> Response {
    let mut location = utf8_percent_encode(path, PATH).to_string();
    if let Some(query) = head.uri.query().filter(|query| !query.is_empty()) {
        location += &format!("?{}", utf8_percent_encode(query, CONTROLS));
    }
    // Like Go's server, send an HTML body only for GET and HEAD.
    let page = [Method::GET, Method::HEAD].contains(&head.method).then(|| {
        let link = location
            .replace('&', "&amp;")
            .replace('"', "&#34;")
            .replace('\'', "&#39;");
        Html(format!("<a href=\"{link}\">Temporary Redirect</a>.\n\n"))
    });
    let status = StatusCode::TEMPORARY_REDIRECT;
    let headers = [(LOCATION, location)];
    let mut response = match page {
        Some(page) => (status, headers, page).into_response(),
        None => (status, headers).into_response(),
    };
    response
        .extensions_mut()
        .insert(Outcome::new("redirect", "307"));
    response
}

#[cfg(test)]
mod tests {
    use networkdb::internal::NodeConfig;

    use super::*;

    #[tokio::test]
    async fn help_lists_docker_paths_and_itself() {
        let config = NodeConfig {
            bind: "127.0.0.1:0".parse().unwrap(),
            ..NodeConfig::default()
        };
        let db = Node::start(config).await.unwrap();
        let mut routes = Routes::default();
        add_endpoints(&mut routes, &db);
        let Ok(Found::Route(help)) = routes.find("/help") else {
            panic!("no help");
        };
        let (_, body) = help.call(Params::default()).await.render(Format::default());
        let text = body.collect().await.unwrap().to_bytes();
        assert_eq!(
            text,
            "OK\n/\n/clusterpeers\n/createentry\n/deleteentry\n/getentry\n/gettable\n/help\n/join\n/joinnetwork\n/leave\n\
             /leavenetwork\n/networkpeers\n/networkstats\n/ready\n/updateentry\n"
        );
        db.close().await;
    }
}
