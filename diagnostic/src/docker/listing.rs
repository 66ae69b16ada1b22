//! Streams a large table in parts, so that a reply needs only the memory of one part.
//!
//! Writes continue while the table is sent. Every entry that exists for the whole time appears exactly once; an entry
//! that is created or deleted in between may or may not appear. The reply begins with the number of entries. That
//! number is counted at the start, so it can differ from the number of entries that follow.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::HttpBody;
use bytes::Bytes;
use hyper::body::Frame;
use networkdb::{Entry, Raw, Table};

use super::json::Writer;
use super::reply::{Format, entry_line, entry_members};

/// Target size of a part in bytes. A part can exceed this size by at most one entry.
const PART_BYTES: usize = 64 << 10;

/// The remaining entries of a table.
pub(crate) struct Listing {
    remaining: Box<dyn Iterator<Item = Entry<Vec<u8>>> + Send>,
    format: Format,
    entries: usize,
    shown: usize,
    /// State of the JSON document.
    writer: Writer,
    stage: Stage,
    /// A part that was produced before the reply started.
    first: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Stage {
    Head,
    Entries,
    End,
}

impl Listing {
    /// Creates a listing; `entries` is the number of entries to announce.
    pub(crate) fn new(table: &Table<Raw>, entries: usize, format: Format) -> Self {
        Self {
            remaining: Box::new(table.iter()),
            format,
            entries,
            shown: 0,
            writer: Writer::new(format.is_pretty),
            stage: Stage::Head,
            first: None,
        }
    }

    /// Puts back the first part after the caller has inspected it, so that the part is still sent.
    pub(crate) fn after(self, first: Bytes) -> Self {
        let first = Some(first);
        Self { first, ..self }
    }

    /// Produces the next part; `None` at the end.
    pub(crate) fn next_part(&mut self) -> Option<Bytes> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        let part = if self.format.is_json {
            self.json_part()
        } else {
            self.text_part()
        };
        part.map(Bytes::from)
    }

    fn text_part(&mut self) -> Option<Vec<u8>> {
        let mut part = Vec::new();
        if self.stage == Stage::Head {
            part.extend(format!("OK\ntotal entries: {}\n", self.entries).into_bytes());
            self.stage = Stage::Entries;
        }
        while part.len() < PART_BYTES
            && let Some(entry) = self.remaining.next()
        {
            let key = entry.key.as_str();
            let owner = entry.owner.as_str();
            entry_line(&mut part, self.shown, key, &entry.value, owner, self.format);
            self.shown += 1;
        }
        Some(part).filter(|part| !part.is_empty())
    }

    fn json_part(&mut self) -> Option<Vec<u8>> {
        if self.stage == Stage::End {
            return None;
        }
        let mut writer = std::mem::replace(&mut self.writer, Writer::new(false));
        if self.stage == Stage::Head {
            writer.open(b'{');
            writer.member("message").string(b"OK");
            writer.member("details").open(b'{');
            let size = i64::try_from(self.entries).unwrap_or(i64::MAX);
            writer.member("size").number(size);
            writer.member("entries").open(b'[');
            self.stage = Stage::Entries;
        }
        while writer.len() < PART_BYTES {
            let Some(entry) = self.remaining.next() else {
                for bracket in [b']', b'}', b'}'] {
                    writer.close(bracket);
                }
                self.stage = Stage::End;
                break;
            };
            let key = entry.key.as_str();
            let owner = entry.owner.as_str();
            writer.element().object(|writer| {
                entry_members(writer, key, &entry.value, owner, self.format);
            });
        }
        let part = writer.take_text();
        self.writer = writer;
        Some(part)
    }
}

impl HttpBody for Listing {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let part = self.get_mut().next_part();
        Poll::Ready(part.map(|part| Ok(Frame::data(part))))
    }
}
