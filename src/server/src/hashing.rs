//! bcrypt worker threads with fair scheduling.
//!
//! Checking a bcrypt password takes 100 ms or more, so it runs on a worker and not on the shard.
//! One client must not monopolize the workers. They skip clients that have disconnected, and prefer
//! the addresses and user names that appear least among the last 64 hashes. No request is refused.
//! The queue is still bounded, because a connection has at most one request, which ends with its
//! authentication timeout.
//!
//! A [`FairQueue`](super::fair_queue::FairQueue) would not be enough, because it knows only
//! addresses. An attacker who guesses one user's password from a thousand addresses would then
//! delay every other user by a thousand hashes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use ringmesh_shard::{HashRequest, HashWaiter};

use super::fair_queue::Source;

/// The minimum number of workers, so that one costly hash does not block all logins.
const HASHERS_MIN: usize = 2;
/// The length of the history used for fairness.
const HISTORY_LEN: usize = 64;

/// Starts a worker for each of the `cores`. The workers exit once the shards have dropped the
/// senders of `requests`. `on_done` receives each request and whether its password matched.
pub(super) fn start(
    cores: usize,
    requests: mpsc::Receiver<HashRequest>,
    on_done: impl Fn(HashRequest, bool) + Clone + Send + 'static,
) -> Result<(), String> {
    let queue = Arc::new(Mutex::new(Queue::new(requests)));
    for number in 0..cores.max(HASHERS_MIN) {
        let queue = Arc::clone(&queue);
        let on_done = on_done.clone();
        let hash = move || {
            loop {
                let next = super::shards::lock(&queue).next();
                let Some(request) = next else { return };
                let HashRequest { job, .. } = &request;
                let is_right = job.is_right();
                on_done(request, is_right);
            }
        };
        let spawned = thread::Builder::new().name(format!("hasher-{number}")).spawn(hash);
        spawned.map_err(|error| format!("Cannot start thread: {error}"))?;
    }
    Ok(())
}

/// Pending hash requests.
struct Queue {
    requests: mpsc::Receiver<HashRequest>,
    waiting: VecDeque<HashRequest>,
    /// The most recently served requesters.
    served: VecDeque<Requester>,
}

/// A client address and user name.
type Requester = (Source, Option<Box<str>>);

impl Queue {
    fn new(requests: mpsc::Receiver<HashRequest>) -> Self {
        Self { requests, waiting: VecDeque::new(), served: VecDeque::new() }
    }

    /// Blocks for the next request; `None` at shutdown.
    fn next(&mut self) -> Option<HashRequest> {
        loop {
            self.waiting.retain(|HashRequest { waiter, .. }| !waiter.is_cancelled());
            if self.waiting.is_empty() {
                let first = self.requests.recv().ok()?;
                self.waiting.push_back(first);
            }
            self.waiting.extend(self.requests.try_iter());
            let Some(next) = self.best().and_then(|at| self.waiting.remove(at)) else { continue };
            let HashRequest { waiter, job, .. } = &next;
            if waiter.is_cancelled() {
                continue;
            }
            self.served.push_back((source_of(waiter), job.user().map(Into::into)));
            if self.served.len() > HISTORY_LEN {
                self.served.pop_front();
            }
            return Some(next);
        }
    }

    /// The position of the request to serve next. Clients that have sent EOF go last. The others
    /// are ranked by how often their address and user name were served recently.
    ///
    /// Among equals the newest request goes first. Under overload, serving the oldest would serve
    /// only requests that are about to time out.
    fn best(&self) -> Option<usize> {
        let mut by_source = BTreeMap::<_, usize>::new();
        let mut by_user = BTreeMap::<_, usize>::new();
        for (source, user) in &self.served {
            *by_source.entry(*source).or_default() += 1;
            *by_user.entry(user.as_deref()).or_default() += 1;
        }
        (0..self.waiting.len()).rev().min_by_key(|at| {
            let HashRequest { waiter, job, .. } = &self.waiting[*at];
            let served = [by_source.get(&source_of(waiter)), by_user.get(&job.user())];
            (waiter.has_ended(), served.into_iter().flatten().sum::<usize>())
        })
    }
}

