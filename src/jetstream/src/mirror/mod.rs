//! Mirrors and sources: streams that copy messages from other streams.
//!
//! The stream that is copied from is the *origin*. The copying stream creates a push consumer
//! there, and stores what it delivers. This module calls that connection a *link*, and `Upstream`
//! holds its state. A gap in the consumer sequence reveals a lost delivery; the link then requests
//! a new consumer that starts after the last copied message. A mirror preserves the origin's
//! sequences and timestamps. A source records them in a header, from which it resumes after a
//! restart.
//!
//! An origin that is recreated or restarts empty numbers its messages from 1 again, and reports a
//! new *identity*. Suppose that 100 messages had been copied. Resuming at 101 would miss the first
//! 100 new messages, so a source starts over. A mirror cannot store sequence 1 a second time, so it
//! stops with an error rather than acknowledge or skip that message. If the origin was restored
//! from a backup, a source resumes behind the restored messages that it has; see [`lineage`].
//!
//! An origin on nats-server keeps its identity when it restarts empty. A source therefore resumes
//! at the timestamp of its latest message, and copies any later message, whatever its sequence.
//!
//! With `mirror_direct`, a mirror also answers the direct gets that are addressed to its origin. It
//! starts to do so once it has nearly caught up.
//!
//! Flow control bounds the data in flight, and failed requests are retried with exponential
//! backoff.

pub(super) mod config;
pub(super) mod origin;
pub(super) mod upstream;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_auth::account::crossing::Admission;
use ringmesh_auth::permissions::Principal;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::SubscriptionId;
use ringmesh_base::subject::{self, Subject};
use ringmesh_proto::headers;
use ringmesh_proto::route::node_hash;
use ringmesh_routing::router::Delivered;
use ringmesh_storage::blocking;

use self::config::{Source, SourceProgress, SourceTracker, write_header};
use self::upstream::{CreateResponse, Delivery, Event, Phase, Upstream};
use super::bus::{Destination, PublishOutcome, Subscription};
use super::consumer::SequencePair;
use super::consumer::config::AckPolicy;
use super::core::{Core, MESSAGE_VISITS, Timer};
use super::error::{ApiError, MIRROR_NEEDS_FLOW_CONTROL, SOURCE_NEEDS_FLOW_CONTROL};
use super::operation::GatedBus;
use super::quotas::Resource;
use super::stream::direct_get_subjects;
use super::stream::headers::line;
use super::stream::lineage;
use super::stream::log::MessageLog;
use super::stream::publish::{Appender, Arrival, Origin, invalid_subject};
use super::stream::table::Key;
use super::time::stored_at;

/// The timeout of a consumer create request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A mirror starts serving its origin's direct gets below this lag, in messages.
const DIRECT_GET_LAG_MAX: u64 = 10;
/// The cost of requesting a consumer at the origin, in subject visits. It includes four changes of
/// subscriptions, here and on the other shards.
const REQUEST_VISITS: usize = 512;
/// Error codes which indicate that the origin's server lacks the requested API level.
const UNSUPPORTED_LEVEL: [u16; 2] = [10185, 10025];
/// The error code for an origin that was recreated.
const IDENTITY_MISMATCH: u16 = 10225;
/// Why a mirror cannot follow an origin that has another identity.
const SEQUENCES_REUSED: &str = "the origin was recreated or has restarted empty, and messages with \
    sequences that the mirror already has cannot be copied; recreate the mirror, or use a source";
/// The most bytes that are kept from an origin's response. Any subscriber can forge that response.
const RETAINED_BYTES_MAX: usize = 1024;

/// A stream's links to its mirror origin or to its sources. Each link has a timer.
#[derive(Default)]
pub(crate) struct Sources {
    /// By link number.
    upstreams: BTreeMap<u32, Upstream>,
    /// A mirror's subscriptions to direct gets on its origin.
    origin_gets: Vec<SubscriptionId>,
}

impl Sources {
    pub(crate) fn links(&self) -> impl ExactSizeIterator<Item = &Upstream> {
        self.upstreams.values()
    }

