//! Prints remedies for a person at a terminal: each step on one line, and each command on a line of its own.

use std::io::{IsTerminal as _, stdout};

use base::quote::one_line;
use daemon::api::RemedyStep;
use daemon::process::sudo::needs_sudo;
use libnetwork::fault::mask_quoted;

/// Returns true if a person reads the output. A script gets one line for each finding.
pub(super) fn is_read() -> bool {
    stdout().is_terminal()
}

/// Returns the lines of some steps, with an indent.
pub(super) fn lines(steps: &[RemedyStep]) -> Vec<String> {
    let mut lines = Vec::new();
    let needs_sudo = needs_sudo();
    for step in steps {
        let mut words = one_line(&step.words());
        words
            .get_mut(..1)
            .map(str::make_ascii_uppercase)
            .unwrap_or_default();
        let command = if needs_sudo {
            &step.sudo_command
        } else {
            &step.command
        };
        match command.is_empty() {
            true => lines.push(format!("  {words}.")),
            false => lines.extend([
                format!("  {words}:"),
                format!("      {}", one_line(command)),
            ]),
        }
    }
    lines
}

/// Splits a remedy that is plain text, not steps, into the words up to `run:` and the command that follows, if any.
pub(super) fn split(remedy: &str) -> (&str, Option<&str>) {
    match mask_quoted(remedy).find("run: ") {
        Some(at) => (
            &remedy[..at + "run:".len()],
            Some(&remedy[at + "run: ".len()..]),
        ),
        None => (remedy, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_in_foreign_text_gets_no_line() {
        let remedy = r#"remove "a; run: b", then run: c d"#;
        assert_eq!(
            split(remedy),
            (r#"remove "a; run: b", then run:"#, Some("c d"))
        );
        assert_eq!(split(r#""run: b""#), (r#""run: b""#, None));
    }
}
