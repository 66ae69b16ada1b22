//! Paths outside Docker's API: `/v1/`, `/metrics` and `/ui`. Unlike Docker's API, they report errors by HTTP status
//! codes.

/// Returns true if a path is below `/v1`, `/metrics` or `/ui`.
pub(crate) fn owns(path: &str) -> bool {
    let first = path
        .strip_prefix('/')
        .and_then(|rest| rest.split('/').next());
    first.is_some_and(|name| ["v1", "metrics", "ui"].contains(&name))
}

/// Returns true for the static files of `/ui`, which a browser loads before it can send a token.
pub(crate) fn is_page(path: &str) -> bool {
    path == "/ui" || path.starts_with("/ui/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_segment_selects_the_router() {
        for own in ["/v1", "/v1/", "/v1/node", "/metrics", "/ui", "/ui/"] {
            assert!(owns(own), "{own}");
        }
        for other in ["/", "", "/ready", "/v10", "/V1", "//v1", "/x/v1"] {
            assert!(!owns(other), "{other}");
        }
    }
}
