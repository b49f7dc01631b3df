//! Simulated disks, with a page cache and crash semantics.
//!
//! A disk belongs to an IP address and survives server restarts. A process crash applies a random
//! subset of the sectors of in-flight writes and keeps the page cache. A power failure also loses a
//! random subset of the dirty sectors.
//!
//! Invariant: a file's durable sectors change only by an operation that makes them durable, or by a
//! crash.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::SimWorld;
use super::rng::Rng;
use super::world::{Event, World};
use crate::file::{Access, Disk, Durable, PAGE};
use crate::{Errno, File, FileOp, FileOutcome, OwnedFile, Token};

/// The unit of atomic writes.
const SECTOR: usize = 512;
/// File descriptors start far above socket descriptors, to expose mix-ups.
const FILE_FIRST: i32 = 1 << 20;

/// The files of one machine.
#[derive(Default)]
pub(super) struct Drive {
    names: BTreeMap<PathBuf, u64>,
    contents: BTreeMap<u64, Content>,
    open: BTreeMap<File, Open>,
    /// Removals that are not yet durable.
    removed: Vec<(PathBuf, u64)>,
    created: u64,
    opened: i32,
    /// Free space in bytes; `None` is unlimited.
    free_space: Option<u64>,
}

#[derive(Clone, Copy)]
struct Open {
    content: u64,
    access: Access,
    /// Operations in flight.
    busy: usize,
}

#[derive(Default)]
struct Content {
    /// The bytes that reads see.
    cached: Vec<u8>,
    /// The bytes that survive a power failure.
    durable: Vec<u8>,
}

/// An operation in flight.
pub(super) struct InFlight {
    ring: usize,
    token: Token,
    op: FileOp,
    /// For a flush: the sectors that were dirty when it started.
    dirty: Vec<(usize, Vec<u8>)>,
}

/// Synchronous access to a simulated disk, with fault injection.
#[derive(Clone, Debug)]
pub struct SimDisk {
    world: SimWorld,
    ip: IpAddr,
}

impl SimDisk {
    pub(super) const fn new(world: SimWorld, ip: IpAddr) -> Self {
        Self { world, ip }
    }

    /// Sets the free space in bytes; `None` is unlimited.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.world.write().drive(self.ip).free_space = bytes;
    }

    /// Flips a bit in the byte at offset `at`.
    ///
    /// # Panics
    /// When there is no such byte.
    pub fn damage(&self, path: &Path, at: usize) {
        let mut world = self.world.write();
        let drive = world.drive(self.ip);
        let content = drive.names.get(path).and_then(|name| drive.contents.get_mut(name));
        let content = content.expect("a file to damage");
        content.cached[at] ^= 0x40;
        content.durable[at] ^= 0x40;
    }

    /// The bytes of a file; none when there is no such file.
    #[must_use]
    pub fn content(&self, path: &Path) -> Vec<u8> {
        let mut world = self.world.write();
        let drive = world.drive(self.ip);
        let content = drive.names.get(path).and_then(|name| drive.contents.get(name));
        content.map(|content| content.cached.clone()).unwrap_or_default()
    }
}

impl Disk for SimDisk {
    fn run(&self, op: FileOp) -> FileOutcome {
        let mut world = self.world.write();
        let drive = world.drive(self.ip);
        let dirty = drive.dirty_for(&op);
        drive.execute(op, dirty)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut world = self.world.write();
        let names = world.drive(self.ip).names.keys();
        let here = names.filter(|path| path.parent() == Some(directory));
        Ok(here.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }
}

impl Drive {
    /// Marks the operation's file as in use.
    ///
    /// # Panics
    /// If the file is not open, or is closed with an operation in flight.
    fn claim(&mut self, op: &FileOp) {
        let Some(file) = file_of(op) else { return };
        let open = self.open.get_mut(&file);
        let open = open.unwrap_or_else(|| panic!("an operation on {file:?}, which is not open"));
        assert!(
            open.busy == 0 || !matches!(op, FileOp::Close { .. }),
            "{file:?} is closed with something in flight"
        );
        open.busy += 1;
    }

