//! Converts the file store of a stopped nats-server, or the stores of a whole cluster, into a
//! Ringmesh store.
//!
//! `layout` finds the files, `source` chooses among replicas with the metadata from `cluster`,
//! `blocks` and `index` read the messages, `positions` finds how far each stream has copied from
//! the streams that it sources, and `cipher` decrypts. `writer` stores the result, and `target`
//! makes it appear atomically. The originals are only read. All of it blocks, and runs before there
//! is a shard.
//!
//! Whatever nats-server would still serve but the new store lacks is a [`Progress::Loss`], and
//! needs the operator's consent. Data that a restart of nats-server would lose too causes only a
//! warning. `unusable` applies that rule to whole streams and consumers.
//!
//! In the rest of this file, a *source* is a store of nats-server that is being converted. A
//! server's *home* is the directory with Ringmesh's files: normally `<store_dir>/jetstream`, but
//! `<store_dir>/jetstream/$G/ringmesh` after a conversion.

mod blocks;
mod cipher;
mod cluster;
mod index;
mod layout;
mod positions;
mod raft;
mod source;
mod target;
mod unusable;
mod writer;

use std::cell::Cell;
use std::fmt;
use std::path::{Path, PathBuf};

use ringmesh_base::store_dir::{SOURCES, home};
use ringmesh_storage::Encryption;

use self::blocks::Event;
use self::cipher::{Keyring, META_KEY};
use self::layout::Layout;
use self::source::{MemoryStream, Source, SourceStream};
use self::target::Staging;
use self::writer::Writer;

/// What to convert. The paths are the directories named `jetstream`, below a `store_dir`.
#[derive(Clone, Copy, Debug)]
pub struct Conversion<'a> {
    /// The directory of a single server, or the directories of all servers of a cluster.
    pub sources: &'a [PathBuf],
    /// The directory of the server that will serve the streams. The new store is written below
    /// that directory, and becomes its [`home`].
    pub target: &'a Path,
    /// The encryption of the new store. Its keys also open an encrypted source.
    pub encryption: Option<&'a Encryption>,
    /// Whether the conversion may complete after a [`Progress::Loss`].
    pub accepts_loss: bool,
    /// Finds a running nats-server that uses a source. nats-server takes no lock that could show
    /// this.
    pub find_server: FindServer,
}

/// Returns the id of a process that uses this `jetstream` directory of nats-server.
pub type FindServer = fn(&Path) -> Option<u32>;

/// What a conversion reports while it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The bytes of message blocks that are done, and their total.
    Read(u64, u64),
    /// A line about a finished stream.
    Stream(String),
    /// Something that the operator should check.
    Warning(String),
    /// Something that is not carried over.
    Loss(String),
}

/// Why a conversion has failed. Its text includes the remedy.
#[derive(Debug)]
pub enum Error {
    /// A file is inaccessible.
    Io(PathBuf, std::io::Error),
    /// A file is damaged, or invalid for nats-server too, for this reason.
    Corrupt(PathBuf, String),
    /// A server's metadata of its cluster is damaged, for this reason.
    Metadata(PathBuf, String),
    /// No configured key opens a key file.
    Encrypted {
        /// The key file.
        path: PathBuf,
        /// Whether any key is configured.
        has_key: bool,
    },
    /// The process with this id uses a source.
    InUse(PathBuf, u32),
    /// This many losses have been reported, and the operator has not accepted them.
    Lossy(usize),
    /// nats-server has written to a source after its conversion.
    Stale {
        /// The directory of nats-server.
        source: PathBuf,
        /// The directory of the converted store.
        home: PathBuf,
    },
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
            // Remove the partial store. On a full disk, it would also keep nats-server from
            // working.
            Err(_) => staging.discard(),
        }
        result
    }

    /// Reads and checks everything, and writes nothing. Returns the number of streams.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub fn dry_run(&self, report: &mut dyn FnMut(Progress)) -> Result<usize> {
        target::check_usable(self.target)?;
        let losses = Cell::new(0);
        let report = &mut counting(&losses, report);
        let source = Source::scan(&self.layouts()?, &Keyring::new(self.encryption), report)?;
        target::check_space(self.target, source.bytes())?;
        for_each_stream(&source, report, |stream, report| {
            let mut messages = 0_u64;
            let end = stream.read(report, &mut |event| {
                messages += u64::from(matches!(event, Event::Message(_)));
                Ok(())
            })?;
            Ok(format!(
                "up to {messages} messages, last sequence {}, {} consumers",
                end.last_seq,
                stream.consumer_count()
            ))
        })?;
        source.memory_streams.iter().for_each(|stream| report(describe_memory_stream(stream)));
        self.check_consent(losses.get())?;
        Ok(source.streams.len() + source.memory_streams.len())
    }

    /// Lists the sources, each of which must be the store of a stopped nats-server.
    fn layouts(&self) -> Result<Vec<Layout>> {
        let read = |directory: &PathBuf| {
            if let Some(pid) = (self.find_server)(directory) {
                return Err(Error::InUse(directory.clone(), pid));
            }
            let layout = Layout::read(directory)?;
            if layout.is_empty() {
                Err(Error::Refused(directory.clone(), EMPTY))
            } else {
                Ok(layout)
            }
        };
        self.sources.iter().map(read).collect()
    }

    const fn check_consent(&self, losses: usize) -> Result<()> {
        if losses == 0 || self.accepts_loss { Ok(()) } else { Err(Error::Lossy(losses)) }
    }

    fn write(&self, staging: &Staging, report: &mut dyn FnMut(Progress)) -> Result<usize> {
        let losses = Cell::new(0);
        let report = &mut counting(&losses, report);
        let layouts = self.layouts()?;
        let fingerprint = target::fingerprint(&layouts, self.target)?;
        let source = Source::scan(&layouts, &Keyring::new(self.encryption), report)?;
        self.check_consent(losses.get())?;
        staging.prepare(&fingerprint)?;
        target::check_space(self.target, source.bytes())?;
        let mut writer =
            Writer::open(staging.store(), self.encryption.cloned(), self.accepts_loss)?;
        let written =
            for_each_stream(&source, report, |stream, report| writer.write(stream, report));
        // Check for changed sources first. If nats-server was running, that explains any read
        // error.
        if target::fingerprint(&self.layouts()?, self.target)? != fingerprint {
            return Err(Error::Refused(self.sources[0].clone(), CHANGED));
        }
        written?;
        self.check_consent(losses.get())?;
        for stream in &source.memory_streams {
            writer.define(stream)?;
            report(describe_memory_stream(stream));
        }
        writer.close()?;
        staging.record_skipped(&layouts, &source.streams)?;
        Ok(source.streams.len() + source.memory_streams.len())
    }
}

