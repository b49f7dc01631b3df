//! A consumer that catches up: it reads a stream's backlog at full speed, one batch at a time, and
//! acknowledges every message.

use super::jetstream::{Stream, describe};
use super::{Payload, unexpected, unique_token};
use crate::args::BacklogArgs;
use crate::error::Fault;
use crate::interrupt;
use crate::modes::{Bench, Meter, body, pause_after_set_up, publisher, subscriber};
use crate::report::{Report, Run, show};
use crate::wire::encode_pub;

/// Fills a stream, and measures only the reading.
///
/// # Errors
/// If the run cannot start.
pub(crate) fn run(args: &BacklogArgs) -> Result<Report, Fault> {
    let bench = Bench::new(&args.target, &args.print)?;
    let storage = describe(&args.payload, &args.stream);
    let load = format!("{storage}, {} messages, batch {}", show(args.count as f64), args.batch);
    let mut report = bench.report("js-backlog", &publisher(&bench.server, &args.payload)?, load);
    let (stream, subject) = Stream::create_log(&bench, &args.stream, &args.payload.subject)?;
    let mut payload = Payload(body(&args.payload));
    stream.fill(args.count, &mut payload, |_| subject.clone())?;
    let inbox = format!("_INBOX.{}", unique_token());
    let mut reader = subscriber(&bench.subscribe_server(&args.payload)?, &inbox)?;
    pause_after_set_up();

    let total = args.count.saturating_mul(args.passes);
    let progress = bench.display.start("reading", total);
    let meter = Meter::start(&bench.processes);
    let mut out = Vec::new();
    let mut completed = 0;
    let read = (0..args.passes).try_for_each(|pass| {
        let consumer = format!("pass{pass}");
        let next_subject = stream.create_consumer(&consumer, 1)?;
        for first in (0..args.count).step_by(args.batch as usize) {
            interrupt::check()?;
            let end = args.count.min(first + u64::from(args.batch));
            let request = format!(r#"{{"batch":{}}}"#, end - first);
            let reply = Some(inbox.as_bytes());
            // The request follows the acknowledgements of the previous batch, in one write.
            encode_pub(&mut out, next_subject.as_bytes(), reply, request.as_bytes());
            reader.send_all(&out)?;
            out.clear();
            for expected in first..end {
                reader.await_message(|message| {
                    if payload.number(message)? != expected {
                        return Err(Fault::Disordered { messages: 1 });
                    }
                    let ack_subject = message.reply().ok_or_else(|| unexpected(message))?;
                    encode_pub(&mut out, ack_subject, None, b"+ACK");
                    Ok(())
                })?;
            }
            completed = pass * args.count + end;
            progress.set(completed);
        }
        reader.send_all(&out)?;
        out.clear();
        stream.verify_consumer(&consumer, args.count)
    });
    report.fault = read.err();
    let mut run = Run::new("js-backlog");
    run.add_count("completed", completed);
    run.add("completed_per_s", completed as f64 / meter.elapsed_s());
    meter.add_to(&mut run, &[("cpu_per_message_us", completed)]);
    run.add("load_busy", meter.load_busy());
    report.runs.push(run);
    Ok(report)
}
