//! Times the JetStream deliveries of one client, so that monitoring can list a consumer's workers.
//!
//! A consumer cannot tell which member of a push group has acknowledged a message, and its own
//! times include the routes to its workers. So the worker's server measures, from queuing a
//! delivery to reading its acknowledgement.
//!
//! A client becomes a worker of a consumer with its first acknowledgement. A watcher, or a
//! bystander on `>`, thus costs nothing. Only the first delivery of a turn is timed, which keeps
//! the cost of a batch low, and leaves out the time that its other jobs wait inside the worker.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::fast::FixedState;
use ringmesh_base::recent::Responses;
use ringmesh_base::report::MemberReport;
use ringmesh_ring::Time;

/// The most consumers per client.
const CONSUMERS_MAX: usize = 32;
/// After this time without an acknowledgement, a consumer gives way to a further one.
const STALE_AFTER: Duration = Duration::from_mins(1);
/// The most deliveries per client that are timed at once.
const SAMPLES_MAX: usize = 16;
/// From this age, a delivery gives way to a new one. With `ack_policy: all`, most are never
/// acknowledged themselves.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(30);
/// Two names of 255 bytes and their dot. A client may publish to any subject below `$JS.ACK.`.
const NAMES_BYTES_MAX: usize = 511;

/// The work of one client for its consumers.
#[derive(Debug, Default)]
pub struct Jobs {
    consumers: Vec<Work>,
    /// The deliveries that are being timed, oldest first, by the hash of their ack subject.
    samples: VecDeque<(u64, Time)>,
    /// The turns of the latest delivery and acknowledgement.
    delivered_at: Time,
    acked_at: Time,
}

#[derive(Debug)]
struct Work {
    /// `<stream>.<consumer>`.
    names: Box<[u8]>,
    responses: Responses,
    acked_at: Time,
    /// The first delivery since the latest acknowledgement.
    waiting_since: Option<Time>,
}

impl Jobs {
    /// Notes a message whose reply subject may be an ack subject.
    #[inline]
    pub(crate) fn on_delivery(&mut self, ack: &[u8], now: Time) {
        if std::mem::replace(&mut self.delivered_at, now) != now {
            self.sample(ack, now);
        }
    }

    fn sample(&mut self, ack: &[u8], now: Time) {
        let Some(names) = names_of(ack) else { return };
        let Some(work) = self.consumers.iter_mut().find(|work| *work.names == *names) else {
            return;
        };
        work.waiting_since.get_or_insert(now);
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front_if(|(_, at)| now - *at >= SAMPLE_LIFETIME);
        }
        if self.samples.len() < SAMPLES_MAX {
            self.samples.push_back((hash_of(ack), now));
        }
    }

    /// Notes what the client has published to an ack subject.
    #[inline]
    pub fn on_ack(&mut self, ack: &[u8], payload: &[u8], now: Time) {
        let hash = hash_of(ack);
        let sample = self.samples.iter().position(|(known, _)| *known == hash);
        if std::mem::replace(&mut self.acked_at, now) != now || sample.is_some() {
            self.record(ack, payload, sample, now);
        }
    }

    fn record(&mut self, ack: &[u8], payload: &[u8], sample: Option<usize>, now: Time) {
        let sample = sample.and_then(|index| self.samples.remove(index));
        // As for the consumer's ack wait, "work in progress" restarts the clock.
        let is_in_progress = payload.starts_with(b"+WPI");
        self.samples.extend(sample.filter(|_| is_in_progress).map(|(hash, _)| (hash, now)));
        let Some(work) = names_of(ack).and_then(|names| self.work_for(names, now)) else { return };
        (work.acked_at, work.waiting_since) = (now, None);
        if let Some((_, at)) = sample.filter(|_| !is_in_progress) {
            // A NAK with a delay is also how a healthy worker postpones a job.
            let is_error = payload.trim_ascii_end() == b"-NAK" || payload.starts_with(b"+TERM");
            work.responses.record(now, now - at, is_error);
        }
    }

    /// `None` while the table is full of consumers that the client still works for. If they took
    /// turns in it, each acknowledgement would allocate.
    fn work_for(&mut self, names: &[u8], now: Time) -> Option<&mut Work> {
        if let Some(index) = self.consumers.iter().position(|work| *work.names == *names) {
            return self.consumers.get_mut(index);
        }
        if self.consumers.len() == CONSUMERS_MAX {
            let stale =
                self.consumers.iter().position(|work| now - work.acked_at >= STALE_AFTER)?;
            self.consumers.swap_remove(stale);
        }
        let (names, responses) = (names.into(), Responses::default());
        self.consumers.reserve_exact(1);
        self.consumers.push(Work { names, responses, acked_at: now, waiting_since: None });
        self.consumers.last_mut()
    }

    /// A report for each consumer. The caller adds the id and the name of the connection.
    pub fn reports(&self, account: &str, now: Time) -> impl Iterator<Item = MemberReport> {
        self.consumers.iter().filter_map(move |work| {
            let (stream, consumer) = std::str::from_utf8(&work.names).ok()?.split_once('.')?;
            let waiting = work.waiting_since.map_or(Duration::ZERO, |at| now - at);
            let group = (account.to_owned(), stream.to_owned(), consumer.to_owned());
            Some(MemberReport::new(group, &work.responses, waiting, now))
        })
    }
}

