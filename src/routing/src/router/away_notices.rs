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

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{Subject, SubjectBuf};
use ringmesh_ring::{Time, Token};

use super::{Message, Origin, Router};

/// The most notices that a shard has in force for one account.
///
/// The limit bounds the work of checking each notice again whenever the account's subscriptions
/// change. The account's requests on further subjects get no notice, and time out.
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
}

/// The notices that are in force. Only accounts that have a notice have an entry.
#[derive(Default)]
pub(super) struct Notices(BTreeMap<AccountId, AccountNotices>);

#[derive(Default)]
struct AccountNotices {
    notices: Vec<Notice>,
    /// The generation of the account's subscriptions at which the notices were last checked. The
    /// generation changes with every change of a subscription.
    checked_at: Option<u64>,
}

impl Notices {
    /// Records the notice for a request from `link`. Returns whether the notice must be sent: it is
    /// new, or it is due to be repeated.
    fn record(
        &mut self,
        link: Token,
        account: AccountId,
        subject: &Subject,
        is_routed: bool,
        now: Time,
    ) -> bool {
        let notices = &mut self.0.entry(account).or_default().notices;
        let is_same = |old: &&mut Notice| old.link == link && *old.subject == *subject;
        if let Some(old) = notices.iter_mut().find(is_same) {
            let is_due = now.since(old.sent_at) >= REPEAT_AFTER;
            if is_due {
                old.sent_at = now;
            }
            return is_due;
        }
        let has_room = notices.len() < NOTICES_MAX;
        if has_room {
            let subject = subject.into();
            notices.push(Notice { link, account, subject, is_routed, sent_at: now });
        }
        has_room
    }
}

/// Whether a message has arrived over a route. Such a message is not forwarded to other routes, so
/// their subscribers do not count for it.
const fn is_routed(message: &Message<'_>) -> bool {
    matches!(message.origin, Origin::Route { .. })
}

impl Router {
    /// Whether a message from another server is a request that only away subscribers get here.
    #[inline]
    pub fn is_away_request(&mut self, message: &Message<'_>) -> bool {
        message.reply.is_some()
            && self.is_only_away_for(message.account, message.subject, is_routed(message))
    }

    /// Records [such a request](Self::is_away_request) from `link`. Returns whether the caller must
    /// send a notice.
    pub fn note_away_request(&mut self, link: Token, request: &Message<'_>, now: Time) -> bool {
        self.away_notices.record(link, request.account, request.subject, is_routed(request), now)
    }

    /// Removes all notices. The caller must withdraw them.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        let accounts = std::mem::take(&mut self.away_notices.0);
        accounts.into_values().flat_map(|account| account.notices).collect()
    }

    /// Removes the notices that are no longer true. The caller must withdraw them.
    pub fn take_outdated_notices(&mut self) -> Vec<Notice> {
        let mut outdated = Vec::new();
        // The router updates its record of away subscriptions in several steps. Until it has
        // finished, every subject looks reachable.
        if self.away_notices.0.is_empty() || !self.is_away_current() {
            return outdated;
        }
        let mut accounts = std::mem::take(&mut self.away_notices.0);
        accounts.retain(|&account, AccountNotices { notices, checked_at }| {
            let generation = self.generation(account);
            if checked_at.replace(generation) != Some(generation) {
                outdated.extend(notices.extract_if(.., |notice| {
                    !self.is_only_away_for(account, &notice.subject, notice.is_routed)
                }));
            }
            !notices.is_empty()
        });
        self.away_notices.0 = accounts;
        outdated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(notices: &mut Notices, account: AccountId, subject: &str) -> bool {
        let subject = Subject::new(subject.as_bytes()).unwrap();
        notices.record(Token::new(0, 0), account, subject, true, Time::ZERO)
    }

    #[test]
    fn an_account_at_its_limit_leaves_room_for_other_accounts() {
        let mut notices = Notices::default();
        for number in 0..=NOTICES_MAX {
            let is_sent = record(&mut notices, AccountId::GLOBAL, &format!("device.{number}"));
            assert_eq!(is_sent, number < NOTICES_MAX);
        }
        assert!(record(&mut notices, AccountId::SYSTEM, "device.0"));
    }
}
