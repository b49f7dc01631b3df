//! Messages that a damaged journal has lost.
//!
//! A gap in the journal does not say what was there. The next message of each stream behind it does: sequences have no gaps
//! when they are written.

use std::collections::BTreeMap;

use slab::Slab;

use crate::jetstream::stream::Stream;

/// Streams that are named in the log; the others are counted.
const NAMED_MAX: usize = 100;

/// The findings of a start, by the numbers of streams.
#[derive(Default)]
pub(crate) struct Losses {
    /// Records of any kind.
    records: u64,
    /// The last sequences before a gap, of streams of which nothing newer was found yet.
    open: BTreeMap<u32, u64>,
    /// The first and the last message of each range.
    ranges: Vec<(u32, u64, u64)>,
}

impl Losses {
    /// Records are missing here; these are the streams before the gap.
    pub(crate) fn begin(&mut self, records: u64, streams: &Slab<Stream>) {
        self.records += records;
        for (_, stream) in streams {
            self.open.entry(stream.life).or_insert(stream.messages.last_seq);
        }
    }

    /// Whether a stream is still looked at.
    pub(crate) fn is_open(&self, stream: u32) -> bool {
        self.open.contains_key(&stream)
    }

    /// A record brought a stream to this sequence, as a message or without one.
    pub(crate) fn note(&mut self, stream: u32, last_seq: u64, is_message: bool) {
        let Some(before) = self.open.get(&stream).copied().filter(|it| *it < last_seq) else {
            return;
        };
        self.open.remove(&stream);
        if is_message && before + 1 < last_seq {
            self.ranges.push((stream, before + 1, last_seq - 1));
        }
    }

    /// Writes everything to the log.
    pub(crate) fn log(&self, streams: &Slab<Stream>) {
        if self.records == 0 {
            return;
        }
        tracing::error!("JetStream lost {} stored changes: the journal is damaged", self.records);
        let by_number: BTreeMap<u32, &Stream> =
            streams.iter().map(|(_, stream)| (stream.life, stream)).collect();
        let name = |stream: &Stream| {
            format!("Stream {} of account {}", stream.config.name, stream.account_name)
        };
        let ranges = self.ranges.iter().filter_map(|(life, first, last)| {
            let stream = by_number.get(life).filter(|it| *last >= it.messages.first_seq())?;
            let what = if first == last {
                format!("message {first}")
            } else {
                format!("messages {first} to {last}")
            };
            Some(format!("{} has lost {what}", name(stream)))
        });
        let ends = self.open.iter().filter_map(|(life, last)| {
            let stream = by_number.get(life)?;
            Some(format!("{} may have lost messages after {last}", name(stream)))
        });
        let mut lines = ranges.chain(ends);
        lines.by_ref().take(NAMED_MAX).for_each(|line| tracing::error!("{line}"));
        let others = lines.count();
        if others > 0 {
            tracing::error!("{others} more streams have lost messages");
        }
    }
}
