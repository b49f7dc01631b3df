//! Resumable sessions: a byte stream between two servers that outlives its TCP connection.
//!
//! ```text
//!  route, leaf node or gateway protocol
//!  ─────────────────────────────────────  counts bytes, and keeps them until they are acknowledged
//!  S2 or WebSocket, TLS, TCP               replaced as a whole after a fault
//! ```
//!
//! A [`Resumable`] is one side of a session. It puts the protocol's output into frames, whose
//! headers say how many bytes it has received. When the connection fails, the link keeps its slot,
//! its interest and its queues, and gets a new socket. Each side then sends its output again from
//! the byte that the other has reached, which may be in the middle of a message. The protocol sees
//! only a pause.
//!
//! The accepting side issues a *ticket* for the session. To continue on a new connection, the
//! dialling side presents a *claim*: that ticket, and the number of its attempt. The handshakes are
//! described in [`ringmesh_proto::resume`]. A shard dials, authenticates and moves connections;
//! this module does no I/O. [`Recovery`] decides what a fault means for the link.
//!
//! A sender never waits for acknowledgements. They travel behind the peer's own data, so they are
//! held up whenever this side stops reading, and waiting for them could stall both directions. When
//! the kept output reaches the link's size limit, a connected session
//! [forgets](crate::outbound::Link::trim_retained) the oldest bytes instead. It then cannot be
//! resumed until the peer has received those bytes.
//!
//! Invariant: each side reads exactly a prefix of what the other has written, whatever happens to
//! the connections.

mod frame;
mod recovery;
mod replay;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::permissions::Permissions;
use ringmesh_base::ids::AccountId;
use ringmesh_base::report::LinkHealth;
use ringmesh_proto::resume::{Claim, SessionLine, Ticket};
use ringmesh_ring::{OwnedSocket, Segment, Time};

use self::frame::{FrameReader, Header, Piece};
use self::recovery::Evidence;
pub use self::recovery::{Due, Recovery, Role};
use self::replay::ReplayBuffer;
use crate::mailbox::ListenerKind;
use crate::outbound::{Eviction, Pool, Wire};

/// Once this much input is unacknowledged, an acknowledgement is sent without delay. A higher
/// threshold would push the blocks that the peer retains out of its CPU cache, and a lower
/// threshold would cost more sends.
pub const ACKNOWLEDGE_BYTES: usize = 256 << 10;
/// How long the acknowledgement of less input waits for a frame of data that can carry it.
const ACKNOWLEDGE_DELAY: Duration = Duration::from_millis(500);

/// One side of a resumable session.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate reason to send a header")]
pub struct Resumable {
    /// The state of the link, and what to do about a fault. After changing it, the shard must
    /// [set the timer](Self::take_timer).
    pub recovery: Recovery,
    /// Identifies the session in a claim. The accepting side has issued it, and both sides know it
    /// from the start.
    ticket: Ticket,
    /// The latest attempt that the dialling side has made, or that the accepting side has admitted.
    attempt: u64,
    input: Input,
    output: Output,
    replay: ReplayBuffer,
    /// The bytes of data that have been passed to the protocol.
    received: u64,
    /// The value of `received` in the last header that was sent.
    reported: u64,
    /// A header must be sent even if there is no data.
    is_header_due: bool,
    /// The peer may be waiting for an acknowledgement. Any input sets this, even bytes that cannot
    /// be decoded yet: on a slow link, the rest of a TLS record or of a compressed block can take
    /// so long that the peer would assume a fault.
    owes_reply: bool,
    /// When that acknowledgement is sent.
    reply_at: Option<Time>,
    /// The next header is a heartbeat: it asks the peer to reply at once.
    wants_reply: bool,
    /// This side expects a reply, but has received nothing for too long. It says so in its headers:
    /// if only the direction towards this side is broken, the peer still gets frames, and would
    /// otherwise take the connection for healthy.
    is_deaf: bool,
    /// One side is closing the session, so it ends with its connection.
    is_ending: bool,
    /// How long the fault lasted that a new connection has just ended. `take_resumption` clears it.
    resumed_after: Option<Duration>,
    /// The earliest time that `take_timer` has returned, until that timer has fired.
    timer_at: Option<Time>,
}

