//! Two sides of a session, joined by connections that fail at any byte.

use std::collections::VecDeque;

use proptest::prelude::*;
use ringmesh_base::close::CloseReason;
use ringmesh_base::report::LinkHealth;
use ringmesh_proto::resume::Secret;
use ringmesh_ring::Batch;

use super::*;

const WINDOW: Duration = Duration::from_secs(30);
const TICKET: Ticket = Ticket { shard: 0, slot: 1, secret: Secret([7; 16]) };
const RESET: CloseReason = CloseReason::ReadError;
const STALE: CloseReason = CloseReason::StaleConnection;

fn at(millis: u64) -> Time {
    Time::ZERO + Duration::from_millis(millis)
}

/// One side, with what its protocol has written and read.
struct Side {
    session: Resumable,
    pool: Pool,
    queued: VecDeque<Segment>,
    /// The output that is on its way to the other side.
    wire: Vec<u8>,
    written: Vec<u8>,
    read: Vec<u8>,
}

impl Side {
    /// A side whose `+OK SESSION` has arrived, and that has the peer's.
    fn new(role: Role) -> Self {
        let mut session = Resumable::new(
            Recovery::new(role, WINDOW, Duration::ZERO, 0.5, at(0)),
            TICKET,
            Vec::new(),
        );
        assert!(!session.can_resume());
        assert!(session.on_start(WINDOW) && session.switch_input() && !session.on_start(WINDOW));
        let (pool, queued, wire, written, read) = Default::default();
        let mut side = Self { session, pool, queued, wire, written, read };
        side.send(1);
        let line = side.wire.iter().position(|byte| *byte == b'\n').unwrap();
        side.wire.drain(..=line);
        side
    }

    fn write(&mut self, len: usize, is_shared: bool) {
        let offset = self.written.len();
        let byte = |at: usize| (at * 31 + at / 251).to_le_bytes()[0];
        self.written.extend((offset..offset + len).map(byte));
        let bytes = &self.written[offset..];
        self.queued.push_back(if is_shared {
            let mut block = self.pool.payload(len + 3);
            Arc::get_mut(&mut block).unwrap().extend_from_slice(&[b"pad", bytes].concat());
            Segment::Shared { block, start: 3, end: u32::try_from(len + 3).unwrap() }
        } else {
            let mut block = self.pool.block(len);
            block.extend_from_slice(bytes);
            Segment::Own(block)
        });
    }

    /// Sends a frame of up to `count` segments. Returns whether there was one.
    fn send(&mut self, count: usize) -> bool {
        let count = if self.session.takes_output() { count.min(self.queued.len()) } else { 0 };
        let mut segments: Vec<_> = self.queued.drain(..count).collect();
        self.session.frame(&mut self.pool, 5_000, &mut segments);
        segments.iter().for_each(|segment| self.wire.extend_from_slice(segment.as_slice()));
        let has_sent = !segments.is_empty();
        self.pool.recycle(Batch::new(segments));
        has_sent
    }

    fn receive(&mut self, from: &mut Self, len: usize) -> Result<(), SessionError> {
        let bytes: Vec<u8> = from.wire.drain(..len.min(from.wire.len())).collect();
        let mut input = &bytes[..];
        while let Some(data) = self.session.next_data(&mut self.pool, &mut input)? {
            self.read.extend_from_slice(data);
        }
        assert!(input.is_empty() && from.written.starts_with(&self.read));
        Ok(())
    }
}

struct Pair {
    dials: Side,
    accepts: Side,
}

impl Pair {
    fn new() -> Self {
        Self { dials: Side::new(Role::Dials), accepts: Side::new(Role::Waits) }
    }

    fn sides(&mut self, is_dialling: bool) -> (&mut Side, &mut Side) {
        let Self { dials, accepts } = self;
        if is_dialling { (dials, accepts) } else { (accepts, dials) }
    }

    /// Replaces the connection, after `failures` attempts whose `+OK RESUMED` is lost.
    fn resume(&mut self, failures: usize) -> Result<(), SessionError> {
        let Self { dials, accepts } = self;
        dials.session.recovery.on_loss(at(0), RESET);
        let mut response = None;
        for _ in 0..=failures {
            accepts.session.admit(&dials.session.claim(at(0)).unwrap()).unwrap();
            accepts.session.recovery.on_loss(at(0), RESET);
            response = accepts.session.reconnect(&mut accepts.pool, at(0), None)?;
        }
        dials.wire.clear();
        accepts.wire.clear();
        let Some(SessionLine::Resumed { offset }) = response else { panic!("{response:?}") };
        dials.session.reconnect(&mut dials.pool, at(0), Some(offset)).map(drop)
    }

