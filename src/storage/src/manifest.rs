//! The manifest: the last checkpoint of each partition of a shard, and the place in the write-ahead
//! log (WAL) where recovery starts.
//!
//! The file is a series of transactions. The first transaction holds the whole state, and each
//! checkpoint appends a transaction with its changes. When the file is twice as large as the state
//! that it describes, it is rewritten as one transaction. So the file shrinks with the state.
//!
//! A large transaction takes several frames, and counts only with its last frame. The state
//! includes each message id within a duplicate window, so a single frame could exceed the format's
//! 4 GiB, and building that frame would take three times the state's memory.
//!
//! Without the manifest the shard's data cannot be found, so there are two copies. They are written
//! and synced one after the other, so a crash tears at most one copy. For example, after a crash
//! copy A ends with transaction 41, and copy B with a torn 41. Opening uses A, and rewrites B from
//! it. A transaction counts as published once the first copy has it.
//!
//! A rewrite normally creates a third file, and the store's margin has room for that file. If the
//! room is gone, for example because another program has filled the disk, a copy is emptied and
//! then written again, while the other copy holds the state. A transaction that cannot be appended
//! is published by such a rewrite. So checkpoints go on for as long as the disk holds the state
//! twice.
//!
//! On a disk that holds less, one copy is left. That *lone* copy cannot be repaired, but damage to
//! it must not pass for a torn write: files have been deleted on the strength of its transactions.
//! So an empty transaction follows each checkpoint, and the outdated copy is made unreadable. If 41
//! is invalid and a frame of 42 follows, then 41 was synced, and the store does not open.
//!
//! A copy that the store has emptied or made unreadable is *vacant*. The next start must not call
//! it corrupt, or an operator would replace a disk that was only full.
//!
//! The manifest is also the root of trust of an encrypted store: a file may be unencrypted only if
//! the manifest says so.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::checkpoint::{Edit, Image};
use crate::cow_map::CowMap;
use crate::error::{Error, Result, Undecodable};
use crate::frame::{
    Codec, FILE_HEADER, FRAME_HEADER, FileKind, FrameError, Place, Sealer, frame_kind, frame_len,
    is_unencrypted,
};
use crate::io::{Access, File, Fs};
use crate::wal::{Cursor, LogState};
use crate::{PartitionId, Verification};

const COPIES: [&str; 2] = ["manifest-a", "manifest-b"];
const TEMPORARY: &str = "manifest-new";
/// Replaces the file header of an outdated copy. A faulty disk could produce zeros, but not this.
const VACANT_MARK: &[u8; FILE_HEADER] = b"outdated copy: the disk was full";
/// The kind of a transaction's last frame.
const LAST: u8 = 1;
/// The kind of its earlier frames.
const CONTINUED: u8 = 2;
/// A frame ends with the update that reaches this size, and an update with the edit that does.
const FRAME_BYTES: usize = 256 << 10;
/// About how many bytes a partition's id and [`LogState`] take, without the hard state.
const PARTITION_BYTES: usize = 64;

/// A shard's open manifest. All methods block.
pub(crate) struct Manifest {
    directory: PathBuf,
    codec: Codec,
    contents: Contents,
    /// `None` for a copy that lacks transactions, for example because the disk was full.
    copies: [Option<Copy>; 2],
    /// A copy up to this length is not rewritten to save space, unless the disk is nearly full.
    bytes_min: u64,
    /// Set while a copy is empty because of [`Self::release_space`]: the bytes that must remain
    /// free when that copy is written again.
    released_bytes: Option<u64>,
    /// Set while there is a lone copy: its sequence after the last [`Self::protect_lone_copy`].
    protected_sequence: Option<u64>,
    was_outdated: bool,
    predates_key: bool,
}

/// The part of a transaction that belongs to the whole shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardState {
    pub(crate) wal_id: u64,
    /// Where recovery starts to replay the WAL.
    pub(crate) start: Cursor,
    /// The last WAL file that existed.
    pub(crate) last_file: u64,
    /// Identifies the checkpointed state of the subject index's database.
    pub(crate) subjects_root: Vec<u8>,
    /// The WAL or the manifest may still hold a copy of a securely erased message, so their files
    /// must be replaced.
    pub(crate) needs_scrub: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Update {
    Partition(PartitionId, LogState, Vec<Edit>),
    Remove(PartitionId),
}

/// A partition's checkpointed state, as a key-value map. The partition's log reads it, and the
/// checkpoint's worker thread changes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedImage(Arc<Mutex<Image>>);

