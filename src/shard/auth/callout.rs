//! Clients about whom a service decides: they wait until the control plane has its word.
//!
//! A client that waits is not read from, and costs no turn. The control plane answers every request before the time for
//! log-ins is over, if need be with a refusal. So a service that hangs delays no other clients.

use ring::Token;

use crate::auth::callout::{Admission, Applicant, ApplicantTls};
use crate::auth::{Identity, Login, Standing, Verdict};
use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnSlot, ShardId};
use crate::conn::{Claim, Disconnect, PauseReason, Phase, Session};
use crate::shard::{Engine, ShardEvent};

/// Requests of this shard that may be under way; further clients are refused.
const UNDER_WAY_MAX: usize = 1024;

/// A question to the service about a client.
#[derive(Debug)]
pub struct CalloutRequest {
    /// The shard that asks.
    pub shard: ShardId,
    /// The client's connection.
    pub token: Token,
    /// The account of the service.
    pub account: AccountId,
    /// The client.
    pub applicant: Applicant,
}

/// The answer to a [`CalloutRequest`].
#[derive(Debug)]
pub struct CalloutOutcome {
    /// The client's connection.
    pub token: Token,
    /// Its place, if it may log in, and the number of its account.
    pub admission: Option<(AccountId, Admission)>,
}

impl Engine {
    /// The account whose service has the last word about a client on which this is the verdict.
    pub(crate) fn callout_account(&self, slot: ConnSlot, verdict: &Verdict) -> Option<AccountId> {
        let (auth, credentials) = self.credentials(slot)?;
        auth.judge_of(&credentials, verdict)
    }

    /// Has the service asked about a client, which waits meanwhile.
    pub(crate) fn request_callout(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
    ) -> Result<(), Disconnect> {
        if self.callouts == UNDER_WAY_MAX {
            return Err(CloseReason::AuthenticationTimeout.into());
        }
        let Some(applicant) = self.applicant(slot) else { return Ok(()) };
        let (shard, token) = (self.mail.shard, self.links.token(slot));
        if let Some(client) = self.sessions.get_mut(slot) {
            client.phase = Phase::Callout;
            client.publisher.pause(PauseReason::Login);
        }
        self.callouts += 1;
        let request = CalloutRequest { shard, token, account, applicant };
        self.emit(ShardEvent::Callout(Box::new(request)));
        Ok(())
    }

    /// The client as the service is told of it.
    fn applicant(&self, slot: ConnSlot) -> Option<Applicant> {
        let client = self.sessions.get(slot)?;
        let metadata = client.metadata.as_deref().cloned().unwrap_or_default();
        let (auth, credentials) = self.credentials(slot)?;
        let mut login = client.login.as_deref().cloned().unwrap_or_default();
        if let Ok(Some(user)) = auth.certificate_user(&credentials) {
            // Services rely on `verify_and_map` having replaced the name that the client claimed.
            login.user = Some(user.into());
        }
        let tls = self.tls_session(slot).map(|tls| {
            let (version, cipher) = tls.agreed();
            let certificates = tls.peer_certificates().iter().map(|it| it.to_vec()).collect();
            ApplicantTls { version, cipher, certificates }
        });
        Some(Applicant {
            cid: client.cid,
            address: client.peer.ip(),
            connection: client.connection_type(),
            login,
            nonce: client.nonce.clone(),
            name: metadata.name,
            lang: metadata.lang,
            version: metadata.version,
            protocol: u8::from(client.options.async_info),
            tls,
        })
    }

    /// The service has decided about a client, or did not in time.
    pub(crate) fn on_callout(&mut self, outcome: CalloutOutcome) {
        let CalloutOutcome { token, admission } = outcome;
        self.callouts = self.callouts.saturating_sub(1);
        let slot = ConnSlot::of(token);
        let is_waiting = |client: &Session| client.phase == Phase::Callout;
        if !self.links.is_live(token) || !self.sessions.get(slot).is_some_and(is_waiting) {
            return;
        }
        match self.apply_callout(slot, admission) {
            Ok(()) => self.resume(slot),
            Err(end) => self.close(slot, end),
        }
    }

    /// The standing of a client that the service has let in, after a reload: its JWT holds on, as long as there is
    /// its account.
    pub(crate) fn recheck_callout(&self, client: &Session) -> Standing {
        let delegation = self.options.auth_of(client).delegation();
        let has_place = delegation.is_some_and(|it| it.places.contains(&client.account));
        if has_place { Standing::Unchanged } else { Standing::Moved }
    }

    fn apply_callout(
        &mut self,
        slot: ConnSlot,
        admission: Option<(AccountId, Admission)>,
    ) -> Result<(), Disconnect> {
        let Some(client) = self.sessions.get_mut(slot) else { return Ok(()) };
        let Some((account, admission)) = admission else {
            client.show_claimed_user();
            return Err(CloseReason::AuthenticationFailure.into());
        };
        if admission.jwt.is_some() {
            return self.admit_by_jwt(slot, admission);
        }
        let Admission { user, permissions, limits, expiry, .. } = admission;
        let permissions = match self.options.auth_of(client).delegation() {
            Some(delegation) => delegation.limit(account, permissions),
            None => permissions,
        };
        client.is_from_callout = true;
        let metadata = client.metadata.get_or_insert_default();
        metadata.claim = Some(Claim::User(user.clone()));
        // As the peer has it of users that it made itself.
        metadata.issuer = self.options.accounts.name(account).into();
        let user = Some(user);
        let identity = Identity { user, account, permissions, limits, expiry, issuer: None };
        self.accept_login(slot, identity)
    }

    /// Lets a client in as the user of a JWT. From now on it is like any other user of its account, also at a reload.
    fn admit_by_jwt(&mut self, slot: ConnSlot, admission: Admission) -> Result<(), Disconnect> {
        let Some(client) = self.sessions.get_mut(slot) else { return Ok(()) };
        let Admission { user, jwt, .. } = admission;
        client.login = Some(Box::new(Login { jwt, ..Login::default() }));
        let auth = self.options.auth_of(client);
        let identity = match auth.check_signed(&client.credentials(None, self.now)) {
            Verdict::Accepted(identity) => identity,
            refused => return self.apply_verdict(slot, refused),
        };
        let metadata = client.metadata.get_or_insert_default();
        metadata.claim = Some(Claim::User(user.clone()));
        metadata.issuer = identity.issuer.unwrap_or_default();
        self.accept_login(slot, Identity { user: Some(user), issuer: None, ..identity })
    }
}
