//! Shows keys and values: as one line that is safe for a terminal, and as JSON. Decodes the records of Docker's tables.

use std::fmt::Write as _;
use std::io::{self, BufWriter, Write};

use base::quote::{is_plain, is_plain_text};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_sync::model::record::{
    ENDPOINT_TABLE, EndpointRecord, PEER_TABLE, PeerRecord, PortConfig,
};
use serde::Serialize;
use serde_json::{Value, json};

/// A value in JSON.
#[derive(Debug, Serialize)]
pub(super) struct JsonValue<'a> {
    /// The value as text; `None` unless the bytes are UTF-8.
    value: Option<&'a str>,
    base64: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Value>,
    /// The reason why a value in one of Docker's tables cannot be decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    invalid: Option<String>,
}

/// Prints rows in columns, page by page. The columns are wide enough for all rows so far.
#[derive(Debug)]
pub(super) struct Columns<const N: usize> {
    /// The header; `None` after it has been printed.
    head: Option<[String; N]>,
    widths: [usize; N],
    /// True to print only the first column, without the header.
    is_quiet: bool,
}

/// The fields of a record, in the order in which they are shown.
type Fields = Vec<(&'static str, Value)>;

impl<'a> JsonValue<'a> {
    pub(super) fn new(table: &str, bytes: &'a [u8]) -> Self {
        let decoded = decode(table, bytes).transpose();
        let fields = decoded.clone().ok().flatten();
        Self {
            value: str::from_utf8(bytes).ok(),
            base64: STANDARD.encode(bytes),
            record: fields.map(Value::from_iter),
            invalid: decoded.err(),
        }
    }
}

impl<const N: usize> Columns<N> {
    pub(super) fn new(head: [&str; N], is_quiet: bool) -> Self {
        Self {
            head: (!is_quiet).then(|| head.map(str::to_owned)),
            widths: [0; N],
            is_quiet,
        }
    }

    pub(super) fn print(&mut self, rows: impl Iterator<Item = [String; N]>) -> io::Result<()> {
        let rows: Vec<[String; N]> = self.head.take().into_iter().chain(rows).collect();
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let last = if self.is_quiet { 0 } else { N - 1 };
        let mut out = BufWriter::new(io::stdout());
        for row in &rows {
            for (cell, width) in row[..last].iter().zip(self.widths) {
                write!(out, "{cell:width$}  ")?;
            }
            writeln!(out, "{}", row[last])?;
        }
        out.flush()
    }
}

/// Writes JSON on one line.
pub(super) fn write_json(mut out: impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut out, value)?;
    writeln!(out)
}

/// Returns printable text as it is, and anything else in quotes with escapes.
pub(super) fn text(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && is_plain_text(text) => text.to_owned(),
        Ok(_) | Err(_) => quoted(bytes),
    }
}

/// Returns a value on one line.
pub(super) fn value(table: &str, bytes: &[u8]) -> String {
    record(table, bytes).unwrap_or_else(|| text(bytes))
}

/// Returns a value for a terminal, followed by a line feed. A text value keeps its line breaks.
pub(super) fn for_terminal(bytes: &[u8]) -> String {
    let is_safe = |c: char| is_plain(c) || c == '\n' || c == '\t';
    match str::from_utf8(bytes) {
        Ok(text) if text.chars().all(is_safe) => {
            format!("{}\n", text.strip_suffix('\n').unwrap_or(text))
        }
        Ok(_) | Err(_) => quoted(bytes) + "\n",
    }
}

/// Returns the fields of a record that are set, on one line. Returns `None` for a table without records.
pub(super) fn record(table: &str, bytes: &[u8]) -> Option<String> {
    let fields = match decode(table, bytes)? {
        Ok(fields) => fields,
        Err(reason) => return Some(format!("invalid ({}): {}", text(reason), quoted(bytes))),
    };
    let unset = [Value::Null, json!(""), json!([]), json!(false), json!(0)];
    let set = fields.iter().filter(|(_, value)| !unset.contains(value));
    let shown = set.map(|(name, value)| format!("{name}={}", field(value)));
    Some(shown.collect::<Vec<_>>().join(" "))
}

fn field(value: &Value) -> String {
    match value {
        Value::String(word) if word.contains([' ', ',']) => quoted(word.as_bytes()),
        Value::String(word) => text(word),
        Value::Array(items) => items.iter().map(field).collect::<Vec<_>>().join(","),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    }
}

