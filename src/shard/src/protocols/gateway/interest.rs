//! Interest updates sent and received over gateways.
//!
//! On an outbound gateway we receive the other cluster's interest (`RS+`, `RS-`), and store it in
//! the router. On an inbound gateway we send this cluster's interest. A new inbound gateway first
//! gets a sync, one batch per turn, so that a million subjects do not stall the shard. After that
//! it gets each change.

use std::collections::BTreeSet;

use ringmesh_auth::permissions::Rule;
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::gateway::{Pong, Received, SyncProgress, Update};
use ringmesh_conn::{Disconnect, EngineOptions};
use ringmesh_proto::gateway_handshake::encode_account;
use ringmesh_proto::route::{Interest, encode_interest, interest_len_max};
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::router::{InterestKey, Sharing, Sum};
use ringmesh_routing::sublist::Owner;

use super::{gateway_mut, known_gateway_mut};
use crate::ShardEvent;
use crate::drivers::{GatewayDriver, Subscriptions};
use crate::telemetry::protocol_trace::LinkTracer;

impl GatewayDriver<'_> {
    /// Handles `RS+` or `RS-` from a gateway.
    pub(super) fn on_interest(
        &mut self,
        slot: ConnSlot,
        interest: &Interest<'_>,
    ) -> Result<(), Disconnect> {
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else {
            return Ok(());
        };
        // Only an outbound gateway receives interest. The form for a leaf node's interest (`LS+`,
        // `LS-`) is not valid on any gateway.
        if !gateway.handshake.accepts_interest() || interest.leaf {
            self.conns
                .log(self.cx)
                .error(slot, "Unexpected interest update on this gateway connection");
            return Err(CloseReason::ProtocolViolation.into());
        }
        let account = interest.account.and_then(|name| self.cx.options.accounts.find(name));
        if let Some(event) = gateway.handshake.on_interest(interest, account) {
            self.cx.emit(ShardEvent::Gateway(event));
        }
        match gateway.interest.on_remote(interest, account) {
            Received::Ignored => {}
            Received::OutOfBounds(account) => {
                self.cx.log_withheld(account, interest.subject, Rule::InterestBounds);
            }
            Received::Invalid => self.responder().refuse(slot, ErrorText::InvalidSubscription),
            Received::Set { key, is_subscribed } => self.set_interest(slot, key, is_subscribed),
        }
        Ok(())
    }

    /// Stores an outbound gateway's interest in the router, and tells the other shards.
    fn set_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, is_subscribed: bool) {
        self.subscriptions().note_peer(slot);
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else { return };
        let before =
            self.routing.router.set_interest(Owner::Gateway(slot), key, is_subscribed.into());
        // 1 for a new subscription and -1 for a removed one. A repeated `RS+` or `RS-` gives 0.
        let change = i32::from(is_subscribed) - before.cast_signed();
        if change != 0 {
            gateway.interest.count(&key, change);
            self.subscriptions().propagate_gateway_interest(slot, key, change);
            self.subscriptions().detect_resolver(slot, key, before, is_subscribed.into());
        }
        // The gateway's next PONG waits until the other shards have the change.
        self.conns.touch_shards(slot, self.cx.mail.others());
    }

    /// Lets JetStream's subjects cross to and from the nats-servers of exactly these clusters.
    pub(crate) fn set_open_clusters(&mut self, clusters: BTreeSet<String>) {
        self.peers.gateways.open_clusters = clusters;
        for slot in super::slots(self.cx, self.conns) {
            self.reshare(slot);
        }
    }

    fn reshare(&mut self, slot: ConnSlot) {
        let tracer = self.conns.tracer(self.cx).link(slot);
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else { return };
        let Some(link) = self.conns.links.known_mut(slot) else { return };
        let sharing = self.peers.gateways.sharing_with(&gateway.handshake);
        let Some(sharing) = sharing.filter(|new| *new != link.kind.sharing()) else { return };
        link.kind.set_sharing(sharing);
        if link.kind.is_outbound_gateway() {
            // A publisher may have cached whether the peer's subscription to `>` gets `$KV.b.key`.
            for (account, ..) in gateway.interest.accounts() {
                self.routing.router.invalidate(account);
            }
            for key in gateway.interest.reshare_outbound(sharing) {
                self.set_interest(slot, key.key(), sharing == Sharing::Access);
            }
        } else {
            let total = &self.routing.interest.total;
            gateway.interest.reshare_inbound(
                sharing,
                total,
                &self.peers.gateways.interest,
                |update| {
                    write_interest(&mut self.conns.links, &self.cx.options, slot, &tracer, update);
                },
            );
        }
    }

    /// Starts sending this cluster's interest to an inbound gateway at the end of the turn.
    pub(super) fn start_sync(&mut self, slot: ConnSlot) {
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else { return };
        let token = self.conns.links.token(slot);
        gateway.interest.start_sync(token);
        self.peers.gateways.inbound.push(slot);
        self.peers.gateways.syncing.push_back(token);
    }

    /// Sends the next batch of one pending interest sync.
    pub(crate) fn continue_sync(&mut self) {
        let Some(token) = self.peers.gateways.syncing.pop_front() else { return };
        // The gateway may have closed since its last batch, and its slot may have been reused.
        if !self.conns.links.is_live(token) {
            return;
        }
        let slot = ConnSlot::of(token);
        let tracer = self.conns.tracer(self.cx).link(slot);
        // A gateway that is closing still has its link, but no session.
        let Some(gateway) = gateway_mut(&mut self.conns.sessions, slot) else { return };
        let total = &self.routing.interest.total;
        let progress =
            gateway.interest.continue_sync(total, &self.peers.gateways.interest, |update| {
                self.telemetry.counters.interest_announced += 1;
                write_interest(&mut self.conns.links, &self.cx.options, slot, &tracer, update);
            });
        match progress {
            SyncProgress::Pending => self.peers.gateways.syncing.push_back(token),
            SyncProgress::Complete { pongs } => {
                (0..pongs).for_each(|_| self.responder().pong(slot))
            }
        }
    }

    /// Handles PING. During a sync the PONG is withheld until all interest has been sent.
    pub(super) fn on_ping(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some(gateway) = known_gateway_mut(&mut self.conns.sessions, slot) else {
            return Ok(());
        };
        match gateway.interest.on_ping()? {
            Pong::Now => self.barriers().on_ping(slot),
            Pong::AfterSync => {}
        }
        Ok(())
    }
}

