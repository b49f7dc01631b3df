//! Maximum throughput: publishers write whenever their sockets allow, and every delivery is
//! awaited.

use super::{Bench, Meter, body, describe, pause_after_set_up, publisher, subscriber};
use crate::args::ThroughputArgs;
use crate::client::{Client, PONG};
use crate::error::Fault;
use crate::interrupt;
use crate::progress::Progress;
use crate::report::{Report, Run};
use crate::sys::{self, Interest, Poller};
use crate::variety::Variety;
use crate::wire::Batch;

/// The maximum wait between timeout checks.
const WAIT_NS_MAX: u64 = 1_000_000_000;

/// Sends all messages and waits for all deliveries, unless progress times out.
///
/// # Errors
/// If the run cannot start.
pub(crate) fn run(mode: &'static str, args: &ThroughputArgs) -> Result<Report, Fault> {
    let bench = Bench::new(&args.target, &args.print)?;
    let (subjects, filter) = subjects(&args.payload.subject, args.subjects);
    let from = bench.subscribe_server(&args.payload)?;
    let variety = Variety::from(&args.variety);
    let dial = |index| {
        let client = subscriber(&from, &variety.subscription(&filter, index));
        client.map(|client| Subscriber { client, got: 0 })
    };
    let subscribers = (0..args.subs).map(dial).collect::<Result<Vec<_>, _>>()?;
    let batch = Batch::new(&subjects, &body(&args.payload), variety);
    let dial = |number| {
        let client = publisher(&bench.server, &args.payload)?;
        let left = batch.wire_bytes(share(args.count, args.pubs, number));
        Ok(Publisher { client, left, offset: 0, pong_written: 0 })
    };
    let publishers = (0..args.pubs).map(dial).collect::<Result<Vec<_>, Fault>>()?;
    let load =
        format!("{} from {}{}", describe(&args.payload, args.subs), args.pubs, variety.describe());
    let mut report = bench.report(mode, &publishers[0].client, load);

    pause_after_set_up();
    let wanted = args.count * u64::from(args.subs);
    let progress = bench.display.start(mode, wanted);
    let mut flow = Flow { subscribers, publishers, batch: &batch, delivered: 0 };
    let meter = Meter::start(&bench.processes);
    let ended_by = flow.run(wanted, bench.lost_after_ns, &progress).err();
    let (elapsed_s, busy) = (meter.elapsed_s(), meter.load_busy());
    report.fault = ended_by.or_else(|| flow.fault(args.count, wanted));
    let sent_by = |(publisher, number): (&Publisher, u32)| {
        batch.messages_in(batch.wire_bytes(share(args.count, args.pubs, number)) - publisher.left)
    };
    let sent = flow.publishers.iter().zip(0..).map(sent_by).sum();
    report.runs.push(figures(mode, args, sent, flow.delivered, elapsed_s));
    let run = report.runs.last_mut().expect("it was pushed just now");
    let counts = [("cpu_per_message_us", sent), ("cpu_per_delivery_us", flow.delivered)];
    meter.add_to(run, &counts);
    run.add("load_busy", busy);
    Ok(report)
}

fn figures(mode: &str, args: &ThroughputArgs, sent: u64, delivered: u64, elapsed_s: f64) -> Run {
    let mut run = Run::new(mode);
    run.add_count("sent", sent);
    run.add_count("delivered", delivered);
    run.add("in_per_s", sent as f64 / elapsed_s);
    run.add("out_per_s", delivered as f64 / elapsed_s);
    if !Variety::from(&args.variety).sizes {
        let bytes = delivered as f64 * f64::from(args.payload.size);
        run.add("mb_per_s", bytes / elapsed_s / 1e6);
    }
    run
}

/// The subjects to publish to, and a filter that matches them all.
fn subjects(subject: &str, many: Option<u32>) -> (Vec<String>, String) {
    match many {
        None => (vec![subject.to_owned()], subject.to_owned()),
        Some(many) => {
            let subjects = (0..many).map(|number| format!("{subject}.{number}")).collect();
            (subjects, format!("{subject}.*"))
        }
    }
}

/// How many of `count` messages publisher `number` of `publishers` sends.
fn share(count: u64, publishers: u32, number: u32) -> u64 {
    let extra = u64::from(number) < count % u64::from(publishers);
    count / u64::from(publishers) + u64::from(extra)
}

struct Subscriber {
    client: Client,
    got: u64,
}

struct Publisher {
    client: Client,
    /// Bytes of the batch not yet sent.
    left: u64,
    /// The offset of the next byte in the batch.
    offset: usize,
    /// Bytes of a partially written PONG.
    pong_written: usize,
}

impl Publisher {
    fn is_done(&self) -> bool {
        self.left == 0 && !self.client.owes_pong() && !self.client.has_unsent()
    }

    /// Writes once. PONGs are inserted at message boundaries.
    fn push(&mut self, batch: &Batch) -> Result<(), Fault> {
        let boundary = batch.boundary(self.offset);
        let pong_is_due = self.client.owes_pong() || self.pong_written > 0;
        if pong_is_due && (boundary == self.offset || self.left == 0) {
            return self.push_pong();
        }
        let end = if pong_is_due { boundary } else { batch.write_end(self.offset) };
        let len = usize::try_from(self.left).unwrap_or(usize::MAX).min(end - self.offset);
        let sent = self.client.send(&batch.bytes[self.offset..self.offset + len])?;
        self.left -= sent as u64;
        self.offset = (self.offset + sent) % batch.bytes.len();
        Ok(())
    }

