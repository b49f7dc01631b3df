//! Connection setup that the server-to-server protocols share.

use std::net::SocketAddr;
use std::time::Duration;

use base::close::CloseReason;
use base::ids::ConnSlot;
use proto::encode;
use ring::{OwnedSocket, Token};
use routing::outbound::{Link, Wire};
use transport::tls::user::ServerNames;
use transport::tls::{Tls, TlsConnector};
use transport::{Compression, Progress, Transport};

use super::context::PeerContext;
use crate::{Context, Disconnect, Session};

/// The TLS configuration of an outbound leaf node or gateway connection.
#[derive(Clone)]
pub struct OutboundTls {
    /// The connector, or the error from loading the certificates and CAs.
    pub connector: Result<TlsConnector, String>,
    /// TLS is used even if the peer does not require it.
    pub is_required: bool,
    /// The TLS handshake precedes the peer's first INFO.
    pub handshake_first: bool,
    /// The handshake timeout.
    pub timeout: Duration,
    /// The server name to verify.
    pub name: String,
}

/// The decompression limit before the peer is authenticated, in bytes.
const UNTRUSTED_BYTES_MAX: usize = 1 << 20;

/// Creates the link and the session of a dialled leaf node or gateway connection. The caller
/// completes the session and inserts it into the slot of the token.
pub fn new_outbound(
    ctx: &mut impl PeerContext,
    socket: OwnedSocket,
    peer: SocketAddr,
) -> (Token, Session) {
    let now = ctx.now();
    let token = ctx.links_mut().insert(Link::new(socket, now, !peer.ip().is_loopback()));
    (token, Session::new(ctx.next_connection_id(), peer, now))
}

/// Starts a TLS client handshake on the connection.
pub fn start_tls(
    ctx: &mut impl Context,
    slot: ConnSlot,
    options: &OutboundTls,
) -> Result<(), Disconnect> {
    let tls = options.connector.as_ref().map_err(Clone::clone).and_then(|connector| {
        Tls::connect(connector, &options.name).map_err(|error| error.to_string())
    });
    let tls = tls.map_err(|error| {
        ctx.log_error(slot, format_args!("TLS leafnode handshake error: {error}"));
        Disconnect { reason: CloseReason::TlsHandshakeFailure, error: None }
    })?;
    if let Some(link) = ctx.links_mut().at_mut(slot) {
        link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
    }
    ctx.links_mut().touch(slot);
    Ok(())
}

/// Enables compression in both directions, including for buffered input.
pub fn compress(ctx: &mut impl Context, slot: ConnSlot, compression: &Compression, rtt: Duration) {
    let parts = ctx.parts();
    let Some(publisher) = parts.sessions.publisher_mut(slot) else { return };
    let Some(link) = parts.links.at_mut(slot) else { return };
    let waiting = publisher.input.take();
    link.wire.add_layers();
    let Some(transport) = link.wire.transport_mut() else { return };
    let (level, mut plain) = (compression.level(rtt), Vec::new());
    let opened = transport.compress(level, UNTRUSTED_BYTES_MAX, waiting.as_slice(), &mut plain);
    transport.choose_level(compression, rtt);
    publisher.input.append(&plain);
    parts.links.touch(slot);
    // The remainder of a single read never pauses the decoder.
    if !matches!(opened, Ok(Progress::Done)) {
        ctx.close(slot, CloseReason::ReadError.into());
    }
}

/// Lifts the decompression limit once the peer is authenticated.
pub fn lift_decompression_limit(ctx: &mut impl Context, slot: ConnSlot) {
    if let Some(transport) = ctx.links_mut().at_mut(slot).and_then(|it| it.wire.transport_mut()) {
        transport.set_budget(usize::MAX);
    }
}

/// Sends `-ERR` and returns the matching disconnect.
pub fn reject(
    ctx: &mut impl Context,
    slot: ConnSlot,
    reason: CloseReason,
    text: &str,
) -> Disconnect {
    ctx.send(slot, |out| encode::error_text(out, text));
    Disconnect { reason, error: None }
}

/// Checks that the certificate of an inbound route or gateway has one of the required names.
pub fn check_certificate_names(
    ctx: &impl PeerContext,
    slot: ConnSlot,
    names: Option<&ServerNames>,
) -> Result<(), Disconnect> {
    let Some(names) = names else { return Ok(()) };
    let tls = ctx.links().at(slot).and_then(|link| link.wire.transport()?.tls_layer());
    let certificate = tls.and_then(|tls| tls.client_certificate());
    if certificate.is_some_and(|it| names.admit(it.der())) {
        return Ok(());
    }
    Err(CloseReason::AuthenticationFailure.into())
}
