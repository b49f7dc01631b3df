//! Clients that speak MQTT 3.1.1: sessions of clients in another dialect.
//!
//! ```text
//!  CONNECT ─▶ on_mqtt_connect ─▶ log_in ─▶ join_mqtt ─▶ CONNACK
//!  PUBLISH ─▶ on_publish_packet ─▶ ingest ─▶ all subscribers, as with any client
//!  SUBSCRIBE ─▶ subscriptions of the router, which writes packets for such a link
//! ```
//!
//! Sessions, retained messages and everything above QoS 0 stand on streams, whose names and contents are those of
//! nats-server. They are reached by messages, wherever they are: at this shard, another one, or another server.

mod ask;
mod connect;
mod leave;
mod publish;
mod retained;
mod subscribe;

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ring::{Time, Token};

use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::work;
use crate::conn::mqtt::Mqtt;
use crate::conn::{Client, Disconnect, Phase, Timer};
use crate::proto::mqtt::{self, Connack, Packet, Refusal, Step};
use crate::routing::outbound::MqttLink;
use crate::routing::router::Delivered;

use super::Engine;

/// The longest packet of a client that has not logged in.
const STRANGERS_PACKET_MAX: usize = 64 << 10;
/// Filters of one packet.
const FILTERS_MAX: usize = 1000;
/// Bytes that a packet may have beside the largest payload: its topic and its id.
const TOPIC_MAX: usize = 65_544;

/// An account, and a client's name in its subjects.
type SessionKey = (AccountId, Box<str>);

/// The sessions of a shard.
#[derive(Default)]
pub(super) struct Sessions {
    /// The short name of this shard, once one is there.
    name: Rc<str>,
    /// For the bodies of messages.
    body: Vec<u8>,
    /// The connection that has a session, by its account and the client's name in subjects.
    sessions: HashMap<SessionKey, Token, FixedState>,
    /// Sessions that were taken over lately, and when.
    contested: Vec<(Time, SessionKey)>,
    /// Accounts in which this shard listens to answers of streams.
    heard_in: Vec<AccountId>,
    /// Accounts that have the streams.
    ready: Vec<AccountId>,
    /// Copies that new streams get, where that is not configured.
    copies: u8,
    /// Answers that came in this turn.
    answers: Vec<Delivered>,
    /// Packets that absent clients have not answered.
    absent: HashMap<AccountId, BTreeMap<Box<str>, Box<MqttLink>>, FixedState>,
    /// Clients that have gone in this turn.
    left: Vec<leave::Left>,
}

impl Sessions {
    pub(super) fn new(copies: u8, seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        let sessions = HashMap::with_hasher(hasher.clone());
        Self { copies, sessions, absent: HashMap::with_hasher(hasher), ..Self::default() }
    }

    /// Notes an answer of a stream for the end of the turn.
    pub(super) fn note_answer(&mut self, answer: Delivered) {
        self.answers.push(answer);
    }

    /// Whether nothing is left for another turn.
    pub(super) const fn is_at_rest(&self) -> bool {
        self.answers.is_empty() && self.left.is_empty()
    }
}

impl Engine {
    /// Carries out one packet of a client. Returns how many bytes it had; 0 when it is not whole.
    pub(super) fn read_mqtt_packet(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        // It may have waited for something else meanwhile.
        self.pause_mqtt(slot);
        let client = self.sessions.client(slot).filter(|client| !client.is_paused());
        let Some(client) = client else { return Ok(0) };
        match mqtt::next(bytes, self.packet_max(client)) {
            Step::Incomplete => Ok(0),
            Step::Failed(refusal) => Err(self.refuse_packet(slot, refusal)),
            Step::Packet(packet, len) => {
                self.on_packet(slot, &packet)?;
                // The server publishes to the session's streams on the client's behalf.
                if self.router.load.congested.is_some() && !self.sessions.is_paused(slot) {
                    self.pause_if_slow(slot);
                }
                Ok(len)
            }
        }
    }

    /// The longest packet that a client may send now.
    pub(super) fn packet_max(&self, client: &Client) -> usize {
        match client.phase {
            Phase::Open(_) => self.options.limits.max_payload as usize + TOPIC_MAX,
            Phase::Greeted | Phase::Verifying | Phase::Judged => STRANGERS_PACKET_MAX,
        }
    }

