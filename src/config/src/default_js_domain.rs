//! `default_js_domain`: the JetStream domain that an account's `$JS.API` requests go to.
//!
//! An account without JetStream on this server can use the JetStream of a hub, although its clients
//! name no domain. The option becomes a set of subject mappings. With the domain `hub`, for
//! example, `$JS.API.STREAM.INFO.ORDERS` is rewritten to `$JS.hub.API.STREAM.INFO.ORDERS`.

use std::collections::BTreeMap;

use ringmesh_auth::account::mapping::{Mapping, WeightedDestination};
use ringmesh_auth::jwt::is_public_key;
use ringmesh_base::duration::quote;
use ringmesh_base::subject;

use super::accounts::GLOBAL_ACCOUNT;
use super::options::Options;

/// The API calls that are mapped, after `$JS.API.`.
const CALLS: [&str; 7] =
    ["INFO", "STREAM.>", "CONSUMER.>", "DIRECT.>", "META.>", "SERVER.>", "ACCOUNT.>"];
/// Key-value subjects, which keep their whole name after the domain prefix.
const BUCKETS: [&str; 2] = ["$KV.>", "$OBJ.>"];

/// The mappings that add the prefix of a validated domain to JetStream requests.
#[must_use]
pub fn domain_mappings(domain: &str) -> Vec<Mapping> {
    let calls = CALLS.iter().map(|call| (format!("$JS.API.{call}"), call));
    let buckets = BUCKETS.iter().map(|bucket| ((*bucket).to_owned(), bucket));
    let mapping = |(source, tail): (String, _)| {
        let subject = format!("$JS.{domain}.API.{tail}");
        let to = WeightedDestination { subject, weight: 100, cluster: String::new() };
        Mapping::new(&source, &[to]).ok()
    };
    calls.chain(buckets).filter_map(mapping).collect()
}

/// Whether a name is empty or a single literal subject token.
pub(super) fn is_domain(name: &str) -> bool {
    name.is_empty() || (!name.contains('.') && subject::is_valid_literal(name.as_bytes()))
}

/// Whether JetStream itself uses the subjects below `$JS.<name>`. In a domain called `ACK`, for
/// example, an API request would be taken for an acknowledgement, and authorized as such.
pub(super) fn is_reserved_domain(name: &str) -> bool {
    matches!(name, "ACK" | "FC" | "SNAPSHOT" | "EVENT")
}

/// Checks the accounts and domains, with nats-server's messages.
pub(super) fn validate(options: &Options) -> Result<(), String> {
    let accounts: BTreeMap<_, _> =
        options.accounts.iter().map(|account| (&account.name, account)).collect();
    for (name, domain) in &options.default_js_domain {
        let quoted = quote(name);
        let account = accounts.get(name);
        if *name == options.system_account {
            return Err(format!("system account {quoted} can not be in default_js_domain"));
        }
        let problem = if options.operator.is_some() {
            (!is_public_key(name, &['A']))
                .then(|| format!("name {quoted}, which is not a valid public account nkey"))
        } else if account.is_none() && name != GLOBAL_ACCOUNT {
            return Err(format!(
                "in non operator mode, `default_js_domain` references non existing account {quoted}"
            ));
        } else {
            (account.is_some_and(|account| account.jetstream) && !domain.is_empty())
                .then(|| format!("name {quoted} with enabled JetStream"))
        };
        let invalid = || format!("{quoted} with invalid domain name {}", quote(domain));
        let is_invalid = !is_domain(domain) || is_reserved_domain(domain);
        if let Some(problem) = problem.or_else(|| is_invalid.then(invalid)) {
            return Err(format!("default_js_domain contains account {problem}"));
        }
    }
    Ok(())
}
