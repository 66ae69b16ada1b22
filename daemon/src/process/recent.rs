//! Ring buffer of recent log lines, served at `/logs`.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Largest number of lines.
const LINES_MAX: usize = 2_000;

/// Largest total size of all lines.
const BYTES_MAX: usize = 512 << 10;

/// Largest size of a line; longer ones are truncated.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Recent log lines. When the buffer is full, the oldest lines are dropped and counted.
#[derive(Debug, Default)]
pub(crate) struct Recent(Mutex<Lines>);

#[derive(Debug, Default)]
struct Lines {
    lines: VecDeque<String>,
    bytes: usize,
    dropped: u64,
}

impl Recent {
    /// Adds the lines of one log event, as written by `tracing_subscriber`, and cuts those that are too long.
    pub(crate) fn add(&self, event: &str) {
        let mut held = self.0.lock();
        for line in event.lines() {
            if line.len() > LINE_BYTES_MAX {
                let cut = line.floor_char_boundary(LINE_BYTES_MAX);
                held.push(format!("{}...", &line[..cut]));
            } else {
                // Store the line with its colours. They are removed when the log is read, which happens less often.
                held.push(line.to_owned());
            }
        }
    }

    /// Returns the lines, oldest first, after a line with the number of dropped ones.
    pub(crate) fn text(&self) -> String {
        let held = self.0.lock();
        let mut text = format!("# {} earlier lines were dropped\n", held.dropped);
        for line in &held.lines {
            text.push_str(&plain(line));
            text.push('\n');
        }
        text
    }
}

impl Lines {
    fn push(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.lines.len() > LINES_MAX || self.bytes > BYTES_MAX {
            let Some(oldest) = self.lines.pop_front() else {
                break;
            };
            self.bytes -= oldest.len();
            self.dropped += 1;
        }
    }
}

/// Removes ANSI colours, because the lines may be read on another terminal.
fn plain(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| c.is_ascii_alphabetic());
        plain.push_str(end.map_or("", |end| &part[end + 1..]));
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_lines_are_dropped_first_and_counted() {
        let recent = Recent::default();
        for index in 0..LINES_MAX + 3 {
            let line = format!("line {index}\n");
            recent.add(&line);
        }
        let text = recent.text();
        let mut lines = text.lines();
        assert_eq!(lines.next().unwrap(), "# 3 earlier lines were dropped");
        assert_eq!(lines.next().unwrap(), "line 3");
        assert_eq!(lines.last().unwrap(), format!("line {}", LINES_MAX + 2));
    }

    #[test]
    fn long_lines_are_truncated_and_the_total_size_is_limited() {
        let recent = Recent::default();
        let line = "é".repeat(LINE_BYTES_MAX);
        for _ in 0..2 * BYTES_MAX / LINE_BYTES_MAX {
            recent.add(&line);
        }
        let held = recent.0.lock();
        assert!(held.bytes <= BYTES_MAX);
        assert!(held.bytes > BYTES_MAX / 2);
        assert!(held.lines[0].ends_with("é..."));
    }

    #[test]
    fn colours_are_removed() {
        assert_eq!(
            plain("\x1b[2m12:00\x1b[0m \x1b[32m INFO\x1b[0m x"),
            "12:00  INFO x"
        );
        assert_eq!(plain("no colour"), "no colour");
    }
}
