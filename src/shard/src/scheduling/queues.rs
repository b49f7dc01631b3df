//! A read-only view of the queues that publishers wait for: sockets and mailboxes.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringmesh_base::ids::{AccountId, ConnSlot, ShardSet};
use ringmesh_conn::{EngineOptions, SessionTable};
use ringmesh_proto::route::Recipients;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::mailbox::{HoldCause, Mailboxes};
use ringmesh_routing::outbound::{Closing, Link, LinkTable};

use super::memory_limit::is_near;
use super::pacing::Pressure;
use crate::ShardCommand;
use crate::owners::{Connections, Context};

/// What kind of publisher adds to a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Client,
    /// A route, gateway or leaf node, which passes on the messages of many clients.
    Server,
    /// This server itself, mostly JetStream.
    Internal,
}

/// The outbound queues of a shard at one moment.
pub(super) struct Queues<'a> {
    pub(super) now: Time,
    pub(super) options: &'a EngineOptions,
    pub(super) links: &'a LinkTable,
    pub(super) sessions: &'a SessionTable,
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
            sessions: &conns.sessions,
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

    /// Whether a recipient of an account's messages keeps up.
    pub(super) fn keeps_up(&self, token: Token, account: AccountId) -> bool {
        self.open_link(token).is_some_and(|link| {
            link.lag.keeps_up(self.now) && !link.is_slow(account, &self.options.marks_of(link))
        })
    }

    /// The pressure of a queue on a publisher that adds an account's messages to it.
    pub(super) fn pressure(
        &self,
        token: Token,
        account: AccountId,
        source: Source,
        cause: HoldCause,
    ) -> Pressure {
        let Some(link) = self.open_link(token) else { return Pressure::Low };
        match cause {
            // Nobody waits for a link that is down, because its peer may never return. The session
            // ends instead if the link reaches its limit.
            _ if link.is_down() => Pressure::Low,
            _ if self.options.drop_for_slow && source != Source::Internal => Pressure::Low,
            HoldCause::Link(..) => self.of_link(link, account, source),
            HoldCause::Slowest => self.of_slowest(link, account, source),
            // The JetStream inbox decides about its own holds.
            HoldCause::JetStream => Pressure::Low,
        }
    }

    /// The pressure of a route, gateway or leaf node connection on all that feed it.
    fn of_link(&self, link: &Link, account: AccountId, source: Source) -> Pressure {
        let marks = self.options.marks_of(link);
        let own = link.pending_of(account);
        // JetStream waits with all the streams of the account. It does so only at 125 % of the size
        // at which connections stop, so that their messages alone cannot cause that.
        let discounted = |bytes| if source == Source::Internal { bytes / 5 * 4 } else { bytes };
        let is_at_limit = discounted(link.pending_bytes()) >= marks.max
            || is_near(discounted(self.memory_used()), self.options.max_pending_total);
        // For the same reason it ignores the peer's hold, which connections alone can cause.
        let is_held = source != Source::Internal && link.lag.held_accounts.contains(&account);
        if is_held || (is_at_limit && own > marks.high_water) {
            Pressure::AtLimit
        } else if own >= marks.pause && source == Source::Client {
            Pressure::Full
        } else {
            // A server cannot tell which of its publishers feed this link, and would slow them all.
            // It is asked to only if the alternative is to lose messages.
            Pressure::Low
        }
    }

    /// The pressure of a recipient on a publisher that has no other which keeps up.
    fn of_slowest(&self, link: &Link, account: AccountId, source: Source) -> Pressure {
        // Nobody waits for a client that has stopped, which only loses its own connection.
        if link.has_stopped(self.now) {
            return Pressure::Low;
        }
        let marks = self.options.marks_of(link);
        let own = link.pending_of(account);
        // What a link holds may all be for one client behind it, and arrive faster than that reads.
        // The queues on the two sides of the link therefore get half the room each.
        let is_shared = source == Source::Server || link.lag.reported == Recipients::Lag;
        let is_full = own >= if is_shared { marks.pause / 2 } else { marks.pause }
            || is_near(self.memory_used(), self.options.max_pending_total);
        match link.lag.reported {
            Recipients::Full => Pressure::AtLimit,
            _ if own <= marks.high_water_of(link) => Pressure::Low,
            _ if !is_full => Pressure::Draining,
            Recipients::KeepUp if link.leads_to_server() => Pressure::Full,
            Recipients::KeepUp | Recipients::Lag => Pressure::AtLimit,
        }
    }

    fn memory_used(&self) -> usize {
        // Relaxed: the counter synchronizes nothing.
        self.pending_bytes.load(Ordering::Relaxed)
    }
}
