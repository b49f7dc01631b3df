//! Totals of a resource over all replicas of a shard, such as the bytes of cached log entries.
//!
//! Each user holds a `Charge` for its share. Dropping the charge subtracts that share, so a replica
//! that stops cannot leave the total too high.

use std::cell::Cell;
use std::rc::Rc;

/// The sum of all live [`Charge`]s.
#[derive(Default)]
pub(super) struct Meter(Rc<Cell<u64>>);

impl Meter {
    pub(super) fn total(&self) -> u64 {
        self.0.get()
    }

    pub(super) fn charge(&self, amount: u64) -> Charge {
        let mut charge = Charge { total: Rc::clone(&self.0), amount: 0 };
        charge.add(amount);
        charge
    }
}

/// One owner's share of a [`Meter`], released on drop.
#[derive(Default)]
pub(super) struct Charge {
    total: Rc<Cell<u64>>,
    amount: u64,
}

impl Charge {
    pub(super) const fn amount(&self) -> u64 {
        self.amount
    }

    pub(super) fn add(&mut self, amount: u64) {
        self.amount += amount;
        self.total.set(self.total.get() + amount);
    }

    pub(super) fn release(&mut self, amount: u64) {
        self.amount -= amount;
        self.total.set(self.total.get() - amount);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.amount);
    }
}
