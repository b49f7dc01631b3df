//! What a reload does to the clients that an auth service has admitted.
//!
//! Outside operator mode, a reload gets here only if it has changed what the service's decisions
//! rest on (`Reloaded::has_new_callout_inputs`). It closes the clients, which then log in anew.
//!
//! In operator mode every reload gets here. As in nats-server, it closes some clients, and asks the
//! service again about the others; `Authenticator::repeats_callout` tells them apart. A client is
//! served while it waits for that request, and stays connected if the service admits it to the same
//! account. In both modes, leaf nodes are neither closed nor asked about.
//!
//! Each request waits for the response or timeout of the previous request. If 10,000 requests went
//! at once to a service that takes 10 ms for each, all but 200 would miss a timeout of two seconds,
//! and so would new logins.
//!
//! A client that is not admitted again gets no `-ERR`, after which libraries such as nats.py never
//! reconnect. The client may be honest: the service may be down, or the token of its login may have
//! expired while the client has a new token. Its next login gets the error, if an error is due.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use ringmesh_auth::{Identity, Verdict};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::{Disconnect, Session};

use super::callout::{CalloutPurpose, CalloutRequest, CalloutResult};
use crate::ShardEvent;
use crate::drivers::Reloader;

/// The clients of a shard that the auth service has yet to judge again.
#[derive(Default)]
pub(crate) struct CalloutRechecks {
    waiting: BTreeSet<ConnSlot>,
    /// Clients whose login was waiting for the service at the reload. The service may have decided
    /// before the reload, so the reload applies to these clients once they are admitted.
    logging_in: BTreeSet<ConnSlot>,
    /// The slot of the latest request. The requests go on from here after another reload, or
    /// frequent reloads would keep the highest slots from ever being checked.
    cursor: Option<ConnSlot>,
    in_flight: Option<InFlight>,
}

/// A request that the control plane has not answered yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InFlight {
    For(ConnSlot),
    /// The result must not be applied, because the slot may have another login by now.
    Abandoned,
}

impl CalloutRechecks {
    /// Forgets a client that has closed or sent another CONNECT.
    pub(crate) fn remove(&mut self, slot: ConnSlot) {
        self.waiting.remove(&slot);
        self.logging_in.remove(&slot);
        if self.in_flight == Some(InFlight::For(slot)) {
            self.in_flight = Some(InFlight::Abandoned);
        }
    }

    /// The next client to ask about, unless a request is in flight.
    fn start_next(&mut self) -> Option<ConnSlot> {
        if self.in_flight.is_some() {
            return None;
        }
        let after = self.cursor.map_or(Unbounded, Excluded);
        let slot = *self.waiting.range((after, Unbounded)).chain(&self.waiting).next()?;
        self.waiting.remove(&slot);
        self.cursor = Some(slot);
        self.in_flight = Some(InFlight::For(slot));
        Some(slot)
    }

    /// Ends the request in flight, and returns the client to which its result applies.
    fn finish(&mut self) -> Option<ConnSlot> {
        match self.in_flight.take()? {
            InFlight::For(slot) => Some(slot),
            InFlight::Abandoned => None,
        }
    }
}

