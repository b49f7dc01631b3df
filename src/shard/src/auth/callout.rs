//! Auth callout: an external service decides whether a client may log in.
//!
//! The shard pauses the client and sends a `CalloutRequest` to the control plane, which queries the
//! service. The control plane answers every request within the authentication timeout, with a
//! rejection if the service is silent. An unresponsive service therefore delays no other client.
//!
//! The number of pending requests is bounded only by the limits on connections. If it had a lower
//! limit of its own, anybody could reach that limit with bogus logins and lock other clients out.

use std::sync::Arc;

use ringmesh_auth::callout::{Admission, CalloutClient, CalloutClientTls, Role};
use ringmesh_auth::permissions::{Permissions, Rule};
use ringmesh_auth::{Credentials, Identity, JwtRejection, Recheck, Verdict};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId};
use ringmesh_base::system::CalloutRefusal;
use ringmesh_conn::{Claim, ConnectionKind, Disconnect, PauseReason, Phase, Session};
use ringmesh_ring::Token;

use crate::ShardEvent;
use crate::auth::login::LoginProgress;
use crate::drivers::{LoginDriver, Reloader};

/// An authorization request for the auth service.
#[derive(Debug)]
pub struct CalloutRequest {
    /// The requesting shard.
    pub shard: ShardId,
    /// Who waits for the result.
    pub purpose: CalloutPurpose,
    /// The account of the service.
    pub account: AccountId,
    /// The client.
    pub callout_client: CalloutClient,
}

/// Why the service is asked about a client.
#[derive(Clone, Copy, Debug)]
pub enum CalloutPurpose {
    /// This connection is logging in.
    Login(Token),
    /// The client is logged in, and the configuration was reloaded.
    Recheck,
}

/// A client's account and grant, or why it is rejected.
pub type CalloutResult = Result<(AccountId, Admission), CalloutRefusal>;

/// The result of the [`CalloutRequest`] of a login.
#[derive(Debug)]
pub struct CalloutOutcome {
    /// The client's connection.
    pub token: Token,
    /// What the service has decided.
    pub admission: CalloutResult,
}

