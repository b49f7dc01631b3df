//! One server's JetStream on a simulated disk and clock, with two tenant accounts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ShardId, SubscriptionId};
use ringmesh_base::jetstream::{JetStreamOptions, Peers};
use ringmesh_base::report::Step;
use ringmesh_base::secrets::Secrets;
use ringmesh_base::subject;
use ringmesh_jetstream::{JetStream, MessageBus, PublishOutcome, SealedStore, SharedState};
use ringmesh_ring::sim::{SimOptions, SimRing, SimWorld};
use ringmesh_ring::{Completion, Outcome, Ring};
use ringmesh_routing::router::{Delivered, InterestKey, InternalId, Message};
use ringmesh_storage::Directory;

use super::damage::Damage;

/// Turns after each input. Streams that feed each other may never become idle.
const TURNS_MAX: usize = 128;
/// Queued messages beyond which JetStream's own are dropped.
const QUEUE_MAX: usize = 256;

/// Stands in for the router. Clients subscribe to `in.>` and to all advisories.
#[derive(Default)]
struct Bus {
    subscriptions: BTreeMap<usize, Subscription>,
    next_id: usize,
    generation: u64,
    queue: VecDeque<Delivered>,
    received: Vec<Delivered>,
    /// Replication messages for other servers.
    outbound: Vec<Delivered>,
}

struct Subscription {
    account: AccountId,
    filter: Vec<u8>,
    id: InternalId,
}

impl Bus {
    fn subscribers(&self, account: AccountId, subject: &[u8]) -> Vec<InternalId> {
        let all =
            self.subscriptions.values().filter(|subscription| subscription.account == account);
        all.filter(|subscription| subject::matches(&subscription.filter, subject))
            .map(|subscription| subscription.id)
            .collect()
    }

    /// Returns whether JetStream subscribes to the message.
    fn enqueue(&mut self, message: &Delivered) -> bool {
        let ids = self.subscribers(message.account, &message.subject);
        self.queue.extend(ids.iter().map(|id| Delivered { subscription: *id, ..message.clone() }));

        !ids.is_empty()
    }
}

fn has_client(subject: &[u8]) -> bool {
    subject.starts_with(b"in.") || subject.starts_with(b"$JS.EVENT.")
}

impl MessageBus for Bus {
    fn subscribe(&mut self, key: InterestKey<'_>, id: InternalId) -> SubscriptionId {
        self.next_id += 1;
        self.generation += 1;
        let subscription = Subscription { account: key.account, filter: key.subject.to_vec(), id };
        self.subscriptions.insert(self.next_id, subscription);
        SubscriptionId::at(self.next_id)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.generation += 1;
        assert!(self.subscriptions.remove(&id.index()).is_some(), "unsubscribed twice");
    }

    fn has_interest(&mut self, account: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        has_client(subject) || !self.subscribers(account, subject).is_empty()
    }

    fn has_literal_interest(&self, account: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        has_client(subject) || !self.subscribers(account, subject).is_empty()
    }

    fn generation(&self, _: AccountId) -> u64 {
        self.generation
    }

    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        let header_len = message.header_len.unwrap_or(0);
        assert!(message.body[header_len as usize..].ends_with(b"\r\n"), "malformed body");
        let message = Delivered {
            subscription: InternalId::INTEREST_ONLY,
            account: message.account,
            subject: message.subject.to_vec().into(),
            reply: message.reply.map(|reply| reply.to_vec().into()),
            header_len,
            body: message.body.into(),
            principal: message.principal,
            requester: None,
            traced: None,
        };
        if message.account == AccountId::SYSTEM && message.subject.starts_with(b"$RM.") {
            self.outbound.push(message);
            return PublishOutcome::Queued;
        }
        let is_queued = self.queue.len() < QUEUE_MAX && self.enqueue(&message);
        let is_taken = is_queued || has_client(&message.subject);
        if message.subject.starts_with(b"in.") {
            self.received.push(message);
        }
        if is_taken { PublishOutcome::Queued } else { PublishOutcome::NoInterest }
    }

    fn record_trace_event(&mut self, _: u32, _: Option<Step>) {}
}

