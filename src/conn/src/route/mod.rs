//! Routes: connections between the servers of a cluster.
//!
//! The control plane (the crate `mesh`) runs the handshake and decides on membership and pooling:
//! it receives a [`RouteEvent`] for each CONNECT and INFO, and responds with a [`RouteCommand`].
//! Once a route is registered, its [`RouteInterest`] decides which interest is exchanged.

mod command;
mod event;
mod heartbeat;
mod interest;
mod options;
mod session;

pub use command::RouteCommand;
pub use event::RouteEvent;
pub use heartbeat::{Heartbeat, Signs};
pub use interest::{InterestView, Received, RouteInterest, SyncProgress, Update};
pub use options::{RouteOptions, RouteTls};
pub use session::{PINGS_MAX, PingSent, Redial, Registration, Route, RoutePhase, SubjectRule};
