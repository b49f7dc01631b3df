//! Worker threads for the cryptography of TLS handshakes.
//!
//! A handshake step takes up to a millisecond. If shards did that work, 1,000 reconnecting clients
//! would delay the messages of everyone else. Shards therefore hand each step to a worker. Workers
//! run at a low priority, so they use only the CPU time that the shards leave idle.
//!
//! A shard that is always busy leaves almost none, and handshakes would time out. So a worker that
//! has been *starved* of CPU time for 20 ms passes its steps to a fallback thread with a higher
//! priority. The workers and the fallback thread take their steps from a [`FairQueue`].

use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use ringmesh_base::ids::ShardId;
use ringmesh_shard::{HandshakeStep, HandshakeStepDone};

use super::fair_queue::FairQueue;
use super::shards::lock;

/// The most worker threads. A step takes 0.1 to 1 ms.
const THREADS_MAX: usize = 4;
/// The nice value of workers. At 15, a shard that wakes up preempts a worker at once. At 5, the
/// shard waited for up to 2 ms.
const NICE: i32 = 15;
/// The nice value that gives the fallback thread a quarter of a CPU that it shares with a shard.
const NICE_FALLBACK: i32 = 5;
/// A worker without progress for this long is starved; a step takes at most 5 ms.
const STARVED_AFTER: Duration = Duration::from_millis(20);

/// A queued handshake step.
struct Job {
    shard: ShardId,
    step: HandshakeStep,
    since: Instant,
}

/// The work queue. It holds at most one step per client.
#[derive(Clone)]
pub(super) struct Handshakers(Sender<Job>);

impl Handshakers {
    /// Creates the queue and its receiver, for [`start`].
    pub(super) fn new() -> (Self, Steps) {
        let (sender, steps) = mpsc::channel();
        (Self(sender), Steps::new(steps))
    }

    /// Queues a step for a shard.
    pub(super) fn submit(&self, shard: ShardId, step: HandshakeStep) {
        // Workers exit only at shutdown.
        crate::ignore_closed(self.0.send(Job { shard, step, since: now() }));
    }
}

/// The receiver of the work queue.
pub(super) struct Steps {
    arrivals: Receiver<Job>,
    waiting: FairQueue<Job>,
}

impl Steps {
    fn new(arrivals: Receiver<Job>) -> Self {
        Self { arrivals, waiting: FairQueue::new() }
    }

    /// Blocks for the next step; `None` at shutdown. Also returns when the oldest of all waiting
    /// steps was queued, for `is_starved`.
    fn next(&mut self) -> Option<(Job, Instant)> {
        let is_empty = self.waiting.oldest().is_none();
        let first = if is_empty { Some(self.arrivals.recv().ok()?) } else { None };
        for job in first.into_iter().chain(self.arrivals.try_iter()) {
            self.waiting.push(job.step.address().into(), job);
        }
        let (number, oldest) = self.waiting.oldest()?;
        let since = oldest.since;
        // The queue serves each address's newest step first, so a step whose handshake has timed
        // out would stay queued for as long as a flood lasts. Take such a step first. That costs
        // nothing, because `HandshakeStep::run` skips the cryptography of a step that has timed
        // out.
        let is_late = oldest.step.is_late(since.elapsed());
        let job = if is_late { self.waiting.remove(number) } else { self.waiting.pop() };
        Some((job?, since))
    }
}

/// Starts the workers, which exit after the shards.
///
/// # Errors
/// A thread cannot be spawned.
pub(super) fn start(
    steps: Steps,
    on_done: impl Fn(ShardId, HandshakeStepDone) + Clone + Send + 'static,
) -> Result<(), String> {
    let steps = Arc::new(Mutex::new(steps));
    // `late_steps` are the steps that starved workers pass on, not steps that have timed out.
    let (fallback, late_steps) = mpsc::channel();
    let count = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    for number in 0..count {
        let steps = Arc::clone(&steps);
        let fallback = fallback.clone();
        let on_done = on_done.clone();
        spawn(format!("handshaker-{number}"), NICE, move || work(&steps, &fallback, &on_done))?;
    }
    spawn("handshaker-late".to_owned(), NICE_FALLBACK, move || {
        let mut steps = Steps::new(late_steps);
        while let Some((job, _)) = steps.next() {
            execute(job, &on_done);
        }
    })
}

fn spawn(name: String, nice: i32, work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let work = move || {
        #[expect(clippy::let_underscore_must_use, reason = "a failure only costs latency")]
        let _ = rustix::process::setpriority_process(None, nice);
        work();
    };
    let spawned = thread::Builder::new().name(name).spawn(work);
    spawned.map(drop).map_err(|error| format!("Cannot start thread: {error}"))
}

/// Runs steps until the queue closes.
fn work(
    steps: &Mutex<Steps>,
    fallback: &Sender<Job>,
    on_done: &impl Fn(ShardId, HandshakeStepDone),
) {
    let mut began = now();
    loop {
        let next = lock(steps).next();
        let Some((job, since)) = next else { return };
        if is_starved(now(), began, since) {
            // The fallback thread outlives this one.
            crate::ignore_closed(fallback.send(job));
        } else {
            began = now();
            execute(job, on_done);
        }
    }
}

/// Whether a worker is starved. It began its last step at `began`, and the oldest waiting step was
/// queued at `since`. The worker is starved if both are long ago: there was work, but the worker
/// did not get to begin any. A worker that makes progress through a long queue is not starved.
fn is_starved(now: Instant, began: Instant, since: Instant) -> bool {
    now - began.max(since) > STARVED_AFTER
}

fn execute(Job { shard, step, since }: Job, on_done: &impl Fn(ShardId, HandshakeStepDone)) {
    on_done(shard, step.run(since.elapsed()));
}

#[expect(clippy::disallowed_methods, reason = "the threads are not simulated")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn queueing_delay_is_not_starvation() {
        let start = now();
        let at = |millis| start + Duration::from_millis(millis);
        // Now, start of the last step, enqueue time.
        for (case, is_late) in [
            ((1000, 999, 0), false),
            ((1000, 0, 999), false),
            ((1000, 0, 970), true),
            ((1000, 970, 0), true),
        ] {
            let (now, began, since) = case;
            assert_eq!(is_starved(at(now), at(began), at(since)), is_late, "{case:?}");
        }
    }

    #[test]
    fn workers_run_at_lower_priority_than_the_fallback() {
        let (handshakers, steps) = Handshakers::new();
        let (ended, all_ended) = mpsc::channel::<()>();
        start(steps, move |_, _| drop(ended.clone())).unwrap();
        let nice_of = |wanted: &str| {
            let tasks = fs::read_dir("/proc/self/task").unwrap();
            let stats =
                tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok());
            stats.into_iter().find_map(|stat| {
                let (head, rest) = stat.rsplit_once(") ")?;
                // The nice value is field 19, the 17th after the name.
                head.ends_with(wanted).then(|| rest.split(' ').nth(16)?.parse::<i32>().ok())?
            })
        };
        // A thread sets its priority after it has begun.
        let await_nice = |name, nice| {
            while nice_of(name) != Some(nice) {
                thread::yield_now();
            }
        };
        await_nice("handshaker-0", 15);
        await_nice("handshaker-late", 5);
        drop(handshakers);
        all_ended.recv().unwrap_err();
    }
}