struct Contents {
    /// The number of transactions so far.
    sequence: u64,
    shard: ShardState,
    partitions: BTreeMap<PartitionId, (LogState, SharedImage)>,
}

struct Copy {
    file: File,
    id: u64,
    sealer: Sealer,
    len: u64,
}

/// A copy as it was found. Its frames have been verified, but not applied: the state can take most
/// of the server's memory, so only one copy is [replayed](Self::replay).
struct Loaded {
    /// The number of its last whole transaction.
    sequence: u64,
    codec: Codec,
    copy: Copy,
    /// The last valid transaction is followed by bytes that are torn or corrupt.
    has_invalid_tail: bool,
    /// The length of the file, with that tail.
    size: u64,
    /// Some transaction is encrypted with an old key.
    is_outdated: bool,
    predates_key: bool,
}

/// Why a copy cannot be loaded.
#[derive(Debug)]
enum Unusable {
    /// The file is empty, or begins with [`VACANT_MARK`].
    Vacant(PathBuf),
    Failed(Error),
}

impl Manifest {
    /// Writes a new manifest, replacing any other in the directory.
    pub(crate) fn create(
        fs: &Fs,
        codec: &Codec,
        directory: &Path,
        sequence: u64,
        shard: ShardState,
        partitions: BTreeMap<PartitionId, (LogState, SharedImage)>,
    ) -> Result<()> {
        let mut manifest = Self {
            directory: directory.into(),
            codec: codec.clone(),
            contents: Contents { sequence, shard, partitions },
            copies: [None, None],
            bytes_min: 0,
            released_bytes: None,
            protected_sequence: None,
            was_outdated: false,
            predates_key: false,
        };
        manifest.rewrite(fs, &[0, 1])
    }

    /// Loads the newer copy, and repairs the other.
    pub(crate) fn open(fs: &Fs, codec: &Codec, directory: &Path, bytes_min: u64) -> Result<Self> {
        fs.remove(&directory.join(TEMPORARY))?;
        let loaded = load_copies(fs, codec, directory);
        let newest = choose(&loaded)?;
        let sequences =
            loaded.each_ref().map(|result| result.as_ref().ok().map(|copy| copy.sequence));
        let was_outdated = loaded.iter().flatten().any(|copy| copy.is_outdated);
        let predates_key = loaded.iter().flatten().any(|copy| copy.predates_key);
        let contents = loaded[newest].as_ref().expect("the chosen copy was loaded").replay()?;
        let mut copies = [None, None];
        let mut is_clean = sequences[0] == sequences[1];
        for (index, loaded) in loaded.into_iter().enumerate() {
            // A copy that is behind or unreadable stays `None`, until it is rewritten.
            if sequences[index] != sequences[newest] {
                continue;
            }
            let Ok(loaded) = loaded else { continue };
            if loaded.has_invalid_tail {
                loaded.copy.file.truncate(loaded.copy.len)?;
            }
            // After a process crash, appended transactions may only be in the page cache. A new
            // shard's copy has none, and was synced before it got its name.
            if loaded.sequence > 0 || loaded.has_invalid_tail {
                loaded.copy.file.sync()?;
            }
            is_clean &= !loaded.has_invalid_tail;
            copies[index] = Some(loaded.copy);
        }
        fs.sync_directory(directory)?;
        let mut manifest = Self {
            directory: directory.into(),
            codec: codec.clone(),
            contents,
            copies,
            bytes_min,
            released_bytes: None,
            protected_sequence: None,
            was_outdated,
            predates_key,
        };
        // A manifest from before the key was set is not rewritten here. That would encrypt it, and
        // an encrypted manifest cannot refer to the unencrypted WAL. The caller replaces both.
        if (!is_clean || was_outdated) && !predates_key {
            // The newest copy is replaced last, so that a crash in between leaves it intact.
            unless_full(manifest.rewrite(fs, &[1 - newest, newest]))?;
        }
        Ok(manifest)
    }

