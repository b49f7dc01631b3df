//! A host: its disk, and its server process while that runs.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_jetstream::SealedStore;
use ringmesh_ring::file::Disk;
use ringmesh_ring::sim::{Rng, SimDisk};
use ringmesh_ring::{FileOp, Time};
use ringmesh_storage::Directory;

use super::plan::{Plan, Reads};
use super::power::PageCache;
use crate::process::{CLIENT_PORT, MQTT_PORT, Process, ROUTE_PORT, Sim};

const STORE: &str = "/store";

/// The files of a store.
pub type StoreCopy = Vec<(PathBuf, Vec<u8>)>;

pub struct Machine {
    pub index: usize,
    pub name: String,
    pub ip: IpAddr,
    pub disk: SimDisk,
    pub process: Option<Process>,
    pub faults: DiskState,
    /// What a power failure can take. `None` without a sync interval.
    pub page_cache: Option<PageCache>,
    /// The process is killed when the disk's mutation count reaches this.
    pub crash_at: Option<u64>,
    pub config: String,
    /// Replaces the memory from which JetStream's limits and `max_pending_total` follow.
    pub memory_bytes: Option<usize>,
    /// Replaces the size of the WAL's files from the next start on.
    pub wal_file_bytes: Option<u64>,
    /// The contents of its volume, while that is not mounted.
    unmounted: Option<StoreCopy>,
    sync_interval: Option<Duration>,
    shards: usize,
    shards_max: usize,
    rng: Rng,
}

/// The faults that a disk has had.
#[derive(Default)]
pub struct DiskState {
    pub is_full: bool,
    is_stalled: bool,
    /// An operation of this process may have failed, which only a restart repairs.
    pub has_failed: bool,
    /// The streams that were on a failed store when the last process ended.
    pub failed_streams: Vec<String>,
    /// Recovery may report damage.
    pub is_corrupt: bool,
    /// A snapshot from a corrupt peer may have left ranges that this server has yet to repair.
    pub has_corrupt_peer: bool,
    /// The other copy must stay intact.
    pub has_corrupt_manifest: bool,
}

impl Machine {
    pub fn new(index: usize, plan: &Plan, sim: &Sim) -> Self {
        let (name, ip) = (format!("n{index}"), ip_of(index));
        let (disk, mut rng) = (sim.world().disk(ip), sim.world().rng(&name));
        disk.ignore_syncs(plan.ignores_sync);
        Self {
            config: config(&name, ip, plan),
            index,
            name,
            ip,
            disk,
            process: None,
            faults: DiskState::default(),
            page_cache: plan.sync_interval.map(|interval| {
                let checkpoints = ringmesh_storage::Options::tiny(STORE.into(), 0);
                PageCache::new(interval.min(checkpoints.checkpoint_interval))
            }),
            sync_interval: plan.sync_interval,
            crash_at: None,
            memory_bytes: None,
            wal_file_bytes: None,
            unmounted: None,
            shards: rng.between(1, plan.shards_max),
            shards_max: plan.shards_max,
            rng,
        }
    }

    /// Starts the server, sometimes with another shard count. It stays down if its disk is full or
    /// loses power during recovery.
    pub fn start(&mut self, sim: &mut Sim) {
        if self.process.is_some() {
            return;
        }
        if self.rng.happens(1_500) {
            self.shards = self.rng.between(1, self.shards_max);
        }
        self.start_with_shards(sim, self.shards);
    }

    /// Starts a server that is down.
    pub fn start_with_shards(&mut self, sim: &mut Sim, shards: usize) {
        self.shards = shards;
        self.page_cache.iter_mut().for_each(|cache| cache.has_restarted = true);
        tracing::info!("{} starts with {} shards", self.name, self.shards);
        let stores = self.recover(sim.world().now());
        if self.disk.is_off() || (self.faults.is_full && stores.is_err()) {
            tracing::info!("{} fails to start", self.name);
            drop(stores);
            if self.disk.is_off() {
                self.page_cache.iter_mut().for_each(PageCache::lose);
            }
            return self.disk.crash();
        }
        let stores = stores.unwrap_or_else(|error| panic!("{} cannot start: {error}", self.name));
        let damage: Vec<_> = stores.iter().flat_map(SealedStore::damage).collect();
        assert!(self.faults.is_corrupt || damage.is_empty(), "{} finds {damage:?}", self.name);
        let config = format!("{}\nshards: {}", self.config, self.shards);
        let stores = stores.into_iter().map(Some).collect();
        let (ip, rng) = (self.ip, &mut self.rng);
        let process = match self.memory_bytes {
            None => Process::start(sim, ip, &config, stores, rng),
            Some(bytes) => Process::start_with(sim, ip, &config, stores, rng, |own, _| {
                own.max_pending_total = bytes / 4;
                let jetstream = Arc::make_mut(own.jetstream.as_mut().unwrap());
                jetstream.memory_budget = Some(bytes as u64 / 4);
                jetstream.max_footprint = Some(bytes as u64 / 4 * 3);
            }),
        };
        self.process = Some(process);
    }

