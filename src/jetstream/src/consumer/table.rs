//! The consumers of one stream, indexed by slot, name and subject filter.
//!
//! A consumer's slot is reused after its deletion. The index of filters lets the stream notify only
//! the consumers that match a stored or removed message.
//!
//! One iteration of the event loop may do only so much work, so the methods that search the index
//! return their cost. Looking at one consumer counts as one subject visit.
//!
//! Invariant: a consumer's filters change only through this table, which keeps the indexes in step.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::rc::Rc;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::jetstream::AckFormat;
use ringmesh_base::subject::Filter;
use ringmesh_base::work;
use ringmesh_routing::sublist::{Member, Sublist};
use slab::Slab;

use super::Consumer;
use super::acks::stream_tokens;
use super::config::ConsumerConfig;
use super::held::Window;
use super::load::stored_count;
use super::progress::Unrecorded;
use super::pull::EXPIRED;
use super::state::Revision;
use crate::bus::{Destination, Subscription};
use crate::codec::InvalidState;
use crate::core::Core;
use crate::operation::GatedBus;
use crate::stream::config::Retention;
use crate::stream::log::MessageLog;
use crate::stream::table::Key;

/// The cost of opening or closing a consumer, in subject visits.
pub(crate) const CONSUMER_VISITS: usize = 160;

/// The consumer table of a stream.
pub(crate) struct Consumers {
    /// Boxed, so that the memory of a deleted consumer is freed although the slab never shrinks.
    slots: Slab<Box<Consumer>>,
    by_name: BTreeMap<Rc<str>, u32>,
    /// Consumer slots by filter, allocated with the first filter. It is in a `RefCell` because a
    /// search needs the sublist's scratch buffers.
    by_filter: Option<Box<RefCell<Sublist>>>,
    /// Consumers without filters.
    unfiltered: BTreeSet<u32>,
    /// Consumers with the option `ringmesh.dead_letter`, so that monitoring need not visit the
    /// others.
    with_dead_letters: BTreeSet<u32>,
    /// `None` while all [progress](super::progress) is recorded.
    pub(super) unrecorded: Option<Unrecorded>,
    /// The number of consumers with the option `direct`, which mirrors and sources use. They are
    /// hidden from clients.
    direct: usize,
    /// Numbers the searches, to visit a consumer once even if several of its filters match.
    search: u64,
    seed: u64,
    /// The subscriptions for all consumers, from the first consumer on.
    subscriptions: Vec<SubscriptionId>,
    /// Whether we have warned that some consumers are missing from the cluster's metadata. A
    /// clustered stream keeps its durable consumers' definitions there too, as far as they fit.
    pub(super) has_omitted: bool,
    /// A [`Loader`](super::load::Loader) is at work, so consumers or their states may be missing.
    pub(crate) is_loading: bool,
    /// Why the loader has failed, until the stream is stopped.
    pub(crate) load_error: Option<InvalidState>,
    /// The consumers that the loader has completed in this turn. Opening them takes the bus, which
    /// a task does not have.
    pub(super) unopened: Vec<u32>,
}

