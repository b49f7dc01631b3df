//! The JetStream domains of a server's cluster, for checking permissions.
//!
//! Say a user is denied `$JS.API.STREAM.DELETE.>`. If this cluster's domain is `hub`, then
//! `$JS.hub.API.STREAM.DELETE.A` is another spelling of a denied subject, and must be refused too.
//! `$JS.edge.API.STREAM.DELETE.A` goes to another JetStream, and may pass. A server without
//! JetStream has no domain of its own, but forwards such requests to the members that have. So it
//! must learn their domains from its routes.

use std::collections::BTreeSet;
use std::sync::{PoisonError, RwLock};

/// The domains that routes have announced. A route adds its domain before its interest is accepted,
/// so no request can reach a domain that is missing here. Domains are never removed.
#[derive(Debug, Default)]
pub(crate) struct ClusterDomains(RwLock<BTreeSet<Box<[u8]>>>);

impl ClusterDomains {
    pub(crate) fn insert(&self, domain: &str) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(domain.as_bytes().into());
    }

    pub(crate) fn contains(&self, domain: &[u8]) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains(domain)
    }
}
