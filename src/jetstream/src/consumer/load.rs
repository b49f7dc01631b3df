//! Loads a stream's consumers from its table in steps, for a new leader or after a restart.
//!
//! The stream is busy meanwhile. It already subscribes for all its consumers, so their pull
//! requests and acknowledgements wait in its backlog. The loader reads one consumer at a time: its
//! definition, and then its delivery state, which can take many steps. Last, the loader deletes the
//! obsolete [pages](super::pages) that the former leader has left.

use std::collections::BTreeSet;

use ringmesh_storage::Partition;

use super::pages::{PageSet, Pages, Summary};
use super::table::{CONSUMER_VISITS, Consumers};
use crate::codec::InvalidState;
use crate::core::Core;
use crate::stream::log::MessageLog;
use crate::stream::table::Key;

/// The progress of loading one stream's consumers.
pub(crate) struct Loader {
    /// The key of the last definition that was read; `None` once all have been read.
    definitions_after: Option<Vec<u8>>,
    /// The slot of the consumer that still lacks its delivery state, and its pages if it has any.
    stateless: Option<(u32, Option<Pages>)>,
    /// The page sets that belong to a consumer.
    live_sets: BTreeSet<PageSet>,
    /// No page set up to this set is obsolete.
    swept_up_to: Option<PageSet>,
}

impl Loader {
    pub(crate) const fn start(consumers: &mut Consumers) -> Self {
        consumers.is_loading = true;
        Self {
            definitions_after: Some(Vec::new()),
            stateless: None,
            live_sets: BTreeSet::new(),
            swept_up_to: None,
        }
    }

    /// Reads or deletes one value of the table. Returns whether the consumers are loaded.
    pub(crate) fn step(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        consumers: &mut Consumers,
    ) -> Result<bool, InvalidState> {
        consumers.is_loading = self.load_state(core, log, consumers)?
            || self.load_definition(core, log, consumers)?
            || self.sweep(core, log);
        if !consumers.is_loading {
            // The former leader may not have saved its last change of the consumers to the catalog.
            log.request_consumer_backup(core);
        }
        Ok(!consumers.is_loading)
    }

    /// Returns false if no definition was left.
    fn load_definition(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        consumers: &mut Consumers,
    ) -> Result<bool, InvalidState> {
        let Some(after) = self.definitions_after.take() else { return Ok(false) };
        let next = log.messages.values_after(&Key::Consumer("").encode(), &after, 1).pop();
        let Some((key, value)) = next else { return Ok(false) };
        let Some(Key::Consumer(name)) = Key::decode(&key) else {
            return Err(InvalidState::UnknownKey);
        };
        core.spend_work(CONSUMER_VISITS + value.len() / 2);
        let slot = consumers.load_definition(core, log, name, &value)?;
        let set = Summary::load(&log.messages, name)?.map(|summary| summary.set);
        self.live_sets.extend(set);
        self.stateless = Some((slot, set.map(Pages::open)));
        self.definitions_after = Some(key);
        Ok(true)
    }

    /// Returns false if every consumer had its delivery state.
    fn load_state(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        consumers: &mut Consumers,
    ) -> Result<bool, InvalidState> {
        let Some((slot, pages)) = &mut self.stateless else { return Ok(false) };
        let is_open = consumers.is_open();
        let consumer = &mut consumers[*slot];
        if let Some(pages) = pages
            && pages.load_next(core, &log.messages, &mut consumer.state)?
        {
            return Ok(true);
        }
        consumer.finish_loading(core, log, pages.take())?;
        // The stream may have opened the consumer before it knew its failed messages.
        if is_open && consumer.state.dead_letters.is_some() {
            consumer.wake(core, log.slot);
        }
        consumers.unopened.push(*slot);
        self.stateless = None;
        Ok(true)
    }

    /// Returns false if no page set was left to check.
    fn sweep(&mut self, core: &Core, log: &MessageLog) -> bool {
        let Some(set) = PageSet::next_stored(&log.messages, self.swept_up_to) else { return false };
        core.spend_work(8);
        // On a failed disk a deletion would never commit, and all later reads would wait for it.
        if self.live_sets.contains(&set) || log.has_failed(core) {
            self.swept_up_to = Some(set);
        } else {
            set.delete_next(core, &log.messages);
        }
        true
    }
}

/// The number of consumers in a stream's table.
pub(crate) fn stored_count(table: &Partition) -> usize {
    let mut count = 0;
    table.for_each(&Key::Consumer("").encode(), &mut |_, _| count += 1);
    count
}
