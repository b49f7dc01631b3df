//! The data behind `/gatewayz`: one report for each gateway connection.

use super::ConnectionReport;

/// A connection to a server of another cluster.
#[derive(Clone, Debug)]
pub struct GatewayReport {
    /// The name of that cluster.
    pub cluster: String,
    /// Whether this server dialled the connection.
    pub is_outbound: bool,
    /// Whether the gateway is configured rather than discovered.
    pub is_configured: bool,
    /// The subscriptions that the other cluster has announced, by account. They arrive only on
    /// outbound connections.
    pub accounts: Vec<AccountInterest>,
    /// The connection itself. Its `name` is the remote server's id.
    pub connection: ConnectionReport,
}

/// How many subscriptions another cluster has announced in one account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountInterest {
    /// The account.
    pub name: String,
    /// Subjects with interest, including queue subscriptions.
    pub subscriptions: u32,
    /// Queue subscriptions.
    pub queue_subscriptions: u32,
}
