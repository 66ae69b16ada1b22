//! Builds metric families in the types that the Prometheus text encoder takes.

use networkdb::internal::Histogram;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram as Buckets, LabelPair, Metric, MetricFamily, MetricType,
};

/// Prefix of all metric names.
const PREFIX: &str = "networkdb";

/// List of metric families. All names get the prefix `networkdb_`, except the names of process metrics, which get
/// `process_`.
#[derive(Debug, Default)]
pub struct Families(Vec<MetricFamily>);

/// Labels of a sample.
pub type Labels<'a> = [(&'a str, &'a str)];

impl Families {
    /// Adds a counter. `name` has no prefix and ends with `_total`.
    pub fn counter(&mut self, name: &str, help: &str, count: u64) {
        self.labelled_counters(name, help, [(&[][..], count)]);
    }

    /// Adds counters that differ in one label.
    pub fn counters<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        let samples = samples.into_iter();
        let metrics =
            samples.map(|(value, count)| counter_metric(&[(label, value)], number(count)));
        self.add(name, help, MetricType::COUNTER, metrics.collect());
    }

    /// Adds counters with several labels.
    pub fn labelled_counters<'a>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (&'a Labels<'a>, u64)>,
    ) {
        let samples = samples.into_iter();
        let metrics = samples.map(|(labels, count)| counter_metric(labels, number(count)));
        self.add(name, help, MetricType::COUNTER, metrics.collect());
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.labelled_gauges(name, help, [(&[][..], value)]);
    }

    /// Adds gauges with several labels.
    pub fn labelled_gauges<'a>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (&'a Labels<'a>, f64)>,
    ) {
        let samples = samples.into_iter();
        let metrics = samples.map(|(labels, level)| gauge_metric(labels, level));
        self.add(name, help, MetricType::GAUGE, metrics.collect());
    }

    /// Adds gauges that differ in one label.
    pub fn gauges<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl IntoIterator<Item = (&'a str, f64)>,
    ) {
        let samples = samples.into_iter();
        let metrics = samples.map(|(value, level)| gauge_metric(&[(label, value)], level));
        self.add(name, help, MetricType::GAUGE, metrics.collect());
    }

    /// Adds an info metric: a gauge with the value 1 whose labels hold the information.
    pub(crate) fn info(&mut self, name: &str, help: &str, labels: &Labels<'_>) {
        self.labelled_gauges(name, help, [(labels, 1.0)]);
    }

    /// Adds a histogram of durations in seconds.
    pub(super) fn histogram(&mut self, name: &str, help: &str, durations: &Histogram) {
        let buckets = durations.cumulative().map(|(bound, count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound.as_secs_f64());
            bucket.set_cumulative_count(count);
            bucket
        });
        let mut histogram = Buckets::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(durations.count());
        histogram.set_sample_sum(durations.sum().as_secs_f64());
        let mut metric = Metric::default();
        metric.set_histogram(histogram);
        self.add(name, help, MetricType::HISTOGRAM, vec![metric]);
    }

    /// Adds a metric of the process, with the prefix `process_`.
    pub(super) fn process(&mut self, name: &str, help: &str, value: f64) {
        // The name decides the type, because by the convention of Prometheus only counters end with `_total`.
        let (kind, metric) = match name.ends_with("_total") {
            true => (MetricType::COUNTER, counter_metric(&[], value)),
            false => (MetricType::GAUGE, gauge_metric(&[], value)),
        };
        self.push(format!("process_{name}"), help, kind, vec![metric]);
    }

    /// Adds families that already have their full names.
    pub(super) fn extend(&mut self, families: Vec<MetricFamily>) {
        self.0.extend(families);
    }

    /// Returns the families that have at least one sample.
    pub(super) fn into_inner(self) -> Vec<MetricFamily> {
        self.0
    }

    fn add(&mut self, name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) {
        self.push(format!("{PREFIX}_{name}"), help, kind, metrics);
    }

    fn push(&mut self, name: String, help: &str, kind: MetricType, metrics: Vec<Metric>) {
        // Skip a family without samples, because the encoder would reject it.
        if metrics.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(name);
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }
}

fn counter_metric(labels: &Labels<'_>, count: f64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(count);
    let mut metric = Metric::from_label(pairs(labels));
    metric.set_counter(counter);
    metric
}

fn gauge_metric(labels: &Labels<'_>, value: f64) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(value);
    let mut metric = Metric::from_label(pairs(labels));
    metric.set_gauge(gauge);
    metric
}

fn pairs(labels: &Labels<'_>) -> Vec<LabelPair> {
    let pair = |(name, value): &(&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        // Escape control characters, because the encoder escapes only line feeds and a terminal would interpret the
        // others.
        let escape = |c: char| {
            if c.is_control() && c != '\n' {
                c.escape_unicode().to_string()
            } else {
                c.to_string()
            }
        };
        pair.set_value(value.chars().map(escape).collect());
        pair
    };
    labels.iter().map(pair).collect()
}

/// Converts a count to `f64`, the only number type of the Prometheus format. The conversion is exact below 2^53, and no
/// count comes near that.
pub(super) fn number(count: u64) -> f64 {
    count as f64
}
