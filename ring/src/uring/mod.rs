//! The io_uring backend, in single-issuer mode with deferred task running.
//!
//! Non-blocking sends use `IOSQE_CQE_SKIP_SUCCESS`: the kernel executes them inline and posts a
//! completion only on a short write or an error. One `io_uring_enter` per turn therefore submits
//! all sends and collects all completions, and also sleeps unless the ring is busy polling. Other
//! operations complete as usual. A send that posts no completion on success is called *silent*.
//!
//! Invariant: memory that the kernel may access (batches, addresses, receive buffers) is owned here
//! until the final completion. Dropping the ring waits for those completions.

mod buffers;
mod files;
mod fixed;
mod probe;
mod queue;
mod sends;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use io_uring::{IoUring, cqueue, opcode, squeue, types};

use crate::busy_poll::PollPolicy;
use crate::clock::clock;
use crate::registered::registration::Registration;
use crate::send_buffer::SendBuffers;
use crate::socket::{self, close};
use crate::{
    Batch, BusyPoll, Completion, Counters, Direction, Doorbell, EndReason, Errno, FileOp, Op,
    Outcome, OwnedSocket, RegisteredPool, Ring, SendMode, Socket, TcpStats, Time, Token,
};
use buffers::Buffers;
use files::Files;
use queue::Queues;
use sends::Sends;

pub use probe::{StartError, probe, probe_pool};

const SQ_ENTRIES: u32 = 512;
const CQ_ENTRIES: u32 = 4096;
/// A turn stops collecting after this many completions, to bound its latency.
const TURN_COMPLETIONS: usize = 256;

/// Options of the io_uring backend.
#[derive(Clone, Copy, Debug, Default)]
pub struct UringOptions {
    /// Whether waits poll first.
    pub busy_poll: BusyPoll,
}

/// A [`Ring`] backed by io_uring. Bound to the thread that created it.
pub struct Uring {
    // Dropped in this order: the queues first, then what the kernel may read and write.
    queues: Queues,
    buffers: Buffers,
    bulk_buffers: Buffers,
    sends: Sends,
    files: Files,
    registration: Registration,
    dials: Vec<Option<Dial>>,
    /// Completions collected during `push`, when a full submission queue had to be flushed.
    early: Vec<Completion>,
    policy: PollPolicy,
    send_buffers: SendBuffers,
    counters: Counters,
    doorbell: Doorbell,
    wake: File,
    wake_armed: bool,
    /// Whether the doorbell ended this turn's wait.
    rung: bool,
    wake_count: Box<u64>,
    now: Time,
}

struct Dial {
    token: Token,
    socket: OwnedSocket,
    address: Box<libc::sockaddr_storage>,
}

/// The kind of operation that a completion belongs to: the top byte of its user data.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Kind {
    Ignored = 0,
    Accept = 1,
    Receive = 2,
    Send = 3,
    Connect = 4,
    Wake = 5,
    Writable = 6,
    File = 7,
    ReceiveOnce = 8,
}

impl Uring {
    /// A ring for the calling thread.
    ///
    /// # Errors
    /// If io_uring is unavailable. The error suggests a remedy.
    pub fn new(options: UringOptions) -> Result<Self, StartError> {
        let ring = build(CQ_ENTRIES).map_err(|error| probe::explain(&error))?;
        let queues = Queues::new(ring);
        let buffers = |group| Buffers::new(&queues, group).map_err(|error| probe::explain(&error));
        let (buffers, bulk_buffers) = (buffers(buffers::SMALL)?, buffers(buffers::LARGE)?);
        let wake = File::from(socket::eventfd().map_err(|error| probe::explain(&error))?);
        let for_bell = wake.try_clone().map_err(|error| probe::explain(&error))?;
        let doorbell = Doorbell::new(Some(for_bell));
        Ok(Self {
            queues,
            buffers,
            bulk_buffers,
            sends: Sends::default(),
            files: Files::new(doorbell.clone()),
            registration: Registration::default(),
            dials: Vec::new(),
            early: Vec::with_capacity(TURN_COMPLETIONS),
            policy: PollPolicy::new(options.busy_poll),
            send_buffers: SendBuffers::default(),
            counters: Counters::default(),
            doorbell,
            wake,
            wake_armed: false,
            rung: false,
            wake_count: Box::new(0),
            now: clock(),
        })
    }

