//! The part of `/accountz` that describes an account's configuration or JWT.

use std::collections::BTreeMap;

use ringmesh_auth::account::imports::LatencyTracking;
use ringmesh_auth::account::mapping::{Mapping, WeightedDestination};
use ringmesh_auth::jwt::{self, Revocations};
use ringmesh_base::ids::AccountId;
use ringmesh_base::json::is_default;
use ringmesh_config::{AccountOptions, ShareKind};
use serde::Serialize;
use serde_json::Value;

use super::Source;
use super::format::time_of_seconds;

/// Mappings, exports, imports and claims, under nats-server's names.
#[derive(Debug, Serialize)]
pub(super) struct Definition {
    expired: bool,
    /// Whether the exporters of all the account's imports are known.
    complete: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    mappings: BTreeMap<String, Vec<WeightedDestination>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    exports: Vec<Export>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    imports: Vec<Import>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jwt: Option<String>,
    #[serde(skip_serializing_if = "Value::is_null")]
    issuer_key: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    tags: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    decoded_jwt: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    validation_result_jwt: Vec<Issue>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    revoked_user: BTreeMap<String, String>,
}

impl Definition {
    pub(super) fn new(source: &dyn Source, id: AccountId) -> Self {
        let accounts = source.accounts();
        let (options, token) = source.account(accounts.name(id)).unwrap_or_default();
        let claims = options.jwt.as_ref().map(|account| &account.jwt.claims);
        let decoded_jwt = token.as_deref().and_then(jwt::raw_claims).unwrap_or_default();
        // An account whose JWT has usable claims can have only one problem: it is outside its
        // validity period.
        let expired = options.problem.is_some() && claims.is_some();
        let issue = |description| Issue { description, blocking: !expired, time_check: expired };
        let mapping =
            |mapping: &Mapping| (mapping.source().into(), mapping.destinations().collect());
        Self {
            expired,
            complete: options
                .imports
                .iter()
                .all(|import| accounts.find_present(&import.account).is_some()),
            mappings: accounts.get(id).mappings.iter().map(mapping).collect(),
            exports: options.exports.iter().map(|export| Export::new(export, claims)).collect(),
            imports: imports(&options),
            jwt: token,
            issuer_key: decoded_jwt["iss"].clone(),
            tags: decoded_jwt["nats"]["tags"].clone(),
            decoded_jwt,
            validation_result_jwt: options.problem.clone().map(issue).into_iter().collect(),
            revoked_user: claims.map(|claims| times(&claims.revocations)).unwrap_or_default(),
        }
    }
}

/// A problem with the account's JWT. `time_check` marks a JWT that is outside its validity period,
/// and `blocking` any other problem.
#[derive(Debug, Serialize)]
struct Issue {
    description: String,
    blocking: bool,
    time_check: bool,
}

#[derive(Debug, Serialize)]
struct Export {
    subject: String,
    r#type: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    token_req: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    response_type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_latency: Option<Latency>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    approved_accounts: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    revoked_activations: BTreeMap<String, String>,
}

impl Export {
    fn new(export: &ringmesh_config::Export, claims: Option<&jwt::Account>) -> Self {
        let r#type = export.kind.name();
        let mut issued = claims.into_iter().flat_map(|claims| &claims.exports);
        let issued = issued.find(|claim| claim.subject == export.subject && claim.r#type == r#type);
        Self {
            subject: export.subject.clone(),
            r#type,
            token_req: export.needs_token,
            response_type: match (export.kind, export.responses.is_streamed) {
                (ShareKind::Stream, _) => "",
                (ShareKind::Service, false) => "Singleton",
                (ShareKind::Service, true) => "Streamed",
            },
            service_latency: export.latency.as_deref().map(Latency::new),
            approved_accounts: export.accounts.clone(),
            revoked_activations: issued.map(|claim| times(&claim.revocations)).unwrap_or_default(),
        }
    }
}

#[derive(Debug, Default, Serialize)]
struct Import {
    subject: String,
    account: String,
    /// The deprecated name of a service's `local_subject`.
    #[serde(skip_serializing_if = "String::is_empty")]
    to: String,
    local_subject: String,
    r#type: &'static str,
    invalid: bool,
    share: bool,
    tracking: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    latency: Option<Latency>,
}

/// The account's imports: first the imports that are in force, and then the imports that have
/// failed.
///
/// Resolving an import moves it to `account.streams` or `account.services`, so those that remain in
/// `account.imports` are reported as invalid.
fn imports(account: &AccountOptions) -> Vec<Import> {
    let import = |kind: ShareKind, exporter: &str, subject: &str, local: &str| Import {
        subject: subject.into(),
        account: exporter.into(),
        to: if kind == ShareKind::Service { local.into() } else { String::new() },
        local_subject: local.into(),
        r#type: kind.name(),
        ..Import::default()
    };
    let streams = account.streams.iter();
    let streams = streams.map(|stream| {
        import(ShareKind::Stream, &stream.exporter, stream.subject(), stream.local())
    });
    let services = account.services.iter().map(|service| Import {
        share: service.shares_client_info,
        latency: service.latency.as_deref().map(Latency::new),
        ..import(ShareKind::Service, &service.exporter, service.subject(), service.local())
    });
    let failed = account.imports.iter().map(|failed: &ringmesh_config::Import| Import {
        invalid: true,
        ..import(failed.kind, &failed.account, &failed.subject, &failed.local)
    });
    streams.chain(services).chain(failed).collect()
}

#[derive(Debug, Serialize)]
struct Latency {
    /// The percentage of requests that are measured, or `"headers"` if each request's tracing
    /// headers decide.
    sampling: Value,
    results: String,
}

impl Latency {
    fn new(tracking: &LatencyTracking) -> Self {
        let sampling = tracking.sampling.map_or_else(|| "headers".into(), Into::into);
        Self { sampling, results: String::from_utf8_lossy(&tracking.results).into_owned() }
    }
}

/// Each revoked key, with the time up to which its JWTs are revoked.
fn times(revocations: &Revocations) -> BTreeMap<String, String> {
    revocations.iter().map(|(key, until)| (key.to_owned(), time_of_seconds(until))).collect()
}
