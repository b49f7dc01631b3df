//! Saves the packet ids of a persistent session's QoS 2 deliveries, before the client gets them.
//!
//! A client discards a QoS 2 message if it has had that packet id and no PUBREL for it. The next
//! connection, on any server, must therefore redeliver a message under its old id, and give that id
//! to no other message. Suppose that message A has id 5 when the connection breaks. If the next
//! connection gave id 5 to message B, the client would drop B. If it sent A with id 6, the client
//! would process A twice.
//!
//! All ids of a session are one message in `$MQTT_sess`, beside the session's record. One write is
//! in flight at a time, and covers all deliveries until then. When a delivery completes while other
//! QoS 2 deliveries are in flight, nothing is written, so the stored message may list ids that are
//! free again.
//!
//! The next connection cannot tell such a free id from the id of a message that was purged or has
//! expired while the client held it. It therefore sends PUBREL for every saved id whose message
//! will not be delivered again. A client answers a PUBREL that it does not need, and nothing else
//! happens.
//!
//! ```text
//! ids      = FORMAT | writer | last allocated id | consumer...
//! consumer = name | Some(run)... | None
//! ```
//!
//! The encoding is `postcard`'s. Deliveries without a consumer have an empty name.
//!
//! The link assigns the packet ids, and holds packets back until their ids are saved.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_proto::mqtt::IDS;
use ringmesh_ring::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::link::{MqttLink, Reservation, Resumption};
use crate::pending::{Purpose, Step};
use crate::request::{EXPECTED_SEQUENCE, MESSAGES};
use crate::response::{ConsumerInfo, NO_MESSAGE, WRONG_LAST_SEQUENCE};
use crate::session::REPEATS_MAX;
use crate::{Action, Env, Reply, Request, Session, Timer};

/// The first byte of the stored message. A message with any other first byte counts as malformed.
const FORMAT: u8 = 0xff;
/// A session without saved ids continues after this id. Its last connection may have been to a
/// nats-server, which saves no ids and counts from 1, so start far away from those.
const UNKNOWN_LAST_ID: u16 = 0xf000;
/// How long a save may be unanswered before it is sent again. Deliveries wait for it, so a leader
/// change must not cost a whole `js_api_timeout`. The delay doubles each time.
const RESEND_AFTER: Duration = Duration::from_millis(250);
/// How many saved ids a connection may reserve beyond the messages that its consumers report as
/// outstanding.
const UNCERTAIN_IDS_MAX: usize = 4096;

/// A connection's view of its session's saved ids.
#[derive(Debug, Default)]
pub(crate) struct IdStore {
    /// The stream sequence of the message with the saved ids; 0 if there is none.
    seq: u64,
    save: Save,
    /// Whether [`Timer::Ids`] is running.
    has_timer: bool,
    /// What the handshake has loaded, until CONNACK.
    loaded: Option<SavedIds>,
}

/// The progress of a save.
#[derive(Debug, Default)]
enum Save {
    #[default]
    Idle,
    /// The write with this reply subject is unanswered.
    Writing { reply: String, resend_at: Time, delay: Duration },
    /// The write has conflicted with another write, whose message is being read.
    Reloading,
}

/// The contents of the stored message.
#[derive(Debug, Default, PartialEq, Eq)]
struct SavedIds {
    /// Identifies the connection that saved these ids: the stream sequence of the session record
    /// that it stored. A later connection has a higher sequence.
    writer: u64,
    /// The packet id that was assigned last.
    last: u16,
    /// By consumer, the stream sequences in ascending order, and their packet ids.
    deliveries: BTreeMap<Box<[u8]>, Vec<(u64, u16)>>,
}

/// `count` deliveries, each of which differs from the previous delivery by the same steps.
/// Sequences 101 to 200 with ids 1 to 100, for example, are two runs: one for the first delivery,
/// which counts from zero, and one for the other 99.
#[derive(Serialize, Deserialize)]
struct Run {
    count: usize,
    seq_delta: u64,
    id_delta: u16,
}

