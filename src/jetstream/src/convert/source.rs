//! The streams and consumers to import from stopped nats-servers, and the choice among their
//! replicas.
//!
//! A replicated stream has files on several servers, and some may be behind. The conversion takes
//! the stream from the replica that has got furthest, and chooses a replica for each consumer
//! separately. If the chosen replica may still lack acknowledged messages, for example because only
//! one of three servers was given, it reports a loss. Every stream is converted with one replica.
//!
//! A *loss* is something that nats-server would still serve but the new store will lack, and the
//! operator must accept it. An *asset* is a stream or a consumer. Its *assignment* is its entry in
//! the cluster's metadata, and a replica's *standing* says how up to date that replica is.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use highway::HighwayHash;
use ringmesh_base::backup::block::hasher;
use ringmesh_base::subject::Subject;
use ringmesh_base::subject::transform::Transform;
use ringmesh_proto::mqtt;
use roaring::RoaringTreemap;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::blocks::{Blocks, Event, Summary};
use super::cipher::{DataKey, Keyring, META_KEY, plaintext};
use super::cluster::{Asset, Assignment, Cluster, Standing};
use super::layout::{Layout, META, is_absence, is_absent, list, modified};
use super::positions::Positions;
use super::unusable::{is_dead_consumer, is_dead_stream, skip};
use super::{Error, Progress, Result};
use crate::backup::archive::{ConsumerState, StoredMessage};
use crate::backup::legacy_archive::read_progress;
use crate::consumer::config::ConsumerConfig;
use crate::error::ApiError;
use crate::json::{self, Stamp};
use crate::mirror::config::SourceProgress;
use crate::node::CONSUMER_BACKUP_BYTES_MAX;
use crate::stream::config::StreamConfig;

/// The streams of a server or a cluster, by account and name.
pub(super) struct Source {
    pub(super) streams: Vec<SourceStream>,
    pub(super) memory_streams: Vec<MemoryStream>,
}

/// One server's files of a stream or consumer.
struct Replica {
    /// The index of the server's directory.
    server: usize,
    directory: PathBuf,
    standing: Standing,
}

/// A file stream, as its most advanced replica has it.
pub(super) struct SourceStream {
    pub(super) account: String,
    /// The validated configuration, with `num_replicas` set to 1.
    pub(super) config: StreamConfig,
    pub(super) created: u64,
    /// The replicas that it had in its cluster; 0 on a standalone server.
    pub(super) replicas: usize,
    pub(super) directory: PathBuf,
    pub(super) blocks: Blocks,
    /// When its configuration was last written.
    configured: u64,
    /// The timestamp of the last message in any replica's Raft log.
    last_logged: u64,
    /// The keys of the entries of `config.sources` that copy from memory streams. Those streams
    /// start empty after the import and reuse their sequences, so the copying must start over.
    emptied_sources: Vec<String>,
    keyring: Keyring,
    /// The name of each consumer that has files, and the directory of its most advanced replica.
    stored_consumers: Vec<(String, PathBuf)>,
    /// The consumers that only the cluster's metadata has.
    defined_consumers: Vec<SourceConsumer>,
}

/// A memory stream of a cluster. As after a restart of nats-server, only its definition is left.
pub(super) struct MemoryStream {
    pub(super) account: String,
    /// The validated configuration, with `num_replicas` set to 1.
    pub(super) config: StreamConfig,
    pub(super) created: u64,
    pub(super) replicas: usize,
    /// In the format of [`Definition::consumers`](crate::stream::table::Definition::consumers).
    pub(super) consumers: String,
}

/// A consumer, as its most advanced replica has it.
#[derive(Clone)]
pub(super) struct SourceConsumer {
    /// The validated configuration, with `name` filled in.
    pub(super) config: ConsumerConfig,
    pub(super) created: u64,
    /// `None` if nats-server has never persisted any.
    pub(super) state: Option<ConsumerState>,
}

/// A stream's last sequence, and how far it has copied from each of its `sources`.
pub(super) struct End {
    pub(super) last_seq: u64,
    /// By [`Source::key`](crate::mirror::config::Source::key).
    pub(super) positions: BTreeMap<String, SourceProgress>,
}

const PARTIAL_BATCH: &str = "nats-server was killed while it stored an atomic batch. Start it \
    once, so that it completes the batch, and stop it cleanly";
