//! One JetStream server on a simulated disk, for the storage and replication targets.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ring::file::Disk;
use ring::sim::{Faults, SimOptions, SimRing, SimWorld};
use ring::{Op, Ring, Time};
use ringmesh::auth::account::{Accounts, GLOBAL};
use ringmesh::base::fields::Reader;
use ringmesh::base::ids::{AccountId, SubscriptionId};
use ringmesh::base::report::Step;
use ringmesh::jetstream::{
    ConsumerLimits, JetStream, JetStreamOptions, MessageBus, Participation, PublishOutcome,
    StoreDir,
};
use ringmesh::routing::router::{Delivered, InterestKey, Message};
use ringmesh::storage::{self, JournalOptions, Lost, RecordKind, RecordLocation, Visitor};

const SEGMENT_BYTES: u64 = 64 << 10;

/// Client requests that use the stream and the consumer of the seeds.
const REQUESTS: [(&str, &str); 8] = [
    ("s.a", "payload"),
    ("$JS.API.STREAM.INFO.S", ""),
    ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":2}"#),
    ("$JS.API.CONSUMER.MSG.NEXT.S.C", "5"),
    ("$JS.ACK.S.C.1.2.2.0.0", ""),
    ("$JS.API.CONSUMER.INFO.S.C", ""),
    ("$JS.API.STREAM.PURGE.S", r#"{"keep":1}"#),
    ("$JS.API.CONSUMER.DELETE.S.C", ""),
];

/// Splits an input into at most 64 frames: a tag and a length-prefixed body.
pub fn frames(input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut fields = Reader(&input[..input.len().min(16 << 10)]);
    let next = move || Some((u8::try_from(fields.number().ok()?).ok()?, fields.bytes().ok()?));
    std::iter::from_fn(next).take(64)
}

/// A simulated disk with a journal.
pub struct Store(SimRing);

impl Store {
    /// Writes `records` through the real journal, two in a block, so that all checksums are valid.
    ///
    /// # Panics
    /// If the journal cannot be created.
    pub fn with_records<'a>(records: impl Iterator<Item = (u8, &'a [u8])>) -> Self {
        let world = SimWorld::with(SimOptions { faults: Faults::NONE, ..SimOptions::default() });
        let ring = world.ring_at([10, 0, 0, 1].into());
        let (mut journal, _) =
            storage::recover(&ring.disk(), &journal_options(), &mut Empty).expect("a new journal");
        for block in records.collect::<Vec<_>>().chunks(2) {
            for (kind, body) in block {
                journal.append(RecordKind(*kind), |out| out.extend_from_slice(body));
            }
            while journal.durable() < journal.appended() {
                let mut ops = Vec::new();
                journal.take_ops(Time::ZERO, &mut ops);
                for (token, op) in ops {
                    let Op::File(op) = op else { panic!("{op:?}") };
                    journal.complete(token, ring.disk().run(op));
                }
            }
        }
        Self(ring)
    }

    /// Flips a bit in the first segment.
    pub fn corrupt(&self, offset: u16) {
        self.0.disk().damage("journal/00000000.journal".as_ref(), offset.into());
    }

    /// Recovers a server named `n1`. `None` if it refuses to start.
    #[must_use]
    pub fn open(&self, is_replicated: bool) -> Option<Replica> {
        let mut accounts = Accounts::default();
        accounts.add(GLOBAL, true);
        let accounts = Arc::new(accounts);
        let options = Arc::new(JetStreamOptions {
            inbox_limits: ringmesh::jetstream::InboxLimits::default(),
            max_memory: 1 << 30,
            max_storage: 1 << 30,
            store_dir: PathBuf::new(),
            domain: String::new(),
            requires_domain_prefix: false,
            consumer_limits: ConsumerLimits::default(),
            is_replicated,
            server_name: "n1".into(),
            encryption: None,
        });
        let disk = Box::new(self.0.disk());
        let home = Rc::new(StoreDir { disk, journal: journal_options(), lock: None });
        let (now, mut bus) = (self.0.now(), Bus::default());
        let (mut jetstream, _) =
            JetStream::open(options, Arc::clone(&accounts), Rc::clone(&home), now).ok()?;
        jetstream.set_accounts(&accounts, &mut bus);
        jetstream.set_participation(Participation::Join, &mut bus);
        jetstream.serve(!is_replicated, &mut bus);
        Some(Replica { jetstream, bus, home, now })
    }
}

