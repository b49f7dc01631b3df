//! Starts a server, runs its control plane and shuts it down.
//!
//! This is the highest layer of the broker. It takes a [`Loaded`] configuration, and starts the
//! shards. Everything else is the *control plane*, which runs on the control thread in a
//! single-threaded tokio runtime. It drives the crates `mesh` (the routes of the cluster),
//! `system_account` and `monitor`. The executable calls [`run`], other programs use [`Embedded`],
//! and the simulations take only [`derive_options`].
//!
//! # Modules
//!
//! - Startup: `listener` binds the sockets, `io` chooses the backend, `streams` locks and opens the
//!   store, and `shards` starts the threads. `descriptors` divides the limit on open files.
//!   `unix_socket` manages socket files, and `dedicated` pins threads and locks memory.
//! - `control` has the control loop and its state, `Control`: signals, reloads and lame duck mode.
//!   `cluster` and `system` connect it to the state machines of the mesh and the system account.
//!   `capacity` warns when the server needs more shards.
//! - `derived` turns the configuration into the options of shards and monitoring, with the help of
//!   `authenticators`, `tls`, `websocket`, `mqtt` and `leafnodes`. `certificate_watch` notices
//!   renewed certificates.
//! - `gateways` and `leaf_remotes` dial other clusters and hubs, with `tls_names`,
//!   `leaf_bindings` and `leaf_proxy`.
//! - `account_store` and `account_lookup` are the account resolvers, and `callout` queries the auth
//!   service. `logins` ties their tasks to connections.
//! - `revocation` checks the certificates of peers by OCSP, and staples responses to our own.
//!   `http` is the client that it shares with the URL resolver and `leaf_proxy`.
//! - `hashing` and `handshakers` are the worker threads for bcrypt and TLS handshakes.
//!   `fair_queue` orders the work that unauthenticated peers cause.
//! - `logging` writes the log. [`signals`], [`doctor`] and [`run_store_command`] implement the
//!   commands of the executable that start no server.
//!
//! Without the Cargo feature `jetstream`, a small `absent.rs` replaces `streams`. Without
//! `migrate`, another replaces `streams::import`. Nothing else in the crate depends on the
//! features.
//!
//! # Invariants
//!
//! - The control plane changes a shard only by sending it a command, and a shard executes its
//!   commands in order. Once every shard has answered a query, all earlier commands have taken
//!   effect.
//! - A rejected reload leaves the old configuration in effect.
//! - An embedded server changes nothing that is process-wide: neither the log subscriber, nor
//!   signal handlers, nor the descriptor limit.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod account_lookup;
mod account_store;
mod authenticators;
mod backlogs;
mod callout;
mod capacity;
mod certificate_watch;
mod cluster;
mod control;
mod dedicated;
mod delete_requests;
mod derived;
mod descriptors;
pub mod doctor;
mod embedded;
mod failover;
mod fair_queue;
mod gateways;
mod handshakers;
mod hashing;
mod http;
mod io;
mod leaf_bindings;
mod leaf_proxy;
mod leaf_remotes;
mod leafnodes;
mod listener;
mod logging;
mod logins;
mod monitoring;
mod mqtt;
mod revocation;
mod shards;
pub mod signals;
mod storage_limit;
#[cfg_attr(not(feature = "jetstream"), path = "streams/absent.rs")]
mod streams;
mod system;
mod tls;
mod tls_names;
mod unix_socket;
mod websocket;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ringmesh_base::files;
use ringmesh_base::secrets::Secrets;
use ringmesh_config::{Loaded, Options, TlsOptions};
use ringmesh_conn::EngineOptions;
use ringmesh_monitor::{Monitor, MonitorLimits};
use ringmesh_ring::socket;
use ringmesh_routing::mailbox::ListenerKind;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use crate::logging::{FATAL, LogOptions, Logging, SyslogOptions};
use crate::signals::{Signal, SignalListener};
use account_store::AccountStore;
use cluster::Cluster;
use control::{Channels, Control};
use derived::{DerivedOptions, Identity};
use io::IoChoice;
use shards::Shards;
use streams::StoreDir;
use tls::Certificates;

pub use embedded::Embedded;
pub use streams::run_store_command;

