//! Mirror and source configuration, and the progress of each source.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringmesh_base::subject::transform::Transform;
use ringmesh_base::subject::{self, Filter, Subject};
use ringmesh_proto::route::node_hash;
use ringmesh_ring::WallTime;
use serde::{Deserialize, Serialize};

use crate::codec::{self, InvalidState};
use crate::date::Date;
use crate::error::{
    ApiError, MIRROR_ATOMIC, MIRROR_BATCHED, MIRROR_CONSUMER, MIRROR_COUNTERS, MIRROR_FILTERS,
    MIRROR_FILTERS_OVERLAP, MIRROR_FIRST_SEQ, MIRROR_MESSAGE_SIZE, MIRROR_NAME, MIRROR_SCHEDULES,
    MIRROR_SOURCES, MIRROR_SUBJECTS, SOURCE_CONSUMER, SOURCE_CONSUMER_TWICE, SOURCE_FILTERS,
    SOURCE_FILTERS_OVERLAP, SOURCE_MESSAGE_SIZE, SOURCE_NAME, SOURCE_SCHEDULES, SOURCE_TWICE,
};
use crate::json::is_default;
use crate::quotas::{Permit, STORED_COPIES};
use crate::stream::config::{NAME_MAX, StreamConfig, SubjectTransform, is_name, pedantic_error};
use crate::stream::filters::{Budget, OverlapIndex};

/// The configuration of a mirror or a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Source {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) opt_start_time: Date,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) subject_transforms: Vec<SubjectTransform>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) external: Option<External>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) consumer: Option<SourceConsumer>,
}

/// Subject prefixes for an origin in another account or domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct External {
    /// Replaces `$JS.API` in requests.
    pub(crate) api: String,
    /// The prefix of the deliver subject.
    pub(crate) deliver: String,
}

/// A user-managed consumer to source from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SourceConsumer {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) deliver_subject: String,
}

impl SourceConsumer {
    /// Whether the consumer has a valid name and deliver subject, and `source` sets no start or
    /// filter. The user's own consumer decides where to start and what to deliver.
    fn is_valid(&self, source: &Source) -> bool {
        is_name(&self.name)
            && subject::is_valid_literal(self.deliver_subject.as_bytes())
            && source.opt_start_seq == 0
            && source.opt_start_time == Date::default()
            && source.filter_subject.is_empty()
    }
}

/// Finds the configuration of another stream of the account.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<&'a StreamConfig>;

/// Mirrors track no further source progress once their account has this many bytes of it on the
/// shard. An origin in another account could otherwise fill the memory of the mirror's account.
const MIRRORED_PROGRESS_BYTES_MAX: usize = 16 << 20;
const API: &str = "$JS.API";

impl Source {
    /// Checks that the subjects for creating this source's consumer at the origin, and for its
    /// deliveries, will be valid even with the longest stream and consumer names.
    fn check_composed(&self) -> Result<(), ApiError> {
        let External { api, deliver } = self.external.clone().unwrap_or_default();
        let (name, filter) = ("n".repeat(NAME_MAX), self.filters().pop().unwrap_or_default());
        let request = format!("{api}.{API}.CONSUMER.CREATE.{name}.{name}.{filter}");
        for subject in [request, format!("{deliver}.S.{name}")] {
            Subject::parse(subject.as_bytes()).map_err(|error| {
                ApiError::config(format!("subject of the source's consumer {error}"))
            })?;
        }
        Ok(())
    }

    /// Identifies the source within its stream by name, filters and destinations. It is stored in
    /// the `Nats-Stream-Source` header.
    ///
    /// For example, `ORDERS eu.* >` is the stream `ORDERS` with the filter `eu.*` and no transform.
    /// With several transforms, form feeds separate their filters, and also their destinations.
    pub(crate) fn key(&self) -> String {
        let mut name = self.name.clone();
        if let Some(external) = &self.external {
            name = name + ":" + &node_hash(&external.api);
        }
        if let Some(consumer) = &self.consumer {
            name = name + ":C=" + &node_hash(&consumer.name);
        }
        let or_all = |text: &str| if text.is_empty() { ">".to_owned() } else { text.to_owned() };
        if self.subject_transforms.is_empty() {
            return format!("{name} {} >", or_all(&self.filter_subject));
        }
        let all = |part: fn(&SubjectTransform) -> &str| {
            let parts = self.subject_transforms.iter().map(|transform| or_all(part(transform)));
            parts.collect::<Vec<_>>().join("\x0c")
        };
        format!("{name} {} {}", all(|transform| &transform.src), all(|transform| &transform.dest))
    }

