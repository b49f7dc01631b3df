//! The connections that accounts have on other servers.
//!
//! An account's connection limit applies to the whole cluster. Every server publishes its own count
//! for each account, and this module keeps the counts of the others. With a limit of 100, and 30
//! and 50 clients on two other servers, this server admits 20. A server's counts are dropped when
//! it leaves, or when it has not refreshed them for 100 s.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use serde::Deserialize;

/// A count expires after several missed refreshes.
const COUNT_TIMEOUT: Duration = Duration::from_secs(100);
/// Servers whose counts are kept for one account. That is several times the size of any practical
/// full mesh.
const SERVERS_MAX: usize = 1024;

/// The fields of an account connections advisory that limits need.
#[derive(Debug, Deserialize)]
pub(super) struct Advisory {
    pub(super) server: Sender,
    acc: String,
    conns: u32,
    leafnodes: u32,
}

#[derive(Debug, Deserialize)]
pub(super) struct Sender {
    pub(super) id: String,
}

/// The nonzero counts, by account and server id.
#[derive(Debug, Default)]
pub(super) struct RemoteCounts(BTreeMap<AccountId, BTreeMap<String, Count>>);

#[derive(Debug)]
struct Count {
    clients: u32,
    leafs: u32,
    received_at: Time,
}

impl RemoteCounts {
    /// Applies another server's advisory. Returns its account if that now exceeds its limit.
    pub(super) fn record(
        &mut self,
        accounts: &Accounts,
        advisory: Advisory,
        now: Time,
    ) -> Option<AccountId> {
        let Advisory { server, acc, conns: clients, leafnodes: leafs } = advisory;
        let account = accounts.find(acc.as_bytes())?;
        let servers = self.0.entry(account).or_default();
        servers.remove(&server.id);
        if (clients, leafs) != (0, 0) && servers.len() < SERVERS_MAX {
            servers.insert(server.id, Count { clients, leafs, received_at: now });
        }
        publish(accounts, account, servers);
        accounts.get(account).connections.is_exceeded().then_some(account)
    }

    pub(super) fn remove(&mut self, accounts: &Accounts, server: &str) {
        self.retain(accounts, |id, _| id != server);
    }

    /// Drops the counts that were not refreshed.
    pub(super) fn expire(&mut self, accounts: &Accounts, now: Time) {
        self.retain(accounts, |_, count| now.since(count.received_at) < COUNT_TIMEOUT);
    }

    fn retain(&mut self, accounts: &Accounts, keeps: impl Fn(&str, &Count) -> bool) {
        self.0.retain(|account, servers| {
            servers.retain(|id, count| keeps(id, count));
            publish(accounts, *account, servers);
            !servers.is_empty()
        });
    }
}

/// Makes an account's totals visible to the shards.
fn publish(accounts: &Accounts, account: AccountId, servers: &BTreeMap<String, Count>) {
    let sum = |of: fn(&Count) -> u32| servers.values().map(of).fold(0, u32::saturating_add);
    accounts
        .get(account)
        .connections
        .set_remote(sum(|count| count.clients), sum(|count| count.leafs));
}