/// Runs a server until shutdown. Returns the exit code. `commit` is the Git commit that the program
/// was built from, if that is known.
///
/// # Errors
/// The start has failed, and standard error does not say why yet. The caller prints the message and
/// exits with 1.
pub fn run(loaded: Loaded, program: &str, commit: Option<&str>) -> Result<u8, String> {
    // Parsing has freed a syntax tree as large as the options themselves. Return its pages now:
    // once they are reused, they stay resident however sparsely they are filled.
    ringmesh_ring::trim_heap(ringmesh_ring::FreePages::All);
    dedicated::leave_shard_cpus(&loaded.options)?;
    ringmesh_ring::start_heap_thread().map_err(|error| format!("Cannot start thread: {error}"))?;
    let log = log_options(&loaded.options);
    let logs_elsewhere = log.file.is_some() || log.syslog.is_some();
    let logging = Logging::install(log)?;
    // The caller has printed the warnings on standard error, which nobody may be reading.
    if logs_elsewhere {
        log_warnings(&loaded);
    }
    let ended = serve(loaded, Host::Process { program, commit, logging: &logging });
    if let Err(text) = &ended {
        tracing::error!(target: FATAL, "{text}");
    }
    logging.flush();
    // Whoever has started the server looks at standard error first, and syslog may lose the line.
    if logs_elsewhere { ended.map(|()| 0) } else { Ok(u8::from(ended.is_err())) }
}

/// `-t`: runs the checks of a start that do not depend on the host, the network or the store, so
/// that a file can be checked elsewhere, or beside the running server. Returns their warnings.
///
/// # Errors
/// The text that a start would log as fatal.
pub fn check(options: &Options) -> Result<Vec<String>, String> {
    prepare(options)?.warnings(options)
}

/// The steps of a start that change nothing. [`check`] runs them too.
fn prepare(options: &Options) -> Result<Certificates, String> {
    listener::check(options)?;
    Certificates::read(options)
}

/// Logs the warnings about the file and the flags.
fn log_warnings(loaded: &Loaded) {
    for warning in &loaded.warnings {
        tracing::warn!("{}", warning.replacen("warning: ", "", 1));
    }
}

/// What a server runs in.
enum Host<'a> {
    /// A process of its own, whose log, signals and descriptor limit the server manages.
    Process { program: &'a str, commit: Option<&'a str>, logging: &'a Logging },
    /// Another program. The server changes nothing that is process-wide.
    Embedded {
        /// Receives a request to shut down.
        stop: mpsc::UnboundedReceiver<()>,
        /// Gets the URL for clients when the server is ready.
        ready: std::sync::mpsc::Sender<String>,
    },
}