enum Input {
    /// The peer's `+OK SESSION` has yet to arrive.
    Plain,
    /// That line has been parsed. What follows it is still in the protocol's input buffer.
    Switching,
    Framed(FrameReader),
}

enum Output {
    /// These plain lines precede the first frame. The last is `+OK SESSION`.
    Starting(Vec<u8>),
    Framed,
    /// The peer's first frame on a new connection will tell where to continue.
    AwaitingOffset,
}

/// Why a session cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The peer reports bytes that were never sent, or fewer than it has reported before.
    #[error("the peer reports offset {offset}, which is not between {acknowledged} and {sent}")]
    WrongOffset {
        /// What the peer reports.
        offset: u64,
        /// What it has reported before.
        acknowledged: u64,
        /// What has been sent to it.
        sent: u64,
    },
    /// The peer lacks output that was [trimmed](crate::outbound::Link::trim_retained).
    #[error("the peer lacks {bytes} bytes that did not fit the backlog")]
    Trimmed {
        /// The size of the gap.
        bytes: u64,
    },
}

/// Why a claim is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The claim is not for this session, or the session cannot be resumed.
    Unknown,
    /// A later attempt has been admitted.
    Superseded,
}

impl Resumable {
    /// Starts this side of a session. `lines` is the protocol's pending output, which stays
    /// unframed.
    #[must_use]
    pub fn new(recovery: Recovery, ticket: Ticket, mut lines: Vec<u8>) -> Self {
        let issued = (recovery.role != Role::Dials).then_some(ticket);
        SessionLine::Start { window: recovery.window, ticket: issued }.encode(&mut lines);
        Self {
            recovery,
            ticket,
            attempt: 0,
            input: Input::Plain,
            output: Output::Starting(lines),
            replay: ReplayBuffer::default(),
            received: 0,
            reported: 0,
            is_header_due: true,
            owes_reply: false,
            reply_at: None,
            wants_reply: false,
            is_deaf: false,
            is_ending: false,
            resumed_after: None,
            timer_at: None,
        }
    }

    /// Whether the session would outlive its connection.
    #[must_use]
    pub const fn can_resume(&self) -> bool {
        self.has_framed_input() && !self.is_ending
    }

    /// The link's state. A peer that is closing may send its backlog for a whole write deadline,
    /// but discards its input meanwhile, so queue groups must prefer their other members.
    pub(crate) const fn health(&self) -> LinkHealth {
        if self.is_ending { LinkHealth::Suspected } else { self.recovery.health() }
    }

    /// Marks the session as ending. Every further frame tells the peer.
    pub const fn end(&mut self) {
        self.is_ending = true;
        self.is_header_due = true;
    }

    /// Ends the session and frees its output.
    pub(crate) fn discard(&mut self, pool: &mut Pool) {
        self.replay.clear(pool);
        self.is_ending = true;
        self.is_header_due = false;
    }
}

/// Input.
impl Resumable {
    /// Handles the peer's `+OK SESSION`. The shorter of the two sides' windows applies. Returns
    /// false if the peer has sent that line before.
    pub fn on_start(&mut self, window: Duration) -> bool {
        let is_first = matches!(self.input, Input::Plain);
        if is_first {
            self.input = Input::Switching;
            self.recovery.window = self.recovery.window.min(window);
        }
        is_first
    }

    /// Begins to expect frames, if `+OK SESSION` was the last line parsed. Returns whether it did;
    /// the input after that line must then pass through [`next_data`](Self::next_data).
    pub fn switch_input(&mut self) -> bool {
        let is_switching = matches!(self.input, Input::Switching);
        if is_switching {
            self.input = Input::Framed(FrameReader::default());
        }
        is_switching
    }

