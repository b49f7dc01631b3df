//! Fetches the JWT of an account that this server does not have yet.
//!
//! In operator mode, a client can log in to an account that the server has never seen. The login
//! then waits while the server asks an *account server* by HTTP (the URL resolver), or tries its
//! resolver's directory and then asks the full resolvers in the system account. A *load* fetches
//! the account, and also every missing account that it imports from. All of them take effect
//! together, so that the first client already has its imports.
//!
//! A cache also loads its accounts again when a link to a full resolver comes up, because it has
//! missed the pushes, and so the revocations, of the time in which it was cut off. It repeats that
//! after each `ttl`, because the link that was down may have been further away.
//!
//! A peer that has not authenticated can cause a load just by naming an account, so the work is
//! bounded:
//!
//! - Logins to the same account share one load, and the load is cancelled when no login waits for
//!   it any more.
//! - Only a limited number of requests is in flight. Each holds a *slot*, and the other requests
//!   wait in a fair queue.
//! - A request that gets no response gives up its slot if others are waiting. For example, a peer
//!   names 256 accounts that do not exist, which takes all slots for full resolvers. After 50 ms
//!   those requests make way, so a valid login need not wait for their timeouts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ringmesh_auth::jwt::{self, Jwt};
use ringmesh_base::ids::AccountId;
use ringmesh_base::system::{ResolverLink, Scope};
use ringmesh_base::throttle::Throttle;
use ringmesh_config::{Options, Resolver, RouteUrl};
use ringmesh_proto::headers;
use ringmesh_routing::router::{Delivered, Delivery, InternalId};
use ringmesh_shard::{AccountRequest, InternalCommand, ShardCommand};
use ringmesh_transport::tls::TlsConnector;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::timeout;
use url::Url;

use super::account_store::decode_for;
use super::control::Control;
use super::descriptors::Shares;
use super::fair_queue::{FairSlots, Source};
use super::http::Client;
use super::logins::{LoginTasks, Registration};
use super::system::SystemEvents;

/// Maximum requests to full resolvers that await their first response. More could overflow the
/// queue of a resolver's control plane.
const REQUESTS_MAX: usize = 256;
/// How long a request to full resolvers keeps its slot while other requests wait. A response that
/// arrives after that is still accepted.
const REQUEST_SLOT_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a request to the account server keeps its connection while others wait.
const CONNECTION_SLOT_TIMEOUT: Duration = Duration::from_millis(500);
/// The size limit of a JWT from the account server. A valid JWT has at most 1 MiB.
const JWT_BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// Maximum lookups at once for the exporters of one account, or for the refresh of a cache.
const PARALLEL_MAX: usize = 16;
/// The least time between two warnings about failed lookups, which any peer can cause.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// An account JWT from a trusted operator, decoded and as text.
type Fetched = (Jwt<jwt::Account>, String);

/// The lookups in progress.
pub(super) struct Lookups {
    /// The loads in progress, by account.
    loads: RefCell<BTreeMap<Box<str>, Load>>,
    /// The prefix of reply subjects, which end in the number of the request.
    inbox: String,
    requests: RefCell<BTreeMap<u64, watch::Sender<Responses>>>,
    last_request: Cell<u64>,
    request_slots: Rc<FairSlots>,
    connection_slots: Rc<FairSlots>,
    /// Signals that a link to a full resolver has come up.
    link_up: Notify,
    warnings: RefCell<Throttle>,
}

/// The responses to one request to the full resolvers.
#[derive(Default)]
struct Responses {
    /// The first JWT.
    jwt: Option<String>,
    /// How many resolvers have responded that they lack the account.
    empty: usize,
}

/// A load in progress. It is cancelled when the last receiver of `done` is dropped.
struct Load {
    /// Dropping all senders wakes the waiters.
    done: watch::Sender<()>,
    /// A receiver of `done`, for a load that the server itself needs. The load then continues
    /// although no login waits for it.
    own: Option<watch::Receiver<()>>,
    /// The account, and those of its exporters that the load has asked for so far.
    accounts: BTreeSet<String>,
}