/// Starts the server, and runs its control plane on this thread until it has shut down.
fn serve(mut loaded: Loaded, host: Host<'_>) -> Result<(), String> {
    let secrets = Secrets::from_os().map_err(|error| error.to_string())?;
    let commit = match host {
        Host::Process { commit, .. } => commit,
        Host::Embedded { .. } => None,
    };
    let mut identity = Identity::new(loaded.options.server_name.clone(), commit);
    announce(&loaded, &identity);
    let tls =
        prepare(&loaded.options)?.activate(&loaded.options, None, std::time::Duration::MAX)?;
    dedicated::check_memory_limit(&loaded.options)?;
    identity.io = IoChoice::make(loaded.options.io)?;
    let (program, logging, signals, stop, ready) = match host {
        Host::Process { program, logging, .. } => {
            if let Err(error) = socket::raise_descriptor_limit() {
                tracing::warn!("Cannot raise the limit on open files: {error}");
            }
            (program, Some(logging), Signals::start()?, mpsc::unbounded_channel().1, None)
        }
        Host::Embedded { stop, ready } => ("ringmesh", None, Signals::none(), stop, Some(ready)),
    };
    if let Some(path) = &loaded.options.pid_file {
        let written = files::write_pid_file(path.as_ref());
        written.map_err(|error| format!("Could not write pidfile: {error}"))?;
    }
    let accounts = AccountStore::apply(&mut loaded.options, None)?;
    let monitor = listener::monitor(&loaded.options)?;
    let websockets = listener::websockets(&mut loaded.options)?;
    let leafnodes = listener::leafnodes(&mut loaded.options)?;
    let gateways = listener::gateways(&mut loaded.options)?;
    let mqtt = listener::mqtt(&mut loaded.options)?;
    let (listener, bound) = listener::clients(&mut loaded.options)?;
    let routes = listener::routes(&mut loaded.options)?;
    let (mut socket_files, unix) = unix_socket::SocketFiles::bind(&loaded.options)?;
    let routes_at = routes.as_ref().map(|(_, at)| *at);
    let websockets_at = websockets.as_ref().map(|(_, at)| *at);
    let files =
        files_of(&loaded.options, program, bound, routes_at, websockets_at, monitor.as_ref());
    let (shard_events, receiver) = cluster::shard_events();
    let bindings = leaf_bindings::Bindings::load(&loaded.options);
    let runtime =
        control_runtime().map_err(|error| format!("The control thread cannot start: {error}"))?;
    runtime.block_on(account_lookup::probe(&loaded.options, tls.resolver.as_ref()))?;
    let (count, store_dir) = open_store(&loaded.options, &identity, &bindings)?;
    let (mesh, mesh_results) = start_mesh(&loaded.options, &identity, count, routes_at);
    let derived = DerivedOptions {
        accounts: Arc::new(derived::accounts(&loaded.options, None)),
        cluster: cluster::info_of(&mesh, &loaded.options),
        tls,
        bindings,
    };
    let listeners = [
        (routes, ListenerKind::Routes),
        (gateways, ListenerKind::Gateways),
        (Some((listener, bound)), ListenerKind::Clients),
        (websockets, ListenerKind::WebSockets),
        (mqtt, ListenerKind::Mqtt),
        (leafnodes, ListenerKind::Leafnodes),
    ];
    let listeners = listeners.into_iter().filter_map(|(socket, kind)| Some((socket?.0, kind)));
    let listeners = listeners.chain(unix).collect();
    let shards = Shards::start(
        &loaded.options,
        &mut identity,
        &derived,
        (count, store_dir),
        listeners,
        &shard_events,
    )?;
    tracing::info!("Using {} for sockets: {}", identity.io.name(), identity.io.reason);
    capacity::announce(&loaded.options, count);
    dedicated::announce_polling(&loaded.options);
    // The Unix sockets listen now, so the locks that kept other servers from their paths can go.
    socket_files.unlock();
    dedicated::lock_memory(&loaded.options, shards.count())?;
    listener::announce(&loaded.options);
    warn_of_insecure_tls(&loaded.options);
    leaf_remotes::log_restrictions(&loaded.options);
    callout::warn(&loaded.options);
    files.write_ports(&loaded.options);
    let url = embedded::client_url(&loaded.options, bound);
    let tasks = LocalSet::new();
    let shard_threads = tasks.block_on(&runtime, async {
        let (control, queries) =
            Control::new(loaded, identity, derived, mesh, accounts, shards, files, secrets);
        let channels = Channels {
            signals: signals.events,
            stop,
            shard_events: receiver,
            mesh_results,
            queries,
        };
        let control = Rc::new(control);
        let limits = MonitorLimits::with_connections(descriptors::Shares::current().monitoring());
        let service = Monitor::new(Rc::<Control>::clone(&control), limits);
        control.set_monitor(&service);
        if let Some(socket) = monitor {
            control.set_monitor_port(socket.local_addr().map_or(0, |at| at.port()));
            let monitor = Rc::clone(&service);
            match tokio::net::TcpListener::from_std(socket) {
                Ok(listener) => drop(tokio::task::spawn_local(monitor.serve(listener))),
                Err(error) => tracing::error!("Monitoring failed: {error}"),
            }
        }
        let on_ready = || {
            if let Some(ready) = ready {
                // The receiver waits for this message, so sending cannot fail.
                ignore_closed(ready.send(url));
            }
        };
        control.run(channels, logging, on_ready).await
    });
    // A slow peer can keep the shards for a write deadline. The next server must be able to start
    // meanwhile, so first give up the monitoring port, which a task owns, and the socket files.
    drop(tasks);
    drop(socket_files);
    shard_threads.join();
    drop(signals.listener);
    tracing::info!("Server Exiting..");
    Ok(())
}

/// Derives the options of the shards and of the mesh, for a host that runs them on its own rings,
/// as the simulations do. It reads neither certificates nor account JWTs.
#[must_use]
pub fn derive_options(
    options: &Options,
    id: &str,
) -> (EngineOptions, Option<ringmesh_mesh::MeshOptions>) {
    let mut identity = Identity::new(options.server_name.clone(), None);
    id.clone_into(&mut identity.info.server_id);
    let derived = DerivedOptions {
        accounts: Arc::new(derived::accounts(options, None)),
        cluster: cluster::info_of(&None, options),
        tls: Certificates::default(),
        bindings: leaf_bindings::Bindings::default(),
    };
    let mesh = options
        .cluster
        .as_ref()
        .map(|cluster| cluster::mesh_options(options, cluster, &identity, None));
    (derived::engine(options, &identity, &derived, false), mesh)
}

