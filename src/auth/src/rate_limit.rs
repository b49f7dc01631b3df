//! The publish rate that a user or an account grants to each of its connections.
//!
//! nats-server has no such limit, so JWTs have no claim for it. In operator mode it is set with
//! tags instead, such as `ringmesh.rate_msgs:100`.

use std::num::NonZeroU64;

use crate::jwt::Invalid;

/// The prefix of the JWT tags that set a limit.
const TAG_PREFIX: &str = "ringmesh.rate_";
const MALFORMED_TAG: Invalid = Invalid::Claims(
    "a rate limit tag must be ringmesh.rate_msgs:N or ringmesh.rate_bytes:N, with a positive \
     integer",
);

/// What one connection may publish per second. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimit {
    /// Messages.
    pub msgs: Option<NonZeroU64>,
    /// Bytes of headers and payloads.
    pub bytes: Option<NonZeroU64>,
}

impl RateLimit {
    /// The lower of each limit.
    #[must_use]
    pub(crate) fn min(self, other: Self) -> Self {
        let lower = |one: Option<NonZeroU64>, other| one.into_iter().chain(other).min();
        Self { msgs: lower(self.msgs, other.msgs), bytes: lower(self.bytes, other.bytes) }
    }

    /// The lowest limits among the tags of a JWT. Like all tags, they are case-insensitive.
    ///
    /// # Errors
    /// A tag has the prefix but sets no valid limit. If we ignored it, a typo would leave the user
    /// unlimited.
    pub(crate) fn from_tags(tags: &[Box<str>]) -> Result<Self, Invalid> {
        let mut lowest = Self::default();
        for tag in tags {
            let tag = tag.trim().to_ascii_lowercase();
            let Some(setting) = tag.strip_prefix(TAG_PREFIX) else { continue };
            let (name, value) = setting.split_once(':').ok_or(MALFORMED_TAG)?;
            let value = Some(value.parse().map_err(|_| MALFORMED_TAG)?);
            lowest = lowest.min(match name {
                "msgs" => Self { msgs: value, bytes: None },
                "bytes" => Self { msgs: None, bytes: value },
                _ => return Err(MALFORMED_TAG),
            });
        }
        Ok(lowest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_tag_of_each_kind_applies() {
        let tags =
            ["team:a", "ringmesh.rate_msgs:9", "Ringmesh.Rate_Msgs:5", "ringmesh.rate_bytes:7"];
        let expected = RateLimit { msgs: NonZeroU64::new(5), bytes: NonZeroU64::new(7) };
        assert_eq!(RateLimit::from_tags(&tags.map(Box::from)), Ok(expected));
        assert_eq!(RateLimit::from_tags(&[]), Ok(RateLimit::default()));
    }

    #[test]
    fn a_malformed_tag_is_an_error() {
        for rest in ["msgs", "msgs:", "msgs:0", "msgs:-1", "msgs:1.5", "bytes:1MB", "msg:5"] {
            let tags = [format!("{TAG_PREFIX}{rest}").into()];
            assert_eq!(RateLimit::from_tags(&tags), Err(MALFORMED_TAG), "{rest}");
        }
    }
}
