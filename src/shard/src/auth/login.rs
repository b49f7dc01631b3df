//! Logins: from the credentials of a connection to its identity.
//!
//! Every accepted connection except a route logs in here, whatever its listener and protocol.
//! `check_credentials` gives a `Verdict`. If that is an acceptance, `open_session` binds the
//! connection to its account and permissions. A session exists before the login, but handles
//! traffic only once it is *open*.
//!
//! Three things can make a login wait, with the connection paused: a bcrypt check on a worker
//! thread, an auth callout, and the lookup of an unknown account. Where no credentials are
//! required, a client may also skip CONNECT, and is logged in anonymously.

use ringmesh_auth::jwt::{Invalid, JwtError};
use ringmesh_auth::permissions::Rule;
use ringmesh_auth::{
    Authenticator, CertificateError, Credentials, HashJob, Identity, JwtRejection, Login, Verdict,
};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::work;
use ringmesh_conn::{ConnectionKind, Disconnect, PauseReason, Phase, Timer};
use ringmesh_proto::client::may_be_connect;
use ringmesh_proto::connect::Connect;
use ringmesh_proto::quote::Quoted;
use ringmesh_ring::{Time, Token};

use crate::drivers::LoginDriver;

/// How far a login has come, if it has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the connection's protocol has to complete an accepted login"]
pub(crate) enum LoginProgress {
    /// The session is open.
    Accepted,
    /// The connection waits for a password hash, an auth callout or an account, or has closed.
    Pending,
}