const UNCLEAN: &str = "nats-server was not stopped cleanly. Before 2.14 it does not record every \
    removal until then, so removed messages may be back, as they would be in nats-server";
const UNAPPLIED: &str = "the cluster was not stopped cleanly, and its Raft log has later messages, \
    which may have been acknowledged. To keep them, start the cluster and stop it cleanly";
const UNRELATED: &str = "another directory has a different stream of this name, and neither is \
    from a cluster. Import each standalone server into a store_dir of its own";
const TOO_OLD: &str = "this stream was written by a nats-server older than 2.10, whose deletions \
    cannot be imported. Start nats-server 2.10 or later on the store once, and stop it cleanly";

impl Source {
    /// Finds the streams, and checks all configurations before any message is read. Reports the
    /// streams and consumers that cannot be imported, and leaves them out.
    pub(super) fn scan(
        layouts: &[Layout],
        keyring: &Keyring,
        report: &mut dyn FnMut(Progress),
    ) -> Result<Self> {
        for (account, name, directory) in layouts.iter().flat_map(|layout| &layout.streams) {
            if Blocks::list(directory, name, &keyring.of(account))?.is_too_old()? {
                return Err(Error::Refused(directory.clone(), TOO_OLD));
            }
        }
        let cluster = Cluster::read(layouts, keyring)?;
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for (server, layout) in layouts.iter().enumerate() {
            for (account, name, directory) in layout.streams.iter().cloned() {
                let asset = Asset { account: &account, stream: &name, consumer: None };
                if let Some(replica) = Replica::new(&cluster, server, asset, directory, report)?
                    && skip(
                        read_stream_meta(&replica.directory, &name, &keyring.of(&account)),
                        report,
                    )?
                    .is_some()
                {
                    found.entry((account, name)).or_default().push(replica);
                }
            }
        }
        let mut source = Self { streams: Vec::new(), memory_streams: Vec::new() };
        for (key @ (account, name), assignment) in cluster.streams() {
            if assignment.is_in_memory() {
                // A memory stream has no files, so any files under this name belong to an earlier
                // stream.
                found.remove(key);
                let asset = Asset { account, stream: name, consumer: None };
                let opened = MemoryStream::open(asset, assignment, &cluster, report);
                source.memory_streams.extend(skip(opened, report)?);
            } else if !found.contains_key(key) {
                report(Progress::Loss(format!(
                    "the cluster's stream '{account} > {name}' is in none of the directories. Is a \
                     server missing?"
                )));
            }
        }
        for ((account, name), replicas) in found {
            let asset = Asset { account: &account, stream: &name, consumer: None };
            let keyring = keyring.of(&account);
            source.streams.extend(SourceStream::open(asset, &replicas, &cluster, keyring, report)?);
        }
        Ok(source)
    }

    /// The size of the message blocks to read.
    pub(super) fn bytes(&self) -> u64 {
        self.streams.iter().map(|stream| stream.blocks.bytes()).sum()
    }
}

impl MemoryStream {
    fn open(
        asset: Asset<'_>,
        assignment: &Assignment,
        cluster: &Cluster,
        report: &mut dyn FnMut(Progress),
    ) -> Result<Self> {
        let label = label(asset, cluster);
        let (config, _) = parse_meta(&label, assignment.config.as_bytes())?;
        let config = convert_stream_config(config, &label, report)?;
        let mut consumers = String::new();
        for (name, assignment) in cluster.consumers(asset) {
            let asset = Asset { consumer: Some(name), ..asset };
            let defined = SourceConsumer::define(asset, assignment, &config, cluster);
            let Some(consumer) = skip(defined, report)?.flatten() else {
                continue;
            };
            let line = serde_json::to_string(&(consumer.created, &consumer.config));
            let line = line.expect("a configuration has only string keys") + "\n";
            if consumers.len() + line.len() <= CONSUMER_BACKUP_BYTES_MAX {
                consumers += &line;
            } else {
                let text = "does not fit among the consumer definitions of its memory stream";
                report(Progress::Loss(format!("the consumer '{asset}' {text}")));
            }
        }
        Ok(Self {
            account: asset.account.into(),
            config,
            created: assignment.created().unwrap_or_default(),
            replicas: assignment.replicas(),
            consumers,
        })
    }
}

