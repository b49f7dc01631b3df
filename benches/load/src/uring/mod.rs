//! An open-loop driver for many connections, on the tokio-uring runtime.
//!
//! A [`Workload`] encodes numbered operations and recognises their responses. The driver starts
//! each operation at its scheduled time, whether or not earlier ones have completed, and measures
//! latency from that time, which avoids coordinated omission. Every connection always has a read in
//! flight, and one system call submits the I/O of all connections.
//!
//! [`Schedule::in_flight`] closes the loop, for measuring the cost of operations at full speed.
//!
//! A run on a list of servers is there to measure a failover, so a failed operation does not end
//! it. The failure is reported after the last operation.

mod connection;
mod ledger;

use crate::args::Wait;
use crate::client::{Client, PONG, refused};
use crate::error::Fault;
use crate::failover::Failover;
use crate::interrupt;
use crate::latency::Latencies;
use crate::modes::paced::Plan;
use crate::progress::Progress;
use crate::recorder::{Recorded, Recorder};
use crate::sys;
use crate::wire::{Event, Inbox, Message};
use connection::Connection;
use ledger::{CountsFrom, Ledger};
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

/// The most connections of one role. Two roles fit the kernel's largest completion queue.
pub(crate) const CONNECTIONS_MAX: u32 = 16_000;
const SUBMISSION_ENTRIES: u32 = 256;
/// Operations started between two polls of the ring, so that catching up does not starve reads.
const BURST_MAX: u64 = 128;
/// Bounds the memory of incomplete operations. Those held back still count from their due time.
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;
/// An estimate of an operation's size without its payload.
const OVERHEAD_BYTES: usize = 128;
const READ_BYTES: usize = 16 << 10;
/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// Operations, numbered from 0, and their responses. Connections are identified by index.
pub(crate) trait Workload {
    /// The names of the histograms, if operations are of several kinds.
    fn kinds(&self) -> &'static [&'static str] {
        &[""]
    }

    /// The index of an operation's kind in [`kinds`](Self::kinds).
    fn kind(&self, _number: u64) -> usize {
        0
    }

    /// Whether the workload can go on over new connections with the same subscriptions.
    fn can_fail_over(&self) -> bool {
        true
    }

    /// The connection that starts an operation.
    fn sender(&self, number: u64) -> usize;

    /// Appends an operation to its sender's output.
    fn encode(&mut self, number: u64, out: &mut Vec<u8>);

    /// Handles a message, and may append a response to `out`, the same connection's output. Returns
    /// the operation that the message completes, if any.
    ///
    /// # Errors
    /// If the message is an error or is not what the operation should produce.
    fn handle(
        &mut self,
        connection: usize,
        message: &Message<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Option<u64>, Fault>;

    /// Checks the server's state after `count` operations have completed. It may block.
    ///
    /// # Errors
    /// If the server's counts differ.
    fn verify(&self, _count: u64) -> Result<(), Fault> {
        Ok(())
    }
}

/// When operations are due, and when they count as lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    /// The operations of all connections. The driver sets the start time.
    pub(crate) plan: Plan,
    /// The most incomplete operations of a closed loop.
    pub(crate) in_flight: Option<u64>,
    /// Only a closed loop may sleep. An open loop counts from the due time, and would add the
    /// timer's lateness to every latency.
    pub(crate) wait: Wait,
    pub(crate) lost_after_ns: u64,
    pub(crate) payload_bytes: usize,
}

/// The results of a run, which are partial if it has a fault.
pub(crate) struct Outcome {
    pub(crate) sent: u64,
    pub(crate) completed: u64,
    /// One histogram per kind of operation.
    pub(crate) latencies: Vec<Recorded>,
    /// How late operations started. If it is near the latency, the generator was the bottleneck.
    pub(crate) send_lag: Latencies,
    pub(crate) failover: Failover,
    pub(crate) fault: Option<Fault>,
}

/// A ring with its tasks. Dropping it closes the connections of its run.
pub(crate) struct Driver {
    runtime: tokio_uring::Runtime,
}

