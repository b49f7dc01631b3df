//! Compaction: copies a segment's live records to the end of the journal so that it can be freed.
//!
//! Stream and consumer state is rewritten and messages are copied verbatim. Tombstones are copied
//! as long as recovery would replay their targets.
//!
//! The records and bytes per turn are bounded.

use std::collections::BTreeMap;

use super::format::Kind;
use crate::base::fields::Reader;
use crate::jetstream::JetStream;
use crate::jetstream::core::Core;
use crate::jetstream::stream::Stream;
use crate::storage::{Journal, Position, RecordKind, Span, StoredBlock};

/// A segment compaction in progress.
pub(crate) struct Compaction {
    span: Span,
    /// Places of streams by their numbers.
    places: BTreeMap<u32, u32>,
    /// The records up to here are done.
    done: Position,
    /// The block that is worked on, and how many of its records are done.
    block: Option<(StoredBlock, usize)>,
    /// The disk has not brought the next block yet.
    waits: bool,
}

/// Records that are looked at in a turn, and bytes that are copied.
const RECORDS_PER_TURN: usize = 1024;
const BYTES_PER_TURN: usize = 128 << 10;

impl JetStream {
    fn may_compact(&self) -> bool {
        self.core.journal.as_ref().is_some_and(Journal::has_spare_capacity)
            && self.group.as_ref().is_none_or(|group| group.allows_compaction())
    }

    /// Whether compaction can make progress without waiting for an event.
    pub(crate) fn is_compaction_ready(&self) -> bool {
        let is_ready = match &self.compaction {
            Some(compaction) => !compaction.waits,
            None => self.core.journal.as_ref().is_some_and(Journal::is_compaction_due),
        };
        is_ready && self.may_compact()
    }

    /// Moves some records, if that is worth while and the disk has time.
    pub(crate) fn compact(&mut self) {
        if !self.may_compact() {
            return;
        }
        let Some(journal) = &mut self.core.journal else { return };
        let before = journal.appended();
        // Compaction is local to each replica.
        journal.set_capturing(false);
        self.move_some_records();
        if let (Some(group), Some(journal)) = (&mut self.group, &mut self.core.journal) {
            journal.set_capturing(self.replay.is_none());
            if journal.appended() > before {
                // Relocated records commit with the last entry; there may never be a next one.
                group.rewrite_last_mark(journal);
            }
        }
    }

    fn move_some_records(&mut self) {
        let Self { core, streams, compaction, group, .. } = self;
        let Some(journal) = &mut core.journal else {
            return;
        };
        if compaction.is_none() {
            let Some(span) = journal.start_compaction() else { return };
            let places = streams
                .iter()
                .filter_map(|(place, stream)| Some((stream.id, u32::try_from(place).ok()?)));
            let places = places.collect();
            if let (Some(group), Some(journal)) = (group, &mut core.journal) {
                group.log_states_in(journal, span);
            }
            streams.iter_mut().for_each(|(_, stream)| stream.log_states_in(core, span));
            let done = span.after;
            *compaction = Some(Compaction { span, places, done, block: None, waits: false });
        }
        let Some(it) = compaction else { return };
        let (mut records, mut bytes) = (0, 0);
        while it.done < it.span.last && records < RECORDS_PER_TURN && bytes < BYTES_PER_TURN {
            let Some((block, from)) = it.next_block(core) else { return };
            let mut taken = 0;
            for (at, kind, body) in block.records(from) {
                let stream = Reader(body).small().ok().and_then(|id| it.places.get(&id));
                let stream = stream.and_then(|place| streams.get_mut(*place as usize));
                bytes += move_record(core, stream, (at, kind, body));
                taken += 1;
                if records + taken == RECORDS_PER_TURN || bytes >= BYTES_PER_TURN {
                    break;
                }
            }
            records += taken.max(1);
            if block.records(from + taken).next().is_none() {
                it.done = block.last;
            } else {
                it.block = Some((block, from + taken));
            }
        }
        if it.done >= it.span.last {
            if let Some(journal) = &mut core.journal {
                journal.finish_compaction(it.span);
            }
            *compaction = None;
        }
    }
}

impl Compaction {
    fn next_block(&mut self, core: &mut Core) -> Option<(StoredBlock, usize)> {
        if let Some(block) = self.block.take() {
            return Some(block);
        }
        let journal = core.journal.as_mut()?;
        let block = journal.read_block(self.done);
        self.waits = block.is_none();
        if self.waits {
            journal.read_ahead(Span { after: self.done, ..self.span });
        }
        Some((block?, 0))
    }
}

/// Appends a record again if it is needed. Returns how many bytes that were.
fn move_record(
    core: &mut Core,
    stream: Option<&mut Stream>,
    (at, kind, body): (Position, RecordKind, &[u8]),
) -> usize {
    let Some(journal) = core.journal.as_mut().filter(|it| !it.is_void(at)) else { return 0 };
    let mut fields = Reader(body);
    let _life = fields.number();
    let (Ok(first), Ok(second)) = (fields.number(), fields.number().or(Ok::<_, String>(0))) else {
        return 0;
    };
    match Kind::of(kind) {
        Some(Kind::Message) => {
            let Some(stream) = stream else { return 0 };
            if stream.messages.get(first).is_none_or(|stored| stored.location.at != at) {
                return 0;
            }
            let location = journal.append(kind, |out| out.extend_from_slice(body));
            journal.mark_obsolete(at);
            stream.messages.move_to(first, location);
            if let Some((key, progress)) = stream.source_tracker.on_removed(first) {
                stream.log_progress(core, &key, progress);
            }
        }
        Some(Kind::Removed) if journal.holds(Position(second)) => {
            journal.relocate_tombstone(kind, body);
        }
        Some(Kind::StreamDeleted | Kind::ConsumerDeleted)
            if journal.holds_any(Span { after: Position(first), last: Position(second) }) =>
        {
            journal.relocate_tombstone(kind, body);
        }
        // The record that detached this store from its group overrides older entry records.
        Some(Kind::Entry) if first == 0 && !core.options.is_replicated => {
            journal.append(kind, |out| out.extend_from_slice(body));
        }
        // States were written anew, or are of no use any more.
        Some(_) | None => return 0,
    }
    body.len()
}