/// Stands in for the path of an asset that has no files.
fn label(asset: Asset<'_>, cluster: &Cluster) -> PathBuf {
    format!("'{asset}' in {}", cluster.path().display()).into()
}

impl Replica {
    /// `None` if the files belong to a deleted stream or consumer.
    fn new(
        cluster: &Cluster,
        server: usize,
        asset: Asset<'_>,
        directory: PathBuf,
        report: &mut dyn FnMut(Progress),
    ) -> Result<Option<Self>> {
        let standing = cluster.standing(server, asset, &directory)?;
        if standing.is_none() {
            let text = format!("ignored {}, which the cluster has deleted", directory.display());
            report(Progress::Warning(text));
        }
        Ok(standing.map(|standing| Self { server, directory, standing }))
    }

    /// The replica with the highest rank. Replicas whose server lists the asset in its metadata
    /// come before all others. If there is only one replica, `rank` is not called.
    fn best<K: Ord>(replicas: &[Self], rank: impl Fn(&Self) -> Result<K>) -> Result<&Self> {
        if let [only] = replicas {
            return Ok(only);
        }
        let (mut best, mut best_rank) = (&replicas[0], None);
        for replica in replicas {
            let rank = Some((replica.standing.is_assigned, rank(replica)?));
            if rank > best_rank {
                (best, best_rank) = (replica, rank);
            }
        }
        Ok(best)
    }
}

impl SourceStream {
    /// `None` if the stream's definition is rejected, which is reported.
    fn open(
        asset: Asset<'_>,
        replicas: &[Replica],
        cluster: &Cluster,
        keyring: Keyring,
        report: &mut dyn FnMut(Progress),
    ) -> Result<Option<Self>> {
        let name = asset.stream;
        // Rank the replicas by last sequence. That can tie although one replica is behind, because
        // deletions and purges add no sequence, so the end of the Raft log is compared next.
        let best = Replica::best(replicas, |Replica { directory, standing, .. }| {
            let (last_seq, removals) = Blocks::list(directory, name, &keyring)?.position()?;
            Ok((last_seq, standing.log, standing.is_current, removals))
        })?;
        let directory = best.directory.clone();
        let assignment = cluster.find(asset);
        let assigned = assignment.map_or(0, Assignment::replicas);
        if !best.standing.is_current {
            let text = "may be out of date: its server has missed a change of the stream";
            report(Progress::Loss(format!("{} {text}", directory.display())));
        } else if 2 * replicas.len() <= assigned {
            // Only a majority is certain to have every acknowledged message.
            report(Progress::Loss(format!(
                "'{asset}' may be out of date: the directories have only {} of its {assigned} \
                 replicas. Is a server missing?",
                replicas.len()
            )));
        }
        let (config, created) = read_stream_meta(&directory, name, &keyring)?;
        let Some(config) = skip(convert_stream_config(config, &directory, report), report)? else {
            return Ok(None);
        };
        // Without cluster metadata, the directories are from standalone servers. Two streams of the
        // same name are then copies of one stream only if they were created at the same time.
        for other in
            replicas.iter().filter(|other| cluster.is_absent() && other.server != best.server)
        {
            let (_, other_created) = read_stream_meta(&other.directory, name, &keyring)?;
            if other_created != created {
                return Err(Error::Refused(other.directory.clone(), UNRELATED));
            }
        }
        let meta = directory.join(META);
        let stored_consumers = find_consumers(asset, replicas, cluster, &keyring, report)?;
        let emptied_sources = config.sources.iter().filter(|source| {
            let origin = cluster.find(Asset { stream: &source.name, ..asset });
            source.external.is_none() && origin.is_some_and(Assignment::is_in_memory)
        });
        let mut stream = Self {
            account: asset.account.into(),
            // Prefer the creation time in the cluster's metadata. The identity by which sources
            // know this stream derives from that time.
            created: assignment.and_then(Assignment::created).unwrap_or(created),
            replicas: assigned,
            blocks: Blocks::list(&directory, name, &keyring)?,
            configured: modified(&meta.metadata().map_err(Error::io(&meta))?),
            last_logged: replicas
                .iter()
                .map(|replica| replica.standing.last_logged)
                .fold(0, u64::max),
            emptied_sources: emptied_sources.map(|source| source.key()).collect(),
            defined_consumers: define_consumers(
                asset,
                &config,
                &stored_consumers,
                cluster,
                report,
            )?,
            stored_consumers: Vec::new(),
            config,
            directory,
            keyring,
        };
        for (name, path) in stored_consumers {
            if skip(SourceConsumer::read(&path, &name, &stream), report)?.is_some() {
                stream.stored_consumers.push((name, path));
            }
        }
        Ok(Some(stream))
    }