impl Driver {
    /// A ring with capacity for a read and a write on each of `connections`.
    ///
    /// # Errors
    /// [`Fault::Usage`] if io_uring is unavailable.
    pub(crate) fn new(connections: u32) -> Result<Self, Fault> {
        let mut ring = tokio_uring::uring_builder();
        ring.setup_cqsize(2 * (connections + SUBMISSION_ENTRIES));
        let mut builder = tokio_uring::builder();
        builder.entries(SUBMISSION_ENTRIES).uring_builder(&ring);
        let runtime = tokio_uring::Runtime::new(&builder).map_err(|error| {
            Fault::Usage(format!(
                "this mode needs io_uring, which is unavailable: {error}. Check the seccomp \
                 profile, the sysctl kernel.io_uring_disabled and the locked-memory limit, or use \
                 the modes latency, request and throughput, which need only epoll"
            ))
        })?;
        Ok(Self { runtime })
    }

    /// Runs `workload` on `clients` until every operation has completed or one has failed.
    ///
    /// # Errors
    /// If a socket cannot be handed to the ring. Failures of the server are in the [`Outcome`].
    pub(crate) fn run(
        &self,
        workload: Rc<RefCell<dyn Workload>>,
        clients: Vec<Client>,
        schedule: Schedule,
        recorders: Vec<Recorder>,
        progress: &Progress,
    ) -> Result<Outcome, Fault> {
        let adopted: Result<Vec<_>, _> = clients.into_iter().map(Connection::adopt).collect();
        let (connections, inboxes): (Vec<_>, Vec<_>) = adopted?.into_iter().unzip();
        let goes_on = workload.borrow().can_fail_over()
            && connections.iter().any(|connection| connection.origin.servers.can_fail_over());
        let counts_from =
            if schedule.in_flight.is_some() { CountsFrom::Start } else { CountsFrom::Due };
        let ledger = RefCell::new(Ledger::new(schedule.plan, counts_from, recorders));
        let run = Rc::new(Run {
            workload,
            connections: connections.into_iter().map(RefCell::new).collect(),
            ledger,
            fault: RefCell::new(None),
            failover: Cell::new(Failover::new(schedule.lost_after_ns)),
            goes_on,
            first_failure: RefCell::new(None),
        });
        self.runtime.block_on(async {
            for (index, inbox) in inboxes.into_iter().enumerate() {
                let run = Rc::clone(&run);
                tokio_uring::spawn(async move {
                    let Err(fault) = run.serve(index, inbox).await;
                    run.fault.borrow_mut().get_or_insert(fault);
                });
            }
            // Tasks run in order, so all reads are in flight before the schedule starts.
            let _ = tokio_uring::spawn(poll_ring()).await;
            run.ledger.borrow_mut().start_at(sys::now_ns());
            let fault = run.pace(schedule, progress).await.err();
            let mut outcome = run.ledger.borrow_mut().take_outcome(run.failover.get(), fault);
            outcome.fault = match (outcome.fault, run.first_failure.take()) {
                (Some(lost @ Fault::Lost { .. }), Some(first)) => {
                    Some(Fault::Unexpected(format!("{lost}; the first failure: {first}")))
                }
                (fault, first) => fault.or(first),
            };
            Ok(outcome)
        })
    }
}

/// The state that the tasks of a run share. No borrow is held across an `await`.
struct Run {
    workload: Rc<RefCell<dyn Workload>>,
    connections: Vec<RefCell<Rc<Connection>>>,
    ledger: RefCell<Ledger>,
    /// The first failure of a receiving task.
    fault: RefCell<Option<Fault>>,
    failover: Cell<Failover>,
    /// Whether the run outlasts lost connections and failed operations.
    goes_on: bool,
    /// The first wrong response of a run that has gone on.
    first_failure: RefCell<Option<Fault>>,
}