impl SavedIds {
    fn of(link: &MqttLink, writer: u64) -> Self {
        let mut deliveries = BTreeMap::<Box<[u8]>, Vec<_>>::new();
        for (consumer, seq, id) in link.qos2_ids() {
            match deliveries.get_mut(consumer) {
                Some(earlier) => earlier.push((seq, id)),
                None => drop(deliveries.insert(consumer.into(), vec![(seq, id)])),
            }
        }
        Self { writer, last: link.last_id(), deliveries }
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put(&mut bytes, &(FORMAT, self.writer, self.last));
        for (consumer, deliveries) in &self.deliveries {
            put(&mut bytes, consumer);
            let previous = std::iter::once(&(0, 0)).chain(deliveries);
            let delta = |(&(seq, id), &(previous_seq, previous_id)): (&(u64, u16), &(u64, u16))| {
                (seq - previous_seq, id.wrapping_sub(previous_id))
            };
            let deltas: Vec<_> = deliveries.iter().zip(previous).map(delta).collect();
            for run in deltas.chunk_by(PartialEq::eq) {
                let (seq_delta, id_delta) = run[0];
                put(&mut bytes, &Some(Run { count: run.len(), seq_delta, id_delta }));
            }
            put(&mut bytes, &None::<Run>);
        }
        bytes
    }

    /// `None` if the message is malformed, which it may be because the tenant controls the stream.
    /// Runs are read one at a time, so that a forged message cannot allocate more than [`IDS`] ids.
    fn parse(mut bytes: &[u8]) -> Option<Self> {
        let (FORMAT, writer, last) = take(&mut bytes)? else { return None };
        let mut ids = Self { writer, last, ..Self::default() };
        let mut unused = usize::from(IDS);
        while !bytes.is_empty() {
            let consumer = take::<&[u8]>(&mut bytes).filter(|name| name.len() <= 255)?;
            let mut deliveries = Vec::new();
            let (mut seq, mut id) = (0_u64, 0_u16);
            while let Some(Run { count, seq_delta, id_delta }) = take(&mut bytes)? {
                unused = unused.checked_sub(count)?;
                for _ in 0..count {
                    seq = seq.checked_add(seq_delta)?;
                    id = Some(id.wrapping_add(id_delta)).filter(|id| *id > 0)?;
                    deliveries.push((seq, id));
                }
            }
            ids.deliveries.insert(consumer.into(), Some(deliveries).filter(|all| !all.is_empty())?);
        }
        Some(ids)
    }
}

fn put(out: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, out).expect("a vector takes any bytes");
}

fn take<'a, T: Deserialize<'a>>(input: &mut &'a [u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(input).ok()?;
    *input = rest;
    Some(value)
}

impl Session {
    /// Starts to load the ids of a resumed session.
    pub(crate) fn load_ids(&mut self, env: &mut Env<'_>) {
        self.requests.send(env, Purpose::Step(Step::LoadIds), self.get_ids(env));
    }

