//! Connection close reasons and `-ERR` texts.
//!
//! The texts are part of the protocol: tools match on the reasons in `/connz`, and clients match on
//! the `-ERR` texts, including their case.
//!
//! nats-server lacks the reasons and texts that mention a resumable session.

use std::fmt;

/// Why a connection ended. `Display` gives the text that `connz` reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum CloseReason {
    /// The peer closed the connection.
    ClientClosed,
    /// No CONNECT arrived in time.
    AuthenticationTimeout,
    /// The credentials were refused, or the first operation was not CONNECT.
    AuthenticationFailure,
    /// The TLS handshake failed.
    TlsHandshakeFailure,
    /// Pending output exceeded `max_pending`.
    SlowConsumerPendingBytes,
    /// No byte could be written for `write_deadline`.
    SlowConsumerWriteDeadline,
    /// A socket write failed.
    WriteError,
    /// A socket read failed.
    ReadError,
    /// The peer sent `-ERR`.
    ParseError,
    /// The peer did not respond to PINGs.
    StaleConnection,
    /// The peer violated the protocol.
    ProtocolViolation,
    /// CONNECT specified an unknown protocol version.
    BadClientProtocolVersion,
    /// A client dialled a port meant for servers.
    IncorrectPort,
    /// The server reached `max_connections`.
    MaxConnectionsExceeded,
    /// The account reached its connection limit.
    MaxAccountConnectionsExceeded,
    /// A message's declared size exceeded `max_payload`.
    MaxPayloadExceeded,
    /// A control line grew beyond `max_control_line`.
    MaxControlLineExceeded,
    /// The connection holds more subscriptions than its limits allow.
    MaxSubscriptionsExceeded,
    /// Another route to the same server exists.
    DuplicateRoute,
    /// The route was removed from the configuration.
    RouteRemoved,
    /// The server is stopping.
    ServerShutdown,
    /// The credentials expired.
    AuthenticationExpired,
    /// A gateway connection reached the wrong cluster or port.
    WrongGateway,
    /// The account does not exist any more.
    MissingAccount,
    /// The credentials were revoked.
    CredentialsRevoked,
    /// The connection was internal to the server.
    InternalClient,
    /// Headers were sent where they are not allowed.
    MessageHeaderViolation,
    /// CONNECT set `no_responders` without `headers`.
    NoRespondersRequiresHeaders,
    /// The peer's cluster name conflicts with ours.
    ClusterNameConflict,
    /// The remote leaf node is connected already.
    DuplicateRemoteLeafNodeConnection,
    /// An MQTT client with the same id connected.
    DuplicateClientId,
    /// Another server with the same name is known.
    DuplicateServerName,
    /// The peer is older than the configured minimum.
    MinimumVersionRequired,
    /// A leaf node and its hub use one cluster name.
    ClusterNamesIdentical,
    /// An operator closed the connection.
    Kicked,
    /// The connection came through a proxy that is not trusted.
    ProxyNotTrusted,
    /// The connection must come through a proxy.
    ProxyRequired,
    /// The connection has taken over a session whose previous connection had failed.
    SessionResumed,
    /// The connection was to resume a session that has ended, or that is not the peer's.
    UnknownSession,
    /// A remembered address has led to a server that nothing has introduced.
    UnexpectedServer,
    /// The subjects that may cross a leaf node connection have changed.
    PermissionsChanged,
    /// The limits of a leaf node's user or account have changed.
    LimitsChanged,
    /// A leaf node's user now belongs to another account, or has to log in differently.
    LoginChanged,
    /// A reload has removed, disabled or changed the remote of a leaf node.
    RemoteReconfigured,
}

