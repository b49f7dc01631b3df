//! Counts rare situations, so that a run fails if the schedule stops reaching them.

use std::cell::RefCell;
use std::collections::BTreeMap;

pub(crate) const EXPECTED: [&str; 12] = [
    "power cut",
    "power cut during recovery",
    "rollback to a checkpoint",
    "snapshot",
    "recovery of a partial snapshot",
    "repair",
    "erasure",
    "full disk",
    "immediate read",
    "failed immediate read",
    "removal of a partition",
    "shared page",
];

thread_local! {
    #[expect(clippy::disallowed_types, reason = "only this test uses it")]
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = RefCell::default();
}

pub(crate) fn count_if(is_reached: bool, situation: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(situation).or_default() += u64::from(is_reached));
}

pub(crate) fn take() -> BTreeMap<&'static str, u64> {
    COUNTS.take()
}
