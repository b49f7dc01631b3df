//! Workers on a work queue with ordering by key, dead letters and redelivery on disconnect.
//!
//! The consumer has `max_deliver`, so each delivery is recorded before it is sent. Its consumer
//! sequence therefore tells when it was made, however late it arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_ring::sim::Rng;
use serde_json::json;

use super::super::client::{Client, Message, Response};
use super::super::model::{Delivery, Kind, Span};
use super::super::request::Request;
use super::super::world::World;
use super::super::{audit, workload};
use super::{BACKOFF, Watcher};

pub const ACK_WAIT: Duration = Duration::from_secs(2);
const EXPIRES: Duration = Duration::from_secs(1);
const WORKERS: usize = 3;
const MAX_DELIVER: u64 = 3;
/// How long the job of a worker that has disconnected waits for an acknowledgement.
const GRACE: Duration = Duration::from_millis(100);
/// How long healthy servers may take to give a job that is due to a worker that waits.
const DELIVERY_TIME_MAX: Duration = Duration::from_millis(500);

/// How long a worker takes for a job, and what it does then.
pub type Policy = fn(&mut Rng, &Delivery) -> (Duration, Reaction);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    Ack,
    Nak,
    Term,
    Disconnect,
}

pub struct Workers {
    pub queue: usize,
    pub dead: usize,
    policy: Policy,
    workers: Vec<Worker>,
    reader: Watcher,
    /// By stream sequence.
    jobs: BTreeMap<u64, Job>,
    /// The stream sequence of each delivery, by key and consumer sequence.
    order: BTreeMap<(usize, u64), u64>,
    /// The deliveries whose workers have disconnected, until their jobs are delivered again.
    orphans: Vec<Held>,
}

/// It has one job at a time.
#[derive(Default)]
struct Worker {
    client: Option<Client>,
    /// When each pull request of this connection was sent, by its number.
    pulls: BTreeMap<usize, Time>,
    next_pull: Option<Time>,
    /// When the latest pull request was sent, if nothing has arrived since.
    waiting_since: Option<Time>,
    held: Vec<Held>,
}

struct Held {
    delivery: Delivery,
    /// Its ack wait cannot have started earlier.
    pulled_at: Time,
    done_at: Time,
    reaction: Reaction,
}

/// What the workers have done with a job, whether or not the server has learned of it.
#[derive(Default)]
struct Job {
    is_acked: bool,
    is_terminated: bool,
    has_nak: bool,
    /// The highest delivery count that has arrived.
    count: u64,
    /// A later job with its key, which has arrived before this one was acknowledged or terminated.
    overtaken_by: Option<u64>,
    /// The reason in its dead letter.
    dead: Option<String>,
}

/// Mostly quick, but some workers outlast the ack wait, and some crash.
pub fn random_policy(rng: &mut Rng, _: &Delivery) -> (Duration, Reaction) {
    let millis = if rng.happens(700) { 2_200 } else { rng.below_u64(40) };
    let reaction = match rng.below(10) {
        0 => Reaction::Term,
        1 | 2 => Reaction::Nak,
        3 | 4 => Reaction::Disconnect,
        _ => Reaction::Ack,
    };
    (Duration::from_millis(millis), reaction)
}

impl Workers {
    /// Creates the queue and its consumer. `dead` is the stream for the dead letters.
    pub fn start(world: &mut World, dead: usize, policy: Policy) -> Self {
        let queue = workload::add_durable(world, Kind::Outbox);
        let config = json!({
            "durable_name": "W",
            "ack_policy": "explicit",
            "ack_wait": ACK_WAIT.as_nanos(),
            "max_deliver": MAX_DELIVER,
            "metadata": {
                "ringmesh.order_by": "subject",
                "ringmesh.dead_letter": "true",
                "ringmesh.redeliver_on_disconnect": format!("{}ms", GRACE.as_millis()),
            },
        });
        let name = &world.streams[queue].name;
        let body = json!({ "stream_name": name, "config": config });
        let request = Request::Api(format!("CONSUMER.CREATE.{name}.W"), body);
        audit::insist(world, queue, &request);
        Self {
            queue,
            dead,
            policy,
            workers: (0..WORKERS).map(|_| Worker::default()).collect(),
            reader: Watcher::new(world, dead, Duration::from_secs(1)),
            jobs: BTreeMap::new(),
            order: BTreeMap::new(),
            orphans: Vec::new(),
        }
    }