    /// Reconciles the upstream links with the configuration.
    pub(crate) fn start(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        // A follower opens its stream only to serve direct gets. The leader does the copying.
        if log.is_reader {
            return;
        }
        let mirror = log.config.mirror.iter().map(|source| (true, source.clone()));
        let sources = log.config.sources.iter().map(|source| (false, source.clone()));
        let wanted: Vec<(bool, Source)> = mirror.chain(sources).collect();
        let by_key: BTreeMap<_, _> =
            wanted.iter().map(|(_, source)| (source.key(), source)).collect();
        let is_wanted = |upstream: &Upstream| by_key.get(&upstream.key) == Some(&&upstream.source);
        let all = std::mem::take(&mut self.upstreams).into_iter();
        let (kept, removed) = all.partition(|(_, upstream)| is_wanted(upstream));
        self.upstreams = kept;
        let removed: BTreeMap<u32, Upstream> = removed;
        for (number, upstream) in removed {
            if !upstream.is_mirror {
                log.delete_key(Key::SourceConsumer(&upstream.key));
            }
            close_upstream(core, bus, log, number, upstream);
        }
        let linked: BTreeSet<_> = self.links().map(|upstream| upstream.key.clone()).collect();
        let mut names = BTreeSet::new();
        let all_names = log.config.sources.iter().map(|source| &source.name);
        let repeated: BTreeSet<_> = all_names.filter(|name| !names.insert(*name)).collect();
        for (is_mirror, source) in wanted {
            core.spend_work(MESSAGE_VISITS);
            if linked.contains(&source.key()) {
                continue;
            }
            let has_namesake = repeated.contains(&source.name);
            let requested_name = name_consumer(core, log, is_mirror, &source, has_namesake);
            let number =
                u32::try_from(core.upstream_owners.insert(log.slot)).expect("slots fit in u32");
            let permit = core.quotas.charge(log.account, Resource::Links, 1);
            let mut upstream = Upstream::new(number, source, is_mirror, requested_name, permit);
            if !is_mirror && let Some(progress) = log.source_tracker.get(&upstream.key) {
                upstream.seq = progress.seq;
                upstream.latest = progress.latest;
                upstream.identity.clone_from(&progress.identity);
            }
            // Thousands of requests at once would hold up the shard, so timers send the rest.
            if core.is_budget_spent() {
                upstream.due = core.now;
                upstream.arm(core, log.slot);
                self.upstreams.insert(number, upstream);
            } else {
                self.upstreams.insert(number, upstream);
                self.request_consumer(core, bus, log, number);
            }
        }
    }

    /// Closes all upstream links and deletes their durable consumers.
    pub(crate) fn stop(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        for (number, upstream) in std::mem::take(&mut self.upstreams) {
            close_upstream(core, bus, log, number, upstream);
        }
        self.serve_origin_gets(core, bus, log, false);
    }

    /// Disconnects from all origins, but keeps the durable consumers there: without its consumer,
    /// an origin with interest retention would drop the messages that are not copied yet.
    pub(crate) fn pause(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        for (number, mut upstream) in std::mem::take(&mut self.upstreams) {
            core.upstream_owners.remove(number as usize);
            core.timers.cancel(Timer::Upstream { stream: log.slot, number });
            upstream.stop(bus);
        }
        self.serve_origin_gets(core, bus, log, false);
    }

    /// Reconnects the links whose origin is in another account, after the imports have changed.
    /// Such a link subscribes in the exporter's account, and must not outlive the import that
    /// allowed it.
    pub(crate) fn reconnect_imported(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
    ) {
        let imported =
            self.upstreams.iter().filter(|(_, upstream)| upstream.account != log.account);
        let imported: Vec<u32> = imported.map(|(number, _)| *number).collect();
        for number in imported {
            self.request_consumer(core, bus, log, number);
        }
    }

