//! The membership state machine: its state and event dispatch.
//!
//! `Mesh` has four main tables. `conns` has every route connection, and `remotes` every peer that
//! has a working route. `targets` has the addresses that may be dialled, and `attempts` the dials
//! that are scheduled or in flight. `handle` passes each event to the module for its topic, which
//! updates the tables and pushes `Action`s. The mesh does no I/O itself.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator, User};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_conn::route::RouteEvent;
use ringmesh_proto::info::LANGUAGE;
use ringmesh_proto::route_info::{MESSAGE_TRACES, Ringmesh, RouteInfo};
use ringmesh_ring::Time;
use ringmesh_transport::Mode;

use super::conn::{Conn, Remote, Role};
use super::entries::OwnEntries;
use super::event::{Action, Event};
use super::gateways::RemoteGateways;
use super::options::MeshOptions;
use super::startup::Startup;
use super::target::{Attempt, DialKey, Endpoint, Hostname, Seed, Target, TargetId};
use super::urls::KnownUrls;

/// This server's view of cluster membership.
#[derive(Debug)]
pub struct Mesh {
    pub(super) options: MeshOptions,
    pub(super) authenticator: Authenticator,
    pub(super) rng: Rng,
    pub(super) cluster: ClusterName,
    /// All route connections, including those in their handshake.
    pub(super) conns: BTreeMap<ConnId, Conn>,
    /// The connected peers, by server id.
    pub(super) remotes: BTreeMap<String, Remote>,
    /// What may be dialled, whether or not its server is connected.
    pub(super) targets: BTreeMap<TargetId, Target>,
    /// The dials that are scheduled or in flight.
    pub(super) attempts: BTreeMap<DialKey, Attempt>,
    /// The configured routes that have a hostname instead of an IP address.
    pub(super) names: BTreeMap<Seed, Hostname>,
    pub(super) entries: OwnEntries,
    /// The URLs of this server and its peers that are advertised to clients.
    pub(super) urls: KnownUrls,
    pub(super) gateways: RemoteGateways,
    /// The accounts that a peer has asked to pin. The local configuration may pin them too.
    pub(super) peer_pinned: BTreeSet<String>,
    /// Pin requests sent since the last reload: account by request id.
    pub(super) pin_requests: BTreeMap<String, String>,
    pub(super) startup: Startup,
    pub(super) is_lame_duck: bool,
    /// The last value of [`Action::JetStreamPeers`].
    pub(super) jetstream_peers: Option<ringmesh_base::jetstream::Peers>,
    /// The last id assigned to a dial or DNS lookup.
    pub(super) last_id: u64,
}

/// The name of the cluster, and where it comes from.
#[derive(Debug)]
pub(super) struct ClusterName {
    pub(super) name: String,
    /// Whether a peer's name may still replace this one.
    pub(super) is_dynamic: bool,
    /// Whether the initial name was generated. Sent as `cluster_dynamic` in INFO, even after
    /// another name has been adopted.
    pub(super) was_generated: bool,
}

/// The context of one state machine step: the current time and the output actions.
pub(super) struct Step<'a> {
    pub(super) now: Time,
    pub(super) out: &'a mut Vec<Action>,
}

impl Mesh {
    /// Creates a mesh with no peers. The first [`expire`](Self::expire) starts dialling.
    #[must_use]
    pub fn new(options: MeshOptions, seed: u64, now: Time) -> Self {
        let mut rng = Rng::with_seed(seed);
        let cluster = ClusterName::new(options.cluster.as_deref(), &mut rng);
        let mut mesh = Self {
            authenticator: authenticator(&options),
            rng,
            cluster,
            conns: BTreeMap::new(),
            remotes: BTreeMap::new(),
            targets: BTreeMap::new(),
            attempts: BTreeMap::new(),
            names: BTreeMap::new(),
            entries: OwnEntries::default(),
            urls: KnownUrls::new(options.client_urls.clone().advertised(options.no_advertise)),
            gateways: RemoteGateways::new(),
            peer_pinned: BTreeSet::new(),
            pin_requests: BTreeMap::new(),
            startup: if options.routes.is_empty() { Startup::Done } else { Startup::Pending },
            is_lame_duck: false,
            jetstream_peers: None,
            last_id: 0,
            options,
        };
        tracing::info!("Cluster name is {}", mesh.cluster.name);
        if mesh.cluster.was_generated {
            tracing::warn!("Cluster name was dynamically generated, consider setting one");
        }
        mesh.add_configured_routes(now);
        mesh
    }

