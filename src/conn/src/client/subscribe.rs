//! SUB and UNSUB, with their permission and limit checks.

use auth::permissions::namespace::Namespace;
use base::close::ErrorText;
use base::ids::ConnSlot;
use base::subject::{self, Filter, Name};
use proto::encode::Violation;
use routing::router::{InterestKey, fence};

use super::context::ClientContext;

/// Whether only servers may join a queue group.
fn is_reserved_group(name: &[u8]) -> bool {
    [subject::RESERVED_QUEUE, subject::API_QUEUE].iter().any(|it| name == it.as_bytes())
        || fence::is_group(name)
}

pub(super) fn on_subscribe(
    ctx: &mut impl ClientContext,
    slot: ConnSlot,
    subject: &[u8],
    queue: Option<&[u8]>,
    sid: &[u8],
) {
    let now = ctx.now();
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return };
    client.publisher.active_at = now;
    let (account, is_restricted) = (client.account, client.permissions.is_some());
    if queue.is_some_and(is_reserved_group)
        || Namespace::of(account, subject) == Namespace::Replication
        || (is_restricted && !ctx.may_subscribe(slot, subject, queue))
    {
        return ctx.deny(slot, Violation::Subscription { subject, queue }, sid);
    }
    let limits = &ctx.options().limits;
    if limits.max_sub_tokens > 0 && subject::token_count(subject) > limits.max_sub_tokens {
        return ctx.deny(slot, Violation::TooManyTokens(subject), sid);
    }
    if ctx.sessions().get(slot).is_some_and(|client| ctx.is_at_subscription_limit(client)) {
        ctx.log_subscription_limit(slot);
        return ctx.refuse(slot, ErrorText::MaxSubscriptionsExceeded);
    }
    if ctx.find_subscription(slot, sid).is_none() {
        let queue = queue.map(Name::parse).transpose();
        let (Ok(subject), Ok(queue)) = (Filter::parse(subject), queue) else {
            return ctx.refuse(slot, ErrorText::InvalidSubject);
        };
        ctx.subscribe_client(slot, InterestKey { account, subject, queue }, sid);
    }
    ctx.acknowledge(slot);
}

pub(super) fn on_unsubscribe(ctx: &mut impl ClientContext, slot: ConnSlot, sid: &[u8], max: u64) {
    let now = ctx.now();
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return };
    client.publisher.active_at = now;
    let account = client.account;
    if let Some(id) = ctx.find_subscription(slot, sid) {
        let subscription = &mut ctx.router_mut().subscriptions[id.index()];
        if max > subscription.delivered {
            subscription.max = max;
            // The fast path does not count deliveries, so cached recipients are now invalid.
            ctx.router_mut().invalidate(account);
        } else {
            ctx.end_subscription(slot, id);
        }
    }
    ctx.acknowledge(slot);
}