    /// Requests a consumer on the origin that starts after the last message received.
    fn request_consumer(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        number: u32,
    ) {
        let Some(upstream) = self.upstreams.get_mut(&number) else { return };
        upstream.starts_by_time = upstream.latest.is_some();
        self.send_request(core, bus, log, number);
    }

    /// Sends the link's consumer request with a new inbox, and starts its timeout. Unlike
    /// `request_consumer`, it leaves the choice between a start by time and by sequence as it is.
    fn send_request(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        number: u32,
    ) {
        let (own, last_seq) = (log.account, log.messages.last_seq());
        let Some(upstream) = self.upstreams.get_mut(&number) else { return };
        if upstream.is_mirror {
            upstream.seq = last_seq;
            upstream.rereads = has_other_history(&log.source_tracker, upstream);
        }
        core.spend_work(REQUEST_VISITS);
        upstream.inbox = new_inbox(core);
        upstream.phase = Phase::Requested;
        upstream.due = core.now + REQUEST_TIMEOUT;
        let mut body = Vec::new();
        upstream.write_headers(&mut body);
        let header_len = u32::try_from(body.len()).unwrap_or(0);
        let call = upstream.write_request(core, &mut body);
        body.extend_from_slice(b"\r\n");
        match upstream.api(core, own, &call) {
            Ok(api) => {
                upstream.account = api.account();
                upstream.listen(bus);
                let reply = Some(upstream.inbox.as_bytes());
                let outcome = bus.call_origin(&api, &core.accounts, reply, header_len, &body);
                if outcome == PublishOutcome::NoInterest {
                    upstream.fail_unreachable(core, bus);
                }
            }
            Err(error) => upstream.fail(core, bus, Some(error)),
        }
        upstream.arm(core, log.slot);
    }

    /// Handles a link's timer: retry, request timeout or missed heartbeats.
    pub(crate) fn on_timer(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        number: u32,
    ) {
        let has_rival = has_rival_for_origin_gets(bus, log);
        let Some(upstream) = self.upstreams.get_mut(&number) else { return };
        // A message from the origin updates only `last_seen`, so move the deadline now.
        if upstream.phase == Phase::Active
            && let Some(last_seen) = upstream.last_seen
        {
            upstream.due = last_seen + upstream.heartbeat_timeout;
        }
        if upstream.due <= core.now {
            match upstream.phase {
                Phase::Backoff => {
                    // The origin is offline, and the mirror was not known to lag. Answer the
                    // origin's direct gets, unless another stream (a *rival*) answers them.
                    if upstream.is_origin_offline() && upstream.lag < DIRECT_GET_LAG_MAX {
                        self.update_origin_gets(core, bus, log, !has_rival);
                    }
                    return self.request_consumer(core, bus, log, number);
                }
                Phase::Active => {
                    // The heartbeats have stopped, so the mirror may be falling behind. Leave the
                    // direct gets to the rival, if there is one.
                    if has_rival {
                        self.serve_origin_gets(core, bus, log, false);
                    }
                    return self.request_consumer(core, bus, log, number);
                }
                Phase::Requested => upstream.fail(core, bus, None),
            }
        }
        upstream.arm(core, log.slot);
    }

