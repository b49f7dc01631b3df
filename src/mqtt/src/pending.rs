//! A session's unanswered requests to JetStream.
//!
//! A leader change loses requests and responses without notice, so each request has its own
//! deadline. For most requests, the session closes the connection when the deadline passes. The
//! client has had no acknowledgement, so it reconnects and repeats its packet. The session itself
//! repeats only the requests that no packet of the client would cause again; see
//! [`Purpose::is_repeated`].
//!
//! A session's phase, such as the handshake or a SUBSCRIBE, may wait for some steps.

use std::collections::BTreeMap;
use std::ops::Range;

use ringmesh_ring::Time;

use crate::publish::Staging;
use crate::response::Tag;
use crate::{Action, Env, Request, Timer};

/// Selects the handler of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Part of what the session's phase waits for.
    Step(Step),
    /// Storing an inbound QoS 1 message, for its PUBACK.
    Store,
    /// Staging an inbound QoS 2 message, for its PUBREC.
    Stage(Staging),
    /// Loading the message that is already staged under the same packet id, to compare the two.
    CompareStaged(Staging),
    /// Removing that staged message, because it differs from the client's message.
    DiscardStaged,
    /// Loading the staged message with this packet id, after PUBREL.
    LoadStaged(u16),
    /// Storing a released message. The requests with the ids in `writes` must all succeed before
    /// the message is unstaged.
    StoreReleased { packet: u16, staged_seq: u64, writes: Range<u64> },
    /// Removing the message with this packet id from staging.
    Unstage(u16),
    /// Deleting a retained message, for an empty PUBLISH with QoS 0.
    ClearRetained,
    /// Loading a retained message.
    ReadRetained,
    /// Saving the set of packet ids that outbound QoS 2 messages use. The number is the version of
    /// that set.
    SaveIds(u64),
    /// Loading the saved ids, because they have changed unexpectedly.
    ReloadIds,
    /// Storing the PUBREL for the outbound message with this ack subject.
    StorePubrel { packet: u16, ack: Box<[u8]> },
    /// Acknowledging the outbound QoS 2 message with this packet id.
    AckMessage(u16),
    /// Looking for the outbound QoS 2 message with this packet id in its stream, because its
    /// acknowledgement has not been confirmed.
    FindUnconfirmed(u16),
    /// Reading the replica count of an existing stream, to compare it with this configured count.
    Inspect(u8),
}

/// A request that the session's phase waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    CreateStream,
    LoadRecord,
    SaveRecord,
    /// Looking for messages that a discarded session has staged.
    FindStaged,
    PurgeStaged,
    LoadIds,
    /// Removing the packet ids of a discarded session.
    PurgeIds,
    CreateConsumer,
    DeleteConsumer,
}

impl Purpose {
    /// Whether the session repeats the request after a timeout, instead of closing its connection.
    ///
    /// A client that reconnects would not prompt these requests: it repeats neither a PUBREC nor a
    /// SUBSCRIBE that has had its SUBACK, and the packet ids are saved for our own deliveries.
    pub(crate) const fn is_repeated(&self) -> bool {
        matches!(
            self,
            Self::ReadRetained
                | Self::SaveIds(_)
                | Self::ReloadIds
                | Self::StorePubrel { .. }
                | Self::AckMessage(_)
        )
    }
}

/// An unanswered request.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) purpose: Purpose,
    /// The number of earlier attempts.
    pub(crate) repeats: u8,
    sent_at: Time,
}

/// The requests in flight. Their ids increase, so the first request has the earliest deadline.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pending: BTreeMap<u64, Pending>,
    next_id: u64,
    /// The number of requests with [`Purpose::Step`].
    steps: usize,
    /// Whether the request timer is running.
    has_timer: bool,
}

impl Requests {
    /// Registers a request and returns its reply subject.
    pub(crate) fn begin(&mut self, env: &mut Env<'_>, purpose: Purpose, repeats: u8) -> String {
        let id = self.next_id;
        self.next_id += 1;
        self.steps += usize::from(matches!(purpose, Purpose::Step(_)));
        self.pending.insert(id, Pending { purpose, repeats, sent_at: env.now });
        self.arm(env);
        format!("$MQTT.JSA.{}.AN.{}", env.node.name(), Tag(id).encode(env.conn.token))
    }

    /// Registers and sends a request.
    pub(crate) fn send(&mut self, env: &mut Env<'_>, purpose: Purpose, request: Request<'static>) {
        self.repeat(env, purpose, request, 0);
    }

    /// Like [`send`](Self::send), after `repeats` attempts without a response.
    pub(crate) fn repeat(
        &mut self,
        env: &mut Env<'_>,
        purpose: Purpose,
        request: Request<'static>,
        repeats: u8,
    ) {
        let reply = self.begin(env, purpose, repeats);
        env.push(Action::Request { request, reply });
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) const fn has_steps(&self) -> bool {
        self.steps > 0
    }

    /// The ids of the next `count` requests.
    pub(crate) const fn next_ids(&self, count: u64) -> Range<u64> {
        self.next_id..self.next_id + count
    }

    /// Whether any of these requests is unanswered.
    pub(crate) fn waits_for(&self, ids: &Range<u64>) -> bool {
        ids.clone().any(|id| self.pending.contains_key(&id))
    }

    pub(crate) fn purpose(&self, tag: Tag) -> Option<&Purpose> {
        self.pending.get(&tag.0).map(|pending| &pending.purpose)
    }

    /// The ids and purposes of all unanswered requests.
    pub(crate) fn purposes(&self) -> impl Iterator<Item = (u64, &Purpose)> {
        self.pending.iter().map(|(id, pending)| (*id, &pending.purpose))
    }

    /// Ends a request; `None` if it has ended before.
    pub(crate) fn finish(&mut self, tag: Tag) -> Option<Pending> {
        let pending = self.pending.remove(&tag.0)?;
        self.steps -= usize::from(matches!(pending.purpose, Purpose::Step(_)));
        Some(pending)
    }

    /// Ends all requests, so that their responses are ignored.
    pub(crate) fn cancel_all(&mut self) {
        self.pending.clear();
        self.steps = 0;
    }

    /// Handles the request timer. Ends and returns the requests that have missed their deadlines.
    pub(crate) fn expire(&mut self, env: &mut Env<'_>) -> Vec<Pending> {
        let mut expired = Vec::new();
        while let Some((&id, oldest)) = self.pending.first_key_value()
            && oldest.sent_at + env.options.api_timeout <= env.now
        {
            expired.extend(self.finish(Tag(id)));
        }
        self.has_timer = false;
        self.arm(env);
        expired
    }

    /// Starts the timer for the oldest request, unless the timer is running.
    fn arm(&mut self, env: &mut Env<'_>) {
        if !self.has_timer
            && let Some((_, oldest)) = self.pending.first_key_value()
        {
            self.has_timer = true;
            env.push(Action::SetTimer {
                at: oldest.sent_at + env.options.api_timeout,
                timer: Timer::Request,
            });
        }
    }
}