    /// Loads the newer copy for reading only, if one is usable. Adds what is damaged or vacant to
    /// `found`.
    pub(crate) fn inspect(
        fs: &Fs,
        codec: &Codec,
        directory: &Path,
        found: &mut Verification,
    ) -> Result<Option<Self>> {
        let Verification { errors, vacant_manifests, .. } = found;
        let loaded = load_copies(fs, codec, directory);
        let newest = match choose(&loaded) {
            Err(error) if !matches!(error, Error::Corruption { .. }) && !error.is_not_found() => {
                return Err(error);
            }
            // Neither copy has an error of its own.
            Err(error) if loaded.iter().all(|copy| matches!(copy, Err(Unusable::Vacant(_)))) => {
                errors.push(error);
                return Ok(None);
            }
            newest => newest.ok(),
        };
        let sequence = loaded.iter().flatten().map(|copy| copy.sequence).max().unwrap_or(0);
        for copy in &loaded {
            match copy {
                Err(Unusable::Vacant(path)) => vacant_manifests.push(path.clone()),
                Err(Unusable::Failed(error)) => errors.push(error.clone()),
                // Say the newest copy ends with transaction 41. A crash can leave an invalid tail
                // after 41 (a torn 42), or after 40 in the other copy (a torn 41). An invalid tail
                // after 39 is corruption. So is any invalid tail if `choose` has found no usable
                // copy.
                Ok(Loaded { has_invalid_tail: true, sequence: last, copy, .. })
                    if newest.is_none() || last + 1 < sequence =>
                {
                    errors.push(FrameError::Invalid.at(copy.file.path(), copy.len));
                }
                Ok(_) => {}
            }
        }
        let Some(loaded) = newest.and_then(|index| loaded[index].as_ref().ok()) else {
            return Ok(None);
        };
        let contents = match loaded.replay() {
            Err(error @ Error::Corruption { .. }) => {
                errors.push(error);
                return Ok(None);
            }
            // A failed read says nothing about the copy, and `None` can make a server give its
            // store up.
            result => result?,
        };
        Ok(Some(Self {
            directory: directory.into(),
            codec: codec.clone(),
            contents,
            copies: [None, None],
            bytes_min: 0,
            released_bytes: None,
            protected_sequence: None,
            was_outdated: loaded.is_outdated,
            predates_key: loaded.predates_key,
        }))
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) const fn sequence(&self) -> u64 {
        self.contents.sequence
    }

    pub(crate) const fn shard(&self) -> &ShardState {
        &self.contents.shard
    }

