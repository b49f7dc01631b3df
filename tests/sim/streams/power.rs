//! What a power failure may take from streams whose servers have a sync interval.
//!
//! A stream loses nothing until a majority of its servers has lost power. From then on it is *in
//! doubt*: a response that names sequence 7 may come from before the failure, or from after the
//! stream has assigned 7 again. So the clients leave the stream alone until the servers are
//! healthy. They then find out how much it has kept, the model is [rewound](Stream::rewind) to that
//! moment, and all checks apply again.
//!
//! The model does not know which servers hold a stream, so the failure of any server counts.

use std::time::Duration;

use data_encoding::BASE64;
use ringmesh_ring::Time;

use super::audit::{self, insist};
use super::model::{Exposure, Kind, Phase, Remains, Stream, Tick};
use super::request::{MESSAGE_NOT_FOUND, Request};
use super::world::World;

/// How long a working disk may take for a sync that is due.
const SYNC_TIME_MAX: Duration = Duration::from_millis(200);
/// How long healthy servers may take for the requests that a fault has held up.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// Which writes a server with a sync interval may have in its page cache alone.
pub struct PageCache {
    /// How long a write may stay unsynced while nothing blocks the server.
    delay_max: Duration,
    /// Since when nothing has blocked the server.
    unblocked_since: Option<Time>,
    /// The server has synced what it had acknowledged by this time.
    synced_until: Time,
    /// The server may have lost what it has acknowledged since this time. `None` if it has not lost
    /// power since all streams were last healthy.
    lost_since: Option<Time>,
    /// Whether the server has restarted since all streams were last healthy. Its replicas may then
    /// be unsure.
    pub has_restarted: bool,
}

impl PageCache {
    pub fn new(interval: Duration) -> Self {
        let delay_max = interval + SYNC_TIME_MAX;
        Self {
            delay_max,
            unblocked_since: None,
            synced_until: Time::ZERO,
            lost_since: None,
            has_restarted: false,
        }
    }

    /// The server cannot sync: it is down or paused, or its disk does not work.
    pub const fn on_blocked(&mut self) {
        self.unblocked_since = None;
    }

    fn on_unblocked(&mut self, now: Time) {
        let since = *self.unblocked_since.get_or_insert(now);
        if let Some(extra) = (now - since).checked_sub(self.delay_max) {
            self.synced_until = since + extra;
        }
    }

    pub fn lose(&mut self) {
        self.lost_since.get_or_insert(self.synced_until);
    }
}

/// Follows the page caches, and puts streams in doubt. It must run before the model takes
/// responses.
pub fn observe(world: &mut World) {
    let (now, mut has_failure) = (world.now(), false);
    for machine in &mut world.machines {
        let can_sync = machine.can_sync();
        let Some(cache) = &mut machine.page_cache else { return };
        match can_sync {
            true => cache.on_unblocked(now),
            false => cache.on_blocked(),
        }
        has_failure |= cache.lost_since.is_some();
    }
    if !has_failure {
        return;
    }
    let quorum = world.machines.len().min(3) / 2 + 1;
    let casualties = world.streams.iter().flat_map(|stream| stream.exposure().casualties);
    if lost_since(world, Exposure { casualties: &casualties.copied().collect(), quorum }).is_some()
    {
        world.actors.may_have_lost_sessions = true;
    }
    for index in 0..world.streams.len() {
        let stream = &world.streams[index];
        if !stream.is_strict() || stream.is_in_doubt || stream.phase != Phase::Live {
            continue;
        }
        let is_exposed = !stream.spec.is_memory && lost_since(world, stream.exposure()).is_some();
        let origin = stream.spec.kind.origin();
        let may_be_ahead = origin.is_some_and(|origin| world.streams[origin].is_in_doubt);
        let stream = &mut world.streams[index];
        // Streams lose different amounts, so a message that was moving may be in both or neither.
        let moves_messages = stream.spec.kind.is_derived() || stream.spec.kind == Kind::Outbox;
        if may_be_ahead || (is_exposed && moves_messages) {
            tracing::info!("{} may lose data from now on", stream.name);
            stream.relax();
        } else if is_exposed {
            tracing::info!("{} is in doubt", stream.name);
            stream.is_in_doubt = true;
        }
    }
}

