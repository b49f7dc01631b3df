//! The latest answer of each server to each question.
//!
//! The dashboard gets its data by putting a question to every server of the cluster. The *answer*
//! is a JSON text or an error.
//!
//! Ten open dashboards must not cost the cluster ten times as much as one. So a question is in
//! flight to a server only once, and is not asked again while its answer is *fresh*. An answer
//! stays fresh for three times as long as it took, between 0.5 and 5 s. For example, a list of
//! consumers that took one second is reused for three seconds.
//!
//! A viewer waits only briefly for a new answer, and otherwise gets the previous answer. An entry
//! is removed 30 s after its last answer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_ring::{Clocks, Time};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::answer::Answer;
use super::question::{Question, Topic};

/// The shortest time for which an answer is reused. It is below the page's shortest polling
/// interval.
const FRESH_MIN: Duration = Duration::from_millis(500);
/// How long an answer is reused at most.
const FRESH_MAX: Duration = Duration::from_secs(5);
/// A costly answer is reused for this multiple of the time that it took.
const FRESH_FACTOR: u32 = 3;
/// How long an answer is kept. It exceeds the page's longest polling interval.
const RETENTION: Duration = Duration::from_secs(30);
/// Maximum entries.
const ENTRIES_MAX: usize = 2048;
/// Before a question is asked, the oldest answers are evicted until the rest fit in this many
/// bytes.
const BYTES_MAX: usize = 32 << 20;
/// Maximum questions in flight to one server, so that a silent server cannot take up all entries.
const IN_FLIGHT_MAX: usize = 32;

/// A question to one server.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) server_name: String,
    pub(super) server_id: String,
    pub(super) question: Question,
}

/// What is known about a question.
#[derive(Clone, Debug, Default)]
pub(super) struct Entry {
    pub(super) answer: Option<Answer>,
    /// When the question in flight was asked; `None` if there is none.
    pub(super) asked_at: Option<Time>,
    /// When `answer` arrived.
    pub(super) answered_at: Time,
    fresh_until: Time,
}

/// The entries, shared with the tasks that update them.
#[derive(Default)]
pub(super) struct Cache(Rc<RefCell<BTreeMap<Key, watch::Sender<Entry>>>>);

impl Cache {
    /// Watches an entry. Unless its answer is fresh or on its way, runs `fetch` in a task.
    pub(super) fn watch(
        &self,
        key: Key,
        fetch: impl Future<Output = Answer> + 'static,
    ) -> watch::Receiver<Entry> {
        let now = Clocks::read().now;
        if let Some(sender) = self.0.borrow().get(&key) {
            let entry = sender.borrow();
            if entry.asked_at.is_some() || now < entry.fresh_until {
                return sender.subscribe();
            }
        }
        if !self.make_room(&key) {
            let answer = Some(Err("too many questions are in flight".into()));
            return watch::Sender::new(Entry { answer, answered_at: now, ..Entry::default() })
                .subscribe();
        }
        let sender = self.0.borrow_mut().entry(key.clone()).or_default().clone();
        sender.send_modify(|entry| entry.asked_at = Some(now));
        let receiver = sender.subscribe();
        let entries = Rc::clone(&self.0);
        spawn_local(async move {
            // The future is boxed, so that the sleeping task does not keep its memory.
            let answer = Some(Box::pin(fetch).await);
            let answered_at = Clocks::read().now;
            let fresh_until = answered_at + freshness(key.question.topic, answered_at.since(now));
            sender.send_replace(Entry { answer, asked_at: None, answered_at, fresh_until });
            drop(sender);
            sleep(RETENTION).await;
            let mut entries = entries.borrow_mut();
            // If the question has been asked again meanwhile, that later task removes the entry.
            let is_unused = |sender: &watch::Sender<Entry>| {
                let entry = sender.borrow();
                entry.asked_at.is_none() && entry.answered_at == answered_at
            };
            if entries.get(&key).is_some_and(is_unused) {
                entries.remove(&key);
            }
        });
        receiver
    }

    /// Evicts the oldest answers until the limits allow another question. Returns `false` if too
    /// many are in flight.
    fn make_room(&self, key: &Key) -> bool {
        let mut entries = self.0.borrow_mut();
        let in_flight = entries.iter().filter(|(other, sender)| {
            other.server_name == key.server_name
                && other.server_id == key.server_id
                && sender.borrow().asked_at.is_some()
        });
        if in_flight.count() >= IN_FLIGHT_MAX {
            return false;
        }
        let size = |sender: &watch::Sender<Entry>| match &sender.borrow().answer {
            Some(Ok(text) | Err(text)) => text.len(),
            None => 0,
        };
        let mut bytes: usize = entries.values().map(size).sum();
        while entries.len() >= ENTRIES_MAX || bytes > BYTES_MAX {
            let idle = entries.iter().filter(|(_, sender)| sender.borrow().asked_at.is_none());
            let oldest = idle.min_by_key(|(_, sender)| sender.borrow().answered_at);
            let Some(oldest) = oldest.map(|(key, _)| key.clone()) else { return false };
            bytes -= entries.remove(&oldest).as_ref().map_or(0, size);
        }
        true
    }
}

/// How long an answer that took this long is reused.
fn freshness(topic: Topic, took: Duration) -> Duration {
    // The page uses `Varz` to tell whether a server is alive, so a slow answer must not delay the
    // next question.
    if topic == Topic::Varz { FRESH_MIN } else { (took * FRESH_FACTOR).clamp(FRESH_MIN, FRESH_MAX) }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::task::LocalSet;

    use super::*;
    use crate::query::Query;

    fn key(server: &str, cid: usize) -> Key {
        let query = Query::parse(&format!("topic=connz&cid={cid}"));
        let question = Question::from_query(&query).unwrap();
        Key { server_name: server.into(), server_id: String::new(), question }
    }

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        LocalSet::new().block_on(&runtime, test);
    }

    #[test]
    fn concurrent_viewers_share_one_question() {
        run(async {
            let cache = Cache::default();
            let asked = Rc::new(Cell::new(0));
            let watch = |_| {
                let asked = Rc::clone(&asked);
                cache.watch(key("a", 0), async move {
                    asked.update(|asked| asked + 1);
                    Ok("1".into())
                })
            };
            for mut viewer in (0..100).map(watch).collect::<Vec<_>>() {
                viewer.wait_for(|entry| entry.answer.is_some()).await.unwrap();
            }
            assert_eq!(asked.get(), 1);
        });
    }

    #[test]
    fn a_silent_server_and_large_answers_stay_within_the_limits() {
        run(async {
            let cache = Cache::default();
            for cid in 0..2 * IN_FLIGHT_MAX {
                let viewer = cache.watch(key("silent", cid), std::future::pending());
                assert_eq!(viewer.borrow().asked_at.is_some(), cid < IN_FLIGHT_MAX);
            }
            let large: Rc<str> = "x".repeat(BYTES_MAX / 4).into();
            for cid in 0..20 {
                let answer = std::future::ready(Ok(Rc::clone(&large)));
                let mut viewer = cache.watch(key("other", cid), answer);
                viewer.wait_for(|entry| matches!(entry.answer, Some(Ok(_)))).await.unwrap();
            }
            assert_eq!(cache.0.borrow().len(), IN_FLIGHT_MAX + 5);
        });
    }
}
