//! Consumers with many unacknowledged messages, and streams with many consumers.

use ringmesh_base::ids::AccountId;
use ringmesh_storage::Partition;

use super::*;
use crate::consumer::Consumer;
use crate::consumer::state::{Change, Progress};
use crate::quotas::Resource;
use crate::stream::table::{Key, PAGES};

const HOUR: u64 = 3600 * SECOND;
/// A state with this many messages is stored in pages.
const PAGED: u64 = 4500;

/// What a turn may change: pending messages, consumers, and bytes of the log. These are observed
/// from outside, so a loop that forgets to report its work exceeds them too.
const TURN_MAX: [usize; 3] = [5200, 260, 200_000];

impl Server {
    /// A server whose push consumer `C` has `count` pending messages, each on its own subject.
    fn with_pending(stream: &Value, consumer: &Value, count: u64) -> Self {
        let mut server = Self::new(stream);
        server.consumer("C", &push_config(consumer));
        for seq in 1..=count {
            server.process.send(&format!("s.{seq}"), "");
            if seq % 200 == 0 || seq == count {
                server.in_bounded_turns("growing", |_| {});
                server.process.bus.sent.clear();
            }
        }
        assert_eq!(server.counts()[0] as u64, count);
        server
    }

    /// The figures that [`TURN_MAX`] bounds.
    fn counts(&self) -> [usize; 3] {
        let Process { jetstream, logged_bytes, .. } = &self.process;
        let consumers = jetstream.iter().flat_map(|stream| stream.consumers.iter());
        let pending = consumers.map(|consumer| consumer.state.pending_count()).sum();
        let open: usize = jetstream.iter().map(|stream| stream.consumers.len()).sum();
        [pending, open + jetstream.core.closing.consumer_count(), *logged_bytes]
    }

    /// Calls `start`, and runs until the server is idle. Checks `start` and each turn.
    fn in_bounded_turns(&mut self, activity: &str, start: impl FnOnce(&mut Self)) {
        let mut before = self.counts();
        start(self);
        for turn in 0.. {
            let after = self.counts();
            assert_bounded(activity, before, after);
            if turn > 1 && self.process.is_idle() {
                return;
            }
            before = after;
            self.turn();
        }
    }

    fn restart_in_bounded_turns(self) -> Self {
        let mut server = self.restart();
        assert_bounded("starting", [0; 3], server.counts());
        server.in_bounded_turns("loading", |_| {});
        server
    }

    fn table(&self) -> Partition {
        self.process.jetstream.streams[0].messages.clone()
    }

    fn page_count(&self) -> usize {
        self.table().values_after(&[PAGES], &[], usize::MAX).len()
    }

    fn progress(&self) -> Progress {
        let jetstream = &self.process.jetstream;
        jetstream.streams[0].consumers[0].state.progress(jetstream.core.clocks())
    }

    /// Cuts the power while a task is unfinished, after its first effects have become durable.
    fn crash_in_task(mut self) -> Self {
        assert!(self.process.jetstream.streams[0].tasks.is_running());
        self.process.sync(&self.sim);
        self.restart_in_bounded_turns()
    }
}

fn assert_bounded(activity: &str, before: [usize; 3], after: [usize; 3]) {
    let is_bounded = (0..3).all(|index| before[index].abs_diff(after[index]) <= TURN_MAX[index]);
    assert!(is_bounded, "{activity}: from {before:?} to {after:?} in one turn");
}

fn push_config(fields: &Value) -> Value {
    let mut config = json!({"deliver_subject": "in.push", "max_ack_pending": -1, "ack_wait": HOUR});
    config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    config
}

#[test]
#[ignore = "slow"]
fn no_turn_grows_with_the_pending_messages() {
    for count in [200, 20_000] {
        let server = Server::with_pending(&json!({}), &json!({"ack_policy": "all"}), count);
        let mut server = server.restart_in_bounded_turns();
        server.in_bounded_turns("acknowledging", |server| server.ack("C", count / 2, ""));
        assert_eq!(server.progress().ack_floor.stream_seq, count / 2);
        let config = push_config(&json!({"ack_policy": "all", "ack_wait": HOUR / 4}));
        server.in_bounded_turns("expiring", |server| {
            server.request("CONSUMER.CREATE.S.C", &Server::consumer_request("C", &config));
            server.sim.advance(Duration::from_nanos(HOUR / 2));
        });
        server.in_bounded_turns("redelivering", |_| {});
        assert_eq!(server.take_deliveries("in.push").len() as u64, count / 2);
        server.in_bounded_turns("purging", |server| {
            _ = server.request("STREAM.PURGE.S", &Value::Null)
        });
        assert_eq!((server.counts()[0], server.page_count()), (0, 0));
        assert_eq!(server.progress().ack_floor.stream_seq, count);
    }
}

#[test]
#[ignore = "slow"]
fn no_turn_grows_with_the_number_of_consumers() {
    for count in [7, 700] {
        let mut server = Server::new(&json!({}));
        for number in 0..count {
            let name = format!("c{number:03}");
            let request = Server::consumer_request(&name, &json!({}));
            server.request(&format!("CONSUMER.CREATE.S.{name}"), &request);
        }
        server.run_until_idle();
        let mut server = server.restart_in_bounded_turns();
        assert_eq!(server.counts()[1], count);

        // The successor has the same slot and the same name as the deleted stream.
        let last = format!("c{:03}", count - 1);
        server.request(&format!("CONSUMER.MSG.NEXT.S.{last}"), &Value::Null);
        server.in_bounded_turns("deleting", |server| {
            server.request("STREAM.DELETE.S", &Value::Null);
            server.request("STREAM.CREATE.S", &Server::stream_config(&json!({})));
            let request = Server::consumer_request(&last, &json!({}));
            server.request(&format!("CONSUMER.CREATE.S.{last}"), &request);
        });
        assert!(server.take_sent("in.pull.")[0].body.contains("409 Consumer Deleted"));
        assert_eq!(server.counts()[1], 1);
    }
}