fn decode(table: &str, bytes: &[u8]) -> Option<Result<Fields, String>> {
    Some(match table {
        PEER_TABLE => PeerRecord::decode(bytes)
            .map(peer_fields)
            .map_err(|error| error.to_string()),
        ENDPOINT_TABLE => EndpointRecord::decode(bytes)
            .map(endpoint_fields)
            .map_err(|error| error.to_string()),
        _ => return None,
    })
}

fn peer_fields(peer: PeerRecord) -> Fields {
    vec![
        ("endpoint_ip", json!(peer.endpoint.to_string())),
        ("endpoint_mac", json!(peer.mac.to_string())),
        ("tunnel_endpoint_ip", json!(peer.vtep)),
        ("moves", json!(peer.moves)),
    ]
}

fn endpoint_fields(endpoint: EndpointRecord) -> Fields {
    let port = |it: &PortConfig| {
        let protocol = format!("{:?}", it.protocol).to_lowercase();
        format!("{}:{}/{protocol}", it.published_port, it.target_port)
    };
    let ports = endpoint.ingress_ports.iter().map(port);
    vec![
        ("name", json!(endpoint.name)),
        ("endpoint_ip", json!(endpoint.endpoint_ip)),
        ("service_name", json!(endpoint.service_name)),
        ("service_id", json!(endpoint.service_id)),
        ("virtual_ip", json!(endpoint.virtual_ip)),
        ("ingress_ports", ports.collect()),
        ("aliases", json!(endpoint.aliases)),
        ("task_aliases", json!(endpoint.task_aliases)),
        ("service_disabled", json!(endpoint.is_service_disabled)),
    ]
}

fn quoted(bytes: &[u8]) -> String {
    let mut quoted = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(c.escape_default()),
                c if is_plain(c) => quoted.push(c),
                c => push_bytes(&mut quoted, c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        push_bytes(&mut quoted, chunk.invalid());
    }
    quoted + "\""
}

fn push_bytes(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(text, "\\x{byte:02x}").expect("writing to a string cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::{EndpointMessage, PortMessage};
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    fn endpoint(name: &str) -> Vec<u8> {
        let port = PortMessage {
            protocol: 1,
            target_port: 53,
            published_port: 5353,
            ..PortMessage::default()
        };
        let message = EndpointMessage {
            name: name.into(),
            endpoint_ip: "10.0.1.4".into(),
            virtual_ip: "<nil>".into(),
            ingress_ports: vec![port],
            aliases: vec!["a".into(), "b c".into()],
            ..EndpointMessage::default()
        };
        message.encode_to_vec()
    }

    #[test]
    fn only_unprintable_text_is_quoted() {
        assert_eq!(text(r#"{"é": "a\b"}"#), r#"{"é": "a\b"}"#);
        assert_eq!(text(""), r#""""#);
        assert_eq!(text(b"a\t\"\\\n\x1b\xff"), r#""a\t\"\\\n\x1b\xff""#);
        assert_eq!(text("\u{202e}"), r#""\xe2\x80\xae""#);
        assert_eq!(for_terminal(b"a\n\tb\n"), "a\n\tb\n");
        assert_eq!(for_terminal(b"a\x1b"), "\"a\\x1b\"\n");
    }

    #[test]
    fn records_are_decoded_in_their_tables_only() {
        let web = endpoint("web");
        assert_eq!(
            value(ENDPOINT_TABLE, &web),
            r#"name=web endpoint_ip=10.0.1.4 ingress_ports=5353:53/udp aliases=a,"b c""#
        );
        let json = json!(JsonValue::new(ENDPOINT_TABLE, &web));
        assert_eq!(json["record"]["aliases"], json!(["a", "b c"]));
        assert_eq!(record("other", &web), None);
        let invalid = r#"invalid (not a record of this table): "hello""#;
        assert_eq!(value(PEER_TABLE, b"hello"), invalid);
    }

    proptest! {
        #[test]
        fn no_value_controls_the_terminal(bytes in any::<Vec<u8>>(), name in "(?s).*") {
            for bytes in [bytes, endpoint(&name), name.into_bytes()] {
                for table in [PEER_TABLE, ENDPOINT_TABLE, "other"] {
                    prop_assert!(value(table, &bytes).chars().all(is_plain));
                }
                let shown = for_terminal(&bytes).replace(['\n', '\t'], "");
                prop_assert!(shown.chars().all(is_plain));
            }
        }
    }
}