    /// The subject filters; empty for all subjects.
    pub(crate) fn filters(&self) -> Vec<String> {
        if self.filter_subject.is_empty() {
            self.subject_transforms.iter().map(|rule| rule.src.clone()).collect()
        } else {
            vec![self.filter_subject.clone()]
        }
    }

    /// Whether `accepts` holds for one of the filters. A source without any has the filter `>`.
    pub(crate) fn any_filter(&self, accepts: impl Fn(&[u8]) -> bool) -> bool {
        let accepts =
            |filter: &str| accepts(if filter.is_empty() { b">" } else { filter.as_bytes() });
        if self.subject_transforms.is_empty() || !self.filter_subject.is_empty() {
            return accepts(&self.filter_subject);
        }
        self.subject_transforms.iter().any(|rule| accepts(&rule.src))
    }

    /// The subject transforms. An entry without a destination only filters.
    pub(crate) fn rules(&self) -> Vec<Transform> {
        let rules = self.subject_transforms.iter().filter(|rule| !rule.dest.is_empty());
        rules.filter_map(|rule| Transform::new(&rule.src, &rule.dest).ok()).collect()
    }

    /// Validates the filter and the transforms. Mirrors and sources report the same faults
    /// differently, so the caller passes the error codes, and "mirror" or "source" as `what`.
    fn check_rules(
        &self,
        filter_code: u16,
        transform_code: u16,
        what: &str,
    ) -> Result<(), ApiError> {
        if !self.filter_subject.is_empty()
            && let Err(error) = Filter::parse(self.filter_subject.as_bytes())
        {
            return Err(ApiError::new(400, filter_code, format!("{what} filter subject {error}")));
        }
        let rules = &self.subject_transforms;
        for SubjectTransform { src, dest } in rules {
            if !src.is_empty() && !subject::is_valid_filter(src.as_bytes()) {
                let text = format!("{what} transform source: invalid subject {src}");
                return Err(ApiError::new(400, filter_code, text));
            }
            if !dest.is_empty() {
                Transform::new(src, dest).map_err(|error| {
                    ApiError::new(400, transform_code, format!("{what} transform: {error}"))
                })?;
            }
        }
        Ok(())
    }

