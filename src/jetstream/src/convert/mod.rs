//! Converts the file store of a stopped nats-server, or those of a cluster, into a Ringmesh store.
//!
//! `layout` finds the files, `source` chooses among replicas with the metadata from `cluster`,
//! `blocks` and `index` read the messages, `writer` stores them, and `target` makes the result
//! appear atomically. The originals are only read. All of it blocks, and runs before there is a
//! shard.

mod blocks;
mod cluster;
mod index;
mod layout;
mod mqtt;
mod raft;
mod source;
mod target;
mod writer;

use std::fmt;
use std::path::{Path, PathBuf};

use storage::Encryption;

use self::blocks::Event;
use self::layout::Layout;
use self::source::{Source, SourceStream};
use self::target::Staging;
pub use self::target::{STORE, disk_usage, home};
use self::writer::Writer;

/// What to convert. Directories are those named `jetstream`, below a `store_dir`.
#[derive(Clone, Copy, Debug)]
pub struct Conversion<'a> {
    /// The directory of a single server, or those of all servers of a cluster.
    pub sources: &'a [PathBuf],
    /// The directory of the server that will serve the streams. They are stored beside it, in its
    /// [`home`].
    pub target: &'a Path,
    /// The encryption of the new store.
    pub encryption: Option<&'a Encryption>,
}

/// What a conversion reports while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The bytes of message blocks that are done, and their total.
    Read(u64, u64),
    /// A line about a finished stream.
    Stream(String),
    /// Something that the operator should check.
    Warning(String),
}

/// Why a conversion has failed. Its text includes the remedy.
#[derive(Debug)]
pub enum Error {
    /// A file is inaccessible.
    Io(PathBuf, std::io::Error),
    /// A file is damaged, for this reason.
    Corrupt(PathBuf, String),
    /// A server's metadata of its cluster is damaged, for this reason.
    Metadata(PathBuf, String),
    /// A stream is encrypted.
    Encrypted(PathBuf),
    /// A stream or consumer is intact, but Ringmesh rejects it for this reason.
    Unsupported(PathBuf, String),
    /// The file system has too little space: the bytes required and those available, if known.
    NoSpace(PathBuf, Option<(u64, u64)>),
    /// The conversion must not run here; the text says why, and what to do.
    Refused(PathBuf, &'static str),
    /// The new store has failed.
    Store(String),
}

type Result<T> = std::result::Result<T, Error>;

const CLUSTERED: &str = "this is the store of a nats-server cluster, or this server is clustered. \
    The two do not replicate to each other, so servers cannot be replaced one by one. Start \
    nats-server here again, stop the whole cluster, and run `ringmesh store import --into NEW_DIR` \
    with the store_dir of every server";
const MOUNT_POINT: &str = "this nats-server store is a volume of its own, and the imported store \
    would be outside it. Mount the volume at store_dir, or run `ringmesh store import --into \
    NEW_DIR` and use that as store_dir";
const CHANGED: &str = "the files have changed during the import. Stop nats-server first";
const EMPTY: &str = "no nats-server streams are stored here. Name the server's store_dir";

impl Conversion<'_> {
    /// Converts all streams, or continues a conversion that was killed. Returns their number.
    ///
    /// # Errors
    /// See [`Error`]. Nothing of the new store remains.
    pub fn run(&self, report: &mut dyn FnMut(Progress)) -> Result<usize> {
        let staging = Staging::lock(self.target)?;
        let result = self.write(&staging, report);
        match result {
            Ok(_) => staging.publish()?,
            // On a full disk, the remains would also keep nats-server from working.
            Err(_) => staging.discard(),
        }
        result
    }

    /// Reads and checks everything, and writes nothing. Returns the number of streams.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub fn dry_run(&self, report: &mut dyn FnMut(Progress)) -> Result<usize> {
        target::check_unused(self.target)?;
        let source = self.scan(report)?;
        target::check_space(self.target, source.bytes())?;
        for_each_stream(&source, report, |stream, report| {
            let mut messages = 0_u64;
            let last_seq = stream.read(report, &mut |event| {
                messages += u64::from(matches!(event, Event::Message(_)));
                Ok(())
            })?;
            let consumers = stream.consumers.len();
            Ok(format!(
                "up to {messages} messages, last sequence {last_seq}, {consumers} consumers"
            ))
        })
    }

    fn scan(&self, report: &mut dyn FnMut(Progress)) -> Result<Source> {
        for directory in self.sources {
            if Layout::read(directory)?.is_empty() {
                return Err(Error::Refused(directory.clone(), EMPTY));
            }
        }
        Source::scan(self.sources, report)
    }

    fn write(&self, staging: &Staging, report: &mut dyn FnMut(Progress)) -> Result<usize> {
        let fingerprint = layout::fingerprint(self.sources)?;
        let source = self.scan(report)?;
        staging.prepare(&fingerprint)?;
        target::check_space(self.target, source.bytes())?;
        let mut writer = Writer::open(staging.store(), self.encryption.cloned())?;
        let count = for_each_stream(&source, report, |stream, report| writer.write(stream, report));
        if layout::fingerprint(self.sources)? != fingerprint {
            return Err(Error::Refused(self.sources[0].clone(), CHANGED));
        }
        count.and_then(|count| writer.close().map(|()| count))
    }
}

