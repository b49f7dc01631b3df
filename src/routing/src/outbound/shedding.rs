//! Dropping messages on a route, gateway or leaf node connection, as a last resort.
//!
//! A slow client is closed. Closing a slow link to another server would cut off everyone who shares
//! the link, so its publishers are made to wait instead. If this server reaches its memory limit
//! all the same, because a nats-server or ever new connections keep sending, it picks a link to
//! *shed*: for 50 ms, the link drops new messages of the accounts that have a backlog on it.
//! Control lines such as PING and interest are never dropped.
//!
//! This module holds a link's state for that. `RecipientLoad::admit_to_server` makes the decision
//! for each message.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::throttle::Throttle;
use ringmesh_ring::Time;

/// How long a link sheds after it was chosen. It is chosen again while memory stays short.
const PERIOD: Duration = Duration::from_millis(50);
/// The shortest interval between two reports about one link.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// How a message is treated on a link with a backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// A message from a connection, or a system event. It may be shed.
    BestEffort,
    /// The server's own responses, deliveries and requests. They are never shed. Instead, JetStream
    /// stops producing them until the link has room.
    Served,
    /// Replication has its own flow control. It neither waits nor is shed.
    Replication,
}

/// Messages of one account that are offered to a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cargo {
    pub(crate) account: AccountId,
    pub(crate) traffic: Traffic,
    pub(crate) messages: u64,
    pub(crate) bytes: usize,
}

/// Whether a link sheds, and what it has shed.
#[derive(Debug, Default)]
pub struct Shedding {
    until: Time,
    /// The account that was shed last, and the messages of all accounts since the last report.
    unreported: Option<(AccountId, u64)>,
    throttle: Throttle,
}

impl Shedding {
    /// Makes the link shed for a moment.
    pub fn begin(&mut self, now: Time) {
        self.until = now + PERIOD;
    }

    pub(crate) fn is_active(&self, now: Time) -> bool {
        now < self.until
    }

    /// Records messages that were dropped.
    pub(crate) fn count(&mut self, cargo: Cargo) {
        let earlier = self.unreported.map_or(0, |(_, messages)| messages);
        self.unreported = Some((cargo.account, earlier + cargo.messages));
    }

    /// The account that was shed last and the number of messages shed, if a report is due.
    pub fn take_report(&mut self, now: Time) -> Option<(AccountId, u64)> {
        self.unreported.take_if(|_| self.throttle.admit(now, REPORT_INTERVAL))
    }
}
