//! The busy-poll policy: how long to spin before sleeping.
//!
//! Sleeping and waking cost more than processing a small message, so a ring spins when it expects
//! input soon. The expectation comes from a moving average of the gaps between arrivals. Polling
//! backs off when other threads contend for the CPU.

use std::fs;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use crate::{Completion, Outcome, Time, cpu_quota};

/// Whether a waiting ring polls before it sleeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BusyPoll {
    /// Polls while the arrival rate is high, the host has more than one CPU, and the core is
    /// uncontended. [Discounted](crate::Ring::discount_arrival) arrivals do not count.
    #[default]
    Auto,
    /// Sleeps at once.
    Off,
    /// Never sleeps. For a dedicated core.
    Always,
    /// Polls this long after the last arrival.
    For(Duration),
}

/// The largest mean gap at which `Auto` polls. Chosen to include 5,000 messages per second.
const GAP_MAX: Duration = Duration::from_micros(250);
/// How long after an arrival `Auto` polls: twice the largest mean gap, for arrivals that are late.
const WINDOW: Duration = Duration::from_micros(500);
/// No polling after a receive of this size: the sender is ahead anyway, and two servers sharing a
/// core would only delay each other. Measured 12 % less CPU with routed 4 KiB messages.
const BULK_BYTES: usize = 32 << 10;
/// Gaps are clamped to this, so that the average recovers quickly after an idle period.
const GAP_COUNTED_MAX: Duration = Duration::from_millis(2);
/// How often a polling ring checks for preemption.
const CHECK_EVERY: Duration = Duration::from_millis(1);
/// More preemptions than this between two checks indicate heavy contention.
const SWITCHES_MAX: i64 = 8;
/// The number of checks over which light contention is evaluated.
const CHECKS: u32 = 10;
/// More preemptions than this over `CHECKS` checks indicate light contention.
const LIGHT_SWITCHES_MAX: i64 = 1;
/// Light contention also requires this much run queue delay (5 %), which excludes the brief
/// preemptions by kernel threads.
const WAITED_MAX: Duration = Duration::from_micros(500);
/// The backoff after light contention.
const BACK_OFF: BackOff =
    BackOff { initial: Duration::from_millis(50), max: Duration::from_secs(2) };
/// The backoff after heavy contention, where each retry hurts both threads.
const LONG_BACK_OFF: BackOff =
    BackOff { initial: Duration::from_secs(1), max: Duration::from_secs(16) };

/// The bounds of a pause in polling.
#[derive(Clone, Copy)]
struct BackOff {
    initial: Duration,
    max: Duration,
}

#[derive(Debug)]
pub(crate) struct PollPolicy {
    mode: BusyPoll,
    /// Whether the host has a spare CPU for polling.
    spare: bool,
    /// Whether the whole process is confined to one CPU.
    is_confined: bool,
    /// Whether other threads of the process have work.
    should_yield: bool,
    gap_nanos: u64,
    last_arrival: Time,
    /// `gap_nanos` and `last_arrival` before the last turn, in case it is discounted.
    before: (u64, Time),
    /// Whether the last arrival was bulk data.
    bulk: bool,
    back_off: Duration,
    resume_at: Time,
    checked_at: Time,
    switches: i64,
    waited: Duration,
    /// The number of checks accumulated in `contention`.
    checks: u32,
    contention: Contention,
    schedstat: Option<fs::File>,
}

/// CPU contention over an interval.
#[derive(Clone, Copy, Debug, Default)]
struct Contention {
    /// Involuntary context switches.
    preemptions: i64,
    /// Time spent on the run queue.
    waited: Duration,
}