    /// Passes the messages and their removals to `emit`. A message with an invalid subject is
    /// skipped, and reported as a loss unless the stream has removed it anyway.
    pub(super) fn read(
        &self,
        report: &mut dyn FnMut(Progress),
        emit: &mut dyn FnMut(Event) -> Result<()>,
    ) -> Result<End> {
        let mut is_within_batch = false;
        let mut may_roll_up = false;
        let mut invalid = RoaringTreemap::new();
        let summary = self.blocks.read(self.configured, &mut |event| {
            match &event {
                Event::Read(bytes) => report(Progress::Read(*bytes, self.blocks.bytes())),
                Event::Message(message) if Subject::parse(&message.subject).is_err() => {
                    invalid.insert(message.seq);
                    may_roll_up = false;
                    return Ok(());
                }
                Event::Message(message) => {
                    is_within_batch = self.config.allow_atomic && is_uncommitted(message);
                    may_roll_up = self.allowed_rollups_at(message.time);
                }
                Event::RolledUp(_) if !may_roll_up => return Ok(()),
                Event::RolledUp(_) => {}
                Event::Removed(seq) => _ = invalid.remove(*seq),
            }
            emit(event)
        })?;
        // The last message is in the middle of an atomic batch, and nats-server still has the
        // batch's staged files. Importing now would keep only half of the batch.
        if is_within_batch && !list(&self.directory.join("batches"))?.is_empty() {
            report(Progress::Loss(format!("{}: {PARTIAL_BATCH}", self.directory.display())));
        }
        self.report_skipped(&invalid, "subjects", report);
        self.check(&summary, report);
        let last_seq = summary.last_seq;
        Ok(End { last_seq, positions: self.positions(last_seq, report)? })
    }

    fn positions(
        &self,
        last_seq: u64,
        report: &mut dyn FnMut(Progress),
    ) -> Result<BTreeMap<String, SourceProgress>> {
        let range = (self.config.first_seq, last_seq);
        let Positions { mut by_key, unknown } =
            Positions::read(&self.directory, &self.blocks, &self.config.sources, range)?;
        if unknown > 0 {
            report(Progress::Warning(format!(
                "{}: nats-server has no record of where {unknown} removed messages came from. Its \
                 sources may copy them again, as they would in nats-server",
                self.directory.display()
            )));
        }
        for key in &self.emptied_sources {
            by_key.insert(key.clone(), SourceProgress::default());
        }
        Ok(by_key)
    }

    /// Reports messages that Ringmesh cannot store.
    pub(super) fn report_skipped(
        &self,
        seqs: &RoaringTreemap,
        what: &str,
        report: &mut dyn FnMut(Progress),
    ) {
        const LISTED_MAX: usize = 100;
        if !seqs.is_empty() {
            let path = self.directory.display();
            let count = seqs.len();
            let first = Vec::from_iter(seqs.iter().take(LISTED_MAX));
            report(Progress::Loss(format!(
                "{path}: {count} messages have invalid {what} and are not imported, among them \
                 {first:?}"
            )));
        }
    }

    /// Whether the roll-up header of a message that was stored at `time` had an effect.
    ///
    /// While roll-ups are not allowed, a publish with the header is rejected, so a stored message
    /// proves that they were allowed. A mirrored or sourced message is stored anyway, without the
    /// effect. Its header therefore counts only if the message was stored after the last change of
    /// the configuration, when today's setting is known to have applied.
    fn allowed_rollups_at(&self, time: u64) -> bool {
        let is_origin = self.config.mirror.is_none() && self.config.sources.is_empty();
        self.config.allow_rollup_hdrs && (is_origin || time > self.configured)
    }