    /// About how many bytes a copy takes just after a rewrite.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.contents.encoded_bytes() as u64
    }

    /// Whether the manifest was encrypted with an old key when it was loaded.
    pub(crate) const fn was_outdated(&self) -> bool {
        self.was_outdated
    }

    /// Whether the manifest is unencrypted although the store now has a key. The caller must then
    /// replace it, together with its WAL.
    pub(crate) const fn predates_key(&self) -> bool {
        self.predates_key
    }

    /// The codec of the manifest's WAL, and of the batches that the entries there refer to.
    pub(crate) fn wal_codec(&self) -> Codec {
        if self.predates_key { Codec::default() } else { self.codec.clone() }
    }

    pub(crate) fn partitions(
        &self,
    ) -> impl Iterator<Item = (PartitionId, &LogState, &SharedImage)> {
        self.contents.partitions.iter().map(|(id, (state, image))| (*id, state, image))
    }

    /// Publishes a transaction. `images` has the images of partitions that may be new, and `tables`
    /// the new tables of updated partitions. After `DiskFull` nothing was published; after any
    /// other error the outcome is unknown.
    pub(crate) fn commit(
        &mut self,
        fs: &Fs,
        shard: ShardState,
        updates: Vec<Update>,
        images: &BTreeMap<PartitionId, SharedImage>,
        tables: BTreeMap<PartitionId, CowMap>,
    ) -> Result<()> {
        if !unless_full(self.append(&shard, &updates, &tables))? {
            // The logs read their images, which must not change if the rewrite fails too.
            let mut next = self.contents.detached();
            next.commit(shard.clone(), updates.clone(), &BTreeMap::new(), tables.clone());
            self.publish_by_rewrite(fs, next)?;
        }
        self.contents.commit(shard, updates, images, tables);
        Ok(())
    }

    /// Rewrites the copies that lack transactions or hold too many obsolete bytes, or both copies
    /// if `is_forced`. Returns false if the disk is too full for that.
    pub(crate) fn compact(&mut self, fs: &Fs, is_forced: bool) -> Result<bool> {
        let state = self.state_bytes();
        // The free space that would remain during a rewrite.
        let spare = fs.free_space(&self.directory)?.saturating_sub(state);
        // On a full disk, appends would use up the room for the rewrite long before a copy has
        // doubled. So the obsolete bytes of both copies may take only half as much as is spare.
        let len_max =
            (2 * state).max(self.bytes_min).min(state + (spare / 4).max(self.bytes_min / 2));
        let is_due = |index: &usize| match &self.copies[*index] {
            Some(copy) => is_forced || copy.len > len_max,
            None => self.released_bytes.is_none_or(|released| spare >= released),
        };
        let mut due: Vec<_> = (0..COPIES.len()).filter(is_due).collect();
        // A current copy can be emptied only once the other copy is current too.
        due.sort_by_key(|index| self.copies[*index].is_some());
        let is_compacted = unless_full(self.rewrite(fs, &due))?;
        self.protect_lone_copy(fs)?;
        Ok(is_compacted)
    }

    /// Tries to leave `bytes` free on a disk that has no other space left for the WAL. Without the
    /// WAL no removal can commit, so this gives up one copy if rewrites do not free enough.
    /// [`Self::compact`] restores that copy once there is room.
    pub(crate) fn release_space(&mut self, fs: &Fs, bytes: u64) -> Result<()> {
        self.compact(fs, false)?;
        if fs.free_space(&self.directory)? >= bytes {
            return Ok(());
        }
        let index = usize::from(self.copies[0].is_some());
        if self.empty(fs, index, self.bytes_min)? {
            self.released_bytes = Some(bytes);
        }
        self.protect_lone_copy(fs)
    }

    /// If only one copy is current, lets the next start detect damage to that copy.
    fn protect_lone_copy(&mut self, fs: &Fs) -> Result<()> {
        let Some(missing) = self.copies.iter().position(Option::is_none) else {
            self.protected_sequence = None;
            return Ok(());
        };
        let path = self.directory.join(COPIES[missing]);
        match self.protected_sequence {
            Some(sequence) if sequence == self.contents.sequence => return Ok(()),
            Some(_) => {}
            None => tracing::warn!(
                "{}: the disk has no room for this copy of the manifest. Delete or purge a \
                 stream now, or add space: consumers can use up the rest, and removals then wait",
                path.display()
            ),
        }
        // The outdated copy would be chosen if the lone copy became unreadable. It keeps its
        // length, because the next rewrite needs that space.
        match fs.open(&path, Access::Cached) {
            Ok((file, len)) if len > 0 => {
                if !unless_full(file.write(0, VACANT_MARK))? {
                    // A copy-on-write file system needs space even to overwrite.
                    file.truncate(0)?;
                }
                file.sync()?;
            }
            Err(error) if !error.is_not_found() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        let shard = self.contents.shard.clone();
        if unless_full(self.append(&shard, &[], &BTreeMap::new()))? {
            self.contents.sequence += 1;
        }
        self.protected_sequence = Some(self.contents.sequence);
        Ok(())
    }

    /// Appends the next transaction to the current copies. After `DiskFull` no copy has it.
    fn append(
        &mut self,
        shard: &ShardState,
        updates: &[Update],
        tables: &BTreeMap<PartitionId, CowMap>,
    ) -> Result<()> {
        let head = encode(Vec::new(), &(self.contents.sequence + 1, shard));
        let old_tables = self.contents.tables_before(updates);
        let mut is_published = false;
        for slot in &mut self.copies {
            let Some(copy) = slot else { continue };
            let pieces = updates
                .iter()
                .zip(&old_tables)
                .flat_map(|(update, old)| update.pieces(old, tables));
            match copy.append(&head, pieces) {
                Ok(()) => is_published = true,
                // The other copy has published the transaction. `compact` rewrites this one later.
                Err(error) if error.is_disk_full() && is_published => *slot = None,
                Err(error) => return Err(error),
            }
        }
        assert!(is_published, "one copy is always current");
        Ok(())
    }

    /// Publishes the next transaction by writing `next`, the state after that transaction, to one
    /// copy. The other copy holds the earlier state meanwhile, and is then out of date.
    fn publish_by_rewrite(&mut self, fs: &Fs, next: Contents) -> Result<()> {
        let index = usize::from(self.copies[0].is_some());
        let current = std::mem::replace(&mut self.contents, next);
        let result = self.rewrite(fs, &[index]);
        self.contents = current;
        result.map(|()| self.copies[1 - index] = None)
    }

    fn rewrite(&mut self, fs: &Fs, copies: &[usize]) -> Result<()> {
        for &index in copies {
            let bytes = self.state_bytes();
            let free = fs.free_space(&self.directory)?;
            let old_file = self.copies[index].as_ref().map(|copy| copy.file.clone());
            // An attempt that cannot succeed would fill the disk, and fail other shards' writes.
            if free >= bytes && unless_full(self.replace(fs, index))? {
                // The shard closes the old file later, and the next rewrite needs its space now. An
                // error must not be returned, because the new file may have published a
                // transaction.
                if let Some(file) = old_file.filter(|_| free < 2 * bytes) {
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "closing frees the space too"
                    )]
                    let _ = file.truncate(0);
                }
            } else if self.empty(fs, index, bytes.saturating_sub(free))? {
                self.replace(fs, index)?;
            } else {
                return Err(Error::DiskFull { path: self.directory.join(COPIES[index]) });
            }
        }
        Ok(())
    }

    /// Writes the state to a new file, which then replaces a copy.
    fn replace(&mut self, fs: &Fs, index: usize) -> Result<()> {
        let temporary = self.directory.join(TEMPORARY);
        let path = self.directory.join(COPIES[index]);
        // The checksum of each frame covers the file's id. The id differs between the two copies
        // and changes with the sequence, so stale frames of an earlier file are invalid in this
        // file.
        let id = self.contents.shard.wal_id ^ (self.contents.sequence << 1 | index as u64);
        let written = Copy::create(fs, &self.codec, &temporary, id, &self.contents);
        let copy = written.and_then(|copy| fs.rename(&temporary, &path).map(|()| copy));
        let copy = copy.inspect_err(|_| fs.discard(&temporary))?;
        fs.sync_directory(&self.directory)?;
        let (file, _) = fs.open(&path, Access::Cached)?;
        if self.copies[index].replace(Copy { file, ..copy }).is_none() {
            self.released_bytes = None;
        }
        Ok(())
    }

    /// Empties a copy's file, if the other copy is current and that frees at least `bytes_min`.
    /// Returns whether it did.
    fn empty(&mut self, fs: &Fs, index: usize, bytes_min: u64) -> Result<bool> {
        if self.copies[1 - index].is_none() {
            return Ok(false);
        }
        let file = match fs.open(&self.directory.join(COPIES[index]), Access::Cached) {
            Ok((file, len)) if len >= bytes_min => file,
            Err(error) if !error.is_not_found() => return Err(error),
            Ok(_) | Err(_) => return Ok(false),
        };
        self.copies[index] = None;
        file.truncate(0)?;
        // A journaling file system reuses the blocks only once the truncation is durable.
        file.sync()?;
        Ok(true)
    }
}

