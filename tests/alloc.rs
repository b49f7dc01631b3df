//! The data plane does not allocate in steady state.
//!
//! The test drives a shard on a real io_uring from the clients' thread and counts only allocations
//! inside a turn. Each case first warms up its pools and buffers. Without io_uring the test reports
//! SKIPPED.

#![expect(clippy::disallowed_types, reason = "the allocator counts in thread-locals")]
#![allow(clippy::print_stderr, reason = "what allocates is named")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_base::secrets::Secrets;
use ringmesh_base::subject::valid;
use ringmesh_conn::EngineOptions;
use ringmesh_ring::uring::{Uring, UringOptions};
use ringmesh_ring::{
    Batch, Clocks, Completion, Counters, Doorbell, Errno, Op, Ring, Socket, Time, Token,
};
use ringmesh_routing::mailbox;
use ringmesh_routing::outbound::PendingWatermarks;
use ringmesh_routing::router::{InterestKey, Router};
use ringmesh_routing::sublist::Owner;
use ringmesh_shard::event_loop::Shard;
use ringmesh_shard::{Engine, ParkingSlot, Shared, Wakeup};

/// An allocator that counts allocations on threads that opt in.
struct Counting;

thread_local! {
    static IS_COUNTED: Cell<bool> = const { Cell::new(false) };
    static COUNT: Cell<usize> = const { Cell::new(0) };
    static IS_WARM: Cell<bool> = const { Cell::new(false) };
    /// The bytes that were allocated and not freed.
    static HELD: Cell<isize> = const { Cell::new(0) };
}

fn count_resize(from: usize, to: usize) {
    if IS_COUNTED.get() {
        HELD.set(HELD.get() + to.cast_signed() - from.cast_signed());
    }
}

fn count_one() {
    if IS_COUNTED.get() {
        COUNT.set(COUNT.get() + 1);
        // Allocations of this code are not counted.
        IS_COUNTED.set(false);
        if IS_WARM.get() && std::env::var_os("WHERE").is_some() {
            eprintln!("{}", std::backtrace::Backtrace::force_capture());
        }
        IS_COUNTED.set(true);
    }
}