    fn recover(&mut self, now: Time) -> Result<Vec<SealedStore>, ringmesh_storage::Error> {
        let tiny = ringmesh_storage::Options::tiny(STORE.into(), self.rng.any());
        // No crash may leave a store that looks incomplete.
        let options = ringmesh_storage::Options {
            sync_interval: self.sync_interval,
            refuses_missing_data: !self.faults.is_corrupt,
            wal_file_bytes_min: self.wal_file_bytes.unwrap_or(tiny.wal_file_bytes_min),
            wal_file_bytes_max: self.wal_file_bytes.unwrap_or(tiny.wal_file_bytes_max),
            ..tiny
        };
        if !self.faults.is_corrupt {
            self.verify(&options);
        }
        let directory = Directory::open(Arc::new(self.disk.clone()), options, self.shards)?;
        (0..self.shards).map(|shard| SealedStore::open(&directory, shard, now)).collect()
    }

    /// Checks the files. A server would rebuild an index or fetch a segment, and hide the defect.
    fn verify(&self, options: &ringmesh_storage::Options) {
        // It fails if the store is yet to be created.
        let Ok(found) =
            ringmesh_storage::verify(Arc::new(self.disk.clone()), options, &mut |_, _| {})
        else {
            return;
        };
        // A crash may tear the copy of the manifest that is being written.
        let is_intact = found.errors.iter().all(|error| error.to_string().contains("manifest"));
        let is_complete = found.lost.is_empty() || self.faults.has_corrupt_peer;
        assert!(is_intact && is_complete, "{} has {found:?}", self.name);
    }

    /// Ends the process, with or without the page cache.
    pub fn kill(&mut self, sim: &mut Sim, loses_power: bool) {
        tracing::info!("{} {}", self.name, if loses_power { "loses power" } else { "exits" });
        self.faults.failed_streams = self.streams_on_failed_stores(sim);
        if let Some(cache) = &mut self.page_cache {
            cache.on_blocked();
            // A failed fsync drops its pages too.
            if loses_power || self.disk.is_off() || self.faults.has_failed {
                cache.lose();
            }
        }
        match self.process.take() {
            Some(process) => process.kill(sim, loses_power),
            None if loses_power => self.disk.lose_power(),
            None => self.disk.crash(),
        }
        self.disk.set_error_rate(0);
        self.crash_at = None;
        self.faults.has_failed = false;
    }

    pub fn set_stalled(&mut self, is_stalled: bool) {
        self.disk.set_stalled(is_stalled);
        self.faults.is_stalled = is_stalled;
    }

    /// Whether nothing keeps the server from syncing in time.
    pub fn can_sync(&self) -> bool {
        let DiskState { is_full, is_stalled, has_failed, .. } = self.faults;
        self.process.as_ref().is_some_and(Process::is_running)
            && !(is_full || is_stalled || has_failed)
    }

    /// See [`Process::streams_on_failed_stores`].
    pub fn streams_on_failed_stores(&mut self, sim: &mut Sim) -> Vec<String> {
        match &mut self.process {
            Some(process) if self.faults.has_failed => process.streams_on_failed_stores(sim),
            _ => Vec::new(),
        }
    }

    /// Ends the process if its time has come. Returns whether it has.
    pub fn poll_exit(&mut self, sim: &mut Sim) -> bool {
        let Some(process) = &mut self.process else { return false };
        let is_off = self.disk.is_off();
        let exits = is_off
            || self.crash_at.is_some_and(|at| at <= self.disk.counts().mutations)
            || process.poll_shutdown(sim);
        if exits {
            self.kill(sim, is_off);
        }
        exits
    }

