//! Matches each account's imports with the exports of other accounts.
//!
//! This runs after all accounts have been read, so their order in the file does not matter. An
//! import is *resolved* if the exporter has an export that covers its subject and admits the
//! importer, and if the import closes no cycle. For example, if A imports the service `help` from
//! B, and B imports `help` from A, a request would go round for ever.
//!
//! A resolved import moves from `AccountOptions::imports` to `streams` or `services`. An import
//! that fails stays behind, and is reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_auth::account::imports::{
    LatencyTracking, ResponsePolicy, ServiceImport, StreamImport,
};
use ringmesh_base::duration::quote;
use ringmesh_base::subject;

use super::AccountOptions;
use crate::keys::ConfigReader;
use crate::syntax::tree::Node;

/// The most subject comparisons that the search for cycles may spend on all imports of one account
/// from one exporter. Each pair has its own budget, so an exporter with a tangle of imports cannot
/// make the imports from other exporters fail.
const CYCLE_SEARCH_MAX: usize = 1 << 20;

/// The kind of an import or export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Messages that flow from the exporter to its importers.
    Stream,
    /// Requests that flow from an importer to the exporter, and their responses.
    Service,
}

impl Kind {
    /// The kind that a key names.
    pub(crate) fn of(key: &str) -> Self {
        if key == "service" { Self::Service } else { Self::Stream }
    }

    /// `stream` or `service`, as in the configuration and in JWTs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Service => "service",
        }
    }
}

/// Subjects that other accounts may import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// Whether a stream or a service is exported.
    pub kind: Kind,
    /// The exported subject, which may contain wildcards.
    pub subject: String,
    /// Authorized importers; empty for a public export.
    pub accounts: Vec<String>,
    /// Whether importers need an activation token.
    pub needs_token: bool,
    /// The position, counted from 1, of the subject token that must equal the importing account's
    /// name. With the export `orders.*` and position 2, account `A` may import only `orders.A`.
    pub(crate) token_position: Option<usize>,
    /// Response type and threshold. Services only.
    pub responses: ResponsePolicy,
    /// `latency` of a service with single responses.
    pub latency: Option<Arc<LatencyTracking>>,
    /// `allow_trace` of a service.
    pub(crate) allow_trace: bool,
}

/// An unresolved import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    /// Whether a stream or a service is imported.
    pub kind: Kind,
    /// The name of the exporting account.
    pub account: String,
    /// The subject in the exporting account.
    pub subject: String,
    /// The subject in the importing account.
    pub local: String,
    /// Whether the `prefix` of a stream import has a wildcard, which fails the resolution.
    pub(crate) has_wildcard_prefix: bool,
    /// `share`: requests carry detailed client information.
    pub(crate) shares_client_info: bool,
    /// `allow_trace` of a stream.
    pub(crate) allow_trace: bool,
    /// Whether the import has a valid activation token.
    pub(crate) is_activated: bool,
}

impl ConfigReader {
    /// Resolves all imports and reports errors at `node`.
    pub(crate) fn resolve_imports(&mut self, node: &Node) {
        let problems = link(&mut self.settings.accounts);
        self.errors.extend(problems.into_iter().map(|(_, text)| node.error(text)));
    }
}

/// Accounts indexed by name.
#[derive(Clone, Copy)]
struct AccountIndex<'a> {
    accounts: &'a [AccountOptions],
    indices: &'a BTreeMap<String, usize>,
}

impl<'a> AccountIndex<'a> {
    fn find(self, name: &str) -> Option<&'a AccountOptions> {
        self.indices.get(name).map(|index| &self.accounts[*index])
    }
}

/// Resolves all imports. Returns the errors as (account name, message).
pub(crate) fn link(accounts: &mut [AccountOptions]) -> Vec<(String, String)> {
    let indices =
        accounts.iter().enumerate().map(|(index, account)| (account.name.clone(), index)).collect();
    let all: Vec<usize> = (0..accounts.len()).collect();
    link_some(accounts, &indices, &all)
}

