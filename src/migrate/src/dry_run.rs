//! Finds what the destination would refuse, before the applications have stopped.
//!
//! Each `Move` is the plan for one stream.
//!
//! Many limits of a server are not visible to a client, and each version has its own rules for a
//! configuration. The dry run therefore asks the destination itself: it restores an empty
//! *stand-in* for each stream, with its settings, its consumers and a reservation of its size. All
//! stand-ins exist at once, as the copies would, and are then deleted. They have names and subjects
//! of their own, so no application reaches them.
//!
//! What a stand-in cannot show is computed: the account's usage, overlapping subjects, and the
//! limits of single messages, for which every message of the origin is read.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::HumanBytes;
use ringmesh_base::limits::{FILE_MESSAGE_MAX, STORED_HEADERS_MAX};
use ringmesh_base::subject::{self, Subject};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{PIPELINE, STREAM_NOT_FOUND, System, Topology};
use crate::error::{Kind, Result};
use crate::info::{Config, ConsumerInfo, StreamInfo};
use crate::message::Message;
use crate::phases::{PARALLEL, persist};
use crate::plan::{Method, Move};
use crate::scale_up::ScaleUp;
use crate::scan::Reader;
use crate::sources::Trail;
use crate::staging::{self, FEED_PREFIX, MARK};
use crate::{Migration, consumers, legacy, pending, verify, whole};

/// The start of the names of stand-ins. It begins with [`FEED_PREFIX`], like the names of the
/// temporary streams that feed live copies.
const STAND_IN_PREFIX: &str = "_MIGRATE_DRY_RUN_";
const ZONE: &str = "Nats-Schedule-Time-Zone";
const SUBJECTS_OVERLAP: u16 = 10065;
const TOO_MANY_STREAMS: u16 = 10027;

/// Reports each obstacle to `moves`, and fails if there is any.
pub(crate) async fn check(migration: &Migration, moves: &[Move]) -> Result<()> {
    let Migration { destination, report, .. } = migration;
    remove_leftovers(destination).await?;
    verify::upstreams(migration, moves).await?;
    let steps: Vec<&Move> = moves.iter().filter(|step| step.method != Method::Done).collect();
    check_origin_permissions(&migration.origin, &steps).await?;
    check_destination_permissions(destination, &steps).await?;
    // Permissions may hide the streams that do not move.
    let existing = match destination.streams(|_| true).await {
        Ok(all) => all,
        Err(_) => destination.streams(|name| migration.options.selects(name)).await?,
    };
    let account: Account = destination.call("INFO", &Value::Null).await?;
    check_account(migration, &steps, &existing, &account);
    for step in &steps {
        check_neighbours(migration, step, moves, &existing);
        report.expect(step.origin.info.state.bytes);
    }
    let reads = stream::iter(&steps)
        .map(|step| persist(migration, step.name(), async || read(migration, step).await));
    let contents: Vec<Contents> = reads.buffered(PARALLEL / 2).try_collect().await?;
    report.finish();

    // Try the streams that already have a copy last. Their stand-ins exist beside the copies, and
    // take room that the real move would not need.
    for has_copy in [false, true] {
        let steps = steps
            .iter()
            .zip(&contents)
            .filter(|(step, _)| existing.iter().any(|copy| copy.name() == step.name()) == has_copy);
        let trials = stream::iter(steps).for_each_concurrent(PARALLEL, |(step, contents)| {
            let config = stand_in(migration, step, contents, &account, has_copy);
            try_stand_in(migration, step, config, &contents.schedules, has_copy)
        });
        trials.await;
    }
    // Remove by name: after a failed restore, a nats-server cluster keeps the name taken, but does
    // not list it.
    let names =
        steps.iter().flat_map(|step| [stand_in_name(step.name()), feed_stand_in_name(step)]);
    let removals =
        stream::iter(names).map(|name| async move { staging::remove(destination, &name).await });
    let removed = removals.buffer_unordered(PARALLEL).try_collect::<()>().await;
    report.check_obstacles().and(removed)
}

/// Removes the stand-ins of a dry run that was killed.
pub(crate) async fn remove_leftovers(destination: &System) -> Result<()> {
    for stream in destination.streams(|name| name.starts_with(STAND_IN_PREFIX)).await? {
        staging::remove(destination, stream.name()).await?;
    }
    Ok(())
}

