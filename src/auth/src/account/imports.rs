//! An account's imports, after they have been matched with the exports of other accounts.
//!
//! A *stream import* lets the account receive messages that are published in the exporter. (It has
//! nothing to do with JetStream.) A *service import* lets the account send requests to the
//! exporter, and get the responses.
//!
//! An import can rename subjects, and each import translates in both directions. For example,
//! `orders.*` is imported as `shop.orders.*`. A subscription to `shop.>` then wants `orders.*` in
//! the exporter, and a message on `orders.new` arrives as `shop.orders.new`.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::subject::transform::Transform;
use ringmesh_base::subject::{self, FilterBuf, SubjectBuf, SubjectError};

/// The response policy of a service export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponsePolicy {
    /// A request may have multiple responses (stream or chunked).
    pub is_streamed: bool,
    /// The timeout for the first response, and between responses.
    pub threshold: Duration,
}

impl Default for ResponsePolicy {
    fn default() -> Self {
        Self { is_streamed: false, threshold: Duration::from_secs(120) }
    }
}

/// The latency tracking of a service export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LatencyTracking {
    /// The subject of the metrics, in the exporting account.
    pub results: SubjectBuf,
    /// The percentage of requests that are measured, 1 to 100. `None` leaves the decision to their
    /// tracing headers.
    pub sampling: Option<u8>,
}

impl LatencyTracking {
    /// Validates the settings; `sampling` is `None` for `headers`.
    ///
    /// # Errors
    /// The subject or the percentage is invalid.
    pub fn new(results: &str, sampling: Option<i64>) -> Result<Self, &'static str> {
        let percent =
            |value: i64| u8::try_from(value).ok().filter(|value| (1..=100).contains(value));
        let sampling = sampling.map(|value| percent(value).ok_or(BAD_SAMPLING)).transpose()?;
        let results =
            SubjectBuf::new(results).ok().filter(|results| subject::is_valid_literal(results));
        Ok(Self { results: results.ok_or("invalid publish subject")?, sampling })
    }
}

const BAD_SAMPLING: &str = "bad sampling percentage, should be between 1 and 100";

/// A stream import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamImport {
    /// The exporting account.
    pub exporter: Box<str>,
    /// Message traces may cross the account boundary.
    pub allow_trace: bool,
    /// Maps the exporter's subjects to the importing account's subjects.
    inward: Transform,
    outward: Transform,
}

impl StreamImport {
    /// Imports `subject` as `local`, which may reference wildcards as `$1`.
    ///
    /// # Errors
    /// The subjects do not form a reversible transform.
    pub fn new(exporter: &str, subject: &str, local: &str) -> Result<Self, String> {
        let inward = Transform::reversible(subject, local)?;
        let outward = inward.reverse();
        Ok(Self { exporter: exporter.into(), allow_trace: false, inward, outward })
    }

    /// Sets `allow_trace`.
    #[must_use]
    pub fn traced(self, allow_trace: bool) -> Self {
        Self { allow_trace, ..self }
    }

    /// The stream's subjects in the exporter's account.
    #[must_use]
    pub fn subject(&self) -> &str {
        self.inward.source()
    }

    /// The stream's subjects in the importing account.
    #[must_use]
    pub fn local(&self) -> &str {
        self.outward.source()
    }

    /// Translates an importer's filter into the exporter's subjects; `None` if they are disjoint.
    #[must_use]
    pub fn wanted_by(&self, filter: &[u8]) -> Option<FilterBuf> {
        let both = subject::intersection(filter, self.local().as_bytes())?;
        FilterBuf::new(self.outward.rename(&both).ok()?.as_bytes()).ok()
    }

    /// The name that a message of the stream has in the importing account.
    /// `None` if it would exceed the bounds of a subject.
    #[must_use]
    pub fn rename(&self, subject: &[u8]) -> Option<SubjectBuf> {
        self.inward.rename(subject).ok()
    }
}

