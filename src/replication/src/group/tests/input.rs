//! Malformed and impossible messages.

use bytes::Bytes;
use ringmesh_storage::Entry;

use super::cluster::{Cluster, id, node};
use super::scenarios::{cluster, commit};
use crate::group::consensus::{Kind, Message};
use crate::group::frame::{Header, Priority, Queue, Reassembly};
use crate::group::history::Position;
use crate::group::wire::{Body, Envelope, RaftBody, Transfer};
use crate::group::{Address, DiskHealth, Event, Failure, ReplicaId};
use crate::sim::for_each_seed;

#[test]
#[ignore = "slow"]
fn no_message_panics() {
    for_each_seed(100, |seed| {
        let mut cluster = cluster(seed, 1, false, true);
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..200 {
            let server = rng.usize(..3);
            let mut frame = random_frame(&mut rng, &cluster, server);
            if rng.u32(..4) == 0 {
                let at = rng.usize(..frame.len());
                frame[at] = rng.u8(..);
            }
            cluster.now = cluster.now + std::time::Duration::from_millis(rng.u64(..60));
            cluster.process(server).groups.has_only_reads(&frame, |_| true);
            exchange(&mut cluster, server, frame.into());
        }
    });
}

#[test]
fn a_frame_has_only_reads_if_it_can_make_no_replica_apply_an_entry() {
    let mut cluster = cluster(0, 1, true, false);
    commit(&mut cluster, 0, 10);
    cluster.run(500);
    let (status, now) = (cluster.status(1, 0).unwrap(), cluster.now);
    let frame = |body| frame(1, 2, status.term, body, Bytes::new());
    let response = |index| frame(Body::ReadIndex { token: 1, index, position: None });
    let request = frame(Body::ReadRequest { token: 1 });
    let groups = &mut cluster.process(1).groups;
    assert!(!groups.has_only_reads(&request, |_| true), "the sender is new");
    groups.handle_frame(now, request.clone().into());
    assert!(groups.has_only_reads(&request, |_| false));
    assert!(groups.has_only_reads(&response(status.last_index), |_| true));
    assert!(!groups.has_only_reads(&response(status.last_index), |_| false));
    let truncated = request[..request.len() - 1].to_vec();
    for other in [response(status.last_index + 1), frame(Body::NotLeader), truncated] {
        assert!(!groups.has_only_reads(&other, |_| true));
    }
}

#[test]
fn an_invalid_entry_stops_the_replica() {
    let mut cluster = cluster(0, 1, false, true);
    let status = cluster.status(1, 0).unwrap();
    let index = status.last_index;
    let term = status.term;
    let mut message = Message {
        kind: Kind::Append,
        index,
        log_term: term,
        commit: index + 1,
        ..Message::default()
    };
    let data = Bytes::from_static(b"\xffnew");
    message.entries.push(Entry { index: index + 1, term, kind: 0, hash: 0, data: data.clone() });
    let frame = frame(1, 2, term, Body::Raft(RaftBody::new(&message)), data);
    let events = exchange(&mut cluster, 1, frame.into());
    assert!(events.contains(&Event::Failed(id(0), Failure::InvalidEntry)));
}

/// Passes a message from server 1 to server 0, and returns what server 0 then sends to server 1.
fn responses_of_leader(cluster: &mut Cluster, term: u64, message: &Message) -> Vec<Message> {
    let frame = frame(2, 1, term, Body::Raft(RaftBody::new(message)), Bytes::new());
    let now = cluster.now;
    let groups = &mut cluster.process(0).groups;
    groups.handle_frame(now, frame.into());
    groups.end_turn(now);
    let (mut frames, mut messages) = (Vec::new(), Vec::new());
    groups.take_frames(&mut frames);
    for (_, frame) in frames.into_iter().filter(|(to, _)| to.node == node(1)) {
        let mut frame = Bytes::from(frame.to_vec());
        Header::parse(&mut frame).unwrap();
        Reassembly::default().parse(frame, &mut messages);
    }
    let parse = |mut bytes| {
        let Body::Raft(body) = Envelope::parse(&mut bytes)?.body else { return None };
        body.into_message(bytes)
    };
    messages.into_iter().filter_map(parse).collect()
}

