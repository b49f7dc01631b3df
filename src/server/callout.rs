//! Asks the service that decides about log-ins, and passes its word on to the shard of the client.
//!
//! Requests leave by the first shard, as all messages of the server's own. Answers come to an inbox in the service's
//! account. Keys are used on threads beside the control loop, a few at a time.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::auth::callout::{Admission, Callout, SUBJECT, ServerDetails};
use crate::auth::permissions::Principal;
use crate::base::ids::AccountId;
use crate::config::{GLOBAL_ACCOUNT, Options};
use crate::routing::router::Delivered;
use crate::server::monitor::Source;
use crate::shard::{
    CALLOUT_ANSWERS, CalloutOutcome, CalloutRequest, InternalCommand, Scope, ShardCommand,
};

use super::control::{Control, wall_clock};

/// Threads that sign and check at one time.
const AT_WORK: usize = 2;

/// Requests whose answers have not come.
pub(super) struct Callouts {
    /// Where answers come, up to the name of the request.
    inbox: String,
    waiting: RefCell<BTreeMap<String, oneshot::Sender<Box<[u8]>>>>,
    /// Accounts in which the server listens for answers.
    heard_in: RefCell<BTreeSet<AccountId>>,
    work: Arc<Semaphore>,
}

impl Callouts {
    pub(super) fn new(random: &mut fastrand::Rng) -> Self {
        Self {
            inbox: format!("$SYS._INBOX.{}.", name(random)),
            waiting: RefCell::default(),
            heard_in: RefCell::default(),
            work: Arc::new(Semaphore::new(AT_WORK)),
        }
    }

    /// Takes the answers out of messages for the server.
    pub(super) fn take_answers(&self, messages: &mut Vec<Delivered>) {
        for answer in messages.extract_if(.., |it| it.subscription == CALLOUT_ANSWERS) {
            let request = std::str::from_utf8(&answer.subject).ok();
            let request = request.and_then(|subject| subject.strip_prefix(&*self.inbox));
            let waiting = request.and_then(|name| self.waiting.borrow_mut().remove(name));
            if let Some(waiting) = waiting {
                let payload = answer.body.get(answer.header_len as usize..).unwrap_or_default();
                // The time for it may be over.
                let _ = waiting.send(payload.into());
            }
        }
    }
}

/// The last part of a subject for answers.
fn name(random: &mut fastrand::Rng) -> String {
    const LEN: usize = 8;
    (0..LEN).map(|_| random.alphanumeric()).collect()
}

