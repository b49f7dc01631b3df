//! Measures the effect of a stalled subscriber on a healthy one.

use super::paced::{self, Outcome, Pace, Subscriber};
use super::{Bench, body, describe, pause_after_set_up, publisher, subscriber};
use crate::args::StallArgs;
use crate::client::Client;
use crate::error::Fault;
use crate::report::{Report, Run, show};
use crate::variety::Variety;

/// Runs the load twice: alone, and beside the stalled subscriber.
///
/// # Errors
/// If the first run cannot start.
pub(crate) fn run(args: &StallArgs) -> Result<Report, Fault> {
    let bench = Bench::recording(&args.target, &args.output)?;
    let from = bench.subscribe_server(&args.payload)?;
    let subject = &args.payload.subject;
    let mut healthy = [Subscriber::new(subscriber(&from, subject)?)];
    let mut publisher = publisher(&bench.server, &args.payload)?;
    let load = format!("{} at {}/s", describe(&args.payload, 1), show(args.rate));
    let mut report = bench.report("stall", &publisher, load);

    pause_after_set_up();
    let alone = phase(&bench, args, "alone", &mut publisher, &mut healthy)?;
    push(&mut report, "alone", alone);
    if report.fault.is_some() {
        return Ok(report);
    }
    let mut stalled = match subscriber(&from, subject) {
        Ok(stalled) => stalled,
        Err(fault) => return report.end_with(fault),
    };
    pause_after_set_up();
    let beside = phase(&bench, args, "beside", &mut publisher, &mut healthy)?;
    push(&mut report, "beside", beside);
    let was_disconnected = !stalled.is_connected();
    let [alone_p99_us, beside_p99_us] = [0, 1].map(|index| report.runs[index].value("p99_us"));
    let last = report.runs.last_mut().expect("both runs were pushed");
    if let Some((alone, beside)) = alone_p99_us.zip(beside_p99_us) {
        last.add("p99_ratio", beside / alone);
    }
    last.add("stalled_was_cut", f64::from(u8::from(was_disconnected)));
    Ok(report)
}

fn phase(
    bench: &Bench,
    args: &StallArgs,
    name: &str,
    publisher: &mut Client,
    healthy: &mut [Subscriber],
) -> Result<Outcome, Fault> {
    let pace = Pace {
        subject: &args.payload.subject,
        body: &body(&args.payload),
        variety: Variety::default(),
        rate: args.rate,
        duration_ns: args.duration,
        lost_after_ns: bench.lost_after_ns,
        wait: args.wait,
    };
    let total = paced::Plan::new(0, args.rate, args.duration).count;
    let progress = bench.display.start(name, total);
    paced::run(&pace, publisher, healthy, bench.recorder(""), &progress)
}

fn push(report: &mut Report, name: &str, found: Outcome) {
    let mut run = Run::new(name);
    run.add_count("sent", found.sent);
    run.add_count("delivered", found.delivered);
    run.add_latencies(found.latencies);
    found.failover.add_to(&mut run);
    report.runs.push(run);
    report.fault = found.fault;
}