    fn content(&mut self, file: File) -> &mut Content {
        let content = self.open[&file].content;
        self.contents.get_mut(&content).expect("an open file has a content")
    }

    fn dirty_for(&mut self, op: &FileOp) -> Vec<(usize, Vec<u8>)> {
        if let FileOp::Flush { file } = op { self.content(*file).dirty() } else { Vec::new() }
    }

    /// Executes an operation.
    fn execute(&mut self, op: FileOp, dirty: Vec<(usize, Vec<u8>)>) -> FileOutcome {
        if let FileOp::Write { file, at, bytes, .. } | FileOp::Read { file, at, bytes } = &op {
            let is_aligned = at.is_multiple_of(PAGE as u64) && bytes.len().is_multiple_of(PAGE);
            if self.open[file].access == Access::Direct && !is_aligned {
                return op.refused(Errno::INVALID);
            }
        }
        match op {
            FileOp::Write { file, at, bytes, durable } => {
                let at = offset(at);
                let end = at + bytes.len();
                let growth = end.saturating_sub(self.content(file).cached.len());
                let result = self.allocate(growth as u64);
                if result.is_ok() {
                    let content = self.content(file);
                    put(&mut content.cached, at, &bytes);
                    if durable != Durable::No {
                        put(&mut content.durable, at, &bytes);
                    }
                }
                FileOutcome::Written { bytes, result }
            }
            FileOp::Read { file, at, mut bytes } => {
                let cached = &self.content(file).cached;
                let rest = cached.get(offset(at)..).unwrap_or_default();
                bytes.truncate(rest.len());
                let count = bytes.len();
                bytes.copy_from_slice(&rest[..count]);
                FileOutcome::Read { bytes, result: Ok(()) }
            }
            FileOp::Flush { file } => {
                let content = self.content(file);
                for (at, sector) in dirty {
                    put(&mut content.durable, at, &sector);
                }
                FileOutcome::Done { result: Ok(()) }
            }
            FileOp::Create { path, size, access, .. } => {
                let created = self.create(path, size);
                FileOutcome::Opened { result: created.map(|content| self.open(content, access)) }
            }
            FileOp::Open { path, access } => {
                let content = self.names.get(&path).copied().ok_or(Errno::NO_FILE);
                FileOutcome::Opened { result: content.map(|content| self.open(content, access)) }
            }
            FileOp::Close { file } => {
                self.open.remove(&file.id());
                self.free_unlinked();
                FileOutcome::Done { result: Ok(()) }
            }
            FileOp::Remove { path } => FileOutcome::Done { result: self.remove(path) },
            FileOp::Replace { path, bytes } => {
                FileOutcome::Done { result: self.replace(path, bytes) }
            }
        }
    }

    fn allocate(&mut self, bytes: u64) -> Result<(), Errno> {
        if let Some(free_space) = &mut self.free_space {
            *free_space = free_space.checked_sub(bytes).ok_or(Errno::NO_SPACE)?;
        }
        Ok(())
    }

    fn create(&mut self, path: PathBuf, size: u64) -> Result<u64, Errno> {
        if self.names.contains_key(&path) {
            return Err(Errno::FILE_EXISTS);
        }
        self.allocate(size)?;
        Ok(self.link_new(path, vec![0; offset(size)]))
    }

    fn replace(&mut self, path: PathBuf, bytes: Vec<u8>) -> Result<(), Errno> {
        self.allocate(bytes.len() as u64)?;
        let before = self.names.get(&path).map_or(0, |it| self.contents[it].cached.len());
        self.link_new(path, bytes);
        if let Some(free_space) = &mut self.free_space {
            *free_space += before as u64;
        }
        Ok(())
    }

