//! Stream configuration: fields, defaults and validation.
//!
//! Fields are serialized in nats-server's order. [Validation](StreamConfig::check) fills in the
//! defaults, so that equivalent configurations compare equal.

use std::collections::BTreeMap;

use ringmesh_base::duration::show_signed;
use ringmesh_base::subject;
use ringmesh_base::subject::transform::Transform;
use ringmesh_proto::info::{API_LEVEL, COMPATIBLE_VERSION};
use serde::{Deserialize, Serialize};

use super::filters::OverlapIndex;
use crate::error::{ApiError, REPLICAS_NEGATIVE, STREAM_PATH};
use crate::json::is_default;
use crate::mirror::config::{Lookup, Source};
use crate::quotas::metadata_size;

/// The retention policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Retention {
    #[default]
    Limits,
    Interest,
    WorkQueue,
}

/// Whether a full stream drops old messages or rejects new ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Discard {
    #[default]
    Old,
    New,
}

/// The storage type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Storage {
    #[default]
    File,
    Memory,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Compression {
    #[default]
    None,
    S2,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PersistMode {
    #[default]
    #[serde(alias = "")]
    Default,
    Async,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Placement {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) tags: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) preferred: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SubjectTransform {
    pub(crate) src: String,
    pub(crate) dest: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Republish {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) src: String,
    pub(crate) dest: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) headers_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ConsumerLimits {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) inactive_threshold: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) max_ack_pending: i64,
}

/// A stream's configuration in its API form. Durations are in nanoseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are those of the protocol")]
pub(crate) struct StreamConfig {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) subjects: Vec<String>,
    pub(crate) retention: Retention,
    pub(crate) max_consumers: i64,
    pub(crate) max_msgs: i64,
    pub(crate) max_bytes: i64,
    pub(crate) max_age: i64,
    pub(crate) max_msgs_per_subject: i64,
    pub(crate) max_msg_size: i32,
    pub(crate) discard: Discard,
    pub(crate) storage: Storage,
    pub(crate) num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) no_ack: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) duplicate_window: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) placement: Option<Placement>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mirror: Option<Source>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) sources: Vec<Source>,
    pub(crate) compression: Compression,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) first_seq: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) subject_transform: Option<SubjectTransform>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) republish: Option<Republish>,
    pub(crate) allow_direct: bool,
    pub(crate) mirror_direct: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) discard_new_per_subject: bool,
    pub(crate) sealed: bool,
    pub(crate) deny_delete: bool,
    pub(crate) deny_purge: bool,
    pub(crate) allow_rollup_hdrs: bool,
    pub(crate) consumer_limits: ConsumerLimits,
    pub(crate) allow_msg_ttl: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) subject_delete_marker_ttl: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) allow_msg_counter: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) allow_atomic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) allow_msg_schedules: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) persist_mode: PersistMode,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) allow_batched: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) metadata: BTreeMap<String, String>,
}

/// The JetStream API level that this server supports.
pub(crate) const LEVEL: u64 = API_LEVEL;

/// The minimum `max_age` and `duplicate_window`.
const SHORTEST: i64 = 100_000_000;
const DUPLICATE_WINDOW: i64 = 120_000_000_000;
const SECOND: i64 = 1_000_000_000;
/// The limit of nats-server.
const METADATA_BYTES_MAX: usize = 128 << 10;

pub(crate) const REQUIRED_LEVEL: &str = "_nats.req.level";

impl StreamConfig {
    /// Sets what `sealed` implies.
    pub(crate) const fn seal(&mut self) {
        self.max_age = 0;
        self.discard = Discard::New;
        (self.deny_delete, self.deny_purge) = (true, true);
        self.allow_rollup_hdrs = false;
    }

