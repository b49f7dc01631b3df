//! Parsers for the stream backups of nats-server 2.14 and older.
//!
//! Such a backup is a tar archive of the stream's directory in nats-server's file store. This
//! module parses the tar headers, and the file `o.dat`, in which nats-server keeps a consumer's
//! state.

use crate::varint;

/// The bytes of a tar header. The content of each file is padded to a multiple of it.
pub const BLOCK: usize = 512;

/// The header of a file in a tar archive.
#[derive(Debug)]
pub struct TarHeader {
    /// The first 100 bytes of the path. For a longer path, the archive has a
    /// [preceding file](pax_path) with the whole path.
    pub name: String,
    /// The bytes of content, without padding.
    pub size: u64,
    /// The type flag: `0` or NUL for a regular file, and `x` for a file that holds the PAX
    /// attributes of the next file.
    pub kind: u8,
}

impl TarHeader {
    /// Parses a header. `None` is the end of the archive.
    ///
    /// # Errors
    /// If the block is not a header.
    pub fn parse(block: &[u8; BLOCK]) -> Result<Option<Self>, &'static str> {
        let text = |bytes: &[u8]| {
            let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
            String::from_utf8_lossy(&bytes[..end]).into_owned()
        };
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if &block[257..262] != b"ustar" {
            return Err("archive/tar: invalid tar header");
        }
        let size = u64::from_str_radix(text(&block[124..136]).trim(), 8);
        let size = size.map_err(|_| "a file has no size")?;
        Ok(Some(Self { name: text(&block[..100]), size, kind: block[156] }))
    }

    /// The bytes between the content and the next header.
    #[must_use]
    pub const fn padding(&self) -> u64 {
        self.size.next_multiple_of(BLOCK as u64) - self.size
    }
}

/// Extracts `path` from PAX records of the form `<length> <key>=<value>`.
#[must_use]
pub fn pax_path(attributes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(attributes);
    let mut lines = text.lines().filter_map(|line| line.split_once(' ')?.1.split_once('='));
    lines.find(|(name, _)| *name == "path").map(|(_, path)| path.to_owned())
}

/// The content of a consumer's `o.dat`.
#[derive(Debug, Default)]
pub struct ConsumerFile {
    /// The consumer sequence and the stream sequence up to which everything is acknowledged.
    pub ack_floor: (u64, u64),
    /// The last consumer sequence and stream sequence.
    pub delivered: (u64, u64),
    /// The stream sequence and the consumer sequence of each unacknowledged delivery, and when its
    /// ack wait began, in nanoseconds since the Unix epoch. A NAK delay can put that in the future.
    pub pending: Vec<(u64, u64, u64)>,
    /// Stream sequences with their number of redeliveries.
    pub redelivered: Vec<(u64, u64)>,
}

impl ConsumerFile {
    /// `None` if the file has another format, or ends within its cursors or pending deliveries.
    /// nats-server loads a file that is cut short anywhere else.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        // The magic byte and the format version. The rest of the file consists of varints.
        let mut rest = bytes.strip_prefix(&[0x16, 0x02])?;
        let mut number = || varint::parse(&mut rest).ok();
        let (ack_floor, delivered) = ((number()?, number()?), (number()?, number()?));
        let mut file = Self { ack_floor, delivered, ..Self::default() };
        let count = number().unwrap_or(0);
        if count > 0 {
            // Each timestamp is stored as the seconds by which it precedes `base`. A NAK delay can
            // put a timestamp after `base`, so these numbers are signed, in zigzag encoding.
            let signed = |number: u64| (number >> 1).cast_signed() ^ -(number & 1).cast_signed();
            let base = signed(number()?);
            for _ in 0..count {
                // Sequences are stored as offsets from the ack floor. For a sequence below the
                // floor, nats-server's unsigned subtraction has wrapped, so the addition must wrap
                // too.
                let stream_seq = ack_floor.1.wrapping_add(number()?);
                let consumer_seq = ack_floor.0.wrapping_add(number()?);
                let seconds = u64::try_from(base.saturating_sub(signed(number()?))).unwrap_or(0);
                let since = seconds.saturating_mul(1_000_000_000);
                file.pending.push((stream_seq, consumer_seq, since));
            }
        }
        for _ in 0..number().unwrap_or(0) {
            let Some((offset, count)) = number().zip(number()) else { break };
            file.redelivered.push((ack_floor.1.wrapping_add(offset), count));
        }
        Some(file)
    }
}