impl SharedImage {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Image> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether both handles refer to one image. A partition that reuses an id has a new image.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn set_table(&self, table: CowMap) {
        let old = std::mem::replace(&mut self.lock().table, table);
        // Freeing can take long, and a shard must not wait for the lock meanwhile.
        drop(old);
    }
}

impl Update {
    /// The update as the file stores it: [`split`] into pieces, and with the edits that lead from
    /// `old_table` to the partition's table in `tables`.
    fn pieces<'a>(
        &'a self,
        old_table: &'a CowMap,
        tables: &'a BTreeMap<PartitionId, CowMap>,
    ) -> Box<dyn Iterator<Item = Self> + 'a> {
        match self {
            Self::Remove(id) => Box::new(std::iter::once(Self::Remove(*id))),
            Self::Partition(id, state, edits) => {
                let changes = tables.get(id).unwrap_or(old_table).changes_since(old_table);
                Box::new(split(
                    *id,
                    state,
                    changes.map(Edit::of_table).chain(edits.iter().cloned()),
                ))
            }
        }
    }
}

impl Contents {
    /// Applies the next transaction. See [`Manifest::commit`].
    fn commit(
        &mut self,
        shard: ShardState,
        updates: Vec<Update>,
        images: &BTreeMap<PartitionId, SharedImage>,
        tables: BTreeMap<PartitionId, CowMap>,
    ) {
        self.sequence += 1;
        self.shard = shard;
        for update in updates {
            self.apply(update, images);
        }
        for (id, table) in tables {
            // The transaction may have removed the partition after its update.
            if let Some((_, image)) = self.partitions.get(&id) {
                image.set_table(table);
            }
        }
    }

    /// The same state, in images that no log shares.
    fn detached(&self) -> Self {
        let partitions = self.partitions.iter().map(|(id, (state, image))| {
            let image = SharedImage(Arc::new(Mutex::new(image.lock().clone())));
            (*id, (state.clone(), image))
        });
        Self {
            sequence: self.sequence,
            shard: self.shard.clone(),
            partitions: partitions.collect(),
        }
    }

