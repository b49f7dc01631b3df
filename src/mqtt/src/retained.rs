//! Retained messages: their format, and their delivery to new subscriptions.
//!
//! The stream `$MQTT_rmsgs` keeps the last retained message of each topic. After a SUBSCRIBE, the
//! session scans that stream for matching topics. It reads a batch at a time, and pauses while the
//! client is slow. From nats-server, a batch is one message.
//!
//! Say a client gets its SUBACK, and another client then publishes a new value. If the retained
//! value were still being read, it would arrive last, and the subscriber would be left with the
//! older one. So the SUBACK goes out with the first batch. Holding that back for further batches
//! would only let more live messages overtake it.

use std::time::Duration;

use ringmesh_auth::Authenticator;
use ringmesh_base::backup::Record;
use ringmesh_base::ids::AccountId;
use ringmesh_base::mqtt::FOLLOWING_HEADER;
use ringmesh_proto::headers;
use ringmesh_proto::mqtt::{Publish, Qos, sparkplug, topic};
use ringmesh_ring::WallTime;
use serde::Deserialize;
use serde_json::json;

use crate::delivery::{FLAGS_HEADER, RETAINED, is_wide};
use crate::pending::Purpose;
use crate::request::EXPECTED_SEQUENCE;
use crate::response::base64;
use crate::scans::RetainedScan;
use crate::session::Phase;
use crate::{Action, Env, Reply, Request, Session, Timer, subjects};

/// The delay before the next read while the client is slow.
const BACKOFF: Duration = Duration::from_millis(5);
/// The longest wait of a SUBACK. Subscriptions must also work while the stream has no leader.
const SUBACK_WAIT_MAX: Duration = Duration::from_millis(250);
/// More than the messages that fit into one batch.
const BATCH_IDS: usize = 2048;
/// The configured user that published a retained message.
const SOURCE_HEADER: &str = "Nmqtt-RSource";
/// The server that accepted a retained message.
const ORIGIN_HEADER: &str = "Nmqtt-ROrigin";

/// A retained message for a new subscription.
#[derive(Debug, PartialEq, Eq)]
pub struct Retained {
    /// The subject to which the message was published.
    pub subject: String,
    /// The QoS of the message, capped by the QoS of the subscription.
    pub qos: Qos,
    /// The payload, which is never empty.
    pub payload: Vec<u8>,
    /// The configured user of this account that published the message.
    user: Option<String>,
    /// Whether this server accepted the message.
    is_local: bool,
}

/// The payload of a message of `$MQTT_rmsgs` that nats-server 2.10 has stored. Later versions use
/// headers. Such messages outlive upgrades, backups and migrations, and accounts can source them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct JsonForm {
    /// The flags of the PUBLISH. Bits 1 and 2 are the QoS.
    flags: u8,
    #[serde(deserialize_with = "base64")]
    msg: Vec<u8>,
    source: Option<String>,
    origin: String,
}

impl Retained {
    /// Parses a message of `$MQTT_rmsgs`; `None` if it is not to be delivered.
    fn of(message: &Record<'_>, max_qos: Qos, env: &Env<'_>) -> Option<Self> {
        let subject = message.name.strip_prefix(RETAINED.as_bytes())?;
        let header = |name: &str| headers::value(message.headers, name.as_bytes());
        let origin = env.node.origin().as_bytes();
        let (flags, payload, user, is_local) = match header(FLAGS_HEADER) {
            // The header is one decimal digit with the flags of the PUBLISH.
            Some([digit, ..]) => (
                digit.wrapping_sub(b'0'),
                message.payload.to_vec(),
                header(SOURCE_HEADER).map(|user| String::from_utf8_lossy(user).into_owned()),
                header(ORIGIN_HEADER) == Some(origin),
            ),
            Some([]) | None => {
                let form: JsonForm = serde_json::from_slice(message.payload).ok()?;
                (form.flags, form.msg, form.source, form.origin.as_bytes() == origin)
            }
        };
        let qos = Qos::from_bits(flags >> 1 & 3);
        // An empty message is a tombstone.
        if payload.is_empty() || (env.options.rejects_qos2 && qos == Some(Qos::ExactlyOnce)) {
            return None;
        }
        // A message that was sourced from another stream names a user of that stream's account.
        let user = user.filter(|_| header("Nats-Stream-Source").is_none());
        Some(Self {
            subject: String::from_utf8_lossy(subject).into_owned(),
            qos: qos.unwrap_or_default().min(max_qos),
            payload,
            user,
            is_local,
        })
    }

