//! What the router observes about recipients while it delivers, for the engine's backpressure.

use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_proto::route::Fill;
use ringmesh_ring::Time;

use crate::outbound::{Admission, Cargo, Link, PendingWatermarks};

/// The maximum numbers of recipients that are recorded at a time.
const HEALTHY_MAX: usize = 4;
const LAGGING_MAX: usize = 16;

/// The recipients that the current publisher has reached.
#[derive(Debug, Default)]
pub struct RecipientLoad {
    /// When this turn began.
    pub now: Time,
    /// The first few recipients that [keep up](crate::outbound::Lag::keeps_up).
    pub healthy: Vec<(ConnSlot, AccountId)>,
    /// Some of the other recipients, including the one with the largest backlog.
    pub lagging: Vec<(ConnSlot, AccountId)>,
    /// That backlog, in bytes.
    largest: usize,
    /// A lagging recipient has room for more at the moment.
    has_room: bool,
    /// A stream that keeps up has received a message.
    pub has_stored: bool,
    /// Routes and gateways that the server's own messages have filled.
    pub over: Vec<ConnSlot>,
    /// An account whose JetStream queue the publisher's messages have filled beyond its high-water
    /// mark.
    pub congested: Option<AccountId>,
    /// The [`work`](ringmesh_base::work) by which matching the last message exceeded its
    /// deliveries.
    pub excess_work: u64,
    /// The messages that routes and gateways have shed since the start. Never cleared.
    pub shed_msgs: u64,
}

impl RecipientLoad {
    /// Starts over, for another publisher.
    pub fn clear(&mut self) {
        self.clear_recipients();
        self.over.clear();
        self.congested = None;
        self.excess_work = 0;
    }

    /// Forgets the recipients, once they have been recorded elsewhere.
    pub fn clear_recipients(&mut self) {
        self.healthy.clear();
        self.lagging.clear();
        self.largest = 0;
        self.has_room = false;
        self.has_stored = false;
    }

    /// Whether any recipient was reached.
    #[must_use]
    pub const fn has_recipients(&self) -> bool {
        !self.healthy.is_empty() || !self.lagging.is_empty() || self.has_stored
    }

    /// Records a delivery. `is_slow` is the result of [`Link::is_slow`].
    #[inline]
    pub(super) fn note(&mut self, slot: ConnSlot, link: &Link, account: AccountId, is_slow: bool) {
        if is_slow || !link.lag.keeps_up(self.now) {
            self.note_lagging(slot, link, account, is_slow);
        } else if self.healthy.len() < HEALTHY_MAX && !self.healthy.contains(&(slot, account)) {
            self.healthy.push((slot, account));
        }
    }

    fn note_lagging(&mut self, slot: ConnSlot, link: &Link, account: AccountId, is_slow: bool) {
        self.has_room |= !is_slow && link.lag.reported <= Some(Fill::EMPTY);
        let pending = link.pending_of(account);
        let is_largest = pending > self.largest;
        self.largest = self.largest.max(pending);
        let is_full = self.lagging.len() == LAGGING_MAX;
        if (is_largest || !is_full) && !self.lagging.contains(&(slot, account)) {
            self.lagging.truncate(LAGGING_MAX - 1);
            self.lagging.push((slot, account));
        }
    }

    /// Records a delivery to a route or gateway. Returns false if the messages are shed.
    #[inline]
    pub(super) fn admit_to_route(
        &mut self,
        slot: ConnSlot,
        link: &mut Link,
        account: AccountId,
        marks: &PendingWatermarks,
        cargo: impl FnOnce() -> Cargo,
    ) -> bool {
        let is_slow = link.is_slow(account, marks);
        self.note(slot, link, account, is_slow);
        !(is_slow || link.lag.is_behind()) || self.admit_to_backlog(slot, link, marks, cargo())
    }

    fn admit_to_backlog(
        &mut self,
        slot: ConnSlot,
        link: &mut Link,
        marks: &PendingWatermarks,
        cargo: Cargo,
    ) -> bool {
        let has_backlog = link.pending_of(cargo.account) > marks.high_water_of(link);
        let pending = link.pending_bytes();
        match link.shedding.get_or_insert_default().admit(cargo, has_backlog, pending, marks.max) {
            Admission::Queue => true,
            Admission::QueueAndWait => {
                if !self.over.contains(&slot) {
                    self.over.push(slot);
                }
                true
            }
            Admission::Shed => {
                self.shed_msgs += cargo.messages;
                false
            }
        }
    }

    /// Whether nothing on this shard can be a reason for the publisher to wait.
    #[must_use]
    pub const fn is_light(&self) -> bool {
        self.lagging.is_empty() && self.congested.is_none()
    }

    /// Whether there were recipients, and all of them are slow at the moment.
    #[must_use]
    pub const fn all_slow(&self) -> bool {
        self.healthy.is_empty() && !self.has_room && !self.lagging.is_empty()
    }
}
