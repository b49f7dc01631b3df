//! Remote calls to the metadata leader, to a stream's leader or to a shard.
//!
//! The caller may not know who leads, and the leader may change at any time. A call therefore
//! consists of *attempts*. An attempt goes to the most likely server. If that server does not lead,
//! it refuses and names the leader if it can, and the next attempt goes there or follows a pause.
//! While an attempt on another server is outstanding, the caller asks every 250 ms whether that
//! server still has it.
//!
//! Only the caller retries. It always may after a refusal, because the refusing server has done
//! nothing. If the outcome of an attempt is unknown, it retries only a call that is idempotent.
//! Every call ends with exactly one [`Finished`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use ringmesh_replication::{Address, GroupId, Node, NodeId};
use ringmesh_ring::Time;

use super::envelope::{Caller, Head, Method, Outcome};
use super::transport::Transport;
use crate::allowance::Pool;
use crate::bus::Waiter;
use crate::quotas::Permit;

/// The longest pause between two attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// How often a call checks that the server it waits for is online, and still has the call.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(250);
/// After every third attempt, a call pauses instead of following a redirection. Two servers with
/// stale information may keep naming each other.
const REDIRECTS_MAX: u32 = 3;
/// How long a call waits for the local catalog to list its stream, before it uses the replica
/// addresses that the metadata leader has supplied.
const CATALOG_LAG_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Metadata,
    Leader(GroupId),
    Shard(Address),
}

/// Who gets the outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Nobody,
    /// A client's request.
    Frontend(u64),
    /// A direct get that is forwarded to its stream's leader.
    Get(usize),
    /// A push consumer that waits until the response to its creation has been published.
    Relay(Waiter),
    /// One of the parallel calls with which the metadata leader collects data for a response: the
    /// id of that gather, and the call's index in it.
    Gather(u64, usize),
    /// A request for a survey, which adds up what an account stores on all shards. The result
    /// renews this shard's allowance: the bytes that it may store without asking again.
    Allowance(Pool),
    /// One shard's part of a survey. `is_caller` is set for the shard that asked for the survey.
    Survey {
        id: u64,
        is_caller: bool,
    },
}

pub(super) struct Call {
    pub(super) target: Target,
    pub(super) method: Method,
    pub(super) payload: Bytes,
    pub(super) owner: Owner,
    /// It may be repeated when its outcome is unknown.
    pub(super) is_idempotent: bool,
    /// Until when the call keeps retrying while it finds no leader.
    pub(super) hold_until: Time,
    /// How long it waits for the reply to one attempt. For a `Describe`, see [`Calls::deadline`].
    pub(super) timeout: Duration,
    /// Charges the call's memory to its account, unless its owner does that.
    pub(super) _permit: Option<Permit>,
}

impl Call {
    /// An idempotent call that waits for a leader, and for each reply, for up to `timeout`.
    pub(super) fn query(
        target: Target,
        method: Method,
        payload: Bytes,
        owner: Owner,
        timeout: Duration,
        now: Time,
    ) -> Self {
        // A call to a leader is retried until `hold_until` while there is no leader. A call to a
        // particular shard has no election to wait for.
        let hold_until = if matches!(target, Target::Shard(_)) { now } else { now + timeout };
        Self {
            target,
            method,
            payload,
            owner,
            is_idempotent: true,
            hold_until,
            timeout,
            _permit: None,
        }
    }
}

/// The result of a call. The outcome is `Retry` only if the call's stream has been deleted.
pub(super) struct Finished {
    pub(super) owner: Owner,
    pub(super) outcome: Outcome,
    pub(super) payload: Bytes,
    /// An attempt has ended with an unknown outcome, so the call may take effect even if it fails.
    pub(super) is_in_doubt: bool,
}

