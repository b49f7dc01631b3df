//! Executes file operations on a simulated disk, and injects its faults.
//!
//! Every operation that changes the disk is counted as a *mutation*. The count lets a test cut the
//! power during the n-th change, and tells a flush which writes it covers: only those that came
//! before it was submitted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::content::{Content, SECTOR};
use super::namespace::{Namespace, Node, parent};
use super::{DiskCounts, HALF};
use crate::file::{Access, Durable, PAGE};
use crate::generation::Generation;
use crate::sim::rng::{Rng, scramble};
use crate::{Errno, File, FileOp, FileOutcome, OwnedFile};

/// File descriptors start far above socket descriptors, to expose mix-ups.
const FILE_FIRST: i32 = 1 << 20;

type PathFilter = Box<dyn Fn(&Path) -> bool + Send>;

/// The files of one machine.
pub(super) struct Drive {
    pub(super) names: Namespace,
    inodes: BTreeMap<u64, Inode>,
    open: BTreeMap<File, Open>,
    created: u64,
    opened: i32,
    /// Unlinks since unreachable inodes were last dropped.
    unlinks: usize,
    pub(super) rng: Rng,
    pub(super) counts: DiskCounts,
    /// Free space in bytes; `None` is unlimited.
    pub(super) free_space: Option<u64>,
    /// The share of operations that fail with an I/O error, per ten thousand.
    pub(super) error_rate: u32,
    /// The share of pages that are in the page cache, per ten thousand.
    pub(super) cached_rate: u32,
    /// Chooses those pages.
    cache_seed: u64,
    /// Selects the paths whose syncs succeed without making anything durable.
    pub(super) ignored_syncs: Option<PathFilter>,
    /// The mutations that complete before the power is cut.
    pub(super) power_left: Option<u64>,
    /// The power has been cut, and operations fail until `restart`.
    pub(super) is_off: bool,
    /// No operation that was submitted to a ring completes while this is set.
    pub(super) is_stalled: bool,
}

#[derive(Default)]
struct Inode {
    content: Content,
    /// The file's latest name.
    path: PathBuf,
    /// Names and descriptors. The space is freed with the last.
    references: usize,
}

#[derive(Clone, Copy)]
struct Open {
    inode: u64,
    access: Access,
    /// Operations in flight.
    busy: usize,
}

