//! Disks of simulated machines: what the system's cache holds, what is durable, and what is under way.
//!
//! A disk belongs to an address and outlives the servers there. When a process dies, its writes under way are carried
//! out, or not, sector by sector, and the cache stays; when the power fails, of all that is not durable any
//! sectors are lost.
//!
//! Invariant: a file's durable sectors change only by an operation that makes them durable, or by a crash.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::SimWorld;
use super::rng::Rng;
use super::world::{Event, World};
use crate::file::{Access, Disk, Durable, PAGE};
use crate::{Errno, File, FileOp, FileOutcome, Token};

/// A disk writes this many bytes whole or not at all.
const SECTOR: usize = 512;
/// Far from the numbers of sockets, so that a mix-up shows.
const FILE_FIRST: i32 = 1 << 20;

/// The files of one machine.
#[derive(Default)]
pub(super) struct Drive {
    names: BTreeMap<PathBuf, u64>,
    contents: BTreeMap<u64, Content>,
    open: BTreeMap<File, Open>,
    /// Names that were removed and come back if the power fails.
    removed: Vec<(PathBuf, u64)>,
    made: u64,
    opened: i32,
    /// Bytes that new files may take; none for no limit.
    room: Option<u64>,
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
    /// The bytes that a power failure leaves.
    durable: Vec<u8>,
}

/// An operation under way.
pub(super) struct UnderWay {
    ring: usize,
    token: Token,
    op: FileOp,
    /// For a flush: what was not durable when it began.
    dirty: Vec<(usize, Vec<u8>)>,
}

/// The disk of a simulated machine, for those who wait for it, and for tests that damage it.
#[derive(Clone, Debug)]
pub struct SimDisk {
    world: SimWorld,
    ip: IpAddr,
}

impl SimDisk {
    pub(super) const fn new(world: SimWorld, ip: IpAddr) -> Self {
        Self { world, ip }
    }

    /// Limits the bytes that new files, and files that grow, may still take; `None` for no limit.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.world.write().drive(self.ip).room = bytes;
    }

    /// Changes one byte of a file, as a disk does that forgets.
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
        drive.carry_out(op, dirty)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut world = self.world.write();
        let names = world.drive(self.ip).names.keys();
        let here = names.filter(|path| path.parent() == Some(directory));
        Ok(here.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }
}

impl Drive {
    /// Notes that an operation uses its file.
    ///
    /// # Panics
    /// When the file is not open, or is closed while something is in flight on it: a bug in the caller.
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

    /// Does what an operation asks for.
    fn carry_out(&mut self, op: FileOp, dirty: Vec<(usize, Vec<u8>)>) -> FileOutcome {
        if let FileOp::Write { file, at, bytes, .. } | FileOp::Read { file, at, bytes } = &op {
            let whole = at.is_multiple_of(PAGE as u64) && bytes.len().is_multiple_of(PAGE);
            if self.open[file].access == Access::Direct && !whole {
                return op.refused(Errno::INVALID);
            }
        }
        match op {
            FileOp::Write { file, at, bytes, durable } => {
                let at = offset(at);
                let end = at + bytes.len();
                let growth = end.saturating_sub(self.content(file).cached.len());
                let result = self.take_room(growth as u64);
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
                let made = self.make(path, size);
                FileOutcome::Opened { result: made.map(|content| self.open(content, access)) }
            }
            FileOp::Open { path, access } => {
                let content = self.names.get(&path).copied().ok_or(Errno::NO_FILE);
                FileOutcome::Opened { result: content.map(|content| self.open(content, access)) }
            }
            FileOp::Close { file } => {
                self.open.remove(&file);
                self.forget_unnamed();
                FileOutcome::Done { result: Ok(()) }
            }
            FileOp::Remove { path } => FileOutcome::Done { result: self.remove(path) },
            FileOp::Replace { path, bytes } => {
                FileOutcome::Done { result: self.replace(path, bytes) }
            }
        }
    }

    fn take_room(&mut self, bytes: u64) -> Result<(), Errno> {
        if let Some(room) = &mut self.room {
            *room = room.checked_sub(bytes).ok_or(Errno::NO_SPACE)?;
        }
        Ok(())
    }

    fn make(&mut self, path: PathBuf, size: u64) -> Result<u64, Errno> {
        if self.names.contains_key(&path) {
            return Err(Errno::FILE_EXISTS);
        }
        self.take_room(size)?;
        Ok(self.put_in_place(path, vec![0; offset(size)]))
    }

    fn replace(&mut self, path: PathBuf, bytes: Vec<u8>) -> Result<(), Errno> {
        self.take_room(bytes.len() as u64)?;
        let before = self.names.get(&path).map_or(0, |it| self.contents[it].cached.len());
        self.put_in_place(path, bytes);
        if let Some(room) = &mut self.room {
            *room += before as u64;
        }
        Ok(())
    }

    /// Gives a name to a new file, durably, and so to all names.
    fn put_in_place(&mut self, path: PathBuf, bytes: Vec<u8>) -> u64 {
        self.made += 1;
        self.contents.insert(self.made, Content { cached: bytes.clone(), durable: bytes });
        self.names.insert(path, self.made);
        self.removed.clear();
        self.forget_unnamed();
        self.made
    }

    fn open(&mut self, content: u64, access: Access) -> (File, u64) {
        let file = File(FILE_FIRST + self.opened);
        self.opened += 1;
        self.open.insert(file, Open { content, access, busy: 0 });
        (file, self.contents[&content].cached.len() as u64)
    }

