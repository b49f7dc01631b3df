//! A simulated cluster that spans zones, with the members of one service and their callers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ringmesh_base::report::{ReportRequest, ServiceReport, Slots};
use ringmesh_ring::Time;
use ringmesh_ring::sim::{Faults, SimOptions, SimWorld, Simulation};

use crate::client::Connection;
use crate::process::{CLIENT_PORT, Process, ROUTE_PORT, Sim};
use crate::wire::ServerOp;

/// How often the clients act. It adds up to two ticks to a request.
const TICK: Duration = Duration::from_micros(250);
const STEPS_MAX: usize = 5_000_000;
/// A request without a response after this long has failed.
const TIMEOUT: Duration = Duration::from_millis(400);
const ERROR: &[u8] = b"NATS/1.0\r\nNats-Service-Error-Code: 500\r\n\r\n";

/// How a member treats requests. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub enum Manner {
    /// Works on one request at a time.
    Serial(u64),
    /// Works on all requests at once.
    Concurrent(u64),
    /// Like `Concurrent`, with exponentially distributed times of this mean.
    Erratic(u64),
    /// Responds at once, and to this percentage of the requests with an error.
    Fails(u32),
    Hung,
}

pub struct Zones {
    sim: Sim,
    servers: Vec<Process>,
    members: Vec<Member>,
    callers: Vec<Connection>,
    random: fastrand::Rng,
    sent: usize,
}

struct Member {
    connection: Connection,
    manner: Manner,
    /// The reply subjects of its jobs, by their end, and whether each fails.
    jobs: BTreeMap<(Time, String), bool>,
}

/// The result of some traffic.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Each member's percentage of the requests.
    pub shares: Vec<f64>,
    pub requests: usize,
    /// The percentage of requests that failed or timed out.
    pub failed: f64,
    /// The percentage of requests that reached a member which had a job.
    pub queued: f64,
    /// Of the successful requests, in milliseconds.
    pub mean: f64,
    pub p99: f64,
}

impl Zones {
    /// Starts a server for each of `places`: its position on a line, in milliseconds of round trip,
    /// and its `queue_balance`.
    pub fn start(places: &[(u64, &str)], shards: usize, seed: u64) -> Self {
        let options = SimOptions { seed, faults: Faults::NONE, ..SimOptions::default() };
        let world = SimWorld::with(options);
        for (one, (here, _)) in places.iter().enumerate() {
            for (other, (there, _)) in places[..one].iter().enumerate() {
                let delay = Duration::from_micros(50 + 500 * here.abs_diff(*there));
                world.narrow(ip(one), ip(other), u32::MAX, delay);
            }
        }
        let mut rng = world.rng("zones");
        let mut sim = Simulation::new(world);
        let start = |(server, (_, policy)): (usize, &(u64, &str))| {
            let stores = (0..shards).map(|_| None).collect();
            Process::start(&mut sim, ip(server), &config(places.len(), policy), stores, &mut rng)
        };
        let servers = places.iter().enumerate().map(start).collect();
        let (members, callers) = Default::default();
        let random = fastrand::Rng::with_seed(seed);
        let mut zones = Self { sim, servers, members, callers, random, sent: 0 };
        zones.run_for(Duration::from_secs(4));
        zones
    }

    /// Adds members to a server. Its shards get connections in turn.
    pub fn join(&mut self, server: usize, manners: &[Manner]) {
        for &manner in manners {
            let connection = self.connect(server, "service workers");
            self.members.push(Member { connection, manner, jobs: BTreeMap::new() });
        }
    }

    pub fn add_callers(&mut self, server: usize, count: usize) {
        for _ in 0..count {
            let caller = self.connect(server, &format!("inbox.{}.*", self.callers.len()));
            self.callers.push(caller);
        }
    }

    pub fn set_manner(&mut self, member: usize, manner: Manner) {
        self.members[member].manner = manner;
    }

    pub fn leave(&mut self, member: usize) {
        self.members[member].connection.unsubscribe(1, None);
        self.run_for(Duration::from_millis(100));
    }

    pub fn reload(&mut self, server: usize, policy: &str) {
        let config = config(self.servers.len(), policy);
        self.servers[server].reload(&config);
        self.run_for(TICK);
    }

    /// What monitoring shows of the service on a server.
    pub fn report(&mut self, server: usize) -> ServiceReport {
        let request = ReportRequest {
            services: Some(Slots { from: 0, to: u32::MAX }),
            ..ReportRequest::default()
        };
        let reports = self.servers[server].reports(&mut self.sim, &request, STEPS_MAX);
        let mut sum = ServiceReport::default();
        reports.iter().flat_map(|report| &report.services).for_each(|part| sum.merge(part));
        sum
    }

