//! Routes: connections between the servers of a cluster.

mod options;
mod session;

pub use options::{RouteOptions, RouteTls};
pub use session::{PingSent, Registration, Route, RouteLane, RoutePhase, SubjectRule};