/// A message from a client.
#[derive(Clone, Copy, Default)]
pub struct Publish<'a> {
    /// Messages with an invalid subject or reply are dropped, as by the protocol parser.
    pub subject: &'a [u8],
    /// Responses are received only under `in.`.
    pub reply: Option<&'a [u8]>,
    /// The whole header block; empty for none.
    pub headers: &'a [u8],
    /// Without the trailing CR LF.
    pub payload: &'a [u8],
}

/// Drives JetStream as a shard does.
pub struct Harness {
    /// The two accounts.
    pub tenants: [AccountId; 2],
    world: SimWorld,
    ring: SimRing,
    jetstream: JetStream,
    bus: Bus,
    /// File operations that have not completed.
    in_flight: usize,
}

impl Default for Harness {
    fn default() -> Self {
        Self::start(SimWorld::with(SimOptions::default()), None).expect("an empty store")
    }
}

impl Harness {
    /// Starts a standalone server, or the cluster member with this number.
    pub(super) fn start(world: SimWorld, member: Option<u8>) -> Option<Self> {
        let (number, cluster) = member.map_or((0, ""), |number| (number, "c"));
        let mut accounts = Accounts::default();
        let tenants = ["A", "B"].map(|name| accounts.add(name, true));
        let accounts = Arc::new(accounts);
        let options = Arc::new(JetStreamOptions {
            max_memory: 16 << 20,
            max_storage: 16 << 20,
            domain: "hub".into(),
            server_name: format!("n{number}"),
            is_replicated: member.is_some(),
            max_outstanding_catchup: 1 << 20,
            failure_timeout: Duration::from_millis(700),
            ..JetStreamOptions::default()
        });
        let mut ring = world.ring_at([10, 0, 0, 1 + number].into());
        let (seed, now) = (ring.random_seed(), ring.now());
        let settings = ringmesh_storage::Options::tiny("store".into(), seed);
        let directory = Directory::open(Arc::new(ring.disk()), settings, 1).ok()?;
        let store = SealedStore::open(&directory, 0, now).ok()?;
        let shard = (SharedState::new(1, seed), ShardId::FIRST);
        let mut jetstream = JetStream::open(
            Arc::clone(&options),
            shard,
            store,
            cluster,
            (Secrets::simulated(seed), ring.clocks()),
        )
        .ok()?;
        let mut bus = Bus::default();
        jetstream.configure(&options, &accounts, cluster, &mut bus);
        let mut harness = Self { tenants, world, ring, jetstream, bus, in_flight: 0 };
        harness.advance(Duration::ZERO);
        Some(harness)
    }

    /// Crashes the server and recovers from its disk.
    ///
    /// # Panics
    /// If recovery fails.
    #[must_use]
    pub fn restart(self) -> Self {
        self.restart_damaged(std::iter::empty()).expect("recovery")
    }

    /// Crashes the server and damages its files. `None` if it then refuses to start.
    pub fn restart_damaged(self, damage: impl Iterator<Item = Damage>) -> Option<Self> {
        self.ring.kill();
        damage.for_each(|damage| damage.apply(&self.ring.disk()));
        Self::start(self.world, None)
    }

    /// Handles a packet from another server.
    pub fn receive_packet(&mut self, packet: &[u8]) {
        self.jetstream.handle_packet(&packet.to_vec().into());
    }

    /// Reports the names of the connected members.
    pub fn set_peers(&mut self, members: impl Iterator<Item = String>) {
        let peers = Peers { members: members.collect(), ..Peers::default() };
        self.jetstream.set_peers(peers, &mut self.bus);
    }

    /// Stops serving, as a shutdown does.
    pub fn stop(&mut self) {
        self.jetstream.stop(&mut self.bus);
    }

