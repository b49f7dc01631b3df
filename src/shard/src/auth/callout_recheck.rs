//! After a reload, asks the auth service again about each client that it has admitted.
//!
//! The service cannot tell the server that it has removed a user, so operators reload to put such a
//! user out. But most reloads have other causes, so a client is served while it waits, and stays
//! connected if the service admits it to the same account. As in nats-server, the service is not
//! asked again about leaf nodes.
//!
//! If 10,000 requests went at once to a service that takes 10 ms for each, all but 200 would miss
//! a timeout of two seconds, and so would new logins. So a shard sends one request, and the control
//! plane, which sees how fast the service answers, says when the next request may follow.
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
    /// before the reload, so these clients join `waiting` once they are admitted.
    logging_in: BTreeSet<ConnSlot>,
    /// The slot of the latest request. The requests go on from here after another reload, or
    /// frequent reloads would keep the highest slots from ever being checked.
    cursor: Option<ConnSlot>,
    /// The number of the latest request.
    started: u64,
    /// Whether the control plane has yet to allow a request after the latest.
    is_held: bool,
    /// The requests in flight whose result still applies.
    valid: BTreeSet<RecheckId>,
}

/// Identifies a request about a client that is logged in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecheckId {
    slot: ConnSlot,
    number: u64,
}

/// How a request about a client that is logged in has ended.
#[derive(Debug)]
pub struct RecheckOutcome {
    /// The request.
    pub id: RecheckId,
    /// What the service has decided. A timeout counts as a refusal.
    pub result: CalloutResult,
}

impl CalloutRechecks {
    /// Forgets a client that has closed or sent another CONNECT. The result of a request in flight
    /// must not be applied, because the slot may have another login by then.
    pub(crate) fn remove(&mut self, slot: ConnSlot) {
        self.waiting.remove(&slot);
        self.logging_in.remove(&slot);
        self.invalidate_through(RecheckId { slot, number: self.started });
    }

    fn invalidate_through(&mut self, last: RecheckId) {
        while let Some(&id) = self.valid.range(RecheckId { number: 0, ..last }..=last).next() {
            self.valid.remove(&id);
        }
    }

    /// The request about the next client, if a client is waiting and a request is allowed.
    fn start_next(&mut self) -> Option<RecheckId> {
        if self.is_held {
            return None;
        }
        let after = self.cursor.map_or(Unbounded, Excluded);
        let slot = *self.waiting.range((after, Unbounded)).chain(&self.waiting).next()?;
        self.waiting.remove(&slot);
        self.cursor = Some(slot);
        self.started += 1;
        self.is_held = true;
        let id = RecheckId { slot, number: self.started };
        self.valid.insert(id);
        Some(id)
    }

    /// Ends a request, and returns the client to which its result applies. A late result from an
    /// earlier reload must not replace this result.
    fn finish(&mut self, id: RecheckId) -> Option<ConnSlot> {
        let is_valid = self.valid.contains(&id);
        self.invalidate_through(id);
        is_valid.then_some(id.slot)
    }
}

impl Reloader<'_> {
    /// Queues all clients of an auth service.
    pub(crate) fn recheck_callout_clients(&mut self) {
        let rechecks = &mut self.logins.callout_rechecks;
        for (slot, client) in self.conns.sessions.iter() {
            if client.callout_account.is_none() || client.kind.is_leaf() {
                continue;
            }
            if client.is_open() {
                rechecks.waiting.insert(slot);
            } else {
                rechecks.logging_in.insert(slot);
            }
        }
        self.request_callout_recheck();
    }

    /// Queues a client that the service has just admitted, if a reload came during its login.
    pub(crate) fn on_callout_login(&mut self, slot: ConnSlot) {
        let rechecks = &mut self.logins.callout_rechecks;
        let is_open = self.conns.sessions.get(slot).is_some_and(Session::is_open);
        if is_open && rechecks.logging_in.remove(&slot) {
            rechecks.waiting.insert(slot);
            self.request_callout_recheck();
        }
    }

    /// Sends the next request, now that the control plane allows it.
    pub(crate) fn recheck_next_callout_client(&mut self) {
        self.logins.callout_rechecks.is_held = false;
        self.request_callout_recheck();
    }

    fn request_callout_recheck(&mut self) {
        let Some(id) = self.logins.callout_rechecks.start_next() else { return };
        let slot = id.slot;
        let account = self.conns.sessions.known(slot).and_then(|client| client.callout_account);
        let (account, callout_client) = (account.zip(self.login().callout_client(slot)))
            .expect("a client leaves the queue when its login ends");
        let shard = self.cx.mail.shard;
        let purpose = CalloutPurpose::Recheck(id);
        let request = CalloutRequest { shard, purpose, account, callout_client };
        self.cx.emit(ShardEvent::Callout(Box::new(request)));
    }

    /// Applies the result or timeout of a request.
    pub(crate) fn on_callout_recheck(&mut self, outcome: RecheckOutcome) {
        let RecheckOutcome { id, result } = outcome;
        if let Some(slot) = self.logins.callout_rechecks.finish(id) {
            match self.renewed_identity(slot, result) {
                Ok(identity) => self.on_identity_changed(slot, identity),
                Err(reason) => self.closer().close(slot, Disconnect { reason, error: None }),
            }
        }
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
            return Err(CloseReason::ClientClosed);
        }
        let Verdict::Accepted(identity) = login.take_admission(slot, account, admission) else {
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
            let id = rechecks.start_next().unwrap();
            assert_eq!(rechecks.finish(id), Some(slot));
            assert_eq!(rechecks.start_next(), None, "only the control plane allows a request");
            rechecks.is_held = false;
        }
    }

    #[test]
    fn a_result_does_not_reach_the_next_client_in_the_slot() {
        let [reused, closed, _] = slots();
        let mut rechecks = CalloutRechecks::default();
        rechecks.waiting.extend([reused, closed]);
        let outdated = rechecks.start_next().unwrap();
        rechecks.remove(reused);
        rechecks.remove(closed);
        rechecks.waiting.insert(reused);
        rechecks.is_held = false;
        let current = rechecks.start_next().unwrap();
        assert_eq!(rechecks.finish(outdated), None);
        assert_eq!(rechecks.finish(current), Some(reused));
    }
}