/// Creates the mesh, if routes are enabled, and the receiver for its asynchronous results.
fn start_mesh(
    options: &Options,
    identity: &Identity,
    shards: u16,
    routes_at: Option<SocketAddr>,
) -> (cluster::Handle, mpsc::UnboundedReceiver<ringmesh_mesh::Event>) {
    let cluster = options.cluster.as_ref().filter(|cluster| cluster.port.is_some());
    match cluster {
        Some(cluster) => {
            let clocks = read_clocks();
            let bound = routes_at.map(|at| at.ip());
            let (mesh, mesh_results) =
                Cluster::new(options, cluster, identity, shards, bound, clocks);
            (Some(Rc::new(mesh)), mesh_results)
        }
        None => (None, mpsc::unbounded_channel().1),
    }
}

/// The runtime of the control plane. Its blocking threads look up names and check credentials. They
/// are separate from the disk's threads, which a hung disk can occupy.
fn control_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    /// Enough that lookups which wait for a dead name server leave threads for logins.
    const BLOCKING_THREADS_MAX: usize = 64;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(std::time::Duration::MAX)
        .thread_name("blocking")
        .build()?;
    // If the system refuses to start a thread, tokio queues the task for an existing thread, and
    // panics if there is none. So start one blocking thread now. It never exits.
    drop(runtime.spawn_blocking(|| ()));
    Ok(runtime)
}

/// Opens the JetStream store, if there is one. Also returns the number of shards to start.
///
/// That is normally the configured number. But if the disk is full, the store keeps the number of
/// shards that it was last run with.
fn open_store(
    options: &Options,
    identity: &Identity,
    bindings: &leaf_bindings::Bindings,
) -> Result<(u16, Option<StoreDir>), String> {
    let configured = shards::shard_count(options.shards);
    let jetstream = derived::jetstream(options, identity, bindings);
    let store_dir =
        StoreDir::open(jetstream, options.encryption(), options.sync_interval(), configured)?;
    let count = store_dir.as_ref().map_or(configured, StoreDir::shards);
    let pinned = options.shard_cpus.0.len();
    if (1..usize::from(count)).contains(&pinned) {
        tracing::warn!("shard_cpus pins only {pinned} of the {count} shards");
    }
    Ok((count, store_dir))
}

/// The signals of this process, as events.
struct Signals {
    listener: Option<SignalListener>,
    events: mpsc::UnboundedReceiver<Signal>,
}

impl Signals {
    fn start() -> Result<Self, String> {
        let (sender, events) = mpsc::unbounded_channel();
        let listener = SignalListener::start(move |signal| {
            // The receiver is gone once the server ends.
            ignore_closed(sender.send(signal));
        })
        .map_err(|error| format!("Signals cannot be handled: {error}"))?;
        Ok(Self { listener: Some(listener), events })
    }

    /// Handles no signal.
    fn none() -> Self {
        Self { listener: None, events: mpsc::unbounded_channel().1 }
    }
}

/// Logs the startup banner, which tools parse.
fn announce(loaded: &Loaded, identity: &Identity) {
    let details = &identity.info;
    let version = ringmesh_proto::info::OWN_VERSION;
    tracing::info!("Ringmesh {version}, which presents itself to tools as nats-server");
    tracing::info!("Starting nats-server");
    tracing::info!("  Version:  {}", ringmesh_proto::info::COMPATIBLE_VERSION);
    tracing::info!("  Git:      [{}]", details.git_commit);
    // A generated name is logged once the cluster agrees on it.
    if let Some(cluster) = loaded.options.cluster.as_ref().and_then(|cluster| cluster.name.as_ref())
    {
        tracing::info!("  Cluster:  {cluster}");
    }
    tracing::info!("  Name:     {}", details.server_name);
    tracing::info!("  ID:       {}", details.server_id);
    if let (Some(file), Some(digest)) = (&loaded.config_file, &loaded.digest) {
        tracing::info!("Using configuration file: {} ({digest})", file.display());
    }
    for notice in &loaded.notices {
        tracing::info!("{notice}");
    }
    if let Some(warning) = loaded.standalone_warning() {
        tracing::warn!("Routes are off: {warning}");
    }
    if loaded.options.has_plaintext_password() {
        tracing::warn!("Plaintext passwords detected, use nkeys or bcrypt");
    }
    if loaded.options.max_payload > ringmesh_base::limits::MAX_PAYLOAD_WARN {
        tracing::warn!(
            "Maximum payloads over {}.00 MB are generally discouraged and could lead to poor performance",
            ringmesh_base::limits::MAX_PAYLOAD_WARN >> 20
        );
    }
    let system = &loaded.options.system_account;
    let is_named = loaded.options.accounts.iter().any(|account| account.name == *system);
    if !loaded.options.no_system_account && !is_named {
        tracing::debug!("Created system account: \"{system}\"");
    }
}