    /// Whether input must pass through [`next_data`](Self::next_data).
    #[must_use]
    pub const fn has_framed_input(&self) -> bool {
        matches!(self.input, Input::Framed(_))
    }

    /// Records that the peer is not silent: bytes have arrived, or this side is not reading.
    pub fn on_input(&mut self, now: Time) {
        self.recovery.on_input(now);
        self.owes_reply = true;
        self.reply_at.get_or_insert(now + ACKNOWLEDGE_DELAY);
        self.is_header_due |= std::mem::take(&mut self.is_deaf);
    }

    /// Takes the next piece of the protocol's stream from `input`, and handles the headers before
    /// it. Returns `None` once all of `input` is consumed. The piece counts as received.
    ///
    /// # Errors
    /// The link must be closed.
    pub fn next_data<'a>(
        &mut self,
        pool: &mut Pool,
        input: &mut &'a [u8],
    ) -> Result<Option<&'a [u8]>, SessionError> {
        while let Input::Framed(reader) = &mut self.input {
            match reader.next(input) {
                None => break,
                Some(Piece::Header(header)) => self.on_header(pool, header)?,
                Some(Piece::Data(data)) => {
                    self.received += data.len() as u64;
                    // A peer that is closing ignores acknowledgements. A proxy that has already
                    // closed would respond with a reset, and drop the rest of the peer's output.
                    self.is_header_due |= !self.is_ending
                        && self.received - self.reported >= ACKNOWLEDGE_BYTES as u64;
                    return Ok(Some(data));
                }
            }
        }
        Ok(None)
    }

    fn on_header(&mut self, pool: &mut Pool, header: Header) -> Result<(), SessionError> {
        self.is_ending |= header.is_ending;
        self.is_header_due |= header.wants_reply;
        // An acknowledgement is not acknowledged, or an idle link would never fall quiet.
        self.owes_reply = header.len > 0 || self.received > self.reported;
        self.recovery.has_had_data |= header.len > 0;
        let before = self.replay.unacknowledged_bytes();
        if matches!(self.output, Output::AwaitingOffset) {
            self.replay.rewind(pool, header.received)?;
            self.output = Output::Framed;
        } else {
            self.replay.acknowledge(pool, header.received)?;
        }
        let left = self.replay.unacknowledged_bytes();
        let has_progress = left < before || (left == 0 && header.len > 0);
        let evidence = Evidence { is_complete: left == 0, has_progress, is_deaf: header.is_deaf };
        self.resumed_after = self.recovery.on_frame(evidence).or(self.resumed_after);
        Ok(())
    }

    /// The length of the fault, if the latest input was the first on a new connection.
    pub const fn take_resumption(&mut self) -> Option<Duration> {
        self.resumed_after.take()
    }
}

/// Output.
impl Resumable {
    /// Whether frames can be sent.
    #[must_use]
    pub fn can_send(&self) -> bool {
        !self.recovery.is_down() && !matches!(self.output, Output::AwaitingOffset)
    }

    /// Whether the next frame may carry new output of the protocol.
    pub(crate) fn takes_output(&self) -> bool {
        self.can_send() && self.replay.unsent_bytes() == 0
    }