    fn push_pong(&mut self) -> Result<(), Fault> {
        self.pong_written += self.client.send(&PONG[self.pong_written..])?;
        if self.pong_written == PONG.len() {
            self.pong_written = 0;
            self.client.take_pong();
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<(), Fault> {
        self.client.receive()?;
        self.client.take_messages(|_| Ok(()))
    }
}

struct Flow<'a> {
    subscribers: Vec<Subscriber>,
    publishers: Vec<Publisher>,
    batch: &'a Batch,
    delivered: u64,
}

impl Flow<'_> {
    fn run(&mut self, wanted: u64, lost_after_ns: u64, progress: &Progress) -> Result<(), Fault> {
        let mut poller = self.watch()?;
        let mut sending = self.publishers.len();
        let (mut moved_ns, mut seen) = (sys::now_ns(), 0);
        while self.delivered < wanted || sending > 0 {
            interrupt::check()?;
            let mut stopped = Vec::new();
            for ready in poller.wait(WAIT_NS_MAX).map_err(Fault::os("epoll"))? {
                stopped.extend(self.on_ready(ready)?);
            }
            for key in stopped {
                let publisher = &self.publishers[key - self.subscribers.len()];
                let changed = poller.change(publisher.client.socket(), key, Interest::Read);
                changed.map_err(Fault::os("epoll"))?;
                sending -= 1;
            }
            progress.set(self.delivered);
            let now = sys::now_ns();
            if self.delivered != seen {
                seen = self.delivered;
                moved_ns = now;
            } else if now - moved_ns > lost_after_ns {
                break;
            }
        }
        Ok(())
    }

    /// Subscribers have the first keys, publishers the ones after them.
    fn watch(&self) -> Result<Poller, Fault> {
        let poller = Poller::new().map_err(Fault::os("epoll"))?;
        let subscribers = self.subscribers.iter().map(|one| (one.client.socket(), Interest::Read));
        let publishers =
            self.publishers.iter().map(|one| (one.client.socket(), Interest::ReadWrite));
        for (key, (socket, what)) in subscribers.chain(publishers).enumerate() {
            poller.add(socket, key, what).map_err(Fault::os("epoll"))?;
        }
        Ok(poller)
    }

    /// Serves one socket. Returns the key of a publisher that has just finished.
    #[inline]
    fn on_ready(&mut self, ready: sys::Ready) -> Result<Option<usize>, Fault> {
        if let Some(subscriber) = self.subscribers.get_mut(ready.key) {
            self.delivered += take_deliveries(subscriber)?;
            return Ok(None);
        }
        let publisher = &mut self.publishers[ready.key - self.subscribers.len()];
        let was_done = publisher.is_done();
        if ready.readable {
            publisher.receive()?;
        }
        if ready.writable && !publisher.is_done() {
            publisher.push(self.batch)?;
        } else if was_done {
            publisher.client.answer_pings()?;
        }
        Ok((!was_done && publisher.is_done()).then_some(ready.key))
    }

    fn fault(&self, each: u64, wanted: u64) -> Option<Fault> {
        let missing: u64 = self.subscribers.iter().map(|one| each.saturating_sub(one.got)).sum();
        let twice: u64 = self.subscribers.iter().map(|one| one.got.saturating_sub(each)).sum();
        if missing > 0 {
            return Some(Fault::Lost { received: wanted - missing, wanted });
        }
        (twice > 0).then_some(Fault::Disordered { messages: twice })
    }
}

fn take_deliveries(subscriber: &mut Subscriber) -> Result<u64, Fault> {
    let Subscriber { client, got } = subscriber;
    let before = *got;
    if client.receive()? {
        client.take_messages(|_| {
            *got += 1;
            Ok(())
        })?;
        client.answer_pings()?;
    }
    Ok(*got - before)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::tests::stalled;

    #[test]
    fn tls_publisher_is_done_only_when_flushed() {
        let (stream, _silence) = stalled();
        let batch = Batch::new(&["a".into()], &[b'x'; 1000], Variety::default());
        let mut publisher =
            Publisher { client: Client::over(stream), left: 0, offset: 0, pong_written: 0 };
        while !publisher.client.has_unsent() {
            publisher.left = batch.wire_bytes(1);
            publisher.push(&batch).unwrap();
            assert_eq!(publisher.is_done(), !publisher.client.has_unsent());
        }
    }

    #[test]
    fn publishers_share_all_messages() {
        for (count, publishers) in [(10, 3), (2, 5), (1_000_001, 512)] {
            let sum: u64 = (0..publishers).map(|number| share(count, publishers, number)).sum();
            assert_eq!(sum, count, "{count} among {publishers}");
        }
    }

    #[test]
    fn many_subjects_are_taken_by_one_filter() {
        assert_eq!(subjects("a", None), (vec!["a".into()], "a".into()));
        assert_eq!(subjects("a", Some(2)), (vec!["a.0".into(), "a.1".into()], "a.*".into()));
    }
}
