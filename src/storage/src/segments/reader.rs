//! Blocking reads of a segment file, which verify every checksum.
//!
//! The partition queues its writes, so the latest may not have reached the file yet. A `Reader`,
//! which can be sent to a worker thread, therefore takes a copy of the queued writes along, and
//! lays them over what it reads.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;

use super::batch::{Bodies, Records};
use super::directory::{Directory, Entry, parse_directory};
use super::files::{Files, to_usize};
use super::format::{COMPRESSED, Extent, Kind, file_id};
use super::live::{LiveSet, parse_bitmap};
use super::segment::{Part, Segment};
use crate::PartitionId;
use crate::error::{Error, Result};
use crate::frame::{FILE_HEADER, FRAME_HEADER, FileKind, Place};
use crate::io::IN_FLIGHT_BYTES_MAX;

/// A segment file as it will be once the writes queued so far have completed.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    pub(super) files: Arc<Files>,
    pub(super) partition: PartitionId,
    pub(super) file: u64,
    /// The fingerprint of the file's encryption key, or 0 if the file is unencrypted.
    pub(super) fingerprint: u64,
    /// The queued writes, oldest first, with their offsets.
    pub(super) queued: Vec<(u64, Bytes)>,
    pub(super) pace: Pace,
}

/// How the reads of a [`Reader`] share the disk with the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    /// The reads start at once, because a client or the shard waits for them.
    Immediate,
    /// The reads keep to the store's bound on background I/O.
    Background,
}

/// A batch that was read.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) offset: u64,
    pub(super) records: Records,
    /// `None` if only the records were read.
    pub(super) bodies: Option<Bodies>,
}

impl Reader {
    pub(super) fn with_pace(self, pace: Pace) -> Self {
        Self { pace, ..self }
    }

    pub(super) fn directory(&self, segment: &Segment) -> Result<Arc<Directory>> {
        match &segment.directory {
            Part::Resident(directory) => Ok(directory.clone()),
            Part::Stored(extent) => self.footer(*extent).map(Arc::new),
        }
    }

    /// The messages of a segment that have not been removed. Reads the bitmap unless it is in
    /// memory.
    pub(super) fn live_set(&self, segment: &Segment) -> Result<LiveSet> {
        Ok(segment.live_set(match &segment.bitmap {
            None => None,
            Some(Part::Resident(bitmap)) => Some(bitmap.clone()),
            Some(Part::Stored(extent)) => Some(Arc::new(self.bitmap(*extent)?)),
        }))
    }

    pub(super) fn footer(&self, extent: Extent) -> Result<Directory> {
        self.parse(Kind::Footer, extent, parse_directory)
    }

    /// Reads the first intact copy of the bitmap.
    pub(super) fn bitmap(&self, extent: Extent) -> Result<RoaringTreemap> {
        let first = self.parse(Kind::Bitmap, extent, parse_bitmap);
        first.or_else(|error| match self.parse(Kind::Bitmap, extent.next(), parse_bitmap) {
            // The first copy may have failed with an I/O error, which can be transient. So report
            // the first copy's error. If we reported the second copy's corruption, the caller would
            // give the segment up, although a retry might succeed.
            Err(Error::Corruption { .. }) => Err(error),
            second => second,
        })
    }

    /// Verifies both copies of a stored bitmap.
    pub(super) fn bitmap_copies(&self, segment: &Segment) -> Result<()> {
        let Some(Part::Stored(extent)) = segment.bitmap else { return Ok(()) };
        self.parse(Kind::Bitmap, extent, parse_bitmap)?;
        self.parse(Kind::Bitmap, extent.next(), parse_bitmap).map(drop)
    }

    pub(super) fn header(&self) -> Result<()> {
        let header = self.read(0, FILE_HEADER as u64)?;
        FileKind::Segment.parse_header(&self.files.path(self.partition, self.file), &header)?;
        Ok(())
    }

    /// Reads batches in order, with one read for adjacent batches.
    pub(super) fn batches(
        &self,
        entries: &[Entry],
        with_bodies: bool,
        mut visit: impl FnMut(Loaded) -> Result<()>,
    ) -> Result<()> {
        let bytes_max = match self.pace {
            Pace::Immediate => READ_BYTES_MAX,
            Pace::Background => BACKGROUND_READ_BYTES_MAX,
        };
        for (range, group) in adjacent_groups(entries, with_bodies, bytes_max) {
            let mut bytes = self.read(range.start, range.end - range.start)?;
            if let ([entry], true) = (group, with_bodies) {
                visit(self.batch_in_place(entry, bytes)?)?;
                continue;
            }
            for entry in group {
                let bytes = &mut bytes[to_usize(entry.offset - range.start)..];
                visit(self.batch(entry, with_bodies, bytes)?)?;
            }
        }
        Ok(())
    }

