//! Requests that this server has passed on to all servers, and whose responses it is waiting for.
//!
//! Each gets a random token, and the responses arrive on this server's inbox under that token.
//! There are two kinds:
//!
//! - A *relay* is a tenant's request about its own account, such as its connections. Tenants cannot
//!   reach the system account, so this server asks there on their behalf. For 5 s, it forwards
//!   every response to the tenant's reply subject.
//! - A *sum* asks every server for a number, and responds once with the total: when all known
//!   servers have answered, or after 500 ms.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;

use super::queries::ReplyTo;

/// Maximum pending relayed requests.
const RELAYS_MAX: usize = 1024;
/// The per-account limit, so that one account cannot starve the others.
const RELAYS_PER_ACCOUNT_MAX: usize = 64;
/// How long responses are relayed.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum pending sums.
const SUMS_MAX: usize = 16;
/// How long to wait for all parts of a sum.
const SUM_TIMEOUT: Duration = Duration::from_millis(500);

/// Pending requests by inbox token.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    relays: BTreeMap<String, Relay>,
    sums: BTreeMap<String, Sum>,
}

#[derive(Debug)]
struct Relay {
    account: AccountId,
    reply: Box<[u8]>,
    due: Time,
}

#[derive(Debug)]
struct Sum {
    reply: ReplyTo,
    due: Time,
    sum: u64,
    missing: usize,
}

/// What to do with a response that has arrived.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// Relay the response to this account and subject.
    Relay(AccountId, Box<[u8]>),
    /// Publish the completed sum to this subject.
    Sum(ReplyTo, u64),
    /// The sum is incomplete, or the response is unexpected.
    Nothing,
}

impl PendingRequests {
    /// Registers a relay from inbox token `name` to `reply`. Returns `false` at the limit.
    pub(super) fn relay(
        &mut self,
        name: &str,
        account: AccountId,
        reply: &[u8],
        now: Time,
    ) -> bool {
        if self.is_full_for(account) {
            // Expired entries may free capacity.
            self.expire_relays(now);
            if self.is_full_for(account) {
                return false;
            }
        }
        let relay = Relay { account, reply: reply.into(), due: now + RELAY_TIMEOUT };
        self.relays.insert(name.to_owned(), relay);
        true
    }

    fn is_full_for(&self, account: AccountId) -> bool {
        let of_account = self.relays.values().filter(|relay| relay.account == account);
        self.relays.len() >= RELAYS_MAX || of_account.count() >= RELAYS_PER_ACCOUNT_MAX
    }

    /// Registers a sum of `responses` parts on inbox token `name`. Returns `false` at the limit.
    pub(super) fn register_sum(
        &mut self,
        name: &str,
        reply: &[u8],
        responses: usize,
        now: Time,
    ) -> bool {
        if self.sums.len() >= SUMS_MAX {
            return false;
        }
        let due = now + SUM_TIMEOUT;
        let sum = Sum { reply: reply.into(), due, sum: 0, missing: responses };
        self.sums.insert(name.to_owned(), sum);
        true
    }

    /// Handles a response that has arrived on the inbox token `name`.
    pub(super) fn on_response(&mut self, name: &str, body: &[u8]) -> Arrival {
        if let Some(relay) = self.relays.get(name) {
            return Arrival::Relay(relay.account, relay.reply.clone());
        }
        let Some(sum) = self.sums.get_mut(name) else { return Arrival::Nothing };
        let part = std::str::from_utf8(body).ok().and_then(|text| text.trim().parse().ok());
        sum.sum = sum.sum.saturating_add(part.unwrap_or(0));
        sum.missing = sum.missing.saturating_sub(1);
        if sum.missing > 0 {
            return Arrival::Nothing;
        }
        self.sums.remove(name).map_or(Arrival::Nothing, |sum| Arrival::Sum(sum.reply, sum.sum))
    }

    /// When the first sum is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.sums.values().map(|sum| sum.due).min()
    }

    /// Removes timed-out sums and returns their partial results.
    pub(super) fn take_due(&mut self, now: Time) -> Vec<(ReplyTo, u64)> {
        let due = self.sums.iter().filter(|(_, sum)| sum.due <= now);
        let names: Vec<String> = due.map(|(name, _)| name.clone()).collect();
        let taken = names.iter().filter_map(|name| self.sums.remove(name));
        taken.map(|sum| (sum.reply, sum.sum)).collect()
    }

    pub(super) fn expire_relays(&mut self, now: Time) {
        self.relays.retain(|_, relay| relay.due > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT: AccountId = AccountId(2);

    #[test]
    fn relays_responses_of_several_servers() {
        let mut pending = PendingRequests::default();
        assert!(pending.relay("N", ACCOUNT, b"R", Time::ZERO));
        for _ in 0..3 {
            let arrival = pending.on_response("N", b"{}");
            assert_eq!(arrival, Arrival::Relay(ACCOUNT, b"R".as_slice().into()));
        }
        assert_eq!(pending.on_response("M", b"{}"), Arrival::Nothing);
        pending.expire_relays(Time::ZERO + RELAY_TIMEOUT);
        assert_eq!(pending.on_response("N", b"{}"), Arrival::Nothing);
    }

    #[test]
    fn relays_are_limited_per_account() {
        let mut pending = PendingRequests::default();
        let mut submit = |number: usize, account, now| {
            pending.relay(&format!("{number}-{account}"), AccountId(account), b"R", now)
        };
        let submitted =
            (0..2 * RELAYS_PER_ACCOUNT_MAX).filter(|number| submit(*number, 2, Time::ZERO));
        assert_eq!(submitted.count(), RELAYS_PER_ACCOUNT_MAX);
        assert!(submit(0, 3, Time::ZERO));
        assert!(submit(0, 2, Time::ZERO + RELAY_TIMEOUT), "the others have come too late");
    }

    #[test]
    fn sums_complete_or_time_out_with_a_partial_result() {
        let mut pending = PendingRequests::default();
        assert!(pending.register_sum("N", b"R", 3, Time::ZERO));
        assert_eq!(pending.on_response("N", b"2"), Arrival::Nothing);
        assert_eq!(pending.on_response("N", b"nonsense"), Arrival::Nothing);
        assert_eq!(pending.on_response("N", b"5"), Arrival::Sum(b"R".as_slice().into(), 7));
        assert!(pending.register_sum("M", b"R", 2, Time::ZERO));
        assert_eq!(pending.on_response("M", b"4"), Arrival::Nothing);
        assert!(pending.take_due(Time::ZERO).is_empty());
        let due = pending.deadline().expect("a sum is being made up");
        assert_eq!(pending.take_due(due), [(b"R".as_slice().into(), 4)]);
        assert_eq!(pending.deadline(), None);
    }
}
