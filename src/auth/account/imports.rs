//! Subjects of one account that another one's clients may use.

use std::time::Duration;

use crate::base::subject::transform::Transform;
use crate::base::subject::{self, FilterBuf, SubjectBuf};

/// How an account answers requests of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answers {
    /// A request may have several answers.
    pub are_many: bool,
    /// The longest time until an answer, and between two of them.
    pub threshold: Duration,
}

impl Default for Answers {
    fn default() -> Self {
        Self { are_many: false, threshold: Duration::from_secs(120) }
    }
}

/// A stream of messages of another account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamImport {
    /// The name of the account that has the messages.
    pub exporter: Box<str>,
    /// The way of its messages is told beyond the exporter's account.
    pub allow_trace: bool,
    /// From the exporter's subjects to those of the importing account.
    inward: Transform,
    outward: Transform,
}

impl StreamImport {
    /// The subjects of a stream under a local name, which may say by `$1` where a wildcard's token goes.
    ///
    /// # Errors
    /// The reason why the names do not fit, in nats-server's words.
    pub fn new(exporter: &str, subject: &str, local: &str) -> Result<Self, String> {
        let inward = Transform::reversible(subject, local)?;
        let outward = inward.reverse();
        Ok(Self { exporter: exporter.into(), allow_trace: false, inward, outward })
    }

    /// The same stream, whose messages are traced beyond one account or not.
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

    /// The exporter's subjects that a subscription of the importing account is for, if any.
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

/// A service of another account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceImport {
    /// The name of the account that has the service.
    pub exporter: Box<str>,
    /// How it answers.
    pub answers: Answers,
    /// It is told everything about the client that asks.
    pub is_informed: bool,
    /// The way of requests is told beyond the account of the client that asks.
    pub allow_trace: bool,
    subject: Box<str>,
    /// From the importing account's subjects to those of the exporter.
    outward: Transform,
}

impl ServiceImport {
    /// The subjects of a service under a local name, which may say by `$1` where a wildcard's token goes.
    ///
    /// # Errors
    /// The reason why the names do not fit, in nats-server's words.
    pub fn new(exporter: &str, subject: &str, local: &str) -> Result<Self, String> {
        let outward = Transform::reversible(subject, local)?.reverse();
        let (exporter, answers) = (exporter.into(), Answers::default());
        Ok(Self {
            exporter,
            subject: subject.into(),
            answers,
            is_informed: false,
            allow_trace: false,
            outward,
        })
    }

    /// The same service, with these answers, and told everything about clients or not.
    #[must_use]
    pub fn with(self, answers: Answers, is_informed: bool) -> Self {
        Self { answers, is_informed, ..self }
    }

    /// The same service, whose messages are traced beyond one account or not.
    #[must_use]
    pub fn traced(self, allow_trace: bool) -> Self {
        Self { allow_trace, ..self }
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

    /// The subject under which the exporter gets a request; `None` for a message that is none.
    #[must_use]
    pub fn request(&self, subject: &[u8]) -> Option<SubjectBuf> {
        let is_request = subject::matches(self.local().as_bytes(), subject);
        is_request.then(|| self.outward.rename(subject))?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table of what nats-server announces to other servers.
    #[test]
    fn a_subscription_wants_the_part_of_a_stream_that_it_names() {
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
            let wanted: Vec<_> = wanted.map(|it| String::from_utf8(it.to_vec()).unwrap()).collect();
            assert_eq!(wanted.join(" "), expected, "{filter}");
        }
    }

    #[test]
    fn a_stream_that_ends_in_any_tokens_keeps_them() {
        let import = StreamImport::new("E", "a.*.>", "b.$1.c.>").unwrap();
        assert_eq!(import.rename(b"a.x.y.z").unwrap().as_bytes(), b"b.x.c.y.z");
        assert_eq!(import.wanted_by(b"b.*.c.y.>").unwrap().as_bytes(), b"a.*.y.>");
        assert_eq!(import.wanted_by(b">").unwrap().as_bytes(), b"a.*.>");
        assert_eq!(import.wanted_by(b"b.x.c"), None);
    }
}