    /// Asks the disk for all these batches at once, so that [`batches`](Self::batches) waits for one
    /// round trip. That can queue megabytes, so it is not for times when the bound is in force.
    pub(super) fn prefetch(&self, entries: &[Entry], with_bodies: bool) -> Result<()> {
        if let Some(file) = self.files.open(self.partition, self.file)? {
            for (range, _) in adjacent_groups(entries, with_bodies, READ_BYTES_MAX) {
                file.prefetch(range);
            }
        }
        Ok(())
    }

    /// Decodes the batch at the start of `bytes`.
    pub(super) fn batch(
        &self,
        entry: &Entry,
        with_bodies: bool,
        bytes: &mut [u8],
    ) -> Result<Loaded> {
        let (records, bodies) = self.decode(entry, with_bodies, bytes)?;
        let bodies = bodies.map(|bodies| bodies.into_owned().into());
        Ok(Loaded { offset: entry.offset, records, bodies })
    }

    /// Decodes a batch that has `buffer` to itself, without copying its bodies.
    fn batch_in_place(&self, entry: &Entry, mut buffer: Vec<u8>) -> Result<Loaded> {
        let (records, bodies) = self.decode(entry, true, &mut buffer)?;
        let bodies = if let Some(Cow::Owned(decompressed)) = bodies {
            decompressed.into()
        } else {
            let start = to_usize(entry.len(false)) + FRAME_HEADER;
            buffer.truncate(start + records.bodies_len());
            Bodies::new(buffer, start)
        };
        Ok(Loaded { offset: entry.offset, records, bodies: Some(bodies) })
    }

    fn decode<'a>(
        &self,
        entry: &Entry,
        with_bodies: bool,
        bytes: &'a mut [u8],
    ) -> Result<(Records, Option<Cow<'a, [u8]>>)> {
        let (records, rest) = bytes.split_at_mut(entry.records_len as usize);
        let records = Records::parse(&self.open(Kind::Records, entry.offset, records)?);
        let records = records.ok_or_else(|| self.malformed(entry.offset))?;
        let offset = entry.offset + entry.len(false);
        let bodies = with_bodies.then(|| self.open(Kind::Bodies, offset, rest)).transpose()?;
        if bodies.as_ref().is_some_and(|bodies| bodies.len() != records.bodies_len()) {
            return Err(self.malformed(offset));
        }
        Ok((records, bodies))
    }

    /// Reads a range of the file, with the queued writes laid over it. Missing bytes read as zeros,
    /// so a truncated or missing file fails its checksums.
    pub(super) fn read(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = match (self.files.open(self.partition, self.file)?, self.pace) {
            (None, _) => Vec::new(),
            (Some(file), Pace::Immediate) => file.read(offset, to_usize(len))?,
            (Some(file), Pace::Background) => {
                let mut bytes = vec![0; to_usize(len)];
                file.read_bounded(offset, &mut bytes)?;
                bytes
            }
        };
        bytes.resize(to_usize(len), 0);
        for (at, queued) in &self.queued {
            let start = offset.max(*at);
            let end = (offset + len).min(at + queued.len() as u64);
            if start < end {
                bytes[to_usize(start - offset)..to_usize(end - offset)]
                    .copy_from_slice(&queued[to_usize(start - at)..to_usize(end - at)]);
            }
        }
        Ok(bytes)
    }

    /// Whether the byte at `offset` is in a queued write or in the page cache.
    pub(super) fn is_in_memory(&self, offset: u64) -> Result<bool> {
        if self.queued.iter().any(|(at, bytes)| (*at..at + bytes.len() as u64).contains(&offset)) {
            return Ok(true);
        }
        let file = self.files.open(self.partition, self.file)?;
        Ok(file.is_some_and(|file| file.read_cached(offset, &mut [0])))
    }

    /// The size of the file, which may exceed the segment's valid length.
    pub(super) fn size(&self) -> Result<u64> {
        let ends = self.queued.iter().map(|(offset, bytes)| offset + bytes.len() as u64);
        Ok(ends.fold(self.files.size(self.partition, self.file)?, u64::max))
    }

    /// Describes what the file lacks of a checkpoint's `segment`, as a copy of a running store may.
    pub(super) fn find_missing(&self, segment: &Segment) -> Result<Option<Error>> {
        let (size, end) = (self.size()?, segment.required_len());
        if size < end {
            return Ok(Some(self.too_short(size, end)));
        }
        // A later excision has appended to the file, and has overwritten this footer with zeros,
        // together with a batch that the checkpoint needs.
        if let Part::Stored(Extent { offset, len }) = segment.directory
            && size > segment.summary.len
            && self.read(offset, len.into())?.iter().all(|byte| *byte == 0)
        {
            let path = self.files.path(self.partition, self.file);
            return Ok(Some(Error::corruption(&path, offset, "it is newer than the manifest")));
        }
        Ok(None)
    }

    pub(super) fn too_short(&self, size: u64, end: u64) -> Error {
        let reason = format!("the file is missing, or lacks its last {} bytes", end - size);
        Error::corruption(&self.files.path(self.partition, self.file), size, reason)
    }

    /// Verifies the frame at the start of `bytes`, and returns its payload.
    pub(super) fn open<'a>(
        &self,
        kind: Kind,
        offset: u64,
        bytes: &'a mut [u8],
    ) -> Result<Cow<'a, [u8]>> {
        let place = Place { file: file_id(self.partition, self.file), offset };
        let frame = self.files.codec.for_file(self.fingerprint).open(place, bytes);
        let frame =
            frame.map_err(|error| error.at(&self.files.path(self.partition, self.file), offset))?;
        let payload = &bytes[frame.payload];
        if frame.kind == kind as u8 {
            return Ok(Cow::Borrowed(payload));
        }
        if frame.kind != kind as u8 | COMPRESSED {
            return Err(self.malformed(offset));
        }
        let decompressed = snap::raw::Decoder::new().decompress_vec(payload).ok();
        decompressed.map(Cow::Owned).ok_or_else(|| self.malformed(offset))
    }

    pub(super) fn malformed(&self, offset: u64) -> Error {
        Error::corruption(&self.files.path(self.partition, self.file), offset, "malformed frame")
    }

    fn parse<T>(&self, kind: Kind, extent: Extent, parse: fn(&[u8]) -> Option<T>) -> Result<T> {
        let mut bytes = self.read(extent.offset, extent.len.into())?;
        let payload = self.open(kind, extent.offset, &mut bytes)?;
        parse(&payload).ok_or_else(|| self.malformed(extent.offset))
    }
}

