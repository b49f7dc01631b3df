//! Constructors for tests, which panic on an invalid value.

use super::{Filter, Name, Subject};

pub(crate) fn subject(bytes: &[u8]) -> &Subject {
    Subject::new(bytes).expect("a valid subject")
}

pub(crate) fn filter(bytes: &[u8]) -> &Filter {
    Filter::new(bytes).expect("a valid filter")
}

pub(crate) fn name(bytes: &[u8]) -> &Name {
    Name::new(bytes).expect("a valid name")
}
