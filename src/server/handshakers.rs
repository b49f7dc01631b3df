//! Threads that do the cryptography of clients' TLS handshakes.
//!
//! They stand back for the shards, so a storm of connections takes what messages leave over. Where messages
//! leave nothing over, the steps that wait go to one more thread, which insists on a share.

use crate::base::ids::ShardId;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::shard::{HandshakeStep, HandshakeStepDone};

use super::shards::lock;

/// The most threads; a step takes one of them for 0.1 to 1 ms.
const THREADS_MAX: usize = 4;
/// So low a priority that a shard that wakes up has the processor at once: with 5 it waited for up to 2 ms.
const NICE: i32 = 15;
/// The priority of the thread that insists: a quarter of a processor that a shard wants, too.
const NICE_INSISTENT: i32 = 5;
/// A thread that gets no further for this long has no processor; a step takes 5 ms at most.
const HELD_UP_AFTER: Duration = Duration::from_millis(20);

/// A step that a worker does.
struct Asked {
    shard: ShardId,
    step: HandshakeStep,
    since: Instant,
}

/// The way to the threads. There are never more steps on it than clients.
#[derive(Clone)]
pub(super) struct Handshakers(Sender<Asked>);

impl Handshakers {
    /// The way, and its end for [`start`].
    pub(super) fn new() -> (Self, Steps) {
        let (sender, steps) = mpsc::channel();
        (Self(sender), Steps(steps))
    }

    /// Has a step done for a shard.
    pub(super) fn ask(&self, shard: ShardId, step: HandshakeStep) {
        // When the threads are gone, so is the server.
        let _ = self.0.send(Asked { shard, step, since: now() });
    }
}

/// The steps that shards ask for.
pub(super) struct Steps(Receiver<Asked>);

/// Starts the threads; they end when the shards have.
///
/// # Errors
/// When the system gives no thread.
pub(super) fn start(
    steps: Steps,
    tell: impl Fn(ShardId, HandshakeStepDone) + Clone + Send + 'static,
) -> Result<(), String> {
    let steps = Arc::new(Mutex::new(steps.0));
    let (insist, late_steps) = mpsc::channel();
    let count = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    for number in 0..count {
        let (steps, insist, tell) = (Arc::clone(&steps), insist.clone(), tell.clone());
        spawn(format!("handshaker-{number}"), NICE, move || work(&steps, &insist, &tell))?;
    }
    spawn("handshaker-late".to_owned(), NICE_INSISTENT, move || {
        late_steps.into_iter().for_each(|asked| carry_out(asked, &tell));
    })
}

fn spawn(name: String, nice: i32, work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let work = move || {
        // Without this right messages wait a little in a storm.
        let _ = rustix::process::setpriority_process(None, nice);
        work();
    };
    let spawned = thread::Builder::new().name(name).spawn(work);
    spawned.map(drop).map_err(|error| format!("A thread cannot start: {error}"))
}

/// Does steps until the shards have ended.
fn work(
    steps: &Mutex<Receiver<Asked>>,
    insist: &Sender<Asked>,
    tell: &impl Fn(ShardId, HandshakeStepDone),
) {
    let mut began = now();
    loop {
        let next = lock(steps).recv();
        let Ok(asked) = next else { return };
        if is_held_up(now(), began, asked.since) {
            // The thread that insists ends after this one.
            let _ = insist.send(asked);
        } else {
            began = now();
            carry_out(asked, tell);
        }
    }
}

/// Whether a thread that began its last step then has had no processor for one that is asked for since. A long
/// queue is no reason: it is worked off as fast as messages allow.
fn is_held_up(now: Instant, began: Instant, since: Instant) -> bool {
    now - began.max(since) > HELD_UP_AFTER
}

fn carry_out(Asked { shard, step, since }: Asked, tell: &impl Fn(ShardId, HandshakeStepDone)) {
    tell(shard, step.run(since.elapsed()));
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
    fn a_step_is_late_when_its_thread_had_no_processor_and_not_when_others_came_first() {
        let start = now();
        let at = |millis| start + Duration::from_millis(millis);
        // The time, when the last step began, since when this one waits.
        for (case, is_late) in [
            ((1000, 999, 0), false),
            ((1000, 0, 999), false),
            ((1000, 0, 970), true),
            ((1000, 970, 0), true),
        ] {
            let (now, began, since) = case;
            assert_eq!(is_held_up(at(now), at(began), at(since)), is_late, "{case:?}");
        }
    }

    #[test]
    fn all_threads_stand_back_and_one_less_than_the_others() {
        let (handshakers, steps) = Handshakers::new();
        let (ended, all_ended) = mpsc::channel::<()>();
        start(steps, move |_, _| drop(ended.clone())).unwrap();
        let nice_of = |wanted: &str| {
            let tasks = fs::read_dir("/proc/self/task").unwrap();
            let stats =
                tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok());
            stats.into_iter().find_map(|stat| {
                let (head, rest) = stat.rsplit_once(") ")?;
                // Its number is the 19th field, the 17th behind the name.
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
