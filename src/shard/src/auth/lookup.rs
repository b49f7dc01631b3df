//! Connections that wait for an account which this server does not know yet.
//!
//! The control plane completes every request, if necessary without the account.

use std::net::IpAddr;

use ringmesh_auth::Verdict;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::{Disconnect, PauseReason, Phase};
use ringmesh_ring::Token;

use crate::ShardEvent;
use crate::auth::login::LoginProgress;
use crate::drivers::LoginDriver;
use crate::owners::{Connections, Context};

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

impl LoginDriver<'_> {
    /// Applies the verdict on a CONNECT, unless the resolver may have an account that changes it.
    pub(super) fn look_up_or_apply(
        &mut self,
        slot: ConnSlot,
        verdict: Verdict,
    ) -> Result<LoginProgress, Disconnect> {
        let credentials = self.credentials(slot);
        let account = credentials
            .and_then(|(auth, credentials)| auth.account_to_look_up(&credentials, &verdict));
        let Some(account) = account else { return self.apply_verdict(slot, verdict) };
        if let Some(client) = self.conns.sessions.get_mut(slot) {
            client.phase = Phase::Callout;
            client.publisher.pause(PauseReason::Login);
        }
        self.conns.request_account(self.cx, slot, account, true);
        Ok(LoginProgress::Pending)
    }

    /// Continues a connection after its request.
    pub(crate) fn on_account_resolved(
        &mut self,
        token: Token,
    ) -> Result<LoginProgress, Disconnect> {
        let slot = ConnSlot::of(token);
        if !self.conns.links.is_live(token) || !self.conns.links.is_open(slot) {
            return Ok(LoginProgress::Pending);
        }
        let is_login =
            self.conns.sessions.get(slot).is_some_and(|session| session.phase == Phase::Callout);
        if !is_login {
            let reason =
                self.conns.sessions.publisher(slot).and_then(|publisher| publisher.pause_reason());
            if reason == Some(&PauseReason::ControlPlane) {
                self.conns.wake(slot);
            }
            return Ok(LoginProgress::Pending);
        }
        self.apply_verdict(slot, self.check_credentials(slot))
    }
}

impl Connections {
    /// Pauses a route or gateway whose interest is for an account that may be loaded later, until
    /// that has an id. Returns whether it did. Dropped interest would never be sent again.
    pub(crate) fn await_account(
        &mut self,
        cx: &Context,
        slot: ConnSlot,
        name: Option<&[u8]>,
    ) -> bool {
        let name = name.filter(|name| cx.options.accounts.may_discover(name));
        let Some((name, publisher)) = name.zip(self.sessions.publisher_mut(slot)) else {
            return false;
        };
        publisher.pause(PauseReason::ControlPlane);
        self.request_account(cx, slot, String::from_utf8_lossy(name).into(), false);
        true
    }

    fn request_account(&self, cx: &Context, slot: ConnSlot, account: Box<str>, needs_jwt: bool) {
        let shard = cx.mail.shard;
        let token = self.links.token(slot);
        let address = self.sessions.get(slot).map(|session| session.peer.ip());
        let request = AccountRequest { shard, token, address, account, needs_jwt };
        cx.emit(ShardEvent::Account(Box::new(request)));
    }
}
