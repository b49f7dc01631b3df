//! Scheduling of busy streams: their [tasks](super::stream::tasks), the request that waits for the
//! result, and whatever else arrives for them meanwhile.
//!
//! Messages and timers are deferred in one FIFO queue per stream, so an acknowledgement still
//! precedes the ack timeout that followed it. Deferred messages count against a per-account quota;
//! beyond it the account's inbox is not served, which throttles its publishers.

use std::collections::{BTreeMap, VecDeque};

use ring::Time;

use super::JetStream;
use super::api::SuspendedRequest;
use super::bus::{
    ACK_ID, API_ID, CONSUMER_ID, DIRECT_ID, DISCARDED_ID, FLOW_ID, MIRROR_GETS, MessageBus,
    SNAPSHOTS, STREAMS, UPSTREAMS,
};
use super::cluster::ENTRY_BYTES;
use super::core::{MESSAGE_VISITS, Timer};
use super::quotas::{Permit, Resource};
use crate::base::api;
use crate::base::ids::AccountId;
use crate::routing::router::Delivered;

/// What waits for busy streams.
#[derive(Default)]
pub(crate) struct Backlogs {
    /// By stream slot.
    streams: BTreeMap<u32, Backlog>,
    /// The requests that were queued behind the deletion of a stream, in round-robin order. Their
    /// account is blocked meanwhile, so that nothing overtakes them.
    orphans: VecDeque<(AccountId, Backlog)>,
}

#[derive(Default)]
struct Backlog {
    /// The request that started the tasks.
    request: Option<SuspendedRequest>,
    queue: VecDeque<Deferred>,
    /// The account's responses fill a route.
    waits_for_route: bool,
}

enum Deferred {
    Message { message: Delivered, _permit: Permit },
    Timer(Timer),
}

/// The least that a deferred message is charged, which bounds their number.
const MESSAGE_BYTES_MIN: usize = 1024;
/// In nanoseconds.
const ROUTE_POLL_INTERVAL: u64 = 2_000_000;

impl Backlogs {
    /// Completes `request` once the stream's tasks have finished.
    pub(crate) fn suspend(&mut self, stream: u32, request: SuspendedRequest) {
        let before = self.streams.entry(stream).or_default().request.replace(request);
        debug_assert!(before.is_none(), "a busy stream handles no second request");
    }

    /// When to check again whether a full route has drained, which is not signalled.
    pub(crate) fn next_deadline(&self, now: u64) -> Option<Time> {
        let mut all = self.streams.values().chain(self.orphans.iter().map(|(_, it)| it));
        let waits = all.any(|backlog| backlog.waits_for_route);
        waits.then(|| Time::from_nanos(now + ROUTE_POLL_INTERVAL))
    }

    /// Whether an account has requests that outlived their stream.
    pub(crate) fn has_orphans(&self, account: AccountId) -> bool {
        self.orphans.iter().any(|(owner, _)| *owner == account)
    }

    fn orphans_of(&mut self, account: AccountId) -> &mut Backlog {
        let known = self.orphans.iter().position(|(owner, _)| *owner == account);
        let index = known.unwrap_or_else(|| {
            self.orphans.push_back((account, Backlog::default()));
            self.orphans.len() - 1
        });
        &mut self.orphans[index].1
    }

    /// Drops everything. Clients have to retry with the new leader.
    pub(crate) fn abandon(self, bus: &mut dyn MessageBus) {
        let all = self.streams.into_values().chain(self.orphans.into_iter().map(|(_, it)| it));
        for deferred in all.flat_map(|backlog| backlog.queue) {
            if let Deferred::Message { message, .. } = deferred
                && let Some(traced) = message.traced
            {
                bus.record_trace_event(traced.number, None);
            }
        }
    }
}

impl JetStream {
    /// Defers a message if its stream is busy. Returns it otherwise.
    pub(super) fn defer_message(&mut self, message: Delivered) -> Option<Delivered> {
        if self.core.busy.is_empty() || !self.is_serving {
            return Some(message);
        }
        let Some(slot) = self.stream_for(&message).filter(|slot| self.is_busy(*slot)) else {
            return Some(message);
        };
        let size = message.memory_size().max(MESSAGE_BYTES_MIN);
        let permit = self.core.quotas.charge(message.account, Resource::BacklogBytes, size);
        let backlog = self.backlogs.streams.entry(slot).or_default();
        backlog.queue.push_back(Deferred::Message { message, _permit: permit });
        None
    }

    /// Defers a timer if its stream is busy. Returns it otherwise.
    pub(super) fn defer_timer(&mut self, timer: Timer) -> Option<Timer> {
        match timer {
            Timer::Stream { stream, .. }
            | Timer::Consumer { stream, .. }
            | Timer::Upstream { stream, .. }
                if self.is_busy(stream) =>
            {
                self.backlogs
                    .streams
                    .entry(stream)
                    .or_default()
                    .queue
                    .push_back(Deferred::Timer(timer));
                None
            }
            Timer::Stream { .. } | Timer::Consumer { .. } | Timer::Upstream { .. } => Some(timer),
            Timer::Job(_) => Some(timer),
        }
    }

    fn is_busy(&self, slot: u32) -> bool {
        self.streams.get(slot as usize).is_some_and(|stream| stream.tasks.is_busy)
    }

