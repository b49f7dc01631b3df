//! Auth callout: asks an external service whether a client may log in.
//!
//! The client's shard hands the login to the control thread. The control thread signs a request,
//! and publishes it through the first shard in the service's account. The response arrives on an
//! inbox with a random name. The control thread verifies it, and sends the shard either the
//! client's account and permissions, or the reason for a rejection.
//!
//! Anyone who can connect can cause a callout. Signing and verifying therefore run on blocking
//! threads, two at a time. The waiting tasks are served in rotation by client address, so that a
//! flood from one address does not lock out the other addresses.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ringmesh_auth::callout::{Admission, Callout, RequestError, SUBJECT, ServerDetails};
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::system::{CalloutRefusal, Scope};
use ringmesh_config::{GLOBAL_ACCOUNT, Options};
use ringmesh_monitor::Source as _;
use ringmesh_proto::headers;
use ringmesh_proto::info::COMPATIBLE_VERSION;
use ringmesh_routing::router::{Delivered, InternalId};
use ringmesh_shard::{
    CalloutOutcome, CalloutPurpose, CalloutRequest, CalloutResult, InternalCommand, ShardCommand,
};
use tokio::sync::{Mutex, oneshot};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::timeout;

use super::account_lookup::Lookups;
use super::control::Control;
use super::fair_queue::{FairSlots, Source};
use super::logins::{LoginTasks, Registration};

/// Maximum concurrent signing and verification tasks.
const CRYPTO_TASKS_MAX: usize = 2;

/// The length of each of the two random tokens in a reply subject: the inbox's name and the request
/// id.
const NAME_LEN: usize = 8;

/// The reason for a rejection when the server could not make the callout at all.
const FAILED: &str = "Authorization callout failed";

/// A client's account and permissions, or the reason for its rejection.
type Verdict = Result<(AccountId, Admission), String>;

/// Pending callout requests.
pub(super) struct Callouts {
    /// The inbox prefix, to which the request id is appended.
    inbox: String,
    secrets: RefCell<Secrets>,
    /// The requests that await a response, by request id.
    waiting: RefCell<BTreeMap<String, oneshot::Sender<Box<[u8]>>>>,
    /// Accounts in which the inbox is subscribed.
    subscribed: RefCell<BTreeSet<AccountId>>,
    /// Limits the signing and verification tasks, and shares them among client addresses.
    work: Rc<FairSlots>,
    /// Held during a request about a client that is logged in, so that the service gets one such
    /// request at a time however many shards there are.
    recheck_lock: Mutex<()>,
}

impl Callouts {
    pub(super) fn new(mut secrets: Secrets) -> Self {
        Self {
            inbox: format!("$SYS._INBOX.{}.", secrets.name(NAME_LEN)),
            secrets: RefCell::new(secrets),
            waiting: RefCell::default(),
            subscribed: RefCell::default(),
            work: FairSlots::new(CRYPTO_TASKS_MAX),
            recheck_lock: Mutex::default(),
        }
    }

    /// Signs or verifies on a blocking thread, when it is the turn of `source`.
    async fn compute<T: Send + 'static>(
        &self,
        source: Source,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let slot = self.work.acquire(source).await;
        // If the callout is cancelled, the blocking thread keeps running. A separate task holds the
        // slot until the thread is done, or a peer could exceed the limit by disconnecting.
        let task = spawn_local(async move {
            let _slot = slot;
            spawn_blocking(work).await.ok()
        });
        task.await.ok()?
    }

    /// Removes callout responses from `messages` and completes their requests.
    pub(super) fn take_responses(&self, messages: &mut Vec<Delivered>) {
        for response in
            messages.extract_if(.., |message| message.subscription == InternalId::CalloutResponses)
        {
            let request = std::str::from_utf8(&response.subject).ok();
            let request = request.and_then(|subject| subject.strip_prefix(&*self.inbox));
            let waiting = request.and_then(|name| self.waiting.borrow_mut().remove(name));
            if let Some(waiting) = waiting {
                let payload = headers::strip(&response.body, response.header_len);
                // The request may have timed out.
                crate::ignore_closed(waiting.send(payload.into()));
            }
        }
    }
}

/// Logs callout accounts and users that do not exist.
pub(super) fn warn(options: &Options) {
    let Some(callout) = &options.authorization.callout else { return };
    if !has_account(options, &callout.account) {
        tracing::error!("Authorization callout account {:?} not valid", callout.account);
    }
    for name in &callout.users {
        // The configuration may have a single `user` instead of a list of users.
        let is_only = options.authorization.user.as_ref() == Some(name);
        if !is_only && !options.users().any(|(_, user)| user.user == *name) {
            tracing::error!("Authorization callout user {name:?} not valid: there is no such user");
        }
    }
}

fn has_account(options: &Options, name: &str) -> bool {
    name == GLOBAL_ACCOUNT
        || (options.has_system_account() && name == options.system_account)
        || options.accounts.iter().any(|account| account.name == name)
}

impl Control {
    /// Subscribes to the inbox in `account`, once.
    fn subscribe_inbox(&self, account: AccountId) {
        if !self.callouts.subscribed.borrow_mut().insert(account) {
            return;
        }
        self.send_to_first(ShardCommand::Internal(InternalCommand::Subscribe {
            id: InternalId::CalloutResponses,
            account,
            subject: format!("{}*", self.callouts.inbox).into_bytes().into(),
            queue: None,
            scope: Scope::Cluster,
        }));
    }