    /// Whether a frame is due even if the protocol has no new output.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.can_send() && (self.is_header_due || self.replay.unsent_bytes() > 0)
    }

    /// Builds the next frame in `segments`. Pass new output only if the session
    /// [takes output](Self::takes_output). If `segments` is empty, the frame replays about `bytes`
    /// of unsent output, or is a bare header.
    pub(crate) fn frame(&mut self, pool: &mut Pool, bytes: usize, segments: &mut Vec<Segment>) {
        if !segments.is_empty() {
            debug_assert!(self.takes_output(), "the output would be lost or out of order");
            segments.iter_mut().for_each(|segment| self.replay.push(pool, segment));
        } else if !self.has_work() {
            return;
        } else if self.replay.unsent_bytes() > 0 {
            self.replay.replay(pool, bytes, segments);
        }
        let mut head = match std::mem::replace(&mut self.output, Output::Framed) {
            Output::Starting(lines) => lines,
            Output::Framed | Output::AwaitingOffset => pool.block(0),
        };
        let len = segments.iter().map(|segment| segment.len() as u64).sum();
        let Self { received, is_ending, is_deaf, .. } = *self;
        let wants_reply = std::mem::take(&mut self.wants_reply);
        Header { len, received, is_ending, is_deaf, wants_reply }.encode(&mut head);
        self.owes_reply = false;
        self.reported = self.received;
        self.is_header_due = false;
        // A small frame stays in one piece, which is cheaper to send.
        if let Some(Segment::Own(first)) = segments.first_mut()
            && first.len() <= head.capacity() - head.len()
        {
            head.extend_from_slice(first);
            pool.recycle_block(std::mem::replace(first, head));
        } else {
            segments.insert(0, Segment::Own(head));
        }
    }

    /// The bytes that have to be sent again.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.replay.unsent_bytes()
    }

    /// The bytes that were sent and may not have arrived.
    #[must_use]
    pub fn unacknowledged_bytes(&self) -> usize {
        self.replay.unacknowledged_bytes()
    }

    /// The bytes that were sent and are still kept.
    #[must_use]
    pub fn retained_bytes(&self) -> usize {
        self.replay.len() - self.replay.unsent_bytes()
    }

    /// The kept bytes that are not in shared blocks.
    pub(crate) fn own_bytes(&self) -> usize {
        self.replay.own_bytes()
    }

    /// Forgets the oldest output until at most `bytes` are [retained](Self::retained_bytes).
    pub(crate) fn trim(&mut self, pool: &mut Pool, bytes: usize) {
        self.replay.trim(pool, bytes);
    }

    /// Moves the kept payloads out of registered memory.
    pub(crate) fn evict(&mut self, pool: &mut Pool, eviction: &mut Eviction) {
        self.replay.evict(pool, eviction);
    }
}

/// Faults.
impl Resumable {
    /// The time for which the shard must set a timer, unless it has been asked for an earlier one.
    /// Call it after every receive and send, and after every change of [`Self::recovery`].
    pub fn take_timer(&mut self, now: Time) -> Option<Time> {
        if !self.can_resume() {
            return None;
        }
        if self.replay.unacknowledged_bytes() > 0 {
            self.recovery.await_reply(now);
        }
        let deaf_at = self.recovery.deaf_at().filter(|_| !self.is_deaf);
        let times =
            [self.recovery.deadline(), self.recovery.heartbeat_at(), self.reply_at, deaf_at];
        let deadline = times.into_iter().flatten().min()?.max(now);
        if self.timer_at.is_some_and(|at| at <= deadline) {
            return None;
        }
        self.timer_at = Some(deadline);
        self.timer_at
    }

    /// Handles a timer. There may be [work](Self::has_work) afterwards.
    ///
    /// `is_reading` is false while back-pressure pauses this side's input. It then cannot hear the
    /// peer, and must keep sending frames, or the peer would take the pause for a fault.
    pub fn on_timer(&mut self, now: Time, is_reading: bool) -> Option<Due> {
        // Timers cannot be cancelled. If a timer was set for 5 s and then another for 1 s, both
        // fire, and we ignore a timer that fires before `timer_at` or while none is set. Otherwise
        // each stale timer would go on to set a successor, and timers would pile up.
        self.timer_at.take_if(|at| *at <= now)?;
        if self.reply_at.take_if(|at| *at <= now).is_some() {
            self.is_header_due |= self.owes_reply || !is_reading;
            self.replay.shrink();
        }
        if !is_reading {
            self.on_input(now);
        }
        if self.recovery.heartbeat_at().is_some_and(|at| at <= now) {
            self.wants_reply = true;
            self.is_header_due = true;
            self.recovery.has_had_data = false;
            self.recovery.await_reply(now);
        }
        if !self.is_deaf && self.recovery.deaf_at().is_some_and(|at| at <= now) {
            self.is_deaf = true;
            self.is_header_due = true;
        }
        // A session that cannot be resumed has no use for a new connection, so it does not dial.
        self.recovery.poll(now).filter(|due| self.can_resume() || *due != Due::Attempt)
    }

