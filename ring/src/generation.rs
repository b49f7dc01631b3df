//! Detects handles that have outlived their descriptor.
//!
//! [`Socket`](crate::Socket) and [`File`](crate::File) are `Copy`, and the kernel gives the number
//! of a closed descriptor to the next one that is opened. Each handle therefore carries the
//! generation of its number, which advances on every close. Checking a handle reads one counter.
//!
//! The table is process-wide, like the kernel's, because descriptors move between threads. Relaxed
//! ordering suffices: the kernel orders a close before the open that reuses its number, and a use
//! that is not ordered after the close is a use in flight, which callers must not have.
//!
//! For example, a connection on descriptor 7 closes, and a new client gets descriptor 7. A late
//! send with the old handle fails with `EBADF`, instead of writing one client's message to another.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// How often this crate had closed a descriptor number when a handle was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Generation(u32);

impl Generation {
    /// The generation of simulated handles, which the simulation checks by itself.
    #[cfg(feature = "sim")]
    pub(crate) const SIMULATED: Self = Self(0);

    /// The generation of an open descriptor.
    pub(crate) fn of(fd: i32) -> Self {
        let (chunk, index) = locate(fd).expect("the kernel numbers descriptors from zero");
        let counters = CHUNKS[chunk]
            .get_or_init(|| (0..FIRST_CHUNK_LEN << chunk).map(|_| AtomicU32::new(0)).collect());
        Self(counters[index].load(Ordering::Relaxed))
    }

    /// Whether `fd` has not been closed since this generation was read.
    pub(crate) fn is_current(self, fd: i32) -> bool {
        counter(fd).is_some_and(|counter| counter.load(Ordering::Relaxed) == self.0)
    }

    /// Invalidates all handles of `fd`. Call it before the close, which frees the number for reuse.
    pub(crate) fn retire(fd: i32) {
        if let Some(counter) = counter(fd) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn counter(fd: i32) -> Option<&'static AtomicU32> {
    let (chunk, index) = locate(fd)?;
    CHUNKS[chunk].get()?.get(index)
}

/// The chunk of a descriptor's counter and the index within it. `None` for a negative number.
fn locate(fd: i32) -> Option<(usize, usize)> {
    let position = usize::try_from(fd).ok()? + FIRST_CHUNK_LEN;
    let chunk = (position / FIRST_CHUNK_LEN).ilog2() as usize;
    Some((chunk, position - (FIRST_CHUNK_LEN << chunk)))
}

/// Each chunk is twice as long as the one before, so that the table grows without moving.
static CHUNKS: [OnceLock<Box<[AtomicU32]>>; CHUNK_COUNT] = [const { OnceLock::new() }; CHUNK_COUNT];
const FIRST_CHUNK_LEN: usize = 1024;
/// Enough chunks for every non-negative `i32`.
const CHUNK_COUNT: usize = 22;

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;
    use crate::epoll::Epoll;
    use crate::file::{Disk, Durable, LocalDisk, Pages, ThreadPool};
    use crate::uring::{Uring, UringOptions};
    use crate::{
        Batch, BusyPoll, Direction, EndReason, Errno, FileOp, Op, Outcome, OwnedFile, OwnedSocket,
        Ring, Segment, SendMode, Token,
    };

    fn rings() -> [Box<dyn Ring>; 2] {
        let pool = ThreadPool::default();
        pool.start(2).unwrap();
        let mut uring = Uring::new(UringOptions::default()).unwrap();
        let mut epoll = Epoll::new(BusyPoll::Off).unwrap();
        uring.set_thread_pool(&pool);
        epoll.set_thread_pool(&pool);
        [Box::new(uring), Box::new(epoll)]
    }

