//! Route commands from the control plane.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_conn::route::RouteCommand;
use ringmesh_proto::encode;
use ringmesh_ring::Token;
use ringmesh_transport::Compression;

use super::auth::resume_parsing;
use super::handshake::{register, start_compression};
use super::ping::send_ping;
use super::reload::{remove_account_interest, set_pinned_accounts};
use super::sync::start_sync;
use crate::Engine;

/// Carries out a command. One for a connection that has closed meanwhile is ignored.
pub(crate) fn on_command(engine: &mut Engine, command: RouteCommand) {
    match command {
        RouteCommand::Dial { dial, address, tls_name } => engine.dial(dial, address, tls_name),
        RouteCommand::Send { token, bytes } => {
            if engine.links.is_live(token) {
                engine.send(ConnSlot::of(token), |out| out.extend_from_slice(&bytes));
            }
        }
        RouteCommand::Compress { token, mode, thresholds } => {
            start_compression(engine, token, Compression { mode, thresholds });
        }
        RouteCommand::Register { token, registration } => register(engine, token, *registration),
        RouteCommand::Continue { token } => {
            if engine.links.is_live(token) {
                resume_parsing(engine, ConnSlot::of(token));
            }
        }
        RouteCommand::Ping { token } => {
            if engine.links.is_live(token) {
                send_ping(engine, ConnSlot::of(token), None);
            }
        }
        RouteCommand::RemoveAccount { token, account } => {
            remove_account_interest(engine, token, &account)
        }
        RouteCommand::Announce { token } => {
            if is_live_route(engine, token) {
                start_sync(engine, ConnSlot::of(token));
            }
        }
        RouteCommand::SetPinnedAccounts { token, accounts } => {
            set_pinned_accounts(engine, token, accounts)
        }
        RouteCommand::SetSolicited { token, solicited, configured } => {
            if engine.links.is_live(token)
                && let Some(route) = engine.sessions.route_mut(ConnSlot::of(token))
                && let Some(registration) = &mut route.registration
            {
                registration.solicited = solicited;
                registration.configured = configured;
            }
        }
        RouteCommand::Close { token, reason, error } => {
            if is_live_route(engine, token) {
                if let Some(text) = error {
                    engine.send(ConnSlot::of(token), |out| encode::error_text(out, &text));
                }
                engine.close(ConnSlot::of(token), Disconnect { reason, error: None });
            }
        }
    }
}

pub(super) fn is_live_route(engine: &Engine, token: Token) -> bool {
    engine.links.is_live(token) && engine.sessions.is_route(ConnSlot::of(token))
}
