//! No client sees a crashed follower return, although it may have forgotten entries that it has
//! acknowledged.

use std::time::Duration;

use super::durability::{add_stream, leader_of};
use super::model::{Ack, Kind};
use super::request::Request;
use super::scenarios::start_with;
use super::world::{TIMEOUT, World};
use super::{audit, workload};

/// The shortest time between two publishes to a stream. It bounds the cost of a fast network.
const PACE: Duration = Duration::from_millis(10);
/// How long the clients go on once the follower is healthy.
const AFTERMATH: Duration = Duration::from_millis(300);
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
struct Crash {
    downtime: Duration,
    loses_power: bool,
}

/// Crashes a server of a healthy cluster, and starts it again. Meanwhile each publish, put and
/// acknowledgement must succeed on the file streams that other servers lead.
pub fn crash_a_follower(world: &mut World) {
    let mut streams = workload::live_streams(world);
    streams.retain(|index| {
        let stream = &world.streams[*index];
        stream.survives_an_outage() && !stream.spec.is_memory && !stream.spec.kind.is_derived()
    });
    let leaders: Vec<_> = streams.iter().map(|index| leader_of(world, *index)).collect();
    let mut servers: Vec<_> = (0..world.machines.len()).collect();
    world.rng.shuffle(&mut servers);
    let server = servers.into_iter().find(|server| leaders.first() != Some(server)).unwrap();
    let followed = streams.into_iter().zip(leaders).filter(|(_, leader)| *leader != server);
    let streams: Vec<_> = followed.map(|(index, _)| index).collect();
    let downtime = Duration::from_millis([0, 300, 2_500, 6_000][world.rng.below(4)]);
    let loses_power = world.rng.happens(5_000);
    expect_responses(world, &streams, server, Crash { downtime, loses_power });
}

fn expect_responses(
    world: &mut World,
    streams: &[usize],
    follower: usize,
    Crash { downtime, loses_power }: Crash,
) {
    tracing::info!("{:.4?} n{follower} returns after {downtime:?}", world.elapsed());
    world.avoided = Some(follower);
    (0..5).for_each(|_| exchange(world, streams));
    world.kill(follower, loses_power);
    (0..5).for_each(|_| exchange(world, streams));
    world.run_for(downtime);
    world.machines[follower].start(&mut world.sim);
    let (deadline, mut healthy_at) = (world.now() + RETURN_TIMEOUT, None);
    while healthy_at.is_none_or(|at| world.now() < at + AFTERMATH) {
        assert!(world.now() < deadline, "n{follower} does not catch up");
        exchange(world, streams);
        let process = world.machines[follower].process.as_mut().unwrap();
        if process.health(&mut world.sim, "APP").problems.is_empty() {
            healthy_at.get_or_insert_with(|| world.now());
        }
    }
    world.avoided = None;
}

/// Writes to each stream, acknowledges its deliveries, and checks that all of that succeeds.
fn exchange(world: &mut World, streams: &[usize]) {
    let (first, next) = (world.calls.len(), world.now() + PACE);
    world.deliveries.retain(|(index, ..)| streams.contains(index));
    while !world.deliveries.is_empty() {
        workload::acknowledge_next(world, Some(Ack::Done));
    }
    streams.iter().for_each(|index| _ = workload::publish(world, *index));
    let calls = first..world.calls.len();
    for &index in streams {
        if let Some(consumer) = world.streams[index].consumers.first() {
            let pull = Request::Pull { consumer: 0, batch: 1 };
            world.send(index, if consumer.is_push { Request::Listen(0) } else { pull });
        }
    }
    world.run_until(TIMEOUT, |world| {
        world.calls[calls.clone()].iter().all(|call| call.outcome.is_some())
    });
    for number in calls {
        let call = &world.calls[number];
        let (request, outcome) = (&call.request, &call.outcome);
        assert!(
            matches!(outcome, Some(Ok(_))),
            "a follower's return costs a response: #{number} {request:?} gets {outcome:?}"
        );
        world.coverage.count("responses during a follower's return");
    }
    if world.now() < next {
        world.run_for(next - world.now());
    }
}

#[test]
#[ignore = "slow"]
fn a_crashed_follower_returns_unnoticed() {
    let (mut world, _) = start_with(Some(Duration::from_secs(120)));
    let bucket = add_stream(&mut world, Kind::KeyValue(1), 3, false);
    for downtime in [0, 3].map(Duration::from_secs) {
        let leaders = [0, bucket].map(|index| leader_of(&mut world, index));
        let follower = (0..3).find(|server| !leaders.contains(server)).unwrap();
        expect_responses(
            &mut world,
            &[0, bucket],
            follower,
            Crash { downtime, loses_power: false },
        );
        audit::await_health(&mut world);
    }
}