    /// Spawns the callout for a client.
    pub(super) fn call_out(self: &Rc<Self>, request: CalloutRequest) {
        let control = Rc::clone(self);
        match request.purpose {
            CalloutPurpose::Login(token) => {
                LoginTasks::spawn(self, request.shard, token, async move {
                    let admission = control.authorize(request).await;
                    ShardCommand::Callout(Box::new(CalloutOutcome { token, admission }))
                });
            }
            // A check after a reload is never cancelled, because the shard's next check waits for
            // this task.
            CalloutPurpose::Recheck => drop(spawn_local(async move {
                let shard = request.shard;
                let _lock = control.callouts.recheck_lock.lock().await;
                let result = control.authorize(request).await;
                control.send_to(shard, ShardCommand::CalloutRechecked(Box::new(result)));
            })),
        }
    }

    /// Asks the service, and waits for up to `authorization.timeout`.
    async fn authorize(self: &Rc<Self>, request: CalloutRequest) -> CalloutResult {
        let service = request.account;
        let refusal = |reason: String| CalloutRefusal { account: service, reason };
        let callout = self.service(service).ok_or_else(|| refusal(FAILED.into()))?;
        let account = callout.account.clone();
        self.subscribe_inbox(service);
        let name = self.callouts.secrets.borrow_mut().name(NAME_LEN);
        let auth_timeout = self.options().authorization.timeout;
        let verdict = timeout(auth_timeout, self.call_service(callout, &name, request)).await;
        let verdict = verdict.unwrap_or_else(|_| {
            let reason = format!(
                "Authorization callout response not received in time on account {account:?}"
            );
            tracing::debug!("{reason}");
            Err(reason)
        });
        verdict.map_err(refusal)
    }

    /// The callout configuration of an account.
    fn service(self: &Rc<Self>, account: AccountId) -> Option<Callout> {
        let options = self.options();
        let derived = self.derived();
        let details = self.details();
        let server = ServerDetails {
            name: details.server_name.clone(),
            host: details.host.clone(),
            version: COMPATIBLE_VERSION.to_owned(),
            cluster: derived.cluster.name.clone(),
            tags: options.server_tags.clone(),
        };
        let name = derived.accounts.name(account);
        let keys = self.keys();
        if let Some(callout) = &options.authorization.callout {
            return Some(Callout {
                account: callout.account.clone(),
                signers: vec![callout.issuer.clone()],
                target_accounts: None,
                xkey: callout.xkey.clone(),
                keys,
                server,
            });
        }
        // In operator mode the account's JWT configures the callout, and the account's name is its
        // public key.
        let jwt = options.accounts.iter().find(|account| account.name == name)?.jwt.as_ref()?;
        let claims = &jwt.jwt.claims;
        // The account may have dropped its callout since the client logged in. Its users must then
        // not be sent the client's password.
        if claims.authorization.auth_users.is_empty() {
            return None;
        }
        let target_accounts = claims.authorization.allowed_accounts.iter().cloned();
        let xkey = Some(&claims.authorization.xkey).filter(|key| !key.is_empty());
        Some(Callout {
            account: name.to_owned(),
            signers: jwt.jwt.unscoped_keys().map(str::to_owned).collect(),
            target_accounts: Some(target_accounts.chain([name.into()]).collect()),
            xkey: xkey.map(|key| key.to_string()),
            keys,
            server,
        })
    }

    async fn call_service(
        self: &Rc<Self>,
        callout: Callout,
        name: &str,
        request: CalloutRequest,
    ) -> Verdict {
        let CalloutRequest { account, callout_client, .. } = request;
        let service = callout.account.clone();
        let auth_timeout = self.options().authorization.timeout;
        let source = callout_client.address.into();
        let signed = self.callouts.compute(source, move || {
            let pending =
                callout.build_request(&callout_client, crate::read_clocks().wall, auth_timeout);
            (callout, callout_client, pending)
        });
        let (callout, callout_client, pending) = signed.await.ok_or(FAILED)?;
        let mut pending = pending.map_err(|error| match error {
            RequestError::UntrustedCertificate => "The client's certificate is no longer trusted",
            RequestError::Key(error) => {
                tracing::error!("Cannot create auth callout request: {error}");
                FAILED
            }
        })?;
        let (sender, receiver) = oneshot::channel();
        let _registration = Registration::new(&self.callouts.waiting, name.to_owned(), sender);
        let mut body = std::mem::take(&mut pending.body);
        body.extend_from_slice(b"\r\n");
        self.send_to_first(ShardCommand::Internal(InternalCommand::Publish {
            principal: Principal::Server,
            account,
            subject: SUBJECT.into(),
            reply: Some(format!("{}{name}", self.callouts.inbox).into_bytes()),
            header_len: pending.header_len,
            body,
        }));
        let response = receiver.await.map_err(|_| FAILED)?;
        // The account may have withdrawn a signing key or an allowed account during the wait.
        let callout = Callout { xkey: callout.xkey, ..self.service(account).ok_or(FAILED)? };
        let verified = self.callouts.compute(source, move || {
            let verified = callout.verify_response(
                &pending,
                &callout_client,
                &response,
                crate::read_clocks().wall,
            );
            verified.map_err(|denial| callout.explain(&denial))
        });
        let verified = verified.await.ok_or(FAILED)?;
        if let Ok(admission) = &verified {
            // In operator mode, the service may assign an account whose JWT is not loaded yet.
            Lookups::load_missing(self, &admission.account).await;
        }
        let verdict = verified.and_then(|admission| self.assigned_account(&service, admission));
        verdict.inspect_err(|reason| tracing::warn!("{reason}"))
    }

    /// Looks up the account that the service assigned.
    fn assigned_account(&self, service: &str, admission: Admission) -> Verdict {
        let name = &*admission.account;
        match self.derived().accounts.find_present(name) {
            Some(account) => Ok((account, admission)),
            None => Err(format!(
                "No valid account {name:?} for auth callout response on account {service:?}: account missing"
            )),
        }
    }
}
