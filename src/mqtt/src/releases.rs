//! QoS 2 messages that were being stored when their publisher's connection closed.
//!
//! If the connection closes while the copy is being written, nobody would unstage the message. The
//! publisher repeats PUBREL when it returns, which may be long after the duplicate window of
//! `$MQTT_msgs`, and the message would be published again. So the shard takes over the closed
//! connection's pending writes, and unstages each message once its copy is stored.

use std::collections::BTreeMap;
use std::ops::Range;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::{Time, Token};

use crate::pending::Purpose;
use crate::{Job, Node, Reply, Request, Session, Tag};

/// The most writes that a shard waits for. Only writes whose responses were lost accumulate.
const WRITES_MAX: usize = 8192;

/// The unanswered writes of closed connections, by connection and request id.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    by_write: BTreeMap<(Token, u64), Release>,
}

#[derive(Debug)]
struct Release {
    account: AccountId,
    /// The request ids of the writes that must all succeed before the message is unstaged. A
    /// retained message can have two, because the retained copy goes to another stream.
    writes: Range<u64>,
    unstage: Request<'static>,
}

impl Session {
    /// Hands the unanswered writes of released messages over to `node`, the shard's MQTT state.
    /// Call it before [`close`](Self::close).
    pub fn leave_releases(&self, node: &mut Node, account: AccountId, conn: Token) {
        let releases = &mut node.releases.by_write;
        for (id, purpose) in self.requests.purposes() {
            let Purpose::StoreReleased { packet, staged_seq, writes } = purpose else { continue };
            let unstage = self.unstage_request(*packet, *staged_seq);
            releases.insert((conn, id), Release { account, writes: writes.clone(), unstage });
        }
        // Give up all writes of a message together. Otherwise the success of its remaining write
        // would unstage the message, although the other write may have failed.
        while releases.len() > WRITES_MAX
            && let Some(((conn, _), release)) = releases.pop_first()
        {
            release.writes.for_each(|id| drop(releases.remove(&(conn, id))));
        }
    }
}

impl Node {
    /// Handles the response to a connection's request, if the connection has handed it over.
    pub fn on_late_reply(
        &mut self,
        now: Time,
        account: AccountId,
        (conn, Tag(id)): (Token, Tag),
        reply: &Reply,
    ) {
        let releases = &mut self.releases.by_write;
        // Check the account, because another account can publish to the same reply subject.
        if releases.get(&(conn, id)).is_none_or(|release| release.account != account) {
            return;
        }
        let Some(Release { mut writes, unstage, .. }) = releases.remove(&(conn, id)) else {
            return;
        };
        if reply.error.is_some() {
            // The message stays staged, for the publisher's next PUBREL.
            writes.for_each(|id| drop(releases.remove(&(conn, id))));
        } else if !writes.any(|id| releases.contains_key(&(conn, id))) {
            self.submit(now, account, Job::new(unstage));
        }
    }
}
