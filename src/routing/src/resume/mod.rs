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
//! The handshakes are described in [`ringmesh_proto::resume`]. A shard dials, authenticates and
//! moves connections; this module does no I/O.
//!
//! Acknowledgements never slow a sender. They travel behind the peer's own data, so they are held
//! up whenever this side stops reading, and waiting for them could stall both directions. At the
//! link's limit, a connected session [forgets](crate::outbound::Link::trim_retained) its oldest
//! output instead. It then cannot be resumed until the peer has caught up.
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
use ringmesh_proto::resume::{Claim, SessionLine, Ticket};
use ringmesh_ring::{OwnedSocket, Segment, Time};

use self::frame::{FrameReader, Header, Piece};
use self::recovery::Recovery;
pub use self::recovery::{Due, Loss, Role};
use self::replay::ReplayBuffer;
use crate::mailbox::ListenerKind;
use crate::outbound::{Eviction, Pool, Wire};

/// The input that is acknowledged without waiting for a frame of data or a heartbeat. More would
/// push the peer's blocks out of its CPU cache, and less would cost more sends.
const ACKNOWLEDGE_BYTES: u64 = 256 << 10;

/// One side of a resumable session.
pub struct Resumable {
    /// The accepting side issues it, and the dialling side has it from the start.
    ticket: Ticket,
    /// The latest attempt that the dialling side has made, or that the accepting side has admitted.
    attempt: u64,
    input: Input,
    output: Output,
    replay: ReplayBuffer,
    recovery: Recovery,
    /// The bytes of data that have been passed to the protocol.
    received: u64,
    /// The value of `received` in the last header that was sent.
    reported: u64,
    /// A header must be sent even if there is no data.
    is_header_due: bool,
    /// One side is closing the session, so it ends with its connection.
    is_ending: bool,
    /// The length of an outage that has ended, until the shard takes it.
    recovered_after: Option<Duration>,
    /// When the earliest timer fires that the shard has been asked for.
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
    /// unframed. `random` is a number from 0 to 1.
    #[must_use]
    pub fn new(
        role: Role,
        ticket: Ticket,
        window: Duration,
        mut lines: Vec<u8>,
        random: f64,
        now: Time,
    ) -> Self {
        let issued = (role != Role::Dials).then_some(ticket);
        SessionLine::Start { window, ticket: issued }.encode(&mut lines);
        Self {
            ticket,
            attempt: 0,
            input: Input::Plain,
            output: Output::Starting(lines),
            replay: ReplayBuffer::default(),
            recovery: Recovery::new(role, window, random, now),
            received: 0,
            reported: 0,
            is_header_due: true,
            is_ending: false,
            recovered_after: None,
            timer_at: None,
        }
    }

    /// What this side does about a fault.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.recovery.role
    }

    /// The longest fault that the session outlasts.
    #[must_use]
    pub const fn window(&self) -> Duration {
        self.recovery.window
    }

    /// Whether the session would outlive its connection.
    #[must_use]
    pub const fn can_resume(&self) -> bool {
        self.has_framed_input() && !self.is_ending
    }

    /// Whether the connection has failed, and no other has replaced it yet.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.recovery.is_down()
    }

    /// When the connection failed, until a new one is known to work.
    #[must_use]
    pub fn outage_since(&self) -> Option<Time> {
        self.recovery.outage_since()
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
    /// Handles the peer's `+OK SESSION`: the shorter window applies. Returns false if it has sent
    /// one before.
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
    pub const fn on_input(&mut self, now: Time) {
        self.recovery.on_input(now);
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
                    self.is_header_due |= self.received - self.reported >= ACKNOWLEDGE_BYTES;
                    return Ok(Some(data));
                }
            }
        }
        Ok(None)
    }

    fn on_header(&mut self, pool: &mut Pool, header: Header) -> Result<(), SessionError> {
        self.is_ending |= header.is_ending;
        if matches!(self.output, Output::AwaitingOffset) {
            self.replay.rewind(pool, header.received)?;
            self.output = Output::Framed;
        } else {
            self.replay.acknowledge(pool, header.received)?;
        }
        if let Some(outage) = self.recovery.on_frame() {
            self.recovered_after = Some(outage);
        }
        Ok(())
    }

    /// The length of the outage that the latest input has ended, if any.
    pub const fn take_recovery(&mut self) -> Option<Duration> {
        self.recovered_after.take()
    }
}

