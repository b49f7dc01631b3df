//! Responses from imported services.
//!
//! A request that leaves its account gets a generated reply subject, `_R_.<shard>.<request>`, which
//! maps the response back to the requester.
//!
//! Bounds: pending requests are limited per importer and exporter. At the limit the oldest request
//! of that pair fails with status 503; other accounts are not affected.

use std::collections::{BTreeMap, VecDeque};

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ring::{Time, Token};

use crate::auth::account::imports::Answers;
use crate::auth::permissions::Principal;
use crate::auth::permissions::namespace::Namespace;
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::{self, Subject, SubjectBuf};
use crate::routing::router::{Delivered, InterestKey, Message, Origin, WITH_LINE_END};
use crate::shard::Engine;

/// Pending requests from one account to another, per shard.
const WAITING_MAX: usize = 16_384;
/// Bytes of their subjects and reply subjects.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// The internal subscription id for responses.
pub(crate) const ANSWERS: u32 = WITH_LINE_END - 1;

/// The reserved prefix of generated reply subjects.
const PREFIX: &[u8] = b"_R_.";
const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A random token that identifies a request or a shard.
type Name = [u8; 6];

/// Requests that await a response.
#[derive(Default)]
pub(crate) struct PendingResponses {
    /// This shard's token in reply subjects, generated on first use.
    shard: Option<Name>,
    /// Accounts in which this shard subscribes to responses.
    heard_in: Vec<AccountId>,
    waiting: HashMap<Name, Waiting, FixedState>,
    /// Usage by requesting and responding account.
    quotas: BTreeMap<(AccountId, AccountId), Quota>,
}

/// The pending requests from one account to another.
#[derive(Default)]
struct Quota {
    /// Oldest first. Some may have been answered.
    order: VecDeque<Name>,
    count: usize,
    bytes: usize,
}

struct Waiting {
    /// The responding account.
    from: AccountId,
    asked: ImportedRequest,
    answers: Answers,
    due: Time,
    /// The client to notify if the request is evicted.
    requester: Option<Token>,
}

impl Waiting {
    const fn accounts(&self) -> (AccountId, AccountId) {
        (self.asked.account, self.from)
    }

    fn bytes(&self) -> usize {
        self.asked.subject.len() + self.asked.reply.len()
    }
}

/// A request as the client sent it.
#[derive(Clone)]
pub(crate) struct ImportedRequest {
    pub(crate) account: AccountId,
    pub(crate) subject: SubjectBuf,
    pub(crate) reply: SubjectBuf,
    /// The connection of this shard that sent it.
    pub(crate) client: Option<ConnSlot>,
}

impl ImportedRequest {
    /// Describes a request whose responses go to `reply`.
    pub(crate) fn of(message: &Message<'_>, reply: &Subject) -> Self {
        let (account, subject) = (message.account, message.subject.into());
        Self { account, subject, reply: reply.into(), client: message.origin.client() }
    }
}

impl PendingResponses {
    /// Adds a request. Returns the unexpired requests of the same accounts that it evicts.
    fn insert(&mut self, name: Name, request: Waiting, now: Time) -> Vec<Waiting> {
        self.remove(name);
        let quota = self.quotas.entry(request.accounts()).or_default();
        let is_ours = |it: &&Waiting| it.accounts() == request.accounts();
        let mut evicted = Vec::new();
        while let Some(oldest) = quota.order.front() {
            if let Some(waiting) = self.waiting.get(oldest).filter(is_ours) {
                let is_full = quota.count >= WAITING_MAX || quota.bytes >= WAITING_BYTES_MAX;
                if waiting.due > now && !is_full {
                    break;
                }
                quota.count -= 1;
                quota.bytes -= waiting.bytes();
                evicted.extend(self.waiting.remove(oldest).filter(|it| it.due > now));
            }
            quota.order.pop_front();
        }
        if quota.order.len() >= 2 * WAITING_MAX {
            quota.order.retain(|name| self.waiting.contains_key(name));
        }
        quota.order.push_back(name);
        quota.count += 1;
        quota.bytes += request.bytes();
        self.waiting.insert(name, request);
        evicted
    }

    fn remove(&mut self, name: Name) -> Option<Waiting> {
        let waiting = self.waiting.remove(&name)?;
        let quota = self.quotas.get_mut(&waiting.accounts())?;
        quota.count -= 1;
        quota.bytes -= waiting.bytes();
        Some(waiting)
    }

    /// Removes a request without responders, identified by its generated reply subject.
    pub(crate) fn give_up(&mut self, reply: &[u8]) -> Option<ImportedRequest> {
        let name = reply.starts_with(PREFIX).then(|| reply.last_chunk()).flatten()?;
        self.remove(*name).map(|waiting| waiting.asked)
    }
}