impl Lookups {
    pub(super) fn new(server_id: &str) -> Self {
        Self {
            loads: RefCell::default(),
            inbox: format!("$SYS._INBOX.{server_id}.lookup."),
            requests: RefCell::default(),
            last_request: Cell::new(0),
            request_slots: FairSlots::new(REQUESTS_MAX),
            connection_slots: FairSlots::new(Shares::current().account_server()),
            link_up: Notify::new(),
            warnings: RefCell::default(),
        }
    }

    /// Whether a load in progress has asked for the account's JWT.
    pub(super) fn is_loading(&self, account: &str) -> bool {
        self.loads.borrow().values().any(|load| load.accounts.contains(account))
    }

    /// Logs a failed lookup: as a warning, or for debugging if there was a warning recently.
    pub(super) fn log_failure(&self, reason: &str) {
        if self.warnings.borrow_mut().admit(crate::read_clocks().now, WARNING_INTERVAL) {
            tracing::warn!("Account fetch failed: {reason}");
        } else {
            tracing::debug!("Account fetch failed: {reason}");
        }
    }

    /// Removes the responses of full resolvers from `messages`.
    pub(super) fn take_responses(&self, messages: &mut Vec<Delivered>) {
        for response in
            messages.extract_if(.., |message| message.subscription == InternalId::LookupResponses)
        {
            let payload = headers::strip(&response.body, response.header_len);
            let number = String::from_utf8_lossy(&response.subject);
            let number = number.strip_prefix(&*self.inbox).and_then(|digits| digits.parse().ok());
            let requests = self.requests.borrow();
            if let Some(sender) = number.and_then(|number| requests.get(&number))
                && sender.borrow().jwt.is_none()
            {
                sender.send_modify(|responses| match payload {
                    [] => responses.empty += 1,
                    text => responses.jwt = Some(String::from_utf8_lossy(text).into_owned()),
                });
            }
        }
    }

    /// Completes when the account is loaded or its lookup has failed. Completes at once if the
    /// account is loaded already, or if there is no resolver that could look it up.
    pub(super) async fn load_missing(control: &Rc<Control>, account: &str) {
        completion(Self::start_if_missing(control, account)).await;
    }

    /// Starts to load an account, unless it is loaded already.
    pub(super) fn start_if_missing(
        control: &Rc<Control>,
        account: &str,
    ) -> Option<watch::Receiver<()>> {
        if control.has_account_jwt(account) {
            return None;
        }
        Self::start(control, account)
    }

    /// Starts to load an account that the server itself needs, or joins the load in progress.
    pub(super) fn start(control: &Rc<Control>, account: &str) -> Option<watch::Receiver<()>> {
        control.resolver_api()?;
        let done = Self::start_or_join(control, account, Source::default())?;
        control.lookups.loads.borrow_mut().get_mut(account)?.own = Some(done.clone());
        Some(done)
    }

    fn start_or_join(
        control: &Rc<Control>,
        account: &str,
        source: Source,
    ) -> Option<watch::Receiver<()>> {
        let mut loads = control.lookups.loads.borrow_mut();
        if let Some(load) = loads.get(account) {
            return Some(load.done.subscribe());
        }
        // The name may come from an unauthenticated peer, and becomes part of a subject or a URL.
        // Accept only an account's public key.
        if !jwt::is_public_key(account, &['A']) {
            return None;
        }
        let (sender, receiver) = watch::channel(());
        let accounts = BTreeSet::from([account.to_owned()]);
        loads.insert(account.into(), Load { done: sender.clone(), own: None, accounts });
        let control = Rc::clone(control);
        let account = Box::<str>::from(account);
        spawn_local(async move {
            tokio::select! {
                fetched = fetch_with_exporters(&control, &account, source) => {
                    control.add_fetched_accounts(fetched);
                }
                () = sender.closed() => {}
            }
            control.lookups.loads.borrow_mut().remove(&account);
        });
        Some(receiver)
    }

