//! Messages that cross accounts: imports of services, of streams, and of the JetStream API.
//!
//! [`Imports`] holds the requests that are in flight between accounts. Its parts decide what
//! happens to a request or a response and return that decision. [`driver`] then publishes,
//! subscribes and sets timers.
//!
//! A request to an imported service is published again in the exporting account, with a generated
//! reply subject that maps the response back. A stream import instead adds a shadow subscription to
//! the exporting account, which propagates like any other interest.

mod driver;
pub(crate) mod jetstream_import;
pub(super) mod latency;
mod latency_metric;
mod pulls;
pub(super) mod request_info;
pub(super) mod responses;
pub(super) mod rules;
mod service_import;
mod stream_import;

use ringmesh_base::ids::AccountId;
use ringmesh_base::memory::ProcessMemory;
use ringmesh_ring::Time;

/// The requests of a shard's connections that have left their account or wait to be retried.
#[derive(Default)]
pub(crate) struct Imports {
    responses: responses::PendingResponses,
    latency: latency::ServiceLatency,
    deferred: jetstream_import::DeferredRequests,
}

impl Imports {
    /// Notes that a request with a [tracked](latency::is_tracked) reply subject was delivered to a
    /// connection of this shard.
    #[cold]
    pub(crate) fn note_tracked_delivery(
        &mut self,
        account: AccountId,
        reply: &[u8],
        now: Time,
        memory: ProcessMemory,
    ) {
        self.latency.note_delivery(account, reply, now, memory);
    }
}

/// A request of the global account, for tests.
#[cfg(test)]
fn test_request(subject: &'static str) -> ringmesh_routing::router::Message<'static> {
    use ringmesh_base::subject::Subject;
    ringmesh_routing::router::Message {
        account: AccountId::GLOBAL,
        subject: Subject::from_static(subject),
        reply: Some(Subject::from_static("inbox")),
        header_len: None,
        body: b"\r\n",
        block: None,
        origin: ringmesh_routing::router::Origin::Internal,
        principal: ringmesh_auth::permissions::Principal::User,
        traced: None,
    }
}
