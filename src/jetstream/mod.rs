//! JetStream: streams, the consumers that read them, and the requests that make both.
//!
//! Sans-io, like the engine that it lives in: messages come in by [`JetStream::handle`], time by
//! [`JetStream::begin_turn`], and what follows goes [outside](Outside) as ordinary messages and
//! subscriptions. The streams of a server live on its first shard; others reach them by interest.
//!
//! The steps: `api` answers requests, `publish` stores messages, `deliver` sends them to consumers'
//! recipients, `acks` hears what became of them. Bodies of streams in files are in the journal alone: `bodies` reads them
//! again, and `moving` keeps the journal short.
//!
//! Bounds: an account's streams and consumers, requests that wait at a consumer, the bytes of all
//! messages, and how much a turn delivers.

mod api;
mod backup;
mod cluster;
mod consumer;
mod core;
mod error;
mod jobs;
mod json;
mod limits;
mod mirror;
mod options;
mod overload;
mod quotas;
mod report;
mod store;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;

use ring::{FileOutcome, Op, Time, Token};
use slab::Slab;

pub use self::core::{Outside, Sent};
pub use cluster::{Home, Part};
pub use options::{ConsumerLimits, InboxLimits, JetStreamOptions};
pub use store::records::Recovery;

use self::core::{Core, Due, MESSAGE_VISITS};
use cluster::Group;
use consumer::acks::AckSubject;
use jobs::Jobs;
use store::compaction::Moving;
use store::records::Replay;
use stream::{STREAMS, Stream};

use crate::auth::account::Accounts;
use crate::auth::account::imports::ServiceImport;
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::work;
use crate::routing::router::{Delivered, WITH_LINE_END};

/// The numbers of JetStream's subscriptions begin here.
pub const FIRST_ID: u32 = WITH_LINE_END;
/// Requests that make, change, show and remove.
const API_ID: u32 = FIRST_ID;
/// The same by the name of the domain.
const DOMAIN_ID: u32 = FIRST_ID + 1;
/// Acknowledgements.
const ACK_ID: u32 = FIRST_ID + 2;
/// Answers to flow control.
const FLOW_ID: u32 = FIRST_ID + 3;
/// Requests to one consumer: messages, and to begin again.
const CONSUMER_ID: u32 = FIRST_ID + 4;
/// Direct reads of one stream.
const DIRECT_ID: u32 = FIRST_ID + 5;
/// Letters of other servers that have copies of the streams.
const GROUP_ID: u32 = FIRST_ID + 6;
/// Replaces the id of a queued message whose stream was deleted. Only its trace is completed.
pub const DISCARDED_ID: u32 = FIRST_ID + 7;

/// Reads of a mirror's origin that the mirror answers; the place of its stream is added.
const READERS: u32 = FIRST_ID + 0x2000_0000;
/// Answers to backups, and pieces of backups; the place of the job is added.
const SNAPSHOTS: u32 = FIRST_ID + 0x1000_0000;
const RESTORES: u32 = FIRST_ID + 0x1800_0000;
/// Messages of other streams for those that copy them; the number of the link is added.
const UPSTREAMS: u32 = FIRST_ID + 0x4000_0000;

/// Each account's interest under `$JS.API.`. It is coarser than [`crate::base::api::ENDPOINTS`], which
/// decides what is served, to keep the number of subscriptions per account low.
const REQUESTS: &[&str] = &[
    "*",
    "STREAM.>",
    "CONSUMER.CREATE.>",
    "CONSUMER.DURABLE.>",
    "CONSUMER.NAMES.>",
    "CONSUMER.LIST.>",
    "CONSUMER.INFO.>",
    "CONSUMER.DELETE.>",
    "CONSUMER.PAUSE.>",
    "CONSUMER.UNPIN.>",
    "CONSUMER.LEADER.>",
    "CONSUMER.PEER.>",
];

/// The part of JetStream that belongs to an account.
#[derive(Default)]
struct Account {
    name: Box<str>,
    /// Its clients may use it.
    is_enabled: bool,
    /// It has no streams and asks for those of another account, which alone answers it.
    asks_another: bool,
    /// Its requests are listened to by these.
    subscriptions: Vec<SubscriptionId>,
    /// Places of the streams, by name.
    streams: BTreeMap<Box<str>, u32>,
    requests: u64,
    refusals: u64,
}

