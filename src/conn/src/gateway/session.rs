//! Per-connection state of a gateway.

use std::collections::BTreeMap;

use base::ids::AccountId;

/// The session state that is specific to gateways.
#[derive(Debug, Default)]
pub struct Gateway {
    /// The name of its cluster.
    pub name: Box<str>,
    /// The hash of the cluster name in reply prefixes.
    pub hash: Box<str>,
    /// The server's id.
    pub server_id: Box<str>,
    /// The remote is configured, not discovered by gossip.
    pub is_configured: bool,
    /// The handshake is complete.
    pub has_joined: bool,
    /// The number of subscriptions.
    pub subscriptions: u32,
    /// The plain and queue subscriptions received or sent, counted per account.
    pub accounts: BTreeMap<AccountId, (u32, u32)>,
    /// PONGs deferred until the interest sync is complete.
    pub deferred_pongs: u32,
}

impl Gateway {
    /// Updates the subscription counts of an account.
    pub fn note_interest(&mut self, account: AccountId, is_in_group: bool, change: i32) {
        self.subscriptions = self.subscriptions.saturating_add_signed(change);
        let (plain, queues) = self.accounts.entry(account).or_default();
        let count = if is_in_group { queues } else { plain };
        *count = count.saturating_add_signed(change);
    }
}