/// Passes progress on to `report`, and counts the losses among it.
fn counting(losses: &Cell<usize>, report: &mut dyn FnMut(Progress)) -> impl FnMut(Progress) {
    move |progress| {
        losses.set(losses.get() + usize::from(matches!(progress, Progress::Loss(_))));
        report(progress);
    }
}

/// Converts the nats-server store in `directory` at the start of a server, unless there is none or
/// that was done before.
///
/// # Errors
/// As [`Conversion::run`]. It also fails if the server or the store is part of a cluster, or if
/// nats-server has changed its store since the conversion.
pub fn at_startup(
    directory: &Path,
    is_clustered: bool,
    encryption: Option<&Encryption>,
    find_server: FindServer,
) -> Result<()> {
    if !is_due(directory, is_clustered)? {
        warn_of_originals(directory, encryption);
        return Ok(());
    }
    tracing::info!("  Importing the nats-server store in \"{}\"", directory.display());
    let conversion = Conversion {
        sources: &[directory.into()],
        target: directory,
        encryption,
        accepts_loss: false,
        find_server,
    };
    let count = conversion.run(&mut |progress| match progress {
        Progress::Read(..) => {}
        Progress::Stream(text) => tracing::info!("  Imported {text}"),
        Progress::Warning(text) => tracing::warn!("  {text}"),
        Progress::Loss(text) => tracing::error!("  Not carried over: {text}"),
    })?;
    tracing::info!("  Imported {count} streams. The files of nats-server are no longer used");
    warn_of_originals(directory, encryption);
    Ok(())
}

/// Finds out what [`at_startup`] would do, and writes nothing. Returns a summary, or `None` if there
/// is nothing to convert.
///
/// # Errors
/// As [`at_startup`], except that nats-server may still be running.
pub fn rehearse(
    directory: &Path,
    is_clustered: bool,
    encryption: Option<&Encryption>,
    find_server: FindServer,
    report: &mut dyn FnMut(Progress),
) -> Result<Option<String>> {
    if !is_due(directory, is_clustered)? {
        return Ok(None);
    }
    let sources = &[directory.into()];
    let conversion =
        Conversion { sources, target: directory, encryption, accepts_loss: false, find_server };
    let (count, caveat) = match conversion.dry_run(report) {
        // The message blocks of a running server change while we read them, and would look damaged.
        Err(Error::InUse(..)) => {
            let losses = Cell::new(0);
            let layouts = [Layout::read(directory)?];
            let source =
                Source::scan(&layouts, &Keyring::new(encryption), &mut counting(&losses, report))?;
            target::check_space(directory, source.bytes())?;
            conversion.check_consent(losses.get())?;
            (source.streams.len(), " It is still running, so the messages were not checked.")
        }
        other => (other?, ""),
    };
    Ok(Some(format!("The first start will import {count} streams of nats-server.{caveat}")))
}

