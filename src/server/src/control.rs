//! The control loop, and the state of the control plane.
//!
//! One thread does everything that is not message traffic. `Control::run` waits for the next event
//! and handles it: a signal, an event from a shard, a result for the mesh or for a system query, or
//! a timer. Handlers do not wait. Work that takes time, such as an account lookup or lame duck
//! mode, runs as a task on the same thread, and shares `Control` through an `Rc`. A task must not
//! hold one of the `RefCell` borrows across an `await`.
//!
//! The control plane never touches a shard's state. After a change, such as a reload or a new
//! account JWT, it derives a complete new set of options and sends that to every shard
//! (`broadcast_options`). A reload first does everything that can fail, and only then replaces the
//! old state, so a rejected reload leaves the old configuration in effect.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::net::IpAddr;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use ringmesh_auth::HashJob;
use ringmesh_auth::account::Accounts;
use ringmesh_auth::callout::ServerKeys;
use ringmesh_auth::jwt::{self, Jwt};
use ringmesh_base::close::CloseReason;
use ringmesh_base::files::{self, Ports, PortsFile};
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::report::{MessageTrace, OcspCacheReport, ReportRequest, ServerDetails};
use ringmesh_base::secrets::Secrets;
use ringmesh_config::{AccountOptions, LeafRemote, Loaded, MonitoringOptions, Options, Reloaded};
use ringmesh_mesh::Event;
use ringmesh_monitor::{MeshView, Monitor, Reports, Source, Verification};
use ringmesh_proto::info::ServerInfo;
use ringmesh_ring::{Clocks, WallTime};
use ringmesh_routing::router::Delivered;
use ringmesh_shard::{AccountReservation, ShardCommand, ShardEvent};
use ringmesh_system_account::{ClaimsRequest, QueryResult, ResolverApi};
use ringmesh_transport::tls::TlsAcceptor;
use rustls_pki_types::CertificateDer;
use tokio::sync::{mpsc, oneshot};

use super::Shared;
use super::account_lookup::Lookups;
use super::account_store::{self, AccountStore, Origin};
use super::backlogs::Backlogs;
use super::callout::Callouts;
use super::certificate_watch::CertificateWatch;
use super::cluster::{self, ClusterInfo, Outcome};
use super::derived::{self, DerivedOptions, Identity};
use super::gateways::Gateways;
use super::leaf_remotes::LeafRemotes;
use super::monitoring::HttpHasher;
use super::revocation::Revocations;
use super::shards::{ShardThreads, Shards};
use super::streams::StoreDir;
use super::system::{self, QueryMessage, SystemEvents};
use super::tls::{Certificates, RELOAD_PATIENCE};
use crate::logging::Logging;
use crate::logins::LoginTasks;
use crate::signals::Signal;

/// The state of the control plane.
pub(super) struct Control {
    loaded: RefCell<Loaded>,
    identity: Identity,
    derived: RefCell<DerivedOptions>,
    cluster: cluster::Handle,
    /// The account JWTs; `None` without an operator, and for the memory resolver.
    accounts: RefCell<Option<AccountStore>>,
    /// System events; `None` without a system account.
    pub(super) system: Option<SystemEvents>,
    /// The tasks that dial the leaf node remotes.
    hubs: LeafRemotes,
    pub(super) gateways: Gateways,
    pub(super) callouts: Callouts,
    pub(super) lookups: Lookups,
    pub(super) logins: LoginTasks,
    pub(super) revocations: Revocations,
    monitor: OnceCell<Weak<Monitor>>,
    http_hasher: HttpHasher,
    shards: RefCell<Shards>,
    files: Files,
    details: Shared<ServerDetails>,
    lame_duck: Cell<bool>,
    /// The shard that `assign_shard` picked last.
    last_assigned: Cell<ShardId>,
    random: RefCell<fastrand::Rng>,
}

/// Channels that the control loop listens to.
pub(super) struct Channels {
    /// Signals of this process.
    pub(super) signals: mpsc::UnboundedReceiver<Signal>,
    /// Requests to shut down, from the program that embeds the server.
    pub(super) stop: mpsc::UnboundedReceiver<()>,
    /// Events from the shards.
    pub(super) shard_events: cluster::ShardEvents,
    /// Asynchronous results for the mesh.
    pub(super) mesh_results: mpsc::UnboundedReceiver<Event>,
    /// Messages from system query tasks.
    pub(super) queries: mpsc::UnboundedReceiver<QueryMessage>,
}

/// Owns the ports file.
pub(super) struct Files {
    program: String,
    ports: Ports,
    ports_file: RefCell<Option<PortsFile>>,
}

impl Files {
    pub(super) fn new(program: String, ports: Ports) -> Self {
        Self { program, ports, ports_file: RefCell::default() }
    }