impl CloseReason {
    /// Every reason, in order of declaration.
    pub const ALL: [Self; 44] = [
        Self::ClientClosed,
        Self::AuthenticationTimeout,
        Self::AuthenticationFailure,
        Self::TlsHandshakeFailure,
        Self::SlowConsumerPendingBytes,
        Self::SlowConsumerWriteDeadline,
        Self::WriteError,
        Self::ReadError,
        Self::ParseError,
        Self::StaleConnection,
        Self::ProtocolViolation,
        Self::BadClientProtocolVersion,
        Self::IncorrectPort,
        Self::MaxConnectionsExceeded,
        Self::MaxAccountConnectionsExceeded,
        Self::MaxPayloadExceeded,
        Self::MaxControlLineExceeded,
        Self::MaxSubscriptionsExceeded,
        Self::DuplicateRoute,
        Self::RouteRemoved,
        Self::ServerShutdown,
        Self::AuthenticationExpired,
        Self::WrongGateway,
        Self::MissingAccount,
        Self::CredentialsRevoked,
        Self::InternalClient,
        Self::MessageHeaderViolation,
        Self::NoRespondersRequiresHeaders,
        Self::ClusterNameConflict,
        Self::DuplicateRemoteLeafNodeConnection,
        Self::DuplicateClientId,
        Self::DuplicateServerName,
        Self::MinimumVersionRequired,
        Self::ClusterNamesIdentical,
        Self::Kicked,
        Self::ProxyNotTrusted,
        Self::ProxyRequired,
        Self::SessionResumed,
        Self::UnknownSession,
        Self::UnexpectedServer,
        Self::PermissionsChanged,
        Self::LimitsChanged,
        Self::LoginChanged,
        Self::RemoteReconfigured,
    ];

