//! Interest digests, a Ringmesh extension of the route protocol.
//!
//! Interest rarely changes during a short disconnect. If both servers advertise the capability,
//! each sends `RI= [account] seed count sum` in place of an account's interest. If the receiver's
//! retained interest has that digest, it is restored. Otherwise the receiver responds with
//! `RI- [account]`, which requests a full sync.
//!
//! The digest is a sum of keyed hashes, so it is independent of order. The key is random each time,
//! so that clients cannot craft collisions. The hash function is part of the wire format and must
//! not change.

use std::hash::Hasher as _;

use base::subject::Name;
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use super::RouteError;
use super::encode::{name_len, word};
use crate::encode::{CRLF, U32_DIGITS_MAX, decimal};
use crate::line::{Words, is_blank_or_cr, parse_size};

/// A digest of some interest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The key of the hashes.
    pub seed: u128,
    /// The number of entries.
    pub count: u32,
    /// The wrapping sum of their hashes.
    pub sum: u128,
}

impl Digest {
    /// An empty digest.
    #[must_use]
    pub const fn new(seed: u128) -> Self {
        Self { seed, count: 0, sum: 0 }
    }

    /// Adds an entry. The weight counts only for queue groups.
    pub fn add(&mut self, subject: &[u8], queue: Option<&[u8]>, weight: u32) {
        let mut hasher = SipHasher13::new_with_key(&self.seed.to_le_bytes());
        // The length prefix separates the subject from the group.
        hasher.write(&(subject.len() as u64).to_le_bytes());
        hasher.write(subject);
        if let Some(queue) = queue {
            hasher.write(&weight.to_le_bytes());
            hasher.write(queue);
        }
        self.count = self.count.saturating_add(1);
        self.sum = self.sum.wrapping_add(hasher.finish128().as_u128());
    }
}

/// Appends `RI=`.
///
/// `account` is `None` on a connection whose lines carry none.
pub fn encode_digest(out: &mut Vec<u8>, account: Option<&Name>, digest: &Digest) {
    out.reserve(digest_len_max(account));
    out.extend_from_slice(b"RI=");
    if let Some(account) = account {
        word(out, account);
    }
    out.push(b' ');
    hex(out, digest.seed);
    out.push(b' ');
    decimal(out, digest.count.into());
    out.push(b' ');
    hex(out, digest.sum);
    out.extend_from_slice(CRLF);
}

/// Appends `RI-`.
pub fn encode_digest_mismatch(out: &mut Vec<u8>, account: Option<&Name>) {
    out.extend_from_slice(b"RI-");
    if let Some(account) = account {
        word(out, account);
    }
    out.extend_from_slice(CRLF);
}

/// The maximum length of either line.
pub fn digest_len_max(account: Option<&Name>) -> usize {
    const FIXED: usize = "RI=".len() + 2 * (1 + HEX_DIGITS) + 1 + U32_DIGITS_MAX + CRLF.len();
    FIXED + name_len(account)
}

/// Reads the arguments of `RI=`.
pub(super) fn parse_digest(
    args: &[u8],
    accounts: bool,
) -> Result<(Option<&[u8]>, Digest), RouteError> {
    let words = Words::<4>::split(args, is_blank_or_cr).ok_or(RouteError::BadArguments)?;
    let (account, words) = named(words.as_slice(), accounts)?;
    let [seed, count, sum] = *words else { return Err(RouteError::BadArguments) };
    let (Some(seed), Some(count), Some(sum)) = (parse_hex(seed), parse_size(count), parse_hex(sum))
    else {
        return Err(RouteError::BadArguments);
    };
    Ok((account, Digest { seed, count, sum }))
}

/// Reads the arguments of `RI-`.
pub(super) fn parse_digest_mismatch(
    args: &[u8],
    accounts: bool,
) -> Result<Option<&[u8]>, RouteError> {
    let words = Words::<1>::split(args, is_blank_or_cr).ok_or(RouteError::BadArguments)?;
    match named(words.as_slice(), accounts)? {
        (account, []) => Ok(account),
        (_, _more) => Err(RouteError::BadArguments),
    }
}

