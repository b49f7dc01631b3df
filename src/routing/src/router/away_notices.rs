//! Decides when to tell another server that the subscribers of its requests are away.
//!
//! A link is *away* if it has failed, but keeps its subscriptions in case it resumes. A request
//! that only such links would take gets "no responders". Only the requester's own server can refuse
//! it, because only that server knows whether its client will see the refusal.
//!
//! So when such a request comes from another server, this server queues it, and sends that server a
//! *notice*. The other server then counts its matching interest as away, and refuses the next
//! requests itself. If those come from a third server, it sends a notice in turn. The notice is
//! withdrawn once the subject has a reachable subscriber, or none at all.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::SubjectBuf;
use ringmesh_ring::{Time, Token};

use super::{Message, Origin, Router};

/// The most notices that a shard has in force at once.
///
/// The limit bounds the work of checking each notice again whenever the subscriptions of its
/// account change. Requests on further subjects get no notice, and time out.
const NOTICES_MAX: usize = 256;
/// How soon a notice is repeated if requests keep coming.
///
/// They can keep coming for two reasons. The peer forgets a notice when the matching interest
/// shrinks. And the peer still forwards the requests whose clients would not see a refusal.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// A notice that has been sent, and not yet withdrawn.
pub struct Notice {
    /// The link that it was sent on, which may have closed since.
    pub link: Token,
    /// The account of the request.
    pub account: AccountId,
    /// The subject of the request.
    pub subject: SubjectBuf,
    /// Whether the link is a route.
    is_routed: bool,
    sent_at: Time,
    /// The value of a counter of changes to the account's subscriptions, when the notice was last
    /// known to be true. The notice needs no new check until the counter changes.
    generation: u64,
}

impl Router {
    /// Whether a message from another server is a request that only away subscribers get here.
    #[inline]
    pub fn is_away_request(&mut self, message: &Message<'_>) -> bool {
        let is_routed = matches!(message.origin, Origin::Route { .. });
        message.reply.is_some()
            && self.is_only_away_for(message.account, message.subject, is_routed)
    }

    /// Records [such a request](Self::is_away_request) from `link`. Returns whether the caller must
    /// send a notice.
    pub fn note_away_request(&mut self, link: Token, request: &Message<'_>, now: Time) -> bool {
        let Message { account, subject, origin, .. } = *request;
        let is_same = |notice: &&mut Notice| {
            notice.link == link && notice.account == account && *notice.subject == *subject
        };
        if let Some(notice) = self.away_notices.iter_mut().find(is_same) {
            let is_due = now.since(notice.sent_at) >= REPEAT_AFTER;
            if is_due {
                notice.sent_at = now;
            }
            return is_due;
        }
        let has_room = self.away_notices.len() < NOTICES_MAX;
        if has_room {
            self.away_notices.push(Notice {
                link,
                account,
                subject: subject.into(),
                is_routed: matches!(origin, Origin::Route { .. }),
                sent_at: now,
                generation: self.generation(account),
            });
        }
        has_room
    }

    /// Removes all notices. The caller must withdraw them.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.away_notices)
    }

    /// Removes the notices that are no longer true. The caller must withdraw them.
    pub fn take_outdated_notices(&mut self) -> Vec<Notice> {
        // The router updates its record of away subscriptions in several steps. Until it has
        // finished, every subject looks reachable.
        if self.away_notices.is_empty() || !self.is_away_current() {
            return Vec::new();
        }
        let mut notices = self.take_notices();
        let is_outdated = |notice: &mut Notice| {
            let generation = self.generation(notice.account);
            std::mem::replace(&mut notice.generation, generation) != generation
                && !self.is_only_away_for(notice.account, &notice.subject, notice.is_routed)
        };
        let outdated = notices.extract_if(.., is_outdated).collect();
        self.away_notices = notices;
        outdated
    }
}
