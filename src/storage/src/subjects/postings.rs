//! Posting lists: how the sequences of one subject are encoded on disk. A list is searched in its
//! encoded form.
//!
//! The newest sequences are in the list itself, and are called its *tail*. Older sequences are in
//! *pages*, which are database entries of their own. For each page, `firsts` has its first sequence
//! and `ends` has the number of sequences up to its end.
//!
//! ```text
//! posting list = tail [firsts ends | 0 footprint...]
//! ```
//!
//! For example, `firsts` = 1, 5000 and `ends` = 900, 1700 describe a page of 900 sequences that
//! starts at 1, and a page of 800 that starts at 5000.
//!
//! A list without pages may instead have a varint for each sequence: the message's packed
//! footprint, or 0 if that is unknown. The 0 before the footprints distinguishes them from
//! `firsts`, which begins with a length of at least 1.

use ringmesh_base::varint;

use crate::types::Footprint;

/// Ascending integers in frame-of-reference encoding.
///
/// The count and the first value are varints. If there are more values, a byte with a width
/// follows, and then each value's offset from the first, in that many bytes. For example, 100, 105,
/// 130 is encoded as 3, 100, 1, 5, 30.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Packed<'a> {
    len: usize,
    base: u64,
    width: usize,
    offsets: &'a [u8],
}

/// A posting list: the sequences of a subject. The default is the empty list; a stored one always
/// has a tail.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Postings<'a> {
    pub(super) tail: Packed<'a>,
    /// The first sequence of each page, which is part of its key.
    pub(super) firsts: Packed<'a>,
    /// For each page, the number of sequences up to its end.
    pub(super) ends: Packed<'a>,
    /// The encoded footprints of the tail, if it has any.
    footprints: &'a [u8],
}

impl<'a> Packed<'a> {
    /// Consumes one list from `input`.
    pub(super) fn parse(input: &mut &'a [u8]) -> Self {
        let len = parse_len(input);
        let base = parse_varint(input);
        if len == 1 {
            return Self { len, base, width: 0, offsets: &[] };
        }
        let width = usize::from(input[0]);
        let (offsets, rest) = input[1..].split_at((len - 1) * width);
        *input = rest;
        Self { len, base, width, offsets }
    }

    /// Appends the encoding of `values`, which must not be empty.
    pub(super) fn encode(values: &[u64], out: &mut Vec<u8>) {
        varint::encode(out, values.len() as u64);
        varint::encode(out, values[0]);
        if let [base, .., last] = values {
            let width = width_of(last - base);
            out.push(width.to_le_bytes()[0]);
            for value in &values[1..] {
                out.extend_from_slice(&(value - base).to_le_bytes()[..width]);
            }
        }
    }

    /// The length of the longest prefix of `values` whose encoded offsets fit in `bytes`.
    pub(super) fn fitting(values: &[u64], bytes: usize) -> usize {
        partition_point(values.len(), |at| at * width_of(values[at] - values[0]) <= bytes)
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, index: usize) -> Option<u64> {
        (index < self.len).then(|| self.at(index))
    }

    pub(super) fn at(&self, index: usize) -> u64 {
        let Some(index) = index.checked_sub(1) else { return self.base };
        let bytes = &self.offsets[index * self.width..][..self.width];
        self.base + bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }

    pub(super) fn last(&self) -> Option<u64> {
        self.get(self.len.wrapping_sub(1))
    }

    pub(super) fn count_below(&self, value: u64) -> usize {
        partition_point(self.len, |index| self.at(index) < value)
    }

    pub(super) fn iter(self) -> impl Iterator<Item = u64> {
        (0..self.len).map(move |index| self.at(index))
    }
}

impl<'a> Postings<'a> {
    pub(super) fn parse(mut input: &'a [u8]) -> Self {
        let tail = Packed::parse(&mut input);
        match input {
            [] => Self { tail, ..Self::default() },
            [0, footprints @ ..] => Self { tail, footprints, ..Self::default() },
            _ => {
                let firsts = Packed::parse(&mut input);
                Self { tail, firsts, ends: Packed::parse(&mut input), footprints: &[] }
            }
        }
    }

    /// The sequences of the tail, each with its footprint if that is known.
    pub(super) fn footprints(self) -> impl Iterator<Item = (u64, Option<Footprint>)> {
        let mut rest = self.footprints;
        self.tail
            .iter()
            .map(move |seq| (seq, varint::parse(&mut rest).ok().and_then(Footprint::unpack)))
    }

    /// Appends the footprints of its sequences to a list without pages, if any of them is known.
    pub(super) fn encode_footprints(
        footprints: impl Iterator<Item = Option<Footprint>>,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        let mut is_any_known = false;
        out.push(0);
        for footprint in footprints {
            is_any_known |= footprint.is_some();
            varint::encode(out, footprint.map_or(0, Footprint::pack).into());
        }
        if !is_any_known {
            out.truncate(start);
        }
    }

    /// Appends the encoding of a posting list. `pages` has the first sequence and the length of
    /// each page.
    pub(super) fn encode(pages: &[(u64, u64)], tail: &[u64], out: &mut Vec<u8>) {
        Packed::encode(tail, out);
        if pages.is_empty() {
            return;
        }
        let mut values: Vec<u64> = pages.iter().map(|(first, _)| *first).collect();
        Packed::encode(&values, out);
        let mut end = 0;
        for (value, (_, len)) in values.iter_mut().zip(pages) {
            end += len;
            *value = end;
        }
        Packed::encode(&values, out);
    }

    pub(super) fn len(&self) -> u64 {
        self.ends.last().unwrap_or(0) + self.tail.len() as u64
    }

    /// The first sequence of a page. The tail counts as the last page.
    pub(super) fn first_of(&self, page: usize) -> Option<u64> {
        if page == self.firsts.len() { self.tail.get(0) } else { self.firsts.get(page) }
    }

    /// The number of sequences before a page.
    pub(super) fn count_before(&self, page: usize) -> u64 {
        page.checked_sub(1).map_or(0, |previous| self.ends.at(previous))
    }

    /// The number of pages, the tail included, that begin below `seq`.
    pub(super) fn pages_below(&self, seq: u64) -> usize {
        match self.tail.get(0) {
            Some(first) if first < seq => self.firsts.len() + 1,
            Some(_) | None => self.firsts.count_below(seq),
        }
    }
}

/// The first index below `len` for which `is_before` is false, or `len`.
pub(super) fn partition_point(len: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let mut low = 0;
    let mut high = len;
    while low < high {
        let middle = low + (high - low) / 2;
        if is_before(middle) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

const fn width_of(offset: u64) -> usize {
    (u64::BITS - offset.leading_zeros()).div_ceil(8) as usize
}

#[inline]
fn parse_varint(input: &mut &[u8]) -> u64 {
    varint::parse(input).expect("the index holds only what it has encoded")
}

#[inline]
pub(super) fn parse_len(input: &mut &[u8]) -> usize {
    usize::try_from(parse_varint(input)).unwrap_or(usize::MAX)
}
