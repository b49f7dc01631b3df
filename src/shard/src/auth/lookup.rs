//! Connections that wait for an account which this server does not know yet.
//!
//! The control plane completes every request, if necessary without the account.

use std::net::IpAddr;

use ringmesh_auth::Verdict;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::{Disconnect, PauseReason, Phase};
use ringmesh_ring::Token;

use crate::{Engine, ShardEvent};

/// A request for an account, which gets exactly one response unless its login is abandoned.
#[derive(Debug)]
pub struct AccountRequest {
    /// The requesting shard.
    pub shard: ShardId,
    /// The connection that waits.
    pub token: Token,
    /// The address of a client that logs in.
    pub address: Option<IpAddr>,
    /// The account's public key.
    pub account: Box<str>,
    /// A login needs the JWT. The interest of another server needs only an id.
    pub needs_jwt: bool,
}

impl Engine {
    /// Applies the verdict on a CONNECT, unless the resolver may have an account that changes it.
    pub(super) fn look_up_or_apply(
        &mut self,
        slot: ConnSlot,
        verdict: Verdict,
    ) -> Result<(), Disconnect> {
        let credentials = self.credentials(slot);
        let account = credentials
            .and_then(|(auth, credentials)| auth.account_to_look_up(&credentials, &verdict));
        let Some(account) = account else { return self.apply_verdict(slot, verdict) };
        if let Some(client) = self.sessions.get_mut(slot) {
            client.phase = Phase::Callout;
            client.publisher.pause(PauseReason::Login);
        }
        self.request_account(slot, account, true);
        Ok(())
    }

    /// Pauses a route or gateway whose interest is for an account that may be loaded later, until
    /// that has an id. Returns whether it did. Dropped interest would never be sent again.
    pub(crate) fn await_account(&mut self, slot: ConnSlot, name: Option<&[u8]>) -> bool {
        let name = name.filter(|name| self.options.accounts.may_discover(name));
        let Some((name, publisher)) = name.zip(self.sessions.publisher_mut(slot)) else {
            return false;
        };
        publisher.pause(PauseReason::ControlPlane);
        self.request_account(slot, String::from_utf8_lossy(name).into(), false);
        true
    }

    fn request_account(&self, slot: ConnSlot, account: Box<str>, needs_jwt: bool) {
        let shard = self.mail.shard;
        let token = self.links.token(slot);
        let address = self.sessions.get(slot).map(|session| session.peer.ip());
        let request = AccountRequest { shard, token, address, account, needs_jwt };
        self.emit(ShardEvent::Account(Box::new(request)));
    }

    /// Continues a connection after its request.
    pub(crate) fn on_account_resolved(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        if !self.links.is_live(token) || !self.links.is_open(slot) {
            return;
        }
        let is_login =
            self.sessions.get(slot).is_some_and(|session| session.phase == Phase::Callout);
        if !is_login {
            let reason =
                self.sessions.publisher(slot).and_then(|publisher| publisher.pause_reason());
            if reason == Some(&PauseReason::ControlPlane) {
                self.resume(slot);
            }
            return;
        }
        match self.apply_verdict(slot, self.check_credentials(slot)) {
            Err(end) => self.close(slot, end),
            Ok(()) if self.sessions.get(slot).is_some_and(|session| session.is_open()) => {
                self.resume(slot)
            }
            // The account has an auth callout.
            Ok(()) => {}
        }
    }
}
