//! The advisories of a full disk and of rejected API requests.

use std::sync::Arc;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::secrets::Secrets;
use ringmesh_ring::sim::SimRing;
use ringmesh_ring::{Completion, Outcome, Ring};
use ringmesh_routing::router::Delivered;
use ringmesh_storage::{Directory, Options};

use super::bus::TestBus;
use super::process::server_options;
use super::*;
use crate::bus::Subscription;
use crate::node::{JetStream, SealedStore, SharedState};

const OUT_OF_STORAGE: &str = "$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE";
const LIMIT_REACHED: &str = "$JS.EVENT.ADVISORY.API.LIMIT_REACHED";

struct Shard {
    sim: SimWorld,
    ring: SimRing,
    jetstream: JetStream,
    bus: TestBus,
}

impl Shard {
    fn start(free_bytes: Option<u64>) -> Self {
        let sim = SimWorld::with(SimOptions::default());
        let ring = sim.ring_at([10, 0, 0, 1].into());
        let (disk, now) = (Arc::new(ring.disk()), ring.now());
        let directory = Directory::open(disk, Options::new("store".into(), 1), 1).unwrap();
        let store = SealedStore::open(&directory, 0, now).unwrap();
        ring.disk().set_free_space(free_bytes);
        let (options, shard) = (Arc::new(server_options()), (SharedState::new(1, 1), ShardId(0)));
        let jetstream =
            JetStream::open(options, shard, store, "C", (Secrets::simulated(1), ring.clocks()))
                .unwrap();
        let mut bus = TestBus::default();
        bus.add_interest(OUT_OF_STORAGE);
        bus.add_interest(LIMIT_REACHED);
        Self { sim, ring, jetstream, bus }
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.sim.advance(Duration::from_millis(100));
            let (now, mut ops, mut done) = (self.ring.now(), Vec::new(), Vec::new());
            self.jetstream.begin_turn(self.ring.clocks());
            self.jetstream.poll(&mut self.bus);
            self.jetstream.end_turn(&mut self.bus);
            self.jetstream.take_ops(now, &mut ops);
            ops.into_iter().for_each(|(token, op)| self.ring.push(token, op));
            self.ring.turn(Duration::ZERO, &mut done).unwrap();
            for Completion { token, outcome } in done {
                let Outcome::File(outcome) = outcome else { panic!("{outcome:?}") };
                self.jetstream.complete(token, outcome);
            }
        }
    }

    fn reject_request(&mut self) {
        let message = Delivered {
            subscription: Subscription::Api.id(),
            account: AccountId::GLOBAL,
            subject: b"$JS.API.INFO".as_slice().into(),
            reply: None,
            header_len: 0,
            body: b"\r\n".as_slice().into(),
            requester: None,
            principal: Principal::User,
            traced: None,
        };
        self.jetstream.reject(message, &mut self.bus);
    }

    /// One field of each advisory on a subject.
    fn advisories(&self, subject: &str, field: &str) -> Vec<Value> {
        let sent = self.bus.sent.iter().filter(|message| message.subject == subject);
        sent.map(|message| serde_json::from_str::<Value>(&message.body).unwrap()[field].clone())
            .collect()
    }
}

#[test]
fn a_full_disk_is_announced_once() {
    let mut shard = Shard::start(Some(0));
    shard.run(30);
    let expected = ["io.nats.jetstream.advisory.v1.server_out_of_space"];
    assert_eq!(shard.advisories(OUT_OF_STORAGE, "type"), expected);
}

#[test]
fn rejected_requests_are_announced_in_batches() {
    let mut shard = Shard::start(None);
    for _ in 0..4 {
        shard.reject_request();
        shard.run(1);
    }
    shard.run(30);
    assert_eq!(shard.advisories(LIMIT_REACHED, "dropped"), [1, 3]);
    assert!(shard.advisories(OUT_OF_STORAGE, "type").is_empty());
}
