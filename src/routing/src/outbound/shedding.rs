//! What a full route or gateway drops.
//!
//! Accounts share such a connection, so it is not closed at its limit. Nor can all its publishers
//! wait, because some also feed recipients that keep up. It *sheds* instead: it drops new messages
//! of the accounts that have queued the most. Control lines do not pass through here.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;

/// Bytes beyond twice the limit at which everything but replication is shed. They cover the output
/// that is in flight when JetStream is told to wait.
const RESERVE_BYTES: usize = 64 << 20;
/// The shortest interval between two reports about one connection.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// How a message is treated on a full connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// A message from a connection, or a system event. It is shed first.
    BestEffort,
    /// The server's own responses, deliveries and requests. JetStream waits instead of losing them.
    Served,
    /// Replication has its own flow control, and is never shed.
    Replication,
}

/// The bytes that one account has recently queued on a connection.
#[derive(Debug)]
struct Share {
    account: AccountId,
    bytes: usize,
}

/// Messages of one account that are offered to a route or gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cargo {
    pub(crate) account: AccountId,
    pub(crate) traffic: Traffic,
    pub(crate) messages: u64,
    pub(crate) bytes: usize,
}

/// What becomes of a [`Cargo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Queue,
    /// The messages are queued, but the account's JetStream must wait.
    QueueAndWait,
    Shed,
}

/// The state of a route or gateway that has been behind.
#[derive(Debug, Default)]
pub struct Shedding {
    /// The bytes that each account has queued lately. A gateway has one queue for all accounts, so
    /// the queue cannot tell who fills it.
    shares: Vec<Share>,
    /// A limit below the configured one, because the server is short of memory.
    cap: Option<usize>,
    /// The account that was shed last, and the messages of all accounts since the last report.
    unreported: Option<(AccountId, u64)>,
    next_report_at: Time,
}

impl Shedding {
    /// The pending bytes above which the connection sheds.
    #[must_use]
    pub fn limit(&self, configured: usize) -> usize {
        self.cap.map_or(configured, |cap| cap.min(configured))
    }

    /// The pending bytes above which JetStream waits. Best-effort messages do not get that far, so
    /// they cannot stop the JetStream of their account.
    #[must_use]
    pub fn wait_mark(&self, configured: usize) -> usize {
        let limit = self.limit(configured);
        limit.saturating_add(limit / 4)
    }

    /// Lowers the limit to a little below the present backlog, until the connection catches up.
    pub fn cap_below(&mut self, pending: usize) {
        self.cap = Some(self.limit(pending - pending / 8));
    }

    /// Forgets the backlog, once it has been sent.
    pub fn on_caught_up(&mut self) {
        self.shares.clear();
        self.cap = None;
    }

    /// Decides about messages for a connection with `pending` bytes. An account without a backlog
    /// of its own is not among those that fill the connection.
    pub(crate) fn admit(
        &mut self,
        cargo: Cargo,
        has_backlog: bool,
        pending: usize,
        configured: usize,
    ) -> Admission {
        let limit = self.limit(configured);
        let fills = has_backlog && self.has_large_share(cargo.account);
        let is_exhausted = pending > limit.saturating_mul(2).saturating_add(RESERVE_BYTES);
        let admission = match cargo.traffic {
            Traffic::Replication => Admission::Queue,
            Traffic::Served if !is_exhausted && fills && pending > self.wait_mark(configured) => {
                Admission::QueueAndWait
            }
            Traffic::Served if !is_exhausted => Admission::Queue,
            Traffic::BestEffort if !is_exhausted && (!fills || pending <= limit) => {
                Admission::Queue
            }
            Traffic::Served | Traffic::BestEffort => {
                let earlier = self.unreported.map_or(0, |(_, messages)| messages);
                self.unreported = Some((cargo.account, earlier + cargo.messages));
                return Admission::Shed;
            }
        };
        if has_backlog {
            self.count(cargo, limit);
        }
        admission
    }

    fn total(&self) -> usize {
        self.shares.iter().map(|share| share.bytes).sum()
    }

    /// Whether an account has queued at least the average.
    fn has_large_share(&self, account: AccountId) -> bool {
        let own = self.shares.iter().find(|share| share.account == account);
        let own = own.map_or(0, |share| share.bytes);
        own.saturating_mul(self.shares.len()) >= self.total()
    }

    fn count(&mut self, Cargo { account, bytes, .. }: Cargo, limit: usize) {
        let at =
            self.shares.iter().position(|share| share.account == account).unwrap_or_else(|| {
                self.shares.push(Share { account, bytes: 0 });
                self.shares.len() - 1
            });
        self.shares[at].bytes += bytes;
        // Halving forgets the accounts that have stopped.
        if self.total() > limit {
            self.shares.retain_mut(|share| {
                share.bytes /= 2;
                share.bytes > 0
            });
        }
    }

    /// The account that was shed last and the number of messages shed, if a report is due.
    pub fn take_report(&mut self, now: Time) -> Option<(AccountId, u64)> {
        if now < self.next_report_at {
            return None;
        }
        let report = self.unreported.take()?;
        self.next_report_at = now + REPORT_INTERVAL;
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Queue, QueueAndWait, Shed};
    use super::Traffic::{BestEffort, Replication, Served};
    use super::*;

    #[test]
    fn only_best_effort_messages_of_the_heavy_account_are_shed_at_the_limit() {
        const LIMIT: usize = 1_000_000;
        const EXHAUSTED: usize = 2 * LIMIT + RESERVE_BYTES + 1;
        let heavy = (AccountId(2), 10_000);
        let light = (AccountId(3), 100);
        let mut shedding = Shedding::default();
        for ((account, bytes), traffic, pending, expected) in [
            (heavy, BestEffort, LIMIT, Queue),
            (heavy, BestEffort, LIMIT + 1, Shed),
            (light, BestEffort, 2 * LIMIT, Queue),
            (heavy, Served, LIMIT + 1, Queue),
            (heavy, Served, 2 * LIMIT, QueueAndWait),
            (light, Served, 2 * LIMIT, Queue),
            (heavy, Replication, EXHAUSTED, Queue),
            (heavy, Served, EXHAUSTED, Shed),
            (light, BestEffort, EXHAUSTED, Shed),
        ] {
            let cargo = Cargo { account, traffic, messages: 1, bytes };
            assert_eq!(shedding.admit(cargo, true, pending, LIMIT), expected, "{cargo:?}");
        }
        assert_eq!(shedding.take_report(Time::ZERO), Some((light.0, 3)));
        assert_eq!(shedding.take_report(Time::MAX), None);
    }
}
