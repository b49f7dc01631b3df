//! Decides which streams move, how and in what order, and reports what would be lost.
//!
//! A stream gets either a live copy or a whole copy. Small streams are left for the cutover, and so
//! are streams whose copy cannot start out as a mirror, such as work queues. A stream's upstreams
//! get a lower *level* and move first.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::subject::Subject;
use tokio::time::{Instant, sleep};

use crate::api::{POLL_INTERVAL, RESPONSE_TIMEOUT, Topology};
use crate::error::{Error, Result};
use crate::info::{Config, ConsumerInfo, StreamInfo};
use crate::sources::Positions;
use crate::{Migration, consumers, live, quiet, replay, report, staging, verify};

/// A stream of the origin with its consumers.
#[derive(Clone)]
pub(crate) struct Stream {
    pub(crate) info: StreamInfo,
    pub(crate) consumers: Vec<ConsumerInfo>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Live,
    Whole,
    /// An earlier cutover has finished the copy, and given it its final configuration.
    Done,
}

/// The move of one stream.
pub(crate) struct Move {
    pub(crate) origin: Stream,
    /// The configuration that the copy gets in the end.
    pub(crate) target: Config,
    pub(crate) method: Method,
    /// The stream's place in the order of copying. It is higher than the levels of its upstreams.
    pub(crate) level: usize,
    /// Whether another stream of the origin may mirror or source this stream.
    pub(crate) is_upstream: bool,
    /// Where the copy must resume reading each stream that it sources. Empty except in the cutover
    /// and the dry run.
    pub(crate) positions: Positions,
}

impl Move {
    pub(crate) fn name(&self) -> &str {
        self.target.name()
    }
}

impl Migration {
    /// Reads the selected streams of the origin.
    pub(crate) async fn survey(&self) -> Result<Vec<Stream>> {
        use futures_util::{StreamExt, TryStreamExt};
        // Skip the temporary streams that this tool creates for live copies.
        let is_selected =
            |name: &str| self.options.selects(name) && !name.starts_with(staging::FEED_PREFIX);
        let infos = futures_util::stream::iter(self.origin.streams(is_selected).await?);
        let streams = infos.map(|info| self.survey_stream(info));
        let streams: Vec<_> = streams.buffered(8).try_collect().await?;
        quiet::check_can_rest(self, &streams)?;
        Ok(streams)
    }