    /// Reports what the read of the blocks has found amiss: an unclean stop, a torn record, and
    /// damaged or missing messages.
    fn check(&self, summary: &Summary, report: &mut dyn FnMut(Progress)) {
        let Summary { torn_bytes, missing, lacks_block, indexed, .. } = summary;
        let config = &self.config;
        let path = self.directory.display();
        // `indexed` is when nats-server wrote its index of the block files. It is `None` if the
        // blocks have changed since, which means that the server was killed. Only then is a message
        // that is in the Raft log but in no block a loss. After a clean stop, such a message was
        // rejected, for example as a duplicate.
        if indexed.is_none() && self.last_logged > summary.last_time {
            report(Progress::Loss(format!("{path}: {UNAPPLIED}")));
        }
        if *torn_bytes > 0 {
            let text = format!("{path}: ignored an incomplete last record of {torn_bytes} bytes");
            report(Progress::Warning(text));
        }
        if self.blocks.is_absent() {
            report(Progress::Warning(format!("{path} has no message block, and starts empty")));
        } else if indexed.is_none() && self.blocks.bytes() > 0 {
            report(Progress::Warning(format!("{path}: {UNCLEAN}")));
        }
        // A missing block is not always damage. nats-server can delete a block and leave the index
        // looking current: by expiry, after a limit was lowered, or when the block's only message
        // is removed.
        let limits = [config.max_msgs, config.max_bytes, config.max_msgs_per_subject];
        // A limit may have been lowered, unless the index is current and newer than the
        // configuration. (`Some(_) >= None` is true.)
        let is_lowered = Some(self.configured) >= *indexed && limits.iter().any(|limit| *limit > 0);
        let may_have_expired = config.allow_msg_ttl || config.max_age > 0 || is_lowered;
        let text = format!("{missing} messages of its index are in no block");
        let mut damage = summary.damage.clone();
        if *missing > 0 && (!damage.is_empty() || (*lacks_block && !may_have_expired)) {
            damage.push(text);
        } else if *missing > 0 {
            report(Progress::Warning(format!("{path}: {text}. They may have been removed")));
        }
        for text in damage {
            report(if self.replicas > 1 {
                Progress::Loss(format!("{path}: {text}. Move it away to use another replica"))
            } else {
                Progress::Warning(format!("{path}: {text}. nats-server has lost them too"))
            });
        }
    }

    pub(super) fn read_consumers(&self) -> impl Iterator<Item = Result<SourceConsumer>> {
        let stored = self.stored_consumers.iter();
        let stored = stored.map(|(name, path)| SourceConsumer::read(path, name, self));
        stored.chain(self.defined_consumers.iter().cloned().map(Ok))
    }

    pub(super) const fn consumer_count(&self) -> usize {
        self.stored_consumers.len() + self.defined_consumers.len()
    }
}

/// Chooses a replica of each consumer. A consumer need not be on every replica of its stream.
fn find_consumers(
    stream: Asset<'_>,
    replicas: &[Replica],
    cluster: &Cluster,
    keyring: &Keyring,
    report: &mut dyn FnMut(Progress),
) -> Result<Vec<(String, PathBuf)>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for Replica { server, directory, .. } in replicas {
        // Skip a consumer without a configuration file. It was being created or deleted.
        let all = list(&directory.join("obs"))?.into_iter();
        for (name, path) in all.filter(|(_, path)| !is_absent(&path.join(META))) {
            let asset = Asset { consumer: Some(&name), ..stream };
            if let Some(replica) = Replica::new(cluster, *server, asset, path, report)?
                && skip(
                    SourceConsumer::load(&replica.directory, stream.stream, &name, keyring),
                    report,
                )?
                .is_some()
            {
                found.entry(name).or_default().push(replica);
            }
        }
    }
    let best = |(name, replicas): (String, Vec<Replica>)| {
        let best = Replica::best(&replicas, |Replica { directory, standing, .. }| {
            let key = consumer_key(directory, stream.stream, &name, keyring)?;
            // Further deliveries rank higher. With equal deliveries, the replica with fewer pending
            // messages has seen more acknowledgements.
            let progress = read_consumer_state(directory, key.as_ref())?.map(|state| {
                let ConsumerState { delivered, pending, .. } = state;
                (delivered.consumer_seq, delivered.stream_seq, Reverse(pending.len()))
            });
            Ok((standing.log, progress, standing.is_current))
        })?;
        Ok((name, best.directory.clone()))
    };
    found.into_iter().map(best).collect()
}