    /// Serves a shard's request, and then lets its connection continue.
    pub(super) fn on_request(control: &Rc<Control>, request: AccountRequest) {
        let AccountRequest { shard, token, address, account } = request;
        let source = address.map(Source::from).unwrap_or_default();
        let load = Self::start_or_join(control, &account, source);
        LoginTasks::spawn(control, shard, token, async move {
            completion(load).await;
            ShardCommand::AccountResolved(token)
        });
    }

    /// Subscribes to the responses of full resolvers if this server looks accounts up there, and
    /// starts to keep a cache current.
    pub(super) fn begin(control: &Rc<Control>) {
        match control.options().operator.as_ref().map(|operator| &operator.resolver) {
            Some(Resolver::Memory | Resolver::Url(_)) | None => return,
            Some(Resolver::Full(_)) => {}
            Some(cache @ Resolver::Cache(directory)) => {
                spawn_local(keep_current(Rc::clone(control), cache.timeout(), directory.ttl));
            }
        }
        control.send_to_first(ShardCommand::Internal(InternalCommand::Subscribe {
            id: InternalId::LookupResponses,
            account: AccountId::SYSTEM,
            subject: format!("{}*", control.lookups.inbox).into_bytes().into(),
            queue: None,
            scope: Scope::Cluster,
        }));
    }

    pub(super) fn on_resolver_link(&self, change: ResolverLink) {
        if change == ResolverLink::Up {
            self.link_up.notify_one();
        }
    }

    /// Requests an account's JWT from the full resolvers. Fails as soon as all of them have
    /// responded that they lack it.
    async fn request(
        &self,
        control: &Control,
        account: &str,
        source: Source,
    ) -> Result<String, String> {
        let Some(limit) =
            control.options().operator.as_ref().map(|operator| operator.resolver.timeout())
        else {
            return Err("there is no operator".into());
        };
        let timed_out = || format!("fetching jwt of {account} timed out");
        let slot =
            timeout(limit, self.request_slots.acquire(source)).await.map_err(|_| timed_out())?;
        let number = self.last_request.replace(self.last_request.get() + 1);
        let (sender, mut receiver) = watch::channel(Responses::default());
        let _registration = Registration::new(&self.requests, number, sender);
        let (respond, recipients) = oneshot::channel();
        control.send_to_first(ShardCommand::RequestAccount {
            account: account.into(),
            reply: format!("{}{number}", self.inbox).into_bytes(),
            // The lookup may have been cancelled meanwhile.
            respond: Box::new(|delivery| respond.send(delivery).unwrap_or_default()),
        });
        let response = async {
            let recipients = recipients.await.ok()?;
            let is_complete = |responses: &Responses| {
                responses.jwt.is_some() || responses.empty >= expected(control, recipients)
            };
            // Free the slot at the first response of another server, even an empty one, or when
            // other requests have to wait for it. Then keep waiting for a JWT, without the slot.
            let is_answered = |responses: &Responses| {
                responses.empty > recipients.own as usize || is_complete(responses)
            };
            tokio::select! {
                _ = receiver.wait_for(is_answered) => {}
                () = slot.contended(REQUEST_SLOT_TIMEOUT) => {}
            }
            drop(slot);
            receiver.wait_for(is_complete).await.ok()?.jwt.clone()
        };
        let jwt = timeout(limit, response).await;
        // Other caches never respond, so the lookup of a deleted account may also time out.
        if !matches!(jwt, Ok(Some(_))) && receiver.borrow().empty > 0 {
            control.on_account_not_found(account);
        }
        let jwt = jwt.map_err(|_| timed_out())?;
        jwt.ok_or_else(|| format!("account jwt of {account} not found"))
    }

