//! The sends that the io_uring backend has in flight. Each has a *slot*, which keeps the memory of
//! its `Batch` (the byte slices to send) alive while the kernel may read it.
//!
//! A send with `SendMode::Try` is *silent*: the kernel runs it during the submission, and posts a
//! completion entry only if it fails or is short. After the submission, `conclude` therefore
//! reports every silent send without such an entry as fully sent.
//!
//! A zero-copy send has two completion entries. The first says how much the socket has taken. The
//! second, the *notification*, comes when the kernel no longer refers to the memory: usually when
//! the peer has acknowledged those bytes, but also after a failure or a cancellation.

use std::collections::BTreeMap;

use io_uring::{cqueue, opcode, squeue, types};

use crate::registered::registration::FixedSend;
use crate::{Batch, Completion, Errno, Outcome, SendMode, Socket, Token, ZeroCopy};

/// The `msghdr` and `iovec` capacity between two submissions. The kernel copies both on submission,
/// so they can be reused immediately.
const HEADERS: usize = 512;
const SLICES: usize = 8192;
/// Maximum slices per send. The kernel's limit is 1,024.
pub(super) const SLICES_PER_SEND: usize = 512;

/// Set in the result of a notification if the kernel has copied the data after all.
const NOTIFICATION_COPIED: u32 = 1 << 31;
const FIXED_BUFFER: u16 = 1 << 2;
const REPORT_USAGE: u16 = 1 << 3;
const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL;
/// The flags of a silent send, which never waits for the socket. `MSG_WAITALL` makes a short write
/// count as a failure, so it posts a completion.
const TRY_FLAGS: i32 = SEND_FLAGS | libc::MSG_DONTWAIT | libc::MSG_WAITALL;

/// Invariant: the memory that the kernel reads is in a slot from `prepare` until the send's last
/// completion entry.
pub(super) struct Sends {
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Silent sends: those that post no completion on success.
    silent: Vec<u32>,
    /// For each socket, how many zero-copy sends have queued data and await their notification.
    ///
    /// A notification can arrive after the socket has closed and its descriptor has been reused. So
    /// the key is the `Socket`, which also has a generation.
    unacknowledged: BTreeMap<Socket, usize>,
    headers: Vec<libc::msghdr>,
    slices: Vec<libc::iovec>,
}

struct Slot {
    token: Token,
    socket: Socket,
    /// The caller's batch, until [`Outcome::Sent`] returns it.
    batch: Option<Batch>,
    /// A second handle on the batch's memory, for a zero-copy send. The caller gets `batch` back
    /// with the first completion entry, so this clone keeps the memory alive until the
    /// notification.
    clone: Option<Batch>,
    /// Set if the send reads from the fixed buffer. Slices from other memory were copied into that
    /// buffer, and this keeps the copies until the notification.
    fixed: Option<FixedSend>,
    /// Bytes of the batch that this send carries.
    offered: usize,
    /// The result, if it arrived before the send can be completed.
    result: Option<i32>,
    silent: bool,
}

impl Default for Sends {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            silent: Vec::new(),
            unacknowledged: BTreeMap::new(),
            headers: Vec::with_capacity(HEADERS),
            slices: Vec::with_capacity(SLICES),
        }
    }
}

impl Sends {
    /// Whether the prepared sends must be submitted before another is added.
    pub(super) fn is_full(&self) -> bool {
        self.headers.len() == HEADERS || self.slices.len() + SLICES_PER_SEND > SLICES
    }

