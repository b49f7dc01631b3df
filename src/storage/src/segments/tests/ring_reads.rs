//! Which loads are operations of the ring, and what happens when they fail.

use ringmesh_ring::FileOp;

use super::{Shard, body};
use crate::{Options, Settings};

/// A restarted shard with one segment, whose directory and descriptor are cached.
fn cold(settings: Settings, count: u64, len: usize) -> Shard {
    let mut shard = Shard::new(Options::new("/store".into(), 1));
    shard.segments.configure(settings);
    shard.fill(count, len);
    shard.checkpoint();
    let mut shard = shard.lose_power();
    assert_eq!(shard.segments.settings(), settings);
    assert_eq!(shard.body(1), Some(body(1, len)));
    shard.run_until_idle();
    shard
}

/// Requests a body that is not cached, and returns the size of the ring's read, if there is one.
fn miss(shard: &mut Shard, seq: u64) -> Option<usize> {
    let before = shard.ops.len();
    assert!(shard.segments.read_body(seq, &mut Vec::new()).is_err());
    shard.submit();
    shard.ops[before..].iter().find_map(|(_, op)| match op {
        FileOp::Read { bytes, .. } => Some(bytes.len()),
        _ => None,
    })
}

#[test]
fn random_reads_of_small_batches_are_in_flight_together() {
    let settings = Settings { has_random_reads: true, ..Settings::default() };
    let mut shard = cold(settings, 20_000, 128);
    let seqs = (1..=64).map(|step| step * 300);
    for seq in seqs.clone() {
        assert!(miss(&mut shard, seq).is_some_and(|len| len < 4500), "{seq}");
    }
    for index in (0..shard.ops.len()).rev() {
        shard.complete(index);
    }
    for seq in seqs {
        let mut read = Vec::new();
        assert_eq!(shard.segments.read_body(seq, &mut read), Ok(true));
        assert_eq!(read, body(seq, 128));
    }
}

#[test]
fn a_completed_read_releases_its_readers_and_a_share_of_those_that_found_no_room() {
    let settings = Settings { has_random_reads: true, ..Settings::default() };
    let mut shard = cold(settings, 20_000, 128);
    let read = |seq| shard.segments.read_body(seq, &mut Vec::new()).unwrap_err();
    // 64 reads start, 64 have to wait, and the last reader shares the first one's batch.
    let waits: Vec<_> = (1..=128).chain([1]).map(|step| step * 150).map(read).collect();
    let released = |shard: &Shard| -> Vec<_> {
        (0..waits.len()).filter(|at| !shard.segments.is_loading(waits[*at])).collect()
    };
    shard.submit();
    assert!(released(&shard).is_empty());
    shard.complete(0);
    assert!(matches!(released(&shard)[..], [0, 64..128, 128]));
    while !shard.ops.is_empty() {
        shard.complete(0);
    }
    assert_eq!(released(&shard).len(), waits.len());
}

#[test]
fn large_and_compressed_batches_and_a_slow_disk_need_a_job() {
    let defaults = Settings::default();
    assert!(miss(&mut cold(defaults, 2000, 128), 1000).is_some());
    assert_eq!(miss(&mut cold(defaults, 20, 64 << 10), 10), None);
    let compressed = Settings { compress: true, has_random_reads: true, ..defaults };
    assert_eq!(miss(&mut cold(compressed, 2000, 128), 1000), None);
    let mut shard = cold(defaults, 2000, 128);
    shard.store.set_disk_slow(true);
    assert_eq!(miss(&mut shard, 1000), None);
    assert_eq!(shard.body(1000), Some(body(1000, 128)));
}

#[test]
fn a_failed_read_loses_nothing_and_a_corrupt_batch_is_never_returned() {
    let mut shard = cold(Settings::default(), 2000, 128);
    assert!(miss(&mut shard, 500).is_some());
    shard.disk.set_error_rate(10_000);
    shard.complete(0);
    shard.disk.set_error_rate(0);
    assert_eq!(shard.body(500), Some(body(500, 128)));
    assert_eq!(shard.segments.take_losses(), []);

    let mut shard = cold(Settings::default(), 2000, 128);
    let (path, _) = shard.files().remove(0);
    let at = memchr::memmem::find(&shard.disk.content(&path), &body(1500, 128)).unwrap();
    shard.disk.damage(&path, at);
    assert!(miss(&mut shard, 1500).is_some());
    assert_eq!(shard.body(1500), None);
    assert_eq!(shard.segments.take_losses().len(), 1);
}
