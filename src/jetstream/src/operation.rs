//! Operations on streams, and the rule that their output waits for the commit.
//!
//! A leader changes its stream before the change has committed. If a handler could publish
//! directly, it could send a PubAck for a message that a crash then loses. This module uses types
//! to make that impossible. An *operation* is one call into a stream's code, for example to handle
//! a publish, a request or a timer.
//!
//! The code of streams and consumers never sees the shard's [`MessageBus`]. It gets a [`GatedBus`],
//! which exists only during [`Streams::apply`] or [`Streams::operate`]. When the operation ends,
//! what it has sent is still only *staged*. That output is queued behind the stream's changes so
//! far, and is sent once
//!
//! - those changes have committed, and
//! - a quorum has confirmed the leader, by that commit or else by a read barrier.
//!
//! A handler therefore need not declare whether it reads or writes, and cannot forget to wait.
//!
//! Some output need not wait. Each such kind has its own method, whose arguments limit what it can
//! reveal:
//!
//! | method | sends |
//! |---|---|
//! | [`send_visible`](GatedBus::send_visible) | data for which the stream issued a [`Visible`] |
//! | [`deliver`](GatedBus::deliver) | a consumer's message, as its [`Tag`] prescribes |
//! | [`Core::send_status`] | a status |
//! | [`refuse`](GatedBus::refuse) | an error |
//! | [`signal`](GatedBus::signal) | an empty message |
//! | [`call_origin`](GatedBus::call_origin) | the API request of a mirror or source |

use std::ops::Deref;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::subject::Name;

use super::bus::{
    Destination, MessageBus, PublishOutcome, Subscription, Waiter, publish, subscribe,
};
use super::consumer::held::Tag;
use super::core::Core;
use super::error::ApiError;
use super::json;
use super::mirror::origin::OriginApi;
use super::outbox::{Gate, Outbox, Outgoing};
use super::stream::Stream;
use super::stream::commit::Visible;
use super::stream::log::MessageLog;
use super::streams::Streams;

/// The output that an operation has produced so far, which has not been sent.
#[derive(Default)]
pub(crate) struct Staged {
    pub(crate) responses: Outbox,
    pub(crate) deliveries: Outbox<Tag>,
}

/// The empty buffers of [`Staged`] between two operations.
#[derive(Default)]
pub(crate) struct Buffers(Staged);

/// The message bus during an operation. It dereferences to the shard's bus for queries, which
/// cannot publish.
pub(crate) struct GatedBus<'a> {
    bus: &'a mut dyn MessageBus,
    staged: Staged,
}