    /// Whether `count` finds another filter besides itself for the filter of some transform. Empty
    /// filters are left out.
    fn has_conflict(
        &self,
        count: impl Fn(&OverlapIndex<'_>, &[u8]) -> Result<usize, ApiError>,
    ) -> Result<bool, ApiError> {
        let filters = self.subject_transforms.iter().map(|rule| rule.src.as_bytes());
        let filters: Vec<_> = filters.filter(|filter| !filter.is_empty()).collect();
        let index = OverlapIndex::new(&filters);
        for filter in &filters {
            if count(&index, filter)? > 1 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl StreamConfig {
    /// Validates the mirror and the sources. `find` looks up the account's other streams.
    pub(crate) fn check_sources(
        &mut self,
        pedantic: bool,
        find: Lookup<'_>,
    ) -> Result<(), ApiError> {
        if self.mirror.is_some() {
            self.check_mirror(pedantic, find)?;
        }
        if !self.sources.is_empty() && self.allow_msg_schedules {
            return Err(SOURCE_SCHEDULES);
        }
        let (mut keys, mut consumers) = (BTreeSet::new(), BTreeSet::new());
        for source in &self.sources {
            self.check_source(source, find)?;
            if !keys.insert(source.key()) {
                return Err(SOURCE_TWICE);
            }
            if let Some(consumer) = &source.consumer
                && !consumers.insert((&source.name, &source.external, &consumer.name))
            {
                return Err(SOURCE_CONSUMER_TWICE);
            }
        }
        self.check_prefixes(find)?;
        self.origins().try_for_each(Source::check_composed)?;
        self.check_cycles(find, |_| true)
    }

    fn check_mirror(&mut self, pedantic: bool, find: Lookup<'_>) -> Result<(), ApiError> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        let wrong = [
            (self.first_seq > 0, MIRROR_FIRST_SEQ),
            (!self.subjects.is_empty(), MIRROR_SUBJECTS),
            (!self.sources.is_empty(), MIRROR_SOURCES),
            (self.allow_msg_counter, MIRROR_COUNTERS),
            (self.allow_atomic, MIRROR_ATOMIC),
            (self.allow_batched, MIRROR_BATCHED),
            (self.allow_msg_schedules, MIRROR_SCHEDULES),
            (
                mirror.consumer.as_ref().is_some_and(|consumer| !consumer.is_valid(mirror)),
                MIRROR_CONSUMER,
            ),
            (
                !mirror.filter_subject.is_empty() && !mirror.subject_transforms.is_empty(),
                MIRROR_FILTERS,
            ),
        ];
        if let Some((_, error)) = wrong.into_iter().find(|(is_wrong, _)| *is_wrong) {
            return Err(error);
        }
        if self.subject_delete_marker_ttl > 0 {
            return Err(ApiError::config("subject delete markers forbidden on mirrors"));
        }
        mirror.check_rules(10151, 10154, "mirror")?;
        // nats-server's comparisons match no wildcard with an empty filter.
        let empty = mirror.subject_transforms.iter().filter(|rule| rule.src.is_empty());
        if empty.count() > 1 || mirror.has_conflict(|index, filter| index.count(filter))? {
            return Err(MIRROR_FILTERS_OVERLAP);
        }
        if !is_name(&mirror.name) {
            return Err(MIRROR_NAME);
        }
        // The remaining checks need the origin's configuration. We have none if the origin is in
        // another account or domain, or does not exist yet.
        if mirror.external.is_some() {
            return Ok(());
        }
        let Some(origin) = find(&mirror.name) else { return Ok(()) };
        if self.has_lower_size_limit(origin) {
            return Err(MIRROR_MESSAGE_SIZE);
        }
        if pedantic && self.mirror_direct != origin.allow_direct {
            return Err(pedantic_error("origin stream has direct get set, mirror has it disabled"));
        }
        self.mirror_direct = origin.allow_direct;
        Ok(())
    }

    fn has_lower_size_limit(&self, origin: &Self) -> bool {
        self.max_msg_size > 0 && origin.max_msg_size > 0 && self.max_msg_size < origin.max_msg_size
    }

    fn check_source(&self, source: &Source, find: Lookup<'_>) -> Result<(), ApiError> {
        if !is_name(&source.name) {
            return Err(SOURCE_NAME);
        }
        if !source.filter_subject.is_empty() && !source.subject_transforms.is_empty() {
            return Err(SOURCE_FILTERS);
        }
        source.check_rules(10145, 10146, "source")?;
        // Unlike a mirror's filters, a source's may cross, as `s.eu.*` and `s.*.failed` do. A
        // message that matches both is copied once, by the first transform with a destination.
        if source.has_conflict(|index, filter| index.count_covering(filter))? {
            return Err(SOURCE_FILTERS_OVERLAP);
        }
        if source.consumer.as_ref().is_some_and(|consumer| !consumer.is_valid(source)) {
            return Err(SOURCE_CONSUMER);
        }
        let origin = if source.external.is_none() { find(&source.name) } else { None };
        if origin.is_some_and(|origin| self.has_lower_size_limit(origin)) {
            return Err(SOURCE_MESSAGE_SIZE);
        }
        Ok(())
    }

    fn origins(&self) -> impl Iterator<Item = &Source> {
        self.mirror.iter().chain(&self.sources)
    }

    /// Validates the external API and deliver prefixes.
    fn check_prefixes(&self, find: Lookup<'_>) -> Result<(), ApiError> {
        let budget = Budget::new();
        let near = self.origins().filter(|origin| origin.external.is_none());
        let near = near.filter_map(|origin| find(&origin.name)).map(|config| &config.subjects);
        let near: Vec<_> = near.filter(|subjects| !subjects.is_empty()).collect();
        for External { deliver, .. } in self.origins().filter_map(|origin| origin.external.as_ref())
        {
            if deliver.is_empty() {
                continue;
            }
            if !subject::is_valid_literal(deliver.as_bytes()) {
                let text =
                    format!("stream external delivery prefix {deliver} must not contain wildcards");
                return Err(ApiError::new(400, 10024, text));
            }
            for taken in near.iter().copied().flatten() {
                if budget.overlap(taken.as_bytes(), format!("{deliver}.{taken}").as_bytes())? {
                    let text = format!(
                        "stream external delivery prefix {deliver} overlaps with stream subject {taken}"
                    );
                    return Err(ApiError::new(400, 10022, text));
                }
            }
        }
        for External { api, .. } in self.origins().filter_map(|origin| origin.external.as_ref()) {
            if api.is_empty() {
                continue;
            }
            if !subject::is_valid_literal(api.as_bytes()) {
                return Err(ApiError::config(format!(
                    "stream external api prefix \"{api}\" must be a valid subject without wildcards"
                )));
            }
            if api == API {
                let text = format!("stream external api prefix {api} must not overlap with {API}");
                return Err(ApiError::new(400, 10021, text));
            }
        }
        Ok(())
    }

    /// Rejects sourcing cycles with a breadth-first search. Fails if the search takes more work
    /// than one validation may spend.
    ///
    /// A link to a stream that the search has already visited counts as a cycle, with one
    /// exception: a source whose filter matches none of the sourcing stream's own subjects. So A on
    /// `a.>` and B on `b.>` may source each other, if A takes only `b.>` and B takes only `a.>`.
    ///
    /// `closes_cycle` gets the name of the stream that was reached again, and says whether that is
    /// an error. A restore says so only for its own name, because two of its origins may have come
    /// to source the same stream since the backup.
    pub(crate) fn check_cycles(
        &self,
        find: Lookup<'_>,
        closes_cycle: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        let cycle = || Err(ApiError::config("detected cycle"));
        let budget = Budget::new();
        let mut ahead = VecDeque::from([self]);
        let mut seen = BTreeSet::new();
        while let Some(stream) = ahead.pop_front() {
            if !seen.insert(&*stream.name) {
                continue;
            }
            for source in stream.sources.iter().filter(|source| source.external.is_none()) {
                let filter = source.filter_subject.as_bytes();
                budget.spend(source.name.len())?;
                if !seen.contains(&*source.name) {
                    ahead.extend(find(&source.name));
                    continue;
                }
                if !closes_cycle(&source.name) {
                    continue;
                }
                if filter.is_empty() {
                    return cycle();
                }
                for subject in &stream.subjects {
                    if budget.overlap(subject.as_bytes(), filter)? {
                        return cycle();
                    }
                }
            }
            if let Some(mirror) = stream.mirror.as_ref().filter(|mirror| mirror.external.is_none())
            {
                if seen.contains(&*mirror.name) && closes_cycle(&mirror.name) {
                    return cycle();
                }
                ahead.extend(find(&mirror.name));
            }
        }
        Ok(())
    }
}

/// The progress of each source, derived from the stream's own messages where possible.
#[derive(Debug)]
pub(crate) struct SourceTracker {
    /// Charges the memory of all entries to the account.
    pub(crate) permit: Permit,
    by_key: BTreeMap<Box<str>, SourceProgress>,
}

/// The progress of one source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SourceProgress {
    /// The last origin sequence processed.
    pub(crate) seq: u64,
    /// The origin's identity when `seq` was copied. A different identity means that it was
    /// recreated.
    pub(crate) identity: Box<str>,
    /// The latest timestamp among the copied messages, if it is known. A nats-server keeps its
    /// identity when it restarts empty, and only a later timestamp then reveals that a sequence is
    /// reused.
    pub(crate) latest: Option<WallTime>,
}

impl SourceProgress {
    /// The form in which the stream's key-value table stores the progress.
    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(&(self.seq, &self.identity, self.latest.map(WallTime::unix_nanos)))
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, InvalidState> {
        let (seq, identity, latest): (_, _, Option<u64>) = codec::decode(value)?;
        Ok(Self { seq, identity, latest: latest.map(WallTime::from_unix_nanos) })
    }
}

impl SourceTracker {
    pub(crate) const fn new(permit: Permit) -> Self {
        Self { permit, by_key: BTreeMap::new() }
    }

    /// The estimated memory of all entries after an update, in bytes.
    fn size_with(&self, key: &str, progress: &SourceProgress) -> usize {
        const FIXED: usize = 192;
        let size = |progress: &SourceProgress| {
            FIXED + (1 + STORED_COPIES) * (key.len() + progress.identity.len())
        };
        self.permit.amount() + size(progress) - self.get(key).map_or(0, size)
    }

    /// Whether to track the progress in the `Nats-Stream-Source` header of a stored message.
    ///
    /// A mirror copies such headers from its origin, so it cannot limit how many sources they name.
    /// A mirror does not need their progress either, and ignores the headers beyond
    /// [`MIRRORED_PROGRESS_BYTES_MAX`].
    pub(crate) fn admits(
        &self,
        config: &StreamConfig,
        key: &str,
        progress: &SourceProgress,
    ) -> bool {
        let free = MIRRORED_PROGRESS_BYTES_MAX.saturating_sub(self.permit.account_total());
        config.mirror.is_none() || self.size_with(key, progress) <= self.permit.amount() + free
    }

    pub(crate) fn get(&self, key: &str) -> Option<&SourceProgress> {
        self.by_key.get(key)
    }

    pub(crate) fn update(&mut self, key: &str, progress: SourceProgress) {
        self.permit.resize(self.size_with(key, &progress));
        match self.by_key.get_mut(key) {
            Some(known) => *known = progress,
            None => drop(self.by_key.insert(key.into(), progress)),
        }
    }
}

/// Parses `Nats-Stream-Source` into the source's key and progress.
///
/// The value is `<name> <sequence> <filter> <destination> <subject> <identity>`. The last two
/// fields may be missing.
pub(crate) fn read_header(value: &[u8]) -> Option<(String, SourceProgress)> {
    let text = std::str::from_utf8(value).ok()?.trim_end();
    // A pattern of one `char` starts a vectorized search for each of these short fields.
    let mut fields = text.split([' ']);
    let (name, seq) = (fields.next()?, fields.next()?.parse().ok()?);
    let (filter, destination) = (fields.next()?, fields.next()?);
    let identity = fields.nth(1).unwrap_or_default().into();
    let key = [name, filter, destination].join(" ");
    Some((key, SourceProgress { seq, identity, latest: None }))
}

/// Formats `Nats-Stream-Source`. `subject` is the subject in the origin stream.
pub(crate) fn write_header(key: &str, seq: u64, subject: &str, identity: &str) -> String {
    let (name, rest) = key.split_once([' ']).unwrap_or((key, "> >"));
    let mut value = [name, &seq.to_string(), rest, subject, identity].join(" ");
    value.truncate(value.trim_end().len());
    value
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::AccountId;

    use super::*;
    use crate::quotas::{Quotas, Resource};

    fn tracker() -> SourceTracker {
        SourceTracker::new(Quotas::default().charge(
            AccountId::GLOBAL,
            Resource::SourceProgressBytes,
            0,
        ))
    }

    fn stream(json: &str) -> StreamConfig {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn the_source_header_round_trips() {
        let source: Source =
            serde_json::from_str(r#"{"name":"ORG","filter_subject":"a.*"}"#).unwrap();
        assert_eq!(source.key(), "ORG a.* >");
        let header = write_header(&source.key(), 7, "a.b", "abcdefgh");
        assert_eq!(header, "ORG 7 a.* > a.b abcdefgh");
        let (key, progress) = read_header(header.as_bytes()).unwrap();
        assert_eq!((&*key, progress.seq, &*progress.identity), ("ORG a.* >", 7, "abcdefgh"));
        assert_eq!(read_header(b"ORG x"), None);
    }

    #[test]
    fn sourcing_cycles_are_detected() {
        let others = [
            stream(r#"{"name":"B","sources":[{"name":"C"}]}"#),
            stream(r#"{"name":"C","mirror":{"name":"A"}}"#),
            stream(r#"{"name":"D","sources":[{"name":"E"},{"name":"E"}]}"#),
        ];
        let find = |name: &str| others.iter().find(|other| other.name == name);
        let has_cycle = |json: &str| stream(json).check_cycles(&find, |_| true).is_err();
        assert!(has_cycle(r#"{"name":"A","sources":[{"name":"B"}]}"#));
        assert!(has_cycle(r#"{"name":"A","mirror":{"name":"A"}}"#));
        assert!(!has_cycle(r#"{"name":"A","sources":[{"name":"D"}]}"#));
        assert!(!has_cycle(r#"{"name":"F","sources":[{"name":"G"}]}"#));
    }

    #[test]
    fn a_mirror_tracks_sources_only_within_the_quota() {
        let (mut all, mirror) = (tracker(), stream(r#"{"name":"M","mirror":{"name":"S"}}"#));
        let key = |number: u64| "k".repeat(1 << 20) + &number.to_string();
        let progress = |seq| SourceProgress { seq, ..SourceProgress::default() };
        for seq in 0..20 {
            if all.admits(&mirror, &key(seq % 10), &progress(seq)) {
                all.update(&key(seq % 10), progress(seq));
            }
        }
        assert_eq!((all.by_key.len(), all.get(&key(0))), (3, Some(&progress(10))));
        let source = stream(r#"{"name":"S"}"#);
        assert!(all.admits(&source, &key(9), &progress(1)), "a source needs its progress");
    }
}
