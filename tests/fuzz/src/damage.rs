//! Damage to the files of a store. The frames are described in `docs/internals/storage.md`.

use std::ops::Range;
use std::path::Path;

use ringmesh_ring::sim::SimDisk;

const FILE_HEADER: usize = 32;
const FRAME_HEADER: usize = 12;
const CHECKSUM: Range<usize> = 8..12;
const SECTOR: usize = 512;
/// The bytes of a WAL's sector before its check.
const SECTOR_DATA: usize = 508;
/// The same bytes of a whole page.
const PAGE_DATA: usize = 8 * SECTOR_DATA;

/// A change to one byte.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    /// Flips a bit anywhere, which a checksum detects.
    Flip {
        /// Selects the file.
        file: u8,
        /// Selects the byte.
        offset: u16,
    },
    /// Changes the payload of a frame and corrects its checksum, so that it reaches a decoder.
    Forge {
        /// Selects the frame, among those of all files.
        frame: u8,
        /// Selects the byte of its payload.
        offset: u16,
        /// The bits to flip.
        mask: u8,
    },
}

impl Damage {
    pub(super) fn apply(self, disk: &SimDisk) {
        let mut files = disk.files();
        files.retain(|(_, len)| *len > 0);
        match self {
            Self::Flip { file, offset } => {
                let (path, _) = &files[usize::from(file) % files.len()];
                disk.damage(path, usize::from(offset) % disk.content(path).len());
            }
            Self::Forge { frame, offset, mask } => {
                let mut all = Vec::new();
                for (path, _) in &files {
                    all.extend(
                        frames(path, &data(disk, path)).into_iter().map(|frame| (path, frame)),
                    );
                }
                let Some(index) = usize::from(frame).checked_rem(all.len()) else { return };
                let (path, frame) = &all[index];
                forge(disk, path, frame, offset.into(), mask);
            }
        }
    }
}

fn is_wal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wal")
}

/// The contents of a file, without the sector checks of a WAL.
fn data(disk: &SimDisk, path: &Path) -> Vec<u8> {
    let bytes = disk.content(path);
    if !is_wal(path) {
        return bytes;
    }
    bytes
        .as_chunks::<SECTOR>()
        .0
        .iter()
        .flat_map(|sector| &sector[..SECTOR_DATA])
        .copied()
        .collect()
}

/// The frames of a manifest, a WAL file or a segment.
fn frames(path: &Path, bytes: &[u8]) -> Vec<Range<usize>> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (mut at, alignment) = match name.rsplit_once('.') {
        Some((_, "wal")) => (PAGE_DATA, PAGE_DATA),
        Some((_, "seg")) => (FILE_HEADER, 1),
        None if name.starts_with("manifest") => (FILE_HEADER, 1),
        _ => return Vec::new(),
    };
    let mut frames = Vec::new();
    while let Some(len) = bytes.get(at..).and_then(|rest| rest.first_chunk())
        && let len = u32::from_le_bytes(*len) as usize
        && len > FRAME_HEADER
        && at + len <= bytes.len()
    {
        frames.push(at..at + len);
        at += len.next_multiple_of(alignment);
    }
    frames
}

fn forge(disk: &SimDisk, path: &Path, frame: &Range<usize>, offset: usize, mask: u8) {
    let mut bytes = data(disk, path);
    let (header, payload) = bytes[frame.clone()].split_at_mut(FRAME_HEADER);
    let before = crc32c::crc32c(payload);
    payload[offset % payload.len()] ^= mask;
    // A CRC is linear, so what else it covers does not matter.
    let difference = (before ^ crc32c::crc32c(payload)).to_le_bytes();
    header[CHECKSUM].iter_mut().zip(difference).for_each(|(byte, change)| *byte ^= change);
    if is_wal(path) {
        // Recovery ignores the sector checks of a block whose frame is valid.
        let mut file = disk.content(path);
        let (sectors, _) = file.as_chunks_mut::<SECTOR>();
        for (sector, data) in sectors.iter_mut().zip(bytes.as_chunks::<SECTOR_DATA>().0) {
            sector[..SECTOR_DATA].copy_from_slice(data);
        }
        bytes = file;
    }
    ringmesh_ring::file::Disk::run(
        disk,
        ringmesh_ring::FileOp::Replace { path: path.into(), bytes },
    );
}
