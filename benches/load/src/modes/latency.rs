//! Latency at one or several rates, each on fresh connections.

use super::paced::{self, Pace, Subscriber};
use super::{Bench, Meter, body, describe, pause_after_set_up, publisher, subscriber};
use crate::args::LatencyArgs;
use crate::error::Fault;
use crate::report::{Report, Run, show};
use crate::variety::Variety;

/// Runs every rate; ends early when messages are lost.
///
/// # Errors
/// If the first run cannot start.
pub(crate) fn run(args: &LatencyArgs) -> Result<Report, Fault> {
    let bench = Bench::recording(&args.target, &args.output)?;
    let probe = publisher(&bench.server, &args.payload)?;
    let variety = Variety::from(&args.variety).describe();
    let load = format!("{}{variety}, {}", describe(&args.payload, args.subs), args.wait.describe());
    let mut report = bench.report("latency", &probe, load);
    drop(probe);
    for &rate in &args.rate.0 {
        let (run, fault) = match one_rate(&bench, args, rate) {
            Ok(done) => done,
            Err(fault) => return report.end_with(fault),
        };
        report.runs.push(run);
        report.fault = fault;
        if report.fault.is_some() {
            break;
        }
    }
    Ok(report)
}

fn one_rate(bench: &Bench, args: &LatencyArgs, rate: f64) -> Result<(Run, Option<Fault>), Fault> {
    let subject = &args.payload.subject;
    let from = bench.subscribe_server(&args.payload)?;
    let variety = Variety::from(&args.variety);
    let dial =
        |index| subscriber(&from, &variety.subscription(subject, index)).map(Subscriber::new);
    let mut subscribers = (0..args.subs).map(dial).collect::<Result<Vec<_>, _>>()?;
    let mut publisher = publisher(&bench.server, &args.payload)?;
    pause_after_set_up();
    let mut run = Run::new(format!("{}/s", show(rate)));
    let pace = Pace {
        subject,
        body: &body(&args.payload),
        variety,
        rate,
        duration_ns: args.duration,
        lost_after_ns: bench.lost_after_ns,
        wait: args.wait,
    };
    let total = paced::Plan::new(0, rate, args.duration).count;
    let progress = bench.display.start(&run.name, total);
    let meter = Meter::start(&bench.processes);
    let found = paced::run(&pace, &mut publisher, &mut subscribers, bench.recorder(""), &progress)?;
    run.add_count("sent", found.sent);
    run.add_count("delivered", found.delivered);
    run.add_latencies(found.latencies);
    run.add("send_lag_p50_us", found.send_lag.lags.percentile_us(50.0));
    run.add("send_lag_p99_us", found.send_lag.lags.percentile_us(99.0));
    run.add_count("held_back", found.send_lag.held_back);
    found.failover.add_to(&mut run);
    let counts = [("cpu_per_message_us", found.sent), ("cpu_per_delivery_us", found.delivered)];
    meter.add_to(&mut run, &counts);
    Ok((run, found.fault))
}