/// Like [`link`] for the accounts at `selected`. `indices` has the index of every account.
pub(crate) fn link_some(
    accounts: &mut [AccountOptions],
    indices: &BTreeMap<String, usize>,
    selected: &[usize],
) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    for account in selected.iter().map(|index| &accounts[*index]) {
        let known = AccountIndex { accounts, indices };
        let wrong = account.exports.iter().filter_map(|export| export.problem(known));
        problems.extend(wrong.map(|text| (account.name.clone(), text)));
    }
    for &index in selected {
        let mut budgets = BTreeMap::new();
        // Only the imports that fail are put back.
        for import in std::mem::take(&mut accounts[index].imports) {
            let budget = budgets.entry(import.account.clone()).or_insert(CYCLE_SEARCH_MAX);
            match import.resolve(AccountIndex { accounts, indices }, &accounts[index], budget) {
                Ok(Resolved::Stream(stream)) => accounts[index].streams.push(Arc::new(stream)),
                Ok(Resolved::Service(service)) => accounts[index].services.push(Arc::new(service)),
                Err(text) => {
                    problems.push((accounts[index].name.clone(), text));
                    accounts[index].imports.push(import);
                }
            }
        }
    }
    problems
}

impl Export {
    /// Returns the validation error, if any.
    fn problem(&self, known: AccountIndex<'_>) -> Option<String> {
        let kind = self.kind.name();
        let subject = quote(&self.subject);
        let is_unknown = |name: &&String| known.find(name).is_none();
        if let Some(name) = self.accounts.iter().find(is_unknown) {
            return Some(format!("{} account not defined for {kind} export", quote(name)));
        }
        // The token at `token_position` must be `*`, so that each importer can put its name there.
        let is_open = |index: usize| self.subject.split('.').nth(index - 1) == Some("*");
        let is_wrong = self.token_position.is_some_and(|index| !is_open(index));
        is_wrong.then(|| format!("Error adding {kind} export {subject}: sublist: invalid subject"))
    }

    /// Whether `importer` is authorized for this import.
    fn permits(&self, importer: &str, import: &Import) -> bool {
        let is_named =
            |position: usize| import.subject.split('.').nth(position - 1) == Some(importer);
        self.token_position.is_none_or(is_named)
            && (!self.needs_token || import.is_activated)
            && (self.accounts.is_empty() || self.accounts.iter().any(|name| name == importer))
    }
}

/// An import that an exporter permits.
enum Resolved {
    Stream(StreamImport),
    Service(ServiceImport),
}

impl Import {
    /// Authorizes the import and builds its subject transform. `budget` is what the search for
    /// cycles may still spend; see `CYCLE_SEARCH_MAX`.
    fn resolve(
        &self,
        known: AccountIndex<'_>,
        importer: &AccountOptions,
        budget: &mut usize,
    ) -> Result<Resolved, String> {
        let kind = self.kind.name();
        let subject = quote(&self.subject);
        let Some(exporter) = known.find(&self.account) else {
            return Err(format!("{} account not defined for {kind} import", quote(&self.account)));
        };
        let failed = |reason: &str| format!("Error adding {kind} import {subject}: {reason}");
        let is_permitted = |export: &&Export| export.permits(&importer.name, self);
        let Some(export) = self.export_of(exporter).filter(is_permitted) else {
            return Err(failed(&format!("{kind} import not authorized")));
        };
        if self.has_wildcard_prefix {
            return Err(failed("stream import prefix can not contain wildcard tokens"));
        }
        let is_same = |other: &Arc<StreamImport>| {
            *other.exporter == *exporter.name && other.subject() == self.subject
        };
        if self.kind == Kind::Stream && importer.streams.iter().any(is_same) {
            return Err(failed("stream import already exists"));
        }
        let mapped = |from: &str, to: &str, reason: &str| {
            let what = "failed to create mapping transform for";
            failed(&format!("{what} {kind} import subject from {from} to {to}: {reason}"))
        };
        let local = quote(&self.local);
        let import = match self.kind {
            Kind::Stream => StreamImport::new(&exporter.name, &self.subject, &self.local)
                .map(|stream| stream.traced(self.allow_trace))
                .map(Resolved::Stream)
                .map_err(|reason| mapped(&subject, &local, &reason)),
            Kind::Service => ServiceImport::new(&exporter.name, &self.subject, &self.local)
                .map(|service| service.with(export.responses, self.shares_client_info))
                .map(|service| service.traced(export.allow_trace).measured(export.latency.clone()))
                .map(Resolved::Service)
                .map_err(|reason| mapped(&local, &subject, &reason)),
        }?;
        self.check_cycles(known, importer, budget).map_err(failed)?;
        Ok(import)
    }

