//! Lets accounts take turns at the control thread.
//!
//! A tenant can send system requests or traces faster than the control thread handles them.
//! In order of arrival, another account's request or auth callout would wait behind 25,000 of them.

use std::collections::{BTreeMap, VecDeque};

use ringmesh_base::ids::AccountId;
use ringmesh_routing::mailbox::Inbound;

/// The messages of one account that are handled before the next account is served.
const STEP: usize = 64;

/// The batches that the control thread has received but not handled, by account.
pub(super) struct Backlogs<T> {
    batches: BTreeMap<AccountId, VecDeque<Inbound<T>>>,
    /// The keys of `batches`, in the order in which they are served.
    order: VecDeque<AccountId>,
}

impl<T> Backlogs<T> {
    pub(super) const fn new() -> Self {
        Self { batches: BTreeMap::new(), order: VecDeque::new() }
    }

    pub(super) fn push(&mut self, account: AccountId, batch: Inbound<T>) {
        let batches = self.batches.entry(account).or_default();
        if batches.is_empty() {
            self.order.push_back(account);
        }
        batches.push_back(batch);
    }

    /// Takes the oldest messages of the next account; `None` if no message waits.
    pub(super) fn take_next(&mut self) -> Option<Vec<T>> {
        let account = self.order.pop_front()?;
        let batches = self.batches.get_mut(&account).expect("`order` lists the accounts");
        let oldest = batches.front_mut().expect("a listed account has a batch");
        let messages = oldest.take_first(STEP);
        if oldest.is_empty() {
            batches.pop_front();
        }
        if batches.is_empty() {
            self.batches.remove(&account);
        } else {
            self.order.push_back(account);
        }
        Some(messages)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn another_account_waits_for_one_step_of_a_flood() {
        let mut backlogs = Backlogs::new();
        for (account, mut messages) in [(2, 0..500), (2, 500..1000), (3, 5000..5001)] {
            let mut batch = Inbound::new(&Arc::default());
            assert!(messages.all(|message| batch.push(message, 1, usize::MAX)));
            backlogs.push(AccountId(account), batch);
        }
        let served = std::iter::from_fn(|| backlogs.take_next()).flatten();
        assert!(served.eq((0..STEP).chain([5000]).chain(STEP..1000)));
    }
}
