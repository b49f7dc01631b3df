//! Requests the accounts that JetStream needs from a resolver that loads them on demand.
//!
//! Such a resolver loads an account only when one of its clients logs in. But a server without any
//! such client may still have to lead the account's streams, or decide its API requests. Every
//! server therefore loads the accounts in the catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_auth::account::{Accounts, Discovery};
use ringmesh_ring::Time;

use super::context::Context;

/// The delays between the lookups of one account.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The accounts that are not loaded, with the time of the next lookup and the delay after it.
#[derive(Default)]
pub(super) struct MissingAccounts {
    retries: BTreeMap<Box<str>, (Time, Duration)>,
    next_deadline: Option<Time>,
}

impl MissingAccounts {
    /// Schedules a lookup unless the account is loaded. Returns whether it is missing.
    pub(super) fn require(&mut self, name: &str, ctx: &Context) -> bool {
        let is_missing = is_missing(name, &ctx.streams.core.accounts);
        if is_missing && !self.retries.contains_key(name) {
            self.retries.insert(name.into(), (ctx.now, RETRY_MIN));
            self.next_deadline = Some(ctx.now);
        }
        is_missing
    }

    /// The accounts to look up now. Lookups are repeated while an account has streams.
    pub(super) fn take_due(&mut self, ctx: &Context) -> Vec<Box<str>> {
        let mut due = Vec::new();
        if self.next_deadline.is_none_or(|at| at > ctx.now) {
            return due;
        }
        self.retries.retain(|name, (at, delay)| {
            if *at > ctx.now {
                return true;
            }
            // `delay` is `RETRY_MIN` only before the first lookup, which is unconditional: the
            // account may have a request but no stream yet. Later lookups need the account to have
            // streams, which `index` lists.
            let is_needed = *delay == RETRY_MIN || ctx.index.account(name).is_some();
            if !is_needed || !is_missing(name, &ctx.streams.core.accounts) {
                return false;
            }
            due.push(name.clone());
            (*at, *delay) = (ctx.now + *delay, RETRY_MAX.min(*delay * 2));
            true
        });
        self.next_deadline = self.retries.values().map(|(at, _)| *at).min();
        due
    }

    pub(super) const fn next_deadline(&self) -> Option<Time> {
        self.next_deadline
    }
}

/// Whether an on-demand resolver has yet to load an account. Having an id is not enough: the
/// interest of another server gives an account an id, but no JWT.
pub(super) fn is_missing(name: &str, accounts: &Accounts) -> bool {
    let lacks_jwt = |id| accounts.get(id).jwt.is_none();
    accounts.discovery == Discovery::OnDemand
        && ringmesh_auth::jwt::is_public_key(name, &['A'])
        && accounts.find(name.as_bytes()).is_none_or(lacks_jwt)
}
