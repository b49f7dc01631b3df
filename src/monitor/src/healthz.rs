//! `/healthz`: whether the server can serve clients.
//!
//! The check fails if the server is starting or in lame duck mode, if a shard does not answer in
//! time, or if JetStream reports a problem. Parameters narrow the JetStream checks, or add a check
//! of the routes, the leaf node remotes or the operators.

use ringmesh_auth::jwt::{Jwt, Operator};
use ringmesh_base::report::{JetStreamProblem, JetStreamRequest, MissingAsset};
use ringmesh_config::{LeafRemote, RouteUrl};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::format::{json_compact, time_of_seconds};
use super::query::Query;
use super::{ContentType, HttpReply, Monitor, jsz, routez};

/// The parameters of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    account: String,
    stream: String,
    consumer: String,
    details: bool,
    /// Check only that JetStream is enabled, not that its cluster is ready.
    #[serde(rename = "js-server-only", alias = "js-enabled-only", alias = "js-enabled")]
    js_server_only: bool,
    /// Check the disk and the metadata group, but no stream.
    #[serde(rename = "js-meta-only")]
    js_meta_only: bool,
    /// Also check that every enabled leaf node remote is connected.
    #[serde(rename = "leaf-remotes-connected")]
    leaf_remotes_connected: bool,
    /// Also check that the JWT of at least one trusted operator is valid.
    #[serde(rename = "operators-valid")]
    operators_valid: bool,
    /// Also check that the server reaches one of its peers (Ringmesh only).
    peers: bool,
}

impl Params {
    /// Parses the HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        // `|` instead of `||`, so that every parameter is validated.
        let js_enabled_only = query.boolean("js-enabled")? | query.boolean("js-enabled-only")?;
        let js_server_only = js_enabled_only | query.boolean("js-server-only")?;
        Ok(Self {
            js_meta_only: query.boolean("js-meta-only")?,
            js_server_only,
            leaf_remotes_connected: query.boolean("leaf-remotes-connected")?,
            operators_valid: query.boolean("operators-valid")?,
            peers: query.boolean("peers")?,
            details: query.boolean("details")?,
            account: query.text("account").into(),
            stream: query.text("stream").into(),
            consumer: query.text("consumer").into(),
        })
    }

    /// Whether the request asks only if the server is healthy, and so reveals no names.
    pub(super) fn is_probe(&self) -> bool {
        !self.details
            && [&self.account, &self.stream, &self.consumer].iter().all(|name| name.is_empty())
    }
}

/// Renders the HTTP reply to a probe that has not logged in. The error and the waits are omitted,
/// because they may name accounts and streams.
pub(super) fn anonymous_reply(health: Health) -> HttpReply {
    reply(&Health { error: None, waits: Vec::new(), ..health })
}

/// Renders the HTTP reply.
pub(super) fn reply(health: &Health) -> HttpReply {
    let status = health.status_code.unwrap_or(200);
    // The status code is already in the status line.
    let body = json_compact(&Health { status_code: None, ..health.clone() });
    HttpReply { status, kind: ContentType::Json, body }
}

impl Monitor {
    /// Runs the health checks.
    pub(super) async fn health(&self, params: &Params) -> Health {
        let (problems, mut waits) = match check_request(self.source.readiness_error(), params) {
            None => {
                let ((shards, waits), peers) =
                    tokio::join!(self.check_shards(params), self.check_peers(params));
                let remotes = self.check_remotes(params).into_iter();
                let asked = remotes.chain(self.check_operators(params)).chain(peers);
                (asked.chain(shards).collect(), waits)
            }
            Some(problem) => (vec![problem], Vec::new()),
        };
        if !params.details {
            waits.truncate(1);
        }
        let Some(first) = problems.first() else {
            return Health {
                status: "ok",
                status_code: Some(200),
                error: None,
                errors: Vec::new(),
                waits,
            };
        };
        let code = first.status;
        // The first problem decides the status of the whole response.
        let is_unavailable = matches!(code, 404 | 503) && !params.details;
        let status = if is_unavailable { "unavailable" } else { "error" };
        let mut errors = problems.into_iter().map(|problem| problem.describe(params));
        let error = if params.details { None } else { errors.next().map(|first| first.error) };
        let errors = if params.details { errors.collect() } else { Vec::new() };
        Health { status, status_code: Some(code), error, errors, waits }
    }

    /// If the request asks for leaf node remotes, fails for each remote that is not connected.
    fn check_remotes(&self, params: &Params) -> Vec<Problem> {
        if !params.leaf_remotes_connected {
            return Vec::new();
        }
        let mut problems: Vec<_> =
            self.source.disconnected_remotes().iter().map(not_connected).collect();
        problems.sort_by(|one, other| one.error.cmp(&other.error));
        problems
    }

    /// Fails if the request asks for operators, and none of their JWTs is valid. The error names
    /// the operator that expired last, or else the operator that becomes valid first.
    fn check_operators(&self, params: &Params) -> Option<Problem> {
        let options = self.source.options();
        let texts = &options.operator.as_ref().filter(|_| params.operators_valid)?.operators;
        let operators: Vec<_> =
            texts.iter().filter_map(|text| Jwt::<Operator>::decode_again(text).ok()).collect();
        let now = (self.source.clocks().wall.unix_nanos() / 1_000_000_000).cast_signed();
        if operators.iter().any(|jwt| jwt.validity.check(now).is_ok()) {
            return None;
        }
        let ends =
            operators.iter().filter_map(|jwt| Some((jwt.validity.expires_at?, &jwt.subject)));
        let starts = operators.iter().map(|jwt| (jwt.validity.not_before, &jwt.subject));
        let (state, (at, key)) = match ends.filter(|(end, _)| *end <= now).max() {
            Some(last) => ("expired at", last),
            // `trusted_keys` names operators without JWTs, which never expire.
            None => ("is not valid before", starts.min()?),
        };
        let error = format!("trusted operator {key:?} JWT {state} {}", time_of_seconds(at));
        Some(Problem::new(503, "CONNECTION", error))
    }

