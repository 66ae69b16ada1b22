//! Measured figures, and their lines in the table.
//!
//! A rival is either measured in the same run, or its figure was recorded earlier. Each comparison says which.
//!
//! `targets.json` has the target of each figure, and the recorded figures with their sources: the median and, if known, the
//! 99th percentile. Times are in seconds. A target that depends on the speed of the machine is a multiple of another figure
//! of the same run, its *floor*.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Unit of a figure.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Unit {
    Seconds,
    Bytes,
    BytesPerSecond,
    /// Operations per second.
    PerSecond,
    Percent,
    /// Without a unit.
    Number,
}

impl Unit {
    /// Formats a value with three significant digits.
    pub(crate) fn show(self, value: f64) -> String {
        let (unit, has_prefix) = match self {
            Self::Seconds => ("s", true),
            Self::Bytes => ("B", true),
            Self::BytesPerSecond => ("B/s", true),
            Self::PerSecond => ("/s", true),
            Self::Percent => ("%", false),
            Self::Number => ("", false),
        };
        let prefixes = [
            (1e9, "G"),
            (1e6, "M"),
            (1e3, "k"),
            (1.0, ""),
            (1e-3, "m"),
            (1e-6, "u"),
            (1e-9, "n"),
        ];
        let mut prefixes = prefixes.into_iter().filter(|_| has_prefix);
        let prefix = prefixes.find(|(factor, _)| value >= *factor);
        let (factor, prefix) = prefix.unwrap_or((1.0, ""));
        let value = value / factor;
        let decimals = match value {
            100.0.. => 0,
            10.0.. => 1,
            1.0.. => 2,
            _ => 3,
        };
        format!("{value:.decimals$} {prefix}{unit}")
    }
}

/// Target of a figure, usually an upper bound, and recorded figures of other systems.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Target {
    median: Option<f64>,
    p99: Option<f64>,
    /// Name of the floor. The target is this multiple of the floor's median, or of its 99th percentile.
    of: Option<String>,
    /// A lower bound of the median.
    least: Option<f64>,
    /// The first word of each name is a key of [`Targets::sources`].
    #[serde(default)]
    recorded: BTreeMap<String, Vec<f64>>,
}

/// The value of a figure that its target limits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Statistic {
    Median,
    P99,
    /// The median, of which more is better.
    Least,
}

/// Content of `targets.json`.
#[derive(Debug, Deserialize)]
pub(crate) struct Targets {
    /// Origin of the recorded figures, by system.
    sources: BTreeMap<String, String>,
    /// Figures and rows that may be worse than the last release's, or missing, each with the reason.
    excused: BTreeMap<String, String>,
    figures: BTreeMap<String, Target>,
}

impl Targets {
    /// Reads `targets.json`.
    pub(crate) fn read() -> serde_json::Result<Self> {
        serde_json::from_str(include_str!("../targets.json"))
    }

    /// Returns the text that explains the two kinds of comparisons.
    pub(crate) fn legend(&self) -> String {
        let mut lines = vec![
            "same run: measured now, on this machine".to_owned(),
            "recorded: measured earlier with other programs, on 2 cores; see testkit/bench/README.md"
                .to_owned(),
        ];
        let sources = self.sources.iter();
        lines.extend(sources.map(|(name, source)| format!("  {name}: {source}")));
        lines.join("\n")
    }

    /// Returns the reason why a figure or a row need not keep up with the last release.
    pub(crate) fn excuse(&self, name: &str) -> Option<&str> {
        self.excused.get(name).map(String::as_str)
    }

    /// Returns `None` for a figure without a target.
    pub(crate) fn statistic(&self, figure: &Figure) -> Option<Statistic> {
        let target = self.of(figure)?;
        let least = target.least.map(|_| Statistic::Least);
        least
            .or(target.median.map(|_| Statistic::Median))
            .or(target.p99.map(|_| Statistic::P99))
    }

    /// Returns the target of a figure. Figures of other systems have none.
    fn of(&self, figure: &Figure) -> Option<&Target> {
        let target = self.figures.get(&figure.what);
        target.filter(|_| figure.who.is_none())
    }
}

/// One line of the table.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Figure {
    /// Name of the row.
    pub(crate) row: String,
    pub(crate) what: String,
    /// Measured system; `None` for this one.
    pub(crate) who: Option<String>,
    pub(crate) unit: Unit,
    /// Number of samples.
    samples: usize,
    pub(crate) median: f64,
    /// 99th percentile; of fewer than a hundred samples the largest.
    pub(crate) p99: f64,
}

