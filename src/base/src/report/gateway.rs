//! Reports about gateways to other clusters.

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
    /// Interest by account.
    pub accounts: Vec<AccountInterest>,
    /// The connection itself. Its `name` is the remote server's id.
    pub connection: ConnectionReport,
}

/// The interest in one account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountInterest {
    /// The account.
    pub name: String,
    /// Subjects with interest, including queue subscriptions.
    pub subscriptions: u32,
    /// Queue subscriptions.
    pub queue_subscriptions: u32,
}

/// The gateway's options, for monitoring.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GatewaySettings {
    /// The name of this cluster.
    pub name: String,
    /// The listener's host.
    pub host: String,
    /// The listener's port.
    pub port: u16,
    /// The authentication timeout, in seconds.
    pub auth_timeout: f64,
    /// Seconds that a TLS handshake may take.
    pub tls_timeout: f64,
    /// Whether mutual TLS is enabled.
    pub is_secure: bool,
    /// The advertised address.
    pub advertise: String,
    /// Dial retries for discovered gateways.
    pub connect_retries: u32,
    /// Whether unconfigured clusters are rejected.
    pub rejects_unknown: bool,
    /// The configured gateways: name and URLs.
    pub remotes: Vec<(String, Vec<String>)>,
    /// When the certificate expires, in Unix seconds.
    pub tls_cert_not_after: Option<i64>,
}