impl PollPolicy {
    /// For a ring of the calling thread.
    pub(crate) fn new(mode: BusyPoll) -> Self {
        Self {
            mode,
            spare: mode == BusyPoll::Auto
                && cpus_online() > 1
                && !cpu_quota().is_some_and(|cpus| cpus <= 1.0),
            // On a dedicated CPU, no other thread of the process waits for this one.
            is_confined: crate::cpus::shared().is_none()
                && thread::available_parallelism().is_ok_and(|usable| usable.get() == 1),
            should_yield: false,
            gap_nanos: nanos(GAP_COUNTED_MAX),
            last_arrival: Time::ZERO,
            before: (nanos(GAP_COUNTED_MAX), Time::ZERO),
            bulk: false,
            back_off: BACK_OFF.initial,
            resume_at: Time::ZERO,
            checked_at: Time::ZERO,
            switches: 0,
            waited: Duration::ZERO,
            checks: 0,
            contention: Contention::default(),
            schedstat: schedstat(),
        }
    }

    /// Records a turn's completions, and whether the doorbell rang.
    pub(crate) fn end_turn(&mut self, now: Time, rung: bool, done: &[Completion]) {
        let received = |completion: &Completion| match &completion.outcome {
            Outcome::Received { bytes } => Some(bytes.len()),
            _ => None,
        };
        let largest = done.iter().filter_map(received).max();
        self.before = (self.gap_nanos, self.last_arrival);
        if rung || largest.is_some() {
            self.arrived(now, largest.unwrap_or(0));
        }
        if rung {
            // Messages from other threads are never discounted.
            self.before = (self.gap_nanos, self.last_arrival);
        }
    }

    /// Reverts the last turn's effect on the arrival rate.
    pub(crate) fn discount_arrival(&mut self) {
        if self.mode == BusyPoll::Auto {
            (self.gap_nanos, self.last_arrival) = self.before;
        }
    }

    /// Records an arrival. `bytes` is the largest receive, or zero for the doorbell.
    fn arrived(&mut self, now: Time, bytes: usize) {
        let gap = nanos((now - self.last_arrival).min(GAP_COUNTED_MAX));
        self.gap_nanos = self.gap_nanos - self.gap_nanos / 8 + gap / 8;
        self.last_arrival = now;
        self.bulk = bytes >= BULK_BYTES;
    }

    /// Sets whether other threads have work. On a single CPU, polling would starve low-priority
    /// threads without ever being preempted by them.
    pub(crate) const fn set_yield(&mut self, is_needed: bool) {
        self.should_yield = is_needed;
    }

    /// When to stop polling, or `None` not to poll.
    pub(crate) fn poll_until(&self, now: Time) -> Option<Time> {
        match self.mode {
            BusyPoll::Off => None,
            BusyPoll::Always => Some(Time::MAX),
            BusyPoll::For(window) => self.window(window, now),
            // Only received data and the doorbell open a polling window.
            BusyPoll::Auto => {
                let likely = self.gap_nanos <= nanos(GAP_MAX);
                let must_yield = self.is_confined && self.should_yield;
                let may = self.spare && likely && !self.bulk && now >= self.resume_at;
                (may && !must_yield).then(|| self.window(WINDOW, now)).flatten()
            }
        }
    }

    fn window(&self, window: Duration, now: Time) -> Option<Time> {
        Some(self.last_arrival + window).filter(|end| *end > now)
    }

    /// Checks for contention while polling. Returns whether to keep polling.
    pub(crate) fn keep_polling(&mut self, now: Time) -> bool {
        if self.mode != BusyPoll::Auto || now - self.checked_at < CHECK_EVERY {
            return true;
        }
        let since_check = now - self.checked_at;
        let switches = involuntary_switches();
        // Without schedstat, decide on context switches alone.
        let waited = self.schedstat.as_ref().and_then(waited);
        let waited = waited.unwrap_or(self.waited + WAITED_MAX * 2);
        let contention = Contention {
            preemptions: switches - self.switches,
            waited: waited.saturating_sub(self.waited),
        };
        self.checked_at = now;
        self.switches = switches;
        self.waited = waited;
        // Discard a sample that spans a sleep.
        if since_check > CHECK_EVERY * 4 {
            self.checks = 0;
            self.contention = Contention::default();
            return true;
        }
        self.evaluate(now, contention)
    }