impl Figure {
    /// Returns its name, with that of another system.
    pub(crate) fn name(&self) -> String {
        let who = self.who.iter().map(|who| format!(" [{who}]"));
        format!("{}{}", self.what, who.collect::<String>())
    }

    /// Returns whether the target is met, and its text; `None` if there is no target. One without its floor is missed.
    pub(crate) fn verdict(&self, targets: &Targets, earlier: &[Self]) -> Option<(bool, String)> {
        let target = targets.of(self)?;
        if let Some(limit) = target.least {
            return Some((
                self.median >= limit,
                format!(">= {}", self.unit.show(limit)),
            ));
        }
        let (kind, limit, value): (_, _, fn(&Self) -> f64) = match (target.median, target.p99) {
            (Some(limit), _) => ("", limit, |it| it.median),
            (None, limit) => ("p99 ", limit?, |it| it.p99),
        };
        let Some(name) = &target.of else {
            let text = format!("{kind}<= {}", self.unit.show(limit));
            return Some((value(self) <= limit, text));
        };
        let Some(floor) = earlier.iter().rev().find(|it| it.what == *name) else {
            return Some((false, format!("not measured: {name}")));
        };
        let ratio = value(self) / value(floor);
        Some((
            ratio <= limit,
            format!("{kind}{ratio:.1} <= {limit} x {name}"),
        ))
    }

    /// Formats the figure as a line of the table. `earlier` has the figures that this run has measured before.
    pub(crate) fn line(&self, targets: &Targets, earlier: &[Self]) -> String {
        let target = targets.of(self).cloned().unwrap_or_default();
        let verdict = match self.verdict(targets, earlier) {
            Some((true, limit)) => format!("ok   {limit}"),
            Some((false, limit)) => format!("MISS {limit}"),
            None => String::new(),
        };
        let comparison = match self.who {
            Some(_) => self.compare_in_run(earlier),
            None => self.compare_with_recorded(&target),
        };
        line(
            [
                &self.row,
                &self.name(),
                &self.unit.show(self.median),
                &self.unit.show(self.p99),
                &self.samples.to_string(),
            ],
            &verdict,
            &comparison,
        )
    }

    /// Compares the median of another system with our own figure of the same name.
    fn compare_in_run(&self, earlier: &[Self]) -> String {
        let is_counterpart = |ours: &&Self| ours.who.is_none() && ours.what == self.what;
        let Some(ours) = earlier.iter().rev().find(is_counterpart) else {
            return "same run".to_owned();
        };
        let (shown, times) = (self.unit.show(ours.median), self.median / ours.median);
        format!("same run: networkdb {shown} ({times:.1}x)")
    }

    /// Compares our own figure with the recorded ones, by the 99th percentile if that is known.
    fn compare_with_recorded(&self, target: &Target) -> String {
        if target.recorded.is_empty() {
            return String::new();
        }
        let recorded = target.recorded.iter().map(|(name, figures)| {
            let (kind, ours, theirs) = match figures[..] {
                [_, p99] => ("p99 ", self.p99, p99),
                _ => ("", self.median, figures[0]),
            };
            let times = theirs / ours;
            format!("{name} {kind}{} ({times:.1}x)", self.unit.show(theirs))
        });
        format!("recorded: {}", recorded.collect::<Vec<_>>().join(", "))
    }
}

/// Returns the heading of the table.
pub(crate) fn heading() -> String {
    line(
        ["row", "what", "median", "p99", "n"],
        "target",
        "other systems (times networkdb is better)",
    )
}

fn line([row, what, median, p99, samples]: [&str; 5], target: &str, others: &str) -> String {
    let text =
        format!("{row:<16}{what:<52}{median:>11}{p99:>11}{samples:>7}  {target:<24}  {others}");
    text.trim_end().to_owned()
}

/// Prints the figures of a row as they are measured, as lines of JSON.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    row: &'static str,
    who: Option<&'static str>,
}

impl Report {
    pub(crate) fn new(row: &'static str) -> Self {
        Self { row, who: None }
    }

    /// Returns a report on another system.
    pub(crate) fn on(self, who: &'static str) -> Self {
        let who = Some(who);
        Self { who, ..self }
    }

    /// Adds a figure of durations.
    pub(crate) fn times(self, what: impl Into<String>, samples: &[Duration]) {
        let seconds: Vec<f64> = samples.iter().map(Duration::as_secs_f64).collect();
        self.add(what, Unit::Seconds, &seconds);
    }

