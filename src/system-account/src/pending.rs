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
//!
//! Each relay makes work for every server. So only 64 relays of an account are without a response
//! at a time, and its further requests wait here, where they delay no other account.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::memory::Bound;
use ringmesh_ring::Time;

use super::event::Action;
use super::queries::ReplyTo;
use super::shares::Shares;

/// The estimated size of a relay or sum, excluding its reply subject and body.
const PENDING_BYTES: usize = 512;
/// The relays of one account that have been published and have no response yet.
const RELAY_WINDOW: usize = 64;
/// How long responses are relayed.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a relay may wait for the window: the default response threshold of a service. Without
/// it, a flood of requests that no server answers would occupy its account for hours.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for all parts of a sum.
const SUM_TIMEOUT: Duration = Duration::from_millis(500);

/// Pending requests by inbox token.
#[derive(Debug)]
pub(super) struct PendingRequests {
    relays: BTreeMap<String, Relay>,
    sums: BTreeMap<String, Sum>,
    /// When each relay ends, in that order.
    relay_timeouts: VecDeque<(Time, String)>,
    /// When each sum ends, in that order, and the bytes that it is charged until then.
    sum_timeouts: VecDeque<(Time, String, usize)>,
    windows: BTreeMap<AccountId, Window>,
    shares: Shares<AccountId>,
}

/// A tenant's request.
#[derive(Debug)]
pub(super) struct RelayRequest {
    /// The inbox token.
    pub(super) name: String,
    /// The tenant's reply subject.
    pub(super) reply: Box<[u8]>,
    /// The publish that repeats the request in the system account.
    pub(super) publish: Action,
    pub(super) body_len: usize,
    pub(super) arrived_at: Time,
}

impl RelayRequest {
    fn bytes(&self) -> usize {
        PENDING_BYTES + self.reply.len() + self.body_len
    }
}

/// The relays of one account that have no response yet.
#[derive(Debug, Default)]
struct Window {
    published: usize,
    waiting: VecDeque<RelayRequest>,
}

#[derive(Debug)]
struct Relay {
    account: AccountId,
    reply: Box<[u8]>,
    bytes: usize,
    is_answered: bool,
}