    /// Evaluates a contention sample. Returns whether to keep polling.
    fn evaluate(&mut self, now: Time, contention: Contention) -> bool {
        self.checks += 1;
        self.contention.preemptions += contention.preemptions;
        self.contention.waited += contention.waited;
        if contention.preemptions > SWITCHES_MAX {
            self.start_backoff(now, LONG_BACK_OFF);
            return false;
        }
        if self.checks < CHECKS {
            return true;
        }
        let all = std::mem::take(&mut self.contention);
        self.checks = 0;
        if all.preemptions > LIGHT_SWITCHES_MAX && all.waited > WAITED_MAX {
            self.start_backoff(now, BACK_OFF);
            return false;
        }
        if all.preemptions == 0 {
            self.back_off = (self.back_off - self.back_off / 8).max(BACK_OFF.initial);
        }
        true
    }

    fn start_backoff(&mut self, now: Time, bounds: BackOff) {
        let back_off = self.back_off.max(bounds.initial);
        self.resume_at = now + back_off;
        // Light contention does not shorten an existing long backoff.
        self.back_off = (back_off * 2).min(bounds.max.max(back_off));
        self.checks = 0;
        self.contention = Contention::default();
    }
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// The number of online CPUs, regardless of affinity.
fn cpus_online() -> usize {
    // SAFETY: the call takes no pointers.
    let online = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    usize::try_from(online).unwrap_or(1)
}

/// Opens this thread's scheduler statistics, if available.
fn schedstat() -> Option<fs::File> {
    fs::File::open("/proc/thread-self/schedstat").ok()
}

/// The thread's cumulative run queue delay.
fn waited(schedstat: &fs::File) -> Option<Duration> {
    let mut text = [0; 64];
    let len = schedstat.read_at(&mut text, 0).ok()?;
    // The fields are CPU time, run queue delay and the number of time slices.
    let nanos = std::str::from_utf8(&text[..len]).ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}

/// How often this thread has been preempted.
fn involuntary_switches() -> i64 {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: writes the structure passed, which outlives the call.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nivcsw
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Lease, Token};

    fn at(micros: u64) -> Time {
        Time::from_nanos(micros * 1000)
    }

    fn contention(preemptions: i64, waited_micros: u64) -> Contention {
        Contention { preemptions, waited: Duration::from_micros(waited_micros) }
    }

    fn after_arrivals_every(gap_micros: u64) -> PollPolicy {
        let mut policy = PollPolicy { spare: true, ..PollPolicy::new(BusyPoll::Auto) };
        for n in 0..64 {
            policy.arrived(at(n * gap_micros), 100);
        }
        policy
    }

    #[test]
    fn auto_polls_for_five_thousand_a_second_and_not_for_one_thousand() {
        assert!(after_arrivals_every(200).poll_until(at(64 * 200)).is_some());
        assert!(after_arrivals_every(1000).poll_until(at(64 * 1000)).is_none());
    }

    #[test]
    fn no_polling_after_bulk_data() {
        let mut policy = after_arrivals_every(50);
        policy.arrived(at(64 * 50), BULK_BYTES);
        assert_eq!(policy.poll_until(at(64 * 50)), None);
        policy.arrived(at(65 * 50), 100);
        assert!(policy.poll_until(at(65 * 50)).is_some());
    }

    /// Simulates a turn whose input is discounted.
    fn discounted(policy: &mut PollPolicy, now: Time, rung: bool) {
        let bytes = Lease::own(vec![b'x'; 100], None);
        let done = [Completion { token: Token::new(1, 1), outcome: Outcome::Received { bytes } }];
        policy.end_turn(now, rung, &done);
        policy.discount_arrival();
    }

    #[test]
    fn discounted_arrivals_do_not_affect_the_window() {
        let mut policy = PollPolicy { spare: true, ..PollPolicy::new(BusyPoll::Auto) };
        for n in 0..64 {
            discounted(&mut policy, at(n * 50), false);
            assert_eq!(policy.poll_until(at(n * 50)), None);
        }
        let mut policy = after_arrivals_every(200);
        let end = policy.poll_until(at(63 * 200));
        discounted(&mut policy, at(63 * 200 + 50), false);
        assert!(end.is_some() && policy.poll_until(at(63 * 200 + 50)) == end);
    }

