//! Removes what users have written: the keys and values of their tables, labels, driver options and the paths of health
//! checks. Does no I/O.
//!
//! The names of hosts, networks, tables, services and containers stay, because the kernel's state has them too.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use diagnostic::api::Entry;
use overlay_sync::model::isolation::Access;
use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointRecord, PEER_TABLE, PeerRecord};
use serde_json::Value;

/// The text that replaces each part.
pub(super) const OMITTED: &str = "<omitted>";

/// The codes of the findings that quote a user's text. So does each code with the word `label`.
const QUOTING: [&str; 8] = [
    "allow-matches-nothing",
    "engine-option-unsupported",
    "network-changes-conflict",
    "owner-absent",
    "record-invalid",
    "service-changes-conflict",
    "swarm-api-without-address",
    "user-podman",
];

/// Selects what the archive has.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Detail {
    /// No values of any table, and no definitions or events.
    Redacted,
    /// The agent's own records.
    #[default]
    Own,
    /// Also what users have written.
    UserData,
}

/// Returns an entry as JSON. A key or a value that is left out is replaced by its length.
pub(super) fn entry(entry: &Entry, (network, table): (&str, &str), detail: Detail) -> Value {
    let mut json = serde_json::to_value(entry).unwrap_or_default();
    let own = own_record(table, &entry.value.0);
    let has_key = detail == Detail::UserData || own.is_some() || is_of_agents(network);
    let value = match detail {
        // The agents' own tables have keys and other secrets.
        _ if is_of_agents(network) => None,
        Detail::Redacted => None,
        Detail::Own => own,
        Detail::UserData => Some(entry.value.0.to_vec()),
    };
    if let Value::Object(fields) = &mut json {
        match value {
            Some(value) => drop(fields.insert("value".into(), STANDARD.encode(value).into())),
            None => {
                fields.remove("value");
                fields.insert("value_bytes".into(), entry.value.0.len().into());
            }
        }
        if !has_key {
            // The version is a hash that covers the value.
            fields.retain(|name, _| name != "key" && name != "version");
            fields.insert("key_bytes".into(), entry.key.as_str().len().into());
        }
    }
    json
}

/// Returns the record of an endpoint without its label `networkdb.allow`, or `None` for any other value.
fn own_record(table: &str, value: &[u8]) -> Option<Vec<u8>> {
    match table {
        ENDPOINT_TABLE => EndpointRecord::decode(value).ok().map(|_| value.to_vec()),
        PEER_TABLE => {
            let mut access = Access::of_record(value);
            let allow = access.iter_mut().flat_map(|it| &mut it.allow);
            allow.for_each(|it| OMITTED.clone_into(it));
            Some(PeerRecord::decode(value).ok()?.encode_with(access.as_ref()))
        }
        _ => None,
    }
}

/// Cleans a response of the agent or of Docker.
pub(super) fn clean_json(json: &mut Value) {
    let fields = match json {
        Value::Array(items) => return items.iter_mut().for_each(clean_json),
        Value::Object(fields) => fields,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return,
    };
    let code = fields.get("code").and_then(Value::as_str);
    let quotes = code.is_some_and(quotes_user);
    let is_change = fields.get("kind").is_some_and(|it| it == "network-changed");
    // Such an object is a key in which two nodes differ.
    let is_difference = fields.contains_key("table") && fields.contains_key("key");
    for (name, value) in fields {
        match (name.as_str(), &mut *value) {
            ("labels" | "Labels", Value::Object(all)) if !all.is_empty() => *value = OMITTED.into(),
            ("driver_options" | "Options", Value::Object(all)) => {
                all.retain(|name, _| name.starts_with("com.docker.network."));
            }
            ("text" | "summary" | "remedy" | "steps" | "subject", _) if quotes => {
                *value = OMITTED.into();
            }
            // The event about a changed network can name its labels.
            ("text", _) if is_change => *value = OMITTED.into(),
            ("key", _) if is_difference => *value = OMITTED.into(),
            ("here" | "there", Value::Object(held)) if is_difference => {
                held.remove("version");
            }
            _ => clean_json(value),
        }
    }
}

/// Returns true if the text or the remedy of a finding can contain what a user has written.
pub(super) fn quotes_user(code: &str) -> bool {
    code.contains("label") || QUOTING.contains(&code)
}

/// Cleans one line of any file, which may be a line of the agent's log in either format.
pub(super) fn clean_line(line: &str) -> String {
    let after = |starts: [&str; 2], from: usize| {
        let find = |it: &str| Some(from + line[from..].find(it)? + it.len());
        starts.into_iter().find_map(find)
    };
    let end = if line.ends_with('\n') { "\n" } else { "" };
    if let Some(at) = after(["not well: ", "ended: "], 0) {
        // The text of the finding may itself contain something that looks like the code.
        let mut codes = line.split("code").skip(1);
        let code = |it: &'_ str| {
            let rest = it.strip_prefix("=\"").or(it.strip_prefix("\":\""))?;
            Some(rest.split('"').next()?.to_owned()).filter(|it| quotes_user(it))
        };
        match codes.find_map(code) {
            Some(code) => return format!("{}{OMITTED} code={code:?}{end}", &line[..at]),
            // A long line is cut before its code.
            None if line.trim_end().ends_with("...") => {
                return format!("{}{OMITTED}{end}", &line[..at]);
            }
            None => {}
        }
    }
    let table = after([" table=", "\"table\":\""], 0);
    let key = table.and_then(|at| after([" key=", "\"key\":"], at));
    if let Some(at) = key.or_else(|| after([": the option ", "\"the option "], 0)) {
        return format!("{}{OMITTED}{end}", &line[..at]);
    }
    match after([" url=\"", "\"url\":\""], 0) {
        Some(at) => {
            let (url, rest) = line[at..].split_at(quoted_length(&line[at..]));
            format!("{}{}{rest}", &line[..at], clean_url(url))
        }
        None => without_check_paths(line),
    }
}