    /// Estimates the bytes that every server of a cluster needs for the stream: the copies of the
    /// definition in the catalog and its index, and the interest in its subjects.
    pub(crate) fn catalog_size(&self) -> usize {
        const COPIES: usize = 6;
        const TOKEN_BYTES: usize = 160;
        let tokens = self.subjects.iter().map(|filter| subject::token_count(filter.as_bytes()));
        COPIES * metadata_size(self) + TOKEN_BYTES * tokens.sum::<usize>()
    }

    /// Estimates the bytes that the stream's leader needs, apart from stored messages.
    pub(crate) fn memory_size(&self) -> usize {
        const FIXED: usize = 16 << 10;
        const SOURCE_BYTES: usize = 3 << 10;
        /// A file stream keeps its newest messages in memory until they fill a batch.
        const OPEN_BATCH_BYTES: usize = 16 << 10;
        let open_batch = if self.storage == Storage::File { OPEN_BATCH_BYTES } else { 0 };
        FIXED + open_batch + self.catalog_size() + SOURCE_BYTES * self.sources.len()
    }

    /// Applies defaults and validates. `pedantic` rejects values that would otherwise be corrected.
    /// `find` looks up the account's other streams. `window_max` is the server's limit on
    /// `duplicate_window`, or 0.
    pub(crate) fn check(
        mut self,
        pedantic: bool,
        window_max: i64,
        find: Lookup<'_>,
    ) -> Result<Self, ApiError> {
        self.check_names()?;
        self.check_limits(pedantic)?;
        self.check_window(pedantic, window_max)?;
        self.check_counter()?;
        self.check_modes()?;
        self.check_markers(pedantic)?;
        self.check_schedules(pedantic)?;
        self.check_persist_mode()?;
        self.check_sources(pedantic, find)?;
        self.check_subjects()?;
        self.check_transforms(pedantic)?;
        self.check_options()?;
        self.placement = self.placement.filter(|placement| *placement != Placement::default());
        let level = self.level();
        require_level(&mut self.metadata, level);
        Ok(self)
    }

    fn check_names(&self) -> Result<(), ApiError> {
        if self.name.contains(['/', '\\']) {
            return Err(STREAM_PATH);
        }
        if !has_name_syntax(&self.name) {
            return Err(ApiError::config(
                "stream name is required and can not contain '.', '*', '>', '\\', '/'",
            ));
        }
        if self.name.len() > NAME_MAX {
            return Err(ApiError::config("stream name is too long, maximum allowed is 255"));
        }
        if self.description.len() > 4096 {
            return Err(ApiError::config(
                "stream description is too long, maximum allowed is 4096",
            ));
        }
        if metadata_len(&self.metadata) > METADATA_BYTES_MAX {
            return Err(ApiError::config("stream metadata exceeds maximum size of 131072 bytes"));
        }
        Ok(())
    }

    fn check_limits(&mut self, pedantic: bool) -> Result<(), ApiError> {
        match self.num_replicas {
            0 => self.num_replicas = 1,
            ..=-1 => return Err(REPLICAS_NEGATIVE),
            6.. => return Err(ApiError::config("maximum replicas is 5")),
            _ => {}
        }
        let limits = [
            ("max_msgs", &mut self.max_msgs),
            ("max_msgs_per_subject", &mut self.max_msgs_per_subject),
            ("max_bytes", &mut self.max_bytes),
            ("max_consumers", &mut self.max_consumers),
        ];
        for (name, limit) in limits {
            unlimited(name, limit, pedantic)?;
        }
        if self.max_msg_size < -1 && pedantic {
            return Err(pedantic_error("max_msg_size must be set to -1"));
        }
        if self.max_msg_size <= 0 {
            self.max_msg_size = -1;
        }
        match self.max_age {
            ..=-1 => Err(ApiError::config("max age can not be negative")),
            1..SHORTEST => Err(ApiError::config("max age needs to be >= 100ms")),
            _ => Ok(()),
        }
    }

