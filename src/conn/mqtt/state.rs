//! Per-shard MQTT state.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ring::{Time, Token};

use crate::base::ids::AccountId;
use crate::routing::outbound::MqttLink;
use crate::routing::router::Delivered;

use super::session::Mqtt;

/// After a takeover, further takeovers of the session are rejected for this long.
pub(super) const TAKEOVER_COOLDOWN: Duration = Duration::from_secs(1);
/// Offline sessions per account whose packets keep their ids.
const OFFLINE_MAX: usize = 4096;

/// An account and the hash of a client id.
pub(super) type SessionKey = (AccountId, Box<str>);

/// The state shared by the MQTT connections of a shard.
#[derive(Default)]
pub(crate) struct MqttState {
    /// The node hash of this shard, computed on first use.
    pub(super) name: Rc<str>,
    /// A scratch buffer for message bodies.
    pub(super) body: Vec<u8>,
    /// The connection that holds each session.
    pub(super) sessions: HashMap<SessionKey, Token, FixedState>,
    /// Recent takeovers and their times.
    pub(super) takeovers: Vec<(Time, SessionKey)>,
    /// Accounts in which this shard has subscribed to responses.
    pub(super) subscribed: Vec<AccountId>,
    /// Accounts whose streams are known to exist.
    pub(super) ready: Vec<AccountId>,
    /// The default replica count of new streams.
    pub(super) replicas: u8,
    /// Responses received in this turn.
    pub(super) responses: Vec<Delivered>,
    /// The unacknowledged packet ids of offline sessions.
    pub(super) offline: HashMap<AccountId, BTreeMap<Box<str>, Box<MqttLink>>, FixedState>,
    /// Clients that disconnected in this turn.
    pub(super) disconnected: Vec<Disconnected>,
}

impl MqttState {
    pub(crate) fn new(replicas: u8, seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        let sessions = HashMap::with_hasher(hasher.clone());
        Self { replicas, sessions, offline: HashMap::with_hasher(hasher), ..Self::default() }
    }

    /// Queues a JetStream response for the end of the turn.
    pub(crate) fn queue_response(&mut self, response: Delivered) {
        self.responses.push(response);
    }

    /// Whether no work is queued.
    pub(crate) const fn is_idle(&self) -> bool {
        self.responses.is_empty() && self.disconnected.is_empty()
    }

    /// Whether a session was taken over within [`TAKEOVER_COOLDOWN`].
    pub(super) fn is_flapping(&mut self, key: &SessionKey, now: Time) -> bool {
        self.takeovers.retain(|(at, _)| now - *at < TAKEOVER_COOLDOWN);
        self.takeovers.iter().any(|(_, other)| other == key)
    }

    /// Keeps packet ids so that redeliveries after a reconnect reuse them.
    pub(super) fn keep_ids(&mut self, key: SessionKey, link: Box<MqttLink>) {
        if link.is_idle() {
            return;
        }
        let offline = self.offline.entry(key.0).or_default();
        if offline.len() >= OFFLINE_MAX {
            offline.pop_first();
        }
        offline.insert(key.1, link);
    }
}

/// A disconnected client, to be cleaned up at the end of the turn.
pub(super) struct Disconnected {
    pub(super) account: AccountId,
    pub(super) mqtt: Box<Mqtt>,
    /// The acknowledgement subjects of its unacknowledged deliveries.
    pub(super) acks: Vec<Box<[u8]>>,
    /// Whether it still held the session, rather than being taken over.
    pub(super) held_session: bool,
}