/// Checks that the origin permits the subjects with which the cutover finds pending deliveries.
///
/// The cutover reads them from a snapshot. Where a snapshot omits them, it needs the consumer's ack
/// subjects and advisories instead.
async fn check_origin_permissions(origin: &System, steps: &[&Move]) -> Result<()> {
    let (mut subjects, mut filters) = (Vec::new(), Vec::new());
    for step in steps {
        let (name, stream) = (step.name(), &step.origin);
        if origin.is_legacy() && legacy::needs_snapshot(stream) {
            subjects.push(idle_chunk_ack(name));
        }
        for info in &stream.consumers {
            if info.has_open_jobs() && !consumers::reports_pending(origin, &stream.info, info) {
                subjects.push(idle_ack(name, &info.name));
                filters.push(pending::advisory_subject(name, &info.name));
            }
        }
    }
    origin.check_permissions(subjects, filters).await
}

/// Checks that the destination permits the subjects that a real copy needs and an empty stand-in
/// does not: to read the copy back, to delete what the origin deletes, and to give its consumers
/// their state. No stand-in exists yet, so these requests reach no stream.
async fn check_destination_permissions(destination: &System, steps: &[&Move]) -> Result<()> {
    let name = stand_in_name("");
    let call = |call: &str| destination.subject(&format!("{call}.{name}"));
    let mut subjects = vec![call("STREAM.SNAPSHOT"), idle_chunk_ack(&name)];
    // A stand-in needs this one too, but would wait a minute, and then be reported as refused.
    subjects.push(format!("$JS.SNAPSHOT.RESTORE.{name}.none"));
    let mut filters = Vec::new();
    let live = || steps.iter().filter(|step| step.method == Method::Live);
    if live().next().is_some() {
        subjects.extend(["STREAM.MSG.GET", "STREAM.MSG.DELETE", "STREAM.PURGE"].map(call));
    }
    if live().flat_map(|step| &step.origin.consumers).any(|info| !info.is_transient()) {
        subjects.extend(["CONSUMER.DELETE", "CONSUMER.RESET"].map(|verb| call(verb) + ".c"));
        subjects.push(idle_ack(&name, "c"));
    }
    let mut all = steps.iter().flat_map(|step| &step.origin.consumers);
    let is_standalone = matches!(destination.topology(), Some(Topology::Standalone));
    if destination.is_nats_server() && !is_standalone && all.any(ConsumerInfo::has_open_jobs) {
        subjects.push(idle_ack(&name, "c"));
        filters.push(pending::advisory_subject(&name, "c"));
    }
    destination.check_permissions(subjects, filters).await
}

/// An acknowledgement subject for sequence 0, which no delivery has.
fn idle_ack(stream: &str, consumer: &str) -> String {
    format!("$JS.ACK.{stream}.{consumer}.1.0.0.1.0")
}

/// The subject that acknowledges a chunk of a snapshot which does not exist.
fn idle_chunk_ack(stream: &str) -> String {
    format!("$JS.SNAPSHOT.ACK.{stream}.none.0.0")
}

/// The response to `$JS.API.INFO`, or one of its tiers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Account {
    /// The bytes in use, on all replicas.
    memory: u64,
    storage: u64,
    limits: Config,
    tiers: BTreeMap<String, Self>,
}

impl Account {
    /// The limits for a stream with this many replicas, if the account allows such streams.
    fn tier(&self, replicas: u64) -> Option<&Self> {
        if self.tiers.is_empty() { Some(self) } else { self.tiers.get(&format!("R{replicas}")) }
    }
}

