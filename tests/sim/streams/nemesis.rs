//! The faults, and the operator's requests that change leaders and members.

use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_ring::sim::{DiskFaults, Faults};
use serde_json::json;

use super::plan::{Plan, random_span};
use super::request::Request;
use super::world::World;
use super::{audit, workload};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `kill -9`, which keeps the page cache.
    Crash,
    /// The same, a few disk operations from now.
    CrashAtWrite,
    PowerLoss,
    /// The same, in the middle of a disk operation or a job.
    PowerLossAtWrite,
    PowerLossEverywhere,
    Shutdown,
    Pause,
    /// Both clocks of a process leap forward.
    ClockJump,
    /// The wall clock of a host is set forward or back.
    ClockStep,
    FullDisk,
    /// All disks refuse to create some files although they report free space.
    NoSpace,
    StalledDisk,
    IoErrors,
    BitFlip,
    CreateStream,
    DeleteStream,
    Isolate,
    /// Two servers cannot reach each other, but the others reach both.
    Partition,
    /// A server can only send, or only receive.
    OneWayPartition,
    Wipe,
    /// The victim starts without its volume, which returns later.
    AbsentVolume,
    Scale,
    StepDown,
    RemovePeer,
    RemoveServer,
    EvacuateServer,
    MetadataStepDown,
}

impl Fault {
    pub const LOCAL: &[Self] = &[
        Self::Crash,
        Self::CrashAtWrite,
        Self::PowerLoss,
        Self::PowerLossAtWrite,
        Self::Shutdown,
        Self::Pause,
        Self::ClockJump,
        Self::ClockStep,
        Self::FullDisk,
        Self::NoSpace,
        Self::StalledDisk,
        Self::IoErrors,
        Self::BitFlip,
        Self::CreateStream,
        Self::DeleteStream,
    ];
    /// Those that are listed twice are twice as likely.
    pub const DISTRIBUTED: &[Self] = &[
        Self::PowerLossEverywhere,
        Self::PowerLossEverywhere,
        Self::Isolate,
        Self::Isolate,
        Self::Partition,
        Self::OneWayPartition,
        Self::OneWayPartition,
        Self::Wipe,
        Self::AbsentVolume,
        Self::Scale,
        Self::Scale,
        Self::StepDown,
        Self::RemovePeer,
        Self::RemoveServer,
        Self::EvacuateServer,
        Self::MetadataStepDown,
    ];
}

/// The end of a fault on one server.
#[derive(Clone, Copy, Debug)]
enum Repair {
    Start,
    Resume,
    Disk,
    Network,
    Volume,
}

const FAULTS_PER_ROUND: usize = 7;

pub struct Nemesis {
    plan: Plan,
    repairs: Vec<(Time, usize, Repair)>,
}

impl Nemesis {
    pub fn new(plan: &Plan) -> Self {
        Self { plan: plan.clone(), repairs: Vec::new() }
    }

    /// Runs the workload, at first without faults.
    pub fn play(&mut self, world: &mut World) {
        self.work(world, 15);
        for _ in 0..FAULTS_PER_ROUND {
            // The clients leave a stream in doubt alone, so it would miss the rest of the round.
            if world.streams.iter().any(|stream| stream.is_in_doubt) && world.rng.happens(6_000) {
                self.heal(world);
                audit::check(world, self.plan.victim);
                self.work(world, 15);
            }
            approach(world);
            let fault = self.plan.faults.get(world.rng.below(self.plan.faults.len()));
            let Some(&fault) = fault else { continue };
            let server = world.rng.below(world.machines.len());
            tracing::info!("{:.4?} FAULT {fault:?} n{server}", world.elapsed());
            world.on_fault();
            world.coverage.count(&format!("{fault:?}"));
            self.strike(world, fault, server);
            let actions = world.rng.between(1, 16);
            self.work(world, actions);
        }
    }

    pub fn work(&mut self, world: &mut World, actions: usize) {
        for _ in 0..actions {
            workload::act(world);
            let pause = workload::pause(world);
            world.run_for(pause);
            let now = world.now();
            let due: Vec<_> = self.repairs.extract_if(.., |(at, ..)| *at <= now).collect();
            due.into_iter().for_each(|(_, server, repair)| self.repair(world, server, repair));
        }
    }

    /// Ends all faults, and starts all servers.
    pub fn heal(&mut self, world: &mut World) {
        tracing::info!("{:.4?} HEAL", world.elapsed());
        self.repairs.clear();
        for server in 0..world.machines.len() {
            for repair in [Repair::Network, Repair::Disk, Repair::Resume, Repair::Volume] {
                self.repair(world, server, repair);
            }
            let machine = &mut world.machines[server];
            machine.crash_at = None;
            machine.disk.cut_power_after(u64::MAX);
            machine.start(&mut world.sim);
        }
    }