/// See the module's documentation.
pub struct JetStream {
    core: Core,
    streams: Slab<Stream>,
    /// By the accounts' numbers.
    accounts: Vec<Account>,
    jobs: Jobs,
    /// A segment of the journal whose records move.
    moving: Option<Moving>,
    due: Vec<Due>,
    /// Clients are answered; if not, another member of the cluster does so.
    is_serving: bool,
    /// The servers with copies of the streams, where there are others.
    group: Option<Box<Group>>,
    /// Another server decides, and its changes are taken over.
    replay: Option<Replay>,
    /// Where the journal is.
    home: Option<std::rc::Rc<Home>>,
    /// The state of the accounts' interest when sleeping consumers were looked at.
    generation: u64,
    /// When a follower next expires the message ids of idle streams.
    id_sweep_at: u64,
}

impl JetStream {
    fn new(options: Arc<JetStreamOptions>, seed: u64, now: Time) -> Self {
        Self {
            core: Core::new(options, seed, now),
            streams: Slab::new(),
            accounts: Vec::new(),
            jobs: Jobs::default(),
            moving: None,
            due: Vec::new(),
            is_serving: false,
            group: None,
            replay: None,
            home: None,
            generation: 0,
            id_sweep_at: 0,
        }
    }

    /// Learns which accounts there are, and listens to their requests.
    pub fn set_accounts(&mut self, accounts: &Arc<Accounts>, out: &mut dyn Outside) {
        self.core.accounts = Arc::clone(accounts);
        self.accounts.resize_with(accounts.len(), Account::default);
        self.core.shares.set_limits(accounts);
        let others = accounts.iter().filter(|(id, _)| *id != AccountId::SYSTEM);
        for (id, account) in others {
            let ours = &mut self.accounts[id.index()];
            let was_enabled = std::mem::replace(&mut ours.is_enabled, account.jetstream);
            ours.name = (*account.name).into();
            let asks = |service: &Arc<ServiceImport>| service.request(b"$JS.API.INFO").is_some();
            ours.asks_another = !account.jetstream && account.services.iter().any(asks);
            if !self.is_serving || was_enabled == ours.is_enabled {
                continue;
            }
            for index in ours.streams.values() {
                let stream = &mut self.streams[*index as usize];
                if ours.is_enabled {
                    stream.open(&mut self.core, out, &ours.name);
                } else {
                    stream.suspend(&mut self.core, out);
                }
            }
        }
        self.adopt(out);
        if self.is_serving {
            self.listen(out);
        }
    }

    /// Serves streams whose accounts have come after them.
    fn adopt(&mut self, out: &mut dyn Outside) {
        let Self { core, streams, accounts, .. } = self;
        for (_, stream) in streams.iter_mut().filter(|(_, stream)| !stream.is_served()) {
            let Some(id) = core.accounts.find(stream.account_name.as_bytes()) else { continue };
            let account = &mut accounts[id.index()];
            account.streams.insert(stream.config.name.as_str().into(), stream.place);
            if self.replay.is_some() {
                stream.account = id;
                continue;
            }
            stream.give_back_bytes(core);
            stream.account = id;
            stream.charge_account(core);
            stream.expire(core);
            stream.arm(core);
            if self.is_serving {
                stream.open(core, out, &account.name);
            }
        }
    }

    /// Answers clients from now on, or leaves them to another server. The accounts are known.
    pub fn serve(&mut self, serves: bool, out: &mut dyn Outside) {
        if std::mem::replace(&mut self.is_serving, serves) == serves {
            return;
        }
        if !serves {
            return self.retire(out);
        }
        self.listen(out);
        let Self { core, streams, accounts, .. } = self;
        for (_, stream) in streams.iter_mut().filter(|(_, stream)| stream.is_served()) {
            stream.open(core, out, &accounts[stream.account.index()].name);
        }
    }

    /// Listens to nothing any more. Streams stay as they are.
    fn retire(&mut self, out: &mut dyn Outside) {
        self.end_pulls(out, "409 Leadership Change");
        for (_, stream) in &mut self.streams {
            stream.unsubscribe(out);
            stream.pause_sourcing(&mut self.core, out);
        }
        for account in &mut self.accounts {
            account.subscriptions.drain(..).for_each(|id| out.unsubscribe(id));
        }
    }

