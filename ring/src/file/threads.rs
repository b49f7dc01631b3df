//! The threads that run blocking file operations for all rings of a server.
//!
//! A ring must never wait for the disk. It passes two kinds of operation to these threads: single
//! calls, such as a write to the write-ahead log, and jobs, such as a checkpoint.
//!
//! The number of threads is fixed, and all start together, so a later shortage of threads cannot
//! fail an operation. A hung disk may occupy them all, so they do only work that needs the disk
//! anyway.
//!
//! Each operation belongs to a [`Strand`]: a sequence of one ring's operations that run one at a
//! time and in order, such as its log writes. Each strand belongs to a [`Class`], which limits how
//! many threads it may occupy. For example, checkpoints get at most two of eight threads, and
//! everything other than log operations at most seven, so a log write never waits for a
//! checkpoint's thread.
//!
//! **No operation may wait for one that has not started**, because every thread that could start it
//! may be waiting too. There is one exception: a job that is out of descriptors may wait for a
//! close. Closes are in [`Class::Log`], for which jobs always leave a thread free, and whose
//! operations wait only for the disk.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::{fmt, io, thread};

use super::{FileOp, Queue};
use crate::{FreePages, TRIM_INTERVAL, pacing, time_slice, trim_heap};

/// The size of the pool for one or two rings.
const THREADS_FEW: usize = 8;
/// The size of the pool for more rings.
const THREADS_MANY: usize = 16;
/// One thread for jobs, and one for [`Class::Log`].
const THREADS_MIN: usize = 2;

/// A handle to a pool of threads for blocking file operations. Operations wait until it has been
/// [started](Self::start). The threads exit after the last handle is dropped.
#[derive(Clone, Default)]
pub struct ThreadPool(Arc<Owner>);

/// Closes the pool on drop.
#[derive(Default)]
struct Owner {
    state: Arc<Mutex<State>>,
    /// The number that the next ring gets.
    rings: AtomicU64,
}

/// How urgent an operation is, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    /// Log writes, flushes, and whatever else is a single short operation.
    Log,
    /// Reads, and the jobs of [`Queue::Short`].
    Read,
    /// The creation of preallocated files, and the jobs of [`Queue::Allocation`].
    Allocation,
    /// The jobs of [`Queue::Write`]. A single [`FileOp::Write`] is in [`Self::Log`] instead.
    Write,
    /// The jobs of [`Queue::Long`].
    Bulk,
}

/// A sequence of one ring's operations, which run one at a time and in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Strand {
    ring: u64,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Writes,
    Flushes,
    /// Opens, closes, renames and the like.
    Names,
    Jobs(Queue),
}

/// One operation, ready to run: a single call or a job.
pub(super) type Task = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    /// The waiting tasks of each strand that is ready or running. A strand that is neither has no
    /// entry.
    strands: BTreeMap<Strand, VecDeque<Task>>,
    /// By class, the strands that wait for a thread.
    ready: [VecDeque<Strand>; Class::ALL.len()],
    /// By class, the threads that are running a task.
    running: [usize; Class::ALL.len()],
    threads: usize,
    /// Sleeping threads. The last one is woken first, so that a light load keeps using the same
    /// caches and allocator heaps.
    idle: Vec<Arc<Sleeper>>,
    is_closed: bool,
}

/// The means to wake one thread.
#[derive(Default)]
struct Sleeper {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl ThreadPool {
    /// Starts the threads for `rings` rings, unless they are running. They inherit the CPU affinity
    /// of the caller. If the system refuses some, the pool works with the others.
    ///
    /// # Errors
    /// Fewer than two threads could be started.
    pub fn start(&self, rings: u16) -> io::Result<()> {
        let wanted = if rings <= 2 { THREADS_FEW } else { THREADS_MANY };
        let mut state = lock(&self.0.state);
        while state.threads < wanted {
            let shared = Arc::clone(&self.0.state);
            let name = format!("disk-{}", state.threads);
            match thread::Builder::new().name(name).spawn(move || serve(&shared)) {
                Ok(_) => state.threads += 1,
                Err(_) if state.threads >= THREADS_MIN => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// A number for the strands of a new ring.
    pub(super) fn add_ring(&self) -> u64 {
        self.0.rings.fetch_add(1, Ordering::Relaxed)
    }

    /// Queues a task.
    pub(super) fn submit(&self, strand: Strand, task: Task) {
        let mut state = lock(&self.0.state);
        if let Some(waiting) = state.strands.get_mut(&strand) {
            return waiting.push_back(task);
        }
        state.strands.insert(strand, VecDeque::from([task]));
        state.ready[strand.class() as usize].push_back(strand);
        let sleeper = if state.admits(strand.class()) { state.idle.pop() } else { None };
        drop(state);
        if let Some(sleeper) = sleeper {
            sleeper.wake();
        }
    }
}

impl fmt::Debug for ThreadPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ThreadPool")
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        for sleeper in state.idle.drain(..) {
            sleeper.wake();
        }
    }
}

impl Class {
    const ALL: [Self; 5] = [Self::Log, Self::Read, Self::Allocation, Self::Write, Self::Bulk];