    /// Fails if the request asks for peers, and the server is cut off from all of them. Its clients
    /// would then reach only each other.
    async fn check_peers(&self, params: &Params) -> Option<Problem> {
        if !params.peers {
            return None;
        }
        // A timeout here means that a shard does not answer. `check_shards` reports that, so this
        // check passes.
        let routes = routez::routes(&*self.source, false);
        let routes = timeout(self.limits.health_timeout, routes).await.ok()?;
        let error = "the server reaches none of its peers";
        let is_isolated = self.source.mesh()?.is_isolated(&routes);
        is_isolated.then(|| Problem::new(503, "CONNECTION", error.to_owned()))
    }

    /// Fails if a shard is unresponsive or JetStream reports a problem, such as having no leader.
    /// Also returns the descriptions of the streams that wait for a server.
    async fn check_shards(&self, params: &Params) -> (Vec<Problem>, Vec<String>) {
        let limit = self.limits.health_timeout;
        let request = JetStreamRequest {
            health: !params.js_server_only && !params.js_meta_only,
            account: params.account.clone(),
            stream: params.stream.clone(),
            consumer: params.consumer.clone(),
            ..JetStreamRequest::default()
        };
        let Ok(report) = timeout(limit, jsz::report(&*self.source, request)).await else {
            let error = format!("a shard has not answered within {limit:?}");
            return (vec![Problem::new(503, "CONNECTION", error)], Vec::new());
        };
        // If JetStream is configured but off, fail even with `js-server-only`, which readiness
        // probes use. A rolling upgrade may wait only for that probe before it replaces the next
        // server, and would otherwise go on until no server has JetStream.
        if let Some(reason) = report.as_ref().and_then(|report| report.off_reason.clone()) {
            return (vec![Problem::new(503, "JETSTREAM", reason)], Vec::new());
        }
        let Some(report) = report.filter(|_| !params.js_server_only) else {
            return (Vec::new(), Vec::new());
        };
        let problems = report.problems.into_iter().map(|JetStreamProblem { stream, error }| {
            let kind = if stream.is_some() { "STREAM" } else { "JETSTREAM" };
            Problem { status: 503, kind, error, stream }
        });
        let missing = report.missing.map(|missing| not_found(missing, params));
        (problems.chain(missing).collect(), report.waits)
    }
}

/// The problem of a remote without a connection. Its URLs are shown without the user, which may be
/// a token.
fn not_connected(remote: &LeafRemote) -> Problem {
    let show = |url: &RouteUrl| format!("\"{}://{}\"", url.scheme, url.address());
    let urls = remote.urls.iter().map(show).collect::<Vec<_>>().join(" ");
    let account = &remote.account;
    let error = format!("leafnode remote for account {account:?} (urls=[{urls}]) is not connected");
    Problem::new(503, "CONNECTION", error)
}

/// The problem of an account, stream or consumer that does not exist, in nats-server's words.
fn not_found(missing: MissingAsset, params: &Params) -> Problem {
    let Params { account, stream, consumer, .. } = params;
    let (kind, what) = match missing {
        MissingAsset::Account => ("ACCOUNT", format!("account {account:?} not found")),
        MissingAsset::Stream => {
            ("STREAM", format!("stream {stream:?} not found on account {account:?}"))
        }
        MissingAsset::Consumer => (
            "CONSUMER",
            format!("consumer {consumer:?} not found for stream {stream:?} on account {account:?}"),
        ),
    };
    Problem::new(404, kind, format!("JetStream {what}"))
}

/// Checks readiness and validates the parameters.
fn check_request(readiness_error: Option<String>, params: &Params) -> Option<Problem> {
    let missing = |name: &str, kind: &str| {
        let error = format!("\"{name}\" must not be empty when checking {kind} health");
        Some(Problem::new(400, "BAD_REQUEST", error))
    };
    if let Some(error) = readiness_error {
        return Some(Problem::new(500, "CONNECTION", error));
    }
    if !params.stream.is_empty() && params.account.is_empty() {
        return missing("account", "stream");
    }
    if !params.consumer.is_empty() && params.stream.is_empty() {
        return missing("stream", "consumer");
    }
    None
}

struct Problem {
    status: u16,
    kind: &'static str,
    error: String,
    /// The account and stream that have the problem. `None` stands for the account and stream that
    /// the request names.
    stream: Option<(String, String)>,
}

impl Problem {
    const fn new(status: u16, kind: &'static str, error: String) -> Self {
        Self { status, kind, error, stream: None }
    }

    fn describe(self, params: &Params) -> HealthError {
        let Self { kind, error, stream, .. } = self;
        let (account, stream) =
            stream.unwrap_or_else(|| (params.account.clone(), params.stream.clone()));
        let name = |name: String, kinds: &[&str]| kinds.contains(&kind).then_some(name);
        let account = name(account, &["ACCOUNT", "STREAM", "CONSUMER"]);
        let stream = name(stream, &["STREAM", "CONSUMER"]);
        let consumer = name(params.consumer.clone(), &["CONSUMER"]);
        HealthError { r#type: kind, account, stream, consumer, error }
    }
}

/// The `/healthz` response.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Health {
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    status_code: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<HealthError>,
    /// The streams that wait for another server, whatever the status (Ringmesh only). Without
    /// `details`, only the first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waits: Vec<String>,
}

/// One failed check.
#[derive(Clone, Debug, Serialize)]
struct HealthError {
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<String>,
    error: String,
}
