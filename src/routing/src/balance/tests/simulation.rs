//! A discrete-event model of a queue group: members behind a tree of hops, each with a balancer.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::Range;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_ring::Time;

use super::key;
use crate::balance::{Balancer, Candidate};

/// A requester gives up after this many milliseconds.
const TIMEOUT: f64 = 2000.0;

/// How a member treats requests. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) enum Behaviour {
    /// Works on one request at a time, for this long per unit of cost.
    Serial(f64),
    /// Works on all requests at once.
    Concurrent(f64),
    /// Fails after this long, without the error header.
    FailsQuietly(f64),
    /// Fails at once, with the error header.
    FailsOpenly,
    Hung,
    /// Is not subscribed.
    Absent,
}

/// A candidate of a hop.
#[derive(Clone, Debug)]
pub(super) enum Node {
    Member(usize),
    /// A shard or Ringmesh server.
    Hop(Vec<Self>),
    /// A nats-server, which draws at random.
    Foreign(Vec<Self>),
}

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) members: Vec<Behaviour>,
    /// The candidates of the requester's shard.
    pub(super) layout: Vec<Node>,
    /// When, in seconds, which member changes its behaviour; in order.
    pub(super) changes: Vec<(f64, usize, Behaviour)>,
    /// Requests per second, as a Poisson process.
    pub(super) rate: f64,
    pub(super) seconds: f64,
    /// The results cover the requests from this second on.
    pub(super) measured_from: f64,
    /// The fraction of requests that are expensive, and their cost.
    pub(super) expensive: (f64, f64),
    /// The fraction of requests to which no member responds, by design.
    pub(super) one_way: f64,
    /// The fraction of requests to which every member responds with the error header.
    pub(super) invalid: f64,
    /// The payload of a response. By default, a quiet failure looks like any other.
    pub(super) payload: fn(Reply) -> String,
    /// The members that respond through another connection, directly to the requester's shard.
    pub(super) bypassing: Vec<usize>,
}

/// A response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reply {
    pub(super) request: u64,
    pub(super) member: usize,
    pub(super) is_failure: bool,
    has_error_header: bool,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Each member's percentage of the requests.
    pub(super) shares: Vec<f64>,
    /// The percentage of requests that failed or timed out.
    pub(super) failed: f64,
    /// The mean and 99th percentile of the successful requests, in milliseconds.
    pub(super) mean: f64,
    pub(super) p99: f64,
}

/// A response, and when it arrives.
type Response = Reverse<(Time, Reply)>;

struct Hop {
    balancer: Balancer,
    /// Each candidate's members, and its hop unless it is a member itself.
    candidates: Vec<(Vec<usize>, Option<usize>)>,
    /// The requests whose reply subjects the hop has subscribed to in time.
    watched: BTreeSet<u64>,
}

impl Scenario {
    /// A group on one shard, with 500 requests/s.
    pub(super) fn new(members: &[Behaviour]) -> Self {
        Self {
            members: members.to_vec(),
            layout: local(0..members.len()),
            changes: Vec::new(),
            rate: 500.0,
            seconds: 20.0,
            measured_from: 0.0,
            expensive: (0.0, 1.0),
            one_way: 0.0,
            invalid: 0.0,
            payload: |_| String::new(),
            bypassing: Vec::new(),
        }
    }

    /// Runs the scenario. The requests depend only on `seed`.
    pub(super) fn run(&self, is_balanced: bool, seed: u64) -> Outcome {
        let mut hops = Vec::new();
        let root = build(&mut hops, &self.layout, is_balanced, is_balanced);
        let mut traffic = fastrand::Rng::with_seed(seed);
        let mut draws = traffic.fork();
        let mut members = self.members.clone();
        let mut changes = self.changes.iter().peekable();
        let mut busy_until = vec![0.0_f64; members.len()];
        let mut responses = BinaryHeap::<Response>::new();
        let mut counts = vec![0.0; members.len()];
        let mut latencies = Vec::new();
        let mut failed = 0.0;
        let mut now = 0.0;
        for request in 0_u64.. {
            now += -(1.0 - traffic.f64()).ln() * 1000.0 / self.rate;
            if now > self.seconds * 1000.0 {
                break;
            }
            self.deliver(&mut hops, &mut responses, time(now));
            while let Some((_, member, behaviour)) = changes.next_if(|(at, ..)| at * 1000.0 <= now)
            {
                members[*member] = *behaviour;
                if matches!(behaviour, Behaviour::Absent) {
                    unsubscribe(&mut hops, *member);
                }
            }
            let member = route(&mut hops, root, &members, (request, time(now)), &mut draws);
            let size = if traffic.f64() < self.expensive.0 { self.expensive.1 } else { 1.0 };
            let cost = size * (0.9 + 0.2 * traffic.f64());
            let is_one_way = traffic.f64() < self.one_way;
            let is_invalid = traffic.f64() < self.invalid;
            let behaviour = members[member];
            let latency = match behaviour {
                Behaviour::Serial(millis) => {
                    busy_until[member] = busy_until[member].max(now) + millis * cost;
                    Some(busy_until[member] - now)
                }
                Behaviour::Concurrent(millis) => Some(millis * cost),
                Behaviour::FailsQuietly(millis) => Some(millis),
                Behaviour::FailsOpenly => Some(0.1),
                Behaviour::Hung | Behaviour::Absent => None,
            };
            if !is_one_way && let Some(latency) = latency {
                let has_error_header = is_invalid || matches!(behaviour, Behaviour::FailsOpenly);
                let is_failure = matches!(behaviour, Behaviour::FailsQuietly(_));
                let reply = Reply { request, member, is_failure, has_error_header };
                responses.push(Reverse((time(now + latency), reply)));
            }
            if now >= self.measured_from * 1000.0 {
                counts[member] += 1.0;
                let works = matches!(behaviour, Behaviour::Serial(_) | Behaviour::Concurrent(_));
                match latency.filter(|latency| works && *latency < TIMEOUT) {
                    Some(latency) => latencies.push(latency),
                    None => failed += 1.0,
                }
            }
        }
        let total: f64 = counts.iter().sum();
        latencies.sort_by(f64::total_cmp);
        Outcome {
            shares: counts.iter().map(|count| 100.0 * count / total).collect(),
            failed: 100.0 * failed / total,
            mean: latencies.iter().sum::<f64>() / latencies.len().max(1) as f64,
            p99: latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(0.0),
        }
    }

