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

/// An account, and a client's name in its subjects.
pub(super) type SessionKey = (AccountId, Box<str>);

/// The sessions of a shard.
#[derive(Default)]
pub(crate) struct MqttState {
    /// The short name of this shard, once one is there.
    pub(super) name: Rc<str>,
    /// For the bodies of messages.
    pub(super) body: Vec<u8>,
    /// The connection that has a session, by its account and the client's name in subjects.
    pub(super) sessions: HashMap<SessionKey, Token, FixedState>,
    /// Sessions that were taken over lately, and when.
    pub(super) contested: Vec<(Time, SessionKey)>,
    /// Accounts in which this shard listens to answers of streams.
    pub(super) heard_in: Vec<AccountId>,
    /// Accounts that have the streams.
    pub(super) ready: Vec<AccountId>,
    /// Copies that new streams get, where that is not configured.
    pub(super) copies: u8,
    /// Answers that came in this turn.
    pub(super) answers: Vec<Delivered>,
    /// Packets that absent clients have not answered.
    pub(super) absent: HashMap<AccountId, BTreeMap<Box<str>, Box<MqttLink>>, FixedState>,
    /// Clients that have gone in this turn.
    pub(super) left: Vec<Left>,
}

impl MqttState {
    pub(crate) fn new(copies: u8, seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        let sessions = HashMap::with_hasher(hasher.clone());
        Self { copies, sessions, absent: HashMap::with_hasher(hasher), ..Self::default() }
    }

    /// Notes an answer of a stream for the end of the turn.
    pub(crate) fn queue_response(&mut self, answer: Delivered) {
        self.answers.push(answer);
    }

    /// Whether nothing is left for another turn.
    pub(crate) const fn is_at_rest(&self) -> bool {
        self.answers.is_empty() && self.left.is_empty()
    }
}

/// The time for which a session that was taken over stays with its client.
pub(super) const CONTESTED: Duration = Duration::from_secs(1);

impl MqttState {
    /// Whether a session was taken over a moment ago.
    pub(super) fn is_contested(&mut self, key: &SessionKey, now: Time) -> bool {
        self.contested.retain(|(at, _)| now - *at < CONTESTED);
        self.contested.iter().any(|(_, other)| other == key)
    }
}

/// Offline sessions per account whose packets keep their ids.
const KEPT_MAX: usize = 4096;

impl MqttState {
    /// Remembers the ids of packets for when their client comes back.
    pub(super) fn keep_ids(&mut self, key: SessionKey, link: Box<MqttLink>) {
        if link.is_idle() {
            return;
        }
        let absent = self.absent.entry(key.0).or_default();
        if absent.len() >= KEPT_MAX {
            absent.pop_first();
        }
        absent.insert(key.1, link);
    }
}

/// A client that has gone; the rest of the work on it is done when the turn ends.
pub(super) struct Left {
    pub(super) account: AccountId,
    pub(super) mqtt: Box<Mqtt>,
    /// The subjects by which streams learn of messages that it has not acknowledged.
    pub(super) acks: Vec<Box<[u8]>>,
    /// Its session is no other connection's.
    pub(super) is_last: bool,
}