impl Streams {
    /// Runs an operation on the stream in `slot`, if there is one, and holds the output until it is
    /// *safe*: the stream's changes have committed, and a quorum has confirmed the leader.
    pub(crate) fn apply(
        &mut self,
        slot: u32,
        bus: &mut dyn MessageBus,
        act: impl FnOnce(&mut Stream, &mut Core, &mut GatedBus<'_>),
    ) {
        self.operate(Some(slot), bus, |streams, bus| {
            if let Some(stream) = streams.streams.get_mut(slot as usize) {
                act(stream, &mut streams.core, bus);
            }
        });
    }

    /// Like [`apply`](Self::apply), for a handler that also needs the shard's other state. The
    /// output waits only for the stream in `slot`, so it must not reveal changes of any other
    /// stream. If there is no such stream, the output is sent as soon as `act` returns.
    pub(crate) fn operate<T>(
        &mut self,
        slot: Option<u32>,
        bus: &mut dyn MessageBus,
        act: impl FnOnce(&mut Self, &mut GatedBus<'_>) -> T,
    ) -> T {
        let mut gated = GatedBus { bus, staged: std::mem::take(&mut self.buffers.0) };
        let result = act(self, &mut gated);
        let GatedBus { bus, mut staged } = gated;
        match slot.and_then(|slot| self.streams.get_mut(slot as usize)) {
            Some(stream) => {
                stream.log.end_operation(&mut self.core, bus, &mut stream.consumers, &mut staged)
            }
            None => staged.responses.send_all(bus),
        }
        assert!(staged.deliveries.is_empty(), "a consumer has sent outside its stream's operation");
        self.buffers.0 = staged;
        result
    }
}

impl GatedBus<'_> {
    /// Sends a message once it is safe. `body` must end with CR LF.
    pub(crate) fn send(&mut self, to: Destination<'_>, header_len: u32, body: &[u8]) {
        self.staged.responses.push(to, header_len, body);
    }

    /// Like [`send`](Self::send), for a response without headers.
    pub(crate) fn reply(&mut self, account: AccountId, subject: &[u8], body: &[u8]) {
        self.send(Destination::response(account, subject), 0, body);
    }

    /// Like [`send`](Self::send), for a message with a reply subject.
    pub(crate) fn request(&mut self, message: Outgoing<'_>) {
        self.staged.responses.push_tagged(message, ());
    }

    /// Sends committed data at once. No quorum confirms the leader first, so the data may be
    /// outdated. `Visible` is the stream's proof that the data has committed.
    pub(crate) fn send_visible(&mut self, _: Visible, message: Outgoing<'_>) -> PublishOutcome {
        message.publish(self.bus)
    }

    /// Sends a consumer's message, or stages it if `tag` says that it must wait. A staged message
    /// counts as `Queued`, and its consumer learns the real outcome when the message is finally
    /// sent.
    pub(crate) fn deliver(&mut self, message: Outgoing<'_>, tag: Tag) -> PublishOutcome {
        if !tag.is_held() {
            return message.publish(self.bus);
        }
        self.staged.deliveries.push_tagged(message, tag);
        PublishOutcome::Queued
    }

    /// The size of the consumers' messages that this operation has staged.
    pub(crate) fn staged_delivery_bytes(&self) -> usize {
        self.staged.deliveries.memory_size()
    }

    /// Responds at once to an API request that was not handled.
    pub(crate) fn refuse(&mut self, to: Destination<'_>, error: &ApiError) {
        let mut body = b"{\"error\":".to_vec();
        json::write(&mut body, error);
        body.extend_from_slice(b"}\r\n");
        publish(self.bus, to, None, 0, &body);
    }

    /// Sends an empty message at once, for the flow control of a backup or restore.
    pub(crate) fn signal(&mut self, account: AccountId, subject: &[u8]) {
        publish(self.bus, Destination::response(account, subject), None, 0, b"\r\n");
    }

    /// Sends the API request of a mirror or source to its origin at once.
    pub(crate) fn call_origin(
        &mut self,
        api: &OriginApi,
        accounts: &Accounts,
        reply: Option<&[u8]>,
        header_len: u32,
        body: &[u8],
    ) -> PublishOutcome {
        api.request(accounts, self.bus, reply, header_len, body)
    }

    /// Moves the responses so far to an outbox that waits for a commit of the catalog instead of a
    /// commit of the stream.
    ///
    /// The response to a restore needs this: the client must not get it before the catalog has made
    /// the restored stream visible.
    pub(crate) fn await_catalog(&mut self, outbox: &mut Outbox) {
        outbox.append(&mut self.staged.responses, Gate::default());
    }

    /// Sends everything in `outbox`, because a commit of the catalog has ended its wait.
    ///
    /// For example, the catalog has made a restored stream visible. Or it has deleted the stream,
    /// whose own uncommitted changes then no longer matter.
    pub(crate) fn on_catalog_commit(&mut self, outbox: &mut Outbox) {
        outbox.send_all(self.bus);
    }

    /// If the stream's disk has failed, sends the staged responses at once. They are errors in that
    /// case, and the changes that they would wait for will never commit.
    pub(crate) fn flush_if_failed(&mut self, core: &Core, log: &MessageLog) {
        if log.has_failed(core) {
            self.staged.responses.send_all(self.bus);
        }
    }

    /// See [`MessageBus::begin_barrier`].
    pub(crate) fn begin_barrier(&mut self, account: AccountId, reply: &[u8]) {
        self.bus.begin_barrier(account, reply);
    }

    /// Whether another shard or server has forwarded the request, and will publish the response to
    /// `reply`. If so, `waiter` is woken once it has. See [`MessageBus::await_relay`].
    pub(crate) fn await_relay(&mut self, account: AccountId, reply: &[u8], waiter: Waiter) -> bool {
        self.bus.await_relay(account, reply, waiter)
    }

    /// See [`subscribe`].
    pub(crate) fn subscribe(
        &mut self,
        account: AccountId,
        filter: &str,
        queue: Option<&Name>,
        subscription: Subscription,
    ) -> Option<SubscriptionId> {
        subscribe(self.bus, account, filter, queue, subscription)
    }

    pub(crate) fn unsubscribe(&mut self, id: SubscriptionId) {
        self.bus.unsubscribe(id);
    }

    /// Whether a server of this cluster answers direct gets on `subject`, apart from this shard's
    /// subscription `except`. See [`MessageBus::has_get_responder`].
    pub(crate) fn has_get_responder(
        &mut self,
        account: AccountId,
        subject: &[u8],
        except: Subscription,
    ) -> bool {
        self.bus.has_get_responder(account, subject, except.id())
    }

    /// See [`MessageBus::has_other_responder`].
    pub(crate) fn has_other_responder(&mut self, account: AccountId, subject: &[u8]) -> bool {
        self.bus.has_other_responder(account, subject)
    }

    /// See [`MessageBus::has_interest`].
    pub(crate) fn has_interest(
        &mut self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        self.bus.has_interest(account, subject, queue)
    }
}

impl<'a> Deref for GatedBus<'a> {
    type Target = dyn MessageBus + 'a;

    fn deref(&self) -> &Self::Target {
        &*self.bus
    }
}

impl Core {
    /// Sends a status at once, such as a rejection or a heartbeat. It must reveal no change of the
    /// stream. `status` follows `NATS/1.0 `; `headers` holds complete lines.
    pub(crate) fn send_status(
        &mut self,
        bus: &mut GatedBus<'_>,
        to: Destination<'_>,
        status: &str,
        headers: &str,
    ) -> PublishOutcome {
        let header_len = self.encode_status(status, headers);
        publish(bus.bus, to, None, header_len, &self.scratch)
    }

    /// Like [`send_status`](Self::send_status), once it is safe.
    pub(crate) fn send_status_when_committed(
        &mut self,
        bus: &mut GatedBus<'_>,
        to: Destination<'_>,
        status: &str,
        headers: &str,
    ) {
        let header_len = self.encode_status(status, headers);
        bus.send(to, header_len, &self.scratch);
    }
}