    /// The text that `connz` reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ClientClosed => "Client Closed",
            Self::AuthenticationTimeout => "Authentication Timeout",
            Self::AuthenticationFailure => "Authentication Failure",
            Self::TlsHandshakeFailure => "TLS Handshake Failure",
            Self::SlowConsumerPendingBytes => "Slow Consumer (Pending Bytes)",
            Self::SlowConsumerWriteDeadline => "Slow Consumer (Write Deadline)",
            Self::WriteError => "Write Error",
            Self::ReadError => "Read Error",
            Self::ParseError => "Parse Error",
            Self::StaleConnection => "Stale Connection",
            Self::ProtocolViolation => "Protocol Violation",
            Self::BadClientProtocolVersion => "Bad Client Protocol Version",
            Self::IncorrectPort => "Incorrect Port",
            Self::MaxConnectionsExceeded => "Maximum Connections Exceeded",
            Self::MaxAccountConnectionsExceeded => "Maximum Account Connections Exceeded",
            Self::MaxPayloadExceeded => "Maximum Message Payload Exceeded",
            Self::MaxControlLineExceeded => "Maximum Control Line Exceeded",
            Self::MaxSubscriptionsExceeded => "Maximum Subscriptions Exceeded",
            Self::DuplicateRoute => "Duplicate Route",
            Self::RouteRemoved => "Route Removed",
            Self::ServerShutdown => "Server Shutdown",
            Self::AuthenticationExpired => "Authentication Expired",
            Self::WrongGateway => "Wrong Gateway",
            Self::MissingAccount => "Missing Account",
            Self::CredentialsRevoked => "Credentials Revoked",
            Self::InternalClient => "Internal Client",
            Self::MessageHeaderViolation => "Message Header Violation",
            Self::NoRespondersRequiresHeaders => "No Responders Requires Headers",
            Self::ClusterNameConflict => "Cluster Name Conflict",
            Self::DuplicateRemoteLeafNodeConnection => "Duplicate Remote LeafNode Connection",
            Self::DuplicateClientId => "Duplicate Client ID",
            Self::DuplicateServerName => "Duplicate Server Name",
            Self::MinimumVersionRequired => "Minimum Version Required",
            Self::ClusterNamesIdentical => "Cluster Names Identical",
            Self::Kicked => "Kicked",
            Self::ProxyNotTrusted => "Proxy Not Trusted",
            Self::ProxyRequired => "Proxy Required",
            Self::SessionResumed => "Session Resumed",
            Self::UnknownSession => "Unknown Session",
            Self::UnexpectedServer => "Unexpected Server",
            Self::PermissionsChanged => "Permissions Changed",
            Self::LimitsChanged => "Limits Changed",
            Self::LoginChanged => "Login Changed",
            Self::RemoteReconfigured => "Remote Reconfigured",
        }
    }

    /// Whether the peer's credentials were rejected.
    pub const fn is_authentication_failure(self) -> bool {
        matches!(self, Self::AuthenticationFailure | Self::ProxyRequired)
    }

    /// The `-ERR` that precedes this close, where the reason alone decides it.
    ///
    /// `None` for protocol violations, where the parser's error selects the text, and for a wrong
    /// port, where the listener does.
    pub const fn error(self) -> Option<ErrorText> {
        match self {
            Self::AuthenticationTimeout => Some(ErrorText::AuthenticationTimeout),
            Self::AuthenticationFailure | Self::ProxyRequired => {
                Some(ErrorText::AuthorizationViolation)
            }
            Self::StaleConnection => Some(ErrorText::StaleConnection),
            Self::BadClientProtocolVersion => Some(ErrorText::InvalidClientProtocol),
            Self::MaxConnectionsExceeded => Some(ErrorText::MaxConnectionsExceeded),
            Self::MaxAccountConnectionsExceeded => Some(ErrorText::MaxAccountConnectionsExceeded),
            Self::MaxPayloadExceeded => Some(ErrorText::MaxPayloadViolation),
            Self::MaxControlLineExceeded => Some(ErrorText::MaxControlLineExceeded),
            Self::MaxSubscriptionsExceeded => Some(ErrorText::MaxSubscriptionsExceeded),
            Self::AuthenticationExpired => Some(ErrorText::UserAuthenticationExpired),
            Self::MissingAccount => Some(ErrorText::FailedAccountRegistration),
            Self::CredentialsRevoked => Some(ErrorText::UserAuthenticationRevoked),
            Self::NoRespondersRequiresHeaders => Some(ErrorText::NoRespondersRequiresHeaders),
            Self::UnknownSession => Some(ErrorText::UnknownSession),
            Self::ClientClosed
            | Self::UnexpectedServer
            | Self::PermissionsChanged
            | Self::LimitsChanged
            | Self::LoginChanged
            | Self::RemoteReconfigured
            | Self::TlsHandshakeFailure
            | Self::SlowConsumerPendingBytes
            | Self::SlowConsumerWriteDeadline
            | Self::WriteError
            | Self::ReadError
            | Self::ParseError
            | Self::ProtocolViolation
            | Self::IncorrectPort
            | Self::DuplicateRoute
            | Self::RouteRemoved
            | Self::ServerShutdown
            | Self::WrongGateway
            | Self::InternalClient
            | Self::MessageHeaderViolation
            | Self::ClusterNameConflict
            | Self::DuplicateRemoteLeafNodeConnection
            | Self::DuplicateClientId
            | Self::DuplicateServerName
            | Self::MinimumVersionRequired
            | Self::ClusterNamesIdentical
            | Self::Kicked
            | Self::ProxyNotTrusted
            | Self::SessionResumed => None,
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A fixed `-ERR '...'` text. The inconsistent capitalization matches nats-server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorText {
    /// An unknown operation, a server-only operation, or a payload without its terminating CRLF.
    UnknownProtocolOperation,
    /// The arguments of a line are longer than `max_control_line`.
    MaxControlLineExceeded,
    /// The declared size exceeds `max_payload`.
    MaxPayloadViolation,
    /// The server reached its connection limit.
    MaxConnectionsExceeded,
    /// The account reached its connection limit.
    MaxAccountConnectionsExceeded,
    /// The subscription limit was reached. Not fatal.
    MaxSubscriptionsExceeded,
    /// A SUB with an invalid subject. Not fatal.
    InvalidSubject,
    /// Route interest in an invalid subject. Not fatal.
    InvalidSubscription,
    /// A pedantic client published to a non-literal subject. Not fatal.
    InvalidPublishSubject,
    /// The credentials were refused.
    AuthorizationViolation,
    /// No CONNECT in time.
    AuthenticationTimeout,
    /// The user's credentials expired.
    UserAuthenticationExpired,
    /// The account's credentials expired.
    AccountAuthenticationExpired,
    /// The user's credentials were revoked.
    UserAuthenticationRevoked,
    /// The account is no longer usable.
    FailedAccountRegistration,
    /// The peer did not respond to PINGs.
    StaleConnection,
    /// CONNECT named an unknown protocol version.
    InvalidClientProtocol,
    /// CONNECT set `no_responders` without `headers`.
    NoRespondersRequiresHeaders,
    /// The TLS handshake did not happen in time.
    TlsRequired,
    /// The TLS handshake rate limit was exceeded.
    ConnectionThrottling,
    /// A client dialled the route port.
    RoutePort,
    /// A client dialled the leaf node port.
    LeafNodePort,
    /// A client dialled the gateway port.
    GatewayPort,
    /// A server asked to resume a session that has ended, or that is not its own.
    UnknownSession,
    /// A server reported an offset in its session that cannot be right.
    InvalidSessionOffset,
}

impl ErrorText {
    /// The error for expired account or user credentials.
    pub const fn expired(is_account: bool) -> Self {
        if is_account {
            Self::AccountAuthenticationExpired
        } else {
            Self::UserAuthenticationExpired
        }
    }

    /// The text between the quotes.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::UnknownProtocolOperation => "Unknown Protocol Operation",
            Self::MaxControlLineExceeded => "maximum control line exceeded",
            Self::MaxPayloadViolation => "Maximum Payload Violation",
            Self::MaxConnectionsExceeded => "maximum connections exceeded",
            Self::MaxAccountConnectionsExceeded => "maximum account active connections exceeded",
            Self::MaxSubscriptionsExceeded => "maximum subscriptions exceeded",
            Self::InvalidSubject => "Invalid Subject",
            Self::InvalidSubscription => "Invalid Subscription",
            Self::InvalidPublishSubject => "Invalid Publish Subject",
            Self::AuthorizationViolation => "Authorization Violation",
            Self::AuthenticationTimeout => "Authentication Timeout",
            Self::UserAuthenticationExpired => "User Authentication Expired",
            Self::AccountAuthenticationExpired => "Account Authentication Expired",
            Self::UserAuthenticationRevoked => "User Authentication Revoked",
            Self::FailedAccountRegistration => "Failed Account Registration",
            Self::StaleConnection => "Stale Connection",
            Self::InvalidClientProtocol => "invalid client protocol",
            Self::NoRespondersRequiresHeaders => "no responders requires headers support",
            Self::TlsRequired => "Secure Connection - TLS Required",
            Self::ConnectionThrottling => {
                "Connection throttling is active. Please try again later."
            }
            Self::RoutePort => "attempted to connect to route port",
            Self::LeafNodePort => "attempted to connect to leaf node port",
            Self::GatewayPort => "attempted to connect to gateway port",
            Self::UnknownSession => "Unknown Session",
            Self::InvalidSessionOffset => "Invalid Session Offset",
        }
    }
}

