//! Ringmesh's own stream options: the `metadata` keys that begin with `ringmesh.`.
//!
//! The only option is the subject prefix of dead letters.
//!
//! The server publishes dead letters on its own authority, so nobody's permissions apply to their
//! subjects. Like the target of `republish`, their prefix is therefore part of the stream's
//! configuration. If it were part of a consumer's configuration, a user who may only create
//! consumers could make the server publish to any subject.

use ringmesh_base::subject;

use super::config::StreamConfig;
use crate::error::ApiError;

/// The prefix of the metadata keys of all Ringmesh options, for streams and for consumers.
pub(crate) const PREFIX: &str = "ringmesh.";
pub(crate) const DEAD_LETTER_PREFIX: &str = "ringmesh.dead_letter_prefix";
/// An error about an unknown option quotes at most this many characters of the option's name.
pub(crate) const QUOTED_CHARS_MAX: usize = 64;
/// The longest prefix of dead letters, in bytes.
const DEAD_LETTER_PREFIX_BYTES_MAX: usize = 255;

impl StreamConfig {
    /// The subject prefix of the dead letters of its consumers, without a final dot.
    pub(crate) fn dead_letter_prefix(&self) -> Option<&str> {
        self.metadata.get(DEAD_LETTER_PREFIX).map(String::as_str)
    }

    /// Validates the options. The stream's default subjects must be filled in already, because the
    /// prefix must not overlap them.
    pub(super) fn check_options(&self) -> Result<(), ApiError> {
        let invalid = |key: &str, problem: &str| {
            Err(ApiError::config(format!("stream option {key:.QUOTED_CHARS_MAX$} {problem}")))
        };
        let is_unknown = |key: &&String| key.starts_with(PREFIX) && *key != DEAD_LETTER_PREFIX;
        if let Some(key) = self.metadata.keys().find(is_unknown) {
            return invalid(key, &format!("is unknown; the only option is {DEAD_LETTER_PREFIX}"));
        }
        let Some(prefix) = self.dead_letter_prefix() else { return Ok(()) };
        let copies = format!("{prefix}.>");
        let is_captured = |filter: &String| subject::overlap(filter.as_bytes(), copies.as_bytes());
        let problem = if prefix.len() > DEAD_LETTER_PREFIX_BYTES_MAX {
            &format!("must not exceed {DEAD_LETTER_PREFIX_BYTES_MAX} bytes")
        } else if !subject::is_valid_literal(prefix.as_bytes()) || prefix.contains(char::is_control)
        {
            "must be a subject prefix without wildcards or a final dot"
        } else if prefix.starts_with(['$', '_']) {
            // Buckets, inboxes and the server's own subjects begin with these.
            "must not begin with '$' or '_'"
        } else if self.subjects.iter().any(is_captured) {
            "must not overlap the subjects of its own stream"
        } else {
            return Ok(());
        };
        invalid(DEAD_LETTER_PREFIX, problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(key: &str, value: &str) -> Result<StreamConfig, ApiError> {
        let config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            metadata: [(key.into(), value.into())].into(),
            ..StreamConfig::default()
        };
        config.check(false, 0, &|_| None)
    }

    #[test]
    fn invalid_options_are_refused_by_name() {
        let valid = check(DEAD_LETTER_PREFIX, "dead.s").unwrap();
        assert_eq!(valid.dead_letter_prefix(), Some("dead.s"));
        let long = "x".repeat(DEAD_LETTER_PREFIX_BYTES_MAX + 1);
        let prefixes = ["", "dead.", "dead.*", "a b", "a\0", "$KV.b", "_x", "s", "s.d", &long];
        let options = prefixes.map(|prefix| (DEAD_LETTER_PREFIX, prefix));
        for (key, value) in options.into_iter().chain([("ringmesh.dead_letter", "dead")]) {
            let error = check(key, value).expect_err(value);
            assert!(error.err_code == 10052 && error.description.contains(key), "{error:?}");
        }
    }
}