impl Engine {
    /// Registers a request and returns its reply subject in the responding account.
    pub(crate) fn expect_response(
        &mut self,
        from: AccountId,
        answers: Answers,
        asked: ImportedRequest,
    ) -> SubjectBuf {
        let shard = match self.answers.shard {
            Some(shard) => shard,
            None => self.random_name(),
        };
        self.answers.shard = Some(shard);
        if !self.answers.heard_in.contains(&from) {
            self.answers.heard_in.push(from);
            let subject = [PREFIX, &shard, b".>"].concat();
            let key = InterestKey::plain(from, &subject).expect("names are alphanumeric");
            self.announce(key, 1);
            self.subscribe_internal(ANSWERS, key);
        }
        let request = self.random_name();
        let due = self.now + answers.threshold;
        let requester = asked.client.filter(|slot| self.wants_no_responders(*slot));
        let requester = requester.map(|slot| self.links.token(slot));
        let waiting = Waiting { from, asked, answers, due, requester };
        for Waiting { asked, requester, .. } in self.answers.insert(request, waiting, self.now) {
            if let Some(slot) = requester.filter(|it| self.links.is_live(*it)).map(ConnSlot::of) {
                self.send_no_responders(slot, asked.account, &asked.reply, &asked.subject);
            }
        }
        SubjectBuf::new([PREFIX, &shard, b".", &request].concat()).expect("names are alphanumeric")
    }

    /// Forwards a response to the requester's account.
    pub(crate) fn forward_response(&mut self, answer: &Delivered) {
        let Some(name) = answer.subject.last_chunk::<6>() else { return };
        let Some(waiting) = self.answers.waiting.get_mut(name) else { return };
        if waiting.from != answer.account {
            return;
        }
        // Each response extends the deadline, so a response stream could outlive its import.
        let mut services = self.options.accounts.get(waiting.asked.account).services.iter();
        let is_revoked = waiting.answers.are_many
            && !services.any(|it| subject::matches(it.local().as_bytes(), &waiting.asked.subject));
        let is_late = waiting.due <= self.now || is_revoked;
        waiting.requester = None;
        waiting.due = self.now + waiting.answers.threshold;
        let ImportedRequest { account, reply, .. } = waiting.asked.clone();
        if is_late || answer.body.is_empty() || !waiting.answers.are_many {
            self.answers.remove(*name);
        }
        if is_late {
            return;
        }
        // Only servers generate such a reply subject. Following it could chain through every
        // pending request.
        let back = answer.reply.as_deref().filter(|back| !back.starts_with(PREFIX));
        let back = back.and_then(|back| self.reply_subject_for_response(answer, account, back));
        let body = [&answer.body[..], b"\r\n"].concat();
        self.publish_internal(&Message {
            account,
            subject: &reply,
            reply: back.as_deref(),
            header_len: Some(answer.header_len).filter(|len| *len > 0),
            body: &body,
            block: None,
            origin: Origin::Internal,
            principal: if answer.principal.may_be_stored()
                && !Namespace::of(account, &reply).is_mqtt()
            {
                Principal::Delivery
            } else {
                Principal::Response
            },
            traced: None,
        });
    }

    /// Maps the reply subject of a response, so that the requester can reply to it.
    fn reply_subject_for_response(
        &mut self,
        answer: &Delivered,
        asker: AccountId,
        back: &[u8],
    ) -> Option<SubjectBuf> {
        let back = Subject::new(back).ok()?;
        // JetStream acknowledgement subjects pass unchanged.
        if back.starts_with(b"$JS.ACK.") {
            return Some(back.into());
        }
        let (account, subject) = (answer.account, SubjectBuf::new(&*answer.subject).ok()?);
        let asked = ImportedRequest { account, subject, reply: back.into(), client: None };
        Some(self.expect_response(asker, Answers::default(), asked))
    }

    fn random_name(&mut self) -> Name {
        std::array::from_fn(|_| DIGITS[self.random.usize(..DIGITS.len())])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> Name {
        let digits = format!("{number:06}");
        *digits.as_bytes().first_chunk().unwrap()
    }

    fn ask(answers: &mut PendingResponses, number: usize, now: Time) {
        let (account, reply) = (AccountId::GLOBAL, Subject::from_static("a").into());
        let asked = ImportedRequest {
            account,
            subject: Subject::from_static("a").into(),
            reply,
            client: None,
        };
        let due = now + Answers::default().threshold;
        let waiting =
            Waiting { from: account, asked, answers: Answers::default(), due, requester: None };
        answers.insert(name(number), waiting, now);
    }

    fn queued(answers: &PendingResponses) -> usize {
        answers.quotas.values().map(|quota| quota.order.len()).sum()
    }

    #[test]
    fn oldest_requests_are_evicted_at_the_limit() {
        let mut answers = PendingResponses::default();
        (0..WAITING_MAX + 10).for_each(|number| ask(&mut answers, number, Time::ZERO));
        assert_eq!(answers.waiting.len(), WAITING_MAX);
        assert!(!answers.waiting.contains_key(&name(9)) && answers.waiting.contains_key(&name(10)));
        ask(&mut answers, 0, Time::ZERO + Answers::default().threshold);
        assert_eq!((answers.waiting.len(), queued(&answers)), (1, 1), "all others are late");
    }

    #[test]
    fn completed_requests_do_not_accumulate_behind_a_pending_one() {
        let mut answers = PendingResponses::default();
        ask(&mut answers, 0, Time::ZERO);
        for number in 1..5 * WAITING_MAX {
            ask(&mut answers, number, Time::ZERO);
            let reply = [PREFIX, b"shard0.", &name(number)].concat();
            assert!(answers.give_up(&reply).is_some());
            assert!(queued(&answers) <= 2 * WAITING_MAX);
        }
        assert!(answers.waiting.contains_key(&name(0)));
    }
}