    /// Handles a message on a link: the create response, a delivery or a control message.
    pub(crate) fn on_message(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        number: u32,
        message: Delivered,
    ) {
        let log = target.log();
        let Some(upstream) = self.upstreams.get_mut(&number) else { return };
        if upstream.account != message.account {
            // The link's number was reused since the message was queued.
            return;
        }
        let is_response = *message.subject == *upstream.inbox.as_bytes();
        match upstream.phase {
            Phase::Requested if is_response => {
                return self.on_create_response(core, bus, target, number, &message);
            }
            Phase::Active if *message.subject == *upstream.deliver.as_bytes() => {}
            Phase::Requested if *message.subject == *upstream.deliver.as_bytes() => {
                return upstream.buffer_early(core, log.account, message);
            }
            Phase::Backoff | Phase::Requested | Phase::Active => return,
        }
        upstream.last_seen = Some(core.now);
        let (_, reply) = subject::delivered_as(&message.subject, message.reply.as_deref());
        let was_stalled = upstream.is_stalled();
        let event = upstream.read(&message, reply);
        if upstream.is_stalled() && !was_stalled {
            tracing::warn!(
                "JetStream stream '{} > {}' copies nothing from {:?}, because its responses to \
                 flow control do not arrive there: export, import and permit $JS.FC.>",
                log.account_name,
                log.config.name,
                upstream.source.name,
            );
        }
        match event {
            Event::Ignored => {}
            // The mirror already has this sequence, but the message is newer than the mirror's
            // last. If the origin's identity or the stored timestamp differs too, the origin has
            // reused the sequence.
            Event::Repeated(delivery)
                if upstream.is_mirror
                    && delivery.time > log.messages.last_time()
                    && (has_other_history(&log.source_tracker, upstream)
                        || blocking(|| log.messages.get(delivery.stream_seq))
                            .is_some_and(|own| stored_at(&own) != delivery.time)) =>
            {
                upstream.halt(core, bus, ApiError::new(500, 10029, SEQUENCES_REUSED));
                upstream.arm(core, log.slot);
            }
            Event::Repeated(delivery) => upstream.advance(delivery),
            Event::Gap => self.request_consumer(core, bus, log, number),
            Event::FlowControl(to) => self.respond_to_flow_control(core, bus, number, to),
            Event::Message(delivery) => {
                let copied = self.copy(core, bus, target, number, delivery, &message);
                if let Some(upstream) = self.upstreams.get_mut(&number) {
                    match copied {
                        Ok(()) => upstream.lag = delivery.pending.saturating_sub(1),
                        Err(error) => upstream.fail(core, bus, Some(error)),
                    }
                    upstream.arm(core, target.log().slot);
                }
            }
        }
    }

