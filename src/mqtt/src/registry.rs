//! Which connection holds each MQTT session of this server.
//!
//! MQTT allows one connection per client id. A new connection *claims* the session, and *takes it
//! over* if another connection holds it. A client may reconnect to any shard, so the shards share
//! this table under a lock. It is used when connections open and close and when a session is
//! persisted, never for a message.
//!
//! A sensor may send CONNECT, PUBLISH and DISCONNECT at once, close, and connect again for its next
//! message. The first connection is then still loading its session, and a takeover would discard
//! its PUBLISH. A holder is therefore *protected* until it has had time for its input, and later
//! connections queue behind it in the order of their arrival.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_ring::Time;

use crate::link::MqttLink;

/// After a takeover, further takeovers of the session are rejected for this long.
pub(crate) const TAKEOVER_COOLDOWN: Duration = Duration::from_secs(1);
/// The longest that a holder is protected while it loads its session, which may never succeed.
pub(crate) const PROTECTED_WHILE_LOADING: Duration = Duration::from_secs(1);
/// How long a holder is protected after its CONNACK, to read the rest of its input.
const PROTECTED_AFTER_CONNACK: Duration = Duration::from_millis(50);
/// How often the first queued connection checks for its turn. Later ones check less often.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The most connections that queue for one session. Any others claim it at once.
const QUEUED_MAX: usize = 1024;
/// The most offline sessions per account whose unacknowledged packet ids are kept in memory.
/// Further sessions lose no message, but a redelivery with QoS 1 can get a new id.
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
    holders: BTreeMap<SessionKey, Holder>,
    /// The connections that wait for a protected holder, oldest first. No queue is empty.
    queues: BTreeMap<SessionKey, VecDeque<ConnId>>,
    /// The last holders of released sessions. The last messages of such a connection may still be
    /// in the mailboxes of other shards, so the session's next holder waits for that connection's
    /// shard, as it does in a takeover.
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

#[derive(Debug)]
struct Holder {
    conn: ConnId,
    protected_until: Time,
}

/// The outcome of a claim on a session.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// No connection has held the session lately.
    Vacant,
    /// The claimant is the successor of this connection, which held the session last. The caller
    /// must evict that connection, and wait until its shard has done so.
    Succeeds(ConnId),
    /// The session stays with its holder, who took it over within [`TAKEOVER_COOLDOWN`].
    Flapping,
}

impl Registry {
    /// Returns how long a connection must wait before it asks again, or `None` if it may
    /// [`claim`](Self::claim) the session now.
    pub(crate) fn queue(&mut self, key: &SessionKey, conn: ConnId, now: Time) -> Option<Duration> {
        self.end_cooldowns(now);
        let is_protected = self.holders.get(key).is_some_and(|holder| now < holder.protected_until);
        let is_flapping = self.holders.contains_key(key) && self.cooling_down.contains(key);
        let queue = self.queues.get(key);
        let position = queue.and_then(|queue| queue.iter().position(|queued| *queued == conn));
        let ahead = position.unwrap_or_else(|| queue.map_or(0, VecDeque::len));
        // A new connection does not join the queue if the queue is full, or if the session was just
        // taken over. It goes straight to `claim`, which in the second case rejects it as
        // `Flapping`.
        let is_refused = position.is_none() && (is_flapping || ahead >= QUEUED_MAX);
        if is_refused || (ahead == 0 && !is_protected) {
            self.leave_queue(key, conn);
            return None;
        }
        if position.is_none() {
            self.queues.entry(key.clone()).or_default().push_back(conn);
        }
        Some(QUEUE_POLL_INTERVAL * u32::try_from(ahead + 1).expect("a queue is bounded"))
    }

    fn leave_queue(&mut self, key: &SessionKey, conn: ConnId) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.retain(|queued| *queued != conn);
            if queue.is_empty() {
                self.queues.remove(key);
            }
        }
    }

    /// Keeps later connections waiting until a time, if `conn` holds the session.
    pub(crate) fn protect(&mut self, key: &SessionKey, conn: ConnId, until: Time) {
        if let Some(holder) = self.holders.get_mut(key).filter(|holder| holder.conn == conn) {
            holder.protected_until = until;
        }
    }

    /// Notes that a connection has loaded its session, and now reads its input.
    pub fn on_accepted(&mut self, key: &SessionKey, conn: ConnId, now: Time) {
        self.protect(key, conn, now + PROTECTED_AFTER_CONNACK);
    }

    fn end_cooldowns(&mut self, now: Time) {
        while self.takeovers.front().is_some_and(|(at, _)| *at + TAKEOVER_COOLDOWN <= now)
            && let Some((_, expired)) = self.takeovers.pop_front()
        {
            self.cooling_down.remove(&expired);
        }
    }

    /// Makes a connection the holder of a session.
    pub(crate) fn claim(&mut self, key: SessionKey, conn: ConnId, now: Time) -> Claim {
        self.end_cooldowns(now);
        if self.holders.contains_key(&key) {
            if !self.cooling_down.insert(key.clone()) {
                return Claim::Flapping;
            }
            self.takeovers.push_back((now, key.clone()));
        }
        let last = self.released.remove(&key);
        let earlier = self.holders.insert(key, Holder { conn, protected_until: now });
        earlier.map(|holder| holder.conn).or(last).map_or(Claim::Vacant, Claim::Succeeds)
    }

    /// The connection that holds a session.
    #[must_use]
    pub fn holder(&self, key: &SessionKey) -> Option<ConnId> {
        self.holders.get(key).map(|holder| holder.conn)
    }

    /// Releases a session. Returns false if the connection does not hold it.
    pub(crate) fn release(&mut self, key: &SessionKey, conn: ConnId) -> bool {
        self.leave_queue(key, conn);
        if self.holder(key) != Some(conn) {
            return false;
        }
        self.holders.remove(key);
        // Forget the oldest release. Its session may have been claimed and released again since,
        // and the entry of that newer holder must stay.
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

    /// Keeps the packet ids of a closed connection's unacknowledged deliveries, which `link` holds,
    /// so that redeliveries after a reconnect reuse them.
    pub(crate) fn keep_ids(&mut self, key: &SessionKey, link: Box<MqttLink>) {
        if link.is_idle() {
            return;
        }
        let offline = self.offline.entry(key.account).or_default();
        if offline.len() >= OFFLINE_MAX {
            // The map is ordered by hash, so this drops the ids of an arbitrary session.
            offline.pop_first();
        }
        offline.insert(key.hash.clone(), link);
    }

    /// Takes the packet ids that the session's previous connection has left.
    pub fn take_ids(&mut self, key: &SessionKey) -> Option<Box<MqttLink>> {
        self.offline.get_mut(&key.account)?.remove(&key.hash)
    }
}