    /// Like [`new`](Self::new), with a [`RegisteredPool`] of `pool_bytes` if the kernel supports
    /// one. See [`RegisteredPool::size_for`].
    ///
    /// # Errors
    /// If io_uring is unavailable. The error suggests a remedy.
    pub fn with_pool(options: UringOptions, pool_bytes: usize) -> Result<Self, StartError> {
        let mut ring = Self::new(options)?;
        if ring.queues.supports_fixed_sends() {
            ring.registration = Registration::new(RegisteredPool::new(pool_bytes));
        }
        Ok(ring)
    }

    /// Queues a submission entry. Any memory that it references must be owned by this ring until
    /// its completion: batches and addresses in slots, the eventfd counter in a box.
    fn push_entry(&mut self, entry: &squeue::Entry) {
        // SAFETY: the ring owns the referenced memory, and its drop waits for the kernel.
        while !unsafe { self.queues.push(entry) } {
            self.flush_submissions();
        }
    }

    /// Flushes the submission queue, saving any completions for the next turn.
    fn flush_submissions(&mut self) {
        let mut early = std::mem::take(&mut self.early);
        // A fatal error recurs in `turn`, which can report it.
        let _ = self.submit_all(&mut early);
        self.early = early;
    }

    fn push_send(&mut self, token: Token, socket: Socket, batch: Batch, mode: SendMode) {
        // Flush before preparing this send, because flushing completes all prepared sends.
        while self.sends.is_full() || self.queues.sq.is_full() {
            self.flush_submissions();
        }
        let mut fixed = None;
        if mode == SendMode::ZeroCopy {
            let slices = batch.slices().take(sends::SLICES_PER_SEND);
            fixed = self.registration.prepare_send(&mut self.queues, slices);
            self.counters.count_zero_copy(fixed.is_some());
        }
        let (slot, entry) = self.sends.prepare(token, socket, batch, mode, fixed);
        self.push_entry(&entry.user_data(user_data(Kind::Send, slot, 0)));
    }

    fn push_file(&mut self, token: Token, op: FileOp) {
        // A write and its linked fsync must be submitted together.
        while self.queues.sq.capacity() - self.queues.sq.len() < files::ENTRIES_MAX {
            self.flush_submissions();
        }
        let is_fixed = matches!(&op, FileOp::Write { bytes, .. }
            if self.registration.prepare_write(&mut self.queues, bytes));
        self.counters.fixed_writes += u64::from(is_fixed);
        let entries = self.files.prepare(token, op, is_fixed, &mut self.early);
        for (entry, slot, stage) in entries.into_iter().flatten() {
            self.push_entry(&entry.user_data(user_data(Kind::File, slot, stage)));
        }
    }

    fn shut_down(&self, socket: Socket, how: Direction) {
        socket::shutdown(socket, how);
        // A shutdown keeps the send queue, so a peer that never reads again would withhold the
        // notification, and with it the buffers and the socket, for ever.
        if how == Direction::Both && self.sends.is_unacknowledged(socket) {
            socket::reset(socket);
        }
    }

    fn push_connect(&mut self, token: Token, address: std::net::SocketAddr) {
        let socket = match socket::new_outbound(address) {
            Ok(socket) => socket,
            Err(error) => {
                self.early.push(Completion { token, outcome: Outcome::ConnectFailed { error } });
                return;
            }
        };
        let (storage, len) = socket::encode_address(address);
        let fd = types::Fd(socket.id().0);
        let dial = Dial { token, socket, address: Box::new(storage) };
        let name: *const libc::sockaddr_storage = &raw const *dial.address;
        let slot = self.dials.iter().position(Option::is_none).unwrap_or_else(|| {
            self.dials.push(None);
            self.dials.len() - 1
        });
        self.dials[slot] = Some(dial);
        let slot = u32::try_from(slot).unwrap_or(u32::MAX);
        let entry = opcode::Connect::new(fd, name.cast(), len).build();
        self.push_entry(&entry.user_data(user_data(Kind::Connect, slot, 0)));
    }

    fn cancel_connect(&mut self, token: Token) {
        let matches = |dial: &Option<Dial>| dial.as_ref().is_some_and(|dial| dial.token == token);
        // The connect may have completed already.
        if let Some(slot) = self.dials.iter().position(matches) {
            let slot = u32::try_from(slot).unwrap_or(u32::MAX);
            let target = user_data(Kind::Connect, slot, 0);
            self.push_silent(opcode::AsyncCancel::new(target).build());
        }
    }

