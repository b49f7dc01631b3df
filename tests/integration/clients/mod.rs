//! Official clients, unmodified: async-nats, nats-py and the `nats` CLI.

mod plaintext;
mod rust;
#[cfg(feature = "jetstream")]
mod rust_jetstream;
mod tls;

/// Arguments of the CLI's health check, without its latency thresholds of 500 ms.
const CHECK_CONNECTION: &[&str] = &[
    "server",
    "check",
    "connection",
    "--connect-warn=1m",
    "--connect-critical=2m",
    "--rtt-warn=1m",
    "--rtt-critical=2m",
    "--req-warn=1m",
    "--req-critical=2m",
];