impl Run {
    /// Starts operations when they are due. While this task sleeps, a response still wakes the
    /// receiving task at once, so [`TICK`] is not added to its latency.
    async fn pace(&self, schedule: Schedule, progress: &Progress) -> Result<(), Fault> {
        let fitting = IN_FLIGHT_BYTES_MAX / (schedule.payload_bytes + OVERHEAD_BYTES);
        let requested = schedule.in_flight.and_then(|count| usize::try_from(count).ok());
        let in_flight_max = requested.map_or(fitting, |count| count.min(fitting));
        while !self.ledger.borrow().is_complete() {
            self.start_due(in_flight_max);
            match schedule.wait {
                Wait::Spin => poll_ring().await?,
                Wait::Sleep => tokio::time::sleep(TICK).await,
            }
            self.fault.take().map_or(Ok(()), Err)?;
            interrupt::check()?;
            let mut ledger = self.ledger.borrow_mut();
            while let Err(lost) = ledger.check_overdue(sys::now_ns(), schedule.lost_after_ns) {
                if !self.goes_on {
                    return Err(lost);
                }
                ledger.abandon_oldest();
            }
            progress.set(ledger.completed());
        }
        // The last acknowledgements must reach the server before its counts are verified.
        let deadline = sys::now_ns() + schedule.lost_after_ns;
        while self.connections.iter().any(|connection| connection.borrow().is_writing())
            && sys::now_ns() < deadline
        {
            poll_ring().await?;
        }
        self.fault.take().map_or(Ok(()), Err)
    }

    fn start_due(&self, in_flight_max: usize) {
        let (mut ledger, mut workload) = (self.ledger.borrow_mut(), self.workload.borrow_mut());
        let now_ns = sys::now_ns();
        for _ in 0..BURST_MAX {
            let Some(number) = ledger.poll_due(now_ns, in_flight_max) else { break };
            let connection = self.connections[workload.sender(number)].borrow();
            connection.send(|out| workload.encode(number, out));
        }
    }

    /// Receives on a connection, and on those that replace it. A reconnect blocks the runtime, so
    /// the operations that are due meanwhile start late, which counts as their latency.
    async fn serve(&self, index: usize, mut inbox: Inbox) -> Result<Infallible, Fault> {
        loop {
            let connection = Rc::clone(&self.connections[index].borrow());
            let Err(fault) = self.receive(index, &connection, inbox).await;
            // If no server took one connection, each of the others would wait just as long.
            if !self.goes_on || self.fault.borrow().is_some() {
                return Err(fault);
            }
            let mut failover = self.failover.get();
            let client = failover.reconnect(&connection.origin, fault)?;
            self.failover.set(failover);
            let (connection, unparsed) = Connection::adopt(client)?;
            self.connections[index].replace(connection);
            inbox = unparsed;
        }
    }

    async fn receive(
        &self,
        index: usize,
        connection: &Rc<Connection>,
        mut inbox: Inbox,
    ) -> Result<Infallible, Fault> {
        let mut buffer = Vec::with_capacity(READ_BYTES);
        loop {
            connection.send(|out| self.handle_input(index, &mut inbox, out))?;
            buffer = connection.receive(buffer, &mut inbox).await?;
        }
    }

    fn handle_input(
        &self,
        index: usize,
        inbox: &mut Inbox,
        out: &mut Vec<u8>,
    ) -> Result<(), Fault> {
        let (mut ledger, mut workload) = (self.ledger.borrow_mut(), self.workload.borrow_mut());
        let now_ns = sys::now_ns();
        while let Some(event) = inbox.next()? {
            match event {
                Event::Message(message) => {
                    let handled = workload.handle(index, &message, out).and_then(|number| {
                        let Some(number) = number else { return Ok(()) };
                        ledger.complete(number, workload.kind(number), now_ns)
                    });
                    match handled {
                        Err(fault) if self.goes_on => {
                            self.first_failure.borrow_mut().get_or_insert(fault);
                        }
                        handled => handled?,
                    }
                }
                Event::Ping => out.extend_from_slice(PONG),
                Event::Pong | Event::Info(_) => {}
                Event::Error(text) => {
                    return Err(refused(self.connections[index].borrow().origin.role, text));
                }
            }
        }
        Ok(())
    }
}

/// Yields until the runtime has submitted the queued I/O and reaped its completions. A bare yield
/// would not do, because tokio-uring submits only when the thread is about to park.
async fn poll_ring() -> Result<(), Fault> {
    tokio_uring::no_op().await.map_err(|why| Fault::os("io_uring")(why))
}