    /// Replaces the ports file, if one is configured. Failure is not fatal.
    pub(super) fn write_ports(&self, options: &Options) {
        *self.ports_file.borrow_mut() = None;
        let Some(directory) = &options.ports_file_dir else { return };
        match PortsFile::write(Path::new(directory), &self.program, &self.ports) {
            Ok(file) => *self.ports_file.borrow_mut() = Some(file),
            Err(error) => tracing::error!("{error}"),
        }
    }
}

/// Whether the control loop continues.
pub(super) enum Next {
    /// Wait for the next event.
    Wait,
    /// Shut down.
    End,
}

impl Control {
    #[expect(clippy::too_many_arguments, reason = "startup creates each part separately")]
    pub(super) fn new(
        loaded: Loaded,
        identity: Identity,
        derived: DerivedOptions,
        cluster: cluster::Handle,
        accounts: Option<AccountStore>,
        shards: Shards,
        files: Files,
        mut secrets: Secrets,
    ) -> (Self, mpsc::UnboundedReceiver<QueryMessage>) {
        let start = crate::read_clocks();
        let details = ServerDetails {
            start,
            config_load_time: start.wall,
            ..derived::monitoring(&loaded, &identity, &derived, shards.count())
        };
        let (system, queries) = SystemEvents::new(&loaded.options, &details, &derived.accounts);
        let random = fastrand::Rng::with_seed(secrets.number());
        let control = Self {
            lookups: Lookups::new(&identity.info.server_id),
            logins: LoginTasks::default(),
            revocations: Revocations::new(),
            loaded: RefCell::new(loaded),
            identity,
            derived: RefCell::new(derived),
            cluster,
            accounts: RefCell::new(accounts),
            system,
            hubs: LeafRemotes::default(),
            gateways: Gateways::default(),
            callouts: Callouts::new(secrets),
            monitor: OnceCell::new(),
            http_hasher: HttpHasher::new(),
            shards: RefCell::new(shards),
            files,
            details: RefCell::new(Arc::new(details)),
            lame_duck: Cell::new(false),
            last_assigned: Cell::default(),
            random: RefCell::new(random),
        };
        (control, queries)
    }

    /// Sets the monitor, which also serves system requests.
    pub(super) fn set_monitor(&self, monitor: &Rc<Monitor>) {
        self.monitor.get_or_init(|| Rc::downgrade(monitor));
    }

    pub(super) fn monitor(&self) -> Option<Rc<Monitor>> {
        self.monitor.get()?.upgrade()
    }

    /// Sends a command to the first shard, which publishes the server's own messages.
    pub(super) fn send_to_first(&self, command: ShardCommand) {
        self.send_to(ShardId::FIRST, command);
    }

    /// Picks the shard for a leaf node remote or an outbound gateway, round-robin. The connection
    /// stays on that shard when it reconnects. The first shard is picked last, because it also runs
    /// the JetStream API.
    pub(super) fn assign_shard(&self) -> ShardId {
        let shard = (self.last_assigned.get().0 + 1) % self.shards.borrow().count();
        self.last_assigned.set(ShardId(shard));
        ShardId(shard)
    }

    /// Sends a command to one shard.
    pub(super) fn send_to(&self, shard: ShardId, command: ShardCommand) {
        self.shards.borrow().send_to(shard, command);
    }

    /// Sends a command to every shard, in id order.
    pub(super) fn send_to_each(&self, command: impl FnMut() -> ShardCommand) {
        self.shards.borrow().broadcast(command);
    }

    /// Whether the server is in lame duck mode.
    pub(super) fn is_lame_duck(&self) -> bool {
        self.lame_duck.get()
    }