    /// Sends `count` requests from random callers, at random times with `rate` per second.
    pub fn offer(&mut self, count: usize, rate: f64) -> Outcome {
        let mut pending = BTreeMap::new();
        let (mut received, mut queued) = (vec![0; self.members.len()], 0);
        let mut latencies = Vec::new();
        let mut due = self.sim.world().now();
        let end = self.sent + count;
        while self.sent < end || (!pending.is_empty() && self.sim.world().now() < due + TIMEOUT) {
            let now = self.sim.world().now();
            while self.sent < end && due <= now {
                let caller = self.random.usize(..self.callers.len());
                let reply = format!("inbox.{caller}.{}", self.sent);
                self.callers[caller].publish("service", Some(&reply), None, b"");
                pending.insert(reply, now);
                self.sent += 1;
                due = due + Duration::from_secs_f64(exponential(&mut self.random) / rate);
            }
            self.run_for(TICK);
            let now = self.sim.world().now();
            for (member, received) in self.members.iter_mut().zip(&mut received) {
                let (new, behind_others) = member.work(now, &mut self.random);
                *received += new;
                queued += behind_others;
            }
            for caller in &mut self.callers {
                for op in caller.receive().ops() {
                    if let ServerOp::Message(response) = op
                        && let Some(sent_at) = pending.remove(response.subject)
                        && response.headers.is_none()
                        && now - sent_at < TIMEOUT
                    {
                        latencies.push((now - sent_at).as_secs_f64() * 1000.0);
                    }
                }
            }
        }
        assert_eq!(received.iter().sum::<usize>(), count, "each request reaches one member");
        let percent = |part: usize| 100.0 * part as f64 / count as f64;
        latencies.sort_by(f64::total_cmp);
        Outcome {
            shares: received.into_iter().map(percent).collect(),
            requests: count,
            failed: percent(count - latencies.len()),
            queued: percent(queued),
            mean: latencies.iter().sum::<f64>() / latencies.len() as f64,
            p99: latencies[latencies.len() * 99 / 100],
        }
    }

    fn connect(&mut self, server: usize, interest: &str) -> Connection {
        let address = SocketAddr::new(ip(server), CLIENT_PORT);
        let connection = Connection::dial(self.sim.world(), address);
        connection.connect(r#""verbose":false,"headers":true"#);
        connection.subscribe(interest, 1);
        self.run_for(Duration::from_millis(50));
        connection
    }

    pub fn run_for(&mut self, span: Duration) {
        self.sim.run_for(span, STEPS_MAX).unwrap();
    }
}

impl Member {
    /// Takes new requests, and responds to those that are done. Returns how many were new, and how
    /// many of those found the member at work.
    fn work(&mut self, now: Time, random: &mut fastrand::Rng) -> (usize, usize) {
        let (mut new, mut queued) = (0, 0);
        for op in self.connection.receive().ops() {
            let ServerOp::Message(request) = op else { continue };
            let free_at = self.jobs.last_key_value().map_or(now, |((end, _), _)| now.max(*end));
            new += 1;
            queued += usize::from(free_at > now);
            let millis = Duration::from_millis;
            let (end, fails) = match self.manner {
                Manner::Serial(job) => (free_at + millis(job), false),
                Manner::Concurrent(job) => (now + millis(job), false),
                Manner::Erratic(job) => (now + millis(job).mul_f64(exponential(random)), false),
                Manner::Fails(percent) => (now, random.u32(..100) < percent),
                Manner::Hung => continue,
            };
            self.jobs.insert((end, request.reply.unwrap().to_owned()), fails);
        }
        while let Some(job) = self.jobs.first_entry().filter(|job| job.key().0 <= now) {
            let ((_, reply), fails) = job.remove_entry();
            self.connection.publish(&reply, None, fails.then_some(ERROR), b"");
        }
        (new, queued)
    }
}

impl Outcome {
    /// The percentage of requests that went to these members.
    pub fn share_of(&self, members: std::ops::Range<usize>) -> f64 {
        self.shares[members].iter().sum()
    }

    /// Whether these members have got no more requests than a random choice could have given them:
    /// the mean of the binomial distribution, plus five standard deviations.
    pub fn is_at_most_random(&self, members: std::ops::Range<usize>) -> bool {
        let chance = members.len() as f64 / self.shares.len() as f64;
        let deviation = (chance * (1.0 - chance) / self.requests as f64).sqrt();
        self.share_of(members) <= 100.0 * (chance + 5.0 * deviation)
    }
}

fn config(servers: usize, policy: &str) -> String {
    let route = |server| format!("\"nats://{}:{ROUTE_PORT}\"", ip(server));
    let routes = (0..servers).map(route).collect::<Vec<_>>().join(", ");
    format!(
        "queue_balance: {policy}\ncluster {{ name: C, port: {ROUTE_PORT}, routes: [{routes}] }}"
    )
}

fn exponential(random: &mut fastrand::Rng) -> f64 {
    -(1.0 - random.f64()).ln()
}

fn ip(server: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, u8::try_from(server + 1).unwrap()))
}
