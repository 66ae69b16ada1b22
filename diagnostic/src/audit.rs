//! Request log: records the client, endpoint, URL and outcome of each request, but never the value of an entry.
//!
//! Changes and refusals have the level `info`, and reads `debug`.

use axum::response::Response;
use hyper::{Method, Uri};
use tracing::field::display;
use tracing::{Level, Value, enabled, event};

use crate::access::Remote;
use crate::http::Outcome;
use crate::http::percent::decode_part;

/// Longest URL in the log: twice the length of four fully escaped names of maximum length.
const URL_BYTES_MAX: usize = 8_192;

/// Logs one request. `is_read` is false if it was refused.
pub(crate) fn log(remote: &Remote, method: &Method, uri: &Uri, response: &Response, is_read: bool) {
    if is_read && !enabled!(Level::DEBUG) {
        return;
    }
    let known = response.extensions().get::<Outcome>();
    let method = known.map_or(method.as_str(), |known| &*known.endpoint);
    let status = response.status();
    let outcome = known.map_or(status.as_str(), |known| &*known.outcome);
    let url = redacted(uri.path(), uri.query());
    let (remote, uid): (&dyn Value, _) = match remote {
        Remote::Tcp { addr, .. } => (&display(addr), None),
        Remote::Unix { uid } => (&"unix", Some(*uid)),
    };
    let component = "diagnostic";
    match is_read {
        true => event!(
            Level::DEBUG,
            component,
            remote,
            uid,
            method,
            url,
            outcome,
            "request"
        ),
        false => event!(
            Level::INFO,
            component,
            remote,
            uid,
            method,
            url,
            outcome,
            "request"
        ),
    }
}

/// Returns a URL in which each `value`, and each part that cannot be decoded, is replaced by its length.
fn redacted(path: &str, query: Option<&str>) -> String {
    let mut url = path.to_owned();
    let parts = query.into_iter().flat_map(|query| query.split('&'));
    for (index, part) in parts.enumerate() {
        url.push(if index == 0 { '?' } else { '&' });
        if url.len() > URL_BYTES_MAX {
            break;
        }
        match decode_part(part.as_bytes()) {
            Some((name, value)) if name == b"value" => {
                url.push_str(&format!("value=<{} bytes>", value.len()));
            }
            None if !part.is_empty() => {
                url.push_str(&format!("<{} undecodable bytes>", part.len()));
            }
            Some(_) | None => url.push_str(part),
        }
    }
    if url.len() > URL_BYTES_MAX {
        url.truncate(url.floor_char_boundary(URL_BYTES_MAX));
        url.push_str("...");
    }
    url
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn value_is_replaced_by_its_length_in_every_notation() {
        for (query, shown) in [
            (
                "nid=a&value=secret&key=b%20c",
                "nid=a&value=<6 bytes>&key=b%20c",
            ),
            ("v%61lue=s%65cret", "value=<6 bytes>"),
            ("value=secret%zz&nid=a", "<15 undecodable bytes>&nid=a"),
            ("nid=a;value=secret", "<18 undecodable bytes>"),
            ("value&&unsafe", "value=<0 bytes>&&unsafe"),
            (
                "values=1&value=&avalue=2",
                "values=1&value=<0 bytes>&avalue=2",
            ),
            ("value=a=b&value=c&", "value=<3 bytes>&value=<1 bytes>&"),
            ("value=é", "value=<2 bytes>"),
        ] {
            assert_eq!(redacted("/x", Some(query)), format!("/x?{shown}"));
        }
        assert_eq!(redacted("/ready", None), "/ready");
    }

    #[test]
    fn long_url_is_truncated() {
        let query = format!("a={}&value=1", "é".repeat(URL_BYTES_MAX));
        let url = redacted("/", Some(&query));
        assert!(url.len() <= URL_BYTES_MAX + 3);
        assert!(url.ends_with("é..."));
    }

    proptest! {
        #[test]
        fn value_is_never_logged(before in "[a-z=&;%+]{0,8}", after in "[a-z=&;%+]{0,8}") {
            let query = format!("{before}&value=SECRET{after}&{after}");
            prop_assert!(!redacted("/", Some(&query)).contains("SECRET"));
        }
    }
}
