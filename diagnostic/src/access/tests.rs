use hyper::Request;

use super::*;

fn head(headers: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().uri("/createentry");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(()).unwrap().into_parts().0
}

/// A client on loopback.
fn local() -> Remote {
    from("127.0.0.1:4000", "127.0.0.1:2000")
}

fn from(addr: &str, local: &str) -> Remote {
    Remote::Tcp {
        addr: addr.parse().unwrap(),
        local: local.parse().unwrap(),
        inode: 0,
        is_tls: false,
        has_certificate: false,
    }
}

fn allowed(access: &Access, host: &str) -> bool {
    access
        .check(&head(&[("host", host)]), &local(), true)
        .is_ok()
}

#[test]
fn addresses_localhost_and_allowed_names_are_accepted_hosts() {
    let access = Access::local().allow_host("Node-1.example");
    for host in [
        "127.0.0.1",
        "127.0.0.1:2000",
        "192.0.2.7:1",
        "[::1]:2000",
        "[::1]",
        "localhost",
        "LOCALHOST:2000",
        "localhost.",
        "node-1.example:2000",
        "NODE-1.EXAMPLE",
    ] {
        assert!(allowed(&access, host), "{host}");
    }
    for host in [
        "evil.example",
        "localhost.evil.example",
        "127.0.0.1.evil.example:2000",
        "",
        ":2000",
        "node-1",
        "127.0.0.1@evil.example",
        "[::1].evil.example",
        "::1.evil",
    ] {
        assert!(!allowed(&access, host), "{host}");
        assert!(allowed(&Access::open(), host), "{host}");
    }
    assert!(
        access.check(&head(&[]), &local(), true).is_ok(),
        "browsers always send Host"
    );
}

#[test]
fn request_needs_a_token_in_the_authorization_header() {
    let tokens = Tokens::parse("# ours\n\n0123456789abcdef\nfedcba9876543210\n").unwrap();
    let access = Access::local().require(tokens);
    let status = |value: &str| {
        let head = head(&[("authorization", value)]);
        access
            .check(&head, &local(), true)
            .err()
            .map(|denied| denied.status)
    };
    for good in ["Bearer 0123456789abcdef", "bearer  fedcba9876543210"] {
        assert_eq!(status(good), None, "{good}");
    }
    for bad in [
        "",
        "Bearer",
        "Bearer ",
        "Bearer 0123456789abcde",
        "Basic 0123456789abcdef",
        "0123456789abcdef",
        "Bearer 0123456789abcdef0",
    ] {
        assert_eq!(status(bad), Some(StatusCode::UNAUTHORIZED), "{bad}");
    }
    assert!(access.check(&head(&[]), &local(), false).is_ok());
    assert_eq!(format!("{access:?}").matches("0123").count(), 0);
}

#[test]
fn invalid_token_file_is_reported_with_the_line() {
    let error = |text| Tokens::parse(text).unwrap_err();
    assert_eq!(error("# nothing\n\n"), TokenError::Empty);
    assert_eq!(error("\nshort\n"), TokenError::Short { line: 2 });
    assert_eq!(
        error("0123456789 abcdef"),
        TokenError::Character { line: 1 }
    );
    assert_eq!(
        error("0123456789abcdé\n"),
        TokenError::Character { line: 1 }
    );
}

#[test]
fn cross_site_change_is_refused() {
    let refused = |headers: &[(&str, &str)]| {
        let host = [("host", "127.0.0.1:2000")];
        Access::local()
            .check_change(&head(&[&host, headers].concat()), &local())
            .is_err()
    };
    assert!(!refused(&[]));
    assert!(!refused(&[("sec-fetch-site", "same-origin")]));
    assert!(!refused(&[("sec-fetch-site", "none")]));
    assert!(!refused(&[("origin", "http://127.0.0.1:2000")]));
    for site in ["cross-site", "same-site", "", "Same-Origin, cross-site"] {
        assert!(refused(&[("sec-fetch-site", site)]), "{site}");
    }
    for origin in [
        "null",
        "",
        "http://evil.example",
        "http://127.0.0.1:2001",
        "http://127.0.0.1",
        "http://evil.example/http://127.0.0.1:2000",
        "127.0.0.1:2000",
    ] {
        assert!(refused(&[("origin", origin)]), "{origin}");
    }
}

