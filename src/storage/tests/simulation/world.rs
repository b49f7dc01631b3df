//! Two servers, a few groups, and the schedule of work and faults.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use ringmesh_storage::{Algorithm, Encryption, Health, PartitionId};

use crate::coverage::count_if;
use crate::group::Group;
use crate::server::{PowerCut, Server};

pub(crate) struct World {
    servers: [Server; 2],
    groups: Vec<Group>,
    /// Removed partitions. They may come back after a crash.
    removed: Vec<PartitionId>,
    faults: Faults,
    is_full: [bool; 2],
    random: Rng,
}

/// Each seed enables some of the faults, so that no fault hides the effects of another.
#[derive(Clone, Copy, Debug)]
struct Faults {
    crashes: bool,
    full_disks: bool,
    /// On server 1, which then never leads.
    bit_flips: bool,
    elections: bool,
    snapshots: bool,
}

const STEPS: Range<usize> = 100..500;

impl World {
    /// Syncs of the paths that `is_ignored` matches have no effect.
    pub(crate) fn run(seed: u64, is_ignored: fn(&Path) -> bool) {
        let mut world = Self::new(seed);
        for at in 0..2 {
            world.servers[at].disk.ignore_syncs(is_ignored);
            world.start(at);
        }
        for _ in 0..world.random.usize(STEPS) {
            let result = world.step();
            world.handle(result);
        }
        world.finish();
        for server in &world.servers {
            count_if(server.disk.counts().cache_hits > 0, "immediate read");
            count_if(server.disk.counts().cache_misses > 0, "failed immediate read");
        }
    }

    fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let mut servers = [Server::new(random.u64(..)), Server::new(random.u64(..))];
        for server in &mut servers {
            server.options.cache_bytes >>= random.u32(..3);
            server.options.sync_interval =
                (seed % 2 == 1).then(|| Duration::from_millis(1 << random.u32(4..11)));
            server.disk.set_cached_rate(2500 * random.u32(..=4));
            let algorithm =
                if random.bool() { Algorithm::ChaCha20Poly1305 } else { Algorithm::Aes256Gcm };
            server.options.encryption = (random.u8(..3) == 0).then(|| Encryption {
                algorithm,
                key: "key".into(),
                previous: None,
            });
        }
        let faults = Faults {
            crashes: random.u8(..4) > 0,
            full_disks: random.u8(..4) == 0,
            bit_flips: random.u8(..4) == 0,
            elections: random.bool(),
            snapshots: random.bool(),
        };
        // No crash may leave a store that looks incomplete.
        for server in &mut servers {
            server.options.refuses_missing_data = !faults.bit_flips;
        }
        let groups =
            (0..random.u64(1..5)).map(|id| Group::new(PartitionId(id), id != 2, random.u64(..)));
        let mut groups: Vec<_> = groups.collect();
        groups
            .iter_mut()
            .for_each(|group| group.replicas[1].may_lose = faults.bit_flips && group.is_durable);
        Self { servers, groups, removed: Vec::new(), faults, is_full: [false; 2], random }
    }

    fn handle(&mut self, result: Result<(), PowerCut>) {
        let mut has_restarted = false;
        for at in 0..2 {
            if self.servers[at].disk.is_off() {
                self.restart(at, true);
                has_restarted = true;
                count_if(true, "power cut");
            }
        }
        assert!(result.is_ok() || has_restarted);
    }

    fn step(&mut self) -> Result<(), PowerCut> {
        let at = self.random.usize(..2);
        let chosen = self.random.usize(..self.groups.len());
        let group = &mut self.groups[chosen];
        let server = &mut self.servers[at];
        match self.random.u32(..1030) {
            // A series of small entries, which share pages.
            0..60 if server.options.sync_interval.is_some() => (0..self.random.u32(..30))
                .try_for_each(|_| {
                    self.lead(chosen, 1)?;
                    self.servers
                        .iter_mut()
                        .try_for_each(|server| (0..3).try_for_each(|_| server.step().map(drop)))
                }),
            0..300 => {
                let changes = 1 << self.random.u32(..6);
                self.lead(chosen, changes)
            }
            300..600 => self.replicate(chosen, at),
            600..850 => (0..1 << self.random.u32(..6)).try_for_each(|_| server.step().map(drop)),
            850..900 => (0..self.random.u32(..30))
                .try_for_each(|_| self.groups[chosen].continue_transfer(&self.servers)),
            900..940 => {
                server.advance(Duration::from_millis(1 << self.random.u32(..12)));
                Ok(())
            }
            940..955 => group.check(at, server),
            955..960 if !self.is_full[at] => group.check_erasures(at, server),
            _ => self.inject_fault(chosen, at),
        }
    }

    fn lead(&mut self, chosen: usize, changes: u32) -> Result<(), PowerCut> {
        let group = &mut self.groups[chosen];
        group.elect(self.random.usize(..2));
        let Some(at) = group.leader.as_ref().map(|leader| leader.server) else { return Ok(()) };
        let store = self.servers[at].store(group.id);
        count_if(store.health() == Health::Full, "full disk");
        if group.is_serving(at) && matches!(store.health(), Health::Ok) {
            let had_changes = group.partition(at).has_changes();
            group.mutate(at, changes);
            let has_begun = !had_changes && group.partition(at).has_changes();
            assert_eq!(store.take_dirty() == [group.id], has_begun);
        }
        if self.random.u8(..8) > 0 {
            group.propose(at);
        }
        self.replicate(chosen, at)
    }

    fn replicate(&mut self, chosen: usize, at: usize) -> Result<(), PowerCut> {
        let group = &mut self.groups[chosen];
        let server = &mut self.servers[at];
        let is_healthy = matches!(server.store(group.id).health(), Health::Ok);
        if group.leads(at) || (is_healthy && self.random.u8(..4) == 0) {
            group.append(at);
        }
        server.step()?;
        group.acknowledge(at);
        group.advance_commit();
        group.apply(at, server, 1 << self.random.u32(6..22))
    }

    fn inject_fault(&mut self, chosen: usize, at: usize) -> Result<(), PowerCut> {
        let group = &mut self.groups[chosen];
        let server = &mut self.servers[at];
        match self.random.u32(..40) {
            0..3 if self.faults.crashes => server.disk.cut_power_after(self.random.u64(..40)),
            3..6 if self.faults.crashes => {
                let loses_power = self.random.u8(..3) > 0;
                self.restart(at, loses_power);
            }
            6 if self.faults.crashes && !self.is_full[at] => {
                server.shut_down()?;
                self.restart(at, true);
            }
            7..12 if self.faults.elections => group.depose(),
            12..20 if self.faults.snapshots || group.is_alone => group.begin_transfer(at, true),
            20..22 => {
                let id = PartitionId(4 + self.removed.len() as u64);
                self.removed.push(id);
                group.check_copy(at, id, &mut self.servers)?;
            }
            22..26 if group.transfer.is_none() => group.begin_transfer(at, false),
            26..32 if self.faults.full_disks => self.set_full(at, !self.is_full[at]),
            32..38 if self.faults.bit_flips && !self.is_full[1] => {
                self.flip_bit()?;
                self.groups[chosen].check(1, &mut self.servers[1])?;
            }
            38 if self.random.bool() => self.replace_group(chosen)?,
            _ => {}
        }
        Ok(())
    }

    fn set_full(&mut self, at: usize, is_full: bool) {
        self.is_full[at] = is_full;
        self.servers[at].disk.set_free_space(is_full.then(|| self.random.u64(..30_000)));
    }

    /// Damages a file of an idle server.
    fn flip_bit(&mut self) -> Result<(), PowerCut> {
        let server = &mut self.servers[1];
        server.rest(2 * server.options.idle_timeout)?;
        let mut files = server.disk.files();
        let class =
            ["segment", "segment", "segment", "wal", "index", "manifest"][self.random.usize(..6)];
        files.retain(|(path, size)| *size > 0 && crate::class_of(path) == Some(class));
        let Some((path, _)) = self.random.choice(files) else { return Ok(()) };
        let used = server.disk.content(&path).iter().rposition(|byte| *byte != 0).unwrap_or(0);
        server.disk.damage(&path, self.random.usize(..=used));
        // A restart heals the manifest before its other copy can be hit.
        if self.random.bool() || class != "segment" {
            self.restart(1, false);
        }
        Ok(())
    }

    fn replace_group(&mut self, chosen: usize) -> Result<(), PowerCut> {
        let id = PartitionId(4 + self.removed.len() as u64);
        let new = Group::new(id, self.groups[chosen].is_durable, self.random.u64(..));
        let old = std::mem::replace(&mut self.groups[chosen], new);
        self.groups[chosen].replicas[1].may_lose = old.replicas[1].may_lose;
        self.removed.push(old.id);
        count_if(true, "removal of a partition");
        self.servers.iter_mut().for_each(|server| server.store(old.id).remove(old.id));
        let results = [0, 1].map(|at| self.groups[chosen].recover(at, &mut self.servers[at]));
        results.into_iter().collect()
    }

    fn restart(&mut self, at: usize, loses_power: bool) {
        // The index is rebuilt silently, which would hide a missing fsync.
        let server = &self.servers[at];
        let may_fail = self.faults.bit_flips || self.faults.full_disks || server.disk.is_off();
        assert!(may_fail || server.stores.iter().all(|store| store.stats().index_failures == 0));
        self.groups.iter_mut().for_each(|group| group.on_crash(at));
        self.servers[at].crash(loses_power);
        if self.faults.crashes && self.random.u8(..4) == 0 {
            self.servers[at].disk.cut_power_after(self.random.u64(..30));
        }
        self.start(at);
    }

    fn start(&mut self, at: usize) {
        self.set_full(at, false);
        let server = &mut self.servers[at];
        let shards = self.random.usize(1..4).min(self.random.usize(1..4));
        let result = server.open(shards).and_then(|()| {
            self.removed.iter().for_each(|id| server.store(*id).remove(*id));
            self.groups.iter_mut().try_for_each(|group| group.recover(at, server))
        });
        count_if(result.is_err() && server.stores.is_empty(), "power cut during recovery");
        if result.is_err() {
            self.restart(at, true);
        }
    }

    /// Without further faults, both replicas must reach the last state, and keep it.
    fn finish(&mut self) {
        (0..2).for_each(|at| self.set_full(at, false));
        self.faults.crashes = false;
        while let result @ Err(PowerCut) = self.converge() {
            self.handle(result);
        }
        (0..2).for_each(|at| self.restart(at, true));
    }

    fn converge(&mut self) -> Result<(), PowerCut> {
        for chosen in 0..self.groups.len() {
            let mut rounds = 0..2000;
            while !self.has_converged(chosen)? {
                assert!(rounds.next().is_some(), "group {chosen} does not converge");
                (0..2).try_for_each(|at| self.catch_up(chosen, at))?;
            }
            (0..2)
                .try_for_each(|at| self.groups[chosen].check_erasures(at, &mut self.servers[at]))?;
        }
        self.servers[self.random.usize(..2)].check_budgets()
    }

    fn catch_up(&mut self, chosen: usize, at: usize) -> Result<(), PowerCut> {
        let group = &mut self.groups[chosen];
        group.elect(at);
        group.propose(at);
        if group.transfer.is_none() {
            let partition = group.partition(at);
            let is_behind = group.is_alone && partition.committed() < group.commit as u64;
            group.begin_transfer(at, partition.has_partial_snapshot() || is_behind);
        }
        (0..50).try_for_each(|_| group.continue_transfer(&self.servers))?;
        self.servers[at].advance(Duration::from_millis(20));
        self.servers[at].run_until_idle()?;
        self.replicate(chosen, at)
    }

    fn has_converged(&mut self, chosen: usize) -> Result<bool, PowerCut> {
        let group = &mut self.groups[chosen];
        let is_current = |group: &Group, at: usize| {
            let partition = group.partition(at);
            group.leader.is_some()
                && partition.committed() + 1 == group.log.len() as u64
                && partition.is_consistent()
                && !partition.has_uncommitted()
                && partition.lost().is_empty()
        };
        if !(is_current(group, 0) && is_current(group, 1)) {
            return Ok(false);
        }
        (0..2).try_for_each(|at| group.check(at, &mut self.servers[at]))?;
        Ok(is_current(group, 1))
    }
}
