//! Cluster membership, as a sans-I/O state machine.
//!
//! A [`Mesh`] consumes [`Event`]s and emits [`Action`]s. It runs route handshakes, resolves
//! duplicate routes, schedules dials, gossips peers and tracks the URLs advertised to clients. It
//! has no sockets or clock and never sees a message: shards do the I/O and hold each route's
//! interest.
//!
//! Until a route is [registered](Action::Register), its shard pauses reading after each line and
//! waits for the mesh. The handshake states are:
//!
//! ```text
//! accepted ─ INFO ▶ await CONNECT ▶ (bcrypt) ▶ await INFO ┬ no S2 ─────────────────▶ registered
//!                                                         └ S2: INFO ▶ await INFO ─▶ registered
//! dialled ─ CONNECT ▶ await INFO ┬ no S2 ───────────────────────▶ registered ─ INFO, interest ▶
//!                                └ INFO, then S2 ▶ await INFO ──▶ registered ─ INFO, interest ▶
//! ```
//!
//! At a remembered address, the solicitor sends its CONNECT only after the first INFO.
//!
//! Pooled routes are opened one after another: the first PONG on a route triggers the next dial.
//! Dedicated routes for pinned accounts are dialled in parallel.
//!
//! `server` drives a mesh on the control thread, and the simulations drive one in the same way:
//! they call [`Mesh::step`] and execute the [`Task`] of each action. The route events and commands
//! that it exchanges with shards are defined in the crate `conn`, and the wire format in `proto`.
//!
//! # Terms
//!
//! - A *route* is a connection between two servers of a cluster. Its *solicitor* is the server that
//!   has dialled it, and the other server is its *acceptor*.
//! - Every pair of servers normally has a *pool* of routes, over which the accounts are hashed, and
//!   a *dedicated* route for each *pinned* account. A route's [`Lane`] says which of these it is.
//! - *Gossip* is the INFO with which a server tells its existing peers about a new peer, which they
//!   then dial.
//! - A *seed* is a URL in the configured `routes`.
//! - A *target* is an address that this server may dial, such as a seed's or a gossiped peer's.
//!
//! # Modules
//!
//! - `state` has [`Mesh`] and its dispatch, `event` and `tasks` its inputs and outputs, and
//!   `options` and `reload` its [`MeshOptions`].
//! - `handshake`, `register` and `close` follow a route through its life. `conn` has the state of
//!   routes and peers, `name` negotiates the cluster name, and `accounts` pins accounts.
//! - `dialing`, `target`, `dns` and `retry` decide which address to dial and when, and `trust`
//!   which server may answer there. `gossip` and `gateways` spread the addresses of peers and of
//!   other clusters.
//! - `startup` decides when a starting server greets clients.
//! - `urls`, `links` and `jetstream` derive the views for clients ([`ClientUrls`]), monitoring
//!   ([`ServerLink`]) and the JetStream metadata group. `entries` tells the last two which seeds
//!   are missing servers.
//!
//! # Invariants
//!
//! - Two servers have at most one registered route per [`Lane`].
//! - A peer is identified by its server id. A configured route is dialled even if a connected peer
//!   has the same address, because a proxy can put many servers behind one address. Only this
//!   server's own address is skipped.
//! - An address that is only remembered leads back to a known server, or nowhere. No other server
//!   gets our CONNECT there.
//! - All tables stay bounded regardless of peer input.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod accounts;
mod close;
mod conn;
mod dialing;
mod dns;
mod entries;
mod event;
mod gateways;
mod gossip;
mod handshake;
mod jetstream;
mod links;
mod name;
mod options;
mod register;
mod reload;
mod retry;
mod startup;
mod state;
mod target;
mod tasks;
mod trust;
mod urls;

#[cfg(test)]
mod tests;

pub use event::{Action, Event, Lane, Registration};
pub use gateways::{RemoteGateway, RemoteGateways};
pub use links::{LinkConn, LinkState, LinkStatus, ServerLink};
pub use options::{MeshOptions, RouteAuth, RouteUrl};
pub use state::Mesh;
pub use tasks::Task;
pub use urls::ClientUrls;
