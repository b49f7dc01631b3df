//! Timer kinds. Timers are never cancelled, so a handler checks whether its timer still applies.

/// The purpose of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timer {
    /// The log-in must be done.
    Login,
    /// A PING must be sent.
    Ping,
    /// The PING that follows CONNECT must be sent.
    FirstPing,
    /// Bytes must have left.
    Write,
    /// The peer has had its time to read what was sent last.
    Linger,
    /// A PING must be sent to another server.
    RoutePing,
    /// Requests must be tried again.
    Deferred,
    /// Other servers must have answered the PINGs of a round of barriers.
    Barrier,
    /// A TLS handshake must be done.
    Handshake,
    /// A client that might begin by itself has had its time.
    Greeting,
    /// The request for a WebSocket must have come.
    Upgrade,
    /// Logs the number of clients that came too fast.
    Throttled,
    /// A dial must have come to something.
    Dial,
    /// Interest that was kept is forgotten.
    Retained,
    /// A client that speaks MQTT must have said something.
    KeepAlive,
    /// A client that speaks MQTT has waited for a session that others fight for.
    Contested,
    /// Streams must have answered a client that speaks MQTT.
    Streams,
    /// Such a client may take retained messages again.
    ReadRetained,
    /// The client's rights may be over.
    Expiry,
    /// A hash for a client that is checked again must be tried once more.
    Recheck,
}
