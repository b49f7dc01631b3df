//! The two directions of one connection's socket, as far as bytes and flow are concerned.
//!
//! A link knows what is in flight on its socket, what waits to leave, and how the peer keeps up. It
//! knows no protocol. Links of a shard live in a [`LinkTable`]; a slot's index and generation are the
//! connection's token.

use std::time::Duration;

use ring::{BULK_PIECE_MAX, Batch, Op, OwnedSocket, PIECE_MAX, Segment, Socket, Time, Token};

use crate::ids::{AccountId, ConnSlot};
use crate::permissions::Guard;
use crate::subject::SharedName;
use crate::transport::Transport;

use super::account_queues::AccountQueues;
use super::mqtt::MqttLink;
use super::outflow::{Narrow, Outflow};
use super::pool::Pool;
use super::queue::Queue;

/// Bytes of a route's messages that are handed to its socket at a time while that has no room for more:
/// few, so that control and other accounts overtake what waits.
const ROUTE_BATCH_BYTES: usize = 256 << 10;
/// Bytes for a client that are sealed at a time, and in one piece: with what sealing adds, a piece fills a
/// block of the pool.
const SEALED_BATCH_BYTES: usize = 256 << 10;
const SEALED_PIECE_BYTES: usize = 48 << 10;
const SEALED_EXTRA_BYTES: usize = 1 << 10;
/// The same while the socket takes everything: no less than a turn brings in, or the queue would grow
/// out of the processor's cache although the wire is free.
const ROUTE_BATCH_BYTES_FREE: usize = 1 << 20;

/// How much may wait for one connection, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct OutboundLimits {
    /// Bytes above which the connection is closed as a slow consumer.
    pub max_pending: usize,
    /// How long bytes may wait while none leave.
    pub write_deadline: Duration,
}

/// Numbers of waiting bytes by which a recipient is judged.
///
/// The engine's back-pressure chooses them. They are compared here, because that is done for each message.
#[derive(Clone, Copy, Debug)]
pub struct PendingMarks {
    /// Above this a recipient is slow while its socket refuses bytes.
    pub high_water: usize,
    /// Above this it is slow although its socket refuses nothing.
    pub slow_anyway: usize,
    /// Above this it misses messages, where no publisher waits for it.
    pub drop: usize,
    /// Above this a client's connection is closed; of a route the publisher is paused that has most in it.
    pub max: usize,
    /// Over a narrow wire the high-water mark is what that carries in this time,
    pub narrow_millis: u64,
    /// and at least this.
    pub narrow_min: usize,
}

impl PendingMarks {
    /// The high-water mark of a recipient.
    #[must_use]
    pub fn high_water_of(&self, link: &Link) -> usize {
        let narrow = link.narrow().map(|narrow| self.narrow_high_water(narrow));
        narrow.map_or(self.high_water, |narrow| narrow.min(self.high_water))
    }

    fn slow_anyway_of(&self, link: &Link) -> usize {
        let narrow = link.narrow().map(|narrow| self.narrow_high_water(narrow) * 3);
        narrow.map_or(self.slow_anyway, |narrow| narrow.min(self.slow_anyway))
    }

    fn narrow_high_water(&self, narrow: Narrow) -> usize {
        narrow.bytes_in(self.narrow_millis).max(self.narrow_min)
    }
}

/// How far the end of a connection has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Closing {
    /// It has not begun.
    #[default]
    No,
    /// What is queued still leaves, then the sending direction ends.
    Draining,
    /// The sending direction has ended; what the peer still sends is read and forgotten.
    Lingering,
    /// Both directions end; waits for the last completions.
    Ending,
    /// The socket is closed; subscriptions are still in the tables.
    Gone,
}

/// The receive of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReceiveState {
    /// None is in flight.
    #[default]
    Idle,
    /// One that goes on until it is cancelled.
    Continuous,
    /// One that brings a piece of bulk, and ends.
    Once,
    /// One that was cancelled and has not ended.
    Cancelled,
}

/// The send of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SendState {
    /// None is in flight.
    #[default]
    Idle,
    /// One is, or the wait for room before it.
    InFlight,
    /// None is, and the socket has said that it has room.
    HasRoom,
}

/// The bytes on the wire, as the connection's own bytes become them.
#[derive(Default)]
pub enum Wire {
    /// They are the same.
    #[default]
    Plain,
    /// A layer is awaited or being agreed: bytes that come in are for that.
    Agreeing,
    /// They pass through these layers.
    Sealed(Box<Transport>),
}