    #[test]
    fn messages_of_other_threads_are_not_discounted() {
        let mut policy = PollPolicy { spare: true, ..PollPolicy::new(BusyPoll::Auto) };
        (0..64).for_each(|n| discounted(&mut policy, at(n * 50), true));
        assert!(policy.poll_until(at(63 * 50)).is_some());
    }

    #[test]
    fn fixed_window_ignores_discounts() {
        let mut policy = PollPolicy::new(BusyPoll::For(Duration::from_micros(50)));
        discounted(&mut policy, at(100), false);
        assert_eq!(policy.poll_until(at(120)), Some(at(150)));
    }

    #[test]
    fn auto_needs_a_spare_cpu() {
        let policy = PollPolicy { spare: false, ..after_arrivals_every(10) };
        assert_eq!(policy.poll_until(at(640)), None);
    }

    #[test]
    fn single_cpu_is_yielded_to_other_busy_threads() {
        for (is_confined, polls) in [(true, false), (false, true)] {
            let mut policy = PollPolicy { is_confined, ..after_arrivals_every(50) };
            policy.set_yield(true);
            assert_eq!(policy.poll_until(at(64 * 50)).is_some(), polls);
            policy.set_yield(false);
            assert!(policy.poll_until(at(64 * 50)).is_some());
        }
    }

    /// Whether the policy would poll if something had come in just now.
    fn polls(policy: &mut PollPolicy, now: Time) -> bool {
        policy.last_arrival = now;
        policy.poll_until(now).is_some()
    }

    #[test]
    fn heavy_contention_backs_off_immediately() {
        let mut policy = after_arrivals_every(50);
        assert!(policy.evaluate(at(10_000), contention(SWITCHES_MAX, 100)));
        assert!(!policy.evaluate(at(11_000), contention(20, 100)));
        assert!(!polls(&mut policy, at(500_000)));
        assert!(polls(&mut policy, at(11_000 + 1_000_000)));
        assert!(!policy.evaluate(at(2_000_000), contention(20, 100)));
        assert!(!polls(&mut policy, at(2_000_000 + 1_900_000)), "longer each time");
    }

    #[test]
    fn other_completions_open_no_window() {
        let policy = after_arrivals_every(50);
        let end = policy.last_arrival + WINDOW;
        assert_eq!(policy.poll_until(policy.last_arrival + WINDOW / 2), Some(end));
        assert_eq!(policy.poll_until(end), None);
    }

    #[test]
    fn light_contention_backs_off_briefly() {
        let mut policy = after_arrivals_every(50);
        let share = |n: &u64| policy.evaluate(at(10_000 + n * 1000), contention(1, 100));
        assert_eq!((0..u64::from(CHECKS)).filter(share).count() + 1, CHECKS as usize);
        assert!(!polls(&mut policy, at(20_000)));
        assert!(polls(&mut policy, at(19_000 + 50_000)));
    }

    #[test]
    fn brief_preemptions_are_ignored() {
        let mut policy = after_arrivals_every(50);
        assert!((0..1000).all(|n| policy.evaluate(at(10_000 + n * 1000), contention(2, 40))));
    }

    #[test]
    fn run_queue_delay_is_readable() {
        let schedstat = schedstat().expect("a kernel that counts");
        let before = waited(&schedstat).expect("a response");
        assert!(waited(&schedstat).expect("another response") >= before);
    }

    #[test]
    fn a_window_counts_from_the_last_arrival() {
        let mut policy = PollPolicy::new(BusyPoll::For(Duration::from_micros(50)));
        policy.arrived(at(100), 100);
        assert_eq!(policy.poll_until(at(120)), Some(at(150)));
        assert_eq!(policy.poll_until(at(150)), None);
    }
}