    /// The slot of the stream that a message concerns.
    fn stream_for(&self, message: &Delivered) -> Option<u32> {
        let name = match message.subscription {
            id @ STREAMS..SNAPSHOTS => return Some(id - STREAMS),
            id @ UPSTREAMS.. => {
                return self.core.upstream_owners.get((id - UPSTREAMS) as usize).copied();
            }
            DIRECT_ID | MIRROR_GETS.. => {
                let name = api::resolve(message.account, &message.subject)?.names[0]?;
                return self.direct_get_target(message, name).map(|stream| stream.slot);
            }
            ACK_ID | FLOW_ID => std::str::from_utf8(&message.subject).ok()?.split('.').nth(2)?,
            API_ID | CONSUMER_ID => api::resolve(message.account, &message.subject)?.names[0]?,
            _ => return None,
        };
        self.find(message.account, name)
    }

    /// Whether a busy stream can make progress without waiting for the disk or a quorum.
    pub(super) fn has_runnable_backlog(&self) -> bool {
        let is_runnable = |slot: &u32| {
            let stream = self.streams.get(*slot as usize);
            stream.is_none_or(|stream| !self.core.is_write_blocked(stream.account))
                && self.backlogs.streams.get(slot).is_none_or(|backlog| !backlog.waits_for_route)
        };
        let has_runnable_orphans = self.backlogs.orphans.iter().any(|(account, backlog)| {
            !self.core.is_write_blocked(*account) && !backlog.waits_for_route
        });
        self.is_serving && (has_runnable_orphans || self.core.busy.iter().any(is_runnable))
    }

    /// Runs busy streams in round-robin order. They share a budget of their own, so that they
    /// cannot starve deliveries.
    pub(super) fn run_backlogs(&mut self, bus: &mut dyn MessageBus) {
        let visited = self.core.visited.take();
        for _ in 0..self.core.busy.len() {
            if !self.is_serving || self.core.is_budget_spent() {
                break;
            }
            let Some(slot) = self.core.busy.pop_front() else { break };
            self.run_backlog(slot, bus);
        }
        // Orphans block their account, so the tasks of others must not starve them.
        self.core.visited.set(0);
        for _ in 0..self.backlogs.orphans.len() {
            if !self.is_serving || self.core.is_budget_spent() {
                break;
            }
            self.run_orphans(bus);
        }
        self.core.visited.set(visited);
    }

    fn run_backlog(&mut self, slot: u32, bus: &mut dyn MessageBus) {
        let Some(id) = self.streams.get(slot as usize).map(|stream| stream.id) else { return };
        let mut has_run_tasks = false;
        loop {
            let Self { core, streams, backlogs, .. } = self;
            let Some(stream) = streams.get_mut(slot as usize).filter(|it| it.id == id) else {
                return self.orphan_backlog(slot, bus);
            };
            if core.is_budget_spent() || core.is_write_blocked(stream.account) {
                return core.busy.push_back(slot);
            }
            let backlog = backlogs.streams.entry(slot).or_default();
            let is_running = stream.tasks.is_running();
            backlog.waits_for_route = !is_running && bus.is_backlogged(stream.account);
            if backlog.waits_for_route {
                return core.busy.push_back(slot);
            }
            if is_running {
                stream.run_tasks(core);
                has_run_tasks = true;
                self.close_entry(ENTRY_BYTES, bus);
            } else if let Some(request) = backlog.request.take() {
                self.resume_request(&request, bus);
            } else if has_run_tasks && !backlog.queue.is_empty() {
                // Consumers deliver before the next task, or a series of tasks would starve them.
                return core.busy.push_back(slot);
            } else if let Some(deferred) = backlog.queue.pop_front() {
                core.charge(4 * MESSAGE_VISITS);
                match deferred {
                    // A direct get can have moved between a mirror and its origin meanwhile.
                    Deferred::Message { message, .. }
                        if self.stream_for(&message).is_some_and(|it| it != slot) =>
                    {
                        self.handle(message, bus);
                    }
                    Deferred::Message { message, .. } => self.handle_now(message, bus),
                    Deferred::Timer(timer) => self.on_timer(timer, bus),
                }
            } else {
                stream.tasks.is_busy = false;
                backlogs.streams.remove(&slot);
                return;
            }
        }
    }

    /// Detaches the backlog of a deleted stream, before another one can take its slot.
    fn orphan_backlog(&mut self, slot: u32, bus: &mut dyn MessageBus) {
        let Some(backlog) = self.backlogs.streams.remove(&slot) else { return };
        // They precede the account's other orphans, which have not been dispatched yet.
        for deferred in backlog.queue.into_iter().rev() {
            match deferred {
                Deferred::Message { mut message, .. } if message.subscription >= STREAMS => {
                    message.subscription = DISCARDED_ID;
                    self.handle_now(message, bus);
                }
                Deferred::Message { ref message, .. } => {
                    self.backlogs.orphans_of(message.account).queue.push_front(deferred);
                }
                Deferred::Timer(_) => {}
            }
        }
    }

    /// Dispatches the orphans of the next account, with the same back-pressure as its inbox.
    fn run_orphans(&mut self, bus: &mut dyn MessageBus) {
        let Some((account, mut backlog)) = self.backlogs.orphans.pop_front() else { return };
        while !self.core.is_budget_spent() && !self.core.is_write_blocked(account) {
            backlog.waits_for_route = bus.is_backlogged(account);
            if backlog.waits_for_route {
                break;
            }
            let Some(Deferred::Message { message, .. }) = backlog.queue.pop_front() else { break };
            self.core.charge(4 * MESSAGE_VISITS);
            self.handle(message, bus);
        }
        if !backlog.queue.is_empty() {
            self.backlogs.orphans.push_back((account, backlog));
        }
    }
}