    /// Validates `duplicate_window`, and fills in its default of two minutes, capped by
    /// `window_max` and `max_age`. A mirror or a stream with sources gets no default.
    fn check_window(&mut self, pedantic: bool, window_max: i64) -> Result<(), ApiError> {
        if self.duplicate_window == 0 && self.mirror.is_none() && self.sources.is_empty() {
            self.duplicate_window = DUPLICATE_WINDOW;
            if (1..DUPLICATE_WINDOW).contains(&window_max) {
                if pedantic {
                    return Err(pedantic_error(
                        "duplicate window limits are higher than current limits",
                    ));
                }
                self.duplicate_window = window_max;
            }
            if self.max_age != 0 && self.max_age < self.duplicate_window {
                if pedantic {
                    return Err(pedantic_error("duplicate window cannot be bigger than max age"));
                }
                self.duplicate_window = self.max_age;
            }
        }
        let text = match self.duplicate_window {
            ..=-1 => "duplicates window can not be negative",
            window if self.max_age != 0 && window > self.max_age => {
                "duplicates window can not be larger then max age"
            }
            window if window_max > 0 && window > window_max => &format!(
                "duplicates window can not be larger then server limit of {}",
                show_signed(window_max)
            ),
            1..SHORTEST => "duplicates window needs to be >= 100ms",
            _ => return Ok(()),
        };
        Err(ApiError::config(text))
    }

    fn check_modes(&mut self) -> Result<(), ApiError> {
        if self.deny_purge && self.allow_rollup_hdrs {
            return Err(ApiError::config("roll-ups require the purge permission"));
        }
        if self.discard_new_per_subject {
            if self.discard != Discard::New {
                return Err(ApiError::config(
                    "discard new per subject requires discard new policy to be set",
                ));
            }
            if self.max_msgs_per_subject <= 0 {
                return Err(ApiError::config(
                    "discard new per subject requires max msgs per subject > 0",
                ));
            }
        }
        Ok(())
    }

    /// Validates `subject_delete_marker_ttl`. A delete marker is a roll-up message with a TTL, so
    /// this enables both features, and the purges that roll-ups need. In `pedantic` mode it fails
    /// instead.
    fn check_markers(&mut self, pedantic: bool) -> Result<(), ApiError> {
        let text = match self.subject_delete_marker_ttl {
            0 => return Ok(()),
            ..0 => "subject delete marker TTL must not be negative",
            1..SECOND => "subject delete marker TTL must be at least 1 second",
            _ if pedantic && !self.allow_msg_ttl => {
                "subject delete marker cannot be set if message TTLs are disabled"
            }
            _ if pedantic && !self.allow_rollup_hdrs => {
                "subject delete marker cannot be set if roll-ups are disabled"
            }
            _ => {
                (self.allow_msg_ttl, self.allow_rollup_hdrs, self.deny_purge) = (true, true, false);
                return Ok(());
            }
        };
        Err(ApiError::config(text))
    }

    fn check_subjects(&mut self) -> Result<(), ApiError> {
        if self.subjects.is_empty() && self.mirror.is_none() && self.sources.is_empty() {
            self.subjects = vec![self.name.clone()];
        }
        let index = OverlapIndex::new(&self.subjects);
        for (at, subject) in self.subjects.iter().enumerate() {
            let rest = &self.subjects[at + 1..];
            if !subject::is_valid_filter(subject.as_bytes()) {
                return Err(ApiError::config("invalid subject"));
            }
            if !self.no_ack
                && let Some(text) = needs_no_ack(subject)
            {
                return Err(ApiError::config(text));
            }
            if subject == ">" && self.num_replicas > 1 {
                return Err(ApiError::config("capturing all subjects requires replicas of 1"));
            }
            let overlaps = |other: &&String| subject::overlap(other.as_bytes(), subject.as_bytes());
            // Every subject overlaps with itself, so only a count above 1 is a conflict.
            if index.count(subject.as_bytes())? > 1
                && let Some(other) = rest.iter().find(overlaps)
            {
                return Err(ApiError::config(format!(
                    "subject \"{subject}\" overlaps with \"{other}\""
                )));
            }
        }
        Ok(())
    }

