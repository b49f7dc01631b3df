//! Registers a ring's pool with the kernel, as its one fixed buffer.
//!
//! Registered memory counts against `RLIMIT_MEMLOCK`, which all processes of a user share. A
//! registration must leave some of that limit free, the *headroom*, or another process could not
//! even create an io_uring instance.

use std::io;
use std::ptr;

use io_uring::{Probe, opcode};

use super::queue::Queues;
use crate::registered::HEADROOM_BYTES;
use crate::registered::registration::BufferTable;

/// The index of the pool in the table. `SendMsgZc` has no setter for it, and leaves it zero.
pub(super) const POOL_INDEX: u16 = 0;

impl Queues {
    /// Whether vectored sends can use a fixed buffer. There is no probe for that. It came in Linux
    /// 6.15 together with vectored writes from a fixed buffer, so we probe for those.
    pub(super) fn supports_fixed_sends(&self) -> bool {
        let mut probe = Probe::new();
        self.submitter.register_probe(&mut probe).is_ok()
            && probe.is_supported(opcode::WritevFixed::CODE)
    }
}

impl BufferTable for Queues {
    /// Registers `memory`, but only if the headroom remains free afterwards.
    ///
    /// The kernel does not report how much locked memory is in use, so we test for the headroom by
    /// taking it. Along with the pool, we register `HEADROOM_BYTES` of *aliases*, extra buffers
    /// that point to the start of the pool. The kernel charges the aliases against the limit too,
    /// so success proves that the headroom exists. The aliases are then removed.
    unsafe fn register(&mut self, memory: libc::iovec) -> io::Result<()> {
        let alias = |at| libc::iovec { iov_len: memory.iov_len.min(HEADROOM_BYTES - at), ..memory };
        let aliases = (0..HEADROOM_BYTES).step_by(memory.iov_len).map(alias);
        let mut buffers: Vec<_> = std::iter::once(memory).chain(aliases).collect();
        // SAFETY: the caller keeps the memory mapped.
        unsafe { self.submitter.register_buffers(&buffers) }?;
        let aliases = &mut buffers[1..];
        aliases.fill(libc::iovec { iov_base: ptr::null_mut(), iov_len: 0 });
        // SAFETY: empty entries refer to no memory. A failure only wastes the headroom.
        crate::hint(unsafe { self.submitter.register_buffers_update(1, aliases, None) });
        Ok(())
    }

    fn unregister(&mut self) -> io::Result<()> {
        self.submitter.unregister_buffers()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;
    use std::time::Duration;

    use super::super::{Uring, UringOptions};
    use crate::file::{Durable, PAGE, Pages};
    use crate::registered::registration::Registration;
    use crate::{File, FileOp, Op, PoolState, RegisteredPool, Ring, Token};

    /// A stale registration would make the kernel read the pages from before the release.
    #[test]
    fn a_released_pool_is_registered_again_with_its_new_pages() {
        // Unlike sends, file writes could use fixed buffers long before Linux 6.15. `with_pool`
        // would leave the pool empty on those kernels, and this test with nothing to check.
        let mut ring = Uring::new(UringOptions::default()).expect("a ring");
        ring.registration = Registration::new(RegisteredPool::new(64 * PAGE));
        let pool = ring.registered_pool();
        let file = tempfile::tempfile().expect("a file");
        let mut now = ring.now();
        let mut done = Vec::new();
        for fill in [1, 2] {
            let mut bytes = pool.allocate(PAGE).map(Pages::from).expect("a page of the pool");
            bytes.extend_from_slice(&[fill; PAGE]);
            let id = File::current(file.as_raw_fd());
            let durable = Durable::No;
            ring.push(
                Token::new(0, 0),
                Op::File(FileOp::Write { file: id, at: 0, bytes, durable }),
            );
            while done.pop().is_none() {
                ring.turn(Duration::MAX, &mut done).expect("a turn");
            }
            let mut written = [0; PAGE];
            file.read_exact_at(&mut written, 0).expect("the page");
            assert_eq!(written, [fill; PAGE]);
            for _ in 0..2 {
                now = now + Duration::from_secs(3600);
                ring.registration.release_if_idle(&mut ring.queues, now);
            }
            assert_ne!(pool.usage().state, PoolState::Registered);
        }
        // The kernel refuses a registration if the user's other processes have locked too much.
        assert_eq!(ring.counters().fixed_writes + pool.usage().refusals, 2);
    }
}
