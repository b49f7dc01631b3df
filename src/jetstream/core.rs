//! State that all parts of JetStream share, and how they reach the world.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use ring::Time;
use slab::Slab;

use super::cluster::View;
use super::jobs::Job;
use super::json::{self, Stamp};
use super::limits::Shares;
use super::options::JetStreamOptions;
use super::overload::Unsynced;
use super::quotas::{Permit, Quotas, Resource};
use super::store::records::Kind;
use super::stream::bodies::Readers;
use super::stream::index::Messages;
use crate::auth::account::Accounts;
use crate::auth::permissions::Principal;
use crate::base::fields::Fields;
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::report::Step;
use crate::base::subject::{Name, Subject};
use crate::base::timer::Wheel;
use crate::proto::encode::single_line;
use crate::routing::router::{InterestKey, Message, Origin};
use crate::storage::{Journal, Position, RecordKind};

/// A second in nanoseconds, the unit of all times here.
pub(crate) const SECOND: u64 = 1_000_000_000;

/// The fate of a message that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// No subscriber wants it.
    Nobody,
    /// It is on its way.
    Taken,
    /// It is on its way to a subscriber that does not keep up.
    Slow,
}

/// The shard as JetStream sees it: who wants what, and a way to publish.
pub trait Outside {
    /// Subscribes; messages come back with `id`. Returns the subscription for
    /// [`unsubscribe`](Self::unsubscribe).
    fn subscribe(&mut self, want: InterestKey<'_>, id: u32) -> SubscriptionId;
    /// Ends a subscription.
    fn unsubscribe(&mut self, id: SubscriptionId);
    /// Discards the account's queued messages that carry `id`, so that the id can be reused.
    fn discard_queued(&mut self, _account: AccountId, _id: u32) {}
    /// Whether that subject has a subscriber; with a queue group, whether the group has a member.
    fn is_wanted(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool;
    /// Whether a subscriber named just this subject, and no wildcard that matches it.
    fn is_named(&self, account: AccountId, subject: &[u8]) -> bool;
    /// A number that changes with an account's subscriptions.
    fn generation(&self, account: AccountId) -> u64;
    /// The server's `max_payload`, in bytes.
    fn max_payload(&self) -> u32 {
        crate::base::limits::MAX_PAYLOAD_DEFAULT
    }
    /// Publishes a message.
    fn publish(&mut self, message: &Message<'_>) -> Sent;
    /// Tells what has become of a message whose way is told, if it was for a stream.
    fn tell_way(&mut self, trace: u32, step: Option<Step>);
}

/// The owner of a timer. A life tells those apart that have the same place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Stream {
        stream: u32,
        life: u32,
    },
    Consumer {
        stream: u32,
        consumer: u32,
        life: u32,
    },
    /// The link of a stream to another one, by its number.
    Upstream {
        stream: u32,
        number: u32,
    },
    Job(Job),
}

/// See the module's documentation.
pub(crate) struct Core {
    pub(crate) options: Arc<JetStreamOptions>,
    /// The wall clock, in nanoseconds.
    pub(crate) now: u64,
    pub(crate) random: fastrand::Rng,
    pub(crate) timers: Wheel<Due>,
    /// Expired timers that did not fit into their turn.
    pub(crate) expired: VecDeque<Due>,
    /// Consumers that may have something to deliver, each once.
    pub(crate) ready: Vec<(u32, u32)>,
    /// Push consumers without a recipient.
    pub(crate) asleep: Vec<(u32, u32)>,
    /// All accounts, and what they use of each other.
    pub(crate) accounts: Arc<Accounts>,
    /// The servers that have copies.
    pub(crate) view: View,
    /// Bytes that are stored, and that accounts may store.
    pub(crate) shares: Shares,
    pub(crate) quotas: Quotas,
    pub(crate) unsynced: Unsynced,
    /// Bytes of all state records appended so far; see [`Core::charge_state`].
    pub(crate) state_bytes: u64,
    /// Streams that copy from others, by the numbers of their links.
    pub(crate) numbers: Slab<u32>,
    /// For texts on their way out, and for bodies that were read.
    pub(crate) scratch: Vec<u8>,
    pub(crate) body: Vec<u8>,
    /// Where streams in files are written down; none while they are read, and where there are none.
    pub(crate) journal: Option<Journal>,
    /// The end of the records that were written before the message that is handled.
    pub(crate) mark: Position,
    /// Answers to what may still come to nothing, in its order.
    held: VecDeque<Held>,
    /// Readers that wait for the disk.
    pub(crate) readers: Readers,
    /// Messages that have gone all at once. The rest of the work on them is for later turns.
    pub(crate) leaving: Vec<Messages>,
    /// Streams whose first message is another one since that was written down.
    pub(crate) shorter: Vec<u32>,
    /// Subjects that were looked at for filters, since they were counted last.
    pub(crate) visited: Rc<Cell<u64>>,
    /// The outcome of the message at hand, if its way is told.
    pub(crate) way: Option<Step>,
    lives: u32,
}

/// Subjects that are looked at for consumers in a turn.
const VISITS_A_TURN: u64 = 20_000;
/// Subject visits after which a request that searches once per message starts no further search.
pub(crate) const VISITS_A_REQUEST: u64 = 1_000_000;
/// The cost of sending or removing a message, in subject visits.
pub(crate) const MESSAGE_VISITS: usize = 4;
/// Bytes of a state record that cost as much to encode as one subject visit.
const STATE_BYTES_A_VISIT: u64 = 32;

/// An answer that waits for the disk.
struct Held {
    until: Position,
    principal: Principal,
    account: AccountId,
    subject: Box<[u8]>,
    header_len: u32,
    body: Box<[u8]>,
    _permit: Permit,
}

/// Digits and letters, in the order in which nats-server names servers by them.
pub(crate) const CHARACTERS: &[u8; 62] =
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

impl Core {
    /// Whether consumers have had their share of the turn.
    pub(crate) fn is_turn_over(&self) -> bool {
        self.visited.get() > VISITS_A_TURN
    }