/// Returns the length of a text up to its closing quote, or up to the end of the line.
fn quoted_length(text: &str) -> usize {
    let mut is_escaped = false;
    let is_end = |it: char| {
        let is_end = it == '\n' || it == '"' && !is_escaped;
        is_escaped = it == '\\' && !is_escaped;
        is_end
    };
    text.find(is_end).unwrap_or(text.len())
}

/// Keeps of a URL the route, the network and the table.
fn clean_url(url: &str) -> String {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let mut parts = Vec::from_iter(path.split('/'));
    // The path is `/v1/networks/NETWORK/tables/TABLE/ROUTE/KEY`.
    if parts.get(4) == Some(&"tables") {
        let routes = ["batch", "digest", "entries", "watch"];
        let has_route = parts.get(6).is_some_and(|it| routes.contains(it));
        let kept = 6 + usize::from(has_route);
        if parts.len() > kept {
            parts.splice(kept.., [OMITTED]);
        }
    }
    let is_name = |it: &str| it.starts_with("nid=") || it.starts_with("tname=");
    let query = query.split('&').filter(|it| !it.is_empty());
    let query = Vec::from_iter(query.map(|it| if is_name(it) { it } else { OMITTED }));
    let mark = if query.is_empty() { "" } else { "?" };
    format!("{}{mark}{}", parts.join("/"), query.join("&"))
}

/// Removes the path of each health check, as in `http:80/PATH`.
fn without_check_paths(line: &str) -> String {
    let mut parts = line.split("http:");
    let mut clean = parts.next().unwrap_or_default().to_owned();
    let mut is_in_path = false;
    for part in parts {
        let check = part
            .split_once('/')
            .filter(|it| it.0.parse::<u16>().is_ok());
        let path = match check {
            // The path itself contains `http:`.
            _ if is_in_path => part,
            Some((port, path)) => {
                clean.extend(["http:", port, "/", OMITTED]);
                path
            }
            None => {
                clean.extend(["http:", part]);
                continue;
            }
        };
        let end = path.find([' ', '\n']).unwrap_or(path.len());
        let rest = &path[end.min(quoted_length(path))..];
        is_in_path = rest.is_empty();
        clean.push_str(rest);
    }
    clean
}

fn is_of_agents(network: &str) -> bool {
    networkdb::NetworkId::new(network).is_ok_and(|it| it.is_of_agents())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lines_of_the_log_lose_keys_and_labels() {
        for (line, expected) in [
            (
                r#"request url="/v1/networks/a/tables/t/entries/SECRET\"SECRET?lasting" outcome="200""#,
                r#"request url="/v1/networks/a/tables/t/entries/<omitted>?<omitted>" outcome="200""#,
            ),
            (
                r#"{"url":"/createentry?nid=a&tname=t&key=SECRET&value=<6 bytes>","outcome":"OK"}"#,
                r#"{"url":"/createentry?nid=a&tname=t&<omitted>&<omitted>","outcome":"OK"}"#,
            ),
            (
                "request url=\"/v1/networks/a/tables/t/SECRET...\n",
                "request url=\"/v1/networks/a/tables/t/<omitted>\n",
            ),
            (
                r#"entry set aside network=a table="t" key="SECRET""#,
                r#"entry set aside network=a table="t" key=<omitted>"#,
            ),
            (
                "WARN not well: \"SECRET\" kind=service code=\"labels-invalid\" remedy=\"SECRET\"\n",
                "WARN not well: <omitted> code=\"labels-invalid\"\n",
            ),
            (
                r#"{"message":"ended: SECRET","code":"owner-absent"}"#,
                r#"{"message":"ended: <omitted> code="owner-absent""#,
            ),
            (
                r#"fails its check http:80/a?b=http://SECRET: 500, "http:1/SECRET" http://host"#,
                r#"fails its check http:80/<omitted> 500, "http:1/<omitted>" http://host"#,
            ),
        ] {
            assert_eq!(clean_line(line), expected);
        }
        let other = "not well: host b is down kind=down code=\"host-down\"\n";
        assert_eq!(clean_line(other), other);
    }

    #[test]
    fn responses_lose_labels_options_and_keys() {
        let mut json = json!([
            {"name": "app", "labels": {"SECRET": "SECRET"}, "driver_options": {"SECRET": "SECRET"}},
            {"Labels": {"a": "SECRET"}, "Options": {"com.docker.network.driver.mtu": "1400"}},
            {"differences": [{"table": "t", "key": "SECRET", "here": {"version": "SECRET"}}]},
            {"code": "labels-invalid", "text": "SECRET"},
            {"code": "host-down", "text": "host b is down"},
            {"kind": "network-changed", "text": "changed network app: label SECRET"},
        ]);
        clean_json(&mut json);
        let text = json.to_string();
        assert!(!text.contains("SECRET"), "{text}");
        for kept in ["app", "1400", "labels-invalid", "host b is down"] {
            assert!(text.contains(kept), "{kept} is not in {text}");
        }
    }
}