/// Whether a server must convert `directory` before it starts. Fails if it must not start at all.
fn is_due(directory: &Path, is_clustered: bool) -> Result<bool> {
    // The home is another directory only if an earlier conversion has completed.
    if home(directory) != directory {
        match target::find_changed_source(directory) {
            Ok(None) => {}
            Ok(Some(source)) => return Err(Error::Stale { source, home: home(directory) }),
            // The operator may have taken the originals away from this user on purpose.
            Err(error) => tracing::warn!("Cannot check the imported files for changes: {error}"),
        }
        return Ok(false);
    }
    let layout = Layout::read(directory)?;
    if layout.is_empty() {
        return Ok(false);
    }
    // `groups` are nats-server's Raft groups, which only a member of a cluster has.
    if is_clustered || !layout.groups.is_empty() {
        return Err(Error::Refused(directory.into(), CLUSTERED));
    }
    Ok(true)
}

/// Warns at every start while the files of nats-server remain. Ringmesh does not encrypt them, and
/// deleting a message does not remove it from them.
fn warn_of_originals(directory: &Path, encryption: Option<&Encryption>) {
    let home = home(directory);
    if home == directory {
        return;
    }
    let Some(layout) = Layout::read(directory).ok().filter(|layout| !layout.is_empty()) else {
        return;
    };
    let has_plaintext = layout.streams.iter().any(|(_, _, path)| !path.join(META_KEY).exists());
    tracing::warn!(
        "The files of nats-server in \"{}\" still hold the imported messages{}, even those that are \
         deleted later. When you no longer need to roll back, remove `streams` and any `_js_` from \
         the directories of all accounts. Keep '{}', which is Ringmesh's store",
        directory.display(),
        if encryption.is_some() && has_plaintext { " unencrypted, in plaintext" } else { "" },
        home.display(),
    );
    // The import's own warning may be months old when the operator follows the advice above.
    for path in target::find_skipped(&home, &layout) {
        tracing::warn!(
            "The stream in \"{}\" was not imported, so Ringmesh has no copy of its messages. \
             Save that directory before you remove the files of nats-server",
            path.display()
        );
    }
}

/// Runs `process` for each file stream. `process` reports the bytes read within its stream, which
/// become progress over all streams here, and returns a summary line.
fn for_each_stream(
    source: &Source,
    report: &mut dyn FnMut(Progress),
    mut process: impl FnMut(&SourceStream, &mut dyn FnMut(Progress)) -> Result<String>,
) -> Result<()> {
    let total = source.bytes();
    let mut done = 0;
    for stream in &source.streams {
        let summary = process(stream, &mut |progress| match progress {
            Progress::Read(bytes, _) => report(Progress::Read(done + bytes, total)),
            other @ (Progress::Stream(_) | Progress::Warning(_) | Progress::Loss(_)) => {
                report(other)
            }
        })?;
        done += stream.blocks.bytes();
        report(Progress::Read(done, total));
        report(describe(&stream.account, &stream.config.name, &summary, stream.replicas));
    }
    Ok(())
}

fn describe_memory_stream(stream: &MemoryStream) -> Progress {
    let summary = format!(
        "a memory stream, empty as after a restart of nats-server, {} consumers",
        stream.consumers.lines().count()
    );
    describe(&stream.account, &stream.config.name, &summary, stream.replicas)
}

fn describe(account: &str, name: &str, summary: &str, replicas: usize) -> Progress {
    let scale = if replicas > 1 {
        format!("; scale it back to {replicas} replicas")
    } else {
        String::new()
    };
    Progress::Stream(format!("'{account} > {name}': {summary}{scale}"))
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
                 out of store_dir",
                path.display()
            ),
            Self::Metadata(path, reason) => write!(
                f,
                "{} is corrupt: {reason}. Run the cluster until this server is healthy and stop it \
                 cleanly, or import without this server's directory",
                path.display()
            ),
            Self::Encrypted { path, has_key } => write!(
                f,
                "{} is encrypted{}. Use nats-server's key and prev_key: in the jetstream block of \
                 the configuration, which `ringmesh store import` reads with -c",
                path.display(),
                if *has_key { " with another key" } else { ", and no key is set" },
            ),
            Self::InUse(path, pid) => write!(
                f,
                "{} is in use by process {pid}. Stop nats-server first, or what it stores after the \
                 import would be missing",
                path.display()
            ),
            Self::Lossy(count) => write!(
                f,
                "the import is refused, because of what is not carried over ({count}, named above). \
                 To go on without that, run `ringmesh store import --accept-loss`, first with \
                 --dry-run"
            ),
            Self::Stale { source, home } => write!(
                f,
                "the nats-server store in {} has changed since the import. If you have only \
                 deleted a part of it, or want to ignore the changes, remove '{}'. To import it \
                 again and lose all that Ringmesh has stored, remove '{}'",
                source.display(),
                home.join(SOURCES).display(),
                home.display(),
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
                    let required = required.div_ceil(1 << 20);
                    let available = available >> 20;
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
