//! The kinds of timer that a shard sets for its connections and its periodic work.
//!
//! Timers are never cancelled, so a handler checks whether its timer still applies.

/// The purpose of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    /// Authentication timeout.
    Login,
    /// Periodic PING.
    Ping,
    /// The first PING after CONNECT.
    FirstPing,
    /// Write deadline.
    Write,
    /// A closing connection checks whether to go on waiting for its peer.
    Linger,
    /// End of the pause after a message that was expensive to match.
    Cooldown,
    /// End of a pause for the publish rate limit.
    RateLimit,
    /// Periodic PING on a route.
    RoutePing,
    /// A tick of a route's [`Heartbeat`](crate::route::Heartbeat).
    RouteHeartbeat,
    /// Retry of JetStream requests that found no responder, because they may have overtaken the
    /// responder's interest.
    Deferred,
    /// Check for pull requests to other accounts whose requesters have unsubscribed.
    ImportedPulls,
    /// Sweep of service latency measurements.
    ServiceLatency,
    /// Timeout of a cluster-wide PING barrier.
    Barrier,
    /// TLS handshake timeout.
    Handshake,
    /// Fallback to INFO when a client does not start a TLS-first handshake.
    TlsFirstFallback,
    /// WebSocket upgrade timeout.
    Upgrade,
    /// Logs how many connections the TLS rate limit rejected.
    Throttled,
    /// Connect timeout.
    Dial,
    /// The next deadline of a resumable session, which is a link to another server that survives
    /// the loss of its TCP connection: it must send a heartbeat, dial again, or give up.
    Resume,
    /// Timeout of a connection that was dialled for a resumable session.
    ResumeAttempt,
    /// A timer of an MQTT session.
    Mqtt(ringmesh_base::mqtt::Timer),
    /// Credential expiry check.
    Expiry,
}
