//! Decides whether the figures of a row are clearly worse than those of a release. Does no I/O.
//!
//! Both programs run the row in turns, so the speed of the machine cancels out of the ratio of their figures. A figure is *worse* if
//! the median of our runs is more than [`FACTOR_MAX`] times as bad as that of the release, and each of our runs is worse than each of
//! the release's. A row runs again while it has such a figure, up to [`ROUNDS_MAX`] times.

use std::collections::BTreeSet;

use crate::figure::{Figure, Statistic, Targets, Unit, percentile};

/// Largest ratio to the release's figure that passes in any case.
pub(crate) const FACTOR_MAX: f64 = 1.3;

/// Runs of each program before a figure is blamed. Two equal programs are separated that often by chance in one of 924 cases.
pub(crate) const ROUNDS_MAX: usize = 6;

/// The figures of all runs of one row.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    pub(crate) ours: Vec<Figure>,
    pub(crate) released: Vec<Figure>,
}

/// The result for one figure of the release.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) name: String,
    pub(crate) unit: Unit,
    /// Medians of the runs.
    pub(crate) released: f64,
    pub(crate) ours: Option<f64>,
    pub(crate) verdict: Verdict,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    Passed,
    Worse,
    /// None of our runs has the figure.
    Vanished,
    /// It is worse or has vanished, and `targets.json` gives a reason.
    Excused,
}

impl Runs {
    /// Compares the figures that have a target, and lists all that have vanished.
    pub(crate) fn compare(&self, targets: &Targets) -> Vec<Comparison> {
        let mut seen = BTreeSet::new();
        let first = self.released.iter().filter(|it| seen.insert(it.name()));
        first.filter_map(|it| self.judge(it, targets)).collect()
    }

    /// Returns true if the row fails unless further runs clear it.
    pub(crate) fn is_suspicious(&self, targets: &Targets) -> bool {
        self.compare(targets).iter().any(Comparison::fails)
    }

    fn judge(&self, figure: &Figure, targets: &Targets) -> Option<Comparison> {
        let name = figure.name();
        let statistic = targets.statistic(figure);
        let sorted = |runs: &[Figure]| {
            let same = runs.iter().filter(|it| it.name() == name);
            let mut values = Vec::from_iter(same.map(|it| match statistic {
                Some(Statistic::P99) => it.p99,
                Some(Statistic::Median | Statistic::Least) | None => it.median,
            }));
            values.sort_by(f64::total_cmp);
            values
        };
        let ours = sorted(&self.ours);
        let released = sorted(&self.released);
        let verdict = match statistic {
            _ if ours.is_empty() => Verdict::Vanished,
            None => return None,
            Some(Statistic::Least) if is_clearly_above(&released, &ours) => Verdict::Worse,
            Some(Statistic::Median | Statistic::P99) if is_clearly_above(&ours, &released) => {
                Verdict::Worse
            }
            Some(_) => Verdict::Passed,
        };
        let is_excused = verdict != Verdict::Passed && targets.excuse(&name).is_some();
        Some(Comparison {
            unit: figure.unit,
            released: percentile(&released, 50),
            ours: (!ours.is_empty()).then(|| percentile(&ours, 50)),
            verdict: if is_excused {
                Verdict::Excused
            } else {
                verdict
            },
            name,
        })
    }
}

impl Comparison {
    pub(crate) fn fails(&self) -> bool {
        matches!(self.verdict, Verdict::Worse | Verdict::Vanished)
    }
}