/// Checks the account's limits that a copy can violate although its stand-in is accepted: the bytes
/// in use, a required `max_bytes`, and the tier of a copy that begins with one replica.
fn check_account(
    migration: &Migration,
    steps: &[&Move],
    existing: &[StreamInfo],
    account: &Account,
) {
    let report = &migration.report;
    let is_tiered = !account.tiers.is_empty();
    // Group the streams that share a limit. The key is whether they use file storage, and the
    // replica count of their tier. An account without tiers has one limit per storage type, which
    // counts every replica.
    let mut pools: BTreeMap<(bool, u64), Vec<&Move>> = BTreeMap::new();
    for step in steps {
        let replicas = replicas(&step.target);
        // On nats-server, a replicated copy may be restored with one replica and scaled up later.
        let starts_alone = ScaleUp::new(&migration.destination, step, &step.target).is_some();
        if starts_alone && account.tier(1).is_none() {
            report.obstacle(step.name(), "its copy begins with one replica: allow the tier R1");
        }
        let Some(tier) = account.tier(replicas) else { continue };
        if tier.limits.has("max_bytes_required") && step.target.number("max_bytes") == 0 {
            report.obstacle(step.name(), "the destination's account requires max_bytes: set one");
        }
        let pool = (step.target.has_file_storage(), if is_tiered { replicas } else { 1 });
        pools.entry(pool).or_default().push(step);
    }
    for ((is_file, weight), steps) in pools {
        let Some(tier) = account.tier(weight) else { continue };
        let (setting, used) =
            if is_file { ("max_storage", tier.storage) } else { ("max_memory", tier.memory) };
        let Some(limit) = tier.limits.get(setting).as_u64() else { continue };
        let mut total = used;
        for step in &steps {
            // Add the stream's full size. What an earlier run has copied is part of `used` already,
            // so subtract that.
            let copy = existing.iter().find(|copy| copy.name() == step.name());
            total += step.origin.info.state.bytes * replicas(&step.target);
            total = total
                .saturating_sub(copy.map_or(0, |copy| copy.state.bytes * replicas(&copy.config)));
        }
        // `total` counts every replica, but a tier's limit counts each stream once: 1 GB with three
        // replicas takes 1 GB of the tier R3. Without tiers, `weight` is 1.
        let total = total.div_ceil(weight);
        if total > limit {
            let names: Vec<&str> = steps.iter().map(|step| step.name()).collect();
            let (total, limit) = (HumanBytes(total), HumanBytes(limit));
            let text = format!(
                "the destination's account would need {total}: raise its {setting} of {limit}"
            );
            report.obstacle(&names.join(", "), text);
        }
    }
}

fn replicas(stream: &Config) -> u64 {
    stream.number("num_replicas").max(1)
}

/// Checks the rules that involve other streams. A stand-in cannot show these, because they apply
/// only when the copy gets its real configuration.
fn check_neighbours(migration: &Migration, step: &Move, moves: &[Move], existing: &[StreamInfo]) {
    let (report, name) = (&migration.report, step.name());
    for other in existing.iter().filter(|other| other.name() != name && !staging::is_marked(other))
    {
        let is_taken = |own: &&str| {
            other.config.subjects().any(|taken| subject::overlap(own.as_bytes(), taken.as_bytes()))
        };
        if let Some(own) = step.target.subjects().find(is_taken) {
            let other = other.name();
            let text =
                format!("{own} overlaps a subject of {other} at the destination: change either");
            report.obstacle(name, text);
        }
    }
    // A server rejects a mirror or source whose `max_msg_size` is below that of its upstream, the
    // stream that it copies. 0 stands for no limit, and is accepted on either side.
    let own = step.target.number("max_msg_size");
    for link in step.target.upstreams().filter(|link| !link.has("external")) {
        let upstream = moves.iter().find(|upstream| upstream.name() == link.name());
        if (1..upstream.map_or(0, |upstream| upstream.target.number("max_msg_size"))).contains(&own)
        {
            report.obstacle(name, format!("raise its max_msg_size to that of {}", link.name()));
        }
    }
}

/// What reading a stream has shown.
struct Contents {
    /// The number of [bookmarks](crate::sources) that the copy needs: empty messages that only
    /// record how far a source has been copied.
    bookmarks: usize,
    /// The stream's schedules without their payloads, one for each pattern and time zone.
    schedules: Vec<Message>,
}

