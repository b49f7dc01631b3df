//! What an API handler can reach: the one object that the subject of its request names.
//!
//! Permissions and imports are written in terms of subjects, so a request must change nothing that
//! its subject does not name. [`JsOp::changes`](ringmesh_base::api::JsOp::changes) states the kind
//! of object for each API endpoint, and selects the handle that its handler gets in place of the
//! shard's [`Streams`]. The fields of a handle are private to this module.
//!
//! A handler gets its handle even if the stream or consumer is missing, and fails only when it uses
//! the handle. That is because nats-server reports an invalid request body before a missing stream.
//!
//! A handle also lends out `Core`: the clocks, timers and quotas that all streams of the shard
//! share. For a snapshot or a restore it lends out `Jobs`, which runs them in the background. Other
//! work that may outlast a turn, such as a purge, runs as a task of the stream, and the response
//! waits for that task.

use std::ops::Range;

use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_routing::router::Delivered;

use super::{ApiResult, Completion, Request};
use crate::consumer::config::ConsumerConfig;
use crate::consumer::redrive::RedriveRequest;
use crate::consumer::{Consumer, StreamRef};
use crate::core::Core;
use crate::error::{
    ApiError, CONSUMER_NAME_IN_USE, CONSUMER_NOT_FOUND, STREAM_NOT_FOUND, UNAVAILABLE,
};
use crate::jobs::Jobs;
use crate::limits::admit_start_list;
use crate::operation::GatedBus;
use crate::stream::Stream;
use crate::streams::Streams;

/// Changes one stream, with its messages and consumers.
pub(crate) struct StreamHandle<'a> {
    stream: Option<&'a mut Stream>,
    core: &'a mut Core,
    jobs: &'a mut Jobs,
}

/// Reads one stream and its consumers.
pub(crate) struct ReadHandle<'a>(StreamHandle<'a>);

/// Changes one consumer, and reads its stream.
pub(crate) struct ConsumerHandle<'a> {
    parent: StreamHandle<'a>,
    /// The consumer's slot, if it exists.
    slot: Option<u32>,
    /// The request's subject names no consumer, so only the request's body can.
    is_unnamed: bool,
}

