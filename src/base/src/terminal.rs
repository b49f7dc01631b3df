//! Text for an operator's terminal.

/// Replaces control characters. Tenants choose the names of streams, which must not control the
/// operator's terminal.
#[must_use]
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}
