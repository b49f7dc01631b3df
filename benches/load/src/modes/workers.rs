//! Open-loop requests to a queue group whose members take time: first all healthy, then with one
//! frozen, then with one slow. Timeouts are a result here, not an error.

use super::{Bench, pause_after_set_up, subscriber};
use crate::args::WorkersArgs;
use crate::client::{Client, watch};
use crate::error::Fault;
use crate::interrupt;
use crate::report::{Report, Run, show};
use crate::sys::{self, SECOND_NS};
use crate::wire::encode_pub;
use std::collections::VecDeque;

/// Runs the three conditions, each with new connections and its own subject.
///
/// # Errors
/// If the first run cannot start.
pub(crate) fn run(args: &WorkersArgs) -> Result<Report, Fault> {
    let bench = Bench::recording(&args.target, &args.output)?;
    let WorkersArgs { responders, work, slowdown, rate, .. } = *args;
    let millis = show(work as f64 / 1e6);
    let load = format!("{responders} responders of {millis} ms, {} requests/s", show(rate));
    let mut report = bench.report("workers", &subscriber(&bench.server, "load.probe")?, load);
    let slow = work * u64::from(slowdown);
    for (name, first) in [("healthy", Some(work)), ("frozen", None), ("slow", Some(slow))] {
        let (run, fault) = match measure(&bench, args, name, first) {
            Ok(done) => done,
            Err(fault) => return report.end_with(fault),
        };
        report.runs.push(run);
        if let Some(fault) = fault {
            return report.end_with(fault);
        }
    }
    Ok(report)
}

/// A member that works on one request at a time.
struct Responder {
    /// The time per request; `None` if the member is frozen.
    work_ns: Option<u64>,
    /// The reply subject of each request, and when its work ends.
    queue: VecDeque<(u64, Vec<u8>)>,
    received: u64,
}

impl Responder {
    /// Queues new requests, and sends the responses that are due.
    fn serve(&mut self, client: &mut Client) -> Result<(), Fault> {
        client.take_messages(|request| {
            let no_reply = || Fault::Protocol("a request without its reply subject".into());
            let reply = request.reply().ok_or_else(no_reply)?;
            self.received += 1;
            if let Some(work_ns) = self.work_ns {
                let start = self.queue.back().map_or(0, |(end, _)| *end).max(sys::now_ns());
                self.queue.push_back((start + work_ns, reply.to_vec()));
            }
            Ok(())
        })?;
        while self.queue.front().is_some_and(|(end, _)| *end <= sys::now_ns())
            && let Some((_, reply)) = self.queue.pop_front()
        {
            let mut out = Vec::new();
            encode_pub(&mut out, &reply, None, b"done");
            client.send_all(&out)?;
        }
        client.answer_pings()
    }
}

/// One run. `first` is the time per request of the first responder.
fn measure(
    bench: &Bench,
    args: &WorkersArgs,
    name: &str,
    first: Option<u64>,
) -> Result<(Run, Option<Fault>), Fault> {
    let subject = format!("load.workers.{}.{name}", std::process::id());
    let inbox = format!("_INBOX.{subject}");
    let mut clients = Vec::new();
    let mut responders = Vec::new();
    for index in 0..args.responders {
        clients.push(subscriber(&bench.server, &format!("{subject} workers"))?);
        let work_ns = if index == 0 { first } else { Some(args.work) };
        responders.push(Responder { work_ns, queue: VecDeque::new(), received: 0 });
    }
    clients.push(subscriber(&bench.server, &format!("{inbox}.*"))?);
    let mut poller = watch(&clients)?;
    pause_after_set_up();

    let due = schedule(args, sys::now_ns());
    let end = due.last().map_or(0, |last| last + args.timeout);
    let progress = bench.display.start(name, due.len() as u64);
    let mut results = vec![None; due.len()];
    let mut sent = 0;
    let mut answered = 0;
    // Nothing is excluded as warm-up: the time to notice a bad member is part of the result.
    let mut latencies = bench.recorder("");
    let mut turn = || -> Result<bool, Fault> {
        interrupt::check()?;
        for ready in poller.wait(0).map_err(Fault::os("epoll"))? {
            clients[ready.key].receive()?;
        }
        let (requester, members) = clients.split_last_mut().expect("the requester is the last");
        for (responder, client) in responders.iter_mut().zip(members) {
            responder.serve(client)?;
        }
        requester.take_messages(|response| {
            let token = response.subject().rsplit(|byte| *byte == b'.').next();
            let number = token.and_then(|token| str::from_utf8(token).ok()?.parse::<usize>().ok());
            let is_awaited = |number: usize| number < sent && results[number].is_none();
            let number = match number {
                Some(number) if is_awaited(number) && response.payload() == b"done" => number,
                _ => return Err(Fault::Unexpected("a response is wrong or repeated".into())),
            };
            let now = sys::now_ns();
            results[number] = Some(now - due[number]);
            latencies.record(now, args.timeout.min(now - due[number]), false);
            answered += 1;
            Ok(())
        })?;
        requester.answer_pings()?;
        if due.get(sent).is_some_and(|at| *at <= sys::now_ns()) {
            let mut out = Vec::new();
            let reply = format!("{inbox}.{sent}");
            encode_pub(&mut out, subject.as_bytes(), Some(reply.as_bytes()), b"work");
            requester.send_all(&out)?;
            sent += 1;
            progress.set(sent as u64);
        }
        Ok(answered < due.len() && sys::now_ns() < end)
    };
    let fault = loop {
        match turn() {
            Ok(true) => {}
            done => break done.err(),
        }
    };

    // In a run that has ended early, the last requests have not timed out yet.
    let now = sys::now_ns();
    let mut timeouts = 0;
    for (result, due_ns) in results.iter().zip(&due) {
        let has_timed_out = result.unwrap_or_else(|| now.saturating_sub(*due_ns)) >= args.timeout;
        timeouts += u64::from(has_timed_out);
        if has_timed_out && result.is_none() {
            latencies.record(now, args.timeout, false);
        }
    }
    let requests = if fault.is_some() { sent.max(1) } else { due.len() };
    let percent = |count: u64| 100.0 * count as f64 / requests as f64;
    let mut run = Run::new(name);
    run.add_count("sent", sent as u64);
    run.add("timeouts_percent", percent(timeouts));
    run.add("first_member_percent", percent(responders[0].received));
    run.add_latencies(latencies.finish());
    Ok((run, fault))
}

/// When each request is due; at least one.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "at most a day")]
fn schedule(args: &WorkersArgs, start: u64) -> Vec<u64> {
    let offsets = (0_u64..).map(|number| (number as f64 * SECOND_NS as f64 / args.rate) as u64);
    offsets.take_while(|offset| *offset < args.duration).map(|offset| start + offset).collect()
}
