//! A worker compresses some pieces of a backup.

use ringmesh_base::backup::Record;
use ringmesh_base::memory::StateMemory;
use ringmesh_ring::WallTime;
use ringmesh_storage::{Partition, PartitionId};

use super::*;
use crate::backup::archive::{self, Entry, StoredState};
use crate::backup::compressor::Compressor;
use crate::backup::unpack::Unpacker;

/// Ends a piece with one message that does not compress.
fn add_piece(compressor: &mut Compressor, partition: &Partition, seq: u64, out: &mut Vec<u8>) {
    let mut payload = vec![0; 100 << 10];
    fastrand::Rng::with_seed(seq).fill(&mut payload);
    Record { name: b"s.a", time: 5, seq, headers: b"", payload: &payload }
        .encode(&mut compressor.piece);
    compressor.end_piece(partition, out);
}

#[test]
fn pieces_keep_their_order_and_few_wait_behind_a_late_worker() {
    let mut server = Server::new(&json!({}));
    let partition = Partition::clone(&server.process.jetstream.streams[0].messages);
    let (mut compressor, mut out, mut seq) = (Compressor::default(), Vec::new(), 0);
    archive::begin(&mut compressor.piece, WallTime::UNIX_EPOCH, &StoredState::default());
    for round in 1..=2 {
        let before = out.len();
        while !compressor.is_full() {
            seq += 1;
            add_piece(&mut compressor, &partition, seq, &mut out);
            compressor.collect(&mut out).unwrap();
        }
        assert_eq!((seq, out.len()), (7 * round, before));
        server.run_until_idle();
        server.advance(SECOND);
        compressor.collect(&mut out).unwrap();
        assert!(compressor.is_idle() && !compressor.is_full());
    }
    add_piece(&mut compressor, &Partition::volatile(PartitionId(9)), 15, &mut out);
    assert!(compressor.is_idle(), "a memory stream needs no worker");

    let mut unpacker = Unpacker::new(1 << 20, StateMemory::default());
    unpacker.feed(&out);
    let mut seqs = Vec::new();
    while let Some(unpacked) = unpacker.step().unwrap() {
        if let Some(Entry::Message(message)) = unpacked.entry {
            seqs.push(message.seq);
        }
    }
    assert_eq!(seqs, Vec::from_iter(1..=15));
}

#[test]
fn a_backup_ends_only_after_the_piece_of_its_worker() {
    for count in [1, 3, 40] {
        let mut server = Server::new(&json!({}));
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..count {
            let payload: String = (0..100_000).map(|_| random.char('0'..='z')).collect();
            server.process.send("s.a", &payload);
        }
        server.run_until_idle();
        let request = json!({"deliver_subject": "in.chunks", "chunk_size": 10_000});
        server.request("STREAM.SNAPSHOT.S", &request);
        server.run_until_idle();
        let chunks = server.take_sent("in.chunks");
        assert!(chunks.len() > 10 * count, "{} chunks for {count} messages", chunks.len());
        assert!(chunks.last().unwrap().body.starts_with("NATS/1.0 204"));
    }
}