impl Wire {
    /// The layers.
    #[must_use]
    pub fn transport(&self) -> Option<&Transport> {
        match self {
            Self::Sealed(transport) => Some(transport),
            Self::Plain | Self::Agreeing => None,
        }
    }

    /// The layers.
    pub fn transport_mut(&mut self) -> Option<&mut Transport> {
        match self {
            Self::Sealed(transport) => Some(transport),
            Self::Plain | Self::Agreeing => None,
        }
    }

    /// From now on there are layers, if there were none.
    pub fn add_layers(&mut self) {
        if self.transport().is_none() {
            *self = Self::Sealed(Box::default());
        }
    }
}

/// How a connection is received from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Inflow {
    /// Everything that comes, in small pieces.
    #[default]
    Light,
    /// One piece after the other, each of at most this many bytes: as many as its share of a turn is enough
    /// for.
    Bulk(u32),
    /// One piece after the other, all of them small: what it sends goes over a narrow wire and had to wait,
    /// and much of it at once would keep from their turn those whose messages do not.
    Narrow,
}

impl Inflow {
    /// The bytes of a handshake come one short piece after the other, so that strangers cost little memory.
    pub const HANDSHAKE: Self = Self::Bulk(PIECE_OF_HANDSHAKE);

    /// A piece of this length has come in.
    #[must_use]
    pub fn after(self, len: usize) -> Self {
        match self {
            Self::Light if len >= PIECE_MAX => Self::Bulk(PIECE_FIRST),
            Self::Bulk(_) if len < PIECE_OF_LITTLE => Self::Light,
            // A piece shorter than that was all there was.
            Self::Narrow if len < PIECE_MAX => Self::Light,
            Self::Light | Self::Bulk(_) | Self::Narrow => self,
        }
    }

    /// Of the last piece, `len` bytes long, the turn's share was not enough for the `rest`.
    #[must_use]
    pub fn adapted(self, len: usize, rest: usize) -> Self {
        let Self::Bulk(most) = self else { return self };
        let next = match len.saturating_sub(rest) {
            used if rest > 0 => used,
            used if used >= most as usize => used * 2,
            _ => return self,
        };
        Self::Bulk(u32::try_from(next.clamp(PIECE_MAX, BULK_PIECE_MAX)).unwrap_or(most))
    }

    /// The receive that brings the next bytes.
    #[must_use]
    pub const fn receive(self, socket: Socket) -> Op {
        match self {
            Self::Light => Op::Receive { socket },
            Self::Bulk(most) => Op::ReceiveOnce { socket, most },
            Self::Narrow => Op::ReceiveOnce { socket, most: PIECE_FIRST },
        }
    }
}

/// Longer than what most clients say in a handshake.
const PIECE_OF_HANDSHAKE: u32 = 16 << 10;
/// The first piece of bulk, and each from a sender to a narrow wire.
const PIECE_FIRST: u32 = 64 << 10;
/// Bulk has ended when less than that comes.
const PIECE_OF_LITTLE: usize = 8 << 10;

/// The part of a link that only a leaf node has.
#[derive(Debug, Default)]
pub struct LeafLink {
    /// The number of its cluster: a message does not go back to where it came from.
    pub cluster: u32,
    /// Its name, as other servers are told; `None` for a hub.
    pub cluster_name: Option<SharedName>,
    /// It is a hub of this server. Other members of this server's cluster have connections of their own to it.
    pub is_hub: bool,
    /// Filters of subjects that it does not want.
    pub denied: Vec<String>,
    /// The largest message that it takes, where it has said so.
    pub max_payload: Option<u32>,
}

