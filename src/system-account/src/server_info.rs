//! The `server` field that system messages carry: who has sent the message, when, and with which
//! sequence number.

use std::collections::BTreeMap;

use ringmesh_monitor::time;
use ringmesh_ring::{Clocks, Time};
use serde::Serialize;

use super::event::ServerMetadata;

/// The sender, timestamp and sequence of a message. Receivers ignore out-of-order messages.
#[derive(Debug, Serialize)]
pub(super) struct ServerInfo<'a> {
    name: &'a str,
    host: &'a str,
    id: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    cluster: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
    ver: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tags: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: &'a BTreeMap<String, String>,
    jetstream: bool,
    /// JetStream capability flags.
    flags: u64,
    seq: u64,
    time: String,
}

/// Stamps messages with server metadata and a sequence.
#[derive(Debug)]
pub(super) struct Stamper {
    pub(super) server: ServerMetadata,
    /// The clocks as of the event that is being handled.
    pub(super) clocks: Clocks,
    seq: u64,
}

impl Stamper {
    pub(super) const fn new(server: ServerMetadata, clocks: Clocks) -> Self {
        Self { server, clocks, seq: 0 }
    }

    /// Returns the `server` field of the next message.
    pub(super) fn stamp(&mut self, now: Time) -> ServerInfo<'_> {
        self.seq += 1;
        let server = &self.server;
        ServerInfo {
            name: &server.name,
            host: &server.host,
            id: &server.id,
            cluster: &server.cluster,
            domain: &server.domain,
            ver: &server.version,
            tags: &server.tags,
            metadata: &server.metadata,
            jetstream: server.jetstream,
            flags: 0,
            seq: self.seq,
            time: time(self.clocks.wall_at(now)),
        }
    }
}
