//! Takes the registered pool back from slow consumers and slow publishers.
//!
//! Large payloads are received into the registered pool, whose size is fixed. A consumer that stops
//! reading, or a publisher that stops in the middle of a payload, would hold its blocks
//! indefinitely. So when the pool runs out, an *eviction* copies all such payloads to the heap.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::SessionTable;
use ringmesh_ring::Time;
use ringmesh_routing::outbound::LinkTable;

/// Moves queued and partly received payloads to the heap, if an eviction is due.
pub(crate) fn evict_if_exhausted(links: &mut LinkTable, sessions: &mut SessionTable, now: Time) {
    if !links.pool.registered.take_eviction_due(now) {
        return;
    }
    links.evict();
    for slot in (0..sessions.slots()).map(ConnSlot::at) {
        let partial =
            sessions.publisher_mut(slot).and_then(|publisher| publisher.input.partial.as_mut());
        if let Some(body) =
            partial.and_then(|partial| partial.body.as_mut()).filter(|body| body.is_registered())
        {
            // A partial payload is set aside from the pool's count of memory in use, but
            // `move_to_heap` expects a counted block. Count it for the duration of the move.
            links.pool.count(body);
            links.pool.move_to_heap(body);
            links.pool.set_aside(body);
        }
    }
}