    fn apply(&mut self, update: Update, images: &BTreeMap<PartitionId, SharedImage>) {
        match update {
            Update::Remove(id) => {
                // The partition's log holds the image too. It is dropped later and on the shard,
                // which would then free the whole table at once.
                if let Some((_, image)) = self.partitions.remove(&id) {
                    image.set_table(CowMap::default());
                }
            }
            Update::Partition(id, state, edits) => {
                let new = || (LogState::default(), images.get(&id).cloned().unwrap_or_default());
                let (stored, image) = self.partitions.entry(id).or_insert_with(new);
                *stored = state;
                let mut image = image.lock();
                for edit in edits {
                    image.apply(edit);
                }
            }
        }
    }

    /// For each update, the table that its partition has before it. A partition that reuses the id
    /// of a partition which an earlier update removes starts with an empty table.
    fn tables_before(&self, updates: &[Update]) -> Vec<CowMap> {
        let mut removed = BTreeSet::new();
        let table_before = |update: &Update| {
            let (Update::Partition(id, ..) | Update::Remove(id)) = update;
            let stored = self.partitions.get(id).filter(|_| !removed.contains(id));
            if matches!(update, Update::Remove(_)) {
                removed.insert(*id);
            }
            stored.map(|(_, image)| image.lock().table.clone()).unwrap_or_default()
        };
        updates.iter().map(table_before).collect()
    }

    /// The updates that create this state. They come from clones of the images, so that a shard
    /// never waits for a lock while the worker thread writes them.
    fn updates(&self) -> impl Iterator<Item = Update> {
        self.partitions
            .iter()
            .flat_map(|(id, (state, image))| split(*id, state, image.lock().clone().into_edits()))
    }

    /// About how many bytes those updates take.
    fn encoded_bytes(&self) -> usize {
        let bytes = |(state, image): &(LogState, SharedImage)| {
            PARTITION_BYTES + state.hard_state.len() + image.lock().encoded_bytes()
        };
        self.shard.subjects_root.len() + self.partitions.values().map(bytes).sum::<usize>()
    }

    /// Applies the payload of a frame to `contents`, or starts from it.
    fn decode(contents: Option<Self>, payload: &[u8]) -> Result<Self, Undecodable> {
        let ((sequence, shard), mut rest) = postcard::take_from_bytes(payload)?;
        let partitions = contents.map(|earlier| earlier.partitions).unwrap_or_default();
        let mut contents = Self { sequence, shard, partitions };
        while !rest.is_empty() {
            let update;
            (update, rest) = postcard::take_from_bytes(rest)?;
            contents.apply(update, &BTreeMap::new());
        }
        Ok(contents)
    }
}

impl Copy {
    fn create(fs: &Fs, codec: &Codec, path: &Path, id: u64, contents: &Contents) -> Result<Self> {
        let file = fs.create(path, Access::Cached)?;
        file.write(0, &FileKind::Manifest.header(id))?;
        let mut copy = Self { file, id, sealer: codec.sealer(), len: FILE_HEADER as u64 };
        let head = encode(Vec::new(), &(contents.sequence, &contents.shard));
        copy.append(&head, contents.updates())?;
        Ok(copy)
    }

    /// Appends a transaction. Each frame begins with `head`: the sequence and the [`ShardState`].
    fn append(&mut self, head: &[u8], updates: impl Iterator<Item = Update>) -> Result<()> {
        let (mut updates, mut offset) = (updates.peekable(), self.len);
        loop {
            let mut payload = head.to_vec();
            while let Some(update) = updates.next_if(|_| payload.len() - head.len() < FRAME_BYTES) {
                payload = encode(payload, &update);
            }
            let kind = if updates.peek().is_some() { CONTINUED } else { LAST };
            let mut frame = Vec::new();
            self.sealer.append(&mut frame, kind, Place { file: self.id, offset }, &payload);
            // Cut off whatever a failed write has left, so that the copy still ends with a whole
            // transaction.
            if let Err(error) = self.file.write(offset, &frame) {
                self.file.truncate(self.len)?;
                self.file.sync()?;
                return Err(error);
            }
            offset += frame.len() as u64;
            if kind == LAST {
                break;
            }
        }
        self.file.sync()?;
        self.len = offset;
        Ok(())
    }
}

impl Loaded {
    /// Applies the copy's whole transactions, with one frame in memory at a time.
    fn replay(&self) -> Result<Contents> {
        let Copy { file, id, len, .. } = &self.copy;
        let (mut contents, mut offset) = (None, FILE_HEADER as u64);
        while offset < *len {
            let mut bytes = read_frame(file, offset, *len)?;
            let frame = self.codec.open(Place { file: *id, offset }, &mut bytes);
            let frame = frame.map_err(|error| error.at(file.path(), offset))?;
            let decoded = Contents::decode(contents, &bytes[frame.payload]);
            contents = Some(decoded.map_err(|_| malformed(file.path(), offset))?);
            offset += frame.len as u64;
        }
        Ok(contents.expect("a loaded copy has a transaction"))
    }