/// Names what is missing for a service that decides about log-ins.
pub(super) fn warn(options: &Options) {
    let Some(callout) = &options.authorization.callout else { return };
    if !has_account(options, &callout.account) {
        tracing::error!("Authorization callout account {:?} not valid", callout.account);
    }
    for name in &callout.users {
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
    /// Listens for answers in the account of a service.
    fn await_answers(&self, account: AccountId) {
        if !self.callouts.heard_in.borrow_mut().insert(account) {
            return;
        }
        self.tell_first(ShardCommand::Internal(InternalCommand::Subscribe {
            id: CALLOUT_ANSWERS,
            account,
            subject: format!("{}*", self.callouts.inbox).into_bytes().into(),
            queue: None,
            scope: Scope::Cluster,
        }));
    }

    /// Has the service decide about a client, without keeping the loop.
    pub(super) fn call_out(self: &Rc<Self>, request: CalloutRequest) {
        let control = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let (shard, token) = (request.shard, request.token);
            let admission = control.decide(request).await;
            let outcome = Box::new(CalloutOutcome { token, admission });
            control.tell(shard, ShardCommand::Callout(outcome));
        });
    }

    /// The place of a client, if the service gives it one in time.
    async fn decide(self: &Rc<Self>, request: CalloutRequest) -> Option<(AccountId, Admission)> {
        let callout = self.service(request.account)?;
        let account = callout.account.clone();
        self.await_answers(request.account);
        let (name, most) = (name(&mut self.random()), self.options().authorization.timeout);
        let answered = timeout(most, self.ask_service(callout, &name, request)).await;
        self.callouts.waiting.borrow_mut().remove(&name);
        answered.unwrap_or_else(|_| {
            tracing::debug!(
                "Authorization callout response not received in time on account {account:?}"
            );
            None
        })
    }

    /// The service of an account.
    fn service(self: &Rc<Self>, account: AccountId) -> Option<Callout> {
        let (options, known) = (self.options(), self.known());
        let facts = Source::details(self);
        let server = ServerDetails {
            name: facts.server_name.clone(),
            host: facts.host.clone(),
            version: facts.version.clone(),
            cluster: known.cluster.name.clone(),
            tags: facts.tags.clone(),
        };
        let (name, keys) = (known.accounts.name(account), self.keys());
        if let Some(callout) = &options.authorization.callout {
            return Some(Callout {
                account: callout.account.clone(),
                signers: vec![callout.issuer.clone()],
                places: None,
                xkey: callout.xkey.clone(),
                keys,
                server,
            });
        }
        let jwt = options.accounts.iter().find(|it| it.name == name)?.jwt.as_ref()?;
        let claims = &jwt.jwt.claims;
        let signing = claims.signing_keys.iter().map(|key| key.key().to_owned());
        let places = claims.authorization.allowed_accounts.iter().cloned();
        let xkey = Some(&claims.authorization.xkey).filter(|key| !key.is_empty());
        Some(Callout {
            account: name.to_owned(),
            signers: [name.to_owned()].into_iter().chain(signing).collect(),
            places: Some(places.chain([name.into()]).collect()),
            xkey: xkey.map(|key| key.to_string()),
            keys,
            server,
        })
    }

    async fn ask_service(
        &self,
        callout: Callout,
        name: &str,
        request: CalloutRequest,
    ) -> Option<(AccountId, Admission)> {
        let CalloutRequest { account, applicant, .. } = request;
        let service = callout.account.clone();
        let most = self.options().authorization.timeout;
        let work = Arc::clone(&self.callouts.work).acquire_owned().await.ok()?;
        let asked = spawn_blocking(move || {
            let question = callout.ask(&applicant, wall_clock(), most);
            drop(work);
            (callout, applicant, question)
        });
        let (callout, applicant, question) = asked.await.ok()?;
        let mut question = question
            .inspect_err(|error| tracing::error!("Auth callout request cannot be made: {error}"))
            .ok()?;
        let (answer, answered) = oneshot::channel();
        self.callouts.waiting.borrow_mut().insert(name.to_owned(), answer);
        let mut body = std::mem::take(&mut question.body);
        body.extend_from_slice(b"\r\n");
        self.tell_first(ShardCommand::Internal(InternalCommand::Publish {
            principal: Principal::Server,
            account,
            subject: SUBJECT.into(),
            reply: Some(format!("{}{name}", self.callouts.inbox).into_bytes()),
            header_len: question.header_len,
            body,
        }));
        let answer = answered.await.ok()?;
        let work = Arc::clone(&self.callouts.work).acquire_owned().await.ok()?;
        let judged = spawn_blocking(move || {
            let judged = callout.judge(&question, &applicant, &answer, wall_clock());
            drop(work);
            judged.map_err(|denial| callout.explain(&denial))
        });
        let admission = judged.await.ok()?.inspect_err(|reason| tracing::warn!("{reason}")).ok()?;
        self.place(&service, admission)
    }

    /// The account in which the service wants a client.
    fn place(&self, service: &str, admission: Admission) -> Option<(AccountId, Admission)> {
        let (options, known) = (self.options(), self.known());
        let name = &*admission.account;
        let found = known.accounts.find(name.as_bytes()).filter(|_| has_account(&options, name));
        if found.is_none() {
            tracing::warn!(
                "No valid account {name:?} for auth callout response on account {service:?}: account missing"
            );
        }
        found.map(|account| (account, admission))
    }
}