    /// The operations on files that this turn asks for.
    pub fn take_ops(&mut self, now: Time, ops: &mut Vec<(Token, Op)>) {
        if let Some(journal) = &mut self.core.journal {
            journal.take_ops(now, ops);
        }
    }

    /// An operation on a file is over.
    pub fn complete(&mut self, token: Token, outcome: FileOutcome) {
        if let Some(journal) = &mut self.core.journal {
            journal.complete(token, outcome);
            self.core.unsynced.release(journal.durable());
        }
    }

    /// Tells clients that wait for messages that the server ends, so that they need not wait for a heartbeat.
    pub fn dismiss_pulls(&mut self, out: &mut dyn Outside) {
        self.end_pulls(out, "409 Server Shutdown");
        if let Some(group) = &mut self.group {
            group.leave_lead();
        }
    }

    fn end_pulls(&mut self, out: &mut dyn Outside, why: &str) {
        let Self { core, streams, .. } = self;
        for (_, stream) in streams {
            for (_, consumer) in &mut stream.consumers {
                while !consumer.waiting.is_empty() {
                    consumer.end_pull(core, out, stream.account, 0, why);
                }
            }
        }
    }

    /// Whether all that was written down is on disk.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.core.journal.as_ref().is_none_or(|journal| journal.durable() == journal.appended())
    }

    /// Listens to the requests of accounts that are not heard yet.
    fn listen(&mut self, out: &mut dyn Outside) {
        let Self { core, accounts, .. } = self;
        for (number, ours) in (0..).zip(accounts) {
            let account = AccountId(number);
            let is_heard = ours.asks_another || !ours.subscriptions.is_empty();
            if account == AccountId::SYSTEM || is_heard {
                continue;
            }
            let mut subscribe = |subject: &str, id| {
                ours.subscriptions.extend(core::subscribe(out, account, subject, None, id));
            };
            if !core.options.is_clustered {
                for request in REQUESTS {
                    subscribe(&format!("$JS.API.{request}"), API_ID);
                }
            }
            subscribe("$JS.ACK.>", ACK_ID);
            subscribe("$JS.FC.>", FLOW_ID);
            let domain = &core.options.domain;
            if !domain.is_empty() {
                subscribe(&format!("$JS.{domain}.API.>"), DOMAIN_ID);
            }
        }
    }

    /// A turn begins.
    pub fn begin_turn(&mut self, now: Time) {
        self.core.now = now.nanos();
        self.core.visited.set(0);
    }

    /// Returns the work since the last call that no recipient shows: subjects that were looked at.
    pub fn take_visits(&mut self) -> u64 {
        self.core.visited.take() * work::SUBJECT
    }

    /// When something is due next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let deadlines = [self.core.timers.next_deadline(), self.group_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Whether nothing is left to deliver at once.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let moves = self.is_compaction_ready();
        // Records that are on no disk any more are known at once, and no operation ends for them.
        let has_loaded =
            self.core.journal.as_ref().is_some_and(crate::storage::Journal::has_loaded);
        self.core.ready.is_empty()
            && (self.core.expired.is_empty() || !self.is_serving)
            && !(self.core.readers.has_ready() && self.is_serving)
            && !has_loaded
            && self.core.leaving.is_empty()
            && self.jobs.is_at_rest()
            && !moves
    }

    /// Takes a message that came by one of JetStream's subscriptions; its body ends with a line end.
    pub fn handle(&mut self, message: Delivered, out: &mut dyn Outside) {
        let traced = message.traced;
        let (account, state_bytes) = (message.account, self.core.state_bytes);
        self.handle_one(message, out);
        self.core.charge_state(account, state_bytes);
        if let Some(traced) = traced {
            out.tell_way(traced.number, self.core.way.take());
        }
    }

    fn handle_one(&mut self, message: Delivered, out: &mut dyn Outside) {
        if message.subscription == GROUP_ID {
            return self.on_letter(message);
        }
        if self.group.is_some() && !self.is_serving {
            // It came before another server began to decide.
            return;
        }
        self.core.begin_message();
        match message.subscription {
            API_ID => {
                if let Some(request) = self.jobs.set_aside(&mut self.core.quotas, message) {
                    self.on_request(&request, out);
                }
            }
            DOMAIN_ID => self.on_domain_request(message, out),
            DISCARDED_ID => {}
            ACK_ID => self.on_ack(&message, out),
            FLOW_ID => self.on_flow_answer(&message, out),
            CONSUMER_ID | DIRECT_ID => self.on_request(&message, out),
            UPSTREAMS.. => {
                let number = message.subscription - UPSTREAMS;
                let place = self.core.numbers.get(number as usize).copied();
                if let Some(stream) = place.and_then(|it| self.streams.get_mut(it as usize)) {
                    stream.on_upstream(&mut self.core, out, number, message);
                }
            }
            SNAPSHOTS..READERS => self.on_job_message(message, out),
            READERS.. => self.on_request(&message, out),
            id => {
                let Some(place) = id.checked_sub(STREAMS) else { return };
                // Another account's stream may have taken the slot since the message was queued.
                if let Some(stream) = self.streams.get_mut(place as usize)
                    && stream.account == message.account
                {
                    stream.ingest(&mut self.core, out, message);
                }
            }
        }
        self.close_entry(cluster::ENTRY_BYTES, out);
    }

    /// Does what is due, and delivers what this turn has brought.
    pub fn end_turn(&mut self, out: &mut dyn Outside) {
        self.run_group(out);
        if self.group.is_none() || self.is_serving {
            self.decide(out);
        } else {
            // One that hands the lead over decides nothing more, and tells what it has decided.
            self.core.release_replies(out);
            self.sweep_ids();
        }
        if let Some(journal) = self.core.journal.as_mut().filter(|_| self.replay.is_some()) {
            // A follower reads only for compaction, and has no readers to wake.
            journal.take_loaded();
        }
        self.core.forget_leaving();
        self.close_entry(1, out);
        self.move_records();
    }

    /// Expires message ids on a follower, where stream timers do not run.
    fn sweep_ids(&mut self) {
        let now = self.core.now;
        if self.id_sweep_at <= now {
            self.id_sweep_at = now + 5 * core::SECOND;
            self.streams.iter_mut().for_each(|(_, stream)| stream.expire_ids(now));
        }
    }

    /// Does what follows from this turn's messages and from time.
    fn decide(&mut self, out: &mut dyn Outside) {
        self.core.release_replies(out);
        self.wake_readers(out);
        self.expire(out);
        self.wake_sleepers(out);
        self.work_on_jobs(out);
        // Consumers that become ready meanwhile are served in the next turn, as are those for which this one is too short.
        let mut ready = std::mem::take(&mut self.core.ready).into_iter();
        while !self.core.is_turn_over()
            && let Some((stream, consumer)) = ready.next()
        {
            if let Some(stream) = self.streams.get_mut(stream as usize).filter(|_| self.is_serving)
            {
                stream.serve(consumer, &mut self.core, out);
            }
        }
        self.core.ready.splice(..0, ready);
        for place in std::mem::take(&mut self.core.shorter) {
            if let Some(stream) = self.streams.get_mut(place as usize) {
                stream.log_new_first(&mut self.core);
            }
        }
    }

    /// Runs expired timers. They have their own budget, so that they cannot starve deliveries.
    fn expire(&mut self, out: &mut dyn Outside) {
        self.core.timers.advance(Time::from_nanos(self.core.now), &mut self.due);
        self.core.expired.extend(self.due.drain(..));
        let visited = self.core.visited.take();
        while !self.core.is_turn_over()
            && let Some(due) = self.core.expired.pop_front()
        {
            self.core.charge(MESSAGE_VISITS);
            let Self { core, streams, .. } = self;
            match due {
                Due::Stream { stream, life } => {
                    if let Some(stream) = streams.get_mut(stream as usize)
                        && stream.life == life
                    {
                        stream.on_due(core, out);
                    }
                }
                Due::Upstream { stream, number } => {
                    if let Some(stream) = streams.get_mut(stream as usize) {
                        stream.on_upstream_due(core, out, number);
                    }
                }
                Due::Job(job) => self.jobs.on_due(job),
                Due::Consumer { stream, consumer, life } => {
                    self.on_consumer_due(stream, consumer, life, out);
                }
            }
        }
        self.core.visited.set(visited);
    }

    fn on_consumer_due(&mut self, place: u32, slot: u32, life: u32, out: &mut dyn Outside) {
        let Self { core, streams, .. } = self;
        let Some(stream) = streams.get_mut(place as usize) else { return };
        let names = (stream.account, &*stream.config.name);
        let Some(consumer) =
            stream.consumers.get_mut(slot as usize).filter(|consumer| consumer.life == life)
        else {
            return;
        };
        if consumer.on_due(core, out, names, place) {
            self.remove_consumer(place, slot, out);
        } else {
            stream.serve(slot, core, out);
        }
    }

    /// Looks whether recipients have come for push consumers that had none.
    fn wake_sleepers(&mut self, out: &mut dyn Outside) {
        if self.core.asleep.is_empty() {
            return;
        }
        let heard = (0..self.accounts.len())
            .filter(|place| !self.accounts[*place].subscriptions.is_empty());
        let numbers = heard.filter_map(|place| u16::try_from(place).ok());
        let generation = numbers.map(|number| out.generation(AccountId(number))).sum();
        if std::mem::replace(&mut self.generation, generation) == generation {
            return;
        }
        let Self { core, streams, .. } = self;
        let mut asleep = std::mem::take(&mut core.asleep);
        asleep.retain(|(place, slot)| {
            let Some(stream) = streams.get_mut(*place as usize) else { return false };
            let Some(consumer) = stream.consumers.get_mut(*slot as usize) else { return false };
            if consumer.push.as_ref().is_none_or(|push| push.is_awake) {
                return false;
            }
            if !consumer.has_recipient(out, stream.account) {
                return true;
            }
            consumer.wake_up(core, *place);
            false
        });
        core.asleep.append(&mut asleep);
    }

    fn on_ack(&mut self, message: &Delivered, out: &mut dyn Outside) {
        let Some(ack) = AckSubject::parse(&message.subject) else { return };
        if let Some(stream) = self.find(message.account, ack.stream) {
            self.streams[stream as usize].on_ack(&mut self.core, out, ack, message);
        }
    }

    fn on_flow_answer(&mut self, message: &Delivered, out: &mut dyn Outside) {
        let text = std::str::from_utf8(&message.subject).unwrap_or_default();
        let mut tokens = text.split('.').skip(2);
        let (Some(stream), Some(consumer)) = (tokens.next(), tokens.next()) else { return };
        let Some(place) = self.find(message.account, stream) else { return };
        let stream = &mut self.streams[place as usize];
        if let Some(slot) = stream.names.get(consumer).copied() {
            stream.on_flow_answer(&mut self.core, out, slot, message);
        }
    }

    /// The index of an account's stream. An account without JetStream has none.
    fn find(&self, account: AccountId, name: &str) -> Option<u32> {
        self.accounts.get(account.index()).filter(|it| it.is_enabled)?.streams.get(name).copied()
    }

    /// Removes a consumer: requests that wait at it end, and messages that only it needed go.
    fn remove_consumer(&mut self, place: u32, slot: u32, out: &mut dyn Outside) {
        let Self { core, streams, .. } = self;
        let stream = &mut streams[place as usize];
        let Some(mut consumer) = stream.consumers.try_remove(slot as usize) else { return };
        stream.names.remove(&consumer.name);
        stream.feeds -= usize::from(consumer.config.direct);
        consumer.log_end(core);
        consumer.subscriptions.drain(..).for_each(|place| out.unsubscribe(place));
        for pull in consumer.waiting.drain(..) {
            core.send_status(out, (stream.account, &pull.reply), "409 Consumer Deleted", "");
        }
        stream.release_all(core);
        let name = &stream.config.name;
        let news = api::consumers::ConsumerNews {
            stream: name,
            consumer: &consumer.name,
            action: "delete",
        };
        let subject = format!("ADVISORY.CONSUMER.DELETED.{name}.{}", consumer.name);
        core.advise(out, stream.account, (&subject, "advisory.v1.consumer_action"), &news);
    }
}
