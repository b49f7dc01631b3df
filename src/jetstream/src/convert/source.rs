//! The streams and consumers to convert, and the choice among their replicas.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base::subject::Subject;
use data_encoding::HEXLOWER;
use highway::HighwayHash;
use roaring::RoaringTreemap;
use serde::de::DeserializeOwned;

use super::blocks::{Blocks, Event, Summary};
use super::cluster::{Asset, Cluster, Standing};
use super::index::hasher;
use super::layout::{Layout, META, is_absence, is_absent, list, modified};
use super::{Error, Progress, Result, mqtt};
use crate::backup::archive::{ConsumerState, StoredMessage};
use crate::backup::legacy_archive::read_progress;
use crate::consumer::config::ConsumerConfig;
use crate::error::ApiError;
use crate::json::{self, Stamp};
use crate::stream::config::StreamConfig;

/// The streams of a server or a cluster, by account and name.
pub(super) struct Source {
    pub(super) streams: Vec<SourceStream>,
}

/// One server's files of a stream or consumer.
struct Replica {
    /// The index of the server's directory.
    server: usize,
    directory: PathBuf,
    standing: Standing,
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
    /// The name of each consumer, and the directory of its most advanced replica.
    pub(super) consumers: Vec<(String, PathBuf)>,
}

/// A consumer, as its most advanced replica has it.
pub(super) struct SourceConsumer {
    /// Validated, and with its name.
    pub(super) config: ConsumerConfig,
    pub(super) created: u64,
    /// `None` if nats-server has never persisted any.
    pub(super) state: Option<ConsumerState>,
}

const PARTIAL_BATCH: &str = "nats-server was killed while it stored an atomic batch. Start it \
    once, so that it completes the batch, and stop it cleanly";
const UNCLEAN: &str = "nats-server was not stopped cleanly. Before 2.14 it does not record every \
    removal until then, so removed messages may be back, as they would be in nats-server";
const UNRELATED: &str = "another directory has a different stream of this name, and neither is \
    from a cluster. Import each standalone server into a store_dir of its own";

impl Source {
    /// Checks all configurations before any message is read, and reports each one that is rejected.
    pub(super) fn scan(directories: &[PathBuf], report: &mut dyn FnMut(Progress)) -> Result<Self> {
        let layouts = directories.iter().map(|it| Layout::read(it)).collect::<Result<Vec<_>>>()?;
        let cluster = Cluster::read(&layouts)?;
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for (server, layout) in layouts.into_iter().enumerate() {
            for (account, name, directory) in layout.streams {
                let asset = Asset { account: &account, stream: &name, consumer: None };
                if let Some(replica) = Replica::new(&cluster, server, asset, directory, report)? {
                    found.entry((account, name)).or_default().push(replica);
                }
            }
        }
        for (account, name) in cluster.file_streams().filter(|it| !found.contains_key(it)) {
            let text = "is in none of the directories, and is not imported. Is a server missing?";
            report(Progress::Warning(format!("the cluster's stream '{account} > {name}' {text}")));
        }
        let (mut streams, mut errors) = (Vec::new(), Vec::new());
        for ((account, name), replicas) in found {
            match SourceStream::open(account, &name, &replicas, &cluster, report) {
                Ok(stream) => {
                    errors.extend(stream.read_consumers().filter_map(Result::err));
                    streams.push(stream);
                }
                Err(error @ Error::Unsupported(..)) => errors.push(error),
                Err(error) => return Err(error),
            }
        }
        let last = errors.pop();
        for error in errors {
            report(Progress::Warning(error.to_string()));
        }
        last.map_or(Ok(Self { streams }), Err)
    }

    /// The size of the message blocks to read.
    pub(super) fn bytes(&self) -> u64 {
        self.streams.iter().map(|stream| stream.blocks.bytes()).sum()
    }
}