    /// How many sends complete with the next submission.
    pub(super) fn silent(&self) -> usize {
        self.silent.len()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// How many of the sends in flight only await their notification.
    pub(super) fn unacknowledged(&self) -> usize {
        self.unacknowledged.values().sum()
    }

    /// Whether the socket's send queue refers to the memory of a zero-copy send.
    pub(super) fn is_unacknowledged(&self, socket: Socket) -> bool {
        self.unacknowledged.contains_key(&socket)
    }

    /// Stores the batch, and returns its slot and its submission entry. `fixed` is set if the send
    /// uses the fixed buffer, and was prepared from the batch's first [`SLICES_PER_SEND`] slices.
    pub(super) fn prepare(
        &mut self,
        token: Token,
        socket: Socket,
        batch: Batch,
        mode: SendMode,
        fixed: Option<FixedSend>,
    ) -> (u32, squeue::Entry) {
        let from = self.slices.len();
        assert!(from + SLICES_PER_SEND <= SLICES, "is_full was not checked: addresses would move");
        let clone = (mode == SendMode::ZeroCopy).then(|| batch.clone());
        let slices = clone.as_ref().unwrap_or(&batch).slices().take(SLICES_PER_SEND);
        match &fixed {
            Some(fixed) => self.slices.extend(fixed.slices(slices).map(iovec)),
            None => self.slices.extend(slices.map(iovec)),
        }
        let offered = self.slices[from..].iter().map(|slice| slice.iov_len).sum();
        let entry = self.entry(socket, from, mode, fixed.is_some());
        let silent = mode == SendMode::Try;
        let batch = Some(batch);
        let slot =
            self.insert(Slot { token, socket, batch, clone, fixed, offered, result: None, silent });
        if silent {
            self.silent.push(slot);
            return (slot, entry.flags(squeue::Flags::SKIP_SUCCESS));
        }
        (slot, entry)
    }

    fn entry(
        &mut self,
        socket: Socket,
        from: usize,
        mode: SendMode,
        is_fixed: bool,
    ) -> squeue::Entry {
        let fd = types::Fd(socket.fd);
        let flags = if mode == SendMode::Try { TRY_FLAGS } else { SEND_FLAGS };
        if let [one] = &self.slices[from..]
            && matches!(mode, SendMode::Try | SendMode::Wait)
        {
            let len = u32::try_from(one.iov_len).unwrap_or(u32::MAX);
            return opcode::Send::new(fd, one.iov_base.cast_const().cast(), len)
                .flags(flags)
                .build();
        }
        let header = self.header(from);
        let flags = flags.cast_unsigned();
        match mode {
            SendMode::Try | SendMode::Wait => opcode::SendMsg::new(fd, header).flags(flags).build(),
            SendMode::ZeroCopy => {
                let options = REPORT_USAGE | if is_fixed { FIXED_BUFFER } else { 0 };
                opcode::SendMsgZc::new(fd, header).flags(flags).ioprio(options).build()
            }
        }
    }

    /// A message header for the slices from `from` on. Neither vector grows beyond its capacity, so
    /// the addresses stay good until the submission.
    fn header(&mut self, from: usize) -> *const libc::msghdr {
        // SAFETY: all zeros is a valid value of this C structure.
        let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
        let slices = &mut self.slices[from..];
        header.msg_iov = slices.as_mut_ptr();
        header.msg_iovlen = slices.len();
        assert!(self.headers.len() < HEADERS, "is_full was not checked");
        self.headers.push(header);
        &raw const self.headers[self.headers.len() - 1]
    }

    fn insert(&mut self, slot: Slot) -> u32 {
        if let Some(at) = self.free.pop() {
            self.slots[at as usize] = slot;
            return at;
        }
        self.slots.push(slot);
        u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
    }

    /// Handles a completion entry.
    pub(super) fn complete(
        &mut self,
        at: u32,
        result: i32,
        flags: u32,
        done: &mut Vec<Completion>,
    ) {
        let slot = &mut self.slots[at as usize];
        if slot.silent {
            // A silent send completes in `conclude`, in order with those that succeeded.
            slot.result = Some(result);
        } else if cqueue::more(flags) {
            // The first entry of a zero-copy send. If the socket has taken bytes, the caller gets
            // `Sent` now and `Released` with the notification. A notification also follows a
            // failure or a cancellation; the caller then gets only `Sent`, with the notification.
            slot.result = Some(result);
            if let Ok(bytes @ 1..) = usize::try_from(result) {
                *self.unacknowledged.entry(slot.socket).or_default() += 1;
                let batch = slot.batch.take().expect("a send has one result");
                let zero_copy = ZeroCopy::Pending;
                let outcome = Outcome::Sent { batch, bytes, error: None, zero_copy, timely: true };
                done.push(Completion { token: slot.token, outcome });
            }
        } else if cqueue::notif(flags) {
            let copied = result.cast_unsigned() & NOTIFICATION_COPIED != 0;
            let result = slot.result.expect("the result precedes the notification");
            match usize::try_from(result) {
                Ok(bytes @ 1..) => self.release(at, bytes, copied, done),
                Ok(0) | Err(_) => self.finish(at, result, true, done),
            }
        } else {
            self.finish(at, result, true, done);
        }
    }

    /// Returns the clone of a zero-copy send whose `bytes` the kernel no longer refers to.
    fn release(&mut self, at: u32, bytes: usize, copied: bool, done: &mut Vec<Completion>) {
        let slot = &mut self.slots[at as usize];
        let batch = slot.clone.take().expect("a zero-copy send has one notification");
        slot.fixed = None;
        self.free.push(at);
        let count = self.unacknowledged.get_mut(&slot.socket).expect("the send was counted");
        *count -= 1;
        if *count == 0 {
            self.unacknowledged.remove(&slot.socket);
        }
        let outcome = Outcome::Released { batch, bytes, copied };
        done.push(Completion { token: slot.token, outcome });
    }

    /// Completes the silent sends after a submission. `timely` is false if the system call that
    /// submitted them also slept, so that the caller learns of these sends late.
    pub(super) fn conclude(&mut self, timely: bool, done: &mut Vec<Completion>) {
        self.headers.clear();
        self.slices.clear();
        let mut silent = std::mem::take(&mut self.silent);
        for at in silent.drain(..) {
            let slot = &self.slots[at as usize];
            let offered = i32::try_from(slot.offered).unwrap_or(i32::MAX);
            let result = slot.result.unwrap_or(offered);
            self.finish(at, result, timely, done);
        }
        self.silent = silent;
    }

    /// Ends a send that leaves no memory with the kernel. `result` is the byte count, or a negative
    /// errno.
    fn finish(&mut self, at: u32, result: i32, timely: bool, done: &mut Vec<Completion>) {
        let slot = &mut self.slots[at as usize];
        let Some(batch) = slot.batch.take() else { return };
        let is_zero_copy = slot.clone.take().is_some();
        slot.fixed = None;
        self.free.push(at);
        let (bytes, error) = match usize::try_from(result) {
            Ok(bytes) => (bytes, None),
            Err(_) => (0, Some(Errno(-result)).filter(|error| !error.is_retryable())),
        };
        // A zero-copy send fails with these errors at the limit of locked memory. The connection is
        // intact, so report no error: the caller sends again, by copying.
        let (error, zero_copy) = match error {
            Some(Errno(libc::ENOMEM | libc::ENOBUFS)) if is_zero_copy => {
                (None, ZeroCopy::Unavailable)
            }
            error => (error, ZeroCopy::Unused),
        };
        let outcome = Outcome::Sent { batch, bytes, error, zero_copy, timely };
        done.push(Completion { token: slot.token, outcome });
    }
}

const fn iovec(slice: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: slice.as_ptr().cast_mut().cast(), iov_len: slice.len() }
}
