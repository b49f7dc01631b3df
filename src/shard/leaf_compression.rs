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
//! Where the two modes lead to none, the leaf node sends CONNECT at once.

use std::time::Duration;

use crate::base::close::CloseReason;
use crate::base::ids::ConnSlot;
use crate::conn::{Client, Disconnect};
use crate::proto::hub_handshake::HubInfo;
use crate::proto::leaf_handshake::LeafInfo;
use crate::transport::{Compression, Level, Mode, UnsupportedMode, negotiate};

use super::Engine;

impl Engine {
    /// A leaf node that has not introduced itself asks to compress the connection.
    pub(super) fn agree_with_leaf(
        &mut self,
        slot: ConnSlot,
        json: &[u8],
    ) -> Result<(), Disconnect> {
        let own = self.options.leafnodes.as_ref().map(|rules| rules.compression.clone());
        let own = own.filter(|own| own.mode.negotiates() && !self.is_framed(slot));
        let (Some(own), Some(info)) = (own, HubInfo::parse(json)) else {
            return Err(CloseReason::AuthenticationFailure.into());
        };
        let mode = self.agreed_mode(slot, own.mode, &info)?;
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        let leaf = client.state.init_leaf();
        if leaf.compression.is_some() {
            return Err(CloseReason::AuthenticationFailure.into());
        }
        leaf.compression = Some(Compression { mode, ..own });
        leaf.is_switching = mode.compresses();
        if leaf.is_switching {
            // The bytes behind this line are compressed already.
            self.await_turn(slot);
        }
        Ok(())
    }

    /// The mode for a connection to this server, which may be [`Mode::Off`].
    fn agreed_mode(&self, slot: ConnSlot, own: Mode, info: &HubInfo) -> Result<Mode, Disconnect> {
        negotiate(own, Some(&info.compression)).map_err(|UnsupportedMode(mode)| {
            self.log_error(slot, format_args!("unsupported compression mode {mode:?}"));
            Disconnect { reason: CloseReason::ProtocolViolation, error: None }
        })
    }

    /// Begins to compress, as a leaf node has just asked for.
    pub(super) fn switch_leaf(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let rtt = self.now - client.start;
        let Some(leaf) = client.state.leaf_mut() else { return };
        leaf.is_switching = false;
        if let Some(how) = leaf.compression.clone() {
            self.compress(slot, &how, rtt);
            self.greet_leaf(slot);
        }
    }

    /// Agrees with a hub on compression, once. Returns the mode for CONNECT, or `None` where the hub is to send INFO again.
    pub(super) fn agree_with_hub(
        &mut self,
        slot: ConnSlot,
        own: &Compression,
        info: &HubInfo,
    ) -> Result<Option<&'static str>, Disconnect> {
        let known = |client: &Client| client.state.leaf()?.compression.as_ref().map(|it| it.mode);
        if let Some(mode) = self.sessions.client(slot).and_then(known) {
            return Ok(Some(mode.as_str()));
        }
        let wanted = if self.is_framed(slot) { Mode::Off } else { own.mode };
        let mode = match self.agreed_mode(slot, wanted, info)? {
            Mode::Auto if self.is_beside(slot, own) && wishes_nothing(info) => Mode::Off,
            mode => mode,
        };
        let says_nothing = info.compression.is_empty() || own.mode == Mode::NotSupported;
        let how = Compression {
            mode: if says_nothing { Mode::NotSupported } else { mode },
            thresholds: own.thresholds.clone(),
        };
        if let Some(client) = self.sessions.client_mut(slot) {
            client.state.init_leaf().compression = Some(how.clone());
        }
        if !mode.compresses() {
            return Ok(Some(how.mode.as_str()));
        }
        self.compress_to_hub(slot, &how);
        Ok(None)
    }

    /// Whether a leaf node or a hub is connected by WebSocket, whose frames have a compression of their own.
    pub(super) fn is_framed(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(Client::is_framed_leaf)
    }

    /// Whether a hub is on the same host, and not at the far end of a tunnel: frames around plain bytes would only cost time.
    fn is_beside(&self, slot: ConnSlot, own: &Compression) -> bool {
        self.sessions.client(slot).is_some_and(|client| {
            let level = own.level(self.now - client.start);
            client.peer.ip().is_loopback() && level == Level::Uncompressed
        })
    }

    /// Tells a hub to compress from here on, and does so.
    fn compress_to_hub(&mut self, slot: ConnSlot, how: &Compression) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let (client_id, rtt) = (client.cid, self.now - client.start);
        let info = LeafInfo {
            server_id: self.options.server_id.to_string(),
            server_name: self.options.server_name.to_string(),
            client_id,
            compression: Some(how.mode.as_str()),
            ..LeafInfo::default()
        };
        self.write(slot, |out| info.encode(out));
        if let Some((link, pool)) = self.links.with_pool(slot) {
            link.seal_before_upgrade(pool);
        }
        self.compress(slot, how, rtt);
    }

    /// A leaf node or a hub has proved who it is: what it sends may become any number of plain bytes.
    pub(super) fn trust_leaf(&mut self, slot: ConnSlot) {
        if let Some(transport) = self.links.at_mut(slot).and_then(|it| it.wire.transport_mut()) {
            transport.set_budget(usize::MAX);
        }
    }

    /// The round trip to a leaf node or a hub may be another one now.
    pub(super) fn choose_leaf_level(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client(slot) else { return };
        let rtt = client.pings.rtt;
        if let Some(how) = client.state.leaf().and_then(|leaf| leaf.compression.as_ref())
            && rtt > Duration::ZERO
            && let Some(transport) =
                self.links.at_mut(slot).and_then(|link| link.wire.transport_mut())
        {
            transport.choose_level(how, rtt);
        }
    }
}

/// Whether a hub leaves the level to the other end, or to the round trip.
fn wishes_nothing(info: &HubInfo) -> bool {
    [Mode::Auto, Mode::Accept].iter().any(|mode| info.compression == mode.as_str())
}
