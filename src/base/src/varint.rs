//! Unsigned LEB128 integers: seven bits in each byte, the lowest first. The top bit of a byte says
//! that another follows.
//!
//! This is the varint of Go's `encoding/binary`, protobuf, S2, MQTT and our own log.

/// The most bytes that a `u64` takes.
pub const LEN_MAX: usize = 10;

/// Appends `value` in as few bytes as possible.
#[inline]
pub fn encode(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Consumes an integer from the front of `input`. Bits beyond the 64th are dropped.
///
/// # Errors
/// If the integer does not end within `input` or [`LEN_MAX`] bytes. Nothing is consumed then.
#[inline]
pub fn parse(input: &mut &[u8]) -> Result<u64, VarintError> {
    parse_within(input, LEN_MAX)
}

/// Like [`parse`], for a format that allows only `len_max` bytes, at most [`LEN_MAX`].
///
/// # Errors
/// If the integer does not end within `input` or `len_max` bytes. Nothing is consumed then.
#[inline]
pub fn parse_within(input: &mut &[u8], len_max: usize) -> Result<u64, VarintError> {
    let mut rest = *input;
    let mut value = 0;
    let mut shift = 0;
    while shift < 7 * len_max {
        let [byte, after @ ..] = rest else { return Err(VarintError::Truncated) };
        rest = after;
        value |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            *input = rest;
            return Ok(value);
        }
        shift += 7;
    }
    Err(VarintError::TooLong)
}

/// Why an integer could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VarintError {
    /// The input ends inside the integer. More input may complete it.
    #[error("a number is truncated")]
    Truncated,
    /// The integer has more bytes than the format allows.
    #[error("a number is too long")]
    TooLong,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_round_trip_and_a_prefix_is_truncated() {
        let longest = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        let cases: [(u64, &[u8]); 4] =
            [(0, &[0]), (127, &[0x7f]), (300, &[0xac, 2]), (u64::MAX, &longest)];
        for (value, bytes) in cases {
            let mut out = Vec::new();
            encode(&mut out, value);
            assert_eq!(out, bytes);
            out.push(7);
            let mut rest = &out[..];
            assert_eq!((parse(&mut rest), rest), (Ok(value), &[7][..]));
            for cut in 0..bytes.len() {
                let mut rest = &bytes[..cut];
                assert_eq!((parse(&mut rest), rest.len()), (Err(VarintError::Truncated), cut));
            }
        }
    }

    #[test]
    fn an_overlong_integer_is_refused_without_waiting_for_its_end() {
        assert_eq!(parse(&mut &[0x80; LEN_MAX][..]), Err(VarintError::TooLong));
        assert_eq!(parse_within(&mut &[0x80, 0x80, 0][..], 2), Err(VarintError::TooLong));
        assert_eq!(parse_within(&mut &[0x80, 0x80, 0][..], 3), Ok(0));
    }
}
