//! The creation, update and deletion of a stream's consumers.
//!
//! `add` checks the limits and puts a consumer into its stream's table, and `open` makes it start
//! to work. `delete` takes it out of the table, and `close` tells its clients.
//!
//! A mirror or source reads this stream through a consumer that is marked `direct` or `sourcing`.
//! The rules of work queues do not apply to such a consumer.
//!
//! The parameter `log` is the stream's configuration and messages, and `core` is the state that all
//! streams of the shard share.

use ringmesh_auth::permissions::Principal;
use serde::Serialize;

use super::acks::stream_tokens;
use super::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use super::pages::PageSet;
use super::persist::Persistence;
use super::state::Revision;
use super::table::Consumers;
use super::{Consumer, StreamRef};
use crate::bus::Destination;
use crate::core::Core;
use crate::error::{
    ACCOUNT_MAX, ApiError, CONSUMER_NAME_IN_USE, WORKQUEUE_ACK, WORKQUEUE_DELIVER_ALL,
    WORKQUEUE_FILTERS, WORKQUEUE_UNFILTERED,
};
use crate::limits::resize_consumer;
use crate::operation::GatedBus;
use crate::quotas::Resource;
use crate::refusals;
use crate::stream::config::Retention;
use crate::stream::filters::OverlapIndex;
use crate::stream::log::MessageLog;

/// The advisory for a created or deleted consumer.
#[derive(Serialize)]
struct ConsumerAdvisory<'a> {
    stream: &'a str,
    consumer: &'a str,
    action: &'a str,
}

/// What the update of a consumer leaves for its stream to do.
pub(crate) struct Updated {
    /// The position or the filters have changed, so `num_pending` must be counted again.
    pub(crate) needs_recount: bool,
    /// The previous filters, if they have changed.
    pub(crate) old_filters: Option<Vec<Box<[u8]>>>,
    /// What the pending messages need.
    pub(crate) revisions: Vec<Revision>,
    /// The pages to delete, if the update has reset the consumer.
    pub(crate) old_pages: Option<PageSet>,
}

impl Consumers {
    /// Enforces the work queue rules: explicit acks, deliver all, and disjoint filters. In an
    /// update, `own` is the slot of the consumer itself, whose old filters do not count.
    fn check_work_queue(
        &self,
        log: &MessageLog,
        config: &ConsumerConfig,
        own: Option<u32>,
    ) -> Result<(), ApiError> {
        if log.config.retention != Retention::WorkQueue || config.direct || config.sourcing {
            return Ok(());
        }
        if !matches!(config.ack_policy, AckPolicy::Explicit | AckPolicy::FlowControl) {
            return Err(WORKQUEUE_ACK);
        }
        if config.deliver_policy != DeliverPolicy::All {
            return Err(WORKQUEUE_DELIVER_ALL);
        }
        let filters = config.filters();
        let index = OverlapIndex::new(&filters);
        let others = self.iter();
        let others = others.filter(|other| Some(other.slot) != own && !other.config.direct);
        for other in others.filter(|other| !other.config.sourcing) {
            if filters.is_empty() {
                return Err(WORKQUEUE_UNFILTERED);
            }
            if other.filters.is_empty() {
                return Err(WORKQUEUE_FILTERS);
            }
            // Count the comparison as work of the shard, because a stream may have many filters.
            log.messages.spend_work(other.filters.len());
            if index.overlaps(&other.filters)? {
                return Err(WORKQUEUE_FILTERS);
            }
        }
        Ok(())
    }

    /// Adds a new consumer if the limits allow it, and returns its slot. The consumer has no
    /// position in the stream yet, and is not open.
    pub(crate) fn add(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        name: &str,
        config: ConsumerConfig,
        creator: Principal,
    ) -> Result<u32, ApiError> {
        self.admit(core, log, &config, creator)?;
        self.check_work_queue(log, &config, None)?;
        // This fails if the disk is full and has no room left for consumer definitions.
        resize_consumer(core, log, None, Some(&config))?;
        Ok(self.insert(core, log, name, config))
    }

    /// Inserts a consumer that [`add`](Self::add) has admitted, possibly before a restart or on
    /// another server.
    pub(crate) fn insert(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        name: &str,
        config: ConsumerConfig,
    ) -> u32 {
        let is_persisted = config.is_persisted_in(core, log);
        let permit = core.quotas.charge(log.account, Resource::MetadataBytes, config.memory_size());
        let id = core.next_id();
        let stream = stream_tokens(core, log, core.options.ack_format);
        let mut consumer = Consumer::new(core, &stream, id, name, config, permit);
        consumer.persistence = is_persisted.then(|| Persistence::new(&log.messages, name));
        consumer.on_changed(core, log);
        self.attach(consumer)
    }

    /// Opens the consumers that the stream has so far.
    pub(crate) fn open_all(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        if self.is_loading || !self.is_empty() {
            self.subscribe(core, bus, log);
        }
        self.unopened = self.by_name().map(|consumer| consumer.slot).collect();
        self.open_loaded(core, bus, log);
    }

    /// Opens the consumers that have been loaded since, unless the stream does not serve.
    pub(crate) fn open_loaded(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
    ) {
        let slots = std::mem::take(&mut self.unopened);
        if self.is_open() {
            slots.into_iter().for_each(|slot| self.open(core, bus, log, slot));
        }
    }

