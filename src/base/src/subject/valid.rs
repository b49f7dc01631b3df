//! Constructors for the literals in tests, which panic on an invalid value.

use super::{Filter, Name, Subject};

/// Validates a subject.
#[must_use]
pub fn subject(bytes: &[u8]) -> &Subject {
    Subject::new(bytes).expect("a valid subject")
}

/// Validates a filter.
#[must_use]
pub fn filter(bytes: &[u8]) -> &Filter {
    Filter::new(bytes).expect("a valid filter")
}

/// Validates a name.
#[must_use]
pub fn name(bytes: &[u8]) -> &Name {
    Name::new(bytes).expect("a valid name")
}
