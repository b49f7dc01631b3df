//! Decides when the file operations of simulated rings complete.
//!
//! Each operation gets a random latency, and takes effect when that has passed, so concurrent
//! operations complete in any order. Jobs are the exception: the jobs of one ring and `Queue` keep
//! their order. A crash applies a random part of the operations that are still in flight.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::SimDisk;
use crate::file::{Disk, Queue};
use crate::sim::world::{Event, World};
use crate::{Errno, FileOp, Time, Token};

/// How often an operation on a stalled disk is looked at again.
const STALL_INTERVAL: Duration = Duration::from_millis(10);

/// An operation in flight.
pub(in crate::sim) struct InFlight {
    ring: usize,
    token: Token,
    op: FileOp,
    /// How many changes the disk had seen when this operation was submitted. A flush makes only
    /// those changes durable, and no write that completes while the flush is in flight.
    started: u64,
    due: Time,
}

impl InFlight {
    const fn queue(&self) -> Option<(usize, Queue)> {
        if let FileOp::Job { queue, .. } = self.op { Some((self.ring, queue)) } else { None }
    }
}

/// Disks of machines.
impl World {
    pub(in crate::sim) fn disk(&mut self, ip: IpAddr) -> SimDisk {
        let rng = &mut self.disk_rng;
        self.drives.entry(ip).or_insert_with(|| SimDisk::new(rng.any())).clone()
    }

    fn disk_of(&mut self, ring: usize) -> SimDisk {
        self.disk(self.servers[self.rings[ring].server].ip)
    }

    /// Marks the operation's file as busy until the operation completes. Panics if the file is not
    /// open, or is being closed with another operation in flight.
    pub(in crate::sim) fn claim_file(&mut self, ring: usize, op: &FileOp) {
        self.disk_of(ring).drive().claim(op);
    }

    /// Starts an operation and schedules its completion.
    pub(in crate::sim) fn start_file_op(&mut self, ring: usize, token: Token, op: FileOp) {
        let started = self.disk_of(ring).counts().mutations;
        let faults = &self.options.faults.disk;
        let spread = faults.latency_max.saturating_sub(faults.latency_min);
        let nanos = u64::try_from(spread.as_nanos()).unwrap_or(u64::MAX);
        let due =
            self.now + faults.latency_min + Duration::from_nanos(self.disk_rng.below_u64(nanos));
        self.file_ops_started += 1;
        self.file_ops.insert(self.file_ops_started, InFlight { ring, token, op, started, due });
        self.schedule(due, Event::File(self.file_ops_started));
    }

    pub(in crate::sim) fn finish_file_op(&mut self, number: u64) {
        // A crash discards the server's operations.
        let Some(mut in_flight) = self.file_ops.remove(&number) else { return };
        let disk = self.disk_of(in_flight.ring);
        if let Some(due) = self.postponed(number, &in_flight, &disk) {
            in_flight.due = due;
            self.file_ops.insert(number, in_flight);
            return self.schedule(due, Event::File(number));
        }
        let InFlight { ring, token, op, started, .. } = in_flight;
        let faults = &self.options.faults.disk;
        let is_full = matches!(op, FileOp::Create { .. } | FileOp::Replace { .. })
            && self.disk_rng.happens(faults.no_space);
        // Apply the world's error rate only for this operation, so that the blocking operations of
        // a server's startup are spared.
        let own_rate = disk.drive().error_rate;
        disk.set_error_rate(own_rate.max(faults.error));
        disk.drive().release(&op);
        let outcome = match op {
            op if is_full => op.refused(Errno::NO_SPACE),
            job @ FileOp::Job { .. } => disk.run(job),
            op => disk.drive().run(op, started),
        };
        disk.set_error_rate(own_rate);
        self.rings[ring].file_results.push_back((token, outcome));
    }

    /// When to try again, if the disk is stalled or a job is not the first of its queue.
    fn postponed(&self, number: u64, op: &InFlight, disk: &SimDisk) -> Option<Time> {
        if disk.drive().is_stalled {
            return Some(self.now + STALL_INTERVAL);
        }
        let queue = op.queue()?;
        let mut earlier = self.file_ops.range(..number).map(|(_, pending)| pending);
        earlier
            .rfind(|pending| pending.queue() == Some(queue))
            .map(|pending| pending.due.max(self.now))
    }

    /// Applies a process crash or a power failure to a server's disk.
    pub(in crate::sim) fn interrupt_files(&mut self, server: usize, power_fails: bool) {
        let all = std::mem::take(&mut self.file_ops).into_iter();
        let (in_flight, others): (Vec<_>, Vec<_>) =
            all.partition(|(_, pending)| self.rings[pending.ring].server == server);
        self.file_ops.extend(others);
        let Some(disk) = self.drives.get(&self.servers[server].ip) else { return };
        let mut queues = BTreeSet::new();
        for (_, pending) in in_flight {
            // Only the first job of a queue has started.
            if pending.queue().is_none_or(|queue| queues.insert(queue)) {
                disk.interrupt(pending.op);
            }
        }
        disk.drive().restart(power_fails);
    }
}
