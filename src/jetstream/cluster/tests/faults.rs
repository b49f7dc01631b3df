//! Membership changes across restarts, corrupt replicas, and compaction in a group.

use ring::file::Disk;

use super::*;
use crate::base::fields::Fields;

const SECONDS_5: Duration = Duration::from_secs(5);

impl Cluster {
    fn reboot(&mut self, number: u8) {
        self.servers.remove(&number).unwrap().ring.kill();
        self.restart(number);
    }

    fn is_healthy(&self, number: u8) -> bool {
        self.servers[&number].jetstream.replication_error().is_empty()
    }

    fn segments(&self, number: u8) -> Vec<PathBuf> {
        let names = self.servers[&number].ring.disk().list("journal".as_ref()).unwrap();
        names.iter().map(|name| PathBuf::from("journal").join(name)).collect()
    }

    /// Flips a bit in a stored payload.
    fn corrupt(&self, number: u8, payload: &str) {
        let disk = self.servers[&number].ring.disk();
        let find = |path: PathBuf| {
            Some((memchr::memmem::find(&disk.content(&path), payload.as_bytes())?, path))
        };
        let (offset, path) = self.segments(number).into_iter().find_map(find).unwrap();
        disk.damage(&path, offset);
    }

    fn transfer_leadership(&mut self, to: u8) {
        let request = format!(r#"{{"placement":{{"preferred":"n{to}"}}}}"#);
        self.run_until("the leadership transfer", |it| {
            it.ask("$JS.API.STREAM.LEADER.STEPDOWN.S", &request);
            it.run(Duration::from_millis(20));
            it.servers[&to].leads()
        });
    }

    /// Server 3 is quarantined and cut off. It must not complete a quorum until it is resynced.
    fn expect_quarantine_then_resync(&mut self) {
        self.run(Duration::from_millis(50));
        assert!(self.servers[&3].jetstream.replication_error().contains("quarantined"));
        self.cut = 1;
        for _ in 0..2 {
            self.run(SECONDS_5);
            assert!(!self.servers.values().any(Server::leads), "the corrupt replica voted");
            assert!(!self.is_healthy(3));
            self.reboot(3);
        }
        self.cut = 0;
        self.run_until("the resync", |it| it.is_healthy(3));
        self.check();
        self.cut = 1;
        self.reboot(3);
        assert!(!self.servers[&3].lost_records, "the corruption outlived the resync");
        assert!(self.call("s.a", "acknowledged by 2 and 3").contains("\"seq\""));
        self.cut = 0;
        self.check();
    }

    /// Interleaves small messages that stay with large ones that a limit evicts.
    fn churn(&mut self, rounds: usize) {
        for round in 0..rounds {
            (0..8).for_each(|_| _ = self.ask("s.a", &round.to_string()));
            self.ask("t", &"x".repeat(15_000));
            self.run(Duration::from_millis(2));
        }
    }
}

fn with_messages(seed: u64) -> Cluster {
    let mut cluster = Cluster::with_stream(seed);
    for number in 1..=9 {
        cluster.call("s.a", &format!("payload {number}"));
    }
    cluster.call(PULL, "5");
    cluster.expects_corruption = true;
    cluster
}

#[test]
fn membership_changes_survive_a_restart_right_after_catch_up() {
    for delay in [0, 1, 2, 3, 500] {
        let mut cluster = Cluster::with_stream(delay);
        cluster.cut = 3;
        cluster.restart(4);
        cluster.restart(5);
        cluster.run(SECONDS_5);
        cluster.call("s.a", "x");
        cluster.cut = 0;
        while !are_equal(&mut cluster) {
            cluster.run(Duration::from_millis(1));
        }
        cluster.run(Duration::from_millis(delay));
        cluster.cut = 3;
        cluster.reboot(3);
        cluster.run(Duration::from_millis(10));
        if are_equal(&mut cluster) {
            // Quorums overlap only between configurations that differ by one voter.
            assert!(cluster.votes() >= if delay < 500 { 4 } else { 5 }, "after {delay} ms");
        }
        cluster.cut = 0;
        cluster.run_until("five voters everywhere", |it| it.votes() == 5);
    }
}

#[test]
fn corruption_found_at_startup_quarantines_the_replica() {
    let mut cluster = with_messages(1);
    cluster.corrupt(3, "payload 2");
    cluster.cut = 3;
    cluster.reboot(3);
    cluster.expect_quarantine_then_resync();
}

#[test]
fn corruption_found_by_a_read_deposes_the_leader() {
    let mut cluster = with_messages(2);
    // The restart empties the block cache.
    cluster.reboot(3);
    cluster.transfer_leadership(3);
    cluster.corrupt(3, "payload 2");
    cluster.ask("$JS.API.STREAM.MSG.GET.S", r#"{"seq":2}"#);
    cluster.cut = 3;
    cluster.expect_quarantine_then_resync();
}

#[test]
fn an_entry_that_cannot_be_applied_is_not_acknowledged() {
    for kind in [99, Kind::Message as u64, Kind::Vote as u64] {
        let mut cluster = with_messages(kind);
        cluster.cut = 3;
        let server = cluster.servers.get_mut(&3).unwrap();
        let group = server.jetstream.group.as_ref().unwrap();
        let (from, (index, term)) = (number_of("n1"), group.member().unwrap().last());
        let (mut record, mut append) = (Vec::new(), Vec::new());
        Fields(&mut record).number(kind).bytes(&[1]);
        let header = [0, group.id, from, term, term, index].into_iter().chain([0; 9]);
        for number in header.chain([1, 0, term, index + 1, 0]) {
            Fields(&mut append).number(number);
        }
        Fields(&mut append).bytes(&record);
        let body = Envelope { group: group.number, from, text: PeerMessage::Log(&append) }.encode();
        assert!(server.hand(AccountId::SYSTEM, protocol::ALL.as_bytes(), None, &body));
        for _ in 0..20 {
            server.turn();
            cluster.sim.advance(Duration::from_millis(1));
        }
        for (_, body) in &server.world.messages {
            assert!(matches!(
                Envelope::decode(body).unwrap().text,
                PeerMessage::CatchUpRequest(_, 0, 0)
            ));
        }
        cluster.expect_quarantine_then_resync();
    }
}

#[test]
fn compaction_finishes_across_leader_changes_and_leaves_the_group_idle() {
    let mut cluster = Cluster::with_stream(3);
    cluster.call("$JS.API.STREAM.CREATE.T", r#"{"name":"T","subjects":["t"],"max_msgs":40}"#);
    for leader in [2, 3, 1, 2] {
        cluster.churn(60);
        cluster.transfer_leadership(leader);
    }
    // With an empty block cache, this follower has to read from disk to compact.
    cluster.reboot(3);
    // The last write: no further entry helps compaction or readers along.
    cluster.call("$JS.API.STREAM.DELETE.T", "");
    cluster.run(SECONDS_5);
    for (number, server) in &cluster.servers {
        assert!(server.jetstream.is_idle(), "server {number} spins");
        let files = cluster.segments(*number).len();
        assert!(files <= 12, "server {number} has {files} files");
    }
    for seq in (1..=1920).step_by(16) {
        let read = cluster.ask("$JS.API.STREAM.MSG.GET.S", &format!(r#"{{"seq":{seq}}}"#));
        cluster.run(Duration::from_millis(10));
        assert!(cluster.answer(read.unwrap()).is_some_and(|it| it.contains("\"data\"")), "{seq}");
    }
    (1..=3).for_each(|number| cluster.reboot(number));
    assert!(cluster.check() > 1800);
}

#[test]
fn a_step_down_in_the_middle_of_a_segment_does_not_stop_compaction() {
    let mut cluster = Cluster::with_stream(4);
    cluster.call("$JS.API.STREAM.CREATE.T", r#"{"name":"T","subjects":["t"]}"#);
    cluster.churn(120);
    // With an empty block cache, compacting a segment takes several turns.
    cluster.reboot(3);
    cluster.transfer_leadership(3);
    cluster.ask("$JS.API.STREAM.DELETE.T", "");
    let is_compacting = (0..1000).any(|_| {
        cluster.run(Duration::from_millis(1));
        cluster.servers[&3].jetstream.compaction.is_some()
    });
    assert!(is_compacting && cluster.segments(3).len() > 24);
    let server = cluster.servers.get_mut(&3).unwrap();
    server.jetstream.follow(&mut server.world);
    cluster.transfer_leadership(1);
    cluster.run(SECONDS_5);
    let files = cluster.segments(3).len();
    assert!(files <= 12, "{files} files");
    cluster.check();
}