#[test]
fn read_only_server_refuses_changes() {
    let access = Access::local().read_only();
    assert!(access.check(&head(&[]), &local(), true).is_ok());
    let denied = access.check_change(&head(&[]), &local()).unwrap_err();
    assert_eq!(denied.status, StatusCode::FORBIDDEN);
    assert!(denied.reason.contains("read-only"));
}

#[test]
fn changes_from_other_addresses_need_a_header_that_pages_cannot_set() {
    let other = from("192.0.2.2:4000", "192.0.2.1:2000");
    let change = |access: &Access, headers| access.check_change(&head(headers), &other);
    let denied = change(&Access::local(), &[]).unwrap_err();
    assert_eq!(
        denied.advice,
        "\n  curl -H 'x-requested-with: curl' 'http://192.0.2.1:2000/createentry'"
    );
    let header = [("x-requested-with", "curl")];
    assert!(change(&Access::local(), &header).is_ok());
    assert!(change(&Access::open(), &[]).is_ok());
    let protected = Access::local().changes_by_root(None);
    assert!(change(&protected, &header).is_err());
    let tokens = Tokens::parse("0123456789abcdef").unwrap();
    assert!(change(&protected.require(tokens), &[]).is_ok());
}

#[test]
fn unix_socket_needs_no_token_but_the_other_rules_apply() {
    let unix = Remote::Unix { uid: 1000 };
    let tokens = Tokens::parse("0123456789abcdef").unwrap();
    let access = Access::local().require(tokens).changes_by_root(None);
    let head = head(&[("host", "any")]);
    assert!(access.check(&head, &unix, true).is_ok());
    assert!(access.check_change(&head, &unix).is_ok());
    let from_page = self::head(&[
        ("host", "localhost:8000"),
        ("origin", "http://evil.example"),
    ]);
    assert!(access.check_change(&from_page, &unix).is_err());
    assert!(access.read_only().check_change(&head, &unix).is_err());
}

#[test]
fn with_changes_by_socket_tcp_clients_need_a_token_or_a_certificate() {
    let access = Access::local().changes_by_socket(Some("/run/a.sock".into()));
    assert!(access.check(&head(&[]), &local(), true).is_ok());
    let with_header = head(&[("x-requested-with", "curl")]);
    for remote in [local(), from("192.0.2.2:4000", "192.0.2.1:2000")] {
        let denied = access.check_change(&with_header, &remote).unwrap_err();
        assert!(denied.reason.contains("--diagnostic-changes socket"));
        let advice = "\n  sudo curl --unix-socket /run/a.sock 'http://localhost/createentry'";
        assert_eq!(denied.advice, advice);
    }
    let unix = Remote::Unix { uid: 1000 };
    assert!(access.check_change(&head(&[]), &unix).is_ok());
    let mut certified = local();
    if let Remote::Tcp {
        has_certificate, ..
    } = &mut certified
    {
        *has_certificate = true;
    }
    assert!(access.check_change(&head(&[]), &certified).is_ok());
    let access = access.require(Tokens::parse("0123456789abcdef").unwrap());
    assert!(access.check(&head(&[]), &local(), true).is_err());
    assert!(access.check_change(&head(&[]), &local()).is_ok());
}

#[test]
fn read_token_changes_nothing() {
    let [full, reader] = ["full-0123456789ab", "read-0123456789ab"];
    let parse = |token| Tokens::parse(token).unwrap();
    let status = |access: &Access, token: &str| {
        let head = head(&[("authorization", &format!("Bearer {token}"))]);
        let certified = Remote::Tcp {
            addr: "192.0.2.7:4000".parse().unwrap(),
            local: "192.0.2.1:2000".parse().unwrap(),
            inode: 0,
            is_tls: true,
            has_certificate: true,
        };
        [local(), certified, Remote::Unix { uid: 0 }].map(|remote| {
            let read = access.check(&head, &remote, true);
            let changed = read.and_then(|()| access.check_change(&head, &remote));
            changed.map_or_else(|denied| denied.status.as_u16(), |()| 200)
        })
    };
    for base in [Access::local(), Access::open()] {
        let access = base.allow_reading(parse(reader));
        assert_eq!(status(&access, reader), [403, 403, 200]);
        assert_eq!(status(&access, full), [401, 401, 200]);
        let access = access.require(parse(full));
        assert_eq!(status(&access, reader), [403, 403, 200]);
        assert_eq!(status(&access, full), [200; 3]);
    }
}