    /// Replaces the disk of a server that is down.
    pub fn wipe(&mut self) {
        // A power cut that is still pending would leave half of the store.
        self.disk.cut_power_after(u64::MAX);
        self.disk.run(FileOp::RemoveDirectory { path: STORE.into() });
        self.disk.run(FileOp::SyncDirectory { path: "/".into() });
    }

    /// A snapshot of the volume, which is consistent as after a crash.
    pub fn copy_store(&self) -> StoreCopy {
        let files = self.disk.files().into_iter();
        files.map(|(path, _)| (path.clone(), self.disk.content(&path))).collect()
    }

    /// Replaces the store of a server that is down. Ends the faults of its disk.
    pub fn restore_store(&mut self, copy: StoreCopy) {
        self.disk.set_free_space(None);
        self.wipe();
        for (path, bytes) in copy {
            assert_eq!(self.disk.run(FileOp::Replace { path, bytes }).error(), None);
        }
    }

    pub const fn is_mounted(&self) -> bool {
        self.unmounted.is_none()
    }

    /// Takes the volume from a server that is down, or returns it. The server meanwhile gets an
    /// empty directory, which is not seen again.
    pub fn set_mounted(&mut self, is_mounted: bool) {
        if !is_mounted && self.is_mounted() {
            self.unmounted = Some(self.copy_store());
            self.wipe();
        } else if is_mounted && let Some(copy) = self.unmounted.take() {
            self.restore_store(copy);
        }
    }

    /// Flips a bit in a file of this class.
    pub fn flip_bit(&mut self, class: &str) -> Option<PathBuf> {
        let mut files = self.disk.files();
        files.retain(|(path, size)| *size > 0 && class_of(path) == Some(class));
        let (path, _) = files.get(self.rng.below(files.len()))?;
        let used = self.disk.content(path).iter().rposition(|byte| *byte != 0).unwrap_or(0);
        self.disk.damage(path, self.rng.between(0, used));
        self.faults.is_corrupt = true;
        self.faults.has_corrupt_manifest |= class == "manifest";
        Some(path.clone())
    }

    /// The paths and contents of the WAL files.
    pub fn wal_files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let paths = self.disk.files().into_iter().map(|(path, _)| path);
        let paths = paths.filter(|path| class_of(path) == Some("wal"));
        paths.map(|path| (path.clone(), self.disk.content(&path))).collect()
    }
}

/// The kind of data in a file.
pub fn class_of(path: &Path) -> Option<&str> {
    let is_manifest = path.file_name()?.to_str()?.starts_with("manifest");
    if is_manifest { Some("manifest") } else { path.extension()?.to_str() }
}

fn ip_of(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(index + 1).unwrap()).into()
}

fn config(name: &str, ip: IpAddr, plan: &Plan) -> String {
    let sync = plan
        .sync_interval
        .map_or_else(|| "always".into(), |span| format!("{}ms", span.as_millis()));
    let direct_gets = if plan.reads == Reads::Local { "local" } else { "confirmed" };
    let standalone = format!(
        "server_name: {name}
        listen: \"{ip}:{CLIENT_PORT}\"
        jetstream {{
            store_dir: \"{STORE}\", max_memory_store: 1GB, max_file_store: 1GB
            sync_interval: \"{sync}\", direct_gets: {direct_gets}
        }}
        mqtt {{ listen: \"{ip}:{MQTT_PORT}\", ack_wait: \"2s\", js_api_timeout: \"2s\" }}
        accounts {{
            APP {{ jetstream: enabled, users: [{{ user: app, password: app }}] }}
            SYS {{ users: [{{ user: sys, password: sys }}] }}
        }}
        system_account: SYS"
    );
    if plan.servers == 1 {
        return standalone;
    }
    let routes =
        (0..plan.servers).map(|number| format!("\"nats://{}:{ROUTE_PORT}\"", ip_of(number)));
    let routes = routes.collect::<Vec<_>>().join(", ");
    format!(
        "{standalone}
        cluster {{
            name: C, listen: \"{ip}:{ROUTE_PORT}\", routes: [{routes}]
            pool_size: 1, ping_interval: \"2s\"
        }}"
    )
}
