//! Scenarios for the consumer options of workers.

use std::time::Duration;

use super::actors::{ACK_WAIT, Policy, Reaction, Workers};
use super::durability::{add_stream, await_actors, leader_of, store};
use super::model::Kind;
use super::request::Request;
use super::scenarios::start;
use super::world::World;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns the queue, and the unreplicated stream of its dead letters.
fn start_workers(policy: Policy) -> (World, usize, usize) {
    let (mut world, _) = start();
    let dead = add_stream(&mut world, Kind::DeadLetters, 1, false);
    let workers = Workers::start(&mut world, dead, policy);
    let queue = workers.queue;
    world.actors.workers = Some(workers);
    world.steady_since = Some(world.now());
    world.run_for(100 * MILLISECOND);
    (world, queue, dead)
}

fn deliveries(world: &World) -> usize {
    world.actors.workers.as_ref().unwrap().deliveries()
}

#[test]
#[ignore = "slow"]
fn a_key_keeps_its_order_across_a_failover() {
    let (mut world, queue, _) = start_workers(|_, delivery| {
        (100 * MILLISECOND, if delivery.count == 1 { Reaction::Nak } else { Reaction::Ack })
    });
    store(&mut world, queue, 6);
    world.run_for(500 * MILLISECOND);
    let leader = leader_of(&mut world, queue);
    world.kill(leader, true);
    world.machines[leader].start(&mut world.sim);
    await_actors(&mut world, 20 * SECOND);
}

#[test]
#[ignore = "slow"]
fn a_repeated_copy_is_stored_once() {
    let (mut world, queue, dead) = start_workers(|_, _| (Duration::ZERO, Reaction::Term));
    let target = leader_of(&mut world, dead);
    world.call(queue, Request::TransferLeadership(format!("n{}", (target + 1) % 3)));
    world.avoided = Some(target);
    world.run_for(2 * SECOND);
    // The copy gets no PubAck in time.
    world.pause(target);
    store(&mut world, queue, 1);
    world.run_for(1_800 * MILLISECOND);
    world.resume(target);
    await_actors(&mut world, 10 * SECOND);
    world.run_for(2 * SECOND);
}

#[test]
#[ignore = "slow"]
fn a_former_holder_that_disconnects_leaves_the_job_to_its_successor() {
    let (mut world, queue, _) = start_workers(|_, delivery| match delivery.count {
        1 => (ACK_WAIT + 200 * MILLISECOND, Reaction::Disconnect),
        _ => (SECOND, Reaction::Ack),
    });
    store(&mut world, queue, 1);
    await_actors(&mut world, 5 * SECOND);
    assert_eq!(deliveries(&world), 2);
}

#[test]
fn the_job_of_a_worker_that_disconnects_does_not_wait_for_its_ack_wait() {
    let (mut world, queue, _) = start_workers(|_, delivery| {
        (Duration::ZERO, if delivery.count == 1 { Reaction::Disconnect } else { Reaction::Ack })
    });
    store(&mut world, queue, 1);
    await_actors(&mut world, ACK_WAIT / 2);
}
