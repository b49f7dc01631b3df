//! The binary encoding of the stream and consumer state that is persisted.
//!
//! Integers up to 250 take one byte. Larger ones are a width tag followed by 2, 4 or 8
//! little-endian bytes. Byte strings are length-prefixed.

/// The largest single-byte integer. Higher byte values are width tags.
const SMALL: u64 = 250;
const TWO_BYTES: u8 = 251;
const FOUR_BYTES: u8 = 252;
const EIGHT_BYTES: u8 = 253;

/// Encodes fields into a buffer.
#[derive(Debug)]
pub(crate) struct Fields<'a>(pub(crate) &'a mut Vec<u8>);

impl Fields<'_> {
    /// Appends an integer.
    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        let bytes = number.to_le_bytes();
        let (tag, length) = match number {
            0..=SMALL => (bytes[0], 0),
            251..=0xffff => (TWO_BYTES, 2),
            0x1_0000..=0xffff_ffff => (FOUR_BYTES, 4),
            _ => (EIGHT_BYTES, 8),
        };
        self.0.push(tag);
        self.0.extend_from_slice(&bytes[..length]);
        self
    }

    /// Appends a byte string.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
        self
    }
}

/// Decodes fields from a buffer.
#[derive(Clone, Debug)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads an integer.
    ///
    /// # Errors
    /// If the input is truncated or the tag is invalid.
    pub(crate) fn number(&mut self) -> Result<u64, String> {
        let (tag, rest) = self.0.split_first().ok_or("unexpected end of data")?;
        let length = match *tag {
            TWO_BYTES => 2,
            FOUR_BYTES => 4,
            EIGHT_BYTES => 8,
            254.. => return Err("invalid integer tag".into()),
            small => {
                self.0 = rest;
                return Ok(small.into());
            }
        };
        let (bytes, rest) = rest.split_at_checked(length).ok_or("unexpected end of data")?;
        self.0 = rest;
        let mut number = [0; 8];
        number[..length].copy_from_slice(bytes);
        Ok(u64::from_le_bytes(number))
    }

    /// Reads a 32-bit integer.
    ///
    /// # Errors
    /// If the input is malformed or the value is out of range.
    pub(crate) fn small(&mut self) -> Result<u32, String> {
        u32::try_from(self.number()?).map_err(|error| error.to_string())
    }

    /// Reads a byte string.
    ///
    /// # Errors
    /// If the input is malformed.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], String> {
        let len = usize::try_from(self.number()?).map_err(|error| error.to_string())?;
        let (bytes, rest) = self.0.split_at_checked(len).ok_or("unexpected end of data")?;
        self.0 = rest;
        Ok(bytes)
    }

    /// Reads a string.
    ///
    /// # Errors
    /// If the input is malformed or not UTF-8.
    pub(crate) fn text(&mut self) -> Result<&'a str, String> {
        std::str::from_utf8(self.bytes()?).map_err(|error| error.to_string())
    }

    /// Reads a count-prefixed list of integers.
    ///
    /// # Errors
    /// If the input is malformed.
    pub(crate) fn numbers(&mut self) -> Result<Vec<u64>, String> {
        let count = self.number()?;
        // Each integer takes at least one byte, so a larger count means corrupt input.
        if count > self.0.len() as u64 {
            return Err("unexpected end of data".into());
        }
        (0..count).map(|_| self.number()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip() {
        let numbers = [0, 1, 250, 251, 0xffff, 0x1_0000, 0xffff_ffff, 1 << 32, u64::MAX];
        let mut all = Vec::new();
        for number in numbers {
            Fields(&mut all).number(number).bytes(b"text");
        }
        assert_eq!(all.len(), 4 + 2 * 3 + 2 * 5 + 2 * 9 - 1 + numbers.len() * 5);
        let mut reader = Reader(&all);
        for number in numbers {
            assert_eq!((reader.number(), reader.text()), (Ok(number), Ok("text")));
        }
        assert!(reader.number().is_err());
        for end in 0..all.len() {
            let mut truncated = Reader(&all[..end]);
            assert!(
                (0..numbers.len())
                    .any(|_| truncated.number().and_then(|_| truncated.bytes()).is_err())
            );
        }
    }
}