// SAFETY: every call is forwarded unchanged to the system allocator, and counting does not recurse.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_one();
        count_resize(0, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count_resize(layout.size(), 0);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_one();
        count_resize(layout.size(), size);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// A ring whose clock advances by a fixed step per turn. PINGs and buffer trimming allocate, and
/// with the real clock it would depend on the machine's load whether they fall into a measurement.
struct SteppedClock {
    uring: Uring,
    now: Time,
}

impl Ring for SteppedClock {
    fn now(&self) -> Time {
        self.now
    }

    fn clocks(&self) -> Clocks {
        Clocks { now: self.now, wall: self.uring.clocks().wall_at(self.now) }
    }

    fn clock(&self) -> Time {
        self.now
    }

    fn push(&mut self, token: Token, op: Op) {
        self.uring.push(token, op);
    }

    fn turn(&mut self, wait: Duration, done: &mut Vec<Completion>) -> std::io::Result<()> {
        self.now = self.now + Duration::from_micros(10);
        self.uring.turn(wait, done)
    }

    fn send_direct(&mut self, socket: Socket, batch: &Batch) -> (usize, Option<Errno>) {
        self.uring.send_direct(socket, batch)
    }

    fn counters(&self) -> Counters {
        self.uring.counters()
    }

    fn doorbell(&self) -> Doorbell {
        self.uring.doorbell()
    }

    fn random_seed(&mut self) -> u64 {
        self.uring.random_seed()
    }
}

/// A shard and its listen address.
struct Rig {
    shard: Shard<SteppedClock>,
    address: SocketAddr,
}

impl Rig {
    /// Starts a single-shard server; `None` if io_uring is unavailable.
    fn start() -> Option<Self> {
        if let Err(error) = ringmesh_ring::uring::probe() {
            ringmesh_test_support::skipped(&format!("what counts allocations: {error}"));
            return None;
        }
        let (listener, address) =
            ringmesh_ring::socket::listen(([127, 0, 0, 1], 0).into()).unwrap();
        let mut uring = Uring::new(UringOptions::default()).unwrap();
        let (mut boxes, _controls) = mailbox::connect(1);
        let (hash_requests, _) = mpsc::channel();
        let (seed, clocks) = (uring.random_seed(), uring.clocks());
        let (options, shared) = (Arc::new(EngineOptions::default()), Arc::new(Shared::default()));
        let engine = Engine::new(
            options,
            shared,
            boxes.remove(0),
            hash_requests,
            Secrets::simulated(seed),
            clocks,
        );
        let slots = vec![ParkingSlot::new(uring.doorbell())];
        let ring = SteppedClock { uring, now: clocks.now };
        let mut shard = Shard::new(ring, engine, slots, Wakeup::Inline);
        shard.listen(listener, mailbox::ListenerKind::Clients, 1);
        Some(Self { shard, address })
    }

    /// Runs one turn and counts its allocations.
    fn turn(&mut self) {
        IS_COUNTED.set(true);
        let turned = self.shard.turn(Duration::from_millis(1));
        IS_COUNTED.set(false);
        turned.unwrap();
    }

    /// Ends the short turns that follow a handshake, in which the pools' high-water marks depend on
    /// how the kernel fragments the input.
    fn end_short_turns(&mut self) {
        let ring = self.shard.ring_mut();
        ring.now = ring.now + Duration::from_millis(200);
    }

    /// Connects a client, sends `input` and waits for the response.
    fn client(&mut self, input: &str) -> Client {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_nonblocking(true).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut client = Client { stream, buffer: vec![0; 1 << 20] };
        let connect = r#"CONNECT {"verbose":false,"pedantic":false,"headers":true}"#;
        client.send(self, format!("{connect}\r\n{input}PING\r\n").as_bytes());
        let mut received = Vec::new();
        while !received.ends_with(b"PONG\r\n") {
            self.turn();
            received.extend_from_slice(client.read_some());
        }
        client
    }
}

struct Client {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Client {
    fn send(&mut self, rig: &mut Rig, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match self.stream.write(bytes) {
                Ok(count) => bytes = &bytes[count..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => rig.turn(),
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Reads the available bytes.
    fn read_some(&mut self) -> &[u8] {
        match self.stream.read(&mut self.buffer) {
            Ok(count) => &self.buffer[..count],
            Err(error) if error.kind() == ErrorKind::WouldBlock => &[],
            Err(error) => panic!("{error}"),
        }
    }
}

impl Client {
    /// Reads available bytes and deducts them from `missing`. On a slow machine they may include
    /// the server's first PING.
    fn read_towards(&mut self, missing: &mut usize) {
        let got = self.read_some().len();
        assert!(got <= *missing + "PING\r\n".len(), "{got} bytes instead of {missing}");
        *missing = missing.saturating_sub(got);
    }
}

/// The traffic of one round.
struct Round {
    /// Bytes to send.
    bytes: Vec<u8>,
    /// How many bytes each recipient gets.
    expected: usize,
}

/// Messages on these subjects, with the reply if there is one, for subscriptions with sid 1.
fn round(subjects: impl Iterator<Item = String>, reply: Option<&str>, size: usize) -> Round {
    let (mut bytes, mut expected) = (Vec::new(), 0);
    let reply = reply.map_or_else(String::new, |reply| format!("{reply} "));
    for subject in subjects {
        bytes.extend_from_slice(format!("PUB {subject} {reply}{size}\r\n").as_bytes());
        bytes.resize(bytes.len() + size, b'x');
        bytes.extend_from_slice(b"\r\n");
        expected += format!("MSG {subject} 1 {reply}{size}\r\n").len() + size + 2;
    }
    Round { bytes, expected }
}

/// Sends a round in writes of `chunk` bytes and waits until every subscriber has it.
fn play(rig: &mut Rig, from: &mut Client, to: &mut [Client], round: &Round, chunk: usize) {
    let mut missing: Vec<usize> = to.iter().map(|_| round.expected).collect();
    for bytes in round.bytes.chunks(chunk) {
        from.send(rig, bytes);
        rig.turn();
        for (client, missing) in to.iter_mut().zip(&mut missing) {
            client.read_towards(missing);
        }
    }
    while missing.iter().any(|missing| *missing > 0) {
        rig.turn();
        for (client, missing) in to.iter_mut().zip(&mut missing) {
            client.read_towards(missing);
        }
    }
}

const WARM_UP_ROUNDS: usize = 30;
const ROUNDS: usize = 60;

/// The number of allocations in `ROUNDS` calls, after some to warm up.
fn count(mut play: impl FnMut(usize)) -> usize {
    (0..WARM_UP_ROUNDS).for_each(&mut play);
    COUNT.set(0);
    IS_WARM.set(true);
    (WARM_UP_ROUNDS..WARM_UP_ROUNDS + ROUNDS).for_each(play);
    IS_WARM.set(false);
    COUNT.get()
}

/// The kernel decides how much input one turn gets, so a pool may reach its peak size only after
/// the warm-up. An allocation per message, turn or send shows in every attempt.
#[track_caller]
fn check(name: &str, fan_out: usize, chunk: usize, make: impl Fn(usize) -> Round) {
    const ATTEMPTS: usize = 10;
    let rounds: Vec<Round> = (0..WARM_UP_ROUNDS + ROUNDS).map(make).collect();
    let attempts = (0..ATTEMPTS).map(|_| allocations(&rounds, fan_out, chunk));
    let counts: Vec<usize> = attempts.take_while(|count| *count > 0).collect();
    assert!(counts.len() < ATTEMPTS, "{name}: {counts:?} allocations in {ROUNDS} rounds");
}

/// Plays the rounds on a new server, and counts the allocations after the warm-up.
fn allocations(rounds: &[Round], fan_out: usize, chunk: usize) -> usize {
    let Some(mut rig) = Rig::start() else { return 0 };
    let mut to: Vec<Client> = (0..fan_out).map(|_| rig.client("SUB > 1\r\n")).collect();
    let mut from = rig.client("");
    rig.end_short_turns();
    // A large fragmented message allocates once. Fragmentation depends on the kernel, so force it
    // here.
    play(&mut rig, &mut from, &mut to, &rounds[0], 20_000);
    count(|at| play(&mut rig, &mut from, &mut to, &rounds[at], chunk))
}

const SIZES: [usize; 4] = [16, 128, 1 << 10, 64 << 10];

/// Messages per round: fewer when large, so that the output for 64 subscribers fits the server's
/// pools.
fn messages(size: usize) -> usize {
    (40_000 / size).clamp(3, 100)
}

#[test]
fn a_stream_on_one_subject_allocates_nothing() {
    for size in SIZES {
        let same = |_| round((0..messages(size)).map(|_| "same".to_owned()), None, size);
        check(&format!("{size} B, 1:1"), 1, usize::MAX, same);
        check(&format!("{size} B, one by one"), 1, size + 40, same);
        check(&format!("{size} B, cut"), 1, 1000 + size / 4, same);
        check(&format!("{size} B to 64"), 64, usize::MAX, same);
    }
}

#[test]
fn a_thousand_subjects_in_rotation_allocate_nothing() {
    for size in SIZES {
        let rotating = |at: usize| {
            let first = at * messages(size);
            // Warm-up uses each subject three times; a subject is cached on its second use.
            let subjects = messages(size) * WARM_UP_ROUNDS / 3;
            let subject = |number: usize| format!("r.{:03}", number % subjects);
            round((first..first + messages(size)).map(subject), None, size)
        };
        check(&format!("{size} B, 1:1"), 1, usize::MAX, rotating);
        check(&format!("{size} B to 64"), 64, usize::MAX, rotating);
    }
}

#[test]
fn subjects_that_never_repeat_allocate_nothing() {
    for size in SIZES {
        let fresh = |at: usize| {
            let subject = |number: usize| format!("n.{at}.{number}");
            round((0..messages(size)).map(subject), None, size)
        };
        check(&format!("{size} B, 1:1"), 1, usize::MAX, fresh);
        check(&format!("{size} B to 64"), 64, usize::MAX, fresh);
    }
}

#[test]
fn requests_and_their_replies_allocate_nothing() {
    for size in SIZES {
        let Some(mut rig) = Rig::start() else { return };
        let mut asks = [rig.client("SUB _INBOX.a.* 1\r\n")];
        // The two members share a connection, which gets every request.
        let mut serves = [rig.client("SUB service workers 1\r\nSUB service workers 2\r\n")];
        rig.end_short_turns();
        let pairs: Vec<(Round, Round)> = (0..WARM_UP_ROUNDS + ROUNDS)
            .map(|at| {
                let reply = format!("_INBOX.a.{at}");
                let request = round(std::iter::once("service".to_owned()), Some(&reply), size);
                (request, round(std::iter::once(reply), None, size))
            })
            .collect();
        let counted = count(|at| {
            let (request, reply) = &pairs[at];
            play(&mut rig, &mut asks[0], &mut serves, request, usize::MAX);
            play(&mut rig, &mut serves[0], &mut asks, reply, usize::MAX);
        });
        assert_eq!(counted, 0, "{size} B: allocations in {ROUNDS} rounds");
    }
}

/// A pending request outlives the subscription of its queue member, and with it `max_subs`.
#[test]
#[ignore = "slow"]
fn pending_requests_do_not_keep_the_names_of_their_queue_groups() {
    const GROUPS: usize = 1000;
    // Both lengths are too long for statistics, which keep a bounded number of names.
    let held = [300, 3800].map(|len| {
        let mut rig = Rig::start()?;
        let mut asks = rig.client("");
        let before = HELD.get();
        for number in 0..GROUPS {
            let lines = format!("SUB s {number:0len$} 1\r\nPUB s r.{number} 0\r\n\r\nUNSUB 1\r\n");
            asks.send(&mut rig, lines.as_bytes());
            let mut missing = format!("MSG s 1 r.{number} 0\r\n\r\n").len();
            while missing > 0 {
                rig.turn();
                asks.read_towards(&mut missing);
            }
        }
        Some((HELD.get() - before) / GROUPS.cast_signed())
    });
    let [Some(short), Some(long)] = held else { return };
    assert!(long - short < 1000, "{short} and {long} bytes per request");
}

/// An idle account keeps its id and its sublist, but nothing that its traffic has allocated.
#[test]
fn accounts_that_lose_their_last_subscription_keep_no_buffers() {
    const ACCOUNTS: usize = 100;
    let marks = PendingWatermarks {
        high_water: usize::MAX,
        hard_high_water: usize::MAX,
        pause: usize::MAX,
        drop: usize::MAX,
        max: usize::MAX,
    };
    let mut accounts = Accounts::default();
    let ids: Vec<_> = (0..ACCOUNTS).map(|at| accounts.add(&format!("T{at}"), false)).collect();
    let mut router = Router::new(marks, Arc::new(accounts), 1);
    let subjects: Vec<_> = (0..20).map(|at| format!("orders.{at}")).collect();
    let owners = [Owner::Route(ConnSlot::of(Token::new(0, 0))), Owner::Shard(ShardId(1))];
    let set_interest = |router: &mut Router, account, weight| {
        for (subject, owner) in subjects.iter().zip(owners.iter().cycle()) {
            for queue in [None, Some(valid::name(b"workers"))] {
                let subject = valid::filter(subject.as_bytes());
                router.set_interest(*owner, InterestKey { account, subject, queue }, weight);
            }
        }
    };

    let before = HELD.get();
    IS_COUNTED.set(true);
    for account in ids {
        set_interest(&mut router, account, 1);
        // The cache admits a subject on its second lookup.
        for subject in subjects.iter().chain(&subjects) {
            assert!(router.has_interest(account, subject.as_bytes()));
        }
        set_interest(&mut router, account, 0);
    }
    IS_COUNTED.set(false);
    // The router's own tables have grown once, for all accounts.
    let held = (HELD.get() - before) / ACCOUNTS.cast_signed();
    assert!(held < 100, "{held} bytes per account");
}
