//! Keeps the route port from becoming a way around the login of clients.
//!
//! A route can publish and subscribe in every account. Suppose that a file requires passwords of
//! clients, and has a leftover `cluster` block with `routes` but with no port and no credentials.
//! nats-server opens a route port only if the file names one, so that block is harmless there.
//! Ringmesh defaults to port 6222, which would let anyone in without a password.
//!
//! In that case Ringmesh *withholds* the default port, and runs standalone. An explicit port is
//! always opened, but `-t` warns if it is more open than the client port.

use std::net::IpAddr;

use super::ClusterOptions;
use crate::options::Options;

/// What became of a `cluster` block that has a host or routes, but no port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefaultPort {
    Open,
    /// The server runs standalone.
    Withheld,
}

/// The warning for [`DefaultPort::Withheld`].
pub(crate) const WITHHELD: &str = "the cluster block has no port, and routes would need no \
    credentials although clients do, so this server runs standalone: to form a cluster, give the \
    block authorization or tls, or a port";

/// Whether clients must authenticate, but routes need not.
///
/// That is also the case if some clients may stay anonymous, as with `no_auth_user`. An anonymous
/// client reaches only one account, whereas a route reaches all accounts.
pub(crate) fn bypasses_login(options: &Options, cluster: &ClusterOptions) -> bool {
    let verifies_clients = options.tls.as_ref().is_some_and(|tls| tls.verify.is_required());
    (options.auth_required() || verifies_clients) && admits_anyone(cluster)
}

/// The warning of `-t` about a route listener that is more open than the client listener.
pub(crate) fn warning(options: &Options) -> Option<&'static str> {
    let cluster = options.cluster.as_ref().filter(|cluster| cluster.port.is_some())?;
    if bypasses_login(options, cluster) {
        Some(
            "routes need no credentials although clients do, so whoever reaches the route port can \
             use every account: give the cluster block authorization or tls",
        )
    } else if admits_anyone(cluster) && is_loopback(&options.host) && !is_loopback(&cluster.host) {
        Some(
            "routes from other hosts need no credentials although only this host can connect as a \
             client: give the cluster block authorization or tls, or a loopback host",
        )
    } else {
        None
    }
}

/// TLS on routes is always mutual, so it authenticates them too.
const fn admits_anyone(cluster: &ClusterOptions) -> bool {
    cluster.authorization.is_none() && cluster.tls.is_none()
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    address.is_ok_and(|address| address.is_loopback()) || host.eq_ignore_ascii_case("localhost")
}
