//! The operator's signed requests to delete accounts, which `nsc push --prune` sends.
//!
//! A request deletes those JWTs of its accounts that were issued no later than the request itself.
//! It can therefore be kept, and shown to a server that has missed it: the signature proves the
//! deletion, and a repetition cannot harm an account that has been issued again since.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringmesh_auth::jwt::{self, Claims as _, Deletion, Jwt, Validity};
use ringmesh_config::OperatorOptions;

/// A well-formed request with a verified signature.
#[derive(Debug)]
pub(super) struct DeleteRequest {
    /// The encoded JWT.
    pub(super) text: Arc<str>,
    /// The time of the deletion, in Unix seconds.
    pub(super) issued_at: i64,
    /// The public keys of the accounts.
    pub(super) accounts: BTreeSet<Box<str>>,
    issuer: Box<str>,
    not_before: i64,
}

impl DeleteRequest {
    /// Checks the form of `jwt`, which was decoded from `text`.
    pub(super) fn new(jwt: Jwt<Deletion>, text: &str) -> Result<Arc<Self>, String> {
        Deletion::validate(&jwt).map_err(jwt::Invalid::as_str)?;
        let accounts = (jwt.claims.accounts)
            .filter(|accounts| accounts.iter().all(|key| jwt::is_public_key(key, &['A'])))
            .ok_or("malformed request")?;
        Ok(Arc::new(Self {
            text: jwt::undecorated(text).into(),
            issued_at: jwt.issued_at,
            accounts: accounts.into_iter().collect(),
            issuer: jwt.issuer,
            not_before: jwt.validity.not_before,
        }))
    }

    /// Checks that the request is in force at `now`, in Unix seconds. Its expiry is ignored:
    /// a deletion lasts longer than the time in which it may be requested.
    pub(super) fn check(
        &self,
        operator: &OperatorOptions,
        system_account: &str,
        now: i64,
    ) -> Result<(), &'static str> {
        if operator.signers.get(&self.issuer).is_none_or(|validity| validity.check(now).is_err()) {
            return Err("not trusted");
        }
        if self.accounts.contains(system_account) {
            return Err("not allowed to delete system account");
        }
        let validity = Validity { not_before: self.not_before, expires_at: None };
        validity.check(now).map_err(jwt::Invalid::as_str)
    }
}

/// The requests that have deleted an account, by their text.
///
/// A request for 1,000 accounts has 80 kB, and the directory and a sync both repeat it for each
/// account. It is verified and held only once.
#[derive(Debug, Default)]
pub(super) struct DeleteRequests(BTreeMap<Arc<str>, Arc<DeleteRequest>>);

impl DeleteRequests {
    /// Decodes a request, unless it is known.
    pub(super) fn decode(&self, text: &str) -> Result<Arc<DeleteRequest>, String> {
        let text = jwt::undecorated(text);
        if let Some(known) = self.0.get(text) {
            return Ok(Arc::clone(known));
        }
        let jwt = Jwt::<Deletion>::decode(text).map_err(|error| error.to_string())?;
        DeleteRequest::new(jwt, text)
    }

    pub(super) fn insert(&mut self, request: &Arc<DeleteRequest>) {
        self.0.insert(Arc::clone(&request.text), Arc::clone(request));
    }
}
