//! Events for the control plane, batched per turn: messages for internal subscriptions, changed
//! connection counts, and client connects and disconnects.
//!
//! The shard collects the events during a turn, and `emit_events` sends them at its end. An account
//! whose connection count changed 100 times in the turn is reported once.
//!
//! Describing a client is costly, so a connect or disconnect event is generated only if somebody
//! subscribes to its `$SYS` subject. That answer is cached until the system account's subscriptions
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId};
use ringmesh_base::memory::Bound;
use ringmesh_base::report::{ConnectionReport, End};
use ringmesh_base::system::CalloutRefusal;
use ringmesh_base::system::{
    ACCOUNT_AUTH_ERRORS, ClientChange, ClientEvent, leaf_connected_subject,
};
use ringmesh_routing::mailbox::{Inbound, ShardMessage};
use ringmesh_routing::router::Delivered;

use crate::drivers::Notifier;
use crate::owners::Context;
use crate::telemetry::report::Reporter;
use crate::{EventSink, ShardEvent};
use ringmesh_conn::Disconnect;

/// The estimated size of a client event, excluding its strings.
const CLIENT_EVENT_BYTES: usize = 512;
/// The estimated size of a message, excluding its strings.
const DELIVERED_BYTES: usize = 256;
/// The most bytes that a tenant may have waiting for the control plane on each shard, however much
/// memory there is: 25,000 requests, or a fraction of a second's work. Only a flood gets that far
/// ahead of the control plane.
const TENANT_BACKLOG_BYTES_MAX: usize = 8 << 20;

/// The events of the current turn.
#[derive(Default)]
pub(crate) struct PendingEvents {
    deliveries: BTreeMap<AccountId, Inbound<Delivered>>,
    /// Bytes of each tenant's requests and traces that wait for the control plane.
    backlogs: BTreeMap<AccountId, Arc<AtomicUsize>>,
    accounts: BTreeSet<AccountId>,
    clients: Option<Inbound<ClientEvent>>,
    /// Cached interest in client events, by account.
    event_interest: Vec<EventInterest>,
    /// Cached interest in authentication errors. It reuses `EventInterest`: `disconnects` holds the
    /// answer, and `connects` is unused.
    refusals: EventInterest,
    /// Without a sink, events are discarded.
    pub(crate) sink: Option<EventSink>,
}

impl PendingEvents {
    /// Whether no event is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.deliveries.is_empty() && self.accounts.is_empty() && self.clients.is_none()
    }
}

/// Interest in client events, valid until the `generation` of the system account's subscriptions
/// changes.
#[derive(Clone, Copy, Default)]
struct EventInterest {
    generation: Option<u64>,
    connects: bool,
    disconnects: bool,
}