    /// Charges work to the current turn. The unit is one subject visit, [`crate::base::work::SUBJECT`].
    pub(crate) fn charge(&self, visits: usize) {
        self.visited.set(self.visited.get() + visits as u64);
    }

    pub(crate) fn new(options: Arc<JetStreamOptions>, seed: u64, now: Time) -> Self {
        let shares = Shares::new(options.consumer_limits);
        Self {
            options,
            now: now.nanos(),
            random: fastrand::Rng::with_seed(seed),
            timers: Wheel::new(now),
            expired: VecDeque::new(),
            ready: Vec::new(),
            asleep: Vec::new(),
            accounts: Arc::default(),
            view: View::default(),
            shares,
            quotas: Quotas::default(),
            unsynced: Unsynced::default(),
            state_bytes: 0,
            numbers: Slab::new(),
            scratch: Vec::new(),
            body: Vec::new(),
            journal: None,
            mark: Position(0),
            held: VecDeque::new(),
            readers: Readers::default(),
            leaving: Vec::new(),
            shorter: Vec::new(),
            visited: Rc::default(),
            way: None,
            lives: 0,
        }
    }

    /// Takes over the journal and the numbers of the state before.
    pub(crate) fn go_on_after(&mut self, before: Self) {
        let Self { accounts, journal, leaving, lives, now, view, .. } = before;
        self.shares.set_limits(&accounts);
        (self.accounts, self.journal, self.leaving) = (accounts, journal, leaving);
        (self.lives, self.now, self.view) = (lives, now, view);
    }

    /// A number that no other stream or consumer had.
    pub(crate) fn next_life(&mut self) -> u32 {
        self.lives = self.lives.wrapping_add(1);
        self.lives
    }

    /// A number that a stream or consumer has had before a restart.
    pub(crate) fn note_life(&mut self, life: u32) {
        self.lives = self.lives.max(life);
    }

