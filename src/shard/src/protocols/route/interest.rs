//! Interest updates sent and received over routes.
//!
//! `RS+` and `RS-` carry the interest of the server's clients, and `LS+` and `LS-` the interest of
//! its leaf nodes. For a queue group the line has a weight. We store a peer's interest in the
//! router, and pass it on to the other shards.

use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Rule;
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::Name;
use ringmesh_conn::peer::InterestTables;
use ringmesh_conn::route::{InterestView, Received, Update};
use ringmesh_conn::{EngineOptions, note_interest};
use ringmesh_proto::encode;
use ringmesh_proto::route::{Interest, encode_interest, interest_len_max};
use ringmesh_routing::outbound::{Link, Pool};
use ringmesh_routing::router::{InterestKey, Router};
use ringmesh_routing::sublist::Owner;

use crate::drivers::{RouteDriver, Subscriptions};
use crate::owners::{Connections, Context};
use crate::telemetry::protocol_trace::{LinkTracer, Tracer};

impl RouteDriver<'_> {
    /// Handles `RS+`, `RS-`, `LS+` or `LS-` from a route.
    pub(super) fn on_interest(&mut self, slot: ConnSlot, interest: &Interest<'_>) {
        self.subscriptions().note_peer(slot);
        let account = account_of(self.cx, self.conns, slot, interest.account);
        let Some(route) = self.conns.sessions.known_route_mut(slot) else { return };
        route.publisher.active_at = self.cx.now;
        match route.interest.on_remote(interest, account, &self.cx.options.routes.export) {
            Received::Ignored => return,
            Received::OutOfBounds(account) => {
                return self.cx.log_withheld(account, interest.subject, Rule::InterestBounds);
            }
            Received::TooWide(account) => {
                return self.cx.log_withheld(account, interest.subject, Rule::WideSubscription);
            }
            Received::Invalid => {
                return self
                    .conns
                    .send(slot, |out| encode::error(out, ErrorText::InvalidSubscription));
            }
            Received::Clients { key, weight } => {
                let before = self.routing.router.set_interest(Owner::Route(slot), key, weight);
                self.count_subscription(slot, before, weight);
                let change = weight.cast_signed().wrapping_sub(before.cast_signed());
                self.subscriptions().propagate_route_interest(key, change);
                self.subscriptions().detect_resolver(slot, key, before, weight);
            }
            Received::Leafs { key, weight } => {
                let before = self.subscriptions().set_routed_leaf_interest(
                    slot,
                    interest.origin,
                    key,
                    weight,
                );
                self.count_subscription(slot, before, weight);
                self.subscriptions().detect_resolver(slot, key, before, weight);
            }
        }
        // Delay our next PONG on this route until the other shards have applied the change. The
        // peer can then take that PONG to mean that its interest is in effect on the whole server.
        self.conns.touch_shards(slot, self.cx.mail.others());
    }

    /// Updates the route's count of subscriptions, after the weight of one subject has changed from
    /// `before` to `weight`. A weight of 0 means no interest.
    pub(super) fn count_subscription(&mut self, slot: ConnSlot, before: u32, weight: u32) {
        if let Some(route) = self.conns.sessions.known_route_mut(slot) {
            note_interest(&mut route.subscriptions, before, weight);
        }
    }
}

/// The account of a protocol line from a route, or `None` if it is unknown. `named` is the account
/// in the line. A route that is dedicated to one account leaves the name out.
pub(super) fn account_of(
    cx: &Context,
    conns: &Connections,
    slot: ConnSlot,
    named: Option<&[u8]>,
) -> Option<AccountId> {
    match named {
        Some(name) => cx.options.accounts.find(name),
        None => conns.sessions.known_route(slot)?.account,
    }
}

/// Sends a change of weight, from `before` to `after`, to the routes that carry the key's account.
/// `leafs` names the leaf node cluster whose interest it is, and is `None` for clients.
pub(crate) fn send_interest(
    subscriptions: &mut Subscriptions<'_>,
    leafs: Option<&Name>,
    key: InterestKey<'_>,
    before: u32,
    after: u32,
) {
    if subscriptions.peers.routes.registered.is_empty() {
        return;
    }
    let import = &subscriptions.cx.options.routes.import;
    let Some(update) = Update::of_change(leafs, key, before, after, import) else { return };
    let routing = &subscriptions.routing;
    let view = interest_view(&routing.interest, &routing.router, &subscriptions.cx.options);
    for slot in &subscriptions.peers.routes.registered {
        if let Some(route) = subscriptions.conns.sessions.route(*slot)
            && let Some(update) = route.interest.adapt(update, &view)
            && let Some((link, pool)) = subscriptions.conns.links.writer(*slot)
        {
            let options = &subscriptions.cx.options;
            let tracer = Tracer::new(&subscriptions.conns.sessions, options).link(*slot);
            write_interest(link, pool, &options.accounts, &tracer, update);
        }
    }
}

/// The interest that this shard advertises over routes.
pub(super) fn interest_view<'a>(
    tables: &'a InterestTables,
    router: &'a Router,
    options: &'a EngineOptions,
) -> InterestView<'a> {
    InterestView {
        clients: &tables.local,
        origins: &router.origins,
        leafs: &tables.leafs,
        import: &options.routes.import,
    }
}

/// Queues an update on a route.
pub(super) fn write_interest(
    link: &mut Link,
    pool: &mut Pool,
    accounts: &Accounts,
    tracer: &LinkTracer,
    update: Update<'_>,
) {
    let Update { leafs, key, weight } = update;
    let account = link.kind.names_accounts().then(|| accounts.wire_name(key.account));
    let capacity = interest_len_max(leafs, account, key.subject, key.queue);
    let encode = |out: &mut Vec<u8>| {
        encode_interest(out, weight > 0, leafs, account, key.subject, key.queue, weight);
    };
    tracer.sent(encode);
    link.control_queue().write(pool, capacity, encode);
}