    /// Runs a request to the account server once it may have a connection.
    async fn with_connection(
        &self,
        source: Source,
        limit: Duration,
        request: impl Future<Output = Result<String, String>>,
    ) -> Result<String, String> {
        let overloaded = || "the account server is too slow for the number of lookups".to_owned();
        let slot = timeout(limit, self.connection_slots.acquire(source)).await;
        let slot = slot.map_err(|_| overloaded())?;
        tokio::select! {
            response = request => response,
            () = slot.contended(CONNECTION_SLOT_TIMEOUT) => Err(overloaded()),
        }
    }
}

/// How many responses to expect to a request that went to `recipients`, among which may be this
/// server's own resolver.
fn expected(control: &Control, recipients: Delivery) -> usize {
    let own = recipients.own as usize;
    if (Delivery { own: 0, ..recipients }).has_no_recipient() {
        return own;
    }
    // If no other server is known, the recipient may be a client that serves JWTs.
    own + control.system.as_ref().map_or(0, SystemEvents::other_resolvers).max(1)
}

/// Refreshes a cache whenever a link comes up, and once more after `settling`. At first, the link
/// may not carry responses yet, or a resolver may respond that has yet to catch up itself.
/// From then on, it refreshes the cache after each `ttl`.
async fn keep_current(control: Rc<Control>, settling: Duration, ttl: Option<Duration>) {
    let link_up = &control.lookups.link_up;
    let mut delay: Option<Duration> = None;
    loop {
        let is_new_link = if let Some(delay) = delay {
            timeout(delay, link_up.notified()).await.is_ok()
        } else {
            link_up.notified().await;
            true
        };
        refresh(&control).await;
        delay = if is_new_link { Some(settling) } else { ttl.map(|ttl| ttl.max(settling)) };
    }
}

/// Loads all loaded accounts again. An account whose lookup fails keeps its JWT.
async fn refresh(control: &Rc<Control>) {
    let accounts = control.account_store().map(|store| store.names()).unwrap_or_default();
    let mut running = JoinSet::new();
    for account in accounts {
        if running.len() == PARALLEL_MAX {
            running.join_next().await;
        }
        running.spawn_local(completion(Lookups::start(control, &account)));
    }
    running.join_all().await;
}

/// Waits for the end of a load, if one was started or joined.
async fn completion(load: Option<watch::Receiver<()>>) {
    if let Some(mut load) = load {
        // No value is ever sent, so this ends when the sender is dropped.
        while load.changed().await.is_ok() {}
    }
}

/// Fetches an account and, transitively, its exporters that are not loaded.
async fn fetch_with_exporters(
    control: &Rc<Control>,
    account: &str,
    source: Source,
) -> Vec<Fetched> {
    let mut wanted = vec![account.to_owned()];
    let mut running = JoinSet::new();
    let mut fetched = Vec::new();
    loop {
        while running.len() < PARALLEL_MAX
            && let Some(account) = wanted.pop()
        {
            running.spawn_local(fetch(Rc::clone(control), account, source));
        }
        match running.join_next().await {
            None => return fetched,
            Some(Ok(Ok((jwt, text)))) => {
                let exporters = jwt.claims.imports.iter().map(|import| import.account.clone());
                let missing = exporters.filter(|key| !control.has_account_jwt(key));
                let missing = missing.filter(|key| jwt::is_public_key(key, &['A']));
                let mut loads = control.lookups.loads.borrow_mut();
                let load = loads.get_mut(account).expect("a load is listed until it has ended");
                wanted.extend(missing.filter(|key| load.accounts.insert(key.clone())));
                fetched.push((jwt, text));
            }
            Some(Ok(Err(reason))) => control.lookups.log_failure(&reason),
            Some(Err(error)) => tracing::error!("Account fetch failed: {error}"),
        }
    }
}