    /// Whether the publisher has since lost its permission for the topic.
    ///
    /// The server retains a copy of each Sparkplug birth message under `$sparkplug/certificates/`.
    /// For that copy, permission for the original topic is enough.
    #[must_use]
    pub fn is_revoked(&self, auth: &Authenticator, account: AccountId) -> bool {
        let Some(user) = &self.user else { return false };
        // If this server does not know the user, deny only a message that it accepted itself.
        // Another server may have users that this server does not know.
        let is_denied = |subject: &[u8]| {
            auth.user_may_publish(user, account, subject).map_or(self.is_local, |may| !may)
        };
        let subject = self.subject.as_bytes();
        is_denied(subject) && sparkplug::birth_of(subject).is_none_or(is_denied)
    }
}

impl<'a> Request<'a> {
    /// Replaces the retained message of a subject, or deletes it if the payload is empty. `origin`
    /// is [`Node::origin`](crate::Node::origin), and `user` is the configured user on whose
    /// permission the message depends.
    #[must_use]
    pub fn retain(
        subject: &str,
        packet: &Publish<'a>,
        origin: &'a str,
        user: Option<&'a str>,
    ) -> Self {
        let retained_subject = format!("{RETAINED}{subject}");
        if packet.payload.is_empty() {
            let body = json!({ "filter": retained_subject }).to_string();
            return Self::api("STREAM.PURGE.$MQTT_rmsgs", body);
        }
        let mut name = Vec::new();
        // A mapping can yield a subject that has no topic, and `name` is then incomplete.
        let has_topic = topic::write(subject.as_bytes(), &mut name);
        let name = if has_topic { String::from_utf8_lossy(&name) } else { subject.into() };
        // The flags of an MQTT PUBLISH: the QoS in bits 1 and 2, and RETAIN in bit 0.
        let flags = (packet.qos.bits() << 1 | 1).to_string();
        let mut headers = vec![
            ("Nmqtt-RTopic", name.into_owned().into()),
            (FLAGS_HEADER, flags.into()),
            (ORIGIN_HEADER, origin.into()),
        ];
        headers.extend(user.map(|user| (SOURCE_HEADER, user.into())));
        Self::Store { subject: retained_subject, headers, payload: packet.payload.into() }
    }

    /// The empty message that is stored after a retained message has been purged. It carries the
    /// deletion to streams that source `$MQTT_rmsgs`, which a purge does not reach. A stream that
    /// does not allow TTLs rejects it.
    pub(crate) fn tombstone(subject: &str, ttl: Duration) -> Self {
        // Store the tombstone only if the subject has no message (last sequence 0). It must not
        // replace a message that another client has retained since the purge.
        let condition = (EXPECTED_SEQUENCE, "0".into());
        let ttl = ("Nats-TTL", format!("{}s", ttl.as_secs()).into());
        Self::Store {
            subject: format!("{RETAINED}{subject}"),
            headers: vec![(FLAGS_HEADER, "-1".into()), ttl, condition],
            payload: Vec::new().into(),
        }
    }
}

impl Session {
    /// Queues a scan of the retained messages that match a new subscription.
    pub(crate) fn scan_retained(&mut self, env: &mut Env<'_>, filter: &str, qos: Qos) {
        // Another shard may have just routed a retained message past the new subscription. The scan
        // starts after a barrier, or it could be at the stream before that message is.
        *env.touched_shards |= env.other_shards;
        for subject in subjects(filter) {
            self.scans.push(RetainedScan {
                filter: filter.into(),
                subject: subject.into(),
                qos,
                next: 1,
                until: Some(env.wall),
            });
        }
    }

    pub(crate) fn continue_scans(&mut self, env: &mut Env<'_>) {
        if self.scans.current().is_some() {
            env.push(Action::ReadRetained);
        } else {
            release_suback(&mut self.phase, env);
        }
    }

