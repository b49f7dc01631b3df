//! The streams and consumers in `jetstream/<account>/streams/<stream>/`, and the choice among their
//! replicas.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use highway::HighwayHash;
use roaring::RoaringTreemap;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use super::blocks::{Blocks, Event, Summary};
use super::index::hasher;
use super::{Error, Progress, Result, mqtt};
use crate::base::subject::Subject;
use crate::jetstream::backup::archive::{ConsumerState, StoredMessage};
use crate::jetstream::backup::legacy_archive::read_progress;
use crate::jetstream::consumer::config::ConsumerConfig;
use crate::jetstream::error::ApiError;
use crate::jetstream::json::{self, Stamp};
use crate::jetstream::stream::config::StreamConfig;
use crate::jetstream::time::SECOND;

/// The streams of a server or a cluster, by account and name.
pub(super) struct Source {
    pub(super) streams: Vec<SourceStream>,
}

/// A stream, as its most advanced replica has it.
pub(super) struct SourceStream {
    pub(super) account: String,
    /// Validated, and for one replica.
    pub(super) config: StreamConfig,
    pub(super) created: u64,
    pub(super) directory: PathBuf,
    pub(super) blocks: Blocks,
    /// When its configuration was last written.
    configured: u64,
    /// The directories of all replicas. A consumer need not be on each of them.
    replicas: Vec<PathBuf>,
}

/// A consumer, as its most advanced replica has it.
pub(super) struct SourceConsumer {
    /// Validated, and with its name.
    pub(super) config: ConsumerConfig,
    pub(super) created: u64,
    /// `None` if nats-server has never persisted any.
    pub(super) state: Option<ConsumerState>,
}

/// The sequences that an error names.
const LISTED_MAX: usize = 100;
const META: &str = "meta.inf";
const PARTIAL_BATCH: &str = "nats-server was killed while it stored an atomic batch. Start it \
    once, so that it completes the batch, and stop it cleanly";
const UNCLEAN: &str = "nats-server was not stopped cleanly. Before 2.14 it does not record every \
    removal until then, so removed messages may be back, as they would be in nats-server";

impl Source {
    pub(super) fn scan(directories: &[PathBuf]) -> Result<Self> {
        let mut replicas = BTreeMap::<_, Vec<_>>::new();
        for directory in directories {
            for (account, name, path) in stream_directories(directory)? {
                replicas.entry((account, name)).or_default().push(path);
            }
        }
        let streams = replicas.into_iter();
        let streams =
            streams.map(|((account, name), paths)| SourceStream::open(account, &name, paths));
        Ok(Self { streams: streams.collect::<Result<_>>()? })
    }

    /// The size of the message blocks to read.
    pub(super) fn bytes(&self) -> u64 {
        self.streams.iter().map(|stream| stream.blocks.bytes()).sum()
    }
}

impl SourceStream {
    fn open(account: String, name: &str, replicas: Vec<PathBuf>) -> Result<Self> {
        if let Some(path) = replicas.iter().find(|path| path.join("meta.key").exists()) {
            return Err(Error::Encrypted(path.clone()));
        }
        let mut best = (None, &replicas[0]);
        for path in replicas.iter().filter(|_| replicas.len() > 1) {
            best = best.max((Some(Blocks::list(path, name)?.position()?), path));
        }
        let directory = best.1.clone();
        let (config, created) = read_stream_config(&directory, name)?;
        let meta = directory.join(META);
        let configured = modified(&meta.metadata().map_err(Error::io(&meta))?);
        let blocks = Blocks::list(&directory, name)?;
        Ok(Self { account, config, created, directory, blocks, configured, replicas })
    }

    /// Yields the messages and their removals, and returns the last sequence.
    pub(super) fn read(
        &self,
        report: &mut dyn FnMut(Progress),
        emit: &mut dyn FnMut(Event) -> Result<()>,
    ) -> Result<u64> {
        let (mut is_within_batch, mut invalid) = (false, RoaringTreemap::new());
        let mut is_skipped = false;
        let summary = self.blocks.read(self.configured, &mut |mut event| {
            let was_skipped = std::mem::take(&mut is_skipped);
            match &mut event {
                Event::Read(bytes) => report(Progress::Read(*bytes, self.blocks.bytes())),
                Event::Message(message) if Subject::parse(&message.subject).is_err() => {
                    is_skipped = invalid.insert(message.seq);
                    return Ok(());
                }
                Event::Message(message) => {
                    mqtt::convert_message(&self.config.name, message);
                    is_within_batch = self.config.allow_atomic && is_uncommitted(message);
                }
                Event::RolledUp(_) if !self.applies_rollups() || was_skipped => return Ok(()),
                Event::RolledUp(_) => {}
                Event::Removed(seq) => _ = invalid.remove(*seq),
            }
            emit(event)
        })?;
        if is_within_batch && !list(&self.directory.join("batches"))?.is_empty() {
            return Err(Error::Refused(self.directory.clone(), PARTIAL_BATCH));
        }
        if !invalid.is_empty() {
            let (count, first) = (invalid.len(), Vec::from_iter(invalid.iter().take(LISTED_MAX)));
            let text = format!("{count} messages have invalid subjects, among them {first:?}");
            return Err(Error::Unsupported(self.directory.clone(), text));
        }
        self.check(&summary, report)?;
        Ok(summary.last_seq)
    }

