//! Connects the fan-out to the [`Balancer`]: which messages are requests, and who may get them.

use ringmesh_base::ids::SubscriptionId;
use ringmesh_base::subject::{self, API_QUEUE, Name, RESERVED_QUEUE};
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::headers;
use slab::Slab;

use super::publish::Publication;
use super::{Message, Origin, Provenance, Router, fence};
use crate::balance::{Balancer, Candidate, Choice, Request, ServiceKey};
use crate::sublist::{Chosen, Eligible, Groups, Matches, Member, Owner, QueueMatch, Subscription};

/// The header with which the NATS service API reports an error.
const ERROR_CODE: &[u8] = b"Nats-Service-Error-Code";

/// A request to a queue group.
#[derive(Clone, Copy)]
pub(super) struct BalancedRequest {
    pub(super) request: Request,
    /// Whether the response of another shard or server will pass through this shard.
    pub(super) sees_remote_response: bool,
}

impl BalancedRequest {
    /// `None` unless the message is a request to a balanced group.
    #[inline]
    pub(super) fn of(
        balancer: &Balancer,
        matches: &Matches,
        message: &Message<'_>,
        now: ringmesh_ring::Time,
    ) -> Option<Self> {
        let reply = message.reply?;
        if !matches.queues.iter().any(|queue| is_balanced(&queue.name)) {
            return None;
        }
        let unprefixed = subject::without_gateway_prefix(reply);
        // A response leaves a cluster through the outbound gateway, which may be on any shard.
        let crossed_gateway =
            unprefixed.is_some() || message.origin.provenance() == Provenance::Gateway;
        let reply = unprefixed.unwrap_or(reply);
        // An acknowledgement is no response: JetStream paces its own deliveries.
        if reply.starts_with(b"$JS.") || message.traced.is_some_and(|traced| traced.is_trace_only) {
            return None;
        }
        let request = balancer.request(message.account, reply, now)?;
        Some(Self { request, sees_remote_response: !crossed_gateway })
    }
}

/// Whether a group is balanced. The groups of the servers themselves have their own rules.
#[inline]
pub(super) fn is_balanced(group: &Name) -> bool {
    !group.starts_with(b"_")
        || !(fence::is_group(group) || *group == *RESERVED_QUEUE || *group == *API_QUEUE)
}

/// The reply subject of a request from another shard or server. Its response can take another way.
pub(super) fn relayed_reply<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    let reply = message.reply?;
    matches!(message.origin, Origin::Shard { .. } | Origin::Route { .. } | Origin::Gateway { .. })
        .then(|| subject::without_gateway_prefix(reply).unwrap_or(reply))
}

/// Whether the subscribers of a reply subject, `inbox`, draw every response through this shard.
pub(super) fn draws_responses(
    inbox: &Matches,
    subscriptions: &Slab<Subscription>,
    origin: &Origin<'_>,
) -> bool {
    let subscribers = inbox.plain.iter().filter_map(|member| subscriptions.get(member.id.index()));
    subscribers.map(|subscription| subscription.owner).any(|owner| match owner {
        Owner::Client(_) | Owner::Import(_) | Owner::Internal(_) | Owner::Leaf(_) => true,
        // Servers and shards respond directly, unless this shard connects them to the requester.
        Owner::Route(_) | Owner::RouteLeafs(..) => matches!(origin, Origin::Route { .. }),
        Owner::Shard(_) | Owner::ShardLeafs(..) => matches!(origin, Origin::Shard { .. }),
        Owner::Gateway(_)
        | Owner::ShardRoutes(_)
        | Owner::ShardRouteLeafs(..)
        | Owner::ShardGateway(..) => false,
    })
}

impl Router {
    /// Completes the requests to which a message responds.
    #[inline]
    pub(super) fn note_response(&mut self, message: &Message<'_>) {
        let subject = subject::without_gateway_prefix(message.subject).unwrap_or(message.subject);
        if self.balancer.may_await(message.account, subject) {
            let is_error = || {
                message.header_len.is_some()
                    && headers::value(message.headers(), ERROR_CODE)
                        .is_some_and(|code| code.starts_with(b"5"))
            };
            let body = &message.body[..message.body.len() - CRLF.len()];
            let payload = headers::strip(body, message.header_len.unwrap_or(0));
            let key = self.balancer.key(subject);
            self.balancer.complete(message.account, key, payload, is_error, self.now);
        }
    }
}

impl Publication<'_> {
    /// Lists the eligible members of a group, or a sample of them, in `candidates`.
    pub(super) fn list_candidates(
        groups: &Groups,
        queue: &QueueMatch,
        eligible: &Eligible<impl Fn(Member) -> bool>,
        random: u64,
        candidates: &mut Vec<Candidate<Chosen>>,
    ) {
        candidates.clear();
        groups.sample(queue, eligible, random, |chosen, share| {
            let Member { id, weight } = chosen.member;
            let is_client = chosen.client.is_some();
            candidates.push(Candidate { id, weight, share, is_client, target: chosen });
        });
    }

    /// Selects one of `candidates` by load; `None` if the caller must draw at random.
    pub(super) fn choose_by_load(
        &mut self,
        request: &Request,
        (groups, queue): (&Groups, &QueueMatch),
        candidates: &mut Vec<Candidate<Chosen>>,
        random: u64,
    ) -> Option<(Chosen, Choice)> {
        // There is nothing to choose, and the member's own shard keeps the statistics.
        if matches!(&candidates[..], [only] if !only.is_client) {
            return None;
        }
        let subscriptions = &self.router.subscriptions;
        let describe = |id: SubscriptionId| {
            let subscription = &subscriptions[id.index()];
            ServiceKey {
                account: subscription.account,
                filter: &subscription.subject,
                queue: &queue.name,
                is_measured: matches!(subscription.owner, Owner::Client(_)),
            }
        };
        let choice = self.router.balancer.choose(request, candidates, describe, random)?;
        let chosen = candidates[choice.index].target;
        if choice.needs_review {
            let all = Eligible { clients: true, except: None, others: |_| true };
            Self::list_candidates(groups, queue, &all, random, candidates);
            self.router.balancer.review(request, choice, candidates);
        }
        Some((chosen, choice))
    }
}