/// Compares two sorted lists that are not empty. A difference of two measurements can be negative.
fn is_clearly_above(high: &[f64], low: &[f64]) -> bool {
    let base = percentile(low, 50);
    let is_separated = high.first() > low.last();
    is_separated && percentile(high, 50) - base > (FACTOR_MAX - 1.0) * base.abs()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Verdict::{Excused, Passed, Vanished, Worse};
    use super::*;

    #[test]
    fn figure_is_worse_only_beyond_the_factor() {
        assert_eq!(verdicts("time", &[1.31], &[1.0]), [Worse]);
        assert_eq!(verdicts("time", &[1.29], &[1.0]), [Passed]);
        assert_eq!(verdicts("time", &[0.1], &[1.0]), [Passed]);
        assert_eq!(verdicts("time", &[0.0], &[0.0]), [Passed]);
        assert_eq!(verdicts("time", &[-1.1], &[-1.0]), [Passed]);
        assert_eq!(verdicts("time", &[1.0], &[-1.0]), [Worse]);
    }

    #[test]
    fn figure_with_a_lower_bound_is_worse_when_it_falls() {
        assert_eq!(verdicts("speed", &[0.7], &[1.0]), [Worse]);
        assert_eq!(verdicts("speed", &[0.8], &[1.0]), [Passed]);
        assert_eq!(verdicts("speed", &[9.0], &[1.0]), [Passed]);
    }

    #[test]
    fn runs_that_overlap_clear_a_figure() {
        assert_eq!(
            verdicts("time", &[2.0, 3.0, 2.1], &[1.0, 1.9, 1.1]),
            [Worse]
        );
        assert_eq!(
            verdicts("time", &[2.0, 3.0, 1.0], &[1.0, 1.2, 1.1]),
            [Passed]
        );
        assert_eq!(
            verdicts("time", &[2.0, 3.0, 2.1], &[1.0, 2.5, 1.1]),
            [Passed]
        );
    }

    #[test]
    fn target_selects_the_median_or_the_percentile() {
        for (what, is_suspicious) in [("tail", true), ("time", false)] {
            let mut runs = runs(what, &[1.0], &[1.0]);
            runs.ours[0].p99 = 5.0;
            assert_eq!(runs.is_suspicious(&targets()), is_suspicious, "{what}");
        }
    }

    #[test]
    fn any_figure_must_remain_but_only_one_with_a_target_is_compared() {
        assert_eq!(verdicts("other", &[9.0], &[1.0]), []);
        assert_eq!(verdicts("other", &[], &[1.0, 1.0]), [Vanished]);
        assert_eq!(verdicts("time", &[1.0], &[1.0, 1.0]), [Passed]);
        assert_eq!(verdicts("time", &[1.0], &[]), []);
        assert!(runs("time", &[], &[1.0]).is_suspicious(&targets()));
    }

    #[test]
    fn figure_of_a_rival_does_not_replace_ours() {
        let mut runs = runs("time", &[1.0], &[1.0]);
        runs.ours[0].who = Some("rival".to_owned());
        assert_eq!(runs.compare(&targets())[0].verdict, Vanished);
    }

    #[test]
    fn excused_figure_does_not_fail() {
        assert_eq!(verdicts("renamed", &[], &[1.0]), [Excused]);
        assert!(!runs("renamed", &[], &[1.0]).is_suspicious(&targets()));
    }

    fn targets() -> Targets {
        let figures = json!({"time": {"median": 1}, "tail": {"p99": 1}, "speed": {"least": 1}});
        let all = json!({"sources": {}, "excused": {"renamed": "a reason"}, "figures": figures});
        serde_json::from_value(all).unwrap()
    }

    fn runs(what: &str, ours: &[f64], released: &[f64]) -> Runs {
        let figure = |it: &f64| {
            let figure = json!({"row": "row", "what": what, "unit": "Number", "samples": 1, "median": it, "p99": it});
            serde_json::from_value(figure).unwrap()
        };
        Runs {
            ours: ours.iter().map(figure).collect(),
            released: released.iter().map(figure).collect(),
        }
    }

    fn verdicts(what: &str, ours: &[f64], released: &[f64]) -> Vec<Verdict> {
        let comparisons = runs(what, ours, released).compare(&targets());
        comparisons.iter().map(|it| it.verdict).collect()
    }
}