    /// A mirrored or sourced message may have the header without its effect.
    fn applies_rollups(&self) -> bool {
        let config = &self.config;
        config.allow_rollup_hdrs && config.mirror.is_none() && config.sources.is_empty()
    }

    fn check(&self, summary: &Summary, report: &mut dyn FnMut(Progress)) -> Result<()> {
        let Summary { torn_bytes, missing, lacks_block, indexed, .. } = summary;
        let (config, path) = (&self.config, self.directory.display());
        if *torn_bytes > 0 {
            let text = format!("{path}: ignored an incomplete last record of {torn_bytes} bytes");
            report(Progress::Warning(text));
        }
        if self.blocks.is_absent() {
            report(Progress::Warning(format!("{path} has no message block, and starts empty")));
        } else if indexed.is_none() && self.blocks.bytes() > 0 {
            report(Progress::Warning(format!("{path}: {UNCLEAN}")));
        }
        // Without an append, a block is deleted by expiry, a lowered limit, or the removal of its
        // only message.
        let limits = [config.max_msgs, config.max_bytes, config.max_msgs_per_subject];
        let is_lowered = Some(self.configured) >= *indexed && limits.iter().any(|it| *it > 0);
        let may_have_expired = config.allow_msg_ttl || config.max_age > 0 || is_lowered;
        let text = format!("{missing} messages of its index are in no block");
        if *lacks_block && !may_have_expired {
            return Err(Error::corrupt(&self.directory, text));
        }
        if *missing > 0 {
            report(Progress::Warning(format!("{path}: {text}. They may have been removed")));
        }
        Ok(())
    }

    pub(super) fn consumers(&self) -> Result<Vec<SourceConsumer>> {
        let mut best = BTreeMap::<String, SourceConsumer>::new();
        for replica in &self.replicas {
            // One without a configuration was being created or deleted.
            let all = list(&replica.join("obs"))?.into_iter();
            for (name, path) in all.filter(|(_, path)| !is_absent(&path.join(META))) {
                let consumer = SourceConsumer::read(&path, &name, &self.config)?;
                if best.get(&name).is_none_or(|other| other.position() < consumer.position()) {
                    best.insert(name, consumer);
                }
            }
        }
        Ok(best.into_values().collect())
    }
}

impl SourceConsumer {
    fn read(directory: &Path, name: &str, stream: &StreamConfig) -> Result<Self> {
        let (meta, path) = (directory.join(META), directory.join("o.dat"));
        let text = std::fs::read(&meta).map_err(Error::io(&meta))?;
        let (mut config, created): (ConsumerConfig, _) = parse_meta(&meta, &text)?;
        config.name = name.into();
        if config.num_replicas > 1 {
            config.num_replicas = 0;
        }
        let config = config.check(stream, false).map_err(unsupported(directory))?;
        let state = match std::fs::read(&path) {
            Ok(bytes) if bytes.is_empty() => None,
            Ok(bytes) => Some(read_progress(&bytes).map_err(|it| Error::corrupt(&path, it))?),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(Error::Io(path, error)),
        };
        if state.as_ref().is_some_and(|state| !state.is_valid()) {
            return Err(Error::corrupt(&path, "a sequence is out of range"));
        }
        Ok(Self { config, created, state })
    }

    /// Orders replicas: by deliveries, and then by acknowledgements.
    fn position(&self) -> Option<(u64, u64, Reverse<usize>)> {
        let ConsumerState { delivered, pending, .. } = self.state.as_ref()?;
        Some((delivered.consumer_seq, delivered.stream_seq, Reverse(pending.len())))
    }
}

/// Whether nats-server has streams or Raft groups in a `jetstream` directory.
pub(super) fn is_store(directory: &Path) -> Result<bool> {
    Ok(!stream_directories(directory)?.is_empty() || is_clustered(directory)?)
}

