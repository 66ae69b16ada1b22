//! Replies of Docker's endpoints, and their text and JSON forms.
//!
//! Both forms and the content type match Docker's server byte for byte. A text reply gets the content type of binary
//! data if its beginning contains a control byte, which can happen with raw values.

use std::io::Write;

use axum::body::Body;
use bytes::Bytes;
use networkdb::internal::node::Peer;
use networkdb::{Entry, Key, Raw, Table};

use super::failure::Failure;
use super::json::Writer;
use super::listing::Listing;
use crate::http::value;

const TEXT: &str = "text/plain; charset=utf-8";
const BINARY: &str = "application/octet-stream";
const JSON: &str = "application/json";

/// Length of the prefix that determines whether a text is binary.
const SNIFFED_BYTES: usize = 512;

/// Reply format that the client requested.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Format {
    /// JSON instead of text.
    pub(crate) is_json: bool,
    /// Indented JSON.
    pub(crate) is_pretty: bool,
    /// Raw values instead of base64.
    pub(crate) is_raw: bool,
}

/// Reply of an endpoint.
#[derive(Clone, Debug)]
pub struct Reply(Content);

#[derive(Clone, Debug)]
enum Content {
    Done,
    Info(String),
    Failed(Failure),
    Missing { usage: String },
    Unknown { path: Vec<u8> },
    Peers(Vec<Peer>),
    Entry { key: Key, value: Bytes },
    Table(Vec<Entry<Vec<u8>>>),
    LargeTable { table: Table<Raw>, entries: usize },
    Counts { entries: i64, queue: i64 },
    Text(Vec<u8>),
}

impl Reply {
    /// Returns `OK` without details.
    #[must_use]
    pub(crate) fn done() -> Self {
        Self(Content::Done)
    }

    /// Returns `OK` with a text.
    pub(crate) fn info(text: impl Into<String>) -> Self {
        Self(Content::Info(text.into()))
    }

    /// Returns a text alone, even if the client requested JSON.
    pub fn text(text: impl Into<Vec<u8>>) -> Self {
        Self(Content::Text(text.into()))
    }

    /// Returns `FAIL` with the reason.
    pub(crate) fn failed(failure: Failure) -> Self {
        Self(Content::Failed(failure))
    }

    /// Reports a missing parameter; `usage` is the path with all parameters.
    pub(crate) fn missing(usage: String) -> Self {
        Self(Content::Missing { usage })
    }

    /// Reports a path without an endpoint.
    pub(crate) fn unknown(path: Vec<u8>) -> Self {
        Self(Content::Unknown { path })
    }

    /// Returns a list of nodes.
    pub(crate) fn peers(peers: Vec<Peer>) -> Self {
        Self(Content::Peers(peers))
    }

    /// Returns one entry without its owner, which Docker's server never shows here.
    pub(crate) fn entry(key: Key, value: Bytes) -> Self {
        Self(Content::Entry { key, value })
    }

    /// Returns a list of entries with their owners.
    pub(crate) fn table(entries: Vec<Entry<Vec<u8>>>) -> Self {
        Self(Content::Table(entries))
    }

    /// Returns a list of entries with their owners. The entries are read from the table while the reply is sent.
    /// `entries` is the number of entries that the reply announces.
    pub(crate) fn large_table(table: Table<Raw>, entries: usize) -> Self {
        Self(Content::LargeTable { table, entries })
    }

    /// Returns the counters of a network. Both counters are -1 if the network is unknown.
    pub(crate) fn counts(entries: i64, queue: i64) -> Self {
        Self(Content::Counts { entries, queue })
    }