struct Active {
    call: Call,
    /// The name of the account that the call works for. Accounts take turns at sending to a server.
    account: Box<str>,
    attempts: u32,
    /// See [`Finished::is_in_doubt`].
    is_in_doubt: bool,
    /// The local catalog listed the stream at the last attempt. If the stream is missing now, it
    /// has been deleted, as opposed to being too new.
    was_listed: bool,
    /// Where the replicas of its stream are, according to the metadata leader. May be empty.
    replicas: Vec<Address>,
    started_at: Time,
    /// Where and when the attempt in progress was sent.
    sent: Option<(Address, Time)>,
    /// When the call's timer fires: for the next attempt, or to check on the attempt in progress.
    due: Time,
}

/// The calls that one shard has in progress.
pub(super) struct Calls {
    active: BTreeMap<u64, Active>,
    timers: BTreeSet<(Time, u64)>,
    /// For each stream, the leader that last served a call to it.
    leaders: BTreeMap<GroupId, Address>,
    /// When each server last replied to a `Describe`.
    described_at: BTreeMap<NodeId, Time>,
    pub(super) finished: VecDeque<Finished>,
    last_id: u64,
}

/// What routing a call needs.
pub(super) struct Network<'a> {
    pub(super) now: Time,
    pub(super) node: &'a Node,
    pub(super) transport: &'a mut Transport,
}

impl Calls {
    /// Ids start at a random number, so that a reply to an earlier process matches no call.
    pub(super) fn new(seed: u64) -> Self {
        let (active, timers, leaders, described_at) = Default::default();
        Self {
            active,
            timers,
            leaders,
            described_at,
            finished: VecDeque::new(),
            last_id: seed >> 16,
        }
    }

    pub(super) fn start(&mut self, call: Call, network: &mut Network<'_>) {
        self.start_with_replicas(call, Vec::new(), network);
    }

    /// Starts a call to the leader of a stream whose `replicas` the metadata leader has named.
    ///
    /// A server whose disk is stalled or full cannot update its catalog, so it does not learn of
    /// new streams. Without these addresses its clients could neither create nor manage one.
    pub(super) fn start_with_replicas(
        &mut self,
        call: Call,
        replicas: Vec<Address>,
        network: &mut Network<'_>,
    ) {
        self.last_id += 1;
        let active = Active {
            account: call.method.account(network.node).into(),
            call,
            attempts: 0,
            is_in_doubt: false,
            was_listed: false,
            replicas,
            started_at: network.now,
            sent: None,
            due: network.now,
        };
        self.attempt(self.last_id, active, None, network);
    }

    /// Whether a call to a stream will most likely reach its leader at the first attempt.
    pub(super) fn knows_leader(&self, group: GroupId, network: &Network<'_>) -> bool {
        self.leaders.get(&group).is_some_and(|leader| network.is_responsive(leader.node))
    }

