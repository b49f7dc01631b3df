//! The control loop: signals, reloads, the lame duck's clock, and what the monitor asks.

use crate::base::ids::ShardId;
use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::Time;
use tokio::sync::{mpsc, oneshot};

use crate::auth::account::Accounts;
use crate::auth::callout::ServerKeys;
use crate::base::close::CloseReason;
use crate::base::files::{self, Ports, PortsFile};
use crate::base::report::{ReportRequest, ServerDetails, ShardReport};
use crate::config::{self, ChangedOption, Loaded, Options, Reloaded};
use crate::jetstream::Participation;
use crate::proto::info::ServerInfo;
use crate::server::events::{self, Answer, ClaimsRequest, ExchangeOptions};
use crate::server::logging::Logging;
use crate::server::mesh::{BootstrapServer, Event};
use crate::server::monitor::{MeshView, Monitor, Source};
use crate::server::signals::Signal;
use crate::shard::{ShardCommand, ShardEvent};
use crate::transport::tls::TlsAcceptor;

use super::Shared;
use super::account_store::{self, AccountStore};
use super::callout::Callouts;
use super::cluster::{self, ClusterFacts, Outcome};
use super::facts::{self, DerivedOptions, Identity};
use super::gateways::Gateways;
use super::hubs::Hubs;
use super::presence::{self, Presence, Told};
use super::shards::Shards;
use super::streams;
use super::tls::Certificates;

/// See the module's documentation.
pub(super) struct Control {
    loaded: RefCell<Loaded>,
    identity: Identity,
    known: RefCell<DerivedOptions>,
    cluster: cluster::Handle,
    accounts: RefCell<Option<AccountStore>>,
    /// The server's messages in the system account; nothing where there is no such account.
    pub(super) presence: Option<Presence>,
    hubs: Hubs,
    pub(super) gateways: Gateways,
    pub(super) callouts: Callouts,
    monitor: OnceCell<Weak<Monitor<Rc<Self>>>>,
    shards: RefCell<Shards>,
    files: Files,
    facts: Shared<ServerDetails>,
    lame_duck: Cell<bool>,
    random: RefCell<fastrand::Rng>,
}

/// Channels that the control loop listens to.
pub(super) struct Channels {
    /// Signals of this process.
    pub(super) signals: mpsc::UnboundedReceiver<Signal>,
    /// Notices of the shards.
    pub(super) notices: cluster::Notices,
    /// Answers for the mesh.
    pub(super) answers: mpsc::UnboundedReceiver<Event>,
    /// Facts that were found out for the events.
    pub(super) told: mpsc::UnboundedReceiver<Told>,
}

/// The files that say where the server is.
pub(super) struct Files {
    program: String,
    ports: Ports,
    ports_file: RefCell<Option<PortsFile>>,
}

impl Files {
    pub(super) fn new(program: String, ports: Ports) -> Self {
        Self { program, ports, ports_file: RefCell::default() }
    }

    /// Writes the ports file, if the options name its directory; one written before goes away. The server
    /// runs without, too.
    pub(super) fn write_ports(&self, options: &Options) {
        *self.ports_file.borrow_mut() = None;
        let Some(directory) = &options.ports_file_dir else { return };
        match PortsFile::write(Path::new(directory), &self.program, &self.ports) {
            Ok(file) => *self.ports_file.borrow_mut() = Some(file),
            Err(error) => tracing::error!("{error}"),
        }
    }
}

/// Whether the control loop goes on.
pub(super) enum Next {
    /// It waits for what comes next.
    Wait,
    /// The server must end.
    End,
}

impl Control {
    pub(super) fn new(
        loaded: Loaded,
        identity: Identity,
        (known, cluster, accounts): (DerivedOptions, cluster::Handle, Option<AccountStore>),
        shards: Shards,
        files: Files,
    ) -> (Self, mpsc::UnboundedReceiver<Told>) {
        let now = wall_clock();
        let facts = ServerDetails {
            start: now,
            config_load_time: now,
            ..facts::monitoring(&loaded, &identity, &known, shards.count())
        };
        let (presence, told) =
            Presence::new(&loaded.options, &facts, &known.cluster.name, &known.accounts);
        let mut random = fastrand::Rng::with_seed(now.nanos());
        let control = Self {
            loaded: RefCell::new(loaded),
            identity,
            known: RefCell::new(known),
            cluster,
            accounts: RefCell::new(accounts),
            presence,
            hubs: Hubs::default(),
            gateways: Gateways::default(),
            callouts: Callouts::new(&mut random),
            monitor: OnceCell::new(),
            shards: RefCell::new(shards),
            files,
            facts: RefCell::new(Arc::new(facts)),
            lame_duck: Cell::new(false),
            random: RefCell::new(random),
        };
        (control, told)
    }

