//! A session's unfinished scans for retained messages.
//!
//! A new MQTT subscription must get the retained message of every topic that matches. The session
//! finds them with a *scan*, which reads the matching messages from the stream of retained
//! messages. Scans run one after another, and this module is their queue. The filter `a/#` needs
//! two scans, for the subjects `a.>` and `a`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_proto::mqtt::Qos;
use ringmesh_ring::WallTime;

/// A cursor over the retained messages that match a subscription.
#[derive(Clone, Debug)]
pub(crate) struct RetainedScan {
    /// The filter in the client's subscription.
    pub(crate) filter: Box<str>,
    /// The subject filter to scan.
    pub(crate) subject: Box<str>,
    /// The granted QoS, which caps the QoS of each message.
    pub(crate) qos: Qos,
    /// The next stream sequence to read.
    pub(crate) next: u64,
    /// When the client subscribed. The scan delivers the messages that were stored up to then.
    /// `None` once the scan is cancelled.
    pub(crate) until: Option<WallTime>,
}

impl RetainedScan {
    /// Whether the scan must deliver a message, because it was stored before the subscription.
    /// Later messages reach the client through the subscription itself. `wall` is the current date.
    pub(crate) fn covers(&self, stored_at: WallTime, wall: WallTime) -> bool {
        /// How far the clock of the stream's leader is assumed to be ahead, at most.
        const SKEW_MAX: Duration = Duration::from_secs(1);
        // A timestamp in the future means that the clock has been set back since the message was
        // stored. For example, it was stored at 12:00, the clock went back to 11:00, and the client
        // then subscribed. The message precedes the subscription although its timestamp is later.
        self.until.is_some_and(|until| stored_at <= until || stored_at > wall + SKEW_MAX)
    }
}

/// Scans in subscription order. At most one scan waits per subject, so the session's subscriptions
/// bound their number.
#[derive(Debug, Default)]
pub(crate) struct RetainedScans {
    /// The scan to which a read in flight belongs.
    current: Option<Box<RetainedScan>>,
    /// The scans that have not started, by a number that increases.
    waiting: BTreeMap<u64, RetainedScan>,
    /// The numbers of the waiting scans, by subject.
    numbers: BTreeMap<Box<str>, u64>,
}

impl RetainedScans {
    /// Queues a scan. If a scan of the same subject is waiting, the new scan takes its place.
    pub(crate) fn push(&mut self, scan: RetainedScan) {
        let next = self.waiting.last_key_value().map_or(0, |(number, _)| number + 1);
        let number = *self.numbers.entry(scan.subject.clone()).or_insert(next);
        self.waiting.insert(number, scan);
    }

    /// The scan in progress. Starts the next one if there is none.
    pub(crate) fn current(&mut self) -> Option<&mut RetainedScan> {
        if self.current.is_none() {
            let (_, scan) = self.waiting.pop_first()?;
            self.numbers.remove(&scan.subject);
            self.current = Some(Box::new(scan));
        }
        self.current.as_deref_mut()
    }

    /// Whether no scan is in progress or waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_none() && self.waiting.is_empty()
    }

    /// Whether scans are waiting, and none is in progress. That is so only before their SUBACK.
    pub(crate) fn is_unstarted(&self) -> bool {
        self.current.is_none() && !self.waiting.is_empty()
    }

    /// Frees up to `count` scans of a session that has closed.
    pub(crate) fn free_some(&mut self, count: usize) {
        self.current = None;
        for _ in 0..count.min(self.waiting.len()) {
            self.waiting.pop_first();
            self.numbers.pop_first();
        }
    }

    /// Ends the scan in progress, and starts the next.
    pub(crate) fn finish(&mut self) {
        self.current = None;
        self.current();
    }

    /// Cancels the scans of an unsubscribed `filter`. Call it for each `subject` of the filter.
    ///
    /// A waiting scan of `subject` stays if it belongs to another filter: `a` and `a/#` both scan
    /// the subject `a`.
    pub(crate) fn cancel(&mut self, filter: &str, subject: &str) {
        if let Some(scan) = self.current.as_mut().filter(|scan| *scan.filter == *filter) {
            // Discard the result of any read in flight.
            scan.until = None;
        }
        let number = self.numbers.get(subject).copied();
        if let Some(number) = number.filter(|number| *self.waiting[number].filter == *filter) {
            self.waiting.remove(&number);
            self.numbers.remove(subject);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(subject: &str) -> RetainedScan {
        let (filter, subject) = (subject.into(), subject.into());
        RetainedScan { filter, subject, qos: Qos::AtMostOnce, next: 1, until: None }
    }

    #[test]
    fn a_scan_covers_messages_from_before_a_step_back() {
        let date = |seconds| WallTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let scan = RetainedScan {
            filter: "a".into(),
            subject: "a".into(),
            qos: Qos::AtMostOnce,
            next: 1,
            until: Some(date(10)),
        };
        assert_eq!([9, 11, 3600].map(|at| scan.covers(date(at), date(12))), [true, false, true]);
    }

    #[test]
    fn resubscribing_and_unsubscribing_leave_one_scan_per_subscription() {
        let mut scans = RetainedScans::default();
        for subject in ["b", "a", "gone", "b", "c"] {
            scans.push(scan(subject));
        }
        scans.cancel("gone", "gone");
        let mut order = Vec::new();
        while let Some(scan) = scans.current() {
            order.push(scan.subject.to_string());
            scans.finish();
        }
        assert_eq!(order, ["b", "a", "c"]);
        assert!(scans.numbers.is_empty());
    }
}
