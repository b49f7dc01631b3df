//! Follows one message through a chain of service imports.
//!
//! A message that matches a service import is republished in the exporting account, where it may
//! match another import. Say B imports `price` from A, and A imports it from C. The message then
//! makes three *hops*: B, where it was published, A and C. `ServiceChain` tracks the hops that
//! remain to be matched.
//!
//! Each import applies at most once per message, so a cycle of imports ends.

use std::sync::Arc;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::account::crossing::{self, Crossing, Refusal};
use ringmesh_auth::account::imports::ServiceImport;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::subject::{Name, SubjectBuf};
use ringmesh_routing::router::{Message, Origin, Provenance, Traced};

/// An account that a request has reached.
pub(super) struct Hop {
    pub(super) account: AccountId,
    /// The subject in that account, which earlier imports of the chain may have changed.
    pub(super) subject: SubjectBuf,
    /// The trace, unless an earlier import in the chain does not allow tracing.
    pub(super) traced: Option<Traced>,
}

/// The progress of one message through service imports.
pub(super) struct ServiceChain<'a> {
    accounts: &'a Accounts,
    /// The account in which the message was published.
    origin: AccountId,
    /// The imports that have matched this message so far.
    used: Vec<&'a Arc<ServiceImport>>,
    /// The hops whose imports have not been matched yet.
    hops: Vec<Hop>,
}

impl<'a> ServiceChain<'a> {
    /// Starts in the account where the message was published.
    pub(super) fn new(accounts: &'a Accounts, first: Hop) -> Self {
        Self { accounts, origin: first.account, used: Vec::new(), hops: vec![first] }
    }

    /// The next account whose imports are to be matched.
    pub(super) fn next_hop(&mut self) -> Option<Hop> {
        self.hops.pop()
    }

    /// Applies `service`, an import of the hop's account, to a request with the header block
    /// `block`. Returns the exporting account and the request's subject there.
    ///
    /// `NotImported` means that the caller should skip this import: it does not match, has been
    /// applied already, or would deliver the request twice.
    pub(super) fn apply(
        &mut self,
        hop: &Hop,
        service: &'a Arc<ServiceImport>,
        block: &[u8],
    ) -> Result<Crossing, Refusal> {
        if self.used.iter().any(|other| Arc::ptr_eq(other, service)) {
            return Err(Refusal::NotImported);
        }
        let result =
            crossing::to_exporter(self.accounts, hop.account, service, &hop.subject, block);
        // An account may import its own service. If the request has reached that account through an
        // earlier import, its subscribers already have the request, and would get it twice.
        let is_repeated = result.as_ref().is_ok_and(|crossing| {
            crossing.exporter() == hop.account
                && hop.account != self.origin
                && *crossing.subject() == *hop.subject
        });
        if is_repeated || result == Err(Refusal::NotImported) {
            return Err(Refusal::NotImported);
        }
        self.used.push(service);
        result
    }

    /// Continues in an account where the message has been republished.
    pub(super) fn follow(&mut self, hop: Hop) {
        self.hops.push(hop);
    }
}

/// The origin of a request in the exporting account.
///
/// A hub sends its request to every member of this cluster, and each member imports it. The origin
/// `HubRequest` keeps the imported copy from crossing routes, or the service would get the request
/// several times.
pub(super) fn origin_in_exporter<'a>(
    slot: ConnSlot,
    request: &Message<'_>,
    hub: Option<&'a Name>,
) -> Origin<'a> {
    if request.origin.provenance() == Provenance::Hub {
        Origin::HubRequest { slot, hub }
    } else {
        Origin::Client { slot, echo: true }
    }
}
