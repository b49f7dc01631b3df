//! The name against which the certificate of a dialled hub or gateway is verified.
//!
//! Servers advertise each other by IP address, but a certificate may list host names, addresses or
//! both. An address is first verified against a host name of the same cluster. After a failed
//! handshake the next attempt uses the other form.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ringmesh_base::close::CloseReason;
use ringmesh_config::RouteUrl;

/// The TLS server names for the URLs of one remote cluster.
#[derive(Default)]
pub(super) struct TlsNames {
    /// The URLs that are verified against their own host. At most one entry per current URL.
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

    /// Handles the end of a connection to `url`.
    pub(super) fn on_closed(&mut self, url: &RouteUrl, urls: &[RouteUrl], reason: CloseReason) {
        if reason == CloseReason::TlsHandshakeFailure && !self.literal.remove(&url.address()) {
            self.literal.retain(|address| urls.iter().any(|known| known.address() == *address));
            self.literal.insert(url.address());
        }
    }
}
