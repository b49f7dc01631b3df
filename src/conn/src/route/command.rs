//! Route commands from the control plane.
//!
//! The control plane is a separate thread. It runs the route handshake and decides which routes to
//! keep, but the sockets belong to the shards. It sends these commands in response to
//! `RouteEvent`s.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_ring::Token;
use ringmesh_transport::Mode;

use super::session::Registration;

/// A route command from the control plane to a shard.
pub enum RouteCommand {
    /// Dial another server.
    Dial {
        /// The id of the attempt.
        dial: u64,
        /// The address to dial.
        address: SocketAddr,
        /// The server name to verify, if TLS is used.
        tls_name: Option<String>,
    },
    /// Send complete protocol lines.
    Send {
        /// The connection.
        token: Token,
        /// The lines.
        bytes: Vec<u8>,
    },
    /// Enable compression in both directions.
    Compress {
        /// The connection.
        token: Token,
        /// The negotiated mode.
        mode: Mode,
        /// The RTT thresholds of `s2_auto`.
        thresholds: Vec<Duration>,
    },
    /// Complete the handshake, and start sending this server's interest to the peer.
    Register {
        /// The connection.
        token: Token,
        /// The negotiated parameters.
        registration: Box<Registration>,
    },
    /// Resume parsing. The shard pauses after a CONNECT or INFO until the control plane has handled
    /// that line.
    Continue {
        /// The connection.
        token: Token,
    },
    /// Send a PING.
    Ping {
        /// The connection.
        token: Token,
    },
    /// Remove the subscriptions that the peer has sent for an account over this route.
    RemoveAccount {
        /// The connection.
        token: Token,
        /// The account's name.
        account: String,
    },
    /// Resend all interest, because the peer may now accept more of it.
    Announce {
        /// The connection.
        token: Token,
    },
    /// Set the pinned accounts.
    SetPinnedAccounts {
        /// The connection.
        token: Token,
        /// The accounts' names.
        accounts: Vec<String>,
    },
    /// Change whether this server counts as having dialled the route, and so redials it when it is
    /// lost.
    SetSolicited {
        /// The connection.
        token: Token,
        /// Whether this server dials the other.
        solicited: bool,
        /// Whether the route is configured, not discovered.
        configured: bool,
    },
    /// Close the connection.
    Close {
        /// The connection.
        token: Token,
        /// The cause.
        reason: CloseReason,
        /// The text of an `-ERR` to send first.
        error: Option<String>,
    },
}

impl RouteCommand {
    /// The connection that the command is for, if it exists already.
    #[must_use]
    pub const fn token(&self) -> Option<Token> {
        match self {
            Self::Dial { .. } => None,
            Self::Send { token, .. }
            | Self::Compress { token, .. }
            | Self::Register { token, .. }
            | Self::Continue { token }
            | Self::Ping { token }
            | Self::RemoveAccount { token, .. }
            | Self::Announce { token }
            | Self::SetPinnedAccounts { token, .. }
            | Self::SetSolicited { token, .. }
            | Self::Close { token, .. } => Some(*token),
        }
    }
}
