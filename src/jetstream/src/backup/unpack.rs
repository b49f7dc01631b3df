//! Incremental decompression and parsing of a stream's backup.
//!
//! A backup is an S2-compressed archive. The *current* format starts with `MAGIC`. Anything else is
//! read as the *legacy* format, a copy of nats-server's storage blocks.
//!
//! A few compressed bytes can stand for gigabytes, so each step either parses one entry or
//! decompresses at most 5 MiB, and the buffer holds one entry plus one such step.

use ringmesh_base::backup::MAGIC;
use ringmesh_base::memory::StateMemory;
use ringmesh_transport::s2::{Decoder, Progress};

use super::archive::{Archive, Entry};
use super::legacy_archive::LegacyArchive;

/// Turns arbitrarily split chunks into archive entries.
pub(crate) struct Unpacker {
    decoder: Decoder,
    /// The decoder may have buffered input left, so it must run again before we ask for more.
    is_paused: bool,
    uncompressed: Vec<u8>,
    /// Bytes of `uncompressed` already consumed.
    used: usize,
    format: Format,
    /// Compressed bytes received.
    received: usize,
    /// The longest message, in bytes of headers and payload.
    message_max: usize,
    memory: StateMemory,
}

/// The result of one [`Unpacker::step`].
pub(crate) struct Unpacked {
    /// `None` if the step only decompressed or skipped bytes.
    pub(crate) entry: Option<Entry>,
    /// Uncompressed bytes processed.
    pub(crate) bytes: usize,
}

enum Format {
    Unknown,
    Current(Box<Archive>),
    Legacy(Box<LegacyArchive>),
}

/// The backup is rejected if its format is still unknown after this many compressed bytes. That is
/// the longest S2 chunk, with room for its framing.
const PREAMBLE_MAX: usize = 17 << 20;
/// Consumed bytes after which the buffer is compacted.
const COMPACT_AFTER: usize = 1 << 20;

impl Unpacker {
    pub(crate) fn new(message_max: usize, memory: StateMemory) -> Self {
        let decoder = Decoder::new(usize::MAX);
        Self {
            decoder,
            is_paused: false,
            uncompressed: Vec::new(),
            used: 0,
            format: Format::Unknown,
            received: 0,
            message_max,
            memory,
        }
    }

    /// Compressed bytes buffered.
    pub(crate) const fn waiting(&self) -> usize {
        self.decoder.buffered_bytes()
    }

    /// The memory of a consumer whose entry has been read in part.
    pub(crate) fn consumer_bytes(&self) -> usize {
        if let Format::Current(archive) = &self.format { archive.consumer_bytes() } else { 0 }
    }

    /// Buffers a chunk.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.decoder.keep(bytes);
        self.received = self.received.saturating_add(bytes.len());
        self.is_paused = true;
    }

    /// Does a bounded amount of work. Returns `None` when more input is needed.
    pub(crate) fn step(&mut self) -> Result<Option<Unpacked>, String> {
        let before = self.used;
        let entry = self.read()?;
        if entry.is_some() || self.used > before {
            return Ok(Some(Unpacked { entry, bytes: self.used - before }));
        }
        // Nothing more can be parsed. If nothing is left to decompress either, we need input.
        if !self.is_paused {
            if matches!(self.format, Format::Unknown) && self.received > PREAMBLE_MAX {
                return Err("snapshot format not detected within size limit".into());
            }
            return Ok(None);
        }
        if self.used >= COMPACT_AFTER || self.used == self.uncompressed.len() {
            self.uncompressed.drain(..self.used);
            self.used = 0;
        }
        let before = self.uncompressed.len();
        // `open` decompresses. It needs no new input, because `feed` has put all chunks into the
        // decoder's buffer.
        let progress = self.decoder.open(&[], &mut self.uncompressed);
        self.is_paused = progress.map_err(|error| error.to_string())? == Progress::Paused;
        Ok(Some(Unpacked { entry: None, bytes: self.uncompressed.len() - before }))
    }

    /// Whether the archive is a copy of storage blocks, which may still contain deleted messages.
    pub(crate) const fn has_raw_blocks(&self) -> bool {
        matches!(self.format, Format::Legacy(_))
    }

    fn read(&mut self) -> Result<Option<Entry>, String> {
        let bytes = &self.uncompressed[self.used..];
        match &mut self.format {
            Format::Unknown if bytes.len() < MAGIC.len() => Ok(None),
            Format::Unknown => {
                if bytes.starts_with(MAGIC) {
                    self.format = Format::Current(Box::default());
                    self.used += MAGIC.len();
                } else {
                    self.format = Format::Legacy(Box::new(LegacyArchive::new(self.memory)));
                }
                self.read()
            }
            Format::Current(archive) => {
                let (entry, used) = archive.read(bytes, self.message_max)?;
                self.used += used;
                Ok(entry)
            }
            Format::Legacy(archive) => {
                let (entry, used) = archive.read(bytes, self.message_max)?;
                self.used += used;
                Ok(entry)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_transport::Level;
    use ringmesh_transport::s2::Encoder;

    use ringmesh_base::backup::Record;

    use super::super::archive::{self, StoredState};
    use super::*;

    #[test]
    fn endless_padding_is_rejected() {
        let mut unpacker = Unpacker::new(1000, StateMemory::default());
        unpacker.feed(b"\xff\x06\x00\x00S2sTwO");
        let padding = [&[0xfe, 0, 0, 1][..], &vec![0; 1 << 16]].concat();
        let error = (0..300).find_map(|_| {
            unpacker.feed(&padding);
            std::iter::from_fn(|| unpacker.step().transpose()).find_map(Result::err)
        });
        assert!(error.unwrap().contains("size limit"));
    }

    #[test]
    fn chunk_boundaries_do_not_matter() {
        let mut uncompressed = Vec::new();
        archive::begin(
            &mut uncompressed,
            ringmesh_ring::WallTime::UNIX_EPOCH,
            &StoredState::default(),
        );
        for seq in 1..200 {
            Record { name: b"a.b", time: 5, seq, headers: b"", payload: &[b'x'; 1000] }
                .encode(&mut uncompressed);
        }
        Record::END.encode(&mut uncompressed);
        let mut sealed = Vec::new();
        Encoder::new().seal(Level::Fast, [&*uncompressed], &mut sealed);
        let mut unpacker = Unpacker::new(1000, StateMemory::default());
        let (mut messages, mut is_over) = (0, false);
        for chunk in sealed.chunks(7) {
            unpacker.feed(chunk);
            while let Some(Unpacked { entry, .. }) = unpacker.step().unwrap() {
                let Some(entry) = entry else { continue };
                messages += usize::from(matches!(entry, Entry::Message(_)));
                is_over = entry == Entry::End;
            }
        }
        assert_eq!((messages, is_over), (199, true));
        unpacker.feed(b"no backup");
        assert!(unpacker.step().is_err());
    }
}
