//! Sequences of events that random runs reach only rarely. The model does most of the checking.

use std::time::Duration;

use ringmesh_ring::sim::{DiskFaults, Faults};

use super::audit;
use super::client::{Client, Message};
use super::model::{Ack, Consumer, Kind, Spec, Stream};
use super::nemesis::{self, Fault};
use super::plan::Plan;
use super::request::Request;
use super::world::World;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Three servers with a file stream, its consumer and one message. Also returns the leader.
pub fn start() -> (World, usize) {
    start_with(None)
}

/// Like [`start`], with a choice of the sync interval.
pub fn start_with(sync_interval: Option<Duration>) -> (World, usize) {
    let mut plan = Plan { servers: 3, shards_max: 1, sync_interval, ..Plan::cluster(0) };
    let disk = DiskFaults { latency_max: MILLISECOND, ..DiskFaults::NONE };
    plan.world.faults = Faults { latency_max: MILLISECOND, disk, ..Faults::NONE };
    let mut world = World::start(&plan);
    let spec = Spec {
        kind: Kind::Log,
        max_msgs: None,
        is_memory: false,
        is_compressed: false,
        replicas: 3,
    };
    let mut stream = Stream::new("S0".into(), spec);
    stream.consumers.push(Consumer::new("A".into(), None, None));
    stream.messages.new_write(0, 0, &mut world.rng).has_id = true;
    world.streams.push(stream);
    audit::create(&mut world, 0);
    audit::insist(&mut world, 0, &Request::Publish(0));
    let info = audit::insist(&mut world, 0, &Request::Info);
    let leader =
        world.machines.iter().position(|machine| info["cluster"]["leader"] == machine.name);
    (world, leader.unwrap())
}

/// Cuts the leader off, and repeats a request until its successor confirms it.
pub fn depose(world: &mut World, leader: usize, request: &Request) {
    nemesis::partition(world, Fault::Isolate, leader);
    let first = world.calls.len();
    while !world.calls[first..].iter().any(|call| matches!(call.outcome, Some(Ok(_)))) {
        assert!(world.calls.len() < 500, "no new leader confirms {request:?}");
        world.send_to((leader + 1) % 3, 0, request.clone());
        world.run_for(20 * MILLISECOND);
    }
}

#[test]
fn a_leader_without_a_quorum_acknowledges_no_publish() {
    let (mut world, leader) = start();
    nemesis::partition(&mut world, Fault::Isolate, leader);
    // The leader has not noticed the partition yet, so it appends the message and persists it.
    world.streams[0].messages.new_write(0, 0, &mut world.rng).has_id = true;
    let publish = world.send_to(leader, 0, Request::Publish(1));
    world.run_for(300 * MILLISECOND);
    let outcome = &world.calls[publish].outcome;
    assert!(outcome.is_none(), "a publish is acknowledged without a quorum: {outcome:?}");

    // The majority gives the same sequence to another message.
    world.streams[0].messages.new_write(0, 0, &mut world.rng).has_id = true;
    depose(&mut world, leader, &Request::Publish(2));
}

#[test]
fn a_deposed_leader_serves_no_stale_read() {
    let (mut world, leader) = start();
    world.streams[0].messages.new_write(0, 0, &mut world.rng).has_id = true;
    depose(&mut world, leader, &Request::Publish(1));
    world.send_to(leader, 0, Request::GetLast(0));
    world.run_for(1_000 * MILLISECOND);
    world.streams[0].check_keys();
}

#[test]
fn a_deposed_leader_does_not_redeliver_after_a_confirmed_ack() {
    let (mut world, leader) = start();
    world.send(0, Request::Pull { consumer: 0, batch: 1 });
    world.run_for(100 * MILLISECOND);
    let (.., delivery) = world.deliveries.pop_front().unwrap();
    let ack = Request::Ack { consumer: 0, delivery, ack: Ack::Done, removal: None };
    depose(&mut world, leader, &ack);
    // The old leader's ack wait ends before it steps down.
    for _ in 0..50 {
        world.send_to(leader, 0, Request::Pull { consumer: 0, batch: 1 });
        world.run_for(20 * MILLISECOND);
    }
    assert!(world.deliveries.is_empty());
}