    /// The server that last served a call to a stream.
    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.get(&group).map(|leader| leader.node)
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.leaders.remove(&group);
    }

    /// Sends the next attempt, or pauses if there is nowhere to send it. `hint` is the leader that
    /// the last refusal has named.
    fn attempt(
        &mut self,
        id: u64,
        mut active: Active,
        hint: Option<NodeId>,
        network: &mut Network<'_>,
    ) {
        active.attempts += 1;
        if let Target::Leader(group) = active.call.target {
            let is_listed = network.node.catalog().get(group).is_some();
            // The stream has been deleted since the last attempt. `Retry` tells the owner so.
            if std::mem::replace(&mut active.was_listed, is_listed) && !is_listed {
                return self.finish(&active, Outcome::Retry(None), Bytes::new());
            }
        }
        let Some(to) = self.route(&active, hint, network) else {
            return self.back_off(id, active, network.now);
        };
        let head = Head::Call(
            Caller { address: network.transport.address, id },
            active.call.method.clone(),
        );
        network.transport.send_for(&active.account, to, head, active.call.payload.clone());
        active.sent = Some((to, network.now));
        let due = network.now + LIVENESS_INTERVAL.min(active.call.timeout);
        self.schedule(id, active, due);
    }

    /// Chooses the shard for the next attempt; `None` if no candidate is responsive.
    ///
    /// For a stream, it prefers `hint`, then the leader that served the last call, and otherwise
    /// tries the replicas in rotation.
    fn route(
        &self,
        active: &Active,
        hint: Option<NodeId>,
        network: &Network<'_>,
    ) -> Option<Address> {
        let (node, own) = (network.node, network.transport.address);
        let group = match active.call.target {
            Target::Shard(address) => return Some(address),
            // Only the first shard knows the leader, and redirects the others.
            Target::Metadata if own.shard != 0 || hint.is_some() => {
                return Some(Address { node: hint.unwrap_or(own.node), shard: 0 });
            }
            Target::Metadata => {
                let leader =
                    node.metadata_leader().filter(|leader| network.is_responsive(*leader))?;
                return Some(Address { node: leader, shard: 0 });
            }
            Target::Leader(group) => group,
        };
        // The local catalog has not learned of the stream in time, so use the addresses from the
        // metadata leader. Until `CATALOG_LAG_MAX`, a call to such a stream pauses and retries.
        if node.catalog().get(group).is_none() && network.now >= active.started_at + CATALOG_LAG_MAX
        {
            let mut online = active.replicas.clone();
            online.retain(|replica| network.is_responsive(replica.node));
            let hinted = online.iter().position(|replica| Some(replica.node) == hint);
            let next = (active.attempts as usize).checked_rem(online.len())?;
            return Some(online[hinted.unwrap_or(next)]);
        }
        if let Some(shard) = hint.and_then(|server| node.shard_of(group, server)) {
            return hint.map(|node| Address { node, shard });
        }
        if let Some(leader) =
            self.leaders.get(&group).filter(|leader| network.is_responsive(leader.node))
        {
            return Some(*leader);
        }
        // A replica with a `loss` will never run again, so it cannot be the leader.
        let replicas =
            node.catalog().get(group)?.replicas.iter().filter(|replica| replica.loss.is_none());
        let online: Vec<_> = replicas
            .map(|replica| replica.member.node)
            .filter(|node| network.is_responsive(*node))
            .collect();
        let server = *online.get((active.attempts as usize - 1).checked_rem(online.len())?)?;
        Some(Address { node: server, shard: node.shard_of(group, server)? })
    }

    fn schedule(&mut self, id: u64, mut active: Active, due: Time) {
        active.due = due;
        self.timers.insert((due, id));
        self.active.insert(id, active);
    }

    fn take(&mut self, id: u64) -> Option<Active> {
        let active = self.active.remove(&id)?;
        self.timers.remove(&(active.due, id));
        Some(active)
    }

    /// Schedules the next attempt after a pause that doubles with each attempt. Once `hold_until`
    /// has passed, it ends the call as `Unavailable` instead.
    fn back_off(&mut self, id: u64, mut active: Active, now: Time) {
        if active.call.hold_until <= now {
            return self.finish(&active, Outcome::Unavailable, Bytes::new());
        }
        active.sent = None;
        let pause = Duration::from_micros(250 << active.attempts.min(10)).min(BACKOFF_MAX);
        self.schedule(id, active, now + pause);
    }

    fn finish(&mut self, active: &Active, outcome: Outcome, payload: Bytes) {
        let (owner, is_in_doubt) = (active.call.owner, active.is_in_doubt);
        self.finished.push_back(Finished { owner, outcome, payload, is_in_doubt });
    }

    pub(super) fn on_reply(
        &mut self,
        id: u64,
        outcome: Outcome,
        payload: Bytes,
        network: &mut Network<'_>,
    ) {
        let Some(mut active) = self.take(id) else { return };
        active.is_in_doubt |= outcome == Outcome::Unavailable;
        // The leader answers `Done` or `Proceed`, or else a stranded replica in its place. Remember
        // it for the next call. Any other outcome casts doubt on the leader that we remember.
        let is_served = matches!(outcome, Outcome::Done(_) | Outcome::Proceed(..));
        if is_served
            && let (Method::Describe(_), Some((shard, _))) = (&active.call.method, active.sent)
        {
            self.described_at.insert(shard.node, network.now);
        }
        if let Target::Leader(group) = active.call.target {
            match active.sent {
                Some((leader, _)) if is_served && network.node.catalog().get(group).is_some() => {
                    self.leaders.insert(group, leader)
                }
                _ => self.leaders.remove(&group),
            };
        }
        match outcome {
            Outcome::Retry(Some(leader))
                if network.is_responsive(leader)
                    && !active.attempts.is_multiple_of(REDIRECTS_MAX) =>
            {
                self.attempt(id, active, Some(leader), network);
            }
            Outcome::Retry(_) => self.back_off(id, active, network.now),
            Outcome::Unavailable if active.call.is_idempotent => {
                self.back_off(id, active, network.now)
            }
            Outcome::Done(_) | Outcome::Proceed(..) | Outcome::Unavailable => {
                self.finish(&active, outcome, payload);
            }
        }
    }

    /// The owner of a call that is in progress.
    pub(super) fn owner_of(&self, id: u64) -> Option<Owner> {
        Some(self.active.get(&id)?.call.owner)
    }

    /// Handles the news that an attempt or its reply was lost, for example because a route
    /// reconnected or did not have the interest yet.
    pub(super) fn on_lost(&mut self, id: u64, attempt: u32, network: &mut Network<'_>) {
        if self.active.get(&id).is_some_and(|call| call.sent.is_some() && call.attempts == attempt)
        {
            self.on_reply(id, Outcome::Unavailable, Bytes::new(), network);
        }
    }

    /// Retries and times out the calls that are due.
    pub(super) fn expire(&mut self, network: &mut Network<'_>) {
        let now = network.now;
        while let Some(&(due, id)) = self.timers.first()
            && due <= now
            && let Some(active) = self.take(id)
        {
            match active.sent {
                None => self.attempt(id, active, None, network),
                Some((to, at))
                    if network.may_answer(to) && now < self.deadline(&active.call, to, at) =>
                {
                    let caller = Caller { address: network.transport.address, id };
                    if to.node != caller.address.node {
                        let inquiry = Head::Inquiry(caller, active.attempts);
                        network.transport.send_for(&active.account, to, inquiry, Bytes::new());
                    }
                    let due = (now + LIVENESS_INTERVAL).min(self.deadline(&active.call, to, at));
                    self.schedule(id, active, due);
                }
                // The attempt has timed out or its shard is gone, so its outcome is unknown. Put
                // the call back, because `on_reply` looks it up.
                Some(_) => {
                    self.active.insert(id, active);
                    self.on_reply(id, Outcome::Unavailable, Bytes::new(), network);
                }
            }
        }
    }

    /// When an attempt times out that was sent to a shard at `sent_at`.
    ///
    /// `STREAM.LIST` sends up to 256 `Describe` calls at once. On a slow link their replies queue
    /// behind each other, and the last reply may take longer than the timeout although its stream
    /// is healthy. So the timeout of a `Describe` starts again with each info from its server,
    /// whose shards share that link.
    fn deadline(&self, call: &Call, to: Address, sent_at: Time) -> Time {
        let is_describe = matches!(call.method, Method::Describe(_));
        let described_at = self.described_at.get(&to.node).filter(|_| is_describe);
        described_at.map_or(sent_at, |at| sent_at.max(*at)) + call.timeout
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(due, _)| *due)
    }
}

