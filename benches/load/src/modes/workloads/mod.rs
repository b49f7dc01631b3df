//! Application-like workloads on many connections, which run on the [`uring`](crate::uring) driver.
//! Only [`backlog`] has a single connection, and needs no driver.

pub(crate) mod backlog;
pub(crate) mod connections;
mod jetstream;
pub(crate) mod kv;
pub(crate) mod publish;
pub(crate) mod pull;
pub(crate) mod service;

use super::paced::Plan;
use super::{Bench, Meter, body, pause_after_set_up, publisher};
use crate::args::{Wait, WorkloadArgs};
use crate::client::{Client, Traffic};
use crate::error::Fault;
use crate::failover::Servers;
use crate::interrupt;
use crate::report::{Report, Run, show};
use crate::sys;
use crate::uring::{Driver, Outcome, Schedule, Workload};
use crate::wire::Message;
use std::cell::RefCell;
use std::io::Write as _;
use std::rc::Rc;

/// What a mode reports about itself.
struct Description {
    mode: &'static str,
    load: String,
    connections: u32,
    /// The key of the server's CPU time per operation.
    cpu_key: &'static str,
}

/// Runs a workload at every rate, each time on new connections from `set_up`. Stops at the first
/// rate that fails.
fn sweep<W: Workload + 'static>(
    args: &WorkloadArgs,
    description: Description,
    set_up: impl Fn(&Bench) -> Result<(W, Vec<Client>), Fault>,
) -> Result<Report, Fault> {
    if args.wait == Wait::Sleep && (args.count.is_some() || args.burst > 1) {
        let why =
            "--wait sleep cannot be used with --count or --burst; it is for low, steady rates";
        return Err(Fault::Usage(why.into()));
    }
    let Description { mode, mut load, connections, cpu_key } = description;
    if let Some(count) = args.in_flight {
        load = format!("{load}, {} in flight, {}", show(count as f64), args.wait.describe());
    }
    let bench = Bench::recording(&args.target, &args.output)?;
    let mut report = bench.report(mode, &publisher(&bench.server, &args.payload)?, load);
    for &rate in &args.rate.0 {
        let driver = Driver::new(connections)?;
        let (workload, clients) = match set_up(&bench) {
            Ok(ready) => ready,
            Err(fault) => return report.end_with(fault),
        };
        let kinds = workload.kinds();
        let workload = Rc::new(RefCell::new(workload));
        pause_after_set_up();
        let (name, plan) = match args.count {
            Some(count) => ("full speed".into(), Plan::at_once(count)),
            None => (
                format!("{}/s", show(rate)),
                Plan::new(0, rate, args.duration).in_bursts(args.burst),
            ),
        };
        let schedule = Schedule {
            plan,
            in_flight: args.in_flight,
            wait: args.wait,
            lost_after_ns: bench.lost_after_ns,
            payload_bytes: args.payload.size as usize,
        };
        let progress = bench.display.start(&name, plan.count);
        let meter = Meter::start(&bench.processes);
        let tag = |kind: &&'static str| if kinds.len() > 1 { *kind } else { "" };
        let recorders = kinds.iter().map(|kind| bench.recorder(tag(kind))).collect();
        let Outcome { sent, completed, latencies, send_lag, failover, fault } =
            driver.run(workload.clone(), clients, schedule, recorders, &progress)?;
        let elapsed_s = meter.elapsed_s();
        for (kind, latencies) in kinds.iter().zip(latencies) {
            // Counts and CPU time cover all kinds.
            let mut run = Run::new(format!("{kind} {name}").trim_start());
            run.add_count("sent", sent);
            run.add_count("completed", completed);
            run.add("completed_per_s", completed as f64 / elapsed_s);
            run.add_latencies(latencies);
            if args.in_flight.is_none() {
                run.add("send_lag_p99_us", send_lag.percentile_us(99.0));
            }
            failover.add_to(&mut run);
            meter.add_to(&mut run, &[(cpu_key, completed)]);
            report.runs.push(run);
        }
        report.fault = fault.or_else(|| workload.borrow().verify(completed).err());
        if report.fault.is_some() {
            break;
        }
    }
    Ok(report)
}

