//! A writer for the Prometheus text format, version 0.0.4.
//!
//! Prometheus discards a whole scrape if one line is malformed, and tenants choose many of the
//! names in it. So only this module writes the page, and no input can make the page invalid: names
//! are [`MetricName`]s, label values are escaped by [`Labels`], and a repeated metric or series is
//! left out.

use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};

use ringmesh_base::hist::{CLASSIC_BOUNDS_NANOS, Hist};

/// A name that matches `[a-zA-Z_][a-zA-Z0-9_]*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MetricName(String);

impl MetricName {
    /// Replaces each character that a name cannot contain with an underscore.
    pub(super) fn new(text: &str) -> Self {
        let mut name = text.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
        if name.chars().next().is_none_or(|first| first.is_ascii_digit()) {
            name.insert(0, '_');
        }
        Self(name)
    }

    /// The name `{prefix}_{suffix}`.
    pub(super) fn join(prefix: &str, suffix: &str) -> Self {
        Self::new(&format!("{prefix}_{suffix}"))
    }
}

/// The encoded labels of a series. Label names are constants, and values may be any text.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Labels(String);

impl Labels {
    pub(super) fn new(labels: &[(&'static str, &str)]) -> Self {
        Self::default().with(labels)
    }

    /// These labels, followed by `more`.
    pub(super) fn with(&self, more: &[(&'static str, &str)]) -> Self {
        let mut encoded = self.0.clone();
        for (label, value) in more {
            let comma = if encoded.is_empty() { "" } else { "," };
            let value = escape(value).replace('"', "\\\"");
            write!(encoded, "{comma}{label}=\"{value}\"").expect("writing to memory does not fail");
        }
        Self(encoded)
    }
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// The page of one scrape.
pub(super) struct Text {
    out: String,
    names: BTreeSet<MetricName>,
    prefix: Option<String>,
}

impl Text {
    /// An empty page. Like `-prefix` of prometheus-nats-exporter, `prefix` replaces the first word
    /// of the names that start with `gnatsd_` or `jetstream_`.
    pub(super) fn new(capacity: usize, prefix: Option<String>) -> Self {
        Self { out: String::with_capacity(capacity), names: BTreeSet::new(), prefix }
    }

    /// Starts a metric. `MetricName` maps both `a.b` and `a-b` to `a_b`. If the page already has a
    /// metric of this name, the returned `Family` writes nothing.
    pub(super) fn family(&mut self, name: MetricName, help: &str, kind: Kind) -> Family<'_> {
        let name = match (&self.prefix, name.0.split_once('_')) {
            (Some(prefix), Some(("gnatsd" | "jetstream", rest))) => MetricName::join(prefix, rest),
            _ => name,
        };
        let mut out = self.names.insert(name.clone()).then_some(&mut self.out);
        if let Some(out) = &mut out {
            writeln!(out, "# HELP {0} {1}\n# TYPE {0} {kind}", name.0, escape(help))
                .expect("writing to memory does not fail");
        }
        Family { out, name, series: BTreeSet::new() }
    }

    /// Starts a gauge.
    pub(super) fn gauge(&mut self, name: MetricName, help: &str) -> Family<'_> {
        self.family(name, help, Kind::Gauge)
    }

    pub(super) fn finish(self) -> String {
        self.out
    }
}

/// Writes the series of one metric. The format requires them to be adjacent, so this borrows the
/// page and no other metric can be written in between.
pub(super) struct Family<'a> {
    /// `None` if the page already has a metric of this name.
    out: Option<&'a mut String>,
    name: MetricName,
    series: BTreeSet<Labels>,
}

impl Family<'_> {
    /// Writes a series of a counter or gauge, unless one with these labels has been written.
    pub(super) fn sample(&mut self, labels: &Labels, number: impl Display) {
        if self.series.insert(labels.clone()) {
            self.line("", labels, &number);
        }
    }

    /// Writes a histogram in seconds, unless one with these labels has been written.
    pub(super) fn histogram(&mut self, labels: &Labels, hist: &Hist) {
        self.histogram_within(labels, hist, &CLASSIC_BOUNDS_NANOS);
    }

    /// Like [`Self::histogram`], with other ascending `bounds`, in nanoseconds.
    pub(super) fn histogram_within<const N: usize>(
        &mut self,
        labels: &Labels,
        hist: &Hist,
        bounds: &[u64; N],
    ) {
        if !self.series.insert(labels.clone()) {
            return;
        }
        for (bound, count) in bounds.iter().zip(hist.cumulative(bounds)) {
            self.line("_bucket", &labels.with(&[("le", &seconds(*bound).to_string())]), &count);
        }
        self.line("_bucket", &labels.with(&[("le", "+Inf")]), &hist.count());
        self.line("_sum", labels, &seconds(hist.sum_nanos()));
        self.line("_count", labels, &hist.count());
    }

    fn line(&mut self, suffix: &str, labels: &Labels, number: &dyn Display) {
        if let Some(out) = &mut self.out {
            writeln!(out, "{}{suffix}{{{}}} {number}", self.name.0, labels.0)
                .expect("writing to memory does not fail");
        }
    }
}

/// The escapes that help texts and label values have in common.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

#[expect(clippy::cast_precision_loss, reason = "53 bits of nanoseconds are 104 days")]
fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_yields_a_valid_name() {
        for (text, name) in
            [("a_B9", "a_B9"), ("ui/streams", "ui_streams"), ("9 é\n:", "_9____"), ("", "_")]
        {
            assert_eq!(MetricName::new(text).0, name);
        }
    }

    #[test]
    fn texts_are_escaped_and_repetitions_are_left_out() {
        let mut text = Text::new(0, None);
        let labels = Labels::new(&[("k", "\"\\\n")]);
        let mut family = text.gauge(MetricName::new("a/b"), "x\\\ny");
        family.sample(&labels, 1);
        family.sample(&labels, 2);
        text.gauge(MetricName::new("a.b"), "other").sample(&Labels::new(&[("k", "v")]), 3);
        let expected = [r"# HELP a_b x\\\ny", "# TYPE a_b gauge", r#"a_b{k="\"\\\n"} 1"#];
        assert_eq!(text.finish().lines().collect::<Vec<_>>(), expected);
    }
}