/// Since when `quorum` servers may all have lost what they have acknowledged, if there is such a
/// time. A casualty may have lost everything.
fn lost_since(world: &World, Exposure { casualties, quorum }: Exposure<'_>) -> Option<Time> {
    let times = world.machines.iter().filter_map(|machine| match &machine.page_cache {
        _ if casualties.contains(&machine.index) => Some(Time::ZERO),
        cache => cache.as_ref()?.lost_since,
    });
    let mut times: Vec<_> = times.collect();
    times.sort_unstable();
    times.get(quorum - 1).copied()
}

/// Finds out what the streams in doubt have kept, and checks it. The servers must be healthy.
pub fn settle_doubts(world: &mut World) {
    if world.streams.iter().any(|stream| stream.is_in_doubt) {
        world.run_for(DRAIN_TIME);
    }
    let mut doubts = Vec::new();
    for (index, stream) in world.streams.iter().enumerate().filter(|(_, it)| it.is_in_doubt) {
        doubts.push((index, world.tick_at(lost_since(world, stream.exposure()).unwrap())));
    }
    for cache in world.machines.iter_mut().filter_map(|machine| machine.page_cache.as_mut()) {
        cache.lost_since = None;
        cache.has_restarted = false;
    }
    for (index, synced) in doubts {
        settle(world, index, synced);
    }
}

fn settle(world: &mut World, index: usize, synced: Tick) {
    let last_seq = insist(world, index, &Request::Info)["state"]["last_seq"].as_u64().unwrap();
    let messages = &world.streams[index].messages;
    let first_unsynced = messages.last_seq.at(synced) + 1;
    let unsynced: Vec<_> =
        messages.stored.range(first_unsynced..).map(|(seq, id)| (*seq, *id)).collect();
    let kept = unsynced.iter().rfind(|(seq, id)| *seq <= last_seq && has(world, index, *seq, *id));
    let kept_seq = kept.map_or(0, |(seq, _)| *seq);
    let now = world.next_tick();
    world.streams[index].rewind(now, Remains { synced, kept_seq, last_seq });
    world.coverage.count("rewound streams");
    if unsynced.last().is_some_and(|(seq, _)| *seq > last_seq) {
        world.coverage.count("rewound streams that have lost messages");
    }
    check_consumers(world, index, last_seq);
    // The model learns which messages are there, so it knows which retries are duplicates.
    audit::read_back(world, index, first_unsynced);
    for (seq, id) in unsynced {
        if world.streams[index].messages.writes[id].has_id {
            check_message_id(world, index, id, seq > last_seq);
        }
    }
}

/// Whether a message is still where it was before the power failure.
fn has(world: &mut World, index: usize, seq: u64, id: usize) -> bool {
    // Otherwise an attempt that was held up may have stored the write again.
    world.streams[index].messages.writes[id].attempts == 1
        && audit::eventually(world, |world| match world.call(index, Request::Get(seq)) {
            Some(Ok(body)) => {
                let payload = &world.streams[index].messages.writes[id].payload;
                Ok(body["message"]["data"] == BASE64.encode(payload))
            }
            Some(Err(MESSAGE_NOT_FOUND)) => Ok(false),
            other => Err(format!("S{index} Get({seq}) gets {other:?}")),
        })
}

/// Checks that no consumer is ahead of its stream, where it would pass over the next messages. The
/// model checks that none is behind.
fn check_consumers(world: &mut World, index: usize, last_seq: u64) {
    for consumer in 0..world.streams[index].consumers.len() {
        if world.streams[index].consumers[consumer].created.is_none() {
            insist(world, index, &Request::CreateConsumer(consumer));
        }
        let info = insist(world, index, &Request::ConsumerInfo(consumer));
        let delivered = info["delivered"]["stream_seq"].as_u64().unwrap();
        assert!(delivered <= last_seq, "S{index} ends at {last_seq}, but has the consumer {info}");
    }
}

/// Repeats a publish that was acknowledged before the power failure. If the stream has kept the
/// message, the model demands the same sequence.
fn check_message_id(world: &mut World, index: usize, id: usize, is_lost: bool) {
    let response = insist(world, index, &Request::Publish(id));
    let Stream { name, messages, .. } = &world.streams[index];
    if is_lost && messages.writes[id].attempts == 1 {
        assert!(response["duplicate"] != true, "{name} has lost write {id}, but not its id");
    }
    world.coverage.count(if is_lost { "retries of lost writes" } else { "retries of kept writes" });
}