impl Streams {
    pub(super) fn stream_handle(&mut self, request: &Request<'_>) -> StreamHandle<'_> {
        let slot = self.find_any(request.message.account, request.stream());
        let stream = slot.map(|slot| &mut self.streams[slot as usize]);
        // A reader is a follower's view of the stream, which serves only direct gets. To these
        // handlers, it counts as missing.
        let stream = stream.filter(|stream| !stream.is_reader);
        StreamHandle { stream, core: &mut self.core, jobs: &mut self.jobs }
    }

    pub(super) fn read_handle(&mut self, request: &Request<'_>) -> ReadHandle<'_> {
        ReadHandle(self.stream_handle(request))
    }

    pub(super) fn consumer_handle(&mut self, request: &Request<'_>) -> ConsumerHandle<'_> {
        let parent = self.stream_handle(request);
        let name = request.consumer();
        let slot = parent.stream().ok().and_then(|stream| stream.consumers.slot_of(name));
        ConsumerHandle { parent, slot, is_unnamed: name.is_empty() }
    }
}

impl StreamHandle<'_> {
    pub(crate) fn options(&self) -> &JetStreamOptions {
        &self.core.options
    }

    fn stream(&self) -> Result<&Stream, ApiError> {
        self.stream.as_deref().filter(|stream| stream.is_complete).ok_or(STREAM_NOT_FOUND)
    }

    /// The stream, unless it is missing or being restored.
    pub(crate) fn get(&mut self) -> Result<(&mut Stream, &mut Core), ApiError> {
        let stream = self.stream.as_deref_mut().filter(|stream| stream.is_complete);
        Ok((stream.ok_or(STREAM_NOT_FOUND)?, self.core))
    }

    /// The stream, even if it is incomplete because it was created for a restore that has not
    /// finished.
    pub(crate) fn for_restore(&mut self) -> Result<(&mut Stream, &mut Core, &mut Jobs), ApiError> {
        Ok((self.stream.as_deref_mut().ok_or(UNAVAILABLE)?, self.core, self.jobs))
    }

    /// Responds once the stream's tasks have finished.
    pub(crate) fn complete(
        &mut self,
        request: &Request<'_>,
        completion: Completion,
        bus: &mut GatedBus<'_>,
    ) -> ApiResult {
        let (stream, core) = self.get()?;
        completion.after_tasks(stream, core, request, bus)
    }
}

impl ReadHandle<'_> {
    pub(crate) fn options(&self) -> &JetStreamOptions {
        self.0.options()
    }

    /// The stream, unless it is missing or being restored.
    pub(crate) fn get(&mut self) -> Result<(&Stream, &mut Core), ApiError> {
        let (stream, core) = self.0.get()?;
        Ok((stream, core))
    }

    /// Like [`get`](Self::get), with the shard's background jobs, to which the caller adds a
    /// snapshot.
    pub(crate) fn for_snapshot(&mut self) -> Result<(&Stream, &mut Core, &mut Jobs), ApiError> {
        self.0.get()?;
        let (stream, core, jobs) = self.0.for_restore()?;
        Ok((stream, core, jobs))
    }

    /// Responds with the stream's info, and with a page of the subjects that match `filter` unless
    /// that is empty. `lists_deleted` adds the deleted sequences.
    pub(crate) fn respond_with_info(
        &mut self,
        request: &Request<'_>,
        filter: &str,
        page: Range<usize>,
        lists_deleted: bool,
        bus: &mut GatedBus<'_>,
    ) -> ApiResult {
        let (stream, core) = self.0.get()?;
        let bytes_max = super::streams::list_bytes_max(core, lists_deleted && !filter.is_empty());
        if lists_deleted {
            stream.runner().list_gaps(core, bytes_max);
        }
        if !filter.is_empty() {
            stream.runner().list_subjects(core, filter.as_bytes(), page, bytes_max);
        }
        self.0.complete(request, Completion::StreamInfo, bus)
    }
}

impl ConsumerHandle<'_> {
    pub(crate) fn options(&self) -> &JetStreamOptions {
        self.parent.options()
    }

    pub(crate) fn core(&mut self) -> &mut Core {
        self.parent.core
    }

    /// The consumer's stream.
    pub(crate) fn stream(&mut self) -> Result<(&Stream, &mut Core), ApiError> {
        let (stream, core) = self.parent.get()?;
        Ok((stream, core))
    }

    /// The consumer, unless it or its stream is missing.
    pub(crate) fn get(&mut self) -> Result<(&mut Consumer, StreamRef<'_>, &mut Core), ApiError> {
        let (stream, core, slot) = self.parts()?;
        let parent = stream.log.stream_ref();
        Ok((&mut stream.consumers[slot], parent, core))
    }

    /// Points the handle at the consumer that the body of a create request names, and returns its
    /// slot.
    ///
    /// If the subject names consumer A and the body names consumer B, the handle points at nothing.
    /// Otherwise a client that may only publish to A's subject could update B.
    pub(crate) fn name(&mut self, name: &str) -> Result<Option<u32>, ApiError> {
        let named = self.parent.stream()?.consumers.slot_of(name);
        self.slot = if self.is_unnamed || named == self.slot { named } else { None };
        Ok(self.slot)
    }

    /// Creates the consumer that `request` asks for.
    pub(crate) fn create(
        &mut self,
        config: ConsumerConfig,
        request: &Delivered,
        bus: &mut GatedBus<'_>,
    ) -> Result<(), ApiError> {
        let (stream, core) = self.parent.get()?;
        if stream.consumers.slot_of(&config.name).is_some() {
            return Err(CONSUMER_NAME_IN_USE);
        }
        let slot = stream.create_consumer(core, bus, config, request.principal)?;
        if let Some(reply) = &request.reply {
            bus.begin_barrier(request.account, reply);
        }
        // If another shard publishes our response, a push consumer waits for that. Otherwise its
        // first deliveries could overtake the response.
        stream.consumers[slot].await_relay(bus, &stream.log, request);
        self.slot = Some(slot);
        Ok(())
    }