    /// Pushes an operation whose success is not awaited.
    fn push_silent(&mut self, entry: squeue::Entry) {
        let entry = entry.flags(squeue::Flags::SKIP_SUCCESS);
        self.push_entry(&entry.user_data(user_data(Kind::Ignored, 0, 0)));
    }

    /// Collects what is in the completion queue.
    fn reap(&mut self, done: &mut Vec<Completion>) {
        self.queues.cq.sync();
        while let Some(entry) = self.queues.cq.next() {
            self.take(&entry, done);
        }
        self.queues.cq.sync();
    }

    fn take(&mut self, entry: &cqueue::Entry, done: &mut Vec<Completion>) {
        let (kind, index, generation) = split_user_data(entry.user_data());
        let (result, flags) = (entry.result(), entry.flags());
        let token = Token::new(index, generation);
        match kind {
            Some(Kind::Receive) => {
                take_received(&mut self.buffers, token, (result, flags), done);
            }
            Some(Kind::ReceiveOnce) => {
                take_received(&mut self.bulk_buffers, token, (result, flags), done);
            }
            Some(Kind::Send) => self.sends.complete(index, result, flags, done),
            Some(Kind::Accept) => take_accepted(token, result, flags, done),
            Some(Kind::Connect) => self.take_connected(index, result, done),
            Some(Kind::Writable) => done.push(Completion { token, outcome: Outcome::Writable }),
            Some(Kind::File) => self.files.complete(index, generation, result, done),
            Some(Kind::Wake) => self.wake_armed = false,
            Some(Kind::Ignored) | None => {}
        }
    }

    fn take_connected(&mut self, slot: u32, result: i32, done: &mut Vec<Completion>) {
        let Some(dial) = self.dials.get_mut(slot as usize).and_then(Option::take) else { return };
        let outcome = if result >= 0 {
            Outcome::Connected { socket: dial.socket }
        } else {
            close(dial.socket);
            Outcome::ConnectFailed { error: Errno(-result) }
        };
        done.push(Completion { token: dial.token, outcome });
    }

    /// Submits and collects without waiting. Makes no system call if there is no work.
    fn exchange(&mut self, done: &mut Vec<Completion>) -> io::Result<()> {
        while self.queues.has_work() {
            let before = done.len();
            self.submit_all(done)?;
            // Do not loop on the task-run flag alone. A race with another thread can leave it set
            // until new work arrives.
            let made_progress = done.len() > before && done.len() < TURN_COMPLETIONS;
            if !made_progress {
                break;
            }
        }
        Ok(())
    }

    /// Submits all queued entries. Silent sends count as successful only once the submission queue
    /// is empty and any completion overflow has been drained.
    fn submit_all(&mut self, done: &mut Vec<Completion>) -> io::Result<()> {
        loop {
            self.queues.submit()?;
            self.reap(done);
            if self.queues.sq.is_empty() && !self.queues.sq.cq_overflow() {
                break;
            }
        }
        self.sends.conclude(true, done);
        Ok(())
    }

    /// Whether submitting and sleeping can share one system call: only silent sends are queued,
    /// nothing has completed, no polling is due, and there is space for the eventfd read.
    fn may_submit_asleep(&mut self) -> bool {
        self.queues.sq.len() == self.sends.silent()
            && !self.queues.sq.is_full()
            && !self.queues.has_completions()
            && self.policy.poll_until(self.now).is_none()
    }

    /// Polls until something completes, the doorbell rings, or the window ends.
    /// Returns whether the wait is over.
    fn poll(&mut self, deadline: Time, done: &mut Vec<Completion>) -> io::Result<bool> {
        let Some(until) = self.policy.poll_until(self.now) else { return Ok(false) };
        let until = until.min(deadline);
        loop {
            self.exchange(done)?;
            if !done.is_empty() {
                self.counters.spins += 1;
                return Ok(true);
            }
            if self.doorbell.take() {
                self.rung = true;
                self.counters.spins += 1;
                return Ok(true);
            }
            let now = self.clock();
            if now >= until {
                return Ok(now >= deadline);
            }
            if !self.policy.keep_polling(now) {
                self.counters.spin_backoffs += 1;
                return Ok(false);
            }
            std::hint::spin_loop();
        }
    }

