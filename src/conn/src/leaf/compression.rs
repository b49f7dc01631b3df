//! Compression between a leaf node and its hub.
//!
//! ```text
//!  leaf node                              hub
//!     ◀── INFO, with its mode ─────────────┤
//!     ├── INFO, with the mode agreed on ──▶│
//!     ◀══ INFO ════════════════════════════╡   from here on both directions are compressed
//!     ╞══ CONNECT ════════════════════════▶│
//! ```
//!
//! If the negotiation disables compression, the leaf node sends CONNECT immediately.

use ringmesh_base::close::CloseReason;
use ringmesh_proto::leaf_handshake::LeafInfo;
use ringmesh_ring::Time;
use ringmesh_transport::{Compression, Level, Mode, UnsupportedMode, negotiate};

use super::action::{Action, close_silently};
use crate::{Disconnect, Session};

/// The mode that results from `own` and the peer's INFO. It may be [`Mode::Off`].
pub(super) fn negotiated_mode(
    own: Mode,
    info: &LeafInfo,
    out: &mut Vec<Action>,
) -> Result<Mode, Disconnect> {
    negotiate(own, Some(&info.compression)).map_err(|UnsupportedMode(mode)| {
        out.push(Action::log_error(format!("unsupported compression mode {mode:?}")));
        close_silently(CloseReason::ProtocolViolation)
    })
}

/// The compression of an outbound connection, given the hub's first INFO.
pub(super) fn negotiate_with_hub(
    own: &Compression,
    info: &LeafInfo,
    session: &Session,
    now: Time,
    out: &mut Vec<Action>,
) -> Result<Compression, Disconnect> {
    // WebSocket has its own compression.
    let preferred = if session.is_websocket_leaf() { Mode::Off } else { own.mode };
    let mode = match negotiated_mode(preferred, info, out)? {
        // A hub without support for compression names no mode in its INFO.
        _ if info.compression.is_empty() || own.mode == Mode::NotSupported => Mode::NotSupported,
        Mode::Auto if is_same_host(own, session, now) && has_no_preference(info) => Mode::Off,
        mode => mode,
    };
    Ok(Compression { mode, thresholds: own.thresholds.clone() })
}

/// Whether the hub is on this host, so that compression would only cost time.
///
/// A loopback address can also be a tunnel to another host. So the handshake must also have been so
/// fast that `s2_auto` would not compress at that round-trip time.
fn is_same_host(own: &Compression, session: &Session, now: Time) -> bool {
    session.peer.ip().is_loopback() && own.level(now - session.start) == Level::Uncompressed
}

/// Whether the hub does not request a specific level.
fn has_no_preference(info: &LeafInfo) -> bool {
    [Mode::Auto, Mode::Accept].iter().any(|mode| info.compression == mode.as_str())
}