/// A subject token that separates this run from concurrent and earlier ones.
fn unique_token() -> String {
    format!("{:x}-{:x}", std::process::id(), sys::now_ns() & 0xffff_ffff)
}

/// A connection with one subscription. `subject` may be followed by a queue group.
fn dial(server: &Servers, role: &'static str, subject: &str) -> Result<Client, Fault> {
    interrupt::check()?;
    let mut client = Client::dial(server, role, Traffic::Idle)?;
    client.subscribe(subject)?;
    Ok(client)
}

/// Distributes operations round-robin.
fn round_robin(number: u64, connections: u32) -> usize {
    usize::try_from(number % u64::from(connections)).expect("the remainder is below a u32")
}

/// A payload that begins with the number of its operation.
struct Payload(Vec<u8>);

impl Payload {
    fn new(args: &WorkloadArgs) -> Self {
        Self(body(&args.payload))
    }

    fn numbered(&mut self, number: u64) -> &[u8] {
        self.0[..8].copy_from_slice(&number.to_le_bytes());
        &self.0
    }

    /// The number in a received payload.
    ///
    /// # Errors
    /// [`Fault::Unexpected`] unless the rest of the payload is intact.
    fn number(&self, message: &Message<'_>) -> Result<u64, Fault> {
        match message.payload().split_first_chunk() {
            Some((number, rest)) if *rest == self.0[8..] => Ok(u64::from_le_bytes(*number)),
            Some(_) | None => Err(unexpected(message)),
        }
    }
}

/// Connections that send requests. As in client libraries, each has one wildcard subscription, and
/// each request has a unique inbox below it: `_INBOX.<run>.<connection>.<operation>`.
struct Requesters {
    prefix: String,
    count: u32,
    inbox: Vec<u8>,
}

impl Requesters {
    /// The clients must come first among the run's connections.
    fn dial(server: &Servers, count: u32) -> Result<(Self, Vec<Client>), Fault> {
        let prefix = format!("_INBOX.{}", unique_token());
        let dial = |index| dial(server, "a requester", &format!("{prefix}.{index}.*"));
        let clients = (0..count).map(dial).collect::<Result<_, _>>()?;
        Ok((Self { prefix, count, inbox: Vec::new() }, clients))
    }

    fn contains(&self, connection: usize) -> bool {
        connection < self.count as usize
    }

    fn sender(&self, number: u64) -> usize {
        round_robin(number, self.count)
    }

    fn inbox(&mut self, number: u64) -> &[u8] {
        let sender = self.sender(number);
        self.inbox.clear();
        write!(self.inbox, "{}.{sender}.{number}", self.prefix).expect("a vector accepts writes");
        &self.inbox
    }

    /// The operation that a response belongs to.
    ///
    /// # Errors
    /// [`Fault::Unexpected`] unless `connection` sent that request.
    fn number(&self, connection: usize, response: &Message<'_>) -> Result<u64, Fault> {
        let token = response.subject().rsplit(|&byte| byte == b'.').next();
        let number = token.and_then(|token| std::str::from_utf8(token).ok()?.parse().ok());
        number
            .filter(|&number| self.sender(number) == connection)
            .ok_or_else(|| unexpected(response))
    }
}

fn unexpected(message: &Message<'_>) -> Fault {
    let (subject, body) = (message.subject().escape_ascii(), message.body);
    if message.is_no_responders() {
        return Fault::Unexpected(format!("no responders, on {subject}"));
    }
    let body = String::from_utf8_lossy(&body[..body.len().min(200)]).replace(char::is_control, " ");
    Fault::Unexpected(format!("unexpected message on {subject}: {body}"))
}
