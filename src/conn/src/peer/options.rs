//! Options that the server-to-server protocols share.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_transport::tls::TlsConnector;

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

/// Which server may answer when this server dials a hub or a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedServer {
    /// Any server.
    Any,
    /// A server with one of these ids.
    OneOf(Arc<[String]>),
}

impl ExpectedServer {
    /// Whether the server with this id may answer.
    pub fn admits(&self, id: &str) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(ids) => ids.iter().any(|expected| expected == id),
        }
    }
}

/// The ids of the servers that listen at the discovered addresses of a hub or a gateway.
///
/// A cluster advertises the addresses of its members, and we remember them for a failover. By then
/// a member may have left, and a server of another deployment may have its address. That server
/// must get neither our credentials nor our messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KnownServers {
    /// All servers, as a Ringmesh cluster advertises them.
    Complete(Arc<[String]>),
    /// Only some servers. A nats-server names no member but itself.
    Partial(Arc<[String]>),
}

impl Default for KnownServers {
    fn default() -> Self {
        Self::Partial(Arc::default())
    }
}

impl KnownServers {
    /// The servers that an INFO names. `sender` is its `server_id`, and `members` its
    /// `ringmesh_servers`.
    pub fn advertised(sender: &str, members: Vec<String>) -> Self {
        if members.is_empty() {
            Self::Partial([sender.to_owned()].into())
        } else {
            Self::Complete(members.into())
        }
    }

    /// The ids.
    pub fn ids(&self) -> &[String] {
        let (Self::Complete(ids) | Self::Partial(ids)) = self;
        ids
    }

    /// Takes in a newer advertisement. If that names only its sender, the servers that we have met
    /// before are kept, the latest first, because they are probably still members.
    pub fn update(&mut self, newer: Self) {
        *self = match newer {
            Self::Complete(_) => newer,
            Self::Partial(ids) => {
                let earlier = self.ids().iter().filter(|id| !ids.contains(id));
                Self::Partial(ids.iter().chain(earlier).take(MET_SERVERS_MAX).cloned().collect())
            }
        };
    }

    /// Which server may answer at a discovered IP address that has been dialled `dials` times since
    /// it was last advertised.
    ///
    /// As in nats-server, the address introduces any server at its first dial and in the retries.
    /// That is how we fail over to a nats-server that we have never met. If we know all servers, we
    /// need not take that risk unless the operator has asked for retries.
    pub fn expected(&self, dials: u32, connect_retries: u32) -> ExpectedServer {
        match self {
            Self::Partial(_) if dials <= connect_retries => ExpectedServer::Any,
            Self::Complete(_) if dials <= connect_retries && connect_retries > 0 => {
                ExpectedServer::Any
            }
            Self::Complete(ids) | Self::Partial(ids) => ExpectedServer::OneOf(Arc::clone(ids)),
        }
    }
}

/// How many servers of a cluster [`KnownServers::update`] remembers. Each restart of a member adds
/// an id, and any one running server suffices to reach the cluster. The ids take 15 KiB in gossip.
const MET_SERVERS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_introduces_unknown_servers_only_while_it_is_current() {
        let all = KnownServers::advertised("A", vec!["A".into(), "B".into()]);
        let some = KnownServers::advertised("A", Vec::new());
        let admitted = |known: &KnownServers, dials, retries| {
            ["A", "B", "C"].map(|id| known.expected(dials, retries).admits(id))
        };
        assert_eq!(admitted(&all, 0, 0), [true, true, false]);
        assert_eq!(admitted(&all, 2, 2), [true, true, true]);
        assert_eq!(admitted(&all, 3, 2), [true, true, false]);
        assert_eq!(admitted(&some, 0, 0), [true, true, true]);
        assert_eq!(admitted(&some, 1, 0), [true, false, false]);
    }

    #[test]
    fn servers_that_were_met_are_remembered_until_a_cluster_names_all() {
        let mut known = KnownServers::default();
        for sender in ["A", "B", "A"] {
            known.update(KnownServers::advertised(sender, Vec::new()));
        }
        assert_eq!(known.ids(), ["A", "B"]);
        for number in 0..1000 {
            known.update(KnownServers::advertised(&number.to_string(), Vec::new()));
        }
        assert_eq!((known.ids().len(), &*known.ids()[0]), (MET_SERVERS_MAX, "999"));
        known.update(KnownServers::advertised("C", vec!["C".into()]));
        assert_eq!(known.ids(), ["C"]);
    }
}
