//! No turn grows with the data: each kind of state goes through its life at two sizes that differ a
//! hundredfold, and every turn must stay within the same multiple of the budget.
//!
//! A loop that forgot to report its work would pass that check. So each message id that a turn
//! loads or frees counts as work too, and so do the bytes that the turn writes to the log.

use ringmesh_base::ids::AccountId;

use super::*;
use crate::quotas::Resource;

const SIZES: [usize; 2] = [200, 20_000];
/// The budget of a turn, in subject visits. A smaller budget than usual keeps the sizes small.
const BUDGET: u64 = 4000;
/// Expiry has a fixed budget, eight times the budget above, and finishes the step that exceeds it.
const BUDGETS_PER_TURN: u64 = 10;
const VISITS_PER_ID: usize = 3;
const LOGGED_BYTES_PER_VISIT: usize = 4;
const HOUR: u64 = 3600 * SECOND;

/// A server whose turns are checked.
struct Metered {
    server: Server,
    size: usize,
    /// The counts at the end of the last turn.
    ids: usize,
    logged_bytes: usize,
}

impl Metered {
    fn new(config: &Value, size: usize) -> Self {
        let mut server = Server::new(config);
        server.process.jetstream.core.visits_max = BUDGET;
        Self { server, size, ids: 0, logged_bytes: 0 }
    }

    /// Publishes `size` messages. A `#` in the subject or the header stands for the message's
    /// number.
    fn fill(&mut self, subject: &str, header: &str) {
        for number in 0..self.size {
            let [subject, header] =
                [subject, header].map(|text| text.replace('#', &number.to_string()));
            self.publish(&subject, &header);
            if number % 100 == 99 {
                self.run("growing");
                self.server.process.bus.sent.clear();
            }
        }
        assert_eq!(self.messages(), self.size as u64);
    }

    fn publish(&mut self, subject: &str, header: &str) -> usize {
        let headers = format!("NATS/1.0\r\n{header}\r\n\r\n");
        self.server.process.send_with(subject.as_bytes(), &headers, "");
        self.server.process.last_request()
    }

    /// Stops the stream and loads it from its table, as a new leader does.
    fn change_leader(&mut self) {
        self.server.process.reload(0);
        // The old leader returns its quota at once.
        self.ids = 0;
        self.run("loading");
    }

    fn request(&mut self, api: &str, body: &Value) {
        self.server.request(api, body);
        self.run(api);
    }

    /// Lets an hour pass, and runs the timers until `is_done`.
    fn expire(&mut self, is_done: fn(&Self) -> bool) {
        self.server.sim.advance(Duration::from_nanos(HOUR));
        for _ in 0..self.size {
            self.server.sim.advance(Duration::from_millis(5));
            self.run("expiring");
            if is_done(self) {
                return;
            }
        }
        panic!("some of {} never expire", self.size);
    }

    fn run(&mut self, activity: &str) {
        for _ in 0..100_000 {
            let visited = self.server.turn();
            let Process { jetstream, logged_bytes, .. } = &mut self.server.process;
            let reported = visited + jetstream.core.visited_apart.take();
            let permit = jetstream.core.quotas.charge(AccountId::GLOBAL, Resource::MessageIds, 0);
            let observed = permit.account_total().abs_diff(self.ids) * VISITS_PER_ID
                + (*logged_bytes - self.logged_bytes) / LOGGED_BYTES_PER_VISIT;
            self.ids = permit.account_total();
            self.logged_bytes = *logged_bytes;
            assert!(
                reported.max(observed as u64) <= BUDGETS_PER_TURN * BUDGET,
                "{activity} at size {}: {reported} visits reported, {observed} observed",
                self.size
            );
            if self.server.process.is_idle() {
                return;
            }
        }
        panic!("the server never becomes idle");
    }

    fn messages(&self) -> u64 {
        self.server.process.jetstream.streams[0].messages.len()
    }

    /// The keys of message ids, TTLs and schedules in the stream's table.
    fn keys(&self) -> usize {
        let mut count = 0;
        self.server.process.jetstream.streams[0].messages.for_each(b"m", &mut |_, _| count += 1);
        count
    }
}

#[test]
#[ignore = "slow"]
fn message_ids() {
    for size in SIZES {
        let mut stream = Metered::new(&json!({"duplicate_window": HOUR}), size);
        stream.fill("s.a", "Nats-Msg-Id: #");
        stream.change_leader();
        let repeated = stream.publish("s.a", "Nats-Msg-Id: 150");
        stream.run("repeating");
        let expected = json!({"stream": "S", "seq": 151, "duplicate": true});
        assert_eq!(stream.server.response(repeated), Some(expected));
        stream.expire(|stream| stream.ids == 0 && stream.keys() == 0);
    }
}

#[test]
#[ignore = "slow"]
fn ttls() {
    for size in SIZES {
        let mut stream = Metered::new(&json!({"allow_msg_ttl": true}), size);
        stream.fill("s.a", "Nats-TTL: 1h");
        stream.change_leader();
        stream.expire(|stream| stream.messages() == 0);
        assert_eq!(stream.keys(), 0);
    }
}

#[test]
#[ignore = "slow"]
fn schedules_and_subjects() {
    for size in SIZES {
        let mut stream = Metered::new(&json!({"allow_msg_schedules": true}), size);
        stream.fill("s.plan.#", "Nats-Schedule: @every 1h\r\nNats-Schedule-Target: s.due");
        stream.change_leader();
        stream.request("STREAM.PURGE.S", &json!({"filter": "s.plan.*", "keep": size / 2}));
        assert_eq!(stream.keys(), size / 2);
        stream.request("STREAM.PURGE.S", &Value::Null);
        assert_eq!(stream.keys(), 0);
    }
}
