//! Request and reply, a closed loop with one request in flight: a responder and a requester, both
//! here.

use super::{Bench, Meter, body, pause_after_set_up, publisher, subscriber};
use crate::args::{PayloadArgs, RequestArgs, Wait};
use crate::client::{Client, refused, watch};
use crate::error::Fault;
use crate::failover::Failover;
use crate::interrupt;
use crate::report::{Report, Run};
use crate::sys::{self, Poller};
use crate::wire::encode_pub;

/// How often a request is repeated after a failover. Until the responder's new subscription has
/// reached the requester's server, that server may drop the request without a word.
const REPEAT_NS: u64 = 100_000_000;

/// Sends the requests one after the other, each with an inbox of its own.
///
/// # Errors
/// If the run cannot start.
pub(crate) fn run(args: &RequestArgs) -> Result<Report, Fault> {
    let bench = Bench::recording(&args.target, &args.output)?;
    let inbox = format!("_INBOX.load{}", std::process::id());
    let responder = subscriber(&bench.subscribe_server(&args.payload)?, &args.payload.subject)?;
    let requester = subscriber(&bench.server, &format!("{inbox}.*"))?;
    let probe = publisher(&bench.server, &args.payload)?;
    let PayloadArgs { size, .. } = args.payload;
    let load = format!("{size} B each way, one in flight, {}", args.wait.describe());
    let mut report = bench.report("request", &probe, load);
    drop(probe);

    pause_after_set_up();
    let ends = [responder, requester];
    let poller = watch(&ends)?;
    let [responder, requester] = ends;
    let (inbox, body) = (inbox.into_bytes(), body(&args.payload));
    let failover = Failover::new(bench.lost_after_ns);
    let mut pair = Pair { responder, requester, poller, inbox, body, out: Vec::new(), failover };
    let progress = bench.display.start("requests", args.count);
    let (mut latencies, mut answered) = (bench.recorder(""), 0);
    let meter = Meter::start(&bench.processes);
    while answered < args.count {
        match pair.round_trip(args, answered, bench.lost_after_ns) {
            // The first tenth warms up.
            Ok((sent_ns, now)) => latencies.record(now, now - sent_ns, answered < args.count / 10),
            Err(fault) => {
                report.fault = Some(fault);
                break;
            }
        }
        answered += 1;
        progress.set(answered);
    }
    let mut run = Run::new("request");
    run.add_count("answered", answered);
    run.add("requests_per_s", answered as f64 / meter.elapsed_s());
    run.add_latencies(latencies.finish());
    pair.failover.add_to(&mut run);
    meter.add_to(&mut run, &[("cpu_per_request_us", answered)]);
    report.runs.push(run);
    Ok(report)
}

struct Pair {
    responder: Client,
    requester: Client,
    poller: Poller,
    inbox: Vec<u8>,
    body: Vec<u8>,
    /// The encoding buffer for one request or reply.
    out: Vec<u8>,
    failover: Failover,
}

impl Pair {
    /// Sends one request, again after a failover. Returns when it was first sent, and when its
    /// response came.
    fn round_trip(
        &mut self,
        args: &RequestArgs,
        number: u64,
        lost_after_ns: u64,
    ) -> Result<(u64, u64), Fault> {
        let reply = [&self.inbox[..], b".", number.to_string().as_bytes()].concat();
        self.encode(args, &reply);
        let sent_ns = sys::now_ns();
        let mut timeout_ns = lost_after_ns;
        loop {
            match self.attempt(args, &reply, timeout_ns) {
                Ok(true) => return Ok((sent_ns, sys::now_ns())),
                Ok(false) => {}
                Err(fault) => {
                    let ends = [&mut self.responder, &mut self.requester];
                    self.failover.replace(ends, &self.poller, fault)?;
                    timeout_ns = REPEAT_NS;
                }
            }
            if sys::now_ns() - sent_ns > lost_after_ns {
                return Err(Fault::Lost { received: number, wanted: args.count });
            }
            self.encode(args, &reply);
        }
    }

    fn encode(&mut self, args: &RequestArgs, reply: &[u8]) {
        self.out.clear();
        encode_pub(&mut self.out, args.payload.subject.as_bytes(), Some(reply), &self.body);
    }

    /// Sends the encoded request. Returns whether its response came in time.
    fn attempt(
        &mut self,
        args: &RequestArgs,
        reply: &[u8],
        timeout_ns: u64,
    ) -> Result<bool, Fault> {
        self.requester.send_all(&self.out)?;
        let deadline = sys::now_ns() + timeout_ns;
        loop {
            interrupt::check()?;
            if args.wait == Wait::Sleep {
                self.poller.wait(timeout_ns.min(REPEAT_NS)).map_err(Fault::os("epoll"))?.count();
            }
            self.respond()?;
            if self.take_reply(reply)? {
                return Ok(true);
            }
            if sys::now_ns() > deadline {
                return Ok(false);
            }
        }
    }

    fn respond(&mut self) -> Result<(), Fault> {
        if !self.responder.receive()? {
            return Ok(());
        }
        let out = &mut self.out;
        out.clear();
        self.responder.take_messages(|message| {
            let no_reply = || Fault::Protocol("a request without its reply subject".into());
            encode_pub(out, message.reply().ok_or_else(no_reply)?, None, message.body);
            Ok(())
        })?;
        self.responder.send_all(&self.out)?;
        self.responder.answer_pings()
    }

    fn take_reply(&mut self, reply: &[u8]) -> Result<bool, Fault> {
        if !self.requester.receive()? {
            return Ok(false);
        }
        let mut replies = 0;
        let has_repeated = self.failover.has_happened();
        self.requester.take_messages(|message| {
            // A repeated request may get several responses, or find no responder yet.
            if has_repeated {
                replies |= u64::from(message.subject() == reply && !message.is_no_responders());
                return Ok(());
            }
            if message.is_no_responders() {
                return Err(refused("a request", "no responders"));
            }
            replies += 1;
            if message.subject() == reply { Ok(()) } else { Err(Fault::Disordered { messages: 1 }) }
        })?;
        self.requester.answer_pings()?;
        match replies {
            0 => Ok(false),
            1 => Ok(true),
            more => Err(Fault::Disordered { messages: more - 1 }),
        }
    }
}