    /// The current cluster name. A dynamic name may still change.
    #[must_use]
    pub fn cluster_name(&self) -> &str {
        &self.cluster.name
    }

    /// The ids of the connected peers.
    pub fn peer_ids(&self) -> impl Iterator<Item = &str> {
        self.remotes.keys().map(String::as_str)
    }

    /// Handles an event and appends the resulting actions to `out`.
    pub fn handle(&mut self, now: Time, event: Event, out: &mut Vec<Action>) {
        let step = &mut Step { now, out };
        match event {
            Event::Route(event) => self.handle_route(event, step),
            Event::Verdict { conn, accepted } => self.handle_password_checked(conn, accepted, step),
            Event::Resolved { lookup, addresses } => self.handle_resolved(lookup, addresses, step),
            Event::ClientUrls(urls) => {
                self.options.client_urls.clone_from(&urls);
                if self.urls.set_own(urls.advertised(self.options.no_advertise)) {
                    step.out.push(Action::ClientUrls(self.urls.list()));
                }
            }
            Event::Gateways(known) => self.handle_gateways(known, step),
            Event::LameDuck => self.handle_lame_duck(step),
            Event::PeerShutdown { id } => self.handle_peer_shutdown(&id, step.now),
            Event::Options(options) => self.handle_options(*options, step),
        }
        self.finish_step(step);
    }

    fn handle_route(&mut self, event: RouteEvent, step: &mut Step<'_>) {
        match event {
            RouteEvent::Accepted { conn, rid, peer } => {
                self.handle_accepted(conn, Conn::new(rid, peer, Role::Acceptor), step);
            }
            RouteEvent::Dialed { dial, conn, rid, peer } => {
                self.handle_dialed(dial, conn, (rid, peer), step);
            }
            RouteEvent::DialFailed { dial, error } => self.handle_dial_failed(dial, &error, step),
            RouteEvent::Connect { conn, json } => self.handle_connect(conn, &json, step),
            RouteEvent::Info { conn, json } => self.handle_info(conn, &json, step),
            RouteEvent::InfoOmitted { conn } => self.handle_info_omitted(conn, step),
            RouteEvent::Pong { conn, rtt } => self.handle_pong(conn, rtt, step),
            RouteEvent::Refused { conn, text } => self.handle_refused(conn, &text, step),
            RouteEvent::Closed { conn, reason } => self.handle_closed(conn, reason, step),
        }
    }