impl Network<'_> {
    /// Whether a server is online. Only the first shard knows, so the other shards assume that it
    /// is.
    fn is_online(&self, server: NodeId) -> bool {
        let own = self.transport.address;
        server == own.node || own.shard != 0 || self.node.is_online(server)
    }

    /// Whether a new attempt may go to a server that was or may be a leader.
    ///
    /// An attempt on a frozen server has an unknown outcome, so the creation of a consumer would
    /// fail although the stream already has a new leader. A call that pauses instead reaches that
    /// leader, or the old leader if it was only late.
    fn is_responsive(&self, server: NodeId) -> bool {
        let own = self.transport.address;
        server == own.node || own.shard != 0 || self.node.is_responsive(server, self.now)
    }

    /// Whether a shard's server is online and still has that shard. If the server has restarted
    /// with fewer shards, nothing there would report that a call to a former shard is lost.
    fn may_answer(&self, to: Address) -> bool {
        let is_gone = to.node != self.transport.address.node
            && self.node.catalog().server(to.node).is_some_and(|server| to.shard >= server.shards);
        self.is_online(to.node) && !is_gone
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_replication::{Limits, Options, Profile};
    use ringmesh_storage::Store;

    use super::*;

    fn node() -> Node {
        let (profile, limits) = (Profile::default(), Limits::default());
        let options = Options {
            shard: 1,
            shards: 2,
            boot_id: 1,
            seed: 1,
            secret: 0,
            clustered: true,
            may_observe: false,
            profile,
            limits,
        };
        Node::open(options, Store::without_disk(), Time::ZERO).unwrap()
    }

    fn describe(shard: Address, timeout: Duration) -> Call {
        Call {
            target: Target::Shard(shard),
            method: Method::Describe(GroupId(1)),
            payload: Bytes::new(),
            owner: Owner::Nobody,
            is_idempotent: true,
            hold_until: Time::ZERO + timeout,
            timeout,
            _permit: None,
        }
    }

    #[test]
    fn a_describe_times_out_only_when_its_server_has_stopped_replying() {
        let (node, mut transport) = (node(), Transport::new(1, "", 1));
        let network = &mut Network { now: Time::ZERO, node: &node, transport: &mut transport };
        let [first, second] = [0, 1].map(|shard| Address { node: NodeId(2), shard });
        let silent = Address { node: NodeId(3), shard: 0 };
        let mut calls = Calls::new(0);
        for shard in [first, first, first, second, second, silent] {
            calls.start(describe(shard, Duration::from_secs(2)), network);
        }
        // Two shards of a slow server send one info each second, but never the fifth.
        let mut timeouts = Vec::new();
        for second in 1..=7 {
            network.now = Time::ZERO + Duration::from_secs(second);
            if second < 5 {
                calls.on_reply(second, Outcome::Done(0), Bytes::new(), network);
            }
            calls.expire(network);
            let failed =
                calls.finished.drain(..).filter(|call| call.outcome == Outcome::Unavailable);
            timeouts.extend(failed.map(|_| second));
        }
        assert_eq!(timeouts, [2, 6]);
    }

    #[test]
    fn a_lost_call_is_repeated_long_before_its_timeout_and_a_slow_one_is_not() {
        let node = node();
        let (mut transport, mut callee) = (Transport::new(1, "", 1), Transport::new(0, "", 2));
        callee.address.node = NodeId(2);
        let network = &mut Network { now: Time::ZERO, node: &node, transport: &mut transport };
        let call = describe(callee.address, Duration::from_secs(15));
        let (mut calls, mut received) = (Calls::new(0), 0);
        calls.start(call, network);
        assert_eq!(network.transport.take_remote().len(), 1);
        for _ in 0..8 {
            network.now = network.now + LIVENESS_INTERVAL;
            calls.expire(network);
            for head in network.transport.take_remote() {
                match head {
                    Head::Call(caller, _) => {
                        callee.on_call(caller, "");
                        received += 1;
                    }
                    Head::Inquiry(caller, attempt) => callee.on_inquiry(caller, attempt),
                    other => panic!("{other:?}"),
                }
            }
            for head in callee.take_remote() {
                let Head::Lost(id, attempt) = head else { panic!("{head:?}") };
                calls.on_lost(id, attempt, network);
            }
        }
        assert_eq!(received, 1);
    }
}
