//! Reports which messages were lost to journal corruption.
//!
//! The contents of a gap are unknown, but each stream's next message reveals its missing range,
//! because sequences are assigned consecutively.

use std::collections::BTreeMap;

use slab::Slab;

use crate::jetstream::stream::Stream;

/// Losses logged individually. The rest are only counted.
const NAMED_MAX: usize = 100;

/// The losses found during recovery, by stream id.
#[derive(Default)]
pub(crate) struct Losses {
    /// The number of lost records of any kind.
    records: u64,
    /// The last sequence before the gap, for streams with no later record yet.
    open: BTreeMap<u32, u64>,
    /// The stream id and the first and last sequence of each lost range.
    ranges: Vec<(u32, u64, u64)>,
}

impl Losses {
    /// Records a gap, given the state of the streams before it.
    pub(crate) fn begin(&mut self, records: u64, streams: &Slab<Stream>) {
        self.records += records;
        for (_, stream) in streams {
            self.open.entry(stream.id).or_insert(stream.messages.last_seq);
        }
    }

    /// Whether the stream's loss is still undetermined.
    pub(crate) fn is_open(&self, stream: u32) -> bool {
        self.open.contains_key(&stream)
    }

    /// Records that a message or a skip advanced the stream to `last_seq`.
    pub(crate) fn note(&mut self, stream: u32, last_seq: u64, is_message: bool) {
        let Some(before) = self.open.get(&stream).copied().filter(|it| *it < last_seq) else {
            return;
        };
        self.open.remove(&stream);
        if is_message && before + 1 < last_seq {
            self.ranges.push((stream, before + 1, last_seq - 1));
        }
    }

    /// Logs the losses.
    pub(crate) fn log(&self, streams: &Slab<Stream>) {
        if self.records == 0 {
            return;
        }
        tracing::error!("JetStream lost {} stored changes: the journal is damaged", self.records);
        let by_number: BTreeMap<u32, &Stream> =
            streams.iter().map(|(_, stream)| (stream.id, stream)).collect();
        let name = |stream: &Stream| {
            format!("Stream {} of account {}", stream.config.name, stream.account_name)
        };
        let ranges = self.ranges.iter().filter_map(|(id, first, last)| {
            let stream = by_number.get(id).filter(|it| *last >= it.messages.first_seq())?;
            let what = if first == last {
                format!("message {first}")
            } else {
                format!("messages {first} to {last}")
            };
            Some(format!("{} has lost {what}", name(stream)))
        });
        let ends = self.open.iter().filter_map(|(id, last)| {
            let stream = by_number.get(id)?;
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