impl LoginDriver<'_> {
    /// The account of the auth service, if a client with this verdict needs a callout.
    pub(crate) fn callout_account(&self, slot: ConnSlot, verdict: &Verdict) -> Option<AccountId> {
        let (auth, credentials) = self.credentials(slot)?;
        auth.callout_account(&credentials, verdict)
    }

    /// Starts a callout and pauses the client.
    pub(crate) fn request_callout(&mut self, slot: ConnSlot, account: AccountId) {
        let Some(callout_client) = self.callout_client(slot) else { return };
        let shard = self.cx.mail.shard;
        let purpose = CalloutPurpose::Login(self.conns.links.token(slot));
        if let Some(client) = self.conns.sessions.known_mut(slot) {
            client.phase = Phase::Callout;
            client.callout_account = Some(account);
            client.publisher.pause(PauseReason::Login);
        }
        let request = CalloutRequest { shard, purpose, account, callout_client };
        self.cx.emit(ShardEvent::Callout(Box::new(request)));
    }

    /// The client information for the authorization request.
    pub(super) fn callout_client(&self, slot: ConnSlot) -> Option<CalloutClient> {
        let client = self.conns.sessions.known(slot)?;
        let metadata = client.metadata.as_deref().cloned().unwrap_or_default();
        let (auth, credentials) = self.credentials(slot)?;
        let mut login = client.login.as_deref().cloned().unwrap_or_default();
        if let Ok(Some(user)) = auth.certificate_user(&credentials) {
            // Services rely on `verify_and_map` having replaced the name that the client claimed.
            login.user = Some(user.into());
        } else if let Some(implied) = auth.implied_credentials(&credentials) {
            // As with nats-server, the service sees the `no_auth_user`. A service that admits its
            // guests by that name would otherwise refuse them all.
            login.user = implied.user.map(Box::from);
            login.pass = implied.pass.map(Box::from);
            login.nkey = implied.nkey.map(Box::from).or(login.nkey);
        }
        let tls = self.conns.tls_session(slot).map(|tls| {
            let (version, cipher) = tls.agreed();
            // MQTT or a leaf node over WebSocket uses the TLS settings of the WebSocket listener.
            let kind = if client.is_tunnelled() { ConnectionKind::WebSocket } else { client.kind };
            let acceptor = self.cx.options.tls_of(kind).map(|tls| tls.acceptor.clone());
            CalloutClientTls {
                version,
                cipher,
                certificates: tls.peer_certificates().to_vec(),
                acceptor,
            }
        });
        Some(CalloutClient {
            cid: client.cid,
            address: client.peer.ip(),
            connection: client.connection_type(),
            login,
            nonce: client.nonce.clone(),
            name: metadata.name,
            mqtt_id: client.state.mqtt().map_or("", ringmesh_conn::MqttSession::client_id).into(),
            lang: metadata.lang,
            version: metadata.version,
            protocol: u8::from(client.options.async_info),
            tls,
        })
    }

    /// Handles the result or timeout of a callout. `Pending` means that there is nothing to do, for
    /// example because the client has disconnected meanwhile.
    pub(crate) fn on_callout(
        &mut self,
        outcome: CalloutOutcome,
    ) -> Result<LoginProgress, Disconnect> {
        let CalloutOutcome { token, admission } = outcome;
        let slot = ConnSlot::of(token);
        let is_waiting = |client: &Session| client.phase == Phase::Callout;
        if !self.conns.links.is_live(token)
            || !self.conns.sessions.get(slot).is_some_and(is_waiting)
        {
            return Ok(LoginProgress::Pending);
        }
        self.apply_callout(slot, admission)
    }

    fn apply_callout(
        &mut self,
        slot: ConnSlot,
        admission: CalloutResult,
    ) -> Result<LoginProgress, Disconnect> {
        let Some(client) = self.conns.sessions.known_mut(slot) else {
            return Ok(LoginProgress::Pending);
        };
        let (account, admission) = match admission {
            Ok(admission) => admission,
            Err(refusal) => {
                client.show_claimed_user();
                self.notifier().note_callout_refusal(slot, refusal);
                return Err(CloseReason::AuthenticationFailure.into());
            }
        };
        match self.take_admission(slot, account, admission) {
            Verdict::Accepted(identity) => self.accept_login(slot, identity),
            refused => self.apply_verdict(slot, refused),
        }
    }

    /// Records the user that the service has issued, and returns the verdict with its identity.
    /// Only in operator mode can that be a refusal.
    fn take_admission(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        admission: Admission,
    ) -> Verdict {
        // The admission has a JWT only in operator mode.
        if admission.jwt.is_some() {
            return self.take_issued_jwt(slot, admission);
        }
        let Admission { user, is_named, tags, permissions, limits, expiry, .. } = admission;
        let permissions = permissions.or_else(|| self.configured_leaf_permissions(slot));
        let Some(client) = self.conns.sessions.known_mut(slot) else { return Verdict::Rejected };
        // A user that the service has admitted is a bystander, even under a name in `auth_users`.
        let permissions = match self.cx.options.auth_of(client).delegation() {
            Some(delegation) => delegation.limit(account, Role::Bystander, permissions),
            None => permissions,
        };
        let metadata = client.metadata.get_or_insert_default();
        metadata.claim = Some(Claim::user(&user));
        // nats-server reports the account as the issuer of such users.
        metadata.issuer = self.cx.options.accounts.name(account).into();
        let display_name = if is_named { user.clone() } else { Box::default() };
        let user = Some(user);
        let identity = Identity {
            user,
            display_name,
            tags,
            account,
            permissions,
            limits,
            expiry,
            ..Identity::default()
        };
        Verdict::Accepted(identity)
    }

    /// The permissions of the configured user that a leaf node matches. As in nats-server, they
    /// apply if the service issues none. A client never inherits permissions in this way.
    fn configured_leaf_permissions(&self, slot: ConnSlot) -> Option<Arc<Permissions>> {
        let (auth, credentials) = self.credentials(slot)?;
        if auth.wants_jwt() || !self.conns.sessions.known(slot)?.kind.is_leaf() {
            return None;
        }
        match auth.check(&credentials) {
            Verdict::Accepted(identity) => identity.permissions,
            // The password needs no check, because these permissions only take rights away.
            Verdict::Hash(job) => job.into_identity().permissions,
            Verdict::Rejected
            | Verdict::Unsigned(_)
            | Verdict::Untrusted(_)
            | Verdict::Uncertified(_) => None,
        }
    }

    /// Checks the JWT that the service has issued. The session keeps that JWT, so that a new
    /// account JWT affects the client like any other JWT user.
    pub(super) fn take_issued_jwt(&mut self, slot: ConnSlot, admission: Admission) -> Verdict {
        let Some(client) = self.conns.sessions.known_mut(slot) else { return Verdict::Rejected };
        let Admission { user, is_named, jwt, .. } = admission;
        let issued = Credentials { jwt: jwt.as_deref(), ..client.credentials(None, self.cx.wall) };
        let verdict = self.cx.options.auth_of(client).check_signed(&issued);
        let identity = match verdict {
            Verdict::Accepted(identity) => identity,
            refused => {
                use JwtRejection::{Address, ConnectionType, NotPinned};
                if matches!(refused, Verdict::Untrusted(NotPinned | Address | ConnectionType)) {
                    self.recorder().log_login_rule(slot, Rule::CalloutRestriction);
                }
                return refused;
            }
        };
        let login = client.login.get_or_insert_default();
        login.issued_jwt = jwt;
        login.is_named_by_callout |= is_named;
        let metadata = client.metadata.get_or_insert_default();
        metadata.claim = Some(Claim::user(&user));
        metadata.issuer = identity.issuer.unwrap_or_default();
        let user = Some(user);
        // With an `issuer`, the login would overwrite the claim that we have just set.
        Verdict::Accepted(Identity { user, issuer: None, ..identity })
    }
}

impl Reloader<'_> {
    /// Outside operator mode, the server can check only that a callout user's account still exists.
    pub(crate) fn recheck_callout(&self, client: &Session) -> Recheck {
        let delegation = self.cx.options.auth_of(client).delegation();
        let is_allowed = delegation
            .is_some_and(|delegation| delegation.target_accounts.contains(&client.account));
        if is_allowed { Recheck::Unchanged } else { Recheck::Moved }
    }
}