    /// Whether the invalid tail begins with a transaction that was synced. A crash can leave any
    /// frames of the transaction that it tears, but no frame of a later transaction.
    fn has_corrupt_tail(&self) -> Result<bool> {
        let Copy { file, id, len, .. } = &self.copy;
        // The damage may include the length of a frame, so a frame can begin at any byte.
        for start in (*len..self.size).step_by(FRAME_BYTES) {
            let window = file.read(start, FRAME_BYTES + FRAME_HEADER - 1)?;
            for (offset, header) in (start..).zip(window.windows(FRAME_HEADER)) {
                if !matches!(frame_kind(header), LAST | CONTINUED) || frame_len(header).is_none() {
                    continue;
                }
                let mut bytes = read_frame(file, offset, self.size)?;
                if let Ok(frame) = self.codec.open(Place { file: *id, offset }, &mut bytes)
                    && let Ok(sequence) = postcard::from_bytes::<u64>(&bytes[frame.payload])
                    && sequence > self.sequence + 1
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

impl Unusable {
    /// The error to report if neither copy can be loaded.
    ///
    /// A server gives up a store for corruption, and takes a shard without either file for unused.
    /// So the least conclusive error wins: if A is corrupt and opening B has failed for a lack of
    /// descriptors, B may be intact.
    fn error_of_both(copies: [&Self; 2]) -> Error {
        let ranked = copies.map(|copy| match copy {
            Self::Failed(error) if error.is_not_found() => (3, error.clone()),
            // The store vacates a copy only while the other copy is current.
            Self::Vacant(path) => {
                (2, Error::corruption(path, 0, "neither copy of the manifest has a checkpoint"))
            }
            Self::Failed(error @ Error::Corruption { .. }) => (1, error.clone()),
            Self::Failed(error) => (0, error.clone()),
        });
        ranked.into_iter().min_by_key(|(rank, _)| *rank).expect("there are two copies").1
    }
}

impl From<Error> for Unusable {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Divides a partition's edits among updates of about [`FRAME_BYTES`]. Without edits there is still
/// one update, for `state`.
fn split(
    id: PartitionId,
    state: &LogState,
    edits: impl IntoIterator<Item = Edit>,
) -> impl Iterator<Item = Update> {
    let (mut edits, mut is_first) = (edits.into_iter(), true);
    std::iter::from_fn(move || {
        let (mut piece, mut bytes) = (Vec::new(), 0);
        while bytes < FRAME_BYTES
            && let Some(edit) = edits.next()
        {
            bytes += edit.size();
            piece.push(edit);
        }
        (std::mem::take(&mut is_first) || !piece.is_empty())
            .then(|| Update::Partition(id, state.clone(), piece))
    })
}

/// Loads both copies. An unencrypted copy beside an encrypted copy is rejected: it is either left
/// over from the first start with a key, or forged.
fn load_copies(fs: &Fs, codec: &Codec, directory: &Path) -> [Result<Loaded, Unusable>; 2] {
    let loaded = COPIES.map(|name| load(fs, codec, &directory.join(name)));
    let is_converted = loaded.iter().flatten().any(|copy| !copy.predates_key);
    loaded.map(|copy| match copy {
        Ok(loaded) if loaded.predates_key && is_converted => {
            Err(Error::corruption(loaded.copy.file.path(), 0, "it is not encrypted").into())
        }
        copy => copy,
    })
}

fn load(fs: &Fs, codec: &Codec, path: &Path) -> Result<Loaded, Unusable> {
    let (file, size) = fs.open(path, Access::Cached)?;
    let start = file.read(0, FILE_HEADER + FRAME_HEADER)?;
    if size == 0 || start.starts_with(VACANT_MARK) {
        return Err(Unusable::Vacant(path.into()));
    }
    let id = FileKind::Manifest.parse_header(path, &start)?;
    let predates_key = codec.fingerprint() != 0 && is_unencrypted(&start[FILE_HEADER..]);
    let codec = if predates_key { Codec::default() } else { codec.clone() };
    // The number of the last whole transaction, and the offset behind it.
    let mut last = None;
    let mut offset = FILE_HEADER as u64;
    let mut is_outdated = false;
    while offset < size {
        let mut bytes = read_frame(&file, offset, size)?;
        let frame = match codec.open(Place { file: id, offset }, &mut bytes) {
            Ok(frame) => frame,
            Err(FrameError::Invalid) => break,
            Err(error) => return Err(error.at(path, offset).into()),
        };
        let sequence: u64 =
            postcard::from_bytes(&bytes[frame.payload]).map_err(|_| malformed(path, offset))?;
        is_outdated |= frame.is_outdated;
        offset += frame.len as u64;
        if frame.kind != CONTINUED {
            last = Some((sequence, offset));
        }
    }
    let (sequence, len) = last.ok_or_else(|| FrameError::Invalid.at(path, offset))?;
    let copy = Copy { file, id, sealer: codec.sealer(), len };
    let has_invalid_tail = len < size;
    Ok(Loaded { sequence, codec, copy, has_invalid_tail, size, is_outdated, predates_key })
}

/// The bytes of the frame at `offset`. They are empty, and so no valid frame, if the frame's header
/// is invalid or the frame would reach beyond `end`.
fn read_frame(file: &File, offset: u64, end: u64) -> Result<Vec<u8>> {
    match frame_len(&file.read(offset, FRAME_HEADER)?) {
        Some(len) if offset + len as u64 <= end => file.read(offset, len),
        Some(_) | None => Ok(Vec::new()),
    }
}

fn malformed(path: &Path, offset: u64) -> Error {
    Error::corruption(path, offset, "malformed transaction")
}

/// The index of the newest copy. It is an error if a published transaction may be missing from
/// both.
fn choose(loaded: &[Result<Loaded, Unusable>; 2]) -> Result<usize> {
    for unusable in loaded.iter().filter_map(|result| result.as_ref().err()) {
        match unusable {
            Unusable::Vacant(path) => tracing::warn!(
                "{}: this copy of the manifest is empty or outdated, as after a full disk",
                path.display()
            ),
            Unusable::Failed(
                error @ (Error::UnsupportedVersion { .. } | Error::WrongKey { .. }),
            ) => return Err(error.clone()),
            Unusable::Failed(error) => {
                tracing::warn!("A copy of the manifest is unusable: {error}");
            }
        }
    }
    let (newest, chosen) = match loaded {
        [Ok(a), Ok(b)] if b.sequence > a.sequence => (1, b),
        [Ok(a), _] => (0, a),
        [Err(_), Ok(b)] => (1, b),
        [Err(a), Err(b)] => return Err(Unusable::error_of_both([a, b])),
    };
    // A crash tears only one copy. If both have an invalid tail after the same transaction, at
    // least one is corrupt, and the next transaction may have been published.
    let is_other_invalid = loaded[1 - newest]
        .as_ref()
        .is_ok_and(|other| other.has_invalid_tail && other.sequence == chosen.sequence);
    if chosen.has_invalid_tail && is_other_invalid {
        return Err(Error::corruption(
            chosen.copy.file.path(),
            chosen.copy.len,
            "both copies of the manifest are corrupt",
        ));
    }
    if chosen.has_corrupt_tail()? {
        return Err(Error::corruption(
            chosen.copy.file.path(),
            chosen.copy.len,
            "a transaction is corrupt, and the other copy of the manifest lacks it",
        ));
    }
    Ok(newest)
}

fn encode(payload: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, payload).expect("encoding into memory cannot fail")
}

/// Turns a full disk into `Ok(false)` and success into `Ok(true)`. Other errors pass through.
fn unless_full(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if error.is_disk_full() => Ok(false),
        result => result.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_ring::Errno;

    use super::*;

    #[test]
    fn the_least_conclusive_error_is_reported_for_two_unusable_copies() {
        let [a, b, c, d] = ["a", "b", "c", "d"].map(Path::new);
        let temporary = Error::io(a, "open", Errno::NO_DESCRIPTORS);
        let corrupt = Error::corruption(b, 0, "invalid file header");
        let vacant = Error::corruption(c, 0, "neither copy of the manifest has a checkpoint");
        let missing = Error::io(d, "open", Errno::NO_FILE);
        let copy = |error: &Error| match *error == vacant {
            true => Err(Unusable::Vacant(c.into())),
            false => Err(Unusable::Failed(error.clone())),
        };
        let errors = [&temporary, &corrupt, &vacant, &missing];
        for (index, expected) in errors.into_iter().enumerate() {
            for other in &errors[index..] {
                assert_eq!(choose(&[copy(expected), copy(other)]).as_ref(), Err(expected));
                assert_eq!(choose(&[copy(other), copy(expected)]).as_ref(), Err(expected));
            }
        }
    }
}