/// Warns when the certificates of dialled servers are not checked.
fn warn_of_insecure_tls(options: &Options) {
    let is_insecure = |tls: &Option<TlsOptions>| tls.as_ref().is_some_and(|tls| tls.insecure);
    let routes = options.cluster.as_ref().is_some_and(|cluster| is_insecure(&cluster.tls));
    let hubs = options.leaf_remotes.iter().any(|remote| is_insecure(&remote.tls))
        || options.leafnodes.as_ref().is_some_and(|leafnodes| is_insecure(&leafnodes.tls));
    let gateways = options.gateway.as_ref().is_some_and(|gateway| {
        is_insecure(&gateway.tls) || gateway.remotes.iter().any(|remote| is_insecure(&remote.tls))
    });
    for (peers, warns) in [("routes", routes), ("leafnodes", hubs), ("gateways", gateways)] {
        if warns {
            tracing::warn!(
                "TLS certificate chain and hostname of solicited {peers} will not be verified. \
                 DO NOT USE IN PRODUCTION!"
            );
        }
    }
}

/// Collects the listen URLs for the ports file.
fn files_of(
    options: &Options,
    program: &str,
    bound: SocketAddr,
    routes: Option<SocketAddr>,
    websockets: Option<SocketAddr>,
    monitor: Option<&std::net::TcpListener>,
) -> control::Files {
    let monitoring = monitor.and_then(|socket| socket.local_addr().ok());
    let ports = files::Ports {
        nats: files::listen_urls(if options.tls.is_some() { "tls" } else { "nats" }, bound),
        monitoring: monitoring
            .map_or_else(Vec::new, |at| files::listen_urls(listener::monitor_scheme(options), at)),
        cluster: routes.map_or_else(Vec::new, |at| files::listen_urls("nats", at)),
        websocket: options.websocket.as_ref().map_or_else(Vec::new, |websocket| {
            let scheme = if websocket.tls.is_some() { "wss" } else { "ws" };
            websockets.map_or_else(Vec::new, |at| files::listen_urls(scheme, at))
        }),
        ..files::Ports::default()
    };
    control::Files::new(program.to_owned(), ports)
}

/// Derives the logging options.
fn log_options(options: &Options) -> LogOptions {
    let has_syslog = options.syslog || options.remote_syslog.is_some();
    let syslog = (has_syslog && options.log_file.is_none()).then(|| {
        let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let tag = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        SyslogOptions { receiver: options.remote_syslog.clone(), tag }
    });
    LogOptions {
        syslog,
        file: options.log_file.as_ref().map(Into::into),
        format: options.log_format,
        time: options.logtime,
        utc: options.logtime_utc,
        debug: options.debug,
        trace: options.trace,
        file_bytes_max: options.log_size_limit.unwrap_or(0),
        files_max: options.log_max_num.map_or(0, |max| usize::try_from(max).unwrap_or(0)),
    }
}

/// A replaceable snapshot that the control loop shares with the monitor.
type Shared<T> = std::cell::RefCell<Arc<T>>;

/// The real time.
#[expect(
    clippy::disallowed_methods,
    reason = "the control plane has no ring, and is not simulated"
)]
fn read_clocks() -> ringmesh_ring::Clocks {
    ringmesh_ring::Clocks::read()
}

/// Takes the result of a send on a channel, which fails only if the receiver is gone. Use it where
/// a receiver leaves only once it needs no more messages: at shutdown, or after its own timeout.
fn ignore_closed<E>(_sent: Result<(), E>) {}