/// The consumers of a file stream that the cluster's metadata lists, but that are not in `stored`.
fn define_consumers(
    stream: Asset<'_>,
    config: &StreamConfig,
    stored: &[(String, PathBuf)],
    cluster: &Cluster,
    report: &mut dyn FnMut(Progress),
) -> Result<Vec<SourceConsumer>> {
    let mut defined = Vec::new();
    for (name, assignment) in cluster.consumers(stream) {
        let asset = Asset { consumer: Some(name), ..stream };
        if stored.binary_search_by(|(other, _)| other.cmp(name)).is_ok() {
            continue;
        }
        let consumer = SourceConsumer::define(asset, assignment, config, cluster);
        let Some(consumer) = skip(consumer, report)?.flatten() else {
            continue;
        };
        if consumer.config.mem_storage {
            report(Progress::Warning(format!(
                "the memory consumer '{asset}' starts over, as it would in nats-server"
            )));
        } else if consumer.config.durable_name.is_empty() {
            // An ephemeral consumer without files has expired, so it is no loss: a server deletes
            // the files first, and the cluster's metadata follows later.
            continue;
        } else {
            report(Progress::Loss(format!(
                "the consumer '{asset}' is in none of the directories, and starts over. Is a \
                 server missing?"
            )));
        }
        defined.push(consumer);
    }
    Ok(defined)
}

impl SourceConsumer {
    fn read(directory: &Path, name: &str, stream: &SourceStream) -> Result<Self> {
        let loaded = Self::load(directory, &stream.config.name, name, &stream.keyring)?;
        let config = convert_consumer_config(loaded.config, name, &stream.config, directory)?;
        Ok(Self { config, ..loaded })
    }

    /// Reads a consumer's files, without validating its configuration.
    fn load(directory: &Path, stream: &str, name: &str, keyring: &Keyring) -> Result<Self> {
        let key = consumer_key(directory, stream, name, keyring)?;
        let meta = directory.join(META);
        let (file, is_intact) = read_meta(directory, &format!("{stream}/{name}"))?;
        // nats-server does not compare a consumer's checksum, so a file that was edited by hand
        // works. The checksum only tells damage from the setting of a later version.
        let (config, created) = match parse_meta(&meta, &plaintext(key.as_ref(), &meta, file)?) {
            Err(Error::Unsupported(path, reason)) if !is_intact => {
                Err(Error::Corrupt(path, reason))
            }
            other => other,
        }?;
        Ok(Self { config, created, state: read_consumer_state(directory, key.as_ref())? })
    }

    /// A consumer from the cluster's metadata. `None` for an ordered consumer, such as a key-value
    /// watcher, which its client replaces anyway.
    fn define(
        asset: Asset<'_>,
        assignment: &Assignment,
        stream: &StreamConfig,
        cluster: &Cluster,
    ) -> Result<Option<Self>> {
        let label = label(asset, cluster);
        let (config, _): (ConsumerConfig, _) = parse_meta(&label, assignment.config.as_bytes())?;
        if config.is_ordered() {
            return Ok(None);
        }
        let name = asset.consumer.unwrap_or_default();
        let config = convert_consumer_config(config, name, stream, &label)?;
        Ok(Some(Self { config, created: assignment.created().unwrap_or_default(), state: None }))
    }
}

fn convert_consumer_config(
    mut config: ConsumerConfig,
    name: &str,
    stream: &StreamConfig,
    path: &Path,
) -> Result<ConsumerConfig> {
    config.name = name.into();
    // The converted stream has one replica, and a consumer may not have more than its stream. 0
    // means as many as the stream has.
    if config.num_replicas > 1 {
        config.num_replicas = 0;
    }
    config.clone().check(stream, false).map_err(|error| {
        if is_dead_consumer(&config, stream, &error) {
            Error::corrupt(path, error.description)
        } else {
            unsupported(path)(error)
        }
    })
}

fn consumer_key(
    directory: &Path,
    stream: &str,
    name: &str,
    keyring: &Keyring,
) -> Result<Option<DataKey>> {
    match keyring.open(&directory.join(META_KEY), &format!("{stream}.{name}")) {
        // The configured keys have opened the stream, so the fault is in this file.
        Err(Error::Encrypted { path, .. }) => Err(Error::corrupt(&path, "no key opens it")),
        other => other,
    }
}

