//! Subject validation and wildcard matching.
//!
//! A subject is bytes in any encoding, split into tokens by `.`. The token `*` matches one token.
//! The token `>` at the end matches one or more tokens. Inside a longer token, both are ordinary
//! bytes: `foo*` and `a>` are literals.
//!
//! The functions here compare one filter with one subject, and need no preparation. The router uses
//! a trie instead, which is tested against these functions.

pub mod transform;
mod types;
pub mod valid;

use memchr::{memchr, memchr_iter, memchr2};

pub use types::{
    Bounds, Filter, FilterBuf, Name, NameBuf, SharedName, Subject, SubjectBuf, SubjectError,
};

/// Whether `filter` is well-formed, and within the size limits for what a client may send; see
/// [`Filter::parse`].
pub fn is_valid_filter(filter: &[u8]) -> bool {
    Filter::parse(filter).is_ok()
}

/// Whether `subject` names one subject only: a valid filter without wildcards.
pub fn is_valid_literal(subject: &[u8]) -> bool {
    is_valid_filter(subject) && !has_wildcard(subject)
}

/// Whether `subject` has a token `*`, or ends in a token `>`.
///
/// A `>` before the end makes a subject an invalid filter, not a wildcard.
pub fn has_wildcard(subject: &[u8]) -> bool {
    // Fast path: most subjects contain neither byte.
    memchr2(b'*', b'>', subject).is_some() && has_wildcard_token(subject)
}

/// How many tokens `subject` has. The empty subject counts as one empty token.
pub fn token_count(subject: &[u8]) -> usize {
    1 + memchr_iter(b'.', subject).count()
}

/// Whether a message to `subject` reaches a subscription to `filter`.
///
/// `subject` is literal: its wildcards match only themselves or a filter wildcard. A subject with
/// an empty token matches nothing. The result is unspecified unless `filter` is
/// [valid](is_valid_filter).
pub fn matches(filter: &[u8], subject: &[u8]) -> bool {
    incur_comparison(filter, subject);
    // Most subjects differ before the first wildcard, which shows without splitting them.
    let mut literal =
        filter.iter().zip(subject).take_while(|(byte, _)| !matches!(byte, b'*' | b'>'));
    if literal.any(|(wanted, byte)| wanted != byte) {
        return false;
    }
    let mut wanted = filter.split(|&b| b == b'.');
    let mut tokens = subject.split(|&b| b == b'.');
    loop {
        match (wanted.next(), tokens.next()) {
            (Some(_), Some(b"")) => return false,
            (Some(b">"), Some(_)) => return tokens.all(|token| !token.is_empty()),
            (Some(want), Some(token)) if want == b"*" || want == token => {}
            (None, None) => return true,
            (Some(_) | None, Some(_)) | (Some(_), None) => return false,
        }
    }
}

