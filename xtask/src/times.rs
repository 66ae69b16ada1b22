//! Checks that each step of `.ci/release` has a measured time in `.ci/times`, and that the steps fit into an hour.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

const TIMES: &str = ".ci/times";

/// The default number of steps that `.ci/runner` runs side by side.
const LANES: u64 = 4;

/// The longest estimate.
const MINUTES_MAX: u64 = 60;

/// Returns the findings of a checkout.
pub(crate) fn check(root: &Path) -> io::Result<Vec<String>> {
    let steps = crate::output(root, &["bash", ".ci/steps", "release", "--list"])?;
    Ok(check_steps(&steps, &fs::read_to_string(root.join(TIMES))?))
}

/// Compares lines `KIND STEP` with lines `SECONDS STEP`.
fn check_steps(steps: &str, times: &str) -> Vec<String> {
    let times: BTreeMap<&str, &str> = pairs(times).map(|(time, step)| (step, time)).collect();
    let mut findings = Vec::new();
    let (mut alone, mut shared, mut longest) = (0, 0, 0);
    for (kind, step) in pairs(steps) {
        match times.get(step).and_then(|it| it.parse::<u64>().ok()) {
            None => findings.push(format!(
                "{TIMES}: add the line that `.ci/release --times {step}` prints after a run"
            )),
            Some(seconds) if kind == "alone" => alone += seconds,
            Some(seconds) => {
                longest = longest.max(seconds);
                // A step that computes has a lane of its own.
                shared += if kind == "waits" { seconds } else { 0 };
            }
        }
    }
    let minutes = (alone + longest.max(shared / LANES)).div_ceil(60);
    if minutes > MINUTES_MAX {
        findings.push(format!(
            "{TIMES}: .ci/release takes {minutes} minutes, the limit is {MINUTES_MAX}; move a file to .ci/nightly"
        ));
    }
    findings
}

fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|it| it.trim().split_once(' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_needs_a_time() {
        let steps = "alone package\nwaits a\n";
        assert_eq!(check_steps(steps, "  600 package\n    5 a\n"), [""; 0]);
        for times in ["600 package\n5 ab\n", "600 package\nsoon a\n"] {
            let found = check_steps(steps, times).join("\n");
            assert!(found.contains("--times a`"), "{found}");
        }
    }

    #[test]
    fn steps_share_their_lanes_but_none_is_split() {
        let fits = |kind: &str, count: usize, minutes: u64| {
            let steps = format!("alone package\n{}", format!("{kind} a\n").repeat(count));
            check_steps(&steps, &format!("900 package\n{} a", minutes * 60)).is_empty()
        };
        assert!(fits("waits", 18, 10));
        assert!(!fits("waits", 19, 10));
        assert!(fits("computes", 1, 45));
        assert!(!fits("waits", 1, 46));
        assert!(!fits("alone", 5, 10));
    }
}
