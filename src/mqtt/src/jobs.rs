//! Requests that no connection waits for: wills, the removal of clean sessions, and writes that get
//! no acknowledgement.
//!
//! No client would repeat such a request if it were lost, so the shard keeps it as a *job* and
//! repeats it until JetStream responds.
//!
//! A repetition must not undo what has happened since. For example, a will retains `offline` on a
//! status topic and gets no response, and the device reconnects and retains `online`. Repeating the
//! will would be wrong. Before a job repeats a retained message, it therefore reads the topic, and
//! writes only if the stored message is older. A job also ends when something else on this shard
//! writes to the same topic or consumer, the job's *target*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_proto::headers;
use ringmesh_proto::mqtt::Publish;
use ringmesh_ring::{Time, WallTime};
use serde_json::json;

use crate::delivery::RETAINED;
use crate::request::EXPECTED_SEQUENCE;
use crate::response::{JobTag, NO_MESSAGE, Stored, WRONG_LAST_SEQUENCE};
use crate::{Reply, Request};

/// How long a job is repeated.
pub(crate) const LIFETIME: Duration = Duration::from_secs(600);
/// The memory for the jobs of one account. A job beyond this is attempted once and not repeated.
const ACCOUNT_BYTES_MAX: usize = 16 << 20;
/// What a job is charged besides its request. This also limits an account to 8,192 jobs.
const OVERHEAD_BYTES: usize = 2048;
/// The header that says when a retained message was published, in nanoseconds of the Unix epoch.
///
/// A repeated write has it, because the stream's own timestamp would make the message look newer
/// than it is.
const TIME_HEADER: &str = "Nmqtt-RTime";

/// A request that is repeated until JetStream responds.
#[derive(Debug, PartialEq, Eq)]
pub struct Job {
    request: Arc<Request<'static>>,
    target: Option<Target>,
    /// For a retained message, when it was published.
    published_at: WallTime,
}

/// What a job writes to. A later write to the same target cancels the job, which would otherwise
/// overwrite that write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// The retained message of this subject.
    Retained(Box<str>),
    /// The PUBREL consumer of the client id with this hash. The client's next session creates a
    /// consumer with the same name, which a job must not delete.
    Releases(Box<str>),
}

impl Job {
    /// A job for a request that may take effect more than once, and at any later time.
    #[must_use]
    pub fn new(request: Request<'_>) -> Self {
        Self {
            request: Arc::new(request.into_owned()),
            target: None,
            published_at: WallTime::UNIX_EPOCH,
        }
    }

    /// A job for [`Request::retain`].
    #[must_use]
    pub fn retain(
        subject: &str,
        packet: &Publish<'_>,
        origin: &str,
        user: Option<&str>,
        published_at: WallTime,
    ) -> Self {
        let job = Self::new(Request::retain(subject, packet, origin, user));
        Self { published_at, ..job.on(Target::Retained(subject.into())) }
    }

    pub(crate) fn on(self, target: Target) -> Self {
        Self { target: Some(target), ..self }
    }

    fn retained_subject(&self) -> Option<String> {
        let Some(Target::Retained(subject)) = &self.target else { return None };
        Some(format!("{RETAINED}{subject}"))
    }

    /// The subject whose retained message the job deletes.
    fn cleared_subject(&self) -> Option<Box<str>> {
        let Some(Target::Retained(subject)) = &self.target else { return None };
        (!matches!(*self.request, Request::Store { .. })).then(|| subject.clone())
    }

    /// The write to a retained subject, on condition that `last_seq` is still its last message.
    fn conditional(&self, subject: &str, last_seq: u64) -> Request<'static> {
        let mut request = Request::clone(&self.request);
        // Any other request deletes the retained message. Purging only up to `last_seq` spares a
        // newer message.
        let Request::Store { headers, .. } = &mut request else {
            return Request::purge("$MQTT_rmsgs", subject, last_seq);
        };
        headers.push((EXPECTED_SEQUENCE, last_seq.to_string().into()));
        headers.push((TIME_HEADER, self.published_at.unix_nanos().to_string().into()));
        request
    }
}

/// What a shard has to do for its jobs.
#[derive(Debug)]
pub enum Attempt {
    /// Send a request to JetStream.
    Send {
        /// The account of the request.
        account: AccountId,
        /// The request.
        request: Arc<Request<'static>>,
        /// The subject of the response. `None` if the account has too many jobs: the request is
        /// then sent only once, and nobody waits for the response.
        reply: Option<String>,
    },
    /// Warn that JetStream has not responded to any attempt of this request.
    GiveUp {
        /// The account of the job.
        account: AccountId,
        /// The request that was never answered.
        request: Arc<Request<'static>>,
    },
}

#[derive(Debug)]
struct Entry {
    account: AccountId,
    job: Job,
    next: Next,
    due: Time,
    expires_at: Time,
    /// The bytes that count towards the account's limit; `None` if they did not fit.
    bytes: Option<usize>,
}

/// The next request of a job.
#[derive(Clone, Copy, Debug)]
enum Next {
    /// Send the request as it is.
    First,
    /// Try again. For a retained message, read the subject's last message first.
    Repeat,
    /// Replace the subject's last retained message, which has this sequence and is older than the
    /// job's message. 0 means that the subject has no message.
    Replace(u64),
}

/// The unfinished jobs of a shard.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    entries: BTreeMap<u64, Entry>,
    schedule: BTreeSet<(Time, u64)>,
    targets: BTreeMap<(AccountId, Target), u64>,
    bytes: BTreeMap<AccountId, usize>,
    next_id: u64,
}