#[test]
fn a_leader_votes_for_a_shorter_log_only_if_it_has_all_committed_entries() {
    for (missing, is_granted) in [(0, true), (1, false)] {
        let mut cluster = cluster(0, 1, false, false);
        // The leader keeps its log for the follower that is cut off.
        cluster.isolate(2);
        (0..2).for_each(|_| _ = commit(&mut cluster, 0, 10));
        cluster.isolate(0);
        cluster.write(0, 10);
        cluster.run(10);
        let status = cluster.status(0, 0).unwrap();
        assert!(status.commit < status.last_index);
        let request = Message {
            kind: Kind::Vote,
            index: status.commit - missing,
            log_term: status.term,
            context: 1,
            ..Message::default()
        };
        let responses = responses_of_leader(&mut cluster, status.term + 1, &request);
        let vote = responses.iter().find(|message| message.kind == Kind::VoteResponse).unwrap();
        assert_eq!(!vote.reject, is_granted, "{missing} committed entries are missing");
    }
}

#[test]
fn a_stale_rejection_does_not_send_a_follower_what_it_has_acknowledged() {
    let mut cluster = cluster(0, 1, true, false);
    for _ in 0..3 {
        commit(&mut cluster, 0, 10);
    }
    cluster.run(50);
    let status = cluster.status(1, 0).unwrap();
    let (matched, term) = (status.last_index, status.term);
    cluster.isolate(1);
    commit(&mut cluster, 0, 10);
    commit(&mut cluster, 0, 10);

    // Returns the indexes that the leader's next appends to the follower continue from.
    let mut reject = |index: u64, reject_hint: u64| {
        let message = Message {
            kind: Kind::AppendResponse,
            reject: true,
            index,
            reject_hint,
            log_term: term,
            ..Message::default()
        };
        let responses = responses_of_leader(&mut cluster, term, &message).into_iter();
        let appends = responses.filter(|message| message.kind == Kind::Append);
        appends.map(|append| append.index).collect::<Vec<_>>()
    };
    // The follower has missed one append, and rejects the next. The leader begins to probe.
    assert_eq!(reject(matched + 1, matched), [matched]);
    // This rejection dates from before the follower had the entries up to `matched`.
    assert_eq!(reject(matched, matched - 2), [0; 0], "acknowledged entries are sent again");
}

#[test]
fn messages_are_fragmented_and_keep_their_order() {
    let sent = [Bytes::from(vec![7; 100_000]), Bytes::new(), Bytes::from_static(b"x")];
    let mut queue = Queue::default();
    let mut reassembly = Reassembly::default();
    sent.iter().for_each(|message| queue.push([message.clone()]));
    let mut received = Vec::new();
    let mut shared = 0;
    while !queue.is_empty() {
        let mut frame = ringmesh_storage::Gather::default();
        queue.fill(Priority::Entries, &mut frame, 1000);
        assert!(frame.len() <= 1000);
        let is_shared = |slice: &&[u8]| sent[0].as_ptr_range().contains(&slice.as_ptr());
        shared += frame.slices().filter(is_shared).map(<[u8]>::len).sum::<usize>();
        reassembly.parse(frame.to_vec().into(), &mut received);
    }
    assert_eq!(received, sent);
    assert!(shared > 99_000, "the frames copy a long message");
}

