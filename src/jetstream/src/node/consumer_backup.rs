//! Keeps the definitions of a clustered stream's durable consumers in the catalog.
//!
//! Consumers live in their stream's partition. A partition is lost when all replicas of a memory
//! stream restart, or when all disks of a file stream are replaced. The next leader then recreates
//! the consumers from the catalog, without their progress, as nats-server does.
//!
//! The stream's leader compares its consumers with the catalog whenever either changes, and repeats
//! an update until they agree. No response to a client waits for that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_replication::GroupId;
use ringmesh_ring::Time;

use super::calls::{Owner, Target};
use super::context::Context;
use super::envelope::{Method, Outcome};
use super::index;
use super::metadata::redirect;
use crate::stream::table::Definition;

/// The most bytes of consumer definitions per stream. Every server holds them in memory.
pub(crate) const BYTES_MAX: usize = 512 << 10;
/// How long an update may take before it is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The delay that an account incurs per byte of an update. An update carries the definitions of all
/// consumers of its stream, and can be large. This limits an account to 250 kB/s of the metadata
/// log per shard.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(4);
/// An account may run up this much delay before it has to wait, so that a few consumers are saved
/// at once.
const BURST: Duration = Duration::from_secs(1);

/// The streams of this shard whose consumers may differ from the catalog.
#[derive(Default)]
pub(super) struct ConsumerBackups {
    /// The streams to compare, by account, in FIFO order. Each account in this map has one entry in
    /// `timers`.
    queues: BTreeMap<AccountId, VecDeque<GroupId>>,
    queued: BTreeSet<GroupId>,
    /// When each account may run its next comparison.
    timers: BTreeSet<(Time, AccountId)>,
    /// When the delays of each account's updates so far will have passed.
    delayed_until: BTreeMap<AccountId, Time>,
    /// When to compare again after an update, in ascending order and once per stream.
    retries: VecDeque<(Time, GroupId)>,
    retrying: BTreeSet<GroupId>,
}

impl ConsumerBackups {
    /// Queues a comparison for the stream whose Raft group is `group`, if the stream is clustered
    /// and this shard leads it.
    pub(super) fn schedule(&mut self, group: GroupId, ctx: &Context) {
        if let Some(stream) = ctx.streams.stream(group)
            && stream.backs_up_consumers(&ctx.streams.core)
            && self.queued.insert(group)
        {
            let queue = self.queues.entry(stream.account).or_insert_with(|| {
                self.timers.insert((ctx.now, stream.account));
                VecDeque::new()
            });
            queue.push_back(group);
        }
    }

    /// Runs the comparisons that are due, until this iteration of the event loop has spent its work
    /// budget.
    pub(super) fn poll(&mut self, ctx: &mut Context) {
        while let Some(&(due, group)) = self.retries.front()
            && due <= ctx.now
        {
            self.retries.pop_front();
            self.retrying.remove(&group);
            self.schedule(group, ctx);
        }
        while let Some(&(due, account)) = self.timers.first()
            && due <= ctx.now
        {
            self.timers.pop_first();
            let Some(group) = self.queues.get_mut(&account).and_then(VecDeque::pop_front) else {
                self.queues.remove(&account);
                continue;
            };
            self.queued.remove(&group);
            let bytes = send_update(group, ctx);
            // Nobody handles the response to an update. We compare again later instead, which
            // repeats the update if it has not reached the catalog.
            if bytes.is_some() && self.retrying.insert(group) {
                self.retries.push_back((ctx.now + RETRY_INTERVAL, group));
            }
            let bytes = u32::try_from(bytes.unwrap_or(0)).unwrap_or(u32::MAX);
            // For example, an update of 500 kB adds 2 s of delay. `BURST` forgives 1 s of that, so
            // the account's next comparison runs in 1 s.
            let until = self.delayed_until.entry(account).or_insert(ctx.now);
            *until = ctx.now.max(*until) + PAUSE_PER_BYTE * bytes;
            self.timers.insert((ctx.now + until.since(ctx.now).saturating_sub(BURST), account));
            if ctx.streams.core.is_budget_spent() {
                return;
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let retry = self.retries.front().map(|(due, _)| *due);
        self.timers.first().map(|(due, _)| *due).into_iter().chain(retry).min()
    }
}

/// Sends a stream's consumers to the metadata leader if they differ from the catalog. Returns the
/// size of the new catalog record in bytes, or `None` if no update is needed.
fn send_update(group: GroupId, ctx: &mut Context) -> Option<usize> {
    let consumers = ctx.streams.encode_consumers(group, BYTES_MAX)?;
    let assignment = ctx.node.hosted(group)?;
    let saved = index::decode(assignment)?;
    if saved.is_restoring || saved.consumers == consumers {
        return None;
    }
    let bytes = assignment.definition.len().saturating_sub(saved.consumers.len()) + consumers.len();
    let method = Method::SaveConsumers { group, version: saved.version };
    ctx.query(Target::Metadata, method, consumers.into(), Owner::Nobody, RETRY_INTERVAL);
    Some(bytes)
}

/// Applies an update on the metadata leader, unless the definition has changed since `version`. A
/// delayed update thus cannot undo a later update.
///
/// An update that is ignored also returns `Ok`. The only error is a redirection to the leader.
pub(super) fn save(
    group: GroupId,
    version: u64,
    payload: &[u8],
    ctx: &mut Context,
) -> Result<(), Outcome> {
    if !ctx.node.is_metadata_leader() {
        return Err(redirect(ctx));
    }
    let consumers = std::str::from_utf8(payload).ok().filter(|text| text.len() <= BYTES_MAX);
    let assignment = ctx.node.catalog().get(group).filter(|current| current.version == version);
    if let (Some(consumers), Some(assignment), Some(old)) =
        (consumers, assignment, ctx.index.get(group))
        && admits(old, consumers.len(), ctx)
    {
        let definition = index::encode(&Definition { consumers: consumers.into(), ..old.clone() });
        #[expect(clippy::let_underscore_must_use, reason = "the stream's leader tries again")]
        let _ = ctx.node.update(group, definition, assignment.spec.clone(), None);
        ctx.index.refresh(group, ctx.node.catalog());
    }
    Ok(())
}

/// Whether a stream's consumer definitions may take `bytes`. They may not grow beyond the account's
/// quota, or while any server's disk is full, because removals need the space that is left.
fn admits(old: &Definition, bytes: usize, ctx: &Context) -> bool {
    let growth = bytes.saturating_sub(old.consumers.len());
    let used = ctx.index.account(&old.account).map_or(0, |account| account.metadata_bytes);
    growth == 0
        || (used + growth <= ctx.streams.core.quotas.memory().catalog_limit()
            && ctx.node.servers().iter().all(|server| server.writable || !server.online))
}