    /// Writes down something of a stream in files. Returns where; 0 for nowhere.
    pub(crate) fn log(
        &mut self,
        kind: Kind,
        stream: u32,
        write: impl FnOnce(&mut Fields<'_>),
    ) -> Position {
        match &mut self.journal {
            None => Position(0),
            Some(journal) => {
                journal
                    .append(RecordKind(kind as u8), |out| {
                        let start = out.len();
                        let mut fields = Fields(out);
                        fields.number(stream.into());
                        write(&mut fields);
                        let len = (out.len() - start) as u64;
                        self.state_bytes += len;
                        self.visited.set(self.visited.get() + len / STATE_BYTES_A_VISIT);
                    })
                    .at
            }
        }
    }

    /// Writes down that something ends whose oldest record is at `since`.
    pub(crate) fn log_end_of(
        &mut self,
        kind: Kind,
        stream: u32,
        since: Position,
        write: impl FnOnce(&mut Fields<'_>),
    ) {
        if let Some(journal) = &mut self.journal {
            let until = journal.appended();
            journal.append(RecordKind(kind as u8), |out| {
                let mut fields = Fields(out);
                fields.number(stream.into()).number(since.0.saturating_sub(1)).number(until.0);
                write(&mut fields);
            });
        }
    }

    /// Notes that the record at a position is of no use any more.
    pub(crate) fn forget(&mut self, at: Position) {
        if let Some(journal) = self.journal.as_mut().filter(|_| at > Position(0)) {
            journal.forget(at);
        }
    }

    /// Forgets some of the messages that have gone.
    pub(crate) fn forget_leaving(&mut self) {
        let Self { leaving, journal, .. } = self;
        let Some(messages) = leaving.last_mut() else { return };
        let are_left = messages.dismantle(|at| {
            if let Some(journal) = journal.as_mut().filter(|_| at > Position(0)) {
                journal.forget(at);
            }
        });
        if !are_left {
            leaving.pop();
        }
    }

    /// Begins to handle a message: answers to it wait for what it leads to.
    pub(crate) fn begin_message(&mut self) {
        self.mark = self.journal.as_ref().map_or(Position(0), Journal::appended);
    }

    /// Answers the message that is handled, as soon as what it led to is on disk.
    pub(crate) fn reply(
        &mut self,
        out: &mut dyn Outside,
        account: AccountId,
        subject: &[u8],
        body: &[u8],
    ) {
        self.reply_with_headers(out, (account, subject), 0, body);
    }

    /// The same for an answer that begins with headers.
    pub(crate) fn reply_with_headers(
        &mut self,
        out: &mut dyn Outside,
        (account, subject): (AccountId, &[u8]),
        header_len: u32,
        body: &[u8],
    ) {
        self.send_when_durable(out, Destination::response(account, subject), header_len, body);
    }

    /// Sends a message once the effects of the current one are durable.
    pub(crate) fn send_when_durable(
        &mut self,
        out: &mut dyn Outside,
        to: Destination<'_>,
        header_len: u32,
        body: &[u8],
    ) {
        if let Some(journal) = &self.journal {
            let until = journal.appended();
            if until > self.mark && until > journal.safe() {
                let Destination { principal, account, subject } = to;
                let size = size_of::<Held>() + subject.len() + body.len();
                let permit = self.quotas.charge(account, Resource::HeldReplyBytes, size);
                let (subject, body) = (subject.into(), body.into());
                self.held.push_back(Held {
                    until,
                    principal,
                    account,
                    subject,
                    header_len,
                    body,
                    _permit: permit,
                });
                return;
            }
        }
        publish(out, to, None, header_len, body);
    }

    /// Sends the answers that waited for the disk and need not any more.
    pub(crate) fn release_replies(&mut self, out: &mut dyn Outside) {
        let Some(safe) = self.journal.as_ref().map(Journal::safe) else { return };
        while self.held.front().is_some_and(|held| held.until <= safe)
            && let Some(held) = self.held.pop_front()
        {
            let Held { principal, account, subject, header_len, body, .. } = held;
            publish(out, Destination::new(principal, account, &subject), None, header_len, &body);
        }
    }

    /// Characters that tell things apart.
    pub(crate) fn random_name(&mut self, len: usize) -> String {
        let random = &mut self.random;
        (0..len).map(|_| char::from(CHARACTERS[random.usize(..CHARACTERS.len())])).collect()
    }

    /// Has `due` looked at, unless it will be before: `armed` is when.
    pub(crate) fn arm(&mut self, armed: &mut u64, at: u64, due: Due) {
        if at != u64::MAX && (*armed == 0 || at < *armed) {
            *armed = at.max(1);
            self.timers.schedule(Time::from_nanos(at), due);
        }
    }

    /// Sends a message without headers; the body ends with a line end.
    pub(crate) fn send(
        &self,
        out: &mut dyn Outside,
        account: AccountId,
        subject: &[u8],
        body: &[u8],
    ) -> Sent {
        publish(out, Destination::response(account, subject), None, 0, body)
    }

    /// Sends a replication message to other servers.
    pub(crate) fn replicate(&self, out: &mut dyn Outside, subject: &[u8], body: &[u8]) {
        let to = Destination::new(Principal::Server, AccountId::SYSTEM, subject);
        publish(out, to, None, 0, body);
    }

    /// Sends a status: a first line without `NATS/1.0 `, and further headers.
    pub(crate) fn send_status(
        &mut self,
        out: &mut dyn Outside,
        (account, subject): (AccountId, &[u8]),
        status: &str,
        headers: &str,
    ) -> Sent {
        self.send_status_with_reply(out, (account, subject, None), status, headers)
    }

    pub(crate) fn send_status_with_reply(
        &mut self,
        out: &mut dyn Outside,
        (account, subject, reply): (AccountId, &[u8], Option<&[u8]>),
        status: &str,
        headers: &str,
    ) -> Sent {
        self.scratch.clear();
        self.scratch.extend_from_slice(b"NATS/1.0 ");
        // The description of an error may quote the request.
        single_line(&mut self.scratch, status.as_bytes());
        for part in ["\r\n", headers, "\r\n"] {
            self.scratch.extend_from_slice(part.as_bytes());
        }
        let len = u32::try_from(self.scratch.len()).unwrap_or(u32::MAX);
        self.scratch.extend_from_slice(b"\r\n");
        publish(out, Destination::response(account, subject), reply, len, &self.scratch)
    }

    /// Tells who listens that something has happened; `kind` is the type behind `advisory.v1.`.
    pub(crate) fn advise(
        &mut self,
        out: &mut dyn Outside,
        account: AccountId,
        (subject, kind): (&str, &str),
        what: &impl serde::Serialize,
    ) {
        let subject = format!("$JS.EVENT.{subject}");
        if !out.is_wanted(account, subject.as_bytes(), None) {
            return;
        }
        let id = self.random_name(22);
        let advisory = Advisory {
            r#type: format!("io.nats.jetstream.{kind}"),
            id: &id,
            timestamp: Stamp(self.now),
            what,
            domain: &self.options.domain,
        };
        let mut body = Vec::new();
        json::write(&mut body, &advisory);
        body.extend_from_slice(b"\r\n");
        let to = Destination::new(Principal::Delivery, account, subject.as_bytes());
        publish(out, to, None, 0, &body);
    }
}

#[derive(serde::Serialize)]
struct Advisory<'a, T> {
    r#type: String,
    id: &'a str,
    timestamp: Stamp,
    #[serde(flatten)]
    what: &'a T,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
}

/// Subscribes to a filter that JetStream composed. Requests are validated, so only a record that an
/// earlier version stored can make it invalid; that is logged and yields `None`.
pub(crate) fn subscribe(
    out: &mut dyn Outside,
    account: AccountId,
    filter: &str,
    queue: Option<&Name>,
    id: u32,
) -> Option<SubscriptionId> {
    let key = InterestKey::plain(account, filter.as_bytes())
        .inspect_err(|error| tracing::warn!("JetStream subscription skipped: subject {error}"))
        .ok()?;
    Some(out.subscribe(InterestKey { queue, ..key }, id))
}

/// Where JetStream publishes a message, and on whose authority.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    principal: Principal,
    account: AccountId,
    subject: &'a [u8],
}

impl<'a> Destination<'a> {
    pub(crate) const fn new(principal: Principal, account: AccountId, subject: &'a [u8]) -> Self {
        Self { principal, account, subject }
    }

    /// The reply subject of a request.
    pub(crate) const fn response(account: AccountId, subject: &'a [u8]) -> Self {
        Self::new(Principal::Response, account, subject)
    }
}

/// Publishes a message whose body ends with CR LF. With an invalid subject it reaches nobody.
pub(crate) fn publish(
    out: &mut dyn Outside,
    to: Destination<'_>,
    reply: Option<&[u8]>,
    header_len: u32,
    body: &[u8],
) -> Sent {
    let Destination { principal, account, subject } = to;
    let (subject, reply) = match Subject::with_reply(subject, reply) {
        Ok(subjects) => subjects,
        Err(error) => {
            tracing::warn!("JetStream message dropped: subject {error}");
            return Sent::Nobody;
        }
    };
    out.publish(&Message {
        account,
        subject,
        reply,
        header_len: Some(header_len).filter(|len| *len > 0),
        body,
        block: None,
        origin: Origin::Internal,
        principal,
        traced: None,
    })
}