fn journal_options() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT_BYTES, ..JournalOptions::new("journal".into(), 1) }
}

/// A running server.
pub struct Replica {
    jetstream: JetStream,
    bus: Bus,
    home: Rc<StoreDir>,
    now: Time,
}

impl Replica {
    /// Runs turns that are one Raft tick apart. Disk operations complete between turns.
    ///
    /// # Panics
    /// If JetStream starts an operation that is not on a file.
    pub fn run(&mut self, turns: u8) {
        for _ in 0..turns {
            let mut ops = Vec::new();
            self.jetstream.end_turn(&mut self.bus);
            self.jetstream.take_ops(self.now, &mut ops);
            self.now = self.now + Duration::from_millis(100);
            self.jetstream.begin_turn(self.now);
            for (token, op) in ops {
                let Op::File(op) = op else { panic!("{op:?}") };
                self.jetstream.complete(token, self.home.disk.run(op));
            }
        }
    }

    /// Receives a replication message from another server.
    pub fn receive(&mut self, message: &[u8]) {
        self.deliver(AccountId::SYSTEM, "$RM.STREAMS", message);
    }

    /// Publishes, reads, acknowledges and deletes, if the server is serving.
    pub fn serve_clients(&mut self) {
        for (subject, payload) in REQUESTS {
            self.deliver(AccountId::GLOBAL, subject, payload.as_bytes());
            self.run(1);
        }
    }

    fn deliver(&mut self, account: AccountId, subject: &str, payload: &[u8]) {
        let matches = |it: &&Subscription| {
            it.account == account
                && ringmesh::base::subject::matches(&it.filter, subject.as_bytes())
        };
        let Some(found) = self.bus.0.iter().flatten().find(matches) else { return };
        let message = Delivered {
            subscription: found.id,
            account,
            subject: subject.as_bytes().into(),
            reply: Some(b"inbox"[..].into()),
            header_len: 0,
            body: [payload, b"\r\n"].concat().into(),
            requester: None,
            principal: ringmesh::auth::permissions::Principal::User,
            traced: None,
        };
        self.jetstream.handle(message, &mut self.bus);
    }
}

struct Subscription {
    account: AccountId,
    filter: Vec<u8>,
    id: u32,
}

/// Records subscriptions and drops all output.
#[derive(Default)]
struct Bus(Vec<Option<Subscription>>);

impl MessageBus for Bus {
    fn subscribe(&mut self, key: InterestKey<'_>, id: u32) -> SubscriptionId {
        self.0.push(Some(Subscription { account: key.account, filter: key.subject.to_vec(), id }));
        SubscriptionId::at(self.0.len() - 1)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.0[id.index()] = None;
    }

    fn has_interest(&mut self, _: AccountId, _: &[u8], _: Option<&[u8]>) -> bool {
        true
    }

    fn has_literal_interest(&self, _: AccountId, _: &[u8], _: Option<&[u8]>) -> bool {
        true
    }

    fn generation(&self, _: AccountId) -> u64 {
        0
    }

    fn publish(&mut self, _: &Message<'_>) -> PublishOutcome {
        PublishOutcome::Queued
    }

    fn record_trace_event(&mut self, _: u32, _: Option<Step>) {}
}

/// The visitor of a new journal.
struct Empty;

impl Visitor for Empty {
    fn record(&mut self, _: RecordLocation, _: RecordKind, _: &[u8]) -> Result<(), String> {
        Err("a new journal has no records".into())
    }

    fn lost(&mut self, _: Lost) {}
}