    /// Adds a figure. There must be at least one sample.
    pub(crate) fn add(self, what: impl Into<String>, unit: Unit, samples: &[f64]) {
        let mut sorted = samples.to_vec();
        sorted.sort_by(f64::total_cmp);
        let figure = Figure {
            row: self.row.to_owned(),
            what: what.into(),
            who: self.who.map(str::to_owned),
            unit,
            samples: sorted.len(),
            median: percentile(&sorted, 50),
            p99: percentile(&sorted, 99),
        };
        let text = serde_json::to_string(&figure).expect("plain data");
        // Without a reader the figure is lost.
        drop(writeln!(std::io::stdout(), "{text}"));
    }
}

/// Returns a percentile of a sorted list by the nearest-rank method.
pub(crate) fn percentile(sorted: &[f64], percent: usize) -> f64 {
    sorted[(sorted.len() * percent).div_ceil(100) - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_significant_digits() {
        assert_eq!(Unit::Seconds.show(0.000_000_311), "311 ns");
        assert_eq!(Unit::Seconds.show(0.001_25), "1.25 ms");
        assert_eq!(Unit::Bytes.show(119.6), "120 B");
        assert_eq!(Unit::PerSecond.show(187_000.0), "187 k/s");
        assert_eq!(Unit::Percent.show(0.08), "0.080 %");
    }

    #[test]
    fn own_figure_is_compared_with_its_target_and_recorded_figures() {
        let ours = figure(JOIN, None, 1e-3);
        let recorded = "recorded: Go 3.30 s (33.0x), chitchat 200 ms 7.30 s (73.0x)";
        let expected = format!("100 ms 198 ms 200 ok 2.0 <= 5 x {FLOOR} {recorded}");
        assert_eq!(columns(&ours, &[figure(FLOOR, None, 5e-4)]), expected);
        assert!(columns(&ours, &[figure(FLOOR, None, 1e-4)]).contains("MISS 10.0 <= 5 x"));
        assert!(columns(&ours, &[]).contains(&format!("MISS not measured: {FLOOR}")));
        let percentile = columns(&figure("400 writes/s on one node, N=5", None, 1e-3), &[]);
        assert!(percentile.ends_with("recorded: Go p99 57.0 s (287.9x)"));
    }

    #[test]
    fn rival_of_the_same_run_has_no_target_and_no_recorded_figures() {
        let rival = figure(JOIN, Some("rival"), 4e-3);
        let earlier = [
            figure(JOIN, None, 1e-3),
            figure("another figure", None, 2e-3),
            figure(JOIN, Some("another rival"), 3e-3),
        ];
        let expected = "[rival] 400 ms 792 ms 200 same run: networkdb 100 ms (4.0x)";
        assert_eq!(columns(&rival, &earlier), expected);
        assert_eq!(columns(&rival, &[]), "[rival] 400 ms 792 ms 200 same run");
        assert_eq!(rival.verdict(&Targets::read().unwrap(), &earlier), None);
    }

    #[test]
    fn legend_has_the_source_of_every_recorded_figure() {
        let targets = Targets::read().unwrap();
        let legend = targets.legend();
        for name in targets.figures.values().flat_map(|it| it.recorded.keys()) {
            let system = name.split(' ').next().unwrap();
            assert!(legend.contains(&format!("\n  {system}: ")), "{name}");
        }
    }

    /// A figure with a target and recorded figures.
    const JOIN: &str = "100000 entries on N=1: all readable";
    const FLOOR: &str = "stream of 100000 keys, N=2";

    /// Returns a figure of the samples 1 to 200, in units of `seconds`.
    fn figure(what: &str, who: Option<&str>, seconds: f64) -> Figure {
        let samples: Vec<f64> = (1..=200).map(f64::from).collect();
        Figure {
            row: "join".to_owned(),
            what: what.to_owned(),
            who: who.map(str::to_owned),
            unit: Unit::Seconds,
            samples: samples.len(),
            median: percentile(&samples, 50) * seconds,
            p99: percentile(&samples, 99) * seconds,
        }
    }

    /// Returns the line of a figure after its name, with single spaces.
    fn columns(figure: &Figure, earlier: &[Figure]) -> String {
        let line = figure.line(&Targets::read().unwrap(), earlier);
        let (_, rest) = line.split_once(&figure.what).unwrap();
        rest.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}
