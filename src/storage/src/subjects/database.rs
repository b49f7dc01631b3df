//! The shard's redb database of subjects, as a series of immutable snapshots. Everything here
//! blocks.
//!
//! The database changes only in checkpoints. Each checkpoint stores the database's `Root` in the
//! manifest.
//!
//! The shard must be able to read the last checkpoint while a worker writes the next one, and that
//! write can fail, for example on a full disk. A redb instance is unusable after a failed commit.
//! So each `Transaction` opens a new redb instance at the root of its parent snapshot. If the
//! commit succeeds, that instance becomes the next `Snapshot`. If it fails, the parent goes on
//! serving reads.
//!
//! The database has two tables. `partitions` has one `Record` for each partition. `rows` has the
//! blocks and pages of all partitions. These pages are unrelated to the pages of redb's file.
//!
//! Each row's key starts with a number from its partition's record, the *generation*. Clearing a
//! partition just gives it a new generation. Its old rows are garbage until the live rows are
//! copied to a new file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::{
    Database, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize};

use super::backend::{Backend, PageFile};
use super::block::Block;
use super::cache::{Address, Row};
use crate::error::{Error, Result};
use crate::frame::Codec;
use crate::io::Fs;

/// The state of the database after one commit.
pub(super) struct Snapshot {
    pub(super) root: Root,
    /// By partition id.
    pub(super) records: BTreeMap<u64, Record>,
    rows: ReadOnlyTable<Bytes, Bytes>,
    backend: Backend,
    _database: Database,
}

/// What the manifest stores in order to open the database at one commit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Root {
    pub(super) file_number: u64,
    file_id: u64,
    /// The bytes that one redb page takes in the file, with its checksum and encryption.
    slot_bytes: usize,
    /// The [`Codec::fingerprint`] of the file.
    pub(super) fingerprint: u64,
    commit: u64,
    /// The last generation assigned.
    pub(super) generation: u64,
    /// The size of the rows that no record refers to.
    pub(super) garbage_bytes: u64,
    /// For how many commits the name of a securely erased subject may have lingered in a free redb
    /// page; 0 if there is no such subject. The higher it gets, the sooner the live rows are copied
    /// to a new file.
    pub(super) erasure_age: u64,
    len: u64,
    /// redb's own header, which points to its tree. It is stored here and not in the file, so that
    /// a commit takes effect only together with its checkpoint.
    header: Vec<u8>,
}

/// The state of one partition's index.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// Identifies this state of the index. The partition's checkpoint has the same stamp, which
    /// shows that the two belong together.
    pub(super) stamp: u64,
    /// The key prefix of the partition's rows.
    pub(super) generation: u64,
    pub(super) subjects: u64,
    /// The size of the partition's rows.
    pub(super) bytes: u64,
    pub(super) coverage: Coverage,
}

/// Which messages an index has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Coverage {
    #[default]
    Complete,
    /// The index is being rebuilt, and has the messages below this sequence.
    Below(u64),
    /// The index must be rebuilt from the start.
    Unknown,
}

/// A commit in progress.
pub(super) struct Transaction {
    pub(super) root: Root,
    pub(super) records: BTreeMap<u64, Record>,
    transaction: WriteTransaction,
    backend: Backend,
    database: Database,
}

pub(super) type Bytes = &'static [u8];
pub(super) type RedbResult<T> = Result<T, redb::Error>;

const ROWS: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("rows");
const RECORDS: TableDefinition<'_, u64, Bytes> = TableDefinition::new("partitions");
/// The shard caches rows, so redb's cache is for branch pages and for buffering writes.
const CACHE_BYTES: usize = 2 << 20;

impl Snapshot {
    pub(super) fn open(fs: &Fs, directory: &Path, codec: &Codec, root: &[u8]) -> Result<Self> {
        let root: Root = postcard::from_bytes(root)
            .map_err(|_| Error::corruption(directory, 0, "invalid root of the subject index"))?;
        let path = file_path(directory, root.file_number);
        let codec = codec.for_file(root.fingerprint);
        let file = PageFile::open(fs, &path, codec, (root.file_id, root.slot_bytes, root.commit))?;
        let backend = Backend::new(file, &root.header, root.len, None);
        let open = || {
            let database = open_database(&backend)?;
            let records = read_records(&database)?;
            Self::new(root, records, backend.clone(), database)
        };
        open().map_err(|error| backend.explain(&error))
    }

