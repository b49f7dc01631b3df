//! A server fails plain `/healthz` only for its own condition, and never for a stream's absent
//! server. A startup probe asks that page, and a pod that fails it gets no clients at all.

use std::time::Duration;

use ringmesh_base::report::JetStreamReport;

use super::durability::add_to_model;
use super::model::Kind;
use super::request::Request;
use super::scenarios::start_with;
use super::world::{TIMEOUT, World};
use super::{audit, workload};

/// How long a server may take to find a metadata leader, and to learn that another server is
/// absent.
const PASS_TIMEOUT: Duration = Duration::from_secs(20);
/// A stream reports a wait once a server has been offline for 5 s.
const WAIT_DELAY: Duration = Duration::from_secs(7);
/// How long the followers of a new stream may take to start, after its creation was confirmed.
const START_TIME: Duration = Duration::from_millis(100);

/// The servers that are up, and that clients have not left.
fn present(world: &World) -> Vec<usize> {
    let servers = world.machines.iter().filter(|machine| machine.process.is_some());
    servers.map(|machine| machine.index).filter(|server| world.avoided != Some(*server)).collect()
}

fn health(world: &mut World, server: usize, account: &str) -> JetStreamReport {
    world.machines[server].process.as_mut().unwrap().health(&mut world.sim, account)
}

/// Asks each present server for plain `/healthz`.
fn probe(world: &mut World) -> Result<(), String> {
    present(world).into_iter().try_for_each(|server| {
        let problems = health(world, server, "").problems;
        problems
            .first()
            .map_or(Ok(()), |it| Err(format!("n{server} fails its probe: {}", it.error)))
    })
}

/// Checks that the present servers pass their probes, although a server is absent.
pub fn await_passing(world: &mut World) {
    audit::within(world, PASS_TIMEOUT, probe);
}

/// Creates random streams on a healthy cluster, and checks that no probe fails meanwhile.
pub fn create_streams(world: &mut World) {
    for _ in 0..2 {
        let index = workload::new_stream(world);
        create_under_probes(world, index);
    }
}

fn create_under_probes(world: &mut World, index: usize) {
    let passes = |world: &mut World| {
        probe(world).unwrap_or_else(|error| panic!("while S{index} is created, {error}"));
    };
    let call = world.send(index, Request::Create);
    world.run_until(TIMEOUT, |world| {
        passes(world);
        world.calls[call].outcome.is_some()
    });
    world.run_until(START_TIME, |world| {
        passes(world);
        false
    });
    audit::create(world, index);
}

/// Crashes all servers of a healthy cluster, and starts all but one. They must pass their probes,
/// and each file stream must serve or be reported.
pub fn crash_all_and_keep_one_away(world: &mut World) {
    let away = world.rng.below(world.machines.len());
    restart_without(world, away);
    for index in workload::live_streams(world) {
        let is_serving = matches!(world.call(index, Request::Info), Some(Ok(_)));
        if !is_serving && !world.streams[index].spec.is_memory {
            expect_wait(world, index, away);
        }
    }
}

fn restart_without(world: &mut World, away: usize) {
    tracing::info!("{:.4?} all servers crash, and n{away} stays away", world.elapsed());
    (0..world.machines.len()).for_each(|server| world.kill(server, false));
    for machine in world.machines.iter_mut().filter(|machine| machine.index != away) {
        machine.start(&mut world.sim);
    }
    await_passing(world);
    // A server that passes only until it has learnt of the wait would be restarted all the same.
    let end = world.now() + WAIT_DELAY;
    while world.now() < end {
        world.run_for(WAIT_DELAY / 20);
        probe(world).unwrap_or_else(|error| panic!("while n{away} is away, {error}"));
    }
}

/// Checks that some server names a stream and the absent server in `waits`, and that each server
/// with a replica fails a check of the account.
fn expect_wait(world: &mut World, index: usize, away: usize) {
    let (name, server) = (world.streams[index].name.clone(), format!("'n{away}'"));
    let is_about_it = |text: &str| text.contains(&format!("> {name}'"));
    let (mut waits, mut failures) = (Vec::new(), 0);
    for server in present(world) {
        waits.extend(health(world, server, "").waits);
        let problems = health(world, server, "APP").problems;
        failures += usize::from(problems.iter().any(|problem| is_about_it(&problem.error)));
    }
    let is_named = waits.iter().any(|wait| is_about_it(wait) && wait.contains(&server));
    assert!(is_named, "{name} does not serve, but the waits are {waits:?}");
    let replicas = world.streams[index].spec.replicas;
    assert!(failures >= replicas - 1, "{name} does not serve, but passes a check of its account");
    world.coverage.count("reported waits");
}

#[test]
#[ignore = "slow"]
fn servers_pass_their_probes_while_a_stream_waits_for_a_third() {
    let (mut world, leader) = start_with(Some(Duration::from_secs(120)));
    world.run_for(Duration::from_secs(1));
    restart_without(&mut world, leader);
    expect_wait(&mut world, 0, leader);
    audit::check(&mut world, leader);
}

#[test]
#[ignore = "slow"]
fn creating_a_stream_fails_no_probe() {
    let (mut world, _) = start_with(None);
    for (replicas, is_memory) in [(3, false), (3, true), (1, false)] {
        let index = add_to_model(&mut world, Kind::Log, replicas, is_memory);
        create_under_probes(&mut world, index);
    }
}