/// A service import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceImport {
    /// The exporting account.
    pub exporter: Box<str>,
    /// The export's response policy.
    pub responses: ResponsePolicy,
    /// `share`: requests carry detailed client information.
    pub shares_client_info: bool,
    /// Message traces may cross the account boundary.
    pub allow_trace: bool,
    /// The export's latency tracking.
    pub latency: Option<Arc<LatencyTracking>>,
    subject: Box<str>,
    /// Maps the importing account's subjects to the exporter's subjects.
    outward: Transform,
}

impl ServiceImport {
    /// Imports `subject` as `local`, which may reference wildcards as `$1`.
    ///
    /// # Errors
    /// The subjects do not form a reversible transform.
    pub fn new(exporter: &str, subject: &str, local: &str) -> Result<Self, String> {
        let outward = Transform::reversible(subject, local)?.reverse();
        let exporter = exporter.into();
        let responses = ResponsePolicy::default();
        Ok(Self {
            exporter,
            subject: subject.into(),
            responses,
            shares_client_info: false,
            latency: None,
            allow_trace: false,
            outward,
        })
    }

    /// Sets the response policy and whether client information is shared.
    #[must_use]
    pub fn with(self, responses: ResponsePolicy, shares_client_info: bool) -> Self {
        Self { responses, shares_client_info, ..self }
    }

    /// Sets `allow_trace`.
    #[must_use]
    pub fn traced(self, allow_trace: bool) -> Self {
        Self { allow_trace, ..self }
    }

    /// Sets the latency tracking.
    #[must_use]
    pub fn measured(self, latency: Option<Arc<LatencyTracking>>) -> Self {
        Self { latency, ..self }
    }

    /// The service's subjects in the exporter's account.
    #[must_use]
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// The service's subjects in the importing account.
    #[must_use]
    pub fn local(&self) -> &str {
        self.outward.source()
    }

    /// Translates a request subject for the exporter; `None` if the import does not match, and an
    /// error if the result would exceed the bounds of a subject.
    #[must_use]
    pub fn request(&self, subject: &[u8]) -> Option<Result<SubjectBuf, SubjectError>> {
        let is_request = subject::matches(self.local().as_bytes(), subject);
        is_request.then(|| self.outward.rename(subject))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected filters are the interest that nats-server propagates.
    #[test]
    fn filters_translate_to_exporter_subjects() {
        let imports = [("a.*", "pre.a.*"), ("s.*.*", "t.$2.$1"), ("lit", "my.lit")];
        let imports = imports.map(|(from, to)| StreamImport::new("E", from, to).unwrap());
        for (filter, expected) in [
            ("pre.a.1", "a.1"),
            ("pre.a.*", "a.*"),
            ("pre.>", "a.*"),
            ("pre.*.1", "a.1"),
            ("*.a.1", "a.1 s.1.a"),
            ("*.*.*", "a.* s.*.*"),
            (">", "a.* s.*.* lit"),
            ("t.x.y", "s.y.x"),
            ("t.*.y", "s.y.*"),
            ("t.x.*", "s.*.x"),
            ("t.>", "s.*.*"),
            ("*.x.y", "s.y.x"),
            ("my.lit", "lit"),
            ("my.*", "lit"),
            ("pre.a", ""),
            ("lit", ""),
        ] {
            let wanted = imports.iter().filter_map(|import| import.wanted_by(filter.as_bytes()));
            let wanted: Vec<_> =
                wanted.map(|filter| String::from_utf8(filter.to_vec()).unwrap()).collect();
            assert_eq!(wanted.join(" "), expected, "{filter}");
        }
    }

    #[test]
    fn full_wildcard_tokens_are_preserved() {
        let import = StreamImport::new("E", "a.*.>", "b.$1.c.>").unwrap();
        assert_eq!(import.rename(b"a.x.y.z").unwrap().as_bytes(), b"b.x.c.y.z");
        assert_eq!(import.wanted_by(b"b.*.c.y.>").unwrap().as_bytes(), b"a.*.y.>");
        assert_eq!(import.wanted_by(b">").unwrap().as_bytes(), b"a.*.>");
        assert_eq!(import.wanted_by(b"b.x.c"), None);
    }
}