impl LoginDriver<'_> {
    /// Authenticates a NATS client. `refusal` rejects its CONNECT even if the credentials are
    /// valid.
    pub(crate) fn authenticate_client(
        &mut self,
        slot: ConnSlot,
        connect: Connect,
        refusal: Option<CloseReason>,
    ) -> Result<LoginProgress, Disconnect> {
        self.store_login(slot, connect);
        let verdict = self.check_credentials(slot);
        // If the credentials are wrong as well, report that instead of `refusal`, as nats-server
        // does. But do not hash a password or ask the auth service just to find out.
        match (refusal, verdict) {
            (Some(reason), verdict) if self.callout_account(slot, &verdict).is_some() => {
                Err(reason.into())
            }
            (Some(reason), Verdict::Accepted(identity)) => {
                self.open_session(slot, identity);
                Err(reason.into())
            }
            (Some(reason), Verdict::Hash(_)) => Err(reason.into()),
            (Some(_), verdict) => self.apply_verdict(slot, verdict),
            (None, verdict) => self.look_up_or_apply(slot, verdict),
        }
    }

    /// Logs in an MQTT client, a leaf node or a gateway.
    pub(crate) fn authenticate(
        &mut self,
        slot: ConnSlot,
        connect: Connect,
    ) -> Result<LoginProgress, Disconnect> {
        self.store_login(slot, connect);
        self.look_up_or_apply(slot, self.check_credentials(slot))
    }

    /// Keeps the credentials of a CONNECT, which a reload checks again.
    fn store_login(&mut self, slot: ConnSlot, mut connect: Connect) {
        self.conns.add_cookies(slot, &mut connect);
        let Some(client) = self.conns.sessions.known_mut(slot) else { return };
        let auth = self.cx.options.auth_of(client);
        let Connect { user, pass, auth_token: token, nkey, sig: signature, jwt, .. } = connect;
        let jwt = auth.login_jwt(jwt);
        // Checking these credentials will verify a signature, which is slow. Count that towards the
        // work that the shard does in this iteration of its event loop. Decoding 4 KiB of a JWT
        // counts as much again.
        if jwt.is_some() || (signature.is_some() && auth.wants_nonce()) {
            for _ in 0..=jwt.as_ref().map_or(0, |jwt| jwt.len() / 4096) {
                self.flow.budget.spend(work::SIGNATURE);
            }
        }
        client.login = Login { user, pass, token, nkey, signature, jwt, ..Login::default() }.kept();
        client.callout_account = None;
    }

    /// The credentials of a connection, and the authenticator of its listener.
    pub(crate) fn credentials(&self, slot: ConnSlot) -> Option<(&Authenticator, Credentials<'_>)> {
        let client = self.conns.sessions.known(slot)?;
        Some((
            self.cx.options.auth_of(client),
            client.credentials(self.conns.tls_session(slot), self.cx.wall),
        ))
    }

    pub(super) fn check_credentials(&self, slot: ConnSlot) -> Verdict {
        let Some((auth, credentials)) = self.credentials(slot) else { return Verdict::Rejected };
        let verdict = auth.check(&credentials);
        if let (Verdict::Accepted(identity), Some(claimed)) = (&verdict, credentials.user)
            && auth.maps_certificate(&credentials)
            && identity.user.as_deref() != Some(claimed)
        {
            let claimed = Quoted(claimed.as_bytes());
            tracing::warn!("User {claimed} found in connect proto, but user required from cert");
        }
        verdict
    }

    /// Decides what to do with the input of a connection that has not logged in. Returns whether
    /// the caller may parse the next operation.
    ///
    /// A client that starts with anything but CONNECT is logged in here without credentials, passed
    /// to the auth callout, or rejected. Input that arrives during a bcrypt check or an auth
    /// callout has to wait.
    #[cold]
    pub(crate) fn screen_input(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<bool, Disconnect> {
        self.conns.reject_plaintext(self.cx, slot)?;
        let Some(client) = self.conns.sessions.known_mut(slot) else { return Ok(false) };
        match (client.kind, client.phase) {
            (kind, Phase::Unauthenticated)
                if !kind.profile().requires_connect && !may_be_connect(bytes) =>
            {
                if let Some(account) = self.implicit_callout_account(slot) {
                    self.request_callout(slot, account);
                    return Ok(false);
                }
                self.admit_anonymous(slot)?;
                // Omitting CONNECT must not bypass the account's connection limit.
                self.notifier().note_connected(slot)?;
                Ok(true)
            }
            // On a connection that we have made to a hub, the hub authenticates us. Its answer is
            // part of the input, which must therefore be parsed.
            (ConnectionKind::OutboundLeaf, _) | (_, Phase::Unauthenticated | Phase::Open(_)) => {
                Ok(true)
            }
            (_, Phase::Verifying | Phase::Callout) => {
                client.publisher.pause(PauseReason::Login);
                Ok(false)
            }
        }
    }

    /// The account of the auth callout service, if a client that has sent no CONNECT must be
    /// authenticated by that service.
    fn implicit_callout_account(&self, slot: ConnSlot) -> Option<AccountId> {
        let (auth, credentials) = self.credentials(slot)?;
        let account = self.callout_account(slot, &self.check_credentials(slot))?;
        auth.allows_implicit_login(credentials.connection).then_some(account)
    }

    /// Logs in a client that has sent no CONNECT, if its listener allows that.
    pub(crate) fn admit_anonymous(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some((auth, credentials)) = self.credentials(slot) else { return Ok(()) };
        let verdict = self.check_credentials(slot);
        if auth.allows_implicit_login(credentials.connection)
            && self.callout_account(slot, &verdict).is_none()
            && let Verdict::Accepted(identity) = verdict
        {
            self.open_session(slot, identity);
            return Ok(());
        }
        Err(CloseReason::AuthenticationFailure.into())
    }

    /// Acts on the result of `check_credentials`. If an auth callout is responsible for the
    /// connection, the auth service decides instead, even if the verdict is a rejection.
    pub(crate) fn apply_verdict(
        &mut self,
        slot: ConnSlot,
        verdict: Verdict,
    ) -> Result<LoginProgress, Disconnect> {
        if let Some(account) = self.callout_account(slot, &verdict) {
            if self.is_of_full_account(slot, &verdict) {
                return Err(CloseReason::MaxAccountConnectionsExceeded.into());
            }
            self.request_callout(slot, account);
            return Ok(LoginProgress::Pending);
        }
        if let Some(rule) = self.broken_rule(slot, &verdict) {
            self.recorder().log_login_rule(slot, rule);
        }
        let Some(client) = self.conns.sessions.known_mut(slot) else {
            return Ok(LoginProgress::Pending);
        };
        match verdict {
            Verdict::Accepted(identity) => return self.accept_login(slot, identity),
            Verdict::Rejected => {
                client.show_claimed_user();
                return Err(CloseReason::AuthenticationFailure.into());
            }
            Verdict::Unsigned(error) => {
                self.conns.log(self.cx).debug(slot, error);
                return Err(CloseReason::AuthenticationFailure.into());
            }
            Verdict::Uncertified(error) => {
                self.conns.log(self.cx).debug(slot, error);
                return Err(CloseReason::AuthenticationFailure.into());
            }
            Verdict::Untrusted(refusal) => {
                self.telemetry.counters.pinned_account_fails +=
                    u64::from(refusal == JwtRejection::NotPinned);
                let reason = if refusal == JwtRejection::User(Invalid::ProxyRequired) {
                    CloseReason::ProxyRequired
                } else {
                    CloseReason::AuthenticationFailure
                };
                self.conns.log(self.cx).debug(slot, refusal);
                return Err(reason.into());
            }
            Verdict::Hash(job) => {
                client.show_claimed_user();
                client.phase = Phase::Verifying;
                client.publisher.pause(PauseReason::Login);
                let token = self.conns.links.token(slot);
                let address = client.peer.ip();
                let due = self.cx.now + self.cx.options.auth_of(client).timeout();
                self.conns.timers.schedule(due, token, Timer::Login);
                self.hash(token, address, job);
            }
        }
        Ok(LoginProgress::Pending)
    }

    /// The rule behind a refusal, if nats-server may admit the same connection.
    fn broken_rule(&self, slot: ConnSlot, verdict: &Verdict) -> Option<Rule> {
        match verdict {
            Verdict::Uncertified(CertificateError::Missing) => Some(Rule::Certificate),
            Verdict::Untrusted(JwtRejection::Account(_)) => Some(Rule::AccountValidity),
            Verdict::Untrusted(JwtRejection::IdentityKey) => Some(Rule::IdentityKey),
            Verdict::Untrusted(JwtRejection::Invalid(JwtError::PostQuantum)) => {
                Some(Rule::PostQuantum)
            }
            Verdict::Untrusted(JwtRejection::Permissions) => Some(Rule::Template),
            Verdict::Untrusted(JwtRejection::User(Invalid::ProxyRequired | Invalid::Claims(_))) => {
                Some(Rule::UserClaims)
            }
            Verdict::Rejected => {
                let client =
                    self.conns.sessions.known(slot).filter(|client| client.is_tunnelled())?;
                let options = &self.cx.options;
                let native = if client.kind.is_leaf() {
                    &options.leafnodes.as_ref()?.auth
                } else {
                    &options.mqtt.as_ref()?.auth
                };
                (!native.required()).then_some(Rule::TunnelCredentials)
            }
            Verdict::Accepted(_)
            | Verdict::Hash(_)
            | Verdict::Unsigned(_)
            | Verdict::Untrusted(_)
            | Verdict::Uncertified(CertificateError::UnknownUser) => None,
        }
    }

    /// Whether a client is a configured user of an account that has reached its connection limit.
    /// As in nats-server, it causes no callout.
    fn is_of_full_account(&self, slot: ConnSlot, verdict: &Verdict) -> bool {
        let Verdict::Accepted(identity) = verdict else { return false };
        identity.issuer.is_none()
            && self.conns.sessions.get(slot).is_some_and(|client| !client.kind.is_leaf())
            && self.cx.options.accounts.get(identity.account).connections.is_full()
    }

    /// Opens the session of an authenticated connection.
    pub(crate) fn accept_login(
        &mut self,
        slot: ConnSlot,
        identity: Identity,
    ) -> Result<LoginProgress, Disconnect> {
        let is_leaf = self.conns.sessions.known(slot).is_some_and(|session| session.kind.is_leaf());
        let identity = match &self.cx.options.leafnodes {
            // The leaf node listener can bind all its connections to one account.
            Some(rules) if is_leaf => rules.bind(identity),
            Some(_) | None => identity,
        };
        self.end_anonymous_subscriptions(slot, &identity)?;
        if identity.has_dropped_allow_entry {
            self.cx.log_dropped_allow_entry(&identity);
        }
        self.open_session(slot, identity);
        // Schedule the first PING, unless that was done before or a PING has already been sent.
        if let Some(client) = self.conns.sessions.known_mut(slot)
            && client.kind.profile().is_pinged
            && !client.pings.first_scheduled
            && client.pings.sent_at == Time::ZERO
        {
            client.pings.first_scheduled = true;
            let interval = self.cx.options.pings_of(client).interval;
            self.conns.schedule_first_ping(self.cx, self.conns.links.token(slot), interval);
        }
        Ok(LoginProgress::Accepted)
    }

    /// Ends the subscriptions that a client made before its first CONNECT, if the login changes its
    /// account or permissions. They must not outlive the rights under which they were made.
    fn end_anonymous_subscriptions(
        &mut self,
        slot: ConnSlot,
        identity: &Identity,
    ) -> Result<(), Disconnect> {
        /// Removing more subscriptions at once would stall the shard. A client with more is closed
        /// instead, which removes them over several iterations of the event loop. Client libraries
        /// send CONNECT once, before they subscribe.
        const SUBSCRIPTIONS_MAX: usize = 1024;
        let client =
            self.conns.sessions.known(slot).filter(|client| !client.has_rights_of(identity));
        let Some(client) = client else { return Ok(()) };
        if client.sids.len() > SUBSCRIPTIONS_MAX {
            return Err(CloseReason::MaxSubscriptionsExceeded.into());
        }
        for id in client.sids.ids() {
            self.subscriptions().end_subscription(slot, id);
            self.flow.budget.spend_change();
        }
        Ok(())
    }

    /// Binds a session to an identity and starts to enforce its permissions and expiry.
    pub(crate) fn open_session(&mut self, slot: ConnSlot, identity: Identity) {
        // Keep the connection's `Guard`, which enforces its permissions, if the rights are
        // unchanged. The guard remembers that an existing subscription needs its deliveries
        // filtered, and a new guard would not.
        if !self.conns.sessions.known(slot).is_some_and(|client| client.has_rights_of(&identity)) {
            self.set_permissions(slot, identity.account, identity.permissions.clone());
        }
        let Some(client) = self.conns.sessions.known_mut(slot) else { return };
        client.open(identity);
        if let Some(transport) =
            self.conns.links.at_mut(slot).and_then(|link| link.wire.transport_mut())
        {
            transport.set_account(client.account);
        }
        self.logins.long.remove(client.cid);
        let account = self.cx.options.accounts.get(client.account);
        let was_limited = client.rate_limiter.is_some();
        client.apply_account_limits(account.session_limits, self.cx.now);
        if !was_limited && client.rate_limiter.is_some() {
            // A user must not escape the rate limit by reconnecting, so carry over the excess of
            // the user's previous connection.
            client.inherit_rate_debt(&mut self.cx.shared.rate_debts(), self.cx.now);
        }
        self.conns.schedule_expiry(self.conns.links.token(slot));
    }

    /// Handles the result of a bcrypt check. The credentials are evaluated again, because a reload
    /// may have changed them meanwhile.
    pub(crate) fn on_verdict(
        &mut self,
        token: Token,
        job: &HashJob,
        is_right: bool,
    ) -> Result<LoginProgress, Disconnect> {
        if !self.conns.links.is_live(token) {
            return Ok(LoginProgress::Pending);
        }
        let slot = ConnSlot::of(token);
        self.logins.rechecks.note_outcome(slot);
        if self.conns.sessions.get(slot).is_none_or(|client| client.phase != Phase::Verifying) {
            return Ok(LoginProgress::Pending);
        }
        let verdict = match self.check_credentials(slot) {
            Verdict::Hash(now) if now.is_same(job) && is_right => {
                Verdict::Accepted(now.into_identity())
            }
            Verdict::Hash(now) if now.is_same(job) => Verdict::Rejected,
            changed => changed,
        };
        self.apply_verdict(slot, verdict)
    }
}