fn source_of(waiter: &HashWaiter) -> Source {
    waiter.address().map(Source::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator, Credentials, User, Verdict};
    use ringmesh_base::ids::ShardId;

    use super::*;

    /// Queues a request for each (last address byte, user).
    fn queue_of(clients: &[(u8, &str)]) -> (Queue, Vec<Arc<HashWaiter>>) {
        let hash = "$2a$04$abcdefghijklmnopqrstuu369LYjJlegQeGD0CWsjs58fASePKjWq";
        let user = |name: &str| User {
            name: name.to_owned(),
            password: hash.to_owned(),
            ..User::default()
        };
        let auth = Authenticator::new(AuthConfig {
            method: AuthMethod::Users(["ann", "bob"].map(user).into()),
            no_auth_user: None,
            allows_anonymous: false,
            permissions: None,
            timeout: <_>::default(),
        });
        let (sender, requests) = mpsc::channel();
        let mut waiters = Vec::new();
        for (address, user) in clients {
            let waiter = Arc::new(HashWaiter::new(IpAddr::from([127, 0, 0, *address])));
            waiters.push(Arc::clone(&waiter));
            let shown = Credentials { user: Some(user), pass: Some("x"), ..Credentials::default() };
            let Verdict::Hash(job) = auth.check(&shown) else { panic!("a hash is to be computed") };
            sender.send(HashRequest { shard: ShardId(0), token: None, waiter, job }).unwrap();
        }
        (Queue::new(requests), waiters)
    }

    /// The order in which requests are served.
    fn order(mut queue: Queue) -> Vec<(u8, String)> {
        let served =
            std::iter::from_fn(|| queue.next()).map(|HashRequest { waiter, job, .. }| {
                let Some(IpAddr::V4(address)) = waiter.address() else { panic!("an address") };
                (address.octets()[3], job.user().unwrap().to_owned())
            });
        served.collect()
    }

    #[test]
    fn every_core_gets_a_worker() {
        const CORES: usize = 6;
        let (queue, _waiters) = queue_of(&[(1, "ann"); CORES]);
        // A worker blocks at the gate after its first hash, so each result needs another worker.
        let gate = Arc::new(Mutex::new(()));
        let _closed = gate.lock().unwrap();
        let (done, results) = mpsc::channel();
        let (sender, requests) = mpsc::channel();
        let worker_gate = Arc::clone(&gate);
        let on_done = move |_, _| {
            done.send(()).unwrap();
            drop(worker_gate.lock());
        };
        start(CORES, requests, on_done).unwrap();
        for request in queue.requests.try_iter() {
            sender.send(request).unwrap();
            results.recv_timeout(ringmesh_test_support::TIMEOUT).expect("no worker is free");
        }
    }

    #[test]
    fn skips_closed_clients_and_serves_half_closed_ones_last() {
        let (queue, waiters) = queue_of(&[(1, "ann"), (2, "ann"), (3, "ann"), (4, "ann")]);
        waiters[0].note_end();
        waiters[2].cancel();
        let order: Vec<u8> = order(queue).into_iter().map(|(address, _)| address).collect();
        assert_eq!(order, [4, 2, 1]);
    }

    #[test]
    fn scheduling_is_fair_across_addresses_and_users() {
        let mut clients = vec![(1, "ann"); 600];
        clients.extend([(2, "ann"), (1, "bob"), (3, "bob")]);
        clients.extend([(1, "ann"); 100]);
        let order = order(queue_of(&clients).0);
        let position = |who: (u8, &str)| {
            order.iter().position(|served| (served.0, &*served.1) == who).unwrap()
        };
        for other in [(2, "ann"), (1, "bob"), (3, "bob")] {
            assert!(position(other) < 6, "{other:?} has turn {}", position(other));
        }
        assert_eq!(order.len(), clients.len(), "no request is dropped");
    }
}
