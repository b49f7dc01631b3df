//! Raft under message loss, partitions and crashes that discard unsynced writes.

use std::collections::BTreeMap;

use super::*;

/// A member with its disk and its writes in flight.
struct Server {
    member: Option<Member>,
    disk: PersistentState,
    writing: Vec<Ready>,
    /// The entries that it has applied.
    applied: Vec<LogEntry>,
}

struct Cluster {
    servers: BTreeMap<u64, Server>,
    messages: Vec<Outgoing>,
    rng: fastrand::Rng,
    /// Committed payloads by index, on which all members must agree.
    committed: BTreeMap<u64, Bytes>,
}

fn peers(ids: &[u64]) -> Peers {
    ids.iter().map(|id| (*id, Peer { name: format!("n{id}").into(), votes: true })).collect()
}

impl Cluster {
    fn new(seed: u64, ids: &[u64]) -> Self {
        let servers = ids.iter().map(|id| {
            let disk = PersistentState {
                id: *id,
                commit: 1,
                before: (1, 1),
                peers: peers(ids),
                ..PersistentState::default()
            };
            let member = Member::new(disk.clone(), seed ^ id).unwrap();
            (*id, Server { member: Some(member), disk, writing: Vec::new(), applied: Vec::new() })
        });
        let rng = fastrand::Rng::with_seed(seed);
        Self { servers: servers.collect(), messages: Vec::new(), rng, committed: BTreeMap::new() }
    }

    /// Processes every member's output and completes a random number of writes.
    fn work(&mut self) {
        for server in self.servers.values_mut() {
            let Some(member) = &mut server.member else { continue };
            while let Some(mut work) = member.take() {
                self.messages.append(&mut work.messages);
                apply(&mut server.applied, &work);
                if work.must_persist() {
                    server.writing.push(work);
                } else {
                    // They must wait for all earlier writes.
                    match server.writing.last_mut() {
                        Some(before) => {
                            before.persisted_messages.append(&mut work.persisted_messages)
                        }
                        None => self.messages.append(&mut work.persisted_messages),
                    }
                }
            }
            let done = self.rng.usize(..=server.writing.len());
            for mut work in server.writing.drain(..done) {
                write(&mut server.disk, &work);
                self.messages.append(&mut work.persisted_messages);
                member.persisted(work.number);
            }
            server.disk.peers.clone_from(member.peers());
            let commit = member.committed();
            for entry in server.applied.iter().filter(|entry| entry.index <= commit) {
                let known = self.committed.entry(entry.index).or_insert_with(|| entry.data.clone());
                assert_eq!(*known, entry.data, "two entries were committed at {}", entry.index);
            }
        }
    }

    /// Delivers messages, dropping `loss` percent and all to or from the partitioned member `cut`.
    fn deliver(&mut self, loss: u32, cut: u64) {
        for Outgoing { to, message } in std::mem::take(&mut self.messages) {
            let body = wire::encode(&message).unwrap();
            let from = wire::decode(&body).unwrap().from;
            let is_lost = self.rng.u32(..100) < loss || to == cut || from == cut;
            let server = self.servers.get_mut(&to).filter(|_| !is_lost);
            if let Some(member) = server.and_then(|server| server.member.as_mut()) {
                assert_eq!(member.step(&body), Ok(()));
            }
        }
    }

    fn crash_and_restart(&mut self, id: u64) {
        let seed = self.rng.u64(..);
        let server = self.servers.get_mut(&id).unwrap();
        server.writing.clear();
        server.applied.clone_from(&server.disk.entries);
        server.member = Some(Member::new(server.disk.clone(), seed).unwrap());
    }

    fn leader(&mut self) -> Option<&mut Member> {
        let members = self.servers.values_mut().filter_map(|server| server.member.as_mut());
        members.filter(|member| member.is_leader()).max_by_key(|member| member.term())
    }

    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            for server in self.servers.values_mut() {
                server.member.iter_mut().for_each(Member::tick);
            }
            for _ in 0..8 {
                self.work();
                self.deliver(0, 0);
            }
        }
    }
}

fn write(disk: &mut PersistentState, work: &Ready) {
    disk.vote = work.vote.unwrap_or(disk.vote);
    apply(&mut disk.entries, work);
}

fn apply(entries: &mut Vec<LogEntry>, work: &Ready) {
    if let Some(first) = work.entries.first() {
        entries.retain(|entry| entry.index < first.index);
        entries.extend(work.entries.iter().cloned());
    }
}

#[test]
fn a_sole_voter_becomes_leader_immediately() {
    let mut cluster = Cluster::new(1, &[7]);
    cluster.run(1);
    let member = cluster.leader().expect("a leader");
    assert!(member.propose(b"a".to_vec()).is_some());
    cluster.run(1);
    let member = cluster.leader().unwrap();
    assert_eq!(member.committed(), member.last().0);
}