    fn schedule(&mut self, world: &mut World, server: usize, repair: Repair) {
        let millis = [20, 500, 1_500, 5_000][world.rng.below(4)];
        let at = world.now() + Duration::from_millis(world.rng.below_u64(millis));
        self.repairs.push((at, server, repair));
    }

    fn repair(&mut self, world: &mut World, server: usize, repair: Repair) {
        tracing::info!("{:.4?} REPAIR {repair:?} n{server}", world.elapsed());
        let (machine, network) = (&mut world.machines[server], world.sim.world().clone());
        match repair {
            // The fault is yet to strike.
            Repair::Start if machine.process.is_some() => self.schedule(world, server, repair),
            Repair::Start => {
                if self.plan.faults.contains(&Fault::PowerLossAtWrite) && world.rng.happens(3_000) {
                    machine.disk.cut_power_after(world.rng.below_u64(30));
                    self.repairs.push((network.now(), server, repair));
                }
                machine.start(&mut world.sim);
            }
            Repair::Resume => world.resume(server),
            Repair::Volume if machine.is_mounted() => {}
            Repair::Volume => {
                world.kill(server, false);
                world.streams.iter_mut().for_each(|stream| stream.on_casualty(server));
                world.machines[server].set_mounted(true);
                world.machines[server].start(&mut world.sim);
            }
            Repair::Disk => {
                network.set_faults(self.plan.world.faults.clone());
                machine.disk.set_free_space(None);
                machine.set_stalled(false);
                machine.faults.is_full = false;
                if machine.faults.has_failed {
                    world.kill(server, false);
                    world.machines[server].start(&mut world.sim);
                }
            }
            Repair::Network => {
                let ip = machine.ip;
                world.machines.iter().for_each(|other| network.heal(ip, other.ip));
            }
        }
    }

    fn strike(&mut self, world: &mut World, fault: Fault, server: usize) {
        match fault {
            Fault::Crash
            | Fault::CrashAtWrite
            | Fault::PowerLoss
            | Fault::PowerLossAtWrite
            | Fault::Shutdown => self.stop(world, fault, server),
            Fault::PowerLossEverywhere => {
                (0..world.machines.len())
                    .for_each(|index| self.stop(world, Fault::PowerLoss, index));
            }
            Fault::Pause => {
                world.pause(server);
                self.schedule(world, server, Repair::Resume);
            }
            Fault::ClockJump => {
                let span = random_span(&mut world.rng, Duration::from_secs(120));
                world.machines[server]
                    .process
                    .iter()
                    .for_each(|process| process.ring.jump_clock(span));
                world.skew += span;
            }
            Fault::ClockStep => step_clock(world, server),
            Fault::FullDisk | Fault::NoSpace | Fault::StalledDisk | Fault::IoErrors => {
                break_disk(world, fault, server);
                self.schedule(world, server, Repair::Disk);
            }
            Fault::Isolate | Fault::Partition | Fault::OneWayPartition => {
                partition(world, fault, server);
                if world.rng.happens(4_000) {
                    exercise_failover(world);
                }
                self.schedule(world, server, Repair::Network);
            }
            Fault::BitFlip => self.flip_bit(world),
            Fault::Wipe => {
                let victim = self.plan.victim;
                self.stop(world, Fault::PowerLoss, victim);
                world.machines[victim].wipe();
                world.streams.iter_mut().for_each(|stream| stream.on_casualty(victim));
            }
            Fault::AbsentVolume => {
                let victim = self.plan.victim;
                world.kill(victim, false);
                world.streams.iter_mut().for_each(|stream| stream.on_casualty(victim));
                world.machines[victim].set_mounted(false);
                world.machines[victim].start(&mut world.sim);
                self.schedule(world, victim, Repair::Volume);
            }
            Fault::CreateStream
            | Fault::DeleteStream
            | Fault::Scale
            | Fault::StepDown
            | Fault::RemovePeer
            | Fault::RemoveServer
            | Fault::EvacuateServer
            | Fault::MetadataStepDown => administer(world, fault, server, self.plan.victim),
        }
    }

    fn stop(&mut self, world: &mut World, fault: Fault, server: usize) {
        let (machine, writes) = (&mut world.machines[server], world.rng.below_u64(40));
        match fault {
            Fault::CrashAtWrite => {
                machine.crash_at = Some(machine.disk.counts().mutations + writes)
            }
            Fault::PowerLossAtWrite => machine.disk.cut_power_after(writes),
            Fault::Shutdown => machine.process.iter_mut().for_each(|process| process.shut_down()),
            _ => world.kill(server, fault == Fault::PowerLoss),
        }
        self.schedule(world, server, Repair::Start);
    }

