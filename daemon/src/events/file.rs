//! The file with the events of this host and the facts of its recorder, one line of JSON for each.
//!
//! Changes are appended, and the file is rewritten when outdated lines have piled up. Each write ends with the time, which
//! confirms the facts before it. If any line is damaged, the readable events stay but the facts are dropped, because wrong facts
//! would lead to invented events.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::history::History;
use super::recorder::{CONTAINER, Known};
use super::stored;
use crate::api::events::Event;

/// Largest size of the file: the budgets of all kinds, the facts, and the appended lines.
pub(super) const BYTES_MAX: usize = 3_000_000;
/// Bytes that may be appended before the file is rewritten.
pub(super) const APPENDED_MAX: usize = 190_000;
/// Largest size of the facts. A larger cluster starts from a new baseline after each restart.
pub(super) const FACTS_MAX: usize = 800_000;

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    /// The tag of the node that has written the file.
    Node(String),
    /// An event with its number. It replaces an earlier one with that number.
    Event(u64, Event),
    Fact(String, Option<Known>),
    /// The facts were complete at this time.
    Time(u64),
}

/// The contents of a file.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) history: History,
    /// Empty unless `time_ms` is known.
    pub(super) known: BTreeMap<String, Known>,
    /// The time of the last write.
    pub(super) time_ms: Option<u64>,
    /// Number of lines that cannot be read.
    pub(super) damaged: usize,
}

/// Parses the file of the node with a tag. The file of another node counts as empty, because it can be about another cluster.
pub(super) fn parse(bytes: &[u8], tag: &str) -> Contents {
    let mut contents = Contents::default();
    for line in bytes.split(|it| *it == b'\n').filter(|it| !it.is_empty()) {
        contents.time_ms = None;
        match serde_json::from_slice(line) {
            Ok(Line::Node(other)) if other != tag => return Contents::default(),
            Ok(Line::Node(_)) => {}
            Ok(Line::Event(number, event)) => contents.history.put(number, event),
            Ok(Line::Fact(key, Some(fact))) => {
                let fact = match fact {
                    Known::Open(event) => Known::Open(stored::with_message(event)),
                    Known::Value(words) if key.starts_with(CONTAINER) => {
                        Known::Container(stored::end_of_container(&words))
                    }
                    Known::Host(_)
                    | Known::Definition(_)
                    | Known::Value(_)
                    | Known::Ready
                    | Known::Container(_) => fact,
                };
                contents.known.insert(key, fact);
            }
            Ok(Line::Fact(key, None)) => drop(contents.known.remove(&key)),
            Ok(Line::Time(ms)) => contents.time_ms = Some(ms).filter(|_| contents.damaged == 0),
            Err(_) => contents.damaged += 1,
        }
    }
    if contents.time_ms.is_none() {
        contents.known.clear();
    }
    contents
}

/// Returns the text of a whole file, and true if it has the facts.
pub(super) fn whole(
    tag: &str,
    history: &History,
    known: &BTreeMap<String, Known>,
    time_ms: u64,
) -> (String, bool) {
    let events = history.iter().map(|(at, it)| (*at, it.clone()));
    let facts = changes(Vec::new(), &known.keys().cloned().collect(), known, time_ms);
    let head = text([Line::Node(tag.to_owned())]) + &event_lines(events.collect());
    match facts.len() <= FACTS_MAX {
        true => (head + &facts, true),
        false => (head, false),
    }
}

/// Returns the lines to append for some events and for the facts with some keys.
pub(super) fn changes(
    events: Vec<(u64, Event)>,
    keys: &BTreeSet<String>,
    known: &BTreeMap<String, Known>,
    time_ms: u64,
) -> String {
    let facts = keys
        .iter()
        .map(|it| Line::Fact(it.clone(), known.get(it).cloned()));
    event_lines(events) + &text(facts.chain([Line::Time(time_ms)]))
}

/// Returns the lines to append for some events, in a file without facts.
pub(super) fn event_lines(events: Vec<(u64, Event)>) -> String {
    text(events.into_iter().map(|(at, it)| Line::Event(at, it)))
}

fn text(lines: impl IntoIterator<Item = Line>) -> String {
    let line = |it| serde_json::to_string(&it).expect("plain data") + "\n";
    lines.into_iter().map(line).collect()
}

/// Reads a file up to the largest size. A missing file is empty.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match open(File::options().read(true), path) {
        Ok(file) => drop(file.take(BYTES_MAX as u64).read_to_end(&mut bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(bytes)
}

/// Appends to a file that exists. After a failure, the file ends as it did before.
pub(super) fn append(path: &Path, text: &str) -> io::Result<()> {
    let mut file = open(File::options().append(true), path)?;
    let length = file.metadata()?.len();
    let written = file.write_all(text.as_bytes());
    // If the cut fails too, the next reader finds a damaged line.
    written.inspect_err(|_| drop(file.set_len(length)))?;
    file.sync_data()
}

/// Opens a file without following a link or waiting for a pipe, because the owner of the directory may have fewer rights.
fn open(options: &mut fs::OpenOptions, path: &Path) -> io::Result<File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    options.custom_flags(flags.bits().cast_signed()).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_of_9be56385_is_read_whole() {
        let stored = include_str!("../../../testkit/released/tests/9be56385/events.jsonl");
        let lines = stored.lines().map(|it| serde_json::from_str(it).unwrap());
        assert_eq!(text(lines), stored);
        let contents = parse(stored.as_bytes(), "86b4147be5f1b207");
        assert_eq!(contents.history.iter().count(), 48);
        assert_eq!(contents.known.len(), 25);
        for (_, event) in contents.history.iter() {
            assert_eq!(
                stored::with_message(event.clone()).written().text,
                event.text
            );
        }
    }

    #[test]
    fn file_of_f92478e3_is_read_whole() {
        let stored = include_str!("../../../testkit/released/tests/f92478e3/events.jsonl");
        let lines = stored.lines().map(|it| serde_json::from_str(it).unwrap());
        assert_eq!(text(lines), stored);
        let contents = parse(stored.as_bytes(), "f7fc696d6a50c59b");
        assert_eq!(contents.history.iter().count(), 45);
        assert_eq!(contents.known.len(), 20);
    }
}