impl Jobs {
    /// Adds a job that is due at once. It replaces an unfinished job with the same target.
    pub(crate) fn submit(&mut self, now: Time, account: AccountId, job: Job) {
        let id = self.next_id;
        self.next_id += 1;
        if let Some(target) = &job.target {
            self.cancel(account, || target.clone());
            self.targets.insert((account, target.clone()), id);
        }
        let used = self.bytes.entry(account).or_default();
        let bytes = Some(job.request.size() + OVERHEAD_BYTES);
        let bytes = bytes.filter(|bytes| *used + bytes <= ACCOUNT_BYTES_MAX);
        *used += bytes.unwrap_or(0);
        let expires_at = now + LIFETIME;
        self.entries
            .insert(id, Entry { account, job, next: Next::First, due: now, expires_at, bytes });
        self.schedule.insert((now, id));
    }

    /// Ends the job for a target, if there is one.
    pub(crate) fn cancel(&mut self, account: AccountId, target: impl FnOnce() -> Target) {
        if !self.targets.is_empty()
            && let Some(&id) = self.targets.get(&(account, target()))
        {
            self.remove(id);
        }
    }

    pub(crate) fn count(&self, account: AccountId) -> usize {
        self.bytes.get(&account).map_or(0, |bytes| bytes / OVERHEAD_BYTES)
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.schedule.first().map(|(due, _)| *due)
    }

    /// Takes the next attempt that is due. `node` is the shard's name in reply subjects.
    pub(crate) fn poll(&mut self, now: Time, timeout: Duration, node: &str) -> Option<Attempt> {
        let &(_, id) = self.schedule.first().filter(|(due, _)| *due <= now)?;
        let Entry { account, ref job, next, expires_at, bytes, .. } = self.entries[&id];
        let original = Arc::clone(&job.request);
        if expires_at <= now {
            self.remove(id);
            return Some(Attempt::GiveUp { account, request: original });
        }
        // The account had no room for the job, so it gets this one attempt.
        if bytes.is_none() {
            self.remove(id);
            return Some(Attempt::Send { account, request: original, reply: None });
        }
        let (tag, request) = match (next, job.retained_subject()) {
            (Next::First, _) | (_, None) => (JobTag::Write(id), original),
            (Next::Repeat, Some(subject)) => {
                let body = json!({ "last_by_subj": subject }).to_string();
                (JobTag::Read(id), Request::api("STREAM.MSG.GET.$MQTT_rmsgs", body).into())
            }
            (Next::Replace(last_seq), Some(subject)) => {
                (JobTag::Write(id), job.conditional(&subject, last_seq).into())
            }
        };
        // Schedule the repetition now, in case no response comes. The pause is never zero, because
        // the caller polls until nothing is due.
        self.reschedule(id, Next::Repeat, now + timeout.max(Duration::from_millis(1)));
        let reply = Some(format!("$MQTT.JSA.{node}.AN.{}", tag.encode()));
        Some(Attempt::Send { account, request, reply })
    }

    /// Handles the response to any attempt of a job. Returns the subject whose retained message the
    /// job has deleted, if it has.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        account: AccountId,
        tag: JobTag,
        reply: &Reply,
    ) -> Option<Box<str>> {
        let (JobTag::Write(id) | JobTag::Read(id)) = tag;
        // Check the account, because another account can publish to the same reply subject.
        let entry = self.entries.get(&id).filter(|entry| entry.account == account)?;
        let is_retained = matches!(entry.job.target, Some(Target::Retained(_)));
        let is_older = |stored: &Stored| published_at(stored) < entry.job.published_at;
        match (tag, &reply.error, &reply.message) {
            // The repetition that `poll` has scheduled will try again.
            (_, Some(error), _) if error.is_transient() => {}
            // The subject has changed since it was read, so the next attempt reads it again.
            (_, Some(error), _) if is_retained && error.err_code == WRONG_LAST_SEQUENCE => {}
            (JobTag::Read(_), Some(error), _) if error.err_code == NO_MESSAGE => {
                self.reschedule(id, Next::Replace(0), now);
            }
            (JobTag::Read(_), None, Some(stored)) if is_older(stored) => {
                self.reschedule(id, Next::Replace(stored.seq), now);
            }
            (JobTag::Write(_), None, _) => {
                let cleared = entry.job.cleared_subject();
                self.remove(id);
                return cleared;
            }
            // The request has failed for good, or the stored message is not older.
            _ => self.remove(id),
        }
        None
    }

    fn reschedule(&mut self, id: u64, next: Next, due: Time) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        self.schedule.remove(&(entry.due, id));
        self.schedule.insert((due, id));
        entry.next = next;
        entry.due = due;
    }

    fn remove(&mut self, id: u64) {
        let Some(entry) = self.entries.remove(&id) else { return };
        self.schedule.remove(&(entry.due, id));
        if let Some(target) = entry.job.target {
            self.targets.remove(&(entry.account, target));
        }
        *self.bytes.entry(entry.account).or_default() -= entry.bytes.unwrap_or(0);
    }
}

/// When a retained message was published.
fn published_at(stored: &Stored) -> WallTime {
    let block = stored.headers();
    let header = headers::value(&block, TIME_HEADER.as_bytes());
    let time = header.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok());
    time.map_or_else(|| stored.stored_at(), WallTime::from_unix_nanos)
}