    /// A packet of a client ends its connection.
    fn refuse_packet(&mut self, slot: ConnSlot, refusal: Refusal) -> Disconnect {
        if let Some(answer) = refusal.answer() {
            self.write(slot, |out| mqtt::connack(out, answer));
        }
        self.break_off(slot, refusal)
    }

    /// A client has broken the rules.
    fn break_off(&self, slot: ConnSlot, why: impl fmt::Display) -> Disconnect {
        self.log_error(slot, why);
        Disconnect { reason: CloseReason::ProtocolViolation, error: None }
    }

    /// Whether a client has yet to say who it is.
    fn is_greeted(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.phase == Phase::Greeted)
    }

    /// A client takes its leave: it leaves no will.
    fn forget_will(&mut self, slot: ConnSlot) {
        if let Some(mqtt) = self.mqtt_mut(slot) {
            mqtt.will = None;
        }
    }

    /// A client, and the part of its session that only one has that speaks MQTT.
    fn session_at(&self, slot: ConnSlot) -> Option<(&Client, &Mqtt)> {
        let client = self.sessions.client(slot)?;
        Some((client, client.state.mqtt()?))
    }

    fn account_at(&self, slot: ConnSlot) -> Option<AccountId> {
        self.sessions.client(slot).map(|client| client.account)
    }

    fn on_packet(&mut self, slot: ConnSlot, packet: &Packet<'_>) -> Result<(), Disconnect> {
        self.budget.spend(work::OPERATION);
        let is_greeted = self.is_greeted(slot);
        match packet {
            Packet::Connect(connect) if is_greeted => return self.on_mqtt_connect(slot, connect),
            _ if is_greeted => {
                return Err(self.break_off(slot, "the first packet should be a CONNECT"));
            }
            Packet::Connect(_) => {
                return Err(self.break_off(slot, "received a second CONNECT packet"));
            }
            Packet::Publish(publish) => return self.on_publish_packet(slot, publish),
            Packet::Answer(answer, id) => self.on_answer_packet(slot, *answer, *id),
            Packet::Subscribe { filters, .. } | Packet::Unsubscribe { filters, .. }
                if filters.count() > FILTERS_MAX =>
            {
                return Err(self.break_off(slot, "too many topic filters in a packet"));
            }
            Packet::Subscribe { id, filters } => self.on_subscribe_packet(slot, *id, *filters),
            Packet::Unsubscribe { id, filters } => self.on_unsubscribe_packet(slot, *id, *filters),
            Packet::Ping => self.write(slot, mqtt::pong),
            Packet::Disconnect => {
                self.forget_will(slot);
                return Err(CloseReason::ClientClosed.into());
            }
        }
        Ok(())
    }

    /// The part of a session that only a client has that speaks MQTT.
    fn mqtt_mut(&mut self, slot: ConnSlot) -> Option<&mut Mqtt> {
        self.sessions.client_mut(slot)?.state.mqtt_mut()
    }

    /// Whether the client in a slot speaks MQTT, and no lines.
    pub(super) fn is_mqtt(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.kind.is_mqtt())
    }

    /// Tells a client that has not come in why; all others see only the end.
    pub(super) fn refuse_mqtt(&mut self, slot: ConnSlot, text: ErrorText) {
        let is_out = self.sessions.client(slot).is_some_and(|client| !client.is_open());
        let is_known =
            self.sessions.client(slot).is_some_and(|client| client.state.mqtt().is_some());
        if is_out && is_known && text == ErrorText::AuthorizationViolation {
            self.write(slot, |out| mqtt::connack(out, Connack::Refused));
        }
    }

    /// A client says something in time, if it has promised that.
    pub(super) fn keep_alive_due(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let Some(client) = self.sessions.client(slot) else { return };
        let Some(mqtt) = client.state.mqtt() else { return };
        let patience = mqtt.keep_alive.mul_f64(1.5);
        if patience.is_zero() {
            return;
        }
        // A paused client is not read from: its silence is ours.
        let heard_at = if client.is_paused() { self.now } else { client.publisher.heard_at };
        if self.now - heard_at >= patience {
            return self.close(slot, CloseReason::ReadError.into());
        }
        self.timers.schedule(heard_at + patience, token, Timer::KeepAlive);
    }
}
