//! The on-disk format of the journal.
//!
//! ```text
//! block   = header (64 bytes) + records, padded with zeros to whole pages
//! header  = magic | journal | number | first | durable | length | before | records | epoch
//!           | cipher | checksum
//! record  = length | kind | index | body
//! ```
//!
//! Integers are little-endian. Unused space has no magic number, and stale blocks in a recycled
//! segment have lower numbers. `before` chains each block to its predecessor's checksum.

use super::{Position, RecordKind};

/// The size of a block header.
pub(super) const HEADER: usize = 64;
/// The size of a record header.
pub(super) const RECORD_HEADER: usize = INDEX + 8;
/// The offset of the index in a record header.
const INDEX: usize = 5;
/// The last byte is the format version.
const MAGIC: [u8; 8] = *b"RINGJRN\x03";
/// The offset of the checksum, which is the last header field.
const CHECKSUM: usize = 60;

/// A block header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockHeader {
    /// The journal's id.
    pub(super) journal: u64,
    /// Strictly increasing. Numbers are skipped after a restart.
    pub(super) number: u64,
    /// The position before its first record.
    pub(super) first: Position,
    /// The highest block number that was durable when this block was sealed.
    pub(super) durable: u64,
    /// The length of header and records, without padding.
    pub(super) length: u32,
    /// The previous block's checksum.
    pub(super) before: u32,
    /// The record count.
    pub(super) records: u32,
    /// The epoch, incremented each time the journal is opened.
    pub(super) epoch: u32,
    /// The encryption algorithm; 0 for plaintext.
    pub(super) cipher: u32,
}

impl BlockHeader {
    /// The position of its last record.
    pub(super) const fn last(&self) -> Position {
        Position(self.first.0 + self.records as u64)
    }
}

/// Whether `bytes` starts with a block of an unsupported format version.
pub(super) fn is_other_version(bytes: &[u8]) -> bool {
    let (name, _) = MAGIC.split_at(7);
    bytes.starts_with(name) && !bytes.starts_with(&MAGIC)
}

/// Fills in the header of a complete block and returns its checksum.
pub(super) fn seal(block: &mut [u8], header: &BlockHeader) -> u32 {
    let mut at = 0;
    let mut put = |bytes: &[u8]| {
        block[at..at + bytes.len()].copy_from_slice(bytes);
        at += bytes.len();
    };
    put(&MAGIC);
    put(&header.journal.to_le_bytes());
    put(&header.number.to_le_bytes());
    put(&header.first.0.to_le_bytes());
    put(&header.durable.to_le_bytes());
    put(&header.length.to_le_bytes());
    put(&header.before.to_le_bytes());
    put(&header.records.to_le_bytes());
    put(&header.epoch.to_le_bytes());
    put(&header.cipher.to_le_bytes());
    let checksum = checksum_of(block);
    block[CHECKSUM..HEADER].copy_from_slice(&checksum.to_le_bytes());
    checksum
}

/// Returns the header, checksum and bytes of the leading block, unless it is torn or corrupt.
pub(super) fn parse(bytes: &[u8]) -> Option<(BlockHeader, u32, &[u8])> {
    if bytes.len() < HEADER || bytes[..8] != MAGIC {
        return None;
    }
    let header = BlockHeader {
        journal: u64_at(bytes, 8),
        number: u64_at(bytes, 16),
        first: Position(u64_at(bytes, 24)),
        durable: u64_at(bytes, 32),
        length: u32_at(bytes, 40),
        before: u32_at(bytes, 44),
        records: u32_at(bytes, 48),
        epoch: u32_at(bytes, 52),
        cipher: u32_at(bytes, 56),
    };
    let block = bytes.get(..header.length as usize).filter(|block| block.len() >= HEADER)?;
    let checksum = u32_at(bytes, CHECKSUM);
    (checksum_of(block) == checksum).then_some((header, checksum, block))
}

/// The unverified length field of the leading block; 0 if there is no header.
pub(super) fn length(bytes: &[u8]) -> usize {
    if bytes.len() < HEADER || bytes[..8] != MAGIC { 0 } else { u32_at(bytes, 40) as usize }
}

