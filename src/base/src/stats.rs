//! Per-shard counters.
//!
//! Only the shard's engine writes them, and reports take a copy, so no atomics are needed. All
//! counters are monotonic.

/// Generates the struct, `merge` and `each` from one list. The doc comments become the help texts
/// in `/metrics`.
macro_rules! counters {
    ($($(#[doc = $help:literal])+ $name:ident,)+) => {
        /// The counters of one shard, or of several after [`merge`](Self::merge).
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[doc = $help])+ pub $name: u64,)+
        }

        impl Counters {
            /// Adds what another shard counted.
            pub fn merge(&mut self, other: &Self) {
                $(self.$name = self.$name.saturating_add(other.$name);)+
            }

            /// Calls `visit` with each counter's name, help text and value.
            pub fn each(&self, mut visit: impl FnMut(&'static str, &'static str, u64)) {
                $(visit(stringify!($name), concat!($($help),+).trim(), self.$name);)+
            }
        }
    };
}

counters! {
    /// Messages received from all peers.
    in_msgs,
    /// Payload bytes received from all peers, headers included.
    in_bytes,
    /// Messages received from clients.
    in_client_msgs,
    /// Payload bytes received from clients, headers included.
    in_client_bytes,
    /// Messages sent to all peers.
    out_msgs,
    /// Payload bytes sent to all peers, headers included.
    out_bytes,
    /// Messages sent to clients.
    out_client_msgs,
    /// Payload bytes sent to clients, headers included.
    out_client_bytes,
    /// Connections accepted since the start.
    total_connections,
    /// Connections to other servers since the start.
    total_routes,
    /// Clients closed as slow consumers.
    slow_consumers_clients,
    /// Times a route has missed its write deadline, shed, or been closed as a slow consumer.
    slow_consumers_routes,
    /// Times a gateway has missed its write deadline, shed, or been closed as a slow consumer.
    slow_consumers_gateways,
    /// Times a leaf node has missed its write deadline, shed, or been closed as a slow consumer.
    slow_consumers_leafs,
    /// Clients closed as stale connections.
    stale_clients,
    /// Client barriers that timed out waiting for a route.
    barrier_timeouts,
    /// Routes closed as stale connections.
    stale_routes,
    /// Subscriptions sent to other servers in full interest syncs.
    interest_announced,
    /// Gateways closed as stale connections.
    stale_gateways,
    /// Leaf nodes closed as stale connections.
    stale_leafs,
    /// Times a session with another server has continued on a new connection.
    sessions_resumed,
    /// Sessions with other servers that ended while they had no working connection.
    sessions_abandoned,
    /// The output of those sessions that was queued, or sent and not acknowledged.
    session_bytes_abandoned,
    /// Times backpressure has paused a publisher.
    stalled_clients,
    /// Messages that routes, gateways and leaf nodes have dropped as a last resort.
    shed_msgs,
    /// Messages matched against the subscriptions of this shard.
    routed_msgs,
    /// Messages that reached no subscription.
    unrouted_msgs,
    /// Requests given up at the limit on pending service requests or response permissions.
    evicted_requests,
    /// System requests, traces, latency samples, client events and subscriptions of closed
    /// connections for which there was no room.
    unheard,
    /// WebSocket upgrade requests refused for their size.
    oversized_upgrades,
    /// Logins that `resolver_pinned_accounts` has rejected.
    pinned_account_fails,
    /// Messages sent to other shards.
    mailbox_out_msgs,
    /// Messages received from other shards.
    mailbox_in_msgs,
    /// Event loop iterations.
    turns,
    /// Turns that this shard has had without a wake-up of its thread.
    inline_turns,
    /// Times this shard has asked the thread of another shard for a turn, which wakes it if it
    /// sleeps.
    doorbells,
    /// Waits satisfied by busy polling.
    spins,
    /// Waits that slept.
    sleeps,
    /// System calls made to submit, poll or wait.
    enters,
    /// Sends submitted.
    sends,
    /// Short writes.
    short_sends,
    /// Zero-copy sends submitted.
    zero_copy_sends,
    /// Zero-copy sends that the kernel copied after all.
    zero_copy_copied,
    /// Zero-copy sends from the registered pool.
    fixed_buffer_sends,
    /// Zero-copy sends from ordinary memory.
    fallback_sends,
    /// WAL writes from the registered pool.
    fixed_buffer_writes,
    /// Payloads put in ordinary memory because the registered pool was exhausted.
    registered_pool_misses,
    /// Payloads of slow connections that were moved out of the exhausted registered pool.
    registered_pool_evictions,
    /// Receives rearmed after ending without an error.
    receive_rearms,
    /// Receives that ended because all provided buffers were taken (ENOBUFS).
    receive_no_buffers,
    /// Accepts that ended with an error.
    accept_errors,
    /// Authentication attempts refused.
    auth_errors,
}

impl Counters {
    /// Slow consumers of every kind.
    #[must_use]
    pub const fn slow_consumers(&self) -> u64 {
        self.slow_consumers_clients
            + self.slow_consumers_routes
            + self.slow_consumers_gateways
            + self.slow_consumers_leafs
    }

    /// Stale connections of every kind.
    #[must_use]
    pub const fn stale_connections(&self) -> u64 {
        self.stale_clients + self.stale_routes + self.stale_gateways + self.stale_leafs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_adds_every_counter() {
        let mut sum = Counters {
            in_msgs: 1,
            slow_consumers_routes: 2,
            turns: u64::MAX,
            ..Counters::default()
        };
        sum.merge(&Counters { in_msgs: 4, slow_consumers_clients: 3, turns: 1, ..sum });
        assert_eq!((sum.in_msgs, sum.slow_consumers(), sum.turns), (5, 7, u64::MAX));
    }

    #[test]
    fn each_names_every_counter_once_with_its_help() {
        let mut names = Vec::new();
        Counters { stale_leafs: 7, ..Counters::default() }.each(|name, help, value| {
            assert!(help.ends_with('.'), "{name}: {help:?}");
            assert_eq!(value, if name == "stale_leafs" { 7 } else { 0 }, "{name}");
            names.push(name);
        });
        assert_eq!(names.len() * size_of::<u64>(), size_of::<Counters>());
    }
}
