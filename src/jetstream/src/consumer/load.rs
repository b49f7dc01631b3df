//! Loads a stream's consumers from its table in steps, for a new leader or after a restart.
//!
//! The stream is busy meanwhile, so requests and acknowledgements wait in its backlog. But a pull
//! request reaches that backlog only if its consumer has subscribed, and gets "no responders"
//! otherwise. So the loader first reads all definitions, which is all that subscribing needs, and
//! then the delivery states, which can be far larger. Last, it deletes the obsolete
//! [pages](super::pages) that the former leader has left.

use std::collections::{BTreeSet, VecDeque};

use super::pages::{PageSet, Pages, Summary};
use super::table::{CONSUMER_VISITS, CONSUMERS_AT_ONCE, Consumers};
use crate::codec::InvalidState;
use crate::core::Core;
use crate::stream::log::MessageLog;
use crate::stream::table::Key;

/// The progress of loading one stream's consumers.
pub(crate) struct Loader {
    /// The key of the last definition that was read; `None` once all have been read.
    definitions_after: Option<Vec<u8>>,
    /// The slots of the consumers that still lack their delivery state.
    stateless: VecDeque<u32>,
    /// The pages of the first of those consumers, while they are being read.
    pages: Option<Pages>,
    /// The page sets that belong to a consumer.
    live_sets: BTreeSet<PageSet>,
    /// No page set up to this set is obsolete.
    swept_up_to: Option<PageSet>,
}

impl Loader {
    /// Reads the first definitions at once, so that the consumers of most streams subscribe
    /// together with their stream.
    pub(crate) fn start(
        core: &mut Core,
        log: &MessageLog,
        consumers: &mut Consumers,
    ) -> Result<Self, InvalidState> {
        let mut loader = Self {
            definitions_after: Some(Vec::new()),
            stateless: VecDeque::new(),
            pages: None,
            live_sets: BTreeSet::new(),
            swept_up_to: None,
        };
        consumers.is_loading = true;
        if !core.closing.has_predecessor_of(log) {
            while consumers.len() < CONSUMERS_AT_ONCE
                && loader.load_definition(core, log, consumers)?
            {}
        }
        Ok(loader)
    }

    /// Reads or deletes one value of the table. Returns whether the consumers are loaded.
    pub(crate) fn step(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        consumers: &mut Consumers,
    ) -> Result<bool, InvalidState> {
        consumers.is_loading = self.load_definition(core, log, consumers)?
            || self.load_state(core, log, consumers)?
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
        consumers.unopened.push(slot);
        self.stateless.push_back(slot);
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
        let Some(slot) = self.stateless.front() else { return Ok(false) };
        let is_open = consumers.is_open();
        let consumer = &mut consumers[*slot];
        if self.pages.is_none()
            && let Some(Summary { set, .. }) = Summary::load(&log.messages, &consumer.name)?
        {
            self.live_sets.insert(set);
            self.pages = Some(Pages::open(set));
        }
        if let Some(pages) = &mut self.pages
            && pages.load_next(core, &log.messages, &mut consumer.state)?
        {
            return Ok(true);
        }
        consumer.finish_loading(core, log, self.pages.take())?;
        // The consumer was opened without knowing its deadlines and its failed messages.
        if is_open {
            consumer.arm(core, log.slot);
            if consumer.state.dead_letters.is_some() {
                consumer.wake(core, log.slot);
            }
        }
        self.stateless.pop_front();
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