    /// Shows the hops the responses that have arrived by `now`. The last hop is the requester's.
    fn deliver(&self, hops: &mut [Hop], responses: &mut BinaryHeap<Response>, now: Time) {
        while let Some(Reverse((at, reply))) = responses.peek().copied()
            && at <= now
        {
            responses.pop();
            let payload = (self.payload)(reply);
            let is_bypassing = self.bypassing.contains(&reply.member);
            for (depth, Hop { balancer, watched, .. }) in hops.iter_mut().rev().enumerate() {
                if depth == 0 || !is_bypassing || watched.contains(&reply.request) {
                    let subject = balancer.key(&reply.request.to_le_bytes());
                    let is_error = || reply.has_error_header;
                    balancer.complete(AccountId::GLOBAL, subject, payload.as_bytes(), is_error, at);
                }
            }
        }
        hops.iter_mut().for_each(|hop| hop.balancer.sweep(now));
    }
}

/// Members that are clients of one hop.
pub(super) fn local(members: Range<usize>) -> Vec<Node> {
    members.map(Node::Member).collect()
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "runs take minutes")]
fn time(millis: f64) -> Time {
    Time::from_nanos((millis * 1e6) as u64)
}

/// Adds a hop and those behind it. Returns its index.
fn build(hops: &mut Vec<Hop>, nodes: &[Node], is_enabled: bool, is_balanced: bool) -> usize {
    let mut candidates = Vec::new();
    for node in nodes {
        let hop = match node {
            Node::Member(member) => {
                candidates.push((vec![*member], None));
                continue;
            }
            Node::Hop(nodes) => build(hops, nodes, is_balanced, is_balanced),
            Node::Foreign(nodes) => build(hops, nodes, false, is_balanced),
        };
        let members = hops[hop].candidates.iter().flat_map(|(members, _)| members.clone());
        candidates.push((members.collect(), Some(hop)));
    }
    let mut balancer = Balancer::new(7);
    balancer.set_enabled(is_enabled);
    hops.push(Hop { balancer, candidates, watched: BTreeSet::new() });
    hops.len() - 1
}

fn unsubscribe(hops: &mut [Hop], member: usize) {
    for hop in hops {
        if let Some(index) = hop.candidates.iter().position(|(members, _)| *members == [member]) {
            hop.balancer.remove(SubscriptionId::at(index));
        }
    }
}

/// Passes a request from hop to hop, and returns the member that gets it.
fn route(
    hops: &mut [Hop],
    from: usize,
    members: &[Behaviour],
    (number, now): (u64, Time),
    draws: &mut fastrand::Rng,
) -> usize {
    let is_relayed = from + 1 < hops.len();
    let Hop { balancer, candidates: all, watched } = &mut hops[from];
    let mut candidates = Vec::new();
    for (index, (behind, hop)) in all.iter().enumerate() {
        let present =
            behind.iter().filter(|member| !matches!(members[**member], Behaviour::Absent));
        let weight = u32::try_from(present.count()).unwrap();
        let id = SubscriptionId::at(index);
        let is_client = hop.is_none();
        if weight > 0 {
            candidates.push(Candidate { id, weight, share: weight, is_client, target: index });
        }
    }
    let random = draws.u64(..);
    let request = balancer.request(AccountId::GLOBAL, &number.to_le_bytes(), now);
    let balanced = request.and_then(|request| {
        let choice = balancer.choose(&request, &candidates, |_| key(b"service"), random)?;
        if choice.needs_review {
            balancer.review(&request, choice, &candidates);
        }
        balancer.record(&request, choice, || is_relayed.then_some(b"inbox"));
        // Every third response overtakes the interest in it.
        if balancer.take_watch().is_some() && !number.is_multiple_of(3) {
            watched.insert(number);
        }
        Some(candidates[choice.index].target)
    });
    let winner = balanced.unwrap_or_else(|| {
        let tickets = candidates.iter().flat_map(|one| (0..one.weight).map(|_| one.target));
        draws.choice(tickets.collect::<Vec<_>>()).unwrap()
    });
    match &all[winner] {
        (_, Some(next)) => {
            let next = *next;
            route(hops, next, members, (number, now), draws)
        }
        (behind, None) => behind[0],
    }
}