/// Converts the nats-server store in `directory` at the start of a server, unless there is none or
/// that was done before.
///
/// # Errors
/// As [`Conversion::run`], and if the server or the store is part of a cluster.
pub fn at_startup(
    directory: &Path,
    is_clustered: bool,
    encryption: Option<&Encryption>,
) -> Result<()> {
    if home(directory) != directory {
        warn_if_changed(directory);
        warn_of_originals(directory, encryption);
        return Ok(());
    }
    let layout = Layout::read(directory)?;
    if layout.is_empty() {
        return Ok(());
    }
    if is_clustered || !layout.groups.is_empty() {
        return Err(Error::Refused(directory.into(), CLUSTERED));
    }
    if target::is_mount_point(directory) {
        return Err(Error::Refused(directory.into(), MOUNT_POINT));
    }
    tracing::info!("  Importing the nats-server store in \"{}\"", directory.display());
    let conversion = Conversion { sources: &[directory.into()], target: directory, encryption };
    let count = conversion.run(&mut |progress| match progress {
        Progress::Read(..) => {}
        Progress::Stream(text) => tracing::info!("  Imported {text}"),
        Progress::Warning(text) => tracing::warn!("  {text}"),
    })?;
    tracing::info!("  Imported {count} streams. The files of nats-server are no longer used");
    warn_of_originals(directory, encryption);
    Ok(())
}

/// Warns at every start while the files of nats-server remain, because neither encryption nor
/// deletions reach them.
fn warn_of_originals(directory: &Path, encryption: Option<&Encryption>) {
    if Layout::read(directory).is_ok_and(|layout| !layout.is_empty()) {
        tracing::warn!(
            "The files of nats-server in \"{}\" still hold the imported messages{}, even those that \
             are deleted later. Remove that directory when you no longer need to roll back",
            directory.display(),
            if encryption.is_some() { " unencrypted, in plaintext" } else { "" },
        );
    }
}

fn warn_if_changed(directory: &Path) {
    if Layout::read(directory).is_ok_and(|it| !it.is_empty())
        && let Ok(fingerprint) = layout::fingerprint(&[directory.into()])
        && !target::was_converted(directory, &fingerprint)
    {
        tracing::warn!(
            "The nats-server store in \"{}\" has changed since the import, and is ignored. To \
             import it again and lose the present streams, remove \"{}\"",
            directory.display(),
            home(directory).display(),
        );
    }
}

/// Runs `process`, which reports the progress within its stream and returns a summary.
fn for_each_stream(
    source: &Source,
    report: &mut dyn FnMut(Progress),
    mut process: impl FnMut(&SourceStream, &mut dyn FnMut(Progress)) -> Result<String>,
) -> Result<usize> {
    let (mut done, total) = (0, source.bytes());
    for stream in &source.streams {
        let summary = process(stream, &mut |progress| match progress {
            Progress::Read(bytes, _) => report(Progress::Read(done + bytes, total)),
            other @ (Progress::Stream(_) | Progress::Warning(_)) => report(other),
        })?;
        done += stream.blocks.bytes();
        report(Progress::Read(done, total));
        report(Progress::Stream(format!(
            "'{} > {}': {summary}",
            stream.account, stream.config.name
        )));
    }
    Ok(source.streams.len())
}

impl Error {
    fn io(path: &Path) -> impl Fn(std::io::Error) -> Self {
        move |error| Self::Io(path.into(), error)
    }

    fn corrupt(path: &Path, reason: impl fmt::Display) -> Self {
        Self::Corrupt(path.into(), reason.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                write!(
                    f,
                    "{}: {error}. This user must be able to read nats-server's files and to write to \
                 store_dir",
                    path.display()
                )
            }
            Self::Io(path, error) => write!(f, "{}: {error}", path.display()),
            Self::Corrupt(path, reason) => write!(
                f,
                "{} is corrupt: {reason}. Restore it from a backup, or move its stream or consumer \
                 out of store_dir. nats-server drops damaged messages if it starts without the \
                 stream's msgs/index.db",
                path.display()
            ),
            Self::Metadata(path, reason) => write!(
                f,
                "{} is corrupt: {reason}. Run the cluster until this server is healthy and stop it \
                 cleanly, or import without this server's directory",
                path.display()
            ),
            Self::Encrypted(path) => write!(
                f,
                "{} is encrypted, and cannot be imported. Back up each stream from nats-server \
                 (`nats backup stream`), start Ringmesh with an empty store_dir, and restore there \
                 (`nats backup restore stream`)",
                path.display()
            ),
            Self::Unsupported(path, reason) => write!(
                f,
                "{} cannot be imported: {reason}. Change or delete it with nats-server, or move its \
                 directory out of store_dir",
                path.display()
            ),
            Self::NoSpace(path, bytes) => {
                write!(f, "{}: not enough disk space for a copy of the streams", path.display())?;
                if let Some((required, available)) = bytes {
                    let (required, available) = (required.div_ceil(1 << 20), available >> 20);
                    write!(f, " ({required} MiB required, {available} MiB available)")?;
                }
                f.write_str(
                    ". Enlarge the volume, or import to another one with `ringmesh store import \
                     --into NEW_DIR`",
                )
            }
            Self::Refused(path, text) => write!(f, "{}: {text}", path.display()),
            Self::Store(text) => write!(f, "the new store has failed: {text}"),
        }
    }
}

impl std::error::Error for Error {}
