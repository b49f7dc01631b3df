//! The message blocks of nats-server's file store, which its backups also contain before 2.15.

use highway::{HighwayHash, HighwayHasher, Key};
use sha2::{Digest, Sha256};

/// A record of a message block: a message, an erased message or a tombstone.
///
/// The layout, in little-endian with sizes in bytes: length and `HAS_HEADERS` (4), sequence and
/// flags (8), time (8), subject length (2), subject, header length (4, only with `HAS_HEADERS`),
/// headers and payload, checksum (8).
pub struct Record<'a> {
    /// Its encoded length.
    pub len: usize,
    /// The sequence and the flags.
    word: u64,
    /// When it was stored, in nanoseconds since the Unix epoch.
    pub time: u64,
    /// The subject of a message.
    pub subject: &'a [u8],
    /// The bytes of `body` that are headers.
    pub header_len: u32,
    /// Headers and payload.
    pub body: &'a [u8],
    /// See [`parse_verified`](Self::parse_verified).
    pub checksum: [u8; 8],
}

impl<'a> Record<'a> {
    /// The length that the record at the start of `bytes` claims to have.
    pub fn stated_len(bytes: &[u8]) -> Option<usize> {
        Some((u32::from_le_bytes(*bytes.first_chunk()?) & !HAS_HEADERS) as usize)
    }

    /// The record at the start of `bytes`, unless it is incomplete or its lengths disagree.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let first = u32::from_le_bytes(*bytes.first_chunk()?);
        let len = Self::stated_len(bytes)?;
        let (word, rest) = bytes.get(4..len)?.split_first_chunk()?;
        let (time, rest) = rest.split_first_chunk()?;
        let (subject_len, rest) = rest.split_first_chunk()?;
        let (subject, rest) = rest.split_at_checked(u16::from_le_bytes(*subject_len).into())?;
        let (mut body, checksum) = rest.split_last_chunk()?;
        let (word, time, mut header_len) =
            (u64::from_le_bytes(*word), u64::from_le_bytes(*time), 0);
        if first & HAS_HEADERS != 0 {
            let (len, rest) = body.split_first_chunk()?;
            (header_len, body) = (u32::from_le_bytes(*len), rest);
        }
        let record = Self { len, word, time, subject, header_len, body, checksum: *checksum };
        (!record.is_message() || header_len as usize <= body.len()).then_some(record)
    }

    /// The sequence of the message that it holds or removes.
    pub const fn seq(&self) -> u64 {
        self.word & !(REMOVED | ERASED)
    }

    /// Whether it removes an earlier message.
    pub const fn is_tombstone(&self) -> bool {
        self.word & REMOVED != 0
    }

    /// Whether it holds a message, which a later record may have removed.
    pub const fn is_message(&self) -> bool {
        self.word & (REMOVED | ERASED) == 0 && self.word != 0
    }

    /// The header block of a [message](Self::is_message).
    pub fn headers(&self) -> &'a [u8] {
        &self.body[..self.header_len as usize]
    }

    /// Like [`parse`](Self::parse), but the checksum must be right too. The [`hasher`] of block 7
    /// of the stream `S` has the name `S-7`.
    pub fn parse_verified(bytes: &'a [u8], hasher: &HighwayHasher) -> Option<Self> {
        let record = Self::parse(bytes)?;
        let mut hasher = hasher.clone();
        // The sequence and the timestamp.
        hasher.append(&bytes[4..20]);
        hasher.append(record.subject);
        hasher.append(record.body);
        (hasher.finalize64().to_le_bytes() == record.checksum).then_some(record)
    }
}

/// The checksum function of nats-server's files. Its key is the SHA-256 of `name`.
pub fn hasher(name: &str) -> HighwayHasher {
    let digest: [u8; 32] = Sha256::digest(name.as_bytes()).into();
    let (words, _) = digest.as_chunks::<8>();
    HighwayHasher::new(Key(std::array::from_fn(|at| u64::from_le_bytes(words[at]))))
}

/// A flag in a record's length field.
const HAS_HEADERS: u32 = 1 << 31;
/// A flag in a record's sequence field: the record's own message was erased.
const ERASED: u64 = 1 << 63;
/// A flag in a record's sequence field: the record is a tombstone for the earlier message with this
/// sequence.
const REMOVED: u64 = 1 << 62;
