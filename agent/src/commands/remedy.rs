//! Prints remedies for a person at a terminal: each step on one line, and each command on a line of its own.

use std::io::{IsTerminal as _, stdout};

use base::quote::one_line;
use daemon::api::RemedyStep;
use daemon::process::sudo::needs_sudo;

/// Returns true if a person reads the output. A script gets one line for each finding.
pub(super) fn is_read() -> bool {
    stdout().is_terminal()
}

/// Returns the lines of some steps, with an indent.
pub(super) fn lines(steps: &[RemedyStep]) -> Vec<String> {
    let mut lines = Vec::new();
    let needs_sudo = needs_sudo();
    for step in steps {
        let command = step.command_for(needs_sudo);
        lines.push(format!("  {}", step.sentence()));
        lines.extend((!command.is_empty()).then(|| format!("      {}", one_line(command))));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_keeps_its_condition_if_the_agent_sends_no_words() {
        let step =
            r#"{"situation": "if it is off", "host": "b", "command": "x", "sudo_command": "x"}"#;
        let steps = [serde_json::from_str(step).unwrap()];
        assert_eq!(lines(&steps), ["  If it is off, on b run:", "      x"]);
    }
}
