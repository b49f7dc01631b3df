//! Which subjects the configuration sends to another account.
//!
//! A request leaves its account in two cases. It may match one of the account's service imports. Or
//! it is a JetStream API request that this server does not serve itself, and that is forwarded in
//! the system account to a server that does.

use std::borrow::Cow;

use ringmesh_auth::permissions::namespace;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{self, SubjectBuf};
use ringmesh_conn::EngineOptions;
use ringmesh_routing::router::Message;

use super::jetstream_import::{PREFIX, is_imported};
use super::responses::ImportedRequest;

/// The prefix of JetStream advisories and metrics.
const ADVISORIES: &[u8] = b"$JS.EVENT.";

/// A view of the options that answers questions about imports.
#[derive(Clone, Copy)]
pub(crate) struct ImportRules<'a> {
    options: &'a EngineOptions,
}

impl<'a> ImportRules<'a> {
    pub(crate) const fn of(options: &'a EngineOptions) -> Self {
        Self { options }
    }

    /// Whether a request is forwarded in the system account to a server with JetStream.
    /// `serves_api` says whether this server answers JetStream API requests itself.
    pub(super) fn is_for_jetstream(
        self,
        account: AccountId,
        subject: &[u8],
        serves_api: bool,
    ) -> bool {
        account != AccountId::SYSTEM
            && self.options.accounts.get(account).jetstream
            && !serves_api
            && is_imported(subject)
    }

    /// Whether a JetStream request can overtake the interest of its stream or consumer.
    ///
    /// The response to a consumer creation and the consumer's interest travel on different routes,
    /// so a client's first pull can arrive before the interest.
    pub(super) fn may_overtake_interest(self, account: AccountId, subject: &[u8]) -> bool {
        subject.starts_with(PREFIX)
            && self.options.accounts.get(account).jetstream
            // The consumer must be able to live on another server. So this server either has
            // replicated JetStream, or has no JetStream and is in a cluster.
            && !self.options.has_standalone_jetstream()
            && (self.options.routes.enabled || self.options.jetstream.is_some())
    }

    /// The subject that is matched against the imports of a message's account.
    ///
    /// In the domain `hub`, `$JS.hub.API.INFO` is matched as `$JS.API.INFO`. The domain stays in
    /// the subject if an import matches the subject as it is, or if the request without the domain
    /// would be forwarded to another JetStream server.
    pub(super) fn subject_for_imports(self, message: &Message<'_>, serves_api: bool) -> SubjectBuf {
        let Message { account, subject, .. } = *message;
        let local = self.in_own_domain(subject).filter(|local| {
            !self.is_for_jetstream(account, local, serves_api)
                && !self.imports_service(account, subject)
        });
        local.and_then(|local| SubjectBuf::new(&*local).ok()).unwrap_or_else(|| subject.into())
    }

    /// Whether an account forwards advisories on this subject to a service of another account.
    #[inline]
    pub(crate) fn is_imported_advisory(self, account: AccountId, subject: &[u8]) -> bool {
        subject.starts_with(ADVISORIES) && self.imports_service(account, subject)
    }

    /// Whether a subject matches one of an account's service imports.
    pub(crate) fn imports_service(self, account: AccountId, subject: &[u8]) -> bool {
        let mut services = self.options.accounts.get(account).services.iter();
        services.any(|service| subject::matches(service.local().as_bytes(), subject))
    }

    /// The subject that `$JS.<own domain>.API.…` stands for; `None` for other subjects.
    pub(crate) fn in_own_domain(self, subject: &[u8]) -> Option<Cow<'_, [u8]>> {
        let (domain, local) = namespace::split_domain(subject)?;
        (self.options.jetstream.as_ref()?.domain.as_bytes() == domain).then_some(local)
    }

    /// Whether the import that has forwarded a request has survived any reloads since.
    pub(super) fn is_still_imported(self, request: &ImportedRequest) -> bool {
        let is_imported = |subject: &[u8]| self.imports_service(request.account, subject);
        is_imported(&request.subject)
            || self.in_own_domain(&request.subject).is_some_and(|local| is_imported(&local))
    }
}