    fn check_transforms(&mut self, pedantic: bool) -> Result<(), ApiError> {
        if let Some(transform) = &self.subject_transform {
            let src = &transform.src;
            if !src.is_empty() && !subject::is_valid_filter(src.as_bytes()) {
                let text = format!("stream transform source: invalid subject {src}");
                return Err(ApiError::new(400, 10155, text));
            }
            // Without a destination, the transform has no effect.
            if !transform.dest.is_empty() {
                Transform::new(src, &transform.dest).map_err(|error| {
                    ApiError::new(400, 10156, format!("stream transform: {error}"))
                })?;
            }
        }
        let Some(republish) = &mut self.republish else { return Ok(()) };
        if republish.src.is_empty() {
            if pedantic {
                return Err(pedantic_error("republish source can not be empty"));
            }
            republish.src = ">".into();
        }
        // Say the stream's only subject is `in.>`, and its transform stores those messages as
        // `out.>`. Republishing `>` to `>` then means `out.>` to `out.>`. Taken literally, the
        // destination `>` would overlap `in.>`, and be rejected below as a cycle.
        if let Some(transform) = &self.subject_transform
            && (republish.src == ">" && republish.dest == ">")
            && self.subjects == std::slice::from_ref(&transform.src)
        {
            if pedantic {
                return Err(pedantic_error("implicit republish based on subject transform"));
            }
            republish.src.clone_from(&transform.dest);
            republish.dest.clone_from(&transform.dest);
        }
        let (src, dest) = (&republish.src, &republish.dest);
        // Without a destination, nothing is republished.
        if dest.is_empty() {
            return Ok(());
        }
        // As in nats-server, a function counts as a literal token, so a stream on `orders.>` may
        // republish to `{{wildcard(1)}}.events`. If a message does come back, each round adds
        // headers to it, and the cycle ends when those exceed `STORED_HEADERS_MAX`.
        if OverlapIndex::new(&self.subjects).count(dest.as_bytes())? > 0 {
            return Err(ApiError::config(
                "stream configuration for republish destination forms a cycle",
            ));
        }
        Transform::new(src, dest).map(drop).map_err(|_| {
            ApiError::config(format!(
                "stream configuration for republish with transform from '{src}' to '{dest}' not valid"
            ))
        })
    }

    /// Rejects changes to immutable fields, and applies the implications of sealing.
    pub(crate) fn check_update(&mut self, before: &Self) -> Result<(), ApiError> {
        let queues = |config: &Self| config.retention == Retention::WorkQueue;
        let text = if self.storage != before.storage {
            "stream configuration update can not change storage type"
        } else if self.retention != before.retention && (queues(self) || queues(before)) {
            "stream configuration update can not change retention policy to/from workqueue"
        } else if before.sealed && !self.sealed {
            "stream configuration update can not unseal a sealed stream"
        } else if before.deny_delete && !self.deny_delete {
            "stream configuration update can not cancel deny message deletes"
        } else if before.deny_purge && !self.deny_purge {
            "stream configuration update can not cancel deny purge"
        } else if before.allow_msg_ttl && !self.allow_msg_ttl {
            "message TTL status can not be disabled"
        } else if before.allow_msg_counter != self.allow_msg_counter {
            "stream configuration update can not change message counter setting"
        } else if before.allow_msg_schedules && !self.allow_msg_schedules {
            "message schedules can not be disabled"
        } else if before.persist_mode != self.persist_mode {
            "stream configuration update can not change persist mode"
        } else {
            // `first_seq` cannot change either, but a new value is ignored rather than rejected.
            self.first_seq = before.first_seq;
            // In an update, nats-server reads an empty destination as `>`. We follow it unless the
            // stream has subjects, and so would store each message again and again.
            if let Some(republish) = &mut self.republish
                && republish.dest.is_empty()
                && self.subjects.is_empty()
                && Transform::new(&republish.src, ">").is_ok()
            {
                republish.dest = ">".into();
            }
            if self.sealed {
                self.seal();
            }
            return Ok(());
        };
        Err(ApiError::config(text))
    }