impl Notifier<'_> {
    /// Queues messages for the control plane's subscriptions.
    pub(crate) fn note_deliveries(&mut self, deliveries: Vec<Delivered>) {
        if self.cx.events.sink.is_none() {
            return;
        }
        for delivered in deliveries {
            let account = delivered.account;
            let bytes = delivered_bytes(&delivered);
            let batch = self.cx.events.deliveries.remove(&account);
            let mut batch = batch.unwrap_or_else(|| self.cx.new_batch(account));
            if !batch.push(delivered, bytes, self.cx.backlog_bytes_max(account)) {
                self.telemetry.note_overflow(self.cx, Bound::ControlBacklog, account);
            }
            if !batch.is_empty() {
                self.cx.events.deliveries.insert(account, batch);
            }
        }
    }

    /// Counts a login. Fails if the account is at its connection limit.
    pub(crate) fn note_connected(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some(client) = self.conns.sessions.known_mut(slot) else { return Ok(()) };
        let account = client.account;
        if !self.cx.options.accounts.get(account).connections.take() {
            return Err(CloseReason::MaxAccountConnectionsExceeded.into());
        }
        client.is_counted = true;
        self.telemetry.accounts.of(account).clients += 1;
        self.note_account(account);
        if self.event_interest(account).connects {
            self.push_client_event(slot, ClientChange::Connected, None);
        }
        Ok(())
    }

    /// Queues the connect event of a leaf node connection, unless it was rejected.
    pub(crate) fn note_leaf_connected(&mut self, slot: ConnSlot) {
        let Some(account) = self.conns.sessions.known(slot).map(|leaf| leaf.account) else {
            return;
        };
        self.note_account(account);
        let subject = leaf_connected_subject(self.cx.options.accounts.name(account));
        if self.event_interest(account).connects
            || self.routing.router.has_interest(AccountId::SYSTEM, subject.as_bytes())
        {
            self.push_client_event(slot, ClientChange::Connected, None);
        }
    }

    /// Stops counting a client against its account's connection limit.
    pub(crate) fn leave_account(&mut self, slot: ConnSlot) {
        let Some(client) = self.conns.sessions.known_mut(slot) else { return };
        if std::mem::take(&mut client.is_counted) {
            let account = client.account;
            self.telemetry.accounts.of(account).clients -= 1;
            self.cx.options.accounts.get(account).connections.leave();
            self.note_account(account);
        }
    }

    /// Queues the events of a closing connection.
    pub(crate) fn note_closed(&mut self, slot: ConnSlot, reason: CloseReason) {
        // A route has no client events.
        let Some(client) = self.conns.sessions.get(slot) else { return };
        let is_leaf = client.state.leaf().is_some_and(|leaf| leaf.has_joined);
        let account = client.account;
        // Only a connection that has completed its login has had a connect event. A refused login
        // gets a disconnect event nevertheless.
        let was_announced = client.is_counted || is_leaf;
        let refused = reason.is_authentication_failure() && !client.is_open();
        if refused && self.has_auth_error_interest() {
            self.push_client_event(slot, ClientChange::Refused, Some(reason));
        }
        if (was_announced || refused) && self.event_interest(account).disconnects {
            self.push_client_event(slot, ClientChange::Disconnected, Some(reason));
        }
        if is_leaf {
            self.note_account(account);
        }
        self.leave_account(slot);
    }

    /// Queues the event for a client that an auth callout has rejected.
    pub(crate) fn note_callout_refusal(&mut self, slot: ConnSlot, mut refusal: CalloutRefusal) {
        if self.routing.router.has_interest(refusal.account, ACCOUNT_AUTH_ERRORS.as_bytes()) {
            // The callout service chooses the text. Cut it, so that the event stays near its
            // estimated size.
            refusal.reason = refusal.reason.chars().take(CLIENT_EVENT_BYTES).collect();
            let reason = Some(CloseReason::AuthenticationFailure);
            self.push_client_event(slot, ClientChange::RefusedByCallout(refusal), reason);
        }
    }

    /// Marks an account's connection count as changed. The global account is not reported.
    fn note_account(&mut self, account: AccountId) {
        if account != AccountId::GLOBAL && self.cx.events.sink.is_some() {
            self.cx.events.accounts.insert(account);
        }
    }

    fn push_client_event(
        &mut self,
        slot: ConnSlot,
        change: ClientChange,
        reason: Option<CloseReason>,
    ) {
        let (Some(link), Some(client)) =
            (self.conns.links.known(slot), self.conns.sessions.known(slot))
        else {
            return;
        };
        let account = client.account;
        let end = reason.map(|reason| End { at: self.cx.now, reason: reason.as_str() });
        let client = ConnectionReport {
            end,
            ..Reporter::new(self.cx, self.conns, self.routing).connection(client, link)
        };
        let bytes = event_bytes(&client);
        let bytes_max = self.cx.options.memory.limit(Bound::ClientEvents);
        let backlog = &self.cx.shared.client_event_bytes;
        let batch = self.cx.events.clients.get_or_insert_with(|| Inbound::new(backlog));
        if !batch.push(ClientEvent { change, client }, bytes, bytes_max) {
            self.telemetry.note_overflow(self.cx, Bound::ClientEvents, account);
        }
    }

    fn event_interest(&mut self, account: AccountId) -> EventInterest {
        if self.cx.events.sink.is_none() {
            return EventInterest::default();
        }
        let generation = Some(self.routing.router.generation(AccountId::SYSTEM));
        let index = account.index();
        if self.cx.events.event_interest.len() <= index {
            self.cx.events.event_interest.resize(index + 1, EventInterest::default());
        }
        if self.cx.events.event_interest[index].generation != generation {
            let name = self.cx.options.accounts.name(account).as_bytes();
            let mut wanted = |what: &[u8]| {
                let subject = [b"$SYS.ACCOUNT.", name, what].concat();
                self.routing.router.has_interest(AccountId::SYSTEM, &subject)
            };
            let connects = wanted(b".CONNECT");
            let disconnects = wanted(b".DISCONNECT");
            self.cx.events.event_interest[index] =
                EventInterest { generation, connects, disconnects };
        }
        self.cx.events.event_interest[index]
    }

    fn has_auth_error_interest(&mut self) -> bool {
        if self.cx.events.sink.is_none() {
            return false;
        }
        let generation = Some(self.routing.router.generation(AccountId::SYSTEM));
        if self.cx.events.refusals.generation != generation {
            let id = self.cx.options.server_id.as_bytes();
            let subject = [b"$SYS.SERVER.", id, b".CLIENT.AUTH.ERR"].concat();
            let disconnects = self.routing.router.has_interest(AccountId::SYSTEM, &subject);
            self.cx.events.refusals = EventInterest { generation, connects: false, disconnects };
        }
        self.cx.events.refusals.disconnects
    }

    /// Sends the events of this turn.
    pub(crate) fn emit_events(&mut self) {
        if !self.cx.events.accounts.is_empty() {
            let accounts = std::mem::take(&mut self.cx.events.accounts);
            self.cx.emit(ShardEvent::Accounts(accounts));
        }
        while let Some((_, deliveries)) = self.cx.events.deliveries.pop_first() {
            self.cx.pass_to_server(deliveries);
        }
        if let Some(clients) = self.cx.events.clients.take().filter(|batch| !batch.is_empty()) {
            self.cx.emit(ShardEvent::Clients(clients));
        }
    }

    /// A batch of one item of `bytes` for the control plane; `None` if the account's backlog is
    /// full.
    pub(crate) fn batch_of<T>(
        &mut self,
        account: AccountId,
        item: T,
        bytes: usize,
    ) -> Option<Inbound<T>> {
        let mut batch = self.cx.new_batch(account);
        if !batch.push(item, bytes, self.cx.backlog_bytes_max(account)) {
            self.telemetry.note_overflow(self.cx, Bound::ControlBacklog, account);
            return None;
        }
        Some(batch)
    }
}

