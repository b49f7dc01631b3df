//! The revocation check that concludes a TLS handshake with `ocsp_peer`.
//!
//! The control plane asks the OCSP responders whether the peer's certificate is revoked. Until the
//! control plane has answered, [`Tls`] itself withholds the data of both directions, so no protocol
//! sees the peer's input, and a hub gets no credentials. The handshake's timeouts are suspended
//! meanwhile, because the check has its own timeout. Otherwise the handshake could time out first,
//! and `allow_when_ca_unreachable` would never admit a peer whose responder is silent.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_base::report::ConnectionKind;
use ringmesh_ring::Token;
use ringmesh_transport::tls::ocsp::{PeerCheck, Role};
use ringmesh_transport::tls::{Tls, TlsError};

use crate::ShardEvent;
use crate::drivers::Reader;
use crate::owners::{Connections, Context};

/// A request for a revocation check, which gets exactly one response.
#[derive(Debug)]
pub struct PeerCheckRequest {
    /// The requesting shard.
    pub shard: ShardId,
    /// The connection that waits.
    pub token: Token,
    /// The kind of connection, for events.
    pub kind: ConnectionKind,
    /// What to check.
    pub check: Box<PeerCheck>,
}

impl Connections {
    pub(crate) fn request_peer_check(&self, cx: &Context, token: Token, check: Box<PeerCheck>) {
        let session = self.sessions.get(ConnSlot::of(token));
        let is_leaf = session.is_some_and(|session| session.kind.is_leaf());
        let kind = if is_leaf { ConnectionKind::Leafnode } else { ConnectionKind::Client };
        let request = PeerCheckRequest { shard: cx.mail.shard, token, kind, check };
        cx.emit(ShardEvent::CheckPeer(Box::new(request)));
    }
}

impl Reader<'_> {
    /// Continues or closes a connection after its check.
    pub(crate) fn on_peer_checked(&mut self, token: Token, is_cleared: bool) {
        let slot = ConnSlot::of(token);
        if self.conns.has_closed(token) {
            return;
        }
        if self.logins.handshakes.has(slot) {
            let progress = self.handshaker().on_client_checked(token, is_cleared);
            return self.continue_after_tls(token, progress);
        }
        // The connection is not in the table of accepted handshakes, so this server has dialled it.
        let transport = self.conns.links.at_mut(slot).and_then(|link| link.wire.transport_mut());
        let tls = transport.and_then(|transport| transport.tls_layer_mut()).filter(|_| is_cleared);
        match tls.map_or(Err(TlsError::NotCleared(Role::Server)), Tls::clear_peer) {
            Ok(()) => {
                self.leaf().restart_handshake_timeout(slot);
                // No new bytes have arrived, but TLS now releases the input that it has withheld.
                self.received_wrapped(token, &[]);
            }
            Err(error) => {
                self.conns.log(self.cx).outbound_tls_error(slot, error);
                self.closer().close(slot, CloseReason::TlsHandshakeFailure.into());
            }
        }
    }
}
