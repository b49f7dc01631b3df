//! A read-only view of the queues that publishers wait for: sockets, mailboxes and memory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::ids::{AccountId, ConnSlot, ShardSet};
use conn::EngineOptions;
use ring::{Time, Token};
use routing::mailbox::Mailboxes;
use routing::outbound::{Link, LinkTable};

use crate::ShardCommand;

/// The time without progress after which publishers stop waiting for a slow recipient.
const STALLED_AFTER: Duration = Duration::from_millis(50);

/// The outbound queues of a shard at one moment.
pub(super) struct Queues<'a> {
    pub(super) now: Time,
    pub(super) options: &'a EngineOptions,
    pub(super) links: &'a LinkTable,
    pub(super) mail: &'a Mailboxes<ShardCommand>,
    /// The pending bytes of the whole server.
    pub(super) pending_bytes: &'a AtomicUsize,
}

impl Queues<'_> {
    /// The shards among `shards` whose mailbox is full.
    #[inline]
    pub(super) fn full_mailboxes(&self, shards: ShardSet) -> ShardSet {
        shards.iter().filter(|shard| self.mail.is_full(*shard)).collect()
    }

    /// Whether a recipient has stalled or is gone.
    pub(super) fn is_stalled(&self, slot: ConnSlot) -> bool {
        self.links.at(slot).is_none_or(|link| is_stalled(link, self.now))
    }

    pub(super) fn tokens(&self, slots: &[ConnSlot]) -> Vec<Token> {
        slots.iter().map(|slot| self.links.token(*slot)).collect()
    }

    /// Whether a route is within `cluster.max_pending`, or closed.
    pub(super) fn has_route_capacity(&self, route: Token) -> bool {
        let limit = self.options.routes.outbound.max_pending;
        self.is_closed_or(route, |link| link.pending_bytes() <= limit)
    }

    pub(super) fn is_over_memory(&self) -> bool {
        // Relaxed: the counter synchronizes nothing.
        self.pending_bytes.load(Ordering::Relaxed) > self.options.max_pending_total
    }

    /// Whether any of these recipients has caught up or closed, or all have stalled.
    pub(super) fn is_wait_over(&self, slow: &[Token], account: AccountId) -> bool {
        let caught_up = |token: &Token| {
            self.is_closed_or(*token, |link| self.options.has_caught_up(link, account))
        };
        let stalled = |token: &Token| {
            self.links.at(ConnSlot::of(*token)).is_some_and(|link| is_stalled(link, self.now))
        };
        !slow.is_empty() && (slow.iter().any(caught_up) || slow.iter().all(stalled))
    }

    /// Whether a connection is closed or closing, or satisfies the predicate.
    fn is_closed_or(&self, token: Token, is: impl Fn(&Link) -> bool) -> bool {
        let slot = ConnSlot::of(token);
        !self.links.is_live(token)
            || !self.links.is_open(slot)
            || self.links.at(slot).is_some_and(is)
    }
}

/// Whether a recipient has made no progress for [`STALLED_AFTER`].
fn is_stalled(link: &Link, now: Time) -> bool {
    link.stuck_for(now) >= STALLED_AFTER
}