#[test]
#[ignore = "slow"]
fn pages_and_the_changes_after_them_give_the_leaders_state() {
    let fields = json!({"max_ack_pending": 10_000, "metadata": {"ringmesh.order_by": "subject"}});
    let mut server = Server::with_pending(&json!({}), &fields, PAGED);
    let mut random = fastrand::Rng::with_seed(1);
    let pages = server.page_count();
    for round in 1..=4 {
        for _ in 0..300 {
            let seq = random.u64(1..=PAGED);
            match random.u8(..6) {
                0 => server.ack("C", seq, "-NAK"),
                1 => server.ack("C", seq, "-NAK 1h"),
                2 => server.ack("C", seq, "+WPI"),
                3 => {
                    let jetstream = &mut server.process.jetstream;
                    jetstream.streams[0].consumers[0]
                        .record(&jetstream.core, Change::Exhausted { seq });
                }
                // The message waits in a backlog if its key is busy.
                _ => server.process.send(&format!("s.{}", seq / 10 * 10), ""),
            }
        }
        (round..PAGED).step_by(5).for_each(|seq| server.ack("C", seq - 1, ""));
        server.run_until_idle();
        let (table, info) = (server.table(), server.call("CONSUMER.INFO.S.C", &Value::Null));
        let seen = Consumer::inspect(&mut server.process.jetstream.core, &table, "S", "C").unwrap();
        for field in ["delivered", "ack_floor", "num_ack_pending", "num_redelivered"] {
            assert_eq!(seen[field], info[field], "a follower's {field}");
        }
        let expected = server.progress();
        server = server.restart_in_bounded_turns();
        assert!(server.progress() == expected, "round {round}");
    }
    assert!((1..pages * 2 / 3).contains(&server.page_count()), "pages merge as they empty");
}

#[test]
#[ignore = "slow"]
fn the_next_leader_finishes_what_a_crash_has_interrupted() {
    let stream = json!({"retention": "interest"});
    let mut server = Server::with_pending(&stream, &json!({"ack_policy": "all"}), PAGED);
    server.ack("C", 2000, "");
    let mut server = server.crash_in_task();
    assert_eq!((server.progress().ack_floor.stream_seq, server.seqs()[0]), (2000, 2001));

    server.process.jetstream.core.visits_max = 0;
    server.request("CONSUMER.DELETE.S.C", &Value::Null);
    assert!(server.page_count() > 0);
    assert_eq!(server.crash_in_task().page_count(), 0);
}

#[test]
#[ignore = "slow"]
fn a_long_start_list_is_stored_in_pages() {
    let mut server = Server::new(&json!({}));
    server.publish((1..=PAGED).map(|seq| format!("s.{seq}")));
    server.consumer("C", &json!({"deliver_policy": "last_per_subject", "filter_subject": "s.*"}));
    assert!(server.page_count() > 1);
    server.call("STREAM.PURGE.S", &json!({"seq": 1501}));
    assert_eq!(server.pull("C", 300).last(), Some(&(1800, 1)));
    let server = server.restart_in_bounded_turns();
    assert!(server.progress().listed.into_iter().eq(1801..=PAGED));
}

#[test]
fn a_stream_with_an_invalid_delivery_state_serves_nothing() {
    let mut server = Server::with_pending(&json!({}), &json!({}), 1);
    server.table().put(&Key::Progress("C").encode(), b"\xff");
    server.run_until_idle();
    let mut server = server.restart();
    let info = server.request("CONSUMER.INFO.S.C", &Value::Null);
    server.run();
    assert_eq!((server.response(info), server.take_deliveries("in.push")), (None, vec![]));
    let Process { jetstream, bus, .. } = &mut server.process;
    assert!(jetstream.stop_invalid(jetstream.streams[0].group, bus).is_some());
}

#[test]
fn deliveries_wait_while_the_accounts_state_is_full() {
    let mut server = Server::with_pending(&json!({}), &json!({}), 2);
    let (account, resource) = (AccountId::GLOBAL, Resource::PendingBytes);
    let quotas = &mut server.process.jetstream.core.quotas;
    assert!((100..150).contains(&quotas.used(account, resource)));
    let others = quotas.charge(account, resource, quotas.free(account, resource));
    server.publish(["s.a"; 3]);
    assert_eq!(server.take_deliveries("in.push"), []);
    server.ack("C", 1, "");
    server.run_until_idle();
    assert_eq!(server.take_deliveries("in.push"), [(3, 1)]);
    server.consumer("D", &json!({}));
    assert_eq!(server.pull("D", 9), [(1, 1)], "every consumer may have one message");
    drop(others);
    server.advance(2 * SECOND);
    assert_eq!(server.take_deliveries("in.push"), [(4, 1), (5, 1)]);
    server.call("STREAM.PURGE.S", &Value::Null);
    assert_eq!(server.process.jetstream.core.quotas.used(account, resource), 0);
}