#[derive(Debug)]
struct Sum {
    reply: ReplyTo,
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
    /// Requests that may take `bytes_max` together.
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            relays: BTreeMap::new(),
            sums: BTreeMap::new(),
            relay_timeouts: VecDeque::new(),
            sum_timeouts: VecDeque::new(),
            windows: BTreeMap::new(),
            shares: Shares::new(bytes_max),
        }
    }

    /// Publishes a tenant's request, now or when the account's window has room. Returns `false` at
    /// the limit.
    pub(super) fn relay(
        &mut self,
        account: AccountId,
        request: RelayRequest,
        out: &mut Vec<Action>,
    ) -> bool {
        if !self.shares.charge(&account, request.bytes()) {
            return false;
        }
        let now = request.arrived_at;
        self.windows.entry(account).or_default().waiting.push_back(request);
        self.advance_window(account, 0, now, out);
        true
    }

    /// Takes `ended` relays out of an account's window, and fills the window with waiting requests.
    fn advance_window(
        &mut self,
        account: AccountId,
        ended: usize,
        now: Time,
        out: &mut Vec<Action>,
    ) {
        let window = self.windows.get_mut(&account).expect("the account has an unanswered relay");
        window.published -= ended;
        while window.published < RELAY_WINDOW
            && let Some(request) = window.waiting.pop_front()
        {
            let bytes = request.bytes();
            let RelayRequest { name, reply, publish, arrived_at, .. } = request;
            if arrived_at + WAIT_TIMEOUT <= now {
                self.shares.release(&account, bytes);
                out.push(Action::Overflow(Bound::Relays, account));
                continue;
            }
            window.published += 1;
            self.relay_timeouts.push_back((now + RELAY_TIMEOUT, name.clone()));
            self.relays.insert(name, Relay { account, reply, bytes, is_answered: false });
            out.push(publish);
        }
        if window.published == 0 {
            self.windows.remove(&account);
        }
    }

    /// Registers a sum of `responses` parts on inbox token `name`. Returns `false` at the limit.
    pub(super) fn register_sum(
        &mut self,
        name: &str,
        reply: &[u8],
        responses: usize,
        now: Time,
    ) -> bool {
        let bytes = PENDING_BYTES + reply.len();
        if !self.shares.charge(&AccountId::SYSTEM, bytes) {
            return false;
        }
        self.sum_timeouts.push_back((now + SUM_TIMEOUT, name.to_owned(), bytes));
        let sum = Sum { reply: reply.into(), sum: 0, missing: responses };
        self.sums.insert(name.to_owned(), sum);
        true
    }

    /// Handles a response that has arrived on the inbox token `name`.
    pub(super) fn on_response(
        &mut self,
        name: &str,
        body: &[u8],
        now: Time,
        out: &mut Vec<Action>,
    ) -> Arrival {
        if let Some(relay) = self.relays.get_mut(name) {
            let account = relay.account;
            let reply = relay.reply.clone();
            if !std::mem::replace(&mut relay.is_answered, true) {
                self.advance_window(account, 1, now, out);
            }
            return Arrival::Relay(account, reply);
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

    /// When the first sum or relay ends.
    pub(super) fn deadline(&self) -> Option<Time> {
        let sum = self.sum_timeouts.front().map(|(due, ..)| *due);
        self.relay_timeouts.front().map(|(due, _)| *due).into_iter().chain(sum).min()
    }

    /// Removes timed-out sums and returns their partial results.
    pub(super) fn take_due(&mut self, now: Time) -> Vec<(ReplyTo, u64)> {
        let count = self.sum_timeouts.partition_point(|(due, ..)| *due <= now);
        let mut partial = Vec::new();
        for (_, name, bytes) in self.sum_timeouts.drain(..count) {
            self.shares.release(&AccountId::SYSTEM, bytes);
            partial.extend(self.sums.remove(&name).map(|sum| (sum.reply, sum.sum)));
        }
        partial
    }

    /// Removes timed-out relays, and publishes the requests that have waited for them.
    pub(super) fn expire_relays(&mut self, now: Time, out: &mut Vec<Action>) {
        while let Some((_, name)) = self.relay_timeouts.front().filter(|(due, _)| *due <= now) {
            let relay = self.relays.remove(name).expect("only its timeout ends a relay");
            self.relay_timeouts.pop_front();
            self.shares.release(&relay.account, relay.bytes);
            if !relay.is_answered {
                self.advance_window(relay.account, 1, now, out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT: AccountId = AccountId(2);

    /// Submits requests with the tokens `<account>-<number>`. Returns how many were accepted, and
    /// how many published.
    fn relay(pending: &mut PendingRequests, account: AccountId, count: usize) -> (usize, usize) {
        let request = |number| RelayRequest {
            name: format!("{}-{number}", account.0),
            reply: b"R".as_slice().into(),
            publish: Action::Unsubscribe(account),
            body_len: 0,
            arrived_at: Time::ZERO,
        };
        let mut out = Vec::new();
        let accepted =
            (0..count).filter(|number| pending.relay(account, request(*number), &mut out));
        (accepted.count(), out.len())
    }

    #[test]
    fn the_first_of_several_responses_lets_the_next_relay_start() {
        let mut pending = PendingRequests::new(1 << 20);
        let mut out = Vec::new();
        assert_eq!(relay(&mut pending, ACCOUNT, 500), (500, RELAY_WINDOW));
        for _ in 0..3 {
            let arrival = pending.on_response("2-0", b"{}", Time::ZERO, &mut out);
            assert_eq!(arrival, Arrival::Relay(ACCOUNT, b"R".as_slice().into()));
        }
        assert_eq!(out.len(), 1);
        let due = pending.deadline().unwrap();
        pending.expire_relays(due, &mut out);
        assert_eq!(out.len(), 1 + RELAY_WINDOW);
        assert_eq!(pending.on_response("2-0", b"{}", due, &mut out), Arrival::Nothing);
    }

    #[test]
    fn a_flood_of_relays_leaves_room_for_others_and_passes() {
        let mut pending = PendingRequests::new(2000 * (PENDING_BYTES + 1));
        for _ in 0..2 {
            assert_eq!(relay(&mut pending, ACCOUNT, 5000), (1000, RELAY_WINDOW));
            assert_eq!(relay(&mut pending, AccountId(3), 1), (1, 1));
            pending.expire_relays(Time::ZERO + WAIT_TIMEOUT, &mut Vec::new());
            assert!(pending.deadline().is_none() && pending.windows.is_empty());
        }
    }

    #[test]
    fn sums_complete_or_time_out_with_a_partial_result() {
        let mut pending = PendingRequests::new(1 << 20);
        assert!(pending.register_sum("N", b"R", 3, Time::ZERO));
        assert!(pending.register_sum("M", b"R", 2, Time::ZERO));
        let mut respond =
            |name, body: &[u8]| pending.on_response(name, body, Time::ZERO, &mut Vec::new());
        assert_eq!(respond("N", b"2"), Arrival::Nothing);
        assert_eq!(respond("N", b"nonsense"), Arrival::Nothing);
        assert_eq!(respond("N", b"5"), Arrival::Sum(b"R".as_slice().into(), 7));
        assert_eq!(respond("M", b"4"), Arrival::Nothing);
        assert!(pending.take_due(Time::ZERO).is_empty());
        let due = pending.deadline().expect("a sum is being made up");
        assert_eq!(pending.take_due(due), [(b"R".as_slice().into(), 4)]);
        assert_eq!(pending.deadline(), None);
    }
}
