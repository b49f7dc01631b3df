//! The state that the sessions of one shard share.
//!
//! MQTT sessions keep their data in JetStream, and reach it by request and reply. The responses of
//! all sessions of a shard arrive through one subscription per account, which the `Node` sets up.
//! The node also holds the shard's jobs.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_proto::route::node_hash;
use ringmesh_ring::Time;
use ringmesh_routing::router::InternalId;

use crate::jobs::{Jobs, LIFETIME, Target};
use crate::releases::Releases;
use crate::{Action, Attempt, Job, JobTag, Reply, Request, SessionKey};

/// A shard as JetStream's client: its name in reply subjects, and what it has set up per account.
#[derive(Debug)]
pub struct Node {
    server_name: Box<str>,
    /// The hash that identifies this server and shard in reply subjects. It is empty until the
    /// first session listens for responses.
    name: String,
    origin: Arc<str>,
    /// Accounts in which this shard has subscribed to responses.
    listening: Vec<AccountId>,
    /// Accounts whose streams are known to exist.
    pub(crate) ready: Vec<AccountId>,
    /// The default replica count of new streams.
    pub(crate) replicas: u8,
    pub(crate) jobs: Jobs,
    /// The QoS 2 messages that were still being stored when their publishers' connections closed.
    pub(crate) releases: Releases,
}

impl Node {
    /// A shard without sessions. New streams get up to `replicas` replicas, unless the options set
    /// a count.
    #[must_use]
    pub fn new(replicas: u8, server_name: &str) -> Self {
        Self {
            server_name: server_name.into(),
            name: String::new(),
            origin: node_hash(server_name).into(),
            listening: Vec::new(),
            ready: Vec::new(),
            replicas,
            jobs: Jobs::default(),
            releases: Releases::default(),
        }
    }

    /// The hash of the server's name, which all shards store as the origin of what they persist.
    #[must_use]
    pub const fn origin(&self) -> &Arc<str> {
        &self.origin
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Adds a job in an account to which the shard [listens](Self::listen). The job starts with the
    /// next [`poll_jobs`](Self::poll_jobs).
    pub fn submit(&mut self, now: Time, account: AccountId, job: Job) {
        self.jobs.submit(now, account, job);
    }

    /// Takes the next attempt of a job that is due. Without a response, another follows after
    /// `timeout`.
    pub fn poll_jobs(&mut self, now: Time, timeout: Duration) -> Option<Attempt> {
        self.jobs.poll(now, timeout, &self.name)
    }

    /// The number of an account's jobs that JetStream has yet to answer. A large job counts as
    /// several, as it does towards the account's limit.
    #[must_use]
    pub fn job_count(&self, account: AccountId) -> usize {
        self.jobs.count(account)
    }

    /// When the next attempt of a job is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.jobs.next_deadline()
    }

    /// Handles the response to a job's request.
    pub fn on_job_reply(&mut self, now: Time, account: AccountId, tag: JobTag, reply: &Reply) {
        if let Some(subject) = self.jobs.on_reply(now, account, tag, reply) {
            self.submit_tombstone(now, account, &subject);
        }
    }

    /// Adds a job that stores the tombstone of a retained message which has been purged.
    pub(crate) fn submit_tombstone(&mut self, now: Time, account: AccountId, subject: &str) {
        // In a cluster, another server may still be repeating an earlier write to the subject. Only
        // the tombstone tells that server's job that the subject has been cleared since, so the
        // tombstone must last as long as a job can.
        let ttl = if self.replicas > 1 { LIFETIME } else { Duration::from_secs(1) };
        self.submit(now, account, Job::new(Request::tombstone(subject, ttl)));
    }

    /// Notes that a connection on any server has begun a session. This cancels a job that is still
    /// deleting the previous session's PUBREL consumer, whose name the new session reuses.
    pub fn on_session_started(&mut self, SessionKey { account, hash }: &SessionKey) {
        self.jobs.cancel(*account, || Target::Releases(hash.clone()));
    }

    /// Whether the shard has subscribed to responses in an account.
    #[must_use]
    pub fn is_listening(&self, account: AccountId) -> bool {
        self.listening.contains(&account)
    }

    /// Subscribes to responses, once per account.
    ///
    /// One subscription gets the responses to this shard's requests. The other gets the PubAcks of
    /// the sessions that any shard or server saves, which show that a client has connected there.
    pub fn listen(&mut self, shard: ShardId, account: AccountId, actions: &mut Vec<Action>) {
        if self.is_listening(account) {
            return;
        }
        self.listening.push(account);
        self.name = match shard.0 {
            0 => node_hash(&self.server_name),
            shard => node_hash(&format!("{}/{shard}", self.server_name)),
        };
        let own = format!("$MQTT.JSA.{}.AN.*", self.name);
        actions.push(Action::Listen { id: InternalId::MqttResponses, subject: own });
        actions.push(Action::Listen {
            id: InternalId::MqttTakeovers,
            subject: "$MQTT.JSA.*.SP.*.*".into(),
        });
    }
}
