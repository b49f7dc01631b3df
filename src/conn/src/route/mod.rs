//! Routes: connections between the servers of a cluster.
//!
//! This is the data plane. The control plane (`server::mesh`) authenticates peers and decides on
//! membership and pooling: it receives a [`RouteEvent`] for each CONNECT and INFO, and responds
//! with a [`RouteCommand`].

mod auth;
mod close;
mod command;
mod context;
mod digest;
mod event;
mod handshake;
mod interest;
mod options;
mod ping;
mod publish;
mod read;
mod reload;
mod report;
mod session;
mod state;
mod sync;

pub use command::RouteCommand;
pub use event::RouteEvent;
pub use options::{RouteOptions, RouteTls};
pub use session::{PingSent, Registration, Route, RoutePhase, SubjectRule};

pub use close::{close_all, on_closing, unregister};
pub use command::on_command;
pub use context::RouteContext;
pub use digest::{expire_retained, on_lost_route, retain_interest, start_requested_syncs};
pub use handshake::{RouteDial, on_connected, on_tls_timeout};
pub use interest::send_interest;
pub use ping::{PINGS_MAX, on_barrier_done, on_ping_timer, probe_all, send_ping};
pub use publish::on_message;
pub use read::{decode_deferred, limit_buffered_input, on_encoded_input, read_operation};
pub use reload::on_reload;
pub use report::{reports, subscription_count, subscription_report};
pub use state::Routes;
pub use sync::continue_sync;
