//! Holds direct gets until their replica is known to be current, and runs the followers' readers.
//!
//! | replica | serves a get |
//! |---|---|
//! | the only voter | at once |
//! | a leader | if a quorum has confirmed it since [`LEASE`] before the get arrived |
//! | a follower | once it has applied a commit index that it asked for after the get arrived |
//!
//! A follower subscribes to gets when it has passed that test within [`TIMEOUT`]. When it fails the
//! test it unsubscribes, publishes its gets again for the other replicas, and keeps trying.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::api;
use replication::GroupId;
use ring::Time;
use routing::router::Delivered;

use super::context::Context;
use super::index;
use crate::bus::{self, API_ID, Destination, MessageBus, PublishOutcome};
use crate::quotas::{Permit, Resource};
use crate::stream::Role;

/// How long a leader relies on a confirmation, from its request. A successor needs longer to be
/// elected and to commit, unless the leader's routes were closed.
const LEASE: Duration = Duration::from_millis(100);
/// How long a follower holds a get. That covers an election after a silent failure.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The direct gets that wait for a confirmation.
#[derive(Default)]
pub(super) struct Gets {
    gates: BTreeMap<GroupId, Gate>,
    /// When to check a follower's oldest round, at most once per gate.
    timers: BTreeSet<(Time, GroupId)>,
}

/// The state of one replica. It is dropped when the replica starts or stops to lead.
struct Gate {
    standing: Standing,
    /// The outstanding confirmations, oldest first.
    rounds: VecDeque<Round>,
    timer: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Leader {
        lease_end: Time,
    },
    /// A follower that subscribes to gets.
    Current,
    /// A follower that does not.
    Behind,
}

struct Round {
    number: u64,
    requested_at: Time,
    gets: Vec<(Delivered, Permit)>,
}

impl Gets {
    /// Requests a confirmation. Returns its round, or `None` if the replica needs none or is gone.
    fn request(
        &mut self,
        group: GroupId,
        number: Option<u64>,
        standing: Standing,
        now: Time,
    ) -> Option<&mut Round> {
        let number = number.filter(|number| *number > 0)?;
        let new = || Gate { standing, rounds: VecDeque::new(), timer: None };
        let gate = self.gates.entry(group).or_insert_with(new);
        if gate.standing == Standing::Current && gate.timer.is_none() {
            gate.timer = Some(now + TIMEOUT);
            self.timers.insert((now + TIMEOUT, group));
        }
        if gate.rounds.back().is_none_or(|round| round.number != number) {
            gate.rounds.push_back(Round { number, requested_at: now, gets: Vec::new() });
        }
        gate.rounds.back_mut()
    }

    fn is_idle(&self, group: GroupId) -> bool {
        self.gates.get(&group).is_none_or(|gate| gate.rounds.is_empty())
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(at, _)| *at)
    }
}

/// Serves a direct get, holds it, or leaves it to the other replicas.
pub(super) fn admit(message: Delivered, ctx: &mut Context, bus: &mut dyn MessageBus) {
    let Some(stream) = ctx.streams.target_of(&message) else { return pass_on(&message, ctx, bus) };
    let group = GroupId(stream.group);
    let standing = ctx.gets.gates.get(&group).map(|gate| gate.standing);
    let unconfirmed = Standing::Leader { lease_end: Time::ZERO };
    let number = match standing {
        Some(Standing::Current) => ctx.node.follower_read(group),
        _ if stream.is_reader => {
            // An update or a reload may have made the reader subscribe again.
            ctx.with_streams(bus, |streams, bus| streams.drain(group.0, bus));
            return pass_on(&message, ctx, bus);
        }
        Some(Standing::Leader { lease_end }) if ctx.now < lease_end => {
            // Renewing the lease early spares a steady flow of gets any wait.
            if lease_end <= ctx.now + LEASE / 2 && ctx.gets.is_idle(group) {
                ctx.gets.request(group, ctx.node.read_barrier(group), unconfirmed, ctx.now);
            }
            Some(0)
        }
        _ => ctx.node.read_barrier(group),
    };
    if number == Some(0) {
        return ctx.with_streams(bus, |streams, bus| streams.handle(message, bus));
    }
    let quotas = &mut ctx.streams.core.quotas;
    let permit = quotas.acquire(message.account, Resource::ReadBytes, message.memory_size());
    match (ctx.gets.request(group, number, unconfirmed, ctx.now), permit) {
        (Some(round), Some(permit)) => round.gets.push((message, permit)),
        (Some(_), None) => ctx.with_streams(bus, |streams, bus| streams.reject(&message, bus)),
        (None, _) => pass_on(&message, ctx, bus),
    }
}

/// Publishes a get again, which this shard no longer subscribes to.
fn pass_on(message: &Delivered, ctx: &mut Context, bus: &mut dyn MessageBus) {
    // A malformed get would find no stream on any replica, and circle among them.
    let is_valid = api::resolve(message.account, &message.subject).is_some();
    // A get with a domain prefix must not reach the streams of another domain.
    let may_pass = is_valid && message.subscription != API_ID;
    let Some(reply) = message.reply.as_deref().filter(|_| may_pass) else { return };
    let to = Destination::new(message.principal, message.account, &message.subject);
    let outcome = bus::publish(bus, to, Some(reply), message.header_len, &message.body);
    if outcome == PublishOutcome::NoInterest {
        let to = Destination::response(message.account, reply);
        ctx.streams.operate(None, bus, |streams, bus| streams.core.send_status(bus, to, "503", ""));
    }
}

