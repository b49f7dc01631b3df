//! JetStream API errors, with the codes and descriptions of nats-server.

use std::borrow::Cow;

use ringmesh_base::subject::SubjectError;
use ringmesh_replication::PlacementError;
use serde::{Deserialize, Serialize};

/// An error response. Clients match on `err_code`; `code` is an HTTP-style status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ApiError {
    pub(crate) code: u16,
    pub(crate) err_code: u16,
    pub(crate) description: Cow<'static, str>,
    /// Absent in an error that was received from a peer.
    #[serde(skip)]
    cause: Option<Box<Cause>>,
}

/// The errors that code in this server must tell apart, or whose details it needs. The `Display`
/// text of each is its description in the API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Cause {
    #[error("invalid JSON: {0}")]
    InvalidJson(String),
    /// The last message has this id, not the one that the publisher expected.
    #[error("wrong last msg ID: {0}")]
    WrongLastId(String),
    /// The stream or subject ends at this sequence, not the one that the publisher expected.
    #[error("wrong last sequence: {0}")]
    WrongLastSequence(u64),
    #[error("{0}")]
    Placement(PlacementError),
    /// A message exceeds the record size of a file stream.
    #[error("message too large")]
    RecordTooLarge,
    /// The subject of a message cannot be stored.
    #[error("message subject {0}")]
    InvalidSubject(SubjectError),
    /// A request, or a list or string in it, is longer than `max`.
    #[error("bad request: {field:.64} is too long, maximum allowed is {max}")]
    TooLong { field: String, max: usize },
    #[error("too many subjects to check for overlap")]
    TooManyComparisons,
    /// An increment, or the total after it, has too many digits.
    #[error("message counter increment is invalid")]
    CounterTooLong,
}

impl From<Cause> for ApiError {
    fn from(cause: Cause) -> Self {
        let (code, err_code) = match cause {
            Cause::InvalidJson(_) => (400, 10025),
            Cause::WrongLastId(_) => (400, 10070),
            Cause::WrongLastSequence(_) => (400, 10071),
            Cause::Placement(_) => (400, 10005),
            Cause::RecordTooLarge => (503, 10077),
            Cause::InvalidSubject(_) | Cause::TooLong { .. } => (400, 10003),
            Cause::TooManyComparisons => (500, 10052),
            Cause::CounterTooLong => (400, 10171),
        };
        let description = cause.to_string().into();
        Self { code, err_code, description, cause: Some(Box::new(cause)) }
    }
}

impl ApiError {
    /// An error with a description built at run time.
    pub(crate) fn new(code: u16, err_code: u16, text: impl Into<String>) -> Self {
        Self { code, err_code, description: Cow::Owned(text.into()), cause: None }
    }

    /// Invalid stream configuration.
    pub(crate) fn config(text: impl Into<String>) -> Self {
        Self::new(500, 10052, text)
    }

    /// Consumer creation or update failed.
    pub(crate) fn consumer(text: impl Into<String>) -> Self {
        Self::new(500, 10012, text)
    }

    /// The start options contradict the deliver policy.
    pub(crate) fn policy(text: impl Into<String>) -> Self {
        Self::new(400, 10094, text)
    }

    /// The request body is not valid JSON.
    pub(crate) fn json(text: impl Into<String>) -> Self {
        Cause::InvalidJson(text.into()).into()
    }

    pub(crate) fn cause(&self) -> Option<&Cause> {
        self.cause.as_deref()
    }

    /// The name of the bound that a request's validation has found exceeded, for the log.
    pub(crate) fn exceeded_bound(&self) -> Option<&'static str> {
        match self.cause() {
            Some(Cause::TooLong { .. }) => Some("the length of a request or its fields"),
            Some(Cause::TooManyComparisons) => Some("subject overlap checks"),
            Some(Cause::CounterTooLong) => Some("the digits of a counter"),
            _ => None,
        }
    }

    /// Whether a placement failed because servers are offline.
    pub(crate) fn is_peer_offline(&self) -> bool {
        matches!(self.cause(), Some(Cause::Placement(reasons)) if reasons.offline)
    }

    /// The store rejected a message.
    pub(crate) fn store(text: &'static str) -> Self {
        fixed(503, 10077, text)
    }
}

const fn fixed(code: u16, err_code: u16, text: &'static str) -> ApiError {
    ApiError { code, err_code, description: Cow::Borrowed(text), cause: None }
}