    /// Adds the consumers to a stream's info. While a group of a cluster has no leader, a follower
    /// answers with a state that may be out of date, so this waits for the leaders.
    async fn survey_stream(&self, mut info: StreamInfo) -> Result<Stream> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let consumers = self.origin.consumers(info.name()).await?;
            let is_replicated = info.config.number("num_replicas") > 1 && info.cluster.is_some();
            let leaderless =
                consumers.iter().find(|consumer| is_replicated && consumer.lacks_leader());
            let what = match leaderless {
                _ if info.lacks_leader() => info.name().to_owned(),
                Some(consumer) => format!("the consumer {} of {}", consumer.name, info.name()),
                None => return Ok(Stream { info, consumers }),
            };
            if Instant::now() >= deadline {
                return Err(Error::unavailable(format!("origin: {what} has no leader")));
            }
            sleep(5 * POLL_INTERVAL).await;
            info = self.origin.stream(info.name()).await?;
        }
    }

    /// Lowers the replica count of a stream or a consumer to what the destination may have.
    pub(crate) fn adapt(&self, config: &Config) -> Config {
        let mut config = config.clone().without_server_metadata();
        let is_standalone = matches!(self.destination.topology(), Some(Topology::Standalone));
        if let Some(limit) = if is_standalone { Some(1) } else { self.options.max_replicas }
            && config.number("num_replicas") > limit
        {
            config.set("num_replicas", limit);
        }
        config
    }

    /// The configuration that a stream's copy gets in the end. Reports each setting that the copy
    /// loses.
    fn target(&self, stream: &Stream) -> Config {
        let (name, config) = (stream.info.name(), &stream.info.config);
        let mut target = self.adapt(config);
        let replicas = config.number("num_replicas");
        // Replicas that the operator has given up with `--max-replicas` are no loss. Without that
        // option, 5 is the most that JetStream allows.
        if target.number("num_replicas") < self.options.max_replicas.unwrap_or(5).min(replicas) {
            self.report
                .loss(name, format!("its {replicas} replicas: the destination is no cluster"));
        }
        let cluster = config.get("placement")["cluster"].as_str().unwrap_or("");
        let is_elsewhere = match self.destination.topology() {
            Some(Topology::Cluster(own)) => own != cluster,
            Some(Topology::Standalone) => true,
            None => false,
        };
        if self.options.drop_placement {
            target.remove(&["placement"]);
        } else if !cluster.is_empty() && is_elsewhere {
            self.report.loss(name, format!("its placement in the cluster {cluster}"));
            target.remove(&["placement"]);
        }
        for upstream in config.upstreams() {
            if upstream.has("external") || !self.options.selects(upstream.name()) {
                let source = upstream.name();
                let text = format!("the stream {source} that it copies, which must be reachable");
                self.report.loss(name, text);
            }
        }
        if config.records_events() {
            self.report.note(name, "its copy lacks the advisories about the cutover itself");
        }
        if self.destination.is_nats_server() {
            for consumer in &stream.consumers {
                let keys = consumer.config.get("metadata").as_object().into_iter().flatten();
                for (key, _) in keys.filter(|(key, _)| key.starts_with("ringmesh.")) {
                    self.report.loss(name, format!("the effect of {key} on {}", consumer.name));
                }
            }
        }
        target
    }

    /// The names of the streams that other streams mirror or source, even if those other streams
    /// move in a later run. If permissions hide the other streams, every `selected` stream counts
    /// as an upstream.
    async fn find_upstreams(&self, selected: &[Stream]) -> BTreeSet<String> {
        let selected = selected.iter().map(|stream| &stream.info);
        let Ok(others) = self.origin.streams(|name| !self.options.selects(name)).await else {
            return selected.map(|info| info.name().to_owned()).collect();
        };
        let links = others.iter().chain(selected).flat_map(|info| info.config.upstreams());
        links.map(|link| link.name().to_owned()).collect()
    }

    /// Fails if a name cannot be part of a request to Ringmesh, such as a name with a control
    /// character. A stand-in would not show that, because it has a name of its own.
    fn check_names(&self, streams: &[Stream]) -> Result<()> {
        for Stream { info, consumers } in
            streams.iter().filter(|_| !self.destination.is_nats_server())
        {
            for name in consumers.iter().map(|consumer| &*consumer.name).chain([info.name()]) {
                if let Err(error) = Subject::parse(name.as_bytes()) {
                    let text =
                        format!("the name {name} {error}: delete that, or --exclude the stream");
                    self.report.obstacle(info.name(), text);
                }
            }
        }
        self.report.check_obstacles()
    }

    /// Makes the plan and prints it.
    pub(crate) async fn plan(&self, mut streams: Vec<Stream>) -> Result<Vec<Move>> {
        let names: BTreeSet<_> =
            streams.iter().map(|stream| stream.info.name().to_owned()).collect();
        if let Some(name) = self.options.streams.iter().find(|name| !names.contains(*name)) {
            return Err(Error::failed(format!("the origin has no stream {name}")));
        }
        self.check_names(&streams)?;
        let existing = self.destination.streams(|name| names.contains(name)).await?;
        let levels = levels(&streams);
        let upstreams = self.find_upstreams(&streams).await;
        // The bytes of small streams that may still be left for the cutover.
        let mut budget = self.options.small_streams.saturating_mul(1 << 20);
        let (mut moves, mut conflicts) = (Vec::new(), Vec::new());
        // Smallest first, so that the budget covers as many streams as possible.
        streams.sort_by_key(|stream| stream.info.state.bytes);
        for origin in streams {
            let (target, info) = (self.target(&origin), &origin.info);
            let method = match existing.iter().find(|copy| copy.name() == info.name()) {
                // Equal creation times mean that both connections lead to the same stream.
                Some(copy) if copy.created == info.created => {
                    return Err(Error::failed("the origin and the destination are the same"));
                }
                // The tool marks its unfinished copies. A stream without the mark is either a
                // finished copy, or an unrelated stream of the same name.
                Some(copy) if !staging::is_marked(copy) => {
                    if !verify::is_finished(self, &origin, &target, copy).await? {
                        conflicts.push(info.name().to_owned());
                    }
                    Method::Done
                }
                _ if !can_be_live(&origin) => Method::Whole,
                // An earlier run has begun a live copy, which this run continues.
                Some(copy) if live::watermark(copy, info).is_some() => Method::Live,
                _ if self.options.cutover => Method::Whole,
                _ if info.state.bytes < budget => {
                    budget -= info.state.bytes;
                    Method::Whole
                }
                _ => Method::Live,
            };
            let (level, is_upstream) = (levels[info.name()], upstreams.contains(info.name()));
            let positions = Positions::default();
            moves.push(Move { origin, target, method, level, is_upstream, positions });
        }
        if !conflicts.is_empty() {
            return Err(Error::failed(format!(
                "the destination has other streams of these names, which are never replaced: {}. \
                 Delete them there if they are outdated, or --exclude them",
                conflicts.join(", ")
            )));
        }
        // The live copy of a mirror follows the copy of the mirrored stream, so that copy must
        // exist before the cutover. `present` has the names of such copies.
        let mut present = BTreeSet::new();
        // Upstreams first, and within a level the largest stream first: the sort is stable.
        moves.reverse();
        moves.sort_by_key(|step| step.level);
        for step in &mut moves {
            let mirror = Config::of(step.target.get("mirror"));
            let can_follow = present.contains(mirror.name())
                && !mirror.has("external")
                && !mirror.has("consumer");
            if step.method == Method::Live && step.target.has("mirror") && !can_follow {
                step.method = Method::Whole;
            }
            if step.method != Method::Whole {
                present.insert(step.name().to_owned());
            }
        }
        for step in &moves {
            let how = match step.method {
                Method::Live => "copied live",
                Method::Whole => "copied at the cutover",
                Method::Done => "has moved already",
            };
            let (name, size) = (step.name(), report::size(&step.origin.info.state));
            let (replicas, consumers) =
                (step.target.number("num_replicas"), step.origin.consumers.len());
            self.report.line(format!("{name}: {size}, R{replicas}, {consumers} consumers: {how}"));
        }
        // Look for losses in the state of sources and consumers only in the cutover and the dry
        // run. Those losses may be gone by the time of the cutover, and must not stop a live copy.
        if self.options.cutover || self.options.dry_run {
            for step in &mut moves {
                step.positions = Positions::find(self, &step.origin.info).await?;
                consumers::foresee_losses(self, step);
            }
        }
        Ok(moves)
    }
}

