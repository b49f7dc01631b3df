//! A stored message, its headers and its digest.

use highway::{HighwayHash, HighwayHasher, Key};
use ringmesh_base::subject;

pub(crate) const SOURCE: &str = "Nats-Stream-Source";
/// The subjects of advisories. A server publishes one for almost every request of this tool.
pub(crate) const EVENTS: &[u8] = b"$JS.EVENT.>";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) seq: u64,
    /// Nanoseconds since the Unix epoch.
    pub(crate) time: u64,
    /// Servers store subjects that are not UTF-8, too.
    pub(crate) subject: Vec<u8>,
    /// The header block as it is stored; empty if there is none.
    pub(crate) headers: Vec<u8>,
    pub(crate) payload: Vec<u8>,
}

impl Message {
    pub(crate) const fn size(&self) -> usize {
        self.subject.len() + self.headers.len() + self.payload.len()
    }

    /// The header lines with their line ends, including the version and the empty last line.
    fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.headers.split_inclusive(|byte| *byte == b'\n')
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        header(&self.headers, name)
    }

    /// Whether a server has created the message: an advisory, a delete marker, or the result of a
    /// schedule.
    pub(crate) fn is_generated(&self) -> bool {
        subject::matches(EVENTS, &self.subject)
            || self.header("Nats-Marker-Reason").is_some()
            || self.header("Nats-Scheduler").is_some()
    }

    /// Removes the last field of `Nats-Stream-Source`, a hash of the source's creation time.
    ///
    /// A copy of the source has another creation time. A server that sees the difference takes the
    /// source for a new stream, and copies all its messages again.
    pub(crate) fn without_source_identity(mut self) -> Self {
        if self.header(SOURCE).is_some() {
            let lines = self.lines().map(|line| match without_identity(line) {
                Some(kept) => [kept, b"\r\n"].concat(),
                None => line.to_vec(),
            });
            self.headers = lines.flatten().collect();
        }
        self
    }

    /// A hash for comparing a copy with its original. It covers the sequence, timestamp, subject,
    /// headers and payload.
    ///
    /// It omits what a copy may lack: the identity of a source, and the conditions and batch
    /// numbers of the original publish, which a mirror drops. It also ignores the order of header
    /// names and the spaces around values, which a mirror need not preserve.
    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = HighwayHasher::new(Key([1, 2, 3, 4]));
        for number in [self.seq, self.time, self.subject.len() as u64, self.payload.len() as u64] {
            hasher.append(&number.to_le_bytes());
        }
        hasher.append(&self.subject);
        hasher.append(&self.payload);
        let mut fields = Vec::new();
        for line in self.lines().skip(1) {
            let is_dropped =
                line.starts_with(b"Nats-Expected-") || line.starts_with(b"Nats-Batch-");
            let line = without_identity(line).unwrap_or_else(|| line.trim_ascii_end());
            if !is_dropped && !line.is_empty() {
                let colon = line.iter().position(|byte| *byte == b':');
                let (name, value) = line.split_at(colon.map_or(0, |colon| colon + 1));
                fields.push((name, value.trim_ascii()));
            }
        }
        // The values of one name keep their order.
        fields.sort_by_key(|(name, _)| *name);
        for (name, value) in fields {
            hasher.append(name);
            hasher.append(value);
            hasher.append(b"\n");
        }
        hasher.finalize64()
    }
}

/// The first value of the header `name` in a header block.
pub(crate) fn header<'a>(block: &'a [u8], name: &str) -> Option<&'a str> {
    block.split(|byte| *byte == b'\n').find_map(|line| value(line, name))
}

fn value<'a>(line: &'a [u8], name: &str) -> Option<&'a str> {
    let value = line.strip_prefix(name.as_bytes())?.strip_prefix(b":")?;
    std::str::from_utf8(value.trim_ascii()).ok()
}

/// A `Nats-Stream-Source` line without its sixth field, the source's identity. `None` for any other
/// line, and for a line that has no identity.
fn without_identity(line: &[u8]) -> Option<&[u8]> {
    let identity = value(line, SOURCE)?.split(' ').nth(5)?;
    let line = line.trim_ascii_end();
    line.strip_suffix(identity.as_bytes()).map(<[u8]>::trim_ascii_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(lines: &str) -> Message {
        let headers =
            if lines.is_empty() { String::new() } else { format!("NATS/1.0\r\n{lines}\r\n") };
        Message { seq: 1, time: 2, subject: "a".into(), headers: headers.into(), payload: vec![3] }
    }

    #[test]
    fn only_the_identity_of_a_source_is_removed() {
        let before = message("A: b\r\nNats-Stream-Source: S 7 > > a xyz\r\nC: d\r\n");
        let after = message("A: b\r\nNats-Stream-Source: S 7 > > a\r\nC: d\r\n");
        assert_eq!(before.digest(), after.digest());
        assert_eq!(before.without_source_identity(), after);
        assert_eq!(after.clone().without_source_identity(), after);
    }

    #[test]
    fn only_the_order_of_the_values_of_one_header_matters() {
        let digest = |lines| message(lines).digest();
        assert_eq!(digest("B:1\r\nA: 2\r\nB: 3\r\n"), digest("A:2\r\nB: 1\r\nB: 3\r\n"));
        assert_ne!(digest("B: 1\r\nB: 3\r\n"), digest("B: 3\r\nB: 1\r\n"));
    }

    #[test]
    fn the_digest_notices_every_part() {
        let original = message("");
        assert_eq!(original.digest(), message("Nats-Expected-Stream: S\r\n").digest());
        for other in [
            message("A: b\r\n"),
            Message { seq: 2, ..original.clone() },
            Message { time: 3, ..original.clone() },
            Message { subject: "b".into(), ..original.clone() },
            Message { payload: vec![4], ..original.clone() },
        ] {
            assert_ne!(original.digest(), other.digest(), "{other:?}");
        }
    }
}