    /// Duplicates a descriptor to the number `fd`, which is too high for other tests to get.
    fn duplicate(source: &impl AsRawFd, fd: i32) -> OwnedFd {
        assert!(crate::socket::raise_descriptor_limit().unwrap() > fd.try_into().unwrap());
        // SAFETY: the call takes no pointers.
        assert_eq!(unsafe { libc::fcntl(source.as_raw_fd(), libc::F_DUPFD_CLOEXEC, fd) }, fd);
        // SAFETY: the descriptor was just made, and nothing else owns it.
        unsafe { OwnedFd::from_raw_fd(fd) }
    }

    fn complete(ring: &mut dyn Ring, op: Op) -> Outcome {
        ring.push(Token::new(0, 0), op);
        let mut done = Vec::new();
        while done.is_empty() {
            ring.turn(Duration::from_millis(10), &mut done).unwrap();
        }
        done.remove(0).outcome
    }

    #[test]
    fn a_stale_socket_does_not_reach_the_reused_descriptor() {
        for mut ring in rings() {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            let closed = OwnedSocket::from(duplicate(&ours, 4000));
            let stale = closed.id();
            ring.push(Token::new(0, 0), Op::Close { socket: closed });
            ring.turn(Duration::ZERO, &mut Vec::new()).unwrap();
            let reused = OwnedSocket::from(duplicate(&ours, 4000));
            assert_eq!(stale.as_fd().err(), Some(Errno::BAD_FILE));
            let send = |socket, text| Op::Send {
                socket,
                batch: Batch::new(vec![Segment::Static(text)]),
                mode: SendMode::Try,
            };

            let sent = complete(&mut *ring, send(stale, b"old"));
            assert!(
                matches!(sent, Outcome::Sent { bytes: 0, error: Some(Errno::BAD_FILE), .. }),
                "{sent:?}"
            );
            let ended = complete(&mut *ring, Op::Receive { socket: stale });
            assert!(
                matches!(
                    ended,
                    Outcome::ReceiveEnded { reason: EndReason::Error(Errno::BAD_FILE) }
                ),
                "{ended:?}"
            );
            ring.push(Token::new(0, 0), Op::Shutdown { socket: stale, how: Direction::Both });

            complete(&mut *ring, send(reused.id(), b"new"));
            let mut received = [0; 3];
            theirs.read_exact(&mut received).unwrap();
            assert_eq!(&received, b"new");
            crate::socket::close(reused);
        }
    }

    #[test]
    fn a_stale_file_does_not_reach_the_reused_descriptor() {
        for mut ring in rings() {
            let file = tempfile::tempfile().unwrap();
            let closed = OwnedFile::from(duplicate(&file, 4001));
            let stale = closed.id();
            complete(&mut *ring, Op::File(FileOp::Close { file: closed }));
            let reused = OwnedFile::from(duplicate(&file, 4001));

            let write =
                FileOp::Write { file: stale, at: 0, bytes: Pages::zeroed(1), durable: Durable::No };
            for op in [write, FileOp::Truncate { file: stale, size: 1 }] {
                let Outcome::File(outcome) = complete(&mut *ring, Op::File(op)) else {
                    panic!("not a file outcome")
                };
                assert_eq!(outcome.error(), Some(Errno::BAD_FILE));
            }
            assert_eq!(LocalDisk.write_at(stale, 0, b"old"), Err(Errno::BAD_FILE));
            assert_eq!(file.metadata().unwrap().len(), 0);
            assert_eq!(LocalDisk.write_at(reused.id(), 0, b"new"), Ok(()));
            LocalDisk.run(FileOp::Close { file: reused });
        }
    }

    #[test]
    fn every_descriptor_number_has_its_own_counter() {
        assert_eq!(locate(-1), None);
        assert_eq!(locate(0), Some((0, 0)));
        assert_eq!(locate(1023), Some((0, 1023)));
        assert_eq!(locate(1024), Some((1, 0)));
        assert_eq!(locate(3071), Some((1, 2047)));
        assert_eq!(locate(3072), Some((2, 0)));
        assert_eq!(locate(i32::MAX), Some((CHUNK_COUNT - 1, 1023)));
    }
}