    pub fn needs(&self, is_available: impl Fn(usize) -> bool) -> bool {
        is_available(self.queue) && is_available(self.dead)
    }

    /// The number of deliveries that have arrived.
    pub fn deliveries(&self) -> usize {
        self.order.len()
    }

    pub fn caught_up(&self, world: &World) -> Result<(), String> {
        for seq in 1..=world.streams[self.queue].messages.last_seq.latest() {
            let job = self.jobs.get(&seq).ok_or_else(|| format!("job {seq} is not delivered"))?;
            if let Some(later) = job.overtaken_by
                && job.dead.as_deref() != Some("max_deliver")
            {
                return Err(format!("job {later} has overtaken job {seq}"));
            } else if !job.is_acked && job.dead.is_none() {
                return Err(format!("job {seq} is neither acknowledged nor a dead letter"));
            }
        }
        Ok(())
    }

    pub fn poll(&mut self, world: &mut World) {
        self.reader.poll(world);
        for letter in std::mem::take(&mut self.reader.letters) {
            self.on_dead_letter(world, &letter);
        }
        // A worker that has lost its connection must not count as a holder below.
        for worker in &mut self.workers {
            if world.reconnect(&mut worker.client) {
                *worker = Worker { client: worker.client.take(), ..Worker::default() };
            }
        }
        for index in 0..WORKERS {
            let mut responses = Vec::new();
            self.workers[index].client.iter_mut().for_each(|client| client.read(&mut responses));
            responses.into_iter().for_each(|response| self.on_response(world, index, response));
            self.finish(world, index);
            self.pull(world, index);
        }
        self.check_orphans(world);
    }

    /// Checks that healthy servers redeliver a job soon after the disconnect of its worker.
    fn check_orphans(&mut self, world: &World) {
        self.orphans.retain(|Held { delivery, .. }| {
            let job = &self.jobs[&delivery.seq];
            let is_settled = job.is_acked || job.is_terminated || job.has_nak;
            !is_settled && job.count == delivery.count && delivery.count < MAX_DELIVER
        });
        let Some(steady_since) = world.steady_since else { return };
        let waits = self.workers.iter().filter_map(|worker| worker.waiting_since);
        let Some(waiting_since) = waits.filter(|since| *since >= steady_since).min() else {
            return;
        };
        for orphan in self.orphans.iter().filter(|orphan| orphan.pulled_at >= steady_since) {
            let due = waiting_since.max(orphan.done_at + GRACE);
            let is_late = world.now() > due + DELIVERY_TIME_MAX;
            let reply = &orphan.delivery.reply;
            assert!(!is_late, "{reply} stays with a worker that has disconnected");
        }
    }

    fn pull(&mut self, world: &mut World, index: usize) {
        let (worker, now) = (&mut self.workers[index], world.now());
        let is_idle = worker.held.is_empty() && worker.next_pull.is_none_or(|at| at <= now);
        if !is_idle {
            return;
        }
        let Some(client) = &worker.client else { return };
        let number = usize::try_from(world.next_tick()).unwrap();
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.W", world.streams[self.queue].name);
        let body = json!({ "batch": 1, "expires": EXPIRES.as_nanos() });
        client.pull(number, &Message::new(subject, body.to_string()));
        worker.pulls.insert(number, now);
        worker.next_pull = Some(now + EXPIRES + BACKOFF);
        worker.waiting_since = Some(now);
    }

    fn finish(&mut self, world: &World, index: usize) {
        let (worker, now) = (&mut self.workers[index], world.now());
        for held in worker.held.extract_if(.., |held| held.done_at <= now) {
            let Held { delivery, reaction, .. } = &held;
            tracing::info!(
                "{:.4?} worker {index}: {reaction:?} {}",
                world.elapsed(),
                delivery.reply
            );
            let Some(client) = &worker.client else { continue };
            let job = self.jobs.entry(delivery.seq).or_default();
            let (body, was_sent) = match reaction {
                Reaction::Ack => ("+ACK", &mut job.is_acked),
                Reaction::Nak => ("-NAK", &mut job.has_nak),
                Reaction::Term => ("+TERM", &mut job.is_terminated),
                Reaction::Disconnect => {
                    worker.client.take().into_iter().for_each(Client::close);
                    self.orphans.push(Held { done_at: now, ..held });
                    continue;
                }
            };
            *was_sent = true;
            client.publish("", &Message::new(&delivery.reply, body));
        }
        if worker.client.is_none() {
            worker.held.clear();
        }
    }

