//! Route events for the control plane.
//!
//! A shard (an event loop thread) owns a route's socket, but the control plane, a separate thread,
//! runs the handshake. The shard reports what happens on the socket with these events, and gets
//! `RouteCommand`s back.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;

/// A route event for the control plane.
#[derive(Debug)]
pub enum RouteEvent {
    /// An inbound route was accepted.
    Accepted {
        /// The connection.
        conn: ConnId,
        /// The route id.
        rid: u64,
        /// The peer address.
        peer: SocketAddr,
    },
    /// A dial has succeeded.
    Dialed {
        /// The id of the attempt.
        dial: u64,
        /// The connection.
        conn: ConnId,
        /// The route id.
        rid: u64,
        /// The peer address.
        peer: SocketAddr,
    },
    /// A dial has failed.
    DialFailed {
        /// The id of the attempt.
        dial: u64,
        /// The cause.
        error: String,
    },
    /// CONNECT was received, and parsing is paused.
    Connect {
        /// The connection.
        conn: ConnId,
        /// The JSON argument.
        json: Vec<u8>,
    },
    /// INFO was received, and parsing is paused.
    Info {
        /// The connection.
        conn: ConnId,
        /// The JSON argument.
        json: Vec<u8>,
    },
    /// The peer has sent a subscription or a message after its CONNECT, without having sent INFO.
    /// Parsing is paused, so that the control plane can register the route from the CONNECT alone.
    InfoOmitted {
        /// The connection.
        conn: ConnId,
    },
    /// A keepalive PONG was received.
    Pong {
        /// The connection.
        conn: ConnId,
        /// The round-trip time.
        rtt: Duration,
    },
    /// The peer sent `-ERR`, which closes the route.
    Refused {
        /// The connection.
        conn: ConnId,
        /// The text of the `-ERR`.
        text: String,
    },
    /// The connection is closing.
    Closed {
        /// The connection.
        conn: ConnId,
        /// The cause.
        reason: CloseReason,
    },
}
