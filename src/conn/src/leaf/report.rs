//! Monitoring reports of leaf nodes.

use ringmesh_routing::outbound::Link;
use ringmesh_transport::{Mode, Transport};

use crate::Session;

/// The current compression mode, as `/leafz` reports it.
///
/// A connection that compresses reports its present level, which can change under `s2_auto`. Any
/// other connection reports the mode that was negotiated. If there was no negotiation, the peer's
/// CONNECT shows whether the peer supports compression at all.
pub fn compression_mode(session: &Session, link: &Link) -> &'static str {
    let negotiated = session.state.leaf().and_then(|leaf| leaf.compression.as_ref());
    let level = link.wire.transport().and_then(Transport::level);
    let requested = session.state.leaf().map_or("", |leaf| &leaf.connect.compress_mode);
    match (level, negotiated) {
        (Some(level), _) => level.as_str(),
        (None, Some(negotiated)) => negotiated.mode.as_str(),
        (None, None) if requested.is_empty() || requested == Mode::NotSupported.as_str() => {
            Mode::NotSupported.as_str()
        }
        (None, None) => Mode::Off.as_str(),
    }
}