impl Replica {
    /// `None` if the files are those of a deleted stream or consumer.
    fn new(
        cluster: &Cluster,
        server: usize,
        asset: Asset<'_>,
        directory: PathBuf,
        report: &mut dyn FnMut(Progress),
    ) -> Result<Option<Self>> {
        if directory.join("meta.key").exists() {
            return Err(Error::Encrypted(directory));
        }
        let standing = cluster.standing(server, asset, &directory)?;
        if standing.is_none() {
            let text = format!("ignored {}, which the cluster has deleted", directory.display());
            report(Progress::Warning(text));
        }
        Ok(standing.map(|standing| Self { server, directory, standing }))
    }

    /// The replica with the highest rank. A single one is not ranked.
    fn best<K: Ord>(replicas: &[Self], rank: impl Fn(&Self) -> Result<K>) -> Result<&Self> {
        let mut best = (None, &replicas[0]);
        for replica in replicas.iter().filter(|_| replicas.len() > 1) {
            let rank = Some((replica.standing.is_assigned, rank(replica)?));
            if rank > best.0 {
                best = (rank, replica);
            }
        }
        Ok(best.1)
    }
}

impl SourceStream {
    fn open(
        account: String,
        name: &str,
        replicas: &[Replica],
        cluster: &Cluster,
        report: &mut dyn FnMut(Progress),
    ) -> Result<Self> {
        // Deletions and purges advance the Raft log, but not the last sequence.
        let best = Replica::best(replicas, |Replica { directory, standing, .. }| {
            let (last_seq, removals) = Blocks::list(directory, name)?.position()?;
            Ok((last_seq, standing.log, standing.is_current, removals))
        })?;
        let directory = best.directory.clone();
        if !best.standing.is_current {
            let text = "may be out of date: its server has missed a change of the stream";
            report(Progress::Warning(format!("{} {text}", directory.display())));
        }
        let (config, created) = read_stream_config(&directory, name)?;
        for other in replicas.iter().filter(|it| cluster.is_absent() && it.server != best.server) {
            if read_stream_config(&other.directory, name)?.1 != created {
                return Err(Error::Refused(other.directory.clone(), UNRELATED));
            }
        }
        let meta = directory.join(META);
        let configured = modified(&meta.metadata().map_err(Error::io(&meta))?);
        let blocks = Blocks::list(&directory, name)?;
        let stream = Asset { account: &account, stream: name, consumer: None };
        let consumers = find_consumers(stream, replicas, cluster, report)?;
        Ok(Self { account, config, created, directory, blocks, configured, consumers })
    }

    /// Yields the messages and their removals, and returns the last sequence.
    pub(super) fn read(
        &self,
        report: &mut dyn FnMut(Progress),
        emit: &mut dyn FnMut(Event) -> Result<()>,
    ) -> Result<u64> {
        let (mut is_within_batch, mut may_roll_up) = (false, false);
        let mut invalid = RoaringTreemap::new();
        let summary = self.blocks.read(self.configured, &mut |mut event| {
            match &mut event {
                Event::Read(bytes) => report(Progress::Read(*bytes, self.blocks.bytes())),
                Event::Message(message) if Subject::parse(&message.subject).is_err() => {
                    invalid.insert(message.seq);
                    may_roll_up = false;
                    return Ok(());
                }
                Event::Message(message) => {
                    mqtt::convert_message(&self.config.name, message);
                    is_within_batch = self.config.allow_atomic && is_uncommitted(message);
                    may_roll_up = self.allowed_rollups_at(message.time);
                }
                Event::RolledUp(_) if !may_roll_up => return Ok(()),
                Event::RolledUp(_) => {}
                Event::Removed(seq) => _ = invalid.remove(*seq),
            }
            emit(event)
        })?;
        if is_within_batch && !list(&self.directory.join("batches"))?.is_empty() {
            return Err(Error::Refused(self.directory.clone(), PARTIAL_BATCH));
        }
        self.report_skipped(&invalid, "subjects", report);
        self.check(&summary, report)?;
        Ok(summary.last_seq)
    }

