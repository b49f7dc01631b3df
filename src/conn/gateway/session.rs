//! Per-connection state of a gateway.

use std::collections::BTreeMap;

use crate::base::ids::AccountId;

/// The part of a session that only a server of another cluster has.
#[derive(Debug, Default)]
pub struct Gateway {
    /// The name of its cluster.
    pub name: Box<str>,
    /// The short name of that in the subjects of answers.
    pub hash: Box<str>,
    /// The server's id.
    pub server_id: Box<str>,
    /// The configuration names it.
    pub is_configured: bool,
    /// It has introduced itself: interest and messages flow.
    pub has_joined: bool,
    /// How many entries its interest has.
    pub subscriptions: u32,
    /// Its interest, or what it was told, by account: plain subjects, and those of queue groups.
    pub accounts: BTreeMap<AccountId, (u32, u32)>,
    /// PINGs that are answered when it has been told everything.
    pub pongs: u32,
}

impl Gateway {
    /// Counts interest in an account that has begun, or ended.
    pub fn note_interest(&mut self, account: AccountId, is_in_group: bool, change: i32) {
        self.subscriptions = self.subscriptions.saturating_add_signed(change);
        let (plain, queues) = self.accounts.entry(account).or_default();
        let count = if is_in_group { queues } else { plain };
        *count = count.saturating_add_signed(change);
    }
}