/// Reads all messages of a stream, and names the first that the destination would refuse.
async fn read(migration: &Migration, step: &Move) -> Result<Contents> {
    let Migration { origin, destination, report, .. } = migration;
    let (max_payload, is_nats_server) =
        (destination.client.max_payload(), destination.is_nats_server());
    let (mut trail, mut refused) = (Trail::default(), 0_u64);
    let (mut first_refused, mut schedules, mut patterns) = (None, Vec::new(), BTreeSet::new());
    let (mut reader, _) =
        Reader::open(origin, step.name(), origin.reserve(step.origin.info.state.bytes).await)
            .await?;
    while let Some(message) = reader.next().await? {
        let message = message.without_source_identity();
        report.advance(message.size());
        trail.add(&message);
        whole::report_dropped(migration, step, &message);
        if let Some(why) = refusal(&message, &step.target, max_payload, is_nats_server) {
            refused += 1;
            first_refused.get_or_insert((message.seq, why));
        } else if let Some(pattern) = message.header("Nats-Schedule")
            && step.target.has("allow_msg_schedules")
            // There may be millions of jobs for single dates, which need no time zone.
            && !pattern.starts_with("@at ")
            && patterns.insert((pattern.to_owned(), message.header(ZONE).map(str::to_owned)))
        {
            schedules.push(Message { payload: Vec::new(), ..message });
        }
    }
    drop(reader);
    if let Some((seq, why)) = first_refused {
        let text =
            format!("the destination refuses {refused} of its messages. Message {seq} {why}");
        report.obstacle(step.name(), text);
    }
    // From a server before 2.15, the messages were read without a snapshot. The cutover may still
    // need a snapshot for the consumers, so check that permissions allow it.
    if origin.is_legacy() {
        legacy::check_permission(origin, &step.origin).await?;
    }
    let is_whole = step.method == Method::Whole;
    let bookmarks = trail.bookmarks(&step.origin.info, &step.positions).len();
    Ok(Contents { bookmarks: if is_whole { bookmarks } else { 0 }, schedules })
}

/// Why a server would not restore a message, and the remedy.
fn refusal(
    message: &Message,
    stream: &Config,
    max_payload: usize,
    is_nats_server: bool,
) -> Option<String> {
    // nats-server counts the headers towards `max_payload`. Ringmesh allows extra room for them,
    // because servers add headers.
    let size = message.payload.len() + if is_nats_server { message.headers.len() } else { 0 };
    if size > max_payload {
        return Some(format!(
            "has {size} bytes: raise the destination's max_payload of {max_payload}"
        ));
    }
    if stream.has_file_storage() && message.size() as u64 > FILE_MESSAGE_MAX {
        return Some("is too large for a file stream: delete it".to_owned());
    }
    if is_nats_server {
        return None;
    }
    if message.headers.len() > STORED_HEADERS_MAX as usize {
        return Some("has more than 64 KiB of headers: delete it".to_owned());
    }
    let error = Subject::parse(&message.subject).err()?;
    Some(format!("has a subject that {error}: delete it"))
}

fn stand_in_name(stream: &str) -> String {
    debug_assert!(STAND_IN_PREFIX.starts_with(FEED_PREFIX));
    format!("{STAND_IN_PREFIX}{}", ringmesh_proto::route::node_hash(stream))
}

fn feed_stand_in_name(step: &Move) -> String {
    stand_in_name(&staging::feed_name(step.name()))
}

/// The configuration of a stream's stand-in.
fn stand_in(
    migration: &Migration,
    step: &Move,
    contents: &Contents,
    account: &Account,
    has_copy: bool,
) -> Config {
    let name = stand_in_name(step.name());
    let mut config = whole::config(migration, step, contents.bookmarks);
    config.set("name", &*name);
    config.remove(&["subject_transform"]);
    // Point the mirror and the sources at streams that do not exist. With its real upstreams, the
    // stand-in would copy their messages, and take them out of work queues.
    let absent = |mut link: Config| {
        link.set("name", format!("{}_ABSENT", stand_in_name(link.name())));
        json!(link)
    };
    if config.has("mirror") {
        config.set("mirror", absent(Config::of(step.target.get("mirror"))));
    } else {
        config.set("subjects", json!([name]));
        config.set("sources", step.target.sources().map(absent).collect::<Vec<_>>());
    }
    // Reserve the stream's size with `max_bytes`. A server refuses a reservation that it has no
    // room for, and reveals its free space in no other way. If the stream has a `max_bytes` and a
    // copy exists, that copy has made the reservation already, so the stand-in reserves only one
    // byte.
    let is_limited = config.number("max_bytes") > 0;
    let bytes = step.origin.info.state.bytes;
    if is_limited && has_copy {
        config.set("max_bytes", 1);
    } else if !is_limited && bytes > 0 {
        let kind = if config.has_file_storage() { "storage" } else { "memory" };
        let setting = format!("{kind}_max_stream_bytes");
        // Stay within the account's limit per stream. It would refuse this `max_bytes`, although it
        // does not apply to the real stream, which has none.
        let most = account.tier(replicas(&config)).map(|tier| tier.limits.number(&setting));
        config.set("max_bytes", bytes.min(most.filter(|most| *most > 0).unwrap_or(u64::MAX)));
    }
    config
}