/// The `<stream>.<consumer>` of an ack subject. Five numbers follow them, and in the second format
/// a domain and an account's hash precede them.
fn names_of(ack: &[u8]) -> Option<&[u8]> {
    let tokens = ack.strip_prefix(b"$JS.ACK.")?;
    let mut dots = memchr::memchr_iter(b'.', tokens);
    let (second, fourth) = (dots.nth(1)?, dots.nth(1)?);
    let names = match dots.count() {
        2 => &tokens[..second],
        4.. => &tokens[second + 1..fourth],
        _ => return None,
    };
    (names.len() <= NAMES_BYTES_MAX).then_some(names)
}

/// A collision would only distort one of the client's own samples.
fn hash_of(ack: &[u8]) -> u64 {
    FixedState::default().hash_one(ack)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    fn ack(consumer: &str, seq: u64) -> Vec<u8> {
        format!("$JS.ACK.S.{consumer}.1.{seq}.{seq}.17.0").into_bytes()
    }

    #[test]
    fn a_worker_is_timed_from_its_first_acknowledgement() {
        let mut jobs = Jobs::default();
        jobs.on_delivery(&ack("watched", 1), at(1));
        for (seq, payload) in (1..).zip(["+ACK", "-NAK {\"delay\":1}", "-NAK\r\n", "+TERM"]) {
            jobs.on_delivery(&ack("C", seq), at(seq * 1000));
            jobs.on_ack(&ack("C", seq), b"+WPI", at(seq * 1000 + 500));
            jobs.on_ack(&ack("C", seq), payload.as_bytes(), at(seq * 1000 + 564));
        }
        jobs.on_delivery(&ack("C", 5), at(5000));
        let [report] = &jobs.reports("A", at(8000)).collect::<Vec<_>>()[..] else { panic!() };
        assert_eq!(report.group, ("A".into(), "S".into(), "C".into()));
        let recent = report.last_minute;
        assert_eq!((recent.latency.count, recent.latency.p50_us, recent.errors), (3, 64_000, 2));
        assert_eq!(report.waiting, Duration::from_secs(3));
    }

    #[test]
    fn a_client_cannot_make_the_tables_grow() {
        let mut jobs = Jobs::default();
        for number in 1..1000 {
            jobs.on_ack(&ack(&number.to_string(), 1), b"", at(number));
            jobs.on_delivery(&ack(&number.to_string(), 2), at(number));
        }
        assert_eq!((jobs.consumers.len(), jobs.samples.len()), (CONSUMERS_MAX, SAMPLES_MAX));
        assert!(jobs.consumers.iter().all(|work| work.acked_at < at(100)));
        jobs.on_ack(&ack("later", 1), b"", at(1000) + STALE_AFTER);
        assert_eq!(jobs.consumers.len(), CONSUMERS_MAX);
        assert!(jobs.consumers.iter().any(|work| work.names.ends_with(b".later")));
    }

    #[test]
    fn both_formats_of_ack_subjects_name_their_consumer() {
        for (subject, expected) in [
            ("$JS.ACK.S.C.2.7.9.17.0", Some("S.C")),
            ("$JS.ACK.domain.hash.S.C.2.7.9.17.0", Some("S.C")),
            ("$JS.ACK._.hash.S.C.2.7.9.17.0.more", Some("S.C")),
            ("$JS.ACK.S.C.2.7", None),
            ("_INBOX.a.b.c.d.e.f.g.h", None),
        ] {
            assert_eq!(names_of(subject.as_bytes()), expected.map(str::as_bytes), "{subject}");
        }
    }
}
