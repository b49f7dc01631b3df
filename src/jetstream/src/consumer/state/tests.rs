use ringmesh_base::ids::AccountId;
use serde_json::{Value, json};

use super::*;
use crate::codec;
use crate::quotas::{Quotas, Resource};

const SECOND: Duration = Duration::from_secs(1);

/// The clocks `seconds` after the start of a test.
fn clocks(seconds: u32) -> Clocks {
    let now = Time::ZERO + SECOND * (1_000_000 + seconds);
    Clocks { now, wall: WallTime::UNIX_EPOCH + SECOND * (1_700_000_000 + seconds) }
}

/// A configuration with explicit acknowledgements and an ack wait of 10 s, unless `fields` differ.
fn config(fields: &Value) -> ConsumerConfig {
    let mut config = json!({
        "ack_policy": "explicit", "ack_wait": 10_000_000_000_u64, "max_deliver": -1,
        "max_ack_pending": 1000,
    });
    config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    serde_json::from_value(config).unwrap()
}

fn state(fields: &Value) -> AckState {
    let account = Quotas::default().charge(AccountId::GLOBAL, Resource::MetadataBytes, 0);
    let config = config(fields);
    AckState::new(&config, &Options::of(&config), &account)
}

/// A state that has delivered these messages at the start.
fn delivered(fields: &Value, seqs: &[u64]) -> AckState {
    let mut state = state(fields);
    seqs.iter().for_each(|seq| state.deliver(*seq, 0));
    state
}

impl AckState {
    fn deliver(&mut self, seq: u64, seconds: u32) {
        let deliveries = if self.is_pending(seq) { self.delivery_count(seq) + 1 } else { 1 };
        self.apply(
            Change::Delivered { seq, deliveries, at: clocks(seconds).wall },
            clocks(seconds),
        );
    }

    fn ack(&mut self, seq: u64) {
        self.apply(Change::Acked { seq, at: clocks(0).wall }, clocks(0));
    }

    fn nak(&mut self, seq: u64, delay: Duration) {
        self.apply(Change::Delayed { seq, at: clocks(0).wall, delay }, clocks(0));
    }

    /// The consumer and stream sequence of the ack floor.
    fn floor(&self) -> (u64, u64) {
        (self.ack_floor.consumer_seq, self.ack_floor.stream_seq)
    }

    fn expired(&mut self, seconds: u32) -> Vec<u64> {
        std::iter::from_fn(|| self.expire_next(clocks(seconds).now)).collect()
    }
}

#[test]
fn the_ack_floor_stays_below_the_first_unacknowledged_message() {
    let mut state = delivered(&json!({"max_ack_pending": 3}), &[2, 5, 9]);
    assert!(state.is_full());
    for (seq, floor) in [(5, (0, 0)), (2, (2, 8)), (9, (3, 9))] {
        assert!(state.needs(seq, b"s"));
        state.ack(seq);
        assert_eq!(state.floor(), floor, "after {seq}");
        assert!(!state.needs(seq, b"s") && !state.is_full());
    }
    assert_eq!(state.next_deadline(), None);
}

#[test]
fn each_delivery_waits_for_its_step_of_the_backoff() {
    let mut state = delivered(&json!({"backoff": [1_000_000_000, 5_000_000_000_u64]}), &[1]);
    for due in [1, 6, 11] {
        assert_eq!((state.expired(due - 1), state.expired(due)), (vec![], vec![1]));
        assert_eq!(state.available(), 1);
        state.deliver(1, due);
        assert_eq!(state.available(), 0);
    }
    assert_eq!((state.delivery_count(1), state.delivered.consumer_seq), (4, 4));
}

#[test]
fn a_new_ack_wait_moves_deadlines_but_not_nak_delays() {
    let mut state = delivered(&json!({}), &[1, 2]);
    state.nak(2, SECOND * 20);
    let config = config(&json!({"ack_wait": 3_000_000_000_u64}));
    assert_eq!(state.configure(&config, &Options::default()), [Revision::AckWait]);
    assert_eq!(
        [1, 2, 3].map(|from| state.revise(Revision::AckWait, from)),
        [Some(1), Some(2), None]
    );
    assert_eq!([3, 19, 20].map(|seconds| state.expired(seconds)), [vec![1], vec![], vec![2]]);
}

