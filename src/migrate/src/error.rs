//! Errors, classified by what can be done about them.

use std::fmt;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A failure, with a text for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A server has refused a request with this `err_code`.
    Api(u16),
    /// A response is missing, or a transfer has broken off. Another attempt may succeed.
    Unavailable,
    /// A copy differs from its origin, and must be made again.
    Diverged,
    /// The origin has changed during the cutover.
    OriginChanged,
    /// Something cannot be carried over, and `--accept-loss` was not given.
    NeedsConsent,
    /// Only the operator can help.
    Failed,
}

impl Error {
    pub(crate) fn new(kind: Kind, text: impl fmt::Display) -> Self {
        Self { kind, text: text.to_string() }
    }

    pub(crate) fn failed(text: impl fmt::Display) -> Self {
        Self::new(Kind::Failed, text)
    }

    pub(crate) fn unavailable(text: impl fmt::Display) -> Self {
        Self::new(Kind::Unavailable, text)
    }

    pub(crate) fn diverged(text: impl fmt::Display) -> Self {
        Self::new(Kind::Diverged, text)
    }

    /// Prefixes the text with the thing that it is about.
    pub(crate) fn about(self, subject: impl fmt::Display) -> Self {
        Self::new(self.kind, format!("{subject}: {}", self.text))
    }
}