    fn on_response(&mut self, world: &mut World, index: usize, response: Response) {
        let now = world.now();
        self.workers[index].waiting_since = None;
        let Some(reply) = response.reply else {
            return self.workers[index].next_pull = Some(now + BACKOFF / 4);
        };
        tracing::info!("{:.4?} worker {index} receives {reply}", world.elapsed());
        let (delivery, received) = (Delivery::new(reply, 0), world.next_tick());
        let (seq, messages) = (delivery.seq, &mut world.streams[self.queue].messages);
        messages.on_found(Span { sent: 0, received }, seq, &response.subject, &response.payload);
        let key = messages.write_at(seq).unwrap().subject;
        let is_new = self.order.insert((key, delivery.consumer_seq), seq).is_none();
        let order = self.order.range((key, 0)..=(key, u64::MAX)).map(|(_, seq)| seq);
        assert!(is_new && order.is_sorted(), "{} reorders its key", delivery.reply);
        for (earlier, id) in messages.stored.range(..seq) {
            let job = self.jobs.entry(*earlier).or_default();
            if messages.writes[*id].subject == key && !job.is_acked && !job.is_terminated {
                job.overtaken_by = Some(seq);
            }
        }
        self.check_not_early(world, &delivery);
        let (duration, reaction) = (self.policy)(&mut world.rng, &delivery);
        let worker = &mut self.workers[index];
        let pulled_at = worker.pulls[&response.request];
        worker.held.push(Held { delivery, pulled_at, done_at: now + duration, reaction });
        worker.next_pull = None;
        world.coverage.count("jobs");
    }

    /// Checks that the previous holder of a job has had its ack wait, or its grace period.
    fn check_not_early(&mut self, world: &mut World, delivery: &Delivery) {
        let job = self.jobs.entry(delivery.seq).or_default();
        job.count = job.count.max(delivery.count);
        // A NAK applies to whichever delivery is the current one.
        if job.has_nak {
            return;
        }
        let clock_max = world.now() + world.skew;
        let is_before_ack_wait = |held: &&Held| {
            (held.delivery.seq, held.delivery.count + 1) == (delivery.seq, delivery.count)
                && clock_max < held.pulled_at + ACK_WAIT
        };
        let mut holders = self.workers.iter().flat_map(|worker| &worker.held);
        let is_taken = holders.any(|held| is_before_ack_wait(&held));
        assert!(!is_taken, "{} is taken from a worker that is alive", delivery.reply);
        if let Some(orphan) = self.orphans.iter().find(is_before_ack_wait) {
            assert!(clock_max >= orphan.done_at + GRACE, "{} has had no grace", delivery.reply);
            world.coverage.count("redeliveries after a disconnect");
        }
    }

    fn on_dead_letter(&mut self, world: &mut World, letter: &Response) {
        let header = |name| letter.header(name).unwrap();
        let (seq, reason) = (header("Ringmesh-Dead-Sequence"), header("Ringmesh-Dead-Reason"));
        let seq = seq.parse().unwrap();
        let span = Span { sent: 0, received: world.next_tick() };
        let (_, subject) = letter.subject.split_once('.').unwrap();
        world.streams[self.queue].messages.on_found(span, seq, subject, &letter.payload);
        let job = self.jobs.entry(seq).or_default();
        let is_exhausted = reason == "max_deliver"
            && header("Ringmesh-Dead-Deliveries") == MAX_DELIVER.to_string();
        assert!(is_exhausted || job.is_terminated, "job {seq} has not failed: {reason}");
        assert!(job.dead.replace(reason.into()).is_none(), "job {seq} has two dead letters");
        world.coverage.count("dead letters");
    }
}
