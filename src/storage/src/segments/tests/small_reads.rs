//! Which reads are inline or operations of the ring, and what happens when they fail.

use ringmesh_ring::FileOp;

use super::{Shard, body};
use crate::{Encryption, Footprint, Options, Settings};

const BUCKET: Settings = Settings {
    compress: false,
    retained_bytes_hint: None,
    has_random_reads: true,
    is_async: false,
};

fn options() -> Options {
    Options::new("/store".into(), 1)
}

/// A restarted shard with one segment, whose directory and descriptor are cached. Its file
/// system has no immediate reads.
fn cold(settings: Settings, count: u64, len: usize) -> Shard {
    cold_with(options(), settings, count, len)
}

/// A bucket of 3,000 messages, three times the size of its cache, and all in the page cache.
fn large(options: Options, settings: Settings) -> Shard {
    let shard = cold_with(Options { cache_bytes: 128 << 10, ..options }, settings, 3000, 128);
    shard.disk.set_cached_rate(10_000);
    shard
}

/// Reads a message as a get does, and returns whether that needed no wait.
fn get(shard: &Shard, seq: u64) -> bool {
    let mut read = Vec::new();
    let is_done = shard.segments.get(seq).and_then(|_| shard.segments.read_body(seq, &mut read));
    assert!(is_done.is_err() || read == body(seq, 128), "{seq}");
    is_done.is_ok()
}

/// Sequences of which no two in a row share a batch.
fn scattered() -> impl Iterator<Item = u64> {
    (1..=200).map(|step| 200 + step * 997 % 2500)
}

fn cold_with(options: Options, settings: Settings, count: u64, len: usize) -> Shard {
    let mut shard = Shard::new(options);
    shard.disk.set_cached_rate(0);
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
fn large_batches_and_a_slow_disk_need_a_job() {
    let defaults = Settings::default();
    assert!(miss(&mut cold(defaults, 2000, 128), 1000).is_some());
    assert_eq!(miss(&mut cold(defaults, 20, 64 << 10), 10), None);
    let compressed = Settings { compress: true, ..defaults };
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

#[test]
fn a_get_of_a_large_bucket_is_one_inline_read_and_caches_nothing() {
    let key = Some(Encryption { key: "key".into(), ..Encryption::default() });
    for (encryption, compress) in [(None, false), (key.clone(), false), (None, true), (key, true)] {
        let mut shard = large(Options { encryption, ..options() }, Settings { compress, ..BUCKET });
        let cached_bytes = shard.store.cached_bytes();
        let hits = shard.disk.counts().cache_hits;
        assert!(scattered().all(|seq| get(&shard, seq) && !shard.submit()), "{compress}");
        assert_eq!(shard.disk.counts().cache_hits - hits, 200);
        assert_eq!(shard.store.cached_bytes(), cached_bytes);
    }
}

#[test]
fn a_bucket_that_fits_into_the_cache_is_read_only_once() {
    let mut shard = cold(BUCKET, 3000, 128);
    shard.disk.set_cached_rate(10_000);
    scattered().for_each(|seq| assert_eq!(shard.body(seq), Some(body(seq, 128))));
    shard.run_until_idle();
    let before = shard.disk.counts();
    assert!(scattered().all(|seq| get(&shard, seq) && !shard.submit()));
    assert_eq!(shard.disk.counts(), before);
}

#[test]
fn a_get_waits_if_its_inline_read_is_short_or_unsupported() {
    for (rate, expected) in [(5000, 1..200), (0, 100..201)] {
        let mut shard = large(options(), BUCKET);
        shard.disk.set_cached_rate(rate);
        let mut waits = 0;
        for seq in scattered() {
            waits += u32::from(!get(&shard, seq));
            assert_eq!(shard.body(seq), Some(body(seq, 128)));
            shard.run_until_idle();
        }
        assert!(expected.contains(&waits), "{waits} waits at {rate}");
        assert_eq!((shard.segments.take_losses(), shard.io.blocking_reads()), (Vec::new(), 0));
    }
}

#[test]
fn the_shard_does_not_touch_a_slow_disk() {
    let mut shard = large(options(), BUCKET);
    shard.store.set_disk_slow(true);
    let before = shard.disk.counts();
    assert_eq!(miss(&mut shard, 1000), None);
    assert_eq!(shard.disk.counts(), before);
    shard.store.set_disk_slow(false);
    assert!(get(&shard, 2000));
}

#[test]
fn batches_that_wait_to_be_written_are_read_from_memory() {
    let mut shard = large(options(), BUCKET);
    shard.store.set_disk_slow(true);
    let before = shard.disk.counts();
    for seq in 3001..=4200 {
        shard.segments.append(super::message(seq, &body(seq, 128)));
        shard.submit();
    }
    assert!((3001..=4200).all(|seq| get(&shard, seq)));
    assert_eq!(shard.disk.counts(), before);
}

#[test]
fn an_inline_read_never_returns_a_corrupt_batch() {
    let mut shard = large(options(), BUCKET);
    let (path, _) = shard.files().remove(0);
    let at = memchr::memmem::find(&shard.disk.content(&path), &body(1500, 128)).unwrap();
    shard.disk.damage(&path, at);
    assert!(!get(&shard, 1500));
    assert_eq!(shard.body(1500), None);
    assert_eq!(shard.segments.take_losses().len(), 1);
}

#[test]
fn a_message_with_a_known_footprint_is_removed_without_a_read() {
    let shard = large(options(), BUCKET);
    let before = shard.disk.counts();
    let footprint = Footprint { body_len: 128, has_headers: false };
    let remove = |seq| shard.segments.remove_known(seq, b"orders.new", footprint);
    assert!(scattered().all(|seq| remove(seq) && !remove(seq)));
    assert_eq!(shard.disk.counts(), before);
    let totals = shard.segments.totals();
    assert_eq!((totals.messages, totals.bytes), (2800, 2800 * 138));
}