fn checksum_of(block: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&block[..CHECKSUM]), &block[HEADER..])
}

/// Appends a record whose body `write` encodes.
pub(super) fn append(
    block: &mut Vec<u8>,
    kind: RecordKind,
    index: u64,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = block.len();
    block.extend_from_slice(&[0; RECORD_HEADER]);
    write(block);
    let length = block.len() - start - RECORD_HEADER;
    let length = u32::try_from(length).expect("a record is shorter than a segment");
    let header = &mut block[start..start + RECORD_HEADER];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4] = kind.0;
    header[INDEX..].copy_from_slice(&index.to_le_bytes());
}

/// Iterates over a block's records and their offsets. Yields `None` for a truncated record.
pub(super) fn records(block: &[u8]) -> impl Iterator<Item = Option<(u32, RecordKind, &[u8])>> {
    let mut at = HEADER;
    std::iter::from_fn(move || {
        if at >= block.len() {
            return None;
        }
        let record = split_record(&block[at..]);
        let offset = u32::try_from(at).ok()?;
        at = record.map_or(block.len(), |(_, body)| at + RECORD_HEADER + body.len());
        Some(record.map(|(kind, body)| (offset, kind, body)))
    })
}

/// The index and body of the record at `offset`.
pub(super) fn record_at(block: &[u8], offset: usize) -> Option<(u64, &[u8])> {
    let bytes = block.get(offset..)?;
    let (_, body) = split_record(bytes)?;
    Some((u64_at(bytes, INDEX), body))
}

fn split_record(bytes: &[u8]) -> Option<(RecordKind, &[u8])> {
    let (header, rest) = bytes.split_at_checked(RECORD_HEADER)?;
    Some((RecordKind(header[4]), rest.get(..u32_at(header, 0) as usize)?))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[at..at + N]);
    array
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block() -> (Vec<u8>, BlockHeader) {
        let mut block = vec![0; HEADER];
        for (index, body) in [&b"first"[..], b"", b"third"].into_iter().enumerate() {
            append(&mut block, RecordKind(7), index as u64, |into| into.extend_from_slice(body));
        }
        let length = u32::try_from(block.len()).unwrap();
        let (first, before) = (Position(40), 0xdead_beef);
        let (number, durable, records, epoch, cipher) = (5, 3, 3, 2, 0);
        let journal = 9;
        let header =
            BlockHeader { journal, number, first, durable, length, before, records, epoch, cipher };
        seal(&mut block, &header);
        (block, header)
    }

    #[test]
    fn a_block_round_trips() {
        let (mut block, header) = block();
        block.extend([0; 100]);
        let (parsed, _, bytes) = parse(&block).expect("a block");
        assert_eq!((parsed, parsed.last()), (header, Position(43)));
        let all: Vec<_> = records(bytes).map(Option::unwrap).collect();
        let bodies: Vec<_> = all.iter().map(|(_, _, body)| *body).collect();
        assert_eq!(bodies, [&b"first"[..], b"", b"third"]);
        assert_eq!(record_at(bytes, all[2].0 as usize), Some((2, &b"third"[..])));
    }

    #[test]
    fn another_format_version_is_distinguished_from_zeros() {
        let (mut block, _) = block();
        assert!(!is_other_version(&block) && !is_other_version(&[0; HEADER]));
        block[7] -= 1;
        assert!(is_other_version(&block) && parse(&block).is_none());
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let (block, _) = block();
        for at in 0..block.len() {
            let mut damaged = block.clone();
            damaged[at] ^= 1;
            assert_eq!(parse(&damaged), None, "byte {at}");
            assert_eq!(parse(&block[..at]), None, "{at} bytes");
        }
        assert_eq!(parse(&[0; 4096]), None);
    }

    #[test]
    fn a_record_that_overruns_its_block_is_rejected() {
        let mut bytes = vec![0; HEADER + RECORD_HEADER];
        bytes[HEADER] = 1;
        assert_eq!(records(&bytes).collect::<Vec<_>>(), [None]);
        assert_eq!(records(&bytes[1..]).collect::<Vec<_>>(), [None]);
    }
}
