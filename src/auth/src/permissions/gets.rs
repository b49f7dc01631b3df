//! Keeps a get from returning a key that its sender is denied.
//!
//! An operator hides a key by denying the subject of its direct get, such as
//! `$JS.API.DIRECT.GET.KV_B.$KV.B.secret`. Other requests reach the same message:
//!
//! | request | what happens |
//! |---|---|
//! | a wildcard in place of the key | refused, unless the user may get all that it matches |
//! | a key or filter in the body | refused if it matches a denied key |
//! | a sequence, as for an old revision of a key | the stream is told which keys to withhold |
//! | a batch or a time, without a filter | refused, like the filter `>` |
//!
//! A deny entry such as `$JS.API.DIRECT.GET.KV_B.>` names no key. It closes one form of the
//! request, and leaves the others alone.

use ringmesh_base::subject;
use ringmesh_proto::headers;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{Permissions, namespace};

/// The header of a get that lists, separated by spaces, the filters of the keys that it must not
/// return. It only restricts the response, so nobody gains by forging it.
pub const WITHHOLD_HEADER: &str = "Ringmesh-Withhold";

/// The result of checking a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The request is no get, or cannot return a denied key.
    Allowed,
    /// The request is allowed with this value of [`WITHHOLD_HEADER`].
    Withholding(Vec<u8>),
    /// The request could return a denied key.
    Refused,
}

/// The parts of a get's subject, `<api>DIRECT.GET.<stream>[.<key>]` or
/// `<api>STREAM.MSG.GET.<stream>`. An import can give the API any prefix.
struct Get<'a> {
    api: &'a [u8],
    stream: &'a [u8],
    key: Option<&'a [u8]>,
}

/// The body of a get. Unknown and repeated fields are errors, because the stream might read them
/// in another way than we do.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Body {
    last_by_subj: Option<String>,
    next_by_subj: Option<String>,
    multi_last: Option<Vec<String>>,
    batch: Option<i64>,
    seq: Option<u64>,
    #[serde(rename = "start_time")]
    _start_time: IgnoredAny,
    #[serde(rename = "no_hdr")]
    _no_hdr: IgnoredAny,
    #[serde(rename = "max_bytes")]
    _max_bytes: IgnoredAny,
    #[serde(rename = "up_to_seq")]
    _up_to_seq: IgnoredAny,
    #[serde(rename = "up_to_time")]
    _up_to_time: IgnoredAny,
}

/// Checks a request that the user may publish to `subject` as it is written.
#[must_use]
pub fn authorize(permissions: &Permissions, subject: &[u8], payload: &[u8]) -> Verdict {
    let written = namespace::strip_gateway_prefix(subject);
    let Some(get) = Get::parse(written) else { return Verdict::Allowed };
    if !permissions.restricts_publishing() || get.key.is_some_and(|key| !subject::has_wildcard(key))
    {
        return Verdict::Allowed;
    }
    let spellings = [written, &namespace::normalize(written)];
    let gets = spellings.into_iter().filter_map(Get::parse);
    let mut denied: Vec<_> = gets.flat_map(|get| get.denied_keys(permissions)).collect();
    denied.sort_unstable();
    denied.dedup();
    let is_denied = |filter: &[u8]| denied.iter().any(|key| subject::overlap(key, filter));
    let is_refused = if let Some(filter) = get.key {
        // The allow entry `….*` matches the token `>` too, which reaches longer keys.
        let is_too_wide = |subject: &[u8]| {
            permissions.may_publish(subject) && !permissions.may_publish_to_all(subject)
        };
        is_denied(filter) || spellings.into_iter().any(is_too_wide)
    } else if denied.is_empty() {
        false
    } else {
        let Some(body) = Body::parse(payload) else { return Verdict::Refused };
        if body.filters().next().is_none() {
            let is_single = body.seq.is_some_and(|seq| seq > 0) && body.batch.unwrap_or(0) == 0;
            return if is_single {
                Verdict::Withholding(denied.join(&b' '))
            } else {
                Verdict::Refused
            };
        }
        body.filters().any(is_denied)
    };
    if is_refused { Verdict::Refused } else { Verdict::Allowed }
}

/// Whether a get with the header block `block` must not return a message on `subject`.
#[must_use]
pub fn is_withheld(block: &[u8], subject: &[u8]) -> bool {
    let values = headers::pairs(block)
        .filter(|(name, _)| name.eq_ignore_ascii_case(WITHHOLD_HEADER.as_bytes()));
    values
        .flat_map(|(_, value)| value.split(|byte| *byte == b' '))
        .any(|filter| subject::matches(filter, subject))
}

impl<'a> Get<'a> {
    fn parse(subject: &'a [u8]) -> Option<Self> {
        const VERB: &[u8] = b".GET.";
        memchr::memmem::find_iter(subject, VERB).find_map(|at| {
            let (head, rest) = (&subject[..at], &subject[at + VERB.len()..]);
            let api = head.strip_suffix(b"DIRECT").or_else(|| head.strip_suffix(b"STREAM.MSG"))?;
            let mut tokens = rest.splitn(2, |byte| *byte == b'.');
            Some(Self { api, stream: tokens.next()?, key: tokens.next() })
        })
    }

