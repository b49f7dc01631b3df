//! Route commands from the control plane.
//!
//! The shard owns a route's socket, but the control plane (the crate `mesh`) runs the handshake and
//! decides which routes to keep. The shard reports `RouteEvent`s, and carries out the
//! `RouteCommand`s that come back.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_conn::route::RouteCommand;
use ringmesh_proto::encode;
use ringmesh_ring::Token;
use ringmesh_transport::Compression;

use super::ping::send_ping;
use crate::drivers::RouteDriver;
use crate::handshake::dial::Target;
use crate::owners::Connections;
use crate::resume::Destination;

impl RouteDriver<'_> {
    /// Carries out a command. A command for a connection that has closed in the meantime is
    /// ignored.
    ///
    /// An error names a route that the caller must close.
    pub(crate) fn on_command(
        &mut self,
        command: RouteCommand,
    ) -> Result<(), (ConnSlot, Disconnect)> {
        match command {
            RouteCommand::Dial { dial, address, tls_name } => {
                let target = Target::Route;
                self.dialer().dial(dial, Destination { address, tls_name, target }, None);
            }
            RouteCommand::Send { token, bytes } => {
                if self.conns.links.is_live(token) {
                    self.conns.send(ConnSlot::of(token), |out| out.extend_from_slice(&bytes));
                }
            }
            RouteCommand::Compress { token, mode, thresholds } => {
                self.start_compression(token, Compression { mode, thresholds })
                    .map_err(|end| (ConnSlot::of(token), end))?;
            }
            RouteCommand::Register { token, registration } => self.register(token, *registration),
            RouteCommand::Continue { token } => {
                if self.conns.links.is_live(token) {
                    let slot = ConnSlot::of(token);
                    // The first `Continue` means that the credentials in CONNECT were accepted.
                    // Only now may the connection replace the failed socket of an existing route,
                    // if it has asked to. In that case `hand_over` returns an error, and closing
                    // the connection moves its socket to that route.
                    self.conns.hand_over(slot).map_err(|end| (slot, end))?;
                    self.resume_parsing(slot);
                }
            }
            RouteCommand::Ping { token } => {
                if self.conns.links.is_live(token) {
                    send_ping(self.cx, self.conns, ConnSlot::of(token), None);
                }
            }
            RouteCommand::RemoveAccount { token, account } => {
                self.remove_account_interest(token, &account)
            }
            RouteCommand::Announce { token } => {
                if is_live_route(self.conns, token) {
                    self.start_sync(ConnSlot::of(token));
                }
            }
            RouteCommand::SetPinnedAccounts { token, accounts } => {
                self.set_pinned_accounts(token, accounts)
            }
            RouteCommand::SetSolicited { token, solicited, configured } => {
                if self.conns.links.is_live(token)
                    && let Some(route) = self.conns.sessions.route_mut(ConnSlot::of(token))
                    && let Some(registration) = &mut route.registration
                {
                    registration.solicited = solicited;
                    registration.configured = configured;
                }
            }
            RouteCommand::Close { token, reason, error } => {
                if is_live_route(self.conns, token) {
                    if let Some(text) = error {
                        self.conns.send(ConnSlot::of(token), |out| encode::error_text(out, &text));
                    }
                    return Err((ConnSlot::of(token), Disconnect { reason, error: None }));
                }
            }
        }
        Ok(())
    }
}

pub(super) fn is_live_route(conns: &Connections, token: Token) -> bool {
    conns.links.is_live(token) && conns.sessions.is_route(ConnSlot::of(token))
}
