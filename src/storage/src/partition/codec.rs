//! Variable-length integers and byte strings, for input that may be truncated or hostile.

use ringmesh_base::varint::{self, VarintError};

use super::InvalidEntry;

/// Why a record could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParseError {
    /// The input ends inside the record.
    Truncated,
    Invalid(&'static str),
}

impl From<ParseError> for InvalidEntry {
    fn from(error: ParseError) -> Self {
        match error {
            ParseError::Truncated => Self("truncated record"),
            ParseError::Invalid(reason) => Self(reason),
        }
    }
}

/// The unparsed rest of the input.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn byte(&mut self) -> Result<u8, ParseError> {
        let (byte, rest) = self.0.split_first().ok_or(ParseError::Truncated)?;
        self.0 = rest;
        Ok(*byte)
    }

    pub(super) fn varint(&mut self) -> Result<u64, ParseError> {
        varint::parse(&mut self.0).map_err(|error| match error {
            VarintError::Truncated => ParseError::Truncated,
            VarintError::TooLong => ParseError::Invalid("integer too long"),
        })
    }

    /// A byte string of at most `len_max` bytes.
    pub(super) fn bytes(&mut self, len_max: usize) -> Result<&'a [u8], ParseError> {
        let len = usize::try_from(self.varint()?).ok().filter(|len| *len <= len_max);
        let len = len.ok_or(ParseError::Invalid("byte string too long"))?;
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(ParseError::Truncated)?;
        self.0 = rest;
        Ok(bytes)
    }
}

/// Appends a byte string with its length.
#[inline]
pub(super) fn encode_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    varint::encode(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}