    /// Returns the first words of the reply.
    pub(crate) fn message(&self) -> &'static str {
        match self.0 {
            Content::Failed(_) => "FAIL",
            Content::Missing { .. } => "missing parameter",
            Content::Unknown { .. } => "not implemented",
            Content::Done
            | Content::Info(_)
            | Content::Peers(_)
            | Content::Entry { .. }
            | Content::Table(_)
            | Content::LargeTable { .. }
            | Content::Counts { .. }
            | Content::Text(_) => "OK",
        }
    }

    /// Returns the content type and the body in the requested format.
    pub(crate) fn render(self, format: Format) -> (&'static str, Body) {
        if let Content::LargeTable { table, entries } = self.0 {
            let mut listing = Listing::new(&table, entries, format);
            let first = listing.next_part().unwrap_or_default();
            let content_type = match format.is_json {
                true => JSON,
                false => content_type(&first),
            };
            return (content_type, Body::new(listing.after(first)));
        }
        if let Content::Text(text) = self.0 {
            return (content_type(&text), text.into());
        }
        if !format.is_json {
            let text = match matches!(self.0, Content::Done) {
                true => self.message().into(),
                false => self.plain(format),
            };
            return (content_type(&text), text.into());
        }
        let mut writer = Writer::new(format.is_pretty);
        writer.object(|writer| {
            writer.member("message").string(self.message().as_bytes());
            self.details(writer.member("details"), format);
        });
        (JSON, writer.into_text().into())
    }

    fn plain(&self, format: Format) -> Vec<u8> {
        let mut body = format!("{}\n", self.message()).into_bytes();
        self.lines(&mut body, format)
            .expect("writing to a vector cannot fail");
        body
    }

    fn lines(&self, body: &mut Vec<u8>, format: Format) -> std::io::Result<()> {
        match &self.0 {
            Content::Done | Content::LargeTable { .. } => {}
            Content::Info(text) => body.write_all(text.as_bytes())?,
            Content::Failed(failure) => write!(body, "Error: {failure}")?,
            Content::Missing { usage } => write!(body, "Usage: {usage}")?,
            Content::Unknown { path } => {
                body.write_all(b"Usage: ")?;
                body.write_all(&unknown_path(path))?;
            }
            Content::Peers(peers) => {
                writeln!(body, "total entries: {}", peers.len())?;
                for (index, peer) in peers.iter().enumerate() {
                    let ip = peer.addr.ip().to_canonical();
                    writeln!(body, "{index}) {} -> {ip}", peer.id)?;
                }
            }
            Content::Entry { key, value } => entry_line(body, 0, key.as_str(), value, "", format),
            Content::Table(entries) => {
                writeln!(body, "total entries: {}", entries.len())?;
                for (index, entry) in entries.iter().enumerate() {
                    let owner = entry.owner.as_str();
                    entry_line(body, index, entry.key.as_str(), &entry.value, owner, format);
                }
            }
            Content::Counts { entries, queue } => {
                writeln!(body, "entries: {entries}, qlen: {queue}")?;
            }
            Content::Text(text) => body.write_all(text)?,
        }
        Ok(())
    }

    fn details(&self, writer: &mut Writer, format: Format) {
        match &self.0 {
            Content::Done | Content::LargeTable { .. } => writer.null(),
            Content::Info(text) => note(writer, "info", text.as_bytes()),
            Content::Failed(failure) => note(writer, "error", failure.to_string().as_bytes()),
            Content::Missing { usage } => note(writer, "usage", usage.as_bytes()),
            Content::Unknown { path } => note(writer, "usage", &unknown_path(path)),
            Content::Peers(peers) => sized(writer, peers, |writer, peer| {
                let ip = peer.addr.ip().to_canonical().to_string();
                // The odd member name is a bug in Docker's server. We keep the name, because clients depend on it.
                let id = peer.id.as_str().as_bytes();
                writer.member("-=name").string(id);
                writer.member("ip").string(ip.as_bytes());
            }),
            Content::Entry { key, value } => {
                writer.object(|writer| entry_members(writer, key.as_str(), value, "", format));
            }
            Content::Table(entries) => sized(writer, entries, |writer, entry| {
                let owner = entry.owner.as_str();
                entry_members(writer, entry.key.as_str(), &entry.value, owner, format);
            }),
            Content::Counts { entries, queue } => writer.object(|writer| {
                writer.member("entries").number(*entries);
                writer.member("QueueLen").number(*queue);
            }),
            Content::Text(text) => writer.string(text),
        }
    }
}

/// Returns the content type that Go's content sniffing would detect. Unlike Go, this function does not look for the
/// signatures of file formats, because no reply starts with such a signature.
fn content_type(text: &[u8]) -> &'static str {
    let is_binary = |byte: &u8| matches!(byte, 0..=0x08 | 0x0b | 0x0e..=0x1a | 0x1c..=0x1f);
    match text.iter().take(SNIFFED_BYTES).any(is_binary) {
        true => BINARY,
        false => TEXT,
    }
}

fn unknown_path(path: &[u8]) -> Vec<u8> {
    [b"URL path: ", path, b" no method implemented check /help\n"].concat()
}

/// Writes the line of one entry.
pub(crate) fn entry_line(
    body: &mut Vec<u8>,
    index: usize,
    key: &str,
    value: &[u8],
    owner: &str,
    format: Format,
) {
    body.extend_from_slice(format!("{index}) k:`{key}` -> v:`").as_bytes());
    match format.is_raw {
        true => body.extend_from_slice(value),
        false => body.extend_from_slice(value::encode(value).as_bytes()),
    }
    body.extend_from_slice(format!("` owner:`{owner}`\n").as_bytes());
}

/// Writes an object with one string member.
fn note(writer: &mut Writer, name: &str, text: &[u8]) {
    writer.object(|writer| writer.member(name).string(text));
}