async fn fetch(control: Rc<Control>, account: String, source: Source) -> Result<Fetched, String> {
    let resolver = control.options().operator.as_ref().map(|operator| operator.resolver.clone());
    let text = match &resolver {
        Some(resolver @ Resolver::Url(url)) => {
            let tls = control.derived().tls.resolver.clone();
            let request = get(resolver, url, &account, tls.as_ref());
            control.lookups.with_connection(source, resolver.timeout(), request).await?
        }
        Some(Resolver::Memory | Resolver::Full(_) | Resolver::Cache(_)) | None => {
            let file = (control.account_store().zip(control.options().operator.as_ref()))
                .and_then(|(store, operator)| store.newer_file(operator, &account));
            match file {
                Some(text) => text,
                None => {
                    let response = control.lookups.request(&control, &account, source).await;
                    response.map_err(|reason| with_remedy(&control, &account, reason))?
                }
            }
        }
    };
    let failed = |reason: String| format!("JWT of {account}: {reason}");
    let jwt = decode_for(&account, &text).map_err(failed)?;
    // The issuer is checked here, so that the imports of an untrusted JWT cause no further lookups.
    if let Some(operator) = &control.options().operator {
        operator.check(&jwt).map_err(failed)?;
    }
    Ok((jwt, text))
}

/// Adds a remedy to a failed lookup if it locks out the users of the system account, whom
/// nats-server admits without the account's JWT.
fn with_remedy(control: &Control, account: &str, reason: String) -> String {
    let is_missing = control.derived().accounts.get(AccountId::SYSTEM).jwt.is_none();
    if is_missing && account == control.options().system_account {
        format!("{reason}. The system account admits nobody without it: add it to resolver_preload")
    } else {
        reason
    }
}

async fn get(
    resolver: &Resolver,
    url: &RouteUrl,
    account: &str,
    tls: Option<&TlsConnector>,
) -> Result<String, String> {
    // nats-server's resolver ignores the proxies of the environment. They are usually set for other
    // programs, and could not reach an account server on the internal network.
    let client = Client { tls: tls.cloned(), ..Client::default() };
    let request = async {
        let jwt =
            client.get(location(url, account).map_err(io::Error::other)?, JWT_BYTES_MAX).await?;
        Ok(String::from_utf8_lossy(&jwt).into_owned())
    };
    let response: Result<io::Result<_>, _> = timeout(resolver.timeout(), request).await;
    let response = response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    response.map_err(|error| format!("could not fetch <\"{url}{}{account}\">: {error}", url.path))
}

/// The URL of an account's JWT, with the credentials of the account server.
fn location(server: &RouteUrl, account: &str) -> Result<Url, url::ParseError> {
    let encode = |part: &Option<String>| {
        utf8_percent_encode(part.as_deref().unwrap_or_default(), NON_ALPHANUMERIC).to_string()
    };
    // Empty credentials count as none.
    let login = format!("{}:{}@", encode(&server.user), encode(&server.password));
    Url::parse(&format!("{}://{login}{}{}{account}", server.scheme, server.address(), server.path))
}

/// Checks that the account server, if there is one, responds. Otherwise nobody could log in.
pub(super) async fn probe(options: &Options, tls: Option<&TlsConnector>) -> Result<(), String> {
    match options.operator.as_ref().map(|operator| &operator.resolver) {
        Some(resolver @ Resolver::Url(url)) => get(resolver, url, "", tls).await.map(drop),
        Some(Resolver::Memory | Resolver::Full(_) | Resolver::Cache(_)) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_a_resolver_may_be_international() {
        let server = RouteUrl {
            scheme: "http".into(),
            host: "bücher.example".into(),
            port: 9090,
            user: None,
            password: None,
            path: "/jwt/".into(),
        };
        let url = location(&server, "A").unwrap();
        assert_eq!(url.as_str(), "http://xn--bcher-kva.example:9090/jwt/A");
    }
}