/// Delivers a frame and all that follow from it, without the checks of the model.
fn exchange(cluster: &mut Cluster, server: usize, frame: Bytes) -> Vec<Event> {
    let now = cluster.now;
    let mut events = Vec::new();
    let mut frames = vec![(Address { node: node(server), shard: 0 }, frame)];
    for _ in 0..4 {
        for (to, frame) in std::mem::take(&mut frames) {
            let Some(server) = (0..3).find(|server| node(*server) == to.node) else { continue };
            let groups = &mut cluster.process(server).groups;
            groups.handle_frame(now, frame);
            groups.end_turn(now);
            events.extend(std::iter::from_fn(|| groups.poll_event()));
            let mut sent = Vec::new();
            groups.take_frames(&mut sent);
            frames.extend(sent.into_iter().map(|(to, frame)| (to, frame.to_vec().into())));
        }
    }
    events
}

fn random_frame(rng: &mut fastrand::Rng, cluster: &Cluster, server: usize) -> Vec<u8> {
    let status = cluster.status(server, 0).unwrap();
    let near = |rng: &mut fastrand::Rng, value: u64| match rng.u32(..40) {
        0 => u64::MAX,
        1 | 2 => 0,
        3..20 => value,
        _ => value.saturating_add_signed(rng.i64(-2..3)),
    };
    let kinds = [
        Kind::Append,
        Kind::Append,
        Kind::AppendResponse,
        Kind::Vote,
        Kind::VoteResponse,
        Kind::PreVote,
        Kind::PreVoteResponse,
        Kind::Heartbeat,
        Kind::HeartbeatResponse,
        Kind::Snapshot,
        Kind::TimeoutNow,
    ];
    let mut message = Message { kind: kinds[rng.usize(..kinds.len())], ..Message::default() };
    message.index = near(rng, status.last_index);
    message.log_term = near(rng, status.last_term);
    message.commit = near(rng, status.commit) / rng.u64(1..4);
    message.commit_term = near(rng, status.term);
    message.reject = rng.bool();
    message.reject_hint = near(rng, status.last_index);
    // A position stops most replicas, after which no further message would reach the library.
    let position = Position::new(near(rng, status.last_index), rng.u64(..));
    message.position = if position.is_some() && rng.u32(..30) == 0 { position } else { None };
    for _ in 0..rng.u32(..3) {
        let term = near(rng, status.term);
        let kind = u8::from(rng.u32(..30) == 0);
        message.entries.push(Entry { index: 0, term, kind, hash: 0, data: Bytes::new() });
    }
    let index = near(rng, status.last_index);
    let body = match rng.u32(..16) {
        0 => Body::Hibernate { commit: index },
        1 => Body::NotLeader,
        2 => {
            let position = if position.is_some() && rng.bool() { position } else { None };
            Body::Transfer(
                0,
                Transfer::Request { index_min: index, is_repair: rng.bool(), position },
            )
        }
        3 => Body::Transfer(0, Transfer::Ack { chunks: index, is_probe: true }),
        4 => Body::Transfer(0, Transfer::Done),
        _ => Body::Raft(RaftBody::new(&message)),
    };
    let payload = cluster.partition(server, 0).id();
    let payload = ringmesh_storage::Partition::volatile(payload).begin_snapshot().request();
    frame(rng.u64(..5), status.identity.replica.0, near(rng, status.term), body, payload)
}

fn frame(from: u64, to: u64, term: u64, body: Body, payload: Bytes) -> Vec<u8> {
    let header = Header {
        from: Address { node: node(9), shard: 0 },
        shards: 1,
        boot_id: 0,
        sequence: 0,
        health: DiskHealth::Ok,
        is_shutting_down: false,
        wants_heartbeats: false,
    };
    let from = ReplicaId(from);
    let to = ReplicaId(to);
    let envelope = Envelope { group: id(0), epoch: 0, to, from, partition: 0, term, body };
    let mut queue = Queue::default();
    let mut frame = ringmesh_storage::Gather::from(header.encode());
    queue.push([envelope.encode(), payload]);
    queue.fill(Priority::Control, &mut frame, 1 << 20);
    frame.to_vec()
}