    /// Creates a file durably. The implied directory sync also commits pending removals.
    fn link_new(&mut self, path: PathBuf, bytes: Vec<u8>) -> u64 {
        self.created += 1;
        self.contents.insert(self.created, Content { cached: bytes.clone(), durable: bytes });
        self.names.insert(path, self.created);
        self.removed.clear();
        self.free_unlinked();
        self.created
    }

    fn open(&mut self, content: u64, access: Access) -> (OwnedFile, u64) {
        let file = File(FILE_FIRST + self.opened);
        self.opened += 1;
        self.open.insert(file, Open { content, access, busy: 0 });
        (OwnedFile(file), self.contents[&content].cached.len() as u64)
    }

    fn remove(&mut self, path: PathBuf) -> Result<(), Errno> {
        let content = self.names.remove(&path).ok_or(Errno::NO_FILE)?;
        if let Some(free_space) = &mut self.free_space {
            *free_space += self.contents[&content].cached.len() as u64;
        }
        self.removed.push((path, content));
        Ok(())
    }

    /// Frees files that are neither linked nor open.
    fn free_unlinked(&mut self) {
        let named = self.names.values().chain(self.removed.iter().map(|(_, content)| content));
        let used: Vec<_> =
            named.copied().chain(self.open.values().map(|open| open.content)).collect();
        self.contents.retain(|content, _| used.contains(content));
    }

    /// Applies a random part of an operation that a crash interrupted.
    fn interrupt(&mut self, op: FileOp, rng: &mut Rng) {
        match op {
            FileOp::Write { file, at, bytes, .. } => {
                let content = self.content(file);
                for (number, sector) in bytes.chunks(SECTOR).enumerate() {
                    let at = offset(at) + number * SECTOR;
                    // Torn writes that extend the file are not modelled.
                    if rng.happens(5_000) && at + sector.len() <= content.cached.len() {
                        put(&mut content.cached, at, sector);
                    }
                }
            }
            FileOp::Create { path, size, .. } => {
                if rng.happens(5_000) {
                    let _ = self.create(path, rng.below_u64(size));
                }
            }
            FileOp::Replace { path, bytes } => {
                if rng.happens(5_000) {
                    let _ = self.replace(path, bytes);
                }
            }
            FileOp::Remove { path } => {
                if rng.happens(5_000) {
                    let _ = self.remove(path);
                }
            }
            FileOp::Read { .. }
            | FileOp::Flush { .. }
            | FileOp::Open { .. }
            | FileOp::Close { .. } => {}
        }
    }

    /// Randomly loses dirty sectors and reverts pending removals.
    fn lose_power(&mut self, rng: &mut Rng) {
        for (path, content) in std::mem::take(&mut self.removed) {
            if rng.happens(5_000) {
                self.names.entry(path).or_insert(content);
            }
        }
        for content in self.contents.values_mut() {
            for (at, sector) in content.dirty() {
                if rng.happens(5_000) {
                    put(&mut content.durable, at, &sector);
                }
            }
            content.cached.clone_from(&content.durable);
        }
    }
}

impl Content {
    /// The dirty sectors and their offsets.
    fn dirty(&self) -> Vec<(usize, Vec<u8>)> {
        let sectors = self.cached.chunks(SECTOR).enumerate();
        let sectors = sectors.map(|(number, sector)| (number * SECTOR, sector));
        let is_dirty = |(at, sector): &(usize, &[u8])| {
            self.durable.get(*at..*at + sector.len()) != Some(*sector)
        };
        sectors.filter(is_dirty).map(|(at, sector)| (at, sector.to_vec())).collect()
    }
}

/// Disks of machines.
impl World {
    pub(super) fn drive(&mut self, ip: IpAddr) -> &mut Drive {
        self.drives.entry(ip).or_default()
    }

    fn drive_of(&mut self, ring: usize) -> &mut Drive {
        let ip = self.servers[self.rings[ring].server].ip;
        self.drive(ip)
    }