    /// How many of `threads` this class and the less urgent classes may occupy together.
    ///
    /// Of 8 threads, `Bulk` gets 2, `Write` and `Bulk` together get 5, and so on. The rest stay
    /// free, so that a checkpoint cannot delay a read, nor a read a log write.
    fn threads_max(self, threads: usize) -> usize {
        let eighths = match self {
            Self::Log => 8,
            Self::Read => 7,
            Self::Allocation => 6,
            Self::Write => 5,
            Self::Bulk => 2,
        };
        (threads * eighths / 8).max(1)
    }
}

impl Strand {
    pub(super) const fn of(ring: u64, op: &FileOp) -> Self {
        let kind = match op {
            FileOp::Write { .. } => Kind::Writes,
            FileOp::Flush { .. } => Kind::Flushes,
            FileOp::Read { .. } => Kind::Jobs(Queue::Short),
            FileOp::Create { .. } => Kind::Jobs(Queue::Allocation),
            FileOp::Job { queue, .. } => Kind::Jobs(*queue),
            _ => Kind::Names,
        };
        Self { ring, kind }
    }

    const fn class(self) -> Class {
        match self.kind {
            Kind::Writes | Kind::Flushes | Kind::Names => Class::Log,
            Kind::Jobs(Queue::Short) => Class::Read,
            Kind::Jobs(Queue::Allocation) => Class::Allocation,
            Kind::Jobs(Queue::Write(_)) => Class::Write,
            Kind::Jobs(Queue::Long) => Class::Bulk,
        }
    }
}

impl State {
    /// Whether a task of `class` may start. The task counts towards the `threads_max` of its own
    /// class and of every more urgent class, so all those limits must have room.
    fn admits(&self, class: Class) -> bool {
        Class::ALL[..=class as usize].iter().all(|limited| {
            let running: usize = self.running[*limited as usize..].iter().sum();
            running < limited.threads_max(self.threads)
        })
    }

    /// The class that gets the next free thread.
    ///
    /// That is the most urgent one with a ready strand. But a class other than [`Class::Log`] that
    /// already occupies a thread yields to those that have none. Otherwise steady reads or writes
    /// could starve the checkpoint that they depend on.
    fn next_class(&self) -> Option<Class> {
        let can_start =
            |class: &Class| !self.ready[*class as usize].is_empty() && self.admits(*class);
        let must_defer = |class: &Class| *class != Class::Log && self.running[*class as usize] > 0;
        Class::ALL.into_iter().filter(can_start).min_by_key(must_defer)
    }

    fn start_next(&mut self) -> Option<(Strand, Task)> {
        let class = self.next_class()? as usize;
        let strand = self.ready[class].pop_front()?;
        let task = self.strands.get_mut(&strand).and_then(VecDeque::pop_front);
        self.running[class] += 1;
        Some((strand, task.expect("a ready strand has a task")))
    }

    /// Ends a task. Its strand goes to the back, so that rings take turns.
    fn finish(&mut self, strand: Strand) {
        let class = strand.class() as usize;
        self.running[class] -= 1;
        if self.strands[&strand].is_empty() {
            self.strands.remove(&strand);
        } else {
            self.ready[class].push_back(strand);
        }
    }
}

impl Sleeper {
    fn wake(&self) {
        *lock(&self.is_woken) = true;
        self.changed.notify_one();
    }

