//! What the shards and the system account tell each other about clients.
//!
//! A shard reports events, such as a login or a rejected certificate, which the system account
//! publishes under `$SYS`. In the other direction, a `$SYS` request such as `KICK` becomes a
//! command for the client's shard.

use crate::ids::AccountId;
use crate::report::{ConnectionKind, ConnectionReport};

/// The subject of an auth callout's rejections, in the account of its service.
pub const ACCOUNT_AUTH_ERRORS: &str = "$SYS.ACCOUNT.CLIENT.AUTH.ERR";

/// The subject on which a full resolver is asked for all its account JWTs.
pub const PACK_SUBJECT: &str = "$SYS.REQ.CLAIMS.PACK";
/// The queue group in which full resolvers subscribe to [`PACK_SUBJECT`].
pub const PACK_QUEUE: &str = "responder";

/// The subject of the event that a leaf node of `account` has connected.
#[must_use]
pub fn leaf_connected_subject(account: &str) -> String {
    format!("$SYS.ACCOUNT.{account}.LEAFNODE.CONNECT")
}

/// What has happened to a connection that leads to another full resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolverLink {
    /// A resolver has become reachable. That can happen repeatedly on one connection, if the
    /// resolver is not on the peer itself but behind it.
    Up,
    /// The connection has closed.
    Closed,
}

/// A connect, disconnect or authentication failure.
#[derive(Debug)]
pub struct ClientEvent {
    /// The event type.
    pub change: ClientChange,
    /// The connection, with its close reason if it has closed.
    pub client: ConnectionReport,
}

/// A peer whose certificates did not pass the revocation check of `ocsp_peer`.
#[derive(Debug)]
pub struct OcspEvent {
    /// The peer's own certificate.
    pub peer: CertificateSummary,
    /// What has happened.
    pub finding: OcspFinding,
    /// The cause, in nats-server's words.
    pub reason: String,
}

/// The type of an [`OcspEvent`].
#[derive(Debug)]
pub enum OcspFinding {
    /// This certificate, in one of the peer's certification paths, did not pass the check.
    InvalidLink(CertificateSummary),
    /// No certification path passed the check, so the server closes the connection, which is of
    /// this kind.
    Rejected(ConnectionKind),
}

/// Identifies a certificate in logs and events.
#[derive(Clone, Debug, Default)]
pub struct CertificateSummary {
    /// The subject, as Go writes it.
    pub subject: String,
    /// The issuer, as Go writes it.
    pub issuer: String,
    /// The SHA-256 digest of `der`, in base64.
    pub fingerprint: String,
    /// The certificate.
    pub der: Vec<u8>,
}

/// The type of a [`ClientEvent`].
#[derive(Debug)]
pub enum ClientChange {
    /// The client has logged in.
    Connected,
    /// The client has disconnected.
    Disconnected,
    /// The client has failed authentication.
    Refused,
    /// An auth callout has rejected the client. `Refused` follows.
    RefusedByCallout(CalloutRefusal),
}

/// A login that the auth callout service has rejected, or has not answered.
#[derive(Debug)]
pub struct CalloutRefusal {
    /// The account of the service, in which the rejection is published.
    pub account: AccountId,
    /// The reason, which may quote the service's error.
    pub reason: String,
}

/// A command that concerns one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCommand {
    /// Disconnects the client.
    Kick,
    /// Sends the client a lame duck INFO.
    Warn,
}

/// How far the interest of an internal subscription is propagated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The interest is propagated to other shards and servers.
    Cluster,
    /// The interest is not propagated, so only this shard's publishers reach the subscription.
    Shard,
}