    fn remove(&mut self, path: PathBuf) -> Result<(), Errno> {
        let content = self.names.remove(&path).ok_or(Errno::NO_FILE)?;
        if let Some(room) = &mut self.room {
            *room += self.contents[&content].cached.len() as u64;
        }
        self.removed.push((path, content));
        Ok(())
    }

    /// Frees the contents of files that have neither a name nor a user.
    fn forget_unnamed(&mut self) {
        let named = self.names.values().chain(self.removed.iter().map(|(_, content)| content));
        let used: Vec<_> =
            named.copied().chain(self.open.values().map(|open| open.content)).collect();
        self.contents.retain(|content, _| used.contains(content));
    }

    /// An operation was under way in a crash: it may have got anywhere.
    fn interrupt(&mut self, op: FileOp, luck: &mut Rng) {
        match op {
            FileOp::Write { file, at, bytes, .. } => {
                let content = self.content(file);
                for (number, sector) in bytes.chunks(SECTOR).enumerate() {
                    let at = offset(at) + number * SECTOR;
                    // A growing file is not looked at here: its end would be cut at any place.
                    if luck.happens(5_000) && at + sector.len() <= content.cached.len() {
                        put(&mut content.cached, at, sector);
                    }
                }
            }
            FileOp::Create { path, size, .. } => {
                if luck.happens(5_000) {
                    let _ = self.make(path, luck.below_u64(size));
                }
            }
            FileOp::Replace { path, bytes } => {
                if luck.happens(5_000) {
                    let _ = self.replace(path, bytes);
                }
            }
            FileOp::Remove { path } => {
                if luck.happens(5_000) {
                    let _ = self.remove(path);
                }
            }
            FileOp::Read { .. }
            | FileOp::Flush { .. }
            | FileOp::Open { .. }
            | FileOp::Close { .. } => {}
        }
    }

    /// Of what is not durable, any sectors are lost, and removed names come back.
    fn lose_power(&mut self, luck: &mut Rng) {
        for (path, content) in std::mem::take(&mut self.removed) {
            if luck.happens(5_000) {
                self.names.entry(path).or_insert(content);
            }
        }
        for content in self.contents.values_mut() {
            for (at, sector) in content.dirty() {
                if luck.happens(5_000) {
                    put(&mut content.durable, at, &sector);
                }
            }
            content.cached.clone_from(&content.durable);
        }
    }
}

impl Content {
    /// The sectors that a power failure would lose, and where they begin.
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

    /// Starts an operation; it is over when its event comes.
    pub(super) fn start_file_op(&mut self, ring: usize, token: Token, op: FileOp) {
        let dirty = self.drive_of(ring).dirty_for(&op);
        let faults = &self.options.faults.disk;
        let spread = faults.latency_max.saturating_sub(faults.latency_min);
        let nanos = u64::try_from(spread.as_nanos()).unwrap_or(u64::MAX);
        let latency = std::time::Duration::from_nanos(self.disk_luck.below_u64(nanos));
        let at = self.now + faults.latency_min + latency;
        self.file_ops_started += 1;
        let under_way = UnderWay { ring, token, op, dirty };
        self.file_ops.insert(self.file_ops_started, under_way);
        self.schedule(at, Event::File(self.file_ops_started));
    }

    pub(super) fn finish_file_op(&mut self, number: u64) {
        // Those of a server that died are gone.
        let Some(UnderWay { ring, token, op, dirty }) = self.file_ops.remove(&number) else {
            return;
        };
        let error = self.misfortune_of(&op);
        let ip = self.servers[self.rings[ring].server].ip;
        let drive = self.drives.entry(ip).or_default();
        if let Some(open) = file_of(&op).and_then(|file| drive.open.get_mut(&file)) {
            open.busy -= 1;
        }
        let outcome = match error {
            None => drive.carry_out(op, dirty),
            Some(error) => {
                if let FileOp::Write { file, at, bytes, durable } = op {
                    let part = FileOp::Write { file, at, bytes: bytes[..].into(), durable };
                    drive.interrupt(part, &mut self.disk_luck);
                    FileOutcome::Written { bytes, result: Err(error) }
                } else {
                    op.refused(error)
                }
            }
        };
        self.rings[ring].filed.push_back((token, outcome));
    }

    /// Whether a fault ends an operation; a close always succeeds.
    fn misfortune_of(&mut self, op: &FileOp) -> Option<Errno> {
        let faults = &self.options.faults.disk;
        if matches!(op, FileOp::Close { .. }) {
            return None;
        }
        if matches!(op, FileOp::Create { .. } | FileOp::Replace { .. })
            && self.disk_luck.happens(faults.no_space)
        {
            return Some(Errno::NO_SPACE);
        }
        self.disk_luck.happens(faults.error).then_some(Errno::IO)
    }

    /// A server is gone, and with its power all that was not durable.
    pub(super) fn interrupt_files(&mut self, server: usize, power_fails: bool) {
        let ip = self.servers[server].ip;
        let all = std::mem::take(&mut self.file_ops).into_iter();
        let (under_way, others): (Vec<_>, Vec<_>) =
            all.partition(|(_, it)| self.rings[it.ring].server == server);
        self.file_ops.extend(others);
        let Some(drive) = self.drives.get_mut(&ip) else { return };
        for (_, UnderWay { op, .. }) in under_way {
            drive.interrupt(op, &mut self.disk_luck);
        }
        if power_fails {
            drive.lose_power(&mut self.disk_luck);
        }
        drive.open.clear();
        drive.forget_unnamed();
    }
}

const fn file_of(op: &FileOp) -> Option<File> {
    match op {
        FileOp::Write { file, .. }
        | FileOp::Read { file, .. }
        | FileOp::Flush { file }
        | FileOp::Close { file } => Some(*file),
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
