//! Faults that need a healthy cluster, because their outcome is promised only there.

use std::time::Duration;

use super::model::Kind;
use super::nemesis::{self, Fault, Nemesis};
use super::request::Request;
use super::world::World;
use super::{audit, probes, workload};

/// How long a majority may take to serve again. It covers the timeout of a route.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Episode {
    /// One server fails, and the others must serve while it does.
    Outage,
    /// The victim starts on an earlier copy of its store.
    Rollback,
    /// Two servers find damage at the same time.
    Damage,
}

impl Episode {
    pub fn play(self, world: &mut World, nemesis: &mut Nemesis, victim: usize) {
        tracing::info!("{:.4?} EPISODE {self:?}", world.elapsed());
        world.coverage.count(&format!("{self:?}"));
        nemesis.work(world, 15);
        world.on_fault();
        match self {
            Self::Outage => outage(world, nemesis),
            Self::Rollback => rollback(world, nemesis, victim),
            Self::Damage => damage(world, nemesis, victim),
        }
        nemesis.heal(world);
        audit::check(world, victim);
    }
}

fn outage(world: &mut World, nemesis: &mut Nemesis) {
    // Latent damage is a fault too, so a second server would be a majority.
    let server = world.unreliable.unwrap_or_else(|| world.rng.below(world.machines.len()));
    let faults = [Fault::Crash, Fault::PowerLoss, Fault::Pause, Fault::Isolate, Fault::StalledDisk];
    let fault = faults[world.rng.below(faults.len())];
    tracing::info!("{:.4?} FAULT {fault:?} n{server}", world.elapsed());
    match fault {
        Fault::Pause => world.pause(server),
        Fault::Isolate => nemesis::partition(world, fault, server),
        Fault::StalledDisk => world.machines[server].set_stalled(true),
        _ => world.kill(server, fault == Fault::PowerLoss),
    }
    nemesis.work(world, 10);
    world.avoided = Some(server);
    expect_progress(world);
    probes::await_passing(world);
    world.avoided = None;
}

/// Checks that every stream with three replicas takes a write, and that its readers get that.
pub fn expect_progress(world: &mut World) {
    let mut streams = workload::live_streams(world);
    streams.retain(|index| world.streams[*index].survives_an_outage());
    let mut waiting = streams.clone();
    waiting.retain(|index| !world.streams[*index].spec.kind.is_derived());
    audit::within(world, PROGRESS_TIMEOUT, |world| {
        while let Some(&index) = waiting.last() {
            audit::probe(world, index)?;
            if matches!(world.streams[index].spec.kind, Kind::KeyValue(_)) {
                let call = world.send(index, Request::DirectGet(0));
                world.await_response(call);
                world.calls[call].has_read().then_some(()).ok_or("a direct get fails")?;
            }
            waiting.pop();
        }
        world.actors.caught_up(world, |index| streams.contains(&index))
    });
}

fn rollback(world: &mut World, nemesis: &mut Nemesis, victim: usize) {
    let copy = world.machines[victim].copy_store();
    nemesis.work(world, 20);
    world.kill(victim, true);
    // Writes that only the victim and one other server have must reach a third. Otherwise the
    // victim could form a quorum without them.
    world.run_for(Duration::from_secs(4));
    world.streams.iter_mut().for_each(|stream| stream.on_majority_at_risk(victim));
    world.machines[victim].restore_store(copy);
    world.machines[victim].start(&mut world.sim);
    nemesis.work(world, 10);
}

/// Each message stays intact on some server, unless two flips hit the same one.
fn damage(world: &mut World, nemesis: &mut Nemesis, victim: usize) {
    let other = (victim + world.rng.between(1, world.machines.len() - 1)) % world.machines.len();
    world.streams.iter_mut().for_each(|stream| stream.on_majority_at_risk(victim));
    world.on_unreliable(victim);
    world.machines.iter_mut().for_each(|machine| machine.faults.has_corrupt_peer = true);
    for (server, classes) in [(victim, ["seg", "wal"]), (other, ["seg", "idx"])] {
        let path = world.machines[server].flip_bit(classes[world.rng.below(2)]);
        tracing::info!("a bit flips in {path:?} of n{server}");
    }
    let delay = Duration::from_millis([0, 300][world.rng.below(2)]);
    world.run_for(delay);
    for server in [victim, other] {
        world.kill(server, false);
        world.machines[server].start(&mut world.sim);
    }
    nemesis.work(world, 10);
}