/// Whether some subject matches both valid filters.
pub fn overlap(one: &[u8], other: &[u8]) -> bool {
    incur_comparison(one, other);
    let mut ones = one.split(|&b| b == b'.');
    let mut others = other.split(|&b| b == b'.');
    loop {
        match (ones.next(), others.next()) {
            (Some(b">"), Some(_)) | (Some(_), Some(b">")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == b"*" || b == b"*" => {}
            (Some(_), Some(_) | None) | (None, Some(_)) => return false,
        }
    }
}

/// The filter that matches exactly the subjects that both valid filters match, such as `a.b.c` for
/// `a.*.c` and `a.b.>`. `None` if there is no such subject.
pub fn intersection(one: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let is_dot = |byte: &u8| *byte == b'.';
    let mut ones = one.split(is_dot);
    let mut others = other.split(is_dot);
    let mut both = Vec::with_capacity(one.len().max(other.len()));
    loop {
        // Take the more specific token. Where one filter has `>`, all remaining tokens of the other
        // filter (`rest`) follow.
        let (token, rest) = match (ones.next(), others.next()) {
            (None, None) => break,
            (Some(b">"), Some(token)) => (token, Some(&mut others)),
            (Some(token), Some(b">")) => (token, Some(&mut ones)),
            (Some(a), Some(b)) if a == b || b == b"*" => (a, None),
            (Some(b"*"), Some(b)) => (b, None),
            (Some(_), Some(_) | None) | (None, Some(_)) => return None,
        };
        both.extend_from_slice(token);
        both.push(b'.');
        if let Some(rest) = rest {
            rest.for_each(|token| {
                both.extend_from_slice(token);
                both.push(b'.');
            });
            break;
        }
    }
    both.pop();
    Some(both)
}

/// Whether every subject that matches `inner` also matches `outer`. Both must be valid.
pub fn covers(outer: &[u8], inner: &[u8]) -> bool {
    incur_comparison(outer, inner);
    let mut wanted = outer.split(|&b| b == b'.');
    let mut tokens = inner.split(|&b| b == b'.');
    loop {
        match (wanted.next(), tokens.next()) {
            (Some(b">"), Some(_)) | (None, None) => return true,
            (Some(want), Some(token)) if want == token || (want == b"*" && token != b">") => {}
            (Some(_) | None, Some(_)) | (Some(_), None) => return false,
        }
    }
}

/// Charges the connection that is being served for a token-wise comparison, which takes about a
/// nanosecond per byte. A connection that has used up its share of time must let others run.
fn incur_comparison(one: &[u8], other: &[u8]) {
    super::work::incur(one.len().min(other.len()) as u64);
}

/// Whether `subject` has a gateway or Raft prefix, which is reserved for servers.
#[inline]
pub fn is_reserved(subject: &[u8]) -> bool {
    is_below_any(subject, &[b"_GR_.", b"$GR.", b"$NRG."]) || subject == b"$NRG."
}

/// Whether `subject` has the Raft prefix, which system account clients may publish to.
#[inline]
pub fn is_raft_subject(subject: &[u8]) -> bool {
    subject.starts_with(b"$NRG.")
}

/// Whether `reply` is a reply subject reserved for servers.
#[inline]
pub fn is_reserved_reply(reply: &[u8]) -> bool {
    is_below_any(reply, &[b"_R_.", b"_GR_.", b"$GR.", b"$JS.ACK."]) || reply == b"_R_."
}

/// The subject and reply that a client sees for a routed message.
///
/// JetStream deliveries are routed under the deliver subject, with
/// `<ack subject>@<original subject>` as the reply. Stream and consumer names may contain `@`, so
/// the separator is the first one after the eighth dot.
///
/// A gateway prefix is stripped from the reply.
#[inline]
pub fn delivered_as<'a>(
    subject: &'a [u8],
    reply: Option<&'a [u8]>,
) -> (&'a [u8], Option<&'a [u8]>) {
    match reply {
        // Called for every message; the first bytes rule out ordinary inboxes.
        Some(reply @ ([b'$', ..] | [b'_', b'G', ..])) => {
            let reply = without_gateway_prefix(reply).unwrap_or(reply);
            match split_acknowledgement(reply) {
                Some((reply, subject)) => (subject, Some(reply)),
                None => (subject, Some(reply)),
            }
        }
        Some(_) | None => (subject, reply),
    }
}

/// The length of the gateway reply prefix `_GR_.<cluster>.<server>.`.
pub const GATEWAY_PREFIX_LEN: usize = "_GR_.".len() + 2 * (GATEWAY_HASH_LEN + 1);
/// The length of the cluster and server hashes in that prefix.
pub const GATEWAY_HASH_LEN: usize = 6;

/// Strips one gateway reply prefix; `None` if there is none.
#[must_use]
pub fn without_gateway_prefix(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.get(GATEWAY_PREFIX_LEN..).filter(|rest| !rest.is_empty())?;
    subject.starts_with(b"_GR_.").then_some(rest)
}

/// The cluster and server hashes of a gateway reply prefix.
#[must_use]
pub fn gateway_hashes(subject: &[u8]) -> Option<(&[u8], &[u8])> {
    without_gateway_prefix(subject)?;
    let hashes = &subject["_GR_.".len()..GATEWAY_PREFIX_LEN];
    Some((&hashes[..GATEWAY_HASH_LEN], &hashes[GATEWAY_HASH_LEN + 1..][..GATEWAY_HASH_LEN]))
}

fn split_acknowledgement(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    const DOTS: usize = 8;
    if !reply.starts_with(b"$JS.ACK.") {
        return None;
    }
    let dots_before = |at: usize| memchr_iter(b'.', &reply[..at]).count();
    let at = memchr_iter(b'@', reply).find(|at| dots_before(*at) >= DOTS)?;
    let subject = &reply[at + 1..];
    (!subject.is_empty()).then_some((&reply[..at], subject))
}

/// The queue group that only servers may join.
pub const RESERVED_QUEUE: &Name = Name::from_static("_sys_");
/// The queue group in which the servers of a cluster take JetStream API requests.
pub const API_QUEUE: &Name = Name::from_static("_js_api_");

fn has_wildcard_token(subject: &[u8]) -> bool {
    let mut rest = Some(subject);
    while let Some(tail) = rest {
        let (token, next) = split_token(tail);
        if token == b"*" || (token == b">" && next.is_none()) {
            return true;
        }
        rest = next;
    }
    false
}

