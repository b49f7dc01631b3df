//! A read-only view of the queues that publishers wait for: sockets and mailboxes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringmesh_base::ids::{AccountId, ConnSlot, ShardSet};
use ringmesh_conn::EngineOptions;
use ringmesh_proto::route::Fill;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::mailbox::Mailboxes;
use ringmesh_routing::outbound::{Closing, Link, LinkTable};

use super::memory_limit;
use crate::ShardCommand;
use crate::owners::{Connections, Context};

/// The time without progress after which publishers stop waiting for a recipient. It covers a
/// garbage collection, and the large steps in which a socket's send buffer becomes free.
const STALLED_AFTER: Duration = Duration::from_millis(500);

/// How a recipient is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    KeepsUp,
    Lags(Fill),
    Closed,
}

/// The outbound queues of a shard at one moment.
pub(super) struct Queues<'a> {
    pub(super) now: Time,
    pub(super) options: &'a EngineOptions,
    pub(super) links: &'a LinkTable,
    pub(super) mail: &'a Mailboxes<ShardCommand>,
    /// The pending bytes of the whole server.
    pub(super) pending_bytes: &'a AtomicUsize,
}

impl<'a> Queues<'a> {
    pub(super) fn new(cx: &'a Context, conns: &'a Connections) -> Self {
        Self {
            now: cx.now,
            options: &cx.options,
            links: &conns.links,
            mail: &cx.mail,
            pending_bytes: &cx.shared.pending_bytes,
        }
    }

    /// The shards among `shards` whose mailbox is full.
    #[inline]
    pub(super) fn full_mailboxes(&self, shards: ShardSet) -> ShardSet {
        shards.iter().filter(|shard| self.mail.is_full(*shard)).collect()
    }

    /// The link of a connection, unless it is closed or closing.
    pub(super) fn open_link(&self, token: Token) -> Option<&Link> {
        let link = self.links.at(ConnSlot::of(token));
        link.filter(|link| link.closing == Closing::No && self.links.is_live(token))
    }

    /// Whether JetStream may send more over a route.
    pub(super) fn has_route_capacity(&self, route: Token) -> bool {
        let configured = self.options.routes.outbound.max_pending;
        self.open_link(route).is_none_or(|link| {
            let shedding = link.shedding.as_ref();
            shedding.is_none_or(|shedding| link.pending_bytes() <= shedding.wait_mark(configured))
        })
    }

    /// How a recipient of an account's messages is doing.
    pub(super) fn health(&self, token: Token, account: AccountId) -> Health {
        let Some(link) = self.open_link(token) else { return Health::Closed };
        if link.lag.keeps_up(self.now) && !link.is_slow(account, &self.options.marks_of(link)) {
            Health::KeepsUp
        } else if self.options.drop_for_slow {
            Health::Lags(Fill::EMPTY)
        } else {
            Health::Lags(self.fill(link, account))
        }
    }

    fn fill(&self, link: &Link, account: AccountId) -> Fill {
        let marks = self.options.marks_of(link);
        let pending = link.pending_of(account);
        // The peer's report omits what is in the sockets, so it counts a quarter more.
        let reported = link.lag.reported.map_or(0, |fill| fill.get() + fill.get() / 4);
        if pending <= marks.high_water_of(link) {
            return Fill::new(reported);
        }
        let limit = link.shedding.as_ref().map_or(marks.max, |shedding| shedding.limit(marks.max));
        let mut mark = marks.pause.min(limit - limit / 4);
        // Relaxed: the counter synchronizes nothing.
        let used = self.pending_bytes.load(Ordering::Relaxed);
        let is_near_limit =
            pending >= mark || memory_limit::is_near(used, self.options.max_pending_total);
        if link.stuck_for(self.now) >= STALLED_AFTER {
            // A client that has stopped only loses its own connection. A route would shed the
            // messages of other publishers too, so it is worth waiting for.
            return if is_near_limit && link.is_multiplexed() { Fill::FULL } else { Fill::EMPTY };
        }
        if is_near_limit {
            return Fill::FULL;
        }
        if link.is_multiplexed() {
            // The backlog may all be for one client of the peer, and arrive faster than that reads.
            let of_client = ringmesh_conn::watermarks::marks(&self.options.outbound).pause;
            mark = mark.min(of_client - of_client / 8);
        }
        let own = pending.saturating_mul(Fill::FULL.get()) / mark.max(1);
        Fill::new(own.max(1) + reported)
    }
}