/// Tests whether a replica that does not lead is current, if its stream allows direct gets.
pub(super) fn probe(group: GroupId, ctx: &mut Context) {
    let allows_direct = || {
        let definition = ctx.node.hosted(group).and_then(|assignment| index::decode(assignment));
        definition.is_some_and(|stream| stream.config.allow_direct && !stream.is_restoring)
    };
    if ctx.gets.is_idle(group) && allows_direct() {
        ctx.gets.request(group, ctx.node.follower_read(group), Standing::Behind, ctx.now);
    }
}

/// Forgets a replica's confirmations, because its role has changed. Its gets are admitted again.
pub(super) fn reset(group: GroupId, ctx: &mut Context) {
    let Some(gate) = ctx.gets.gates.remove(&group) else { return };
    if let Some(at) = gate.timer {
        ctx.gets.timers.remove(&(at, group));
    }
    let gets = gate.rounds.into_iter().flat_map(|round| round.gets);
    ctx.streams.unserved_gets.extend(gets.map(|(message, _)| message));
}

/// Handles the confirmation of a leader's read barriers up to `number`.
pub(super) fn on_leader_confirmed(
    group: GroupId,
    number: u64,
    ctx: &mut Context,
    bus: &mut dyn MessageBus,
) {
    let Some(Gate { standing: Standing::Leader { lease_end }, rounds, .. }) =
        ctx.gets.gates.get_mut(&group)
    else {
        return;
    };
    let confirmed = rounds.partition_point(|round| round.number <= number);
    let Some(last) = confirmed.checked_sub(1) else { return };
    *lease_end = rounds[last].requested_at + LEASE;
    // The lease also covers later gets, which new ones would otherwise overtake.
    let covered = if ctx.now < *lease_end { rounds.len() } else { confirmed };
    let gets = take_gets(rounds.range_mut(..covered));
    rounds.drain(..confirmed);
    serve(gets, ctx, bus);
}

/// Handles the confirmation of a follower's reads up to `number`.
pub(super) fn on_follower_confirmed(
    group: GroupId,
    number: u64,
    ctx: &mut Context,
    bus: &mut dyn MessageBus,
) {
    let Some(gate) = ctx.gets.gates.get_mut(&group) else { return };
    let confirmed = gate.rounds.partition_point(|round| round.number <= number);
    let Some(last) = confirmed.checked_sub(1) else { return };
    let is_prompt = ctx.now < gate.rounds[last].requested_at + TIMEOUT;
    match gate.standing {
        // The confirmation predates the election, and a leader's rounds have other numbers.
        Standing::Leader { .. } => {}
        Standing::Current => {
            let gets = take_gets(gate.rounds.range_mut(..confirmed));
            gate.rounds.drain(..confirmed);
            serve(gets, ctx, bus);
        }
        Standing::Behind => {
            gate.rounds.clear();
            if is_prompt {
                open_reader(group, ctx, bus);
            } else {
                probe(group, ctx);
            }
        }
    }
}

fn open_reader(group: GroupId, ctx: &mut Context, bus: &mut dyn MessageBus) {
    let is_open = if ctx.streams.stream(group.0).is_some() {
        ctx.with_streams(bus, |streams, bus| streams.reopen(group.0, bus));
        true
    } else {
        super::replicas::start(group, Role::Reader, ctx, bus).is_ok()
    };
    if let Some(gate) = ctx.gets.gates.get_mut(&group).filter(|_| is_open) {
        gate.standing = Standing::Current;
    }
}

/// Withdraws the followers whose confirmations are overdue.
pub(super) fn expire(ctx: &mut Context, bus: &mut dyn MessageBus) {
    while let Some(&(at, group)) = ctx.gets.timers.first()
        && at <= ctx.now
    {
        ctx.gets.timers.pop_first();
        let gate = ctx.gets.gates.get_mut(&group).expect("a timer is removed with its gate");
        gate.timer = gate.rounds.front().map(|round| round.requested_at + TIMEOUT);
        if gate.timer.take_if(|due| *due <= ctx.now).is_none() {
            ctx.gets.timers.extend(gate.timer.map(|due| (due, group)));
            continue;
        }
        gate.standing = Standing::Behind;
        let gets = take_gets(gate.rounds.iter_mut());
        // The last round stays, so that its confirmation shows when the replica has caught up.
        gate.rounds.drain(..gate.rounds.len() - 1);
        ctx.streams.unserved_gets.extend(gets);
        ctx.with_streams(bus, |streams, bus| streams.drain(group.0, bus));
    }
}

/// Admits the gets that a stream or a gate has given up.
pub(super) fn readmit(ctx: &mut Context, bus: &mut dyn MessageBus) {
    for message in std::mem::take(&mut ctx.streams.unserved_gets) {
        admit(message, ctx, bus);
    }
}

fn take_gets<'a>(rounds: impl Iterator<Item = &'a mut Round>) -> Vec<Delivered> {
    rounds.flat_map(|round| std::mem::take(&mut round.gets)).map(|(message, _)| message).collect()
}

fn serve(gets: Vec<Delivered>, ctx: &mut Context, bus: &mut dyn MessageBus) {
    for message in gets {
        ctx.with_streams(bus, |streams, bus| streams.retry(message, bus));
    }
}
