//! What must hold once the faults have stopped.

use std::time::Duration;

use ringmesh_base::report::JetStreamReport;
use serde_json::{Value, json};

use super::actors::MQTT_STREAMS;
use super::model::{Ack, Kind, Phase, SUBJECTS, Stream};
use super::power;
use super::request::Request;
use super::workload::{acknowledge_next, live_streams, publish};
use super::world::{TIMEOUT, World};

/// How long the servers may take to recover, in simulated time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const OPERATOR_DELAY: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How a health check says that a stream has lost messages, or may have.
const LOSSES: [&str; 4] =
    ["has lost messages", "restarted empty", "may have lost messages", "may lack messages"];

/// Checks that the servers recover, and reads everything back.
pub fn check(world: &mut World, victim: usize) {
    world.deliveries.clear();
    let mut operator = Some(world.now() + OPERATOR_DELAY);
    eventually(world, |world| {
        if operator.take_if(|at| *at < world.now()).is_some() {
            accept_losses(world, victim);
        }
        healthy_reports(world)
    });
    power::settle_doubts(world);
    for index in 0..world.streams.len() {
        match world.streams[index].phase {
            Phase::Creating => create(world, index),
            Phase::Deleting => delete(world, index),
            // A standalone server forgets its memory streams.
            Phase::Live if world.machines.len() == 1 && is_forgotten(&world.streams[index]) => {
                delete(world, index);
            }
            Phase::Live | Phase::Deleted => {}
        }
    }
    for index in live_streams(world) {
        // Another leader shows what a follower has.
        if world.machines.len() > 1 && world.rng.happens(5_000) {
            world.call(index, Request::StepDown);
        }
        if !world.streams[index].spec.kind.is_derived() {
            read_back(world, index, 1);
            eventually(world, |world| probe(world, index));
        }
    }
    eventually(world, |world| world.actors.caught_up(world, |_| true));
    eventually(world, |world| {
        let reports = healthy_reports(world)?;
        world.streams.iter().try_for_each(|stream| compare_replicas(stream, &reports))
    });
    world.streams.iter_mut().for_each(Stream::on_healthy);
}

/// A file stream that has lost its majority may wait until an operator removes the lost peer. With
/// a sync interval, so may a stream that has lost one replica while another has crashed.
fn accept_losses(world: &mut World, victim: usize) {
    let mut others = world.machines.iter().filter(|machine| machine.index != victim);
    let has_unsure_server =
        others.any(|machine| machine.page_cache.as_ref().is_some_and(|cache| cache.has_restarted));
    for index in 0..world.streams.len() {
        let stream = &mut world.streams[index];
        let may_wait = !stream.is_strict()
            || (has_unsure_server && stream.exposure().casualties.contains(&victim));
        if may_wait && !stream.spec.is_memory && stream.phase != Phase::Deleted {
            stream.on_unreliable(victim);
            world.coverage.count("accepted losses");
            world.send(index, Request::RemovePeer(world.machines[victim].name.clone()));
        }
    }
    // The streams of MQTT wait in the same way, although the model does not follow them.
    let is_casualty = |stream: &Stream| stream.exposure().casualties.contains(&victim);
    if has_unsure_server && world.streams.iter().any(is_casualty) {
        for stream in MQTT_STREAMS {
            let body = json!({ "peer": world.machines[victim].name });
            world.send(0, Request::Api(format!("STREAM.PEER.REMOVE.{stream}"), body));
        }
    }
}

const fn is_forgotten(stream: &Stream) -> bool {
    stream.spec.is_memory && !stream.is_strict()
}

/// Starts the servers that are down, and waits until they and their streams are healthy.
pub fn await_health(world: &mut World) {
    eventually(world, healthy_reports);
}

pub fn create(world: &mut World, index: usize) {
    insist(world, index, &Request::Create);
    // The workload creates the others, perhaps during a fault.
    if !world.streams[index].consumers.is_empty() {
        insist(world, index, &Request::CreateConsumer(0));
    }
}

pub fn delete(world: &mut World, index: usize) {
    eventually(world, |world| {
        let outcome = world.call(index, Request::Delete);
        let is_deleted = world.streams[index].phase == Phase::Deleted;
        is_deleted.then_some(()).ok_or_else(|| format!("S{index} is not deleted: {outcome:?}"))
    });
}

/// Acknowledges every delivery until the consumers are idle. The model then knows that they have
/// skipped nothing.
pub fn drain_consumers(world: &mut World) {
    let mut consumers = Vec::new();
    for index in live_streams(world).into_iter().filter(|index| world.streams[*index].is_strict()) {
        let all = world.streams[index].consumers.iter().enumerate();
        consumers.extend(
            all.filter(|(_, consumer)| consumer.created.is_some()).map(|(at, _)| (index, at)),
        );
    }
    eventually(world, |world| {
        while !world.deliveries.is_empty() {
            acknowledge_next(world, Some(Ack::Done));
        }
        consumers.retain(|&(index, consumer)| {
            let info = insist(world, index, &Request::ConsumerInfo(consumer));
            let is_push = world.streams[index].consumers[consumer].is_push;
            let pull = Request::Pull { consumer, batch: 32 };
            world.send(index, if is_push { Request::Listen(consumer) } else { pull });
            info["num_pending"] != 0 || info["num_ack_pending"] != 0
        });
        consumers.is_empty().then_some(()).ok_or_else(|| format!("{consumers:?} do not drain"))
    });
}

/// Repeats an attempt until it succeeds.
pub fn eventually<T>(world: &mut World, attempt: impl FnMut(&mut World) -> Result<T, String>) -> T {
    within(world, RECOVERY_TIMEOUT, attempt)
}