    fn flip_bit(&mut self, world: &mut World) {
        let (victim, is_standalone) = (self.plan.victim, world.machines.len() == 1);
        let machine = &mut world.machines[victim];
        let class = ["seg", "seg", "idx", "manifest", "wal", "wal"][world.rng.below(6)];
        // A standalone server refuses to start without its catalog.
        let is_safe = match class {
            "wal" => !is_standalone,
            "manifest" => !machine.faults.has_corrupt_manifest,
            _ => true,
        };
        let Some(path) = is_safe.then(|| machine.flip_bit(class)).flatten() else { return };
        tracing::info!("a bit flips in {} of n{victim}", path.display());
        if matches!(class, "seg" | "wal") {
            world.on_unreliable(victim);
            world.machines.iter_mut().for_each(|machine| machine.faults.has_corrupt_peer = true);
        }
        world.run_for(Duration::from_millis(300));
        // Otherwise caches and the next checkpoint mostly hide it.
        if world.rng.happens(6_000) {
            self.stop(world, Fault::Crash, victim);
        }
    }
}

/// Runs until a bad moment for a fault: requests are in flight, or a write was just acknowledged.
fn approach(world: &mut World) {
    workload::act(world);
    if world.rng.happens(5_000) {
        let delay = random_span(&mut world.rng, Duration::from_millis(50));
        return world.run_for(delay);
    }
    let mut streams = workload::live_streams(world);
    streams.retain(|index| !world.streams[*index].spec.kind.is_derived());
    let writes: Vec<_> = streams.into_iter().map(|index| workload::publish(world, index)).collect();
    let is_acknowledged = |world: &World, call: usize| {
        matches!(world.calls[call].outcome, Some(Ok(_)))
            && !world.streams[world.calls[call].stream].spec.is_memory
    };
    world.run_until(Duration::from_millis(100), |world| {
        writes.iter().any(|call| is_acknowledged(world, *call))
    });
}

/// Keeps the clients busy while a leader that is cut off and its successor both serve.
fn exercise_failover(world: &mut World) {
    world.run_for(Duration::from_millis(650));
    for _ in 0..30 {
        workload::act(world);
        world.run_for(Duration::from_millis(25));
    }
}

fn step_clock(world: &mut World, server: usize) {
    let span = random_span(&mut world.rng, Duration::from_secs(120));
    let sign = if world.rng.happens(5_000) { 1 } else { -1 };
    let millis = sign * i64::try_from(span.as_millis()).unwrap();
    world.sim.world().step_wall_clock(world.machines[server].ip, millis);
    // A step can shorten a wait when a leader saves it, and again when the next one loads it.
    world.skew += 2 * span;
}

fn break_disk(world: &mut World, fault: Fault, server: usize) {
    let (machine, network) = (&mut world.machines[server], world.sim.world());
    match fault {
        Fault::FullDisk => {
            machine.disk.set_free_space(Some(world.rng.below_u64(100_000)));
            machine.faults.is_full = true;
        }
        Fault::StalledDisk => machine.set_stalled(true),
        Fault::IoErrors if machine.process.is_some() => {
            machine.disk.set_error_rate(300);
            machine.faults.has_failed = true;
            // A failed shard rolls its streams back to their committed state, as a restart does.
            world.calm_since = None;
        }
        Fault::NoSpace => {
            let faults = network.faults();
            network.set_faults(Faults {
                disk: DiskFaults { no_space: 5_000, ..faults.disk },
                ..faults
            });
        }
        _ => {}
    }
}

pub fn partition(world: &mut World, fault: Fault, server: usize) {
    let (network, ip) = (world.sim.world(), world.machines[server].ip);
    let mut others: Vec<_> =
        world.machines.iter().map(|machine| machine.ip).filter(|machine| *machine != ip).collect();
    world.rng.shuffle(&mut others);
    let can_send = world.rng.happens(5_000);
    for other in others.into_iter().take(if fault == Fault::Partition { 1 } else { usize::MAX }) {
        match fault {
            Fault::OneWayPartition if can_send => network.partition_one_way(other, ip),
            Fault::OneWayPartition => network.partition_one_way(ip, other),
            _ => network.partition(ip, other),
        }
    }
}

fn administer(world: &mut World, fault: Fault, server: usize, victim: usize) {
    let Some(mut index) = workload::pick_stream(world) else { return };
    let name_of = |server: usize| world.machines[server].name.clone();
    let request = match fault {
        Fault::CreateStream => {
            index = workload::new_stream(world);
            Request::Create
        }
        Fault::DeleteStream if workload::live_streams(world).len() > 2 => Request::Delete,
        Fault::Scale => Request::Scale(world.rng.between(1, world.machines.len())),
        Fault::StepDown => Request::StepDown,
        Fault::RemovePeer => {
            world.streams[index].on_unreliable(victim);
            Request::RemovePeer(name_of(victim))
        }
        Fault::RemoveServer => {
            let request = Request::System("SERVER.REMOVE", json!({ "peer": name_of(victim) }));
            world.on_unreliable(victim);
            request
        }
        Fault::EvacuateServer => {
            Request::System("SERVER.EVACUATE", json!({ "peer": name_of(server) }))
        }
        Fault::MetadataStepDown => Request::System("META.LEADER.STEPDOWN", json!({})),
        _ => return,
    };
    world.send(index, request);
}