    /// The claim for an attempt that has reached the peer. `None` if this side does not dial, or if
    /// its connection has recovered meanwhile.
    pub fn claim(&mut self, now: Time) -> Option<Claim> {
        let is_needed = self.recovery.needs_attempt_from().is_some_and(|at| at <= now);
        if self.recovery.role != Role::Dials || !self.can_resume() || !is_needed {
            return None;
        }
        self.attempt += 1;
        self.recovery.is_claiming = true;
        Some(Claim { ticket: self.ticket, attempt: self.attempt })
    }

    /// Checks a claim. The caller has already verified that the new connection has authenticated as
    /// the session's peer.
    ///
    /// # Errors
    /// The new connection must be closed. The session is unaffected.
    pub fn admit(&mut self, claim: &Claim) -> Result<(), Refusal> {
        if self.recovery.role == Role::Dials || !self.can_resume() || claim.ticket != self.ticket {
            return Err(Refusal::Unknown);
        }
        if claim.attempt <= self.attempt {
            return Err(Refusal::Superseded);
        }
        self.attempt = claim.attempt;
        Ok(())
    }

    /// Continues on a new connection. The caller must pass no more input from the
    /// [lost](Recovery::on_loss) connection.
    ///
    /// The dialling side passes the offset of `+OK RESUMED`. The accepting side passes `None`, and
    /// gets that line to send.
    ///
    /// # Errors
    /// The link must be closed.
    pub fn reconnect(
        &mut self,
        pool: &mut Pool,
        now: Time,
        offset: Option<u64>,
    ) -> Result<Option<SessionLine>, SessionError> {
        debug_assert!(self.recovery.is_down(), "the previous connection may still be sending");
        if let Some(offset) = offset {
            self.replay.rewind(pool, offset)?;
            // The attempt counts as failed until a frame arrives, so that a connection which dies
            // at once is redialled with a backoff.
            self.recovery.on_attempt_ended();
        }
        self.recovery.on_reconnected(now);
        self.is_deaf = false;
        self.wants_reply = true;
        self.input = Input::Framed(FrameReader::default());
        self.output = if offset.is_some() { Output::Framed } else { Output::AwaitingOffset };
        self.is_header_due = true;
        Ok(offset.is_none().then_some(SessionLine::Resumed { offset: self.received }))
    }
}

/// An authenticated connection without a link: nothing is in flight on it, in either direction.
pub struct Connection {
    /// The socket.
    pub socket: OwnedSocket,
    /// The remote address.
    pub peer: SocketAddr,
    /// Its TLS and WebSocket layers. It is not compressed.
    pub wire: Wire,
}

/// The identity with which a peer has authenticated. A new connection may continue a session only
/// if it has the same identity as the session's peer.
#[derive(PartialEq)]
pub struct PeerIdentity {
    /// The listener that has accepted the peer.
    pub listener: ListenerKind,
    /// The `name` in the peer's CONNECT.
    pub name: Box<str>,
    /// The user; empty for none.
    pub user: Box<str>,
    /// The account to which the connection is bound.
    pub account: AccountId,
    /// The permissions of the user.
    pub permissions: Option<Arc<Permissions>>,
}

/// An accepted connection on its way to the shard that has its session.
pub struct Handover {
    /// The connection.
    pub connection: Connection,
    /// The session that the peer wants to continue.
    pub claim: Claim,
    /// The identity with which the peer has authenticated on the new connection.
    pub identity: PeerIdentity,
}