impl fmt::Display for ErrorText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::{CloseReason as R, *};

    #[test]
    fn every_reason_is_listed_once_and_in_order() {
        for (index, reason) in R::ALL.iter().enumerate() {
            assert_eq!(*reason as usize, index, "{reason:?}");
        }
        let mut texts: Vec<_> = R::ALL.iter().map(|r| r.as_str()).collect();
        texts.sort_unstable();
        texts.dedup();
        assert_eq!(texts.len(), R::ALL.len());
    }

    #[track_caller]
    fn check(reason: R, text: &str, error: Option<&str>) {
        assert_eq!(reason.to_string(), text);
        assert_eq!(reason.error().map(ErrorText::as_str), error, "{reason:?}");
    }

    #[test]
    fn close_reasons_map_to_their_error_texts() {
        for (reason, text, error) in [
            (R::AuthenticationFailure, "Authentication Failure", "Authorization Violation"),
            (R::AuthenticationTimeout, "Authentication Timeout", "Authentication Timeout"),
            (R::StaleConnection, "Stale Connection", "Stale Connection"),
            (
                R::MaxPayloadExceeded,
                "Maximum Message Payload Exceeded",
                "Maximum Payload Violation",
            ),
            (
                R::MaxConnectionsExceeded,
                "Maximum Connections Exceeded",
                "maximum connections exceeded",
            ),
            (
                R::MaxControlLineExceeded,
                "Maximum Control Line Exceeded",
                "maximum control line exceeded",
            ),
            (R::BadClientProtocolVersion, "Bad Client Protocol Version", "invalid client protocol"),
            (
                R::NoRespondersRequiresHeaders,
                "No Responders Requires Headers",
                "no responders requires headers support",
            ),
        ] {
            check(reason, text, Some(error));
        }
    }

    #[test]
    fn slow_consumer_is_closed_without_an_error() {
        check(R::SlowConsumerPendingBytes, "Slow Consumer (Pending Bytes)", None);
        check(R::SlowConsumerWriteDeadline, "Slow Consumer (Write Deadline)", None);
    }
}
