//! `msgs/index.db`: which messages a stream had when nats-server last persisted its state.
//!
//! The file is current after a clean stop, and up to minutes old after a kill. Even an old file is
//! right about removals, because a removed message never comes back. It describes the stream by
//! blocks.
//!
//! The file also lists every subject, so it can be large. Unless it is encrypted, it is therefore
//! parsed without being loaded into memory as a whole.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Seek};
use std::path::Path;

use highway::HighwayHash;
use ringmesh_base::backup::block::hasher;
use ringmesh_base::varint;
use roaring::RoaringTreemap;

use super::cipher::DataKey;
use super::layout::modified;

/// The decoded file, without its subjects.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) messages: u64,
    pub(super) last_seq: u64,
    /// When the file was written, in nanoseconds since the Unix epoch.
    pub(super) written: u64,
    /// The first and last sequence of each block that has messages, in ascending order.
    ranges: Vec<(u64, u64)>,
    /// The gaps within those ranges.
    deleted: RoaringTreemap,
    /// The number of the last block, and the checksum of its last record.
    pub(super) tail: (u64, [u8; 8]),
}

const CHECKSUM_LEN: usize = 8;
const MAGIC: u8 = 11;
const VERSION_MAX: u8 = 4;
/// The magic number and version that precede a block's set of deleted sequences.
const SET_HEADER: [u8; 2] = [22, 2];
/// Each node of that set is a base sequence and a bitmap of this many 64-bit words.
const SET_NODE_WORDS: u64 = 32;

impl Index {
    /// Reads the index of the stream `name`. As in nats-server, an invalid index counts as absent.
    pub(super) fn read(path: &Path, name: &str, key: Option<&DataKey>) -> io::Result<Option<Self>> {
        use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        let index = File::open(path).and_then(|mut file| {
            verify(&mut file, name)?;
            file.rewind()?;
            let written = modified(&file.metadata()?);
            let index = if let Some(key) = key {
                let mut sealed = Vec::new();
                file.read_to_end(&mut sealed)?;
                sealed.truncate(sealed.len().saturating_sub(CHECKSUM_LEN));
                let plaintext = key.unseal(&sealed).ok_or(InvalidData)?;
                Self::parse(&mut Input(BufReader::new(&mut Cursor::new(plaintext))))?
            } else {
                Self::parse(&mut Input(BufReader::new(&mut file)))?
            };
            Ok(Self { written, ..index })
        });
        match index {
            Err(error) if matches!(error.kind(), NotFound | InvalidData | UnexpectedEof) => {
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// Whether the stream had this message.
    pub(super) fn contains(&self, seq: u64) -> bool {
        let at = self.ranges.partition_point(|(_, last)| *last < seq);
        self.ranges.get(at).is_some_and(|(first, _)| *first <= seq) && !self.deleted.contains(seq)
    }

    /// For each block, how many of its messages are not among `found`.
    pub(super) fn missing(&self, found: &RoaringTreemap) -> impl Iterator<Item = u64> {
        self.ranges.iter().map(|(first, last)| {
            let count = |set: &RoaringTreemap| set.rank(*last) - set.rank(first - 1);
            (last - first + 1).saturating_sub(count(&self.deleted) + count(found))
        })
    }

    fn parse(input: &mut Input<'_>) -> io::Result<Self> {
        let [MAGIC, version @ 1..=VERSION_MAX] = input.array()? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let [messages, _bytes, _first_seq, _first_time, last_seq, _last_time] = input.varints()?;
        let mut index = Self { messages, last_seq, ..Self::default() };
        // Skip the subjects. Each has its length, its text, a message count and block numbers.
        for _ in 0..input.varint()? {
            let len = input.varint()?;
            input.0.seek_relative(i64::try_from(len).map_err(|_| io::ErrorKind::InvalidData)?)?;
            let [count, _first_block] = input.varints()?;
            // Before version 4, a subject with one message has only its first block.
            if count > 1 || version >= 4 {
                let _last_block = input.varint()?;
            }
        }
        for _ in 0..input.varint()? {
            index.parse_block(input, version)?;
        }
        index.tail = (input.varint()?, input.array()?);
        Ok(index)
    }

    fn parse_block(&mut self, input: &mut Input<'_>, version: u8) -> io::Result<()> {
        let [_number, _bytes, first, _first_time, last, _last_time, deleted] = input.varints()?;
        // Version 2 added the number of TTLs, and version 3 the number of schedules.
        for _ in 1..version.min(3) {
            input.varint()?;
        }
        // Leave out a block without messages, whose `first` is 0 or above its `last`.
        if (1..=last).contains(&first) {
            self.ranges.push((first, last));
        }
        if deleted == 0 {
            return Ok(());
        }
        if input.array()? != SET_HEADER {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let nodes = u32::from_le_bytes(input.array()?);
        let _len = input.array::<4>()?;
        for _ in 0..nodes {
            let base = u64::from_le_bytes(input.array()?);
            for at in 0..SET_NODE_WORDS {
                let word = u64::from_le_bytes(input.array()?);
                let seqs = (0..64).filter(|bit| (word >> bit) & 1 == 1);
                let seqs = seqs.map(|bit| base.saturating_add(at * 64 + bit));
                self.deleted.extend(seqs.filter(|seq| (first..=last).contains(seq)));
            }
            let _height = input.array::<2>()?;
        }
        Ok(())
    }
}

/// Checks the checksum at the end of the file.
fn verify(file: &mut File, name: &str) -> io::Result<()> {
    let mut hasher = hasher(name);
    let mut checksum = [0; CHECKSUM_LEN];
    let len = file.metadata()?.len().saturating_sub(CHECKSUM_LEN as u64);
    io::copy(&mut Read::take(&mut *file, len), &mut hasher)?;
    file.read_exact(&mut checksum)?;
    let is_valid = hasher.finalize64().to_le_bytes() == checksum;
    if is_valid { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

trait Seekable: Read + Seek {}

impl<T: Read + Seek> Seekable for T {}

struct Input<'a>(BufReader<&'a mut dyn Seekable>);

impl Input<'_> {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes).map(|()| bytes)
    }

    fn varint(&mut self) -> io::Result<u64> {
        // A byte at a time, so that nothing after the number is consumed.
        let mut bytes = [0; varint::LEN_MAX];
        for at in 0..bytes.len() {
            [bytes[at]] = self.array()?;
            if let Ok(number) = varint::parse(&mut &bytes[..=at]) {
                return Ok(number);
            }
        }
        Err(io::ErrorKind::InvalidData.into())
    }

    fn varints<const N: usize>(&mut self) -> io::Result<[u64; N]> {
        let mut numbers = [0; N];
        for number in &mut numbers {
            *number = self.varint()?;
        }
        Ok(numbers)
    }
}
