//! Commands to a shard about its routes, and the events that it reports of them.

use std::net::SocketAddr;
use std::time::Duration;

use ring::Token;

use crate::base::close::CloseReason;
use crate::base::ids::ConnId;
use crate::conn::route::Registration;
use crate::transport::Mode;

/// A command of the control plane to a shard about its routes.
pub enum RouteCommand {
    /// Dial another server.
    Dial {
        /// The control plane's number for the dial.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The name that the server's certificate must show, where TLS is used.
        tls_name: Option<String>,
    },
    /// Send whole lines.
    Send {
        /// The connection.
        token: Token,
        /// The lines.
        bytes: Vec<u8>,
    },
    /// From here on both directions are compressed.
    Compress {
        /// The connection.
        token: Token,
        /// How.
        mode: Mode,
        /// Round trips for `s2_auto`.
        thresholds: Vec<Duration>,
    },
    /// Interest and messages may flow.
    Register {
        /// The connection.
        token: Token,
        /// The facts about it that the control plane has settled.
        registration: Box<Registration>,
    },
    /// The line that came last is in order: parse on.
    Continue {
        /// The connection.
        token: Token,
    },
    /// Send a PING.
    Ping {
        /// The connection.
        token: Token,
    },
    /// Drop what was learned on the connection about an account.
    Forget {
        /// The connection.
        token: Token,
        /// The account's name.
        account: String,
    },
    /// Announce all interest again: the other server may have refused some of it, and takes it now.
    Announce {
        /// The connection.
        token: Token,
    },
    /// Interest of these accounts alone does not go with the pool from now on.
    SetPinnedAccounts {
        /// The connection.
        token: Token,
        /// The accounts' names.
        accounts: Vec<String>,
    },
    /// The server that must dial when the connection is lost has changed.
    SetSolicited {
        /// The connection.
        token: Token,
        /// Whether this server dials the other.
        solicited: bool,
        /// Whether the configuration asks for it.
        configured: bool,
    },
    /// End the connection.
    Close {
        /// The connection.
        token: Token,
        /// Why.
        reason: CloseReason,
        /// The text of the `-ERR` that goes before it.
        error: Option<String>,
    },
}

/// An event that a shard reports to the control plane about its routes.
#[derive(Debug)]
pub enum RouteEvent {
    /// Another server has dialled.
    Accepted {
        /// The connection.
        conn: ConnId,
        /// Its number.
        rid: u64,
        /// Its address.
        peer: SocketAddr,
    },
    /// A dial has succeeded.
    Dialed {
        /// Which one.
        dial: u64,
        /// The connection.
        conn: ConnId,
        /// Its number.
        rid: u64,
        /// Its address.
        peer: SocketAddr,
    },
    /// A dial has failed.
    DialFailed {
        /// Which one.
        dial: u64,
        /// Why.
        error: String,
    },
    /// CONNECT came; the connection waits.
    Connect {
        /// The connection.
        conn: ConnId,
        /// The JSON that it carries.
        json: Vec<u8>,
    },
    /// INFO came; the connection waits.
    Info {
        /// The connection.
        conn: ConnId,
        /// The JSON that it carries.
        json: Vec<u8>,
    },
    /// The answer to a PING came.
    Pong {
        /// The connection.
        conn: ConnId,
        /// The round trip.
        rtt: Duration,
    },
    /// The other server sent `-ERR` and is gone.
    Refused {
        /// The connection.
        conn: ConnId,
        /// The text of the `-ERR`.
        text: String,
    },
    /// The connection is ending.
    Closed {
        /// The connection.
        conn: ConnId,
        /// Why.
        reason: CloseReason,
    },
}
