//! A consumer's position in its stream: which messages it has yet to deliver for the first time.
//!
//! Usually that is every matching message from the sequence `next` on. A `last_per_subject`
//! consumer also has a *start list*: the last message of each subject when it was created, which it
//! delivers first. If the stream then ended at 9, and the last messages of its two subjects were 4
//! and 9, the list is 4 and 9, and `next` is 10.

use std::rc::Rc;

use super::start_list::StartList;
use crate::quotas::{Permit, Resource};
use crate::stream::bodies::Evicted;

/// The undelivered messages are the messages in the start list, and the matching messages from
/// `next` on. A consumer that orders by [key](super::keys) can have further undelivered messages
/// below `next`.
pub(crate) struct Cursor {
    /// The lowest stream sequence that has not been considered for delivery.
    pub(crate) next: u64,
    /// Where `next` was before `on_stored` moved it past messages that do not match. If the filters
    /// change before the next delivery, the cursor returns here, since those messages may now
    /// match.
    pub(super) skipped_from: Option<u64>,
    /// For `last_per_subject`: sequences below `next` that are delivered first.
    listed: StartList,
    /// Charges the memory of `listed` to the account.
    permit: Permit,
    /// The number of undelivered messages.
    pub(crate) num_pending: u64,
    /// False until `num_pending` has been computed for the first time.
    pub(super) is_counted: bool,
    /// A copy of the message at `next`, if a stream limit has removed that message before it could
    /// be delivered. The consumer can still deliver the copy.
    pub(crate) evicted: Option<Rc<Evicted>>,
    /// An undelivered message was removed since the last delivery. The next delivery may then have
    /// to wait until the removal commits: if a crash undid the removal, the message would be back,
    /// but the client would have passed its sequence.
    pub(super) has_passed_removal: bool,
}

impl Cursor {
    pub(super) fn new(account: &Permit) -> Self {
        Self {
            next: 1,
            skipped_from: None,
            listed: StartList::default(),
            permit: account.sibling(Resource::StartListBytes),
            num_pending: 0,
            is_counted: false,
            evicted: None,
            has_passed_removal: false,
        }
    }

    /// A permit, which counts memory towards a quota of the consumer's account until it is dropped.
    /// Callers derive permits for the account's other quotas from it.
    pub(super) const fn permit(&self) -> &Permit {
        &self.permit
    }

    /// The start list.
    pub(super) const fn listed(&self) -> &StartList {
        &self.listed
    }

    /// Changes the start list, and keeps the quota in step.
    pub(super) fn edit_list<T>(&mut self, edit: impl FnOnce(&mut StartList) -> T) -> T {
        let result = edit(&mut self.listed);
        self.permit.resize(self.listed.memory_size());
        result
    }

    /// The first sequence in the start list, or `next` if the list is empty.
    pub(super) fn start(&self) -> u64 {
        self.listed.first().unwrap_or(self.next)
    }

    /// Handles a new matching message.
    pub(super) fn on_stored(&mut self, seq: u64) {
        if seq >= self.next {
            if self.is_counted && self.num_pending == 0 {
                // No undelivered message precedes this message, so jump to it and save a search.
                self.skipped_from.get_or_insert(self.next);
                self.next = seq;
            }
            self.num_pending += 1;
        }
    }

    /// Handles the removal of an undelivered message.
    pub(super) const fn on_removed(&mut self) {
        self.num_pending = self.num_pending.saturating_sub(1);
        self.has_passed_removal = true;
    }

    /// Handles a purge of the whole stream. A task empties the start list before the next delivery.
    pub(super) fn on_purged(&mut self) {
        self.has_passed_removal |= self.num_pending > 0;
        self.num_pending = 0;
        self.evicted = None;
    }
}