    /// Waits to be woken, and trims the thread's heap if that takes long. The allocator gives each
    /// thread its own pages. Shards free the blocks in those pages, but only this thread can return
    /// the pages to the kernel. Without the trim, the server's memory would grow for hours.
    ///
    /// A queue can hold a block that was read here until its stalled client is closed, so a second
    /// trim follows much later.
    fn sleep(&self) {
        let mut is_woken = lock(&self.is_woken);
        for interval in [TRIM_INTERVAL, 45 * TRIM_INTERVAL] {
            (is_woken, _) = self
                .changed
                .wait_timeout_while(is_woken, interval, |is_woken| !*is_woken)
                .unwrap_or_else(PoisonError::into_inner);
            if !*is_woken {
                drop(is_woken);
                trim_heap(FreePages::Unused);
                is_woken = lock(&self.is_woken);
            }
        }
        while !std::mem::take(&mut *is_woken) {
            is_woken = self.changed.wait(is_woken).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// The body of a thread.
fn serve(shared: &Mutex<State>) {
    let own = Arc::new(Sleeper::default());
    let mut was_awaited = false;
    let mut state = lock(shared);
    while !state.is_closed {
        let Some((strand, task)) = state.start_next() else {
            state.idle.push(Arc::clone(&own));
            drop(state);
            own.sleep();
            state = lock(shared);
            continue;
        };
        // The end of one task can make two tasks runnable: the next task of its strand, and a task
        // whose class was at its limit. This thread has taken one, so wake a helper for the other.
        let helper = state.next_class().and_then(|_| state.idle.pop());
        drop(state);
        if let Some(helper) = helper {
            helper.wake();
        }
        // An acknowledgement waits for the log's writes and flushes, so they get the short slice of
        // a ring's thread. The thread keeps that slice while it sleeps, since the next write will
        // probably wake the same thread. A checkpoint must not preempt others in that way.
        let is_awaited = matches!(strand.kind, Kind::Writes | Kind::Flushes);
        if is_awaited && !was_awaited {
            crate::hint(time_slice::shorten());
        } else if was_awaited && !is_awaited {
            time_slice::restore();
        }
        was_awaited = is_awaited;
        // Makes `offer_cpu`, which long tasks call too, yield the CPU to waiting threads from time
        // to time.
        pacing::begin_background_work();
        // A program that embeds the server may be built to unwind on panic. Only this thread would
        // end then, and the ring would wait forever for the task's completion.
        if panic::catch_unwind(AssertUnwindSafe(task)).is_err() {
            std::process::abort();
        }
        pacing::offer_cpu();
        state = lock(shared);
        state.finish(strand);
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::{RwLock, mpsc};
    use std::time::Duration;

    use super::*;
    use crate::file::Lane;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn submit(pool: &ThreadPool, ring: u64, kind: Kind, work: impl FnOnce() + Send + 'static) {
        pool.submit(Strand { ring, kind }, Box::new(work));
    }

    #[test]
    fn many_rings_share_few_threads_and_keep_their_order() {
        let pool = ThreadPool::default();
        let (sender, results) = mpsc::channel();
        for step in 0..50 {
            // What was submitted before the start has waited.
            if step == 10 {
                pool.start(64).unwrap();
            }
            for ring in 0..64 {
                let sender = sender.clone();
                let work = move || {
                    let name = thread::current().name().unwrap().to_owned();
                    sender.send((ring, step, name)).unwrap();
                };
                submit(&pool, ring, Kind::Jobs(Queue::Short), work);
            }
        }
        let (mut next, mut threads) = (BTreeMap::new(), BTreeSet::new());
        for _ in 0..50 * 64 {
            let (ring, step, thread) = results.recv_timeout(TIMEOUT).unwrap();
            assert_eq!(next.insert(ring, step + 1).unwrap_or(0), step);
            threads.insert(thread);
        }
        assert!(threads.len() <= THREADS_MANY);
    }

    #[test]
    fn stuck_operations_leave_a_thread_for_more_urgent_ones() {
        let pool = ThreadPool::default();
        pool.start(1).unwrap();
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write().unwrap();
        let (finished, all_finished) = mpsc::channel();
        let jobs = [Queue::Long, Queue::Write(Lane::of(0)), Queue::Allocation, Queue::Short];
        for kind in jobs.map(Kind::Jobs).into_iter().chain([Kind::Names]) {
            let (started, has_started) = mpsc::channel();
            for ring in 0..20 {
                let (gate, started, finished) = (gate.clone(), started.clone(), finished.clone());
                submit(&pool, ring, kind, move || {
                    let _ = started.send(());
                    drop(gate.read());
                    finished.send(()).unwrap();
                });
            }
            has_started.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("{kind:?} is starved"));
        }
        drop(closed);
        (0..5 * 20).for_each(|_| all_finished.recv_timeout(TIMEOUT).unwrap());
    }

    #[test]
    fn steady_writes_do_not_starve_bulk_work() {
        let mut state = State { threads: THREADS_FEW, ..State::default() };
        state.running[Class::Write as usize] = 4;
        for queue in [Queue::Write(Lane::of(0)), Queue::Long] {
            let strand = Strand { ring: 0, kind: Kind::Jobs(queue) };
            state.ready[strand.class() as usize].push_back(strand);
        }
        assert_eq!(state.next_class(), Some(Class::Bulk));
    }

    #[test]
    fn keys_that_differ_only_in_high_bits_use_every_lane() {
        for shift in [0, 3, 16] {
            let lanes: BTreeSet<_> = (0..20).map(|key: u64| Lane::of(key << shift)).collect();
            assert_eq!(lanes.len(), Lane::COUNT);
        }
    }
}
