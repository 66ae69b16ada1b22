//! Finds a join token or an invitation that a request gives by mistake as a name or an address.

use base::secret::has_secret;
use hyper::Uri;

use crate::http::percent::{decode_part, decode_path};

/// Returns true if a request contains a secret. Keys and values of entries are not checked, because they are user data.
pub(crate) fn is_in_request(uri: &Uri, body: &[u8]) -> bool {
    let has = |bytes: &[u8]| has_secret(&String::from_utf8_lossy(bytes));
    let in_parameters = |text: &[u8]| {
        let mut pairs = text.split(|it| *it == b'&').filter_map(decode_part);
        pairs.any(|(name, value)| {
            !matches!(&name[..], b"key" | b"value") && (has(&name) || has(&value))
        })
    };
    let path = uri.path();
    let query = uri.query().unwrap_or_default().as_bytes();
    let in_path = |path: &str| decode_path(path).is_some_and(|it| has(&it));
    match path.strip_prefix("/v1/networks/") {
        // Check the path only up to the table name. The rest of the request has keys and values, which are user data.
        Some(rest) if rest.split('/').nth(1) == Some("tables") => {
            rest.split('/').take(3).any(in_path)
        }
        _ if path.starts_with("/v1/") => in_path(path) || in_parameters(query) || has(body),
        _ => in_path(path) || in_parameters(query) || in_parameters(body),
    }
}
