//! What an inline turn does, and what it leaves to the shard's own thread.

use std::sync::mpsc;
use std::time::Duration;

use ringmesh_base::ids::ShardId;
use ringmesh_ring::sim::{Faults, SimOptions, seeds};
use ringmesh_shard::ShardCommand;

use super::scenarios::Scenario;
use crate::server::Config;

/// A server whose shards are all asleep. Client 0 is on shard 0. The other clients, which follow on
/// the next shards, subscribe to `a`; their subscriptions are returned.
fn asleep(config: &Config, clients: usize) -> (Scenario, Vec<usize>) {
    let mut scenario = Scenario::new(config, clients);
    let subs = (1..clients).map(|client| scenario.subscribe(client, "a")).collect();
    // Get past the first PING of each client, after which no timer is due for minutes.
    scenario.run_for(Duration::from_secs(5));
    scenario.run_for(Duration::from_secs(1));
    (scenario, subs)
}

fn shards(shards: u16) -> Config {
    Config { shards, ..Config::default() }
}

/// Runs the thread of shard 0 while all other threads stand still, and lets the clients read.
fn run_first_thread(scenario: &mut Scenario) {
    for _ in 0..3 {
        scenario.server.sim.world().advance(Duration::from_millis(10));
        scenario.server.shard(0).turn(Duration::ZERO).unwrap();
    }
    scenario.clients.iter_mut().for_each(|client| client.read(&mut scenario.history));
}

#[test]
fn light_traffic_wakes_no_other_thread() {
    let (mut scenario, subs) = asleep(&shards(8), 3);
    let before = scenario.server.counters();
    for sent in 1..=40 {
        scenario.publish(0, "a", 100);
        let subject = format!("b.{sent}");
        scenario.clients[0].subscribe(&mut scenario.history, &subject, Some("q"), 0, None);
        scenario.clients[0].ping(&mut scenario.history);
        run_first_thread(&mut scenario);
        assert!(scenario.clients[0].is_flushed());
        assert!(subs.iter().all(|sub| scenario.got(*sub) == sent));
    }
    let after = scenario.server.counters();
    assert_eq!(after.doorbells, before.doorbells);
    assert!(after.inline_turns >= before.inline_turns + 40 * 8);
    scenario.server.end();
}

#[test]
fn a_plain_subscription_gives_other_shards_no_turn() {
    let (mut scenario, _) = asleep(&shards(8), 3);
    let wakeups = |scenario: &mut Scenario| {
        let reports = scenario.server.reports();
        let inline = reports[1..].iter().map(|report| report.counters.inline_turns);
        reports[0].counters.doorbells + inline.sum::<u64>()
    };
    let before = wakeups(&mut scenario);
    let subs: Vec<_> = (0..40).map(|at| scenario.subscribe(0, &format!("b.*.{at}"))).collect();
    assert_eq!(wakeups(&mut scenario), before);
    scenario.publish(2, "b.c.39", 100);
    scenario.wait("the delivery", |scenario| scenario.got(subs[39]) == 1);
    scenario.server.end();
}

#[test]
fn much_work_goes_to_the_threads_of_its_shards() {
    for (clients, len, inline_max) in [(60, 100, 10), (2, 900_000, 0)] {
        let (mut scenario, _) = asleep(&shards(2), clients);
        let on_second_shard = (1..clients).step_by(2);
        let subs: Vec<_> = on_second_shard.map(|client| scenario.subscribe(client, "b")).collect();
        let got = |scenario: &Scenario| subs.iter().map(|sub| scenario.got(*sub)).sum::<usize>();
        let before = scenario.server.counters().doorbells;
        scenario.publish(0, "b", len);
        run_first_thread(&mut scenario);
        assert!(got(&scenario) <= inline_max);
        scenario.wait("the deliveries", |scenario| got(scenario) == subs.len());
        assert_eq!(scenario.server.counters().doorbells, before + 1);
        scenario.server.end();
    }
}

#[test]
fn a_command_waits_for_the_thread_of_its_shard() {
    let (mut scenario, subs) = asleep(&shards(2), 2);
    let (sender, response) = mpsc::channel();
    let respond = Box::new(move |busy| sender.send(busy).unwrap());
    scenario.server.send(ShardId(1), ShardCommand::BusyTime(respond));
    scenario.publish(0, "a", 100);
    run_first_thread(&mut scenario);
    assert_eq!(scenario.got(subs[0]), 1);
    assert!(response.try_recv().is_err());
    scenario.run_for(Duration::from_millis(1));
    response.try_recv().unwrap();
    scenario.server.end();
}

#[test]
fn a_timer_waits_for_the_thread_of_its_shard() {
    let config = shards(2);
    let (mut scenario, subs) = asleep(&config, 2);
    scenario.server.sim.world().advance(config.ping_interval * 2);
    scenario.publish(0, "a", 100);
    run_first_thread(&mut scenario);
    assert_eq!(scenario.got(subs[0]), 0);
    scenario.run_for(Duration::from_millis(1));
    assert_eq!(scenario.got(subs[0]), 1);
    scenario.server.end();
}

/// Three threads deliver to the same sockets at once. No timer is near, so a message that has found
/// a send in flight stays queued unless that send's completion causes a turn.
#[test]
fn racing_threads_leave_no_message_behind() {
    for seed in seeds(0..4) {
        let faults = Faults { preempted: 6_000, lock_taken: 1_000, ..Faults::NONE };
        let world = SimOptions { seed, faults, ..SimOptions::default() };
        let (mut scenario, subs) = asleep(&Config { world, ..shards(3) }, 3);
        for round in 1..=30 {
            (0..3).for_each(|client| scenario.publish(client, "a", 100));
            scenario.run_for(Duration::from_millis(50));
            for sub in &subs {
                assert_eq!(scenario.got(*sub), 3 * round, "SEEDS={seed}: a message is stuck");
            }
        }
        scenario.server.end();
    }
}
