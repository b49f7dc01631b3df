//! The driver of routes: connections between the servers of a cluster.
//!
//! The control plane decides the handshake, and [`ringmesh_conn::route::RouteInterest`] decides
//! which interest is exchanged. This module parses input, passes messages to the publish pipeline,
//! and carries out the decisions of both.

mod auth;
mod close;
mod command;
mod following;
mod handshake;
mod interest;
mod ping;
mod publish;
mod read;
mod reload;
mod report;
mod state;
mod survey;
mod sync;
#[cfg(test)]
mod tests;

use ringmesh_conn::route::RouteEvent;

pub(crate) use close::{on_closing, unregister};
pub(crate) use handshake::RouteDial;
pub(crate) use interest::send_interest;
pub(crate) use ping::{ping_for_barrier, ping_for_fences};

pub(crate) use report::{reports, subscription_count, subscription_report};
pub(crate) use state::Routes;

use crate::ShardEvent;
use crate::owners::Context;

/// Sends an event to the control plane.
fn emit(cx: &Context, event: RouteEvent) {
    cx.emit(ShardEvent::Route(event));
}
