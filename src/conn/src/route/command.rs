//! Route commands from the control plane.

use std::net::SocketAddr;
use std::time::Duration;

use base::close::CloseReason;
use base::ids::ConnSlot;
use proto::encode;
use ring::Token;
use transport::{Compression, Mode};

use super::auth::resume_parsing;
use super::context::RouteContext;
use super::handshake::{register, start_compression};
use super::ping::send_ping;
use super::reload::{remove_account_interest, set_pinned_accounts};
use super::session::Registration;
use super::sync::start_sync;
use crate::Disconnect;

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
    /// Complete the handshake and start the interest sync.
    Register {
        /// The connection.
        token: Token,
        /// The negotiated parameters.
        registration: Box<Registration>,
    },
    /// Resume parsing after CONNECT or INFO.
    Continue {
        /// The connection.
        token: Token,
    },
    /// Send a PING.
    Ping {
        /// The connection.
        token: Token,
    },
    /// Remove the remote interest of an account.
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
    /// Set the accounts that have dedicated routes and so bypass the pool.
    SetPinnedAccounts {
        /// The connection.
        token: Token,
        /// The accounts' names.
        accounts: Vec<String>,
    },
    /// Change which side reconnects.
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

pub fn on_command(ctx: &mut impl RouteContext, command: RouteCommand) {
    match command {
        RouteCommand::Dial { dial, address, tls_name } => ctx.dial(dial, address, tls_name),
        RouteCommand::Send { token, bytes } => {
            if ctx.links().is_live(token) {
                ctx.send(ConnSlot::of(token), |out| out.extend_from_slice(&bytes));
            }
        }
        RouteCommand::Compress { token, mode, thresholds } => {
            start_compression(ctx, token, Compression { mode, thresholds });
        }
        RouteCommand::Register { token, registration } => register(ctx, token, *registration),
        RouteCommand::Continue { token } => {
            if ctx.links().is_live(token) {
                resume_parsing(ctx, ConnSlot::of(token));
            }
        }
        RouteCommand::Ping { token } => {
            if ctx.links().is_live(token) {
                send_ping(ctx, ConnSlot::of(token), None);
            }
        }
        RouteCommand::RemoveAccount { token, account } => {
            remove_account_interest(ctx, token, &account)
        }
        RouteCommand::Announce { token } => {
            if is_live_route(ctx, token) {
                start_sync(ctx, ConnSlot::of(token), None);
            }
        }
        RouteCommand::SetPinnedAccounts { token, accounts } => {
            set_pinned_accounts(ctx, token, accounts)
        }
        RouteCommand::SetSolicited { token, solicited, configured } => {
            if ctx.links().is_live(token)
                && let Some(route) = ctx.sessions_mut().route_mut(ConnSlot::of(token))
                && let Some(registration) = &mut route.registration
            {
                (registration.solicited, registration.configured) = (solicited, configured);
            }
        }
        RouteCommand::Close { token, reason, error } => {
            if is_live_route(ctx, token) {
                if let Some(text) = error {
                    ctx.send(ConnSlot::of(token), |out| encode::error_text(out, &text));
                }
                ctx.close(ConnSlot::of(token), Disconnect { reason, error: None });
            }
        }
    }
}

pub(super) fn is_live_route(ctx: &impl RouteContext, token: Token) -> bool {
    ctx.links().is_live(token) && ctx.sessions().is_route(ConnSlot::of(token))
}