impl Consumers {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            slots: Slab::new(),
            by_name: BTreeMap::new(),
            by_filter: None,
            unfiltered: BTreeSet::new(),
            with_dead_letters: BTreeSet::new(),
            unrecorded: None,
            direct: 0,
            search: 0,
            seed,
            subscriptions: Vec::new(),
            has_omitted: false,
            is_loading: false,
            load_error: None,
            unopened: Vec::new(),
        }
    }

    /// Adds a consumer and assigns its slot.
    pub(super) fn attach(&mut self, mut consumer: Consumer) -> u32 {
        let slot = u32::try_from(self.slots.vacant_key()).expect("slots fit in u32");
        consumer.slot = slot;
        consumer.window = Window::of(&consumer);
        self.by_name.insert(Rc::clone(&consumer.name), slot);
        self.slots.insert(Box::new(consumer));
        self.link(slot);
        slot
    }

    pub(super) fn detach(&mut self, slot: u32) -> Option<Consumer> {
        self.slots.get(slot as usize)?;
        self.unlink(slot);
        let consumer = self.slots.remove(slot as usize);
        self.by_name.remove(&consumer.name);
        if let Some(unrecorded) = &mut self.unrecorded {
            unrecorded.slots.remove(&slot);
        }
        Some(*consumer)
    }

    pub(super) fn detach_first(&mut self) -> Option<Consumer> {
        self.detach(*self.by_name.values().next()?)
    }

    /// Moves all consumers to a new table. The subscriptions stay here.
    pub(super) fn take_all(&mut self) -> Self {
        let subscriptions = std::mem::take(&mut self.subscriptions);
        std::mem::replace(self, Self { subscriptions, ..Self::new(self.seed) })
    }

    /// Applies a validated configuration. Returns the previous filters if they have changed, and
    /// adds to `revisions` what the pending messages need.
    pub(super) fn configure(
        &mut self,
        slot: u32,
        config: ConsumerConfig,
        revisions: &mut Vec<Revision>,
    ) -> Option<Vec<Box<[u8]>>> {
        if *self[slot].config == config {
            return None;
        }
        self.unlink(slot);
        let before = std::mem::replace(&mut self[slot].filters, config.filters());
        revisions.extend(self[slot].configure(config));
        self.link(slot);
        let consumer = &mut self[slot];
        if before == consumer.filters {
            return None;
        }
        consumer.search.reset();
        // Go back to the messages that the old filters have skipped. The new filters may match.
        consumer.state.cursor.next =
            consumer.state.cursor.skipped_from.take().unwrap_or(consumer.state.cursor.next);
        if let Some(keys) = &mut consumer.state.keys {
            keys.on_new_filters();
        }
        Some(before)
    }

    /// The consumers that have the option `ringmesh.dead_letter`.
    pub(crate) fn with_dead_letters(&self) -> impl ExactSizeIterator<Item = &Consumer> {
        self.with_dead_letters.iter().map(|slot| &self[*slot])
    }

    /// Enters a consumer in the indexes that depend on its configuration. `unlink` reverses that.
    fn link(&mut self, slot: u32) {
        let consumer = &self.slots[slot as usize];
        self.direct += usize::from(consumer.config.direct);
        if consumer.options.dead_letter {
            self.with_dead_letters.insert(slot);
        }
        if consumer.filters.is_empty() {
            self.unfiltered.insert(slot);
        }
        let member = Member { id: SubscriptionId::at(slot as usize), weight: 1 };
        // Only a corrupt record has an invalid filter. It matches nothing.
        for filter in consumer.filters.iter().filter_map(|filter| Filter::parse(filter).ok()) {
            let index = self.by_filter.get_or_insert_with(|| {
                let mut index = Sublist::new(self.seed);
                // No match cache: with one cache per stream, that memory would grow outside every
                // quota.
                index.set_cached(false);
                Box::new(RefCell::new(index))
            });
            index.get_mut().insert(filter, None, member);
        }
    }

    fn unlink(&mut self, slot: u32) {
        let consumer = &self.slots[slot as usize];
        self.direct -= usize::from(consumer.config.direct);
        self.unfiltered.remove(&slot);
        self.with_dead_letters.remove(&slot);
        let Some(index) = &mut self.by_filter else { return };
        for filter in &consumer.filters {
            index.get_mut().remove(filter, None, SubscriptionId::at(slot as usize));
        }
        if index.get_mut().is_empty() {
            self.by_filter = None;
        }
    }

    /// Visits each consumer that matches `subject`, once. Returns the cost in subject visits.
    pub(crate) fn for_each_matching(
        &mut self,
        subject: &[u8],
        mut visit: impl FnMut(&mut Consumer),
    ) -> usize {
        self.unfiltered.iter().for_each(|slot| visit(&mut self.slots[*slot as usize]));
        let Some(index) = &mut self.by_filter else { return self.unfiltered.len() };
        self.search += 1;
        let matches = index.get_mut().matches(subject);
        for member in &matches.plain {
            let consumer = &mut self.slots[member.id.index()];
            if std::mem::replace(&mut consumer.last_search, self.search) != self.search {
                visit(consumer);
            }
        }
        self.unfiltered.len() + matches.plain.len() + visits(matches.work)
    }

    /// Whether a consumer that matches `subject` satisfies a predicate, and the cost in subject
    /// visits.
    pub(crate) fn any_matching(
        &self,
        subject: &[u8],
        predicate: impl Fn(&Consumer) -> bool,
    ) -> (bool, usize) {
        let mut cost = 0;
        let mut holds = |slot: usize| {
            cost += 1;
            predicate(&self.slots[slot])
        };
        if self.unfiltered.iter().any(|slot| holds(*slot as usize)) {
            return (true, cost);
        }
        let Some(index) = &self.by_filter else { return (false, cost) };
        let mut index = index.borrow_mut();
        let matches = index.matches(subject);
        let found = matches.plain.iter().any(|member| holds(member.id.index()));
        (found, cost + visits(matches.work))
    }

    pub(crate) fn slot_of(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    pub(crate) fn get_mut(&mut self, slot: u32) -> Option<&mut Consumer> {
        self.slots.get_mut(slot as usize).map(Box::as_mut)
    }

    /// Every consumer's slot is below this number.
    pub(crate) fn slot_count(&self) -> usize {
        self.slots.capacity()
    }

    /// Whether the stream has opened its consumers, and has not unsubscribed since.
    pub(super) const fn is_open(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    /// All consumers, sorted by name.
    pub(crate) fn by_name(&self) -> impl Iterator<Item = &Consumer> {
        self.by_name.values().map(|slot| &self[*slot])
    }

    /// Like [`by_name`](Self::by_name), for monitoring. It omits consumers that are being loaded,
    /// whose counters would seem to have gone back to 0.
    pub(crate) fn monitored(&self) -> impl Iterator<Item = &Consumer> {
        self.by_name().take_while(|_| !self.is_loading)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.slots.iter().map(|(_, consumer)| &**consumer)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.slots.iter_mut().map(|(_, consumer)| &mut **consumer)
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The names and slots of all consumers except direct consumers, which are hidden.
    pub(crate) fn listed(&self, log: &MessageLog) -> impl Iterator<Item = (&str, u32)> {
        log.messages.spend_work(self.len());
        self.by_name()
            .filter(|consumer| !consumer.config.direct)
            .map(|consumer| (&*consumer.name, consumer.slot))
    }

    /// The number of consumers that clients can see, including those that are not loaded yet.
    pub(crate) fn visible(&self, log: &MessageLog) -> usize {
        if !self.is_loading {
            return self.slots.len() - self.direct;
        }
        let count = stored_count(&log.messages);
        log.messages.spend_work(count);
        count
    }

    /// Whether the stream has a consumer of this name, even if it is not loaded yet.
    pub(crate) fn contains(&self, log: &MessageLog, name: &str) -> bool {
        self.slot_of(name).is_some()
            || (self.is_loading && log.messages.value(&Key::Consumer(name).encode()).is_some())
    }
}

/// The events of a stream that concern several of its consumers. `stream` is the stream's slot.
impl Consumers {
    /// Handles a new message. Returns the cost in subject visits.
    pub(crate) fn on_stored(
        &mut self,
        core: &mut Core,
        stream: u32,
        seq: u64,
        subject: &[u8],
    ) -> usize {
        self.for_each_matching(subject, |consumer| {
            consumer.state.cursor.on_stored(seq);
            if consumer.has_demand() {
                consumer.wake(core, stream);
            }
        })
    }

    /// Handles the removal of a message. Returns the cost in subject visits.
    ///
    /// A consumer that awaits the message's acknowledgement queues a "terminated" advisory, unless
    /// the message `is_purged`.
    pub(crate) fn on_removed(
        &mut self,
        core: &mut Core,
        stream: u32,
        subject: &[u8],
        seq: u64,
        is_purged: bool,
    ) -> usize {
        self.for_each_matching(subject, |consumer| {
            let is_terminated = !is_purged && consumer.note_terminated(seq);
            // True if the message was unacknowledged. Its removal then frees a place under
            // `max_ack_pending`, so a waiting client may get another message.
            if consumer.state.on_removed(seq, subject) {
                consumer.log_removed(core, seq);
                if is_terminated || consumer.has_demand() {
                    consumer.wake(core, stream);
                }
            }
            consumer.checkpoint_if_due(core);
            // Some work needs no waiting client, such as the search for a key's next message with
            // `order_by`.
            if consumer.state.has_own_work(core.now) {
                consumer.wake(core, stream);
            }
        })
    }

    /// Handles the removal of all messages. [`Consumer::skip_purged`] must follow.
    pub(crate) fn on_cleared(&mut self, core: &Core) {
        core.spend_work(self.len());
        self.iter_mut().for_each(|consumer| consumer.state.cursor.on_purged());
    }

    /// Sets a consumer's `num_replicas` to the stream's if it is higher than the stream's, or if
    /// the stream's retention policy requires the two to match.
    pub(crate) fn align_replicas(&mut self, core: &Core, log: &MessageLog) {
        let (replicas, retention) = (log.config.num_replicas, log.config.retention);
        let is_invalid = |config: &ConsumerConfig| {
            // Direct and ordered consumers need not match. For example, the client of an ordered
            // consumer asks for one replica whatever the retention.
            let must_match =
                retention != Retention::Limits && !config.direct && !config.is_ordered();
            // A `num_replicas` of 0 inherits the stream's, and so always matches.
            config.num_replicas > replicas
                || (must_match && (1..replicas).contains(&config.num_replicas))
        };
        for consumer in self.iter_mut().filter(|consumer| is_invalid(&consumer.config)) {
            consumer.config.num_replicas = replicas;
            consumer.log_state(core);
        }
    }

    /// Subscribes to the requests, acknowledgements and flow control responses of all consumers.
    /// With a wildcard, a consumer is reachable before a new leader has loaded it.
    pub(super) fn subscribe(&mut self, core: &Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        if self.is_open() {
            return;
        }
        // If the cluster has members of another JetStream domain, requests must carry the domain
        // prefix, which these subjects lack.
        if !core.options.requires_domain_prefix {
            for call in ["MSG.NEXT", "RESET"] {
                let subject = format!("$JS.API.CONSUMER.{call}.{}.*", log.config.name);
                let id = bus.subscribe(log.account, &subject, None, Subscription::Consumer);
                self.subscriptions.extend(id);
            }
        }
        // An earlier leader may have been configured with the other format.
        for format in [AckFormat::V1, AckFormat::V2] {
            let stream = stream_tokens(core, log, format);
            for (prefix, id) in
                [("ACK", Subscription::Ack(format)), ("FC", Subscription::FlowControl(format))]
            {
                let subject = format!("$JS.{prefix}.{stream}.>");
                self.subscriptions.extend(bus.subscribe(log.account, &subject, None, id));
            }
        }
    }

    /// Undoes [`subscribe`](Self::subscribe), because the stream is about to stop.
    pub(crate) fn unsubscribe(&mut self, bus: &mut GatedBus<'_>) {
        self.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
    }

    /// Unsubscribes and [suspends](Consumer::suspend) all consumers, until they are opened again.
    pub(crate) fn suspend(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        status: &str,
    ) {
        for consumer in self.iter_mut() {
            consumer.unsubscribe(bus);
            consumer.close_dead_letters();
            consumer.suspend(core, bus, log.account, status);
        }
    }
}

impl Consumer {
    pub(super) fn unsubscribe(&mut self, bus: &mut GatedBus<'_>) {
        self.subscriptions.drain(..).for_each(|id| bus.unsubscribe(id));
    }

    /// Ends waiting pull requests with `status`. A direct consumer sends `status` to its mirror or
    /// source.
    pub(super) fn suspend(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        status: &str,
    ) {
        // An ordered consumer hides a change of leader from its client, which sees an ordinary
        // expiry instead.
        let of_pulls = if self.hides(status) { EXPIRED } else { status };
        while !self.pulls.waiting.is_empty() {
            self.end_pull(core, bus, account, 0, of_pulls);
        }
        if self.config.direct && self.config.sourcing {
            // The consumer ends with this leader, so its mirror or source must request another.
            let to = self.config.deliver_subject.as_bytes();
            core.send_status(bus, Destination::response(account, to), status, "");
        }
    }
}

impl Index<u32> for Consumers {
    type Output = Consumer;

    fn index(&self, slot: u32) -> &Consumer {
        &self.slots[slot as usize]
    }
}

impl IndexMut<u32> for Consumers {
    fn index_mut(&mut self, slot: u32) -> &mut Consumer {
        &mut self.slots[slot as usize]
    }
}

/// Converts the work units that a sublist reports to subject visits.
fn visits(units: u64) -> usize {
    usize::try_from(units / work::SUBJECT).unwrap_or(usize::MAX)
}