    /// Whether JetStream subscribes to a subject.
    #[must_use]
    pub fn is_subscribed(&self, account: AccountId, subject: &[u8]) -> bool {
        !self.bus.subscribers(account, subject).is_empty()
    }

    pub(super) fn take_outbound(&mut self) -> Vec<Delivered> {
        std::mem::take(&mut self.bus.outbound)
    }

    pub(super) fn take_received(&mut self) -> Vec<Delivered> {
        std::mem::take(&mut self.bus.received)
    }

    /// Publishes a message. Returns what clients receive under `in.` until JetStream is idle.
    pub fn publish(&mut self, account: AccountId, message: Publish<'_>) -> Vec<Delivered> {
        self.enqueue(account, message);
        self.advance(Duration::ZERO)
    }

    /// Queues a message for the next turn.
    pub fn enqueue(&mut self, account: AccountId, message: Publish<'_>) {
        let Publish { subject, reply, headers, payload } = message;
        if subject::is_valid_filter(subject) && reply.is_none_or(subject::is_valid_filter) {
            self.bus.enqueue(&Delivered {
                subscription: InternalId::INTEREST_ONLY,
                account,
                subject: subject.into(),
                reply: reply.map(Into::into),
                header_len: u32::try_from(headers.len()).expect("inputs are short"),
                body: [headers, payload, b"\r\n"].concat().into(),
                principal: Principal::User,
                requester: None,
                traced: None,
            });
        }
    }

    /// Publishes a request. Returns the payload of the first response.
    pub fn request(
        &mut self,
        account: AccountId,
        subject: &[u8],
        payload: &[u8],
    ) -> Option<String> {
        const INBOX: &[u8] = b"in.request";
        let request = Publish { subject, reply: Some(INBOX), headers: &[], payload };
        let mut received = self.publish(account, request).into_iter();
        let response =
            received.find(|message| message.account == account && *message.subject == *INBOX)?;
        let payload = &response.body[response.header_len as usize..response.body.len() - 2];
        Some(String::from_utf8_lossy(payload).into_owned())
    }

    /// Advances the clock. Returns what clients receive, like [`Self::publish`].
    pub fn advance(&mut self, duration: Duration) -> Vec<Delivered> {
        self.world.advance(duration);
        for _ in 0..TURNS_MAX {
            if self.turn() {
                break;
            }
            self.world.advance(Duration::from_millis(1));
        }
        self.take_received()
    }

    /// Returns whether JetStream is idle.
    pub(super) fn turn(&mut self) -> bool {
        let Self { ring, jetstream, bus, in_flight, .. } = self;
        jetstream.begin_turn(ring.clocks());
        jetstream.poll(bus);
        bus.queue.extend(jetstream.take_forwarded());
        for message in std::mem::take(&mut bus.queue) {
            jetstream.handle(message, bus);
            jetstream.take_visits();
        }
        jetstream.end_turn(bus);
        let (mut ops, mut completions) = (Vec::new(), Vec::new());
        jetstream.take_ops(ring.now(), &mut ops);
        jetstream.take_packets().for_each(drop);
        while let Some((number, _)) = jetstream.take_barrier() {
            jetstream.on_barrier(number);
        }
        *in_flight += ops.len();
        // A routed request retries after a few milliseconds.
        let has_timer =
            jetstream.next_deadline().is_some_and(|at| at <= ring.now() + Duration::from_millis(4));
        let is_idle = *in_flight == 0 && !has_timer && jetstream.is_idle();
        for (token, op) in ops {
            ring.push(token, op);
        }
        ring.turn(Duration::ZERO, &mut completions).expect("the simulated ring");
        let is_idle = is_idle && completions.is_empty() && bus.queue.is_empty();
        for Completion { token, outcome } in completions {
            let Outcome::File(outcome) = outcome else { panic!("{outcome:?}") };
            *in_flight -= 1;
            jetstream.complete(token, outcome);
        }
        is_idle
    }
}