    /// Handles the origin's response to a consumer request. The link becomes active, backs off, or
    /// asks again with other parameters, such as a lower API level.
    fn on_create_response(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        number: u32,
        message: &Delivered,
    ) {
        let log = target.log();
        let Some(upstream) = self.upstreams.get_mut(&number) else { return };
        let (block, body) = message.body.split_at(message.header_len as usize);
        let parsed = serde_json::from_slice::<CreateResponse>(body).ok().filter(|response| {
            let error_len = response.error.as_ref().map_or(0, |error| error.description.len());
            let identity = headers::value(block, b"Nats-Stream-Identity").unwrap_or_default();
            response.name.len() + identity.len() + error_len <= RETAINED_BYTES_MAX
        });
        let Some(response) = parsed else {
            let is_no_responders = body.trim_ascii().is_empty();
            upstream.fail(core, bus, (!is_no_responders).then(|| upstream.invalid_response()));
            return upstream.arm(core, log.slot);
        };
        if let Some(error) = response.error {
            if UNSUPPORTED_LEVEL.contains(&error.err_code) && upstream.level > 0 {
                upstream.level = if upstream.level == 5 { 4 } else { 0 };
                return self.request_consumer(core, bus, log, number);
            }
            // The origin no longer has the identity that our request named, so its sequences have
            // started again. Ask anew, without the old position and identity.
            if error.err_code == IDENTITY_MISMATCH && !upstream.identity.is_empty() {
                upstream.start_over();
                upstream.identity = Box::default();
                return self.request_consumer(core, bus, log, number);
            }
            upstream.fail(core, bus, Some(error));
            return upstream.arm(core, log.slot);
        }
        let Some(config) = response.config else {
            upstream.fail(core, bus, Some(upstream.invalid_response()));
            return upstream.arm(core, log.slot);
        };
        // The link acknowledges only through its responses to flow control, so a consumer that the
        // user has named must take those as acknowledgements.
        if upstream.source.consumer.is_some() && config.ack_policy != AckPolicy::FlowControl {
            let is_mirror = upstream.is_mirror;
            let error =
                if is_mirror { MIRROR_NEEDS_FLOW_CONTROL } else { SOURCE_NEEDS_FLOW_CONTROL };
            upstream.fail(core, bus, Some(error));
            return upstream.arm(core, log.slot);
        }
        let identity = headers::value(block, b"Nats-Stream-Identity").unwrap_or_default();
        let before =
            std::mem::replace(&mut upstream.identity, String::from_utf8_lossy(identity).into());
        // The origin reports an identity that is new to this link. `before` is empty if the link
        // knew no identity, and `stored` is the progress recorded with the copied messages.
        if before != upstream.identity && !upstream.identity.is_empty() {
            let stored = log.source_tracker.get(&upstream.key);
            let restored_seq = stored
                .filter(|stored| !stored.identity.is_empty())
                .and_then(|stored| lineage::restored_seq(&stored.identity, &upstream.identity));
            if upstream.is_mirror {
                if has_other_history(&log.source_tracker, upstream) {
                    // A backup that has all of the mirror's sequences leaves none to reuse.
                    if restored_seq.is_none_or(|seq| seq < upstream.seq) {
                        let (account, name) = (&log.account_name, &log.config.name);
                        tracing::warn!("JetStream mirror '{account} > {name}': {SEQUENCES_REUSED}");
                    }
                    // This consumer starts after the reused sequences, so request another that
                    // reads from the beginning. A durable consumer has not skipped them, because it
                    // resumes from its acknowledgements.
                    if !upstream.rereads && config.ack_policy != AckPolicy::FlowControl {
                        return self.request_consumer(core, bus, log, number);
                    }
                }
            } else if let Some(stored) =
                stored.filter(|stored| stored.identity == upstream.identity)
            {
                // The origin has its messages again, as when a missing volume returns.
                upstream.seq = stored.seq;
                upstream.latest = stored.latest;
            } else if let Some((stored, restored_seq)) = stored.zip(restored_seq) {
                let start = upstream.source.opt_start_seq.saturating_sub(1);
                upstream.seq = stored.seq.min(restored_seq).max(start);
                upstream.latest = stored.latest;
                // This consumer would first repeat all restored messages. A durable consumer
                // resumes from its acknowledgements instead, whatever we request.
                if config.ack_policy != AckPolicy::FlowControl {
                    return self.request_consumer(core, bus, log, number);
                }
            } else if !before.is_empty() {
                upstream.start_over();
            }
        }
        // `stream_seq` is the sequence after which the consumer starts, but only if it has
        // delivered nothing yet, that is, if `consumer_seq` is 0.
        let SequencePair { consumer_seq, stream_seq, .. } = response.delivered;
        // Timestamps need not ascend, so a start by time may have passed messages that were never
        // copied. For example, we have copied up to 100, and the consumer starts after 103, because
        // the origin's clock was set back before 101. In that case start by sequence instead. A
        // durable consumer is safe, because it resumes from its acknowledgements.
        let may_have_skipped = consumer_seq > 0 || stream_seq > upstream.seq;
        if upstream.starts_by_time && may_have_skipped && config.ack_policy == AckPolicy::None {
            upstream.starts_by_time = false;
            return self.send_request(core, bus, log, number);
        }
        upstream.succeed(core.now, response.name);
        let start = if consumer_seq == 0 { stream_seq } else { 0 };
        upstream.seq = upstream.seq.max(start);
        upstream.delivered_seq = start;
        upstream.heartbeat_timeout = config.heartbeat_timeout();
        upstream.due = core.now + upstream.heartbeat_timeout;
        upstream.arm(core, log.slot);
        let early = upstream.take_early();
        if upstream.is_mirror {
            // The consumer will deliver nothing up to `start`, for example because the origin has
            // deleted those messages. A mirror keeps the origin's sequences, so it skips them too.
            log.messages.skip_to(start);
            self.update_origin_gets(core, bus, log, response.num_pending < DIRECT_GET_LAG_MAX);
        }
        early.for_each(|message| self.on_message(core, bus, target, number, message));
    }