    fn settle(&mut self) -> Result<(), SessionError> {
        loop {
            self.dials.receive(&mut self.accepts, usize::MAX)?;
            self.accepts.receive(&mut self.dials, usize::MAX)?;
            if !(self.dials.send(4) | self.accepts.send(4)) {
                return Ok(());
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write { len: usize, is_shared: bool },
    Send { count: usize },
    Receive { len: usize },
    Lose,
    Resume { failures: usize },
    Trim { bytes: usize },
}

fn steps(trims: bool) -> impl Strategy<Value = Vec<(bool, Step)>> {
    let len = || prop_oneof![3 => 1..40_usize, 2 => 1..3_000_usize, 1 => 1..70_000_usize];
    let step = prop_oneof![
        6 => (len(), any::<bool>()).prop_map(|(len, is_shared)| Step::Write { len, is_shared }),
        6 => (0..4_usize).prop_map(|count| Step::Send { count }),
        6 => len().prop_map(|len| Step::Receive { len }),
        1 => Just(Step::Lose),
        2 => (0..3_usize).prop_map(|failures| Step::Resume { failures }),
        1 => len().prop_map(move |len| Step::Trim { bytes: if trims { len } else { usize::MAX } }),
    ];
    prop::collection::vec((any::<bool>(), step), 0..120)
}

/// Plays the steps on a session that has already carried `offset` bytes in each direction.
fn play(offset: u64, steps: Vec<(bool, Step)>) -> Result<(), SessionError> {
    let mut pair = Pair::new();
    pair.settle()?;
    for Side { session, .. } in [&mut pair.dials, &mut pair.accepts] {
        session.replay = ReplayBuffer::at(offset);
        session.received = offset;
        session.reported = offset;
    }
    for (is_dialling, step) in steps {
        let (side, other) = pair.sides(is_dialling);
        match step {
            Step::Write { len, is_shared } => side.write(len, is_shared),
            Step::Send { count } => drop(side.send(count)),
            Step::Receive { len } => side.receive(other, len)?,
            Step::Lose => drop(side.session.recovery.on_loss(at(0), RESET)),
            Step::Trim { bytes } => side.session.trim(&mut side.pool, bytes),
            Step::Resume { failures } => pair.resume(failures)?,
        }
    }
    pair.resume(0)?;
    pair.settle()?;
    for is_dialling in [true, false] {
        let (side, other) = pair.sides(is_dialling);
        assert!(side.written == other.read);
        assert_eq!(side.session.recovery.fault_since(), None);
        // A heartbeat acknowledges the rest.
        other.session.is_header_due = true;
        other.send(0);
        side.receive(other, usize::MAX)?;
        let held = [side.session.retained_bytes(), side.session.own_bytes()];
        assert_eq!((held, side.pool.shared_bytes_in_use()), ([0, 0], 0));
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn every_byte_arrives_once_and_in_order(steps in steps(false)) {
        play(0, steps).unwrap();
    }

    /// At 10 GB a second, a link carries 2^61 bytes in seven years.
    #[test]
    fn an_old_session_resumes_like_a_new_one(steps in steps(false), is_oldest: bool) {
        play((if is_oldest { 1 << 61 } else { 1 << 32 }) - 1000, steps).unwrap();
    }

    #[test]
    fn trimmed_output_ends_the_session_instead_of_leaving_a_gap(steps in steps(true)) {
        let is_expected = matches!(play(0, steps), Ok(()) | Err(SessionError::Trimmed { .. }));
        prop_assert!(is_expected);
    }

    #[test]
    fn no_input_panics(input in prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..200)) {
        let Side { mut session, mut pool, .. } = Side::new(Role::Waits);
        let mut input = &input[..];
        while let Ok(Some(_)) = session.next_data(&mut pool, &mut input) {}
    }
}

#[test]
fn bulk_output_is_shared_and_acknowledged_without_a_heartbeat() {
    let mut pair = Pair::new();
    for _ in 0..50 {
        pair.dials.write(60_000, false);
        pair.settle().unwrap();
        assert_eq!(pair.dials.session.own_bytes(), 0);
        assert!(pair.dials.session.retained_bytes() < ACKNOWLEDGE_BYTES);
    }
}

#[test]
fn offsets_outside_what_was_sent_are_errors() {
    for offset in [99, 301, u64::MAX >> 2] {
        let expected = Err(SessionError::WrongOffset { offset, acknowledged: 100, sent: 300 });
        let mut side = Side::new(Role::Dials);
        side.write(300, false);
        side.send(1);
        let Side { mut session, mut pool, .. } = side;
        let mut report = |received| {
            let mut frame = Vec::new();
            Header { received, ..Header::default() }.encode(&mut frame);
            session.next_data(&mut pool, &mut &frame[..]).map(drop)
        };
        assert_eq!([report(100), report(offset)], [Ok(()), expected]);
        session.recovery.on_loss(at(0), RESET);
        assert_eq!(session.reconnect(&mut pool, at(0), Some(offset)).map(drop), expected);
    }
}

#[test]
fn claims_need_the_secret_and_a_later_attempt() {
    let mut session = Side::new(Role::Waits).session;
    let guessed = Ticket { secret: Secret([8; 16]), ..TICKET };
    assert_eq!(session.admit(&Claim { ticket: guessed, attempt: 9 }), Err(Refusal::Unknown));
    assert_eq!(session.admit(&Claim { ticket: TICKET, attempt: 2 }), Ok(()));
    assert_eq!(session.admit(&Claim { ticket: TICKET, attempt: 2 }), Err(Refusal::Superseded));
    let claim = Claim { ticket: TICKET, attempt: 3 };
    assert_eq!(Side::new(Role::Dials).session.admit(&claim), Err(Refusal::Unknown));
    session.end();
    assert_eq!(session.admit(&claim), Err(Refusal::Unknown));
}

#[test]
fn a_side_that_closes_ends_the_session_on_both() {
    let mut pair = Pair::new();
    pair.accepts.session.end();
    pair.settle().unwrap();
    assert!(!pair.accepts.session.can_resume() && !pair.dials.session.can_resume());
}

#[test]
fn a_closing_peer_is_suspected_while_its_backlog_arrives() {
    let Pair { mut dials, mut accepts } = Pair::new();
    (0..2).for_each(|_| dials.write(1000, false));
    dials.session.end();
    assert_eq!(accepts.session.health(), LinkHealth::Connected);
    while dials.send(1) {
        accepts.receive(&mut dials, usize::MAX).unwrap();
        assert_eq!(accepts.session.health(), LinkHealth::Suspected);
    }
    assert_eq!(accepts.read.len(), 2000);
}

/// A pair whose clocks run. Every attempt fails at once.
struct Timed {
    pair: Pair,
    millis: u64,
    /// Whether output arrives: from the dialling side, and from the accepting side.
    passes: [bool; 2],
    /// Whether the accepting side reads.
    is_reading: bool,
    /// What was due on the dialling side besides attempts, and when.
    dues: Vec<(u64, Due)>,
    attempts: Vec<u64>,
    frames: usize,
}

impl Timed {
    fn new() -> Self {
        let (dues, attempts) = Default::default();
        Self {
            pair: Pair::new(),
            millis: 0,
            passes: [true; 2],
            is_reading: true,
            dues,
            attempts,
            frames: 0,
        }
    }

    fn recovery(&mut self) -> &mut Recovery {
        &mut self.pair.dials.session.recovery
    }

    fn health(&self) -> [LinkHealth; 2] {
        [&self.pair.dials, &self.pair.accepts].map(|side| side.session.recovery.health())
    }

    fn run_until(&mut self, end: u64) {
        while self.millis < end && !matches!(self.dues.last(), Some((_, Due::Expiry(_)))) {
            let now = at(self.millis);
            for (is_dialling, passes) in [true, false].into_iter().zip(self.passes) {
                let (side, other) = self.pair.sides(is_dialling);
                side.session.take_timer(now);
                let due = side.session.on_timer(now, is_dialling || self.is_reading);
                self.frames += usize::from(side.send(4));
                side.session.take_timer(now);
                if passes && (self.is_reading || !is_dialling) && !side.wire.is_empty() {
                    other.session.on_input(now);
                    other.receive(side, usize::MAX).unwrap();
                }
                match due.filter(|_| is_dialling) {
                    Some(Due::Attempt) => {
                        side.session.recovery.on_attempt_ended();
                        self.attempts.push(self.millis);
                    }
                    Some(due) => self.dues.push((self.millis, due)),
                    None => {}
                }
            }
            self.millis += 10;
        }
    }
}

#[test]
fn a_failed_link_closes_after_a_second_or_at_a_refusal() {
    type Sign = fn(&mut Recovery);
    let cases: [(Sign, u64); 3] = [
        (|_| {}, 1_000),
        (|recovery| recovery.on_refusal(at(0)), 0),
        (|recovery| assert!(recovery.on_other_server(at(500))), 1_000),
    ];
    for (sign, end) in cases {
        let mut timed = Timed { passes: [false; 2], ..Timed::new() };
        assert!(timed.recovery().on_loss(at(0), RESET) && !timed.recovery().on_loss(at(0), STALE));
        sign(timed.recovery());
        timed.run_until(60_000);
        assert_eq!(timed.dues, [(end, Due::Expiry(RESET))]);
        assert!(timed.attempts.len() < 25);
        assert!(timed.attempts.last().unwrap_or(&0) + 100 >= end);
    }
}

#[test]
fn a_handshake_that_has_reached_the_peer_may_finish() {
    let mut timed = Timed { passes: [false; 2], ..Timed::new() };
    timed.pair.dials.write(1, false);
    timed.run_until(4_000);
    assert!(timed.pair.dials.session.claim(at(4_000)).is_some());
    timed.recovery().on_loss(at(4_000), RESET);
    timed.run_until(7_000);
    timed.recovery().on_attempt_ended();
    timed.run_until(8_000);
    assert_eq!(timed.dues, [(7_000, Due::Expiry(RESET))]);
}

#[test]
fn a_refused_probe_leaves_the_peer_time_for_a_handshake() {
    for (round_trip, end) in [(0, 50), (40, 170), (600, 1_600)] {
        let [window, round_trip] = [30_000, round_trip].map(Duration::from_millis);
        let mut recovery = Recovery::new(Role::Probes, window, round_trip, 0.0, at(0));
        recovery.on_loss(at(0), RESET);
        recovery.on_refusal(at(0));
        recovery.on_refusal(at(20));
        assert_eq!(recovery.poll(at(end - 1)), Some(Due::Attempt));
        assert_eq!(recovery.poll(at(end)), Some(Due::Expiry(RESET)));
    }
}

#[test]
fn silence_ends_a_session_only_if_another_server_answers() {
    let mut timed = Timed { passes: [false; 2], ..Timed::new() };
    timed.pair.dials.write(1, false);
    timed.run_until(300_000);
    assert!(timed.recovery().on_other_server(at(300_000)));
    timed.run_until(310_000);
    assert_eq!(timed.dues, [(30_000, Due::Search), (301_000, Due::Expiry(STALE))]);
}

#[test]
fn a_refusal_or_another_server_means_nothing_while_the_connection_exists() {
    let mut timed = Timed { passes: [false; 2], ..Timed::new() };
    timed.pair.dials.write(1, false);
    timed.run_until(5_000);
    timed.recovery().on_refusal(at(5_000));
    assert!(!timed.recovery().on_other_server(at(5_000)));
    timed.run_until(20_000);
    assert_eq!((timed.health()[0], &timed.dues[..]), (LinkHealth::Suspected, &[][..]));
}

#[test]
fn silence_counts_from_the_first_message_that_gets_no_reply() {
    let mut timed = Timed::new();
    timed.run_until(10_000);
    timed.passes = [false; 2];
    timed.pair.dials.write(1, false);
    timed.run_until(11_500);
    assert_eq!(timed.health()[0], LinkHealth::Connected);
    timed.run_until(41_000);
    assert_eq!((timed.attempts[0], &timed.dues[..]), (13_000, &[(40_000, Due::Search)][..]));
    timed.passes = [true; 2];
    timed.run_until(42_000);
    assert_eq!((timed.dues[1].1, timed.health()), (Due::Back, [LinkHealth::Connected; 2]));
    assert_eq!(timed.pair.dials.session.claim(at(42_000)), None);
}

#[test]
fn an_idle_link_exchanges_two_frames_in_half_a_window() {
    let mut timed = Timed::new();
    timed.run_until(301_000);
    assert_eq!((timed.frames, timed.attempts.len()), (40, 0));
    // A single message costs its acknowledgement and one early heartbeat.
    timed.pair.accepts.write(1, false);
    timed.run_until(310_000);
    assert_eq!((timed.frames, timed.health()), (44, [LinkHealth::Connected; 2]));
}

#[test]
fn a_connection_that_works_in_one_direction_is_replaced() {
    for passes in [[false, true], [true, false]] {
        let mut timed = Timed { passes, ..Timed::new() };
        for second in 1..=7 {
            timed.pair.accepts.write(1, false);
            timed.pair.dials.write(1, false);
            timed.run_until(second * 1_000);
        }
        assert_eq!(timed.health(), [LinkHealth::Suspected; 2], "{passes:?}");
        assert!(timed.pair.dials.session.claim(at(7_000)).is_some(), "{passes:?}");
    }
}

#[test]
fn a_peer_that_does_not_read_is_connected_but_makes_no_progress() {
    let mut timed = Timed::new();
    timed.pair.dials.write(1, false);
    timed.run_until(100);
    timed.is_reading = false;
    timed.pair.dials.write(1, false);
    timed.run_until(60_000);
    assert_eq!((timed.health(), timed.attempts.len()), ([LinkHealth::Connected; 2], 0));
    assert!(timed.recovery().progress_at() < at(1_000) && timed.recovery().heard_at() > at(59_000));
    timed.is_reading = true;
    timed.run_until(66_000);
    assert_eq!(timed.health()[0], LinkHealth::Connected);
    assert!(timed.recovery().progress_at() >= at(60_000));
}
