//! Checks of whether a container is ready for requests.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Limit on the length of a path.
const PATH_MAX: usize = 1_024;

/// A health check, written as `tcp:PORT` or `http:PORT[/PATH]`. The container's own host runs the check.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Check {
    pub(crate) port: u16,
    /// Target of a `GET` request, `None` if a connection is enough.
    pub(crate) path: Option<String>,
}

/// A text is not a valid check.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0:?} is not a valid check; write tcp:PORT or http:PORT/PATH, as in http:80/health")]
pub struct CheckError(String);

impl Check {
    fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(':').unwrap_or(("tcp", text));
        // The forms of a URL are accepted too, such as `http://localhost:80/health`.
        let hosts = ["//:", "//localhost:", "//127.0.0.1:", "//"].into_iter();
        let is_url = rest.starts_with("//");
        let rest = hosts.fold(rest, |rest, host| rest.strip_prefix(host).unwrap_or(rest));
        let (port, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_usual = is_url
            && kind.eq_ignore_ascii_case("http")
            && ["localhost", "127.0.0.1"].contains(&port);
        let port = if is_usual { "80" } else { port };
        let port = port.parse().ok().filter(|port| *port != 0)?;
        let is_valid = path.len() <= PATH_MAX && hyper::Uri::try_from(path).is_ok();
        let path = match (kind.to_ascii_lowercase().as_str(), path) {
            ("tcp", "") => None,
            ("http", "") => Some("/"),
            ("http", path) if is_valid && path.is_ascii() => Some(path),
            _ => return None,
        };
        let path = path.map(str::to_owned);
        Some(Self { port, path })
    }
}

impl FromStr for Check {
    type Err = CheckError;

    fn from_str(text: &str) -> Result<Self, CheckError> {
        Self::parse(text.trim()).ok_or_else(|| CheckError(super::excerpt(text)))
    }
}

crate::model::text_form::string_conversions!(Check, CheckError);

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.path {
            None => write!(f, "tcp:{}", self.port),
            Some(path) => write!(f, "http:{}{path}", self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_spellings_are_accepted() {
        for (text, expected) in [
            ("tcp:80", "tcp:80"),
            (" 80 ", "tcp:80"),
            ("TCP://:80", "tcp:80"),
            ("http:80", "http:80/"),
            ("http://localhost:8080/up?a=b:c", "http:8080/up?a=b:c"),
        ] {
            assert_eq!(text.parse::<Check>().unwrap().to_string(), expected);
        }
        for text in [
            "",
            "tcp:0",
            "tcp:80/x",
            "udp:53",
            "https:443",
            "http:/x",
            "http://db:80/",
            "http:80/a b",
            "http:80/a\r\nHost: b",
        ] {
            assert!(text.parse::<Check>().is_err(), "{text}");
        }
    }
}