/// Whether the stream's copy can begin as a mirror, and take its own configuration later.
fn can_be_live(stream: &Stream) -> bool {
    let config = &stream.info.config;
    let excluded = ["allow_msg_counter", "allow_msg_schedules", "first_seq"];
    let mut lasting = stream.consumers.iter().filter(|consumer| !consumer.is_transient());
    config.has_limits_retention()
        && !excluded.iter().any(|key| config.has(key))
        // When the copy gets its sources, nats-server finds where to resume each source by
        // searching the copy for the subjects of that source's filter. It would miss messages whose
        // subjects the stream's transform has changed.
        && !(config.has("sources") && config.has("subject_transform"))
        && lasting.all(|consumer| replay::is_supported(&consumer.config))
}

/// The length of the longest chain of upstreams of each stream. A cycle is cut somewhere.
fn levels(streams: &[Stream]) -> BTreeMap<String, usize> {
    let mut levels = BTreeMap::new();
    let mut left: Vec<&StreamInfo> = streams.iter().map(|stream| &stream.info).collect();
    let mut level = 0;
    while !left.is_empty() {
        let waiting: BTreeSet<&str> = left.iter().map(|stream| stream.name()).collect();
        let (mut ready, mut rest): (Vec<&StreamInfo>, Vec<_>) = left.iter().partition(|stream| {
            let mut local = stream.config.upstreams().filter(|source| !source.has("external"));
            !local.any(|source| waiting.contains(source.name()))
        });
        if ready.is_empty() {
            ready.extend(rest.pop());
        }
        levels.extend(ready.iter().map(|stream| (stream.name().to_owned(), level)));
        left = rest;
        level += 1;
    }
    levels
}