    fn new(
        root: Root,
        records: BTreeMap<u64, Record>,
        backend: Backend,
        database: Database,
    ) -> RedbResult<Self> {
        let rows = database.begin_read()?.open_table(ROWS)?;
        Ok(Self { root, records, rows, backend, _database: database })
    }

    pub(super) fn file(&self) -> &PageFile {
        &self.backend.file
    }

    /// Runs `read`, and keeps new commits from reusing this snapshot's pages meanwhile. Returns
    /// `None` if they may have been reused already. For worker threads.
    pub(super) fn pinned<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let _pin = self.file().pin(self.root.commit)?;
        Some(read())
    }

    pub(super) fn read(&self, generation: u64, address: &Address) -> Result<Row> {
        let row = match address {
            Address::Block(subject) => {
                read_block(&self.rows, generation, subject).map(|block| Row::Block(Arc::new(block)))
            }
            Address::Page(first) => {
                read_page(&self.rows, generation, *first).map(|page| Row::Page(*first, page))
            }
        };
        row.map_err(|error| self.backend.explain(&error))
    }

    /// Starts the next commit in the same file.
    pub(super) fn begin(&self, codec: &Codec) -> Result<Transaction> {
        Transaction::new(self.backend.file.clone(), codec, self.root.clone(), self.records.clone())
    }
}

// redb commits when it is dropped, by which time a later commit may have reused this snapshot's
// pages. `detach` refuses that I/O.
impl Drop for Snapshot {
    fn drop(&mut self) {
        self.backend.detach();
    }
}

impl Transaction {
    /// Starts the first commit of a new file.
    pub(super) fn create(
        fs: &Fs,
        directory: &Path,
        codec: &Codec,
        (file_number, file_id): (u64, u64),
    ) -> Result<Self> {
        let file = PageFile::create(fs, &file_path(directory, file_number), codec, file_id)?;
        fs.sync_directory(directory)?;
        let slot_bytes = file.slot_bytes;
        let fingerprint = codec.fingerprint();
        let root = Root { file_number, file_id, slot_bytes, fingerprint, ..Root::default() };
        Self::new(file, codec, root, BTreeMap::new())
    }

    fn new(
        file: Arc<PageFile>,
        codec: &Codec,
        mut root: Root,
        records: BTreeMap<u64, Record>,
    ) -> Result<Self> {
        let sealer = codec.sealer();
        root.commit = file.start_commit(root.commit, &sealer)?;
        let backend = Backend::new(file, &root.header, root.len, Some(sealer));
        let database = open_database(&backend).map_err(|error| backend.explain(&error))?;
        match database.begin_write() {
            Ok(transaction) => Ok(Self { root, records, transaction, backend, database }),
            Err(error) => {
                backend.detach();
                Err(backend.explain(&error.into()))
            }
        }
    }