/// See the module's documentation.
pub struct Link {
    /// The name of its socket.
    pub socket: Socket,
    /// The socket itself, until it is closed.
    owned: Option<OwnedSocket>,
    /// Bytes that wait to leave; of a route those that leave next, as they go over the wire.
    pub queue: Queue,
    /// Bytes that wait to leave by a route, by account.
    pub account_queues: Option<Box<AccountQueues>>,
    /// How fast a route's bytes leave, where there is a real wire.
    pub outflow: Option<Box<Outflow>>,
    /// Layers between the connection's bytes and those on the wire.
    pub wire: Wire,
    /// The permissions of a client's user, if it has any.
    pub guard: Option<Box<Guard>>,
    /// Rules for the messages that a leaf node gets; `None` for all other connections.
    pub leaf: Option<Box<LeafLink>>,
    /// The server of another cluster is at the other end.
    pub is_gateway: bool,
    /// State of a client that speaks MQTT; `None` for all other connections.
    pub mqtt: Option<Box<MqttLink>>,
    /// Lines to the server at the other end name the account.
    pub names_accounts: bool,
    /// The server at the other end knows the mark of messages that only their queue groups get.
    pub takes_passed_on: bool,
    /// The server behind it delivers no message that only shows its way.
    pub takes_probes: bool,
    /// The bytes of `queue` that the server's sum of waiting bytes has been told.
    pub counted_bytes: usize,
    /// Since when no byte left, while some wait.
    pub progress_at: Time,
    /// Since when the batch that is leaving has been leaving.
    pub batch_at: Time,
    /// The upper bound of when what is in flight came in.
    pub came_at: Time,
    /// When a message last left.
    pub active_at: Time,
    /// Messages handed to the queue.
    pub out_msgs: u64,
    /// Bytes of headers and payload handed to the queue.
    pub out_bytes: u64,
    /// The peer understands message headers.
    pub headers: bool,
    /// How far the end has come.
    pub closing: Closing,
    /// This turn has brought it messages.
    pub has_messages: bool,
    /// Subscriptions of it are still in the tables, although it ends.
    pub is_tearing_down: bool,
    /// Its receive.
    pub receive: ReceiveState,
    /// How its next bytes will be received.
    pub inflow: Inflow,
    /// Its send.
    pub send: SendState,
    /// The socket took less than it was offered last time, or the wire is narrow and more waits.
    pub refused: bool,
    /// A connection waits until less is queued here.
    pub is_awaited: bool,
    /// Stands on the list of links to flush.
    pub dirty: bool,
    /// A write-deadline timer is running.
    pub timed: bool,
    /// A peer behind a real network: sends without copying may pay.
    pub zero_copy: bool,
}

impl Link {
    /// Counts messages that are handed to the queue, and the bytes of their headers and payloads.
    pub fn count_out(&mut self, messages: u64, bytes: u64) {
        self.out_msgs += messages;
        self.out_bytes += bytes;
        self.has_messages = true;
    }

    /// A link to a fresh socket.
    #[must_use]
    pub fn new(socket: OwnedSocket, now: Time, zero_copy: bool) -> Self {
        Self {
            socket: socket.id(),
            owned: Some(socket),
            queue: Queue::default(),
            account_queues: None,
            outflow: None,
            wire: Wire::Plain,
            guard: None,
            leaf: None,
            is_gateway: false,
            mqtt: None,
            names_accounts: false,
            takes_passed_on: false,
            takes_probes: false,
            counted_bytes: 0,
            progress_at: now,
            batch_at: now,
            came_at: now,
            active_at: Time::ZERO,
            out_msgs: 0,
            out_bytes: 0,
            headers: false,
            closing: Closing::No,
            has_messages: false,
            is_tearing_down: false,
            receive: ReceiveState::Idle,
            inflow: Inflow::Light,
            send: SendState::Idle,
            refused: false,
            is_awaited: false,
            dirty: false,
            timed: false,
            zero_copy,
        }
    }

