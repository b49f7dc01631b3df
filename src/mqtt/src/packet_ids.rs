//! Saves the packet ids of a persistent session's QoS 2 deliveries, before the client gets them.
//!
//! A client discards a QoS 2 message if it has had that packet id and no PUBREL for it. The next
//! connection, on any server, must therefore redeliver a message under its old id, and give that id
//! to no other message.
//!
//! All ids of a session are one message in `$MQTT_sess`, beside its record. One write is in flight
//! at a time, and covers all deliveries until then. The completion of a delivery causes no write, so
//! the next connection asks the consumers which ids are free again.
//!
//! ```text
//! ids      = writer | last allocated id | consumer...
//! consumer = name | count | (stream sequence delta, packet id delta)...
//! ```
//!
//! The encoding is that of [`Fields`]. Deliveries without a consumer have an empty name.

use std::collections::BTreeMap;

use base::fields::{Fields, Reader};
use proto::mqtt::IDS;
use routing::outbound::{MqttLink, Reservation, Resumption};
use serde_json::json;

use crate::pending::{Purpose, Step};
use crate::request::{EXPECTED_SEQUENCE, MESSAGES};
use crate::response::{ConsumerInfo, NO_MESSAGE, WRONG_LAST_SEQUENCE};
use crate::session::REPEATS_MAX;
use crate::{Action, Env, Reply, Request, Session};

/// Where a session without saved ids continues. nats-server saves none, and counts from 1.
const UNKNOWN_LAST_ID: u16 = 0xf000;

/// A connection's view of its session's saved ids.
#[derive(Debug, Default)]
pub(crate) struct IdStore {
    /// The stream sequence of the ids; 0 if there are none.
    seq: u64,
    is_saving: bool,
    /// What the handshake has loaded, until CONNACK.
    loaded: Option<SavedIds>,
}