fn delivered_bytes(message: &Delivered) -> usize {
    let requester = message.requester.as_ref().map_or(0, |requester| {
        let details = &requester.details;
        requester.user.len()
            + requester.display_name.len()
            + details.name.len()
            + details.lang.len()
            + details.ver.len()
    });
    let reply = message.reply.as_ref().map_or(0, |reply| reply.len());
    DELIVERED_BYTES + message.subject.len() + reply + message.body.len() + requester
}

fn event_bytes(client: &ConnectionReport) -> usize {
    let texts =
        [&client.name, &client.lang, &client.version, &client.authorized_user, &client.mqtt_client];
    CLIENT_EVENT_BYTES
        + texts.iter().map(|text| text.len()).sum::<usize>()
        + client.tags.iter().map(|tag| tag.len()).sum::<usize>()
}

impl Context {
    /// An empty batch for the control plane, which charges the account's backlog.
    fn new_batch<T>(&mut self, account: AccountId) -> Inbound<T> {
        if account == AccountId::SYSTEM {
            Inbound::new(&self.shared.inbound_bytes)
        } else {
            Inbound::new(self.events.backlogs.entry(account).or_default())
        }
    }

    /// The limit of the backlog that `new_batch` charges. A tenant has a backlog on each shard.
    pub(crate) fn backlog_bytes_max(&self, account: AccountId) -> usize {
        let limit = self.options.memory.limit(Bound::ControlBacklog);
        if account == AccountId::SYSTEM {
            limit
        } else {
            (limit / self.mail.shards()).min(TENANT_BACKLOG_BYTES_MAX)
        }
    }

    /// Sends an event to the control plane.
    pub(crate) fn emit(&self, event: ShardEvent) {
        if let Some(sink) = &self.events.sink {
            sink(event);
        }
    }

    /// Passes requests to the control plane by way of the first shard, which will publish the
    /// responses.
    ///
    /// A client subscribes to its inbox and then sends a request. This shard tells the first shard
    /// of the subscription through the same mailbox, so the subscription arrives before the
    /// request. On a direct path, the response could reach the first shard earlier and find no
    /// subscriber.
    fn pass_to_server(&mut self, list: Inbound<Delivered>) {
        if self.mail.shard == ShardId::FIRST {
            self.emit(ShardEvent::Deliveries(list));
        } else {
            self.mail.post(ShardId::FIRST, ShardMessage::ControlDeliveries(list));
        }
    }
}