impl Drive {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            names: Namespace::default(),
            inodes: BTreeMap::new(),
            open: BTreeMap::new(),
            created: 0,
            opened: 0,
            unlinks: 0,
            cached_rate: 7_500,
            cache_seed: rng.fork("page cache").any(),
            rng,
            counts: DiskCounts::default(),
            free_space: None,
            error_rate: 0,
            ignored_syncs: None,
            power_left: None,
            is_off: false,
            is_stalled: false,
        }
    }

    /// Marks the operation's file as in use.
    ///
    /// # Panics
    /// If the file is not open, or is closed with an operation in flight.
    pub(super) fn claim(&mut self, op: &FileOp) {
        let Some(file) = file_of(op) else { return };
        let open = self.open.get_mut(&file);
        let open = open.unwrap_or_else(|| panic!("an operation on {file:?}, which is not open"));
        assert!(
            open.busy == 0 || !matches!(op, FileOp::Close { .. }),
            "{file:?} is closed with something in flight"
        );
        open.busy += 1;
    }

    pub(super) fn release(&mut self, op: &FileOp) {
        if let Some(open) = file_of(op).and_then(|file| self.open.get_mut(&file)) {
            open.busy -= 1;
        }
    }

    /// Executes an operation other than a `FileOp::Job`, which is a closure for a worker thread.
    ///
    /// `started` is the mutation count at the time when the operation was submitted. A flush makes
    /// only the writes up to that count durable.
    pub(super) fn run(&mut self, op: FileOp, started: u64) -> FileOutcome {
        let done = |result| FileOutcome::Done { result };
        let opened = |result| FileOutcome::Opened { result };
        match op {
            FileOp::Write { file, at, bytes, durable } => {
                let result = self.write(file, at, &bytes, durable);
                FileOutcome::Written { bytes, result }
            }
            FileOp::Read { file, at, mut bytes } => {
                let result = self.read(file, at, &mut bytes).map(|count| bytes.truncate(count));
                FileOutcome::Read { bytes, result }
            }
            FileOp::Flush { file } => done(self.flush(file, started)),
            FileOp::Create { path, size, access, .. } => {
                opened(self.create(&path, size).map(|inode| self.open(inode, access)))
            }
            FileOp::CreateEmpty { path, access } => {
                opened(self.create_empty(&path).map(|inode| self.open(inode, access)))
            }
            FileOp::Open { path, access } => {
                let inode = self.admit().and_then(|()| self.inode_at(&path));
                opened(inode.map(|inode| self.open(inode, access)))
            }
            FileOp::Close { file } => {
                self.close(file.id());
                done(Ok(()))
            }
            FileOp::Truncate { file, size } => done(self.truncate(file, size)),
            FileOp::Remove { path } => done(self.remove(&path)),
            FileOp::Replace { path, bytes } => done(self.replace(&path, &bytes)),
            FileOp::Rename { from, to } => done(self.rename(&from, &to)),
            FileOp::SyncDirectory { path } => done(self.sync_directory(&path)),
            FileOp::RemoveDirectory { path } => done(self.remove_directory(&path)),
            FileOp::Job { .. } => unreachable!("a job runs without the lock"),
        }
    }

    /// Applies a random part of an operation that a crash interrupted.
    pub(super) fn interrupt(&mut self, op: FileOp) {
        if self.is_off {
            return;
        }
        match op {
            FileOp::Write { file, at, bytes, .. } => {
                if let Ok(inode) = self.inode_of(file) {
                    self.tear(inode, offset(at), &bytes);
                }
            }
            FileOp::Create { path, size, .. } if self.names.file(&path).is_none() => {
                if let Some(Ok(inode)) = self.rng.happens(HALF).then(|| self.create_empty(&path)) {
                    let size = self.rng.below_u64(size + 1);
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "the power may fail before it"
                    )]
                    let _ = self.resize(inode, offset(size));
                }
            }
            op => {
                if self.rng.happens(HALF) {
                    self.run(op, 0);
                }
            }
        }
    }

    /// Closes all files, as the end of a process does. If the power fails or was cut before,
    /// anything that was not synced may also be lost.
    pub(super) fn restart(&mut self, power_fails: bool) {
        while let Some((&file, _)) = self.open.first_key_value() {
            self.close(file);
        }
        if power_fails || self.is_off {
            // The power failure can drop files, bring removed files back and change sizes. So the
            // references and the free space are worked out anew from what survives.
            let used = |drive: &Self| drive.files().iter().map(|(_, size)| size).sum::<u64>();
            let before = used(self);
            self.names.lose_power(&mut self.rng);
            for inode in self.inodes.values_mut() {
                inode.content.lose_power(&mut self.rng);
                inode.references = 0;
            }
            for (path, node) in self.names.tree(Path::new("")) {
                if let Some(inode) = node.file().and_then(|file| self.inodes.get_mut(&file)) {
                    inode.references += 1;
                    inode.path.clone_from(path);
                }
            }
            self.free_space =
                self.free_space.map(|free| (free + before).saturating_sub(used(self)));
        }
        self.is_off = false;
        self.power_left = None;
        self.drop_unreachable();
    }

    pub(super) fn content_at(&mut self, path: &Path) -> Option<&mut Content> {
        self.names.file(path).map(|inode| &mut self.inode(inode).content)
    }

    pub(super) fn files(&self) -> Vec<(PathBuf, u64)> {
        let files = self.names.tree(Path::new(""));
        files
            .filter_map(|(path, node)| Some((path.clone(), self.size(node.file()?) as u64)))
            .collect()
    }

    pub(super) fn read(&mut self, file: File, at: u64, bytes: &mut [u8]) -> Result<usize, Errno> {
        let inode = self.aligned(file, at, bytes)?;
        self.admit()?;
        let rest = self.inode(inode).content.bytes().get(offset(at)..).unwrap_or_default();
        let count = rest.len().min(bytes.len());
        bytes[..count].copy_from_slice(&rest[..count]);
        self.counts.read_bytes += count as u64;
        Ok(count)
    }

    /// Reads up to the first page that is not cached. Whether a page is cached follows from a hash
    /// and never changes, so a read that has just succeeded can be repeated, as on a real machine.
    pub(super) fn read_cached(&mut self, file: File, at: u64, bytes: &mut [u8]) -> usize {
        let mut count = 0;
        if let Ok(inode) = self.aligned(file, at, bytes)
            && !self.is_off
        {
            let is_missing = |page: &usize| {
                let hash = scramble(scramble(self.cache_seed ^ inode) ^ *page as u64);
                hash % 10_000 >= u64::from(self.cached_rate)
            };
            let start = offset(at);
            let end = self.size(inode).min(start + bytes.len());
            let missing = (start / PAGE..end.div_ceil(PAGE)).find(is_missing);
            let end = missing.map_or(end, |page| page * PAGE);
            let found = self.inode(inode).content.bytes().get(start..end).unwrap_or_default();
            count = found.len();
            bytes[..count].copy_from_slice(found);
        }
        self.counts.read_bytes += count as u64;
        self.counts.cache_hits += u64::from(count == bytes.len());
        self.counts.cache_misses += u64::from(count < bytes.len());
        count
    }

    pub(super) fn write(
        &mut self,
        file: File,
        at: u64,
        bytes: &[u8],
        durable: Durable,
    ) -> Result<(), Errno> {
        let inode = self.aligned(file, at, bytes)?;
        let at = offset(at);
        let was_off = self.is_off;
        let end = at + bytes.len();
        let admitted = self.mutate().and_then(|()| self.resize(inode, end.max(self.size(inode))));
        // A write that fails, or during which the power is cut, may still have reached some
        // sectors. If the power was off before, nothing is written.
        if admitted.is_err() && !was_off {
            self.tear(inode, at, bytes);
        }
        admitted?;
        let mutation = self.counts.mutations;
        self.counts.written_bytes += bytes.len() as u64;
        self.inode(inode).content.write(at, bytes, mutation);
        if durable != Durable::No && self.syncs_inode(inode) {
            self.inode(inode).content.sync_range(at..end);
        }
        Ok(())
    }

    /// Writes a random subset of the sectors, as far as there is space.
    fn tear(&mut self, inode: u64, mut at: usize, mut bytes: &[u8]) {
        // Each sector has a chance of 50 % or, in half of the calls, of 100 %.
        let rate = [HALF, 10_000][self.rng.below(2)];
        let mutation = self.counts.mutations;
        while !bytes.is_empty() {
            let (sector, rest) = bytes.split_at(bytes.len().min(SECTOR - at % SECTOR));
            let end = at + sector.len();
            if self.rng.happens(rate) && self.resize(inode, end.max(self.size(inode))).is_ok() {
                self.inode(inode).content.write(at, sector, mutation);
            }
            at = end;
            bytes = rest;
        }
    }

    fn flush(&mut self, file: File, started: u64) -> Result<(), Errno> {
        let inode = self.inode_of(file)?;
        let admitted = self.mutate();
        if admitted.is_ok() && self.syncs_inode(inode) {
            self.inode(inode).content.sync(started);
        } else if admitted.is_err() && !self.is_off {
            // As on Linux, a failed fsync marks all dirty sectors as clean although only some have
            // reached the disk. A retry then succeeds without writing the others.
            let mut rng = Rng::new(self.rng.any());
            self.inode(inode).content.fail_sync(&mut rng);
        }
        admitted
    }

    fn truncate(&mut self, file: File, size: u64) -> Result<(), Errno> {
        let inode = self.inode_of(file)?;
        self.mutate()?;
        self.resize(inode, offset(size))
    }

    fn create(&mut self, path: &Path, size: u64) -> Result<u64, Errno> {
        self.mutate()?;
        if self.names.file(path).is_some() {
            return Err(Errno::FILE_EXISTS);
        }
        self.link_durably(path, &vec![0; offset(size)])
    }

    fn replace(&mut self, path: &Path, bytes: &[u8]) -> Result<(), Errno> {
        self.mutate()?;
        self.link_durably(path, bytes).map(drop)
    }

    /// Creates or replaces the file at `path`, and syncs both its contents and the directory
    /// entries that lead to it.
    fn link_durably(&mut self, path: &Path, bytes: &[u8]) -> Result<u64, Errno> {
        self.allocate(bytes.len())?;
        self.counts.written_bytes += bytes.len() as u64;
        let created = self.names.create_parents(path);
        let inode = self.link_new(path);
        self.inode(inode).content.write(0, bytes, 0);
        if self.syncs(path) {
            self.inode(inode).content.sync(0);
        }
        for entry in created.into_iter().chain([path]) {
            if self.syncs(parent(entry)) {
                self.names.sync(parent(entry));
            }
        }
        Ok(inode)
    }

    fn create_empty(&mut self, path: &Path) -> Result<u64, Errno> {
        self.mutate()?;
        if let Some(inode) = self.names.file(path) {
            return self.resize(inode, 0).map(|()| inode);
        }
        self.names.create_parents(path);
        Ok(self.link_new(path))
    }

    fn link_new(&mut self, path: &Path) -> u64 {
        if let Some(replaced) = self.names.file(path) {
            self.unreference(replaced);
        }
        self.created += 1;
        self.inodes.insert(
            self.created,
            Inode { path: path.to_owned(), references: 1, ..Inode::default() },
        );
        self.names.link(path, Node::File(self.created));
        self.created
    }

    fn open(&mut self, inode: u64, access: Access) -> (OwnedFile, u64) {
        let file = File { fd: FILE_FIRST + self.opened, generation: Generation::SIMULATED };
        self.opened += 1;
        self.open.insert(file, Open { inode, access, busy: 0 });
        self.inode(inode).references += 1;
        (OwnedFile(file), self.size(inode) as u64)
    }

    fn close(&mut self, file: File) {
        if let Some(open) = self.open.remove(&file) {
            self.unreference(open.inode);
        }
    }

    fn remove(&mut self, path: &Path) -> Result<(), Errno> {
        self.mutate()?;
        let inode = self.inode_at(path)?;
        self.names.unlink(path);
        self.unreference(inode);
        Ok(())
    }

    fn rename(&mut self, from: &Path, to: &Path) -> Result<(), Errno> {
        self.mutate()?;
        let inode = self.inode_at(from)?;
        if let Some(replaced) = self.names.file(to) {
            self.unreference(replaced);
        }
        self.names.rename(from, to, inode);
        to.clone_into(&mut self.inode(inode).path);
        Ok(())
    }

    fn sync_directory(&mut self, path: &Path) -> Result<(), Errno> {
        self.mutate()?;
        if !self.names.is_directory(path) {
            return Err(Errno::NO_FILE);
        }
        if self.syncs(path) {
            self.names.sync(path);
        }
        // Finding the unreachable inodes takes a pass over all files, so wait until enough have
        // been unlinked.
        if self.unlinks * 8 > self.inodes.len() {
            self.drop_unreachable();
        }
        Ok(())
    }

    fn remove_directory(&mut self, path: &Path) -> Result<(), Errno> {
        if !self.names.is_directory(path) {
            return Err(Errno::NO_FILE);
        }
        let tree: Vec<_> = self.names.tree(path).map(|(path, node)| (path.clone(), node)).collect();
        for (path, node) in tree.into_iter().rev() {
            self.mutate()?;
            self.names.unlink(&path);
            if let Some(inode) = node.file() {
                self.unreference(inode);
            }
        }
        Ok(())
    }

    /// Fails if the power is off, or at the error rate.
    fn admit(&mut self) -> Result<(), Errno> {
        if self.is_off || self.rng.happens(self.error_rate) { Err(Errno::IO) } else { Ok(()) }
    }

    /// Admits and counts an operation that changes the disk.
    fn mutate(&mut self) -> Result<(), Errno> {
        self.counts.mutations += 1;
        if let Some(left) = &mut self.power_left {
            self.is_off |= *left == 0;
            *left = left.saturating_sub(1);
        }
        self.admit()
    }

    /// Counts a sync, and returns whether it has an effect.
    fn syncs(&mut self, path: &Path) -> bool {
        self.counts.syncs += 1;
        !self.ignored_syncs.as_ref().is_some_and(|matches| matches(path))
    }

    fn syncs_inode(&mut self, inode: u64) -> bool {
        let path = self.inode(inode).path.clone();
        self.syncs(&path)
    }

    fn allocate(&mut self, bytes: usize) -> Result<(), Errno> {
        if let Some(free_space) = &mut self.free_space {
            *free_space = free_space.checked_sub(bytes as u64).ok_or(Errno::NO_SPACE)?;
        }
        Ok(())
    }

    fn resize(&mut self, inode: u64, size: usize) -> Result<(), Errno> {
        let before = self.size(inode);
        self.allocate(size.saturating_sub(before))?;
        self.free_space = self.free_space.map(|free| free + before.saturating_sub(size) as u64);
        self.inode(inode).content.resize(size);
        Ok(())
    }

    fn unreference(&mut self, inode: u64) {
        self.inode(inode).references -= 1;
        if self.inode(inode).references == 0 {
            self.free_space = self.free_space.map(|free| free + self.size(inode) as u64);
            self.unlinks += 1;
        }
    }

    /// Frees the inodes of removed files. An inode stays while its removal is not durable, because
    /// a power failure could bring the file back.
    fn drop_unreachable(&mut self) {
        let reachable: BTreeSet<_> = self.names.reachable().collect();
        self.inodes.retain(|number, inode| inode.references > 0 || reachable.contains(number));
        self.unlinks = 0;
    }

    /// The file's inode, if the transfer has the alignment that its access mode needs.
    fn aligned(&self, file: File, at: u64, bytes: &[u8]) -> Result<u64, Errno> {
        let open = self.open.get(&file).ok_or(Errno::BAD_FILE)?;
        let is_aligned = at.is_multiple_of(PAGE as u64) && bytes.len().is_multiple_of(PAGE);
        if open.access == Access::Direct && !is_aligned {
            Err(Errno::INVALID)
        } else {
            Ok(open.inode)
        }
    }

    fn inode_of(&self, file: File) -> Result<u64, Errno> {
        self.open.get(&file).map(|open| open.inode).ok_or(Errno::BAD_FILE)
    }

    fn inode_at(&self, path: &Path) -> Result<u64, Errno> {
        self.names.file(path).ok_or(Errno::NO_FILE)
    }

    fn inode(&mut self, inode: u64) -> &mut Inode {
        self.inodes.get_mut(&inode).expect("a referenced inode exists")
    }

    fn size(&self, inode: u64) -> usize {
        self.inodes[&inode].content.bytes().len()
    }
}

const fn file_of(op: &FileOp) -> Option<File> {
    match op {
        FileOp::Write { file, .. }
        | FileOp::Read { file, .. }
        | FileOp::Flush { file }
        | FileOp::Truncate { file, .. } => Some(*file),
        FileOp::Close { file } => Some(file.id()),
        FileOp::Create { .. }
        | FileOp::CreateEmpty { .. }
        | FileOp::Open { .. }
        | FileOp::Remove { .. }
        | FileOp::Replace { .. }
        | FileOp::Rename { .. }
        | FileOp::SyncDirectory { .. }
        | FileOp::RemoveDirectory { .. }
        | FileOp::Job { .. } => None,
    }
}

fn offset(at: u64) -> usize {
    usize::try_from(at).unwrap_or(usize::MAX)
}