/// Creates the stand-in of a stream, and reports what the destination refuses. A live copy, which
/// is made while the applications run, is fed through a temporary stream, so that stream gets a
/// stand-in too.
async fn try_stand_in(
    migration: &Migration,
    step: &Move,
    config: Config,
    schedules: &[Message],
    has_copy: bool,
) {
    let (report, name) = (&migration.report, step.name());
    let remedy = "Change that, or the limits of the destination's account or servers";
    // The stand-in replaces this trial. If its settings are refused too, they are the cause.
    let trial = try_schedules(migration, name, &config, schedules).await;
    match restore(migration, name, &config, &[]).await {
        Ok(()) => {}
        // The existing copy already counts towards the limit, and the real run adds no stream.
        Err(error) if has_copy && error.kind == Kind::Api(TOO_MANY_STREAMS) => return,
        Err(error) => {
            let size = HumanBytes(step.origin.info.state.bytes);
            let text = format!("its settings or its {size} are refused. {remedy} ({error})");
            return report.obstacle(name, text);
        }
    }
    if let Err(error) = try_final_settings(&migration.destination, step).await {
        report.obstacle(name, format!("its settings are refused. Change them ({error})"));
    }
    if let Err(error) = trial {
        let zones: BTreeSet<_> =
            schedules.iter().filter_map(|message| message.header(ZONE)).collect();
        let text = format!(
            "a schedule is refused. Delete it, or install these time zones at the destination: \
             {zones:?} ({error})"
        );
        report.obstacle(name, text);
    }
    let consumers = step.origin.consumers.iter();
    // Leave out the consumers that end with their client, and the consumers that mirrors and
    // sources have created for themselves.
    let consumers = consumers.filter(|info| !info.is_transient() && !info.is_sourcing());
    let config = &config;
    let creations = stream::iter(consumers).for_each_concurrent(PIPELINE / 4, |info| async move {
        let mut wanted = migration.adapt(&info.config);
        wanted.set("name", &*info.name);
        match migration.destination.put_consumer(config.name(), &wanted).await {
            Ok(created) => {
                for key in wanted.missing_in(&created.config) {
                    report.loss(name, format!("the setting {key} of {}", info.name));
                }
            }
            Err(error) => {
                let text = format!("its consumer {} is refused. {remedy} ({error})", info.name);
                report.obstacle(name, text);
            }
        }
    });
    creations.await;
    if step.method == Method::Live && !has_copy && !step.target.has("mirror") {
        let mut feed = Config::of(&json!({
            "name": feed_stand_in_name(step),
            "storage": step.target.get("storage"),
            "num_replicas": 1,
            "max_bytes": 1024,
        }));
        feed.set_metadata(MARK, name);
        if let Err(error) = restore(migration, name, &feed, &[]).await {
            let text = format!(
                "a live copy needs a second stream with one replica. Allow that, or use only \
                 --cutover ({error})"
            );
            report.obstacle(name, text);
        }
    }
}

/// Has the destination check the settings that a stand-in must not have, and that a copy gets only
/// when it is opened: the real subjects, the transform and `republish`. A server checks the
/// settings of an update before it finds that there is no such stream.
async fn try_final_settings(destination: &System, step: &Move) -> Result<()> {
    let mut config = step.target.clone();
    config.set("name", format!("{}_ABSENT", stand_in_name(step.name())));
    match destination.update_stream(&config).await {
        // The subjects may be those of the stream's own copy. `check_neighbours` finds the others.
        Err(error) if matches!(error.kind, Kind::Api(STREAM_NOT_FOUND | SUBJECTS_OVERLAP)) => {
            Ok(())
        }
        result => result,
    }
}

/// Restores `schedules` into a stand-in. Only the destination knows which time zones it has.
async fn try_schedules(
    migration: &Migration,
    name: &str,
    config: &Config,
    schedules: &[Message],
) -> Result<()> {
    if schedules.is_empty() {
        return Ok(());
    }
    let mut config = config.clone();
    // The stand-in may reserve less than a message needs.
    if (1..4096).contains(&config.number("max_bytes")) {
        config.set("max_bytes", 4096);
    }
    restore(migration, name, &config, schedules).await
}

/// Restores and updates a stand-in, with the same requests and permissions as a copy.
async fn restore(
    migration: &Migration,
    name: &str,
    config: &Config,
    messages: &[Message],
) -> Result<()> {
    let destination = &migration.destination;
    persist(migration, name, async || {
        staging::restore(destination, config, messages).await?;
        destination.update_stream(config).await
    })
    .await
}