    /// Warns of messages that Ringmesh cannot store. They do not stop the conversion, because any
    /// publisher could then prevent it for all accounts.
    pub(super) fn report_skipped(
        &self,
        seqs: &RoaringTreemap,
        what: &str,
        report: &mut dyn FnMut(Progress),
    ) {
        const LISTED_MAX: usize = 100;
        if !seqs.is_empty() {
            let (path, count) = (self.directory.display(), seqs.len());
            let first = Vec::from_iter(seqs.iter().take(LISTED_MAX));
            report(Progress::Warning(format!(
                "{path}: {count} messages have invalid {what} and are not imported, among them \
                 {first:?}"
            )));
        }
    }

    /// While rollups are not allowed, a publish with the header is rejected, but a mirrored or
    /// sourced message is stored without the effect.
    fn allowed_rollups_at(&self, time: u64) -> bool {
        let is_origin = self.config.mirror.is_none() && self.config.sources.is_empty();
        self.config.allow_rollup_hdrs && (is_origin || time > self.configured)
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

    pub(super) fn read_consumers(&self) -> impl Iterator<Item = Result<SourceConsumer>> {
        self.consumers.iter().map(|(name, path)| SourceConsumer::read(path, name, &self.config))
    }
}

/// Chooses a replica of each consumer. A consumer need not be on every replica of its stream.
fn find_consumers(
    stream: Asset<'_>,
    replicas: &[Replica],
    cluster: &Cluster,
    report: &mut dyn FnMut(Progress),
) -> Result<Vec<(String, PathBuf)>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for Replica { server, directory, .. } in replicas {
        // One without a configuration was being created or deleted.
        let all = list(&directory.join("obs"))?.into_iter();
        for (name, path) in all.filter(|(_, path)| !is_absent(&path.join(META))) {
            let asset = Asset { consumer: Some(&name), ..stream };
            if let Some(replica) = Replica::new(cluster, *server, asset, path, report)? {
                found.entry(name).or_default().push(replica);
            }
        }
    }
    let rank = |Replica { directory, standing, .. }: &Replica| {
        let progress = read_consumer_state(directory)?.map(|state| {
            let ConsumerState { delivered, pending, .. } = state;
            (delivered.consumer_seq, delivered.stream_seq, Reverse(pending.len()))
        });
        Ok((standing.log, progress, standing.is_current))
    };
    let best = |(name, replicas): (String, Vec<Replica>)| {
        Ok((name, Replica::best(&replicas, rank)?.directory.clone()))
    };
    found.into_iter().map(best).collect()
}

impl SourceConsumer {
    fn read(directory: &Path, name: &str, stream: &StreamConfig) -> Result<Self> {
        let meta = directory.join(META);
        let text = std::fs::read(&meta).map_err(Error::io(&meta))?;
        let (mut config, created): (ConsumerConfig, _) = parse_meta(&meta, &text)?;
        config.name = name.into();
        if config.num_replicas > 1 {
            config.num_replicas = 0;
        }
        let config = config.check(stream, false).map_err(unsupported(directory))?;
        Ok(Self { config, created, state: read_consumer_state(directory)? })
    }
}

fn read_consumer_state(directory: &Path) -> Result<Option<ConsumerState>> {
    let path = directory.join("o.dat");
    let state = match std::fs::read(&path) {
        Ok(bytes) if bytes.is_empty() => None,
        Ok(bytes) => Some(read_progress(&bytes).map_err(|it| Error::corrupt(&path, it))?),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(Error::Io(path, error)),
    };
    if state.as_ref().is_some_and(|state| !state.is_valid()) {
        return Err(Error::corrupt(&path, "a sequence is out of range"));
    }
    Ok(state)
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
    Ok((config.check(false, 0, &|_| None).map_err(unsupported(directory))?, created))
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

/// Whether a message belongs to an atomic batch, and is not its last.
fn is_uncommitted(message: &StoredMessage) -> bool {
    let headers = &message.body[..message.header_len as usize];
    let has = |name: &[u8]| memchr::memmem::find(headers, name).is_some();
    has(b"\nNats-Batch-Id:") && !has(b"\nNats-Batch-Commit:")
}