impl Loaded {
    /// The messages of a batch that was read with its bodies.
    pub(super) fn messages(&self) -> impl Iterator<Item = crate::Message<'_>> {
        self.records.messages(self.bodies.as_deref().expect("the bodies were read"))
    }
}

/// Divides batches into groups that one read of up to `bytes_max` covers, each with its range in the
/// file. A larger batch is a group by itself.
fn adjacent_groups(
    mut entries: &[Entry],
    with_bodies: bool,
    bytes_max: u64,
) -> impl Iterator<Item = (Range<u64>, &[Entry])> {
    let end = move |entry: &Entry| entry.offset + entry.len(with_bodies);
    std::iter::from_fn(move || {
        let start = entries.first()?.offset;
        let is_close = |pair: &&[Entry]| {
            // One read covers only batches that are directly adjacent. The space between other
            // batches may include a bad sector, which would fail the read. Without `with_bodies`,
            // the read also passes over the unwanted bodies of `pair[0]`, which the second
            // condition limits.
            pair[0].end() == pair[1].offset
                && pair[1].offset - end(&pair[0]) <= GAP_BYTES_MAX
                && end(&pair[1]) - start <= bytes_max
        };
        let group;
        (group, entries) = entries.split_at(1 + entries.windows(2).take_while(is_close).count());
        Some((start..end(&group[group.len() - 1]), group))
    })
}

/// One read may include unwanted bodies of up to this size, because that is cheaper than a second
/// read.
const GAP_BYTES_MAX: u64 = 16 << 10;
/// The largest read of several batches. Its buffer stays in the CPU cache while it is verified and
/// copied.
const READ_BYTES_MAX: u64 = 256 << 10;
/// The same for [`Pace::Background`], where round trips to the disk matter more than the CPU cache.
/// A read takes several steps of the bound, so that most steps are full whatever the batches' size.
/// Otherwise batches of 300 KiB would take a round trip each.
const BACKGROUND_READ_BYTES_MAX: u64 = 4 * IN_FLIGHT_BYTES_MAX as u64;