    /// Makes a SUBACK wait for the scans that its packet has queued.
    pub(crate) fn hold_suback(&mut self, env: &mut Env<'_>, packet: Vec<u8>) {
        let until = env.now + SUBACK_WAIT_MAX;
        self.phase = Phase::Scanning { packet, until };
        env.push(Action::SetTimer { at: until, timer: Timer::Retained });
    }

    /// Requests the next retained message, or waits if the client `is_slow`. Does nothing while a
    /// read is in flight (`reads_retained`) or a packet is being applied: the scans resume
    /// afterwards.
    pub fn read_retained(&mut self, env: &mut Env<'_>, is_slow: bool) {
        // A socket holds more small messages than there are packet ids, and a retained message that
        // finds no id is lost.
        let must_wait =
            is_slow || env.link.as_ref().is_some_and(|link| link.unused_ids() < BATCH_IDS);
        if matches!(self.phase, Phase::Scanning { until, .. } if must_wait || env.now >= until) {
            release_suback(&mut self.phase, env);
        }
        if self.reads_retained || !matches!(self.phase, Phase::Open | Phase::Scanning { .. }) {
            return;
        }
        if must_wait && !self.scans.is_empty() {
            return env.push(Action::SetTimer { at: env.now + BACKOFF, timer: Timer::Retained });
        }
        self.request_retained(env, 0);
    }

    /// Asks JetStream for the current scan's next message. `repeats` counts the earlier attempts
    /// that have timed out.
    pub(crate) fn request_retained(&mut self, env: &mut Env<'_>, repeats: u8) {
        let Some(scan) = self.scans.current() else { return };
        let body =
            json!({ "seq": scan.next, "next_by_subj": format!("{RETAINED}{}", scan.subject) });
        let request = Request::Api {
            call: "STREAM.MSG.GET.$MQTT_rmsgs".into(),
            body: body.to_string(),
            flag: scan.has_wildcard().then_some(FOLLOWING_HEADER),
        };
        self.reads_retained = true;
        self.requests.repeat(env, Purpose::ReadRetained, request, repeats);
    }

    /// Delivers a batch of retained messages or ends the scan, then continues.
    pub(crate) fn on_retained(&mut self, env: &mut Env<'_>, reply: &Reply) {
        self.reads_retained = false;
        let Some(scan) = self.scans.current() else { return };
        let has_more = reply.message.as_ref().is_some_and(|stored| {
            let first = Record {
                name: stored.subject.as_bytes(),
                time: stored.stored_at().unix_nanos(),
                seq: stored.seq,
                headers: &stored.headers(),
                payload: &stored.payload(),
            };
            let mut deliver = |message| scan.deliver(env, &mut self.phase, &message);
            deliver(first) && reply.following().all(deliver)
        });
        if !has_more || !scan.has_wildcard() {
            self.scans.finish();
        }
        self.continue_scans(env);
    }
}

/// Sends the SUBACK that waits, if there is one.
fn release_suback(phase: &mut Phase, env: &mut Env<'_>) {
    if let Phase::Scanning { packet, .. } = phase {
        env.push(Action::Send(std::mem::take(packet)));
        *phase = Phase::Open;
    }
}

impl RetainedScan {
    /// Whether the scan can find more than one message, which is all that a subject has.
    fn has_wildcard(&self) -> bool {
        ringmesh_base::subject::has_wildcard(self.subject.as_bytes())
    }

    /// Delivers the next matching message. Returns whether the scan goes on.
    fn deliver(&mut self, env: &mut Env<'_>, phase: &mut Phase, message: &Record<'_>) -> bool {
        // The scan covers only what was stored before the subscription. Later messages reach the
        // client through the subscription itself.
        if !self.covers(WallTime::from_unix_nanos(message.time), env.wall) {
            return false;
        }
        self.next = message.seq.saturating_add(1);
        // A filter that starts with a wildcard matches no topic that starts with `$`.
        let is_wide = is_wide(self.subject.as_bytes());
        if let Some(retained) = Retained::of(message, self.qos, env)
            && !(is_wide && retained.subject.starts_with('$'))
        {
            release_suback(phase, env);
            env.push(Action::Deliver(retained));
        }
        true
    }
}
