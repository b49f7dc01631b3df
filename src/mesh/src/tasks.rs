//! Translates mesh actions into shard commands and control-plane tasks.
//!
//! The mesh does no I/O. Shards own the route connections, and the control plane does the rest. The
//! control plane and the simulator drive a mesh in the same way: build an [`Event`], call
//! [`Mesh::step`], and execute the [`Action::task`] of each resulting action.
//!
//! Invariant: every INFO event yields an action that resumes or closes its connection.

use std::time::Duration;

use ringmesh_auth::HashJob;
use ringmesh_base::ids::{ConnId, ShardId};
use ringmesh_conn::route::{RouteCommand, RouteEvent};
use ringmesh_proto::route::RouteLane;
use ringmesh_proto::route_info::MESSAGE_TRACES;
use ringmesh_ring::Time;

use super::event::{Action, Event, Lane, Registration};
use super::gateways::RemoteGateway;
use super::state::Mesh;
use super::urls::ClientUrls;

/// Work that the mesh delegates to its driver.
pub enum Task {
    /// Send a command to a shard.
    Command(ShardId, RouteCommand),
    /// Resolve a hostname and respond with [`Event::Resolved`].
    Resolve {
        /// The lookup id.
        lookup: u64,
        /// The hostname.
        host: String,
        /// The port of the resulting addresses.
        port: u16,
    },
    /// Verify a password and respond with [`Event::Verdict`].
    CheckPassword {
        /// The connection.
        conn: ConnId,
        /// The verification to run.
        job: HashJob,
    },
    /// Advertise these URLs to clients.
    ClientUrls(ClientUrls),
    /// The cluster name changed.
    ClusterName(String),
    /// A peer gossiped a remote gateway: its name and URLs.
    Gateway(String, RemoteGateway),
    /// The JetStream servers of the cluster changed.
    JetStreamPeers(ringmesh_base::jetstream::Peers),
    /// A peer joined.
    Joined,
    /// The server with this id has no working route left.
    Left(String),
}

impl Mesh {
    /// Handles `event`, or runs due timers if it is `None`, and returns the resulting actions.
    pub fn step(&mut self, now: Time, event: Option<Event>) -> Vec<Action> {
        let mut actions = Vec::new();
        let paused = match &event {
            Some(Event::Route(RouteEvent::Info { conn, .. })) => Some(*conn),
            Some(_) | None => None,
        };
        match event {
            Some(event) => self.handle(now, event, &mut actions),
            None => self.expire(now, &mut actions),
        }
        // A shard stops reading a route after each INFO, so that a peer cannot flood the control
        // plane with them. If no action resumes or closes that route, resume it here.
        let is_handled = |conn: ConnId| actions.iter().any(|action| action.resumes_or_closes(conn));
        if let Some(conn) = paused.filter(|conn| !is_handled(*conn)) {
            actions.push(Action::Continue { conn });
        }
        actions
    }
}

impl Action {
    /// Converts the action into a task for a server with `shards` shards. `thresholds` are the RTT
    /// thresholds of [`Mode::Auto`](ringmesh_transport::Mode::Auto).
    #[must_use]
    pub fn task(self, shards: u16, thresholds: &[Duration]) -> Option<Task> {
        let command = |conn: ConnId, command| Some(Task::Command(conn.shard, command));
        match self {
            Self::Resolve { lookup, host, port } => Some(Task::Resolve { lookup, host, port }),
            Self::Dial { dial, address, tls_name, shard_hint } => {
                let command = RouteCommand::Dial { dial, address, tls_name };
                Some(Task::Command(ShardId(shard_hint % shards), command))
            }
            Self::CheckPassword { conn, job } => Some(Task::CheckPassword { conn, job }),
            Self::Send { conn, bytes } => {
                command(conn, RouteCommand::Send { token: conn.token, bytes })
            }
            Self::Compress { conn, mode } => {
                let thresholds = thresholds.to_vec();
                command(conn, RouteCommand::Compress { token: conn.token, mode, thresholds })
            }
            Self::Register { conn, registration } => {
                let registration = Box::new(session_registration(*registration));
                command(conn, RouteCommand::Register { token: conn.token, registration })
            }
            Self::Ping { conn } => command(conn, RouteCommand::Ping { token: conn.token }),
            Self::Continue { conn } => command(conn, RouteCommand::Continue { token: conn.token }),
            Self::Close { conn, reason, error } => {
                command(conn, RouteCommand::Close { token: conn.token, reason, error })
            }
            Self::DropAccountInterest { conn, account } => {
                command(conn, RouteCommand::RemoveAccount { token: conn.token, account })
            }
            Self::SetPinnedAccounts { conn, accounts } => {
                command(conn, RouteCommand::SetPinnedAccounts { token: conn.token, accounts })
            }
            Self::SetSolicited { conn, solicited, configured } => {
                let token = conn.token;
                command(conn, RouteCommand::SetSolicited { token, solicited, configured })
            }
            Self::ClientUrls(urls) => Some(Task::ClientUrls(urls)),
            Self::ClusterName(name) => Some(Task::ClusterName(name)),
            Self::Gateway { name, gateway } => Some(Task::Gateway(name, gateway)),
            Self::JetStreamPeers(peers) => Some(Task::JetStreamPeers(peers)),
            Self::RemoteJoined { .. } => Some(Task::Joined),
            Self::RemoteLeft { id } => Some(Task::Left(id)),
            // The peer has discarded the interest that its old permissions denied, and may now
            // accept more. So send all our interest again.
            Self::PeerPermissions { conn, .. } => {
                command(conn, RouteCommand::Announce { token: conn.token })
            }
        }
    }

    /// Whether the action resumes or closes the `paused` connection.
    fn resumes_or_closes(&self, paused: ConnId) -> bool {
        match self {
            Self::Register { conn, .. } | Self::Continue { conn } | Self::Close { conn, .. } => {
                *conn == paused
            }
            Self::Resolve { .. }
            | Self::Dial { .. }
            | Self::CheckPassword { .. }
            | Self::Send { .. }
            | Self::Compress { .. }
            | Self::Ping { .. }
            | Self::DropAccountInterest { .. }
            | Self::SetPinnedAccounts { .. }
            | Self::SetSolicited { .. }
            | Self::PeerPermissions { .. }
            | Self::ClientUrls(_)
            | Self::ClusterName(_)
            | Self::Gateway { .. }
            | Self::JetStreamPeers(_)
            | Self::RemoteJoined { .. }
            | Self::RemoteLeft { .. } => false,
        }
    }
}

/// Converts a registration into the shard's representation.
fn session_registration(registration: Registration) -> ringmesh_conn::route::Registration {
    ringmesh_conn::route::Registration {
        remote_id: registration.remote_id.into(),
        remote_name: registration.remote_name.into(),
        domain: registration.domain.into(),
        lane: match registration.lane {
            Lane::Pool(index) => RouteLane::Pool(index),
            Lane::Account(name) => RouteLane::Account(name),
            Lane::Unpooled => RouteLane::Unpooled,
        },
        pinned_accounts: registration.pinned_accounts,
        headers: registration.headers,
        is_ringmesh: registration.ringmesh,
        keeps_origins: registration.keeps_origins,
        supports_trace_only: registration.proto >= MESSAGE_TRACES,
        solicited: registration.solicited,
        configured: registration.configured,
        compression: registration.compression,
        redial: registration.redial,
    }
}
