//! The recipients that each publisher has recently reached on this shard.
//!
//! What a connection will send next is unknown, so its past stands in for it. The recipients are
//! remembered rather than their state, because one that kept up a moment ago may lag now.

use std::time::Duration;

use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use ringmesh_proto::route::Fill;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::router::RecipientLoad;

use super::pacing::Pacing;
use super::queues::{Health, Queues};
use crate::scheduling::PublisherId;

/// How long a recipient is remembered after its last message. That also bounds a pause.
pub(super) const RECENT: Duration = Duration::from_secs(5);
/// The recipients remembered per publisher. One that keeps up decides, so a few of those suffice.
const HEALTHY_MAX: usize = 6;
const LAGGING_MAX: usize = 16;

/// A recipient of a publisher.
#[derive(Clone, Copy)]
struct Fed {
    token: Token,
    account: AccountId,
    expires_at: Time,
}

/// The other shards that a publisher has posted to, in two periods of half of [`RECENT`].
#[derive(Default)]
struct Reached {
    current: ShardSet,
    previous: ShardSet,
    current_ends_at: Time,
}

impl Reached {
    fn add(&mut self, shards: ShardSet, now: Time) {
        if now >= self.current_ends_at {
            let is_adjacent = now < self.current_ends_at + RECENT / 2;
            self.previous = if is_adjacent { self.current } else { ShardSet::NONE };
            self.current = ShardSet::NONE;
            self.current_ends_at =
                if is_adjacent { self.current_ends_at } else { now } + RECENT / 2;
        }
        self.current |= shards;
    }

    fn at(&self, now: Time) -> ShardSet {
        if now < self.current_ends_at {
            self.current | self.previous
        } else if now < self.current_ends_at + RECENT / 2 {
            self.current
        } else {
            ShardSet::NONE
        }
    }
}

/// The recent recipients of one publisher.
#[derive(Default)]
pub(super) struct Feed {
    /// The generation of the publisher's token.
    generation: u32,
    /// Recipients that kept up at their last message.
    healthy: [Option<Fed>; HEALTHY_MAX],
    /// Recipients that lagged at their last message.
    lagging: Vec<Fed>,
    /// Until this time a stream counts as a recipient that keeps up.
    stores_until: Time,
    /// Only on the publisher's own shard, like the next two fields.
    reached: Reached,
    /// The shards on which all recipients lag. Any other is taken to have one that keeps up.
    reports: Vec<(ShardId, Fill)>,
    pub(super) pacing: Pacing,
    /// The last report to the publisher's shard, or to the publisher if it is a server.
    pub(super) told: Option<Fill>,
}

impl Feed {
    /// Takes over the recipients of the latest messages.
    pub(super) fn record(&mut self, load: &mut RecipientLoad, shards: ShardSet, links: &LinkTable) {
        let now = load.now;
        let expires_at = now + RECENT;
        if !self.lagging.is_empty() {
            self.lagging.retain(|fed| now < fed.expires_at);
        }
        for &(slot, account) in &load.lagging {
            self.record_lagging(Fed { token: links.token(slot), account, expires_at });
        }
        for &(slot, account) in &load.healthy {
            let token = links.token(slot);
            // The recipient's own place, or else a free one, or else the oldest.
            let place = self.healthy.iter_mut().min_by_key(|place| match &**place {
                Some(fed) => (fed.token != token, Some(fed.expires_at)),
                None => (true, None),
            });
            *place.expect("the array is not empty") = Some(Fed { token, account, expires_at });
        }
        if load.has_stored {
            self.stores_until = expires_at;
        }
        if !shards.is_empty() {
            self.reached.add(shards, now);
        }
        load.clear_recipients();
    }

    fn record_lagging(&mut self, new: Fed) {
        // The place is kept free for a recipient that really keeps up.
        for place in &mut self.healthy {
            *place = place.filter(|fed| fed.token != new.token);
        }
        let is_same = |fed: &Fed| fed.token == new.token && fed.account == new.account;
        // The list is in the order of the last messages, so the first entry is the one to forget.
        let oldest = (self.lagging.len() == LAGGING_MAX).then_some(0);
        if let Some(at) = self.lagging.iter().position(is_same).or(oldest) {
            self.lagging.remove(at);
        }
        self.lagging.push(new);
    }

    /// Records the report of another shard.
    pub(super) fn set_report(&mut self, from: ShardId, fill: Option<Fill>) {
        self.reports.retain(|(shard, _)| *shard != from);
        self.reports.extend(fill.map(|fill| (from, fill)));
    }

    /// Whether no recipient is known to lag, and nobody was told otherwise.
    pub(super) const fn is_calm(&self) -> bool {
        self.lagging.is_empty() && self.reports.is_empty() && self.told.is_none()
    }

    /// The largest backlog among the recipients; `None` if one keeps up, or none is left.
    pub(super) fn assess(&self, queues: &Queues<'_>) -> Option<Fill> {
        let now = queues.now;
        let reporting: ShardSet = self.reports.iter().map(|(shard, _)| *shard).collect();
        if now < self.stores_until || !self.reached.at(now).without(reporting).is_empty() {
            return None;
        }
        let mut largest = self.reports.iter().map(|(_, fill)| *fill).max();
        let recipients = self.healthy.iter().flatten().chain(&self.lagging);
        for fed in recipients.filter(|fed| now < fed.expires_at) {
            let fill = match queues.health(fed.token, fed.account) {
                Health::KeepsUp => return None,
                Health::Lags(fill) => fill,
                // Withdrawing the report would claim that a recipient keeps up.
                Health::Closed => Fill::EMPTY,
            };
            largest = largest.max(Some(fill));
        }
        largest
    }

    /// Whether a lagging recipient on this shard is a low-bandwidth route.
    pub(super) fn has_low_bandwidth(&self, queues: &Queues<'_>) -> bool {
        let mut links = self.lagging.iter().filter_map(|fed| queues.open_link(fed.token));
        links.any(|link| link.low_bandwidth().is_some())
    }
}

/// The feeds of all publishers, by their shard and slot. A feed is reused with its slot.
#[derive(Default)]
pub(super) struct Feeds(Vec<Vec<Option<Box<Feed>>>>);

impl Feeds {
    /// The feed of a connection, which is created if necessary.
    pub(super) fn entry(&mut self, PublisherId { shard, token }: PublisherId) -> &mut Feed {
        if self.0.len() <= shard.index() {
            self.0.resize_with(shard.index() + 1, Vec::new);
        }
        let feeds = &mut self.0[shard.index()];
        let index = ConnSlot::of(token).index();
        if feeds.len() <= index {
            feeds.resize_with(index + 1, || None);
        }
        let feed = feeds[index].get_or_insert_default();
        if feed.generation != token.generation {
            **feed = Feed { generation: token.generation, ..Feed::default() };
        }
        feed
    }

    pub(super) fn get(&self, PublisherId { shard, token }: PublisherId) -> Option<&Feed> {
        let feed = self.0.get(shard.index())?.get(ConnSlot::of(token).index())?.as_deref();
        feed.filter(|feed| feed.generation == token.generation)
    }

    pub(super) fn get_mut(&mut self, publisher: PublisherId) -> Option<&mut Feed> {
        self.get(publisher)?;
        Some(self.entry(publisher))
    }
}
