//! Threads that hash passwords, and who has the next turn.
//!
//! A hash takes a tenth of a second and more, so a client that asks for many must not keep others waiting:
//! clients that have left are skipped, and addresses and users that have had much done for them come after
//! those that have not.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use crate::shard::HashRequest;

/// Threads that hash.
const HASHERS: usize = 2;
/// Passwords that shards may hand over while both threads are busy.
pub(super) const HANDED_OVER_MAX: usize = 1024;
/// Clients of one address whose passwords may wait; those beyond run into the timeout of their log-in.
const WAITING_OF_ADDRESS_MAX: usize = 512;
/// The number of last hashes that are remembered, to tell which clients have had their share.
const SERVED_REMEMBERED: usize = 64;

/// Starts the threads; they end when the shards have. `answer` gets each request, and whether its password
/// is right.
pub(super) fn start(
    asked: mpsc::Receiver<HashRequest>,
    answer: impl Fn(HashRequest, bool) + Clone + Send + 'static,
) -> Result<(), String> {
    let queue = Arc::new(Mutex::new(Queue::new(asked)));
    for number in 0..HASHERS {
        let (queue, answer) = (Arc::clone(&queue), answer.clone());
        let hash = move || {
            loop {
                let next = super::shards::lock(&queue).next();
                let Some(request) = next else { return };
                let HashRequest { job, .. } = &request;
                let is_right = job.is_right();
                answer(request, is_right);
            }
        };
        let spawned = thread::Builder::new().name(format!("hasher-{number}")).spawn(hash);
        spawned.map_err(|error| format!("A thread cannot start: {error}"))?;
    }
    Ok(())
}

/// Passwords that wait to be hashed.
struct Queue {
    asked: mpsc::Receiver<HashRequest>,
    waiting: VecDeque<HashRequest>,
    /// For whom the last hashes were.
    served: VecDeque<Customer>,
}

/// An address, and the user as whom it logs in.
type Customer = (Option<IpAddr>, Option<Box<str>>);

impl Queue {
    fn new(asked: mpsc::Receiver<HashRequest>) -> Self {
        Self { asked, waiting: VecDeque::new(), served: VecDeque::new() }
    }

    /// Waits for something to hash; `None` when the shards have ended.
    fn next(&mut self) -> Option<HashRequest> {
        loop {
            self.waiting.retain(|HashRequest { waiter, .. }| !waiter.is_gone());
            if self.waiting.is_empty() {
                let first = self.asked.recv().ok()?;
                self.waiting.push_back(first);
            }
            while let Ok(request) = self.asked.try_recv() {
                self.add(request);
            }
            let best = (0..self.waiting.len()).min_by_key(|at| self.rank(&self.waiting[*at]));
            let Some(next) = best.and_then(|at| self.waiting.remove(at)) else { continue };
            let HashRequest { waiter, job, .. } = &next;
            if waiter.is_gone() {
                continue;
            }
            self.served.push_back((waiter.address(), job.user().map(Into::into)));
            if self.served.len() > SERVED_REMEMBERED {
                self.served.pop_front();
            }
            return Some(next);
        }
    }

    fn add(&mut self, request: HashRequest) {
        let HashRequest { waiter, .. } = &request;
        let address = waiter.address();
        let is_same = |HashRequest { waiter, .. }: &&HashRequest| waiter.address() == address;
        let is_much = || self.waiting.iter().filter(is_same).count() >= WAITING_OF_ADDRESS_MAX;
        if address.is_none() || !is_much() {
            self.waiting.push_back(request);
        }
    }

    /// Late turns have clients that have sent their last byte, and those for whom much was done.
    fn rank(&self, HashRequest { waiter, job, .. }: &HashRequest) -> (bool, usize) {
        let (address, user) = (waiter.address(), job.user());
        let done = self.served.iter().map(|(served, name)| {
            usize::from(*served == address) + usize::from(name.as_deref() == user)
        });
        (waiter.has_ended(), done.sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{AuthConfig, AuthMethod, Authenticator, Credentials, User, Verdict};
    use crate::base::ids::ShardId;
    use crate::shard::HashWaiter;

    /// Hashes to compute for clients, by the last byte of their address and their user.
    fn asked(clients: &[(u8, &str)]) -> (Queue, Vec<Arc<HashWaiter>>) {
        let hash = "$2a$04$abcdefghijklmnopqrstuu369LYjJlegQeGD0CWsjs58fASePKjWq";
        let user = |name: &str| User {
            name: name.to_owned(),
            password: hash.to_owned(),
            ..User::default()
        };
        let auth = Authenticator::new(AuthConfig {
            method: AuthMethod::Users(["ann", "bob"].map(user).into()),
            no_auth_user: None,
            lets_anonymous_in: false,
            permissions: None,
            timeout: <_>::default(),
        });
        let (ask, asked) = mpsc::sync_channel(clients.len());
        let mut waiters = Vec::new();
        for (address, user) in clients {
            let waiter = Arc::new(HashWaiter::new(IpAddr::from([127, 0, 0, *address])));
            waiters.push(Arc::clone(&waiter));
            let shown = Credentials { user: Some(user), pass: Some("x"), ..Credentials::default() };
            let Verdict::Hash(job) = auth.check(&shown) else { panic!("a hash is to be computed") };
            ask.send(HashRequest { shard: ShardId(0), token: None, waiter, job }).unwrap();
        }
        (Queue::new(asked), waiters)
    }

    /// In which order they have their turns.
    fn order(mut queue: Queue) -> Vec<(u8, String)> {
        let served =
            std::iter::from_fn(|| queue.next()).map(|HashRequest { waiter, job, .. }| {
                let Some(IpAddr::V4(address)) = waiter.address() else { panic!("an address") };
                (address.octets()[3], job.user().unwrap().to_owned())
            });
        served.collect()
    }

    #[test]
    fn clients_that_have_left_are_skipped_and_those_that_have_ended_come_last() {
        let (queue, waiters) = asked(&[(1, "ann"), (2, "ann"), (3, "ann"), (4, "ann")]);
        waiters[0].note_end();
        waiters[2].note_gone();
        let order: Vec<u8> = order(queue).into_iter().map(|(address, _)| address).collect();
        assert_eq!(order, [2, 4, 1]);
    }

    #[test]
    fn neither_an_address_nor_a_user_keeps_others_waiting() {
        let mut clients = vec![(1, "ann"); 500];
        clients.extend([(2, "ann"), (1, "bob"), (3, "bob")]);
        clients.extend([(1, "ann"); 100]);
        let order = order(asked(&clients).0);
        let place = |who: (u8, &str)| order.iter().position(|it| (it.0, &*it.1) == who).unwrap();
        for other in [(2, "ann"), (1, "bob"), (3, "bob")] {
            assert!(place(other) < 6, "{other:?} has turn {}", place(other));
        }
        assert_eq!(order.len(), WAITING_OF_ADDRESS_MAX + 2, "those beyond are not hashed");
    }
}
