//! Divides the limit on open files between clients and the server's own needs.
//!
//! If clients could take every file descriptor, a flood of connections would keep the server from
//! opening a storage file, accepting a route or answering a health probe. The server therefore
//! reserves the highest descriptor numbers, and closes a new client whose socket has a number in
//! that reserve. Each of the server's needs gets a share of the limit, and the reserve is at most
//! half of it.
//!
//! For example, with a limit of 1,024, a standalone server with JetStream and one shard reserves 16
//! descriptors for basic needs, 64 for the store, 128 for segment files and 64 for monitoring.
//! Clients get the numbers below 752.

use ringmesh_auth::account::Discovery;
use ringmesh_conn::EngineOptions;
use ringmesh_shard::DescriptorReserve;
use rustix::process::{Resource, getrlimit};

/// What every server reserves: for reloads, name lookups and a few monitoring requests.
const BASIC: usize = 16;
/// A shard's WAL files, which are opened twice each, its manifest and its subject index.
const STORE_PER_SHARD: usize = 64;
/// The most segment files that a shard keeps open.
const SEGMENTS_PER_SHARD_MAX: usize = 1024;

/// The shares of one limit on open files.
#[derive(Clone, Copy)]
pub(super) struct Shares {
    limit: usize,
}

impl Shares {
    /// The shares of the present limit of the process.
    pub(super) fn current() -> Self {
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok());
        Self { limit: limit.unwrap_or(usize::MAX) }
    }

    /// The segment files that each of `shards` shards may keep open.
    pub(super) fn segments_per_shard(self, shards: usize) -> usize {
        (self.limit / 8 / shards).clamp(1, SEGMENTS_PER_SHARD_MAX)
    }

    /// The connections of the monitoring listener.
    pub(super) fn monitoring(self) -> usize {
        (self.limit / 16).clamp(4, 64)
    }

    /// The concurrent connections to the account server.
    pub(super) fn account_server(self) -> usize {
        (self.limit / 16).clamp(4, 1024)
    }

    /// The concurrent connections to OCSP responders.
    pub(super) fn ocsp_responders(self) -> usize {
        (self.limit / 16).clamp(4, 256)
    }

    /// The number of connections that the server may dial to other servers. It may accept the same
    /// number of routes and gateways.
    pub(super) fn servers(self) -> usize {
        (self.limit / 8).min(256)
    }

    /// The descriptors that clients may not use on a server with these options: at most half of the
    /// limit.
    pub(super) fn reserve(self, options: &EngineOptions, shards: usize) -> DescriptorReserve {
        let is_clustered = options.routes.enabled || options.has_gateways();
        // `servers_max` is reserved twice: in `own` for the connections that we dial, and again for
        // the connections that we accept. `own` is capped at 3/8 of the limit and `servers_max` at
        // 1/8, which makes half.
        let servers_max = if is_clustered { self.servers() } else { 0 };
        let mut own = BASIC + servers_max;
        if options.jetstream.is_some() {
            own += shards * (STORE_PER_SHARD + self.segments_per_shard(shards));
        }
        if options.jetstream.is_some() || is_clustered {
            // Monitoring connections and account lookups get shares of their own. Otherwise a flood
            // of either could take the descriptors that storage and routes need.
            own += self.monitoring();
            if options.accounts.discovery == Discovery::OnDemand {
                own += self.account_server();
            }
        }
        let first = self.limit - own.min(self.limit / 8 * 3) - servers_max;
        DescriptorReserve { first, servers_max }
    }
}