    /// Starts a consumer's timer, and its push delivery if there is interest. It may be repeated.
    pub(crate) fn open(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        slot: u32,
    ) {
        self.subscribe(core, bus, log);
        let consumer = &mut self[slot];
        // End the pull requests that waited at the former leader, check whether the deliver subject
        // has a subscriber (`bind`), and start the consumer's timer (`arm`).
        consumer.end_inherited_pulls(core, bus, log.account);
        consumer.bind(core, bus, log.account, log.slot);
        consumer.arm(core, log.slot);
        consumer.open_dead_letters(core, bus, log);
    }

    /// Applies a new configuration to the consumer in `slot`, if the change is allowed.
    pub(crate) fn update(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        slot: u32,
        config: ConsumerConfig,
    ) -> Result<Updated, ApiError> {
        let before = &self[slot];
        config.check_update(&before.config)?;
        self.check_work_queue(log, &config, Some(slot))?;
        let changes_subject = config.deliver_subject != before.config.deliver_subject;
        if changes_subject && before.has_push_interest(&**bus, log.account) {
            // The old deliver subject still has a subscriber, which normally forbids the change.
            // But that subscriber may be the former leader of a mirror or source, and the update
            // may come from its successor. Allow the change if the subscriber no longer responds.
            let parent = log.stream_ref();
            let consumer = &mut self[slot];
            let is_sourcing = config.sourcing && config.flow_control;
            if !(is_sourcing && consumer.is_subscriber_silent(core, bus, parent)) {
                return Err(CONSUMER_NAME_IN_USE);
            }
        }
        let before = &self[slot];
        resize_consumer(core, log, Some(&before.config), Some(&config))?;
        let (account, is_persisted) = (log.account, config.is_persisted_in(core, log));
        let consumer = &mut self[slot];
        if !consumer.permit.try_resize(config.memory_size()) {
            return Err(refusals::refuse(core, account, Resource::MetadataBytes, &ACCOUNT_MAX));
        }
        // `unbound` lists the push consumers whose deliver subject has no subscriber. The subject
        // may change, so take the consumer out; `bind` below checks for a subscriber again.
        core.unbound.remove(account, log.slot, consumer);
        let mut revisions = Vec::new();
        let mut old_pages = None;
        let old_filters = self.configure(slot, config, &mut revisions);
        let consumer = &mut self[slot];
        let is_reset = consumer.config.sourcing;
        if is_reset {
            // Redeliver what the sourcing stream has not acknowledged.
            (_, old_pages) = consumer.reset(core, &log.messages, 0);
        } else if changes_subject {
            revisions.push(Revision::DeliverSubject);
            consumer.reset_flow_control();
        }
        consumer.bind(core, bus, account, log.slot);
        consumer.wake(core, log.slot);
        if is_persisted {
            // A consumer normally has its `persistence` from its creation. An ordered consumer that
            // was created on a full disk does not, and gets it now.
            let table = &log.messages;
            consumer.persistence.get_or_insert_with(|| Persistence::new(table, &consumer.name));
        }
        consumer.log_state(core);
        self[slot].on_changed(core, log);
        let needs_recount = is_reset || old_filters.is_some();
        Ok(Updated { needs_recount, old_filters, revisions, old_pages })
    }

    /// Deletes a consumer from the stream. The caller must [`close`](Consumer::close) it, and
    /// delete its pages.
    pub(crate) fn delete(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        slot: u32,
    ) -> Option<(Consumer, Option<PageSet>)> {
        let mut consumer = self.detach(slot)?;
        core.unbound.remove(log.account, log.slot, &consumer);
        core.timers.cancel(consumer.timer_key(log.slot));
        // This only records the space that is freed on a full disk.
        #[expect(clippy::let_underscore_must_use, reason = "a deletion is never refused")]
        let _ = resize_consumer(core, log, Some(&consumer.config), None);
        let pages = consumer.log_deleted();
        consumer.state.discard(&log.messages);
        consumer.on_changed(core, log);
        Some((consumer, pages))
    }
}

impl Consumer {
    /// Publishes the advisories for a new consumer.
    pub(crate) fn announce(&self, core: &mut Core, bus: &mut GatedBus<'_>, parent: StreamRef<'_>) {
        self.send_action_advisory(core, bus, parent, "CREATED", "create");
        if self.is_paused(core.date()) {
            self.send_pause_advisory(core, bus, parent, self.config.pause_until);
        }
    }

    /// Unsubscribes a deleted consumer, fails its pull requests, and publishes the advisory.
    pub(crate) fn close(mut self, core: &mut Core, bus: &mut GatedBus<'_>, parent: StreamRef<'_>) {
        self.unsubscribe(bus);
        for pull in self.pulls.waiting.drain(..) {
            let to = Destination::response(parent.account, &pull.reply);
            core.send_status_when_committed(bus, to, "409 Consumer Deleted", "");
        }
        self.send_action_advisory(core, bus, parent, "DELETED", "delete");
    }

    fn send_action_advisory(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        parent: StreamRef<'_>,
        subject: &str,
        action: &str,
    ) {
        let StreamRef { account, name: stream } = parent;
        let advisory = ConsumerAdvisory { stream, consumer: &self.name, action };
        let subject = format!("ADVISORY.CONSUMER.{subject}.{stream}.{}", self.name);
        core.send_advisory(bus, account, &subject, "advisory.v1.consumer_action", &advisory);
    }
}
