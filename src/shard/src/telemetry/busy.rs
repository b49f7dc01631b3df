//! Divides a shard's time among its connections, for `busy_us` in `/connz`.
//!
//! Reading the clock for each connection would cost as much as a small message. So the length of a
//! turn, which is measured anyway, is divided in proportion to the [`work`] that the turn has
//! counted for the input of each connection. That includes delivering what it publishes. The kernel
//! receives and sends between turns, so those operations are charged at their estimates.

use std::time::Duration;

use ringmesh_base::work;
use ringmesh_ring::{Time, Token};
use ringmesh_routing::outbound::{Link, LinkTable};

/// How many times its estimate work is charged at most. A thread can lose its core in the middle of
/// a turn, and the connection that it was serving is not to blame for that.
const SLOWDOWN_MAX: u64 = 16;
/// The fractional bits of the ratio of time to work.
const RATIO_BITS: u32 = 8;

/// The work of the current turn, by connection.
#[derive(Default)]
pub(crate) struct BusyTimes {
    reads: Vec<(Token, u64)>,
    /// The turn's work before the current read.
    work_before: u64,
    /// The part of the turn's work that the kernel does.
    kernel_work: u64,
}

impl BusyTimes {
    /// Starts executing a connection's input. `done` is the turn's work so far.
    pub(crate) const fn begin_read(&mut self, done: u64) {
        self.work_before = done;
    }

    pub(crate) fn end_read(&mut self, token: Token, done: u64) {
        self.reads.push((token, done.saturating_sub(self.work_before)));
    }

    /// Charges a receive of `bytes`.
    pub(crate) fn on_receive(&mut self, link: &mut Link, now: Time, bytes: usize) {
        self.kernel_work += work::RECEIVE;
        link.busy.add(now, work::RECEIVE + work::bytes(bytes as u64));
    }

    /// Charges a send whose estimate is `work`.
    pub(crate) fn on_send(&mut self, link: &mut Link, now: Time, work: u64) {
        self.kernel_work += work;
        link.busy.add(now, work);
    }

    /// Charges the reads of a turn that has taken `length` for `done` units of work.
    pub(crate) fn end_turn(
        &mut self,
        links: &mut LinkTable,
        now: Time,
        length: Duration,
        done: u64,
    ) {
        let work = done.saturating_sub(std::mem::take(&mut self.kernel_work)).max(1);
        if self.reads.is_empty() {
            return;
        }
        let nanos = u64::try_from(length.as_nanos()).unwrap_or(u64::MAX);
        let ratio = (nanos.saturating_mul(1 << RATIO_BITS) / work).min(SLOWDOWN_MAX << RATIO_BITS);
        for (token, work) in self.reads.drain(..) {
            if let Some(link) = links.get_mut(token) {
                link.busy.add(now, work.saturating_mul(ratio) >> RATIO_BITS);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_ring::OwnedSocket;

    use super::*;

    #[test]
    fn a_turn_is_divided_by_work_unless_the_thread_was_descheduled() {
        for (micros, expected) in [(8, [2_000, 6_000 + 10_000]), (50_000, [16_000, 58_000])] {
            let (mut links, mut times) = (LinkTable::default(), BusyTimes::default());
            let link = |index| Link::new(OwnedSocket::simulated(index), Time::ZERO, false);
            let tokens = [0, 1].map(|index| links.insert(link(index)));
            for (token, before, after) in [(tokens[0], 0, 1_000), (tokens[1], 1_000, 4_000)] {
                times.begin_read(before);
                times.end_read(token, after);
            }
            times.on_send(links.get_mut(tokens[1]).unwrap(), Time::ZERO, 10_000);
            times.end_turn(&mut links, Time::ZERO, Duration::from_micros(micros), 14_000);
            let busy = tokens.map(|token| links.get_mut(token).unwrap().busy.total().as_nanos());
            assert_eq!(busy, expected);
        }
    }
}