    /// The current options.
    pub(super) fn options(&self) -> Ref<'_, Options> {
        Ref::map(self.loaded.borrow(), |loaded| &loaded.options)
    }

    pub(super) const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Forks an RNG for a task.
    pub(super) fn random(&self) -> fastrand::Rng {
        self.random.borrow_mut().fork()
    }

    /// Runtime state derived from the options.
    pub(super) fn derived(&self) -> Ref<'_, DerivedOptions> {
        self.derived.borrow()
    }

    /// Fields of INFO that never change.
    pub(super) const fn info(&self) -> &ServerInfo {
        &self.identity.info
    }

    /// The server's nkey and xkey.
    pub(super) fn keys(&self) -> Arc<ServerKeys> {
        Arc::clone(&self.identity.keys)
    }

    /// Rebuilds the server details for monitoring.
    fn refresh_details(&self, config_load_time: WallTime) {
        let before = Arc::clone(&self.details.borrow());
        let loaded = self.loaded.borrow();
        let derived = self.derived.borrow();
        let details = ServerDetails {
            start: before.start,
            http_port: before.http_port,
            https_port: before.https_port,
            config_load_time,
            ..derived::monitoring(&loaded, &self.identity, &derived, before.shards)
        };
        *self.details.borrow_mut() = Arc::new(details);
        self.refresh_gateway_urls();
    }

    /// Updates the URLs of remote gateways in the server details.
    pub(super) fn refresh_gateway_urls(&self) {
        Arc::make_mut(&mut self.details.borrow_mut()).gateway_urls =
            self.gateways.known_addresses();
    }

    /// Records the bound monitoring port.
    pub(super) fn set_monitor_port(&self, port: u16) {
        let mut details = (**self.details.borrow()).clone();
        let is_secure = self.loaded.borrow().options.https_port.is_some();
        *(if is_secure { &mut details.https_port } else { &mut details.http_port }) = port;
        *self.details.borrow_mut() = Arc::new(details);
    }

    /// Runs until shutdown. Calls `on_ready` once, when the server accepts clients and serves
    /// system requests. An embedded server has no `logging` of its own.
    ///
    /// Returns the threads of the shards, which are still closing their stores and connections.
    pub(super) async fn run(
        self: &Rc<Self>,
        mut channels: Channels,
        logging: Option<&Logging>,
        on_ready: impl FnOnce(),
    ) -> ShardThreads {
        let (done, mut lame_duck_done) = mpsc::unbounded_channel();
        self.revocations.configure(&self.options());
        self.step_mesh(None);
        Lookups::begin(self);
        self.subscribe_dashboard();
        self.start_system_events().await;
        let mut on_ready = Some(on_ready);
        self.save_bindings();
        self.hubs.reconcile(self);
        self.dial_gateways();
        tokio::task::spawn_local(crate::capacity::watch(Rc::clone(self)));
        tokio::task::spawn_local(crate::storage_limit::watch(Rc::clone(self)));
        let mut certificates = CertificateWatch::new();
        let (mut requests, mut traces) = (Backlogs::new(), Backlogs::new());
        // The shard events that arrived during a step of a backlog, and precede the next step.
        let mut events_ahead = 0_usize;
        // When the wall clock was last read, so that `outdated` notices if it is set back.
        let mut checked = self.details.borrow().start;
        loop {
            if let Some(on_ready) = on_ready.take_if(|_| !self.is_starting()) {
                self.shards.borrow().admit_clients();
                tracing::info!("Server is ready");
                on_ready();
            }
            let has_operator = self.options().operator.is_some();
            let has_tls_files = self.derived().tls.fingerprint.is_some();
            let outdated_at =
                self.options().operator.as_ref().and_then(|operator| operator.outdated_at);
            let next = tokio::select! {
                Some(signal) = channels.signals.recv() => self.on_signal(signal, logging, &done),
                Some(notice) = channels.shard_events.recv() => {
                    events_ahead = events_ahead.saturating_sub(1);
                    self.on_shard_event(notice, &mut requests, &mut traces)
                }
                Some(deliveries) = async { requests.take_next() }, if events_ahead == 0 => {
                    let next = self.on_deliveries(deliveries);
                    // During a flood this branch is always ready, and would starve the tasks that
                    // run queries and serve HTTP.
                    tokio::task::yield_now().await;
                    events_ahead = channels.shard_events.len();
                    next
                }
                Some(batch) = async { traces.take_next() }, if events_ahead == 0 => {
                    let event = ringmesh_system_account::Event::Traces(batch);
                    let next = self.step_events(Some(event));
                    tokio::task::yield_now().await;
                    events_ahead = channels.shard_events.len();
                    next
                }
                Some(event) = channels.mesh_results.recv() => self.step_mesh(Some(event)),
                Some(message) = channels.queries.recv() => self.on_query_message(message, logging),
                () = cluster::due(self.cluster.as_ref()) => self.step_mesh(None),
                () = SystemEvents::due(self.system.as_ref()) => self.step_events(None),
                () = account_store::outdated(outdated_at, &mut checked), if has_operator => {
                    self.resolve_accounts();
                    Next::Wait
                }
                () = certificates.due(), if has_tls_files => self.poll_certificates(&mut certificates),
                Some(()) = lame_duck_done.recv() => Next::End,
                Some(()) = channels.stop.recv() => Next::End,
                else => Next::End,
            };
            if matches!(next, Next::End) {
                break;
            }
        }
        tracing::info!("Initiating Shutdown...");
        crate::mqtt::close_clients(self).await;
        self.publish_shutdown().await;
        let threads = self.shards.borrow_mut().end();
        self.revocations.cache.stop();
        *self.files.ports_file.borrow_mut() = None;
        threads
    }

    /// Whether the server is still learning the subscriptions of the other servers. It greets no
    /// client until it has them.
    fn is_starting(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.is_starting())
    }

    /// Dispatches a shard event.
    fn on_shard_event(
        self: &Rc<Self>,
        notice: ShardEvent,
        requests: &mut Backlogs<Delivered>,
        traces: &mut Backlogs<MessageTrace>,
    ) -> Next {
        let event = match notice {
            ShardEvent::Route(seen) => return self.step_mesh(Some(seen.into())),
            ShardEvent::Hub { index, event } => {
                self.hubs.on_event(index, event);
                return Next::Wait;
            }
            ShardEvent::Gateway(event) => {
                self.on_gateway(event);
                return Next::Wait;
            }
            ShardEvent::Callout(request) => {
                self.call_out(*request);
                return Next::Wait;
            }
            ShardEvent::CheckPeer(request) => {
                Revocations::on_request(self, *request);
                return Next::Wait;
            }
            ShardEvent::Account(request) => {
                Lookups::on_request(self, *request);
                return Next::Wait;
            }
            ShardEvent::ReserveAccounts(reservation) => {
                self.reserve_accounts(&reservation);
                return Next::Wait;
            }
            ShardEvent::LoginAbandoned(shard, token) => {
                self.logins.cancel(shard, token);
                return Next::Wait;
            }
            ShardEvent::MissingAccount(account) => {
                Lookups::start(self, &account);
                return Next::Wait;
            }
            ShardEvent::Deliveries(deliveries) => {
                let account = deliveries.first().expect("shards send no empty batch").account;
                // A server's heartbeat must not be handled after the close of its route.
                if account == AccountId::SYSTEM {
                    return self.on_deliveries(deliveries.take());
                }
                requests.push(account, deliveries);
                return Next::Wait;
            }
            ShardEvent::ResolverLink(conn, change) => {
                self.lookups.on_resolver_link(change);
                ringmesh_system_account::Event::ResolverLink(conn, change)
            }
            ShardEvent::Accounts(accounts) => ringmesh_system_account::Event::Changed(accounts),
            ShardEvent::Clients(batch) => ringmesh_system_account::Event::Clients(batch.take()),
            ShardEvent::Traces(batch) => {
                traces.push(batch.first().expect("shards send no empty batch").account, batch);
                return Next::Wait;
            }
        };
        self.step_events(Some(event))
    }

    /// Dispatches messages for the control plane's subscriptions.
    fn on_deliveries(self: &Rc<Self>, mut deliveries: Vec<Delivered>) -> Next {
        self.callouts.take_responses(&mut deliveries);
        self.lookups.take_responses(&mut deliveries);
        self.take_dashboard_messages(&mut deliveries);
        self.step_events(Some(ringmesh_system_account::Event::Deliveries(deliveries)))
    }

    /// Completes a system query.
    fn on_query_message(self: &Rc<Self>, message: QueryMessage, logging: Option<&Logging>) -> Next {
        let accounts = Arc::clone(&self.derived().accounts);
        let (query_id, response) = match message {
            QueryMessage::QueryResult(query_id, response) => (query_id, response),
            QueryMessage::Reload(query_id) => (query_id, QueryResult::Done(self.reload(logging))),
            QueryMessage::Claims(query_id, request) => (query_id, self.handle_claims(request)),
        };
        // If the query has changed the accounts, hold its response until every shard has the new
        // accounts. An operator who has revoked a user may rely on that as soon as the response
        // arrives.
        if !Arc::ptr_eq(&accounts, &self.derived().accounts) {
            self.complete_when_applied(query_id, response);
            return Next::Wait;
        }
        self.step_events(Some(ringmesh_system_account::Event::QueryResult { query_id, response }))
    }

    /// Updates the server metadata in system events.
    fn update_event_metadata(self: &Rc<Self>) {
        let details = system::metadata_of(&self.details(), &self.options());
        self.step_events(Some(ringmesh_system_account::Event::ServerMetadata(Box::new(details))));
    }

    /// Passes an event to the mesh, and executes the resulting actions. With `None`, the mesh only
    /// handles the timers that are due.
    pub(super) fn step_mesh(self: &Rc<Self>, event: Option<Event>) -> Next {
        if let Some(cluster) = &self.cluster {
            let outcomes = cluster.handle(crate::read_clocks().now, event);
            self.execute(outcomes);
        }
        Next::Wait
    }

    fn execute(self: &Rc<Self>, outcomes: Vec<Outcome>) {
        for outcome in outcomes {
            match outcome {
                Outcome::Send(shard, command) => self.shards.borrow().send_to(shard, command),
                Outcome::InfoChanged => {
                    let details = self.cluster_info(&self.loaded.borrow().options);
                    self.derived.borrow_mut().cluster = details;
                    let loaded_at = self.details.borrow().config_load_time;
                    self.refresh_details(loaded_at);
                    self.broadcast_options(false, true);
                    self.update_event_metadata();
                }
                Outcome::Joined => {
                    self.step_events(Some(ringmesh_system_account::Event::Joined));
                }
                Outcome::Left(id) => {
                    self.step_events(Some(ringmesh_system_account::Event::Left { id }));
                }
                Outcome::Gateway(name, gateway) => self.on_gateway_gossip(name, gateway),
                Outcome::JetStreamPeers(peers) => self.on_jetstream_peers(peers),
            }
        }
    }

    fn cluster_info(&self, options: &Options) -> ClusterInfo {
        cluster::info_of(&self.cluster, options)
    }

    fn on_signal(
        self: &Rc<Self>,
        signal: Signal,
        logging: Option<&Logging>,
        done: &mpsc::UnboundedSender<()>,
    ) -> Next {
        tracing::info!("Trapped \"{}\" signal", signal.name());
        match signal {
            Signal::Interrupt => return Next::End,
            Signal::Terminate if !self.lame_duck.get() => return Next::End,
            // Lame duck mode ends by itself, and SIGTERM must not cut it short.
            Signal::Terminate => {}
            // Errors are already logged.
            Signal::Reload => drop(self.reload(logging)),
            Signal::ReopenLog => logging.into_iter().for_each(Logging::reopen),
            Signal::LameDuck if !self.lame_duck.replace(true) => {
                let control = Rc::clone(self);
                let done = done.clone();
                tokio::task::spawn_local(async move {
                    control.run_lame_duck().await;
                    // The control loop may have ended already.
                    crate::ignore_closed(done.send(()));
                });
            }
            Signal::LameDuck => {}
        }
        Next::Wait
    }

    /// Lame duck mode: stops accepting, notifies clients, then disconnects them gradually.
    async fn run_lame_duck(self: &Rc<Self>) {
        let (closed, listener_is_closed) = oneshot::channel();
        // The receiver may be gone by the time that the listener has closed.
        let on_closed = Box::new(|| crate::ignore_closed(closed.send(())));
        self.shards.borrow().send_to(ShardId::FIRST, ShardCommand::StopAccepting(on_closed));
        #[expect(clippy::let_underscore_must_use, reason = "the listener ends with its shard")]
        let _ = listener_is_closed.await;
        tracing::info!("Entering lame duck mode, stop accepting new clients");
        self.send_to_each(|| ShardCommand::ResignJetStream);
        self.step_mesh(Some(Event::LameDuck));
        self.step_events(Some(ringmesh_system_account::Event::LameDuck));
        let (duration, grace) = {
            let loaded = self.loaded.borrow();
            (loaded.options.lame_duck_duration, loaded.options.lame_duck_grace_period)
        };
        if self.shards.borrow().clients_and_leaf_nodes() == 0 {
            return;
        }
        self.broadcast_options(false, true);
        // The new INFO has told the clients of lame duck mode. Give them time to leave by
        // themselves.
        tokio::time::sleep(grace).await;
        let clients = self.shards.borrow().clients_and_leaf_nodes();
        tracing::info!("Closing existing clients");
        /// Keeps a server with few clients from waiting for the whole duration.
        const GAP_MAX: Duration = Duration::from_secs(1);
        /// The timer resolution. Below it, clients are closed in batches.
        const GAP_MIN: Duration = Duration::from_millis(1);
        // Spread the closes over the time that is left, so that the clients do not all reconnect at
        // once. With 100 s left, 1,000 clients are closed 50 to 100 ms apart, and 1,000,000 clients
        // in batches of 10, about every millisecond.
        let every = (duration.saturating_sub(grace) / count(clients)).min(GAP_MAX);
        let batch_size =
            if every < GAP_MIN { GAP_MIN.as_nanos() / every.as_nanos().max(1) } else { 1 };
        let batch_size = usize::try_from(batch_size).unwrap_or(1);
        while self.shards.borrow().clients_and_leaf_nodes() > 0 {
            self.close_some(batch_size, CloseReason::ServerShutdown);
            let jitter = 0.5 + self.random.borrow_mut().f64() / 2.0;
            tokio::time::sleep(every.max(GAP_MIN).mul_f64(jitter)).await;
        }
    }

    /// Closes `count` clients across all shards.
    fn close_some(&self, count: usize, reason: CloseReason) {
        let left = Arc::new(AtomicUsize::new(count));
        self.shards
            .borrow()
            .broadcast(|| ShardCommand::CloseSome { left: Arc::clone(&left), reason });
    }

    /// Records whether `remote` joins accounts of the same name here and on the hub.
    ///
    /// A *binding* is the pair of accounts that a leaf node connection joins. A leaf node that
    /// extends its hub's JetStream shares the hub's streams, and both identify an account by its
    /// name. If the local account `SHOP` logs in to the hub's account `GUESTS`, it must not reach
    /// the streams of the hub's `SHOP`. So an account with remotes gets JetStream only once the hub
    /// has confirmed that the names match.
    pub(super) fn record_binding(self: &Rc<Self>, remote: &LeafRemote, is_confirmed: bool) {
        let has_changed = self.derived.borrow_mut().bindings.record(remote, is_confirmed);
        if has_changed {
            self.save_bindings();
            self.broadcast_options(false, false);
        }
    }

    /// Saves to disk what `record_binding` has recorded for the remotes that are still configured,
    /// and retries until that succeeds.
    fn save_bindings(self: &Rc<Self>) {
        let bindings = &mut self.derived.borrow_mut().bindings;
        let is_retrying = bindings.is_unsaved();
        let options = self.options();
        bindings.retain(&[&options.leaf_remotes[..], &options.disabled_leaf_remotes[..]].concat());
        bindings.save();
        // If an earlier save had failed too, its task is still retrying.
        if bindings.is_unsaved() && !is_retrying {
            let control = Rc::clone(self);
            tokio::task::spawn_local(async move {
                while control.derived().bindings.is_unsaved() {
                    tokio::time::sleep(super::leaf_bindings::RETRY_INTERVAL).await;
                    control.derived.borrow_mut().bindings.save();
                }
            });
        }
    }

    /// Sends the current options to every shard. With `recheck` the shards reauthenticate their
    /// clients, and with `announce` they send them a new INFO.
    pub(super) fn broadcast_options(&self, recheck: bool, announce: bool) {
        let engine = derived::engine(
            &self.loaded.borrow().options,
            &self.identity,
            &self.derived.borrow(),
            self.lame_duck.get(),
        );
        let options = Arc::new(engine);
        self.shards.borrow().broadcast(|| ShardCommand::Options {
            options: Arc::clone(&options),
            recheck,
            announce,
        });
    }

    /// The requests that the resolver serves; `None` for the memory resolver.
    pub(super) fn resolver_api(&self) -> Option<ResolverApi> {
        self.accounts.borrow().as_ref().map(AccountStore::api)
    }

    /// Whether the resolver has loaded an account.
    pub(super) fn has_account_jwt(&self, account: &str) -> bool {
        self.accounts.borrow().as_ref().is_some_and(|store| store.contains(account))
    }

    /// The resolver's JWTs; `None` without an operator, and for the memory resolver.
    pub(super) fn account_store(&self) -> Option<Ref<'_, AccountStore>> {
        Ref::filter_map(self.accounts.borrow(), Option::as_ref).ok()
    }

    /// Tells the resolver that the full resolvers lack an account.
    pub(super) fn on_account_not_found(&self, account: &str) {
        if let Some(store) = &mut *self.accounts.borrow_mut() {
            store.evict_if_stale(account);
        }
    }

    /// Handles a resolver request. Changes take effect immediately.
    fn handle_claims(self: &Rc<Self>, request: ClaimsRequest) -> QueryResult {
        let response = {
            let mut store = self.accounts.borrow_mut();
            let loaded = self.loaded.borrow();
            let (Some(store), Some(operator)) = (&mut *store, &loaded.options.operator) else {
                return QueryResult::Nothing;
            };
            let is_loading = |account: &str| self.lookups.is_loading(account);
            store.handle(operator, &loaded.options.system_account, request, &is_loading)
        };
        let changed = self.resolve_changed_accounts();
        let options = self.options();
        // A changed account may import from an account that is not loaded yet. That import cannot
        // work until the exporter is loaded, so look the exporter up.
        for import in changed.iter().flat_map(|index| &options.accounts[*index].imports) {
            Lookups::start_if_missing(self, &import.account);
        }
        QueryResult::Claims(response)
    }

    /// Stores accounts that were looked up, and puts them into effect.
    pub(super) fn add_fetched_accounts(self: &Rc<Self>, fetched: Vec<(Jwt<jwt::Account>, String)>) {
        if let (Some(store), Some(operator)) =
            (&mut *self.accounts.borrow_mut(), &self.options().operator)
        {
            for (jwt, text) in fetched {
                let added = store.save(operator, jwt, &text, Origin::Copy).map(drop);
                added.unwrap_or_else(|reason| self.lookups.log_failure(&reason));
            }
        }
        self.resolve_changed_accounts();
    }

    /// Assigns ids to accounts that another server has subscribed in, but that this server does not
    /// have. Without an id, the shard would have to drop those subscriptions, and messages would be
    /// lost once the account is added here. The connection to that server is paused until this
    /// function answers.
    fn reserve_accounts(self: &Rc<Self>, reservation: &AccountReservation) {
        let mut accounts = Accounts::clone(&self.derived().accounts);
        let known = accounts.len();
        reservation.names.iter().for_each(|name| accounts.reserve(name));
        if accounts.len() > known {
            if !accounts.can_reserve_more() {
                tracing::warn!(
                    "Too many accounts since the server started: it now ignores the subscriptions \
                     of other servers in accounts that it does not have. Restart it to release \
                     the ids of removed accounts"
                );
            }
            self.apply_accounts(accounts, false);
        }
        self.send_to(reservation.shard, ShardCommand::AccountResolved(reservation.token));
    }

    /// Rebuilds the accounts whose JWTs have changed, and the accounts that import from them.
    /// Returns their indices in the options.
    fn resolve_changed_accounts(self: &Rc<Self>) -> Vec<usize> {
        let changed = match &mut *self.accounts.borrow_mut() {
            Some(store) => store.define_changed(&mut self.loaded.borrow_mut().options),
            None => Vec::new(),
        };
        if changed.is_empty() {
            return changed;
        }
        let options = self.options();
        let accounts = derived::accounts_with(&options, &self.derived().accounts, &changed);
        match accounts {
            Ok(accounts) => self.apply_accounts(accounts, true),
            Err(reason) => tracing::error!("Cannot update accounts: {reason}"),
        }
        changed
    }

    /// Rebuilds the accounts because a JWT may have expired or become valid.
    fn resolve_accounts(self: &Rc<Self>) {
        match &mut *self.accounts.borrow_mut() {
            Some(store) => store.define_accounts(&mut self.loaded.borrow_mut().options),
            None => account_store::define_preloaded_accounts(&mut self.loaded.borrow_mut().options),
        }
        let accounts = derived::accounts_after(&self.options(), &self.derived.borrow().accounts);
        match accounts {
            Ok(accounts) => self.apply_accounts(accounts, true),
            Err(reason) => tracing::error!("Cannot update accounts: {reason}"),
        }
    }

    /// Distributes the new accounts, and reauthenticates clients if `recheck` is set.
    fn apply_accounts(self: &Rc<Self>, accounts: Accounts, recheck: bool) {
        let accounts = Arc::new(accounts);
        self.derived.borrow_mut().accounts = Arc::clone(&accounts);
        self.broadcast_options(recheck, false);
        self.step_events(Some(ringmesh_system_account::Event::Accounts(accounts)));
    }

    /// Switches new connections to certificates whose files have changed, and ends a server whose
    /// `ocsp` mode does not let it run with a revoked certificate.
    fn poll_certificates(&self, watch: &mut CertificateWatch) -> Next {
        if self.derived().tls.staples.demand_shutdown() {
            tracing::error!("Shutting down, because the OCSP status of a certificate is not good");
            return Next::End;
        }
        let renewed = watch.poll(&self.options(), &self.derived().tls, crate::read_clocks().wall);
        if let Some(tls) = renewed {
            self.derived.borrow_mut().tls = tls;
            let loaded_at = self.details.borrow().config_load_time;
            self.refresh_details(loaded_at);
            self.broadcast_options(false, false);
            tracing::info!("Reloaded TLS certificates, because their files changed");
        }
        Next::Wait
    }

    /// Reloads the configuration.
    ///
    /// # Errors
    /// The new configuration is rejected, and the old one stays in effect.
    fn reload(self: &Rc<Self>, logging: Option<&Logging>) -> Result<(), String> {
        let reloaded = ringmesh_config::reload(&self.loaded.borrow()).and_then(|mut reloaded| {
            let options = &mut reloaded.loaded.options;
            // Only an embedded server has no `logging`, and it does not support every option.
            if logging.is_none() {
                super::embedded::check(options)?;
            }
            let tls = self
                .derived()
                .tls
                .renew(options, crate::read_clocks().wall, RELOAD_PATIENCE)
                .map_err(|rejection| rejection.reason)?;
            account_store::keep_later_preloads(options, &self.options());
            let store = AccountStore::apply(options, self.accounts.borrow().as_ref())?;
            let accounts = derived::accounts_after(options, &self.derived.borrow().accounts)?;
            let store_dir = self.open_store_if_enabled(options)?;
            // Replace the account store last, after every step that can fail. The new store has
            // checked its JWTs against the new operators, so it must not be used if the reload is
            // rejected.
            if store.is_some() {
                *self.accounts.borrow_mut() = store;
            }
            Ok((reloaded, tls, accounts, store_dir))
        });
        let (reloaded, tls, accounts, store_dir) = reloaded.inspect_err(|text| {
            tracing::error!("Failed to reload server configuration: {text}");
        })?;
        self.apply_reload(reloaded, tls, accounts, store_dir, logging);
        Ok(())
    }

    /// Opens the JetStream store if the new options enable JetStream.
    fn open_store_if_enabled(&self, new: &Options) -> Result<Option<StoreDir>, String> {
        if self.options().jetstream.is_some() {
            return Ok(None);
        }
        let shards = self.shards.borrow().count();
        let options = derived::jetstream(new, &self.identity, &self.derived().bindings);
        let store_dir = StoreDir::open(options, new.encryption(), new.sync_interval(), shards)?;
        if let Some(store) = &store_dir {
            store.check(shards, crate::read_clocks())?;
            self.shards.borrow().start_disk_threads()?;
        }
        Ok(store_dir)
    }

    /// Applies a validated reload.
    fn apply_reload(
        self: &Rc<Self>,
        reloaded: Reloaded,
        tls: Certificates,
        accounts: Accounts,
        store_dir: Option<StoreDir>,
        logging: Option<&Logging>,
    ) {
        let before = self.loaded.replace(reloaded.loaded).options;
        if store_dir.is_some() {
            tokio::task::spawn_local(crate::storage_limit::watch(Rc::clone(self)));
        }
        for line in &reloaded.lines {
            tracing::info!("{line}");
        }
        let loaded = self.loaded.borrow();
        super::log_warnings(&loaded);
        super::warn_of_insecure_tls(&loaded.options);
        self.revocations.configure(&loaded.options);
        self.derived.borrow_mut().accounts = Arc::new(accounts);
        self.derived.borrow_mut().tls = tls;
        self.derived.borrow_mut().cluster = self.cluster_info(&loaded.options);
        if let Some(logging) = logging {
            logging.reconfigure(super::log_options(&loaded.options));
        }
        if before.pid_file != loaded.options.pid_file
            && let Some(path) = &loaded.options.pid_file
            && let Err(error) = files::write_pid_file(Path::new(path))
        {
            tracing::error!("Failed to write pidfile: {error}");
        }
        if before.ports_file_dir != loaded.options.ports_file_dir {
            self.files.write_ports(&loaded.options);
        }
        self.refresh_details(crate::read_clocks().wall);
        let changes_info =
            before.client_advertise != loaded.options.client_advertise || store_dir.is_some();
        self.broadcast_options(true, changes_info);
        if loaded.options.operator.is_some() || reloaded.has_new_callout_inputs {
            self.send_to_each(|| ShardCommand::RecheckCalloutClients);
        }
        if let Some(store_dir) = store_dir {
            self.shards.borrow_mut().start_jetstream(store_dir);
        }
        self.close_excess(&loaded.options);
        self.save_bindings();
        self.hubs.reconcile(self);
        if let Some(cluster) = &self.cluster {
            self.execute(cluster.reload(crate::read_clocks().now, &loaded.options, &self.identity));
        }
        let accounts = Arc::clone(&self.derived.borrow().accounts);
        self.step_events(Some(ringmesh_system_account::Event::Accounts(accounts)));
        self.update_event_metadata();
        let digest = loaded.digest.as_deref().unwrap_or_default();
        tracing::info!("Reloaded server configuration ({digest})");
    }

    /// Closes the clients that exceed a lowered `max_connections`.
    fn close_excess(&self, options: &Options) {
        let max = usize::try_from(options.max_connections).unwrap_or(usize::MAX);
        let excess = self.shards.borrow().clients().saturating_sub(max);
        if excess > 0 {
            tracing::info!("Closed {excess} connections to fall within max_connections");
            self.close_some(excess, CloseReason::MaxConnectionsExceeded);
        }
    }
}