#[test]
fn committed_entries_survive_network_and_disk_faults() {
    let seeds: usize = std::env::var("REPLICA_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    let mut committed = 0;
    for seed in 0..seeds {
        let mut cluster = Cluster::new(seed as u64, &[1, 2, 3]);
        for step in 0..400_u32 {
            let cut = if step % 100 < 40 { u64::from(step / 100 % 3) + 1 } else { 0 };
            for server in cluster.servers.values_mut() {
                server.member.iter_mut().for_each(Member::tick);
            }
            if let Some(leader) = cluster.leader() {
                leader.propose(step.to_le_bytes().to_vec());
            }
            for _ in 0..3 {
                cluster.work();
                cluster.deliver(10, cut);
            }
            if cluster.rng.u32(..40) == 0 {
                let id = cluster.rng.u64(1..=3);
                cluster.crash_and_restart(id);
            }
        }
        cluster.run(60);
        let ends: Vec<_> =
            cluster.servers.values().map(|it| it.member.as_ref().unwrap().last()).collect();
        assert!(ends.iter().all(|end| *end == ends[0]), "seed {seed}: {ends:?}");
        committed += cluster.committed.len();
    }
    assert!(committed > 100 * seeds, "{committed}");
}

#[test]
fn a_learner_is_added_promoted_and_removed() {
    let mut cluster = Cluster::new(5, &[1]);
    cluster.run(1);
    let newcomer =
        PersistentState { id: 2, before: (1, 1), commit: 1, ..PersistentState::default() };
    let member = Member::new(newcomer.clone(), 9).unwrap();
    let server =
        Server { member: Some(member), disk: newcomer, writing: Vec::new(), applied: Vec::new() };
    cluster.servers.insert(2, server);
    let peer = Peer { name: "b".into(), votes: false };
    assert!(cluster.leader().unwrap().add(2, &peer));
    cluster.run(20);
    let leader = cluster.leader().unwrap();
    assert_eq!((leader.peers()[&2].clone(), leader.lag(2)), (peer.clone(), Some((0, true))));
    assert!(leader.add(2, &Peer { votes: true, ..peer }));
    cluster.run(20);
    cluster.leader().unwrap().transfer_leadership(2);
    cluster.run(5);
    let leader = cluster.leader().unwrap();
    assert_eq!(leader.leader(), 2);
    assert!(leader.remove(1));
    cluster.run(20);
    assert_eq!(cluster.leader().unwrap().peers().keys().copied().collect::<Vec<_>>(), [2]);
}

#[test]
fn a_membership_change_does_not_shift_the_next_proposal() {
    let mut cluster = Cluster::new(5, &[1]);
    cluster.run(1);
    let member = cluster.leader().unwrap();
    let (last, _) = member.last();
    assert!(member.add(2, &Peer { name: "b".into(), votes: false }));
    let (proposed, _) = member.propose(b"a".to_vec()).unwrap();
    assert_eq!(proposed, last + 1, "the caller has not received the preceding entry");
    let work = member.take().unwrap();
    let is_change: Vec<_> = work.entries.iter().map(|entry| !entry.change.is_empty()).collect();
    assert_eq!(is_change, [false, true]);
}

#[test]
fn contradictory_messages_are_rejected() {
    let mut cluster = Cluster::new(3, &[1, 2]);
    cluster.run(40);
    let mut heartbeat = raft::eraftpb::Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    (heartbeat.to, heartbeat.from, heartbeat.term, heartbeat.commit) = (1, 2, 99, 1 << 40);
    let member = cluster.servers.get_mut(&1).unwrap().member.as_mut().unwrap();
    assert_eq!(member.step(&wire::encode(&heartbeat).unwrap()), Err(StepError::LogLost));
    heartbeat.to = 3;
    assert!(matches!(member.step(&wire::encode(&heartbeat).unwrap()), Err(StepError::Invalid(_))));
    assert!(matches!(member.step(b"?"), Err(StepError::Invalid(_))));
}

/// A well-formed message of any type, with terms and indexes close to the member's own.
fn forge(member: &Member, rng: &mut fastrand::Rng) -> Vec<u8> {
    fn near(rng: &mut fastrand::Rng, value: u64) -> u64 {
        match rng.u8(..16) {
            0 => 0,
            1 => u64::MAX,
            2..8 => (value + rng.u64(..4)).saturating_sub(2),
            _ => value,
        }
    }
    let (last, last_term) = member.last();
    let (term, index, entries) = (near(rng, member.term()), near(rng, last), rng.u64(..3));
    let mut numbers = vec![rng.u64(..11), 1, rng.u64(..5), term, near(rng, last_term), index];
    numbers.extend([near(rng, last), near(rng, last_term), rng.u64(..2), near(rng, last), 0]);
    numbers.extend([near(rng, last), near(rng, last_term), 1, 1, 0, entries]);
    for offset in 1..=entries {
        numbers.extend([rng.u64(..2), near(rng, member.term()), index.wrapping_add(offset)]);
        // A membership change of three bytes, and no data.
        numbers.extend([3, rng.u64(..3), rng.u64(..5), 0, 0]);
    }
    let mut bytes = Vec::new();
    for number in numbers {
        Fields(&mut bytes).number(number);
    }
    bytes
}

#[test]
fn forged_messages_do_not_panic_in_any_role() {
    let seeds: u64 = std::env::var("REPLICA_SEEDS").map_or(300, |seeds| seeds.parse().unwrap());
    let mut steps_as_leader = 0;
    for seed in 0..seeds {
        let Cluster { mut servers, mut rng, .. } = Cluster::new(seed, &[1, 2, 3]);
        let mut member = servers.remove(&1).unwrap().member.unwrap();
        let mut unpersisted = std::collections::VecDeque::new();
        for _ in 0..1000 {
            match rng.u8(..10) {
                0 => (0..rng.u8(..12)).for_each(|_| member.tick()),
                1 | 2 => unpersisted.extend(member.take().filter(Ready::must_persist)),
                3 | 4 => unpersisted.pop_front().iter().for_each(|it| member.persisted(it.number)),
                _ => drop(member.step(&forge(&member, &mut rng))),
            }
            steps_as_leader += u64::from(member.is_leader());
        }
    }
    assert!(steps_as_leader > seeds, "{steps_as_leader}");
}