#[test]
fn an_exhausted_message_makes_room_and_is_kept_until_it_is_acknowledged() {
    let mut state = delivered(&json!({"max_deliver": 1, "max_ack_pending": 1}), &[1]);
    assert!(state.has_reached_max_deliver(1));
    state.apply(Change::Exhausted { seq: 1 }, clocks(0));
    assert!(!state.is_full() && state.needs(1, b"s") && !state.is_drained());
    assert_eq!((state.floor(), state.next_deadline()), ((0, 0), None));
    state.ack(1);
    assert!(state.is_drained());
}

#[test]
fn a_failed_message_is_not_redelivered_whatever_its_worker_says() {
    let mut state = delivered(&json!({}), &[1]);
    state.apply(Change::Failed { seq: 1, at: clocks(0).wall, term: None }, clocks(0));
    state.nak(1, Duration::ZERO);
    state.revise(Revision::DeliverSubject, 0);
    assert_eq!((state.expired(1_000_000), state.available()), (vec![], 0));
    assert!(state.is_pending(1) && state.has_own_work(clocks(0).now));
    state.ack(1);
    assert!(state.is_drained() && !state.has_failed(1));
}

#[test]
fn a_successor_waits_for_the_rest_of_an_ack_wait_and_never_for_longer() {
    let leader = delivered(&json!({}), &[1]);
    let Clocks { now, wall } = clocks(4);
    let hour = SECOND * 3600;
    for (wall, left) in [(wall, 6), (wall.saturating_sub(hour), 10), (wall + hour, 0)] {
        // The monotonic clocks of two servers have nothing in common.
        let own = Clocks { now: now + hour * 24, wall };
        let mut successor = state(&json!({}));
        successor.restore(leader.progress(clocks(4)), own);
        assert_eq!(successor.next_deadline().unwrap() - own.now, SECOND * left);
    }
}

#[test]
fn a_backup_keeps_the_end_of_a_nak_delay() {
    for delay in [3, 60] {
        let mut original = delivered(&json!({}), &[1]);
        original.nak(1, SECOND * delay);
        let mut restored = state(&json!({}));
        restored.restore_backup(original.backup_progress(clocks(1)), clocks(2));
        assert_eq!(restored.next_deadline(), Some(clocks(delay).now));
    }
}

#[test]
fn any_checkpoint_and_the_encoded_changes_after_it_give_the_leaders_state() {
    let fields = json!({"max_deliver": 3});
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut leader, mut successor) = (state(&fields), state(&fields));
        let checkpoint_at = random.u32(..40);
        for second in 0..40 {
            let (seq, at) = (random.u64(1..=leader.cursor.next), clocks(second).wall);
            let deliveries = leader.delivery_count(seq) + 1;
            let change = match random.u8(..8) {
                0 => Change::Acked { seq, at },
                1 => Change::AckedUpTo { seq, at },
                2 => Change::Delayed { seq, at, delay: SECOND * random.u32(..3) },
                3 => Change::InProgress { seq, at },
                4 => Change::Exhausted { seq },
                5 if leader.is_pending(seq) => Change::Delivered { seq, deliveries, at },
                _ => Change::Delivered { seq: leader.cursor.next, deliveries: 1, at },
            };
            leader.apply(change, clocks(second));
            if second == checkpoint_at {
                successor.restore(leader.progress(clocks(second)), clocks(50));
            } else if second > checkpoint_at {
                successor.apply(codec::decode(&codec::encode(&change)).unwrap(), clocks(50));
            }
        }
        assert_eq!(successor.progress(clocks(50)), leader.progress(clocks(50)), "seed {seed}");
        assert!(successor.due.keys_from((Time::ZERO, 0)).eq(leader.due.keys_from((Time::ZERO, 0))));
        assert!(successor.redeliveries().eq(leader.redeliveries()));
    }
}
