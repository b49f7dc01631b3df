//! Connection setup that routes, gateways and leaf nodes share: TLS, compression and rejection.
//!
//! `links.touch` has the link flushed at the end of this turn.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::peer::OutboundTls;
use ringmesh_conn::{Disconnect, Session};
use ringmesh_proto::encode;
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::outbound::{Link, Wire};
use ringmesh_transport::tls::Tls;
use ringmesh_transport::tls::user::ServerNames;
use ringmesh_transport::{Compression, Progress, Transport};

use super::next_connection_id;
use crate::owners::{Connections, Context};

/// How many bytes a peer's compressed input may expand to before the peer is authenticated. A
/// handshake takes a few KiB.
const UNTRUSTED_BYTES_MAX: usize = 1 << 20;

impl Connections {
    /// Creates the link and the session of a dialled leaf node or gateway connection. The caller
    /// completes the session and inserts it into the slot of the token.
    pub(crate) fn new_outbound(
        &mut self,
        cx: &Context,
        socket: OwnedSocket,
        peer: SocketAddr,
    ) -> (Token, Session) {
        let now = cx.now;
        let token = self.links.insert(Link::new(socket, now, !peer.ip().is_loopback()));
        (token, Session::new(next_connection_id(cx), peer, now))
    }

    /// Starts a TLS client handshake on the connection.
    pub(crate) fn start_tls(
        &mut self,
        cx: &Context,
        slot: ConnSlot,
        options: &OutboundTls,
    ) -> Result<(), Disconnect> {
        let tls = options.connector.as_ref().map_err(Clone::clone).and_then(|connector| {
            Tls::connect(connector, &options.name).map_err(|error| error.to_string())
        });
        let tls = tls.map_err(|error| {
            self.log(cx).outbound_tls_error(slot, error);
            Disconnect { reason: CloseReason::TlsHandshakeFailure, error: None }
        })?;
        if let Some(link) = self.links.known_mut(slot) {
            link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
        }
        self.links.touch(slot);
        Ok(())
    }

    /// Enables compression in both directions, including for buffered input.
    pub(crate) fn compress(
        &mut self,
        slot: ConnSlot,
        compression: &Compression,
        rtt: Duration,
    ) -> Result<(), Disconnect> {
        let Some(publisher) = self.sessions.known_publisher_mut(slot) else { return Ok(()) };
        let Some(link) = self.links.known_mut(slot) else { return Ok(()) };
        // The peer compresses everything after the line that we have just handled. Input that was
        // read together with that line is still compressed, so decode it and put it back.
        let waiting = publisher.input.take();
        link.wire.add_layers();
        let Some(transport) = link.wire.transport_mut() else { return Ok(()) };
        let level = compression.level(rtt);
        let mut decoded = Vec::new();
        let opened =
            transport.compress(level, UNTRUSTED_BYTES_MAX, waiting.as_slice(), &mut decoded);
        transport.choose_level(compression, rtt);
        publisher.input.append(&decoded);
        self.links.touch(slot);
        // The buffered input is at most the rest of one read, which the decoder handles in one go.
        // Treat any other result as an error.
        if !matches!(opened, Ok(Progress::Done)) {
            return Err(CloseReason::ReadError.into());
        }
        Ok(())
    }

    /// Lifts the decompression limit once the peer is authenticated.
    pub(crate) fn lift_decompression_limit(&mut self, slot: ConnSlot) {
        if let Some(transport) = self.links.at_mut(slot).and_then(|link| link.wire.transport_mut())
        {
            transport.set_budget(usize::MAX);
        }
    }

    /// Sends `-ERR` and returns the matching disconnect.
    pub(crate) fn reject(&mut self, slot: ConnSlot, reason: CloseReason, text: &str) -> Disconnect {
        self.send(slot, |out| encode::error_text(out, text));
        Disconnect { reason, error: None }
    }

    /// Checks that the certificate of an inbound route or gateway has one of the required names.
    pub(crate) fn check_certificate_names(
        &self,
        slot: ConnSlot,
        names: Option<&ServerNames>,
    ) -> Result<(), Disconnect> {
        let Some(names) = names else { return Ok(()) };
        let tls = self.links.at(slot).and_then(|link| link.wire.transport()?.tls_layer());
        let certificate = tls.and_then(|tls| tls.client_certificate());
        if certificate.is_some_and(|certificate| names.admit(certificate.der())) {
            return Ok(());
        }
        Err(CloseReason::AuthenticationFailure.into())
    }
}