    /// Whether a receive is in flight.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        self.receive != ReceiveState::Idle
    }

    /// Whether a send is in flight, or the wait for room before it.
    #[must_use]
    pub fn is_sending(&self) -> bool {
        self.send == SendState::InFlight
    }

    /// Takes the socket, to be closed.
    pub const fn take_socket(&mut self) -> Option<OwnedSocket> {
        self.owned.take()
    }

    /// Bytes that have not left yet.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.queue.pending_bytes()
            + self.account_queues.as_ref().map_or(0, |queues| queues.pending_bytes())
    }

    /// In how many pieces they lie; those that are in flight are one.
    #[must_use]
    pub fn chunks(&self) -> usize {
        usize::from(self.is_sending()) + self.queue.chunks()
    }

    /// Where an account's messages are appended.
    pub fn queue_of(&mut self, account: AccountId) -> &mut Queue {
        let is_narrow = self.narrow().is_some();
        let Some(account_queues) = &mut self.account_queues else { return &mut self.queue };
        let queue = account_queues.queue(account);
        queue.is_narrow = is_narrow;
        queue
    }

    /// Where answers and what else precedes messages is appended.
    pub fn control_queue(&mut self) -> &mut Queue {
        match &mut self.account_queues {
            Some(account_queues) => &mut account_queues.control,
            None => &mut self.queue,
        }
    }

    /// By how much the bytes that wait in memory of this link alone have changed since they were counted
    /// last.
    pub fn count_bytes(&mut self) -> isize {
        let account_queues = self.account_queues.as_ref().map_or(0, |queues| queues.own_bytes());
        let now = self.queue.own_bytes() + account_queues;
        let before = std::mem::replace(&mut self.counted_bytes, now);
        now.cast_signed().wrapping_sub(before.cast_signed())
    }

    /// Whether the recipient does not keep up with an account's messages: its socket refuses bytes
    /// while much is queued.
    #[must_use]
    pub fn is_slow(&self, account: AccountId, marks: &PendingMarks) -> bool {
        let pending = self.pending_of(account);
        pending > marks.high_water_of(self)
            && (self.refused || pending > marks.slow_anyway_of(self))
    }

    /// Bytes of an account's messages that wait.
    #[must_use]
    pub fn pending_of(&self, account: AccountId) -> usize {
        match &self.account_queues {
            Some(account_queues) => account_queues.pending_of(account),
            None => self.queue.pending_bytes(),
        }
    }

    /// The route's wire, where that carries little.
    #[must_use]
    pub fn narrow(&self) -> Option<Narrow> {
        self.outflow.as_ref().and_then(|outflow| outflow.narrow())
    }

    /// Whether no other account has more waiting for this route.
    #[must_use]
    pub fn is_heaviest(&self, account: AccountId) -> bool {
        self.account_queues.as_ref().is_none_or(|queues| queues.is_heaviest(account))
    }

    /// Whether what leaves next is not to be chosen before the socket has room: on a narrow wire, where
    /// what has been chosen is over only after long, and what comes meanwhile may overtake the rest.
    #[must_use]
    pub fn awaits_room(&self) -> bool {
        let may_wait = self.refused && self.send != SendState::HasRoom && self.narrow().is_some();
        may_wait && !self.queue.has_rest() && self.has_work()
    }

    /// Whether something is there to be sent.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.queue.has_work()
            || self.account_queues.as_ref().is_some_and(|queues| queues.has_work())
    }

    /// Bytes have left, with or without the socket having refused some. Says whether it is time to look
    /// how much the socket should hold.
    pub fn note_outflow(&mut self, now: Time, bytes: usize, whole: bool) -> bool {
        let Some(mut outflow) = self.outflow.take() else { return false };
        outflow.note(now, bytes, whole, self.has_work());
        let is_due = self.refused && outflow.is_look_due(now);
        self.outflow = Some(outflow);
        is_due
    }

    /// Moves what leaves next from a route's queues to its queue, once that is empty: not too much, so
    /// that control still overtakes what waits. By `clock` sealing is measured.
    pub fn refill(&mut self, pool: &mut Pool, clock: &dyn Fn() -> Time) {
        let narrow = self.narrow();
        let Some(account_queues) = &mut self.account_queues else {
            return self.seal_and_weigh(pool, clock);
        };
        if self.queue.has_work() || !account_queues.has_work() {
            return;
        }
        let mut segments = pool.list();
        let usual = if self.refused { ROUTE_BATCH_BYTES } else { ROUTE_BATCH_BYTES_FREE };
        let shrinks = self.wire.transport().map_or(1, |transport| transport.shrinks_to_one_in());
        let most = narrow.map_or(usual, |narrow| usual.min(narrow.batch_bytes() * shrinks));
        account_queues.take(pool, most, &mut segments);
        if self.wire.transport().is_none_or(|transport| transport.is_plain()) {
            return self.append_sealed(pool, segments);
        }
        let plain = segments.iter().map(Segment::len).sum();
        let before = self.wire.transport().map(|transport| transport.counts());
        let began = clock();
        self.append_sealed(pool, segments);
        let ended = clock();
        if let Some(account_queues) = &mut self.account_queues {
            account_queues.sealing.note(plain, ended - began);
        }
        if let (Some(transport), Some(before)) = (self.wire.transport_mut(), before) {
            transport.weigh(ended, before, ended - began);
        }
    }

    /// Seals what leaves next to a client. Where that is compressed, notes what it costs.
    fn seal_and_weigh(&mut self, pool: &mut Pool, clock: &dyn Fn() -> Time) {
        let counts = |link: &Self| {
            let transport = link.wire.transport().filter(|it| it.level().is_some());
            transport.map(Transport::counts)
        };
        let Some(before) = counts(self) else { return self.seal_next(pool) };
        let began = clock();
        self.seal_next(pool);
        let ended = clock();
        if let Some(transport) = self.wire.transport_mut() {
            transport.weigh(ended, before, ended - began);
        }
    }

    /// Has what waits for a client leave as the layers of now make it: others come on top of them.
    pub fn seal_before_more(&mut self, pool: &mut Pool) {
        self.wire.add_layers();
        self.seal_next(pool);
    }

    /// Seals what leaves next to a client, in large pieces; what waits longer waits plain.
    fn seal_next(&mut self, pool: &mut Pool) {
        let Some(transport) = self.wire.transport_mut() else { return };
        if self.queue.has_rest() {
            return;
        }
        let (mut sealed, mut plain, mut taken) = (pool.list(), pool.list(), 0);
        while taken < SEALED_BATCH_BYTES && self.queue.has_work() {
            let piece = self.queue.drain_to(pool, SEALED_PIECE_BYTES, &mut plain);
            let mut block = pool.block(piece + SEALED_EXTRA_BYTES);
            let slices = plain.iter().map(Segment::as_slice);
            // Fails only where the keys are worn out: then nothing leaves, and the peer sees the end.
            let _ = transport.seal(&mut pool.scratch, slices, &mut block);
            let next = pool.list();
            pool.recycle(Batch::new(std::mem::replace(&mut plain, next)));
            sealed.push(Segment::Own(block));
            taken += piece;
        }
        let is_last = self.closing != Closing::No && !self.queue.has_work();
        if is_last || transport.wants_write() {
            let mut block = pool.block(0);
            if is_last {
                transport.close(&mut block);
            } else {
                transport.take_wire(&mut block);
            }
            sealed.push(Segment::Own(block));
        }
        pool.recycle(Batch::new(plain));
        self.queue.put_first(pool, sealed);
    }

    /// Hands what waits in the control queue to the queue as it is, ahead of any sealing.
    pub fn release_control(&mut self, pool: &mut Pool) {
        if let Some(account_queues) = &mut self.account_queues {
            let mut segments = pool.list();
            account_queues.control.drain_to(pool, usize::MAX, &mut segments);
            self.append_sealed(pool, segments);
        }
    }

    /// Appends what a layer of the transport has to say of its own.
    pub fn answer_handshake(&mut self, pool: &mut Pool) {
        if let Some(transport) = self.wire.transport_mut()
            && transport.wants_write()
        {
            let mut block = pool.block(0);
            transport.take_wire(&mut block);
            self.queue.append_block(pool, block);
        }
    }

    /// Seals segments and appends what they leave as.
    fn append_sealed(&mut self, pool: &mut Pool, mut segments: Vec<Segment>) {
        match self.wire.transport_mut() {
            Some(transport) if !transport.is_plain() => {
                let plain = segments.iter().map(Segment::len).sum::<usize>();
                let mut block = pool.block(plain);
                let slices = segments.iter().map(Segment::as_slice);
                // A handshake that keeps too much waiting is ended by its own timer.
                let sealed = transport.seal(&mut pool.scratch, slices, &mut block);
                debug_assert!(sealed.is_ok() || transport.is_handshaking(), "TLS takes its input");
                self.queue.append_block(pool, block);
            }
            Some(_) | None => self.queue.append_all(pool, &mut segments),
        }
        pool.recycle(Batch::new(segments));
    }

    /// Drops everything that is not in flight.
    pub fn discard(&mut self, pool: &mut Pool) {
        self.queue.discard(pool);
        if let Some(account_queues) = &mut self.account_queues {
            account_queues.discard(pool);
        }
    }

    /// Whether bytes wait, and some left not longer than `within` ago.
    #[must_use]
    pub fn drains(&self, now: Time, within: Duration) -> bool {
        self.pending_bytes() > 0 && now - self.progress_at < within
    }

    /// For how long its socket has taken none of the bytes that it was offered.
    #[must_use]
    pub fn stuck_for(&self, now: Time) -> Duration {
        let is_stuck = self.refused || self.is_sending();
        if is_stuck { now - self.progress_at } else { Duration::ZERO }
    }
}