macro_rules! errors {
    ($($name:ident = $code:literal, $err_code:literal, $text:literal;)+) => {
        $(pub(crate) const $name: ApiError = fixed($code, $err_code, $text);)+
    };
}

errors! {
    ACCOUNT_MAX = 400, 10002, "resource limits exceeded for account";
    BAD_REQUEST = 400, 10003, "bad request";
    NOT_CLUSTERED = 503, 10010, "JetStream clustering support required";
    UNAVAILABLE = 503, 10008, "JetStream system temporarily unavailable";
    NOT_MEMBER = 400, 10040, "peer not a member";
    SERVER_NOT_MEMBER = 400, 10044, "server is not a member of the cluster";
    PEER_REMAP = 503, 10075, "peer remap failed";
    NOT_RECONFIGURING = 400, 10129, "stream reconfiguration not in progress";
    RECONFIGURING = 400, 10226, "stream reconfiguration already in progress";
    CONSUMER_NAME_IN_USE = 400, 10013, "consumer name already in use";
    CONSUMER_NOT_FOUND = 404, 10014, "consumer not found";
    DURABLE_NOT_IN_SUBJECT = 400, 10016, "consumer expected to be durable but no durable name set in subject";
    NAME_IS_NOT_SUBJECTS = 400, 10017, "consumer name in subject does not match durable name in request";
    DURABLE_NOT_SET = 400, 10018, "consumer expected to be durable but a durable name was not set";
    EPHEMERAL_WITH_DURABLE = 400, 10020, "consumer expected to be ephemeral but a durable name was set in request";
    DELIVER_NOT_VALID = 400, 10015, "deliver subject not valid";
    INSUFFICIENT = 503, 10023, "insufficient resources";
    CONSUMERS_MAX = 400, 10026, "maximum consumers limit reached";
    STREAMS_MAX = 400, 10027, "maximum number of streams reached";
    MEMORY_MAX = 500, 10028, "insufficient memory resources available";
    NOT_ENABLED = 503, 10039, "JetStream not enabled for account";
    NO_MESSAGE = 404, 10037, "no message found";
    NOT_EMPTY = 400, 10038, "expected an empty request payload";
    STORAGE_MAX = 500, 10047, "insufficient storage resources available";
    MIRROR_MESSAGE_SIZE = 400, 10030, "stream mirror must have max message size >= source";
    MIRROR_SOURCES = 400, 10031, "stream mirrors can not also contain other sources";
    MIRROR_SUBJECTS = 400, 10034, "stream mirrors can not contain subjects";
    SOURCE_MESSAGE_SIZE = 400, 10046, "stream source must have max message size >= target";
    MESSAGE_TOO_LARGE = 400, 10054, "message size exceeds maximum allowed";
    MIRROR_CHANGED = 400, 10055, "stream mirror configuration can not be updated";
    STREAM_NAME_MISMATCH = 400, 10056, "stream name in subject does not match request";
    STREAM_NAME_IN_USE = 400, 10058, "stream name already in use with a different configuration";
    STREAM_NOT_FOUND = 404, 10059, "stream not found";
    OTHER_STREAM = 400, 10060, "expected stream does not match";
    SUBJECTS_OVERLAP = 400, 10065, "subjects overlap with an existing stream";
    REPLICAS = 500, 10074, "replicas > 1 not supported in non-clustered mode";
    DELIVER_WILDCARD = 400, 10079, "consumer deliver subject has wildcards";
    PUSH_MAX_WAITING = 400, 10080, "consumer in push mode can not set max waiting";
    DELIVER_CYCLE = 400, 10081, "consumer deliver subject forms a cycle";
    MAX_ACK_PENDING_WITHOUT_ACK = 400, 10082, "consumer requires ack policy for max ack pending";
    HEARTBEAT_SHORT = 400, 10083, "consumer idle heartbeat needs to be >= 100ms";
    PULL_WORKQUEUE_ACK = 400, 10084, "consumer in pull mode requires explicit ack policy on workqueue stream";
    PULL_RATE = 400, 10086, "consumer in pull mode can not have rate limit set";
    PULL_HEARTBEAT = 400, 10088, "consumer idle heartbeat requires a push based consumer";
    PULL_FLOW_CONTROL = 400, 10089, "consumer flow control requires a push based consumer";
    DIRECT_PULL = 400, 10090, "consumer direct requires a push based consumer";
    DIRECT_DURABLE = 400, 10091, "consumer direct requires an ephemeral consumer";
    HEADERS_TOO_LARGE = 400, 10097, "header size exceeds maximum allowed of 64k";
    WORKQUEUE_ACK = 400, 10098, "workqueue stream requires explicit ack";
    WORKQUEUE_UNFILTERED = 400, 10099, "multiple non-filtered consumers not allowed on workqueue stream";
    WORKQUEUE_FILTERS = 400, 10100, "filtered consumer not unique on workqueue stream";
    WORKQUEUE_DELIVER_ALL = 400, 10101, "consumer must be deliver all on workqueue stream";
    FLOW_WITHOUT_HEARTBEAT = 400, 10108, "consumer with flow control also needs heartbeats";
    SUBJECT_MESSAGES_MAX = 503, 10077, "maximum messages per subject exceeded";
    SEALED = 400, 10109, "invalid operation on sealed stream";
    DELIVER_INVALID = 400, 10112, "invalid push consumer deliver subject";
    MAX_BYTES_MISSING = 400, 10113, "account requires a stream config to have max bytes set";
    MAX_EXPIRES_SHORT = 400, 10115, "consumer max request expires needs to be >= 1ms";
    BACKOFF_LONG = 400, 10116, "max deliver is required to be > length of backoff values";
    STREAM_OFFLINE = 500, 10118, "stream is offline";
    NO_TIER = 400, 10120, "no JetStream default or applicable tiered limit present";
    STREAM_BYTES_MAX = 400, 10122, "stream max bytes exceeds account limit max stream bytes";
    CONSUMER_REPLICAS = 400, 10126, "consumer config replica count exceeds parent stream";
    CONSUMER_PATH = 400, 10127, "Consumer name can not contain path separators";
    STREAM_PATH = 400, 10128, "Stream name can not contain path separators";
    FILTER_IS_NOT_SUBJECTS = 400, 10131, "Consumer create request did not match filtered subject from create subject";
    TWO_NAMES = 400, 10132, "Consumer Durable and Name have to be equal if both are provided";
    NAME_TAKEN_FOR_RESTORE = 400, 10130, "stream name already in use, cannot restore";
    REPLICAS_NEGATIVE = 400, 10133, "replicas count cannot be negative";
    CONSUMER_REPLICAS_DIFFER = 400, 10134,
        "consumer config replicas must match interest retention stream's replicas";
    TWO_FILTER_FORMS = 400, 10136, "consumer cannot have both FilterSubject and FilterSubjects specified";
    FILTERS_WITH_SUBJECT = 400, 10137, "consumer with multiple subject filters cannot use subject based API";
    FILTERS_OVERLAP = 400, 10138, "consumer subject filters cannot overlap";
    FILTER_EMPTY = 400, 10139, "consumer filter in FilterSubjects cannot be empty";
    SOURCE_TWICE = 400, 10140, "duplicate source configuration detected";
    SOURCE_NAME = 400, 10141, "sourced stream name is invalid";
    MIRROR_NAME = 400, 10142, "mirrored stream name is invalid";
    MIRROR_FIRST_SEQ = 400, 10143, "stream mirrors can not have first sequence configured";
    SOURCE_FILTERS = 400, 10144, "source with multiple subject transforms cannot also have a single subject filter";
    SOURCE_FILTERS_OVERLAP = 400, 10147, "source filters can not overlap";
    CONSUMER_EXISTS = 400, 10148, "consumer already exists";
    CONSUMER_MISSING = 400, 10149, "consumer does not exist";
    MIRROR_FILTERS = 400, 10150, "mirror with multiple subject transforms cannot also have a single subject filter";
    MIRROR_FILTERS_OVERLAP = 400, 10152, "mirror subject filters can not overlap";
    GROUP_NOT_SET = 400, 10159, "Setting PriorityPolicy requires at least one PriorityGroup to be set";
    GROUP_UNKNOWN = 400, 10160, "Provided priority group does not exist for this consumer";
    GROUP_EMPTY = 400, 10161, "Group name cannot be an empty string";
    GROUP_INVALID = 400, 10162, "Valid priority group name must match A-Z, a-z, 0-9, -_/=)+ and may not exceed 16 characters";
    TTL_INVALID = 400, 10165, "invalid per-message TTL";
    TTL_DISABLED = 400, 10166, "per-message TTL is disabled";
    COUNTER_DISABLED = 400, 10168, "message counters is disabled";
    COUNTER_MISSING = 400, 10169, "message counter increment is missing";
    COUNTER_PAYLOAD = 400, 10170, "message counter has payload";
    COUNTER_INVALID = 400, 10171, "message counter increment is invalid";
    COUNTER_BROKEN = 400, 10172, "message counter is broken";
    MIRROR_COUNTERS = 400, 10173, "stream mirrors can not also calculate counters";
    BATCH_DISABLED = 400, 10174, "atomic publish is disabled";
    BATCH_SEQUENCE = 400, 10175, "atomic publish sequence is missing";
    BATCH_INCOMPLETE = 400, 10176, "atomic publish batch is incomplete";
    GROUPS_ON_PUSH = 400, 10178, "priority groups can not be used with push consumers";
    BATCH_ID = 400, 10179, "atomic publish batch ID is invalid";
    ACK_WAIT_NEGATIVE = 400, 10183, "consumer ack wait needs to be positive";
    BACKOFF_NEGATIVE = 400, 10184, "consumer backoff needs to be positive";
    API_LEVEL = 412, 10185, "JetStream minimum api level required";
    MIRROR_SCHEDULES = 400, 10186, "stream mirrors can not also schedule messages";
    SOURCE_SCHEDULES = 400, 10187, "stream source can not also schedule messages";
    SCHEDULES_DISABLED = 400, 10188, "message schedules is disabled";
    WRONG_SEQUENCE = 400, 10164, "wrong last sequence";
    SCHEDULE_PATTERN = 400, 10189, "message schedules pattern is invalid";
    SCHEDULE_TARGET = 400, 10190, "message schedules target is invalid";
    SCHEDULE_TTL = 400, 10191, "message schedules invalid per-message TTL";
    SCHEDULE_ROLLUP = 400, 10192, "message schedules invalid rollup";
    LAST_SUBJECT_WITHOUT_SEQUENCE = 400, 10193, "missing sequence for expected last sequence per subject";
    GROUPS_WITHOUT_POLICY = 400, 10196, "consumer can not have priority groups when policy is none";
    PIN_WITHOUT_POLICY = 400, 10197, "PinnedTTL cannot be set when PriorityPolicy is none";
    MIRROR_ATOMIC = 400, 10198, "stream mirrors can not also use atomic publishing";
    BATCH_COMMIT = 400, 10200, "atomic publish batch commit is invalid";
    BATCH_DUPLICATE = 400, 10201, "atomic publish batch contains duplicate message id";
    SCHEDULE_SOURCE = 400, 10203, "message schedules source is invalid";
    FAST_DISABLED = 400, 10205, "batch publish is disabled";
    FAST_BATCH_PATTERN = 400, 10206, "batch publish pattern is invalid";
    FAST_BATCH_ID = 400, 10207, "batch publish ID is invalid";
    FAST_BATCH_UNKNOWN = 400, 10208, "batch publish ID unknown";
    BATCHES_MAX = 429, 10210, "atomic publish too many inflight";
    MIRROR_BATCHED = 400, 10209, "stream mirrors can not also use batch publishing";
    FAST_BATCHES_MAX = 429, 10211, "batch publish too many inflight";
    SCHEDULER_INVALID = 400, 10212, "message schedules invalid scheduler";
    SCHEDULE_ZONE = 400, 10223, "message schedules time zone is invalid";
    MIRROR_CONSUMER = 400, 10213, "stream mirror consumer config is invalid";
    MIRROR_NEEDS_FLOW_CONTROL = 400, 10214, "stream mirror consumer requires flow control ack policy";
    SOURCE_CONSUMER = 400, 10215, "stream source consumer config is invalid";
    SOURCE_CONSUMER_TWICE = 400, 10216, "duplicate stream source consumer detected";
    SOURCE_NEEDS_FLOW_CONTROL = 400, 10217, "stream source consumer requires flow control ack policy";
    FLOW_ACKS_ON_PULL = 400, 10218, "flow control ack policy requires a push based consumer";
    FLOW_ACKS_WITHOUT_FLOW = 400, 10219, "flow control ack policy requires flow control";
    FLOW_ACKS_WITHOUT_LIMIT = 400, 10220, "flow control ack policy requires max ack pending";
    FLOW_ACKS_WITH_WAIT = 400, 10221, "flow control ack policy requires unset ack wait";
    FLOW_ACKS_WITH_MAX_DELIVER = 400, 10222, "flow control ack policy requires unset max deliver";
    TOO_MANY_REQUESTS = 429, 10167, "too many requests";
    SOURCE_HEADER = 400, 10227, "message stream source header is not allowed";
    FLOW_CONTROL_STALLED = 500, 10228, "stream source consumer stalled on flow control";
}