    /// Starts or stops serving direct gets for a mirror's origin.
    pub(crate) fn serve_origin_gets(
        &mut self,
        core: &Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        serves: bool,
    ) {
        if !serves {
            return self.origin_gets.drain(..).for_each(|id| bus.unsubscribe(id));
        }
        let Some(mirror) = &log.config.mirror else { return };
        // Either the mirror has subscribed already, or the cluster has several domains. API
        // requests must then carry a domain prefix, which these subjects lack.
        if !self.origin_gets.is_empty() || core.options.requires_domain_prefix {
            return;
        }
        for subject in direct_get_subjects(&mirror.name) {
            let queue = Some(subject::RESERVED_QUEUE);
            self.origin_gets.extend(bus.subscribe(
                log.account,
                &subject,
                queue,
                Subscription::MirrorGet(log.slot),
            ));
        }
    }

    /// Serves the origin's direct gets if the mirror has messages and is not known to lag.
    ///
    /// Otherwise only `copy` would start to serve them, at the next delivery. A new leader of the
    /// mirror might never get a delivery, because the origin may be idle or unreachable.
    fn update_origin_gets(
        &mut self,
        core: &Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        is_current: bool,
    ) {
        let serves = is_current && log.config.mirror_direct && log.messages.totals().messages > 0;
        self.serve_origin_gets(core, bus, log, serves);
    }

    /// Responds to flow control. The origin may delete the messages that this acknowledges.
    fn respond_to_flow_control(&self, core: &Core, bus: &mut GatedBus<'_>, number: u32, to: &[u8]) {
        let Some(upstream) = self.upstreams.get(&number) else { return };
        // Whoever can publish to the deliver subject chooses `to`, and must not make the server
        // publish anywhere else.
        if Namespace::of(upstream.account, to) != Namespace::FlowControl {
            if core.refusals.is_due(upstream.account, "flow control", core.now) {
                tracing::warn!(
                    "Ignored flow control from stream {:?}: its reply subject is not below $JS.FC. \
                     Across accounts, import the deliver subject as a stream",
                    upstream.source.name
                );
            }
            return;
        }
        let block = format!(
            "NATS/1.0\r\nNats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n\r\n",
            upstream.consumer_seq, upstream.delivered_seq
        );
        let header_len = u32::try_from(block.len()).unwrap_or(0);
        let body = block + "\r\n";
        let dest = Destination::new(Principal::Source, upstream.account, to);
        bus.send(dest, header_len, body.as_bytes());
    }

    /// Stores a message delivered by the origin.
    fn copy(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        target: &mut Appender<'_>,
        number: u32,
        delivery: Delivery<'_>,
        message: &Delivered,
    ) -> Result<(), ApiError> {
        let (subject, _) = subject::delivered_as(&message.subject, message.reply.as_deref());
        let log = target.log();
        let Some(upstream) = self.upstreams.get_mut(&number) else { return Ok(()) };
        let admission = upstream.admit(log.account, subject, message);
        let (block, payload) = match &admission {
            Admission::Unchanged => message.body.split_at(message.header_len as usize),
            Admission::Rewritten(header_len, body) => body.split_at(*header_len as usize),
            Admission::Refused => {
                let text = "a message of the origin reaches beyond the filter of the source";
                return Err(ApiError::new(400, 10003, text));
            }
        };
        core.spend_work(upstream.rules.len());
        let transformed = upstream
            .rules
            .iter()
            .find_map(|rule| rule.apply(subject, &mut core.random).transpose());
        let transformed = transformed.transpose().map_err(invalid_subject)?;
        let stored = transformed.as_deref().map_or(subject, Subject::as_bytes);
        let (is_mirror, seq) = (upstream.is_mirror, delivery.stream_seq);
        let source = if is_mirror {
            None
        } else {
            let subject = String::from_utf8_lossy(subject);
            Some(write_header(&upstream.key, seq, &subject, &upstream.identity))
        };
        core.scratch.clear();
        let header_len = copy_headers(&mut core.scratch, block, source.as_deref());
        let body = [&core.scratch[..], payload].concat();
        let origin = if is_mirror {
            Origin::Mirror(seq, delivery.time)
        } else {
            Origin::Source(upstream.latest.max(Some(delivery.time)))
        };
        let arrival = Arrival {
            subject: stored,
            header_len,
            body: body.into(),
            origin,
            privilege: None,
            is_trace_only: false,
        };
        let accepted = target.accept(core, bus, arrival)?;
        let log = &mut *target.contents.log;
        let is_near = delivery.pending < DIRECT_GET_LAG_MAX;
        if let Some(upstream) = self.upstreams.get_mut(&number) {
            upstream.advance(delivery);
            // A source's progress is recorded from the header of each stored copy, so record it
            // here only if the copy was not stored. A mirror resumes from its last sequence, and
            // needs a record only when the origin's identity changes.
            let stored = || log.source_tracker.get(&upstream.key).map(|stored| &stored.identity);
            let is_unrecorded =
                if is_mirror { stored() != Some(&upstream.identity) } else { !accepted.is_stored };
            if is_unrecorded {
                let identity = upstream.identity.clone();
                let progress = SourceProgress { seq, identity, latest: upstream.latest };
                let key = upstream.key.clone();
                log.set_source_progress(&key, progress);
            }
        }
        if is_mirror && is_near && log.config.mirror_direct {
            self.serve_origin_gets(core, bus, log, true);
        }
        target.contents.arm(core);
        Ok(())
    }
}