type Named<'a, 'w> = (Option<&'a [u8]>, &'w [&'a [u8]]);

fn named<'a, 'w>(words: &'w [&'a [u8]], accounts: bool) -> Result<Named<'a, 'w>, RouteError> {
    match words {
        words if !accounts => Ok((None, words)),
        [account, words @ ..] => Ok((Some(account), words)),
        [] => Err(RouteError::BadArguments),
    }
}

fn hex(out: &mut Vec<u8>, number: u128) {
    for shift in (0..HEX_DIGITS).rev() {
        let digit = (number >> (4 * shift)) & 0xf;
        out.push(b"0123456789abcdef"[digit as usize]);
    }
}

fn parse_hex(word: &[u8]) -> Option<u128> {
    // The standard parser takes a sign, too.
    if word.len() != HEX_DIGITS || !word.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u128::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok()
}

/// Hexadecimal digits of 128 bits.
const HEX_DIGITS: usize = 32;

#[cfg(test)]
mod tests {
    use base::subject::valid;

    use super::*;

    type Entry = (&'static [u8], Option<&'static [u8]>, u32);

    fn digest(seed: u128, entries: &[Entry]) -> Digest {
        let mut digest = Digest::new(seed);
        entries.iter().for_each(|(subject, queue, weight)| digest.add(subject, *queue, *weight));
        digest
    }

    #[test]
    fn a_digest_does_not_depend_on_order() {
        let entries: [Entry; 3] = [(b"a", None, 1), (b"b", Some(b"q"), 2), (b"c.>", None, 1)];
        let turned = [entries[2], entries[0], entries[1]];
        assert_eq!(digest(7, &entries), digest(7, &turned));
        assert_ne!(digest(7, &entries).sum, digest(8, &entries).sum, "the seed counts");
    }

    #[test]
    fn every_field_affects_the_digest() {
        let base: Entry = (b"a.b", Some(b"q"), 2);
        let others: [Entry; 6] = [
            (b"a.c", Some(b"q"), 2),
            (b"a.b", Some(b"p"), 2),
            (b"a.b", Some(b"q"), 3),
            (b"a.b", None, 2),
            (b"a.bq", Some(b""), 2),
            (b"a", Some(b".bq"), 2),
        ];
        for other in others {
            assert_ne!(digest(7, &[base]), digest(7, &[other]), "{other:?}");
        }
        assert_ne!(digest(7, &[base]), digest(7, &[base, base]));
        assert_eq!(digest(7, &[(b"a", None, 1)]), digest(7, &[(b"a", None, 9)]), "one or none");
    }

    #[test]
    fn hash_is_stable_across_versions() {
        let sum = digest(7, &[(b"orders.*", None, 1), (b"jobs", Some(b"workers"), 3)]).sum;
        assert_eq!(format!("{sum:032x}"), "2302a4609264ea2c7c2aaca9d69102a0");
    }

    #[test]
    fn digest_lines_round_trip() {
        let expected = digest(u128::MAX - 5, &[(b"a", None, 1), (b"b", Some(b"q"), 2)]);
        for account in [None, Some(&b"$G"[..])] {
            let mut line = Vec::new();
            encode_digest(&mut line, account.map(valid::name), &expected);
            assert!(line.len() <= digest_len_max(account.map(valid::name)));
            let args = line.strip_prefix(b"RI=").unwrap().strip_suffix(b"\r\n").unwrap();
            assert_eq!(parse_digest(args, account.is_some()), Ok((account, expected)));
            let mut line = Vec::new();
            encode_digest_mismatch(&mut line, account.map(valid::name));
            let args = line.strip_prefix(b"RI-").unwrap().strip_suffix(b"\r\n").unwrap();
            assert_eq!(parse_digest_mismatch(args, account.is_some()), Ok(account));
        }
    }

    #[test]
    fn malformed_digest_is_rejected() {
        let (good, short) = ("0".repeat(32), "0".repeat(31));
        let check = |args: String| {
            assert_eq!(
                parse_digest(args.as_bytes(), false),
                Err(RouteError::BadArguments),
                "{args}"
            );
        };
        check(String::new());
        check(format!("{good} 1"));
        check(format!("{good} 1 {good} 1"));
        check(format!("{short} 1 {good}"));
        check(format!("{good} x {good}"));
        check(format!("{good} 1 +{short}"));
        check(format!("{good} 1 g{short}"));
        assert_eq!(parse_digest(b"", true), Err(RouteError::BadArguments));
        assert_eq!(parse_digest_mismatch(b"", true), Err(RouteError::BadArguments));
        assert_eq!(parse_digest_mismatch(b"$G", false), Err(RouteError::BadArguments));
    }
}
