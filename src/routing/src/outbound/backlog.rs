//! Estimates which subjects fill a connection's outbound queue, for the reports on slow consumers.
//!
//! Counting bytes by subject would slow down every delivery, and parsing a whole queue would stall
//! the shard. So the queue is sampled at 512 regular intervals. For a queue of 64 MiB, each sample
//! stands for 128 KiB, which are attributed to the first few messages of the segment that the
//! sample falls into.
//!
//! A segment of a queue either starts with a control line, so that parsing can start there, or is a
//! payload whose control line ends the previous segment. A shared segment is in several queues, and
//! can be of either kind.

use std::collections::BTreeMap;

use super::LinkKind;
use super::link::Link;
use super::queue::Queue;
use crate::router::Adapter;

/// The number of samples per connection.
const SAMPLES: usize = 512;
/// The number of samples of a single send.
const SEND_SAMPLES: usize = 8;
/// The messages parsed per sample.
const MESSAGES_PER_SAMPLE: usize = 8;
/// The messages parsed in search of a shared payload's control line.
const MESSAGES_BEFORE_PAYLOAD_MAX: usize = 64;

/// What a queued message is addressed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination<'a> {
    /// The account, on a connection that names it in each message.
    pub account: Option<&'a [u8]>,
    /// The subject. For a client of another protocol, it is what the client's [`Adapter`] has
    /// written instead, such as an MQTT topic.
    pub subject: &'a [u8],
}

/// The destinations of a connection's queued messages and their estimated bytes, the largest first.
/// Excludes the batch that is being sent.
#[must_use]
pub fn heaviest_subjects(link: &Link) -> Vec<(Destination<'_>, usize)> {
    subjects(link, SAMPLES, false)
}

/// A rough version of [`heaviest_subjects`] that costs less than a send. `is_whole` says that no
/// part of the first queued message has been sent.
#[must_use]
pub fn next_subjects(link: &Link, is_whole: bool) -> Vec<(Destination<'_>, usize)> {
    subjects(link, SEND_SAMPLES, is_whole)
}

fn subjects(link: &Link, samples: usize, is_whole: bool) -> Vec<(Destination<'_>, usize)> {
    let framing = match &link.kind {
        LinkKind::Adapted(adapter) => Framing::Adapted(&**adapter),
        LinkKind::Leaf(_) => Framing::Lines { has_origin: false, has_account: false },
        LinkKind::Client
        | LinkKind::Route(_)
        | LinkKind::OutboundGateway { .. }
        | LinkKind::InboundGateway { .. } => {
            Framing::Lines { has_origin: true, has_account: link.kind.names_accounts() }
        }
    };
    let interval = link.pending_bytes().div_ceil(samples).max(1);
    let mut sampler = Sampler { framing, is_whole, interval, offset: 0, bytes: BTreeMap::new() };
    match &link.account_queues {
        Some(queues) => queues.iter().for_each(|queue| sampler.sample(queue)),
        None => sampler.sample(&link.queue),
    }
    let mut heaviest: Vec<_> = sampler.bytes.into_iter().collect();
    heaviest.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    heaviest
}

struct Sampler<'a> {
    framing: Framing<'a>,
    /// Whether the queues are known to start with a control line.
    is_whole: bool,
    /// The bytes between two samples.
    interval: usize,
    /// The bytes since the last sample.
    offset: usize,
    bytes: BTreeMap<Destination<'a>, usize>,
}

impl<'a> Sampler<'a> {
    fn sample(&mut self, queue: &'a Queue) {
        let mut previous = None;
        for (bytes, is_shared) in queue.queued() {
            self.offset += bytes.len();
            let samples = self.offset / self.interval;
            self.offset %= self.interval;
            match (previous.replace((bytes, is_shared)), is_shared) {
                _ if samples == 0 => {}
                // A shared segment at the front may be a payload whose control line has been sent.
                (None, true) if !self.is_whole => {}
                (Some((before, false)), true) => self.sample_shared(before, bytes, samples),
                (_, false) | (None | Some((_, true)), true) => self.sample_messages(bytes, samples),
            }
        }
    }

    /// Samples a shared segment. If `before`, the previous segment, ends with a control line, the
    /// shared segment is that line's payload. Otherwise the shared segment holds whole messages.
    fn sample_shared(&mut self, before: &'a [u8], bytes: &'a [u8], samples: usize) {
        let mut end = 0;
        let mut last = None;
        for frame in self.framing.frames(before).take(MESSAGES_BEFORE_PAYLOAD_MAX * samples) {
            end += frame.len;
            last = frame.destination;
        }
        // A frame's length includes its payload, so the frames reach beyond `before` if the last
        // payload is in `bytes`. If they end short of `before.len()`, parsing has stopped early,
        // and the samples are dropped.
        if end == before.len() {
            self.sample_messages(bytes, samples);
        } else if end > before.len()
            && let Some(destination) = last
        {
            *self.bytes.entry(destination).or_default() += samples * self.interval;
        }
    }