fn close_upstream(
    core: &mut Core,
    bus: &mut GatedBus<'_>,
    log: &MessageLog,
    number: u32,
    mut upstream: Upstream,
) {
    core.upstream_owners.remove(number as usize);
    core.timers.cancel(Timer::Upstream { stream: log.slot, number });
    upstream.stop(bus);
    if upstream.is_durable() {
        let (stream, consumer) = (&upstream.source.name, &upstream.consumer);
        let call = format!("CONSUMER.DELETE.{stream}.{consumer}");
        if let Ok(api) = upstream.api(core, log.account, &call) {
            // Nobody awaits the response. But without a reply subject, a hub would not let the
            // request through a mapping or import that renames its API.
            let inbox = new_inbox(core);
            bus.call_origin(&api, &core.accounts, Some(inbox.as_bytes()), 0, b"\r\n");
        }
    }
}

/// A reply subject for a request to an origin.
fn new_inbox(core: &mut Core) -> String {
    format!("$JSC.R.{}", core.random_name(8))
}

/// The name to request for a link's consumer. It is deterministic, so that a durable consumer is
/// resumed after a restart. `has_namesake` says that another source has the same stream name.
fn name_consumer(
    core: &Core,
    log: &MessageLog,
    is_mirror: bool,
    source: &Source,
    has_namesake: bool,
) -> String {
    let mut id = format!("{} {}", log.config.name, log.account_name);
    if !core.options.domain.is_empty() {
        id = format!("{id} {}", core.options.domain);
    }
    id = node_hash(&id);
    if is_mirror {
        return format!("JS_MIRROR_{id}");
    }
    // The name depends on the stream's other sources, so it is persisted. Otherwise a later leader
    // could derive a different name, and leave behind a consumer that retains messages for ever.
    let key = Key::SourceConsumer(&source.key()).encode();
    if let Some(name) = log.table().and_then(|table| table.value(&key)) {
        return String::from_utf8_lossy(&name).into_owned();
    }
    if has_namesake {
        id = format!("{id} {}", source.key());
    }
    let name = format!("JS_SRC_{}", node_hash(&id));
    log.table().inspect(|table| table.put(&key, name.as_bytes()));
    name
}

/// Whether another stream in this cluster, such as the origin itself, serves the origin's direct
/// gets. A mirror that has lost its link may be far behind, so it serves them only if no other
/// stream does.
fn has_rival_for_origin_gets(bus: &mut GatedBus<'_>, log: &MessageLog) -> bool {
    if !log.config.mirror_direct {
        return false;
    }
    let Some(origin) = &log.config.mirror else { return false };
    let subject = format!("$JS.API.DIRECT.GET.{}", origin.name);
    bus.has_get_responder(log.account, subject.as_bytes(), Subscription::MirrorGet(log.slot))
}