    /// Learns who tells what the monitor tells.
    pub(super) fn set_monitor(&self, monitor: &Rc<Monitor<Rc<Self>>>) {
        self.monitor.get_or_init(|| Rc::downgrade(monitor));
    }

    pub(super) fn monitor(&self) -> Option<Rc<Monitor<Rc<Self>>>> {
        self.monitor.get()?.upgrade()
    }

    /// Says something to the shard that speaks for the server.
    pub(super) fn tell_first(&self, say: ShardCommand) {
        self.tell(ShardId::FIRST, say);
    }

    /// Says something to one shard.
    pub(super) fn tell(&self, shard: ShardId, say: ShardCommand) {
        self.shards.borrow().tell(shard, say);
    }

    /// Says something to every shard, in the order of their numbers.
    pub(super) fn tell_each(&self, mut say: impl FnMut() -> ShardCommand) {
        let shards = self.shards.borrow();
        for shard in ShardId::first(shards.count()) {
            shards.tell(shard, say());
        }
    }

    /// Whether the server is leaving.
    pub(super) fn is_lame_duck(&self) -> bool {
        self.lame_duck.get()
    }

    /// The options that hold now.
    pub(super) fn options(&self) -> Ref<'_, Options> {
        Ref::map(self.loaded.borrow(), |loaded| &loaded.options)
    }

    /// Numbers of its own for a task.
    pub(super) fn random(&self) -> fastrand::Rng {
        self.random.borrow_mut().fork()
    }

    /// Facts that hold beside the options.
    pub(super) fn known(&self) -> Ref<'_, DerivedOptions> {
        self.known.borrow()
    }

    /// Fields of INFO that never change.
    pub(super) const fn info(&self) -> &ServerInfo {
        &self.identity.info
    }

    /// The keys by which others know this server.
    pub(super) fn keys(&self) -> Arc<ServerKeys> {
        Arc::clone(&self.identity.keys)
    }

    /// Renews the monitor's facts, which may have changed.
    fn renew_facts(&self, config_load_time: Time) {
        let before = Arc::clone(&self.facts.borrow());
        let (loaded, known) = (self.loaded.borrow(), self.known.borrow());
        let facts = ServerDetails {
            start: before.start,
            http_port: before.http_port,
            https_port: before.https_port,
            config_load_time,
            ..facts::monitoring(&loaded, &self.identity, &known, before.shards)
        };
        *self.facts.borrow_mut() = Arc::new(facts);
    }

    /// Learns where the monitor really listens.
    pub(super) fn set_monitor_port(&self, port: u16) {
        let mut facts = (**self.facts.borrow()).clone();
        let is_secure = self.loaded.borrow().options.https_port.is_some();
        *(if is_secure { &mut facts.https_port } else { &mut facts.http_port }) = port;
        *self.facts.borrow_mut() = Arc::new(facts);
    }

    /// Runs until the server has ended.
    pub(super) async fn run(self: &Rc<Self>, mut channels: Channels, logging: &Logging) {
        let (done, mut duck_is_done) = mpsc::unbounded_channel();
        self.ask_mesh(None);
        self.begin_presence().await;
        tracing::info!("Server is ready");
        self.hubs.dial(self);
        self.dial_gateways();
        loop {
            let outdated_at = self.options().operator.as_ref().and_then(|it| it.outdated_at);
            let next = tokio::select! {
                Some(signal) = channels.signals.recv() => self.on_signal(signal, logging, &done),
                Some(notice) = channels.notices.recv() => self.on_notice(notice),
                Some(event) = channels.answers.recv() => self.ask_mesh(Some(event)),
                Some(told) = channels.told.recv() => self.on_told(told, logging),
                () = cluster::due(self.cluster.as_ref(), wall_clock) => self.ask_mesh(None),
                () = Presence::due(self.presence.as_ref()) => self.ask_events(None),
                () = account_store::outdated(outdated_at) => {
                    self.resolve_accounts();
                    Next::Wait
                }
                Some(()) = duck_is_done.recv() => Next::End,
                else => Next::End,
            };
            if matches!(next, Next::End) {
                break;
            }
        }
        tracing::info!("Initiating Shutdown...");
        self.say_goodbye().await;
        self.shards.borrow_mut().end();
        *self.files.ports_file.borrow_mut() = None;
    }

    /// A shard has something to tell.
    fn on_notice(self: &Rc<Self>, notice: ShardEvent) -> Next {
        let event = match notice {
            ShardEvent::Route(seen) => return self.ask_mesh(Some(seen.into())),
            ShardEvent::Hub { index, event } => {
                self.hubs.note(index, event);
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
            ShardEvent::Deliveries(deliveries) => {
                let mut deliveries = deliveries.take();
                self.callouts.take_answers(&mut deliveries);
                events::Event::Deliveries(deliveries)
            }
            ShardEvent::Accounts(accounts) => events::Event::Changed(accounts),
            ShardEvent::Clients(news) => events::Event::Clients(news.take()),
            ShardEvent::Traces(traces) => events::Event::Traces(traces.take()),
        };
        self.ask_events(Some(event))
    }

    /// Something was found out for the events.
    fn on_told(self: &Rc<Self>, told: Told, logging: &Logging) -> Next {
        let (question, answer) = match told {
            Told::Answer(question, answer) => (question, answer),
            Told::Reload(question) => (question, Answer::Done(self.reload(logging))),
            Told::Claims(question, request) => (question, self.answer_claims(request)),
        };
        self.ask_events(Some(events::Event::Answer { question, answer }))
    }

    /// Passes on the facts that the server's messages name, as they may have changed.
    fn tell_facts(self: &Rc<Self>) {
        let facts = presence::facts_of(&self.details(), &self.known.borrow().cluster.name);
        self.ask_events(Some(events::Event::Facts(Box::new(facts))));
    }

    /// Something happened to the mesh, or it is time; what it decides is carried out.
    pub(super) fn ask_mesh(self: &Rc<Self>, event: Option<Event>) -> Next {
        if let Some(cluster) = &self.cluster {
            let outcomes = cluster.handle(wall_clock(), event);
            self.carry_out(outcomes);
        }
        Next::Wait
    }

    fn carry_out(self: &Rc<Self>, outcomes: Vec<Outcome>) {
        for outcome in outcomes {
            match outcome {
                Outcome::Tell(shard, say) => self.shards.borrow().tell(shard, say),
                Outcome::Facts => {
                    let facts = self.cluster_facts(&self.loaded.borrow().options);
                    self.known.borrow_mut().cluster = facts;
                    let loaded_at = self.facts.borrow().config_load_time;
                    self.renew_facts(loaded_at);
                    self.tell_options(false, true);
                    self.tell_facts();
                }
                Outcome::Joined => drop(self.ask_events(Some(events::Event::Joined))),
                Outcome::Left(id) => drop(self.ask_events(Some(events::Event::Left { id }))),
                Outcome::Gateway(name, urls) => self.hear_of_cluster(&name, &urls, false),
                Outcome::OtherDomains(exist) => {
                    self.tell_first(ShardCommand::RequireDomainPrefix(exist));
                }
                Outcome::Streams(place) => self.move_streams(&place),
            }
        }
    }

    fn cluster_facts(&self, options: &Options) -> ClusterFacts {
        cluster::facts_of(&self.cluster, options, &self.info().server_name)
    }

    /// Has a part in the streams of the cluster from now on, or leaves them to others.
    fn move_streams(&self, place: &BootstrapServer) {
        let part = match place {
            BootstrapServer::Unknown | BootstrapServer::Foreign(_) => Participation::Disabled,
            BootstrapServer::Here => Participation::Bootstrap,
            BootstrapServer::Member(_) => Participation::Join,
        };
        self.tell_first(ShardCommand::ServeStreams(part));
        if let Some(jetstream) = &self.loaded.borrow().options.jetstream {
            streams::note_member(
                Path::new(&jetstream.store_dir),
                &jetstream.domain,
                place,
                &self.facts.borrow().server_name,
            );
        }
    }

    fn on_signal(
        self: &Rc<Self>,
        signal: Signal,
        logging: &Logging,
        done: &mpsc::UnboundedSender<()>,
    ) -> Next {
        tracing::info!("Trapped \"{}\" signal", signal.name());
        match signal {
            Signal::Interrupt => return Next::End,
            Signal::Terminate if !self.lame_duck.get() => return Next::End,
            Signal::Terminate => {}
            // Errors stand in the log.
            Signal::Reload => drop(self.reload(logging)),
            Signal::ReopenLog => logging.reopen(),
            Signal::LameDuck if !self.lame_duck.replace(true) => {
                let (control, done) = (Rc::clone(self), done.clone());
                tokio::task::spawn_local(async move {
                    control.retire().await;
                    // The loop may have ended before.
                    let _ = done.send(());
                });
            }
            Signal::LameDuck => {}
        }
        Next::Wait
    }

    /// Lame duck mode: no newcomers, a warning to those who are there, then they go one by one.
    async fn retire(self: &Rc<Self>) {
        let (closed, listener_is_closed) = oneshot::channel();
        // The receiver may be gone by then.
        let told = Box::new(|| closed.send(()).unwrap_or_default());
        self.shards.borrow().tell(ShardId::FIRST, ShardCommand::StopAccepting(told));
        // An error means that the shard has ended, and the listener with it.
        let _ = listener_is_closed.await;
        tracing::info!("Entering lame duck mode, stop accepting new clients");
        self.ask_mesh(Some(Event::LameDuck));
        self.ask_events(Some(events::Event::LameDuck));
        let (duration, grace) = {
            let loaded = self.loaded.borrow();
            (loaded.options.lame_duck_duration, loaded.options.lame_duck_grace_period)
        };
        if self.shards.borrow().clients() == 0 {
            return;
        }
        self.tell_options(false, true);
        tokio::time::sleep(grace).await;
        let clients = self.shards.borrow().clients();
        tracing::info!("Closing existing clients");
        /// Gaps are no longer: with few clients, the last would wait for nothing.
        const GAP_MAX: Duration = Duration::from_secs(1);
        /// A timer's gap; with many clients several are closed at once.
        const GAP_MIN: Duration = Duration::from_millis(1);
        let every = (duration.saturating_sub(grace) / count(clients)).min(GAP_MAX);
        let at_once =
            if every < GAP_MIN { GAP_MIN.as_nanos() / every.as_nanos().max(1) } else { 1 };
        let at_once = usize::try_from(at_once).unwrap_or(1);
        while self.shards.borrow().clients() > 0 {
            self.close_some(at_once, CloseReason::ServerShutdown);
            let share = 0.5 + self.random.borrow_mut().f64() / 2.0;
            tokio::time::sleep(every.max(GAP_MIN).mul_f64(share)).await;
        }
    }

    /// Closes this many clients, wherever they are.
    fn close_some(&self, how_many: usize, reason: CloseReason) {
        let left = Arc::new(AtomicUsize::new(how_many));
        self.shards
            .borrow()
            .tell_all(|| ShardCommand::CloseSome { left: Arc::clone(&left), reason });
    }

    fn tell_options(&self, recheck: bool, announce: bool) {
        let engine = facts::engine(
            &self.loaded.borrow().options,
            &self.identity,
            &self.known.borrow(),
            self.lame_duck.get(),
        );
        let options = Arc::new(engine);
        self.shards.borrow().tell_all(|| ShardCommand::Options {
            options: Arc::clone(&options),
            recheck,
            announce,
        });
    }

    /// How a server with a directory of accounts keeps it equal to those of others.
    pub(super) fn exchange_options(&self) -> Option<ExchangeOptions> {
        self.accounts.borrow().as_ref().map(AccountStore::exchange_options)
    }

    /// Tells or changes the JWTs of accounts. A change holds at once.
    fn answer_claims(self: &Rc<Self>, request: ClaimsRequest) -> Answer {
        let (answer, has_changed) = {
            let (mut store, loaded) = (self.accounts.borrow_mut(), self.loaded.borrow());
            let (Some(store), Some(operator)) = (&mut *store, &loaded.options.operator) else {
                return Answer::Nothing;
            };
            store.answer(operator, &loaded.options.system_account, request)
        };
        if has_changed {
            self.resolve_accounts();
        }
        Answer::Claims(answer)
    }

    /// Rebuilds the accounts because a JWT has changed, expired or become valid.
    fn resolve_accounts(self: &Rc<Self>) {
        match &*self.accounts.borrow() {
            Some(store) => store.define_accounts(&mut self.loaded.borrow_mut().options),
            None => account_store::define_preloaded_accounts(&mut self.loaded.borrow_mut().options),
        }
        let accounts = facts::accounts_after(&self.options(), &self.known.borrow().accounts);
        match accounts {
            Ok(accounts) => self.renew_accounts(accounts),
            Err(reason) => tracing::error!("Accounts stay as they were: {reason}"),
        }
    }

    /// Has all parts know the accounts that there are now, and checks the clients again.
    fn renew_accounts(self: &Rc<Self>, accounts: Accounts) {
        let accounts = Arc::new(accounts);
        self.known.borrow_mut().accounts = Arc::clone(&accounts);
        self.tell_options(true, false);
        self.ask_events(Some(events::Event::Accounts(accounts)));
    }

    /// Reads the configuration again.
    ///
    /// # Errors
    /// Why the one before still holds.
    fn reload(self: &Rc<Self>, logging: &Logging) -> Result<(), String> {
        let reloaded = config::reload(&self.loaded.borrow()).and_then(|mut reloaded| {
            let options = &mut reloaded.loaded.options;
            if let Some(store) = AccountStore::apply(options)? {
                *self.accounts.borrow_mut() = Some(store);
            }
            let tls = Certificates::read(options)?;
            let accounts = facts::accounts_after(options, &self.known.borrow().accounts)?;
            Ok((reloaded, tls, accounts))
        });
        let (reloaded, tls, accounts) = reloaded.inspect_err(|text| {
            tracing::error!("Failed to reload server configuration: {text}");
        })?;
        self.take_over(reloaded, tls, accounts, logging);
        Ok(())
    }

    /// The new configuration holds from now on.
    fn take_over(
        self: &Rc<Self>,
        reloaded: Reloaded,
        tls: Certificates,
        accounts: Accounts,
        logging: &Logging,
    ) {
        *self.loaded.borrow_mut() = reloaded.loaded;
        let changed = |option| reloaded.changes.iter().any(|change| change.option == option);
        for line in reloaded.changes.iter().filter_map(|change| change.line.as_ref()) {
            tracing::info!("{line}");
        }
        let loaded = self.loaded.borrow();
        super::warn_of_insecure_routes(&loaded.options);
        self.known.borrow_mut().accounts = Arc::new(accounts);
        self.known.borrow_mut().tls = tls;
        self.known.borrow_mut().cluster = self.cluster_facts(&loaded.options);
        logging.reconfigure(super::log_options(&loaded.options));
        if changed(ChangedOption::PidFile)
            && let Some(path) = &loaded.options.pid_file
            && let Err(error) = files::write_pid_file(Path::new(path))
        {
            tracing::error!("Failed to write pidfile: {error}");
        }
        if changed(ChangedOption::PortsFileDir) {
            self.files.write_ports(&loaded.options);
        }
        self.renew_facts(wall_clock());
        self.tell_options(true, changed(ChangedOption::ClientAdvertise));
        self.close_excess(&loaded.options);
        if let Some(cluster) = &self.cluster {
            self.carry_out(cluster.reload(wall_clock(), &loaded.options, &self.identity));
        }
        let accounts = Arc::clone(&self.known.borrow().accounts);
        self.ask_events(Some(events::Event::Accounts(accounts)));
        self.tell_facts();
        let digest = loaded.digest.as_deref().unwrap_or_default();
        tracing::info!("Reloaded server configuration ({digest})");
    }

    /// More clients may be connected than the new limit allows.
    fn close_excess(&self, options: &Options) {
        let most = usize::try_from(options.max_connections).unwrap_or(usize::MAX);
        let excess = self.shards.borrow().clients().saturating_sub(most);
        if excess > 0 {
            tracing::info!("Closed {excess} connections to fall within max_connections");
            self.close_some(excess, CloseReason::MaxConnectionsExceeded);
        }
    }
}

