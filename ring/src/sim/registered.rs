//! The registered pool of a simulated ring.
//!
//! A real ring registers a pool of memory with io_uring as a fixed buffer, so that zero-copy sends
//! and file writes need not pin pages each time. The simulation runs the same code on real memory,
//! and fakes only the kernel's table of registered buffers.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use super::SimOptions;
use crate::registered::registration::{BufferTable, FixedSend, Registration};
use crate::{
    Completion, Counters, FileOp, Op, Outcome, RegisteredPool, SendMode, Time, Token, ZeroCopy,
};

pub(super) struct FixedBuffers {
    registration: Registration,
    table: Table,
    /// The fixed-buffer sends in flight.
    sends: BTreeMap<Token, FixedSend>,
    /// The zero-copy sends that await their notification; `None` for those from ordinary memory.
    unreleased: VecDeque<(Token, Option<FixedSend>)>,
    pub(super) counters: Counters,
}

impl FixedBuffers {
    pub(super) fn new(options: &SimOptions) -> Self {
        Self {
            registration: Registration::new(RegisteredPool::new(options.pool_bytes)),
            table: Table { refuses: options.refuses_pool },
            sends: BTreeMap::new(),
            unreleased: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    pub(super) fn pool(&self) -> RegisteredPool {
        self.registration.pool()
    }

    /// Decides whether an operation uses the fixed buffer.
    pub(super) fn on_push(&mut self, token: Token, op: &Op) {
        if let Op::Send { batch, mode: SendMode::ZeroCopy, .. } = op {
            let send = self.registration.prepare_send(&mut self.table, batch.slices());
            self.counters.count_zero_copy(send.is_some());
            self.sends.extend(send.map(|send| (token, send)));
        } else if let Op::File(FileOp::Write { bytes, .. }) = op {
            let is_fixed = self.registration.prepare_write(&mut self.table, bytes);
            self.counters.fixed_writes += u64::from(is_fixed);
        }
    }

    /// Frees the pool memory of the sends that have finished in this turn of the event loop.
    ///
    /// A zero-copy send keeps its memory until a second completion, `Outcome::Released`. This also
    /// checks whether the pool is idle and can be released. Unlike a real ring, a simulated ring
    /// does not wake up just for that check.
    pub(super) fn end_turn(&mut self, now: Time, done: &[Completion]) {
        for Completion { token, outcome } in done {
            if let Outcome::Sent { zero_copy, .. } = outcome {
                let send = self.sends.remove(token);
                if *zero_copy == ZeroCopy::Pending {
                    self.unreleased.push_back((*token, send));
                }
            } else if let Outcome::Released { .. } = outcome {
                let at = self.unreleased.iter().position(|(of, _)| of == token);
                self.unreleased.remove(at.expect("a release follows its send"));
            }
        }
        self.registration.release_if_idle(&mut self.table, now);
    }
}

struct Table {
    refuses: bool,
}

impl BufferTable for Table {
    unsafe fn register(&mut self, _: libc::iovec) -> io::Result<()> {
        if self.refuses { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    fn unregister(&mut self) -> io::Result<()> {
        Ok(())
    }
}
