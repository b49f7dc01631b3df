//! The driver of routes: connections between the servers of a cluster.
//!
//! The control plane decides the handshake, and [`ringmesh_conn::route::RouteInterest`] decides
//! which interest is exchanged. This module parses input, passes messages to the publish pipeline,
//! and carries out the decisions of both.

mod auth;
mod close;
mod command;
mod handshake;
mod interest;
mod ping;
mod publish;
mod read;
mod reload;
mod report;
mod state;
mod sync;

use ringmesh_conn::route::RouteEvent;

pub(crate) use close::{close_all, on_closing, unregister};
pub(crate) use command::on_command;
pub(crate) use handshake::{RouteDial, on_connected, on_tls_timeout};
pub(crate) use interest::send_interest;
pub(crate) use ping::{
    on_barrier_done, on_ping_timer, ping_for_barrier, ping_for_fences, probe_all,
};
pub(crate) use publish::on_message;
pub(crate) use read::{decode_deferred, limit_buffered_input, on_encoded_input, read_operation};
pub(crate) use reload::on_reload;
pub(crate) use report::{reports, subscription_count, subscription_report};
pub(crate) use state::Routes;
pub(crate) use sync::continue_sync;

use crate::{Engine, ShardEvent};

/// Sends an event to the control plane.
fn emit(engine: &Engine, event: RouteEvent) {
    engine.emit(ShardEvent::Route(event));
}