/// The contents of the stored message.
#[derive(Debug, Default, PartialEq, Eq)]
struct SavedIds {
    /// The sequence of the writer's session record, which is higher for a later connection.
    writer: u64,
    last: u16,
    /// By consumer, the stream sequences in ascending order, and their packet ids.
    deliveries: BTreeMap<Box<[u8]>, Vec<(u64, u16)>>,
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
        let mut fields = Fields(&mut bytes);
        fields.number(self.writer).number(self.last.into());
        for (consumer, deliveries) in &self.deliveries {
            fields.bytes(consumer).number(deliveries.len() as u64);
            let mut previous = (0, 0);
            for &(seq, id) in deliveries {
                fields.number(seq - previous.0).number(id.wrapping_sub(previous.1).into());
                previous = (seq, id);
            }
        }
        bytes
    }

    /// `None` if the message is malformed, which it may be because the tenant controls the stream.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut fields = Reader(bytes);
        let packet_id = |fields: &mut Reader<'_>| u16::try_from(fields.number().ok()?).ok();
        let writer = fields.number().ok()?;
        let mut ids = Self { writer, last: packet_id(&mut fields)?, ..Self::default() };
        let mut unused = u64::from(IDS);
        while !fields.0.is_empty() {
            let consumer = fields.bytes().ok().filter(|name| name.len() <= 255)?;
            let count = fields.number().ok().filter(|count| *count > 0)?;
            unused = unused.checked_sub(count)?;
            let (mut seq, mut id) = (0_u64, 0_u16);
            for _ in 0..count {
                seq = seq.checked_add(fields.number().ok()?)?;
                id = Some(id.wrapping_add(packet_id(&mut fields)?)).filter(|id| *id > 0)?;
                ids.deliveries.entry(consumer.into()).or_default().push((seq, id));
            }
        }
        Some(ids)
    }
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

    /// What the link of a persistent session starts with.
    pub(crate) fn resumption(&mut self, consumers: &BTreeMap<String, ConsumerInfo>) -> Resumption {
        let Some(saved) = self.ids.loaded.take() else { return Resumption::default() };
        let releases = self.record.releases.as_ref();
        let releases = releases.and_then(|releases| consumers.get(&releases.durable_name));
        let has_no_pubrel = releases.is_some_and(|info| info.is_drained);
        let mut reservations = Vec::new();
        for (name, deliveries) in &saved.deliveries {
            let mut own = self.record.consumers.values().map(|consumer| &consumer.durable_name);
            let name = own.find(|own| own.as_bytes() == &**name);
            let info = name.and_then(|name| consumers.get(name));
            for &(seq, id) in deliveries {
                let is_acknowledged = info.is_some_and(|info| info.has_acknowledged(seq));
                // The PUBREL is stored before the acknowledgement, and stays until PUBCOMP.
                if is_acknowledged && has_no_pubrel {
                    continue;
                }
                let is_lost = name.is_none() || info.is_some_and(|info| info.has_skipped(seq));
                let ack = name.map(|name| format!("$JS.ACK.{MESSAGES}.{name}.1.{seq}.0.0.0"));
                reservations.push(Reservation {
                    id,
                    ack: ack.unwrap_or_default().into_bytes().into(),
                    is_released: is_acknowledged || is_lost,
                });
            }
        }
        let positions = consumers.iter().map(|(name, info)| (name.clone(), info.position));
        Resumption { positions: positions.collect(), last_id: Some(saved.last), reservations }
    }

    /// Saves the link's packet ids if they have changed, and then sends the packets that it holds.
    pub fn save_ids(&mut self, env: &mut Env<'_>) {
        if !self.ids.is_saving {
            self.write_ids(env, 0);
        }
    }

    pub(crate) fn write_ids(&mut self, env: &mut Env<'_>, repeats: u8) {
        let unsaved = env.link.as_deref().and_then(|link| Some((link, link.unsaved_ids()?)));
        self.ids.is_saving = unsaved.is_some();
        let Some((link, version)) = unsaved else { return };
        let request = Request::Store {
            subject: self.ids_subject(env.domain),
            headers: vec![(EXPECTED_SEQUENCE, self.ids.seq.to_string().into())],
            payload: SavedIds::of(link, self.record_seq).encode().into(),
        };
        self.requests.repeat(env, Purpose::SaveIds(version), request, repeats);
    }

    pub(crate) fn on_ids_saved(
        &mut self,
        env: &mut Env<'_>,
        version: u64,
        repeats: u8,
        reply: &Reply,
    ) {
        match &reply.error {
            // The other write may be an earlier attempt, or a late one of an earlier connection.
            Some(error) if error.err_code == WRONG_LAST_SEQUENCE && repeats < REPEATS_MAX => {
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

    /// Replaces the ids of a conflicting write, unless a later connection has made it.
    pub(crate) fn on_ids_reloaded(&mut self, env: &mut Env<'_>, repeats: u8, reply: &Reply) {
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            return self.fail(env, &error.description);
        }
        let writer = self.ids.adopt(reply).map_or(0, |saved| saved.writer);
        // A writer beyond the ids' own sequence is from before the stream restarted empty.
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
    /// Makes the next write replace the message of a response, and parses that message.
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
    fn ids_round_trip_in_a_few_bytes_each() {
        let wrapped = saved(vec![(7, IDS), (7, 2), (u64::MAX, 1)]);
        assert_eq!(SavedIds::parse(&wrapped.encode()), Some(wrapped));
        let full = saved((10..=IDS).map(|id| (1 << 40 | u64::from(id) << 7, id)).collect());
        assert!(full.encode().len() < 3 * usize::from(IDS));
    }

    #[test]
    fn malformed_ids_are_ignored() {
        let bytes = saved(vec![(7, 1), (8, 2)]).encode();
        assert_eq!(SavedIds::parse(&bytes[..bytes.len() - 1]), None);
        assert_eq!(SavedIds::parse(&saved(vec![(7, 0)]).encode()), None);
        assert_eq!(SavedIds::parse(&saved(vec![(7, 1); IDS.into()]).encode()), None);
    }
}