    /// Replaces the consumer's configuration.
    pub(crate) fn update(
        &mut self,
        config: ConsumerConfig,
        bus: &mut GatedBus<'_>,
    ) -> Result<(), ApiError> {
        let (stream, core, slot) = self.parts()?;
        stream.update_consumer(core, bus, slot, config)
    }

    /// Records a change of the consumer's configuration that was made through [`get`](Self::get).
    pub(crate) fn save(&mut self) -> Result<(), ApiError> {
        let (stream, core, slot) = self.parts()?;
        stream.consumers[slot].log_state(core);
        stream.consumers[slot].on_changed(core, &stream.log);
        Ok(())
    }

    /// Lets the consumer deliver what a change has made available.
    pub(crate) fn wake(&mut self) -> Result<(), ApiError> {
        let (stream, core, slot) = self.parts()?;
        stream.consumers[slot].wake(core, stream.log.slot);
        Ok(())
    }

    /// Queues a pull request, or responds with the status that rejects it. Does nothing if the
    /// consumer is missing.
    pub(crate) fn pull(&mut self, body: &[u8], reply: &[u8], bus: &mut GatedBus<'_>) {
        if let Ok((stream, core, slot)) = self.parts() {
            stream.pull(core, bus, slot, body, reply);
        }
    }

    /// Moves the consumer to `seq`, or to its ack floor if that is 0, and responds.
    pub(crate) fn reset(
        &mut self,
        request: &Request<'_>,
        seq: u64,
        bus: &mut GatedBus<'_>,
    ) -> ApiResult {
        let (stream, core, slot) = self.parts()?;
        let consumer = &mut stream.consumers[slot];
        admit_start_list(core, &stream.log, &consumer.config)?;
        let may_skip = seq > 0 || consumer.config.needs_start_list(&stream.log);
        let (reset_seq, old_pages) = consumer.reset(core, &stream.log.messages, seq);
        consumer.wake(core, stream.log.slot);
        stream.runner().delete_pages(core, old_pages);
        stream.runner().seek_after_reset(core, slot);
        if may_skip {
            // Under interest retention, remove the skipped messages that no other consumer needs.
            let filters = stream.consumers[slot].filters.clone();
            stream.runner().release_matching(core, filters);
        }
        self.parent.complete(request, Completion::ConsumerReset(slot, reset_seq), bus)
    }

    /// Queues messages for the consumer again, and responds.
    pub(crate) fn redrive(
        &mut self,
        request: &Request<'_>,
        params: RedriveRequest,
        bus: &mut GatedBus<'_>,
    ) -> ApiResult {
        let (stream, core, slot) = self.parts()?;
        let redrive = stream.consumers[slot].plan_redrive(core, bus, &stream.log, params)?;
        stream.runner().start_redrive(core, slot, redrive);
        self.parent.complete(request, Completion::Redriven, bus)
    }

    /// Deletes the consumer, and responds.
    pub(crate) fn delete(&mut self, request: &Request<'_>, bus: &mut GatedBus<'_>) -> ApiResult {
        let (stream, core, slot) = self.parts()?;
        stream.remove_consumer(core, bus, slot);
        self.slot = None;
        self.parent.complete(request, Completion::Success, bus)
    }

    /// Responds with the consumer's info, once its pending messages have been counted.
    pub(crate) fn respond_with_info(
        &mut self,
        request: &Request<'_>,
        bus: &mut GatedBus<'_>,
    ) -> ApiResult {
        let (.., slot) = self.parts()?;
        self.parent.complete(request, Completion::ConsumerInfo(slot), bus)
    }

    fn parts(&mut self) -> Result<(&mut Stream, &mut Core, u32), ApiError> {
        let (stream, core) = self.parent.get()?;
        Ok((stream, core, self.slot.ok_or(CONSUMER_NOT_FOUND)?))
    }
}
