//! Which connection holds each MQTT session of this server.
//!
//! MQTT allows one connection per client id. A new connection *claims* the session, and *takes it
//! over* if another connection holds it. A client may reconnect to any shard, so the shards share
//! this table under a lock. It is used when connections open and close and when a session is
//! persisted, never for a message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_ring::Time;

use crate::link::MqttLink;

/// After a takeover, further takeovers of the session are rejected for this long.
pub(crate) const TAKEOVER_COOLDOWN: Duration = Duration::from_secs(1);
/// The most offline sessions per account whose unacknowledged packet ids are kept in memory.
const OFFLINE_MAX: usize = 4096;
/// The most released sessions whose last holder is remembered.
const RELEASED_MAX: usize = 4096;

/// What identifies a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionKey {
    pub(crate) account: AccountId,
    /// The hash of the client id.
    pub(crate) hash: Box<str>,
}

/// The holders of sessions, and the state that outlives a connection without being persisted.
#[derive(Debug, Default)]
pub struct Registry {
    holders: BTreeMap<SessionKey, ConnId>,
    /// The last holders of released sessions. Their last messages may still be in the mailboxes of
    /// other shards, so the next holder waits for their shard too.
    released: BTreeMap<SessionKey, ConnId>,
    /// The latest releases, oldest first.
    releases: VecDeque<(SessionKey, ConnId)>,
    /// Recent takeovers, oldest first.
    takeovers: VecDeque<(Time, SessionKey)>,
    /// The sessions in `takeovers`.
    cooling_down: BTreeSet<SessionKey>,
    /// The unacknowledged packet ids of offline sessions.
    offline: BTreeMap<AccountId, BTreeMap<Box<str>, Box<MqttLink>>>,
}

/// The outcome of a claim on a session.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// No connection has held the session lately.
    Vacant,
    /// This connection holds the session or held it last. The caller must evict the connection
    /// and wait for its shard.
    Succeeds(ConnId),
    /// The session stays with its holder, who took it over within [`TAKEOVER_COOLDOWN`].
    Flapping,
}

impl Registry {
    /// Makes a connection the holder of a session.
    pub(crate) fn claim(&mut self, key: SessionKey, conn: ConnId, now: Time) -> Claim {
        while self.takeovers.front().is_some_and(|(at, _)| *at + TAKEOVER_COOLDOWN <= now)
            && let Some((_, expired)) = self.takeovers.pop_front()
        {
            self.cooling_down.remove(&expired);
        }
        if self.holders.contains_key(&key) {
            if !self.cooling_down.insert(key.clone()) {
                return Claim::Flapping;
            }
            self.takeovers.push_back((now, key.clone()));
        }
        let last = self.released.remove(&key);
        self.holders.insert(key, conn).or(last).map_or(Claim::Vacant, Claim::Succeeds)
    }

    /// The connection that holds a session.
    #[must_use]
    pub fn holder(&self, key: &SessionKey) -> Option<ConnId> {
        self.holders.get(key).copied()
    }

    /// Releases a session. Returns false if the connection does not hold it.
    pub(crate) fn release(&mut self, key: &SessionKey, conn: ConnId) -> bool {
        if self.holder(key) != Some(conn) {
            return false;
        }
        self.holders.remove(key);
        if self.releases.len() == RELEASED_MAX
            && let Some((oldest, holder)) = self.releases.pop_front()
            && self.released.get(&oldest) == Some(&holder)
        {
            self.released.remove(&oldest);
        }
        self.released.insert(key.clone(), conn);
        self.releases.push_back((key.clone(), conn));
        true
    }

    /// Keeps packet ids so that redeliveries after a reconnect reuse them.
    pub(crate) fn keep_ids(&mut self, key: &SessionKey, link: Box<MqttLink>) {
        if link.is_idle() {
            return;
        }
        let offline = self.offline.entry(key.account).or_default();
        if offline.len() >= OFFLINE_MAX {
            offline.pop_first();
        }
        offline.insert(key.hash.clone(), link);
    }

    /// Takes the packet ids that the session's previous connection has left.
    pub fn take_ids(&mut self, key: &SessionKey) -> Option<Box<MqttLink>> {
        self.offline.get_mut(&key.account)?.remove(&key.hash)
    }
}