/// Writes a list with its size; an empty list is `null`.
fn sized<T>(writer: &mut Writer, items: &[T], fill: impl Fn(&mut Writer, &T)) {
    let size = i64::try_from(items.len()).expect("a list in memory is shorter than 2^63");
    writer.object(|writer| {
        writer.member("size").number(size);
        let entries = writer.member("entries");
        if items.is_empty() {
            entries.null();
        } else {
            entries.list(items, |writer, item| {
                writer.object(|writer| fill(writer, item));
            });
        }
    });
}

/// Writes the object members of one entry.
pub(crate) fn entry_members(
    writer: &mut Writer,
    key: &str,
    value: &[u8],
    owner: &str,
    format: Format,
) {
    writer.member("key").string(key.as_bytes());
    if format.is_raw {
        writer.member("value").string(value);
    } else {
        writer
            .member("value")
            .string(value::encode(value).as_bytes());
    }
    writer.member("owner").string(owner.as_bytes());
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use axum::body::HttpBody as _;
    use networkdb::NodeId;
    use networkdb::internal::NodeTag;

    use super::*;

    /// Reads a body that is always ready.
    fn whole(body: Body) -> Vec<u8> {
        let mut body = pin!(body);
        let mut bytes = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(frame)) = body.as_mut().poll_frame(&mut context) {
            bytes.extend(frame.unwrap().into_data().unwrap());
        }
        bytes
    }

    const PLAIN: Format = Format {
        is_json: false,
        is_pretty: false,
        is_raw: false,
    };
    const COMPACT: Format = Format {
        is_json: true,
        ..PLAIN
    };

    fn raw(value: &'static [u8]) -> Reply {
        Reply(Content::Entry {
            key: Key::new("k").unwrap(),
            value: Bytes::from_static(value),
        })
    }

    fn text(reply: Reply, format: Format) -> (&'static str, Vec<u8>) {
        let (content_type, body) = reply.render(format);
        (content_type, whole(body))
    }

    #[test]
    fn control_bytes_make_a_text_binary() {
        for byte in 0..=u8::MAX {
            let binary = byte < 0x20 && ![b'\t', b'\n', 0x0c, b'\r', 0x1b].contains(&byte);
            let expected = if binary { BINARY } else { TEXT };
            assert_eq!(content_type(&[b'O', b'K', byte]), expected, "{byte:#x}");
        }
    }

    #[test]
    fn only_the_first_512_bytes_are_sniffed() {
        let mut body = vec![b'x'; 513];
        body[512] = 0;
        assert_eq!(content_type(&body), TEXT);
        body[511] = 0;
        assert_eq!(content_type(&body), BINARY);
    }

    #[test]
    fn raw_value_is_shown_byte_for_byte_and_escaped_in_json() {
        let reply = || raw(b"\n\x02c1<nil>\xff");
        let format = Format {
            is_raw: true,
            ..PLAIN
        };
        let expected = b"OK\n0) k:`k` -> v:`\n\x02c1<nil>\xff` owner:``\n".to_vec();
        assert_eq!(text(reply(), format), (BINARY, expected));
        let format = Format {
            is_json: true,
            ..format
        };
        let expected = br#"{"message":"OK","details":{"key":"k","value":"\n\u0002c1\u003cnil\u003e\ufffd","owner":""}}"#;
        assert_eq!(text(reply(), format), (JSON, expected.to_vec()));
    }

    #[test]
    fn path_of_any_bytes_is_shown() {
        let reply = || Reply::unknown(b"/\xff<".to_vec());
        let expected =
            b"not implemented\nUsage: URL path: /\xff< no method implemented check /help\n";
        assert_eq!(text(reply(), PLAIN), (TEXT, expected.to_vec()));
        let expected = br#"{"message":"not implemented","details":{"usage":"URL path: /\ufffd\u003c no method implemented check /help\n"}}"#;
        assert_eq!(text(reply(), COMPACT), (JSON, expected.to_vec()));
    }

    #[test]
    fn plain_text_ignores_the_json_format() {
        assert_eq!(text(Reply::text("a\n"), COMPACT), (TEXT, b"a\n".to_vec()));
    }

    #[test]
    fn addresses_are_shown_without_port_and_mapping() {
        let peer = |addr: &str| Peer {
            id: NodeId::new("n".parse().unwrap(), NodeTag(1)),
            addr: addr.parse().unwrap(),
        };
        let reply = || {
            Reply::peers(vec![
                peer("[::ffff:10.0.0.1]:7946"),
                peer("[2001:db8::1]:7946"),
            ])
        };
        let expected = b"OK\ntotal entries: 2\n0) n -> 10.0.0.1\n1) n -> 2001:db8::1\n".to_vec();
        assert_eq!(text(reply(), PLAIN), (TEXT, expected));
    }
}