    pub(crate) fn on_ids_loaded(&mut self, env: &mut Env<'_>, reply: &Reply) {
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            return self.fail_step(env, error);
        }
        let unknown = SavedIds { last: UNKNOWN_LAST_ID, ..SavedIds::default() };
        self.ids.loaded = Some(self.ids.adopt(reply).unwrap_or(unknown));
    }

    /// What the link of a persistent session starts with, and the ids that get a PUBREL at once.
    /// Each saved id is either reserved for the redelivery of its message, or released with a
    /// PUBREL.
    pub(crate) fn resumption(
        &mut self,
        consumers: &BTreeMap<String, ConsumerInfo>,
    ) -> (Resumption, Vec<u16>) {
        let Some(saved) = self.ids.loaded.take() else { return Default::default() };
        let own = self.record.consumers.values().map(|consumer| &consumer.durable_name);
        let own: BTreeMap<_, _> = own.map(|name| (name.as_bytes(), name)).collect();
        let mut ids = Vec::new();
        for (name, deliveries) in &saved.deliveries {
            let name = own.get(&**name);
            let info = name.and_then(|name| consumers.get(*name));
            for &(seq, id) in deliveries {
                // The message will not be delivered again if the session no longer has its
                // consumer, if the consumer has received its ack, or if the consumer was created
                // again and starts after the message.
                let is_released = name.is_none()
                    || info.is_some_and(|info| info.has_acknowledged(seq) || info.has_skipped(seq));
                ids.push((is_released, id, name, seq));
            }
        }
        // Limit the reservations by what the consumers report as outstanding. A forged message of a
        // few bytes could otherwise name all 65,535 ids, and each reservation takes memory.
        // `releases` is the consumer of the session's stored PUBREL packets. Each of those has an
        // id in use, even if it has not been delivered yet.
        let releases = self.record.releases.as_ref();
        let releases = releases.and_then(|releases| consumers.get(&releases.durable_name));
        let pending = consumers.values().map(|info| info.unacknowledged);
        let pending =
            pending.fold(releases.map_or(0, |info| info.undelivered), u64::saturating_add);
        let limit = usize::from(u16::try_from(pending).unwrap_or(IDS)) + UNCERTAIN_IDS_MAX;
        // The ids whose messages will be delivered again come first. Those beyond `limit` get a
        // PUBREL, like the released ids.
        ids.sort_by_key(|(is_released, ..)| *is_released);
        let reserved = ids.partition_point(|(is_released, ..)| !is_released).min(limit);
        let released = ids[reserved..].iter().map(|(_, id, ..)| *id).collect();
        // A released id gets a reservation too, which keeps the id in use until the client answers
        // the PUBREL. The link identifies a message by its ack subject, so make one up from the
        // consumer's name and the stream sequence.
        let reserve = |(is_released, id, name, seq): (bool, u16, Option<&&String>, u64)| {
            let ack = name.map(|name| format!("$JS.ACK.{MESSAGES}.{name}.1.{seq}.0.0.0"));
            Reservation { id, ack: ack.map(|ack| ack.into_bytes().into()), is_released }
        };
        let reservations = ids.into_iter().take(limit).map(reserve).collect();
        let positions =
            consumers.iter().map(|(name, info)| (name.clone(), info.position)).collect();
        (Resumption { positions, last_id: Some(saved.last), reservations }, released)
    }

    /// Saves the link's packet ids if they have changed, and then sends the packets that the link
    /// has held back for that save.
    pub fn save_ids(&mut self, env: &mut Env<'_>) {
        if matches!(self.ids.save, Save::Idle) {
            self.write_ids(env, 0);
        }
    }

    /// Starts a save if one is needed, after `repeats` attempts that have failed.
    pub(crate) fn write_ids(&mut self, env: &mut Env<'_>, repeats: u8) {
        self.ids.save = Save::Idle;
        if let Some(version) = env.link.as_ref().and_then(|link| link.unsaved_ids()) {
            let reply = self.requests.begin(env, Purpose::SaveIds(version), repeats);
            self.ids.save = Save::Writing { reply, resend_at: env.now, delay: RESEND_AFTER };
            self.send_ids_if_due(env);
        }
    }

    /// Sends an unanswered save again. All copies have the same expected sequence and the same
    /// reply subject, so at most one of them takes effect, and the first response counts.
    pub fn on_ids_timer(&mut self, env: &mut Env<'_>) {
        self.ids.has_timer = false;
        self.send_ids_if_due(env);
    }

    fn send_ids_if_due(&mut self, env: &mut Env<'_>) {
        let subject = self.ids_subject(env.domain);
        let (Save::Writing { reply, resend_at, delay }, Some(link)) =
            (&mut self.ids.save, &env.link)
        else {
            return;
        };
        if *resend_at <= env.now {
            *resend_at = env.now + *delay;
            *delay = delay.saturating_mul(2);
            let request = Request::Store {
                subject,
                headers: vec![(EXPECTED_SEQUENCE, self.ids.seq.to_string().into())],
                payload: SavedIds::of(link, self.record_seq).encode().into(),
            };
            env.push(Action::Request { request, reply: reply.clone() });
        }
        if !std::mem::replace(&mut self.ids.has_timer, true) {
            env.push(Action::SetTimer { at: *resend_at, timer: Timer::Ids });
        }
    }

    pub(crate) fn on_ids_saved(
        &mut self,
        env: &mut Env<'_>,
        version: u64,
        repeats: u8,
        reply: &Reply,
    ) {
        match &reply.error {
            // Another write came first. It may be our own earlier attempt, or a late write of an
            // earlier connection, so read it to find out.
            Some(error) if error.err_code == WRONG_LAST_SEQUENCE && repeats < REPEATS_MAX => {
                self.ids.save = Save::Reloading;
                self.requests.repeat(env, Purpose::ReloadIds, self.get_ids(env), repeats);
            }
            Some(error) => self.fail(env, &error.description),
            None => {
                self.ids.seq = reply.seq;
                let packets = env.link.as_mut().map(|link| link.on_ids_saved(version));
                env.actions.extend(packets.into_iter().flatten().map(Action::Send));
                self.write_ids(env, 0);
            }
        }
    }

    /// Handles the conflicting write that was read. If a later connection made it, this connection
    /// closes. Otherwise it saves its own ids over that write.
    pub(crate) fn on_ids_reloaded(&mut self, env: &mut Env<'_>, repeats: u8, reply: &Reply) {
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            return self.fail(env, &error.description);
        }
        let writer = self.ids.adopt(reply).map_or(0, |saved| saved.writer);
        // A `writer` above our own record's sequence means a later connection, unless the stream
        // has restarted empty since that connection stored its record. A record is stored before
        // its ids, so ids at sequence 3 with `writer` 900 reveal such a restart, and we write over
        // them.
        if self.record_seq < writer && writer < self.ids.seq {
            return self.yield_to_successor(env);
        }
        self.write_ids(env, repeats + 1);
    }

    /// Removes the ids of a discarded session.
    pub(crate) fn discard_ids(&mut self, env: &mut Env<'_>) {
        let request = Request::purge("$MQTT_sess", &self.ids_subject(env.domain), self.record_seq);
        self.requests.send(env, Purpose::Step(Step::PurgeIds), request);
    }

    fn get_ids(&self, env: &Env<'_>) -> Request<'static> {
        let body = json!({ "last_by_subj": self.ids_subject(env.domain) }).to_string();
        Request::api("STREAM.MSG.GET.$MQTT_sess", body)
    }

    fn ids_subject(&self, domain: &str) -> String {
        format!("{}.ids", self.record_subject(domain))
    }
}