    /// The export with an identical subject, or else the first one that covers the import.
    fn export_of<'a>(&self, exporter: &'a AccountOptions) -> Option<&'a Export> {
        let exports = || exporter.exports.iter().filter(|export| export.kind == self.kind);
        let covers =
            |export: &&Export| subject::covers(export.subject.as_bytes(), self.subject.as_bytes());
        exports().find(|export| export.subject == self.subject).or_else(|| exports().find(covers))
    }

    /// Whether both import a service from the same account under the same local subject.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let services = self.kind == Kind::Service && other.kind == Kind::Service;
        services && self.account == other.account && self.local == other.local
    }

    /// Fails if a chain of imports leads from this import back to the importer. The search follows
    /// each import at most once, however many paths reach it.
    fn check_cycles(
        &self,
        known: AccountIndex<'_>,
        importer: &AccountOptions,
        budget: &mut usize,
    ) -> Result<(), &'static str> {
        const EXHAUSTED: &str = "search cycle depth exhausted";
        // A cycle would have to return to the importer through one of its exports.
        if !importer.exports.iter().any(|export| export.kind == self.kind) {
            return Ok(());
        }
        // For each account that the search has reached, the imports that it has not followed yet.
        let mut unvisited = BTreeMap::new();
        // The (account, subject) pairs to look at. If the account has itself imported the subject,
        // the chain continues at the exporter of that import.
        let mut pending = vec![(&*self.account, &*self.subject)];
        while let Some((name, subject)) = pending.pop() {
            let Some(account) = known.find(name) else { continue };
            *budget = budget.checked_sub(1).ok_or(EXHAUSTED)?;
            let edges = unvisited.entry(name).or_insert_with(|| Edge::all(account, self.kind));
            *budget = budget.saturating_sub(edges.len());
            let matches =
                |edge: &mut Edge<'_>| subject::overlap(edge.local.as_bytes(), subject.as_bytes());
            for edge in edges.extract_if(.., matches) {
                if edge.exporter == importer.name {
                    return Err("import forms a cycle");
                }
                pending.push((edge.exporter, edge.remote));
            }
        }
        Ok(())
    }
}

/// A resolved import, as an edge of the graph of accounts.
struct Edge<'a> {
    exporter: &'a str,
    /// The subject in the importing account.
    local: &'a str,
    /// The subject in `exporter`.
    remote: &'a str,
}

impl<'a> Edge<'a> {
    fn all(account: &'a AccountOptions, kind: Kind) -> Vec<Self> {
        let edge = |exporter, local, remote| Self { exporter, local, remote };
        match kind {
            Kind::Stream => account
                .streams
                .iter()
                .map(|stream| edge(&*stream.exporter, stream.local(), stream.subject()))
                .collect(),
            Kind::Service => account
                .services
                .iter()
                .map(|service| edge(&*service.exporter, service.local(), service.subject()))
                .collect(),
        }
    }
}