    fn sleep(&mut self, deadline: Time, done: &mut Vec<Completion>) -> io::Result<()> {
        if !self.wake_armed {
            let count: *mut u64 = &raw mut *self.wake_count;
            let fd = types::Fd(self.wake.as_raw_fd());
            let entry = opcode::Read::new(fd, count.cast(), 8).build();
            self.push_entry(&entry.user_data(user_data(Kind::Wake, 0, 0)));
            self.wake_armed = true;
        }
        if !self.doorbell.sleep() {
            self.rung = self.doorbell.take();
            return self.exchange(done);
        }
        self.counters.sleeps += 1;
        let slept = self.queues.wait(deadline - self.clock());
        self.doorbell.awake();
        self.rung = self.doorbell.take();
        slept?;
        // Report sends from before the sleep first. Their results are known only after reaping.
        let mut reaped = std::mem::take(&mut self.early);
        self.reap(&mut reaped);
        if self.queues.sq.is_empty() && !self.queues.sq.cq_overflow() {
            self.sends.conclude(false, done);
        } else {
            self.submit_all(&mut reaped)?;
        }
        done.append(&mut reaped);
        self.early = reaped;
        Ok(())
    }
}

impl Ring for Uring {
    fn now(&self) -> Time {
        self.now
    }

    fn clock(&self) -> Time {
        clock()
    }

    fn counters(&self) -> Counters {
        Counters { enters: self.queues.enters, ..self.counters }
    }

    fn push(&mut self, token: Token, op: Op) {
        let Token { index, generation } = token;
        match op {
            Op::Receive { socket } => {
                let entry =
                    opcode::RecvMulti::new(types::Fd(socket.0), buffers::SMALL.number).build();
                self.push_entry(&entry.user_data(user_data(Kind::Receive, index, generation)));
            }
            Op::ReceiveOnce { socket, max } => {
                let entry = opcode::Recv::new(types::Fd(socket.0), std::ptr::null_mut(), max)
                    .buf_group(buffers::LARGE.number)
                    .build()
                    .flags(squeue::Flags::BUFFER_SELECT);
                self.push_entry(&entry.user_data(user_data(Kind::ReceiveOnce, index, generation)));
            }
            Op::Send { socket, batch, mode } => self.push_send(token, socket, batch, mode),
            Op::AwaitWritable { socket } => {
                let events = libc::POLLOUT.cast_unsigned().into();
                let entry = opcode::PollAdd::new(types::Fd(socket.0), events).build();
                self.push_entry(&entry.user_data(user_data(Kind::Writable, index, generation)));
            }
            Op::Accept { listener } => {
                let entry =
                    opcode::AcceptMulti::new(types::Fd(listener.0)).flags(libc::SOCK_CLOEXEC);
                let data = user_data(Kind::Accept, index, generation);
                self.push_entry(&entry.build().user_data(data));
            }
            Op::CancelReceive { .. } => {
                for kind in [Kind::Receive, Kind::ReceiveOnce, Kind::Accept] {
                    let target = user_data(kind, index, generation);
                    self.push_silent(opcode::AsyncCancel::new(target).build());
                }
            }
            Op::Connect { address } => self.push_connect(token, address),
            Op::CancelConnect => self.cancel_connect(token),
            Op::Shutdown { socket, how } => self.shut_down(socket, how),
            Op::TuneSendBuffer { socket, rate } => self.send_buffers.tune(socket.0, rate),
            Op::Close { socket } => {
                let Socket(fd) = socket.id();
                self.send_buffers.remove(fd);
                self.push_silent(opcode::Close::new(types::Fd(fd)).build());
            }
            Op::File(op) => self.push_file(token, op),
        }
    }

    fn turn(&mut self, wait: Duration, done: &mut Vec<Completion>) -> io::Result<()> {
        let wait = wait.min(self.registration.release_if_idle(&mut self.queues, self.now));
        self.buffers.replenish();
        self.bulk_buffers.replenish();
        let before = done.len();
        done.append(&mut self.early);
        self.files.take_from_worker(done);
        let may_wait = done.len() == before && !wait.is_zero();
        if may_wait && self.may_submit_asleep() {
            self.sleep(self.now + wait, done)?;
            self.now = self.clock();
        } else {
            self.exchange(done)?;
            self.now = self.clock();
            self.rung = self.doorbell.take();
            if done.len() == before && !self.rung && !wait.is_zero() {
                let deadline = self.now + wait;
                if !self.poll(deadline, done)? {
                    self.sleep(deadline, done)?;
                }
                self.now = self.clock();
            }
        }
        self.files.take_from_worker(done);
        self.policy.end_turn(self.now, std::mem::take(&mut self.rung), done);
        Ok(())
    }