impl IdStore {
    /// Parses the saved ids in a response, and remembers their sequence as the condition of the
    /// next write.
    fn adopt(&mut self, reply: &Reply) -> Option<SavedIds> {
        self.seq = reply.message.as_ref().map_or(0, |message| message.seq);
        SavedIds::parse(&reply.message.as_ref()?.payload())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(deliveries: Vec<(u64, u16)>) -> SavedIds {
        let deliveries =
            [(b"".as_slice().into(), vec![(0, 9)]), (b"C".as_slice().into(), deliveries)];
        SavedIds { writer: 3, last: 9, deliveries: deliveries.into() }
    }

    #[test]
    fn ids_round_trip_and_a_backlog_takes_a_few_bytes() {
        let wrapped = saved(vec![(7, IDS), (7, 2), (u64::MAX, 1)]);
        assert_eq!(SavedIds::parse(&wrapped.encode()), Some(wrapped));
        let full = saved((10..=IDS).map(|id| (1 << 40 | u64::from(id) << 7, id)).collect());
        assert!(full.encode().len() < 40);
    }

    #[test]
    fn forged_ids_reserve_little_memory_and_are_all_released() {
        let mut session = Session::default();
        session.ids.loaded = Some(saved((10..=IDS).map(|id| (id.into(), id)).collect()));
        let (resumption, released) = session.resumption(&BTreeMap::new());
        assert_eq!(resumption.reservations.len(), UNCERTAIN_IDS_MAX);
        assert!(released.into_iter().eq(9..=IDS));
    }

    #[test]
    fn malformed_ids_are_ignored() {
        let bytes = saved(vec![(7, 1), (8, 2)]).encode();
        assert_eq!(SavedIds::parse(&bytes[..bytes.len() - 1]), None);
        assert_eq!(SavedIds::parse(&[&[1], &bytes[1..]].concat()), None);
        assert_eq!(SavedIds::parse(&saved(vec![(7, 0)]).encode()), None);
        assert_eq!(SavedIds::parse(&saved(vec![(7, 1); IDS.into()]).encode()), None);
    }
}
