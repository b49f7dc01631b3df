//! The subjects to which this server has just forwarded a publish, for `direct_gets: local`.
//!
//! A client at a follower gets its PubAck from the leader. The entry and its commit reach the
//! follower over another connection, and may still be on their way when the client reads the key.
//! But the put has passed through this very server. So the server notes the put's subject, and for
//! [`MEMORY`] a get of that subject is confirmed by the leader, as it is by default.
//!
//! The client, the route and the replica can each be on another shard, so all shards share the
//! table. It has only times, indexed by a hash. A collision costs a get a round trip, and can never
//! make it miss a put.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::{api, subject};
use ringmesh_proto::headers;
use ringmesh_ring::Time;
use ringmesh_routing::router::{Delivered, Message};
use serde::Deserialize;
use siphasher::sip::SipHasher13;

use crate::stream::Stream;

/// When the notes of recent puts expire.
#[derive(Debug, Default)]
pub(super) struct RecentPuts {
    /// Unset until the option is first used, so that other servers pay nothing.
    expiries: OnceLock<Box<[AtomicU64]>>,
}

/// The bodies of a get that can select only one key or one sequence.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SingleGet {
    last_by_subj: String,
    seq: u64,
    #[serde(rename = "no_hdr")]
    _no_hdr: bool,
}

impl RecentPuts {
    /// Begins to take notes. Any subject may have had a put just before `now`.
    pub(super) fn enable(&self, now: Time) {
        let expiry = || AtomicU64::new((now + MEMORY).nanos());
        self.expiries.get_or_init(|| std::iter::repeat_with(expiry).take(SLOTS).collect());
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.expiries.get().is_some()
    }

    pub(super) fn note(&self, put: &Message<'_>, now: Time) {
        let needed = now + MEMORY;
        // The commit of an atomic batch stores all its subjects, and this rollup removes them all.
        let is_wide = headers::contains(put.headers(), "Nats-Batch-Commit")
            || headers::value(put.headers(), b"Nats-Rollup")
                .is_some_and(|scope| scope.eq_ignore_ascii_case(b"all"));
        let subject = if is_wide { EVERY_SUBJECT } else { put.subject };
        for slot in [subject, ANY_SUBJECT].into_iter().filter_map(|key| self.slot(put.account, key))
        {
            // The put's way to the leader and back orders this access before the client's get.
            if slot.load(Ordering::Relaxed) < needed.nanos() {
                slot.fetch_max((needed + SLACK).nanos(), Ordering::Relaxed);
            }
        }
    }

    /// Whether the response to a direct get could depend on a recent put.
    pub(super) fn may_concern(&self, get: &Delivered, stream: &Stream, now: Time) -> bool {
        let is_noted = |key: &[u8]| {
            self.slot(get.account, key)
                .is_none_or(|slot| slot.load(Ordering::Relaxed) > now.nanos())
        };
        if !is_noted(ANY_SUBJECT) {
            return false;
        }
        if is_noted(EVERY_SUBJECT) {
            return true;
        }
        // A transform stores a message under another subject than the one that was noted.
        let concerns_key = |key: &[u8]| {
            subject::has_wildcard(key) || stream.config.subject_transform.is_some() || is_noted(key)
        };
        if let Some(key) = api::resolve(get.account, &get.subject).and_then(|call| call.tail) {
            return concerns_key(key.as_bytes());
        }
        match serde_json::from_slice(&get.body[get.header_len as usize..]) {
            Ok(SingleGet { seq: 0, last_by_subj, .. }) => concerns_key(last_by_subj.as_bytes()),
            Ok(SingleGet { seq, .. }) => seq > stream.messages.last_seq(),
            Err(_) => true,
        }
    }

    fn slot(&self, account: AccountId, key: &[u8]) -> Option<&AtomicU64> {
        let expiries = self.expiries.get()?;
        let hash = SipHasher13::new_with_keys(account.index() as u64, 0).hash(key);
        expiries.get(usize::try_from(hash % SLOTS as u64).ok()?)
    }
}

/// How long a put may take to commit and to be applied here. A follower that needs longer for a
/// read counts as behind too.
const MEMORY: Duration = Duration::from_secs(1);
/// How much longer than [`MEMORY`] a new note lasts. The puts within that time only read its slot,
/// so shards do not contend for the cache line.
const SLACK: Duration = Duration::from_millis(10);
/// The key that every put of an account notes too. No subject is empty.
const ANY_SUBJECT: &[u8] = b"";
/// The key of a put that concerns other subjects than its own.
const EVERY_SUBJECT: &[u8] = b">";
/// With puts to 1,000 subjects a second, 3 % of the other gets collide.
const SLOTS: usize = 1 << 16;
