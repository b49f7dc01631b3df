//! The JSON payload in which a server announces how many connections one account has on it. Other
//! servers add up these counts to enforce the account's connection limit across the cluster.

use ringmesh_monitor::AccountStats;
use serde::Serialize;

use super::server_info::ServerInfo;

/// An account's connection count, published on change and periodically.
#[derive(Debug, Serialize)]
pub(super) struct ConnectionCount<'a> {
    pub(super) r#type: &'static str,
    pub(super) id: String,
    pub(super) timestamp: String,
    pub(super) server: ServerInfo<'a>,
    #[serde(flatten)]
    pub(super) stats: AccountStats,
}

/// The type name of a [`ConnectionCount`].
pub(super) const CONNECTION_COUNT: &str = "io.nats.server.advisory.v1.account_connections";