    /// When [`expire`](Self::expire) must next be called.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        // A repair dials the routes that are missing to a connected peer.
        let repairs = self.remotes.values().filter_map(|remote| remote.repair_at);
        let others = [self.dialing_deadline(), self.startup_deadline(), self.entries.announce_at];
        repairs.chain(others.into_iter().flatten()).min()
    }

    /// Runs the timers that are due.
    pub fn expire(&mut self, now: Time, out: &mut Vec<Action>) {
        let step = &mut Step { now, out };
        self.expire_repairs(step);
        self.expire_names(step);
        // Forget gossiped addresses that have been unreachable for too long, and those at which
        // nobody may answer any more: a server that has shut down never returns with the same id.
        let retries = self.options.connect_retries;
        self.prune_targets(|target| {
            target.expires_at <= step.now
                || (target.has_shut_down && !target.awaits_successor(retries))
        });
        self.expire_attempts(step);
        self.finish_step(step);
    }

    /// Updates what is derived from the routes as a whole.
    fn finish_step(&mut self, step: &mut Step<'_>) {
        self.update_startup(step.now);
        self.update_link_states(step.now);
        self.update_entries(step);
        self.update_jetstream_peers(step);
    }

    /// Allocates an id for a dial or DNS lookup.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the INFO in which this server describes itself.
    pub(super) fn own_info(&self) -> RouteInfo {
        let options = &self.options;
        let (host, port) = options.advertised();
        let urls = options.client_urls.clone().advertised(options.no_advertise);
        let ip = match &options.advertise {
            Some((host, port)) => Endpoint::new(host, *port).url(),
            None => String::new(),
        };
        RouteInfo {
            server_id: options.server_id.clone(),
            server_name: options.server_name.clone(),
            version: options.version.clone(),
            proto: MESSAGE_TRACES,
            go: LANGUAGE.to_owned(),
            host: host.to_owned(),
            port: port.into(),
            headers: options.headers,
            auth_required: self.authenticator.required(),
            tls_required: options.tls,
            tls_verify: options.tls,
            max_payload: options.max_payload.into(),
            ip,
            cluster: self.cluster.name.clone(),
            cluster_dynamic: self.cluster.was_generated,
            connect_urls: urls.nats,
            ws_connect_urls: urls.websocket,
            gateway_url: options.client_urls.gateways.first().cloned().unwrap_or_default(),
            leafnode_urls: urls.leafnodes,
            import: options.import.clone(),
            export: options.export.clone(),
            domain: options.domain.clone(),
            // We support all three of nats-server's ways to announce leaf node interest.
            lnoc: true,
            lnocu: true,
            ln: true,
            route_pool_size: options.pool_size.map_or(0, i64::from),
            ringmesh: Some(Ringmesh { jetstream: options.has_jetstream }),
            ..RouteInfo::default()
        }
    }

    /// The handshake INFO, with the configured or negotiated compression mode.
    #[expect(clippy::disallowed_methods, reason = "nobody signs a route's nonce")]
    pub(super) fn first_info(&mut self, compression: Mode) -> RouteInfo {
        let nonce = (0..NONCE_LEN).map(|_| self.rng.alphanumeric()).collect();
        // The level that `s2_auto` selects varies with the RTT, so advertise `s2_auto` itself.
        let advertised = if self.options.mode() == Mode::Auto { Mode::Auto } else { compression };
        RouteInfo { nonce, compression: Some(advertised.as_str().to_owned()), ..self.own_info() }
    }
}

impl Step<'_> {
    pub(super) fn close(&mut self, conn: ConnId, reason: CloseReason, error: Option<String>) {
        self.out.push(Action::Close { conn, reason, error });
    }

    pub(super) fn send_info(&mut self, conn: ConnId, info: &RouteInfo) {
        let mut bytes = Vec::new();
        info.encode_info_line(&mut bytes);
        self.out.push(Action::Send { conn, bytes });
    }
}

impl ClusterName {
    #[expect(clippy::disallowed_methods, reason = "the name need only be unique")]
    pub(super) fn new(configured: Option<&str>, rng: &mut Rng) -> Self {
        match configured {
            Some(name) => Self { name: name.to_owned(), is_dynamic: false, was_generated: false },
            None => {
                let name = (0..GENERATED_NAME_LEN).map(|_| rng.alphanumeric()).collect();
                Self { name, is_dynamic: true, was_generated: true }
            }
        }
    }
}

/// Builds the authenticator for inbound routes.
pub(super) fn authenticator(options: &MeshOptions) -> Authenticator {
    let method = match &options.auth {
        Some(auth) => AuthMethod::User(User {
            name: auth.user.clone(),
            password: auth.password.clone(),
            ..User::default()
        }),
        None => AuthMethod::None,
    };
    // The shard enforces the authentication timeout.
    let timeout = std::time::Duration::ZERO;
    Authenticator::new(AuthConfig {
        method,
        no_auth_user: None,
        allows_anonymous: false,
        permissions: None,
        timeout,
    })
}

/// The length of nats-server's nonces.
const NONCE_LEN: usize = 15;

/// The length of nats-server's generated cluster names.
const GENERATED_NAME_LEN: usize = 22;

/// Maximum number of peers. Each costs a few kilobytes and several connections, and gossip is
/// linear in their number. Practical full meshes have some dozens.
pub(super) const REMOTES_MAX: usize = 1024;

/// Maximum number of concurrent handshakes before inbound ones are evicted. An evicted server dials
/// again.
pub(super) const HANDSHAKES_MAX: usize = 1024;