    /// Checks that an operation keeps the caller's side of the contract.
    pub(super) fn claim_file(&mut self, ring: usize, op: &FileOp) {
        self.drive_of(ring).claim(op);
    }

    /// Starts an operation and schedules its completion.
    pub(super) fn start_file_op(&mut self, ring: usize, token: Token, op: FileOp) {
        let dirty = self.drive_of(ring).dirty_for(&op);
        let faults = &self.options.faults.disk;
        let spread = faults.latency_max.saturating_sub(faults.latency_min);
        let nanos = u64::try_from(spread.as_nanos()).unwrap_or(u64::MAX);
        let latency = std::time::Duration::from_nanos(self.disk_rng.below_u64(nanos));
        let at = self.now + faults.latency_min + latency;
        self.file_ops_started += 1;
        let in_flight = InFlight { ring, token, op, dirty };
        self.file_ops.insert(self.file_ops_started, in_flight);
        self.schedule(at, Event::File(self.file_ops_started));
    }

    pub(super) fn finish_file_op(&mut self, number: u64) {
        // A crash discards the server's operations.
        let Some(InFlight { ring, token, op, dirty }) = self.file_ops.remove(&number) else {
            return;
        };
        let error = self.injected_error(&op);
        let ip = self.servers[self.rings[ring].server].ip;
        let drive = self.drives.entry(ip).or_default();
        if let Some(open) = file_of(&op).and_then(|file| drive.open.get_mut(&file)) {
            open.busy -= 1;
        }
        let outcome = match error {
            None => drive.execute(op, dirty),
            Some(error) => {
                if let FileOp::Write { file, at, bytes, durable } = op {
                    let part = FileOp::Write { file, at, bytes: bytes[..].into(), durable };
                    drive.interrupt(part, &mut self.disk_rng);
                    FileOutcome::Written { bytes, result: Err(error) }
                } else {
                    op.refused(error)
                }
            }
        };
        self.rings[ring].file_results.push_back((token, outcome));
    }

    /// The injected error for an operation, if any. A close never fails.
    fn injected_error(&mut self, op: &FileOp) -> Option<Errno> {
        let faults = &self.options.faults.disk;
        if matches!(op, FileOp::Close { .. }) {
            return None;
        }
        if matches!(op, FileOp::Create { .. } | FileOp::Replace { .. })
            && self.disk_rng.happens(faults.no_space)
        {
            return Some(Errno::NO_SPACE);
        }
        self.disk_rng.happens(faults.error).then_some(Errno::IO)
    }

    /// Applies a process crash or a power failure to a server's disk.
    pub(super) fn interrupt_files(&mut self, server: usize, power_fails: bool) {
        let ip = self.servers[server].ip;
        let all = std::mem::take(&mut self.file_ops).into_iter();
        let (in_flight, others): (Vec<_>, Vec<_>) =
            all.partition(|(_, it)| self.rings[it.ring].server == server);
        self.file_ops.extend(others);
        let Some(drive) = self.drives.get_mut(&ip) else { return };
        for (_, InFlight { op, .. }) in in_flight {
            drive.interrupt(op, &mut self.disk_rng);
        }
        if power_fails {
            drive.lose_power(&mut self.disk_rng);
        }
        drive.open.clear();
        drive.free_unlinked();
    }
}

const fn file_of(op: &FileOp) -> Option<File> {
    match op {
        FileOp::Write { file, .. } | FileOp::Read { file, .. } | FileOp::Flush { file } => {
            Some(*file)
        }
        FileOp::Close { file } => Some(file.id()),
        FileOp::Create { .. }
        | FileOp::Open { .. }
        | FileOp::Remove { .. }
        | FileOp::Replace { .. } => None,
    }
}

fn put(into: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if into.len() < end {
        into.resize(end, 0);
    }
    into[at..end].copy_from_slice(bytes);
}

fn offset(at: u64) -> usize {
    usize::try_from(at).unwrap_or(usize::MAX)
}