#[test]
fn a_delayed_copy_of_a_publish_is_not_stored_by_the_next_leader() {
    let (mut world, leader) = start();
    let (origin, successor) = ((leader + 1) % 3, (leader + 2) % 3);
    let subscriber = Client::connect(world.sim.world(), &world.machines[successor], "app", 0);
    subscriber.as_ref().unwrap().subscribe(&world.streams[0].messages.subject(0));
    world.run_for(100 * MILLISECOND);

    let (from, to) = (world.machines[origin].ip, world.machines[successor].ip);
    world.sim.world().partition_one_way(from, to);
    world.streams[0].messages.new_write(0, 0, &mut world.rng);
    let publish = world.send_to(origin, 0, Request::Publish(1));
    world.run_for(100 * MILLISECOND);
    assert!(matches!(world.calls[publish].outcome, Some(Ok(_))));
    let name = world.machines[successor].name.clone();
    world.send_to(leader, 0, Request::TransferLeadership(name.clone()));
    world.run_for(300 * MILLISECOND);
    world.sim.world().heal(from, to);
    world.run_for(2_000 * MILLISECOND);

    let info = audit::insist(&mut world, 0, &Request::Info);
    assert_eq!(info["cluster"]["leader"], name);
    assert_eq!(info["state"]["last_seq"], 2);
}

#[test]
#[ignore = "slow"]
fn a_follower_acknowledges_only_persisted_entries() {
    const WRITES: usize = 20;
    let (mut world, leader) = start();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.iter().for_each(|index| world.machines[*index].disk.set_stalled(true));
    for _ in 0..=WRITES {
        world.streams[0].messages.new_write(0, 0, &mut world.rng).has_id = true;
    }
    // A write in flight may survive the power loss, but not all of them do.
    for write in 1..=WRITES {
        world.send_to(leader, 0, Request::Publish(write));
        world.run_for(20 * MILLISECOND);
    }
    (0..3).for_each(|server| world.kill(server, true));
    // The followers form a quorum, so an entry that only the leader has persisted is overwritten.
    for follower in followers {
        world.machines[follower].disk.set_stalled(false);
        world.machines[follower].start(&mut world.sim);
    }
    audit::insist(&mut world, 0, &Request::Publish(WRITES + 1));
    audit::check(&mut world, leader);
}

#[test]
fn a_rejected_message_fits_once_another_program_has_freed_space() {
    let (mut world, leader) = start();
    let mut client = Client::connect(world.sim.world(), &world.machines[leader], "app", 0).unwrap();
    let mut call = |world: &mut World, subject: &str, payload: &str| {
        client.request(0, &Message::new(subject, payload));
        world.run_for(3_000 * MILLISECOND);
        let mut responses = Vec::new();
        client.read(&mut responses);
        responses[0].json()
    };
    let config = r#"{"name": "LARGE"}"#;
    let info = call(&mut world, "$JS.API.STREAM.CREATE.LARGE", config);
    let holder = world.machines.iter().find(|machine| info["cluster"]["leader"] == machine.name);
    let disk = holder.unwrap().disk.clone();

    // The disk is not full, but has no room for both copies of a large message.
    disk.set_free_space(Some(1_500_000));
    let large = "x".repeat(1_000_000);
    assert_eq!(call(&mut world, "LARGE", "small")["seq"], 1);
    assert_eq!(call(&mut world, "LARGE", &large)["error"]["err_code"], 10047);
    // The rejection does not hold up the messages that fit.
    assert_eq!(call(&mut world, "LARGE", "small")["seq"], 2);

    assert_eq!(call(&mut world, "LARGE", &large)["error"]["err_code"], 10047);
    disk.set_free_space(None);
    world.run_for(3_000 * MILLISECOND);
    assert_eq!(call(&mut world, "LARGE", &large)["seq"], 3);
}