    fn set_yield(&mut self, is_needed: bool) {
        self.policy.set_yield(is_needed);
    }

    fn discount_arrival(&mut self) {
        self.policy.discount_arrival();
    }

    fn registered_pool(&self) -> RegisteredPool {
        self.registration.pool()
    }

    fn tcp_stats(&self, socket: Socket) -> Option<TcpStats> {
        TcpStats::of(socket)
    }

    fn doorbell(&self) -> Doorbell {
        self.doorbell.clone()
    }

    fn random_seed(&mut self) -> u64 {
        crate::clock::random_seed()
    }
}

impl Drop for Uring {
    fn drop(&mut self) {
        let everything = types::CancelBuilder::any();
        // Kernels without synchronous cancellation cancel when the ring is closed.
        let _ = self.queues.submitter.register_sync_cancel(None, everything);
        let mut done = Vec::new();
        for _ in 0..100 {
            if self.sends.in_flight() + self.files.in_flight() == 0
                && self.dials.iter().all(Option::is_none)
            {
                return;
            }
            let _ = self.queues.wait(Duration::from_millis(10));
            self.reap(&mut done);
            // Do not release the buffers of sends that are still queued.
            if self.queues.sq.is_empty() {
                self.sends.conclude(false, &mut done);
            }
        }
        // The kernel may still access these buffers, so leak them.
        std::mem::forget(std::mem::take(&mut self.sends));
        self.files.leak();
        std::mem::forget(std::mem::take(&mut self.dials));
    }
}

fn build(cq_entries: u32) -> io::Result<IoUring> {
    let built = IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .setup_submit_all()
        .setup_clamp()
        .setup_cqsize(cq_entries)
        .build(SQ_ENTRIES);
    match built {
        // The memory limit is shared by all of a user's processes: a smaller ring may still fit.
        Err(error) if error.raw_os_error() == Some(libc::ENOMEM) && cq_entries > 1024 => {
            build(cq_entries / 2)
        }
        built => built,
    }
}

fn take_received(
    buffers: &mut Buffers,
    token: Token,
    (result, flags): (i32, u32),
    done: &mut Vec<Completion>,
) {
    let len = u32::try_from(result).unwrap_or(0);
    if let Some(id) = cqueue::buffer_select(flags) {
        let bytes = buffers.take(id, len);
        if len > 0 {
            done.push(Completion { token, outcome: Outcome::Received { bytes } });
        }
    }
    if !cqueue::more(flags) {
        let reason = match result {
            1.. => EndReason::Rearm,
            0 => EndReason::Eof,
            error => match -error {
                libc::ENOBUFS => EndReason::NoBuffers,
                libc::ECANCELED => EndReason::Cancelled,
                number => EndReason::Error(Errno(number)),
            },
        };
        if reason == EndReason::NoBuffers {
            buffers.grow();
        }
        done.push(Completion { token, outcome: Outcome::ReceiveEnded { reason } });
    }
}

fn take_accepted(token: Token, result: i32, flags: u32, done: &mut Vec<Completion>) {
    if result >= 0 {
        // SAFETY: the kernel has just made this descriptor for us, and nothing else owns it.
        let socket = OwnedSocket::from(unsafe { OwnedFd::from_raw_fd(result) });
        match socket::setup_accepted(socket.id()) {
            Ok(peer) => {
                done.push(Completion { token, outcome: Outcome::Accepted { socket, peer } })
            }
            // The peer has already disconnected.
            Err(_) => close(socket),
        }
    }
    if !cqueue::more(flags) {
        let error = (result < 0 && result != -libc::ECANCELED).then_some(Errno(-result));
        done.push(Completion { token, outcome: Outcome::AcceptEnded { error } });
    }
}

const fn user_data(kind: Kind, index: u32, generation: u32) -> u64 {
    (kind as u64) << 56 | ((generation & 0x00ff_ffff) as u64) << 32 | index as u64
}