impl Source for Rc<Control> {
    fn now(&self) -> Time {
        wall_clock()
    }

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.known.borrow().tls.monitor.as_ref().map(TlsAcceptor::config)
    }

    fn details(&self) -> Arc<ServerDetails> {
        Arc::clone(&self.facts.borrow())
    }

    fn readiness_error(&self) -> Option<String> {
        // The peer's words: it listens no more.
        let text = "failed to be ready for connections after 1ms: server";
        self.lame_duck.get().then(|| text.to_owned())
    }

    fn accounts(&self) -> Arc<Accounts> {
        Arc::clone(&self.known.borrow().accounts)
    }

    fn mesh(&self) -> Option<MeshView> {
        let options = &self.loaded.borrow().options;
        self.cluster.as_ref().map(|cluster| cluster.view(options))
    }

    async fn reports(&self, request: ReportRequest) -> Vec<ShardReport> {
        self.ask_each(|answer| ShardCommand::Report { request: request.clone(), answer }).await
    }
}

fn count(clients: usize) -> u32 {
    u32::try_from(clients).unwrap_or(u32::MAX).max(1)
}

#[expect(clippy::disallowed_methods, reason = "the control plane is not simulated")]
pub(super) fn wall_clock() -> Time {
    Time::ZERO + SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