impl Source for Control {
    fn clocks(&self) -> Clocks {
        crate::read_clocks()
    }

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.derived.borrow().tls.monitor.as_ref().map(TlsAcceptor::config)
    }

    fn check_revocation(&self, chain: &[CertificateDer<'_>]) -> Verification<'_> {
        let check = self.derived().tls.monitor.as_ref().and_then(|tls| tls.peer_check(chain));
        Box::pin(async move {
            let Some(check) = check else { return true };
            self.revocations.is_cleared(&check, |_, _| {}).await
        })
    }

    fn ocsp_cache(&self) -> Option<OcspCacheReport> {
        self.revocations.cache.report()
    }

    fn options(&self) -> Ref<'_, Options> {
        Self::options(self)
    }

    fn details(&self) -> Arc<ServerDetails> {
        Arc::clone(&self.details.borrow())
    }

    fn readiness_error(&self) -> Option<String> {
        // nats-server's message for a closed listener.
        let text = "failed to be ready for connections after 1ms: server";
        (self.lame_duck.get() || self.is_starting()).then(|| text.to_owned())
    }

    fn disconnected_remotes(&self) -> Vec<LeafRemote> {
        self.hubs.disconnected()
    }

    fn accounts(&self) -> Arc<Accounts> {
        Arc::clone(&self.derived.borrow().accounts)
    }

    fn account(&self, name: &str) -> Option<(AccountOptions, Option<String>)> {
        let options = self.options();
        let account = options.accounts.iter().find(|account| account.name == name)?.clone();
        let token = match &*self.accounts.borrow() {
            Some(store) => store.token(name),
            None => options.operator.as_ref().and_then(|operator| {
                let is_its = |text: &&String| {
                    Jwt::<jwt::Account>::decode_again(text).is_ok_and(|jwt| *jwt.subject == *name)
                };
                operator.preload.iter().find(is_its).map(|text| jwt::undecorated(text).to_owned())
            }),
        };
        Some((account, token))
    }

    fn mesh(&self) -> Option<MeshView> {
        let options = &self.loaded.borrow().options;
        self.cluster.as_ref().map(|cluster| cluster.view(options))
    }

    fn monitoring_options(&self) -> MonitoringOptions {
        self.loaded.borrow().options.monitoring.clone()
    }

    fn verify_password(&self, address: IpAddr, job: HashJob) -> Verification<'_> {
        Box::pin(self.http_hasher.verify(address, job))
    }

    fn publish(&self, subject: String, reply: Option<String>, payload: String) {
        self.publish_to_peer(subject, reply, payload);
    }

    fn reports(&self, request: ReportRequest) -> Reports<'_> {
        Box::pin(async move {
            let report = |respond| ShardCommand::Report { request: request.clone(), respond };
            self.query_shards(report).await
        })
    }
}

fn count(clients: usize) -> u32 {
    u32::try_from(clients).unwrap_or(u32::MAX).max(1)
}