    /// Whether two validated configurations are equal. `self` may come from a backup, and then lack
    /// the metadata entry for the required API level.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        let mut own = self.clone();
        require_level(&mut own.metadata, self.level());
        own == *other
    }

    /// The bytes reserved by `max_bytes`; 0 for an unlimited stream.
    pub(crate) fn reserved(&self) -> u64 {
        u64::try_from(self.max_bytes).unwrap_or(0)
    }

    /// The configuration as reported to clients, with the server's version metadata.
    pub(crate) fn with_server_metadata(&self) -> Self {
        let mut shown = self.clone();
        add_dynamic(&mut shown.metadata);
        shown
    }
}

/// Removes the server-managed metadata keys.
pub(crate) fn strip_metadata(metadata: &mut BTreeMap<String, String>) {
    metadata.retain(|key, _| !matches!(&**key, "_nats.ver" | "_nats.level" | REQUIRED_LEVEL));
}

/// Adds the server's version and API level.
pub(crate) fn add_dynamic(metadata: &mut BTreeMap<String, String>) {
    metadata.insert("_nats.ver".into(), COMPATIBLE_VERSION.into());
    metadata.insert("_nats.level".into(), LEVEL.to_string());
}

/// Records the API level that a stream or consumer requires.
pub(crate) fn require_level(metadata: &mut BTreeMap<String, String>, level: u64) {
    strip_metadata(metadata);
    metadata.insert(REQUIRED_LEVEL.into(), level.to_string());
}

pub(crate) fn metadata_len(metadata: &BTreeMap<String, String>) -> usize {
    metadata.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Whether `name` is a valid stream or consumer name.
pub(crate) fn is_name(name: &str) -> bool {
    has_name_syntax(name) && name.len() <= NAME_MAX
}

/// The longest name of a stream or consumer, in bytes.
pub(crate) const NAME_MAX: usize = 255;

/// Like [`is_name`], without checking the length. A name that is too long gets a different error.
pub(crate) fn has_name_syntax(name: &str) -> bool {
    let is_invalid = |c: char| c.is_ascii_control() || " .*>/\\".contains(c);
    !name.is_empty() && !name.contains(is_invalid)
}

pub(crate) fn pedantic_error(text: &str) -> ApiError {
    ApiError::new(400, 10157, format!("pedantic mode: {text}"))
}

/// Normalizes a limit of 0 or less to -1, which means unlimited.
pub(crate) fn unlimited(name: &str, limit: &mut i64, pedantic: bool) -> Result<(), ApiError> {
    if *limit < -1 && pedantic {
        return Err(pedantic_error(&format!("{name} must be set to -1")));
    }
    if *limit <= 0 {
        *limit = -1;
    }
    Ok(())
}

/// The error text if capturing `filter` requires `no_ack`.
///
/// A stream that captures API requests would send a PubAck to each request's reply subject, and the
/// client could take that for the API's response.
fn needs_no_ack(filter: &str) -> Option<&'static str> {
    let overlaps = |other: &[u8]| subject::overlap(filter.as_bytes(), other);
    let is_below = |prefix: &str| filter.starts_with(prefix);
    if filter == ">" {
        Some("capturing all subjects requires no-ack to be true")
    } else if [&b"$JS.>"[..], b"$JSC.>", b"$NRG.>"].into_iter().any(overlaps)
        && !is_below("$JS.EVENT.")
    {
        Some("subjects that overlap with jetstream api require no-ack to be true")
    } else if overlaps(b"$SYS.>") && !is_below("$SYS.ACCOUNT.") {
        Some("subjects that overlap with system api require no-ack to be true")
    } else {
        None
    }
}
