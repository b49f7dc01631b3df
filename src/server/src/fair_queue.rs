//! Queues for the work that peers cause before they have authenticated, such as TLS handshakes and
//! account lookups.
//!
//! Anyone can fill such a queue. If a full queue refused new entries, an attacker could lock every
//! client out, so these queues refuse nobody. They are bounded all the same, because each entry
//! belongs to a connection, and ends when that connection closes or times out.
//!
//! Two rules decide who is next:
//!
//! - *Sources* (client addresses) take turns. If one address has queued 1,000 entries and another
//!   address queues one, the second address is served within two turns.
//! - Within a source, the newest entry goes first. All clients behind a proxy share one address,
//!   and under overload first-in first-out would serve only entries that are about to time out.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;

/// Who causes work: an IPv4 address, an IPv6 network, or by default the server itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source(Option<IpAddr>);

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        Self(Some(match address.to_canonical() {
            // A host can use any address of its /64.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        }))
    }
}

/// Serves sources in turn, and the newest item of each first.
pub(super) struct FairQueue<T> {
    /// The items by their number of arrival.
    items: BTreeMap<u64, (Source, T)>,
    by_source: BTreeSet<(Source, u64)>,
    last_number: u64,
    last_served: Source,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            items: BTreeMap::new(),
            by_source: BTreeSet::new(),
            last_number: 0,
            last_served: Source::default(),
        }
    }

    /// Adds an item, and returns its number.
    pub(super) fn push(&mut self, source: Source, item: T) -> u64 {
        self.last_number += 1;
        self.items.insert(self.last_number, (source, item));
        self.by_source.insert((source, self.last_number));
        self.last_number
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let mut later = self.by_source.range((Excluded((self.last_served, u64::MAX)), Unbounded));
        let (source, _) = *later.next().or_else(|| self.by_source.first())?;
        let (_, newest) = *self.by_source.range(..=(source, u64::MAX)).next_back()?;
        self.last_served = source;
        self.remove(newest)
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<T> {
        let (source, item) = self.items.remove(&number)?;
        self.by_source.remove(&(source, number));
        Some(item)
    }

    /// The item that has waited longest, and its number.
    pub(super) fn oldest(&self) -> Option<(u64, &T)> {
        self.items.first_key_value().map(|(number, (_, item))| (*number, item))
    }
}

/// A semaphore for the tasks of the control thread, which wait in a [`FairQueue`].
pub(super) struct FairSlots {
    free: Cell<usize>,
    waiting: RefCell<FairQueue<oneshot::Sender<()>>>,
}

/// One permit of `FairSlots` or, while `acquire` is waiting, a place in its queue. Dropping the
/// value gives up whichever it is.
pub(super) struct Slot {
    slots: Rc<FairSlots>,
    /// The entry's number in the queue; `None` if it never had to wait. Once the number is no
    /// longer in the queue, this value holds a permit.
    number: Option<u64>,
}

impl FairSlots {
    pub(super) fn new(count: usize) -> Rc<Self> {
        Rc::new(Self { free: Cell::new(count), waiting: RefCell::new(FairQueue::new()) })
    }

    /// Waits for a slot. The future may be dropped at any time.
    pub(super) async fn acquire(self: &Rc<Self>, source: Source) -> Slot {
        if let Some(free) = self.free.get().checked_sub(1) {
            self.free.set(free);
            return Slot { slots: Rc::clone(self), number: None };
        }
        let (sender, granted) = oneshot::channel();
        let number = self.waiting.borrow_mut().push(source, sender);
        let slot = Slot { slots: Rc::clone(self), number: Some(number) };
        granted.await.expect("a sender leaves the queue only to grant a slot");
        slot
    }
}

impl Slot {
    /// Completes once `patience` has passed and another task waits for a slot.
    pub(super) async fn contended(&self, patience: Duration) {
        loop {
            tokio::time::sleep(patience).await;
            if self.slots.waiting.borrow().oldest().is_some() {
                return;
            }
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut waiting = self.slots.waiting.borrow_mut();
        if self.number.and_then(|number| waiting.remove(number)).is_some() {
            return;
        }
        match waiting.pop() {
            // The receiver lives as long as its place in the queue.
            Some(next) => crate::ignore_closed(next.send(())),
            None => self.slots.free.update(|free| free + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    fn source(address: &str) -> Source {
        address.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn a_flood_delays_neither_other_sources_nor_later_arrivals() {
        let mut queue = FairQueue::new();
        queue.push(source("::ffff:10.0.0.1"), "early");
        for host in 0..1000 {
            queue.push(source(&format!("2001:db8::{host}")), "flood");
        }
        queue.push(source("2001:db8::ffff"), "late");
        queue.push(source("::ffff:10.0.0.2"), "other");
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order[..4], ["early", "other", "late", "flood"]);
        assert_eq!(order.len(), 1003);
    }

    #[test]
    fn a_cancelled_task_leaks_no_slot() {
        let slots = FairSlots::new(1);
        let context = &mut Context::from_waker(Waker::noop());
        let mut tasks = [(); 4].map(|()| Box::pin(slots.acquire(Source::default())));
        let polled = tasks.each_mut().map(|task| task.as_mut().poll(context));
        assert_eq!(polled.each_ref().map(std::task::Poll::is_ready), [true, false, false, false]);
        let [_, mut patient, queued, granted] = tasks;
        drop(queued);
        drop(polled);
        assert!(patient.as_mut().poll(context).is_pending());
        drop(granted);
        assert!(patient.as_mut().poll(context).is_ready());
        assert_eq!(slots.free.get(), 1);
    }
}