    /// Divides the weight of the samples among the first messages of `bytes`, by their size.
    fn sample_messages(&mut self, bytes: &'a [u8], samples: usize) {
        let mut left = bytes.len();
        let frames = self.framing.frames(bytes).take(MESSAGES_PER_SAMPLE * samples);
        let clip = |frame: Frame<'a>| {
            let len = frame.len.min(left);
            left -= len;
            Frame { len, ..frame }
        };
        let frames: Vec<_> = frames.map(clip).collect();
        let weight = samples * self.interval;
        for Frame { destination, len } in frames {
            let Some(destination) = destination else { continue };
            *self.bytes.entry(destination).or_default() += weight * len / (bytes.len() - left);
        }
    }
}

/// How a connection's output is framed.
#[derive(Clone, Copy)]
enum Framing<'a> {
    Lines {
        /// Whether `LMSG` names the origin cluster.
        has_origin: bool,
        has_account: bool,
    },
    Adapted(&'a dyn Adapter),
}

/// A message or other protocol operation.
pub struct Frame<'a> {
    /// `None` unless this is a message.
    pub destination: Option<Destination<'a>>,
    /// The frame's length with the payload, which may lie beyond the parsed bytes. Never zero.
    pub len: usize,
}

impl Framing<'_> {
    fn frames(self, mut bytes: &[u8]) -> impl Iterator<Item = Frame<'_>> {
        std::iter::from_fn(move || {
            let frame = match self {
                Self::Lines { has_origin, has_account } => {
                    parse_line(bytes, has_origin, has_account)
                }
                Self::Adapted(adapter) => adapter.parse_frame(bytes),
            }?;
            bytes = bytes.get(frame.len..).unwrap_or_default();
            Some(frame)
        })
    }
}

fn parse_line(bytes: &[u8], has_origin: bool, has_account: bool) -> Option<Frame<'_>> {
    let len = memchr::memchr(b'\n', bytes)? + 1;
    let mut words = bytes[..len].trim_ascii_end().split(|byte| *byte == b' ');
    match words.next()? {
        b"LMSG" if has_origin => _ = words.next(),
        b"MSG" | b"HMSG" | b"RMSG" | b"LMSG" => {}
        _ => return Some(Frame { destination: None, len }),
    }
    let account = if has_account { words.next() } else { None };
    let destination = Some(Destination { account, subject: words.next()? });
    let size: u32 = str::from_utf8(words.next_back()?).ok()?.parse().ok()?;
    Some(Frame { destination, len: len + size as usize + b"\r\n".len() })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringmesh_ring::{Block, OwnedSocket, Time};

    use super::super::Pool;
    use super::*;

    #[test]
    fn every_framing_yields_the_destination_and_the_length() {
        let lines = |has_origin, has_account| Framing::Lines { has_origin, has_account };
        let cases: [(Framing<'_>, &[u8], &str, usize); 6] = [
            (lines(true, false), b"MSG a.b 1 reply 5\r\n", "a.b", 7),
            (lines(true, false), b"HMSG a.b 1 12 20\r\n", "a.b", 22),
            (lines(true, false), b"PING\r\n", "", 0),
            (lines(true, true), b"RMSG ACC a.b | workers 5\r\n", "ACC a.b", 7),
            (lines(true, true), b"LMSG edge ACC a.b 0 5\r\n", "ACC a.b", 7),
            (lines(false, false), b"LMSG a.b 5\r\n", "a.b", 7),
        ];
        for (framing, head, expected, payload_len) in cases {
            let Frame { destination, len } = framing.frames(head).next().expect("a frame");
            let words = destination
                .iter()
                .flat_map(|target| target.account.into_iter().chain([target.subject]));
            assert_eq!(words.collect::<Vec<_>>().join(&b' '), expected.as_bytes());
            assert_eq!(len, head.len() + payload_len, "{expected}");
        }
    }

    #[test]
    fn copied_messages_shared_runs_and_shared_payloads_are_all_counted() {
        let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        let queue = &mut link.queue;
        let pool = &mut Pool::default();
        let block = |text: String| Arc::new(Block::Heap(text.into_bytes()));
        // A payload that imitates messages.
        let payload = block("MSG forged 1 2\r\nxx\r\n".repeat(500));
        let run = block("MSG shared 1 2\r\nxx\r\n".repeat(500));
        queue.share(pool, &payload, 0, 10_000);
        (0..50_000).for_each(|_| queue.copy(pool, b"MSG copied 1 2\r\nxx\r\n"));
        (0..200).for_each(|_| queue.share(pool, &run, 0, 10_000));
        for _ in 0..300 {
            queue.copy(pool, b"MSG large 1 9998\r\n");
            queue.share(pool, &payload, 0, 10_000);
        }
        let in_tenths_of_mb = |(to, bytes): (Destination<'_>, usize)| {
            (String::from_utf8_lossy(to.subject).into_owned(), (bytes + 100_000) / 200_000 * 2)
        };
        let found: Vec<_> = heaviest_subjects(&link).into_iter().map(in_tenths_of_mb).collect();
        let expected = [("large", 30), ("shared", 20), ("copied", 10)];
        assert_eq!(found, expected.map(|(subject, tenths)| (subject.to_owned(), tenths)));
    }
}