    /// The filters of the stream's keys whose direct gets the user is denied.
    fn denied_keys<'p>(&self, permissions: &'p Permissions) -> Vec<&'p [u8]> {
        let direct = [self.api, b"DIRECT.GET.", self.stream].concat();
        let key_of = |entry: &'p String| {
            let mut rest = entry.as_bytes();
            for token in direct.split(|byte| *byte == b'.') {
                rest = rest
                    .strip_prefix(b"*.")
                    .or_else(|| rest.strip_prefix(token)?.strip_prefix(b"."))?;
            }
            (rest != b">").then_some(rest)
        };
        permissions.rules().publish.deny.iter().filter_map(key_of).collect()
    }
}

impl Body {
    fn parse(payload: &[u8]) -> Option<Self> {
        // Serde would also take an array, and assign its items in the order of our fields.
        payload.trim_ascii_start().starts_with(b"{").then_some(())?;
        serde_json::from_slice(payload).ok()
    }

    /// The keys and filters that select the messages.
    fn filters(&self) -> impl Iterator<Item = &[u8]> {
        let all = self.last_by_subj.iter().chain(&self.next_by_subj);
        all.chain(self.multi_last.iter().flatten())
            .map(String::as_bytes)
            .filter(|filter| !filter.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Lists, Rules};
    use super::*;

    fn permissions(allow: &[&str], deny: &[&str]) -> Permissions {
        let list = |entries: &[&str]| entries.iter().map(|entry| (*entry).to_owned()).collect();
        let publish = Lists { allow: list(allow), deny: list(deny) };
        Permissions::new(Rules { publish, ..Rules::default() })
    }

    #[test]
    fn no_form_of_get_reaches_a_denied_key() {
        let user =
            permissions(&[], &["$JS.API.DIRECT.GET.*.k.secret", "far.DIRECT.GET.S.k.secret"]);
        let withholding = Verdict::Withholding(b"k.secret".to_vec());
        for api in ["$JS.API", "$JS.hub.API", "_GR_.aaaaaa.bbbbbb.$JS.API", "far"] {
            let check = |call: &str, body: &str| {
                authorize(&user, format!("{api}.{call}").as_bytes(), body.as_bytes())
            };
            for (key, expected) in [
                ("k.open", Verdict::Allowed),
                ("k.open.*", Verdict::Allowed),
                ("k.*", Verdict::Refused),
                (">", Verdict::Refused),
            ] {
                assert_eq!(check(&format!("DIRECT.GET.S.{key}"), ""), expected, "{api} {key}");
            }
            for (body, expected) in [
                (r#"{"last_by_subj":"k.open","multi_last":null,"no_hdr":true}"#, &Verdict::Allowed),
                (r#"{"next_by_subj":"other.>","seq":1,"batch":9}"#, &Verdict::Allowed),
                (r#"{"seq":1,"last_by_subj":""}"#, &withholding),
                (r#"{"last_by_subj":"k.\u0073ecret"}"#, &Verdict::Refused),
                (r#"{"next_by_subj":"k.*","seq":1}"#, &Verdict::Refused),
                (r#"{"multi_last":["k.open","*.secret"]}"#, &Verdict::Refused),
                (r#"{"seq":1,"batch":9}"#, &Verdict::Refused),
                (r#"{"start_time":"2000-01-01T00:00:00Z"}"#, &Verdict::Refused),
                (r#"{"last_by_subj":"k.open","LAST_BY_SUBJ":"k.secret"}"#, &Verdict::Refused),
                (r#"["k.open"]"#, &Verdict::Refused),
            ] {
                for call in ["DIRECT.GET.S", "STREAM.MSG.GET.S"] {
                    assert_eq!(check(call, body), *expected, "{api}.{call} {body}");
                }
            }
        }
    }

    #[test]
    fn an_entry_that_names_no_key_of_the_stream_restricts_no_other_get() {
        for entry in ["DIRECT.>", "DIRECT.GET.S", "DIRECT.GET.S.>", "DIRECT.GET.SS.k", "*.GET.T.k"]
        {
            let user = permissions(&[], &[&format!("$JS.API.{entry}")]);
            let verdict = authorize(&user, b"$JS.API.STREAM.MSG.GET.S", br#"{"last_by_subj":">"}"#);
            assert_eq!(verdict, Verdict::Allowed, "{entry}");
        }
    }

    #[test]
    fn a_star_allows_no_full_wildcard() {
        let user = permissions(&["$JS.API.DIRECT.GET.S.k.*"], &[]);
        assert_eq!(authorize(&user, b"$JS.API.DIRECT.GET.S.k.*", b""), Verdict::Allowed);
        assert_eq!(authorize(&user, b"$JS.API.DIRECT.GET.S.k.>", b""), Verdict::Refused);
    }
}
