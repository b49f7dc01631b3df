//! The name against which the certificate of a dialled hub or gateway is verified.
//!
//! Servers advertise each other by IP address, but a certificate may list host names, addresses or
//! both, and we cannot know which before the handshake.
//!
//! For example, the configured URL is `hub.example.com`, and that hub advertises a second server at
//! `10.0.0.2`. We first verify the second server's certificate against `hub.example.com`. If that
//! handshake fails, the next attempt verifies it against `10.0.0.2`. Each further failure switches
//! between the two.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ringmesh_base::close::CloseReason;
use ringmesh_config::RouteUrl;

/// The TLS server names for the URLs of one remote cluster.
#[derive(Default)]
pub(super) struct TlsNames {
    /// The URLs with an IP address whose next handshake is verified against that address. Entries
    /// of URLs that are no longer known are removed.
    literal: BTreeSet<String>,
}

impl TlsNames {
    /// The name for `url`, which is one of `urls`.
    pub(super) fn of(&self, url: &RouteUrl, urls: &[RouteUrl]) -> String {
        let is_name = |url: &RouteUrl| url.host.parse::<IpAddr>().is_err();
        let is_literal = is_name(url) || self.literal.contains(&url.address());
        let named = urls.iter().find(|other| !is_literal && is_name(other));
        named.unwrap_or(url).host.clone()
    }

    /// Handles the end of a connection to `url`. Returns whether the next attempt verifies the
    /// address instead. The two attempts then count as one dial, or else a server whose certificate
    /// lists only its address could never be introduced by a first dial.
    pub(super) fn on_closed(
        &mut self,
        url: &RouteUrl,
        urls: &[RouteUrl],
        reason: CloseReason,
    ) -> bool {
        if reason != CloseReason::TlsHandshakeFailure || self.literal.remove(&url.address()) {
            return false;
        }
        self.literal.retain(|address| urls.iter().any(|known| known.address() == *address));
        self.literal.insert(url.address())
    }
}