/// Whether the origin's identity has changed since the last message was copied.
fn has_other_history(tracker: &SourceTracker, upstream: &Upstream) -> bool {
    let stored = tracker.get(&upstream.key).map_or("", |stored| &stored.identity);
    !stored.is_empty() && !upstream.identity.is_empty() && *stored != *upstream.identity
}

/// Copies headers, except expectations and batch headers, and sets `Nats-Stream-Source`.
fn copy_headers(out: &mut Vec<u8>, block: &[u8], source: Option<&str>) -> u32 {
    let from = out.len();
    let is_stripped = |line: &[u8]| {
        let prefixes = [&b"Nats-Expected-"[..], b"Nats-Batch-"];
        prefixes.iter().any(|prefix| line.starts_with(prefix))
            || (source.is_some() && line.starts_with(b"Nats-Stream-Source:"))
    };
    let mut lines = 0;
    for line in block.split_inclusive(|byte| *byte == b'\n') {
        if !is_stripped(line) && line != b"\r\n" {
            out.extend_from_slice(line);
            lines += 1;
        }
    }
    if let Some(source) = source {
        if lines == 0 {
            out.extend_from_slice(b"NATS/1.0\r\n");
        }
        line(out, "Nats-Stream-Source", source);
        // Count the version line too, which may just have been added.
        lines += 2;
    }
    // Drop a block that has only the version line.
    if lines < 2 {
        out.truncate(from);
        return 0;
    }
    out.extend_from_slice(b"\r\n");
    u32::try_from(out.len() - from).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringmesh_ring::sim::{SimOptions, SimWorld};

    use super::*;
    use crate::tests::process::Process;

    #[track_caller]
    fn check(block: &str, source: Option<&str>, expected: &str) {
        let mut found = Vec::new();
        let len = copy_headers(&mut found, block.as_bytes(), source);
        assert_eq!((len as usize, &*String::from_utf8(found).unwrap()), (expected.len(), expected));
    }

    #[test]
    fn origin_specific_headers_are_stripped() {
        check("", None, "");
        check("", Some("S 1 > > a"), "NATS/1.0\r\nNats-Stream-Source: S 1 > > a\r\n\r\n");
        check("NATS/1.0\r\nNats-Expected-Stream: S\r\n\r\n", None, "");
        check(
            "NATS/1.0\r\nNats-Batch-Id: 1\r\nA: b\r\nNats-Stream-Source: R 1 > > a\r\n\r\n",
            Some("S 1 > > a"),
            "NATS/1.0\r\nA: b\r\nNats-Stream-Source: S 1 > > a\r\n\r\n",
        );
        check(
            "NATS/1.0\r\nNats-Stream-Source: R 1 > > a\r\n\r\n",
            None,
            "NATS/1.0\r\nNats-Stream-Source: R 1 > > a\r\n\r\n",
        );
    }

    #[test]
    fn a_missing_origin_is_retried_with_backoff() {
        let sim = SimWorld::with(SimOptions { seed: 1, ..SimOptions::default() });
        let mut process = Process::start(&sim);
        let mirror = r#"{"name":"M","mirror":{"name":"S","external":{"api":"$JS.absent.API"}}}"#;
        process.send("$JS.API.STREAM.CREATE.M", mirror);
        assert_eq!(process.undeliverable(), 1);
        // Backoffs of 250 ms, 500 ms and 1 s.
        for _ in 0..20 {
            sim.advance(Duration::from_millis(100));
            process.end_turn();
        }
        assert_eq!(process.undeliverable(), 4);
        for _ in 0..100 {
            sim.advance(Duration::from_millis(100));
            process.end_turn();
        }
        assert!((13..=15).contains(&process.undeliverable()), "one attempt per second");
    }
}
