//! The deliveries that a client has yet to acknowledge, of consumers that redeliver on disconnect.

use std::collections::BTreeMap;
use std::rc::Rc;

use ringmesh_base::subject::Subject;

/// Marks a delivery whose consumer is told if the recipient disconnects without acknowledging it.
pub const HOLDER_HEADER: &str = "Ringmesh-Holder";
/// The acknowledgement that the server sends for a client that has disconnected.
pub const ACK_GONE: &[u8] = b"-GONE";

/// The most subjects per connection. An older delivery is left to its ack wait.
const SUBJECTS_MAX: usize = 4096;
/// Longer than any ack subject of a consumer. A leaf node could send much longer ones.
const SUBJECT_LEN_MAX: usize = 768;

/// Ack subjects in the order of their delivery.
#[derive(Debug, Default)]
pub struct Unacked {
    by_subject: BTreeMap<Rc<[u8]>, u64>,
    by_age: BTreeMap<u64, Rc<[u8]>>,
    inserted: u64,
}

impl Unacked {
    /// Whether a delivery with these headers and this reply subject is to be remembered.
    pub(crate) fn applies_to(headers: &[u8], reply: &Subject) -> bool {
        ringmesh_proto::headers::value(headers, HOLDER_HEADER.as_bytes()).is_some()
            && reply.starts_with(b"$JS.ACK.")
            && reply.len() <= SUBJECT_LEN_MAX
    }

    /// Remembers a delivery, and forgets the oldest one if there are too many.
    pub(crate) fn insert(&mut self, subject: &[u8]) {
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

#[cfg(test)]
mod tests {
    use super::*;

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
