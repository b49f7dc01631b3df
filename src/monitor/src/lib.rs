//! The monitoring endpoints, served over HTTP and through the system account.
//!
//! A [`Monitor`] runs on the control thread and gets all its data through a [`Source`], which
//! `server` implements: statistics as [`ShardReport`]s, its identity as [`ServerDetails`], and its
//! [`Options`]. The report types are in `base`, so this crate does not depend on the shards.
//! `system_account` names endpoints by [`Body`] and shares [`AccountStats`].
//!
//! # Modules
//!
//! - `http` is the HTTP server, with `limiter` for its connections and `lenient` for request lines
//!   that hyper would reject. `login` checks passwords, `query` parses parameters, and `body`
//!   dispatches JSON requests.
//! - Each JSON endpoint has a module of its name, such as `varz`, `connz`, `jsz` or `healthz`.
//!   `metrics` serves Prometheus, `ui` the dashboard and `index` the list of links.
//! - `gather` scans connections and subscriptions, and `inventory` selects streams and consumers.
//! - `timing` has the lag and the cost of a connection, and `workers` finds who holds a job.
//! - `format` writes JSON, times and durations as Go does, `process` measures CPU and memory, and
//!   `mesh` defines the [`MeshView`] of the cluster.
//!
//! # Invariants
//!
//! - Option names, response fields and their order match nats-server's.
//! - Connections and subscriptions are scanned in small slices, so that monitoring does not stall
//!   message delivery. A response is therefore not an atomic snapshot.
//! - [`MonitorLimits`] bounds the HTTP connections, the concurrent scans and the time per request.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod account_definition;
mod account_stats;
mod accountz;
mod body;
mod connz;
mod format;
mod gatewayz;
mod gather;
mod healthz;
mod http;
mod index;
mod inventory;
mod jsz;
mod latencyz;
mod leafz;
mod lenient;
mod limiter;
mod login;
mod members;
mod mesh;
mod metrics;
mod pauses;
mod process;
mod query;
mod raftz;
mod routez;
mod servicez;
mod slowz;
mod subsz;
mod suspected;
mod timing;
mod ui;
mod varz;
mod workers;

use std::cell::Ref;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use ringmesh_auth::HashJob;
use ringmesh_auth::account::Accounts;
use ringmesh_base::report::{OcspCacheReport, ReportRequest, ServerDetails, ShardReport};
use ringmesh_config::{AccountOptions, MonitoringOptions, Options};
use ringmesh_ring::Clocks;
use rustls::pki_types::CertificateDer;

pub use account_stats::{AccountStats, Traffic};
pub use body::{Body, Refused};
pub use format::time;
pub use http::{Monitor, MonitorLimits};
pub use jsz::jetstream_statsz;
pub use mesh::{Member, MemberState, MeshView, RouteRules};
pub use process::{ProcessMeter, cores, resident_bytes};
pub use varz::KindCounts;

/// The monitor's interface to the server.
pub trait Source: 'static {
    /// The current time and date.
    fn clocks(&self) -> Clocks;

    /// The TLS configuration for HTTPS, or `None` for unencrypted HTTP.
    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        None
    }

    /// Whether `ocsp_peer` admits the certificates, if any, that an HTTPS client has presented.
    fn check_revocation(&self, _chain: &[CertificateDer<'_>]) -> Verification<'_> {
        Box::pin(async { true })
    }

    /// The state of the cache of OCSP responses, if there is one.
    fn ocsp_cache(&self) -> Option<OcspCacheReport> {
        None
    }

    /// The current options. Do not hold them across an `await`, where a reload can replace them.
    fn options(&self) -> Ref<'_, Options>;

    /// The server's identity, and what it has derived from the options.
    fn details(&self) -> Arc<ServerDetails>;

    /// Why the server cannot serve clients; `None` when it can.
    fn readiness_error(&self) -> Option<String>;

    /// The enabled leaf node remotes that have no connection to their hub. A standby has the
    /// connection of another remote.
    fn disconnected_remotes(&self) -> Vec<ringmesh_config::LeafRemote>;

    /// The accounts.
    fn accounts(&self) -> Arc<Accounts>;

    /// The definition of an account, and its encoded JWT if it has one.
    fn account(&self, _name: &str) -> Option<(AccountOptions, Option<String>)> {
        None
    }

    /// The cluster topology, or `None` outside a cluster.
    fn mesh(&self) -> Option<MeshView>;

    /// The users who may log in to the monitoring port, and the prefix of the metrics' names.
    fn monitoring_options(&self) -> MonitoringOptions;

    /// Verifies the hashed password of a peer at `address`, without blocking this thread.
    fn verify_password(&self, address: IpAddr, job: HashJob) -> Verification<'_>;

    /// Publishes a message for another server in the system account.
    fn publish(&self, subject: String, reply: Option<String>, payload: String);

    /// Collects a report from every shard, in shard order. Shards that have stopped are omitted.
    fn reports(&self, request: ReportRequest) -> Reports<'_>;
}

/// The pending result of [`Source::reports`].
pub type Reports<'a> = Pin<Box<dyn Future<Output = Vec<ShardReport>> + 'a>>;

/// The pending result of [`Source::verify_password`] or [`Source::check_revocation`].
pub type Verification<'a> = Pin<Box<dyn Future<Output = bool> + 'a>>;

/// Request counts by endpoint path.
type RequestCounts = BTreeMap<&'static str, u64>;

/// An endpoint's status and body, before HTTP headers are added.
#[derive(Debug, PartialEq, Eq)]
struct HttpReply {
    status: u16,
    kind: ContentType,
    body: String,
}

/// The content type of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentType {
    Json,
    /// JSON that pages of other origins must not read.
    PrivateJson,
    Html,
    Text,
    Prometheus,
}

impl HttpReply {
    /// A JSON reply, indented like nats-server's.
    fn json(value: &impl serde::Serialize) -> Self {
        Self { status: 200, kind: ContentType::Json, body: format::json(value) }
    }

    /// The reply to a request with invalid parameters.
    const fn bad_request(text: String) -> Self {
        Self { status: 400, kind: ContentType::Text, body: text }
    }
}

/// The page size for a `limit` parameter. Zero or less selects the default.
fn list_limit(limit: i64) -> usize {
    match usize::try_from(limit) {
        Err(_) | Ok(0) => LIST_DEFAULT,
        Ok(limit) => limit,
    }
}

/// The default page size, as in nats-server.
const LIST_DEFAULT: usize = 1024;

/// The default account.
const GLOBAL_ACCOUNT: &str = "$G";

#[cfg(test)]
mod tests;