/// Whether nats-server has Raft groups there.
pub(super) fn is_clustered(directory: &Path) -> Result<bool> {
    for (_, account) in accounts(directory)? {
        if !list(&account.join("_js_"))?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// One line for each directory, which changes whenever a file of its streams does.
pub(super) fn fingerprint(directories: &[PathBuf]) -> Result<String> {
    let mut lines = String::new();
    for directory in directories {
        let mut digest = Sha256::new();
        for (account, name, path) in stream_directories(directory)? {
            digest.update(format!("{account}/{name}\n"));
            digest_files(&path, &mut digest)?;
        }
        lines += &(HEXLOWER.encode(&digest.finalize()) + "\n");
    }
    Ok(lines)
}

fn digest_files(directory: &Path, digest: &mut Sha256) -> Result<()> {
    for (name, path) in list(directory)? {
        let metadata = path.metadata().map_err(Error::io(&path))?;
        if metadata.is_dir() {
            digest_files(&path, digest)?;
        } else {
            digest.update(format!("{name} {} {}\n", metadata.len(), modified(&metadata)));
        }
    }
    Ok(())
}

/// The names and paths in a directory, sorted; none if there is no such directory.
pub(super) fn list(directory: &Path) -> Result<Vec<(String, PathBuf)>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if is_absence(&error) => return Ok(Vec::new()),
        other => other.map_err(Error::io(directory))?,
    };
    let mut all = Vec::new();
    for entry in entries {
        let entry = entry.map_err(Error::io(directory))?;
        all.push((entry.file_name().to_string_lossy().into_owned(), entry.path()));
    }
    all.sort_unstable();
    Ok(all)
}

fn is_absence(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Unlike `!exists()`, false for a file that this user may not see.
fn is_absent(path: &Path) -> bool {
    path.metadata().is_err_and(|error| is_absence(&error))
}

fn accounts(directory: &Path) -> Result<Vec<(String, PathBuf)>> {
    let mut accounts = list(directory)?;
    // The second has the stores of Ringmesh servers that share this store_dir.
    accounts.retain(|(name, path)| {
        name != "lost+found"
            && !["streams/lock", "_js_/lock"].iter().any(|it| path.join(it).is_file())
    });
    Ok(accounts)
}

/// The account, name and directory of each stream.
fn stream_directories(directory: &Path) -> Result<Vec<(String, String, PathBuf)>> {
    let mut streams = Vec::new();
    for (account, path) in accounts(directory)? {
        for (name, path) in list(&path.join("streams"))? {
            // A dot marks a stream that was being deleted.
            if name.starts_with('.') {
                continue;
            }
            if !is_absent(&path.join(META)) || Blocks::list(&path, &name)?.bytes() > 0 {
                streams.push((account.clone(), name, path));
            }
        }
    }
    Ok(streams)
}

fn read_stream_config(directory: &Path, name: &str) -> Result<(StreamConfig, u64)> {
    let read = |path: &Path| match std::fs::read(path) {
        Err(error) if is_absence(&error) => Err(Error::corrupt(path, "it is missing")),
        other => other.map_err(Error::io(path)),
    };
    let meta = directory.join(META);
    let text = read(&meta)?;
    let checksum = HEXLOWER.encode(&hasher(name).hash64(&text).to_le_bytes());
    if read(&directory.join("meta.sum"))? != checksum.as_bytes() {
        return Err(Error::corrupt(&meta, "it does not match meta.sum"));
    }
    let (mut config, created): (StreamConfig, _) = parse_meta(&meta, &text)?;
    config.num_replicas = 1;
    config.placement.iter_mut().for_each(|placement| placement.preferred.clear());
    mqtt::convert_config(&mut config);
    Ok((config.check(false, &|_| None).map_err(unsupported(directory))?, created))
}

/// Splits `meta.inf` into a configuration and the creation time.
fn parse_meta<T: DeserializeOwned>(path: &Path, text: &[u8]) -> Result<(T, u64)> {
    let mut value = json::parse(text).map_err(|error| Error::corrupt(path, error.description))?;
    let created = value.as_object_mut().and_then(|fields| fields.remove("created"));
    let created: Stamp = created.and_then(|it| serde_json::from_value(it).ok()).unwrap_or_default();
    Ok((json::from_value(value).map_err(unsupported(path))?, created.0))
}

fn unsupported(path: &Path) -> impl Fn(ApiError) -> Error {
    move |error| Error::Unsupported(path.into(), error.description.to_string())
}

/// In nanoseconds since the Unix epoch.
pub(super) fn modified(metadata: &std::fs::Metadata) -> u64 {
    let seconds = u64::try_from(metadata.mtime()).unwrap_or(0);
    seconds.saturating_mul(SECOND).saturating_add(metadata.mtime_nsec().unsigned_abs())
}

/// Whether a message belongs to an atomic batch, and is not its last.
fn is_uncommitted(message: &StoredMessage) -> bool {
    let headers = &message.body[..message.header_len as usize];
    let has = |name: &[u8]| memchr::memmem::find(headers, name).is_some();
    has(b"\nNats-Batch-Id:") && !has(b"\nNats-Batch-Commit:")
}