pub fn within<T>(
    world: &mut World,
    timeout: Duration,
    mut attempt: impl FnMut(&mut World) -> Result<T, String>,
) -> T {
    let deadline = world.now() + timeout;
    loop {
        match attempt(world) {
            Ok(value) => return value,
            Err(problem) => {
                tracing::info!("{:.4?} waiting: {problem}", world.elapsed());
                assert!(world.now() < deadline, "no recovery: {problem}");
            }
        }
        world.run_for(POLL_INTERVAL);
    }
}

/// Repeats a request until it succeeds.
pub fn insist(world: &mut World, index: usize, request: &Request) -> Value {
    eventually(world, |world| match world.call(index, request.clone()) {
        Some(Ok(body)) => Ok(body),
        other => Err(format!("S{index} {request:?} gets {other:?}")),
    })
}

pub fn healthy_reports(world: &mut World) -> Result<Vec<JetStreamReport>, String> {
    let mut reports = Vec::new();
    for server in 0..world.machines.len() {
        let machine = &mut world.machines[server];
        machine.start(&mut world.sim);
        let process = machine.process.as_mut().filter(|process| process.is_running());
        let process = process.ok_or_else(|| format!("n{server} is shutting down"))?;
        let mut report = process.report(&mut world.sim);
        // Only a check of the account fails for a stream that waits. It also reports losses, which
        // are permanent.
        let of_account = process.health(&mut world.sim, "APP").problems.into_iter();
        let is_loss = |error: &str| {
            LOSSES.iter().any(|loss| error.contains(loss)) && !error.contains("only one copy")
        };
        report.problems.extend(of_account.filter(|problem| !is_loss(&problem.error)));
        // A removed server joins as a new member when it restarts. One that has found its WAL
        // corrupt while it was running repairs it during recovery.
        let needs_restart =
            |error: &str| error.contains("was removed") || error.contains(".wal: corrupt");
        if report.problems.iter().any(|problem| needs_restart(&problem.error)) {
            world.kill(server, false);
        }
        reports.push(report);
    }
    let mut problems =
        reports.iter().enumerate().filter_map(|(at, report)| Some((at, report.problems.first()?)));
    match problems.next() {
        Some((server, problem)) => Err(format!("n{server}: {}", problem.error)),
        None => Ok(reports),
    }
}

/// Gets every key, and every sequence from `first` on. The model checks the responses.
pub fn read_back(world: &mut World, index: usize, first: u64) {
    let last = insist(world, index, &Request::Info)["state"]["last_seq"].as_u64().unwrap();
    let stream = &world.streams[index];
    // A damaged WAL makes an unreplicated stream skip as many sequences as it could have held.
    let last =
        if stream.is_strict() { last } else { last.min(stream.messages.writes.len() as u64) };
    let mut requests: Vec<_> = (first..=last).map(Request::Get).collect();
    if matches!(stream.spec.kind, Kind::KeyValue(_)) {
        requests.extend((0..SUBJECTS).map(Request::GetLast));
    }
    eventually(world, |world| {
        let first = world.calls.len();
        requests.drain(..).for_each(|request| _ = world.send(index, request));
        world.run_until(TIMEOUT, |world| {
            world.calls[first..].iter().rev().all(|call| call.outcome.is_some())
        });
        let failed = world.calls[first..].iter().filter(|call| !call.has_read());
        requests.extend(failed.map(|call| call.request.clone()));
        requests.first().map_or(Ok(()), |request| Err(format!("S{index} {request:?} fails")))
    });
}

/// Checks that a stream accepts a write.
pub fn probe(world: &mut World, index: usize) -> Result<(), String> {
    let call = publish(world, index);
    world.await_response(call);
    match &world.calls[call].outcome {
        Some(Ok(_)) => Ok(()),
        other => Err(format!("a publish to S{index} gets {other:?}")),
    }
}

/// Checks that a stream has all its replicas, and that they have the same state.
fn compare_replicas(stream: &Stream, reports: &[JetStreamReport]) -> Result<(), String> {
    let name = &stream.name;
    let replicas: Vec<_> =
        reports.iter().filter_map(|report| report.details.get("APP")?.streams.get(name)).collect();
    let states: Vec<_> = replicas.iter().map(|replica| summary(replica)).collect();
    if states.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err(format!("the replicas of {name} differ: {}", json!(states)));
    }
    let is_complete = match replicas.first() {
        None => stream.phase == Phase::Deleted,
        Some(_) if stream.phase == Phase::Deleted => false,
        // A removed peer is not replaced by itself.
        Some(first) => {
            first["cluster"]["desired"].is_null()
                && (first["config"]["num_replicas"] == replicas.len()
                    || stream.has_unreliable_server())
        }
    };
    is_complete.then_some(()).ok_or_else(|| format!("{name} has the replicas {}", json!(replicas)))
}

/// The state of a replica that does not depend on its role.
fn summary(replica: &Value) -> Value {
    let consumer = |info: &Value| {
        let pairs = ["delivered", "ack_floor"].map(|pair| &info[pair]);
        json!([
            info["name"],
            pairs.map(|pair| [&pair["stream_seq"], &pair["consumer_seq"]]),
            info["num_ack_pending"]
        ])
    };
    // The consumers of mirrors and sources exist on the leader only, and so may ordered ones.
    let all = replica["consumer_detail"].as_array().into_iter().flatten();
    let durable = all.filter(|info| info["config"]["durable_name"].is_string());
    let mut consumers: Vec<_> = durable.map(consumer).collect();
    consumers.sort_by_key(Value::to_string);
    let state =
        ["messages", "bytes", "first_seq", "last_seq"].map(|field| &replica["state"][field]);
    json!([state, consumers])
}
