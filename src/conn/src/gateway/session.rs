//! Per-connection state of a gateway.

use super::handshake::Handshake;
use super::interest::GatewayInterest;

/// The session state that is specific to gateways. The default value is the initial state of an
/// accepted connection.
#[derive(Debug, Default)]
pub struct Gateway {
    /// The progress of the handshake, and the identity of the peer.
    pub handshake: Handshake,
    /// The interest that was sent or received since the handshake.
    pub interest: GatewayInterest,
}
