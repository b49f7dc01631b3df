//! Operations of clients that need an answer, and the answers.

use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{AccountId, ConnSlot, ShardSet};
use crate::base::subject::Subject;
use crate::base::{limits, work};
use crate::conn::{Client, Disconnect, EngineOptions, Introduction, PauseReason, round_trip};
use crate::proto::client::ClientOp;
use crate::proto::encode::{self, Violation};
use crate::proto::info::{ConnectInfo, InfoExtra};
use crate::proto::quote::Plain;
use crate::routing::mailbox::ShardMessage;

use super::Engine;
use super::barrier::BarrierWaiter;

/// Answers quote at most a control line; a longer one grows its block.
const ANSWER_LEN: usize = 512;

impl Engine {
    /// Carries out any operation of a client but a publish.
    pub(super) fn on_client_op(
        &mut self,
        slot: ConnSlot,
        op: &ClientOp<'_>,
    ) -> Result<(), Disconnect> {
        self.budget.spend(work::OPERATION);
        match *op {
            ClientOp::Connect(json) => self.on_connect(slot, json)?,
            ClientOp::Subscribe { subject, queue, sid } => {
                self.on_subscribe(slot, subject, queue, sid);
                self.budget.spend_change();
            }
            ClientOp::Unsubscribe { sid, max } => {
                self.on_unsubscribe(slot, sid, max);
                self.budget.spend_change();
            }
            ClientOp::Ping => self.on_ping(slot),
            ClientOp::Pong => self.on_pong(slot),
            ClientOp::Err(text) => {
                self.log_error(slot, format_args!("Client Error {}", Plain(text)));
                return Err(Disconnect { reason: CloseReason::ParseError, error: None });
            }
            ClientOp::Publish(_) | ClientOp::Info | ClientOp::Ok => {}
        }
        Ok(())
    }

    /// A client asks for a PONG: what it said before must be known to all shards that it concerns, and to all
    /// servers where that is configured.
    pub(super) fn on_ping(&mut self, slot: ConnSlot) {
        let token = self.links.token(slot);
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let mut concerned = std::mem::take(&mut client.publisher.touched_shards);
        if std::mem::take(&mut client.touched_cluster) {
            // Its own routes are one more shard to wait for.
            concerned = self.mail.others() | ShardSet::of(self.mail.shard);
            client.publisher.pause(PauseReason::Barrier(concerned));
            self.mail.post_all(self.mail.others(), || ShardMessage::RoutesBarrier(token));
            self.ask_routes(BarrierWaiter { shard: self.mail.shard, token });
        } else if concerned.is_empty() {
            self.pong(slot);
        } else {
            client.publisher.pause(PauseReason::Barrier(concerned));
            self.mail.post_all(concerned, || ShardMessage::Barrier { token, hops: 0 });
        }
    }

    /// Answers a PING, before which everything has been done.
    pub(super) fn pong(&mut self, slot: ConnSlot) {
        self.trace_answer(slot, "PONG");
        self.reply(slot, encode::PONG);
        let Some(client) = self.sessions.client_mut(slot) else { return };
        if client.introduction == Introduction::Connected {
            client.introduction = Introduction::Answered;
            if client.options.later_info {
                self.send_info_of_account(slot);
            }
        }
    }

    pub(super) fn on_pong(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        client.pings.outstanding = 0;
        if client.pings.sent_at > ring::Time::ZERO {
            client.pings.rtt = round_trip(self.now - client.pings.sent_at);
        }
    }

    /// Says `+OK` to a client that wants it.
    pub(super) fn acknowledge(&mut self, slot: ConnSlot) {
        if self.sessions.client(slot).is_some_and(|client| client.options.verbose) {
            self.trace_answer(slot, "OK");
            self.reply(slot, encode::OK);
        }
    }

    /// Sends a peer bytes of the program itself.
    pub(super) fn reply(&mut self, slot: ConnSlot, bytes: &'static [u8]) {
        if let Some((link, pool)) = self.links.writer(slot) {
            link.control_queue().push_static(pool, bytes);
        }
    }

    /// Sends a peer a short answer.
    pub(super) fn write(&mut self, slot: ConnSlot, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some((link, pool)) = self.links.writer(slot) {
            link.control_queue().write(pool, ANSWER_LEN, write);
        }
    }

    /// Tells a client what it did wrong, and serves it on.
    pub(super) fn refuse(&mut self, slot: ConnSlot, text: ErrorText) {
        self.trace_error(slot, text);
        self.send_error(slot, text);
    }

    /// Tells a client and the log that it may not do what it tried; `sid` is that of a subscription.
    pub(super) fn deny(&mut self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]) {
        self.log_violation(slot, violation, sid);
        self.trace_violation(slot, violation);
        if !self.is_mqtt(slot) {
            self.write(slot, |out| encode::violation(out, violation));
        }
    }

    /// Tells a client that no subscriber took its request.
    pub(super) fn send_no_responders(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        reply: &Subject,
        subject: &Subject,
    ) {
        let Some(sid) = self.router.own_sid(account, reply, slot) else { return };
        if let Some((link, pool)) = self.links.writer(slot) {
            let room = limits::no_responders_len_max(reply.len() + sid.len() + subject.len());
            // No client published this message: as with the peer, nothing counts it.
            link.queue.write(pool, room, |out| encode::no_responders(out, reply, sid, subject));
        }
    }

    /// Tells a client in which account it is.
    fn send_info_of_account(&mut self, slot: ConnSlot) {
        self.write_info(slot, |client, options| {
            let remote_account = options.accounts.name(client.account);
            let is_system = client.account == AccountId::SYSTEM;
            let connect_info = Some(ConnectInfo { remote_account, is_system });
            let max_payload = client.limits.payload;
            InfoExtra { connect_info, max_payload, ..InfoExtra::default() }
        });
    }

    /// Tells one client that it should find another server.
    pub(super) fn warn_client(&mut self, slot: ConnSlot) {
        if self.sessions.client(slot).is_some_and(|client| client.options.later_info) {
            self.write_info(slot, |_, _| InfoExtra { lame_duck: true, ..InfoExtra::default() });
        }
    }

    fn write_info(
        &mut self,
        slot: ConnSlot,
        extra: impl for<'a> FnOnce(&'a Client, &'a EngineOptions) -> InfoExtra<'a>,
    ) {
        let Some(client) = self.sessions.client(slot) else { return };
        let (info, extra) = (self.options.info_of(client), extra(client, &self.options));
        if let Some((link, pool)) = self.links.writer(slot) {
            // The address of a proxy means nothing to its clients.
            let ip = (!self.proxied.awaits(slot)).then(|| client.peer.ip());
            let cid = client.cid;
            link.control_queue().write(pool, ANSWER_LEN, |out| info.encode(out, cid, ip, extra));
        }
    }
}
