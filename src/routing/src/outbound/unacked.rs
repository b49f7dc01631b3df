//! The deliveries that a client has yet to acknowledge, of consumers that redeliver on disconnect.
//!
//! A delivery is an ordinary message, so it also reaches whoever subscribes to `>`. If such an
//! observer counted as its holder, ending `nats sub '>'` would give the job of a connected worker
//! to a second one. Only the connection that has asked for a delivery holds it.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::fast::FixedState;
use ringmesh_base::subject::{Name, Subject};
use ringmesh_proto::headers;

use super::Link;
use crate::router::Message;
use crate::sublist::Subscription;

/// Marks a delivery whose consumer is told if the recipient disconnects without acknowledging it.
pub const HOLDER_HEADER: &str = "Ringmesh-Holder";
/// Its value if the holder is the connection whose pull request had the delivery's subject as its
/// reply subject.
pub const HELD_BY_PULL: &str = "pull";
/// Its value if the holder has a subscription to exactly the delivery's subject. If that must be in
/// a queue group, a space and the group follow.
pub const HELD_BY_PUSH: &str = "push";
/// The acknowledgement that the server sends for a client that has disconnected.
pub const ACK_GONE: &[u8] = b"-GONE";

/// The most subjects per connection. An older delivery is left to its ack wait.
const SUBJECTS_MAX: usize = 4096;
/// Longer than any ack subject of a consumer. A leaf node could send much longer ones.
const SUBJECT_LEN_MAX: usize = 768;

/// The most reply subjects of pull requests per connection. The deliveries for an older request
/// are left to their ack wait.
const INBOXES_MAX: usize = 1024;

/// Ack subjects in the order of their delivery.
#[derive(Debug, Default)]
pub struct Unacked {
    by_subject: BTreeMap<Rc<[u8]>, u64>,
    by_age: BTreeMap<u64, Rc<[u8]>>,
    inserted: u64,
    /// Hashes of the reply subjects of the connection's pull requests, the latest last. Its server
    /// does not know the consumers, so it has them for all, and they must be small.
    inboxes: VecDeque<u64>,
}

impl Unacked {
    /// Remembers a consumer's delivery to a subscription of `link`, if that holds it.
    pub(crate) fn on_delivery(
        link: &mut Link,
        subscription: &Subscription,
        message: &Message<'_>,
        ack: &Subject,
    ) {
        let Some(holder) = holder_of(message.headers()) else { return };
        let is_holder = if holder == HELD_BY_PULL.as_bytes() {
            link.unacked.as_ref().is_some_and(|unacked| unacked.has_pulled(message.subject))
        } else {
            let queue = subscription.queue.as_deref().map_or(&[][..], Name::as_bytes);
            holder.strip_prefix(HELD_BY_PUSH.as_bytes()).map(<[u8]>::trim_ascii) == Some(queue)
                && subscription.subject.as_bytes() == message.subject.as_bytes()
        };
        if is_holder && ack.starts_with(b"$JS.ACK.") && ack.len() <= SUBJECT_LEN_MAX {
            link.unacked.get_or_insert_default().insert(ack);
        }
    }

    /// Notes that the connection has sent a pull request with this reply subject.
    pub fn on_pull(&mut self, inbox: &[u8]) {
        let hash = hash_of(inbox);
        if let Some(index) = self.inboxes.iter().rposition(|known| *known == hash) {
            self.inboxes.remove(index);
        } else if self.inboxes.len() == INBOXES_MAX {
            self.inboxes.pop_front();
        }
        self.inboxes.push_back(hash);
    }

    fn has_pulled(&self, inbox: &[u8]) -> bool {
        let hash = hash_of(inbox);
        self.inboxes.iter().rev().any(|known| *known == hash)
    }

    /// Remembers a delivery, and forgets the oldest one if there are too many.
    fn insert(&mut self, subject: &[u8]) {
        if self.by_subject.contains_key(subject) {
            return;
        }
        if self.by_age.len() == SUBJECTS_MAX {
            self.pop_oldest();
        }
        let subject = Rc::<[u8]>::from(subject);
        self.inserted += 1;
        self.by_subject.insert(Rc::clone(&subject), self.inserted);
        self.by_age.insert(self.inserted, subject);
    }

    /// Forgets a delivery.
    pub fn remove(&mut self, subject: &[u8]) {
        if let Some(age) = self.by_subject.remove(subject) {
            self.by_age.remove(&age);
        }
    }

    /// Removes the ack subject of the oldest delivery.
    pub fn pop_oldest(&mut self) -> Option<Rc<[u8]>> {
        let (_, subject) = self.by_age.pop_first()?;
        self.by_subject.remove(&subject);
        Some(subject)
    }

    /// Whether no delivery is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_age.is_empty()
    }
}

/// The value of [`HOLDER_HEADER`]. The consumer's is the last: a worker that publishes a job to
/// another stream with its headers has stored an earlier one.
fn holder_of(block: &[u8]) -> Option<&[u8]> {
    let values = headers::lines(block)
        .filter_map(|line| line.strip_prefix(HOLDER_HEADER.as_bytes())?.strip_prefix(b":"));
    values.last().map(<[u8]>::trim_ascii)
}

/// A client gains nothing from a collision, since it could as well send the request.
fn hash_of(inbox: &[u8]) -> u64 {
    FixedState::default().hash_one(inbox)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inbox_that_is_used_again_outlives_those_that_are_not() {
        let mut unacked = Unacked::default();
        for number in 0..2 * INBOXES_MAX {
            unacked.on_pull(number.to_string().as_bytes());
            if number % 500 == 0 {
                unacked.on_pull(b"again");
            }
        }
        assert!(unacked.has_pulled(b"again") && !unacked.has_pulled(b"0"));
        assert_eq!(unacked.inboxes.len(), INBOXES_MAX);
    }

    #[test]
    fn only_the_newest_unacknowledged_subjects_are_kept() {
        let subject = |number: usize| format!("$JS.ACK.S.C.1.{number}").into_bytes();
        let mut unacked = Unacked::default();
        for number in 0..SUBJECTS_MAX + 2 {
            unacked.insert(&subject(number));
            unacked.insert(&subject(number));
        }
        unacked.remove(&subject(3));
        let kept: Vec<_> =
            std::iter::from_fn(|| unacked.pop_oldest()).map(|subject| subject.to_vec()).collect();
        let expected: Vec<_> = [2].into_iter().chain(4..SUBJECTS_MAX + 2).map(subject).collect();
        assert_eq!(kept, expected);
        assert!(unacked.is_empty() && unacked.by_subject.is_empty());
    }
}
