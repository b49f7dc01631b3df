//! Keeps the definitions of a memory stream's durable consumers in the catalog.
//!
//! Consumers live in their stream's partition, which a memory stream loses when all its replicas
//! restart. Its next leader then recreates them from the catalog, without progress, as nats-server
//! does.
//!
//! The stream's leader compares its consumers with the catalog whenever either changes, and repeats
//! an update until they agree. No response to a client waits for that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use replication::GroupId;
use ring::Time;

use super::calls::{Owner, Target};
use super::context::Context;
use super::envelope::{Method, Outcome};
use super::index;
use super::metadata::redirect;
use crate::jetstream::stream::table::Definition;

/// The encoded definitions per stream. Every server holds them in memory.
const BYTES_MAX: usize = 512 << 10;
/// How long an update may take before it is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an update, per byte. Each has all definitions, so this limits them to 1 MB/s.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(1);

/// The streams of this shard whose consumers may differ from the catalog.
#[derive(Default)]
pub(super) struct ConsumerBackups {
    checks: BTreeMap<GroupId, Check>,
    timers: BTreeSet<(Time, GroupId)>,
}

#[derive(Clone, Copy)]
struct Check {
    due: Time,
    /// When the next update may follow the one in flight, once that has arrived.
    earliest: Time,
}

impl ConsumerBackups {
    /// Schedules a comparison, unless one is pending.
    pub(super) fn on_consumers_changed(&mut self, group: GroupId, now: Time) {
        if !self.checks.contains_key(&group) {
            self.schedule(group, Check { due: now, earliest: now });
        }
    }

    /// Schedules a comparison as soon as the rate limit allows.
    pub(super) fn on_catalog_changed(&mut self, group: GroupId, now: Time) {
        let earliest = self.checks.get(&group).map_or(now, |check| check.earliest);
        self.schedule(group, Check { due: earliest, earliest });
    }

    fn schedule(&mut self, group: GroupId, check: Check) {
        if let Some(old) = self.checks.insert(group, check) {
            self.timers.remove(&(old.due, group));
        }
        self.timers.insert((check.due, group));
    }

    /// Runs the comparisons that are due, within the turn's budget.
    pub(super) fn poll(&mut self, ctx: &mut Context) {
        while let Some(&(due, group)) = self.timers.first()
            && due <= ctx.now
        {
            self.timers.pop_first();
            self.checks.remove(&group);
            if let Some(bytes) = send_update(group, ctx) {
                let pause = PAUSE_PER_BYTE * u32::try_from(bytes).expect("an update is bounded");
                let check = Check { due: ctx.now + RETRY_INTERVAL, earliest: ctx.now + pause };
                self.schedule(group, check);
            }
            if ctx.streams.core.is_budget_spent() {
                return;
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(due, _)| *due)
    }
}

/// Returns the size of the update, or `None` if none is needed.
fn send_update(group: GroupId, ctx: &mut Context) -> Option<usize> {
    let stream = ctx.streams.stream(group.0).filter(|it| it.backs_up_consumers())?;
    let assignment = ctx.node.hosted(group)?;
    let consumers = stream.encode_consumers(&ctx.streams.core, BYTES_MAX);
    let saved = index::decode(assignment)?;
    if saved.is_restoring || saved.consumers == consumers {
        return None;
    }
    let (bytes, method) =
        (consumers.len(), Method::SaveConsumers { group, version: saved.version });
    ctx.query(Target::Metadata, method, consumers.into(), Owner::Nobody, RETRY_INTERVAL);
    Some(bytes)
}

/// Applies an update on the metadata leader, unless the definition has changed since `version`. A
/// delayed update thus cannot undo a later one.
pub(super) fn save(
    group: GroupId,
    version: u64,
    payload: &[u8],
    ctx: &mut Context,
) -> Result<(), Outcome> {
    if !ctx.node.is_metadata_leader() {
        return Err(redirect(ctx));
    }
    let consumers = std::str::from_utf8(payload).ok().filter(|it| it.len() <= BYTES_MAX);
    let assignment = ctx.node.catalog().get(group).filter(|it| it.version == version);
    if let (Some(consumers), Some(assignment), Some(old)) =
        (consumers, assignment, ctx.index.get(group))
    {
        let definition = index::encode(&Definition { consumers: consumers.into(), ..old.clone() });
        // After a refusal, the stream's leader tries again.
        _ = ctx.node.update(group, definition, assignment.spec.clone(), None);
        ctx.index.refresh(group, ctx.node.catalog());
    }
    Ok(())
}