/// The links of one shard.
#[derive(Default)]
pub struct LinkTable {
    places: Vec<Place>,
    free: Vec<ConnSlot>,
    dirty: Vec<ConnSlot>,
    /// Links that are still dirty after a flush.
    postponed: Vec<ConnSlot>,
    /// Memory of all queues.
    pub pool: Pool,
}

#[derive(Default)]
struct Place {
    generation: u32,
    link: Option<Box<Link>>,
}

impl LinkTable {
    /// Puts a link into a free slot.
    pub fn insert(&mut self, link: Link) -> Token {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.places.push(Place::default());
            ConnSlot::at(self.places.len() - 1)
        });
        let place = &mut self.places[slot.index()];
        place.link = Some(Box::new(link));
        slot.token(place.generation)
    }

    /// Takes the link out; its token never names another one.
    pub fn remove(&mut self, slot: ConnSlot) -> Option<Box<Link>> {
        let place = self.places.get_mut(slot.index())?;
        let link = place.link.take()?;
        place.generation = (place.generation + 1) & 0x00ff_ffff;
        self.free.push(slot);
        Some(link)
    }

    /// The link in a slot.
    #[must_use]
    pub fn at(&self, slot: ConnSlot) -> Option<&Link> {
        self.places.get(slot.index())?.link.as_deref()
    }

    /// The link in a slot.
    pub fn at_mut(&mut self, slot: ConnSlot) -> Option<&mut Link> {
        self.places.get_mut(slot.index())?.link.as_deref_mut()
    }

    /// The link that a token names, unless it is gone.
    pub fn get_mut(&mut self, token: Token) -> Option<&mut Link> {
        let place = self.places.get_mut(ConnSlot::of(token).index())?;
        (place.generation == token.generation).then_some(place.link.as_deref_mut()).flatten()
    }

    /// Whether the token's link is there.
    #[must_use]
    pub fn is_live(&self, token: Token) -> bool {
        self.places
            .get(ConnSlot::of(token).index())
            .is_some_and(|place| place.generation == token.generation && place.link.is_some())
    }

    /// The token of the link in a slot.
    #[must_use]
    pub fn token(&self, slot: ConnSlot) -> Token {
        slot.token(self.places.get(slot.index()).map_or(0, |place| place.generation))
    }

    /// Whether there is a link in a slot, and it is not being closed.
    #[must_use]
    pub fn is_open(&self, slot: ConnSlot) -> bool {
        self.at(slot).is_some_and(|link| link.closing == Closing::No)
    }

    /// A queue to append to, and the memory for it. The link is flushed at the end of the turn.
    /// `None` when the link is gone or is being closed.
    pub fn writer(&mut self, slot: ConnSlot) -> Option<(&mut Link, &mut Pool)> {
        let link = self.places.get_mut(slot.index())?.link.as_deref_mut()?;
        if link.closing != Closing::No {
            return None;
        }
        if !link.dirty {
            link.dirty = true;
            self.dirty.push(slot);
        }
        Some((link, &mut self.pool))
    }

    /// The link in a slot together with the memory of all queues.
    pub fn with_pool(&mut self, slot: ConnSlot) -> Option<(&mut Link, &mut Pool)> {
        let link = self.places.get_mut(slot.index())?.link.as_deref_mut()?;
        Some((link, &mut self.pool))
    }

    /// Puts a link on the list of those to flush.
    pub fn touch(&mut self, slot: ConnSlot) {
        if let Some(link) = self.places.get_mut(slot.index()).and_then(|place| place.link.as_mut())
            && !link.dirty
        {
            link.dirty = true;
            self.dirty.push(slot);
        }
    }

    /// Leaves a link that was taken to be flushed for the next turn.
    pub fn postpone_flush(&mut self, slot: ConnSlot) {
        self.postponed.push(slot);
    }

    /// The links to flush; give the list back with [`restore_dirty`](Self::restore_dirty).
    pub fn take_dirty(&mut self) -> Vec<ConnSlot> {
        std::mem::take(&mut self.dirty)
    }

    /// Gives the list back, for its memory. Links that became dirty meanwhile stay on it.
    pub fn restore_dirty(&mut self, mut list: Vec<ConnSlot>) {
        list.clear();
        list.append(&mut self.postponed);
        list.append(&mut self.dirty);
        self.dirty = list;
    }

    /// Whether any link must be flushed.
    #[must_use]
    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// All links that are there, with their slots.
    pub fn iter(&self) -> impl Iterator<Item = (ConnSlot, &Link)> {
        let places = self.places.iter().enumerate();
        places.filter_map(|(index, place)| Some((ConnSlot::at(index), place.link.as_deref()?)))
    }

    /// How many links there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