/// Output.
impl Resumable {
    /// Whether frames can be sent.
    #[must_use]
    pub fn can_send(&self) -> bool {
        !self.is_down() && !matches!(self.output, Output::AwaitingOffset)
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

    /// Turns `segments` into the next frame. They are new output if the session
    /// [takes](Self::takes_output) any, and otherwise empty; about `bytes` are then sent again.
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
        Header { len, received: self.received, is_ending: self.is_ending }.encode(&mut head);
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
    /// Records that the connection has failed, or is about to be replaced. Input that is left on it
    /// still counts. Returns whether this begins an outage.
    pub fn on_loss(&mut self, now: Time, loss: Loss) -> bool {
        self.recovery.on_loss(now, loss)
    }

    /// Whether the link must stay open although it has `waited` this long for a PONG or for a
    /// write to make progress. A timeout cannot tell a fault from a peer that hangs, so none ends a
    /// session before its window does.
    #[must_use]
    pub fn excuses(&self, waited: Duration) -> bool {
        self.can_resume() && self.recovery.excuses(waited)
    }

    /// The time for which the shard must set a timer, unless it has been asked for an earlier one.
    /// Call it after anything that changes the recovery state. Reads and writes do not.
    pub fn take_timer(&mut self) -> Option<Time> {
        let deadline = self.can_resume().then(|| self.recovery.deadline())?;
        if self.timer_at.is_some_and(|at| at <= deadline) {
            return None;
        }
        self.timer_at = Some(deadline);
        self.timer_at
    }

    /// Handles a timer. There may be [work](Self::has_work) afterwards.
    pub fn on_timer(&mut self, now: Time) -> Option<Due> {
        // Timers cannot be cancelled, so one that was superseded must not start a chain of its own.
        self.timer_at.take_if(|at| *at <= now)?;
        if self.recovery.take_heartbeat(now) {
            self.is_header_due = true;
            self.replay.shrink();
        }
        self.recovery.poll(now).filter(|due| self.can_resume() || *due != Due::Attempt)
    }

    /// Records the end of an attempt that has not led to [`reconnect`](Self::reconnect).
    pub fn on_attempt_failed(&mut self) {
        self.recovery.on_attempt_ended();
    }

    /// Records that a dial has timed out or found no way to the peer's host.
    pub const fn on_unreachable(&mut self) {
        self.recovery.on_unreachable();
    }

    /// The claim for an attempt that has reached the peer. `None` if this side does not dial, or if
    /// its connection has recovered meanwhile.
    pub fn claim(&mut self, now: Time) -> Option<Claim> {
        if self.role() != Role::Dials || !self.can_resume() || !self.recovery.needs_attempt(now) {
            return None;
        }
        self.attempt += 1;
        Some(Claim { ticket: self.ticket, attempt: self.attempt })
    }

    /// Checks the claim of a peer that has authenticated as the session's.
    ///
    /// # Errors
    /// The new connection must be closed. The session is unaffected.
    pub fn admit(&mut self, claim: &Claim) -> Result<(), Refusal> {
        if self.role() == Role::Dials || !self.can_resume() || claim.ticket != self.ticket {
            return Err(Refusal::Unknown);
        }
        if claim.attempt <= self.attempt {
            return Err(Refusal::Superseded);
        }
        self.attempt = claim.attempt;
        Ok(())
    }

    /// Continues on a new connection. No more input of the [lost](Self::on_loss) one may follow.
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
        debug_assert!(self.is_down(), "the previous connection may still be sending");
        if let Some(offset) = offset {
            self.replay.rewind(pool, offset)?;
            // The attempt counts as failed until a frame arrives, so that a connection which dies
            // at once is redialled with a backoff.
            self.recovery.on_attempt_ended();
        }
        self.recovery.on_reconnected(now);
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

/// As whom a peer has authenticated. A session continues only for the same.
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
    /// As whom it has authenticated.
    pub identity: PeerIdentity,
}