/// Notifies inbound gateways when a subject gains its first subscriber or loses its last.
pub(crate) fn send_interest(
    subscriptions: &mut Subscriptions<'_>,
    key: InterestKey<'_>,
    before: Sum,
    after: Sum,
) {
    if !subscriptions.cx.options.has_gateways() {
        return;
    }
    let Some(is_subscribed) = subscriptions.peers.gateways.interest.on_change(key, before, after)
    else {
        return;
    };
    if is_subscribed {
        // Other clusters may not know this interest yet, and would drop a response to it. So for
        // 2 s, a request whose reply subject matches gets a prefix on that subject. The prefix
        // names this server, so that the response finds its way back.
        subscriptions.routing.router.replies.note_interest(
            key.account,
            key.subject,
            subscriptions.cx.now,
        );
    }
    for slot in &subscriptions.peers.gateways.inbound {
        let tracer = subscriptions.conns.tracer(subscriptions.cx).link(*slot);
        if let Some(gateway) = gateway_mut(&mut subscriptions.conns.sessions, *slot)
            && let Some(update) = gateway.interest.announce(key, is_subscribed)
        {
            write_interest(
                &mut subscriptions.conns.links,
                &subscriptions.cx.options,
                *slot,
                &tracer,
                update,
            );
        }
    }
}

/// Queues `RS+` or `RS-`. The first update of an account is preceded by the switch to interest-only
/// mode.
fn write_interest(
    links: &mut LinkTable,
    options: &EngineOptions,
    slot: ConnSlot,
    tracer: &LinkTracer,
    update: Update<'_>,
) {
    let Update { key, is_subscribed, is_first_of_account } = update;
    let Some(rules) = &options.gateways else { return };
    let Some((link, pool)) = links.known_writer(slot) else { return };
    let mut switch = Vec::new();
    if is_first_of_account {
        encode_account(&mut switch, &rules.info.gateway, options.accounts.name(key.account));
    }
    let account = Some(options.accounts.wire_name(key.account));
    let capacity = switch.len() + interest_len_max(None, account, key.subject, key.queue);
    let encode = |out: &mut Vec<u8>| {
        encode_interest(out, is_subscribed, None, account, key.subject, key.queue, 1);
    };
    tracer.sent(encode);
    link.queue.write(pool, capacity, |out| {
        out.extend_from_slice(&switch);
        encode(out);
    });
}
