//! Conversion between MQTT topics and NATS subjects.
//!
//! Levels become tokens. A level cannot contain a slash, so slashes serve as escapes: an empty
//! level is `/`, and a dot is `//`.
//!
//! For example, the topic `a/b.c//d` becomes the subject `a.b//c./.d`.

use ringmesh_base::subject::Bounds;

/// The size limits of a topic. They are lower than a subject's, which leaves room for the prefixes
/// of the MQTT streams.
pub(crate) const BOUNDS: Bounds =
    Bounds { bytes: Bounds::INPUT.bytes / 2, tokens: Bounds::INPUT.tokens / 4 };

/// Why a topic is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    /// The topic is empty.
    #[error("topic cannot be empty")]
    Empty,
    /// The topic has a character that subjects cannot have, or a level that is a wildcard of
    /// subjects.
    #[error("character not supported for MQTT topics")]
    Character,
    /// A topic name contains a wildcard.
    #[error("wildcards not allowed in publish's topic")]
    Wildcard,
    /// `#` is not the last level, or a wildcard is not a level of its own.
    #[error("invalid topic filter")]
    Filter,
    /// The topic is too long, or has too many levels.
    #[error("topic is too long or has too many levels")]
    TooLong,
}

/// Validates a topic name.
///
/// # Errors
/// If the topic name is invalid.
pub fn check(topic: &str) -> Result<(), TopicError> {
    if topic.contains(['+', '#']) {
        return Err(TopicError::Wildcard);
    }
    check_levels(topic)?;
    let is_wildcard = |level: &str| level == "*" || level == ">";
    if topic.split('/').any(is_wildcard) { Err(TopicError::Character) } else { Ok(()) }
}

fn check_levels(topic: &str) -> Result<(), TopicError> {
    if topic.is_empty() {
        return Err(TopicError::Empty);
    }
    // A dot takes two bytes in the subject.
    let len = topic.len() + topic.matches('.').count();
    if len > BOUNDS.bytes || topic.split('/').count() > BOUNDS.tokens {
        return Err(TopicError::TooLong);
    }
    let is_invalid = |c: char| c == ' ' || c.is_control();
    if topic.contains(is_invalid) {
        return Err(TopicError::Character);
    }
    Ok(())
}

/// The subject of a message's topic.
///
/// # Errors
/// If the topic name is invalid.
pub fn subject(topic: &str) -> Result<String, TopicError> {
    check(topic)?;
    Ok(tokens(topic))
}

/// Converts a topic filter to a subject filter.
///
/// Unlike `a.>` in NATS, `a/#` in MQTT also matches `a`, which the caller must handle. A level `*`
/// or `>` could match no topic literally, because `check` rejects such topics. So a filter may use
/// these levels as NATS wildcards, as in nats-server.
///
/// # Errors
/// If the filter is invalid.
pub fn filter(filter: &str) -> Result<String, TopicError> {
    check_levels(filter)?;
    let last = filter.split('/').count() - 1;
    let is_invalid = |(at, level): (usize, &str)| match level {
        "#" | ">" => at != last,
        "+" => false,
        level => level.contains(['+', '#']),
    };
    if filter.split('/').enumerate().any(is_invalid) {
        return Err(TopicError::Filter);
    }
    Ok(tokens(filter))
}

fn tokens(topic: &str) -> String {
    let mut subject = String::with_capacity(topic.len() + 8);
    for (at, level) in topic.split('/').enumerate() {
        if at > 0 {
            subject.push('.');
        }
        match level {
            "" => subject.push('/'),
            "+" => subject.push('*'),
            "#" => subject.push('>'),
            level => subject.extend(level.split_inclusive('.').flat_map(|part| {
                let (text, dot) = part.strip_suffix('.').map_or((part, ""), |text| (text, "//"));
                [text, dot]
            })),
        }
    }
    subject
}

/// Converts a subject to a topic. Returns false if it has no equivalent.
///
/// `+` and `#` are ordinary characters in a subject, and are copied although MQTT forbids them in a
/// topic name. nats-server does the same: both servers deliver the subject `a.b+c` as `a/b+c`.
#[must_use]
pub fn write(subject: &[u8], out: &mut Vec<u8>) -> bool {
    out.clear();
    for (at, token) in subject.split(|byte| *byte == b'.').enumerate() {
        if at > 0 {
            out.push(b'/');
        }
        if token == b"/" {
            continue;
        }
        let mut rest = token;
        while let Some(slash) = memchr::memchr(b'/', rest) {
            // Inside a token, only the escape `//` has a meaning. A single slash, as in the subject
            // `a/b`, would come back from MQTT as the different subject `a.b`.
            if rest.get(slash + 1) != Some(&b'/') {
                return false;
            }
            out.extend_from_slice(&rest[..slash]);
            out.push(b'.');
            rest = &rest[slash + 2..];
        }
        out.extend_from_slice(rest);
    }
    out.len() <= usize::from(u16::MAX) && std::str::from_utf8(out).is_ok()
}
