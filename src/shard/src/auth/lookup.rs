//! Connections that wait for an account which this server does not know yet.
//!
//! With an account resolver, accounts are loaded on demand. That happens in two cases. A client may
//! log in with a JWT of an unknown account, which the control plane then fetches
//! (`AccountRequest`). Or a route or gateway may announce interest in an unknown account, which
//! then needs an id so that the interest can be stored (`AccountReservation`).
//!
//! In both cases the connection is paused until the control plane answers. It answers every
//! request, even if it could not get the account.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ringmesh_auth::Verdict;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::peer::{Dialect, accounts_to_reserve};
use ringmesh_conn::{Disconnect, PauseReason, Phase};
use ringmesh_ring::Token;

use crate::ShardEvent;
use crate::auth::login::LoginProgress;
use crate::drivers::LoginDriver;
use crate::owners::{Connections, Context};

/// A request to fetch an account. It gets exactly one response, unless the connection closes while
/// it waits.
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
}

/// A request for the ids of accounts in which another server has interest. It gets exactly one
/// response.
#[derive(Debug)]
pub struct AccountReservation {
    /// The requesting shard.
    pub shard: ShardId,
    /// The route or gateway that waits.
    pub token: Token,
    /// The names of the accounts.
    pub names: BTreeSet<Box<str>>,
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
        if let Some(client) = self.conns.sessions.known_mut(slot) {
            // This phase covers the wait for the resolver, as well as for an auth callout.
            client.phase = Phase::Callout;
            client.publisher.pause(PauseReason::Login);
        }
        let shard = self.cx.mail.shard;
        let token = self.conns.links.token(slot);
        let address = self.conns.sessions.known(slot).map(|session| session.peer.ip());
        let request = AccountRequest { shard, token, address, account };
        self.cx.emit(ShardEvent::Account(Box::new(request)));
        Ok(LoginProgress::Pending)
    }

    /// Continues a connection once the control plane has answered its `AccountRequest` or
    /// `AccountReservation`.
    ///
    /// `Pending` only says that no login was completed here. It is also the result for a connection
    /// that has closed meanwhile, and for a route or gateway that now resumes reading.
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
    /// Pauses a route or gateway if the interest update at the start of `input` is for an account
    /// that has no id yet. Returns whether it paused. `named` is the account in that update, if the
    /// update names an account.
    ///
    /// We cannot simply drop the update. The account may be loaded later, and the peer would never
    /// send its interest again.
    pub(crate) fn await_account(
        &mut self,
        cx: &Context,
        slot: ConnSlot,
        named: Option<&[u8]>,
        input: &[u8],
    ) -> bool {
        let accounts = &cx.options.accounts;
        // A route that is dedicated to one account omits the account's name from its updates.
        let pinned = || self.sessions.route(slot)?.pinned_account().map(str::as_bytes);
        let name = named.or_else(pinned).filter(|name| accounts.may_reserve(name));
        let Some(name) = name else { return false };
        let Some(dialect) = Dialect::of(&self.sessions, slot) else { return false };
        // Include the accounts of the updates that follow in `input`, so that one pause serves them
        // all.
        let mut names = accounts_to_reserve(dialect, input, accounts);
        names.insert(String::from_utf8_lossy(name).into());
        let Some(publisher) = self.sessions.known_publisher_mut(slot) else { return false };
        publisher.pause(PauseReason::ControlPlane);
        let token = self.links.token(slot);
        let reservation = AccountReservation { shard: cx.mail.shard, token, names };
        cx.emit(ShardEvent::ReserveAccounts(Box::new(reservation)));
        true
    }
}