fn read_consumer_state(directory: &Path, key: Option<&DataKey>) -> Result<Option<ConsumerState>> {
    let path = directory.join("o.dat");
    let file = match std::fs::read(&path) {
        Ok(file) if file.is_empty() => return Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other.map_err(Error::io(&path))?,
    };
    let file = plaintext(key, &path, file)?;
    // The magic byte and version 1, which nats-server still reads, so the file is not damaged.
    if file.starts_with(&[0x16, 0x01]) {
        return Err(Error::Unsupported(path, "it has an obsolete format".into()));
    }
    let state = read_progress(&file).map_err(|reason| Error::corrupt(&path, reason))?;
    // nats-server takes a cursor with its highest bit set for damage, and checks no other sequence.
    if i64::try_from(state.delivered.stream_seq.max(state.ack_floor.stream_seq)).is_err() {
        return Err(Error::corrupt(&path, "its position is out of range"));
    }
    if !state.is_valid() {
        return Err(Error::Unsupported(path, "a sequence is out of range".into()));
    }
    Ok(Some(state))
}

/// The definition in a directory, and whether it matches its checksum, whose key is `name`.
fn read_meta(directory: &Path, name: &str) -> Result<(Vec<u8>, bool)> {
    let read = |path: &Path| match std::fs::read(path) {
        Err(error) if is_absence(&error) => Err(Error::corrupt(path, "it is missing")),
        other => other.map_err(Error::io(path)),
    };
    let file = read(&directory.join(META))?;
    let checksum = HEXLOWER.encode(&hasher(name).hash64(&file).to_le_bytes());
    Ok((file, read(&directory.join("meta.sum"))? == checksum.as_bytes()))
}

/// A stream's configuration, which is not yet validated, and its creation time.
fn read_stream_meta(
    directory: &Path,
    name: &str,
    keyring: &Keyring,
) -> Result<(StreamConfig, u64)> {
    let meta = directory.join(META);
    let (file, is_intact) = read_meta(directory, name)?;
    if !is_intact {
        return Err(Error::corrupt(&meta, "it does not match meta.sum"));
    }
    let key = keyring.open(&directory.join(META_KEY), name)?;
    parse_meta(&meta, &plaintext(key.as_ref(), &meta, file)?)
}

fn convert_stream_config(
    mut config: StreamConfig,
    path: &Path,
    report: &mut dyn FnMut(Progress),
) -> Result<StreamConfig> {
    config.num_replicas = 1;
    config.placement.iter_mut().for_each(|placement| placement.preferred.clear());
    if let Some(subjects) = mqtt::import::subjects_of(&config.name) {
        config.subjects = subjects;
    }
    // nats-server makes these two repairs when it loads the streams of its old versions.
    config.subjects.iter_mut().for_each(|subject| *subject = subject.trim_ascii().into());
    if config.mirror.is_some() {
        config.subjects.clear();
    }
    // nats-server accepts a destination such as `a b`, which the protocol cannot carry. Spaces in a
    // function such as `{{ wildcard(1) }}` are valid.
    if let Some(rule) = config.republish.take_if(|rule| {
        rule.dest.contains(char::is_whitespace) && Transform::new(&rule.src, &rule.dest).is_err()
    }) {
        report(Progress::Warning(format!(
            "the stream of {} no longer republishes: its destination {:?} contains whitespace",
            path.display(),
            rule.dest
        )));
    }
    let is_dead = is_dead_stream(&config);
    config.check(false, 0, &|_| None).map_err(|error| {
        if is_dead { Error::corrupt(path, error.description) } else { unsupported(path)(error) }
    })
}

/// Splits `meta.inf` into a configuration and the creation time.
fn parse_meta<T: DeserializeOwned>(path: &Path, text: &[u8]) -> Result<(T, u64)> {
    // `json::parse_stored` also rejects a very long string, which is no sign of damage.
    serde_json::from_slice::<IgnoredAny>(text).map_err(|error| Error::corrupt(path, error))?;
    let mut value = json::parse_stored(text).map_err(unsupported(path))?;
    let created = value.as_object_mut().and_then(|fields| fields.remove("created"));
    let created: Stamp =
        created.and_then(|time| serde_json::from_value(time).ok()).unwrap_or_default();
    Ok((json::from_value(value).map_err(unsupported(path))?, created.0.unix_nanos()))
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