fn split_token(subject: &[u8]) -> (&[u8], Option<&[u8]>) {
    match memchr(b'.', subject) {
        Some(dot) => (&subject[..dot], Some(&subject[dot + 1..])),
        None => (subject, None),
    }
}

/// Whether `subject` extends one of `prefixes`, which all start with `_` or `$`. This runs for
/// every message, so the first byte is tested first.
fn is_below_any(subject: &[u8], prefixes: &[&[u8]]) -> bool {
    matches!(subject, [b'_' | b'$', ..])
        && prefixes
            .iter()
            .any(|&prefix| subject.len() > prefix.len() && subject.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LITERAL: (bool, bool) = (true, true);
    const WILDCARD: (bool, bool) = (true, false);
    const INVALID: (bool, bool) = (false, false);

    #[track_caller]
    fn check(subject: &str, expected: (bool, bool)) {
        let bytes = subject.as_bytes();
        let found = (is_valid_filter(bytes), is_valid_literal(bytes));
        assert_eq!(found, expected, "subject {subject:?}");
        if is_valid_filter(bytes) {
            assert_eq!(has_wildcard(bytes), !expected.1, "subject {subject:?}");
        }
    }

    #[test]
    fn a_filter_has_no_empty_token_and_ends_in_its_only_full_wildcard() {
        for subject in ["foo", "foo.bar", "foo*", "*x", "a>", ">a", "**", ">>", "a.b*c.d", "$SYS"] {
            check(subject, LITERAL);
        }
        for subject in ["*", ">", "a.*", "*.a", "a.>", "*.*", "*.>", "a.*.b"] {
            check(subject, WILDCARD);
        }
        for subject in ["", ".", "..", ".a", "a.", "a..b", ">.a", "a.>.b", "a b", "a\tb", "a\r"] {
            check(subject, INVALID);
        }
    }

    #[test]
    fn control_characters_are_invalid_and_other_bytes_are_ordinary() {
        for subject in ["a\0b", "a\x0bb", "a\x0cb", "a\x7f"] {
            check(subject, INVALID);
        }
        check("\u{a0}", LITERAL);
    }

    #[test]
    fn server_prefixes_are_reserved() {
        for subject in ["_GR_.x", "$GR.x", "$NRG.x"] {
            assert!(is_reserved(subject.as_bytes()), "subject {subject:?}");
        }
        for subject in ["_GR_", "_GR_.", "_R_.x", "$JS.ACK.x", "$SYS.x", "", "a"] {
            assert!(!is_reserved(subject.as_bytes()), "subject {subject:?}");
        }
        for reply in ["_R_.x", "_GR_.x", "$GR.x", "$JS.ACK.x"] {
            assert!(is_reserved_reply(reply.as_bytes()), "reply {reply:?}");
        }
        for reply in ["$NRG.x", "$SYS.x", "_GR_.", "_INBOX.x", ""] {
            assert!(!is_reserved_reply(reply.as_bytes()), "reply {reply:?}");
        }
    }

    #[track_caller]
    fn check_delivered(reply: &str, expected: Option<(&str, &str)>) {
        let (subject, reply_to) = expected.unwrap_or(("foo", reply));
        let found = delivered_as(b"foo", Some(reply.as_bytes()));
        assert_eq!(found, (subject.as_bytes(), Some(reply_to.as_bytes())), "reply {reply:?}");
    }

    #[test]
    fn jetstream_delivery_restores_the_original_subject() {
        let ack = "$JS.ACK.S.C.1.1.1.17.0";
        check_delivered(&format!("{ack}@s.a"), Some(("s.a", ack)));
        check_delivered(&format!("{ack}@s.a@b"), Some(("s.a@b", ack)));
        check_delivered(&format!("{ack}@a..b"), Some(("a..b", ack)));
        let ack = "$JS.ACK.S@x.C@y.1.1.1.17.0";
        check_delivered(&format!("{ack}@s.a"), Some(("s.a", ack)));
        let ack = "$JS.ACK._.h.S.C.1.1.1.17.0.x";
        check_delivered(&format!("{ack}@s.a"), Some(("s.a", ack)));
        let ack = "$JS.ACK.........";
        check_delivered(&format!("{ack}@s"), Some(("s", ack)));
    }

    #[test]
    fn gateway_prefix_is_stripped_from_replies() {
        check_delivered("_GR_.NUmM6c.P6govl.in.1", Some(("foo", "in.1")));
        let ack = "$JS.ACK.S.C.1.1.1.17.0";
        check_delivered(&format!("_GR_.NUmM6c.P6govl.{ack}@s.a"), Some(("s.a", ack)));
        check_delivered("_GR_.NUmM6c.P6govl.", None);
        let hashes = Some((&b"NUmM6c"[..], &b"P6govl"[..]));
        assert_eq!(gateway_hashes(b"_GR_.NUmM6c.P6govl.in.1"), hashes);
        assert_eq!(gateway_hashes(b"_GR_.NUmM6c.P6govl"), None);
        assert_eq!(gateway_hashes(b"_INBOX.abcdefghijklmnopqrst.1"), None);
    }

    #[test]
    fn other_replies_are_unchanged() {
        for reply in [
            "$JS.ACK.S.C.1.1.1.17.0",
            "$JS.ACK.S.C.1.1.1.17.0@",
            "$JS.ACK.S.C.1.1.17.0@s.a",
            "$JS.ACK@.......@s.a",
            "$JS.ACX.S.C.1.1.1.17.0@s.a",
            "_INBOX.a.b.c.d.e.f.g.h.i@s.a",
            "$SYS.a",
            "$",
            "",
        ] {
            check_delivered(reply, None);
        }
        assert_eq!(delivered_as(b"foo", None), (&b"foo"[..], None));
    }

    #[test]
    fn tokens_are_counted_by_their_dots() {
        for (subject, count) in [("", 1), ("a", 1), ("a.b", 2), ("a..", 3)] {
            assert_eq!(token_count(subject.as_bytes()), count, "subject {subject:?}");
        }
    }

    #[track_caller]
    fn check_match(filter: &str, subject: &str, expected: bool) {
        let found = matches(filter.as_bytes(), subject.as_bytes());
        assert_eq!(found, expected, "filter {filter:?} subject {subject:?}");
    }

    #[test]
    fn a_star_matches_one_token_and_the_full_wildcard_the_rest() {
        for (filter, subject) in [
            ("a", "a"),
            ("*", "a"),
            (">", "a"),
            (">", "a.b.c"),
            ("a.*", "a.b"),
            ("a.>", "a.b"),
            ("a.>", "a.b.c"),
            ("*.b.*", "a.b.c"),
            ("foo*", "foo*"),
        ] {
            check_match(filter, subject, true);
        }
        for (filter, subject) in [
            ("a", "A"),
            ("a", "a.b"),
            ("*", "a.b"),
            ("a.>", "a"),
            ("a.*", "a"),
            ("a.*", "a.b.c"),
            ("foo*", "foobar"),
            ("a>", "ab"),
        ] {
            check_match(filter, subject, false);
        }
    }

    #[test]
    fn filters_overlap_where_a_subject_reaches_both() {
        for (one, other, overlaps, covered) in [
            ("a.b", "a.b", true, true),
            ("a.*", "a.b", true, true),
            ("a.>", "a.*.c", true, true),
            (">", "a", true, true),
            ("a.b", "a.*", true, false),
            ("a.*", "a.>", true, false),
            ("*.b", "a.*", true, false),
            ("a.*", "a.b.c", false, false),
            ("a.>", "a", false, false),
            ("a", "b", false, false),
        ] {
            let one = one.as_bytes();
            let other = other.as_bytes();
            assert_eq!(overlap(one, other), overlaps, "{one:?} {other:?}");
            assert_eq!(overlap(other, one), overlaps, "{other:?} {one:?}");
            assert_eq!(covers(one, other), covered, "{one:?} {other:?}");
        }
    }

    #[test]
    fn wildcards_that_are_published_are_taken_literally() {
        check_match("foo.*", "foo.*", true);
        check_match("foo.bar", "foo.*", false);
        check_match("foo.*", "foo.>", true);
        check_match("foo.>", "foo.>.bar", true);
    }

    #[test]
    fn empty_token_matches_nothing() {
        for filter in [">", "*", "a.>", "*.*", "*.>"] {
            for subject in ["", ".", "a.", ".a", "a..b", "a.b."] {
                check_match(filter, subject, false);
            }
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(filter: Vec<u8>, subject: Vec<u8>) {
            delivered_as(&filter, Some(&subject));
            matches(&filter, &subject);
            has_wildcard(&subject);
            prop_assert!(!is_valid_literal(&subject) || is_valid_filter(&subject));
        }

        #[test]
        fn every_valid_literal_matches_itself_and_everything(subject in "[ab*>.]{1,8}") {
            let subject = subject.as_bytes();
            if is_valid_literal(subject) {
                prop_assert!(matches(subject, subject));
                prop_assert!(matches(b">", subject));
                prop_assert!(!has_wildcard(subject));
            }
        }
    }
}
