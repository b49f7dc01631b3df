//! The JetStream domains of a server's cluster.
//!
//! A member without JetStream forwards `$JS.<domain>.API.…` to the members that have it. It needs
//! their domain to tell a second spelling of a denied subject from a request to another JetStream.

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
