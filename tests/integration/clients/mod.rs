//! Official clients, unmodified: async-nats, nats-py and the `nats` CLI.

mod plain;
mod rust;
mod tls;