#[expect(clippy::cast_possible_truncation, reason = "the parts are masked")]
const fn split_user_data(data: u64) -> (Option<Kind>, u32, u32) {
    let kind = match data >> 56 {
        0 => Some(Kind::Ignored),
        1 => Some(Kind::Accept),
        2 => Some(Kind::Receive),
        3 => Some(Kind::Send),
        4 => Some(Kind::Connect),
        5 => Some(Kind::Wake),
        6 => Some(Kind::Writable),
        7 => Some(Kind::File),
        8 => Some(Kind::ReceiveOnce),
        _ => None,
    };
    (kind, data as u32, (data >> 32) as u32 & 0x00ff_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Segment;

    #[test]
    fn user_data_holds_all_24_generation_bits() {
        let (kind, index, generation) =
            split_user_data(user_data(Kind::Send, u32::MAX, 0x00ff_ffff));
        assert!(kind == Some(Kind::Send));
        assert_eq!((index, generation), (u32::MAX, 0x00ff_ffff));
    }

    #[test]
    fn more_sends_than_the_queue_holds_reach_the_right_sockets() {
        use std::io::Read;
        use std::os::unix::net::UnixStream;

        let mut ring = Uring::new(UringOptions { busy_poll: BusyPoll::Off }).expect("a ring");
        let count = SQ_ENTRIES + 100;
        let pairs: Vec<_> = (0..count).map(|_| UnixStream::pair().expect("a pair")).collect();
        for (number, (ours, _)) in (0..).zip(&pairs) {
            let mut segments = vec![Segment::Own(format!("{number};").into_bytes())];
            if number % 2 == 0 {
                // Two slices use `sendmsg`; one uses `send`.
                segments.push(Segment::Static(b"!"));
            }
            let socket = Socket(ours.as_raw_fd());
            let (batch, mode) = (Batch::new(segments), SendMode::Try);
            ring.push(Token::new(number, 0), Op::Send { socket, batch, mode });
        }
        let mut done = Vec::new();
        ring.turn(Duration::ZERO, &mut done).expect("a turn");
        assert_eq!(done.len(), count as usize);
        for (number, (ours, mut theirs)) in (0_u32..).zip(pairs) {
            drop(ours);
            let mut received = String::new();
            theirs.read_to_string(&mut received).expect("what was sent");
            let end = if number % 2 == 0 { "!" } else { "" };
            assert_eq!(received, format!("{number};{end}"));
        }
    }

    /// Sends to a stalled peer until the socket blocks, and returns the bytes in the send buffer.
    /// If `polls`, waits for writability before each send.
    fn buffered(polls: bool) -> u64 {
        use std::net::{TcpListener, TcpStream};

        const CHUNK: usize = 4 << 10;
        let listener = TcpListener::bind("127.0.0.1:0").expect("a listener");
        let near = TcpStream::connect(listener.local_addr().expect("an address")).expect("a dial");
        let _far = listener.accept().expect("a connection");
        let mut ring = Uring::new(UringOptions { busy_poll: BusyPoll::Off }).expect("a ring");
        let (token, socket) = (Token::new(1, 1), Socket(near.as_raw_fd()));
        let mut done = Vec::new();
        let mut ends = |op| {
            done.clear();
            ring.push(token, op);
            ring.turn(Duration::from_millis(20), &mut done).expect("a turn");
            !done.is_empty()
        };
        // The first send provides an RTT sample.
        for number in 0.. {
            if polls && !ends(Op::AwaitWritable { socket }) {
                break;
            }
            let batch = Batch::new(vec![Segment::Own(vec![1; CHUNK])]);
            if !ends(Op::Send { socket, batch, mode: SendMode::Wait }) {
                assert!(number > 4, "the peer's window takes more than {number} chunks");
                break;
            }
            if number == 0 {
                ends(Op::TuneSendBuffer { socket, rate: Some(80_000_000) });
            }
        }
        socket::queued_bytes(socket.0)
    }

    #[test]
    fn polling_for_writability_buffers_less_than_waiting_sends() {
        let (polling, waiting) = (buffered(true), buffered(false));
        assert!(polling <= 16 << 10 && waiting > 32 << 10, "{polling} bytes, {waiting} bytes");
    }

    #[test]
    fn wakeup_costs_one_system_call() {
        use std::io::{Read, Write};
        use std::os::unix::net::UnixStream;

        let mut ring = Uring::new(UringOptions { busy_poll: BusyPoll::Off }).expect("a ring");
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let (token, socket) = (Token::new(1, 1), Socket(ours.as_raw_fd()));
        let mut done = Vec::new();
        ring.push(token, Op::Receive { socket });
        ring.turn(Duration::ZERO, &mut done).expect("a turn");
        let rounds = 20;
        let before = ring.counters();
        let client = std::thread::spawn(move || {
            for _ in 0..rounds {
                theirs.write_all(b"?").expect("buffer space");
                theirs.read_exact(&mut [0]).expect("a response");
            }
            theirs
        });
        let (mut received, mut sent) = (0, 0);
        while received < rounds {
            ring.turn(Duration::MAX, &mut done).expect("a turn");
            for Completion { outcome, .. } in done.drain(..) {
                match outcome {
                    Outcome::Received { .. } => {
                        assert_eq!(received, sent, "the previous response did not complete first");
                        received += 1;
                        let batch = Batch::new(vec![Segment::Static(b"!")]);
                        ring.push(token, Op::Send { socket, batch, mode: SendMode::Try });
                    }
                    Outcome::Sent { bytes, .. } => sent += bytes as u64,
                    other => panic!("{other:?}"),
                }
            }
        }
        ring.turn(Duration::ZERO, &mut done).expect("a turn");
        let _theirs = client.join().expect("the other end");
        for _ in 0..rounds {
            ring.turn(Duration::ZERO, &mut done).expect("a turn");
        }
        let after = ring.counters();
        // One call submits the response and sleeps. Occasionally there is a second, when a message
        // arrives during task work and is signalled twice.
        let enters = after.enters - before.enters;
        assert!((rounds..rounds + rounds / 2).contains(&enters), "{enters} calls");
        assert_eq!(done.len(), 1, "the last response");
    }

    #[test]
    fn full_submission_queue_is_flushed_before_sleeping() {
        use std::os::unix::net::UnixStream;

        let mut ring = Uring::new(UringOptions { busy_poll: BusyPoll::Off }).expect("a ring");
        let mut done = Vec::new();
        // The next sleep must rearm the eventfd read, with the submission queue full.
        let bell = ring.doorbell();
        let other = std::thread::spawn(move || bell.ring());
        ring.turn(Duration::from_secs(3600), &mut done).expect("a turn");
        other.join().expect("the other thread");
        let pairs: Vec<_> = (0..SQ_ENTRIES).map(|_| UnixStream::pair().expect("a pair")).collect();
        for (number, (ours, _)) in (0..).zip(&pairs) {
            let (batch, socket) =
                (Batch::new(vec![Segment::Static(b"!")]), Socket(ours.as_raw_fd()));
            ring.push(Token::new(number, 0), Op::Send { socket, batch, mode: SendMode::Try });
        }
        while done.len() < SQ_ENTRIES as usize {
            ring.turn(Duration::from_secs(3600), &mut done).expect("a turn");
        }
    }

    #[test]
    fn pending_wakeup_does_not_delay_sends() {
        use std::io::Read;
        use std::os::unix::net::UnixStream;

        let mut ring = Uring::new(UringOptions { busy_poll: BusyPoll::Off }).expect("a ring");
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let (token, socket) = (Token::new(1, 1), Socket(ours.as_raw_fd()));
        let batch = Batch::new(vec![Segment::Static(b"!")]);
        ring.push(token, Op::Send { socket, batch, mode: SendMode::Try });
        ring.doorbell().ring();
        let mut done = Vec::new();
        ring.turn(Duration::from_secs(3600), &mut done).expect("a turn");
        assert!(matches!(done[..], [Completion { outcome: Outcome::Sent { bytes: 1, .. }, .. }]));
        theirs.read_exact(&mut [0]).expect("what was sent");
    }

    #[test]
    fn doorbell_wakes_the_ring_from_another_thread() {
        let mut ring = Uring::new(UringOptions { busy_poll: BusyPoll::Off }).expect("a ring");
        let bell = ring.doorbell();
        let other = std::thread::spawn(move || bell.ring());
        // Far longer than the suite may run: only the bell ends it.
        ring.turn(Duration::from_secs(3600), &mut Vec::new()).expect("a turn");
        other.join().expect("the other thread");
    }
}
