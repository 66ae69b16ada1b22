//! Builds the remedy commands that change or read the tables. A remedy uses `curl` only if `networkdb` has no command
//! for it.

use base::quote::shell_word;
use diagnostic::UNRESERVED;
use percent_encoding::utf8_percent_encode;

/// Returns the command that deletes an entry.
pub(super) fn delete_entry(network: &str, table: &str, key: &str) -> String {
    let words = [network, table, key].map(shell_word);
    format!("networkdb table rm --force -- {}", words.join(" "))
}

/// Returns the command that deletes a resource of `/v1/`.
pub(super) fn delete(path: &[&str]) -> String {
    request(&format!("-X DELETE {}", url(path)))
}

/// Returns the command that reads a resource of `/v1/`.
pub(super) fn get(path: &[&str]) -> String {
    request(&url(path))
}

/// Returns the command that sends a request to this agent.
pub(super) fn request(request: &str) -> String {
    format!("curl --unix-socket /run/networkdb/networkdb.sock {request}")
}

/// Returns a URL that is safe in a shell, whatever the names in `path` are.
fn url(path: &[&str]) -> String {
    let path = path.iter();
    let path = path.map(|part| utf8_percent_encode(part, UNRESERVED).to_string());
    format!("http://localhost/v1/{}", path.collect::<Vec<_>>().join("/"))
}
