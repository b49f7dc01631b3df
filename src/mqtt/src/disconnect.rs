//! Disconnects: wills, redelivery of unacknowledged messages, and removal of clean sessions.

use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_proto::mqtt::record::Record;
use ringmesh_proto::mqtt::{Publish, Qos, topic};

use crate::jobs::Target;
use crate::link::MqttLink;
use crate::scans::RetainedScans;
use crate::session::Phase;
use crate::{Job, PART_FILTERS, Registry, Request, Session};

/// How many filters and scans of a closed session are freed in one part. That is more than clients
/// can add in a turn, so closed sessions cannot pile up.
const FREED_PER_PART: usize = 2048;

/// A will message.
#[derive(Debug, PartialEq, Eq)]
pub struct Will {
    /// The client's user, if it is defined in the configuration. A retained will records this user,
    /// and is no longer delivered if a reload takes away the user's permission to publish it. The
    /// shard sets this field when it authorizes the will.
    pub user: Option<Box<str>>,
    /// The translated topic.
    pub subject: Box<str>,
    /// The QoS.
    pub qos: Qos,
    /// The RETAIN flag.
    pub is_retained: bool,
    /// The payload.
    pub payload: Box<[u8]>,
}

impl Will {
    pub(crate) fn of(will: &Publish<'_>) -> Option<Self> {
        Some(Self {
            user: None,
            subject: topic::subject(will.topic).ok()?.into(),
            qos: will.qos,
            is_retained: will.is_retained,
            payload: will.payload.into(),
        })
    }
}

/// What remains to be done for a client that has disconnected.
#[derive(Debug)]
pub struct Disconnected {
    /// The account of the session.
    pub account: AccountId,
    /// The will, to be authorized and then published before the requests are sent.
    pub will: Option<Will>,
    /// Requests that return unacknowledged deliveries, which otherwise wait for `ack_wait`.
    pub naks: Vec<Request<'static>>,
    /// The jobs that delete a clean session.
    pub jobs: Vec<Job>,
    /// The rest of a session with too many filters for one turn.
    pub remains: Option<Box<Remains>>,
}

/// The filters and consumers of a closed session, which are freed or deleted in parts.
#[derive(Debug)]
pub struct Remains {
    record: Record,
    scans: RetainedScans,
    /// The stream sequence of the record, if the record and its consumers are to be deleted.
    deleted_seq: Option<u64>,
}

impl Remains {
    /// Disposes of one part, and adds its deletions to `jobs`. Returns whether more remains.
    pub fn take_part(&mut self, jobs: &mut Vec<Job>) -> bool {
        let Record { filters, consumers, retired, .. } = &mut self.record;
        std::iter::from_fn(|| filters.pop_first()).take(FREED_PER_PART).for_each(drop);
        self.scans.free_some(FREED_PER_PART);
        let names = std::iter::from_fn(|| Some(consumers.pop_first()?.1.durable_name));
        for name in names.chain(std::iter::from_fn(|| retired.pop_first())).take(PART_FILTERS) {
            jobs.extend(self.deleted_seq.map(|_| Job::new(Request::delete_consumer(&name))));
        }
        let has_consumers = !consumers.is_empty() || !retired.is_empty();
        if let Some(seq) = self.deleted_seq.take_if(|_| !has_consumers) {
            let body = format!("{{\"seq\":{seq},\"no_erase\":true}}");
            jobs.push(Job::new(Request::api("STREAM.MSG.DELETE.$MQTT_sess", body)));
        }
        has_consumers || !filters.is_empty() || !self.scans.is_empty()
    }
}

impl Session {
    /// Handles DISCONNECT, which discards the will.
    pub fn on_disconnect_packet(&mut self) {
        self.will = None;
    }

    /// Ends the session of a closing connection. `link` maps the packet ids of the connection's
    /// unacknowledged deliveries to JetStream ack subjects. It is `None` if the connection was
    /// never accepted, and so needs no cleanup.
    ///
    /// The registry stays locked throughout, so that the client's next connection, on any shard,
    /// finds either this connection as the holder, or the packet ids that it has left.
    pub fn close(
        self,
        registry: &mut Registry,
        account: AccountId,
        conn: ConnId,
        link: Option<Box<MqttLink>>,
    ) -> Option<Disconnected> {
        let key = self.key(account);
        let held_session = registry.release(&key, conn) && !matches!(self.phase, Phase::Replaced);
        let mut link = link?;
        let naks =
            link.suspend().into_iter().filter_map(|ack| Request::nak(account, ack)).collect();
        let mut jobs = Vec::new();
        let mut deleted_seq = None;
        // A persistent session's next connection must redeliver each unacknowledged message under
        // the same packet id, so the registry keeps the ids.
        if !self.record.is_clean {
            registry.keep_ids(&key, link);
        } else if held_session {
            // Delete a clean session's consumers and record. After a takeover this is skipped,
            // because the next connection discards them itself.
            deleted_seq = Some(self.record_seq);
            // The client's next session gives its PUBREL consumer the same name. Tag this job so
            // that the new session can cancel it, or a retry would delete the new consumer.
            if let Some(consumer) = &self.record.releases {
                let job = Job::new(Request::delete_consumer(&consumer.durable_name));
                jobs.push(job.on(Target::Releases(self.hash.clone())));
            }
        }
        let mut remains = Remains { record: self.record, scans: self.scans, deleted_seq };
        let remains = remains.take_part(&mut jobs).then(|| Box::new(remains));
        Some(Disconnected { account, will: self.will, naks, jobs, remains })
    }
}