impl Reloader<'_> {
    /// Closes or queues each client of an auth service.
    pub(crate) fn recheck_callout_clients(&mut self) {
        let mut admitted = Vec::new();
        for (slot, client) in self.conns.sessions.iter() {
            if client.callout_account.is_none() || client.kind.is_leaf() {
                continue;
            }
            if client.is_open() {
                admitted.push(slot);
            } else {
                self.logins.callout_rechecks.logging_in.insert(slot);
            }
        }
        admitted.into_iter().for_each(|slot| self.close_or_queue(slot));
        self.request_callout_recheck();
    }

    /// Applies a reload to a client that the service has just admitted, if the reload came during
    /// the client's login.
    pub(crate) fn on_callout_login(&mut self, slot: ConnSlot) {
        let is_open = self.conns.sessions.get(slot).is_some_and(Session::is_open);
        if is_open && self.logins.callout_rechecks.logging_in.remove(&slot) {
            self.close_or_queue(slot);
            self.request_callout_recheck();
        }
    }

    fn close_or_queue(&mut self, slot: ConnSlot) {
        let client = self.login().callout_client(slot);
        if client.is_some_and(|client| self.cx.options.auth.repeats_callout(&client)) {
            self.logins.callout_rechecks.waiting.insert(slot);
        } else {
            let reason = self.reason_for_new_login(slot);
            self.closer().close(slot, reason.into());
        }
    }

    fn request_callout_recheck(&mut self) {
        let Some(slot) = self.logins.callout_rechecks.start_next() else { return };
        let account = self.conns.sessions.known(slot).and_then(|client| client.callout_account);
        let (account, mut callout_client) = (account.zip(self.login().callout_client(slot)))
            .expect("a client leaves the queue when its login ends");
        if callout_client.login.is_named_by_callout {
            // The token may be spent, and nats-server would not repeat it.
            callout_client.login.token = None;
        }
        let shard = self.cx.mail.shard;
        let request =
            CalloutRequest { shard, purpose: CalloutPurpose::Recheck, account, callout_client };
        self.cx.emit(ShardEvent::Callout(Box::new(request)));
    }

    /// Applies the result or timeout of the request in flight, and sends the next request.
    pub(crate) fn on_callout_recheck(&mut self, result: CalloutResult) {
        if let Some(slot) = self.logins.callout_rechecks.finish() {
            match self.renewed_identity(slot, result) {
                Ok(identity) => self.on_identity_changed(slot, identity),
                Err(reason) => self.closer().close(slot, Disconnect { reason, error: None }),
            }
        }
        self.request_callout_recheck();
    }

    /// The identity with which a client stays connected, or why it is closed.
    fn renewed_identity(
        &mut self,
        slot: ConnSlot,
        result: CalloutResult,
    ) -> Result<Identity, CloseReason> {
        let mut login = self.login();
        let (account, admission) = match result {
            Ok(admitted) => admitted,
            Err(refusal) => {
                login.notifier().note_callout_refusal(slot, refusal);
                return Err(CloseReason::AuthenticationFailure);
            }
        };
        // A new login may no longer reach this service, for example if the JWT that the client has
        // presented is revoked. The service's answer then does not count.
        let service = login.callout_account(slot, &login.check_credentials(slot));
        login.flow.budget.spend(work::SIGNATURE);
        let client = login.conns.sessions.known(slot);
        let client = client.filter(|client| client.callout_account == service);
        if client.ok_or(CloseReason::AuthenticationFailure)?.account != account {
            return Err(self.reason_for_new_login(slot));
        }
        let Verdict::Accepted(identity) = login.take_issued_jwt(slot, admission) else {
            return Err(CloseReason::AuthenticationFailure);
        };
        Ok(identity)
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_ring::Token;

    use super::*;

    fn slots() -> [ConnSlot; 3] {
        [0, 1, 2].map(|index| ConnSlot::of(Token { index, generation: 0 }))
    }

    #[test]
    fn frequent_reloads_starve_no_client() {
        let mut rechecks = CalloutRechecks::default();
        for slot in slots().repeat(2) {
            rechecks.waiting.extend(slots());
            assert_eq!(rechecks.start_next(), Some(slot));
            assert_eq!(rechecks.start_next(), None, "one request at a time");
            assert_eq!(rechecks.finish(), Some(slot));
        }
    }

    #[test]
    fn a_result_does_not_reach_the_next_client_in_the_slot() {
        let [reused, closed, _] = slots();
        let mut rechecks = CalloutRechecks::default();
        rechecks.waiting.extend([reused, closed]);
        assert_eq!(rechecks.start_next(), Some(reused));
        rechecks.remove(reused);
        rechecks.remove(closed);
        rechecks.waiting.insert(reused);
        assert_eq!(rechecks.start_next(), None);
        assert_eq!(rechecks.finish(), None);
        assert_eq!(rechecks.start_next(), Some(reused));
    }
}