    pub(super) fn with_rows<T>(
        &self,
        write: impl FnOnce(&mut redb::Table<'_, Bytes, Bytes>) -> RedbResult<T>,
    ) -> Result<T> {
        let run = || write(&mut self.transaction.open_table(ROWS)?);
        run().map_err(|error| self.backend.explain(&error))
    }

    /// Replaces or deletes the record of a partition.
    pub(super) fn set_record(&mut self, partition: u64, record: Option<Record>) -> Result<()> {
        let mut write = || {
            let mut table = self.transaction.open_table(RECORDS)?;
            if let Some(record) = record {
                table.insert(partition, &encode(&record)[..])?;
                self.records.insert(partition, record);
            } else {
                table.remove(partition)?;
                self.records.remove(&partition);
            }
            Ok(())
        };
        write().map_err(|error| self.backend.explain(&error))
    }

    /// Runs `write` and commits. The caller must sync the file.
    pub(super) fn commit(
        mut self,
        write: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Snapshot> {
        // The empty `with_rows` creates the table in a new file, because a snapshot must open it.
        if let Err(error) = self.with_rows(|_| Ok(())).and_then(|()| write(&mut self)) {
            self.backend.detach();
            return Err(error);
        }
        let Self { mut root, records, mut transaction, backend, database } = self;
        // Without quick repair, opening the database would read the whole file.
        transaction.set_quick_repair(true);
        let commit = || {
            // While a read transaction is open on the parent, redb cannot reuse the parent's pages,
            // which it would otherwise do right after the commit.
            let _parent = database.begin_read()?;
            Ok(transaction.commit()?)
        };
        let result = commit();
        (root.header, root.len) = backend.make_read_only();
        let snapshot =
            result.and_then(|()| Snapshot::new(root, records, backend.clone(), database));
        snapshot.map_err(|error| backend.explain(&error))
    }
}

/// Reads every row of the index that a manifest's `root` names.
pub(crate) fn verify(fs: &Fs, directory: &Path, codec: &Codec, root: &[u8]) -> Result<()> {
    // The manifest names no index.
    if root.is_empty() {
        return Ok(());
    }
    let snapshot = Snapshot::open(fs, directory, codec, root)?;
    let read =
        || -> RedbResult<()> { Ok(snapshot.rows.iter()?.try_for_each(|row| row.map(drop))?) };
    read().map_err(|error| snapshot.backend.explain(&error))
}

/// Whether a manifest's `root` names an encrypted file.
pub(crate) fn is_encrypted(root: &[u8]) -> bool {
    postcard::from_bytes::<Root>(root).is_ok_and(|root| root.fingerprint != 0)
}

/// The block whose range contains `subject`.
///
/// A block's key has the lower bound of its range, so this is the last block with a key up to
/// `subject`. The ranges have no gaps. If that block ends before `subject`, a row has been lost.
pub(super) fn read_block(
    rows: &impl ReadableTable<Bytes, Bytes>,
    generation: u64,
    subject: &[u8],
) -> RedbResult<Block> {
    let first = block_key(generation, &[]);
    let key = block_key(generation, subject);
    let (found, value) =
        rows.range(&first[..]..=&key[..])?.next_back().ok_or_else(missing_row)??;
    let block = Block::new(&found.value()[first.len()..], value.value().into());
    if block.reaches(subject) { Ok(block) } else { Err(missing_row()) }
}

pub(super) fn read_page(
    rows: &impl ReadableTable<Bytes, Bytes>,
    generation: u64,
    first: u64,
) -> RedbResult<Arc<[u8]>> {
    Ok(rows.get(&page_key(generation, first)[..])?.ok_or_else(missing_row)?.value().into())
}

pub(super) fn block_key(generation: u64, low: &[u8]) -> Vec<u8> {
    [&generation.to_be_bytes()[..], &[0], low].concat()
}

/// The key of the page whose first sequence is `first`. A sequence belongs to only one subject, so
/// the key need not include the subject.
pub(super) fn page_key(generation: u64, first: u64) -> Vec<u8> {
    [&generation.to_be_bytes()[..], &[1], &first.to_be_bytes()].concat()
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("writing to a vector cannot fail")
}

pub(super) fn file_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("subjects-{number}.idx"))
}

/// The number in the name of an index file.
pub(super) fn parse_file_name(name: &str) -> Option<u64> {
    name.strip_prefix("subjects-")?.strip_suffix(".idx")?.parse().ok()
}

fn open_database(backend: &Backend) -> RedbResult<Database> {
    Ok(Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend.clone())?)
}

fn read_records(database: &Database) -> RedbResult<BTreeMap<u64, Record>> {
    let table = database.begin_read()?.open_table(RECORDS)?;
    let mut records = BTreeMap::new();
    for row in table.iter()? {
        let (partition, record) = row?;
        let record = postcard::from_bytes(record.value());
        let record = record.map_err(|error| redb::Error::Corrupted(error.to_string()))?;
        records.insert(partition.value(), record);
    }
    Ok(records)
}

fn missing_row() -> redb::Error {
    redb::Error::Corrupted("a row is missing".to_owned())
}
