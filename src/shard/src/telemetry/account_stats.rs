//! Per-account statistics, updated incrementally so that reports need not scan connections.
//!
//! Traffic and slow consumers are counters; clients and subscriptions are gauges.

use ringmesh_base::ids::AccountId;
use ringmesh_base::report::AccountReport;

/// Statistics indexed by account id.
#[derive(Default)]
pub(crate) struct AccountCounters {
    accounts: Vec<AccountReport>,
}

impl AccountCounters {
    /// The statistics of an account.
    #[inline]
    pub(crate) fn of(&mut self, account: AccountId) -> &mut AccountReport {
        if account.index() >= self.accounts.len() {
            self.grow(account);
        }
        &mut self.accounts[account.index()]
    }

    /// Extends the table to a new account.
    #[cold]
    fn grow(&mut self, account: AccountId) {
        let numbers = (0..=account.0).skip(self.accounts.len()).map(AccountId);
        self.accounts.extend(numbers.map(AccountReport::blank));
    }

    /// The non-empty statistics, ordered by account id.
    pub(crate) fn reports(&self) -> Vec<AccountReport> {
        let is_blank = |report: &AccountReport| *report == AccountReport::blank(report.account);
        self.accounts.iter().filter(|report| !is_blank(report)).copied().collect()
    }

    /// The totals of all accounts.
    pub(crate) fn sum(&self) -> AccountReport {
        let mut sum = AccountReport::default();
        self.accounts.iter().for_each(|account| sum.merge(account));
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_active_accounts_are_reported() {
        let mut account_counters = AccountCounters::default();
        account_counters.of(AccountId(3)).in_msgs += 2;
        account_counters.of(AccountId(1)).clients += 1;
        account_counters.of(AccountId(2)).clients += 1;
        account_counters.of(AccountId(2)).clients -= 1;
        let one = AccountReport { clients: 1, ..AccountReport::blank(AccountId(1)) };
        let three = AccountReport { in_msgs: 2, ..AccountReport::blank(AccountId(3)) };
        assert_eq!(account_counters.reports(), [one, three]);
    }
}
